//! The block layer: logical units (LUs), and the threads that run I/O on them.
//!
//! ```text
//!   task layer ─► Shard::start ─► gate ─► Backend::submit ─► completion queue ─► gate ─► the connection's inbox
//! ```
//!
//! The crate has two extension points. A [`backend::Backend`] stores an LU's blocks. A front end hands its connections to a shard as
//! [`shard::Incoming`]. The crate depends on no transport protocol and not on librbd.
#![forbid(unsafe_code)]

pub mod admission;
pub mod backend;
pub mod barrier;
pub mod cancel;
pub mod copy;
pub mod erase;
pub mod forward_progress;
pub mod full_pool;
pub mod gate;
pub mod job;
pub mod lu;
pub mod memory;
pub mod qos;
pub mod reserve;
pub mod service;
pub mod shard;
pub mod slow_ops;
pub mod stale;
pub mod stats;
pub mod waiters;
pub mod work;

pub use lusd_sam::buffer;
