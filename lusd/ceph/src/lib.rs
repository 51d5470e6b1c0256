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

mod error;
mod fatal;
mod heap;
mod maintenance;
mod rados;
mod rbd;
mod reaper;
mod version;

use lusd_completion::checked;

pub use error::{Error, Result};
pub use fatal::{FatalSignal, on_fatal_signal};
pub use heap::{heap_bytes, limit_thread_caches, release_heap};
pub use lusd_completion::{Completed, CompletionQueue, Errno, Mapped, OpBuffers, QueueWaiter};
pub use maintenance::data_objects::object_name;
pub use maintenance::first_copy::FirstCopy;
pub use maintenance::owner_notes::{OwnerNote, OwnerNotes};
pub use maintenance::preparations::Preparation;
pub use maintenance::quiesce::SnapshotNotice;
pub use maintenance::refusal::SnapshotRefusal;
pub use rados::address::{ClientAddr, ParseAddrError};
pub use rados::blocklist::{BlocklistEntry, PERMANENT_FENCE_MIN};
pub use rados::cluster::Cluster;
pub use rados::config_file::{CONFIG_FILE_BYTES_MAX, check_config_file};
pub use rados::dropped::{DropDetector, Probing};
pub use rados::key_source::{KeyProblem, KeySource};
pub use rados::monitor_list::MonitorList;
pub use rados::operation::{ReadOp, ReadReply, Snapshot, Stat, WriteOp};
pub use rados::options::{CALLBACK_THREADS, CALLBACK_THREADS_MIN, ClusterOptions};
pub use rados::pending::longest_wait;
pub use rados::pool::{Locker, Pool, READ_MAX_BYTES};
pub use rados::pool_limit::PoolSemaphores;
pub use rados::pool_space::{PoolSpace, ProbeMark};
pub use rados::usage::PoolUsage;
pub use rados::wall_clock::WallClock;
pub use rados::watch::{NOTIFY_MAX_BYTES, Notify, NotifyAck, NotifyReply, Watch, WatchEvent, WatcherId};
pub use rbd::admin::{CreateOptions, Features, ImageSpec, MirrorState};
pub use rbd::chain::{Ancestor, Chain, Hazard, Missing, UsedPool};
pub use rbd::directory::{ImageLocation, MIRRORING, TrashSource};
pub use rbd::extents::Counted;
pub use rbd::header::{ImageHeader, MirrorSnapshot, ParentLink, SnapshotEntry, SnapshotKind};
pub use rbd::image::{Image, ImageUpdates, Layout, OpenMode};
pub use rbd::image_options::ImageOptions;
pub use rbd::io::{FinishedRead, IO_MAX_BYTES, RANGE_MAX_BYTES, SubmitError, Token, WRITE_MAX_BUFFERS};
pub use rbd::journal::TearingJournal;
pub use rbd::mark::Mark;
pub use rbd::migration::{Migration, MigrationState};
pub use rbd::mirror::PeerReports;
pub use rbd::mirror_history::{HistoryEdit, MirrorHistory};
pub use rbd::snapshot::{ImageSnapshot, LinkedImage};
pub use reaper::{exit_after_closing, exit_immediately};
pub use version::{flatten_skips_listed_objects, release, snapshots_exclude_blocked_writes};
