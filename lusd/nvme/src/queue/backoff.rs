//! Delays the path errors of commands that were refused for lack of memory. A host repeats such a command at once, with
//! all its data, and a queue cannot shrink to slow the host down. A refused command holds no memory while it waits.

use std::time::{Duration, Instant};

use super::Queue;
use super::table::{Slot, Stage};

/// The longest delay. It must stay well below the host's command timeout.
const DELAY_MAX: Duration = Duration::from_secs(8);

/// The uninterrupted refusals of one namespace's commands.
#[derive(Debug)]
pub(super) struct Backoff {
    nsid: u32,
    first: Instant,
    latest: Instant,
}

impl Queue {
    /// Returns when a refused command completes. The delay is the time since the first refusal, so it doubles in each
    /// round.
    pub(super) fn back_off(&mut self, slot: Slot) -> Instant {
        let (nsid, now) = (self.commands[slot].nsid(), self.now);
        self.backoffs.retain(|backoff| now < backoff.latest + 2 * DELAY_MAX);
        let known = self.backoffs.iter().position(|backoff| backoff.nsid == nsid);
        let first = known.map_or(now, |at| self.backoffs.swap_remove(at).first);
        self.backoffs.push(Backoff { nsid, first, latest: now });
        let delay = now.saturating_duration_since(first).min(DELAY_MAX);
        self.commands[slot].arrived + delay.max(self.config.queue_full_delay)
    }

    /// Ends the backoff of a namespace whose write has succeeded.
    #[cold]
    pub(super) fn end_backoff(&mut self, nsid: u32) {
        if self.backoffs.extract_if(.., |backoff| backoff.nsid == nsid).count() > 0 {
            self.shorten_delays(Some(nsid));
        }
    }

    /// Makes room in the queue by completing the refused commands after their shortest delay.
    pub fn release_refused(&mut self) {
        self.shorten_delays(None);
    }

    fn shorten_delays(&mut self, nsid: Option<u32>) {
        for (_, entry) in
            self.commands.iter_mut().filter(|(_, entry)| nsid.is_none_or(|id| entry.nsid() == id))
        {
            if let Stage::Ended { due, .. } = &mut entry.stage {
                *due = (entry.arrived + self.config.queue_full_delay).min(*due);
                self.next_timeout = Some(self.next_timeout.map_or(*due, |next| next.min(*due)));
            }
        }
    }
}
