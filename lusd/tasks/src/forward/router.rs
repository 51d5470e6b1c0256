//! The interface through which a forwarder finds and reaches other daemons. The control plane implements it.

use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;

use lus_map::{InstanceKey, LuId};
use lusd_common::peer_socket::PeerSocket;

/// Resolves to a connection to a peer daemon that is ready for an iSCSI login.
pub type Connecting = Pin<Box<dyn Future<Output = io::Result<PeerSocket>> + Send>>;

/// Locates peer daemons and connects to them.
pub trait PeerRouter: Send + Sync {
    /// Returns the peers that are up, starting with the owner of `unit` according to the map.
    fn candidates(&self, unit: &LuId) -> Vec<InstanceKey>;
    /// Returns true if `daemon` has neither stopped nor been declared dead.
    fn is_up(&self, daemon: &InstanceKey) -> bool;
    /// Returns true if the owner of `unit` is alive and reachable by others, but not by this daemon.
    fn is_partitioned(&self, unit: &LuId) -> bool;
    /// Returns true if `unit` has been removed from the cluster.
    fn is_removed(&self, unit: &LuId) -> bool;
    /// Returns true if `daemon` is too old to know [`is_confirmed`](super::ForwardHeader::is_confirmed).
    fn ignores_confirmed_flag(&self, _daemon: &InstanceKey) -> bool {
        false
    }
    /// Returns true if `daemon` is so old that it may never respond to a forwarded command that a reset has aborted.
    fn aborts_silently(&self, _daemon: &InstanceKey) -> bool {
        false
    }
    /// Opens a connection to the peer `to`.
    fn connect(&self, to: &InstanceKey) -> Connecting;
    /// Returns the time that the peer `of` last reported on its own clock, or `None` if it has not reported one yet.
    /// Forwarded commands are timestamped in the receiver's clock.
    fn clock(&self, of: &InstanceKey) -> Option<Duration>;
    /// Returns how long ago, at least, that report arrived. Call it after [`PeerRouter::clock`].
    fn clock_age(&self, _of: &InstanceKey) -> Duration {
        Duration::ZERO
    }
    /// Returns this daemon's own clock, which it reports to its peers.
    fn now(&self) -> Duration;
}

/// Shared handle to the peer router.
pub type SharedRouter = Arc<dyn PeerRouter>;
