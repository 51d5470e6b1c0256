//! Registry of this daemon's sessions, with one entry per I_T nexus. It ensures that a login with the same ISID
//! reinstates a session only after the old one has ended (RFC 7143 6.3.5), and lets map changes reach the connections.
//!
//! An ended session may still have operations in RADOS, which cannot be cancelled. They keep their range locks until
//! they complete (see [`Shard::orphan`](lusd_block::shard::Shard::orphan)), so a login need not wait for them.

mod duplicate_names;
mod floating_connections;
mod handle;
mod keys;
mod non_optimized;
mod pending_logins;
mod port_epochs;
mod silence;

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::sync::atomic::Ordering::SeqCst;
use std::sync::atomic::{AtomicBool, AtomicU64};

use lusd_block::service::Connections;
use lusd_common::clock;
use parking_lot::{Mutex, MutexGuard};
use tokio::sync::{Notify, watch};

use self::duplicate_names::DuplicateNameDetector;
use self::floating_connections::FloatingConnections;
pub use self::handle::{ConnectionHandle, Stop, end_connections};
pub use self::keys::{HostConnection, KeysInUse};
use self::non_optimized::NonOptimizedPathStats;
use self::pending_logins::Logins;
pub use self::port_epochs::{Closing, PortEpoch, PortEpochs, Superseded};
use self::silence::Silence;
pub use self::silence::Silenced;

/// Identifies an I_T nexus at this daemon: the initiator port (name and ISID) and the target name. The portal group tag
/// is this daemon's unless `via` or `floating` is set.
#[derive(Clone, PartialEq, Eq, Hash, Debug)]
pub struct Nexus {
    /// The InitiatorName sent at login.
    pub initiator: String,
    /// The 6-byte initiator session ID (ISID).
    pub isid: [u8; 6],
    /// TargetName, or `None` for a discovery session.
    pub target: Option<String>,
    /// If a peer daemon forwards this session's commands here, that daemon's target portal group tag.
    pub via: Option<u16>,
    /// Target portal group tag of the floating portal, if the host has connected to one.
    pub floating: Option<u16>,
}

/// Identifies a connection within its session, and the shard that runs it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ConnectionId {
    /// The session's identifier at the target (the TSIH in iSCSI).
    pub session_id: u16,
    /// The connection's identifier within its session (the CID in iSCSI).
    pub connection_id: u16,
    /// The shard that runs all connections of the session.
    pub shard: usize,
}

/// Registry entry for the current session of an I_T nexus.
#[derive(Debug)]
struct SessionEntry {
    session_id: u16,
    shard: usize,
    members: Vec<(u16, Arc<ConnectionHandle>)>,
}

/// Snapshot of a logged-in session.
#[derive(Clone, Debug)]
pub struct SessionSnapshot {
    /// The session's initiator and target.
    pub nexus: Nexus,
    /// The session's identifier at the target (the TSIH in iSCSI).
    pub session_id: u16,
    /// The shard that runs the session.
    pub shard: usize,
    /// The session's connections, each with its connection ID.
    pub members: Vec<(u16, Arc<ConnectionHandle>)>,
}

/// Why a connection cannot be added to a session.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum JoinError {
    /// No session has the given identifier.
    NoSuchSession,
    /// The session belongs to another I_T nexus.
    OtherNexus,
}

/// Registry of all connections and sessions of this daemon.
#[derive(Debug, Default)]
pub struct Sessions {
    /// The newest known placement of each target port.
    pub ports: PortEpochs,
    floating: Mutex<FloatingConnections>,
    /// Signals that a session or a connection at a floating portal has begun or ended.
    changed: Notify,
    next_id: AtomicU64,
    next_session_id: AtomicU64,
    stopping: AtomicBool,
    /// Number of open sockets.
    sockets: watch::Sender<usize>,
    /// Ordered, so that simulations are reproducible.
    connections: Mutex<BTreeMap<u64, Arc<ConnectionHandle>>>,
    nexuses: Mutex<HashMap<Nexus, SessionEntry>>,
    logins: Mutex<Logins>,
    duplicate_names: Mutex<DuplicateNameDetector>,
    non_optimized: Mutex<NonOptimizedPathStats>,
    /// Oldest first. Locked before `nexuses`.
    silences: Mutex<Vec<Arc<Silence>>>,
    /// `None` until the secrets are first loaded.
    secrets: Mutex<Option<Arc<lus_map::Secrets>>>,
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock()
}

impl Sessions {
    /// Returns true if no connection may start a command under a view older than `generation`.
    pub(crate) fn enforce(&self, generation: u64) -> bool {
        lock(&self.connections).values().all(|handle| handle.enforced.load(SeqCst) >= generation)
    }

    /// Counts reads and writes of `initiator` that another daemon forwarded here.
    pub fn record_forwarded_io(&self, initiator: &str, commands: u32) {
        lock(&self.non_optimized).record(initiator, commands, clock::now());
    }

    /// Returns the hosts that send much I/O through other daemons (non-optimized paths), although they are also logged
    /// in to this daemon, which owns the LU.
    pub fn non_optimized_hosts(&self) -> Vec<String> {
        let mut found = lock(&self.non_optimized).offenders(clock::now());
        if !found.is_empty() {
            let nexuses = lock(&self.nexuses);
            let is_here = |initiator: &String| {
                nexuses.keys().any(|nexus| {
                    nexus.via.is_none() && nexus.target.is_some() && nexus.initiator == *initiator
                })
            };
            found.retain(is_here);
        }
        found
    }

    /// Registers a new connection from `peer`, whose task waits on `notify`.
    pub fn register(&self, notify: Arc<Notify>, peer: IpAddr) -> Arc<ConnectionHandle> {
        let id = self.next_id.fetch_add(1, SeqCst);
        let handle = ConnectionHandle::new(id, peer, notify);
        self.sockets.send_modify(|sockets| *sockets += 1);
        lock(&self.connections).insert(id, handle.clone());
        if self.stopping.load(SeqCst) {
            handle.request_stop(Stop::Close);
        }
        handle
    }

    /// Tracks a pending login at `portal`. If more than `max` are then pending, evicts one and returns true. The victim
    /// is the oldest login from the IP address with the most pending logins. A real login takes milliseconds, so the
    /// evicted connection is almost certainly not trying to log in. Discovery sessions are equally short, and count as
    /// pending logins until they close.
    pub fn begin_login(
        &self,
        handle: &Arc<ConnectionHandle>,
        portal: SocketAddr,
        peer: IpAddr,
        max: usize,
    ) -> bool {
        let victim = lock(&self.logins).begin(handle, portal, peer, max);
        victim.inspect(|victim| victim.request_stop(Stop::Evict)).is_some()
    }

    /// Records that a registered connection runs between the floating portal `portal` and the host's end `peer`.
    pub fn track_floating(&self, handle: &ConnectionHandle, portal: IpAddr, peer: SocketAddr) {
        lock(&self.floating).opened(handle.id, (portal, peer));
        self.changed.notify_one();
    }

    /// Returns the hosts' ends of the open and recently closed connections of each floating portal.
    pub fn floating_connections(&self) -> BTreeMap<IpAddr, BTreeSet<SocketAddr>> {
        lock(&self.floating).by_portal(clock::now())
    }

    /// Waits until [`list`](Self::list) or [`floating_connections`](Self::floating_connections) may have changed. Only
    /// one task may wait.
    pub async fn changed(&self) {
        self.changed.notified().await;
    }

    /// Stops counting a connection as a pending login, because it has logged in or closed.
    pub fn end_login(&self, handle: &Arc<ConnectionHandle>) {
        lock(&self.logins).end(handle.id);
    }

    /// Returns true if a new connection from `peer` must be refused under the connection limit `max`. Once 75% of the
    /// limit is in use, an address that already holds `max / 2` connections is also refused, so that one peer cannot
    /// lock out the others.
    pub fn refuses(&self, peer: IpAddr, max: usize) -> bool {
        let connections = lock(&self.connections);
        let of_peer = || connections.values().filter(|handle| handle.peer == peer).count();
        connections.len() >= max || connections.len() >= max - max / 4 && of_peer() >= max / 2
    }

    /// Returns the number of pending logins and discovery sessions.
    pub fn logins(&self) -> usize {
        lock(&self.logins).portal_of.len()
    }

    /// Allocates a session ID that is nonzero (RFC 7143 11.12.6) and not used by an active session.
    pub fn next_session_id(&self) -> u16 {
        let nexuses = lock(&self.nexuses);
        loop {
            let session_id = (self.next_session_id.fetch_add(1, SeqCst) % u64::from(u16::MAX)) as u16 + 1;
            // Concurrent logins can push the session count past the number of session IDs. Accept a duplicate then,
            // rather than loop forever.
            if nexuses.len() >= usize::from(u16::MAX)
                || nexuses.values().all(|entry| entry.session_id != session_id)
            {
                return session_id;
            }
        }
    }

    /// Returns true if there are already `max` sessions and a login for `nexus` would not reinstate one of them. The
    /// last eighth is not for a host that has half of `max`, whatever addresses it uses.
    pub fn is_full(&self, nexus: &Nexus, max: usize) -> bool {
        let nexuses = lock(&self.nexuses);
        let of_host = || nexuses.keys().filter(|other| other.initiator == nexus.initiator).count();
        let is_full = nexuses.len() >= max || nexuses.len() >= max - max / 8 && of_host() >= max / 2;
        is_full && !nexuses.contains_key(nexus)
    }

    /// Returns the shard that runs the session of `nexus` with this `session_id`.
    ///
    /// # Errors
    /// Fails if the session does not exist or belongs to another nexus.
    pub fn find(&self, nexus: &Nexus, session_id: u16) -> Result<usize, JoinError> {
        let nexuses = lock(&self.nexuses);
        match nexuses.get(nexus) {
            Some(entry) if entry.session_id == session_id => Ok(entry.shard),
            _ if nexuses.values().any(|entry| entry.session_id == session_id) => Err(JoinError::OtherNexus),
            _ => Err(JoinError::NoSuchSession),
        }
    }

    /// Adds a connection to the session of `nexus`. An existing connection with the same ID is reset and returned, and
    /// the caller must wait for it to close (connection reinstatement, RFC 7143 6.3.4). Returns `None` if the session
    /// no longer exists.
    pub fn join(
        &self,
        nexus: &Nexus,
        handle: &Arc<ConnectionHandle>,
        connection: ConnectionId,
    ) -> Option<Vec<Arc<ConnectionHandle>>> {
        let mut nexuses = lock(&self.nexuses);
        let entry = nexuses.get_mut(nexus).filter(|entry| entry.session_id == connection.session_id)?;
        let before: Vec<_> = entry
            .members
            .extract_if(.., |(connection_id, _)| *connection_id == connection.connection_id)
            .map(|(_, handle)| handle)
            .collect();
        entry.members.push((connection.connection_id, handle.clone()));
        drop(nexuses);
        self.silence_login(nexus, handle);
        before.iter().for_each(|holder| holder.request_stop(Stop::Reset));
        Some(before)
    }

    /// Registers a new session for `nexus` and resets any existing one (session reinstatement). Returns the old
    /// connections. The caller must wait for each with [`ConnectionHandle::gone`] before the new session starts.
    pub fn start_session(
        &self,
        nexus: Nexus,
        handle: &Arc<ConnectionHandle>,
        connection: ConnectionId,
    ) -> Vec<Arc<ConnectionHandle>> {
        let entry = SessionEntry {
            session_id: connection.session_id,
            shard: connection.shard,
            members: vec![(connection.connection_id, handle.clone())],
        };
        let older =
            lock(&self.nexuses).insert(nexus.clone(), entry).map(|older| older.members).unwrap_or_default();
        self.silence_login(&nexus, handle);
        let (initiator, is_forwarded) = (nexus.initiator, nexus.via.is_some());
        self.changed.notify_one();
        let older: Vec<_> = older.into_iter().map(|(_, holder)| holder).collect();
        if let (Some(older), false) = (older.first(), is_forwarded) {
            if older.peer == handle.peer {
                // Two hosts behind one address may share an IQN. The evidence is that the older connection was still in
                // use, which only that connection can tell: see `note_reset_in_use`.
                older.displaced_by_same_address.store(true, SeqCst);
            } else {
                lock(&self.duplicate_names).record(&initiator, older.peer, handle.peer, clock::now());
            }
        }
        older.iter().for_each(|holder| holder.request_stop(Stop::Reset));
        older
    }

    /// Records that a connection was reset while its initiator was still using it. If a login from the same address
    /// caused the reset, two hosts behind that address must share an IQN, so the reset counts toward duplicate IQN
    /// detection.
    pub fn note_reset_in_use(&self, handle: &ConnectionHandle, nexus: &Nexus) {
        if handle.displaced_by_same_address.load(SeqCst) {
            lock(&self.duplicate_names).record(&nexus.initiator, handle.peer, handle.peer, clock::now());
        }
    }

    /// Returns the IQNs that appear to be shared by two hosts, each with the last two addresses that used it.
    pub fn duplicate_names(&self) -> Vec<(String, [IpAddr; 2])> {
        lock(&self.duplicate_names).duplicates(clock::now())
    }

    /// Records that a registered connection has closed its socket.
    pub fn socket_closed(&self) {
        self.sockets.send_modify(|sockets| {
            *sockets = sockets.checked_sub(1).expect("no more sockets are closed than were opened");
        });
    }

    /// Returns the number of open sockets.
    pub fn sockets(&self) -> usize {
        *self.sockets.borrow()
    }

    /// Waits until every socket is closed.
    pub async fn all_sockets_closed(&self) {
        let none = self.sockets.subscribe().wait_for(|sockets| *sockets == 0).await.is_ok();
        assert!(none, "the sender is owned by self");
    }

    /// Unregisters a closed connection, and its session if this was the last connection.
    pub fn unregister(&self, handle: &Arc<ConnectionHandle>, nexus: Option<&Nexus>) {
        self.end_login(handle);
        lock(&self.connections).remove(&handle.id);
        lock(&self.floating).closed(handle.id, clock::now());
        self.ports.leave(handle);
        if let Some(nexus) = nexus {
            let mut nexuses = lock(&self.nexuses);
            if let Some(entry) = nexuses.get_mut(nexus) {
                entry.members.retain(|(_, member)| member.id != handle.id);
                if entry.members.is_empty() {
                    nexuses.remove(nexus);
                    self.changed.notify_one();
                }
            }
        }
        handle.gone.update(|gone| *gone = true);
    }

    /// Wakes every connection so that it notices a change to the visible targets and LUNs, to an LU, or to an LU's gate
    /// (its ownership check).
    pub fn wake_all(&self) {
        for handle in lock(&self.connections).values() {
            handle.notify.notify_one();
        }
    }

    /// Asks all current and future connections to close gracefully.
    pub fn close_all(&self) {
        self.stopping.store(true, SeqCst);
        self.end_silences();
        for handle in lock(&self.connections).values() {
            handle.request_stop(Stop::Close);
        }
    }

    /// Asks the host of every connection to log out.
    pub fn ask_for_logout(&self) {
        for handle in lock(&self.connections).values() {
            handle.request_stop(Stop::Logout);
        }
    }

    /// Asks every session with `target` to close gracefully.
    pub fn close_target(&self, target: &str) {
        let nexuses = lock(&self.nexuses);
        let entries = nexuses.iter().filter(|(nexus, _)| nexus.target.as_deref() == Some(target));
        for (_, handle) in entries.flat_map(|(_, entry)| &entry.members) {
            handle.request_stop(Stop::Close);
        }
    }

    /// Resets all current connections immediately. New connections are not affected.
    pub fn reset_all(&self) {
        self.end_silences();
        for handle in lock(&self.connections).values() {
            handle.request_stop(Stop::Reset);
        }
    }

    /// Resets every connection, and waits until those that were logged in are closed.
    pub async fn reset_all_and_wait(&self) {
        // List the sessions before the reset, so as not to wait for a session that logs in afterwards and stays open.
        let sessions = self.list();
        self.reset_all();
        for (_, connection) in sessions.into_iter().flat_map(|session| session.members) {
            connection.gone().await;
        }
    }

    /// Returns a snapshot of all sessions, sorted by session ID.
    pub fn list(&self) -> Vec<SessionSnapshot> {
        let snapshot =
            |(nexus, SessionEntry { session_id, shard, members }): (&Nexus, &SessionEntry)| SessionSnapshot {
                nexus: nexus.clone(),
                session_id: *session_id,
                shard: *shard,
                members: members.clone(),
            };
        let mut list: Vec<_> = lock(&self.nexuses).iter().map(snapshot).collect();
        list.sort_by_key(|session| session.session_id);
        list
    }

    /// Returns the number of sessions that count against the limit of [`is_full`](Self::is_full).
    pub fn count(&self) -> usize {
        lock(&self.nexuses).len()
    }

    /// Returns the number of connections, including those not yet logged in.
    pub fn connections(&self) -> usize {
        lock(&self.connections).len()
    }
}

impl Connections for Sessions {
    fn wake_all(&self) {
        Self::wake_all(self);
    }

    fn reset_all(&self) {
        Self::reset_all(self);
    }

    fn count(&self) -> usize {
        self.connections()
    }
}

#[cfg(test)]
mod tests {
    use std::net::Ipv4Addr;

    use super::*;

    fn nexus(isid: u8) -> Nexus {
        Nexus {
            initiator: "iqn.a:i".into(),
            isid: [0, 0, 0, 0, 0, isid],
            target: Some("iqn.a:t".into()),
            via: None,
            floating: None,
        }
    }

    const PEER: IpAddr = IpAddr::V4(Ipv4Addr::LOCALHOST);
    const CONNECTION_ID: ConnectionId = ConnectionId { session_id: 1, connection_id: 0, shard: 0 };

    #[test]
    fn connection_joins_a_session_only_with_its_session_id_and_nexus() {
        let sessions = Sessions::default();
        let [first, second, third] = [(); 3].map(|()| sessions.register(Arc::default(), PEER));
        sessions.start_session(nexus(1), &first, ConnectionId { shard: 3, ..CONNECTION_ID });
        assert_eq!(sessions.find(&nexus(1), 1), Ok(3));
        assert_eq!(sessions.find(&nexus(1), 2), Err(JoinError::NoSuchSession));
        assert_eq!(sessions.find(&nexus(2), 1), Err(JoinError::OtherNexus));
        assert!(sessions.join(&nexus(1), &second, ConnectionId { session_id: 2, ..CONNECTION_ID }).is_none());
        assert!(
            sessions
                .join(&nexus(1), &second, ConnectionId { connection_id: 1, ..CONNECTION_ID })
                .unwrap()
                .is_empty()
        );
        // A login with the ID of an existing connection resets and replaces only that connection.
        let before =
            sessions.join(&nexus(1), &third, ConnectionId { connection_id: 1, ..CONNECTION_ID }).unwrap();
        assert_eq!((before[0].id, second.stop(), first.stop()), (second.id, Stop::Reset, Stop::No));
        sessions.unregister(&second, Some(&nexus(1)));
        sessions.unregister(&first, Some(&nexus(1)));
        assert_eq!(sessions.find(&nexus(1), 1), Ok(3), "one connection is left");
        // A new session for the same nexus ends all connections of the previous session.
        let new = sessions.register(Arc::default(), PEER);
        assert_eq!(
            sessions.start_session(nexus(1), &new, ConnectionId { session_id: 5, ..CONNECTION_ID })[0].id,
            third.id
        );
        sessions.unregister(&third, Some(&nexus(1)));
        assert_eq!(sessions.find(&nexus(1), 5), Ok(0));
        sessions.unregister(&new, Some(&nexus(1)));
        assert!(sessions.find(&nexus(1), 5).is_err());
    }

    #[tokio::test]
    async fn new_session_for_a_nexus_resets_the_old_sessions_connection_and_can_wait_for_it_to_end() {
        let sessions = Sessions::default();
        let old = sessions.register(Arc::default(), PEER);
        let new = sessions.register(Arc::default(), PEER);
        assert!(sessions.start_session(nexus(1), &old, CONNECTION_ID).is_empty());
        assert!(
            sessions.start_session(nexus(2), &new, CONNECTION_ID).is_empty(),
            "another ISID is another nexus"
        );
        let [before] = &sessions.start_session(nexus(1), &new, CONNECTION_ID)[..] else {
            panic!("reinstatement")
        };
        assert_eq!((before.id, before.stop()), (old.id, Stop::Reset));
        sessions.unregister(&old, Some(&nexus(1)));
        before.gone().await;
        let third = sessions.register(Arc::default(), PEER);
        assert_eq!(
            sessions.start_session(nexus(1), &third, CONNECTION_ID)[0].id,
            new.id,
            "the newer session is still registered"
        );
    }

    #[tokio::test]
    async fn waiting_for_all_sockets_to_close_ends_only_when_the_last_one_has_closed() {
        let sessions = Sessions::default();
        sessions.all_sockets_closed().await;
        let (_first, _second) =
            (sessions.register(Arc::default(), PEER), sessions.register(Arc::default(), PEER));
        for left in [1, 0] {
            let at_once = tokio::time::timeout(std::time::Duration::ZERO, sessions.all_sockets_closed());
            assert!(at_once.await.is_err(), "{} are open", left + 1);
            sessions.socket_closed();
            assert_eq!(sessions.sockets(), left);
        }
        sessions.all_sockets_closed().await;
    }

    #[test]
    fn session_id_wraps_from_65535_to_1() {
        let sessions = Sessions { next_session_id: AtomicU64::new(65_534), ..Default::default() };
        assert_eq!([sessions.next_session_id(), sessions.next_session_id()], [65_535, 1]);
    }

    #[test]
    fn one_address_cannot_use_all_connection_slots() {
        const MAX: usize = 8;
        let sessions = Sessions::default();
        let other = IpAddr::V4(Ipv4Addr::new(192, 0, 2, 7));
        let mut own = Vec::new();
        while !sessions.refuses(PEER, MAX) {
            own.push(sessions.register(Arc::default(), PEER));
        }
        assert_eq!(own.len(), 6);
        let others: Vec<_> = (0..2).map(|_| sessions.register(Arc::default(), other)).collect();
        assert!(sessions.refuses(other, MAX), "all slots are in use");
        sessions.unregister(&others[0], None);
        assert!(!sessions.refuses(other, MAX) && sessions.refuses(PEER, MAX));
        for handle in &own[3..] {
            sessions.unregister(handle, None);
        }
        assert!(!sessions.refuses(PEER, MAX), "the address has fewer than half of the slots");
    }

    #[test]
    fn connection_registered_during_shutdown_is_closed() {
        let sessions = Sessions::default();
        let first = sessions.register(Arc::default(), PEER);
        sessions.close_all();
        assert_eq!(first.stop(), Stop::Close);
        first.request_stop(Stop::Reset);
        first.request_stop(Stop::Close);
        assert_eq!(first.stop(), Stop::Reset, "Reset takes precedence over Close");
        assert_eq!(sessions.register(Arc::default(), PEER).stop(), Stop::Close);
    }

    #[test]
    fn resetting_all_connections_or_asking_them_to_log_out_does_not_affect_later_connections() {
        let sessions = Sessions::default();
        let first = sessions.register(Arc::default(), PEER);
        sessions.ask_for_logout();
        assert_eq!(first.stop(), Stop::Logout);
        sessions.reset_all();
        assert_eq!((first.stop(), sessions.sockets()), (Stop::Reset, 1));
        assert_eq!(sessions.register(Arc::default(), PEER).stop(), Stop::No);
        sessions.socket_closed();
        assert_eq!(
            (sessions.sockets(), sessions.connections()),
            (1, 2),
            "a connection stays registered after its socket closes"
        );
    }
}
