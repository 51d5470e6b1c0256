//! Lets `qa/checks/native-proof` imitate other releases of Ceph. Without the feature `simulation`, nothing here has an
//! effect.

use lusd_rados::pg::OsdId;

fn variable(name: &str) -> Option<String> {
    if cfg!(feature = "simulation") { std::env::var(name).ok() } else { None }
}

/// Returns the features that an OSD has offered, with the bit that `LUS_TEST_FEATURE_OF_OSD_<ID>` names.
pub(crate) fn features(osd: OsdId, offered: u64) -> u64 {
    let bit = variable(&format!("LUS_TEST_FEATURE_OF_OSD_{osd}")).and_then(|bit| bit.parse().ok());
    offered | bit.and_then(|bit| 1u64.checked_shl(bit)).unwrap_or(0)
}

/// Whether connections name the data client's address last, so that no fence covers them.
pub(crate) fn evades_fence() -> bool {
    variable("LUS_TEST_EVADE_FENCE").is_some()
}
