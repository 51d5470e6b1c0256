//! The SCSI task layer: sessions, the task set of each connection, task management, and forwarding to other daemons.
//!
//! A front end drives a [`task_set::Tasks`] with events, and receives responses through [`lusd_sam::Transport`]. This
//! crate plans each command with `lusd-scsi` and submits it to `lusd-block`. It depends on no transport protocol.
#![forbid(unsafe_code)]

pub mod controller;
pub mod forward;
pub mod login_tracker;
pub mod lost_registrations;
mod profile;
pub mod refusal;
pub mod registry;
pub mod scans;
pub mod service;
pub mod session;
pub mod task_set;
pub mod view;
pub mod writer;
