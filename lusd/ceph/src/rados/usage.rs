//! Pool usage as reported by the monitors (`ceph df detail`).

use std::collections::HashMap;

use serde_json::Value;

use crate::{Cluster, Error, Result};

/// Maximum size of the `ceph df` reply in bytes. Each pool takes a few hundred bytes.
const REPLY_MAX_BYTES: usize = 16 << 20;

/// The used and available space of a pool, in bytes of user data (without replicas or parity).
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct PoolUsage {
    /// The amount of data stored in the pool.
    pub stored_bytes: u64,
    /// The bytes that the pool can take before its first OSD is full, or one of its quotas is used up.
    pub available_bytes: u64,
    /// The bytes that the pool can take before its first OSD is full, regardless of quotas. Other pools on the same
    /// OSDs draw on the same space.
    pub osd_available_bytes: u64,
    /// The number of objects that the pool's object quota still allows, if it has one.
    pub available_objects: Option<u64>,
}

impl Cluster {
    /// Returns the usage of all pools, keyed by pool id ([`Image::data_pool_id`](crate::Image::data_pool_id)). The
    /// figures are a few seconds old.
    ///
    /// # Errors
    /// As [`Cluster::mon_command`] (the cap `mon 'allow r'` is required); [`Error::Malformed`].
    pub async fn pool_usage(&self) -> Result<HashMap<i64, PoolUsage>> {
        let (json, _) = self.mon_command(r#"{"prefix":"df","detail":"detail","format":"json"}"#).await?;
        parse(&json).ok_or_else(|| Error::Malformed { object: "df detail".into(), what: "pools" })
    }
}

fn parse(json: &[u8]) -> Option<HashMap<i64, PoolUsage>> {
    if json.len() > REPLY_MAX_BYTES {
        return None;
    }
    let reply: Value = serde_json::from_slice(json).ok()?;
    reply["pools"]
        .as_array()?
        .iter()
        .map(|pool| Some((pool["id"].as_i64()?, usage(&pool["stats"])?)))
        .collect()
}

fn usage(stats: &Value) -> Option<PoolUsage> {
    let stored_bytes = stats["stored"].as_u64()?;
    let max_avail = stats["max_avail"].as_u64()?;
    // A quota of 0 means unlimited.
    let quota = stats["quota_bytes"].as_u64().filter(|quota| *quota != 0);
    let available_bytes = quota.map_or(max_avail, |quota| max_avail.min(quota.saturating_sub(stored_bytes)));
    let objects_max = stats["quota_objects"].as_u64().filter(|quota| *quota != 0);
    let available_objects =
        objects_max.map(|most| most.saturating_sub(stats["objects"].as_u64().unwrap_or(0)));
    let available_bytes = if available_objects == Some(0) { 0 } else { available_bytes };
    Some(PoolUsage { stored_bytes, available_bytes, osd_available_bytes: max_avail, available_objects })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ceph_df_output_is_parsed_and_available_space_is_capped_by_pool_quotas() {
        let json = br#"{"stats":{"num_osds":1},"pools":[
            {"name":"rbd","id":1,"stats":{"stored":41943112,"objects":15,"max_avail":15974595584,"quota_objects":0,"quota_bytes":104857600}},
            {"name":"over","id":7,"stats":{"stored":30,"max_avail":100,"quota_bytes":20}},
            {"name":"counted","id":8,"stats":{"stored":30,"max_avail":100,"objects":5,"quota_objects":5}},
            {"name":"unlimited","id":9,"stats":{"stored":30,"max_avail":100,"quota_bytes":1000}},
            {"name":".lus","id":2,"stats":{"stored":0,"max_avail":15974595584,"quota_bytes":0}}]}"#;
        let usage = parse(json).unwrap();
        let of = |pool| usage.get(&pool).map(|pool: &PoolUsage| (pool.stored_bytes, pool.available_bytes));
        assert_eq!(of(1), Some((41_943_112, 104_857_600 - 41_943_112)));
        assert_eq!(of(7), Some((30, 0)));
        assert_eq!(of(9), Some((30, 100)));
        assert_eq!(of(2), Some((0, 15_974_595_584)));
        assert_eq!(of(8), Some((30, 0)));
        assert_eq!(usage.len(), 5);
        for bad in [&b""[..], b"{}", b"x", br#"{"pools":[{"id":1,"stats":{"stored":-1,"max_avail":1}}]}"#] {
            assert_eq!(parse(bad), None);
        }
    }
}
