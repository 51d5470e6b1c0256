//! Limits the number of pending logins and discovery sessions per portal, so that connections that never log in cannot
//! lock out other hosts.

use std::collections::{BTreeMap, HashMap};
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::{Duration, Instant};

use lusd_common::clock;
use tracing::warn;

use super::handle::ConnectionHandle;

/// Minimum interval between warnings about evicted logins.
const LOG_INTERVAL: Duration = Duration::from_secs(5);

/// Pending logins at one portal, keyed by connection ID and therefore oldest first.
type AtPortal = BTreeMap<u64, (IpAddr, Arc<ConnectionHandle>)>;

/// Tracks connections that are still logging in or are discovery sessions, per portal.
#[derive(Debug, Default)]
pub(crate) struct Logins {
    at: HashMap<SocketAddr, AtPortal>,
    /// Portal of each tracked connection, by connection ID.
    pub(crate) portal_of: HashMap<u64, SocketAddr>,
    quiet_until: Option<Instant>,
}

impl Logins {
    /// Tracks a connection that is logging in. If the portal now has more than `max` pending logins, removes one and
    /// returns its connection for eviction.
    pub(crate) fn begin(
        &mut self,
        handle: &Arc<ConnectionHandle>,
        portal: SocketAddr,
        peer: IpAddr,
        max: usize,
    ) -> Option<Arc<ConnectionHandle>> {
        let here = self.at.entry(portal).or_default();
        here.insert(handle.id, (peer, handle.clone()));
        self.portal_of.insert(handle.id, portal);
        if here.len() <= max {
            return None;
        }
        let victim = victim(here)?;
        let (from, victim) = here.remove(&victim)?;
        self.portal_of.remove(&victim.id);
        let now = clock::now();
        if self.quiet_until.is_none_or(|until| now >= until) {
            self.quiet_until = Some(now + LOG_INTERVAL);
            warn!(%portal, %from, max, "too many pending logins; closing the oldest");
        }
        Some(victim)
    }

    /// Stops tracking a connection that has logged in or closed.
    pub(crate) fn end(&mut self, id: u64) {
        let Some(portal) = self.portal_of.remove(&id) else { return };
        if let Some(here) = self.at.get_mut(&portal) {
            here.remove(&id);
            if here.is_empty() {
                self.at.remove(&portal);
            }
        }
    }
}

/// Picks the connection to evict: the oldest one of the address with the most pending logins.
fn victim(here: &AtPortal) -> Option<u64> {
    let mut counts: HashMap<IpAddr, usize> = HashMap::new();
    for (peer, _) in here.values() {
        *counts.entry(*peer).or_default() += 1;
    }
    let most = counts.values().max().copied()?;
    here.iter().find(|(_, (peer, _))| counts.get(peer) == Some(&most)).map(|(id, _)| *id)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::registry::{Sessions, Stop};

    #[test]
    fn login_limit_closes_the_oldest_pending_login_of_the_busiest_address() {
        let sessions = Sessions::default();
        let portal: SocketAddr = "192.0.2.1:3260".parse().unwrap();
        let [honest, hostile]: [IpAddr; 2] = ["192.0.2.10", "192.0.2.11"].map(|ip| ip.parse().unwrap());
        let begin = |peer, portal| {
            let handle = sessions.register(Arc::default(), peer);
            sessions.begin_login(&handle, portal, peer, 3);
            handle
        };
        let first = begin(honest, portal);
        let flood: Vec<_> = (0..5).map(|_| begin(hostile, portal)).collect();
        let stops: Vec<_> = flood.iter().map(|handle| handle.stop()).collect();
        assert_eq!(stops, [Stop::Evict, Stop::Evict, Stop::Evict, Stop::No, Stop::No]);
        assert_eq!((first.stop(), sessions.logins()), (Stop::No, 3));
        // The limit on pending logins applies to each portal separately.
        let other = begin(hostile, "192.0.2.2:3260".parse().unwrap());
        assert_eq!((other.stop(), sessions.logins()), (Stop::No, 4));
        // A completed login frees its slot, and so does a closed connection.
        sessions.end_login(&first);
        sessions.unregister(&flood[3], None);
        begin(hostile, portal);
        begin(hostile, portal);
        assert_eq!((flood[4].stop(), sessions.logins()), (Stop::No, 4));
        for handle in flood {
            sessions.unregister(&handle, None);
        }
        assert_eq!(sessions.logins(), 3);
    }
}
