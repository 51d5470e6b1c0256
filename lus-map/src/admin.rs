//! The rules behind administrative commands, and the messages that `lus` exchanges with the daemons.

pub mod activity;
pub mod backup;
pub mod caps;
pub mod failure_domains;
pub mod host_test;
pub mod ok_to_stop;
pub mod request;
mod scratch_disk;
pub mod upgrade;
