//! Reservation logic without I/O: persistent reservations (SPC-4 5.13, 6.15, 6.16) and SPC-2 RESERVE and RELEASE.
//!
//! ```text
//!   PERSISTENT RESERVE OUT ─┐
//!   RESERVE, RELEASE ───────┴─► ReserveRequest ─► LogicalUnit::decide ─► Decision
//!                                                                           ├─ no change: the daemon responds
//!                                                                           └─ Change: the daemon stores it, then
//!                                                                              calls LogicalUnit::publish
//! ```
//!
//! [`Reservations`] is the state that survives a daemon restart. It is a plain value, and each service action is a pure
//! function from one value to the next. The access that this state allows each nexus is cached in the nexus, so
//! checking a command costs one atomic load.
//!
//! An I_T nexus consists of an initiator port (iSCSI name and ISID) and a target port (its RELATIVE TARGET PORT
//! IDENTIFIER). The target name is not part of it: a logical unit is the same device on every target that it is mapped
//! to. A registration [by name](ANY_ISID) covers the nexuses of all ISIDs.
//!
//! Invariants:
//! - There is at most one persistent reservation. An All Registrants reservation has no single holder and at least one
//!   registration. Any other type has exactly one holder, which is registered.
//! - A nexus has at most one registration. No key is zero.
//! - PRgeneration is incremented by each REGISTER, REGISTER AND IGNORE EXISTING KEY, REGISTER AND MOVE, CLEAR, PREEMPT
//!   and PREEMPT AND ABORT that takes effect, and by nothing else.
//! - Registrations and an SPC-2 reservation exclude each other.
//! - A nexus with a read-only LUN mapping cannot register or reserve, and cannot remove the registrations or
//!   reservations of other nexuses.

mod access;
mod action;
mod by_name;
mod command;
mod nvme;
mod pr_state;
mod preempt;
mod report;
mod transport_id;

pub use self::access::{Access, ReservationRule};
pub use self::action::{Action, Change, Refusal, TransportId};
pub use self::by_name::{ANY_ISID, HostsByName};
pub(crate) use self::command::{
    PrOut, clear, preempt, preempt_and_abort, register, register_and_ignore_existing_key, register_and_move,
    release, release_6, release_10, reserve, reserve_6, reserve_10,
};
pub use self::nvme::NvmeRegister;
pub(crate) use self::pr_state::PrState;
pub use self::pr_state::{Decision, HandoverState, NexusHandle, NexusIdentity, ReserveRequest};
pub use self::report::Report;
pub(crate) use self::report::{read_full_status, read_keys, read_reservation, report_capabilities};

/// Maximum registrations per logical unit, enough for 64 hosts with 8 paths each. Exceeding it fails with INSUFFICIENT
/// REGISTRATION RESOURCES.
pub const REGISTRATIONS_MAX: usize = 512;

/// A SCSI initiator port of iSCSI (RFC 7143 4.4.1), or an [NVMe host](InitiatorPort::nvme_host).
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct InitiatorPort {
    /// InitiatorName, in lower case, at most 223 bytes.
    pub name: String,
    /// Initiator part of the session id.
    pub isid: [u8; 6],
}

/// An I_T nexus.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Nexus {
    /// The initiator port.
    pub initiator: InitiatorPort,
    /// RELATIVE TARGET PORT IDENTIFIER.
    pub target_port: u16,
}

/// TYPE of a persistent reservation (SPC-4 6.15.3.4).
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
#[repr(u8)]
pub enum ReservationType {
    /// Write Exclusive.
    WriteExclusive = 1,
    /// Exclusive Access.
    ExclusiveAccess = 3,
    /// Write Exclusive - Registrants Only.
    WriteExclusiveRegistrantsOnly = 5,
    /// Exclusive Access - Registrants Only.
    ExclusiveAccessRegistrantsOnly = 6,
    /// Write Exclusive - All Registrants.
    WriteExclusiveAllRegistrants = 7,
    /// Exclusive Access - All Registrants.
    ExclusiveAccessAllRegistrants = 8,
}

impl ReservationType {
    /// All types.
    pub const ALL: [ReservationType; 6] = [
        ReservationType::WriteExclusive,
        ReservationType::ExclusiveAccess,
        ReservationType::WriteExclusiveRegistrantsOnly,
        ReservationType::ExclusiveAccessRegistrantsOnly,
        ReservationType::WriteExclusiveAllRegistrants,
        ReservationType::ExclusiveAccessAllRegistrants,
    ];

    /// Parses a TYPE code. Returns `None` if the code is reserved or obsolete.
    pub fn from_code(code: u8) -> Option<ReservationType> {
        ReservationType::ALL.into_iter().find(|kind| *kind as u8 == code)
    }

    /// The code on the wire.
    pub const fn code(self) -> u8 {
        self as u8
    }

    /// True for the All Registrants types, under which every registered nexus holds the reservation.
    pub const fn is_all_registrants(self) -> bool {
        matches!(
            self,
            ReservationType::WriteExclusiveAllRegistrants | ReservationType::ExclusiveAccessAllRegistrants
        )
    }

    /// Whether this type gives full access to all registered nexuses, not only to the holder.
    pub const fn admits_registrants(self) -> bool {
        self.is_all_registrants() || self.is_registrants_only()
    }

    pub(crate) const fn is_registrants_only(self) -> bool {
        matches!(
            self,
            ReservationType::WriteExclusiveRegistrantsOnly | ReservationType::ExclusiveAccessRegistrantsOnly
        )
    }

    /// The access that remains for a nexus that this reservation type excludes.
    pub(crate) const fn restricts_to(self) -> Access {
        match self {
            ReservationType::WriteExclusive
            | ReservationType::WriteExclusiveRegistrantsOnly
            | ReservationType::WriteExclusiveAllRegistrants => Access::WriteExclusive,
            ReservationType::ExclusiveAccess
            | ReservationType::ExclusiveAccessRegistrantsOnly
            | ReservationType::ExclusiveAccessAllRegistrants => Access::ExclusiveAccess,
        }
    }
}

/// A registration of one I_T nexus, or of one initiator port on all target ports.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Registration {
    /// The initiator port.
    pub initiator: InitiatorPort,
    /// The target port, or `None` for all current and future target ports (ALL_TG_PT).
    pub target_port: Option<u16>,
    /// RESERVATION KEY, not zero.
    pub key: u64,
    /// True if this registration is the sole reservation holder. Always false under an All Registrants type.
    pub holder: bool,
}

impl Registration {
    /// True if this registration covers `nexus`.
    pub fn is_of(&self, nexus: &Nexus) -> bool {
        self.target_port.is_none_or(|port| port == nexus.target_port)
            && self.initiator.covers(&nexus.initiator)
    }

    /// Whether both registrations have the same initiator port and target port.
    pub(crate) fn is_same_as(&self, other: &Registration) -> bool {
        self.initiator == other.initiator && self.target_port == other.target_port
    }
}

/// The persistent reservation of a logical unit and all registrations. [`Reservations::default`] has none.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Reservations {
    /// PRGENERATION; wraps.
    pub generation: u32,
    /// The APTPL (activate persist through power loss) bit most recently received in a PERSISTENT RESERVE OUT command.
    pub aptpl: bool,
    /// The type of the current reservation, if any. Its scope is always the logical unit.
    pub kind: Option<ReservationType>,
    /// The registrations, oldest first.
    pub registrations: Vec<Registration>,
}

impl Reservations {
    /// True if the reservation and registrations are consistent: the number of reservation holders matches the type,
    /// keys are nonzero, no nexus is registered twice, and the registration limit is kept. Check this after loading
    /// state from storage.
    pub fn is_valid(&self) -> bool {
        let holders = self.registrations.iter().filter(|registration| registration.holder).count();
        let held = match self.kind {
            None => holders == 0,
            Some(kind) if kind.is_all_registrants() => holders == 0 && !self.registrations.is_empty(),
            Some(_) => holders == 1,
        };
        let overlaps = |a: &Registration, b: &Registration| {
            a.initiator == b.initiator
                && (a.target_port.is_none() || b.target_port.is_none() || a.target_port == b.target_port)
        };
        held && self.registrations.len() <= REGISTRATIONS_MAX
            && self.registrations.iter().enumerate().all(|(at, registration)| {
                registration.key != 0
                    && !self.registrations[..at].iter().any(|other| overlaps(registration, other))
            })
    }

    /// The registration of `nexus`.
    pub fn registration(&self, nexus: &Nexus) -> Option<&Registration> {
        self.registrations.iter().find(|registration| registration.is_of(nexus))
    }

    /// Whether a registration holds the reservation.
    pub fn holds(&self, registration: &Registration) -> bool {
        registration.holder || self.kind.is_some_and(ReservationType::is_all_registrants)
    }

    /// The access that the reservation allows `nexus`.
    pub(crate) fn access_of(&self, nexus: &Nexus) -> Access {
        let Some(kind) = self.kind else { return Access::Free };
        match self.registration(nexus) {
            Some(registration) if registration.holder || kind.admits_registrants() => Access::Free,
            _ => kind.restricts_to(),
        }
    }
}

#[cfg(test)]
mod tests;
