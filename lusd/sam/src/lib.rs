//! Types from the SCSI Architecture Model (SAM-5) that form the interface between a transport and the code that
//! executes commands.
//!
//! ```text
//!   lusd-iscsi ── ScsiCommand, data, TmfRequest ──► lusd-tasks ──► lusd-scsi, lusd-block
//!              ◄── Transport: accept, respond ─────
//! ```
//!
//! This crate is independent of the transport protocol, and treats CDBs, LUNs and sense data as opaque.
#![forbid(unsafe_code)]

pub mod buffer;
mod command;
mod initiator;
mod management;
mod serial;
mod transport;
mod zeroes;

pub use command::{
    CDB_LEN_INLINE, CDB_LEN_MAX, Cdb, DataOut, DataOutFailure, NOTE_LEN, Note, Response, ScsiCommand,
    TaskAttribute, TaskInfo, TaskTag,
};
pub use initiator::{Command, CommandResult, Residual};
pub use management::{Referenced, TmfFunction, TmfRequest, TmfResponse};
pub use serial::Serial;
pub use transport::Transport;
pub use zeroes::is_zero;
