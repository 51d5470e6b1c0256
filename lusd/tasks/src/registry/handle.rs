//! The handle through which other tasks wake or close a connection.

use std::net::IpAddr;
use std::sync::atomic::Ordering::{Relaxed, SeqCst};
use std::sync::atomic::{AtomicBool, AtomicU8, AtomicU64};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use lus_map::secrets::ProvenKeys;
use lusd_common::observed::Observed;
use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio::time::timeout;

use super::silence::Silenced;

/// How long [`end_connections`] waits for a clean close, and then for the reset.
const END_TIMEOUTS: [(Stop, Duration); 2] =
    [(Stop::Close, Duration::from_secs(3)), (Stop::Reset, Duration::from_secs(2))];

/// A request for a connection to close, in increasing order of urgency.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
#[repr(u8)]
pub enum Stop {
    /// No close was requested.
    No = 0,
    /// Ask the host to log out, because its LUs are now served by other daemons.
    Logout = 1,
    /// Close gracefully, because a Logout Request on another connection of the session has logged out this connection.
    LoggedOut = 2,
    /// Close gracefully: complete in-flight commands, then notify the host. Used when the daemon stops or the host
    /// loses access.
    Close = 3,
    /// Send a TCP reset immediately, because there are too many pending logins.
    Evict = 4,
    /// Send a TCP reset immediately, because the session was reinstated or its commands must not get a response.
    Reset = 5,
}

/// Handle through which other tasks can wake or close a connection.
#[derive(Debug)]
pub struct ConnectionHandle {
    /// Identifies the handle. Unique within this run of the daemon, unlike the ID of a connection within its session.
    pub id: u64,
    pub(super) peer: IpAddr,
    stop: AtomicU8,
    forwarded_io: AtomicU64,
    /// A login from the same address has reinstated the connection's session.
    pub(super) displaced_by_same_address: AtomicBool,
    /// The generation of the view that the connection enforces, or `u64::MAX` while it can start no command.
    pub(crate) enforced: AtomicU64,
    /// The keys that the host has proved on this connection.
    pub keys: Mutex<ProvenKeys>,
    /// Wakes the connection's task.
    pub notify: Arc<Notify>,
    pub(super) gone: Observed<bool>,
    pub(super) silenced: OnceLock<Silenced>,
}

impl ConnectionHandle {
    pub(super) fn new(id: u64, peer: IpAddr, notify: Arc<Notify>) -> Arc<Self> {
        let (stop, forwarded_io, displaced_by_same_address, gone) = Default::default();
        Arc::new(Self {
            id,
            peer,
            stop,
            forwarded_io,
            displaced_by_same_address,
            enforced: u64::MAX.into(),
            keys: Mutex::default(),
            notify,
            gone,
            silenced: OnceLock::new(),
        })
    }

    /// Returns the IP address of the connection's peer.
    pub fn peer(&self) -> IpAddr {
        self.peer
    }

    /// Returns the number of reads and writes that the connection has forwarded to other daemons.
    pub fn forwarded_io(&self) -> u64 {
        self.forwarded_io.load(Relaxed)
    }

    /// Counts a forwarded read or write.
    pub(crate) fn count_forwarded_io(&self) {
        self.forwarded_io.fetch_add(1, Relaxed);
    }

    /// Returns the pending close request, if any.
    pub fn stop(&self) -> Stop {
        match self.stop.load(SeqCst) {
            0 => Stop::No,
            1 => Stop::Logout,
            2 => Stop::LoggedOut,
            3 => Stop::Close,
            4 => Stop::Evict,
            _ => Stop::Reset,
        }
    }

    /// Returns `Some` if the host must not notice that the connection is reset.
    pub fn silenced(&self) -> Option<Silenced> {
        self.silenced.get().cloned()
    }

    /// Asks the connection to close. A more urgent earlier request takes precedence.
    pub fn request_stop(&self, stop: Stop) {
        self.stop.fetch_max(stop as u8, SeqCst);
        self.notify.notify_one();
    }

    /// Returns true once the connection has closed. A closed connection starts no more commands, and any of its
    /// operations still in flight in RADOS keep their block ranges locked against later I/O.
    pub fn is_gone(&self) -> bool {
        self.gone.get()
    }

    /// Waits until the connection has ended.
    pub async fn gone(&self) {
        self.gone.wait_for(|gone| gone).await;
    }
}

/// Closes the connections, and resets those that do not close in time. Returns false if one has not ended even then,
/// because its shard is stalled.
pub async fn end_connections(handles: &[Arc<ConnectionHandle>]) -> bool {
    for (stop, within) in END_TIMEOUTS {
        handles.iter().for_each(|handle| handle.request_stop(stop));
        let gone = async {
            for handle in handles {
                handle.gone().await;
            }
        };
        if timeout(within, gone).await.is_ok() {
            return true;
        }
    }
    false
}
