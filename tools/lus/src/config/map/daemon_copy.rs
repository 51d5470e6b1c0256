//! Finds the newest copy of a lost map that a running daemon has stored.

use std::time::Duration;

use lus_map::backup::{Backup, RestoreDestination};
use lus_map::{DaemonId, Epoch, LusMap, Secrets};
use lus_map_store::{CopyStore, MapCopy};
use lusd_ceph::Errno;
use tokio::time::{Instant, sleep, timeout};

use crate::cli::confirm::{Findings, Risk};
use crate::cli::error::{Failure, Result};
use crate::cli::output::print_stderr;
use crate::cluster::daemon_reports;
use crate::cluster::session::Session;

/// How long the command waits for the copy of a daemon that the manager lists. A daemon reads the map every 10 s.
const REPORTED_WAIT: Duration = Duration::from_secs(12);
/// How long it waits otherwise. A daemon stores its copy within a second once the pool exists.
const UNREPORTED_WAIT: Duration = Duration::from_secs(2);
/// The manager drops the report of a daemon that has been silent for a minute.
const REPORT_LIFETIME: Duration = Duration::from_secs(90);
const POLL_INTERVAL: Duration = Duration::from_millis(250);
/// The timeout for listing and reading the copies. A placement group that is down must not prevent the restore.
const READ_TIMEOUT: Duration = Duration::from_secs(20);

/// The map and the secrets that a daemon had when the pool lost the map.
pub(super) struct DaemonCopy {
    pub(super) daemon: DaemonId,
    pub(super) map: LusMap,
    /// `None` if this user may not read them.
    pub(super) secrets: Option<Secrets>,
}

impl DaemonCopy {
    /// Waits for the newest copy that is the map of `backup` or a later version of it. `reported` is the newest epoch that
    /// the manager knows of.
    pub(super) async fn find(
        session: &Session,
        backup: Option<&Backup>,
        reported: Option<Epoch>,
    ) -> Option<Self> {
        let store = CopyStore::open(&session.cluster, session.lus_pool()).await.ok()?;
        let is_later = |copy: &MapCopy| {
            let (map, fsid) = (copy.backup.map(), copy.backup.map().fsid());
            let destination = RestoreDestination { fsid, map: Some(map), epoch: Epoch(0) };
            backup.is_none_or(|backup| backup.is_continued_by(&destination))
        };
        let deadline = Instant::now() + reported.map_or(UNREPORTED_WAIT, |_| REPORTED_WAIT);
        let copy = loop {
            let copies = timeout(READ_TIMEOUT, store.all()).await.ok().and_then(std::result::Result::ok);
            let copies = copies.unwrap_or_default();
            let has_newest =
                copies.iter().any(|copy| reported.is_some_and(|it| copy.backup.map().epoch() >= it));
            if has_newest || Instant::now() >= deadline {
                break copies.into_iter().filter(is_later).max_by_key(|copy| copy.backup.map().epoch())?;
            }
            sleep(POLL_INTERVAL).await;
        };
        let secrets = timeout(READ_TIMEOUT, store.secrets(&copy)).await.ok().and_then(|read| read.ok()?);
        Some(Self { map: copy.backup.map().clone(), daemon: copy.daemon, secrets })
    }

    /// Like [`find`](Self::find), but also waits for a stalled daemon that has reported a newer map than `backup` and all
    /// copies. Adds a risk if the manager still lists that daemon afterwards.
    pub(super) async fn for_restore(
        session: &Session,
        backup: &Backup,
        mut reported: Option<Epoch>,
        risks: &mut Findings<'_>,
    ) -> Option<Self> {
        let (deadline, mut has_waited) = (Instant::now() + REPORT_LIFETIME, false);
        loop {
            let copy = Self::find(session, Some(backup), reported).await;
            if reported <= Some(copy.as_ref().map_or(backup.map(), |copy| &copy.map).epoch()) {
                return copy;
            }
            if risks.accepts(Risk::WiderAccess) || Instant::now() >= deadline {
                let why = "a daemon has a newer map than the backup, but has not stored it, so the restore may bring back \
                           access that was revoked";
                risks.add(Risk::WiderAccess, Failure::new(Errno::EPERM, why));
                return copy;
            }
            if !std::mem::replace(&mut has_waited, true) {
                print_stderr(
                    "waiting until a daemon with a newer map stores it, or the manager drops that daemon",
                );
            }
            sleep(UNREPORTED_WAIT).await;
            if let Some(status) = session.mgr_command("service status").await {
                reported = daemon_reports::newest_epoch_in(&status, session.lus_pool());
            }
        }
    }

    /// Returns the newest copy with its secrets, for `lus map backup --from-daemon`.
    ///
    /// # Errors
    /// ENOENT if there is none, or it is older than the map in the pool or than a daemon's.
    pub(super) async fn for_backup(session: &Session) -> Result<(LusMap, Secrets)> {
        let reported = daemon_reports::newest_epoch_of_pool(session).await;
        let newest = reported.max(session.store().load().await.ok().map(|map| map.epoch()));
        match Self::find(session, None, reported).await.filter(|copy| Some(copy.map.epoch()) >= newest) {
            Some(Self { map, secrets: Some(secrets), .. }) => Ok((map, secrets)),
            Some(Self { daemon, .. }) => {
                Err(Failure::not_found(format!("cannot read the secrets of the copy of lus.{daemon}")))
            }
            None => Err(Failure::not_found(
                "no daemon has stored the newest map. A running one does so while the map is lost, once the pool exists",
            )),
        }
    }

    /// Says how to restore this copy instead of a backup.
    pub(super) fn offer(&self) -> String {
        format!(
            "lus.{} still has the lost map, last changed {}. To lose no change, restore that one instead: \
             lus map backup --from-daemon newest.json && lus map restore newest.json",
            self.daemon,
            self.map.modified()
        )
    }

    /// Removes all copies after a restore. One that stays is too old for any later backup.
    pub(super) async fn remove_all(session: &Session) {
        let remove =
            async { CopyStore::open(&session.cluster, session.lus_pool()).await?.remove_all().await };
        let _ = timeout(READ_TIMEOUT, remove).await;
    }
}
