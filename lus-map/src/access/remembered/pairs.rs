//! The replacements of hosts that may have begun: a new host has got a disk, and the restricted one has lost nothing yet.

use super::Remembered;
use crate::access::replacement::REPLACEMENT_WINDOW;
use crate::access::{Audience, Entry};
use crate::value::time::Timestamp;

/// Maximum number of pairs. The oldest make room.
pub(super) const PAIRS_MAX: usize = 256;
/// The space for all pairs in the stored object. Each has four names of at most 223 bytes.
pub(super) const PAIRS_BYTES_MAX: usize = PAIRS_MAX * 1024;

/// The old host and the new one. An [`Entry::Target`] stands for any host of an open target.
pub(in crate::access) type Pair = [Entry; 2];

impl Remembered {
    /// Each old host with a new one, and the time at which that got the disk.
    pub(in crate::access) fn pairs(&self) -> impl Iterator<Item = (Audience<'_>, Audience<'_>, Timestamp)> {
        self.pairs.iter().filter_map(|([old, new], when)| {
            Some(((old.target()?, old.host()), (new.target()?, new.host()), *when))
        })
    }

    /// Adds `pairs`, and then forgets the expired ones.
    pub(in crate::access) fn add_pairs(&mut self, pairs: Vec<Pair>, now: Timestamp) {
        if pairs.is_empty() {
            return;
        }
        self.pairs.extend(pairs.into_iter().map(|pair| (pair, now)));
        let mut all = Vec::from_iter(std::mem::take(&mut self.pairs));
        all.retain(|(_, when)| when.distance(now) <= REPLACEMENT_WINDOW);
        all.sort_by_key(|(_, when)| *when);
        self.pairs = all.into_iter().rev().take(PAIRS_MAX).collect();
    }
}
