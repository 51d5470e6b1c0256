//! The watchdog's decisions, without a clock and without I/O.
//!
//! A ping queues behind the other work of its thread or client, so a late ping alone does not prove a hang. While its
//! ping is outstanding, a shard or data client is stuck after the first of these times:
//!
//! | time | counted from | detects |
//! |---|---|---|
//! | [`PING_TIMEOUT`] | the last callback of the client; for a shard, the ping | a thread that hangs |
//! | [`REPLY_TIMEOUT`] | the last reply from an OSD | a client whose connections are dead |
//! | [`BACKLOG_TIMEOUT`] | the ping | everything else |
//!
//! The first two exclude the time in which the process [waited for a CPU](super::cpu_waits). Once a component is
//! stuck, only progress ends that finding. Only the first time applies to the control client, whose lack of replies the
//! leader judges. After an outage of Ceph, the last two wait until the client has had [time to reconnect](reconnect_time).

use std::collections::BTreeMap;
use std::ops::RangeInclusive;
use std::time::Duration;

use lus_map::ClientAddr;
use lus_map::liveness::limits::{BACKLOG_TIMEOUT, CUT_THRESHOLD, PING_TIMEOUT};
use tokio::time::Instant;

use crate::recovery::reconnect_time;

/// Replaces `PING_TIMEOUT` for a client for large images, which a group snapshot keeps busy for seconds.
pub(super) const LARGE_CLIENT_TIMEOUT: Duration = Duration::from_secs(15);
/// How long a data client whose callbacks run may go without a reply from any OSD. Replies to librbd's own requests,
/// such as those that renew the watches of a thousand images, cannot be observed.
const REPLY_TIMEOUT: Duration = Duration::from_secs(15);
/// How long a stuck data client may go without a reply of its own. TCP's backoff can keep a working connection silent
/// for about this long.
const DEAD_TIMEOUT: Duration = Duration::from_secs(120);
/// How often the watchdog pings each I/O thread and RADOS client.
pub(super) const PING_INTERVAL: Duration = Duration::from_secs(1);
/// If more than this time passes between two watchdog checks, the watchdog itself was stalled.
pub(super) const GAP: Duration = Duration::from_millis(1500);

/// A component that the watchdog pings.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Component {
    /// An I/O thread (shard), identified by its index.
    Shard(usize),
    /// A RADOS client for image I/O, pinged with an operation on the map object.
    Data(ClientAddr),
    /// The RADOS client for the map and for fencing (the control client), pinged with an operation on the map object.
    Control,
    /// The monitors, pinged through the control client.
    Monitors,
}

impl Component {
    fn is_of_rados(&self) -> bool {
        !matches!(self, Self::Shard(_))
    }
}

impl std::fmt::Display for Component {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            Self::Shard(index) => write!(f, "shard {index}"),
            Self::Data(addr) => write!(f, "the RADOS data client {addr}"),
            Self::Control => f.write_str("the RADOS control client"),
            Self::Monitors => f.write_str("the monitors"),
        }
    }
}

/// A ping without a response.
#[derive(Clone, Copy, Debug)]
struct Outstanding {
    asked: Instant,
    /// The start of the time in which the component's thread was not seen to run.
    ran: Instant,
    /// The start of the time in which no OSD was seen to reply to the component.
    replied: Instant,
    /// Like `ran`, but without the allowance for waits for a CPU.
    last_ran: Instant,
    /// The start of the time in which the component was stuck and got no reply of its own, although the control client did.
    unanswered: Instant,
    /// True if the last check found the component stuck.
    is_stuck: bool,
}

impl Outstanding {
    fn new(now: Instant) -> Self {
        Self { asked: now, ran: now, replied: now, last_ran: now, unanswered: now, is_stuck: false }
    }
}

/// The ping state of one component.
#[derive(Clone, Copy, Debug, Default)]
struct PingState {
    ping: Option<Outstanding>,
    /// When the most recently answered ping was sent.
    answered: Option<Instant>,
    /// True if the outstanding ping's timeout has been restarted because all of RADOS was stalled. That is allowed only
    /// once per ping.
    spared: bool,
    /// Until this time, the outstanding ping may be waiting for its client to reconnect after an outage.
    reconnects_until: Option<Instant>,
    /// The component's own timeout, if it is not `PING_TIMEOUT`.
    timeout: Option<Duration>,
    /// True while a ping of the client's callback thread is outstanding.
    pings_callbacks: bool,
    /// The client's count of replies at the last check.
    replies: u64,
}

impl PingState {
    /// The outstanding ping, unless the component is stuck. More time for a stuck component would look like a recovery,
    /// and the watchdog would forget the images that have hung it.
    fn extendable(&mut self) -> Option<&mut Outstanding> {
        self.ping.as_mut().filter(|ping| !ping.is_stuck)
    }

    fn restart(&mut self, now: Instant) {
        if let Some(ping) = self.extendable() {
            *ping = Outstanding::new(now);
        }
    }

    fn has_stalled(&self, now: Instant) -> bool {
        self.ping.is_some_and(|ping| now >= ping.ran + self.timeout.unwrap_or(PING_TIMEOUT))
    }

    fn has_timed_out(&self, now: Instant) -> bool {
        self.ping.is_some_and(|ping| {
            let is_silent = now >= ping.replied + REPLY_TIMEOUT || now >= ping.asked + BACKLOG_TIMEOUT;
            self.has_stalled(now) || (is_silent && self.reconnects_until.is_none_or(|until| now >= until))
        })
    }
}

/// The reason why a daemon resets its sessions and refuses logins.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Isolation {
    /// Neither monitors nor OSDs respond, and another daemon may have taken over.
    RadosSilent,
    /// The OSDs have not responded for `PING_TIMEOUT`, but respond to another daemon.
    OsdsSilent,
    /// The daemon is [self-isolated](crate::self_isolation).
    SelfIsolated,
}

impl std::fmt::Display for Isolation {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let seconds = PING_TIMEOUT.as_secs();
        match self {
            Self::RadosSilent => f.write_str("no answer from RADOS, and another daemon may have taken over"),
            Self::OsdsSilent => {
                write!(f, "no answer from the OSDs for {seconds} s, which answer another daemon")
            }
            Self::SelfIsolated => f.write_str("no link to another daemon"),
        }
    }
}

/// The result of one watchdog check.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Findings {
    /// An I/O thread or RADOS client that has stopped answering pings, if any.
    pub(super) stuck: Option<Component>,
    /// Set if the daemon must not serve. The watchdog decides that, because it depends on the other daemons.
    pub(super) isolation: Option<Isolation>,
    /// True if RADOS has been completely unresponsive for `CUT_THRESHOLD`.
    pub(super) cut: bool,
}

/// Tracks the outstanding pings and derives the watchdog's findings. It reads no clock and does no I/O.
#[derive(Debug)]
pub(super) struct PingTracker {
    pulses: BTreeMap<Component, PingState>,
    /// When any client last got a response from RADOS.
    heard: Instant,
    /// When any client last got a response from an OSD.
    osd_heard: Instant,
    /// The send times of the first and last ping in the control client's latest series of promptly answered pings.
    pub(super) prompt: Option<RangeInclusive<Instant>>,
    completions: u64,
    last: Instant,
}

impl PingTracker {
    /// Creates a tracker in which every component is healthy at `now`.
    pub(super) fn new(now: Instant) -> Self {
        Self { pulses: BTreeMap::new(), heard: now, osd_heard: now, prompt: None, completions: 0, last: now }
    }

    /// Stops tracking the components for which `keep` returns false.
    pub(super) fn retain(&mut self, keep: impl Fn(&Component) -> bool) {
        self.pulses.retain(|who, _| keep(who));
    }

    /// Records a ping to `who` and returns true, unless a ping is still outstanding.
    pub(super) fn start_ping(&mut self, who: &Component, now: Instant) -> bool {
        let pulse = self.pulses.entry(who.clone()).or_default();
        let asks = pulse.ping.is_none();
        if asks {
            (pulse.ping, pulse.spared, pulse.reconnects_until) = (Some(Outstanding::new(now)), false, None);
        }
        asks
    }

    pub(super) fn set_timeout(&mut self, who: &Component, timeout: Duration) {
        self.pulses.entry(who.clone()).or_default().timeout = Some(timeout);
    }

    /// Records a ping response from `who`.
    pub(super) fn answered(&mut self, who: &Component, now: Instant) {
        if who.is_of_rados() {
            self.heard = now;
        }
        if matches!(who, Component::Control | Component::Data(_)) {
            self.osd_heard = now;
        }
        let Some(pulse) = self.pulses.get_mut(who) else { return };
        let asked = pulse.ping.take().map(|ping| ping.asked);
        pulse.answered = asked;
        let waited = asked.map_or(Duration::ZERO, |asked| now.saturating_duration_since(asked));
        if let (Component::Control, Some(asked)) = (who, asked) {
            let start = self.prompt.as_ref().map_or(asked, |period| *period.start());
            self.prompt = (waited < PING_INTERVAL).then_some(start..=asked);
        }
        if *who == Component::Control && waited >= CUT_THRESHOLD {
            for (_, pulse) in self.pulses.iter_mut().filter(|(who, _)| matches!(who, Component::Data(_))) {
                if reconnect_time(waited) > REPLY_TIMEOUT && pulse.extendable().is_some() {
                    pulse.reconnects_until = pulse.reconnects_until.max(Some(now + reconnect_time(waited)));
                }
                if !std::mem::replace(&mut pulse.spared, true) {
                    pulse.restart(now);
                }
            }
        }
    }

    /// Records a ping of the callback thread of `who` and returns true, unless such a ping is still outstanding.
    pub(super) fn start_callback_ping(&mut self, who: &Component) -> bool {
        self.pulses.get_mut(who).is_some_and(|pulse| !std::mem::replace(&mut pulse.pings_callbacks, true))
    }

    /// Records the response to a ping of the callback thread of `who`.
    pub(super) fn callback_ran(&mut self, who: &Component, now: Instant) {
        let Some(pulse) = self.pulses.get_mut(who) else { return };
        pulse.pings_callbacks = false;
        if let Some(ping) = &mut pulse.ping {
            (ping.ran, ping.last_ran) = (now, now);
        }
    }

    /// Records the client's count of replies from OSDs. Returns true if the count has changed.
    pub(super) fn record_replies(&mut self, who: &Component, replies: u64, now: Instant) -> bool {
        let pulse = self.pulses.entry(who.clone()).or_default();
        if std::mem::replace(&mut pulse.replies, replies) == replies {
            return false;
        }
        (self.heard, self.osd_heard) = (now, now);
        if let Some(ping) = &mut pulse.ping {
            *ping = Outstanding { asked: ping.asked, is_stuck: ping.is_stuck, ..Outstanding::new(now) };
        }
        true
    }

    /// Whether a shard or a RADOS client has left its ping unanswered for [`PING_INTERVAL`].
    pub(super) fn has_late_ping(&self, now: Instant) -> bool {
        let can_be_stuck = |who: &&Component| **who != Component::Monitors;
        self.pulses.keys().filter(can_be_stuck).any(|who| self.waiting(who, now) >= PING_INTERVAL)
    }

    /// Extends the timeouts by `time`, in which the process waited for a CPU.
    pub(super) fn record_cpu_wait(&mut self, time: Duration, now: Instant) {
        for ping in self.pulses.values_mut().filter_map(PingState::extendable) {
            (ping.ran, ping.replied) = (now.min(ping.ran + time), now.min(ping.replied + time));
        }
    }

    /// How long the outstanding ping to `who` has been waiting.
    pub(super) fn waiting(&self, who: &Component, now: Instant) -> Duration {
        self.pulses.get(who).and_then(|pulse| pulse.ping).map_or(Duration::ZERO, |ping| now - ping.asked)
    }

    /// How long the thread of `who` may not run before `who` is stuck.
    pub(super) fn timeout(&self, who: &Component) -> Duration {
        self.pulses.get(who).and_then(|pulse| pulse.timeout).unwrap_or(PING_TIMEOUT)
    }

    /// If `who` has an outstanding ping, returns a time at which its thread still ran.
    pub(super) fn last_ran(&self, who: &Component) -> Option<Instant> {
        let last_ran = self.pulses.get(who)?.ping?.last_ran;
        // The thread answered the previous ping.
        Some(last_ran.checked_sub(PING_INTERVAL).unwrap_or(last_ran))
    }

    /// Whether `who` is a data client that only a restart can revive.
    pub(super) fn is_dead(&self, who: &Component, now: Instant) -> bool {
        let ping = self.pulses.get(who).and_then(|pulse| pulse.ping);
        matches!(who, Component::Data(_)) && ping.is_some_and(|ping| now >= ping.unanswered + DEAD_TIMEOUT)
    }

    /// How long no monitor and no OSD has responded.
    pub(super) fn rados_silence(&self, now: Instant) -> Duration {
        now.saturating_duration_since(self.heard)
    }

    /// If no OSD has responded for [`PING_TIMEOUT`] since a ping, returns the first `PING_TIMEOUT` of that silence.
    pub(super) fn osd_silence(&self, now: Instant) -> Option<RangeInclusive<Instant>> {
        let start = self.pulses.get(&Component::Control)?.ping?.asked.max(self.osd_heard);
        (now >= start + PING_TIMEOUT).then(|| start..=start + PING_TIMEOUT)
    }

    /// Checks the ping timeouts at `now`. A change in `completions`, the count of completed initiator I/O, shows that
    /// RADOS is responding.
    pub(super) fn check(&mut self, now: Instant, completions: u64) -> Findings {
        let has_paused = now.saturating_duration_since(self.last) > GAP;
        if has_paused {
            (self.heard, self.prompt) = (now, None);
            for pulse in self.pulses.values_mut() {
                pulse.restart(now);
            }
        }
        self.last = now;
        if self.completions != completions {
            (self.completions, self.heard, self.osd_heard) = (completions, now, now);
            // Host I/O is not counted for each client.
            for ping in self.pulses.values_mut().filter_map(|pulse| pulse.ping.as_mut()) {
                ping.replied = now;
            }
        }
        let control = self.pulses.get(&Component::Control).and_then(|pulse| pulse.answered);
        let data = self.pulses.iter().filter(|(who, _)| matches!(who, Component::Data(_)));
        let data = data.filter_map(|(_, pulse)| pulse.answered).max();
        let is_rados_prompt = !has_paused && self.waiting(&Component::Control, now) < PING_TIMEOUT;
        for (who, pulse) in &mut self.pulses {
            let Some(ping) = pulse.ping else { continue };
            // If another client got a response to a later ping, RADOS is healthy and only this client is stuck.
            let is_stuck = match who {
                Component::Shard(_) => pulse.has_timed_out(now),
                Component::Data(_) => pulse.has_timed_out(now) && control > Some(ping.asked),
                Component::Control => pulse.has_stalled(now) && data > Some(ping.asked),
                Component::Monitors => false,
            };
            let unanswered = if is_stuck && is_rados_prompt { ping.unanswered } else { now };
            pulse.ping = Some(Outstanding { is_stuck, unanswered, ..ping });
        }
        let stuck = self.pulses.iter().find(|(_, pulse)| pulse.ping.is_some_and(|ping| ping.is_stuck));
        Findings {
            stuck: stuck.map(|(who, _)| who.clone()),
            isolation: None,
            cut: self.rados_silence(now) >= CUT_THRESHOLD,
        }
    }
}

#[cfg(test)]
mod tests;
