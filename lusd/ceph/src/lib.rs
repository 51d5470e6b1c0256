//! Safe, asynchronous bindings for librados and librbd. This crate, `lusd-ceph-sys` and `lusd-completion` contain all
//! `unsafe` code in the workspace.
//!
//! ```text
//!  Cluster ── one RADOS client, with one address by which it can be blocklisted
//!    └─ Pool ── objects: ReadOp, WriteOp (compare and set), watch, notify, locks
//!         ├─ Watch ── events through a bounded channel
//!         └─ Image ── control: async calls
//!                     data: read, write, ... ──► librbd ── callback ──► CompletionQueue
//! ```
//!
//! Control calls are `async fn`s on tokio. They use librados's asynchronous API where one exists, and tokio's blocking
//! threads otherwise. The data path uses neither tokio nor locks: a submission costs one allocation and one librbd
//! call, and a completion is one push onto the submitting shard's [`CompletionQueue`].
//!
//! Invariants:
//! - Memory that librados or librbd may still access is owned by the operation, never by a future. Dropping a future
//!   frees nothing that is in flight.
//! - A handle is closed on a dedicated thread (`reaper`) when its last user is dropped, never in async code or on a
//!   librados or librbd thread. An image outlives its operations, a pool its images and watches, and a client its
//!   pools.
//! - Callbacks only pass results on. They do not block, call into the library (except to release or acknowledge), or
//!   unwind into C++ (a panic in an `extern "C"` function aborts).
//! - An image is opened for writing only with the options that safe failover depends on.
//!
//! Requires Ceph 16.2 or later. librbd's quirks are documented at the functions that they affect.

mod address;
mod admin;
mod aio;
mod blocklist;
mod blocks;
mod chain;
mod cluster;
mod config_file;
mod data_objects;
mod directory;
mod dropped;
mod error;
mod extents;
mod fatal;
mod flatten;
mod full_probe;
mod header;
mod header_watch;
mod heap;
mod image;
mod image_options;
mod io;
mod journal;
mod key_source;
mod mark;
mod migration;
mod mirror;
mod mirror_history;
mod monitor_list;
mod notification;
mod object_map;
mod operation;
mod options;
mod owner_notes;
mod pending;
mod pool;
mod pool_limit;
mod pool_space;
mod preparations;
mod quiesce;
mod raw_operation;
mod readers;
mod reaper;
mod rebuild;
mod refresh;
mod request;
mod snapshot;
mod usage;
mod version;
mod watch;
mod watchers;
mod write_hold;

use lusd_completion::checked;

pub use address::{ClientAddr, ParseAddrError};
pub use admin::{CreateOptions, Features, ImageSpec, MirrorState};
pub use blocklist::{BlocklistEntry, PERMANENT_FENCE_MIN};
pub use chain::{Ancestor, Chain, Hazard, Missing, UsedPool};
pub use cluster::Cluster;
pub use config_file::{CONFIG_FILE_BYTES_MAX, check_config_file};
pub use data_objects::object_name;
pub use directory::{ImageLocation, MIRRORING, TrashSource};
pub use dropped::{DropDetector, Probing};
pub use error::{Error, Result};
pub use extents::Counted;
pub use fatal::{FatalSignal, on_fatal_signal};
pub use header::{ImageHeader, MirrorSnapshot, ParentLink, SnapshotEntry, SnapshotKind};
pub use heap::{heap_bytes, limit_thread_caches, release_heap};
pub use image::{Image, ImageUpdates, Layout, OpenMode};
pub use image_options::ImageOptions;
pub use io::{FinishedRead, IO_MAX_BYTES, RANGE_MAX_BYTES, SubmitError, Token, WRITE_MAX_BUFFERS};
pub use journal::TearingJournal;
pub use key_source::{KeyProblem, KeySource};
pub use lusd_completion::{Completed, CompletionQueue, Errno, Mapped, OpBuffers, QueueWaiter};
pub use mark::Mark;
pub use migration::{Migration, MigrationState};
pub use mirror::PeerReports;
pub use mirror_history::{HistoryEdit, MirrorHistory};
pub use monitor_list::MonitorList;
pub use notification::Maintenance;
pub use operation::{ReadOp, ReadReply, Snapshot, Stat, WriteOp};
pub use options::ClusterOptions;
pub use owner_notes::{OwnerNote, OwnerNotes};
pub use pending::longest_wait;
pub use pool::{Locker, Pool, READ_MAX_BYTES};
pub use pool_limit::PoolSemaphores;
pub use pool_space::{PoolSpace, ProbeMark};
pub use preparations::Preparation;
pub use quiesce::SnapshotNotice;
pub use reaper::exit_immediately;
pub use snapshot::{ImageSnapshot, LinkedImage};
pub use usage::PoolUsage;
pub use version::{flatten_skips_listed_objects, release, snapshots_exclude_blocked_writes};
pub use watch::{NOTIFY_MAX_BYTES, Notify, NotifyAck, NotifyReply, Watch, WatchEvent, WatcherId};
