//! Limits how long librbd's scheduler holds writes back, so that a host's queue depth reaches the OSDs.
//!
//! While an object has a write in flight, the scheduler holds the next writes to it, and then sends them merged. A host's
//! sequential writes then reach the OSD in two batches that take turns, whatever its queue depth. Two measures prevent
//! that. Neither changes what a write stores, or that it is durable when it completes.
//!
//! * A write is held for at most 1 ms. By Ceph's default, it waits for the write in flight, for up to five times the latency.
//! * The scheduler holds writes together only if their flags agree, and otherwise sends them all. Neighbouring large writes
//!   therefore get different access hints, which librbd and the OSDs ignore in a write. At most one of them then waits.
//!
//! An image with any other delay gets no hints. Nor does one with a separate data pool, which is usually erasure-coded: each
//! request costs its OSDs so much that merged writes are faster.

use std::ffi::{CStr, c_int};

use lusd_ceph_sys as sys;

/// The option that limits how long a write is held, in milliseconds: its name, Ceph's default and ours.
pub(crate) const MAX_DELAY: (&str, &str, &CStr) = ("rbd_io_scheduler_simple_max_delay", "0", c"1");

/// Our value of [`MAX_DELAY`].
pub(crate) const MAX_DELAY_MS: u64 = 1;

/// From this size on, merging saves the OSD less time than the wait costs.
const LARGE_BYTES_MIN: u64 = 64 << 10;

/// There are three hints, so that they also change within an object of a striped image, unless three divides its stripe count.
const HINTS: [c_int; 3] = [0, sys::LIBRADOS_OP_FLAG_FADVISE_SEQUENTIAL, sys::LIBRADOS_OP_FLAG_FADVISE_RANDOM];

/// Returns the flags that keep a large write apart from its neighbours.
#[inline]
pub(crate) fn separating_flags(offset: u64, len: u64) -> c_int {
    if len < LARGE_BYTES_MIN { 0 } else { HINTS[(offset / len % HINTS.len() as u64) as usize] }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn neighbouring_large_writes_have_different_flags_also_in_a_striped_image() {
        for len in [64 << 10, 96 << 10, 256 << 10, 1 << 20] {
            for (start, stripes) in [(0, 1), (512, 1), (7 << 30, 1), (0, 2), (0, 8)] {
                let flags = Vec::from_iter((0..20).map(|n| separating_flags(start + n * stripes * len, len)));
                assert!(flags.windows(2).all(|pair| pair[0] != pair[1]), "{len} {start} {stripes}");
            }
        }
    }

    #[test]
    fn small_writes_have_no_flags() {
        for len in [0, 512, 4096, LARGE_BYTES_MIN - 512] {
            assert!((0..20).all(|n| separating_flags(n * len, len) == 0), "{len}");
        }
    }
}
