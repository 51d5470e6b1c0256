//! `lus init`: creates the LUS pool and the LUS map.

use lus_map::caps::{LUS_POOL, init_command};
use lus_map::failure_domains::{CrushMap, Replication, describe};
use lus_map::{Chap, LusMap, Secrets, Subject};
use lusd_ceph::{Cluster, Errno};
use serde::Deserialize;
use serde::de::DeserializeOwned;
use serde_json::json;

use crate::access::auth;
use crate::cli::error::{Failure, Result};
use crate::cli::options::Global;
use crate::cli::output::Reply;
use crate::cluster::session::{Session, connect};

pub(crate) const EXAMPLES: &str = "\
Examples:
    lus init
    lus daemon auth a     then create a cephx user for each daemon
    lusd -i a

Creates the replicated pool .lus (or the pool given with --lus-pool), tags it with the application lus, and creates an empty LUS map in it. \
The pool holds only a few megabytes, but no disk fails over without it. It therefore gets the CRUSH rule and the size of the pools \
that have the application rbd. An existing pool or map is kept.";

/// The application tag of the LUS pool. `ceph health` warns about pools without one.
const APPLICATION: &str = "lus";
/// PG count of the LUS pool, which holds only small objects: the LUS map, the state of each LU, the hosts' logins, and
/// the CHAP secrets.
const PLACEMENT_GROUPS: u32 = 8;
/// The `type` of a replicated pool in `osd dump`. Erasure-coded pools lack omap and cannot hold the map.
const REPLICATED: u32 = 1;

/// Arguments of `lus init`.
#[derive(Debug, Default, clap::Args)]
pub(crate) struct InitArgs {
    /// If the pool has lost the secrets, lock all hosts and open targets until you set or remove their secrets
    #[arg(long)]
    reset_secrets: bool,
}

#[derive(Debug, Deserialize)]
struct OsdMap {
    pools: Vec<PoolEntry>,
}

#[derive(Debug, Deserialize)]
struct PoolEntry {
    pool_name: String,
    #[serde(rename = "type")]
    kind: u32,
    crush_rule: u32,
    size: usize,
    min_size: usize,
    #[serde(default)]
    application_metadata: serde_json::Map<String, serde_json::Value>,
}

impl PoolEntry {
    fn replication(&self, crush: &CrushMap) -> Option<Replication> {
        let crush_rule = crush.rule_name(self.crush_rule)?.to_owned();
        Some(Replication { crush_rule, size: self.size, min_size: self.min_size })
    }
}

/// The replicated pools with the application `rbd`, whose placement the LUS pool follows.
struct ImagePools {
    crush: CrushMap,
    pools: Vec<(String, Replication)>,
}

impl ImagePools {
    async fn read(cluster: &Cluster, lus_pool: &str) -> Result<Self> {
        let crush: CrushMap = query(cluster, "osd crush dump").await?;
        let pools = query::<OsdMap>(cluster, "osd dump").await?.pools.into_iter().filter(|pool| {
            pool.kind == REPLICATED
                && pool.application_metadata.contains_key("rbd")
                && pool.pool_name != lus_pool
        });
        let pools =
            pools.filter_map(|pool| Some((pool.pool_name.clone(), pool.replication(&crush)?))).collect();
        Ok(Self { crush, pools })
    }

    /// Describes each pool that can outlast a LUS pool with the settings `own`.
    fn weaknesses(&self, lus_pool: &str, own: &Replication) -> Vec<String> {
        let different = self.pools.iter().filter(|(_, images)| images != own);
        different
            .filter_map(|(name, images)| {
                Some(describe(&self.crush.weak_domain(own, images)?, (lus_pool, own), (name, images)))
            })
            .collect()
    }

    /// Returns the pool that the fewest others outlast, and of those the one with the most copies. A pool without
    /// redundancy is for scratch data, and no model for the map.
    fn most_available(&self) -> Option<&(String, Replication)> {
        self.pools
            .iter()
            .filter(|(_, own)| own.size > 1)
            .min_by_key(|(name, own)| (self.weaknesses(name, own).len(), std::cmp::Reverse(own.size)))
    }
}

/// Creates the pool and the map if they do not exist.
///
/// # Errors
/// EINVAL if the pool cannot hold a map. Also fails if the monitors reject a command.
pub(crate) async fn run(global: &Global, args: &InitArgs) -> Result<Reply> {
    let pool = &global.lus_pool;
    let cluster = connect(global).await?;
    let made = ensure_pool(&cluster, pool).await;
    cluster.shutdown().await;
    let (reply, placement) = made?;
    // Reconnect, so that the client's OSD map includes the new pool.
    let session = Session::open(global).await?;
    let reply = match session.map_if_any().await {
        Ok(Some(map)) if args.reset_secrets => reset_secrets(&session, &map, reply).await,
        Ok(Some(map)) => Ok(reply.note(format!("the LUS map already exists, at epoch {}", map.epoch()))),
        Ok(None) => session.load_or_create_map().await.map(|_| {
            let auth =
                if pool == LUS_POOL { "lus daemon auth ID" } else { "lus --lus-pool POOL daemon auth ID" };
            reply
                .note("LUS map created")
                .note(format!("next, for each daemon: {auth}"))
                .note("if an earlier map was lost, restore its backup instead, with lus map restore")
        }),
        Err(failure) => Err(failure),
    };
    let protected = async {
        let reply = reply?;
        session.create_remembered().await;
        Ok(super::thread_option::store(&session, &*session.map().await?, reply).await)
    };
    let reply: Result<Reply> = protected.await;
    session.close().await;
    Ok(placement.into_iter().fold(reply?, Reply::note))
}

/// Replaces lost secrets by locks. Nothing else says which hosts had to authenticate.
async fn reset_secrets(session: &Session, map: &LusMap, reply: Reply) -> Result<Reply> {
    if !session.has_lost_secrets().await? {
        return Ok(reply.note("the secrets are not lost, and stay as they are"));
    }
    let open = map.targets().filter(|target| target.open).map(|target| Subject::Target(target.iqn.clone()));
    let hosts = map.all_hosts().map(|host| Subject::Host(host.target.clone(), host.initiator.clone()));
    let mut locks = Vec::new();
    for subject in open.chain(hosts) {
        let lock = Chap::lock(auth::random_chap(session, &subject)?.initiator);
        locks.push((subject, Some(lock)));
    }
    let lock = |stored: &Secrets| {
        let unset = locks.iter().filter(|(subject, _)| stored.chap(subject).is_none());
        stored.with_changes(&Vec::from_iter(unset.cloned())).map(Some)
    };
    session.restore_secrets(lock).await?;
    let reply = reply.note(
        "all hosts and open targets are locked out; to admit them, use 'auth set' or 'auth rm' of lus host or lus target. \
         Discovery needs no secret until you set one",
    );
    Ok(session.unconfirmed_failure().into_iter().fold(reply, Reply::with_failure))
}

/// Returns the reply, and notes on the pool's placement.
async fn ensure_pool(cluster: &Cluster, pool: &str) -> Result<(Reply, Vec<String>)> {
    let mut placement = Vec::new();
    let (mut found, images) = (find(cluster, pool).await?, ImagePools::read(cluster, pool).await?);
    let reply = match &found {
        Some(found) if found.kind != REPLICATED => {
            return Err(Failure::invalid(format!(
                "pool '{pool}' is erasure coded and cannot hold the LUS map; choose another pool: {}",
                init_command("POOL")
            )));
        }
        Some(_) => Reply::done(format!("pool '{pool}' already exists")),
        None => {
            // Since Ceph 18, creating a pool whose name starts with a dot silently does nothing without
            // `yes_i_really_mean_it`.
            let mut create = json!({
                "prefix": "osd pool create", "pool": pool, "pool_type": "replicated", "pg_num": PLACEMENT_GROUPS,
                "pgp_num": PLACEMENT_GROUPS, "yes_i_really_mean_it": true,
            });
            let model = images.most_available();
            if let Some((_, model)) = model {
                (create["rule"], create["size"]) = (json!(model.crush_rule), json!(model.size));
            }
            command(cluster, &create).await?;
            found = find(cluster, pool).await?;
            if found.is_none() {
                return Err(Failure::new(
                    Errno::EIO,
                    format!("the monitors reported success but did not create pool '{pool}'"),
                ));
            }
            placement.push(match model {
                Some((name, model)) => {
                    format!(
                        "the pool has the CRUSH rule {} and the size {} of the pool {name}",
                        model.crush_rule, model.size
                    )
                }
                None => "the pool has Ceph's default CRUSH rule, because there is no RBD pool with several copies yet"
                    .to_owned(),
            });
            Reply::done(format!("pool '{pool}' created"))
        }
    };
    if let Some(own) = found.as_ref().and_then(|found| found.replication(&images.crush)) {
        placement.extend(images.weaknesses(pool, &own));
    }
    let applications = found.map(|found| found.application_metadata).unwrap_or_default();
    if applications.is_empty() {
        command(cluster, &json!({"prefix": "osd pool application enable", "pool": pool, "app": APPLICATION}))
            .await?;
    } else if !applications.contains_key(APPLICATION) {
        let others: Vec<&str> = applications.keys().map(String::as_str).collect();
        let kept = format!("the pool keeps its existing application tags: {}", others.join(", "));
        return Ok((reply.note(kept), placement));
    }
    Ok((reply, placement))
}

/// Whether a pool is tagged with `application` or has no application tag.
///
/// # Errors
/// The monitor command fails.
pub(crate) async fn pool_allows(cluster: &Cluster, pool: &str, application: &str) -> Result<bool> {
    let applications = find(cluster, pool).await?.map(|found| found.application_metadata).unwrap_or_default();
    Ok(applications.is_empty() || applications.contains_key(application))
}

async fn find(cluster: &Cluster, pool: &str) -> Result<Option<PoolEntry>> {
    Ok(query::<OsdMap>(cluster, "osd dump").await?.pools.into_iter().find(|entry| entry.pool_name == pool))
}

async fn query<T: DeserializeOwned>(cluster: &Cluster, prefix: &str) -> Result<T> {
    let reply = command(cluster, &json!({"prefix": prefix, "format": "json"})).await?;
    serde_json::from_slice(&reply).map_err(|error| Failure::new(Errno::EIO, format!("{prefix}: {error}")))
}

async fn command(cluster: &Cluster, command: &serde_json::Value) -> Result<Vec<u8>> {
    let (reply, _) = cluster.mon_command(command.to_string()).await.map_err(|error| {
        match error.is_permission_denied() {
            true => Failure::new(
                error.errno(),
                format!(
                    "{} may not do this; run it as an administrator, such as client.admin: {error}",
                    cluster.name()
                ),
            ),
            false => error.into(),
        }
    })?;
    Ok(reply)
}
