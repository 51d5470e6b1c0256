//! Recognizes an *event-driven* initiator: one that reads its socket between commands, as operating systems do.
//!
//! The evidence is an idle reply: the reply to a ping, with no task at any time from that ping to the next one. An
//! initiator that reads only during a command cannot give one.

use lusd_sam::Serial;

/// One idle reply is not enough: a synchronous initiator may read a ping together with the status before it.
const REPLIES_NEEDED: u8 = 2;

#[derive(Debug)]
struct IdlePing {
    target_transfer_tag: u32,
    exp_cmd_sn: Serial,
    is_answered: bool,
}

/// Counts a connection's idle replies.
#[derive(Debug, Default)]
pub(super) struct IdleReplies {
    /// The latest keepalive ping, if the connection had no task then.
    ping: Option<IdlePing>,
    count: u8,
}

impl IdleReplies {
    /// Records a keepalive ping, and evaluates the previous one.
    pub(super) fn pinged(&mut self, target_transfer_tag: u32, exp_cmd_sn: Serial, has_tasks: bool) {
        if self.ping.as_ref().is_some_and(|ping| ping.is_answered && ping.exp_cmd_sn == exp_cmd_sn) {
            self.count = self.count.saturating_add(1);
        }
        self.ping = (!has_tasks).then_some(IdlePing { target_transfer_tag, exp_cmd_sn, is_answered: false });
    }

    pub(super) fn answered(&mut self, target_transfer_tag: u32) {
        if let Some(ping) = &mut self.ping {
            ping.is_answered |= ping.target_transfer_tag == target_transfer_tag;
        }
    }

    /// Discards incomplete evidence after a silence, so that coincidences do not add up in a long session.
    pub(super) fn silence_ended(&mut self) {
        if !self.is_event_driven() {
            *self = Self::default();
        }
    }

    pub(super) fn is_event_driven(&self) -> bool {
        self.count >= REPLIES_NEEDED
    }
}
