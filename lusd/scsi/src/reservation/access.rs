//! Rules for which commands a nexus may send while another nexus holds a reservation (SPC-4 tables 65 and 66, SBC-3
//! table 13, SPC-2 table 9).

use std::fmt;

use crate::BlockOp;

/// The restriction that the current reservations place on a nexus.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[repr(u8)]
pub enum Access {
    /// No restriction.
    Free = 0,
    /// Restricted by another nexus's Write Exclusive persistent reservation.
    WriteExclusive = 1,
    /// Restricted by another nexus's Exclusive Access persistent reservation.
    ExclusiveAccess = 2,
    /// Restricted by another nexus's RESERVE (6) or RESERVE (10).
    ReservedBySpc2 = 3,
}

impl Access {
    pub(crate) const fn from_discriminant(discriminant: u8) -> Access {
        match discriminant {
            0 => Access::Free,
            1 => Access::WriteExclusive,
            2 => Access::ExclusiveAccess,
            _ => Access::ReservedBySpc2,
        }
    }
}

/// The strongest reservation, held by another nexus, under which a command is still allowed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum ReservationRule {
    /// The command conflicts with every reservation.
    Conflict,
    /// Allowed under Write Exclusive, because the command modifies nothing.
    WriteExclusive,
    /// Allowed under any persistent reservation.
    Persistent,
    /// Allowed even under an SPC-2 reservation, or the command's handler does its own check.
    Always,
}

impl fmt::Display for ReservationRule {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            ReservationRule::Conflict => "conflict",
            ReservationRule::WriteExclusive => "write exclusive",
            ReservationRule::Persistent => "persistent",
            ReservationRule::Always => "always",
        })
    }
}

impl ReservationRule {
    /// True if a command with this rule is allowed from a nexus whose reservation restriction is `access`.
    #[inline]
    pub fn is_allowed(self, access: Access) -> bool {
        match access {
            Access::Free => true,
            Access::WriteExclusive => self >= ReservationRule::WriteExclusive,
            Access::ExclusiveAccess => self >= ReservationRule::Persistent,
            Access::ReservedBySpc2 => self >= ReservationRule::Always,
        }
    }

    /// Returns the reservation rule for a command that performs `op`. A flush (SYNCHRONIZE CACHE or START STOP UNIT)
    /// conflicts with the same reservations as a write.
    #[inline]
    pub fn of(op: &BlockOp) -> ReservationRule {
        if op.modifies() || matches!(op, BlockOp::Flush) {
            ReservationRule::Conflict
        } else {
            ReservationRule::WriteExclusive
        }
    }
}
