//! The command window: ExpCmdSN and MaxCmdSN (RFC 7143 4.2.2.1).
//!
//! Invariants:
//! - MaxCmdSN never decreases.
//! - At most `size` non-immediate commands are in progress.
//! - `ExpCmdSN <= MaxCmdSN + 1`.

use lusd_sam::Serial;
use smallvec::SmallVec;

/// The result of checking a PDU's CmdSN against the command window.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Admission {
    /// The CmdSN is the next expected one.
    InOrder,
    /// The CmdSN is outside the window or a duplicate. The PDU must be silently ignored (RFC 7143 4.2.2.1).
    Ignore,
    /// The CmdSN is inside the window, but an earlier one is missing.
    Gap,
}

#[derive(Debug)]
pub(crate) struct CommandWindow {
    exp_cmd_sn: Serial,
    /// The last MaxCmdSN sent to the initiator.
    max_cmd_sn: Serial,
    size: u32,
    /// Current limit on commands in progress. At most `size`; lower while throttled.
    allowed: u32,
    /// Number of non-immediate commands in progress.
    in_progress: u32,
    closed: bool,
    /// CmdSNs beyond ExpCmdSN that count as received because ABORT TASK referenced them (RFC 7143 11.5.5). Bounded by
    /// the window size.
    aborted_ahead: SmallVec<[Serial; 2]>,
}

impl CommandWindow {
    pub(crate) fn new(exp_cmd_sn: Serial, size: u32) -> Self {
        assert!(size > 0, "a command window needs room for a command");
        Self {
            exp_cmd_sn,
            max_cmd_sn: exp_cmd_sn.sub(1),
            size,
            allowed: size,
            in_progress: 0,
            closed: false,
            aborted_ahead: SmallVec::new(),
        }
    }

    /// Checks a PDU's CmdSN, and advances ExpCmdSN if it is the next expected one.
    pub(crate) fn admit(&mut self, cmd_sn: Serial) -> Admission {
        if cmd_sn == self.exp_cmd_sn && !cmd_sn.is_after(self.max_cmd_sn) {
            self.advance();
            Admission::InOrder
        } else if self.is_gap(cmd_sn) {
            Admission::Gap
        } else {
            Admission::Ignore
        }
    }

    /// True if `cmd_sn` is within the window and not yet received, and an earlier CmdSN is missing.
    pub(crate) fn is_gap(&self, cmd_sn: Serial) -> bool {
        cmd_sn != self.exp_cmd_sn && self.holds(cmd_sn) && !self.aborted_ahead.contains(&cmd_sn)
    }

    fn advance(&mut self) {
        self.exp_cmd_sn = self.exp_cmd_sn.next();
        while let Some(i) = self.aborted_ahead.iter().position(|sn| *sn == self.exp_cmd_sn) {
            self.aborted_ahead.swap_remove(i);
            self.exp_cmd_sn = self.exp_cmd_sn.next();
        }
    }

    /// True if `cmd_sn` lies within [ExpCmdSN, MaxCmdSN].
    pub(crate) fn holds(&self, cmd_sn: Serial) -> bool {
        !cmd_sn.is_before(self.exp_cmd_sn) && !cmd_sn.is_after(self.max_cmd_sn)
    }

    /// Given the CmdSN of an immediate request, returns true if an earlier command has not arrived yet. An immediate
    /// request carries the CmdSN that the next non-immediate command will use.
    pub(crate) fn is_ahead(&self, cmd_sn: Serial) -> bool {
        cmd_sn.is_after(self.exp_cmd_sn) && !cmd_sn.is_after(self.max_cmd_sn.next())
    }

    /// Marks a CmdSN within the window as received, although its command has not arrived.
    pub(crate) fn mark_received(&mut self, cmd_sn: Serial) {
        assert!(self.holds(cmd_sn));
        if cmd_sn == self.exp_cmd_sn {
            self.advance();
        } else if !self.aborted_ahead.contains(&cmd_sn) {
            self.aborted_ahead.push(cmd_sn);
        }
    }

    pub(crate) fn task_started(&mut self) {
        self.in_progress += 1;
        assert!(self.in_progress <= self.size, "more tasks in progress than the window admits");
    }

    pub(crate) fn task_ended(&mut self) {
        self.in_progress -= 1;
    }

    pub(crate) fn set_closed(&mut self, closed: bool) {
        self.closed = closed;
    }

    /// Limits the commands in progress to `commands`. Commands already granted by MaxCmdSN are unaffected.
    pub(crate) fn allow(&mut self, commands: u32) {
        self.allowed = commands.clamp(1, self.size);
    }

    #[cfg(test)]
    pub(crate) fn exp_cmd_sn(&self) -> Serial {
        self.exp_cmd_sn
    }

    /// The highest MaxCmdSN that could be advertised now.
    fn max_possible(&self) -> Serial {
        let max = self.exp_cmd_sn.add(self.allowed.saturating_sub(self.in_progress)).sub(1);
        if self.closed || !max.is_after(self.max_cmd_sn) { self.max_cmd_sn } else { max }
    }

    /// Returns ExpCmdSN and MaxCmdSN for a PDU that is about to be sent, and records that MaxCmdSN as advertised.
    pub(crate) fn stamp(&mut self) -> (Serial, Serial) {
        self.max_cmd_sn = self.max_possible();
        (self.exp_cmd_sn, self.max_cmd_sn)
    }

    /// True if the initiator last saw a closed window that has since opened, so it needs a MaxCmdSN update.
    pub(crate) fn must_announce(&self) -> bool {
        self.max_cmd_sn.next() == self.exp_cmd_sn && self.max_possible() != self.max_cmd_sn
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    fn window(start: u32, size: u32) -> CommandWindow {
        let mut window = CommandWindow::new(Serial(start), size);
        window.stamp();
        window
    }

    #[test]
    fn commands_stay_in_order_when_cmd_sn_wraps() {
        let mut w = window(u32::MAX - 1, 4);
        assert_eq!(w.stamp(), (Serial(u32::MAX - 1), Serial(1)));
        for sn in [u32::MAX - 1, u32::MAX, 0, 1] {
            assert_eq!(w.admit(Serial(sn)), Admission::InOrder);
            w.task_started();
        }
        assert_eq!(w.admit(Serial(2)), Admission::Ignore, "the window is full");
        assert_eq!(w.stamp(), (Serial(2), Serial(1)));
        assert!(!w.must_announce());
        w.task_ended();
        assert!(w.must_announce());
        assert_eq!(w.stamp(), (Serial(2), Serial(2)));
        assert!(!w.must_announce());
    }

    #[test]
    fn cmd_sn_outside_the_window_is_ignored_and_a_skipped_one_is_a_gap() {
        let mut w = window(10, 4);
        assert_eq!(w.admit(Serial(9)), Admission::Ignore);
        assert_eq!(w.admit(Serial(14)), Admission::Ignore);
        assert_eq!(w.admit(Serial(12)), Admission::Gap);
        assert_eq!(w.admit(Serial(10)), Admission::InOrder);
        assert_eq!(w.admit(Serial(10)), Admission::Ignore);
    }

    #[test]
    fn max_cmd_sn_is_constant_while_the_window_is_closed() {
        let mut w = window(0, 4);
        w.set_closed(true);
        for sn in 0..4 {
            assert_eq!(w.admit(Serial(sn)), Admission::InOrder);
            assert_eq!(w.stamp().1, Serial(3));
        }
        assert_eq!(w.admit(Serial(4)), Admission::Ignore);
        assert!(!w.must_announce());
        w.set_closed(false);
        assert!(w.must_announce());
        assert_eq!(w.stamp(), (Serial(4), Serial(7)));
    }

    #[test]
    fn lowering_the_task_limit_stops_max_cmd_sn_from_advancing_until_enough_tasks_complete() {
        let mut w = window(0, 4);
        w.allow(2);
        for sn in 0..4 {
            assert_eq!(w.admit(Serial(sn)), Admission::InOrder);
            w.task_started();
        }
        for _ in 0..2 {
            w.task_ended();
            assert_eq!(w.stamp().1, Serial(3));
        }
        w.task_ended();
        assert_eq!(w.stamp().1, Serial(4));
        w.allow(100);
        assert_eq!(w.stamp().1, Serial(6));
    }

    #[test]
    fn exp_cmd_sn_skips_a_cmd_sn_that_was_marked_as_received_in_advance() {
        let mut w = window(5, 8);
        w.mark_received(Serial(7));
        assert_eq!(w.admit(Serial(7)), Admission::Ignore);
        w.mark_received(Serial(5));
        assert_eq!(w.exp_cmd_sn(), Serial(6));
        assert_eq!(w.admit(Serial(6)), Admission::InOrder);
        assert_eq!(w.exp_cmd_sn(), Serial(8));
    }

    proptest! {
        #[test]
        fn max_cmd_sn_never_decreases_and_free_slots_plus_running_tasks_never_exceed_the_window_size(start in any::<u32>(), size in 1..40u32, steps in proptest::collection::vec(0..5u8, 0..400)) {
            let mut w = window(start, size);
            let (mut running, mut last_max) = (0, w.stamp().1);
            for step in steps {
                match step {
                    0 | 1 if w.holds(w.exp_cmd_sn()) => {
                        prop_assert_eq!(w.admit(w.exp_cmd_sn()), Admission::InOrder);
                        w.task_started();
                        running += 1;
                    }
                    2 if running > 0 => { w.task_ended(); running -= 1; }
                    4 => w.allow(running + 1),
                    3 => { let closed = !w.closed; w.set_closed(closed); }
                    _ => {}
                }
                let (exp, max) = w.stamp();
                prop_assert!(!max.is_before(last_max));
                prop_assert!(max.next().since(exp) + running <= size);
                last_max = max;
            }
        }
    }
}
