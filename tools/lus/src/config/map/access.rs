//! The access that a restore adds.

use lus_map::backup::{Backup, EPOCHS_SKIPPED};
use lus_map::{LusMap, Secrets, change};
use lusd_ceph::Errno;
use uuid::Uuid;

use super::secrets::SecretsRestore;
use crate::access::effective::Access;
use crate::access::widening::{self, Gain, Widening, widenings};
use crate::access::withdrawn;
use crate::cli::error::{Failure, Result};
use crate::cluster::session::Session;

/// Returns `current` if it shows the access that an administrator wants. An empty map does not if it belongs to another
/// cluster, or was created in place of a lost one.
pub(super) fn baseline<'a>(current: Option<&'a LusMap>, backup: &Backup) -> Option<&'a LusMap> {
    current.filter(|map| {
        let is_successor = map.meta().created <= backup.map().modified() || map.epoch().0 >= EPOCHS_SKIPPED;
        map.targets().next().is_some() || (backup.is_from_cluster(map.fsid()) && is_successor)
    })
}

/// Describes the widenings and the withdrawn keys that need a confirmation. `fsid` is that of this cluster. Without a [`baseline`], only the
/// stored keys show what has changed since the backup.
pub(super) async fn warning(
    session: &Session,
    fsid: Uuid,
    baseline: Option<&LusMap>,
    backup: &Backup,
    secrets: &SecretsRestore,
) -> Result<Option<String>> {
    let stored = match session.secrets().await {
        Ok(stored) => stored,
        // The restore of a backup without secrets needs no access to them.
        Err(_) if baseline.is_some() || backup.map().targets().all(|it| !it.iqn.is_nqn()) => None,
        Err(failure) => {
            return Ok(Some(format!(
                "the restore cannot check which hosts must use TLS: {}",
                failure.message
            )));
        }
    };
    let merged = match secrets {
        SecretsRestore::Merge(saved) => {
            stored.as_ref().map_or(Ok(Some(saved.clone())), |it| it.merged(saved))?
        }
        SecretsRestore::Nothing | SecretsRestore::Lock { .. } => None,
    };
    let restored: Option<&Secrets> = merged.as_ref().or(stored.as_ref());
    let compare =
        |before| widenings(&Access::new(before, stored.as_ref()), &Access::new(backup.map(), restored));
    let with_keys = |widened: Option<String>| {
        let keys =
            stored.as_ref().zip(restored).and_then(|(old, new)| withdrawn::list("the restore", old, new));
        widened.into_iter().chain(keys).reduce(|one, other| format!("{one}\n{other}"))
    };
    if let Some(before) = baseline {
        return Ok(with_keys(widening::list("the restore widens access", &compare(before))));
    }
    let empty = LusMap::create(&change::create(fsid, &session.store().origin()))
        .map_err(|error| Failure::new(Errno::EIO, error.to_string()))?;
    // If the secrets have survived, a key that only the backup has was removed, perhaps with its host.
    // A daemon replaces lost secrets with an empty first version.
    let shows_removals = stored.as_ref().is_some_and(|it| it.version() > 1) && backup.is_from_cluster(fsid);
    let is_evident =
        |it: &Widening| it.ends_protection() || (shows_removals && it.gain() == Some(&Gain::Key));
    let found = Vec::from_iter(compare(&empty).into_iter().filter(is_evident));
    Ok(with_keys(widening::list(
        "the keys that the cluster still has show that the restore widens access",
        &found,
    )))
}
