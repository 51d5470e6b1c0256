//! Failure detection and leader election: the rules that decide which daemons are alive and which one leads.

pub mod candidate;
pub mod connectivity;
pub mod heartbeats;
pub mod lease;
pub mod limits;
pub mod watchers;
