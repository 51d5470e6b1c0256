//! Dates the initiator's PDUs by what they acknowledge. A PDU that acknowledges a status or answers a ping was built
//! after the target had sent that status or ping, and so was every later PDU. The time of arrival proves nothing.

use std::collections::VecDeque;
use std::time::Instant;

use lusd_sam::Serial;

/// Unacknowledged batches of statuses, and unanswered pings, whose times are kept. Beyond this number a PDU looks older
/// than it is.
const PENDING_MAX: usize = 256;

#[derive(Debug)]
pub(super) struct Acknowledgements {
    /// When the target sent the newest PDU that the initiator has acknowledged.
    pub(super) newest: Instant,
    /// The first StatSN of each unacknowledged batch, with the earliest time at which the initiator could learn it.
    batches: VecDeque<(Serial, Instant)>,
    /// The first StatSN that belongs to no batch yet.
    next: Serial,
    /// The transfer tag and the time of each unanswered ping.
    pings: VecDeque<(u32, Instant)>,
}

impl Acknowledgements {
    pub(super) fn new(now: Instant, stat_sn: Serial) -> Self {
        Self { newest: now, batches: VecDeque::new(), next: stat_sn, pings: VecDeque::new() }
    }

    /// Records that the initiator can know all StatSNs before `end` from `now` on.
    #[inline]
    pub(super) fn statuses_sent(&mut self, end: Serial, now: Instant) {
        if end.is_after(self.next) {
            if self.batches.len() < PENDING_MAX {
                self.batches.push_back((self.next, now));
            }
            self.next = end;
        }
    }

    /// Evaluates a PDU's ExpStatSN, unless it acknowledges a StatSN that the initiator cannot know.
    #[inline]
    pub(super) fn statuses_acknowledged(&mut self, exp_stat_sn: Serial) {
        if !exp_stat_sn.is_after(self.next) {
            while let Some((_, sent)) = self.batches.pop_front_if(|(first, _)| first.is_before(exp_stat_sn)) {
                self.newest = self.newest.max(sent);
            }
        }
    }

    pub(super) fn ping_sent(&mut self, target_transfer_tag: u32, now: Instant) {
        if self.pings.len() == PENDING_MAX {
            self.pings.pop_front();
        }
        self.pings.push_back((target_transfer_tag, now));
    }

    pub(super) fn ping_answered(&mut self, target_transfer_tag: u32) {
        if let Some(index) = self.pings.iter().position(|(tag, _)| *tag == target_transfer_tag) {
            self.newest = self.newest.max(self.pings[index].1);
            self.pings.drain(..=index);
        }
    }

    /// Returns the time of the newest acknowledged PDU or of the last ping, whichever is later.
    pub(super) fn newest_or_pinged(&self) -> Instant {
        self.pings.back().map_or(self.newest, |(_, sent)| self.newest.max(*sent))
    }
}
