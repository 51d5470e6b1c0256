//! The parts of a connection that the task set needs, and the time limits that follow from them.

use std::rc::Rc;
use std::time::{Duration, Instant};

use lusd_block::memory::ConnectionMemory;
use lusd_block::shard::Shard;
use lusd_block::shard::inbox::Inbox;
use lusd_block::stale::limits::wait_max;
use lusd_block::stale::{Proof, is_older};
use lusd_block::work::TaskStamp;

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

    /// Returns true if a change needs a ruling before it starts.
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
        stamp.timeout_start = self.now;
        if is_solicited && self.is_late(stamp) {
            stamp.proof = Proof::confirmed(stamp.accepted);
        }
    }

    /// Returns the limit for those waits of a task that have one.
    pub(super) fn wait_max(&self, stamp: &TaskStamp) -> Duration {
        if stamp.may_wait { wait_max(self.stall_bound()) } else { self.stall_bound() }
    }
}
