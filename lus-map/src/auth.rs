//! Stored credentials: the CHAP secrets of hosts, and the key that daemons share.

pub(crate) mod dhchap;
pub mod peer;
pub mod secrets;
pub mod tls;
