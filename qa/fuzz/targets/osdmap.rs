//! Fuzzes the decoders of OSD maps and increments, and placement on the maps that they accept. The input is a full map
//! and any number of increments, each prefixed with its length. Their CRCs are corrected first.

#![no_main]

#[expect(dead_code, reason = "the target `crush` uses the rest")]
#[path = "../../../lusd/rados/tests/placement/exercise.rs"]
mod exercise;

use libfuzzer_sys::fuzz_target;
use lusd_rados::encoding::Decoder;
use lusd_rados::osdmap::OsdMap;

/// Each increment can copy the table of OSDs, so their number is limited.
const MAX_INCREMENTS: usize = 8;

fuzz_target!(|data: &[u8]| {
    let mut input = Decoder::new(data);
    let mut parts = std::iter::from_fn(|| {
        let mut part = input.bytes().ok()?.to_vec();
        exercise::reseal(&mut part);
        Some(part)
    });
    let Some(mut map) = parts.next().and_then(|full| OsdMap::decode(&full).ok()) else { return };
    for increment in parts.take(MAX_INCREMENTS) {
        let Ok(next) = map.apply(&increment) else { break };
        assert_eq!((next.fsid(), next.epoch() - 1), (map.fsid(), map.epoch()));
        map = next;
    }
    exercise::place_objects(&map);
});
