//! The required features that follow from the map's entries.

use crate::map::LusMap;
use crate::map::key::Key;
use crate::map::wire::Entity;
use crate::model::{ADDRESS_RULES, DISK_GROUPS, Host, SCHEDULES, Target};

/// A required feature that follows from the map's entries.
pub(crate) struct Feature {
    /// The name in `Meta::required_features`.
    pub(crate) name: &'static str,
    /// The feature's name in messages.
    pub(crate) label: &'static str,
    /// Whether the stored entry needs the feature.
    pub(crate) is_used_by: fn(&Key, &[u8]) -> bool,
}

pub(crate) const DERIVED_FEATURES: [Feature; 3] = [
    Feature {
        name: ADDRESS_RULES,
        label: "address rules",
        is_used_by: |key, raw| match key {
            Key::Target(_) => Target::from_bytes(raw).is_ok_and(|target| !target.allow.is_empty()),
            Key::Host(_) => Host::from_bytes(raw).is_ok_and(|host| !host.allow.is_empty()),
            _ => false,
        },
    },
    Feature {
        name: DISK_GROUPS,
        label: "disk groups",
        is_used_by: |key, _| matches!(key, Key::DiskGroup(_)),
    },
    Feature {
        name: SCHEDULES,
        label: "snapshot schedules",
        is_used_by: |key, _| matches!(key, Key::Schedule(_)),
    },
];

impl Feature {
    /// Whether any entry of `map` needs the feature.
    pub(crate) fn is_used_in(&self, map: &LusMap) -> bool {
        map.raw_entries().any(|(key, raw)| (self.is_used_by)(&key, raw))
    }
}
