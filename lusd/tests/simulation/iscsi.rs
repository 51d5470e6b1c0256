//! Checks that an abandoned write never overwrites newer data, without knowing how the daemon prevents that.
//!
//! [`host`] states what a host may do, and [`crate::data_path::history`] what it may expect.
//! [`barriers`] checks resets, reservations and changes of access.

mod barriers;
mod host;
mod numbering;
pub(crate) mod pauses;
mod scenarios;
mod session;
pub(crate) mod site;
mod terms;
mod tests;
mod workload;

use crate::data_path::{cluster, network};
