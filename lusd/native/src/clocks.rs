//! Keeps reads with librbd while Ceph reports `MON_CLOCK_SKEW`.
//!
//! A native read relies on a monitor to name the newest OSD map. Only its lease keeps a monitor that is cut off from
//! naming an old one, and that lease is a time of the leader's wall clock.

use std::sync::atomic::AtomicU8;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use tracing::{debug, info};

use crate::counters::Reason;
use crate::monitor::SettingsSource;
use crate::service::Service;

/// Interval of the queries. Each adds a line to Ceph's audit log, and Ceph compares the clocks only every five minutes.
const INTERVAL: Duration = Duration::from_secs(30);
/// Delay after a failed query.
const RETRY: Duration = Duration::from_secs(2);

const UNKNOWN: u8 = 0;
const SYNCHRONIZED: u8 = 1;
const SKEWED: u8 = 2;

/// The state of the monitors' clocks.
#[derive(Default)]
pub(crate) struct Clocks(AtomicU8);

impl Clocks {
    /// Fails unless the clocks are known to be synchronized.
    #[inline]
    pub(crate) fn check(&self) -> Result<(), Reason> {
        match self.0.load(Relaxed) {
            SYNCHRONIZED => Ok(()),
            SKEWED => Err(Reason::ClockSkew),
            _ => Err(Reason::NoMap),
        }
    }
}

impl Service {
    /// Follows Ceph's health while native reads are enabled. Never returns.
    pub(crate) async fn follow_clocks(&self, source: &impl SettingsSource) {
        let (mut switch, mut was_skewed) = (self.switch.subscribe(), false);
        loop {
            if !self.is_enabled() {
                self.clocks.0.store(UNKNOWN, Relaxed);
                let _ = switch.wait_for(|enabled| *enabled).await.map(drop);
            }
            // The query has no timeout, so at most one waits for the monitors.
            let is_skewed = match source.has_clock_skew().await {
                Ok(is_skewed) => is_skewed,
                Err(error) => {
                    debug!(%error, "cannot ask Ceph for the state of its clocks");
                    tokio::time::sleep(RETRY).await;
                    continue;
                }
            };
            // The warning also ends when its monitor is cut off, which is the dangerous moment. That monitor notices
            // within one interval.
            let state = if is_skewed || was_skewed { SKEWED } else { SYNCHRONIZED };
            match (self.clocks.0.swap(state, Relaxed), state) {
                (SKEWED, SYNCHRONIZED) => {
                    info!("the monitors' clocks are synchronized; resuming native reads")
                }
                (UNKNOWN | SYNCHRONIZED, SKEWED) => {
                    info!("Ceph reports MON_CLOCK_SKEW; using librbd for all reads")
                }
                _ => {}
            }
            was_skewed = is_skewed;
            tokio::time::sleep(INTERVAL).await;
        }
    }
}
