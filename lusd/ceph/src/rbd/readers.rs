//! Detects the clients that may be reading an image's snapshots (doc/internals/decisions/0015-group-snapshots.md).
//!
//! A read-only open, as by `rbd export`, registers no watch. Its only trace is the image's access timestamp, which
//! librbd renews on a read if the timestamp is older than `rbd_atime_update_interval` (60 s).

use std::time::SystemTime;

use crate::rbd::directory::MIRRORING;
use crate::{Errno, Image, Pool, ReadOp, ReadReply, Result, WriteOp};

/// How long an access timestamp counts as a reader, in seconds: librbd's update interval, plus two minutes for which
/// the reader may stall.
const READER_TIMEOUT_S: u64 = 180;
/// The header's omap key for the access timestamp: seconds and nanoseconds, each a little-endian `u32`.
const ACCESS_KEY: &str = "access_timestamp";
/// The header's omap key for the image's creation time, which is also its first access timestamp.
const CREATE_KEY: &str = "create_timestamp";
/// The header's omap key for the highest snapshot ID so far.
const SEQUENCE_KEY: &str = "snap_seq";
/// The header's xattr that keeps a rewound timestamp, as `SECONDS HIGHEST_SNAPSHOT_ID`.
const REWOUND_XATTR: &str = "lus.last_read";

fn now_s() -> u64 {
    SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default().as_secs()
}

fn accessed_s(header: &ReadReply) -> Option<u64> {
    Some(u32::from_le_bytes(*header.omap.get(ACCESS_KEY)?.first_chunk()?).into())
}

/// Whether the access timestamp is still that of the creation. A resync creates an image that has old snapshots.
fn is_unread(header: &ReadReply) -> bool {
    header.omap.get(ACCESS_KEY) == header.omap.get(CREATE_KEY)
}

/// The time of the last recorded read that may concern the snapshot `id`.
fn last_read_s(header: &ReadReply, id: u64) -> Option<u64> {
    let rewound = || {
        let (seconds, highest) = str::from_utf8(header.xattrs.get(REWOUND_XATTR)?).ok()?.split_once(' ')?;
        (id <= highest.parse().ok()?).then_some(seconds.parse().ok()?)
    };
    accessed_s(header).filter(|_| !is_unread(header)).max(rewound())
}

impl Pool {
    async fn read_access_time(&self, image_id: &str) -> Result<ReadReply> {
        let op = ReadOp::new().xattrs().omap_vals_by_keys([ACCESS_KEY, CREATE_KEY, SEQUENCE_KEY]);
        self.read(&Image::header_object_of(image_id), op).await
    }

    /// Sets a recent access timestamp back, so that the next client that opens and reads the image renews it at once.
    /// The original still counts for the existing snapshots. Call this before creating a snapshot.
    ///
    /// # Errors
    /// ENOENT for a missing image.
    pub async fn rewind_access_time(&self, image_id: &str) -> Result<()> {
        let (header, cutoff) =
            (self.read_access_time(image_id).await?, now_s().saturating_sub(READER_TIMEOUT_S));
        let Some(accessed) = accessed_s(&header).filter(|accessed| *accessed > cutoff) else { return Ok(()) };
        let highest = header.omap.get(SEQUENCE_KEY).and_then(|raw| raw.first_chunk());
        let highest = highest.map_or(u64::MAX, |raw| u64::from_le_bytes(*raw));
        let highest = if is_unread(&header) { 0 } else { highest };
        // The upper half, which is zero, becomes the nanoseconds.
        let rewound = accessed.saturating_sub(READER_TIMEOUT_S).min(cutoff).to_le_bytes();
        let op = WriteOp::new()
            .assert_exists()
            .omap_cmp_eq(ACCESS_KEY, header.omap[ACCESS_KEY].clone())
            .omap_set([(ACCESS_KEY, rewound.to_vec())])
            .setxattr(REWOUND_XATTR, format!("{accessed} {highest}"));
        match self.write(&Image::header_object_of(image_id), op).await {
            // A reader has just renewed the timestamp, which then counts for the new snapshot too.
            Err(error) if error.errno() == Errno::ECANCELED => Ok(()),
            written => written.map(drop),
        }
    }

    /// Whether a client has read the image so recently that it may still be reading the snapshot.
    ///
    /// # Errors
    /// ENOENT for a missing image.
    pub async fn has_recent_read(&self, image_id: &str, snapshot_id: u64) -> Result<bool> {
        let last = last_read_s(&self.read_access_time(image_id).await?, snapshot_id);
        Ok(last.is_some_and(|last| now_s().saturating_sub(last) < READER_TIMEOUT_S))
    }

    /// Lists the addresses of the clients that watch an image, except rbd-mirror, which always does.
    ///
    /// # Errors
    /// ENOENT for a missing image.
    pub async fn image_watchers(&self, image_id: &str) -> Result<Vec<String>> {
        Ok(self.mirror_and_other_watchers(image_id).await?.1)
    }

    /// Whether an rbd-mirror daemon has an image open.
    pub async fn is_watched_by_mirror(&self, image_id: &str) -> Result<bool> {
        Ok(!self.mirror_watchers(image_id).await?.is_empty())
    }

    /// Lists the addresses of the rbd-mirror daemons that have an image open.
    ///
    /// # Errors
    /// ENOENT for a missing image.
    pub async fn mirror_watchers(&self, image_id: &str) -> Result<Vec<String>> {
        Ok(self.mirror_and_other_watchers(image_id).await?.0)
    }

    async fn mirror_and_other_watchers(&self, image_id: &str) -> Result<(Vec<String>, Vec<String>)> {
        let watchers = self.list_watchers(&Image::header_object_of(image_id)).await?;
        // Every rbd-mirror daemon of the pool watches this object.
        let mirrors = match self.list_watchers(MIRRORING).await {
            Err(error) if error.is_not_found() => Vec::new(),
            mirrors => mirrors?,
        };
        Ok(watchers.into_iter().partition(|watcher| mirrors.contains(watcher)))
    }
}
