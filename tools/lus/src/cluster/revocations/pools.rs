//! The pools that can keep a [`Note`](super::Note).

use std::collections::{BTreeMap, BTreeSet};

use lus_map::backup::Backup;
use lus_map::{Backend, LusMap};
use lusd_ceph::Errno;
use serde::Deserialize;
use serde::de::IgnoredAny;
use serde_json::json;

use crate::cli::error::{Failure, Result};
use crate::cluster::session::Session;

/// Ceph's number for the type of a replicated pool. An erasure-coded one has no omap.
const REPLICATED: u8 = 1;

/// The ID and the name of each pool, in the order of preference. A disk may name its pool without an ID.
pub(super) type Pools = Vec<(Option<u64>, String)>;

/// The pools of the disks. A map that is not enabled names the pools of another cluster.
pub(super) fn of_disks(map: &LusMap) -> Pools {
    let pools = map.lus().filter(|_| map.meta().is_enabled()).filter_map(|lu| match &lu.backend {
        Backend::Rbd { image, .. } => Some((lu.pool_id, image.pool())),
        _ => None,
    });
    BTreeSet::from_iter(pools).into_iter().map(|(id, name)| (id, name.to_owned())).collect()
}

/// The pools that could have disks: those with the application `rbd`, and then those that have none yet.
///
/// # Errors
/// Any monitor error.
pub(super) async fn for_rbd(session: &Session) -> Result<Pools> {
    #[derive(Deserialize)]
    struct Listed {
        pool_id: u64,
        pool_name: String,
        r#type: u8,
        application_metadata: BTreeMap<String, IgnoredAny>,
    }
    let command = json!({"prefix": "osd pool ls", "detail": "detail", "format": "json"}).to_string();
    let (reply, _) = session.cluster.mon_command(command).await?;
    let mut pools: Vec<Listed> = serde_json::from_slice(&reply)
        .map_err(|error| Failure::new(Errno::EIO, format!("osd pool ls detail: {error}")))?;
    pools.retain(|it| {
        it.r#type == REPLICATED
            && (it.application_metadata.contains_key("rbd") || it.application_metadata.is_empty())
            && it.pool_name != session.lus_pool()
    });
    pools.sort_by_key(|it| (it.application_metadata.is_empty(), it.pool_id));
    Ok(pools.into_iter().map(|it| (Some(it.pool_id), it.pool_name)).collect())
}

/// Whether such a pool is known to be older than `backup`. If not, a revocation may have found no pool for its note.
///
/// # Errors
/// Any monitor error.
pub(crate) async fn any_predates(session: &Session, backup: &Backup) -> Result<bool> {
    let (used, map_pool) = (of_disks(backup.map()), backup.removed_pools().map(|it| it.map_pool));
    let map_pool = map_pool.and_then(|id| u64::try_from(id).ok());
    let predates = |pool: &(Option<u64>, String)| {
        pool.0 < map_pool || used.contains(pool) || used.contains(&(None, pool.1.clone()))
    };
    Ok(for_rbd(session).await?.iter().any(predates))
}
