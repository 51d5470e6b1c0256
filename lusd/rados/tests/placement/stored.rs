//! Tests that OSD maps recorded from real monitors give the same placements as Ceph's own tools.

use std::collections::BTreeSet;
use std::path::Path;

use lusd_rados::encoding::Decoder;
use lusd_rados::osdmap::OsdMap;

use crate::describe::{describe, primary_shards};

pub(crate) const RELEASES: [&str; 4] = ["ceph16", "ceph18", "ceph20", OPTIMIZED];
/// The recording of pools with `allow_ec_optimizations`.
const OPTIMIZED: &str = "ceph20-optimized";

/// The full map of epoch 1, every later increment, and the full map of the last epoch.
pub(crate) struct Recording {
    pub first: Vec<u8>,
    pub increments: Vec<Vec<u8>>,
    pub last: Vec<u8>,
}

impl Recording {
    pub(crate) fn load(release: &str) -> Self {
        let bytes = read(release, "maps");
        let mut input = Decoder::new(&bytes);
        let mut maps: Vec<_> = std::iter::from_fn(|| input.bytes().ok().map(<[u8]>::to_vec)).collect();
        Self { first: maps.remove(0), last: maps.pop().unwrap(), increments: maps }
    }

    /// Applies the recorded increments in turn to the first OSD map, and returns the map of every epoch.
    pub(crate) fn replay(&self) -> Vec<OsdMap> {
        let mut maps = vec![OsdMap::decode(&self.first).unwrap()];
        for increment in &self.increments {
            maps.push(maps.last().unwrap().apply(increment).unwrap());
        }
        maps
    }
}

fn read(release: &str, name: &str) -> Vec<u8> {
    std::fs::read(Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/placement").join(release).join(name))
        .unwrap()
}

fn read_text(release: &str, name: &str) -> String {
    String::from_utf8(read(release, name)).unwrap()
}

/// `epochs.txt` holds the expected text of each OSD map as a diff from the previous epoch, one paragraph per epoch.
#[test]
fn osd_map_of_every_epoch_matches_the_output_of_osd_dump_and_osdmaptool() {
    for release in RELEASES {
        let (maps, text) = (Recording::load(release).replay(), read_text(release, "epochs.txt"));
        let epochs: Vec<_> = text.split("\n\n").collect();
        assert_eq!(maps.len(), epochs.len());
        let mut expected = BTreeSet::<String>::new();
        for (map, changes) in maps.iter().zip(epochs) {
            for line in changes.lines() {
                match line.split_at(1) {
                    ("+", line) => expected.insert(line.to_owned()),
                    (_, line) => expected.remove(line),
                };
            }
            // Skip an erasure-coded pool if the recording lacks its expected placements. `qa/checks/placement` covers
            // such pools.
            let mut found = BTreeSet::from_iter(describe(map));
            for id in map.pool_ids().filter(|id| map.pool(*id).is_ok_and(|pool| pool.is_erasure())) {
                let prefix = format!("{id}.");
                if !expected.iter().any(|line| line.starts_with(&prefix)) {
                    found.retain(|line| !line.starts_with(&prefix));
                }
            }
            assert_eq!(found, expected, "{release}");
        }
    }
}

#[test]
fn applying_all_increments_yields_the_last_full_map() {
    for release in RELEASES {
        let recording = Recording::load(release);
        assert_eq!(recording.replay().pop(), Some(OsdMap::decode(&recording.last).unwrap()), "{release}");
    }
}

/// Each line of `objects.txt` has a namespace, a name, and the hash and PG that `ceph osd map` gave.
#[test]
fn computed_hash_and_pg_of_each_object_match_the_output_of_ceph_osd_map() {
    for release in RELEASES {
        let map = OsdMap::decode(&Recording::load(release).last).unwrap();
        let pool = map.pool(map.pool_ids().last().unwrap()).unwrap();
        for line in read_text(release, "objects.txt").lines() {
            let [namespace, name, expected] = line.split('\t').collect::<Vec<_>>().try_into().unwrap();
            let location = pool.locate(namespace.as_bytes(), name.as_bytes());
            assert_eq!(format!("{:x} {}", location.hash, location.pg), expected, "{release}: {line}");
        }
    }
}

/// Each line of `shards.txt` has an epoch, and a PG with the shard that its primary OSD reported in that epoch.
#[test]
fn primary_shard_in_an_optimized_pool_is_the_one_that_the_osd_reported() {
    let maps = Recording::load(OPTIMIZED).replay();
    for line in read_text(OPTIMIZED, "shards.txt").lines() {
        let (epoch, shard) = line.split_once(' ').unwrap();
        let map = &maps[epoch.parse::<usize>().unwrap() - 1];
        let ours = primary_shards(map, shard.split_once('.').unwrap().0.parse().unwrap());
        assert!(ours.iter().any(|it| it == shard), "{line}: {ours:?}");
    }
}

#[test]
fn osd_map_can_be_shared_between_threads() {
    let recording = Recording::load(RELEASES[0]);
    let map = OsdMap::decode(&recording.last).unwrap();
    let (borrowed, owned) = (&map, map.clone());
    assert!(std::thread::scope(|scope| scope.spawn(move || *borrowed == owned).join().unwrap()));
}
