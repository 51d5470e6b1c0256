//! Ends the sessions of a target port's earlier placements before a session of a newer placement executes anything.
//!
//! When a floating portal moves, its hosts reconnect and repeat their writes at once, often under a new ISID. Session
//! reinstatement then ends nothing, and the first copy of a write may still be on its way through the old holder. So
//! every session carries the epoch of its port's placement, also when it is forwarded. See
//! doc/internals/decisions/0014-floating-portals.md.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use lus_map::Epoch;
use parking_lot::Mutex;

use super::handle::{ConnectionHandle, Stop};

/// How long to wait for connections that were reset to close. Their shard (thread) may be stalled. Proceeding is then
/// safe, because an LU accepts no new I/O while a stalled shard has operations in flight on it.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(2);

/// The target port that a host has connected to, and the placement of that port at the time.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct PortEpoch {
    /// The target portal group tag, which is also the relative target port ID.
    pub tag: u16,
    /// The map epoch in which a floating portal was placed on its holder. For a daemon's own port, the epoch in which
    /// the daemon started.
    pub epoch: Epoch,
    /// Whether the port is a floating portal.
    pub is_floating: bool,
}

/// The error for a session whose port has a newer placement.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Superseded;

/// Connections that have been told to close, but may not have closed yet.
#[derive(Debug, Default)]
#[must_use = "their commands may still be started until they have closed"]
pub struct Closing(pub Vec<Arc<ConnectionHandle>>);

impl Closing {
    /// Waits until the connections have closed. From then on they start nothing, and their writes in flight keep their
    /// blocks locked. Returns false on timeout, after which the caller may proceed too.
    pub async fn wait(self) -> bool {
        let closed = async {
            for handle in &self.0 {
                handle.gone().await;
            }
        };
        tokio::time::timeout(CLOSE_TIMEOUT, closed).await.is_ok()
    }
}

#[derive(Debug, Default)]
struct Port {
    /// The newest epoch of this port that the daemon knows.
    epoch: Epoch,
    /// The connections of that epoch, by handle ID.
    current: HashMap<u64, Arc<ConnectionHandle>>,
    /// Connections of earlier epochs. They have been reset, and are listed until they have closed.
    superseded: Vec<Arc<ConnectionHandle>>,
}

impl Port {
    fn raise(&mut self, epoch: Epoch) -> Closing {
        if epoch > self.epoch {
            self.epoch = epoch;
            let mut older: Vec<_> = self.current.drain().map(|(_, handle)| handle).collect();
            // A fixed order keeps simulations reproducible.
            older.sort_by_key(|handle| handle.id);
            older.iter().for_each(|handle| handle.request_stop(Stop::Reset));
            self.superseded.append(&mut older);
        }
        self.superseded.retain(|handle| !handle.is_gone());
        Closing(self.superseded.clone())
    }
}

/// The newest known epoch of each target port, with the connections that use the port.
#[derive(Debug, Default)]
pub struct PortEpochs(Mutex<HashMap<u16, Port>>);

impl PortEpochs {
    /// Admits a connection that has logged in through `port`, and resets those of the port's earlier epochs. The
    /// connection must wait for the result before it executes a command.
    ///
    /// # Errors
    /// If a newer epoch of the port is known.
    pub fn admit(&self, port: PortEpoch, handle: &Arc<ConnectionHandle>) -> Result<Closing, Superseded> {
        let mut ports = self.0.lock();
        let state = ports.entry(port.tag).or_default();
        if port.epoch < state.epoch {
            return Err(Superseded);
        }
        let closing = state.raise(port.epoch);
        state.current.insert(handle.id, handle.clone());
        Ok(closing)
    }

    /// Records that the port `tag` has reached `epoch`, and resets the connections of earlier epochs.
    pub fn raise(&self, tag: u16, epoch: Epoch) -> Closing {
        self.0.lock().entry(tag).or_default().raise(epoch)
    }

    /// Whether a newer epoch than that of `port` is known.
    pub fn is_superseded(&self, port: PortEpoch) -> bool {
        self.0.lock().get(&port.tag).is_some_and(|state| state.epoch > port.epoch)
    }

    /// Forgets a connection that has closed.
    pub(super) fn leave(&self, handle: &ConnectionHandle) {
        self.0.lock().values_mut().for_each(|port| drop(port.current.remove(&handle.id)));
    }
}

#[cfg(test)]
mod tests {
    use std::net::Ipv4Addr;

    use super::*;
    use crate::registry::Sessions;

    #[test]
    fn login_at_a_newer_epoch_of_a_target_port_resets_and_bars_older_epoch_sessions_of_only_that_port() {
        let sessions = Sessions::default();
        let [old, other, new, second, late] =
            std::array::from_fn(|_| sessions.register(Arc::default(), Ipv4Addr::LOCALHOST.into()));
        let admit = |tag, epoch, handle| {
            let port = PortEpoch { tag, epoch: Epoch(epoch), is_floating: true };
            sessions.ports.admit(port, handle).map(|closing| closing.0.len())
        };
        assert_eq!((admit(7, 10, &old), admit(8, 10, &other)), (Ok(0), Ok(0)));
        assert_eq!(admit(7, 11, &new), Ok(1));
        assert_eq!((old.stop(), other.stop(), new.stop()), (Stop::Reset, Stop::No, Stop::No));
        assert_eq!(admit(7, 11, &second), Ok(1), "every login waits until the old connection has closed");
        assert_eq!(admit(7, 10, &late), Err(Superseded));
        sessions.unregister(&old, None);
        assert!(sessions.ports.raise(7, Epoch(11)).0.is_empty());
    }
}
