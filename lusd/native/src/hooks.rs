//! Lets `qa/checks/native-proof` imitate other releases of Ceph. Without the feature `simulation`, nothing here has an
//! effect.

use lusd_rados::pg::OsdId;

fn variable(name: &str) -> Option<String> {
    if cfg!(feature = "simulation") { std::env::var(name).ok() } else { None }
}

/// Returns an OSD's version, followed by the text of the file with its ID in the directory `LUS_TEST_OSD_VERSIONS`.
pub(crate) fn version(osd: OsdId, reported: String) -> String {
    let added = variable("LUS_TEST_OSD_VERSIONS")
        .and_then(|dir| std::fs::read_to_string(format!("{dir}/{osd}")).ok());
    reported + &added.unwrap_or_default()
}

/// Whether connections name the data client's address last, so that no fence covers them.
pub(crate) fn evades_fence() -> bool {
    variable("LUS_TEST_EVADE_FENCE").is_some()
}
