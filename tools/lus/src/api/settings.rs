//! The `api/settings` response: the supported settings and the required RBD image features.

use lusd_ceph::Features;
use serde_json::{Value, json};

/// The backstore name that LUS reports to API clients.
pub(super) const BACKSTORE: &str = "lus";
/// ceph-iscsi's default backstore. Accepted as an alias for `BACKSTORE`.
pub(super) const LEGACY_BACKSTORE: &str = "user:rbd";
/// The ceph-iscsi configuration version that LUS reports to API clients: the newest that ceph-iscsi defines.
pub(super) const CONFIG_VERSION: u32 = 11;

/// Builds the `api/settings` response. It lists no controls (ceph-iscsi's tuning options), because those apply only to
/// the kernel target. `minimum_gateways` is 1, because all daemons appear as one gateway.
pub(super) fn settings() -> Value {
    json!({
        "api_version": 2,
        "backstores": [BACKSTORE],
        "default_backstore": BACKSTORE,
        "config": {"minimum_gateways": 1},
        "target_default_controls": {},
        "target_controls_limits": {},
        "disk_default_controls": {BACKSTORE: {}},
        "disk_controls_limits": {BACKSTORE: {}},
        "required_rbd_features": {BACKSTORE: Features::EXCLUSIVE_LOCK.0},
        "unsupported_rbd_features": {BACKSTORE: 0},
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn api_settings_list_disk_controls_and_rbd_features_for_the_default_backstore() {
        let settings = settings();
        let backstore = settings["default_backstore"].as_str().unwrap();
        for table in [
            "disk_default_controls",
            "disk_controls_limits",
            "required_rbd_features",
            "unsupported_rbd_features",
        ] {
            assert!(!settings[table][backstore].is_null(), "{table}");
        }
        assert_eq!(settings["required_rbd_features"][backstore], 4, "as librbd numbers it");
    }
}
