//! The interface to the protocol that carries forwarded commands. The iSCSI front end implements it.

use std::pin::Pin;
use std::rc::Rc;

use lus_map::InstanceKey;
use lusd_sam::{Command, CommandResult, TmfFunction};
use lusd_scsi::{InitiatorPort, Nexus, TaskManagementFunctions};
use tokio::sync::oneshot;
use uuid::Uuid;

use super::router::SharedRouter;
use crate::controller::ControllerKey;
use crate::registry::PortEpoch;

/// A function that opens a session with the given peer daemon. The login runs in the background, and commands are
/// queued until it completes.
pub type OpenPeerSession = fn(SharedRouter, InstanceKey, PeerLogin, IsNeeded) -> Rc<dyn PeerSession>;

/// A pending call on a [`PeerSession`].
pub type PeerFuture<'a, T> = Pin<Box<dyn Future<Output = T> + 'a>>;

/// Identifies the host's I_T nexus to the other daemon.
#[derive(Clone, Debug)]
pub struct PeerLogin {
    /// The initiator's name.
    pub initiator: String,
    /// The initiator's session identifier.
    pub isid: [u8; 6],
    /// The target's name.
    pub target: String,
    /// Identifies the host's session across reconnects between the two daemons.
    pub session: Uuid,
    /// The floating portal that the host has connected to, if any.
    pub floating: Option<PortEpoch>,
    /// The controller, if the host's session is an NVMe queue.
    pub controller: Option<ControllerKey>,
    /// The host's nexus, if the session carries EXTENDED COPY I/O.
    pub copies_for: Option<CopyRequester>,
    /// The task management functions that the host's own session supports.
    pub task_management: TaskManagementFunctions,
}

impl PeerLogin {
    /// Creates the login of an iSCSI host, with a new session ID.
    pub fn new(initiator: String, isid: [u8; 6], target: String, floating: Option<PortEpoch>) -> Self {
        Self {
            initiator,
            isid,
            target,
            session: Uuid::new_v4(),
            floating,
            controller: None,
            copies_for: None,
            task_management: TaskManagementFunctions::RFC_7143,
        }
    }
}

/// Together with the initiator's name, identifies the I_T nexus on which a host has sent an EXTENDED COPY.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct CopyRequester {
    /// The ISID of the host's session.
    pub isid: [u8; 6],
    /// The relative identifier of the target port that the host has connected to.
    pub target_port: u16,
}

impl CopyRequester {
    pub(crate) fn nexus(self, initiator: &str) -> Nexus {
        Nexus {
            initiator: InitiatorPort { name: initiator.to_owned(), isid: self.isid },
            target_port: self.target_port,
        }
    }
}

/// Identifies the peer daemon that forwards a host's commands to this daemon.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ForwardingPeer {
    /// The forwarding daemon, and which run of its process this is.
    pub daemon: InstanceKey,
    /// The tag of the peer's own target portal group.
    pub group_tag: u16,
    /// ID of the host's session on the forwarding daemon, if that daemon sent one. The ID stays the same when the two
    /// daemons reconnect.
    pub session: Option<Uuid>,
    /// The host's nexus, if the session carries EXTENDED COPY I/O. Daemons before 0.6 do not send it.
    pub copies_for: Option<CopyRequester>,
}

impl ForwardingPeer {
    /// The peer's own target port, which a host has used unless the peer names a floating portal.
    pub fn own_port(&self) -> PortEpoch {
        PortEpoch { tag: self.group_tag, epoch: self.daemon.up_from, is_floating: false }
    }
}

/// Callback that returns true while the peer serves one of the host's LUs.
pub type IsNeeded = Box<dyn Fn() -> bool>;

/// Result of submitting a command to a peer.
#[derive(Debug)]
pub enum Reply {
    /// The peer responded.
    Response(CommandResult),
    /// The command was never sent.
    Unsent,
    /// The session ended, and the peer has dropped the command or is dead. The command may have been partly or fully
    /// executed.
    Lost,
}

/// A session with another daemon, on behalf of one session of a host.
pub trait PeerSession {
    /// Whether the session accepts no more commands.
    fn is_closed(&self) -> bool;

    /// Sends a command. Returns its id for [`PeerSession::abort`], and the channel for its reply.
    fn submit(&self, command: Command) -> (u64, oneshot::Receiver<Reply>);

    /// Aborts a command. Completes when the other daemon has dropped the command, or is dead.
    fn abort(&self, id: u64, lun: u64) -> PeerFuture<'_, ()>;

    /// Sends a task management function. Completes with true if the other daemon executed it, and with false if that
    /// daemon rejected it or is dead.
    fn send_tmf(&self, function: TmfFunction, lun: u64) -> PeerFuture<'_, bool>;

    /// Logs out.
    fn close(&self);
}
