//! Fuzzes the decoder of CRUSH maps, and the rules that it accepts. The first two bytes of the input are the number of
//! replicas and the input to CRUSH.

#![no_main]

#[expect(dead_code, reason = "the target `osdmap` uses the rest")]
#[path = "../../../lusd/rados/tests/placement/exercise.rs"]
mod exercise;

use libfuzzer_sys::fuzz_target;
use lusd_rados::crush::CrushMap;

fuzz_target!(|data: &[u8]| {
    if let [replicas, input, map @ ..] = data
        && let Ok(crush) = CrushMap::decode(map)
    {
        exercise::run_rules(&crush, *replicas, (*input).into());
    }
});
