//! The queue depth of a host's LUNs, which TASK SET FULL lowers. Decision 21 names the sources.

use std::time::Duration;

use super::shipped_setting;
use crate::site::Kind;

/// The default of open-iscsi's `queue_depth`.
const LINUX_DEPTH: usize = 32;
/// Linux counts one TASK SET FULL in 16 jiffies, and lowers the depth at the eleventh.
const LINUX_COUNT_INTERVAL: Duration = Duration::from_millis(64);
const LINUX_REFUSALS_IGNORED: u32 = 10;
const LINUX_RAMP_UP_PERIOD: Duration = Duration::from_secs(120);
/// CAM's default `maxtags` and `mintags`.
const FREEBSD_DEPTH: usize = 255;
const FREEBSD_DEPTH_MIN: usize = 2;

pub(super) struct QueueDepths {
    kind: Kind,
    initial: usize,
    /// By LUN.
    depths: Vec<usize>,
    ramp_up_period: Duration,
    /// When each LUN last raised the depths.
    ramped_up: Vec<Duration>,
    refused: Duration,
    refusals: u32,
}

impl QueueDepths {
    pub(super) fn new(kind: Kind, luns: usize) -> Self {
        let initial = match kind {
            Kind::Linux | Kind::LinuxWithShippedFiles => LINUX_DEPTH,
            Kind::FreeBsd => FREEBSD_DEPTH,
            _ => usize::MAX,
        };
        let ramp_up_period = shipped_setting(kind, "queue_ramp_up_period")
            .map_or(LINUX_RAMP_UP_PERIOD, |ms| Duration::from_millis(ms.unsigned_abs()));
        let (depths, ramped_up) = (vec![initial; luns], vec![Duration::ZERO; luns]);
        Self { kind, initial, depths, ramp_up_period, ramped_up, refused: Duration::ZERO, refusals: 0 }
    }

    pub(super) fn of(&self, lun: usize) -> usize {
        self.depths[lun]
    }

    /// Describes the depths, unless they are as at the start.
    pub(super) fn slowdown(&self) -> Option<String> {
        let Self { depths, initial, .. } = self;
        depths.iter().any(|depth| depth < initial).then(|| format!("queue depths {depths:?} of {initial}"))
    }

    /// Handles TASK SET FULL for a LUN that has `in_flight` other commands.
    pub(super) fn note_task_set_full(&mut self, lun: usize, in_flight: usize, now: Duration) {
        match self.kind {
            Kind::Linux | Kind::LinuxWithShippedFiles if now >= self.refused + LINUX_COUNT_INTERVAL => {
                (self.refused, self.refusals) = (now, self.refusals + 1);
                if self.refusals > LINUX_REFUSALS_IGNORED {
                    self.refusals = 0;
                    self.depths.iter_mut().for_each(|depth| *depth = (*depth - 1).max(1));
                }
            }
            Kind::FreeBsd if in_flight > 0 => {
                self.depths[lun] = self.depths[lun].min(in_flight.max(FREEBSD_DEPTH_MIN));
            }
            _ => {}
        }
    }

    /// Handles GOOD. FreeBSD never raises a depth.
    pub(super) fn note_success(&mut self, lun: usize, now: Duration) {
        if self.kind != Kind::FreeBsd
            && self.depths[lun] < self.initial
            && now >= self.ramped_up[lun].max(self.refused) + self.ramp_up_period
        {
            self.ramped_up[lun] = now;
            self.depths.iter_mut().for_each(|depth| *depth = (*depth + 1).min(self.initial));
        }
    }
}
