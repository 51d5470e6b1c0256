//! Queries the allocated extents of an image.

use std::ffi::{c_int, c_void};
use std::ptr;
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;

use lusd_ceph_sys as sys;

use crate::{Image, Result, error::check};

/// Timeout for an extent query, after which [`Image::extents_or_all`] reports the whole range as allocated. Shorter than the
/// timeouts of that function's callers.
const QUERY_TIMEOUT: Duration = Duration::from_secs(1);
/// Maximum number of concurrent extent queries per image. Each one occupies a thread.
const QUERIES_MAX: u32 = 64;
/// Counts an extent query as in flight until librbd returns, even after the caller has timed out.
struct QueryGuard(Arc<AtomicU32>);

impl QueryGuard {
    fn begin(queries: &Arc<AtomicU32>) -> Option<Self> {
        let more = |count: u32| (count < QUERIES_MAX).then_some(count + 1);
        queries.fetch_update(Ordering::Relaxed, Ordering::Relaxed, more).ok()?;
        Some(Self(queries.clone()))
    }
}

impl Drop for QueryGuard {
    fn drop(&mut self) {
        self.0.fetch_sub(1, Ordering::Relaxed);
    }
}

/// Maximum range of one extent query. Without an object map, each object (as small as 4 KiB) costs one RADOS operation.
const EXTENTS_MAX_BYTES: u64 = 64 << 30;

/// The extents collected by `on_extent`.
#[derive(Default)]
struct ExtentList(Vec<(u64, u64)>);

/// Callback of `rbd_diff_iterate2` that collects and merges allocated extents. Runs on the calling thread.
extern "C" fn on_extent(offset: u64, len: usize, exists: c_int, arg: *mut c_void) -> c_int {
    // SAFETY: `arg` is the `ExtentList` passed to the running `rbd_diff_iterate2` call, and nothing else accesses it.
    let found = unsafe { &mut *arg.cast::<ExtentList>() };
    if exists != 0 {
        match found.0.last_mut() {
            Some((start, before)) if *start + *before == offset => *before += len as u64,
            _ => found.0.push((offset, len as u64)),
        }
    }
    0
}

/// The data that [`Image::count_bytes`] counts.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Counted {
    /// The data in the image's own objects.
    Own,
    /// All data that the image reads, including its parents'.
    WithParents,
    /// The ranges that were written or discarded since this snapshot.
    ChangedSince(String),
}

/// Adds up the lengths of extents, on the thread that calls `rbd_diff_iterate2`.
extern "C" fn on_counted(_: u64, len: usize, _: c_int, arg: *mut c_void) -> c_int {
    crate::rados::pending::note_progress();
    // SAFETY: `arg` is the sum passed to the running `rbd_diff_iterate2` call, and nothing else accesses it.
    let sum = unsafe { &mut *arg.cast::<u64>() };
    *sum = sum.saturating_add(len as u64);
    0
}

impl Image {
    /// Returns the number of bytes in `range` that hold the kind of data selected by `counted`. Without `exact`, whole
    /// objects are counted, which gives an upper bound and is fast with the fast-diff feature.
    ///
    /// # Errors
    /// The errors of librbd.
    pub async fn count_bytes(
        &self,
        counted: &Counted,
        range: std::ops::Range<u64>,
        exact: bool,
    ) -> Result<u64> {
        let since = match counted {
            Counted::ChangedSince(snapshot) => Some(crate::error::name_cstring("snapshot name", snapshot)?),
            Counted::Own | Counted::WithParents => None,
        };
        let (include_parent, whole_object) = (u8::from(*counted == Counted::WithParents), u8::from(!exact));
        // librbd makes no callback for a hole.
        self.call_with_probes("rbd_diff_iterate2", move |inner| {
            let mut sum = 0u64;
            let since = since.as_ref().map_or(ptr::null(), |name| name.as_ptr());
            // SAFETY: the handle is valid and `since` is null or NUL-terminated. The callback casts `arg` back to `u64`
            // and only runs during the call.
            let rc = unsafe {
                let arg = (&raw mut sum).cast();
                sys::rbd_diff_iterate2(
                    inner.raw(),
                    since,
                    range.start,
                    range.end - range.start,
                    include_parent,
                    whole_object,
                    Some(on_counted),
                    arg,
                )
            };
            check("rbd_diff_iterate2", inner.name(), rc).map(|_| sum)
        })
        .await
    }

    /// Data path version of [`extents`](Self::extents). If the query fails or takes more than a second, the whole range is
    /// reported as allocated.
    pub async fn extents_or_all(&self, offset: u64, len: u64) -> Vec<(u64, u64)> {
        if let Some(guard) = QueryGuard::begin(&self.inner.extent_queries) {
            let image = self.clone();
            // Run the query in a separate task, so that it still counts toward `QUERIES_MAX` after the timeout.
            let query = tokio::spawn(lusd_common::crash_context::inherit(async move {
                let _guard = guard;
                image.extents(offset, len).await
            }));
            match tokio::time::timeout(QUERY_TIMEOUT, query).await {
                Ok(Ok(Ok(extents))) => return extents,
                Ok(Ok(Err(error))) => tracing::debug!(%error, "extent query failed"),
                Ok(Err(_)) | Err(_) => tracing::debug!("extent query timed out"),
            }
        }
        vec![(offset, len)]
    }

    /// Returns the allocated extents within `len` bytes at `offset` as sorted (offset, length) pairs, at object
    /// granularity. For a clone this includes the parent's data. Concurrent writes may or may not be reflected. Without
    /// the fast-diff feature, every object is queried.
    ///
    /// # Errors
    /// Any librbd error.
    pub async fn extents(&self, offset: u64, len: u64) -> Result<Vec<(u64, u64)>> {
        let len = len.min(EXTENTS_MAX_BYTES);
        self.call("rbd_diff_iterate2", move |inner| {
            let mut found = ExtentList::default();
            let (include_parent, whole_object) = (1, 1);
            // SAFETY: the handle is valid and the snapshot name may be null. The callback casts its argument back to
            // `ExtentList` and only runs during the call.
            let rc = unsafe {
                sys::rbd_diff_iterate2(
                    inner.raw(),
                    ptr::null(),
                    offset,
                    len,
                    include_parent,
                    whole_object,
                    Some(on_extent),
                    (&raw mut found).cast(),
                )
            };
            check("rbd_diff_iterate2", inner.name(), rc)?;
            Ok(found.0)
        })
        .await
    }
}

#[cfg(test)]
mod tests {
    use lusd_completion::Mapped;

    use super::*;

    #[test]
    fn offset_and_length_pairs_round_trip_and_a_truncated_pair_is_ignored() {
        let extents = [(0, 4), (1 << 40, u64::MAX)];
        let data = Mapped::write(extents);
        assert_eq!(Mapped::read(&data).collect::<Vec<_>>(), extents);
        assert_eq!(Mapped::read(&data[..20]).count(), 1);
        assert_eq!(Mapped::read(&[]).count(), 0);
    }

    #[test]
    fn extent_query_over_the_concurrency_limit_is_refused_until_another_ends() {
        let queries = Arc::new(AtomicU32::new(QUERIES_MAX - 1));
        let last = QueryGuard::begin(&queries).unwrap();
        assert!(QueryGuard::begin(&queries).is_none());
        drop(last);
        assert!(QueryGuard::begin(&queries).is_some());
    }

    #[test]
    fn adjacent_extents_are_merged_and_holes_skipped() {
        let mut found = ExtentList::default();
        for (offset, len, exists) in [(0, 4, 1), (4, 4, 1), (8, 4, 0), (12, 4, 1), (20, 4, 1)] {
            assert_eq!(on_extent(offset, len, exists, (&raw mut found).cast()), 0);
        }
        assert_eq!(found.0, [(0, 8), (12, 4), (20, 4)]);
    }
}
