//! State of long-running operations on the whole medium: SANITIZE (SBC-3 4.11) and FORMAT UNIT (SBC-3 4.34).

use std::sync::atomic::{AtomicU32, Ordering};

use crate::sense::{CheckCondition, SenseCode, SenseKey};

/// Operation codes.
pub(super) const SANITIZE: u8 = 0x48;
pub(super) const FORMAT_UNIT: u8 = 0x04;

/// The sanitize or format state of a logical unit.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Operation {
    /// No operation is running or has failed. Commands execute normally.
    None,
    /// A sanitize is in progress. Holds the progress in units of 1/65,536.
    Sanitizing(u16),
    /// A format is in progress. Holds the progress in units of 1/65,536.
    Formatting(u16),
    /// A sanitize failed or was interrupted. Medium access fails until another sanitize succeeds, or until EXIT FAILURE
    /// MODE.
    SanitizeFailed {
        /// AUSE: EXIT FAILURE MODE is allowed.
        may_exit: bool,
    },
    /// A format failed or was interrupted.
    FormatFailed,
}

impl Operation {
    /// Returns the CHECK CONDITION for commands that this state blocks, or `None` if it blocks nothing.
    pub fn check(self) -> Option<CheckCondition> {
        let code = |key, asc, ascq| CheckCondition::new(SenseCode::new(key, asc, ascq));
        match self {
            Operation::None => None,
            Operation::Sanitizing(done) => Some(code(SenseKey::NotReady, 0x04, 0x1b).with_progress(done)),
            Operation::Formatting(done) => Some(code(SenseKey::NotReady, 0x04, 0x04).with_progress(done)),
            // SBC has MEDIUM ERROR for both, which Linux would repeat without end.
            Operation::SanitizeFailed { .. } => Some(code(SenseKey::HardwareError, 0x31, 0x03)),
            Operation::FormatFailed => Some(code(SenseKey::HardwareError, 0x31, 0x01)),
        }
    }

    /// True if this is a failure state that the command with `opcode` can clear. SANITIZE clears a failed sanitize or
    /// format; FORMAT UNIT clears only a failed format.
    pub(crate) fn is_cleared_by(self, opcode: u8) -> bool {
        match self {
            Operation::SanitizeFailed { .. } => opcode == SANITIZE,
            Operation::FormatFailed => opcode == SANITIZE || opcode == FORMAT_UNIT,
            _ => false,
        }
    }

    /// True while a sanitize or format is running.
    pub fn is_in_progress(self) -> bool {
        matches!(self, Operation::Sanitizing(_) | Operation::Formatting(_))
    }

    fn to_word(self) -> u32 {
        match self {
            Operation::None => 0,
            Operation::Sanitizing(done) => 1 << 16 | u32::from(done),
            Operation::Formatting(done) => 2 << 16 | u32::from(done),
            Operation::SanitizeFailed { may_exit } => 3 << 16 | u32::from(may_exit),
            Operation::FormatFailed => 4 << 16,
        }
    }

    fn from_word(word: u32) -> Operation {
        match word >> 16 {
            0 => Operation::None,
            1 => Operation::Sanitizing(word as u16),
            2 => Operation::Formatting(word as u16),
            3 => Operation::SanitizeFailed { may_exit: word & 1 != 0 },
            _ => Operation::FormatFailed,
        }
    }
}

/// Atomic storage for an LU's sanitize or format state ([`Operation`]), which every command checks.
#[derive(Debug, Default)]
pub(super) struct OperationCell(AtomicU32);

impl OperationCell {
    #[inline]
    pub(super) fn get(&self) -> Operation {
        Operation::from_word(self.0.load(Ordering::SeqCst))
    }

    pub(super) fn set(&self, operation: Operation) {
        self.0.store(operation.to_word(), Ordering::SeqCst);
    }

    /// Starts `operation`, or returns the operation that is already in progress.
    pub(super) fn begin(&self, operation: Operation) -> Result<(), Operation> {
        self.0
            .fetch_update(Ordering::SeqCst, Ordering::SeqCst, |word| {
                (!Operation::from_word(word).is_in_progress()).then(|| operation.to_word())
            })
            .map(drop)
            .map_err(Operation::from_word)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sanitize_and_format_states_round_trip_through_their_integer_encoding() {
        for operation in [
            Operation::None,
            Operation::Sanitizing(0),
            Operation::Sanitizing(u16::MAX),
            Operation::Formatting(0x1234),
            Operation::SanitizeFailed { may_exit: true },
            Operation::SanitizeFailed { may_exit: false },
            Operation::FormatFailed,
        ] {
            assert_eq!(Operation::from_word(operation.to_word()), operation);
        }
    }

    #[test]
    fn sanitize_cannot_begin_while_a_format_is_running() {
        let cell = OperationCell::default();
        assert_eq!(cell.begin(Operation::Formatting(0)), Ok(()));
        cell.set(Operation::Formatting(7));
        assert_eq!(cell.begin(Operation::Sanitizing(0)), Err(Operation::Formatting(7)));
        cell.set(Operation::FormatFailed);
        assert_eq!(cell.begin(Operation::Sanitizing(0)), Ok(()));
    }
}
