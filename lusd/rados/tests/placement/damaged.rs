//! Tests with recorded OSD maps that are damaged, applied out of order, or altered to imitate a future Ceph release.

use std::sync::LazyLock;

use bytes::BufMut;
use lusd_rados::crush::NO_OSD;
use lusd_rados::encoding::{DecodeError, put_bytes, put_versioned};
use lusd_rados::osdmap::{MAX_OSDS, MAX_OSDS_PER_PG, OsdMap, Unsupported};
use lusd_rados::pg::PgId;
use proptest::prelude::*;
use proptest::sample::Index;
use proptest::test_runner::RngSeed;

use crate::exercise::{place_objects, reseal};
use crate::stored::{RELEASES, Recording};

/// Byte offsets of three encoding versions in a full OSD map: the envelope's, the client part's and the first pool's.
const ENVELOPE_VERSION: usize = 0;
const CLIENT_VERSION: usize = 6;
const FIRST_POOL_VERSION: usize = 12 + 16 + 4 + 16 + 4 + 8;

/// For each of [`RELEASES`]: the recorded OSD map bytes, and the decoded map of every epoch.
static RECORDINGS: LazyLock<[(Recording, Vec<OsdMap>); 4]> = LazyLock::new(|| {
    RELEASES.map(Recording::load).map(|recording| {
        let maps = recording.replay();
        (recording, maps)
    })
});

fn newest() -> &'static (Recording, Vec<OsdMap>) {
    &RECORDINGS[2]
}

fn with_byte(bytes: &[u8], offset: usize, value: u8) -> Vec<u8> {
    let mut bytes = bytes.to_vec();
    bytes[offset] = value;
    reseal(&mut bytes).unwrap();
    bytes
}

/// A hand-built OSD map increment, for field values that a real monitor cannot be made to produce.
#[derive(Default)]
struct Increment<'a> {
    flags: Option<i32>,
    full_map: &'a [u8],
    osd_count: Option<i32>,
    /// An OSD to mark out.
    out: Option<i32>,
    /// The OSDs to set as the temporary acting set (`pg_temp`) of the first PG of `pool`.
    pg_temp: &'a [i32],
    pool: i64,
}

impl Increment<'_> {
    fn apply_to(&self, map: &OsdMap) -> Result<OsdMap, DecodeError> {
        let mut bytes = Vec::new();
        put_versioned(&mut bytes, 8, 7, |out| {
            put_versioned(out, 9, 1, |out| {
                out.put_slice(&map.fsid());
                out.put_u32_le(map.epoch() + 1);
                out.put_bytes(0, 16);
                out.put_i32_le(self.flags.unwrap_or(-1));
                put_bytes(out, self.full_map);
                put_bytes(out, &[]);
                out.put_i32_le(self.osd_count.unwrap_or(-1));
                out.put_bytes(0, 5 * 4); // Empty lists of pools, addresses and states.
                out.put_u32_le(self.out.is_some().into());
                self.out.iter().flat_map(|&osd| [osd, 0]).for_each(|word| out.put_i32_le(word));
                out.put_u32_le(1);
                PgId { pool: self.pool, seed: 0 }.encode(out);
                out.put_u32_le(self.pg_temp.len() as u32);
                self.pg_temp.iter().for_each(|&osd| out.put_i32_le(osd));
                out.put_bytes(0, 12 * 4 + 2 * 8); // The other lists, and two times.
            });
            put_versioned(out, 9, 1, |_| {});
            out.put_u64(0);
        });
        reseal(&mut bytes).unwrap();
        map.apply(&bytes)
    }
}

#[test]
fn osd_map_or_increment_is_refused_if_truncated_or_corrupted_at_any_offset() {
    fn check(bytes: &[u8], decode: impl Fn(&[u8]) -> Result<OsdMap, DecodeError>) {
        let mut changed = bytes.to_vec();
        for offset in 0..bytes.len() {
            assert_eq!(decode(&bytes[..offset]), Err(DecodeError::Truncated));
            changed[offset] ^= 1 << (offset % 8);
            assert!(decode(&changed).is_err(), "offset {offset}");
            changed[offset] = bytes[offset];
        }
    }
    for (recording, maps) in RECORDINGS.iter() {
        check(&recording.last, OsdMap::decode);
        check(&recording.increments[0], |bytes| maps[0].apply(bytes));
    }
}

#[test]
fn an_increment_of_another_epoch_or_cluster_is_refused() {
    let (recording, maps) = newest();
    let wrong_epoch = Err(DecodeError::Invalid("epoch of an OSD map increment"));
    assert_eq!(maps[1].apply(&recording.increments[0]), wrong_epoch);
    assert_eq!(maps[1].apply(&recording.increments[2]), wrong_epoch);
    let foreign = &RECORDINGS[0].0.increments[1];
    assert_eq!(maps[1].apply(foreign), Err(DecodeError::Invalid("cluster ID of an OSD map increment")));
}

#[test]
fn full_map_inside_an_increment_replaces_the_osd_map_only_if_it_has_the_next_epoch() {
    let (recording, maps) = newest();
    let increment = Increment { full_map: &recording.last, ..Increment::default() };
    assert_eq!(increment.apply_to(&maps[maps.len() - 2]).ok().as_ref(), maps.last());
    assert_eq!(increment.apply_to(&maps[0]), Err(DecodeError::Invalid("epoch of an OSD map increment")));
}

#[test]
fn osd_map_with_a_newer_encoding_version_is_refused_even_if_marked_as_backward_compatible() {
    let (recording, maps) = newest();
    for (offset, version) in [(ENVELOPE_VERSION, 9), (CLIENT_VERSION, 11)] {
        let decoded = OsdMap::decode(&with_byte(&recording.last, offset, version));
        assert_eq!(decoded, Err(DecodeError::Version { name: "OSD map", version }));
    }
    for (offset, version) in [(ENVELOPE_VERSION, 9), (CLIENT_VERSION, 10)] {
        let applied = maps[0].apply(&with_byte(&recording.increments[0], offset, version));
        assert_eq!(applied, Err(DecodeError::Version { name: "OSD map increment", version }));
    }
}

#[test]
fn pool_with_a_newer_encoding_or_invalid_size_is_unsupported_but_other_pools_work() {
    let size = FIRST_POOL_VERSION + 7;
    let pg_num_high_byte = size + 6;
    for (offset, value, why) in [
        (FIRST_POOL_VERSION, 33, Unsupported::Version),
        (size, 0, Unsupported::PoolGeometry),
        (pg_num_high_byte, 0x80, Unsupported::PoolGeometry),
    ] {
        let map = OsdMap::decode(&with_byte(&newest().0.last, offset, value)).unwrap();
        let verdicts: Vec<_> = map.pool_ids().map(|id| map.pool(id).err()).collect();
        assert_eq!(verdicts[..2], [Some(why), None]);
    }
}

#[test]
fn an_unknown_cluster_flag_makes_pools_unsupported_until_it_is_cleared() {
    let with_flags =
        |map, flags| Increment { flags: Some(flags), ..Increment::default() }.apply_to(map).unwrap();
    let flagged = with_flags(newest().1.last().unwrap(), 1 << 24);
    let pool = flagged.pool_ids().next().unwrap();
    assert_eq!(flagged.pool(pool), Err(Unsupported::ClusterFlag));
    assert!(with_flags(&flagged, 1 << 23).pool(pool).is_ok());
    assert_eq!(with_flags(&flagged, 0).pool(999), Err(Unsupported::NoSuchPool));
}

#[test]
fn increment_with_too_many_osds_or_an_unknown_osd_id_is_refused() {
    let map = newest().1.last().unwrap();
    let error = |increment: Increment<'_>| increment.apply_to(map).err();
    let osd_count = |count: usize| error(Increment { osd_count: Some(count as i32), ..Increment::default() });
    assert_eq!(osd_count(MAX_OSDS), None);
    assert_eq!(osd_count(MAX_OSDS + 1), Some(DecodeError::Invalid("number of OSDs")));

    let pg_temp = |len| error(Increment { pg_temp: &vec![0; len], ..Increment::default() });
    assert_eq!(pg_temp(MAX_OSDS_PER_PG), None);
    assert_eq!(pg_temp(MAX_OSDS_PER_PG + 1), Some(DecodeError::Invalid("number of OSDs of a PG")));

    let out = |osd| error(Increment { out: Some(osd), ..Increment::default() });
    let unknown = Some(DecodeError::Invalid("OSD ID in an OSD map increment"));
    assert_eq!([out(2), out(3), out(-1)], [None, unknown, unknown]);
}

#[test]
fn pg_temp_of_an_optimized_pool_prefers_parity_shards_and_needs_an_entry_for_each_shard() {
    // The last pool of this recording has three data shards and one parity shard.
    let map = RECORDINGS[3].1.last().unwrap();
    let pool = map.pool_ids().last().unwrap();
    let place = |pg_temp| {
        let map = Increment { pg_temp, pool, ..Increment::default() }.apply_to(map).unwrap();
        map.mapping(PgId { pool, seed: 0 })
            .map(|it| (it.acting.to_vec(), it.acting_primary, it.primary_shard))
    };
    assert_eq!(place(&[0, 1, 2, 3]), Ok((vec![0, 2, 3, 1], Some(0), Some(0))));
    // This OSD also holds shard 1, which cannot be the primary.
    assert_eq!(place(&[NO_OSD, 1, 1, 3]), Ok((vec![NO_OSD, 1, 3, 1], Some(1), Some(3))));
    assert_eq!(place(&[NO_OSD, NO_OSD, NO_OSD, 3]), Ok((vec![NO_OSD, NO_OSD, 3, NO_OSD], Some(3), Some(2))));
    assert_eq!(place(&[0, 1, 2]), Err(Unsupported::PgTemp));
    assert_eq!(place(&[0, 1, 2, 3, 0]), Err(Unsupported::PgTemp));
}

/// Generates a few (offset, byte) overwrites. Bytes near 0 and 0xff are preferred, as boundary cases of counts and IDs.
pub(crate) fn mutations() -> impl Strategy<Value = Vec<(Index, u8)>> {
    prop::collection::vec((any::<Index>(), prop_oneof![0..6_u8, 0xfa..=0xff_u8, any::<u8>()]), 1..5)
}

pub(crate) fn mutate(bytes: &[u8], mutations: &[(Index, u8)]) -> Vec<u8> {
    let mut bytes = bytes.to_vec();
    for (offset, value) in mutations {
        *offset.get_mut(&mut bytes) = *value;
    }
    bytes
}

pub(crate) fn seeded() -> ProptestConfig {
    ProptestConfig {
        cases: 500,
        rng_seed: RngSeed::Fixed(1),
        failure_persistence: None,
        ..ProptestConfig::default()
    }
}

proptest! {
    #![proptest_config(seeded())]

    #[test]
    fn mutated_osd_map_is_refused_or_gives_valid_placements(release: Index, mutations in mutations()) {
        let mut bytes = mutate(&release.get(&*RECORDINGS).0.last, &mutations);
        reseal(&mut bytes);
        if let Ok(map) = OsdMap::decode(&bytes) {
            place_objects(&map);
        }
    }

    #[test]
    fn mutated_increment_is_refused_or_gives_valid_placements(release: Index, epoch: Index, mutations in mutations()) {
        let (recording, maps) = release.get(&*RECORDINGS);
        let index = epoch.index(recording.increments.len());
        let mut bytes = mutate(&recording.increments[index], &mutations);
        reseal(&mut bytes);
        if let Ok(map) = maps[index].apply(&bytes) {
            place_objects(&map);
        }
    }
}
