//! Status bytes (SAM-5 5.3).

/// SCSI status of a command.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
#[repr(u8)]
pub enum Status {
    /// GOOD.
    Good = 0x00,
    /// CHECK CONDITION; sense data goes with it.
    CheckCondition = 0x02,
    /// CONDITION MET.
    ConditionMet = 0x04,
    /// BUSY: try again later.
    Busy = 0x08,
    /// RESERVATION CONFLICT.
    ReservationConflict = 0x18,
    /// TASK SET FULL: the host should retry after one of its commands has completed.
    TaskSetFull = 0x28,
    /// TASK ABORTED by another I_T nexus.
    TaskAborted = 0x40,
}

impl Status {
    /// Returns the status with this code, if there is one.
    pub fn from_code(code: u8) -> Option<Self> {
        [
            Self::Good,
            Self::CheckCondition,
            Self::ConditionMet,
            Self::Busy,
            Self::ReservationConflict,
            Self::TaskSetFull,
            Self::TaskAborted,
        ]
        .into_iter()
        .find(|status| *status as u8 == code)
    }
}

impl From<Status> for u8 {
    fn from(status: Status) -> u8 {
        status as u8
    }
}
