//! The NVMe/TCP front end. Each TCP connection is one queue, and runs on one shard.
//!
//! ```text
//!   ports ─► connection ─ TLS ─ Connect ─ authentication ─┬─ admin     answers from the view, sends events and pings
//!                                                         └─ io_queue  drives a task set of `lusd-tasks`
//! ```
//!
//! The queues of one association share a `controller`, and end together. Only an idle I/O queue can close alone.
#![forbid(unsafe_code)]

mod access;
mod admin;
pub mod authentication;
mod connection;
mod controller;
pub mod controllers;
mod io_queue;
pub mod ports;
pub mod service;
