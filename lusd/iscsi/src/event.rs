//! Events from a connection to the daemon, and the types that the daemon answers with.

use bytes::BytesMut;
use lusd_sam::{DataOutFailure, ScsiCommand, TaskTag, TmfRequest};

use crate::chap::ChapGrant;
use crate::error::CloseReason;
use crate::params::{Params, SessionType};
use crate::pdu::{Isid, LogoutReason};

/// A connection event, yielded in order by [`crate::Connection::poll`].
#[derive(Debug)]
pub enum Event {
    /// An initiator requests a login. Processing pauses until the daemon calls `login_grant`, `login_refuse` or
    /// `login_redirect`.
    Login(LoginRequest),
    /// A login has passed from the security stage to the operational one. Reported only after
    /// `report_authentication`. The daemon may still call `limit_first_burst`.
    Authenticated,
    /// Login has completed. The final response is held back until this event is polled, so the daemon can perform
    /// session reinstatement before writing it.
    LoggedIn(SessionInfo),
    /// A SCSI command, delivered in CmdSN order. Input pauses until the daemon calls `accept`, `respond` or `abandon`.
    Command(ScsiCommand),
    /// All write data has arrived for a command that was accepted with [`crate::DataOut::Receive`].
    DataOut {
        /// The task that the data belongs to.
        tag: TaskTag,
        /// The data. Its length is the requested length or the initiator's expected transfer length, whichever is
        /// smaller.
        data: BytesMut,
    },
    /// A command's Data-Out transfer failed. The daemon completes the task with CHECK CONDITION and the sense data for
    /// `condition`.
    DataOutFailed {
        /// The task whose transfer failed.
        tag: TaskTag,
        /// The cause of the failure.
        condition: DataOutFailure,
    },
    /// A task management function. Answer it with `tmf_response`. Input processing continues meanwhile.
    TaskManagement(TmfRequest),
    /// A SendTargets request. Input pauses until the daemon calls `send_targets`.
    SendTargets(SendTargetsRequest),
    /// The initiator requests a logout. The daemon ends the session's tasks, then calls `logout_complete`.
    LogoutRequested {
        /// The logout reason. Closing the session also closes its other connections.
        reason: LogoutReason,
    },
    /// The initiator requests the logout of another connection of the session. The daemon closes that connection, then
    /// calls `logout_other_complete`. Input processing continues meanwhile.
    LogoutOther {
        /// Identifies this request to `logout_other_complete`.
        initiator_task_tag: u32,
        /// CID of the connection to close.
        cid: u16,
    },
    /// The final event. Flush the queued output, then close the socket. The daemon must clean up any tasks still in
    /// progress; completing them is allowed but sends nothing.
    Closed(CloseReason),
}

/// The initiator's identity and requested session, taken from its first Login Request.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LoginRequest {
    /// InitiatorName, byte for byte.
    pub initiator_name: String,
    /// InitiatorAlias.
    pub initiator_alias: Option<String>,
    /// TargetName. Always present for a normal session.
    pub target_name: Option<String>,
    /// Normal or discovery session.
    pub session_type: SessionType,
    /// Initiator's part of the session identifier.
    pub isid: Isid,
    /// TSIH, or 0 for a new session. A nonzero value asks to add this connection to an existing session: the daemon
    /// calls `login_join`, or rejects the login with SessionDoesNotExist if there is no such session. If the daemon
    /// calls `login_grant` instead, the login fails with TooManyConnections.
    pub tsih: u16,
    /// Connection identifier.
    pub cid: u16,
}

/// The daemon's acceptance of a login request.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct LoginGrant {
    /// Tag of the portal group that accepted the connection.
    pub portal_group_tag: u16,
    /// Target's part of the session identifier; not 0.
    pub tsih: u16,
    /// TargetAlias, if there is one, at most 255 bytes.
    pub target_alias: Option<String>,
    /// The required authentication. The login fails unless the initiator passes it.
    pub authentication: Authentication,
}

/// The authentication required of an initiator (RFC 7143 6.3.2).
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub enum Authentication {
    /// No authentication (AuthMethod=None).
    #[default]
    None,
    /// CHAP is required.
    Chap(Box<ChapGrant>),
}

/// An established session.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SessionInfo {
    /// The initiator's login request.
    pub request: LoginRequest,
    /// Target's part of the session identifier.
    pub tsih: u16,
    /// The negotiated parameters.
    pub params: Params,
}

/// The scope of a SendTargets request (RFC 7143 13.3, appendix C).
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum SendTargetsRequest {
    /// All targets that the initiator may see.
    All,
    /// The target of this session.
    This,
    /// The target with this name.
    Named(String),
}

/// A target and its portals, as listed in a SendTargets response.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TargetRecord {
    /// TargetName.
    pub name: String,
    /// The target's portals, each as an address (`address:port` or `[address]:port`) and a portal group tag.
    pub portals: Vec<(String, u16)>,
}

/// An event to send to the initiator in an Asynchronous Message PDU (RFC 7143 11.9).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum AsyncEvent<'a> {
    /// A SCSI event with its sense data.
    Scsi {
        /// Logical unit number, as on the wire.
        lun: u64,
        /// Sense data, at most [`crate::SENSE_LEN_MAX`] bytes.
        sense: &'a [u8],
    },
    /// Asks the initiator to log out. Commands are still accepted meanwhile. One second after the deadline the target
    /// announces a connection drop and closes the connection.
    LogoutRequest {
        /// Time allowed for the logout, in seconds.
        within_s: u16,
    },
    /// This connection will be dropped. Sent with the session's Time2Wait and a Time2Retain of 0.
    ConnectionDrop,
    /// All connections of the session will be dropped. Uses the same parameters as `ConnectionDrop`.
    SessionDrop,
    /// Asks the initiator to renegotiate parameters.
    NegotiationRequest {
        /// Time allowed to start the negotiation, in seconds.
        within_s: u16,
    },
    /// All tasks of a logical unit were terminated.
    TaskTermination {
        /// Logical unit number, as on the wire.
        lun: u64,
    },
}
