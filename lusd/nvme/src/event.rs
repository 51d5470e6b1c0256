//! The events that a queue reports to its caller.

use bytes::BytesMut;
use lusd_sam::{DataOutFailure, ScsiCommand, TaskTag, TmfRequest};

use crate::{Connect, ProtocolError, Request};

/// The result of [`crate::Queue::poll`].
#[derive(Debug)]
pub enum Event {
    /// Input pauses until [`crate::Queue::accept_connect`] or [`crate::Queue::reject_connect`].
    Connect(Box<Connect>),
    /// An admin or Fabrics command, which may be completed at any later time.
    Request {
        /// The command identifier.
        cid: u16,
        /// The command.
        request: Request,
    },
    /// An I/O command. Input pauses until the task is accepted or ended.
    Command(ScsiCommand),
    /// All data of a task has arrived.
    DataOut {
        /// The task.
        tag: TaskTag,
        /// The task's buffer.
        data: BytesMut,
    },
    /// A task's data had a wrong digest. The task must still be ended.
    DataOutFailed {
        /// The task.
        tag: TaskTag,
        /// The cause.
        condition: DataOutFailure,
    },
    /// The task layer reported a unit attention.
    Attention {
        /// The namespace.
        nsid: u32,
        /// The additional sense code.
        asc: u8,
        /// The additional sense code qualifier.
        ascq: u8,
    },
    /// The task layer has answered an [`Abort::Task`].
    AbortDone {
        /// The identifier of the command to be aborted.
        cid: u16,
        /// False if the command ended in another way.
        aborted: bool,
    },
    /// A command gets no completion, so the caller must end the controller. See [`crate::Queue::withhold_path_errors`].
    PathErrorWithheld,
    /// The last event. The output may end with a termination request, so send it before closing the socket.
    Closed(CloseReason),
}

/// The result of [`crate::Queue::abort`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Abort {
    /// The command is not outstanding, or cannot be aborted.
    NotFound,
    /// The command had not reached the task layer, and is aborted.
    Aborted,
    /// The task layer must execute this request. [`Event::AbortDone`] follows.
    Task(TmfRequest),
}

/// Why a queue has closed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum CloseReason {
    /// The caller closed the queue.
    #[error("closed by the daemon")]
    Daemon,
    /// The host sent a termination request with this status and information.
    #[error("the host reported fatal transport error {0} (information {1:#x})")]
    Terminated(u16, u32),
    /// The host violated the protocol, and gets a termination request.
    #[error("protocol error: {0}")]
    Protocol(#[from] ProtocolError),
}
