//! Describes an OSD map as text, for comparison with the text that `qa/checks/placement` derives from Ceph's tools.

use lusd_rados::osdmap::{OsdMap, Pool};
use lusd_rados::pg::{OsdId, PgId};

/// Describes `map` as lines of text: its epoch, fsid, whether reads are paused, OSD addresses, and each PG's OSDs.
pub(crate) fn describe(map: &OsdMap) -> Vec<String> {
    let mut lines = vec![
        format!("epoch {}", map.epoch()),
        format!("fsid {:032x}", u128::from_be_bytes(map.fsid())),
        format!("reads {}", if map.reads_paused() { "paused" } else { "allowed" }),
    ];
    for osd in 0..map.osd_count() as OsdId {
        if let Some(address) = map.osd_address(osd) {
            let socket = address.socket.expect("an OSD's address is not blank");
            lines.push(format!("osd.{osd} {socket}/{}", address.nonce));
        }
    }
    for pool in map.pool_ids() {
        match map.pool(pool) {
            Ok(found) => {
                lines.extend((0..found.pg_count()).map(|seed| describe_pg(map, PgId { pool, seed })))
            }
            Err(why) => lines.push(format!("pool {pool} unsupported {why:?}")),
        }
    }
    lines
}

/// Formats a PG as `osdmaptool --test-map-pgs-dump-all` does, without the raw set.
fn describe_pg(map: &OsdMap, pg: PgId) -> String {
    let set = |osds, primary: Option<OsdId>| format!("({}, p{})", list(osds), primary.unwrap_or(-1));
    match &map.mapping(pg) {
        Ok(it) => {
            format!("{pg} up {} acting {}", set(&it.up, it.up_primary), set(&it.acting, it.acting_primary))
        }
        Err(why) => format!("{pg} unsupported {why:?}"),
    }
}

/// Names the PGs of a pool as their primary OSDs do, with the shard.
pub(crate) fn primary_shards(map: &OsdMap, pool: i64) -> Vec<String> {
    let pgs = (0..map.pool(pool).map_or(0, Pool::pg_count)).map(|seed| PgId { pool, seed });
    pgs.filter_map(|pg| Some(format!("{pg}s{}", map.mapping(pg).ok()?.primary_shard?))).collect()
}

/// Formats a list of OSDs as Ceph does.
pub(crate) fn list(osds: &[OsdId]) -> String {
    format!("{osds:?}").replace(' ', "")
}
