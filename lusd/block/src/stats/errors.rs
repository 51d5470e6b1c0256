//! The error counters of one LU.

use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::Relaxed;

use lusd_scsi::SenseKey;

use super::io::SENSE_KEYS;

/// Counts of the errors returned to hosts for one LU, by sense key. Errors are rare, so all shards share these
/// counters.
#[derive(Debug, Default)]
pub struct Errors(pub(super) Arc<[AtomicU64; SENSE_KEYS]>);

impl Errors {
    /// Counts an error that was returned to a host.
    pub fn record(&self, key: SenseKey) {
        self.0[key as usize % SENSE_KEYS].fetch_add(1, Relaxed);
    }

    /// Returns the number of errors with this sense key.
    pub fn count(&self, key: SenseKey) -> u64 {
        self.0[key as usize % SENSE_KEYS].load(Relaxed)
    }
}
