//! Detects removed snapshots that the OSDs have yet to trim, and that would make a transfer of rbd-mirror lose data.
//!
//! rbd-mirror reads each version of an object through the newest snapshot that the OSD lists for it
//! (`calc_snap_set_diff`). The OSD lists a removed snapshot until it has trimmed the object, but answers the read with
//! ENOENT, which counts as a hole. Only a version that also belongs to an older snapshot is read that way.

use std::ops::Range;

use crate::{Error, Pool, Result, SnapshotKind};

/// As JSON, only `osd dump` has the queue, and its size grows with the number of OSDs.
const LIST_POOLS: &str = r#"{"prefix": "osd pool ls", "detail": "detail"}"#;

impl Pool {
    /// Whether a first copy of an image that began now could lose data, because the OSDs have yet to trim a removed
    /// snapshot that is newer than a remaining one. It needs no open image and no lock.
    ///
    /// The images of a data pool share its snapshot IDs, so another image's snapshot from the same period counts too.
    ///
    /// # Errors
    /// ENOENT for a missing image; [`Error::Malformed`] if the monitors' answer is not understood.
    pub async fn has_untrimmed_snapshots(&self, image_id: &str) -> Result<bool> {
        let (entries, newest) =
            tokio::try_join!(self.snapshot_entries(image_id), self.snapshot_sequence(image_id))?;
        let oldest = entries.iter().find(|entry| entry.kind != SnapshotKind::Mirror);
        self.has_untrimmed_after(image_id, oldest.map_or(newest, |oldest| oldest.id), newest).await
    }

    /// Whether the OSDs of an image's data pool have yet to trim a snapshot whose ID is above `oldest`, and at most `newest`.
    pub(crate) async fn has_untrimmed_after(&self, image_id: &str, oldest: u64, newest: u64) -> Result<bool> {
        if newest <= oldest {
            return Ok(false);
        }
        let header = self.image_header(image_id, &[]).await?;
        let (text, _) = self.cluster().mon_command(LIST_POOLS).await?;
        let queue = trim_queue(&String::from_utf8_lossy(&text), header.data_pool_id.unwrap_or(self.id()))
            .ok_or_else(|| Error::Malformed {
                object: "osd pool ls".to_owned(),
                what: "removed_snaps_queue",
            })?;
        Ok(has_id_after(&queue, oldest, newest))
    }
}

/// Whether `queue` has an ID that is above `oldest`, and at most `newest`.
fn has_id_after(queue: &[Range<u64>], oldest: u64, newest: u64) -> bool {
    queue.iter().any(|ids| ids.start <= newest && ids.end.saturating_sub(1) > oldest)
}

/// Finds a pool's queue in the output of `ceph osd pool ls detail`. Each interval is `START~LENGTH`, in hexadecimal.
fn trim_queue(text: &str, pool_id: i64) -> Option<Vec<Range<u64>>> {
    let (heading, mut lines) = (format!("pool {pool_id} '"), text.lines());
    lines.find(|line| line.starts_with(&heading))?;
    let mut details = lines.take_while(|line| !line.starts_with("pool "));
    let queue = details.find_map(|line| line.trim().strip_prefix("removed_snaps_queue ")).unwrap_or("");
    let interval = |text: &str| {
        let (start, len) = text.trim().split_once('~')?;
        let start = u64::from_str_radix(start, 16).ok()?;
        Some(start..start.checked_add(u64::from_str_radix(len, 16).ok()?)?)
    };
    queue.trim_matches(['[', ']']).split_terminator(',').map(interval).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn trim_queue_is_hexadecimal_and_belongs_to_its_pool() {
        let text = "pool 1 'a' replicated\npool 12 'b' erasure\n\tremoved_snaps_queue [4~1,1a~10]\n\
                    pool 13 'c' replicated\n\tremoved_snaps_queue [4]\n\n";
        assert_eq!(trim_queue(text, 1), Some(vec![]));
        assert_eq!(trim_queue(text, 12), Some(vec![4..5, 26..42]));
        assert_eq!(trim_queue(text, 13), None);
        assert_eq!(trim_queue(text, 2), None);
    }

    #[test]
    fn only_ids_between_the_oldest_snapshot_and_the_sequence_count() {
        let queue = [2..5, 9..10];
        assert!(!has_id_after(&queue, 5, 8) && !has_id_after(&queue, 10, 20));
        assert!(has_id_after(&queue, 5, 9) && has_id_after(&queue, 1, 2));
    }
}
