//! Keeps operations of librbd and rbd-mirror from losing data. The daemon and `lus` both use these safeguards.
//!
//! - `mirror_guard` delays the removal of a snapshot that rbd-mirror still needs.
//! - `new_copy` replaces the copy around a change that rbd-mirror would copy wrongly.
//! - `resync` marks an image whose copy may be wrong, where it cannot be replaced first.
//! - `resumed` detects a transfer that rbd-mirror may have resumed wrongly.
//! - `stamp` sends the time of each mirror snapshot to the other site.
//! - `confirmed` tells the other site which group snapshots are from one moment.
//! - `protection` tells whether a primary has a dependable and recent copy.
//! - `promotion` promotes a copy so that its data is from one known moment.
//! - `direct_copy_up` creates a clone's objects before a flatten or a write could lose them.
//!
//! This is policy on top of the bindings in `lusd-ceph`, which do not call it. lusd/rbd/README.md lists the assumptions
//! about Ceph.
#![forbid(unsafe_code)]

mod confirmed;
mod direct_copy_up;
mod mirror_guard;
mod new_copy;
mod promotion;
mod protection;
mod resumed;
mod resync;
mod stamp;

pub use confirmed::confirm_group_snapshot;
pub use direct_copy_up::{copy_up_all, copy_up_directly};
pub use mirror_guard::{MirrorWait, mirror_wait, remove_unless_mirror_needs};
pub use new_copy::{
    NEW_COPY_KEY, Replacement, awaits_new_copy, doubt_copy, former_mirror_ids, replacement, start_copy,
};
pub use promotion::{CopyState, DataState, MirroredImage, UNVERIFIED_KEY, record_arrival};
pub use protection::{Lag, MAX_AGE_KEY, Unprotected, lag, may_be_in_transfer, unprotected};
pub use resync::{RESYNC_KEY, ResyncMark, mark_for_resync, resync_mark};
pub use stamp::{STAMP_KEY, pool_has_mirroring, stamp_snapshots};
