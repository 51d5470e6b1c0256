//! Finds the mirrored images that a restored map lacks, such as the disks that were added after its backup.

use std::collections::BTreeSet;
use std::time::Duration;

use lus_map::{Backend, ImageSpec, LusMap};
use lusd_ceph::{Cluster, Errno, ImageLocation, Pool};
use tokio::task::JoinSet;
use tokio::time::timeout;

use super::copies::Candidate;
use crate::cli::error::{Failure, Result};
use crate::cli::output::first_few;
use crate::cluster::session::Session;
use crate::cluster::{caps, image};

/// How long the search waits for a pool. One that hangs must not hold up the disks of the others.
const POOL_TIMEOUT: Duration = Duration::from_secs(15);

/// Looks up an image by its name.
pub(super) async fn named(session: &Session, name: &ImageSpec) -> Result<Option<Candidate>> {
    let pool = image::pool(&session.cluster, name).await?;
    Ok(pool.image_id(name.image()).await?.map(|image_id| candidate(&pool, name.clone(), image_id)))
}

/// Returns the mirrored images that are not among `known`, and that share a pool and namespace with a disk of the map. The
/// notes name those of other pools and namespaces, which may belong to something else.
pub(super) async fn search(
    session: &Session,
    map: &LusMap,
    known: &[Candidate],
) -> Result<(Vec<Candidate>, Vec<String>)> {
    let (pools, mut searches) = (caps::PoolNames::read(session).await?, JoinSet::new());
    for id in pools.ids() {
        let search = timeout(POOL_TIMEOUT, in_pool(session.cluster.clone(), id));
        searches.spawn(async move { (id, search.await) });
    }
    let (mut found, mut notes) = (Vec::new(), Vec::new());
    for (id, result) in searches.join_all().await {
        let why = match result {
            Ok(Ok(images)) => {
                found.extend(images);
                continue;
            }
            // An erasure-coded pool has no images' headers.
            Ok(Err(failure)) if failure.errno == Errno::ENOTSUP => continue,
            Ok(Err(failure)) => failure.message,
            Err(_) => "it does not answer".to_owned(),
        };
        let pool = pools.name(id).unwrap_or_default();
        notes.push(format!("pool '{pool}' may have more mirrored images, but cannot be searched: {why}"));
    }
    let known = BTreeSet::from_iter(known.iter().map(|image| (image.pool_id, &image.image_id)));
    found.retain(|image| !known.contains(&(image.pool_id, &image.image_id)));
    found.sort_by(|one, other| one.name.cmp(&other.name));
    let places = BTreeSet::from_iter(map.lus().filter_map(|lu| match &lu.backend {
        Backend::Rbd { image, .. } => Some((image.pool(), image.namespace())),
        Backend::Ram { .. } | Backend::Null { .. } => None,
    }));
    let (near, far): (Vec<_>, Vec<_>) =
        found.into_iter().partition(|image| places.contains(&(image.name.pool(), image.name.namespace())));
    if !far.is_empty() {
        notes.push(format!(
            "left out the mirrored images of pools and namespaces without a disk: {}; to promote one, pass its name",
            first_few(far.iter().map(|image| image.name.to_string()))
        ));
    }
    Ok((near, notes))
}

/// Lists the mirrored images of all namespaces of a pool.
async fn in_pool(cluster: Cluster, id: i64) -> Result<Vec<Candidate>> {
    let (namespaces, mut found) = (cluster.pool_by_id(id, None).await?.namespaces().await?, Vec::new());
    for namespace in [String::new()].into_iter().chain(namespaces) {
        let pool = cluster.pool_by_id(id, Some(&namespace)).await?;
        let ids = Vec::from_iter(pool.mirror_ids().await?.into_keys());
        for (location, image_id) in pool.find_images(&ids).await?.into_iter().zip(ids) {
            let ImageLocation::Named(name) = location else { continue };
            let name = ImageSpec::new(pool.name(), &namespace, &name)
                .map_err(|error| Failure::invalid(error.to_string()))?;
            found.push(candidate(&pool, name, image_id));
        }
    }
    Ok(found)
}

fn candidate(pool: &Pool, name: ImageSpec, image_id: String) -> Candidate {
    Candidate { name, pool_id: u64::try_from(pool.id()).unwrap_or_default(), image_id, lu: None }
}
