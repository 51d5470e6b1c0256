//! The interface to the links between daemons. [`Peers`] implements it over TCP, and the simulation over its own
//! network.

use std::ops::RangeInclusive;
use std::time::Duration;

use lus_map::{Epoch, InstanceKey};
use lusd_peer::{LinkSnapshot, Peers};
use lusd_tasks::forward::Connecting;
use tokio::sync::watch;
use tokio::time::Instant;

/// This daemon's links to the other daemons.
pub trait PeerLinks: Send + Sync {
    /// Subscribes to the connectivity between the daemons.
    fn connectivity(&self) -> watch::Receiver<LinkSnapshot>;
    /// Returns the oldest map epoch under which this daemon [may serve](lus_map::access::obsolescence), according to the
    /// heartbeats of the other daemons.
    fn required_epoch(&self) -> Epoch;
    /// Sets whether heartbeats report that this daemon cannot reach RADOS.
    fn set_cut(&self, cut: bool);
    /// Tells the other daemons that the control client had a reply from an OSD at `at`.
    fn set_progress(&self, at: Instant);
    /// Tells the other daemons the latest period in which the OSDs answered every ping of this daemon promptly.
    fn set_osds_answered(&self, _period: RangeInclusive<Instant>) {}
    /// Whether the OSDs are known to have answered some other daemon promptly throughout `period`.
    fn osds_answered_a_peer(&self, _period: RangeInclusive<Instant>) -> bool {
        false
    }
    /// Tells the other daemons since when new RADOS clients have been timing out, if they are.
    fn set_unreachable_since(&self, _since: Option<Instant>) {}
    /// Opens a connection to the peer `to`, for forwarded commands.
    fn connect(&self, to: &InstanceKey) -> Connecting;
    /// Returns the last clock reading that the peer daemon `of` sent in a heartbeat, or `None` if it has not sent one
    /// yet.
    fn clock(&self, of: &InstanceKey) -> Option<Duration>;
    /// Returns how long ago, at least, that reading arrived.
    fn clock_age(&self, _of: &InstanceKey) -> Duration {
        Duration::ZERO
    }
    /// Returns the current reading of the clock that this daemon reports in its heartbeats.
    fn now(&self) -> Duration;
}

impl PeerLinks for Peers {
    fn connectivity(&self) -> watch::Receiver<LinkSnapshot> {
        Peers::connectivity(self)
    }

    fn required_epoch(&self) -> Epoch {
        Peers::required_epoch(self)
    }

    fn set_cut(&self, cut: bool) {
        Peers::set_cut(self, cut);
    }

    fn set_progress(&self, at: Instant) {
        Peers::set_progress(self, at);
    }

    fn set_osds_answered(&self, period: RangeInclusive<Instant>) {
        Peers::set_osds_answered(self, period);
    }

    fn osds_answered_a_peer(&self, period: RangeInclusive<Instant>) -> bool {
        Peers::osds_answered_a_peer(self, period)
    }

    fn set_unreachable_since(&self, since: Option<Instant>) {
        Peers::set_unreachable_since(self, since);
    }

    fn connect(&self, to: &InstanceKey) -> Connecting {
        let (peers, to) = (self.clone(), to.clone());
        Box::pin(
            async move { Peers::connect(&peers, &to).await.map_err(std::io::Error::other)?.into_socket() },
        )
    }

    fn clock(&self, of: &InstanceKey) -> Option<Duration> {
        Peers::clock(self, of).newest()
    }

    fn clock_age(&self, of: &InstanceKey) -> Duration {
        Peers::clock_age(self, of)
    }

    fn now(&self) -> Duration {
        Peers::now(self)
    }
}
