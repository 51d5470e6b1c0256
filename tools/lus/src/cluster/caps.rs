//! Checks that the daemons' cephx caps cover an image's pools, so that `lus` never creates an LU that the daemons
//! cannot serve.

use std::collections::hash_map::Entry;
use std::collections::{BTreeSet, HashMap};

use lus_map::caps::{self, Caps, PoolAccess, PoolNamespace};
use lus_map::{Backend, DaemonId, LuId, LusMap};
use lusd_ceph::{Errno, Image, Pool, ReadOp};
use serde::Deserialize;
use serde_json::json;

use crate::cli::error::{Failure, Result};
use crate::cli::output::print_stderr;
use crate::cluster::session::Session;
use crate::config::map::images::resolve_images;

/// Maximum number of daemons whose caps are checked. In practice all daemons have the same caps.
const ENTITIES_MAX: usize = 64;
/// Maximum depth of the parent chain that is followed. librbd itself allows 16.
const PARENTS_MAX: usize = 16;
/// The omap keys of the data pool id and the parent link in an image header (RBD format 2).
const DATA_POOL_KEY: &str = "data_pool_id";
const PARENT_KEY: &str = "parent";

/// A cephx user, as returned by `auth get`.
#[derive(Debug, Clone, Default, Deserialize)]
pub(crate) struct User {
    pub(crate) entity: String,
    #[serde(default)]
    pub(crate) key: String,
    #[serde(default)]
    pub(crate) caps: Caps,
}

/// Reads a daemon's cephx user. Returns `None` if the user does not exist.
///
/// # Errors
/// Any other monitor error.
pub(crate) async fn user(session: &Session, id: &DaemonId) -> Result<Option<User>> {
    let command = json!({"prefix": "auth get", "entity": format!("client.lus.{id}"), "format": "json"});
    match session.cluster.mon_command(command.to_string()).await {
        Ok((reply, _)) => {
            let users: Vec<User> = serde_json::from_slice(&reply)
                .map_err(|error| Failure::new(Errno::EIO, format!("auth get {id}: {error}")))?;
            Ok(users.into_iter().next())
        }
        Err(error) if error.is_not_found() => Ok(None),
        Err(error) => Err(error.into()),
    }
}

/// Checks that the caps of every registered daemon cover the pools and namespaces in `places`.
///
/// A daemon is skipped if its cephx user does not exist, or if the caller may not read that user. Such a daemon detects
/// missing caps itself.
///
/// # Errors
/// EACCES, with the commands that grant the caps; any other monitor error.
pub(crate) async fn require(
    session: &Session,
    map: &LusMap,
    places: &[(PoolNamespace, PoolAccess)],
) -> Result<()> {
    let mut ids: Vec<&DaemonId> = map.daemons().map(|daemon| &daemon.id).collect();
    ids.dedup();
    let mut missing = Vec::new();
    for id in ids.into_iter().take(ENTITIES_MAX) {
        let user = match user(session, id).await {
            Ok(Some(user)) => user,
            Ok(None) => continue,
            Err(failure) if matches!(failure.errno, Errno::EACCES | Errno::EPERM) => continue,
            Err(failure) => return Err(failure),
        };
        let osd = user.caps.get("osd").map_or("", String::as_str);
        if let Some((place, _)) = places.iter().find(|(place, used)| !caps::osd_allows(osd, place, *used)) {
            missing.push((id.clone(), place.clone()));
        }
    }
    refuse(&missing, session.lus_pool(), places)
}

fn refuse(
    missing: &[(DaemonId, PoolNamespace)],
    lus_pool: &str,
    places: &[(PoolNamespace, PoolAccess)],
) -> Result<()> {
    let Some((first, place)) = missing.first() else { return Ok(()) };
    // The error suggests a command that grants the missing caps. That command need not list the pools of a clone's
    // parents: once the LU exists, it works out the required read access itself.
    let wanted: Vec<PoolNamespace> = places.iter().map(|(place, _)| place.clone()).collect();
    let commands: String = missing
        .iter()
        .map(|(id, _)| format!("\n    {}", caps::auth_command(id, lus_pool, &wanted)))
        .collect();
    Err(Failure::new(
        Errno::EACCES,
        format!(
            "the capabilities of client.lus.{first} do not reach pool '{place}'; allow it with:{commands}\
             \nrunning daemons pick up the new capabilities automatically within minutes"
        ),
    ))
}

/// The names of the cluster's pools, keyed by pool id.
pub(crate) struct PoolNames(HashMap<i64, String>);

impl PoolNames {
    /// The name of the pool `id`, if it exists.
    pub(crate) fn name(&self, id: i64) -> Option<&str> {
        self.0.get(&id).map(String::as_str)
    }

    /// The IDs of all pools.
    pub(crate) fn ids(&self) -> impl Iterator<Item = i64> {
        self.0.keys().copied()
    }

    /// Fetches the pool names from the monitors.
    ///
    /// # Errors
    /// Any monitor error.
    pub(crate) async fn read(session: &Session) -> Result<Self> {
        #[derive(Deserialize)]
        struct Listed {
            poolnum: i64,
            poolname: String,
        }
        let command = json!({"prefix": "osd lspools", "format": "json"}).to_string();
        let (reply, _) = session.cluster.mon_command(command).await?;
        let pools: Vec<Listed> = serde_json::from_slice(&reply)
            .map_err(|error| Failure::new(Errno::EIO, format!("osd lspools: {error}")))?;
        Ok(Self(pools.into_iter().map(|pool| (pool.poolnum, pool.poolname)).collect()))
    }
}

/// Lists the pools and namespaces that an image uses: its own, its data pool, then those of its parents. Stops at the
/// first header or pool that does not exist, and with a warning at one that the caller may not read.
///
/// # Errors
/// A header cannot be read for another reason.
pub(crate) async fn places(
    session: &Session,
    names: &PoolNames,
    pool: &Pool,
    image_id: &str,
) -> Result<Vec<(PoolNamespace, PoolAccess)>> {
    let mut places = vec![(PoolNamespace::new(pool.name(), pool.namespace()), PoolAccess::Images)];
    let (mut pool, mut image_id) = (pool.clone(), image_id.to_owned());
    for depth in 0..=PARENTS_MAX {
        let header = Image::header_object_of(&image_id);
        let keys = ReadOp::new().omap_vals_by_keys([DATA_POOL_KEY, PARENT_KEY]);
        let reply = match pool.read(&header, keys).await {
            Err(error) if error.is_not_found() => break,
            Err(error) if error.is_permission_denied() => {
                print_stderr(format_args!("cannot tell which pools an image needs besides its own: {error}"));
                break;
            }
            reply => reply?,
        };
        let data = reply.omap.get(DATA_POOL_KEY).and_then(|raw| raw.as_ref().try_into().ok());
        if let Some(name) = data.and_then(|raw| names.0.get(&i64::from_le_bytes(raw))) {
            let used = if depth == 0 { PoolAccess::Images } else { PoolAccess::Parents };
            places.push((PoolNamespace::new(name, pool.namespace()), used));
        }
        let Some(parent) = reply.omap.get(PARENT_KEY).and_then(|raw| Parent::decode(raw)) else { break };
        let Some(name) = names.0.get(&parent.pool) else { break };
        let namespace = Some(parent.namespace.as_str()).filter(|namespace| !namespace.is_empty());
        let next = match session.cluster.pool(name, namespace).await {
            Err(error) if error.is_not_found() => break,
            next => next?,
        };
        places.push((PoolNamespace::new(name, parent.namespace), PoolAccess::Parents));
        (pool, image_id) = (next, parent.image_id);
    }
    Ok(places)
}

/// Lists the pools and namespaces that the LUs of `map` use. A map from another cluster has that cluster's image IDs until
/// it is enabled, so its images are looked up as `lus map enable` will do it.
///
/// # Errors
/// An image that exists cannot be read.
pub(crate) async fn places_of_map(
    session: &Session,
    map: &LusMap,
) -> Result<Vec<(PoolNamespace, PoolAccess)>> {
    let local_ids: HashMap<LuId, String> = match map.meta().is_enabled() {
        true => HashMap::new(),
        false => match resolve_images(session, map).await {
            // `places` warns of these images.
            Err(failure) if matches!(failure.errno, Errno::EPERM | Errno::EACCES) => HashMap::new(),
            images => images?.found.into_iter().map(|it| (it.lu, it.image_id)).collect(),
        },
    };
    let (names, mut pools, mut all) = (PoolNames::read(session).await?, HashMap::new(), BTreeSet::new());
    for lu in map.lus() {
        let Backend::Rbd { image, image_id } = &lu.backend else { continue };
        let key = (image.pool(), image.namespace());
        if let Entry::Vacant(entry) = pools.entry(key) {
            let namespace = Some(image.namespace()).filter(|namespace| !namespace.is_empty());
            let pool = match session.cluster.pool(image.pool(), namespace).await {
                Err(error) if error.is_not_found() => None,
                pool => Some(pool?),
            };
            entry.insert(pool);
        }
        if let Some(pool) = &pools[&key] {
            all.extend(places(session, &names, pool, local_ids.get(&lu.id).unwrap_or(image_id)).await?);
        }
    }
    Ok(all.into_iter().collect())
}

/// Describes each daemon's user that lacks caps for an LU of `map`, with the remedy. The daemons need not have run yet.
/// Returns nothing if the caller may not list users.
///
/// # Errors
/// Any other monitor error, or an image cannot be read.
pub(crate) async fn lacking_users(session: &Session, map: &LusMap) -> Result<Vec<String>> {
    #[derive(Deserialize)]
    struct Users {
        auth_dump: Vec<User>,
    }
    let command = json!({"prefix": "auth ls", "format": "json"}).to_string();
    let reply = match session.cluster.mon_command(command).await {
        Err(error) if error.is_permission_denied() => return Ok(Vec::new()),
        reply => reply?.0,
    };
    let users: Users = serde_json::from_slice(&reply)
        .map_err(|error| Failure::new(Errno::EIO, format!("auth ls: {error}")))?;
    let (places, lus_pool) = (places_of_map(session, map).await?, PoolNamespace::new(session.lus_pool(), ""));
    let lacking = users.auth_dump.iter().filter_map(|user| {
        let (id, osd) = (user.entity.strip_prefix("client.lus.")?, user.caps.get("osd")?);
        let (place, _) = places.iter().find(|(place, used)| !caps::osd_allows(osd, place, *used))?;
        // Any other user belongs to another LUS map, or to no daemon.
        caps::osd_allows(osd, &lus_pool, PoolAccess::Images).then(|| {
            let remedy = caps::auth_command(id, session.lus_pool(), &[]);
            format!("the capabilities of {} do not reach pool '{place}'; run: {remedy}", user.entity)
        })
    });
    Ok(lacking.collect())
}

/// The parent link in an image header (`cls_rbd_parent`).
#[derive(Debug, PartialEq, Eq)]
struct Parent {
    pool: i64,
    namespace: String,
    image_id: String,
}

impl Parent {
    /// Decodes the leading fields: version, compat version, length, pool id, namespace (since version 2) and image id.
    /// The rest is ignored.
    fn decode(raw: &[u8]) -> Option<Parent> {
        let (version, rest) = raw.split_first()?;
        let (pool, mut rest) = rest.get(5..)?.split_first_chunk::<8>()?;
        let mut text = || {
            let (length, tail) = rest.split_first_chunk::<4>()?;
            let (text, tail) = tail.split_at_checked(u32::from_le_bytes(*length) as usize)?;
            rest = tail;
            String::from_utf8(text.to_vec()).ok()
        };
        let namespace = if *version >= 2 { text()? } else { String::new() };
        Some(Parent { pool: i64::from_le_bytes(*pool), namespace, image_id: text()? })
            .filter(|parent| parent.pool >= 0)
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn missing_caps_error_suggests_a_command_for_each_daemon() {
        let ids = ["a", "b"].map(|id| (id.parse().unwrap(), PoolNamespace::new("ssd", "")));
        let places = [
            (PoolNamespace::new("ssd", ""), PoolAccess::Images),
            (PoolNamespace::new("ec", ""), PoolAccess::Images),
        ];
        let failure = refuse(&ids, ".lus", &places).unwrap_err();
        assert_eq!(
            failure.to_string(),
            "Error EACCES: the capabilities of client.lus.a do not reach pool 'ssd'; allow it with:\n    \
             lus daemon auth a --pool ssd --pool ec\n    \
             lus daemon auth b --pool ssd --pool ec\n\
             running daemons pick up the new capabilities automatically within minutes"
        );
        assert!(refuse(&[], ".lus", &places).is_ok());
    }

    fn encoded(version: u8, pool: i64, texts: &[&str]) -> Vec<u8> {
        let mut body = pool.to_le_bytes().to_vec();
        for text in texts {
            body.extend((text.len() as u32).to_le_bytes());
            body.extend(text.as_bytes());
        }
        // Zeros stand in for the snapshot ID and the parent overlap, which the decoder does not need.
        body.extend([0; 17]);
        let mut raw = vec![version, 1];
        raw.extend((body.len() as u32).to_le_bytes());
        raw.extend(body);
        raw
    }

    #[test]
    fn clone_parent_is_decoded_from_both_encoding_versions() {
        let parent =
            |namespace: &str| Parent { pool: 3, namespace: namespace.into(), image_id: "12ab".into() };
        assert_eq!(Parent::decode(&encoded(1, 3, &["12ab"])), Some(parent("")));
        assert_eq!(Parent::decode(&encoded(2, 3, &["blue", "12ab"])), Some(parent("blue")));
        assert_eq!(Parent::decode(&encoded(2, -1, &["", ""])), None);
        assert_eq!(Parent::decode(&[]), None);
    }

    proptest! {
        #[test]
        fn decoding_arbitrary_bytes_as_a_clones_parent_reference_does_not_panic(raw in proptest::collection::vec(any::<u8>(), 0..64)) {
            let _ = Parent::decode(&raw);
        }
    }
}
