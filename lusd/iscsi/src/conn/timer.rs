//! Connection timers. Deadlines are updated lazily: traffic does not re-arm a timer, and a postponed deadline is
//! recomputed when the old one expires.

use std::time::{Duration, Instant};

use lusd_sam::Serial;

use super::{Connection, Phase};
use crate::config::Config;
use crate::error::CloseReason;
use crate::params::SessionType;
use crate::session::tasks::TaskState;

/// Shorter timeout for sessions with several connections, where one unresponsive connection blocks the commands on
/// all the others.
const SHARED_TIMEOUT: Duration = Duration::from_secs(3);

/// Interval at which a ping is considered again that [`Config::data_out_ping_delay`] has postponed.
const POSTPONED_PING_INTERVAL: Duration = Duration::from_millis(250);

/// Extra time allowed after the deadline when the target has asked the initiator to log out.
const LOGOUT_GRACE: Duration = Duration::from_secs(1);

/// An outstanding NOP-In ping.
#[derive(Clone, Copy, Debug)]
struct Ping {
    target_transfer_tag: u32,
    sent: Instant,
    /// Start of the timeout. Later than `sent` after [`Connection::extend_ping`] or [`Timers::output_sent`].
    timed_from: Instant,
    /// The unsent bytes that precede the ping in the output queue.
    bytes_ahead: usize,
    /// The StatSN of the first status after the ping.
    stat_sn: Serial,
}

#[derive(Debug)]
pub(super) struct Timers {
    /// Bytes were received since the last poll.
    pub has_received: bool,
    /// Time of the last input.
    pub last_received: Instant,
    login: Option<Instant>,
    idle: Option<Instant>,
    ping: Option<Ping>,
    /// True once the initiator has answered a NOP-In ping. From then on it must answer while it has tasks.
    answers_pings: bool,
    data_out: Option<Instant>,
    logout: Option<Instant>,
}

impl Timers {
    pub(super) fn new(now: Instant, login: Instant) -> Self {
        Self {
            has_received: false,
            last_received: now,
            login: Some(login),
            idle: None,
            ping: None,
            answers_pings: false,
            data_out: None,
            logout: None,
        }
    }

    pub(super) fn stop(&mut self) {
        (self.login, self.idle, self.ping, self.data_out, self.logout) = (None, None, None, None, None);
    }

    pub(super) fn logged_in(&mut self, now: Instant, config: &Config, session_type: SessionType) {
        self.login = None;
        self.last_received = now;
        self.idle = Some(now + idle_timeout(config, session_type));
    }

    /// Stops all timers: the rest of a logout depends only on the daemon.
    pub(super) fn logging_out(&mut self) {
        self.stop();
    }

    pub(super) fn expect_logout(&mut self, now: Instant, within_s: u16) {
        let at = now + Duration::from_secs(within_s.into()) + LOGOUT_GRACE;
        self.logout = Some(self.logout.map_or(at, |earlier| earlier.min(at)));
    }

    /// Arms the Data-Out timer, unless it is already running with an earlier deadline.
    #[inline]
    pub(super) fn expect_data(&mut self, now: Instant, within: Duration) {
        self.data_out.get_or_insert_with(|| now + within);
    }

    /// Restarts the timeout of a ping while the output ahead of it drains. The initiator cannot have seen that ping yet.
    #[inline]
    pub(super) fn output_sent(&mut self, bytes: usize, now: Instant) {
        if let Some(ping) = self.ping.as_mut().filter(|ping| ping.bytes_ahead > 0 && bytes > 0) {
            ping.bytes_ahead = ping.bytes_ahead.saturating_sub(bytes);
            ping.timed_from = now;
        }
    }

    /// Records a NOP-Out that replies to the ping with this transfer tag. Returns that ping's StatSN.
    pub(super) fn answered(&mut self, target_transfer_tag: u32) -> Option<Serial> {
        self.answers_pings = true;
        self.ping.take_if(|ping| ping.target_transfer_tag == target_transfer_tag).map(|ping| ping.stat_sn)
    }
}

fn idle_timeout(config: &Config, session_type: SessionType) -> Duration {
    match session_type {
        SessionType::Normal => config.nop_interval,
        SessionType::Discovery => config.discovery_timeout,
    }
}

impl Connection {
    /// Returns the next deadline at which [`Connection::handle_timeout`] must be called.
    #[must_use]
    pub fn next_timeout(&self) -> Option<Instant> {
        let Timers { login, idle, data_out, logout, .. } = &self.timers;
        [login, idle, data_out, logout].into_iter().flatten().min().copied()
    }

    /// Runs the expired timers. Read the socket first, or unread input is mistaken for an idle connection.
    pub fn handle_timeout(&mut self, now: Instant) {
        self.now = now;
        if std::mem::take(&mut self.timers.has_received) || self.is_waiting() || self.is_output_full() {
            // While the target has paused reading, the connection does not count as idle.
            self.timers.last_received = now;
        }
        let due = |at: Option<Instant>| at.is_some_and(|at| at <= now);
        if due(self.timers.login) && self.phase == Phase::Login {
            return self.close_for(CloseReason::LoginTimeout);
        }
        if due(self.timers.logout) {
            return self.close_for(CloseReason::LogoutTimeout);
        }
        if due(self.timers.idle) {
            self.handle_idle();
        }
        if due(self.timers.data_out) {
            self.handle_data_out_timeout();
        }
    }

    fn handle_idle(&mut self) {
        let now = self.now;
        let last = self.timers.last_received;
        // Input that acknowledges nothing new does not postpone a ping.
        let from = if self.session_type == SessionType::Normal {
            self.acknowledgements.newest_or_pinged()
        } else {
            last
        };
        let idle_at = from + idle_timeout(&self.config, self.session_type);
        if let Some(ping) = self.timers.ping {
            let until = ping.timed_from + self.nop_timeout();
            if last >= ping.sent {
                // Any input proves that the connection is alive, even without a ping reply.
                self.timers.ping = None;
            } else if now >= until {
                return self.close_for(CloseReason::NopTimeout);
            } else {
                // Check again within one interval, so that a reply is noticed in time to send the next ping.
                self.timers.idle = Some(until.min(now + self.config.nop_interval));
                return;
            }
        }
        if now < idle_at {
            self.timers.idle = Some(idle_at);
        } else if self.session_type == SessionType::Discovery {
            self.close_for(CloseReason::DiscoveryTimeout);
        } else if now < last + self.config.data_out_ping_delay
            && !self.session.window.has_others()
            && self.awaits_data()
        {
            self.timers.idle = Some(now + POSTPONED_PING_INTERVAL);
        } else {
            self.send_ping();
        }
    }

    fn awaits_data(&mut self) -> bool {
        let mut tasks = self.session.tasks.iter_mut();
        tasks.any(
            |task| matches!(&task.state, TaskState::Receiving(transfer) if transfer.has_outstanding_data()),
        )
    }

    /// Sends a ping now, unless one is outstanding. The reply acknowledges the statuses that the initiator has
    /// received.
    pub fn ping(&mut self) {
        if self.phase == Phase::FullFeature && self.timers.ping.is_none() {
            self.send_ping();
        }
    }

    /// Whether the initiator has ever answered a ping. The iPXE and UEFI initiators never do.
    #[must_use]
    pub fn answers_pings(&self) -> bool {
        self.timers.answers_pings
    }

    /// The time of the last input.
    #[must_use]
    pub fn last_received(&self) -> Instant {
        self.timers.last_received
    }

    /// True if a ping has timed out. Unless the caller uses [`Connection::extend_ping`] or input has arrived,
    /// [`Connection::handle_timeout`] closes the connection.
    #[must_use]
    pub fn is_ping_overdue(&self, now: Instant) -> bool {
        self.timers.ping.is_some_and(|ping| now >= ping.timed_from + self.nop_timeout())
    }

    /// Restarts the timeout of the outstanding ping, because the initiator's TCP is alive. No further ping is sent: an
    /// initiator that does not read its socket would run out of buffer space. Does nothing if the initiator is hung
    /// rather than idle, or if other connections of the session depend on this one.
    pub fn extend_ping(&mut self, now: Instant) {
        let is_hung = self.timers.answers_pings && self.tasks_len() > 0;
        if let Some(ping) = &mut self.timers.ping
            && !is_hung
            && !self.session.window.has_others()
        {
            ping.timed_from = now;
        }
    }

    fn nop_timeout(&self) -> Duration {
        self.limit_if_shared(self.config.nop_timeout)
    }

    /// Shortens a `timeout` that detects a dead connection, if other connections of the session depend on this one.
    #[must_use]
    pub fn limit_if_shared(&self, timeout: Duration) -> Duration {
        if self.session.window.has_others() { timeout.min(SHARED_TIMEOUT) } else { timeout }
    }

    fn send_ping(&mut self) {
        let target_transfer_tag = self.next_target_transfer_tag();
        let (sent, bytes_ahead) = (self.now, self.out.queued());
        self.timers.ping =
            Some(Ping { target_transfer_tag, sent, timed_from: sent, bytes_ahead, stat_sn: self.stat_sn });
        self.timers.idle = Some(self.now + self.config.nop_interval.min(self.nop_timeout()));
        self.acknowledgements.ping_sent(target_transfer_tag, self.now);
        self.send_nop_in(target_transfer_tag);
    }

    fn handle_data_out_timeout(&mut self) {
        let (now, timeout) = (self.now, self.config.data_out_timeout);
        let blocked = self.is_waiting() || self.is_output_full();
        let mut oldest: Option<Instant> = None;
        for task in self.session.tasks.iter_mut() {
            if let TaskState::Receiving(transfer) = &mut task.state {
                if blocked || !transfer.has_outstanding_data() {
                    transfer.progress = now;
                }
                oldest = Some(oldest.map_or(transfer.progress, |at| at.min(transfer.progress)));
            }
        }
        match oldest.map(|at| at + timeout) {
            Some(at) if at <= now => self.close_for(CloseReason::DataOutTimeout),
            next => self.timers.data_out = next,
        }
    }
}
