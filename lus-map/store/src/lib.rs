//! Stores the LUS map, the LU records and the CHAP secrets as RADOS objects.
//!
//! ```text
//!                    ┌─ MapStore ── load, refresh, compare-and-set, past epochs ────┐
//!   lusd, lus, ... ──┼─ MapWatch ── watch, notify, slow poll ──► Arc<LusMap>        ├── Objects ── RADOS pool
//!                    ├─ RecordStore ── read, compare-and-set of `lu.<id>` ──────────┤       (or memory, for tests)
//!                    ├─ LoginStore ─── `lus_logins`: login tracking ────────────────┤
//!                    ├─ SnapshotCatalog ── `lus_snapshots`: snapshot sets ──────────┤
//!                    └─ SecretStore ── CHAP secrets; SecretWatch ───────────────────┘
//! ```
//!
//! Invariants:
//! - The map changes only by compare-and-set of the next epoch. A single operation compares the `epoch` xattr and
//!   writes the changed keys, the increment and the new epoch. A writer that loses the race rereads the map.
//! - An unknown outcome (-110, ETIMEDOUT) is never treated as a failure: the object is read back to determine whether
//!   the write was applied.
//! - A request waits for as long as Ceph stalls. One that an OSD has dropped is sent again, or ends with an unknown
//!   outcome ([`lusd_ceph::DropDetector`]).
//! - A lost notify causes delay but is safe: readers also poll, and every write is conditional.
//! - This crate is not on the I/O path.
#![forbid(unsafe_code)]

mod activity;
mod changes;
mod commit;
mod confirm;
mod copies;
mod error;
mod event_archive;
mod hazard;
mod lease;
mod logins;
#[cfg(any(test, feature = "memory"))]
pub mod memory;
mod mutes;
mod objects;
mod peers;
mod probe;
mod rados;
mod record;
mod remembered;
mod replace;
mod report;
mod request;
mod resize;
mod secrets;
mod snapshots;
mod store;
mod watch;

pub use activity::{ActivityReplies, ActivityReporter};
pub use changes::MapChanges;
pub use commit::{Commit, Committed, NotifyOutcome, PendingNotify, Updated};
pub use confirm::DeferredConfirmation;
pub use copies::{CopyStore, MapCopy};
pub use error::StoreError;
pub use event_archive::ARCHIVED_MAX;
pub use hazard::describe_hazard;
pub use lease::{Acquisition, LeaseSnapshot, Renewal};
pub use logins::LoginStore;
pub use objects::{
    Acknowledge, Boxed, NotifyReply, ObjectEvent, ObjectWatch, Objects, OmapRange, Read, ReadReply, Write,
};
pub use peers::peer_key;
pub use rados::RadosObjects;
pub use record::{RecordStore, RecordWrite, TransitionError};
pub use report::ReportQueries;
pub use request::IncomingRequest;
pub use secrets::{SecretRefresher, SecretStore, SecretWatch, SecretsError, SecretsFailure};
pub use snapshots::{NewSet, SINGLE_CREATE_TIMEOUT, SnapshotCatalog, SnapshotError, TakenSet};
pub use store::MapStore;
#[cfg(any(test, feature = "memory"))]
pub use store::StampSource;
pub use watch::{AckWhen, MapWatch, WatchHealth, WatchOptions};
