//! The LUS map: the state of a cluster of `lusd` daemons at one epoch, and the increments between epochs.
//!
//! This crate is pure: no I/O, clock, randomness or threads. Times and IDs are passed in. The `lus-map-store` crate
//! stores the map in RADOS.
//!
//! ```text
//!   request + map ──change::*──► Increment ──LusMap::apply──► next map ──LusMap::diff──► work for a daemon
//!                     │             previous map ◄──LusMap::revert──┘
//!                     └─► Refusal (errno, message)
//! ```
//!
//! Of the modules `value`, `model`, `map`, `change`, `access` and `admin`, each imports only from those before it.
//!
//! Invariants:
//! - A map is an immutable value. `apply` is a function of a map and an increment, and replaying all increments yields
//!   the stored map byte for byte.
//! - Unchanged entities keep their stored bytes and are never re-encoded.
//! - An entity whose `min_writer` is above this version's writer level is read but never written.
//! - [`LusMap::check`] passes before and after every change built by [`change`].
//! - Consecutive epochs share unchanged data, so the cost of a change is proportional to its size.
//! - Secrets never appear in a map, a record, an increment, or any `Debug` or `Serialize` output.
#![forbid(unsafe_code)]

pub mod access;
mod admin;
mod auth;
pub mod change;
pub mod health;
pub mod liveness;
mod map;
mod model;
pub mod record;
#[cfg(test)]
mod testing;
mod value;

pub use admin::{activity, backup, caps, failure_domains, host_test, ok_to_stop, request, upgrade};
pub use auth::dhchap::{DhchapKey, DhchapKeys};
pub use auth::secrets::{self, Chap, Credentials, Secret, Secrets, SecretsChangeError, Subject};
pub use auth::{peer, tls};
pub use change::{Change, Refusal};
pub use health::code::{Code, HealthSubject};
pub use health::{HealthCheck, Severity};
pub use liveness::candidate::Candidate;
pub use liveness::connectivity::{Connectivity, Reach};
pub use liveness::heartbeats::{HeartbeatDetector, NotifyProbe};
pub use liveness::lease::{LEASE_XATTR, Lease};
pub use liveness::watchers::{Verdict, WatchDetector};
pub use map::LusMap;
pub use map::apply::ApplyError;
pub use map::check::{Invariant, VIOLATIONS_MAX, Violation};
pub use map::diff::{Delta, MapDiff, Shared};
pub use map::events::{self, Event, EventKind};
pub use map::increment::{self, INCREMENTS_KEPT, Increment, KeyChange, Origin};
pub use map::key::{
    EPOCH_XATTR, INCREMENT_PREFIX, InvalidKey, KEY_BYTES_MAX, Key, MAP_OBJECT, increment_epoch, increment_key,
};
pub use map::location::LocationMembers;
pub use map::logins::{self, Login, LoginWatermark, Logins};
pub use map::nvme::SubsystemConflict;
pub use map::placement::choose;
pub use map::wire::{Corrupt, ENTITY_BYTES_MAX, LoadError, Stored};
pub use map::{begun_luns, ended_luns, operation, sessions, snapshot_hold, snapshot_set};
pub use model::crash;
pub use model::disk_group::{DiskGroup, MEMBERS_MAX};
pub use model::flag::Flag;
pub use model::key::{GroupKey, HostKey, InstanceKey, LunKey};
pub use model::limits::{self, Limits, LimitsUpdate};
pub use model::location::POOL_LOCATIONS_MAX;
pub use model::lun_quarantine::{LunQuarantine, PLACEHOLDER_IQN, Unmapped};
pub use model::nvme::{self, SubsystemIdentity};
pub use model::portal::{FLOATING_PORTALS_MAX, FloatingPortal, PortalAddress, PortalKey};
pub use model::schedule::{KEEP_MAX, Schedule, ScheduleKey, SnapshotScope};
pub use model::{
    ADDRESSES_MAX, Abort, Backend, BlockSize, DOWNS_MAX, DaemonInstance, FEATURES, FENCED_MAX,
    FLAPPING_DOWNS, FLAPPING_WINDOW, Fenced, GroupLun, Host, HostGroup, InstanceState, Leader, Lu,
    LunMapping, MIGRATION_WRITER, Meta, Migration, NETWORKS_MAX, PORTALS_MAX, PRODUCT_BYTES_MAX,
    PRODUCT_DEFAULT, PhysicalBlockSize, Placement, PlacementReason, SERIAL_BYTES_MAX, Target,
    VENDOR_BYTES_MAX, VENDOR_DEFAULT, WEIGHT_DEFAULT, WEIGHT_MAX, WRITER,
};
pub use record::{Handover, Holder, LuRecord, LuState, RecordError};
pub use value::designators::{Designators, T10_ID_BYTES_MAX};
pub use value::id::{
    ClientAddr, DAEMON_ID_BYTES_MAX, DaemonId, Epoch, GroupName, ISCSI_NAME_BYTES_MAX, ImageSpec,
    InvalidName, Iqn, LUN_MAX, LuId, LuName, Lun, VolatileName, Wwn,
};
pub use value::interval::Interval;
pub use value::location::Location;
pub use value::network::Network;
pub use value::time::Timestamp;
pub use value::visible::check_new_name;
pub use value::{advice, size};
