//! Task states, and the connection context needed to advance a task.

use std::rc::Rc;
use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use lusd_block::job::TaskStamp;
use lusd_block::lu::Unit;
use lusd_block::memory::{Charge, ConnectionMemory};
use lusd_block::shard::Shard;
use lusd_block::shard::inbox::Inbox;
use lusd_block::stale::limits::wait_max;
use lusd_block::stale::{Proof, is_older};
use lusd_block::work::Request;
use lusd_sam::TaskTag;
use lusd_scsi::{Lun, Plan};

use super::capacity::CapacityWait;
use super::forwarding::ForwardedTask;
use super::response_fence::Fenced;
use crate::response::ResponseInfo;
use crate::service::TaskService;

/// The parts of a connection that the SCSI layer needs in order to handle an event.
pub struct TaskContext<'a, T> {
    /// The shard that runs the connection.
    pub shard: &'a Shard,
    /// The shared state of the task layer.
    pub service: &'a TaskService,
    /// Queue that receives the outcomes of the connection's operations.
    pub inbox: &'a Rc<Inbox>,
    /// The connection's buffer memory accounting.
    pub memory: &'a ConnectionMemory,
    /// The transport that carries the commands.
    pub proto: &'a mut T,
    /// The current time.
    pub now: Instant,
    /// When the daemon sent the newest PDU that the initiator has acknowledged, up to and including the input now being
    /// processed. An NVMe queue has no acknowledgements and passes the current time; its controller dates its changes.
    pub since: Instant,
}

impl<T> TaskContext<'_, T> {
    #[inline]
    pub(super) fn stall_bound(&self) -> Duration {
        self.shard.service.stall_bound
    }

    /// Returns true if `time` is longer ago than the stall bound.
    #[inline]
    pub(super) fn is_overdue(&self, time: Instant) -> bool {
        is_older(time, self.stall_bound(), self.now)
    }

    /// Returns true if a change needs a verdict before it starts.
    #[inline]
    pub(super) fn is_late(&self, stamp: &TaskStamp) -> bool {
        stamp.proof.is_late(self.now, self.stall_bound())
    }

    /// Returns when a change with this proof becomes late.
    pub(super) fn late_from(&self, proof: Proof) -> Instant {
        if proof.is_confirmation { proof.time } else { proof.time + self.stall_bound() }
    }

    /// Records that a host's last Data-Out for a task has arrived. If the daemon asked for it (`is_solicited`), it
    /// confirms a late task.
    #[inline]
    pub(super) fn note_data_out(&self, stamp: &mut TaskStamp, is_solicited: bool) {
        stamp.arrived = self.now;
        if is_solicited && self.is_late(stamp) {
            stamp.proof = Proof::confirmed(stamp.begun);
        }
    }

    /// Returns how long after its arrival a task may wait.
    pub(super) fn wait_max(&self, stamp: &TaskStamp) -> Duration {
        if stamp.may_wait { wait_max(self.stall_bound()) } else { self.stall_bound() }
    }

    /// Returns true if a task has waited too long.
    pub(super) fn has_expired(&self, stamp: &TaskStamp) -> bool {
        is_older(stamp.arrived, self.wait_max(stamp), self.now)
    }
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
#[derive(Debug, PartialEq, Eq)]
pub(super) struct Lost;

/// Error indicating that the host no longer has access to the target.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct NoAccess;

/// Identifies an accepted command on its way to execution: its tag, the LU that it addresses, and when it arrived.
pub(super) struct ScsiTask {
    pub(super) tag: TaskTag,
    pub(super) lun: Lun,
    pub(super) unit: Arc<Unit>,
    pub(super) stamp: TaskStamp,
}

impl ScsiTask {
    /// Returns true if the LU was reset after the command arrived.
    #[inline]
    pub(super) fn is_aborted(&self) -> bool {
        self.stamp.is_aborted(&self.unit)
    }
}

/// The state of an outstanding task.
pub(super) enum TaskState {
    /// Waiting for Data-Out from the initiator.
    WaitDataOut {
        task: ScsiTask,
        plan: Plan,
        charge: Charge,
        /// Bytes of buffer memory that the task has yet to reserve. The remaining Data-Out is not solicited until this
        /// is zero.
        missing: usize,
        /// True if part of the data comes only on request.
        is_solicited: bool,
    },
    /// Waiting for QoS quota or a read buffer. Any Data-Out has already been received and charged.
    WaitBuffer { task: ScsiTask, plan: Plan, data: Bytes, charge: Option<Charge>, missing: usize },
    /// Ready to submit, but blocked by the LU's gate (its ownership check), by task ordering or by the rule against stale
    /// writes.
    Parked { unit: Arc<Unit>, request: Request, reply: ResponseInfo },
    /// A command without a block operation, held by the [rule against stale writes](super::stale).
    Held { task: ScsiTask, plan: Plan, data: Bytes, charge: Option<Charge> },
    /// Ready to be forwarded, but held by the same rule.
    HeldForwarded(Box<ForwardedTask>),
    /// A READ CAPACITY that is waiting for the image size to be refreshed.
    WaitCapacity(CapacityWait),
    /// Completed, but the response is held until the initiator has acknowledged earlier statuses on the session's other
    /// connections.
    Fenced(Fenced),
    /// Submitted and in flight.
    Running { unit: Arc<Unit>, reply: ResponseInfo, stamp: TaskStamp, submitted: Instant },
    /// An aborted EXTENDED COPY that is waiting for a peer daemon to finish or drop the copy's current read or write.
    /// `ended` is set if another session aborted the copy. The initiator may then get TASK ABORTED, and `ended` holds
    /// the transfer length for that response.
    Cancelling { unit: Arc<Unit>, ended: Option<u64> },
    /// Being forwarded to the daemon that serves the LU.
    Forwarded(Box<ForwardedTask>),
    /// Aborted while the initiator was still sending requested Data-Out. The task waits for that data until `until`.
    DrainDataOut { until: Instant },
}

impl TaskState {
    /// Returns the task's LU, or `None` for an aborted task that no longer records it.
    pub(super) fn unit(&self) -> Option<&Arc<Unit>> {
        match self {
            Self::WaitDataOut { task, .. } | Self::WaitBuffer { task, .. } | Self::Held { task, .. } => {
                Some(&task.unit)
            }
            Self::Parked { unit, .. } | Self::Running { unit, .. } | Self::Cancelling { unit, .. } => {
                Some(unit)
            }
            Self::WaitCapacity(wait) => Some(wait.unit()),
            Self::Forwarded(forwarded) | Self::HeldForwarded(forwarded) => Some(forwarded.unit()),
            Self::Fenced(fenced) => Some(fenced.unit()),
            Self::DrainDataOut { .. } => None,
        }
    }

    /// Returns true if the task still has work to do on an unresponsive LU.
    pub(super) fn is_stuck(&self) -> bool {
        !matches!(self, Self::Fenced(_)) && self.unit().is_some_and(|unit| unit.slow_ops.is_unresponsive())
    }

    /// Returns true while the task is executing, locally or at a peer.
    pub(super) fn is_executing(&self) -> bool {
        match self {
            Self::Running { .. } => true,
            Self::Forwarded(forwarded) => forwarded.is_sent(),
            _ => false,
        }
    }
}
