//! A sans-I/O implementation of an NVMe/TCP target (NVMe 1.4, NVMe over Fabrics 1.1).
//!
//! ```text
//! socket --bytes--> framer --> queue --Event::Command (translated to SCSI)--> the task layer
//!                                |   --Event::Connect, Event::Request-------> the controller
//! socket <-slices-- output <-- queue <--Transport::respond, Queue::complete--
//! ```
//!
//! There is one [`Queue`] per TCP connection. The caller owns the socket, the clock and the controller, and answers
//! admin commands with [`Properties`], [`Features`], [`identify`] and [`log`].
//!
//! Invariants:
//! - No clock, randomness, I/O or locks: the same calls produce the same bytes.
//! - Each command gets one completion, unless its controller ends, and never while the host is still sending its data.
//! - All state that a host can grow is bounded by [`Config`] or a constant.
//! - Write data is copied only if it arrived in the same read as other bytes. Read data is not copied, except
//!   into the write of a Copy command.

#![forbid(unsafe_code)]

pub mod auth;
mod command;
mod config;
mod connect;
mod copy;
mod event;
pub mod feature;
mod framer;
pub mod identify;
pub mod log;
mod output;
mod pdu;
mod property;
mod queue;
mod request;
pub mod reservation;
mod status;
mod translate;
mod wire;

pub use config::{COMMAND_TIMEOUT, Config, NSID_MAX, TRANSFER_BYTES_MAX};
pub use connect::{Connect, ConnectError, DISCOVERY_NQN};
pub use event::{Abort, CloseReason, Event};
pub use feature::{Features, Notice};
pub use pdu::{Digests, ProtocolError};
pub use property::{Properties, Transition};
pub use queue::{NamespaceLimits, Queue, ReadTarget};
pub use request::Request;
pub use status::Status;
