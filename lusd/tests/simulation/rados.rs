//! Simulated RADOS: a monitor with a blocklist, OSDs that learn of new maps late, and clients whose operations reach
//! each placement group in order.
//!
//! An operation is sent only while its process runs, and carries the client's OSD map epoch. The placement group adopts
//! that epoch if it is newer. It then executes the operation, unless the client is blocklisted in its epoch.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::future::Future;
use std::pin::Pin;
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

use lus_map::ClientAddr;
use lusd_ceph::{Errno, PERMANENT_FENCE_MIN};
use lusd_control::rados::BlocklistExpiry;
use tokio::sync::oneshot;
use tokio::time::{Instant, sleep, sleep_until};

use crate::image::{ImageState, Locker};
use crate::objects::{Object, Watch};
use crate::process::{Process, Valve};
use crate::sim::{Sim, lock};

/// An operation's result.
pub(crate) type Reply<T> = Result<T, Errno>;
/// An operation in flight.
pub(crate) type Pending<T> = Pin<Box<dyn Future<Output = Reply<T>> + Send>>;

/// The process name of non-LUS clients.
pub(crate) const EXTERNAL_PROCESS: &str = "outsider";
/// Poll interval while a client's shutdown waits for in-flight operations.
const SHUTDOWN_POLL: Duration = Duration::from_millis(5);
/// Interval between checks for expired watches.
const TICK: Duration = Duration::from_millis(500);

struct Entry {
    added: u64,
    removed: Option<u64>,
    expires: Duration,
    /// True if a non-LUS client's librbd added the entry. Such entries expire soon.
    foreign: bool,
}

#[derive(Default)]
struct PlacementGroup {
    epoch: u64,
    /// OSD map epochs that are still propagating to this placement group, with their arrival times.
    pending_epochs: Vec<(Instant, u64)>,
    /// The time at which the placement group gets a new primary OSD, after it has lost one.
    inactive_until: Option<Instant>,
}

#[derive(Default)]
struct ClientState {
    /// The newest OSD map epoch that the client knows.
    epoch: u64,
    /// For each placement group, the time at which the client sent its last operation.
    left: BTreeMap<String, Instant>,
    arrived: BTreeMap<String, Instant>,
    /// Operations that were submitted and have no reply yet.
    in_flight: u32,
    /// For each placement group, signals the completion of the last submitted operation.
    before: BTreeMap<String, oneshot::Receiver<()>>,
    /// The number of operations that OSDs have executed and answered.
    replies: u64,
    /// While the client is [throttled](State::throttle), the time for each operation and the end of the last one.
    throttle: Option<(Duration, Instant)>,
    /// Shut while the client's callback thread hangs.
    callbacks: Arc<Valve>,
}

/// The state of the simulated Ceph cluster.
pub(crate) struct State {
    osd_epoch: u64,
    blocklist: BTreeMap<String, Vec<Entry>>,
    /// How far the monitors' clock is ahead of the simulation's.
    clock_offset: Duration,
    groups: BTreeMap<String, PlacementGroup>,
    clients: BTreeMap<String, ClientState>,
    /// Clients that shut down cleanly, with nothing in flight.
    pub(crate) ended: BTreeSet<String>,
    pub(crate) objects: BTreeMap<String, Object>,
    pub(crate) images: Vec<ImageState>,
    pub(crate) watches: Vec<Watch>,
    pub(crate) next_id: u64,
    /// True if watches time out during the current OSD stall.
    stall_drops_watches: bool,
    pub(crate) fences: Vec<String>,
    /// Clients in which opening an image never returns.
    pub(crate) hung_opens: BTreeSet<String>,
    /// True while the pools to which LUs migrate do not answer.
    pub(crate) is_destination_stalled: bool,
}

/// The simulated Ceph cluster: its monitors and OSDs.
pub(crate) struct Rados {
    pub(crate) sim: Arc<Sim>,
    state: Mutex<State>,
    /// Shut while the OSDs are stalled.
    osds: Valve,
}

/// A RADOS client.
#[derive(Clone)]
pub(crate) struct Client {
    pub(crate) rados: Arc<Rados>,
    pub(crate) process: Arc<Process>,
    pub(crate) addr: Arc<str>,
}

impl State {
    pub(crate) fn id(&mut self) -> u64 {
        self.next_id += 1;
        self.next_id
    }

    /// Makes the OSDs execute the operations of the client `addr` one after another, each in `time`.
    pub(crate) fn throttle(&mut self, addr: &str, time: Duration) {
        self.clients.get_mut(addr).expect("a client").throttle = Some((time, Instant::now()));
    }

    /// The valve that all callbacks of the client `addr` pass.
    pub(crate) fn callbacks(&self, addr: &str) -> Arc<Valve> {
        self.clients.get(addr).map(|client| client.callbacks.clone()).unwrap_or_default()
    }

    pub(crate) fn replies(&self, addr: &str) -> u64 {
        self.clients.get(addr).map_or(0, |client| client.replies)
    }

    /// Returns when `pg` becomes active again, or `None` if it is active.
    fn inactive_until(&self, pg: &str) -> Option<Instant> {
        self.groups.get(pg)?.inactive_until.filter(|until| *until > Instant::now())
    }

    fn blocklisted(&self, addr: &str, epoch: u64) -> bool {
        let listed =
            |entry: &Entry| entry.added <= epoch && entry.removed.is_none_or(|removed| removed > epoch);
        self.blocklist.get(addr).is_some_and(|entries| entries.iter().any(listed))
    }

    /// Returns the remaining lifetime of the blocklist entry for `addr`.
    fn fenced_for(&self, addr: &str, now: Duration) -> Option<Duration> {
        let entry = self.blocklist.get(addr)?.iter().find(|entry| entry.removed.is_none())?;
        Some(entry.expires.saturating_sub(now + self.clock_offset))
    }

    /// Returns true if `addr` is fenced permanently, or if a non-LUS client has ever added a blocklist entry for it.
    /// Such an entry is short-lived, but is accepted because LUS cannot extend an existing entry.
    pub(crate) fn is_safely_fenced(&self, addr: &str, now: Duration) -> bool {
        let foreign =
            self.blocklist.get(addr).is_some_and(|entries| entries.iter().any(|entry| entry.foreign));
        foreign || self.is_fenced_permanently(addr, now)
    }

    /// Whether `addr` is on the blocklist, for years.
    pub(crate) fn is_fenced_permanently(&self, addr: &str, now: Duration) -> bool {
        self.fenced_for(addr, now).is_some_and(|left| left > PERMANENT_FENCE_MIN)
    }

    /// The locks that `addr` holds, by LU.
    pub(crate) fn locks_of(&self, addr: &str) -> Vec<(usize, Locker)> {
        let locks = self.images.iter().enumerate().filter_map(|(lu, image)| Some((lu, image.lock.clone()?)));
        locks.filter(|(_, locker)| locker.addr == addr).collect()
    }

    fn update_pg_epoch(&mut self, pg: &str, stamp: u64) -> u64 {
        let newest = self.osd_epoch;
        let group = self
            .groups
            .entry(pg.to_owned())
            .or_insert_with(|| PlacementGroup { epoch: newest, ..Default::default() });
        let now = Instant::now();
        let heard = group.pending_epochs.iter().filter(|(at, _)| *at <= now).map(|(_, epoch)| *epoch).max();
        group.pending_epochs.retain(|(at, _)| *at > now);
        let before = group.epoch;
        group.epoch = group.epoch.max(stamp).max(heard.unwrap_or(0));
        let epoch = group.epoch;
        if epoch > before {
            self.drop_watches_of_fenced(pg, epoch);
        }
        epoch
    }

    fn drop_watches_of_fenced(&mut self, pg: &str, epoch: u64) {
        let gone: Vec<Watch> = {
            let fenced: Vec<bool> = self
                .watches
                .iter()
                .map(|watch| watch.object == pg && self.blocklisted(&watch.client.addr, epoch))
                .collect();
            let mut fenced = fenced.into_iter();
            self.watches.extract_if(.., |_| fenced.next().unwrap_or(false)).collect()
        };
        gone.into_iter().for_each(Watch::broken);
    }

    fn expire(&mut self, sim: &Sim) {
        let now = sim.now() + self.clock_offset;
        let mut any = false;
        for entries in self.blocklist.values_mut() {
            for entry in entries.iter_mut().filter(|entry| entry.removed.is_none() && entry.expires <= now) {
                entry.removed = Some(self.osd_epoch + 1);
                any = true;
            }
        }
        if any {
            self.bump_osd_epoch(sim);
        }
    }

    fn bump_osd_epoch(&mut self, sim: &Sim) {
        self.osd_epoch += 1;
        for group in self.groups.values_mut() {
            group.pending_epochs.push((Instant::now() + sim.ms(100..=15_000), self.osd_epoch));
        }
    }
}

impl Rados {
    pub(crate) fn new(sim: Arc<Sim>, images: usize) -> Arc<Self> {
        let state = State {
            osd_epoch: 10,
            blocklist: BTreeMap::new(),
            clock_offset: Duration::ZERO,
            groups: BTreeMap::new(),
            clients: BTreeMap::new(),
            ended: BTreeSet::new(),
            objects: BTreeMap::new(),
            images: (0..images).map(|_| ImageState::default()).collect(),
            watches: Vec::new(),
            next_id: 0,
            stall_drops_watches: false,
            fences: Vec::new(),
            hung_opens: BTreeSet::new(),
            is_destination_stalled: false,
        };
        let rados = Arc::new(Self { sim, state: Mutex::new(state), osds: Valve::default() });
        tokio::spawn(rados.clone().expire_watches());
        rados
    }

    pub(crate) fn state(&self) -> MutexGuard<'_, State> {
        lock(&self.state)
    }

    /// A new client, with an address of its own on the machine `ip`.
    pub(crate) fn client(self: &Arc<Self>, process: &Arc<Process>, ip: &str) -> Client {
        let mut state = self.state();
        let nonce = state.id();
        let addr: Arc<str> = format!("{ip}:0/{nonce}").into();
        let epoch = state.osd_epoch;
        state.clients.insert(addr.to_string(), ClientState { epoch, ..Default::default() });
        Client { rados: self.clone(), process: process.clone(), addr }
    }

    /// Stalls all OSDs. Operations in flight wait.
    pub(crate) fn stall(&self, drops_watches: bool) {
        self.state().stall_drops_watches = drops_watches;
        self.osds.shut();
    }

    pub(crate) fn resume_osds(&self) {
        self.osds.open();
    }

    /// Takes the primary OSD from `per_mille` of a thousand placement groups. They answer nothing for `time`, and no
    /// watch on their objects times out meanwhile.
    pub(crate) fn lose_primaries(&self, per_mille: u32, time: Duration) {
        for (name, group) in &mut self.state().groups {
            if self.sim.chance(per_mille) {
                self.sim.note(|| format!("{name} is inactive for {time:?}"));
                group.inactive_until = group.inactive_until.max(Some(Instant::now() + time));
            }
        }
    }

    /// Advances the monitors' clock and expires blocklist entries.
    pub(crate) fn advance_mon_clock(&self, time: Duration) {
        let mut state = self.state();
        state.clock_offset += time;
        state.expire(&self.sim);
    }

    /// Removes all blocklist entries, as `ceph osd blocklist clear` does.
    pub(crate) fn clear_blocklist(&self) {
        self.sim.note(|| "the blocklist is cleared".to_owned());
        let mut state = self.state();
        let next = state.osd_epoch + 1;
        for entry in state.blocklist.values_mut().flatten().filter(|entry| entry.removed.is_none()) {
            entry.removed = Some(next);
        }
        state.bump_osd_epoch(&self.sim);
    }

    /// Hides a random subset of the map's watches from the watcher list for `time`.
    pub(crate) fn hide_watches(&self, time: Duration) {
        let mut state = self.state();
        let until = Instant::now() + time;
        for watch in state.watches.iter_mut().filter(|watch| watch.object == lus_map::MAP_OBJECT) {
            if self.sim.chance(500) {
                watch.hidden_until = Some(until);
            }
        }
    }

    /// Periodically expires the watches of silent clients.
    async fn expire_watches(self: Arc<Self>) {
        loop {
            sleep(TICK).await;
            let stalled = self.osds.is_shut();
            let now = Instant::now();
            let mut state = self.state();
            state.expire(&self.sim);
            let frozen = stalled && !state.stall_drops_watches;
            let State { watches, groups, .. } = &mut *state;
            for watch in watches {
                let is_inactive =
                    || groups.get(&watch.object).is_some_and(|pg| pg.inactive_until > Some(now));
                if frozen || (!stalled && watch.client.process.is_heard()) || is_inactive() {
                    watch.heard = now;
                }
            }
            let gone: Vec<Watch> = state
                .watches
                .extract_if(.., |watch| now.duration_since(watch.heard) > watch.timeout)
                .collect();
            let groups: Vec<String> = state.groups.keys().cloned().collect();
            if !stalled {
                for pg in &groups {
                    state.update_pg_epoch(pg, 0);
                }
            }
            drop(state);
            gone.into_iter().for_each(Watch::broken);
        }
    }
}

impl Client {
    /// Sends an operation to the placement group `pg` as soon as the process runs. Once sent, it executes even if the
    /// process dies or the returned future is dropped.
    pub(crate) fn submit<T: Send + 'static>(
        &self,
        pg: impl Into<String>,
        op: impl FnOnce(&mut State) -> Reply<T> + Send + 'static,
    ) -> Pending<T> {
        let (sender, receiver) = oneshot::channel();
        let pg = pg.into();
        let (done, next) = oneshot::channel();
        let mut state = self.rados.state();
        let client = state.clients.entry(self.addr.to_string()).or_default();
        let before = client.before.insert(pg.clone(), next);
        client.in_flight += 1;
        drop(state);
        let client = self.clone();
        tokio::spawn(async move {
            client.clone().deliver(pg, op, sender, before, done).await;
            if let Some(client) = client.rados.state().clients.get_mut(&*client.addr) {
                client.in_flight -= 1;
            }
        });
        Box::pin(async move {
            match receiver.await {
                Ok(reply) => reply,
                // An operation that was never sent gets no reply, so wait forever.
                Err(_) => std::future::pending().await,
            }
        })
    }

    async fn deliver<T: Send + 'static>(
        self,
        pg: String,
        op: impl FnOnce(&mut State) -> Reply<T> + Send + 'static,
        sender: oneshot::Sender<Reply<T>>,
        before: Option<oneshot::Receiver<()>>,
        done: oneshot::Sender<()>,
    ) {
        let rados = &self.rados;
        let leaves = {
            let wanted = Instant::now() + rados.sim.ms(0..=1);
            let mut state = rados.state();
            let Some(client) = state.clients.get_mut(&*self.addr) else { return };
            in_order(&mut client.left, &pg, wanted)
        };
        sleep_until(leaves).await;
        self.process.wait_until_running().await;
        let (stamp, arrives) = {
            let mut wanted = Instant::now() + rados.sim.latency();
            let mut state = rados.state();
            let Some(client) = state.clients.get_mut(&*self.addr) else { return };
            if let Some((time, end)) = &mut client.throttle {
                *end = wanted.max(*end) + *time;
                wanted = *end;
            }
            (client.epoch, in_order(&mut client.arrived, &pg, wanted))
        };
        sleep_until(arrives).await;
        self.process.machine.link.pass().await;
        rados.osds.pass().await;
        // Preserve submission order, even if several operations were unblocked at once.
        if let Some(before) = before {
            let _ = before.await;
        }
        let inactive_until = || rados.state().inactive_until(&pg);
        while let Some(until) = inactive_until() {
            sleep_until(until).await;
        }
        rados.osds.pass().await;
        let reply = {
            let mut state = rados.state();
            let epoch = state.update_pg_epoch(&pg, stamp);
            if state.blocklisted(&self.addr, epoch) { Err(Errno::ESHUTDOWN) } else { op(&mut state) }
        };
        drop(done);
        sleep(rados.sim.latency()).await;
        self.process.machine.link.pass().await;
        let callbacks = rados.state().callbacks(&self.addr);
        callbacks.pass().await;
        if let (Ok(_), Some(client)) = (&reply, rados.state().clients.get_mut(&*self.addr)) {
            client.replies += 1;
        }
        let _ = sender.send(reply);
    }

    /// Runs a monitor command. Monitors ignore the OSD blocklist.
    async fn mon_command<T: Send + 'static>(
        &self,
        latency: Duration,
        op: impl FnOnce(&mut State) -> T + Send + 'static,
    ) -> T {
        let (sender, receiver) = oneshot::channel();
        let client = self.clone();
        tokio::spawn(async move {
            client.process.wait_until_running().await;
            sleep(latency).await;
            client.process.machine.monitor.pass().await;
            client.process.machine.link.pass().await;
            let reply = op(&mut client.rados.state());
            sleep(client.rados.sim.ms(0..=2)).await;
            client.process.machine.link.pass().await;
            let _ = sender.send(reply);
        });
        match receiver.await {
            Ok(reply) => reply,
            Err(_) => std::future::pending().await,
        }
    }

    /// Models `osd blocklist add`. Returns the OSD map epoch, which this client then has. An existing entry keeps its
    /// expiry.
    pub(crate) async fn blocklist_add(&self, addr: &str, expire: Duration) -> u64 {
        let latency = self.rados.sim.ms(50..=1000);
        let (sim, addr) = (self.rados.sim.clone(), addr.to_owned());
        let (by, foreign) = (self.addr.clone(), &*self.process.name == EXTERNAL_PROCESS);
        let epoch = self
            .mon_command(latency, move |state| {
                let now = sim.now() + state.clock_offset;
                if state.fenced_for(&addr, sim.now()).is_none() {
                    sim.note(|| format!("mon: {addr} on the blocklist, by {by}"));
                    state.bump_osd_epoch(&sim);
                    let entry =
                        Entry { added: state.osd_epoch, removed: None, expires: now + expire, foreign };
                    state.blocklist.entry(addr.clone()).or_default().push(entry);
                    if !foreign {
                        state.fences.push(addr);
                    }
                }
                state.osd_epoch
            })
            .await;
        self.adopt_epoch(epoch);
        epoch
    }

    pub(crate) async fn wait_for_latest_osdmap(&self) {
        let latency = self.rados.sim.ms(0..=3);
        let epoch = self.mon_command(latency, |state| state.osd_epoch).await;
        self.adopt_epoch(epoch);
    }

    fn adopt_epoch(&self, epoch: u64) {
        if let Some(client) = self.rados.state().clients.get_mut(&*self.addr) {
            client.epoch = client.epoch.max(epoch);
        }
    }

    /// Models `osd stat`.
    pub(crate) async fn osd_epoch(&self) -> u64 {
        self.mon_command(self.rados.sim.ms(0..=3), |state| state.osd_epoch).await
    }

    /// Models `osd blocklist ls`.
    pub(crate) async fn blocklist(&self) -> HashMap<ClientAddr, BlocklistExpiry> {
        let sim = self.rados.sim.clone();
        let op = move |state: &mut State| {
            let listed = |addr: &String| {
                let left = state.fenced_for(addr, sim.now())?;
                let entry = BlocklistExpiry {
                    until: format!("in {} s", left.as_secs()),
                    for_good: left > PERMANENT_FENCE_MIN,
                };
                Some((addr.parse().expect("an address"), entry))
            };
            state.blocklist.keys().filter_map(listed).collect()
        };
        self.mon_command(self.rados.sim.ms(0..=3), op).await
    }

    /// Waits for in-flight operations, then marks the client as cleanly shut down.
    pub(crate) async fn shutdown(&self) {
        while self.rados.state().clients.get(&*self.addr).is_some_and(|client| client.in_flight > 0) {
            sleep(SHUTDOWN_POLL).await;
        }
        self.rados.state().ended.insert(self.addr.to_string());
    }
}

/// Returns the time for the next operation on `pg`: `wanted`, but at least 1 ms after the previous operation. `times`
/// holds the last result for each placement group.
fn in_order(times: &mut BTreeMap<String, Instant>, pg: &str, wanted: Instant) -> Instant {
    let at = times.get(pg).map_or(wanted, |last| wanted.max(*last + Duration::from_millis(1)));
    times.insert(pg.to_owned(), at);
    at
}
