//! The iSCSI front end: accepts TCP connections, authenticates logins, and connects the protocol engine (`lusd-iscsi`)
//! to the task layer (`lusd-tasks`). It also provides the iSCSI sessions that carry forwarded commands to other
//! daemons.
#![forbid(unsafe_code)]

pub mod authentication;
pub mod connection;
pub mod host_history;
pub mod service;

mod peer_session;
mod shard_state;
