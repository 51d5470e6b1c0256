//! QoS admission under LU and host limits. A throttled task is either delayed until its admission time or rejected with
//! TASK SET FULL. If a session uses several LUs, delayed tasks may take at most half of its command window and buffer
//! memory, so that the other LUs keep working.

use std::sync::Arc;
use std::time::Instant;

use lusd_block::lu::Unit;
use lusd_block::qos::{self, Admission, DELAY_MAX, Throttle};
use lusd_block::work::Request;
use lusd_sam::{TaskTag, Transport};
use lusd_scsi::Lun;

use super::forwarding::ForwardedTask;
use super::luns::LunTable;
use super::table::TaskTable;
use super::task::{TaskContext, TaskState};
use super::window::CommandWindowThrottle;

/// The QoS state of one connection.
pub(super) struct Qos {
    /// The host's throttle, if the host has limits.
    host_throttle: Option<Arc<Throttle>>,
    /// Earliest time at which a task delayed by QoS may start.
    next_admission: Option<Instant>,
    window: CommandWindowThrottle,
    may_shrink_window: bool,
}

/// The result of QoS admission for one operation.
pub(super) enum Verdict {
    /// Submit the operation now.
    Start,
    /// Hold the operation until the time that the QoS limits have set for it.
    Delay(Admission),
    /// Return TASK SET FULL, because too many commands are already delayed.
    Reject,
}

impl Qos {
    pub(super) fn new(may_shrink_window: bool) -> Self {
        Self {
            host_throttle: None,
            next_admission: None,
            window: CommandWindowThrottle::default(),
            may_shrink_window,
        }
    }

    pub(super) fn set_host_throttle(&mut self, throttle: Option<Arc<Throttle>>) {
        self.host_throttle = throttle;
    }

    /// Returns true if the LU or the host has limits.
    #[inline]
    pub(super) fn is_limited(&self, unit: &Unit) -> bool {
        unit.is_limited() || self.host_throttle.is_some()
    }

    /// Records that the session has used `lun`.
    #[inline]
    pub(super) fn record_use(&mut self, lun: Lun) {
        self.window.record_use(lun);
    }

    /// Returns true if the session has used more than one LUN.
    pub(super) fn uses_several_luns(&self) -> bool {
        self.window.uses_several_luns()
    }

    #[inline]
    pub(super) fn is_window_reduced(&self) -> bool {
        self.window.is_reduced()
    }

    /// Returns the earliest time at which a task delayed by QoS may start.
    #[inline]
    pub(super) fn next_admission(&self) -> Option<Instant> {
        self.next_admission
    }

    /// Charges an operation against the limits of its LU and host, and decides when it may start.
    pub(super) fn admit(
        &mut self,
        unit: &Unit,
        request: &Request,
        writes: bool,
        is_head_of_queue: bool,
        table: &TaskTable,
        cx: &TaskContext<'_, impl Transport>,
    ) -> Verdict {
        let Some(bytes) = qos::bytes_of(&request.work.op) else { return Verdict::Start };
        let lu_throttle = unit.throttle();
        let throttles = || self.host_throttle.iter().chain(&lu_throttle).map(|throttle| &**throttle);
        let mut max_delay = self.window.max_delay();
        if writes {
            // Cap the QoS delay. A write held past the stall bound could use up QoS quota and still get BUSY.
            max_delay = max_delay.min(cx.time_left(request.entry.arrived));
        }
        let admission = qos::admit(throttles(), bytes, cx.now, max_delay);
        // Do not overtake delayed tasks that are already due.
        let is_next = self.next_admission.is_none_or(|next| cx.now < next);
        // Never delay a HEAD OF QUEUE task, since the session's other tasks would wait for it.
        if admission == Admission::Begins(cx.now) && is_next || is_head_of_queue {
            return Verdict::Start;
        }
        if self.window.uses_several_luns() && exceeds_delay_budget(admission, bytes, table, cx) {
            if let Admission::Begins(_) = admission {
                qos::refund(throttles(), bytes);
            }
            return Verdict::Reject;
        }
        let at = admission.at();
        self.next_admission = Some(self.next_admission.map_or(at, |next| next.min(at)));
        Verdict::Delay(admission)
    }

    /// Applies the host's QoS limits to a command that is about to be forwarded, and returns when it may be sent. The
    /// LU's own limits are enforced by its owner.
    pub(super) fn admit_forwarded(
        &self,
        forwarded: &ForwardedTask,
        cx: &TaskContext<'_, impl Transport>,
    ) -> Option<Admission> {
        let throttle: &Throttle = self.host_throttle.as_deref()?;
        let bytes = forwarded.throttled_bytes()?;
        Some(qos::admit([throttle], bytes, cx.now, DELAY_MAX.min(cx.time_left(forwarded.stamp.arrived))))
    }

    /// Returns the tasks whose QoS delay has expired, earliest first. The caller must start or end them.
    pub(super) fn take_due(
        &mut self,
        table: &TaskTable,
        now: Instant,
    ) -> impl Iterator<Item = TaskTag> + use<> {
        let delayed = |(tag, task): (TaskTag, &TaskState)| match task {
            TaskState::Parked { admission: Some(admission), .. } => Some((admission.at(), tag)),
            _ => None,
        };
        let (mut due, later): (Vec<_>, Vec<_>) =
            table.iter().filter_map(delayed).partition(|(at, _)| *at <= now);
        self.next_admission = later.into_iter().map(|(at, _)| at).min();
        due.sort_by_key(|(at, _)| *at);
        due.into_iter().map(|(_, tag)| tag)
    }

    /// Shrinks the command window to the number of outstanding tasks after a command for `unit` was rejected. Does
    /// nothing unless the LU or the host has QoS limits. If there are limits, they are assumed to be the cause: either
    /// they rejected the command, or the commands that they delay have used up the buffer memory.
    #[cold]
    pub(super) fn shrink_window(&mut self, unit: &Unit, cx: &mut TaskContext<'_, impl Transport>) {
        if self.may_shrink_window && self.is_limited(unit) {
            self.window.shrink(cx.now, cx.proto);
        }
    }

    /// Periodically grows a reduced command window.
    #[inline]
    pub(super) fn grow_window(
        &mut self,
        luns: &LunTable,
        table: &TaskTable,
        cx: &mut TaskContext<'_, impl Transport>,
    ) {
        if self.window.is_due_to_grow(cx.now) {
            self.step_window(luns, table, cx);
        }
    }

    #[cold]
    fn step_window(&mut self, luns: &LunTable, table: &TaskTable, cx: &mut TaskContext<'_, impl Transport>) {
        let slot = self.window.last_lun().and_then(|lun| luns.get(lun));
        let is_limited = slot.is_some_and(|slot| slot.unit.is_limited()) || self.host_throttle.is_some();
        // Count forwarded tasks as delayed, because the LU's owner may be holding them for QoS.
        let has_delayed_tasks = self.next_admission.is_some()
            || table.iter().any(|(_, task)| matches!(task, TaskState::Forwarded(_)));
        self.window.grow(is_limited, has_delayed_tasks, cx.now, cx.proto);
    }
}

/// Returns true if delaying one more command of `bytes` would exceed half of the session's command window or buffer
/// memory.
fn exceeds_delay_budget(
    admission: Admission,
    bytes: u64,
    table: &TaskTable,
    cx: &TaskContext<'_, impl Transport>,
) -> bool {
    let memory =
        |admission: Admission, bytes: u64| if let Admission::Begins(_) = admission { bytes } else { 0 };
    let held = |task: &TaskState| match task {
        TaskState::Parked { request, admission: Some(admission), .. } => {
            qos::bytes_of(&request.work.op).map(|bytes| memory(*admission, bytes))
        }
        _ => None,
    };
    let held = table.iter().filter_map(|(_, task)| held(task));
    let (count, bytes) =
        held.fold((0, memory(admission, bytes)), |(count, sum), bytes| (count + 1, sum + bytes));
    count >= cx.proto.command_window() as usize / 2
        || count > 0 && bytes > cx.service.buffers.connection as u64 / 2
}
