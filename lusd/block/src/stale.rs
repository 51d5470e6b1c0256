//! The rule against stale writes, for both protocols and for local and forwarded commands. See
//! doc/internals/stale-writes.md.
//!
//! A *change* is a command that modifies data, reservations or mode pages. It is dated only by what its host has
//! acknowledged ([`Proof`]). The LU's owner then decides:
//!
//! | proven time | since then, the LU was used by | ruling |
//! |---|---|---|
//! | within the stall bound | anybody | start |
//! | older | no other session | start, with the blocks locked |
//! | older | other hosts | ask: start once the host has answered a ping |
//! | older | another session of the same host | refuse |
//! | older | unknown sessions, at another owner | have the host send it again |
//!
//! Against a change that could have started, but waits at the owner, only the uses of its own blocks count ([`Watch`]).
//!
//! Every command records its use before it checks the range locks, and a late change locks its blocks before the final
//! ruling. So a newer command either appears in the history or waits for the change.

mod check;
mod history;
pub mod limits;

use std::time::{Duration, Instant};

use lusd_scsi::{BlockOp, Range};

pub use self::check::Check;
pub use self::history::{NewerData, UseHistory, UsedBy, User, Watch};

/// Stands for the blocks of a command that affects the whole LU, or whose blocks are not known yet.
pub const ALL_BLOCKS: Range = Range { offset: 0, len: u64::MAX };

/// Stands for the blocks of a command that only reports the LU's state. It overlaps nothing but [`ALL_BLOCKS`].
pub const LU_STATE: Range = Range { offset: u64::MAX - 1, len: 1 };

/// Returns the blocks on which `op` must keep its order with other commands.
pub fn blocks_of(op: &BlockOp) -> &[Range] {
    if let BlockOp::Erase(_) = op { &[ALL_BLOCKS] } else { op.ranges() }
}

/// Returns true if `time` is more than `bound` before `now`.
#[inline]
pub fn is_older(time: Instant, bound: Duration, now: Instant) -> bool {
    // Adding to an `Instant` costs half as much as subtracting two.
    time.checked_add(bound).is_some_and(|until| until < now)
}

/// The evidence that a host had not given a command up.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Proof {
    /// The *proven time*: when the daemon sent something that the host returned while it still waited for the command.
    pub time: Instant,
    /// True if an iSCSI host gave the proof after it had sent the command. Its timeout was already running then, so it
    /// may have switched to another session right afterwards.
    pub is_confirmation: bool,
}

impl Proof {
    /// The proof of an acknowledgement, for something that the daemon sent at `time`.
    #[inline]
    pub fn acknowledged(time: Instant) -> Self {
        Self { time, is_confirmation: false }
    }

    /// The proof of a late command whose host has answered a request that was sent after `time`.
    pub fn confirmed(time: Instant) -> Self {
        Self { time, is_confirmation: Check::Confirmation.is_on() }
    }

    /// Returns true if a change with this proof needs a [`Ruling`].
    #[inline]
    pub fn is_late(&self, now: Instant, stall_bound: Duration) -> bool {
        self.is_confirmation || is_older(self.time, stall_bound, now) && Check::Age.is_on()
    }
}

/// The decision about a change.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Ruling {
    /// The change cannot overwrite newer data.
    Start,
    /// The change must wait until its host has answered a ping.
    Ask,
    /// The host itself may have moved on. An answer helps only if it vouches for each command, as in NVMe.
    Refuse,
    /// Like `Refuse`, because the uses at another owner are unknown.
    Moved,
}

/// The facts on which a change is judged.
#[derive(Clone, Debug)]
pub struct Change {
    /// The session that sent the change.
    pub user: User,
    /// The change's proof.
    pub proof: Proof,
    /// When the daemon sent the newest PDU that the host has acknowledged since, without aborting the change.
    pub answered: Instant,
}

impl Change {
    /// Applies the rule at `now`.
    pub fn ruling(&self, history: &UseHistory, now: Instant, stall_bound: Duration) -> Ruling {
        self.watched_ruling(history, None, now, stall_bound)
    }

    /// Applies the rule to a change that had the ruling `Start` after its `watch` began.
    pub fn watched_ruling(
        &self,
        history: &UseHistory,
        watch: Option<&Watch>,
        now: Instant,
        stall_bound: Duration,
    ) -> Ruling {
        if !self.proof.is_late(now, stall_bound) {
            return Ruling::Start;
        }
        let is_silent = is_older(self.answered.max(self.proof.time), stall_bound, now);
        let used_by = history.used_since(&self.user, self.proof.time);
        match watch.map_or(used_by, |watch| watch.used_by().min(used_by)) {
            UsedBy::Nobody if Check::Alone.is_on() => Ruling::Start,
            UsedBy::OwnHost if Check::OwnHost.is_on() => Ruling::Refuse,
            UsedBy::OtherOwner => Ruling::Moved,
            UsedBy::OtherHosts if !Check::OtherHosts.is_on() => Ruling::Start,
            _ if is_silent => Ruling::Ask,
            _ => Ruling::Start,
        }
    }
}

#[cfg(test)]
mod tests;
