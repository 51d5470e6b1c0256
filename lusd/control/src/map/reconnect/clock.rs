//! Restarts a daemon whose [wall clock](lusd_ceph::WallClock) was set back.

use tracing::warn;

use super::Reconnector;
use super::causes::CLOCK;
use crate::map::register::EndReason;

impl Reconnector {
    /// Resolves when the clock has been set back, and this daemon may restart.
    pub(super) async fn until_clock_is_set_back(&self) -> EndReason {
        let step = self.clock.clone().until_set_back().await;
        warn!(seconds = step.as_secs(), "the clock was set back: the daemon has to restart");
        CLOCK.take_turn(&self.turn, || async { true }).await;
        EndReason::ClockSetBack
    }
}
