//! The lease of a copy's write at another daemon. See rule 8 of decision 19.
//!
//! The copy's daemon may have lost the LU that the copy was sent to without knowing it, and no barrier of the next owner
//! would reach the write. The write therefore starts only within the stall bound of a check of that LU's fence.

use std::num::NonZeroU64;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use lusd_block::gate::LuEpoch;
use lusd_block::lu::Unit;

/// The claim of one write that this daemon still owns the LU that its copy was sent to.
pub struct Lease {
    /// Names the write in renewals.
    pub(super) number: NonZeroU64,
    addressed: Arc<Unit>,
    epoch: LuEpoch,
}

impl Lease {
    pub(super) fn new(addressed: &Arc<Unit>) -> Self {
        static COUNT: AtomicU64 = AtomicU64::new(0);
        let number = NonZeroU64::MIN.saturating_add(COUNT.fetch_add(1, Ordering::Relaxed));
        Self { number, addressed: addressed.clone(), epoch: addressed.gate.epoch() }
    }

    /// Returns `reported` if the claim holds. That is the last time that the destination's owner has reported. It was read
    /// before the check, so no pause of this daemon or of its clock can lengthen the lease.
    pub(super) async fn confirm(&self, reported: Option<Duration>) -> Option<Duration> {
        self.addressed.confirm_ownership(self.epoch).await.then_some(reported?)
    }
}
