//! The daemon-wide state of native reads, and the interface through which a back end submits them.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicBool, AtomicU64};

use lusd_block::shard::ShardContext;
use lusd_common::health::HealthChecks;
use lusd_completion::CompletionQueue;
use lusd_rados::address::{AddressType, EntityAddress};
use lusd_rados::cephx::Tickets;
use lusd_rados::msgr::Mode;
use lusd_rados::osdmap::{OsdMap, Pool, Unsupported};
use lusd_rados::pg::OsdId;
use parking_lot::Mutex;
use tokio::sync::watch;
use tracing::info;

use crate::clocks::Clocks;
use crate::counters::{Counts, Reason, ShardCounters};
use crate::monitor::{Settings, SettingsSource};
use crate::proof::{Proof, ProofBackend, Proofs};
use crate::recent_writes::RecentWrites;
use crate::shard::Driver;
use crate::{health, hooks};

/// Maximum number of OSD connections of one shard for each data client: enough for 1,000 OSDs.
pub const CONNECTIONS_PER_SHARD_MAX: usize = 1024;

/// The identity of a librados data client. Native connections name its address first, so that a fence of the data
/// client covers them. They are closed when the last reference to this value is dropped.
#[derive(Debug)]
pub struct Client {
    pub(crate) address: EntityAddress,
    settings: Option<Settings>,
}

impl Client {
    /// Takes the address that `rados_getaddrs` reports, and the client's settings if native reads support them.
    pub fn new(socket: SocketAddr, nonce: u32, settings: Option<Settings>) -> Arc<Self> {
        Arc::new(Self {
            address: EntityAddress { kind: AddressType::ANY, nonce, socket: Some(socket) },
            settings,
        })
    }

    /// Returns the connection modes to offer, which are never weaker than those of this client or of `current`, the
    /// settings of the monitor session. The two differ if the configuration changed before or after this client connected.
    pub(crate) fn modes(&self, current: &Settings) -> Vec<Mode> {
        let Some(own) = self.settings.as_ref().filter(|own| own.methods == current.methods) else {
            return Vec::new();
        };
        let prefers_secure = [own, current].iter().any(|it| it.osd_modes.first() == Some(&Mode::Secure));
        let order = if prefers_secure { [Mode::Secure, Mode::Crc] } else { [Mode::Crc, Mode::Secure] };
        let allowed = |mode: &Mode| own.osd_modes.contains(mode) && current.osd_modes.contains(mode);
        if prefers_secure && !allowed(&Mode::Secure) {
            Vec::new()
        } else {
            order.into_iter().filter(allowed).collect()
        }
    }

    /// Returns the addresses that `shard` names in its handshakes. An OSD keeps one connection for each vector of
    /// addresses, so the second one distinguishes the shard from librados and from the other shards.
    pub(crate) fn addresses(&self, shard: usize) -> [EntityAddress; 2] {
        let nonce = self.address.nonce.wrapping_add(1 + shard as u32);
        let own = EntityAddress { kind: AddressType::MSGR2, nonce, ..self.address };
        if hooks::evades_fence() { [own, self.address] } else { [self.address, own] }
    }
}

/// The kinds of native reads that can be turned off separately.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Paths {
    /// Reads from erasure-coded pools.
    pub erasure: bool,
}

/// A read of one object.
#[derive(Clone, Copy, Debug)]
pub struct ObjectRead<'a> {
    /// The data client in whose name the read is sent.
    pub client: &'a Arc<Client>,
    /// The oldest OSD map epoch with which the read may be sent.
    pub min_epoch: u32,
    /// The pool's ID.
    pub pool: i64,
    /// The object's namespace.
    pub namespace: &'a [u8],
    /// The object's name.
    pub name: &'a [u8],
    /// The offset in the object.
    pub offset: u64,
    /// The number of bytes.
    pub len: u32,
}

/// The back end on whose behalf a read is sent.
pub trait Requester {
    /// Submits the read to librbd, which completes it on `queue`.
    fn fall_back(&self, queue: &Arc<CompletionQueue>, request: &Request, reason: Reason);

    /// Like [`fall_back`](Self::fall_back), and sets `is_complete` when librbd has completed the read.
    fn duplicate(&self, queue: &Arc<CompletionQueue>, request: &Request, is_complete: Arc<AtomicBool>);

    /// Reports that the byte at this offset of the image is beyond the end of its object.
    fn note_end(&self, offset: u64);
}

/// The data that is needed to complete a read, or to hand it to librbd.
pub struct Request {
    /// The back end.
    pub requester: Arc<dyn Requester>,
    /// The completion token.
    pub token: u64,
    /// The offset in the image.
    pub offset: u64,
    /// The number of bytes.
    pub len: usize,
}

/// The information from the monitors that a shard needs to reach the OSDs.
pub(crate) struct ClusterView {
    pub(crate) map: OsdMap,
    pub(crate) tickets: Tickets,
    pub(crate) settings: Settings,
}

/// The state of native reads, for the admin socket.
#[derive(Clone, Debug)]
pub struct Status {
    /// Whether native reads are enabled.
    pub enabled: bool,
    /// The counters.
    pub counts: Counts,
    /// The maximum number of OSD connections of all shards together.
    pub connections_max: usize,
    /// The monitor with which the daemon has a session.
    pub monitor: Option<SocketAddr>,
    /// The epoch of the OSD map in use.
    pub osdmap_epoch: Option<u32>,
    /// How often tickets were received.
    pub tickets_received: u64,
    /// The reason why the last monitor session failed, until a new one works.
    pub monitor_error: Option<String>,
    /// The OSD and the reason of the last connection failure.
    pub last_osd_error: Option<String>,
    /// The pools whose reads stay with librbd, each with the reason.
    pub unsupported_pools: Vec<(i64, String)>,
    /// The fence proof for each version of the OSDs that the daemon has met.
    pub proofs: Vec<Proof>,
}

/// The details that only the admin socket and the health check need.
#[derive(Default)]
pub(crate) struct Diagnostics {
    pub(crate) monitor: Option<SocketAddr>,
    pub(crate) tickets_received: u64,
    pub(crate) monitor_error: Option<String>,
    pub(crate) last_osd_error: Option<String>,
    pub(crate) last_image_error: Option<String>,
    /// Whether there is no monitor session because of a setting or a release that native reads do not support.
    pub(crate) is_cluster_unsupported: bool,
    /// The lasting reasons for which librbd has recently served reads.
    pub(crate) lasting: Vec<Reason>,
    unsupported_pools: BTreeMap<i64, Unsupported>,
}

/// The state of native reads that the monitor task and all shards share.
pub struct Service {
    /// A copy of `switch` that the data path can read without a lock.
    enabled: AtomicBool,
    reads_erasure: AtomicBool,
    pub(crate) clocks: Clocks,
    pub(crate) proofs: Proofs,
    pub(crate) switch: watch::Sender<bool>,
    /// `None` while there is no working monitor session.
    pub(crate) view: watch::Sender<Option<Arc<ClusterView>>>,
    /// Whether `view` has a value, for the data path.
    has_map: AtomicBool,
    /// The writes that native reads must avoid. A back end enters every write, also while native reads are disabled.
    pub recent_writes: RecentWrites,
    /// The number of the latest call to `newest_epoch`.
    pub(crate) epoch_wanted: watch::Sender<u64>,
    /// The number of the latest call to `newest_epoch` that a monitor has answered, and the answer.
    pub(crate) epoch_answered: watch::Sender<(u64, u32)>,
    pub(crate) counters: Box<[ShardCounters]>,
    pub(crate) connections_per_shard: usize,
    pub(crate) diagnostics: Mutex<Diagnostics>,
    connection_counter: AtomicU64,
}

impl Service {
    /// Creates the state for `shards` shards and `clients` data clients, which together may use `sockets_max` file
    /// descriptors. No read is native until [`Service::run`] runs.
    pub fn new(enabled: bool, shards: usize, clients: usize, sockets_max: usize) -> Arc<Self> {
        Arc::new(Self {
            enabled: AtomicBool::new(enabled),
            reads_erasure: AtomicBool::new(false),
            clocks: Clocks::default(),
            proofs: Proofs::default(),
            switch: watch::Sender::new(enabled),
            view: watch::Sender::new(None),
            has_map: AtomicBool::new(false),
            recent_writes: RecentWrites::new(clients),
            epoch_wanted: watch::Sender::new(0),
            epoch_answered: watch::Sender::new((0, 0)),
            counters: (0..shards).map(|_| ShardCounters::default()).collect(),
            connections_per_shard: (sockets_max / shards.max(1)).min(CONNECTIONS_PER_SHARD_MAX * clients),
            diagnostics: Mutex::default(),
            connection_counter: AtomicU64::new(1),
        })
    }

    /// Follows the monitors, confirms writes, proves the fence and reports failures. Never returns.
    pub async fn run(
        self: Arc<Self>,
        source: impl SettingsSource,
        proofs: impl ProofBackend,
        health_checks: Arc<HealthChecks>,
    ) {
        tokio::join!(
            self.follow_monitors(&source),
            self.follow_clocks(&source),
            self.recent_writes.confirm(|| self.newest_epoch()),
            self.run_proofs(proofs),
            self.sample_lasting_reasons(),
            health::report(&self, &health_checks)
        );
    }

    /// Whether native reads are enabled.
    #[inline]
    pub fn is_enabled(&self) -> bool {
        self.enabled.load(Relaxed)
    }

    /// Whether the daemon has a monitor session and an OSD map.
    pub fn has_map(&self) -> bool {
        self.has_map.load(Relaxed)
    }

    /// Enables or disables native reads. Disabling them closes all their connections.
    pub fn set_enabled(&self, enabled: bool) {
        self.switch.send_if_modified(|switch| {
            self.enabled.store(enabled, Relaxed);
            std::mem::replace(switch, enabled) != enabled
        });
    }

    /// Returns the optional paths that are enabled. None is at first.
    #[inline]
    pub fn paths(&self) -> Paths {
        Paths { erasure: self.reads_erasure.load(Relaxed) }
    }

    /// Selects the optional paths for all later reads.
    pub fn set_paths(&self, paths: Paths) {
        self.reads_erasure.store(paths.erasure, Relaxed);
        let view = self.view.borrow().clone();
        if let Some(view) = view {
            self.forget_supported_pools(&view.map);
        }
    }

    /// Returns a pool if it may be read natively.
    pub(crate) fn pool<'a>(&self, map: &'a OsdMap, id: i64) -> Result<&'a Pool, Unsupported> {
        let pool = map.pool(id)?;
        if pool.is_erasure() && !self.paths().erasure { Err(Unsupported::NotReplicated) } else { Ok(pool) }
    }

    fn forget_supported_pools(&self, map: &OsdMap) {
        self.diagnostics.lock().unsupported_pools.retain(|id, why| self.pool(map, *id).err() == Some(*why));
    }

    /// Sends a read from the calling shard. On success the read completes under the request's token, natively or through
    /// [`Requester::fall_back`].
    ///
    /// # Errors
    /// The reason why the read was not sent. The caller must [count](Self::count_librbd) it and use librbd.
    pub fn read(
        self: &Arc<Self>,
        shard: &ShardContext,
        read: &ObjectRead<'_>,
        request: Request,
    ) -> Result<(), Reason> {
        let driver = shard.state(|| Driver::start(self.clone(), shard.clone()));
        driver.ok_or(Reason::NotConnected)?.read(read, request)
    }

    /// Returns the acting primary of an object by the newest map, if there is one. The answer may be out of date.
    pub fn primary_of(&self, pool: i64, namespace: &[u8], name: &[u8]) -> Option<OsdId> {
        let view = self.view.borrow().clone()?;
        view.map.mapping(view.map.pool(pool).ok()?.locate(namespace, name).pg).ok()?.acting_primary
    }

    /// Counts a read that the calling shard submits to librbd.
    #[inline]
    pub fn count_librbd(&self, shard: &ShardContext, reason: Reason) {
        self.counters[shard.index].count_librbd(reason);
    }

    /// Returns an OSD map epoch that was the newest at some time after this call began. Concurrent calls share one
    /// request. Waits for as long as there is no monitor session.
    pub async fn newest_epoch(&self) -> u32 {
        let mut call = 0;
        self.epoch_wanted.send_modify(|wanted| {
            *wanted += 1;
            call = *wanted;
        });
        let mut answers = self.epoch_answered.subscribe();
        // The wait cannot fail, because `self` holds the sender.
        answers.wait_for(|(answered, _)| *answered >= call).await.map_or(u32::MAX, |answer| answer.1)
    }

    /// Like [`newest_epoch`](Self::newest_epoch), but returns `None` without a monitor session, or after a second.
    pub async fn newest_epoch_if_connected(&self) -> Option<u32> {
        if self.view.borrow().is_none() {
            return None;
        }
        tokio::time::timeout(std::time::Duration::from_secs(1), self.newest_epoch()).await.ok()
    }

    /// Returns the counters.
    pub fn counts(&self) -> Counts {
        Counts::of(&self.counters)
    }

    /// Returns the counters and the state of the sessions.
    pub fn status(&self) -> Status {
        let osdmap_epoch = self.view.borrow().as_ref().map(|view| view.map.epoch());
        let proofs = self.proof_states();
        let diagnostics = self.diagnostics.lock();
        Status {
            enabled: self.is_enabled(),
            counts: self.counts(),
            connections_max: self.connections_per_shard * self.counters.len(),
            monitor: diagnostics.monitor,
            osdmap_epoch,
            tickets_received: diagnostics.tickets_received,
            monitor_error: diagnostics.monitor_error.clone(),
            last_osd_error: diagnostics.last_osd_error.clone(),
            unsupported_pools: diagnostics
                .unsupported_pools
                .iter()
                .map(|(id, why)| (*id, why.to_string()))
                .collect(),
            proofs,
        }
    }

    /// Returns msgr2's `global_seq` for a new connection, which must exceed that of all earlier ones.
    pub(crate) fn next_global_seq(&self) -> u64 {
        self.connection_counter.fetch_add(1, Relaxed)
    }

    /// Records that a read could not be native because of its pool.
    pub(crate) fn note_unsupported(&self, pool: i64, reason: Unsupported) {
        if self.diagnostics.lock().unsupported_pools.insert(pool, reason) != Some(reason) {
            info!(pool, %reason, "native reads do not support this pool; using librbd");
        }
    }

    /// Records why the reads of an image are counted as [`Reason::ImageError`].
    pub fn note_image_error(&self, error: String) {
        self.diagnostics.lock().last_image_error = Some(error);
    }

    /// Hands a new view to the shards.
    pub(crate) fn publish(&self, view: Option<ClusterView>) {
        if let Some(view) = &view {
            self.forget_supported_pools(&view.map);
        }
        self.has_map.store(view.is_some(), Relaxed);
        self.view.send_replace(view.map(Arc::new));
    }
}

/// Returns the randomness for one handshake.
pub(crate) fn random() -> std::io::Result<[u8; 32]> {
    let mut random = [0; 32];
    getrandom::fill(&mut random).map_err(|error| std::io::Error::other(error.to_string()))?;
    Ok(random)
}

#[cfg(test)]
mod tests {
    use std::pin::pin;
    use std::task::{Context, Poll, Waker};

    use super::*;

    #[test]
    fn query_for_the_newest_osd_map_epoch_ignores_the_reply_to_an_earlier_query() {
        let service = Service::new(true, 1, 1, 100);
        let cx = &mut Context::from_waker(Waker::noop());
        let (mut first, mut second) = (pin!(service.newest_epoch()), pin!(service.newest_epoch()));
        assert!(first.as_mut().poll(cx).is_pending());
        let asked = *service.epoch_wanted.borrow();
        assert!(second.as_mut().poll(cx).is_pending());
        service.epoch_answered.send_replace((asked, 7));
        assert_eq!(first.poll(cx), Poll::Ready(7));
        assert!(second.poll(cx).is_pending());
    }

    #[test]
    fn each_shard_identifies_itself_to_osds_by_the_librados_address_and_a_unique_second_address() {
        let client = Client::new("10.0.0.1:0".parse().unwrap(), u32::MAX, None);
        let vectors: std::collections::HashSet<_> = (0..64).map(|shard| client.addresses(shard)).collect();
        assert_eq!(vectors.len(), 64);
        assert!(vectors.iter().all(|[first, second]| *first == client.address && first != second));
    }

    #[test]
    fn modes_offered_to_osds_are_never_weaker_than_the_librados_or_monitor_session_settings() {
        use Mode::{Crc, Secure};
        use lusd_rados::cephx::Method;
        let settings = |modes: &[Mode]| Settings {
            name: String::new(),
            fsid: [0; 16],
            methods: vec![Method::Cephx],
            monitor_modes: Vec::new(),
            osd_modes: modes.to_vec(),
        };
        let offered = |own, current| Client::new("10.0.0.1:0".parse().unwrap(), 1, Some(own)).modes(&current);
        let cases: [[&[Mode]; 3]; 5] = [
            [&[Crc, Secure], &[Crc, Secure], &[Crc, Secure]],
            [&[Crc, Secure], &[Secure], &[Secure]],
            [&[Crc, Secure], &[Secure, Crc], &[Secure, Crc]],
            [&[Crc], &[Secure], &[]],
            [&[Crc], &[Secure, Crc], &[]],
        ];
        for [a, b, expected] in cases {
            assert_eq!(offered(settings(a), settings(b)), expected);
            assert_eq!(offered(settings(b), settings(a)), expected);
        }
        assert_eq!(
            offered(settings(&[Crc]), Settings { methods: vec![Method::None], ..settings(&[Crc]) }),
            []
        );
    }

    #[test]
    fn osd_connection_limit_depends_on_the_available_file_descriptors() {
        assert_eq!(Service::new(true, 8, 4, 256).status().connections_max, 256);
        assert_eq!(Service::new(true, 8, 4, 1 << 18).status().connections_max, 32768);
        assert_eq!(Service::new(true, 8, 1, 1 << 18).status().connections_max, 8192);
    }
}
