//! Delays the removal of a snapshot while another Ceph client may be reading it. That client would get zeroes, and no error.

use std::time::Duration;

use lus_map::operation::Operation;
use lusd_ceph::{Errno, SnapshotEntry};
use tokio::time::{Instant, sleep};

use crate::cli::error::{Failure, Result};
use crate::cli::output::print_stderr;
use crate::cluster::session::Session;
use crate::lu::disk::Disk;

/// A finished read counts for 180 s.
const TIMEOUT: Duration = Duration::from_secs(200);
const POLL: Duration = Duration::from_secs(2);

impl Disk {
    /// Waits until Ceph shows no client that may be reading one of `snapshots`. Returns whether it had to wait.
    ///
    /// # Errors
    /// EBUSY if such a client stays.
    pub(in crate::lu) async fn until_unread(
        &self,
        session: &Session,
        snapshots: &[SnapshotEntry],
    ) -> Result<bool> {
        let Some(oldest) = snapshots.iter().map(|it| it.id).min() else { return Ok(false) };
        let (spec, deadline, mut told) = (&self.spec, Instant::now() + TIMEOUT, None);
        while let Some(sign) = self.sign_of_reader(session, oldest).await? {
            if Instant::now() >= deadline {
                let why = format!(
                    "a snapshot of {spec} may be in use, because {sign}; its reader would get wrong data; repeat the \
                     command later, or pass --yes-i-really-mean-it, which can also replace a mirrored disk's copy; to exempt \
                     rbd-mirror or a clone's user, see doc/snapshots.md"
                );
                return Err(Failure::new(Errno::EBUSY, why));
            }
            if told.as_ref() != Some(&sign) {
                print_stderr(format_args!("waiting up to {TIMEOUT:?} for a reader of {spec}: {sign}"));
                told = Some(sign);
            }
            sleep(POLL).await;
        }
        Ok(told.is_some())
    }

    async fn sign_of_reader(&self, session: &Session, snapshot_id: u64) -> Result<Option<String>> {
        if self.pool.has_recent_read(&self.image_id, snapshot_id).await? {
            return Ok(Some(
                "a client outside LUS has read the image, a snapshot or a clone in the last minutes".into(),
            ));
        }
        let mut watchers = self.pool.image_watchers(&self.image_id).await?;
        // A daemon is in the map before it opens an image, so the map is read last.
        let map = session.store().latest().await?;
        watchers.retain(|addr| !map.daemons().any(|daemon| daemon.unfenced().any(|it| it.as_str() == addr)));
        // These commands watch the image for a long time, and cannot be told from a reader.
        let mut operations = map.lu(&self.lu.id).into_iter().flat_map(|lu| &lu.operations);
        let is_lus = operations.any(|it| matches!(it.kind(), Some(Operation::Flatten | Operation::Migrate)));
        let reader = watchers.first().filter(|_| !is_lus);
        Ok(reader.map(|client| format!("client {client} has the image or a snapshot open")))
    }
}
