//! Reduces the command window of a session that has been refused for lack of memory. The host then queues its retries at
//! no cost. This matters for QEMU, which fails a command at its eighth refusal.
//!
//! All LUs of a session share one command window, so the window is reduced only if the session has used just one LU. That
//! excludes a Linux host with several LUs, because Linux reads every LU that it discovers. Linux does not count refusals,
//! and lowers its queue depth by itself.

use std::time::{Duration, Instant};

use lusd_sam::Transport;
use lusd_scsi::Lun;

/// A reduced window doubles at most once in this time.
const STEP: Duration = Duration::from_secs(1);

/// The use and the size of a session's command window (MaxCmdSN).
#[derive(Debug)]
pub(super) struct CommandWindow {
    /// False if the window is not the connection's alone, or the protocol cannot change it.
    may_reduce: bool,
    reduction: Option<Reduction>,
    /// The most recently used LUN.
    lun: Option<Lun>,
    is_shared: bool,
}

#[derive(Clone, Copy, Debug)]
struct Reduction {
    allowed: u32,
    /// When `allowed` last changed.
    since: Instant,
    /// True if a command has succeeded since then.
    has_succeeded: bool,
}

impl CommandWindow {
    pub(super) fn new(may_reduce: bool) -> Self {
        Self { may_reduce, reduction: None, lun: None, is_shared: false }
    }

    /// Records that the session has used `lun`.
    #[inline]
    pub(super) fn record_use(&mut self, lun: Lun) {
        if self.lun != Some(lun) {
            self.is_shared |= self.lun.replace(lun).is_some();
        }
    }

    /// Returns true if the session has used more than one LUN.
    pub(super) fn is_shared(&self) -> bool {
        self.is_shared
    }

    #[inline]
    pub(super) fn is_reduced(&self) -> bool {
        self.reduction.is_some()
    }

    /// Reduces the window to half the number of outstanding tasks.
    pub(super) fn reduce(&mut self, now: Instant, proto: &mut impl Transport) {
        if self.may_reduce && !self.is_shared {
            let before = self.reduction.map_or(proto.command_window(), |reduction| reduction.allowed);
            self.allow(before.min(proto.tasks_len() as u32 / 2).max(1), now, proto);
        }
    }

    /// Records that a read or write has succeeded.
    pub(super) fn note_success(&mut self) {
        self.reduction.iter_mut().for_each(|reduction| reduction.has_succeeded = true);
    }

    /// Doubles a reduced window if commands succeed. Restores it once the session has used a second LUN.
    #[cold]
    pub(super) fn grow(&mut self, now: Instant, proto: &mut impl Transport) {
        let Some(reduction) = self.reduction else { return };
        let has_advanced = reduction.has_succeeded || proto.tasks_len() == 0;
        if self.is_shared {
            self.allow(proto.command_window(), now, proto);
        } else if has_advanced && now >= reduction.since + STEP {
            self.allow(2 * reduction.allowed, now, proto);
        }
    }

    fn allow(&mut self, allowed: u32, now: Instant, proto: &mut impl Transport) {
        self.reduction = (allowed < proto.command_window()).then_some(Reduction {
            allowed,
            since: now,
            has_succeeded: false,
        });
        proto.allow_commands(allowed);
    }
}
