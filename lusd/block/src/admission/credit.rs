//! Decides how much unsolicited data a new iSCSI session may send.
//!
//! A session's *credit* is its command window times its first burst. The host may use all of it at any time, and the daemon
//! cannot take it back. Half of the daemon's memory is therefore kept for this data, and each login is offered a first
//! burst that still fits. The window stays whole, because the session's healthy disks and libiscsi's pings need it.

/// The first burst that every session gets, so that small writes never need an R2T. SPDK's target has this default.
const FIRST_BURST_MIN: u32 = 8 << 10;

/// The larger first bursts, each with the quarters of the credit memory that may be promised when it is offered.
const FIRST_BURSTS: [(u32, usize); 3] = [(u32::MAX, 1), (64 << 10, 2), (16 << 10, 3)];

/// The limits of a session's unsolicited data.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Credit {
    /// The size of the command window.
    pub window: u32,
    /// The unsolicited bytes of one command.
    pub first_burst: u32,
}

impl Credit {
    /// Returns the unsolicited bytes of a full window.
    pub fn bytes(self) -> usize {
        self.window as usize * self.first_burst as usize
    }

    /// Reduces this credit for a daemon that has `promised` bytes of its credit `memory` to other sessions.
    pub fn reduced(self, promised: usize, memory: usize) -> Self {
        let with = |bytes: u32| Self { first_burst: self.first_burst.min(bytes), ..self };
        let fitting = FIRST_BURSTS
            .into_iter()
            .find(|&(bytes, quarters)| promised + with(bytes).bytes() <= memory / 4 * quarters);
        with(fitting.map_or(FIRST_BURST_MIN, |(bytes, _)| bytes))
    }
}

/// Returns the part of `lus_data_memory` that is kept for the sessions' credit.
pub fn credit_memory(total: usize) -> usize {
    total / 2
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn default_memory_honours_the_credit_of_212_sessions() {
        let (memory, mut promised) = (credit_memory(1 << 30), 0);
        for (sessions, kib) in [(4, 256), (16, 64), (64, 16), (128, 8)] {
            for _ in 0..sessions {
                let credit = Credit { window: 128, first_burst: 256 << 10 }.reduced(promised, memory);
                assert_eq!(credit, Credit { window: 128, first_burst: kib << 10 });
                promised += credit.bytes();
            }
        }
        assert_eq!(promised, memory);
    }

    #[test]
    fn first_burst_never_exceeds_the_configured_one() {
        let configured = Credit { window: 128, first_burst: 512 };
        assert_eq!([0, 1 << 30].map(|promised| configured.reduced(promised, 1 << 29)), [configured; 2]);
    }
}
