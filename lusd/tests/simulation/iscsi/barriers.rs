//! Checks resets, reservations and changes of access against commands that wait, on several LUs.
//!
//! ```text
//!   workload ─► waits: makes commands wait ─► host ══► cluster ─► disks
//!       └─► barriers ─► log ◄── commands and statuses ─┘            │ steps
//!                        └────────────► oracle ◄────────────────────┘
//! ```
//!
//! [`oracle`] states the promises. [`paths`] runs one script at the owner and through a forwarder.

mod host;
mod log;
mod oracle;
mod paths;
mod request;
mod tests;
mod waits;
mod workload;

pub(super) use self::tests::violation;
