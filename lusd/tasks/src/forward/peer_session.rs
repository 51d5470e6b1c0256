//! The interface to the protocol that carries forwarded commands. The iSCSI front end implements it.

use crate::registry::PortEpoch;
use std::pin::Pin;
use std::rc::Rc;

use lus_map::InstanceKey;
use lusd_sam::{Command, CommandResult, TmfFunction};
use tokio::sync::oneshot;
use uuid::Uuid;

use super::{CopyRequester, SharedRouter};
use crate::controller::ControllerKey;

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
