//! Checks of the placement invariants that hold for any map. The property tests and the fuzz targets share them.

use lusd_rados::crush::{CrushMap, NO_OSD, WEIGHT_ONE};
use lusd_rados::encoding::Decoder;
use lusd_rados::osdmap::{OsdMap, Unsupported};
use lusd_rados::pg::PgId;

/// How many pools or rules of a map are tested. The number is small because one placement can cost
/// [`lusd_rados::crush::MAX_HASHES`] hashes. Testing stops at the first placement that reaches that limit.
const POOLS_OR_RULES_TRIED: usize = 4;

/// Corrects the CRC of a changed full map or increment, so that the change reaches the decoder.
pub(crate) fn reseal(bytes: &mut [u8]) -> Option<()> {
    let (_, mut envelope) = Decoder::new(bytes).versioned("envelope", u8::MAX).ok()?;
    for _part in ["clients", "OSDs"] {
        envelope.versioned("part", u8::MAX).ok()?;
    }
    let (before, rest) = bytes.split_at_mut(bytes.len() - envelope.remaining().len());
    let (crc, after) = rest.split_first_chunk_mut()?;
    *crc = (!crc32c::crc32c_append(crc32c::crc32c(before), after)).to_le_bytes();
    Some(())
}

/// Asserts, for two PGs in each of the first few supported pools, that they map only to OSDs that exist. The only errors
/// allowed are CRUSH's limit on computation, and a `pg_temp` entry of the wrong length in an optimized pool.
pub(crate) fn place_objects(map: &OsdMap) {
    for (id, pool) in
        map.pool_ids().filter_map(|id| Some((id, map.pool(id).ok()?))).take(POOLS_OR_RULES_TRIED)
    {
        let last = PgId { pool: id, seed: pool.pg_count() - 1 };
        for pg in [pool.locate(b"namespace", b"name").pg, last] {
            match map.mapping(pg) {
                Ok(mapping) => {
                    let is_osd = |osd: &&i32| !pool.is_erasure() || **osd != NO_OSD;
                    let mut osds = mapping.up.iter().chain(&mapping.acting).filter(is_osd);
                    assert!(osds.all(|&osd| usize::try_from(osd).is_ok_and(|osd| osd < map.osd_count())));
                    assert!(pool.is_erasure() || mapping.up_primary == mapping.up.first().copied());
                    if let Some(shard) = mapping.primary_shard {
                        assert_eq!(Some(mapping.acting[shard as usize]), mapping.acting_primary);
                    }
                }
                Err(Unsupported::PgTemp) => assert!(pool.is_optimized()),
                Err(why) => return assert_eq!(why, Unsupported::Limit),
            }
        }
        assert_eq!(map.mapping(PgId { seed: pool.pg_count(), ..last }), Err(Unsupported::NoSuchPg));
    }
}

/// Runs the first few supported rules on the hash `input`. Asserts that each returns at most `replicas` items, and that
/// a `firstn` rule picks no OSD that is out. The only error allowed is CRUSH's limit on computation.
pub(crate) fn run_rules(crush: &CrushMap, replicas: u8, input: u32) {
    let reweight = |osd: i32| [WEIGHT_ONE, WEIGHT_ONE / 2, WEIGHT_ONE, 0][osd as usize % 4];
    for rule in
        (0..=u8::MAX).filter(|&rule| crush.check_rule(rule, replicas).is_ok()).take(POOLS_OR_RULES_TRIED)
    {
        match crush.place(rule, replicas, 0, input, &reweight) {
            Ok(items) => {
                assert!(items.len() <= replicas.into());
                assert!(
                    crush.is_positional(rule, replicas)
                        || items.iter().all(|&item| item < 0 || reweight(item) != 0)
                );
            }
            Err(why) => return assert_eq!(why, Unsupported::Limit),
        }
    }
}
