//! A single-threaded iSCSI and NVMe/TCP initiator for load generation. It issues random or sequential reads and writes
//! at a given queue depth, over one or more sessions.
//!
//! ```text
//!   options ─► drive (sockets, clock, poll) ─┬─ session (window, tags) ─ iscsi (tasks, its own codec)
//!                                            ├─ login, wire (keys and framing, with lusd-iscsi)
//!                                            ├─ nvme (controller, queues, its own codec)
//!                                            ├─ pattern (data to write and verify)
//!                                            ├─ schedule (arrival times at a fixed rate)
//!                                            └─ report (fio's output format)
//! ```
//!
//! Socket I/O is batched: one read collects all available responses, and one write sends all the commands that replace
//! them. Every wait has a timeout, and any error or non-GOOD status ends the run.
#![forbid(unsafe_code)]

pub mod drive;
pub mod iscsi;
pub mod login;
pub mod nvme;
pub mod options;
pub mod pattern;
mod protocol;
pub mod report;
pub mod schedule;
pub mod session;
mod stream;
pub mod wire;
