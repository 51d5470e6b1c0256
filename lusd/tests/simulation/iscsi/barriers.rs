//! Checks resets, reservations and changes of access against commands that wait, on several LUs.
//!
//! [`crate::data_path::oracle`] states the promises. [`paths`] runs one script at the owner and through a forwarder.

mod host;
mod paths;
mod request;
mod tests;
mod waits;
mod workload;

pub(super) use self::tests::{violation, violation_with_fenced_owner};
