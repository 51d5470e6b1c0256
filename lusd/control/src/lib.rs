//! The control plane: registers the daemon in the LUS map, follows the map, takes part in leadership, and acquires, hands over and
//! fences logical units.
//!
//! ```text
//!   map watch ─► map::reconcile ─┬─► owner (one task for each LU) ─► rados: fence, open, lock ─► the LU's gate opens
//!                                └─► the view that initiators get
//! ```
//!
//! [`control_plane`] starts and stops these parts in order.
//!
//! Reads and writes never wait for this crate, and it depends on no front end.
#![forbid(unsafe_code)]

pub mod control_plane;
pub mod crashes;
pub mod describe;
pub mod floating;
pub mod links;
pub mod map;
pub mod medium_errors;
pub mod mgr_reporter;
pub mod owner;
pub mod portals;
pub mod rados;
mod recovery;
pub mod self_isolation;
pub mod watchdog;
