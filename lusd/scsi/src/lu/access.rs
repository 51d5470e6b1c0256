//! Access states: whether this daemon may execute commands for a logical unit, and the sense it returns if not.

use crate::Flags;
use crate::sense::{CheckCondition, SenseCode, SenseKey};

/// LOGICAL UNIT NOT ACCESSIBLE, ASYMMETRIC ACCESS STATE TRANSITION.
pub(super) const TRANSITION: SenseCode = SenseCode::new(SenseKey::NotReady, 0x04, 0x0a);

/// State of a logical unit as this daemon sees it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
#[repr(u8)]
pub enum AccessState {
    /// This daemon owns the logical unit and executes all commands.
    Serving,
    /// Another daemon owns the logical unit.
    Standby,
    /// Ownership is changing: this daemon is acquiring the LU (fence, open, lock) or releasing it.
    Transitioning,
    /// The LU is still being created. Used only for LUs without target port groups.
    BecomingReady,
    /// The LU cannot be served until an administrator intervenes: the image is locked by a foreign client, missing or
    /// damaged.
    ManualInterventionRequired,
    /// This daemon cannot serve the LU for any other reason.
    Unavailable,
}

impl AccessState {
    /// All states, by discriminant.
    const ALL: [AccessState; 6] = [
        AccessState::Serving,
        AccessState::Standby,
        AccessState::Transitioning,
        AccessState::BecomingReady,
        AccessState::ManualInterventionRequired,
        AccessState::Unavailable,
    ];

    /// The sense code for commands rejected in this state, or `None` for `Serving`.
    pub const fn code(self) -> Option<SenseCode> {
        let ascq = match self {
            AccessState::Serving => return None,
            AccessState::Standby => 0x0b, // NOT ACCESSIBLE, TARGET PORT IN STANDBY STATE
            AccessState::Transitioning => return Some(TRANSITION),
            AccessState::BecomingReady => 0x01, // IN PROCESS OF BECOMING READY
            AccessState::ManualInterventionRequired => 0x03, // MANUAL INTERVENTION REQUIRED
            AccessState::Unavailable => 0x0c,   // NOT ACCESSIBLE, TARGET PORT IN UNAVAILABLE STATE
        };
        Some(SenseCode::new(SenseKey::NotReady, 0x04, ascq))
    }

    /// Fails if a command with these flags is not allowed in this state.
    #[inline]
    pub(crate) fn check_command(self, flags: Flags) -> Result<(), CheckCondition> {
        if self == AccessState::Serving
            || flags.has(Flags::NOT_SERVING)
            || (self == AccessState::Standby && flags.has(Flags::STANDBY))
        {
            return Ok(());
        }
        self.check()
    }

    /// Fails if medium access is not allowed in this state.
    #[inline]
    pub(crate) fn check(self) -> Result<(), CheckCondition> {
        match self.code() {
            None => Ok(()),
            Some(code) => Err(CheckCondition::new(code)),
        }
    }

    #[inline]
    pub(crate) fn from_discriminant(discriminant: u8) -> AccessState {
        // Every command asks for this state several times, so it needs no look-up.
        if discriminant == AccessState::Serving as u8 {
            return AccessState::Serving;
        }
        AccessState::ALL[usize::from(discriminant)]
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_access_state_round_trips_through_its_u8_value() {
        for state in AccessState::ALL {
            assert_eq!(AccessState::from_discriminant(state as u8), state);
        }
    }

    #[test]
    fn non_serving_states_have_distinct_sense_codes() {
        let codes: Vec<_> = AccessState::ALL.iter().filter_map(|state| state.code()).collect();
        assert_eq!(codes.len(), AccessState::ALL.len() - 1);
        for (i, code) in codes.iter().enumerate() {
            assert_eq!((code.key, code.asc), (SenseKey::NotReady, 0x04));
            assert!(!codes[..i].contains(code));
        }
    }
}
