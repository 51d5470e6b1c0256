//! Lists a shard's in-flight operations for `dump_ops_in_flight`.

use std::cell::Cell;
use std::rc::Rc;
use std::sync::Arc;
use std::time::{Duration, Instant};

use lusd_scsi::{BlockOp, Range};

use super::Shard;
use super::inbox::Inbox;
use crate::lu::Unit;
use crate::work::TaskStamp;

/// Snapshot of one in-flight operation on an LU.
#[derive(Clone, Debug)]
pub struct InFlight {
    /// Index of the shard that runs the operation.
    pub shard: usize,
    /// The LU that the operation addresses.
    pub unit: Arc<Unit>,
    /// iSCSI name of the initiator that sent the command.
    pub host: Option<Arc<str>>,
    /// Name of the operation, such as "read" or "unmap".
    pub operation: &'static str,
    /// The affected range, or the first one if there are several.
    pub range: Option<Range>,
    /// The further ranges of an UNMAP.
    pub more_ranges: Vec<Range>,
    /// Arrival time of the command or, for a write, of its last data.
    pub since: Instant,
    /// True if the host no longer waits for the operation.
    pub given_up: bool,
}

/// Description of a multi-step job that runs in its own task.
pub(super) struct JobInfo {
    pub(super) unit: Arc<Unit>,
    pub(super) inbox: Rc<Inbox>,
    pub(super) entry: TaskStamp,
    pub(super) operation: &'static str,
    pub(super) range: Option<Range>,
    /// Set when the host aborts the job.
    pub(super) stop: Rc<Cell<bool>>,
}

/// Removes a job from the shard's job list when dropped.
pub struct JobRegistration {
    shard: Rc<Shard>,
    slot: usize,
}

impl Drop for JobRegistration {
    fn drop(&mut self) {
        self.shard.jobs.borrow_mut().remove(self.slot);
    }
}

impl Shard {
    /// Adds a job to the shard's job list until the returned guard is dropped.
    pub(super) fn register_job(&self, job: JobInfo) -> JobRegistration {
        let shard = self.me.upgrade().expect("the shard outlives its callers");
        JobRegistration { slot: self.jobs.borrow_mut().insert(job), shard }
    }

    /// Returns all in-flight operations and jobs of this shard.
    pub(super) fn in_flight(&self) -> Vec<InFlight> {
        let (ops, jobs) = (self.ops.borrow(), self.jobs.borrow());
        let ops = ops.iter().map(|(_, op)| InFlight {
            shard: self.index,
            unit: op.unit.clone(),
            host: op.inbox.host.get().cloned(),
            operation: name(&op.op),
            range: op.op.ranges().first().copied(),
            more_ranges: op.op.ranges().iter().skip(1).copied().collect(),
            since: op.entry.accepted + Duration::from_micros(op.entry.for_data_us.into()),
            given_up: op.is_orphan,
        });
        let jobs = jobs.iter().map(|(_, job)| InFlight {
            shard: self.index,
            unit: job.unit.clone(),
            host: job.inbox.host.get().cloned(),
            operation: job.operation,
            range: job.range,
            more_ranges: Vec::new(),
            since: job.entry.accepted + Duration::from_micros(job.entry.for_data_us.into()),
            given_up: job.stop.get(),
        });
        ops.chain(jobs).collect()
    }
}

pub(super) fn name(op: &BlockOp) -> &'static str {
    match op {
        BlockOp::Read(_) => "read",
        BlockOp::Write { .. } => "write",
        BlockOp::WriteVerify { .. } => "write and verify",
        BlockOp::Flush => "flush",
        BlockOp::Unmap(_) => "unmap",
        BlockOp::WriteZeroes { .. } => "write zeroes",
        BlockOp::WriteSame(_) => "write same",
        BlockOp::VerifyMedium(_) | BlockOp::Compare { .. } => "verify",
        BlockOp::CompareAndWrite(_) => "compare and write",
        BlockOp::OrWrite(_) => "or write",
        BlockOp::LbaStatus { .. } => "get lba status",
        BlockOp::Erase(_) => "erase",
        BlockOp::WriteAtomic(_) => "write atomic",
    }
}

#[cfg(test)]
mod tests {
    use lusd_completion::CompletionQueue;
    use lusd_scsi::{AccessState, Identity, LogicalUnit, LogicalUnitConfig};

    use super::*;
    use crate::barrier::Arrival;
    use crate::service::BlockService;

    #[test]
    fn job_is_listed_as_in_flight_until_its_registration_is_dropped() {
        let scsi = LogicalUnitConfig::new(Identity::new([7; 16]), 1 << 20);
        let scsi = LogicalUnit::new(scsi, AccessState::BecomingReady).unwrap();
        let unit = Unit::new(lus_map::LuId(uuid::Uuid::from_u128(7)), "ram:x".to_owned(), scsi, 1);
        let shard = Shard::new(0, BlockService::without_front_end(1), CompletionQueue::new().unwrap());
        let (inbox, stop) = (Inbox::new(Arc::default()), Rc::new(Cell::new(false)));
        inbox.host.set("iqn.a:host".into()).unwrap();
        let now = Instant::now();
        let entry = TaskStamp::new(
            Arrival { barriers: 0, aborts: 0, time: now },
            crate::stale::Proof::acknowledged(now),
        );
        let listed = JobInfo { unit, inbox, entry, operation: "erase", range: None, stop: stop.clone() };
        let shown = shard.register_job(listed);
        let seen = || shard.in_flight().into_iter().map(|job| (job.host, job.given_up)).collect::<Vec<_>>();
        assert_eq!(seen(), [(Some("iqn.a:host".into()), false)]);
        stop.set(true);
        assert!(seen()[0].1);
        drop(shown);
        assert!(seen().is_empty());
    }
}
