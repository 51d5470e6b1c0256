//! The limits on what pools can take: each pool's quotas, and the OSDs that several pools share.

use std::collections::{BTreeMap, BTreeSet};

use lusd_ceph::{Cluster, Errno, Pool, PoolUsage};
use serde_json::{Value, json};

use crate::cli::error::{Failure, Result};
use crate::cli::size::Size;

/// The usage that a command adds to a pool, without replicas or parity.
#[derive(Clone, Copy, Debug, Default)]
pub(in crate::lu) struct Need {
    pub(in crate::lu) bytes: u64,
    pub(in crate::lu) objects: u64,
}

/// The free space of the pools that a command writes to.
#[derive(Default)]
pub(super) struct Room {
    /// Names and usage by pool id. A pool that is missing here is not checked.
    pools: BTreeMap<i64, (String, PoolUsage)>,
    /// The sets of pools that have an OSD in common.
    sharing: BTreeSet<Vec<i64>>,
}

impl Room {
    /// Queries the monitors. Limits that this user lacks the caps to read are left out.
    pub(super) async fn read(cluster: &Cluster, pools: impl Iterator<Item = &Pool>) -> Result<Self> {
        let names: BTreeMap<i64, &str> = pools.map(|pool| (pool.id(), pool.name())).collect();
        let mut room = Self::default();
        if names.is_empty() {
            return Ok(room);
        }
        let usage = match cluster.pool_usage().await {
            Err(error) if error.is_permission_denied() => return Ok(room),
            usage => usage?,
        };
        room.pools.extend(
            names.into_iter().filter_map(|(id, name)| Some((id, (name.to_owned(), *usage.get(&id)?)))),
        );
        if room.pools.len() > 1 {
            let crush = query(cluster, json!({"prefix": "osd crush dump"})).await?;
            let mut pools_on: BTreeMap<i64, Vec<i64>> = BTreeMap::new();
            for (id, (name, _)) in &room.pools {
                let rule =
                    query(cluster, json!({"prefix": "osd pool get", "pool": name, "var": "crush_rule"}))
                        .await?;
                for osd in osds_of_rule(&crush, &rule["crush_rule"]) {
                    pools_on.entry(osd).or_default().push(*id);
                }
            }
            room.sharing = pools_on.into_values().filter(|pools| pools.len() > 1).collect();
        }
        Ok(room)
    }

    pub(super) fn has_object_quota(&self, pool: i64) -> bool {
        self.pools.get(&pool).is_some_and(|(_, usage)| usage.available_objects.is_some())
    }

    /// Checks the sum of `needs`, each with its pool's id. `what` names the operation in the error.
    ///
    /// # Errors
    /// ENOSPC.
    pub(super) fn check(&self, what: &str, needs: &[(i64, Need)]) -> Result<()> {
        let refuse = |why: String| Err(Failure::new(Errno::ENOSPC, format!("{what} needs about {why}")));
        let sum = |pool: &i64| {
            needs.iter().filter(|(id, _)| id == pool).fold(Need::default(), |sum, (_, need)| Need {
                bytes: sum.bytes.saturating_add(need.bytes),
                objects: sum.objects.saturating_add(need.objects),
            })
        };
        for (id, (name, usage)) in &self.pools {
            let Need { bytes, objects } = sum(id);
            if let Some(available) = usage.available_objects.filter(|available| objects > *available) {
                return refuse(format!(
                    "{objects} objects in pool '{name}', which has room for {available}; raise its quota max_objects or remove data"
                ));
            }
            if usage.available_bytes == 0 || bytes > usage.available_bytes {
                let (needed, available) = (Size(bytes), Size(usage.available_bytes));
                return refuse(format!(
                    "{needed} in pool '{name}', which has room for {available}; add OSDs, raise its quota or remove data"
                ));
            }
        }
        // Pools differ in replication, so add up the fractions of their free space instead of bytes.
        for pools in &self.sharing {
            let fraction = |id: &i64| sum(id).bytes as f64 / self.pools[id].1.osd_available_bytes as f64;
            let total: f64 = pools.iter().map(fraction).sum();
            if total > 1.0 {
                let part = |id: &i64| format!("{} in pool '{}'", Size(sum(id).bytes), self.pools[id].0);
                return refuse(format!(
                    "{}; these pools share OSDs, which have room for {}% of that; add OSDs or remove data",
                    pools.iter().map(part).collect::<Vec<_>>().join(" and "),
                    (100.0 / total).floor()
                ));
            }
        }
        Ok(())
    }
}

/// Runs a monitor command. Returns null if this user lacks the caps for it.
async fn query(cluster: &Cluster, mut command: Value) -> Result<Value> {
    command["format"] = json!("json");
    match cluster.mon_command(command.to_string()).await {
        Err(error) if error.is_permission_denied() => Ok(Value::Null),
        reply => serde_json::from_slice(&reply?.0).map_err(|error| {
            Failure::new(Errno::EIO, format!("malformed reply to {}: {error}", command["prefix"]))
        }),
    }
}

/// Returns the OSDs below the buckets that a CRUSH rule takes. A rule with a device class takes a shadow bucket, which
/// the dump lists like any other.
fn osds_of_rule(crush: &Value, name: &Value) -> BTreeSet<i64> {
    fn list(value: &Value) -> impl Iterator<Item = &Value> {
        value.as_array().into_iter().flatten()
    }
    let buckets: BTreeMap<i64, &Value> = list(&crush["buckets"])
        .filter_map(|bucket| Some((bucket["id"].as_i64()?, &bucket["items"])))
        .collect();
    let steps =
        list(&crush["rules"]).filter(|rule| rule["rule_name"] == *name).flat_map(|rule| list(&rule["steps"]));
    let mut pending: Vec<i64> = steps.filter_map(|step| step["item"].as_i64()).collect();
    let mut seen = BTreeSet::new();
    while let Some(id) = pending.pop() {
        if seen.insert(id)
            && let Some(items) = buckets.get(&id)
        {
            pending.extend(list(items).filter_map(|item| item["id"].as_i64()));
        }
    }
    // Buckets have negative ids.
    seen.split_off(&0)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns true if the pools have room for all `needs`, each given as (pool ID, bytes, objects). Pools 1 and 2
    /// share OSDs, whose free space holds 100 bytes of pool 1 or 200 bytes of pool 2. Pool 3 has its own OSDs, and its
    /// quotas leave room for 50 bytes and 10 objects.
    fn fits(needs: &[(i64, u64, u64)]) -> bool {
        let pool = |available_bytes, osd_available_bytes, available_objects| {
            (
                String::new(),
                PoolUsage { stored_bytes: 0, available_bytes, osd_available_bytes, available_objects },
            )
        };
        let pools = [(1, pool(100, 100, None)), (2, pool(200, 200, None)), (3, pool(50, 100, Some(10)))];
        let needs: Vec<_> = needs.iter().map(|&(id, bytes, objects)| (id, Need { bytes, objects })).collect();
        Room { pools: pools.into(), sharing: [vec![1, 2]].into() }.check("it", &needs).is_ok()
    }

    #[test]
    fn space_check_adds_up_all_requests_against_a_pools_byte_and_object_quotas() {
        assert!(fits(&[(3, 25, 5), (3, 25, 5)]));
        assert!(!fits(&[(3, 25, 5), (3, 26, 5)]));
        assert!(!fits(&[(3, 25, 5), (3, 25, 6)]));
        assert!(!fits(&[(3, u64::MAX, 0), (3, 2, 0)]));
    }

    #[test]
    fn only_pools_on_the_same_osds_share_free_space() {
        assert!(fits(&[(1, 50, 0), (2, 100, 0), (3, 50, 0)]));
        assert!(!fits(&[(1, 50, 0), (2, 101, 0)]));
    }

    #[test]
    fn crush_rule_resolves_to_the_osds_below_its_buckets() {
        let crush = json!({
            "buckets": [
                {"id": -1, "items": [{"id": -2}, {"id": 2}]},
                {"id": -2, "items": [{"id": 0}, {"id": 1}]},
                {"id": -3, "items": [{"id": 1}]},
            ],
            "rules": [
                {"rule_name": "all", "steps": [{"op": "take", "item": -1}, {"op": "emit"}]},
                {"rule_name": "ssd", "steps": [{"op": "take", "item": -3}, {"op": "emit"}]},
            ],
        });
        assert_eq!(osds_of_rule(&crush, &json!("all")), [0, 1, 2].into());
        assert_eq!(osds_of_rule(&crush, &json!("ssd")), [1].into());
        assert!(osds_of_rule(&Value::Null, &Value::Null).is_empty());
    }
}
