//! The required features that follow from the map's entries.

use crate::map::key::Key;
use crate::map::wire::Entity;
use crate::model::disk_group::SNAPSHOT_WRITER;
use crate::model::limits::{READ_WRITE_LIMITS, READ_WRITE_LIMITS_WRITER};
use crate::model::location::{LOCATION_WRITER, LOCATIONS};
use crate::model::lun_quarantine::{REUSE_WRITER, REUSED_LUNS};
use crate::model::nvme::{NVME, NVME_TLS, NVME_WRITER, TLS_WRITER};
use crate::model::portal::FloatingPortal;
use crate::model::{
    ADDRESS_RULES, DISK_GROUPS, Host, Lu, LunMapping, Meta, REGISTER_BY_NAME, REGISTER_BY_NAME_WRITER,
    SCHEDULES, Target,
};

/// A required feature that follows from the map's entries.
pub(crate) struct Feature {
    /// The name in `Meta::required_features`.
    pub(crate) name: &'static str,
    /// The feature's name in messages.
    pub(crate) label: &'static str,
    /// The lowest writer level that supports the feature.
    pub(crate) writer: u32,
    /// The first release with that writer level.
    pub(crate) release: &'static str,
    /// Whether the stored entry needs the feature.
    pub(crate) is_used_by: fn(&Key, &[u8]) -> bool,
}

pub(crate) const LUN_REUSE: Feature = Feature {
    name: REUSED_LUNS,
    label: "reused LUNs",
    writer: REUSE_WRITER,
    release: "0.6",
    is_used_by: |key, raw| match (key, raw) {
        // An entry starts with field 1, `min_writer`. Testing it saves decoding every mapping of a large change.
        (_, [0x08, level, ..]) if u32::from(*level) < REUSE_WRITER => false,
        (Key::Lun(_), _) => LunMapping::from_bytes(raw).is_ok_and(|mapping| mapping.scanned.is_some()),
        _ => false,
    },
};

pub(crate) const DERIVED_FEATURES: [Feature; 9] = [
    LUN_REUSE,
    Feature {
        name: REGISTER_BY_NAME,
        label: "registrations by name",
        writer: REGISTER_BY_NAME_WRITER,
        release: "1.0",
        is_used_by: |key, raw| match (key, raw) {
            (_, [0x08, level, ..]) if u32::from(*level) < REGISTER_BY_NAME_WRITER => false,
            (Key::Host(_), _) => Host::from_bytes(raw).is_ok_and(|host| host.register_by_name),
            _ => false,
        },
    },
    Feature {
        name: READ_WRITE_LIMITS,
        label: "separate read and write limits",
        writer: READ_WRITE_LIMITS_WRITER,
        release: "0.7",
        is_used_by: |key, raw| match (key, raw) {
            (_, [0x08, level, ..]) if u32::from(*level) < READ_WRITE_LIMITS_WRITER => false,
            (Key::Lu(_), _) => Lu::from_bytes(raw).is_ok_and(|lu| lu.limits.is_directional()),
            (Key::Host(_), _) => Host::from_bytes(raw).is_ok_and(|host| host.limits.is_directional()),
            _ => false,
        },
    },
    Feature {
        name: NVME_TLS,
        label: "TLS keys",
        writer: TLS_WRITER,
        release: "0.6",
        is_used_by: |key, raw| {
            matches!(key, Key::Host(host) if host.target.is_nqn())
                && Host::from_bytes(raw).is_ok_and(|host| host.tls)
        },
    },
    Feature {
        name: ADDRESS_RULES,
        label: "address rules",
        writer: SNAPSHOT_WRITER,
        release: "0.3",
        is_used_by: |key, raw| match key {
            Key::Target(_) => Target::from_bytes(raw).is_ok_and(|target| !target.allow.is_empty()),
            Key::Host(_) => Host::from_bytes(raw).is_ok_and(|host| !host.allow.is_empty()),
            _ => false,
        },
    },
    Feature {
        name: LOCATIONS,
        label: "preferred locations",
        writer: LOCATION_WRITER,
        release: "0.6",
        is_used_by: |key, raw| match (key, raw) {
            (Key::Lu(_), [0x08, level, ..]) if u32::from(*level) < LOCATION_WRITER => false,
            (Key::Lu(_), _) => Lu::from_bytes(raw).is_ok_and(|lu| lu.location.is_some()),
            (Key::Meta, _) => Meta::from_bytes(raw).is_ok_and(|meta| !meta.pool_locations.is_empty()),
            (Key::Portal(_), _) => FloatingPortal::from_bytes(raw).is_ok_and(|it| it.location.is_some()),
            _ => false,
        },
    },
    Feature {
        name: DISK_GROUPS,
        label: "disk groups",
        writer: SNAPSHOT_WRITER,
        release: "0.3",
        is_used_by: |key, _| matches!(key, Key::DiskGroup(_)),
    },
    Feature {
        name: SCHEDULES,
        label: "snapshot schedules",
        writer: SNAPSHOT_WRITER,
        release: "0.3",
        is_used_by: |key, _| matches!(key, Key::Schedule(_)),
    },
    Feature {
        name: NVME,
        label: "NVMe subsystems",
        writer: NVME_WRITER,
        release: "0.5",
        is_used_by: |key, _| matches!(key, Key::Target(name) if name.is_nqn()),
    },
];
