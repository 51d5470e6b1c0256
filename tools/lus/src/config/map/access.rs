//! The access that a restore adds, and the restrictions that it removes.

use lus_map::access::{Access, Widening, widenings};
use lus_map::backup::{Backup, EPOCHS_SKIPPED};
use lus_map::{LusMap, Secrets, change};
use lusd_ceph::Errno;
use uuid::Uuid;

use super::daemon_copy::DaemonCopy;
use super::secrets::SecretsRestore;
use crate::access::withdrawn;
use crate::cli::confirm::{Findings, Risk};
use crate::cli::error::{Failure, Result};
use crate::cli::output::first_few;
use crate::cluster::revocations::{Known, SecretsVersion};
use crate::cluster::session::Session;
use crate::cluster::{commit, protection};

/// Returns `current` if it shows the access that an administrator wants. An empty map does not if it belongs to another
/// cluster, or was created in place of a lost one.
pub(super) fn baseline<'a>(current: Option<&'a LusMap>, backup: &Backup) -> Option<&'a LusMap> {
    current.filter(|map| {
        let is_successor = map.meta().created <= backup.map().modified() || map.epoch().0 >= EPOCHS_SKIPPED;
        map.targets().next().is_some() || (backup.is_from_cluster(map.fsid()) && is_successor)
    })
}

/// The maps that a restore compares its backup with.
#[derive(Clone, Copy)]
pub(super) struct Baselines<'a> {
    /// See [`baseline`].
    pub(super) stored: Option<&'a LusMap>,
    /// A daemon's copy of a lost map, and the restored map without the LUNs that it withholds.
    pub(super) copy: Option<(&'a DaemonCopy, &'a LusMap)>,
}

/// Returns the maps and the secrets that a restore after a loss can compare.
pub(super) async fn known<'a>(
    session: &Session,
    backup: &'a Backup,
    secrets: &SecretsRestore,
    baseline: Option<&'a LusMap>,
    copy: Option<&'a DaemonCopy>,
) -> Known<'a> {
    let stored = session.stored_secrets().await.ok().flatten();
    Known {
        maps: [backup.map()].into_iter().chain(baseline).chain(copy.map(|copy| &copy.map)).collect(),
        saved_secrets: if let SecretsRestore::Merge(saved) = secrets {
            Some(SecretsVersion::of(saved))
        } else {
            None
        },
        surviving_secrets: survivors(stored.as_ref())
            .or(copy.and_then(|copy| copy.secrets.as_ref()))
            .map(SecretsVersion::of),
    }
}

/// Returns the stored secrets, unless they are the empty first version with which a daemon replaces lost ones.
fn survivors(stored: Option<&Secrets>) -> Option<&Secrets> {
    stored.filter(|it| it.version() > 1)
}

/// Adds the widenings and the withdrawn keys that need a confirmation. `fsid` is that of this cluster. Without a baseline, only the
/// stored keys show what has changed since the backup.
pub(super) async fn add_risks(
    session: &Session,
    fsid: Uuid,
    Baselines { stored: baseline, copy }: Baselines<'_>,
    backup: &Backup,
    secrets: &SecretsRestore,
    risks: &mut Findings<'_>,
) -> Result<()> {
    let stored = match session.stored_secrets().await {
        Ok(stored) => stored,
        // The restore of a backup without secrets needs no access to them.
        Err(_) if baseline.is_some() || backup.map().targets().all(|it| !it.iqn.is_nqn()) => None,
        Err(failure) => {
            let why = format!("the restore cannot check which hosts must use TLS: {}", failure.message);
            risks.add(Risk::WiderAccess, Failure::new(Errno::EPERM, why));
            return Ok(());
        }
    };
    let loss = match session.has_lost_secrets().await {
        Ok(true) => Some("are gone".to_owned()),
        // A user without access to the secrets cannot replace them either.
        Err(it) if !matches!(it.errno, Errno::EPERM | Errno::EACCES) => {
            Some(format!("cannot be read ({})", it.message))
        }
        _ => None,
    };
    let lack = match (backup.secrets(), backup.is_from_cluster(fsid)) {
        (0, _) => Some("has none, so every host could log in without one"),
        (_, false) => Some("is from another cluster, so it may lack those that were set here"),
        _ => None,
    };
    let why = loss.zip(lack).map(|(loss, lack)| format!("the secrets {loss}, and this backup {lack}"));
    risks.add_if_any(Risk::WiderAccess, why);
    let merged = match secrets {
        SecretsRestore::Merge(saved) => {
            let own = stored.as_ref().unwrap_or(saved);
            let merged = own.merged(saved)?.unwrap_or_else(|| own.clone());
            Some(merged.without_withdrawn(saved)?.unwrap_or(merged))
        }
        SecretsRestore::Nothing | SecretsRestore::Lock { .. } => None,
    };
    let restored: Option<&Secrets> = merged.as_ref().or(stored.as_ref());
    // A damaged object must not prevent the recovery. `remember` reports it.
    let remembered = session.remembered().await.unwrap_or_default();
    let compare = |before| {
        widenings(&Access::new(before, stored.as_ref()), &Access::new(backup.map(), restored), &remembered)
    };
    let empty = LusMap::create(&change::create(fsid, &session.store().origin()))
        .map_err(|error| Failure::new(Errno::EIO, error.to_string()))?;
    // If the secrets have survived, a key that only the backup has was removed, perhaps with its host.
    let survivors = survivors(stored.as_ref());
    let shows_removals = survivors.is_some() && backup.is_from_cluster(fsid);
    // The pool may have lost the secrets with the map.
    let newest = survivors.or(copy.and_then(|(copy, _)| copy.secrets.as_ref())).or(stored.as_ref());
    let keys = newest.zip(restored).and_then(|(old, new)| withdrawn::list("the restore", old, new));
    let is_evident = |it: &Widening| match it {
        Widening::Ends(_) => true,
        Widening::Key(..) => shows_removals,
        Widening::Admits(..) => false,
    };
    let since_loss = copy.and_then(|(copy, map)| {
        let found = widenings(&Access::new(&copy.map, newest), &Access::new(map, restored), &remembered);
        Some(format!("{}\n{}", protection::list("the restore widens access", found)?, copy.offer()))
    });
    let widened = match baseline {
        Some(before) => protection::list("the restore widens access", compare(before)),
        None if copy.is_some() => None,
        None => protection::list(
            "the keys and restrictions that the cluster still has show that the restore widens access",
            compare(&empty).into_iter().filter(is_evident),
        ),
    };
    let dropped = copy.and_then(|(copy, map)| {
        let lost = Vec::from_iter(
            copy.map.lus().filter(|lu| map.lu(&lu.id).is_none()).map(|lu| lu.name().to_string()),
        );
        let offer = if since_loss.is_some() { String::new() } else { format!("\n{}", copy.offer()) };
        (!lost.is_empty())
            .then(|| format!("the backup lacks these disks: {}{offer}", first_few(lost.into_iter())))
    });
    risks.add_if_any(Risk::ReplaceMap, dropped);
    risks.add_if_any(Risk::WiderAccess, since_loss);
    risks.add_if_any(Risk::WiderAccess, widened);
    risks.add_if_any(Risk::WithdrawnKeys, keys);
    Ok(())
}

/// Adds the backup's remembered restrictions, and those of everything that `restored` drops from the `current` map or
/// from a daemon's `copy` of a lost one. Returns a warning.
pub(super) async fn remember(
    session: &Session,
    current: Option<&LusMap>,
    copy: Option<&DaemonCopy>,
    backup: &Backup,
    restored: &LusMap,
) -> Option<String> {
    let (secrets, mut evicted) = (session.stored_secrets().await.ok().flatten(), 0);
    let [old, new] = [current.unwrap_or(restored), restored].map(|map| Access::new(map, secrets.as_ref()));
    let lost = copy.map(|copy| Access::new(&copy.map, copy.secrets.as_ref().or(secrets.as_ref())));
    let stored = session.store().edit_remembered(|all| {
        evicted = lost.iter().chain([&old]).map(|old| all.add_removals(old, &new, session.now())).sum();
        evicted += all.merge(backup.remembered(), &new, !backup.is_from_cluster(restored.fsid()));
    });
    match stored.await {
        Ok(_) => commit::eviction_warning(evicted),
        Err(error) => {
            Some(format!("the restrictions of removed hosts and disks are not remembered: {error}"))
        }
    }
}
