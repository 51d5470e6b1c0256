//! Checks that an abandoned write never overwrites newer data, without knowing how the daemon prevents that.
//!
//! ```text
//!   workload ─► host ─► session ══ network ══► connection, task layer, forwarder, shards (production) ─► disk
//!                │
//!                └─► history: can some order of the writes explain every read?
//! ```
//!
//! Hosts exchange only bytes with the daemons. [`host`] states what a host may do, and [`history`] what it may expect.
//! [`barriers`] uses the same cluster to check resets, reservations and changes of access.

mod barriers;
mod cluster;
mod disk;
mod history;
mod host;
pub(crate) mod network;
mod numbering;
mod scenarios;
mod session;
mod tests;
mod thread;
mod workload;
