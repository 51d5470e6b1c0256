//! The I_T nexus that a connection belongs to.

use std::net::IpAddr;
use std::time::Instant;

use lusd_scsi::{InitiatorPort, TargetPort, TaskManagementFunctions};
use uuid::Uuid;

use crate::controller::Origin;
use crate::forward::peer_session::{CopyRequester, ForwardingPeer, PeerLogin};
use crate::forward::wire::is_copy_isid;
use crate::profile::Profile;
use crate::registry::PortEpoch;
use crate::session::Membership;

/// Describes a connection that has just logged in.
pub struct ConnectionInfo {
    /// The initiator port of the host, even if a peer forwards the host's commands.
    pub initiator: InitiatorPort,
    /// Name of the target.
    pub target: String,
    /// The target port that the host has connected to, even if a peer forwards the host's commands.
    pub port: PortEpoch,
    /// The task management functions that the transport supports.
    pub task_management: TaskManagementFunctions,
    /// The connection's membership in its session.
    pub membership: Option<Membership>,
    /// The peer daemon, if the connection carries forwarded commands.
    pub via: Option<ForwardingPeer>,
    /// Local address of the connection, for access control: a host may be allowed to use only certain portals.
    pub local_address: Option<IpAddr>,
    /// The host's address, for the address rules. `None` for a forwarded session, whose host is connected to the
    /// forwarding daemon and is checked there.
    pub source_address: Option<IpAddr>,
}

/// The state of a connection whose initiator is a peer daemon.
pub(super) struct Peer {
    pub(super) via: ForwardingPeer,
    /// True if the peer removes [reports of barriers](crate::forward::wire) from sense data, as daemons from 0.7 on do.
    pub(super) takes_reports: bool,
    /// The time of the host's newest acknowledgement that the peer has reported.
    pub(super) host_answered: Option<Instant>,
    /// Number of reads and writes that are not yet in the statistics of I/O on non-optimized paths.
    pub(super) forwarded_io: u32,
}

/// The two ports of a connection's I_T nexus, and the session that it shares with other connections.
pub(super) struct ItNexus {
    initiator: InitiatorPort,
    port: TargetPort,
    floating: Option<PortEpoch>,
    membership: Option<Membership>,
    shares_session: bool,
    origin: Origin,
    pub(super) peer: Option<Box<Peer>>,
    /// Identifies the sender of the commands in each LU's history of uses.
    user_id: Uuid,
}

impl ItNexus {
    /// Creates a nexus. Each target port has a port group of its own, so the port's tag identifies both.
    pub(super) fn new(connection: ConnectionInfo, origin: Origin) -> Self {
        let ConnectionInfo { initiator, target, port: placement, task_management, membership, via, .. } =
            connection;
        let port = TargetPort {
            target_name: target,
            portal_group_tag: placement.tag,
            relative_target_port: placement.tag,
            target_port_group: placement.tag,
            task_management,
        };
        // The connections of an iSCSI session count separately, because each has its own delay.
        let user_id = origin.key().map(|key| key.instance).or(via.as_ref().and_then(|via| via.session));
        Self {
            initiator,
            port,
            floating: Some(placement).filter(|placement| placement.is_floating),
            shares_session: membership.as_ref().is_some_and(|it| it.session.allows_multiple_connections()),
            membership,
            origin,
            peer: via.map(|via| {
                Box::new(Peer { via, takes_reports: false, host_answered: None, forwarded_io: 0 })
            }),
            user_id: user_id.unwrap_or_else(Uuid::new_v4),
        }
    }

    #[inline]
    pub(super) fn initiator(&self) -> &InitiatorPort {
        &self.initiator
    }

    #[inline]
    pub(super) fn port(&self) -> &TargetPort {
        &self.port
    }

    #[inline]
    pub(super) fn membership(&self) -> Option<&Membership> {
        self.membership.as_ref()
    }

    #[inline]
    pub(super) fn origin(&self) -> &Origin {
        &self.origin
    }

    #[inline]
    pub(super) fn profile(&self) -> &'static Profile {
        self.origin.profile()
    }

    pub(super) fn user_id(&self) -> u128 {
        self.user_id.as_u128()
    }

    /// Returns the initiator port by which reservations know the host. All queues of an NVMe host share one.
    pub(super) fn registrant(&self) -> InitiatorPort {
        match self.origin.key() {
            Some(key) => InitiatorPort::nvme_host(&self.initiator.name, key.host_id),
            None => self.initiator.clone(),
        }
    }

    /// Names this nexus to the daemons whose LUs its EXTENDED COPY commands access.
    pub(super) fn copy_requester(&self) -> CopyRequester {
        CopyRequester { isid: self.initiator.isid, target_port: self.port.relative_target_port }
    }

    /// Returns true if the session allows more than one connection.
    #[inline]
    pub(super) fn shares_session(&self) -> bool {
        self.shares_session
    }

    /// Returns true if the session has had other connections, which an owner cannot tell from this one.
    pub(super) fn has_had_siblings(&self) -> bool {
        self.membership().is_some_and(|member| member.session.has_had_siblings.get())
    }

    /// Returns true if the host itself is at the other end. Only then can this daemon ping it, take its input as proof,
    /// extend its timeouts, and tell it of events.
    #[inline]
    pub(super) fn faces_host(&self) -> bool {
        self.peer.is_none()
    }

    /// Returns true if a command that cannot start here returns to its forwarder. That daemon finds the next owner or
    /// pings the host, and otherwise refuses the command and counts that.
    #[inline]
    pub(super) fn returns_commands(&self) -> bool {
        self.peer.is_some()
    }

    /// Returns true if the sender reports its commands as ended once the link has been silent for a few seconds.
    #[inline]
    pub(super) fn releases_on_silence(&self) -> bool {
        self.peer.is_some()
    }

    /// Returns true if responses carry [reports of barriers](crate::forward::wire).
    #[inline]
    pub(super) fn takes_reports(&self) -> bool {
        self.peer.as_ref().is_some_and(|peer| peer.takes_reports)
    }

    /// Returns true if a task that another nexus aborts always gets a status: for a peer's EXTENDED COPY I/O, and for NVMe.
    pub(super) fn reports_aborts(&self) -> bool {
        self.profile().reports_aborts || self.peer.is_some() && is_copy_isid(self.initiator.isid)
    }

    /// Returns a login that identifies this nexus to other daemons, with a new session ID.
    pub(super) fn peer_login(&self) -> PeerLogin {
        let login = PeerLogin::new(
            self.initiator.name.clone(),
            self.initiator.isid,
            self.port.target_name.clone(),
            self.floating,
        );
        PeerLogin { task_management: self.port.task_management, ..login }
    }
}
