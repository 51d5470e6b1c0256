//! Detects persistent faults of the outgoing link to another daemon, and describes them for `lus health`. The module
//! reads no clock and does no I/O.
//!
//! Only the outgoing link is checked, because forwarded commands travel in its direction: a daemon that hears its
//! peer's heartbeats may still be unable to connect to it.

use std::net::SocketAddr;
use std::time::Duration;

use lus_map::DaemonId;

/// A link fault is reported once it has lasted this long. By then a dead peer would have been marked down in the map,
/// so its death is not reported as a link fault.
const REPORT_AFTER: Duration = Duration::from_secs(10);
/// A connection to another daemon that lasts this long is stable, and resets the count of consecutive lost connections.
const STABLE_AFTER: Duration = Duration::from_secs(20);
/// A link is reported as unstable once this many connections in a row were lost before they had lasted `STABLE_AFTER`.
const LOSSES_MIN: u32 = 4;

/// An event on the outgoing link.
#[derive(Debug)]
pub(super) enum Event {
    /// The handshake succeeded. `mtu` is the packet size to which heartbeats are padded, in bytes.
    Connected { mtu: Option<usize> },
    /// The connection ended with this error.
    Lost(String),
    /// The connect or the handshake failed with this error.
    ConnectFailed(String),
}

#[derive(Debug)]
enum State {
    /// Not connected, and no attempt has failed yet.
    Connecting,
    Up {
        since: Duration,
    },
    Unreachable {
        since: Duration,
        error: String,
    },
}

/// Consecutive connections to one daemon that were each lost before they had lasted `STABLE_AFTER`.
#[derive(Debug)]
struct Losses {
    count: u32,
    since: Duration,
    last_error: String,
}

/// The recent history of the outgoing link to one daemon instance.
#[derive(Debug)]
pub(super) struct LinkHistory {
    address: SocketAddr,
    state: State,
    losses: Option<Losses>,
    mtu: Option<usize>,
}

impl LinkHistory {
    pub(super) fn new(address: SocketAddr) -> Self {
        Self { address, state: State::Connecting, losses: None, mtu: None }
    }

    pub(super) fn record(&mut self, event: Event, now: Duration) {
        match event {
            Event::Connected { mtu } => (self.state, self.mtu) = (State::Up { since: now }, mtu),
            Event::Lost(last_error) => {
                let earlier = self.losses.take().filter(|_| !self.is_stable(now));
                let (count, since) = earlier.map_or((0, now), |losses| (losses.count, losses.since));
                self.losses = Some(Losses { count: count.saturating_add(1), since, last_error });
                self.state = State::Connecting;
            }
            Event::ConnectFailed(error) => {
                let since = if let State::Unreachable { since, .. } = self.state { since } else { now };
                self.state = State::Unreachable { since, error };
            }
        }
    }

    fn is_stable(&self, now: Duration) -> bool {
        matches!(self.state, State::Up { since } if now.saturating_sub(since) >= STABLE_AFTER)
    }

    /// Describes the link's persistent fault and its remedy, or returns `None` if there is no such fault.
    pub(super) fn fault(&self, peer: &DaemonId, now: Duration) -> Option<String> {
        let (address, lasts) = (self.address, |since: Duration| now.saturating_sub(since) >= REPORT_AFTER);
        if let State::Unreachable { since, error } = &self.state
            && lasts(*since)
        {
            return Some(format!(
                "cannot connect to lus.{peer} at {address} ({error}), so its disks are not served here; \
                 if it runs, open that port in the firewall, or check the route and lus_peer_address"
            ));
        }
        let is_unstable = |losses: &&Losses| losses.count >= LOSSES_MIN && lasts(losses.since);
        let losses = self.losses.as_ref().filter(is_unstable).filter(|_| !self.is_stable(now))?;
        Some(format!(
            "the link to lus.{peer} at {address} keeps breaking ({}), so I/O to its disks fails here; \
             the likely cause is a network that drops large frames: set the same MTU on both hosts and the switches{}",
            losses.last_error,
            self.mtu.map(|mtu| format!("; test with: {}", self.ping_command(mtu))).unwrap_or_default()
        ))
    }

    /// Returns a `ping` command line that sends unfragmented packets of `mtu` bytes.
    fn ping_command(&self, mtu: usize) -> String {
        const ICMP_HEADER_BYTES: usize = 8;
        let ip_header_bytes = if self.address.is_ipv4() { 20 } else { 40 };
        let payload = mtu.saturating_sub(ip_header_bytes + ICMP_HEADER_BYTES);
        lus_map::command!("ping -c 3 -M do -s {} {}", payload, self.address.ip())
    }
}

#[cfg(test)]
mod tests {
    use lus_map::health::code::TEXT_BYTES_MAX;

    use super::*;

    fn history() -> LinkHistory {
        LinkHistory::new("192.0.2.2:7300".parse().unwrap())
    }

    fn fault(history: &LinkHistory, now_s: u64) -> Option<String> {
        history.fault(&"b".parse().unwrap(), Duration::from_secs(now_s))
    }

    fn connect(history: &mut LinkHistory, now_s: u64) {
        history.record(Event::Connected { mtu: Some(9000) }, Duration::from_secs(now_s));
    }

    /// Records `count` connection losses, `life_s` seconds apart, each with a reconnect. Returns the elapsed seconds.
    fn lose(history: &mut LinkHistory, count: u64, life_s: u64) -> u64 {
        connect(history, 0);
        for n in 1..=count {
            history.record(Event::Lost("timed out".into()), Duration::from_secs(n * life_s));
            connect(history, n * life_s);
        }
        count * life_s
    }

    #[test]
    fn connect_failures_to_a_daemon_are_reported_after_10_s_until_a_connection_succeeds() {
        let mut history = history();
        for now_s in 0..10 {
            history.record(Event::ConnectFailed("refused".into()), Duration::from_secs(now_s));
            assert_eq!(fault(&history, now_s), None);
        }
        assert!(fault(&history, 10).unwrap().contains("cannot connect to lus.b at 192.0.2.2:7300 (refused)"));
        connect(&mut history, 11);
        assert_eq!(fault(&history, 11), None);
    }

    #[test]
    fn link_that_keeps_breaking_is_reported_with_an_mtu_hint_until_it_stays_up_for_20_s() {
        let mut history = history();
        let now_s = lose(&mut history, 11, 1);
        let text = fault(&history, now_s).unwrap();
        assert!(text.contains("MTU") && text.ends_with("ping -c 3 -M do -s 8972 192.0.2.2"), "{text}");
        assert!(text.len() + 100 < TEXT_BYTES_MAX, "room for a longer name and address");
        assert!(fault(&history, now_s + 19).is_some());
        assert_eq!(fault(&history, now_s + 20), None);
        history.record(Event::Lost("timed out".into()), Duration::from_secs(now_s + 21));
        assert_eq!(fault(&history, now_s + 40), None, "the count starts again");
    }

    #[test]
    fn link_is_reported_unstable_only_after_four_short_lived_connections_over_at_least_10_s() {
        for (count, life_s, is_fault) in [(3, 10, false), (4, 10, true), (5, 1, false), (50, 20, false)] {
            let mut history = history();
            let now_s = lose(&mut history, count, life_s);
            assert_eq!(fault(&history, now_s).is_some(), is_fault, "{count} losses, {life_s} s apart");
        }
    }
}
