//! Tells a host that pauses from a host that is cut off.
//!
//! Firmware and programs on libiscsi's synchronous API read their socket only during a command. They leave pings
//! unanswered, but their TCP acknowledges them. From the first such ping on, TCP keepalive watches the network.
//!
//! An event-driven host never pauses. If it is silent although its TCP responds, it is hung or its data is delayed.

use std::time::{Duration, Instant};

use lusd_tcp::{listener, tcp_info};
use socket2::{SockRef, TcpKeepalive};

use super::Connection;

/// Interval of TCP keepalive probes, and of the checks of their result, while a host ignores a ping.
pub(super) const WATCH_INTERVAL: Duration = Duration::from_secs(1);
/// A ping counts as ignored after this time. A younger one may have crossed the host's next command.
const PING_IGNORED_AFTER: Duration = Duration::from_millis(100);
/// How long after an outage a segment from before it may still arrive: TCP's longest retransmission timeout.
const RETRANSMISSION_MAX: Duration = Duration::from_secs(120);

/// The state of the network while a host ignores a ping.
#[derive(Default)]
pub(super) struct NetworkWatch {
    /// True while TCP sends a keepalive probe every [`WATCH_INTERVAL`].
    pub(super) is_active: bool,
    /// The last time at which the host's TCP did not respond. It is kept until the host answers, because the input from
    /// before an outage may arrive in parts, with further silences between them.
    pub(super) last_outage: Option<Instant>,
}

impl Connection {
    /// Returns true if the initiator may be one that reads its socket only during a command.
    pub(super) fn may_pause(&self) -> bool {
        self.via.is_none() && !self.proto.is_event_driven()
    }

    /// Checks the TCP of a host that has not answered a ping, and keeps the connection open while it responds.
    pub(super) fn watch_network(&mut self, now: Instant) {
        let Some(pinged) = self.proto.unanswered_ping() else {
            if self.probe.is_none() {
                self.watch.last_outage = None;
            }
            return self.stop_watching();
        };
        let is_alive = self.is_tcp_alive();
        if is_alive {
            self.proto.extend_ping(now);
        }
        if now.saturating_duration_since(pinged) < WATCH_INTERVAL {
            return;
        }
        let keepalive = TcpKeepalive::new().with_time(WATCH_INTERVAL).with_interval(WATCH_INTERVAL);
        self.watch.is_active = self.watch.is_active
            || self
                .socket
                .stream
                .tcp()
                .is_none_or(|tcp| SockRef::from(tcp).set_tcp_keepalive(&keepalive).is_ok());
        if !is_alive || !self.watch.is_active {
            self.watch.last_outage = Some(now);
        }
    }

    /// Returns true if the silence that has just ended was a pause: the host ignored a ping on a working network.
    pub(super) fn has_paused(&self, now: Instant) -> bool {
        let is_older = |at: Instant, age| now.saturating_duration_since(at) >= age;
        self.may_pause()
            && self.proto.unanswered_ping().is_some_and(|at| is_older(at, PING_IGNORED_AFTER))
            && self.watch.last_outage.is_none_or(|at| is_older(at, RETRANSMISSION_MAX))
            && self.is_tcp_alive()
    }

    pub(super) fn stop_watching(&mut self) {
        if std::mem::take(&mut self.watch.is_active)
            && let Some(tcp) = self.socket.stream.tcp()
        {
            // After a failure the probes merely stay more frequent.
            let _ = listener::set_default_keepalive(&SockRef::from(tcp));
        }
    }

    fn is_tcp_alive(&self) -> bool {
        self.has_acknowledged_all()
            && !self
                .socket
                .stream
                .tcp()
                .is_some_and(|tcp| tcp_info::has_missed_keepalive(tcp).unwrap_or(true))
    }
}
