//! The protocol of an iSCSI initiator (RFC 7143), for the load generator and for the daemon's tests. This module shares
//! no code with the target, so a wrong offset in one is not hidden by the same mistake in the other.
//!
//! The caller chooses task tags and CmdSNs, and decides when to send each PDU. A test can therefore delay, omit or
//! change any of them.

pub mod pdu;
pub mod request;
pub mod task;
