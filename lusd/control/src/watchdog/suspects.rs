//! Decides when the images that a stuck data client was opening are marked as suspect, and when the daemon restarts.

use lus_map::LuId;

/// For how many ticks a client may stay stuck after its images were marked. A pause of the process counts as one tick.
const HUNG_TICKS: u32 = 8;
/// A failed update of the map is repeated after this many ticks.
const RETRY_TICKS: u32 = 4;

/// The watchdog's action in a tick that finds the client still stuck.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Action {
    Wait,
    Mark,
    /// A lone daemon has no peer to declare it down, so it restarts itself.
    Restart,
}

/// The LUs that a data client was opening when it got stuck.
pub(super) struct Suspects {
    pub(super) lus: Vec<LuId>,
    is_marked: bool,
    /// Ticks since the client got stuck, or since the LUs were marked.
    ticks: u32,
}

impl Suspects {
    /// Returns `None` if `lus` is empty.
    pub(super) fn new(mut lus: Vec<LuId>) -> Option<Self> {
        lus.sort();
        (!lus.is_empty()).then_some(Self { lus, is_marked: false, ticks: 0 })
    }

    /// Does not restart while the marking fails, because the images would hang the next instance too.
    pub(super) fn tick(&mut self) -> Action {
        self.ticks = self.ticks.wrapping_add(1);
        match self.is_marked {
            true if self.ticks >= HUNG_TICKS => Action::Restart,
            false if self.ticks % RETRY_TICKS == 1 => Action::Mark,
            _ => Action::Wait,
        }
    }

    pub(super) fn set_marked(&mut self) {
        (self.is_marked, self.ticks) = (true, 0);
    }
}

#[cfg(test)]
mod tests {
    use super::Action::{Mark, Restart, Wait};
    use super::*;

    #[test]
    fn marking_is_repeated_until_it_succeeds_and_the_restart_follows() {
        let mut suspects = Suspects { lus: Vec::new(), is_marked: false, ticks: 0 };
        for _ in 0..10 {
            assert_eq!([(); 4].map(|()| suspects.tick()), [Mark, Wait, Wait, Wait]);
        }
        suspects.set_marked();
        assert_eq!([(); 8].map(|()| suspects.tick()), [Wait, Wait, Wait, Wait, Wait, Wait, Wait, Restart]);
    }
}
