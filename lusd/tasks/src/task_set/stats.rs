//! Records completed commands in the per-LU and per-host I/O statistics. A command enters the op tracker only once its
//! response is sent, because a slow host can delay that.

use std::collections::VecDeque;
use std::time::{Duration, Instant};

use lusd_block::stats::io::{IoStats, Times};
use lusd_block::stats::op_tracker::OpSummary;
use lusd_common::clock;
use lusd_scsi::Lun;

use super::luns::LunTable;
use super::state::Tasks;
use super::task::{Operation, Task};
use crate::service::TaskService;

/// A change counts as slow after this time. Twice this must fit between two load reports.
const SLOW_CHANGE: Duration = Duration::from_millis(250);

impl Tasks {
    /// Records the changes that have been outstanding for a while, whatever they wait for.
    #[cold]
    pub(super) fn record_slow_changes(&mut self, service: &TaskService, now: Instant) {
        self.next_search = now + SLOW_CHANGE;
        for (task, _) in self.table.iter().filter(|(task, _)| task.stamp.accepted + SLOW_CHANGE <= now) {
            self.record_unfinished(task, service);
        }
    }

    /// Records a task that is slow or has failed, if it is a change that its host may repeat with success.
    #[cold]
    pub(super) fn record_unfinished(&self, task: &Task, service: &TaskService) {
        let may_write = !self.luns.is_protected(task.lun) || task.unit.is_out_of_service();
        if may_write && lusd_scsi::writes_medium(&task.cdb) {
            service.block.stats.unfinished_changes.record(task.unit.id, &self.nexus.initiator().name);
        }
    }
}

/// A completed command whose response has not been sent yet.
struct UnsentResponse {
    lun: Lun,
    summary: OpSummary,
    times: Times,
    /// Value that the byte counter [`Unsent::sent`] will reach once this response, and all output queued along with it,
    /// has been written to the socket. `None` until the first write attempt.
    end: Option<u64>,
}

/// Responses waiting to be written to the socket, oldest first. The queue is bounded, because a connection stops
/// accepting commands while its output is full.
#[derive(Default)]
pub(super) struct Unsent {
    responses: VecDeque<UnsentResponse>,
    /// Bytes written to the socket while this queue was not empty.
    sent: u64,
}

impl Unsent {
    /// Records a completed command in the I/O statistics and queues it for the op tracker, which gets it once its
    /// response is sent.
    #[inline]
    pub(super) fn record(
        &mut self,
        stats: &IoStats,
        task: &Task,
        operation: Operation,
        good: bool,
        now: Instant,
    ) {
        let (Operation { submitted, offset, kind, .. }, bytes) = (operation, task.transfer_length());
        let for_data = Duration::from_micros(task.stamp.for_data_us.into());
        let times = Times { begun: task.stamp.accepted, for_data, submitted, ended: now };
        if good {
            stats.record_success(kind, bytes, times);
        } else {
            stats.record_failure();
        }
        if operation.writes && !operation.reserves {
            stats.record_change();
        }
        let summary = OpSummary { kind, offset, bytes, good };
        self.responses.push_back(UnsentResponse { lun: task.lun, summary, times, end: None });
    }

    #[inline]
    pub(super) fn is_empty(&self) -> bool {
        self.responses.is_empty()
    }

    /// Records that `taken` bytes were written to the socket and `left` are still queued. Commands whose response is
    /// now fully sent are passed to the op tracker. A closing connection passes zero for `left`.
    pub(super) fn record_sent(
        &mut self,
        taken: usize,
        left: usize,
        host: &str,
        luns: &LunTable,
        service: &TaskService,
    ) {
        let (Self { responses, sent }, now) = (self, clock::now());
        *sent += taken as u64;
        for new in responses.iter_mut().rev().take_while(|response| response.end.is_none()) {
            new.end = Some(*sent + left as u64);
        }
        while let Some(response) = responses.pop_front_if(|response| left == 0 || response.end <= Some(*sent))
        {
            service.block.op_tracker.record(response.summary, response.times, now, || {
                Some((host.into(), luns.get(response.lun)?.unit.name.clone()))
            });
        }
    }
}
