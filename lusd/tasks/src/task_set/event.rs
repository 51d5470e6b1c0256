//! The events that a front end passes to [`Tasks::handle`](super::Tasks::handle).

use std::sync::Arc;

use bytes::BytesMut;
use lusd_sam::{DataOutFailure, ScsiCommand, TaskTag, TmfRequest};
use lusd_scsi::Range;

use crate::registry::ConnectionHandle;

/// An event for a connection's SCSI layer.
#[derive(Debug)]
// With an explicit tag, the compiler resolves the match in `Tasks::handle` at each caller.
#[repr(u8)]
pub enum Event {
    /// The connection's task was woken. This event starts a round: one pass of reading input and writing responses.
    Woken,
    /// A command has arrived. If there is no memory for its data, it is kept and retried on a later wakeup.
    Command(ScsiCommand),
    /// All Data-Out of a task has arrived.
    DataOut {
        /// The task that the data belongs to.
        tag: TaskTag,
        /// The complete Data-Out buffer.
        data: BytesMut,
    },
    /// A task's Data-Out could not be received.
    DataOutFailed {
        /// The affected task.
        tag: TaskTag,
        /// The reason for the failure.
        condition: DataOutFailure,
    },
    /// A task management function has arrived.
    TaskManagement(TmfRequest),
    /// A copy that the transport executes in steps is slow. Without this event, repeated every few seconds, any write to
    /// the LU fails the copy once it is older than the stall bound.
    SlowCopy {
        /// The destination's LUN, in wire format.
        lun: u64,
        /// The bytes that the copy writes.
        destination: Range,
    },
    /// The initiator is logging out this connection and the listed other connections of the session. The listed
    /// connections were already asked to close.
    Logout(Vec<Arc<ConnectionHandle>>),
    /// The initiator is logging out other connections of the session, which were already asked to close.
    LogoutOther {
        /// Identifier of the logout request.
        command_id: u32,
        /// The connections being closed. Empty if the requested connection was not found.
        others: Vec<Arc<ConnectionHandle>>,
    },
    /// All available input has been read. Every round ends with this event, before any output is written.
    AllRead,
    /// The connection is closing: send responses for completed operations, but start nothing new.
    Closing,
}

/// Indicates whether the SCSI layer has accepted a command.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Flow {
    /// The command has completed or is in progress.
    Taken,
    /// There is no memory for the command's data. Reading pauses until there is.
    NoMemory,
}

/// Error indicating that the session must be reset, because one of its commands must not get a response.
pub(super) struct Lost;

/// Error indicating that the host no longer has access to the target.
pub(super) struct NoAccess;

/// Reason why the SCSI layer requires the connection to close.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Disconnect {
    /// The host no longer has access to the target.
    NoAccess,
    /// A command must not get a response, for example because this daemon lost ownership of its LU while the command
    /// was in flight, so the connection must be reset.
    Lost,
}

impl From<NoAccess> for Disconnect {
    fn from(_: NoAccess) -> Self {
        Self::NoAccess
    }
}

impl From<Lost> for Disconnect {
    fn from(_: Lost) -> Self {
        Self::Lost
    }
}
