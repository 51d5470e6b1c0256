//! Shrinks the command window when QoS limits reject commands, to as many commands as the limits can admit in time. The
//! host then queues the rest at no cost. This matters for QEMU, which retries TASK SET FULL with increasing delays and
//! fails the command on the eighth rejection.
//!
//! All LUs of a session share one command window, so the window is shrunk only if the session has used just one LU,
//! whether the limits are the LU's or the host's. That rule excludes a Linux host with several LUs, because Linux reads
//! every LU that it discovers, but Linux handles TASK SET FULL well.

use std::time::{Duration, Instant};

use lusd_sam::Transport;
use lusd_scsi::Lun;

/// A reduced command window grows by one step after this long without a QoS rejection.
const STEP: Duration = Duration::from_secs(1);
/// Lower limit on the size to which a reduced command window may grow back, in commands. It leaves enough room for a
/// host that switches from large commands to small ones.
const WINDOW_CEILING_MIN: u32 = 16;

/// Throttles a session's command window (MaxCmdSN) while QoS limits are rejecting commands.
#[derive(Debug, Default)]
pub(super) struct CommandWindowThrottle {
    /// The current restriction, or `None` if the full window is open.
    reduction: Option<Reduction>,
    /// The most recently used LUN. `several` is set once a second LUN has been used.
    lun: Option<Lun>,
    several: bool,
}

#[derive(Clone, Copy, Debug)]
struct Reduction {
    /// Current size of the command window.
    allowed: u32,
    /// Size to which the command window was shrunk at the last QoS rejection.
    at_rejection: u32,
    /// When the size last changed.
    since: Instant,
}

impl CommandWindowThrottle {
    /// Records that the session has used `lun`.
    #[inline]
    pub(super) fn record_use(&mut self, lun: Lun) {
        if self.lun != Some(lun) {
            self.several |= self.lun.replace(lun).is_some();
        }
    }

    /// Returns true while the command window is reduced.
    #[inline]
    pub(super) fn is_reduced(&self) -> bool {
        self.reduction.is_some()
    }

    /// Returns true if the session has used more than one LUN.
    pub(super) fn uses_several_luns(&self) -> bool {
        self.several
    }

    /// Returns the LUN that the session used last.
    pub(super) fn last_lun(&self) -> Option<Lun> {
        self.lun
    }

    /// Shrinks the window to half the number of outstanding tasks, unless the session uses several LUNs.
    pub(super) fn shrink(&mut self, now: Instant, proto: &mut impl Transport) {
        if self.several {
            return;
        }
        let before = self.reduction.map_or(proto.command_window(), |reduction| reduction.allowed);
        let allowed = before.min(proto.tasks_len() as u32 / 2).max(1);
        self.reduction = Some(Reduction { allowed, at_rejection: allowed, since: now });
        proto.allow_commands(allowed);
    }

    /// Returns true if the window is reduced and it is time to call [`CommandWindowThrottle::grow`].
    #[inline]
    pub(super) fn is_due_to_grow(&self, now: Instant) -> bool {
        self.reduction
            .is_some_and(|reduction| self.several || now.saturating_duration_since(reduction.since) >= STEP)
    }

    /// Grows a reduced command window by one step. Restores the full window once the QoS limits are removed or no
    /// longer delay anything, or the session has used a second LUN.
    pub(super) fn grow(
        &mut self,
        is_limited: bool,
        has_delayed_tasks: bool,
        now: Instant,
        proto: &mut impl Transport,
    ) {
        let Some(reduction) = self.reduction else { return };
        let most = (2 * reduction.at_rejection).max(WINDOW_CEILING_MIN);
        // If the command window has grown back to its ceiling and QoS still delays no task, the QoS limits are no
        // longer the bottleneck.
        let is_over = reduction.allowed >= most && !has_delayed_tasks;
        if !is_over && !self.several && is_limited {
            let allowed = (reduction.allowed + reduction.allowed / 4 + 1).min(most);
            self.reduction = Some(Reduction { allowed, since: now, ..reduction });
            proto.allow_commands(allowed);
        } else {
            self.reduction = None;
            proto.allow_commands(proto.command_window());
        }
    }
}
