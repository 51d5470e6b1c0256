//! A sans-I/O SCSI device server for disks (SPC-4, SBC-3).
//!
//! ```text
//!            CDB, Context, Unit
//!                    │
//! command table ─► plan() ─┬─► Err(CheckCondition) ─► sense data
//!                          └─► Plan ─┬─ Step::Reply ──────► data-in
//!                                    ├─ Step::Block ──────► backend
//!                                    ├─ Step::Reserve ────► the daemon's reservation handler
//!                                    └─ Step::Parameters ─► finish(data-out) ─► NextStep
//! ```
//!
//! The daemon resolves a LUN to its [`LogicalUnit`] and calls [`plan`]. The daemon then receives the data-out that the
//! plan asks for, submits the [`BlockOp`] to the backend, and sends status, data and sense. This crate never waits or
//! reads a clock, and is independent of the transport and the backend.
//!
//! Invariants:
//! - A [`BlockOp`] covers whole blocks within the capacity at planning time; [`LogicalUnit::admit`] checks again.
//! - READ and WRITE take no lock and do not allocate.
//! - INQUIRY, the mode pages and REPORT SUPPORTED OPERATION CODES advertise exactly what [`plan`] accepts, because they
//!   use the same tables and limits.
//! - Deliberately absent: ACA (NORMACA=0), protection information, linked commands, medium removal.
#![forbid(unsafe_code)]

mod alua;
mod attention;
mod block;
mod cdb;
mod lu;
mod lun;
mod nexus;
pub mod opcode;
mod plan;
mod port;
mod reservation;
mod sbc;
mod sense;
mod sense_data;
mod spc;
mod status;
mod table;
mod vpd;

pub use crate::alua::{PortGroup, PortGroupState, PortGroups};
pub use crate::attention::UnitAttention;
pub use crate::block::{BackendError, BlockOp, Comparand, EraseKind, Erasure, Overwrite, Range};
pub use crate::lu::{
    AccessState, BlockSize, Identity, IdentityError, Limits, LogicalUnit, LogicalUnitConfig,
    LogicalUnitError, MAX_TRANSFER_BYTES, Naa, Operation, SERIAL_BYTES_MAX, SpaceUsage,
};
pub use crate::lun::Lun;
pub use crate::nexus::NexusLu;
pub use crate::plan::{Context, NextStep, Parameters, Plan, SessionView, Step, Unit, plan};
pub use crate::port::{TARGET_NAME_BYTES_MAX, TargetPort, TaskManagementFunctions};
pub use crate::reservation::{
    ANY_ISID, Access, Action, Change, Decision, HandoverState, HostsByName, InitiatorPort, Nexus,
    NexusHandle, NexusIdentity, NvmeRegister, REGISTRATIONS_MAX, Refusal, Registration, Report,
    ReservationRule, ReservationType, Reservations, ReserveRequest, TransportId,
};
pub use crate::sbc::lba_status;
pub use crate::sense::{
    CheckCondition, Fault, KeySpecific, SENSE_BYTES_MAX, Sense, SenseCode, SenseFormat, SenseKey,
};
pub use crate::sense_data::SenseData;
pub use crate::spc::{CopyRecord, CopyStep, ExtendedCopy, Target, copy_destinations};
pub use crate::status::Status;
pub use crate::table::{Flags, Row, commands, is_repeatable, writes_medium};

/// Page codes of the VPD pages that INQUIRY serves.
pub fn vpd_pages() -> impl Iterator<Item = u8> {
    vpd::pages()
}

/// Page and subpage codes of the mode pages; not every logical unit has all of them.
pub fn mode_pages() -> impl Iterator<Item = (u8, u8)> {
    spc::mode_pages()
}

/// Page and subpage codes of the log pages; not every logical unit has all of them.
pub fn log_pages() -> impl Iterator<Item = (u8, u8)> {
    spc::log_pages()
}
