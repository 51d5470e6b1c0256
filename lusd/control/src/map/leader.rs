//! Leader election and leader duties. Once a second the daemon reads the leader's lease and lists the watchers of the
//! map object. It acquires the leadership when that is vacant and this daemon is next in line.
//!
//! ```text
//!   each second: poll ─► detector, candidate ─┬─ acquire, renew, resign (lease) ──► lus_map
//!                            ▲                └─ as leader: verdicts, failover, placement ─► lus_map;  fence down daemons ─► mon
//!   links ─► heartbeats ─────┘ immediate poll
//! ```
//!
//! The decisions are made by pure code in [`lus_map::liveness::watchers`], [`lus_map::liveness::heartbeats`], [`lus_map::liveness::candidate`] and
//! [`lus_map::change`]. This module schedules it and does the I/O.
//!
//! Invariants:
//! * Only the job that issued a RADOS operation waits for it. Polling continues while a map update hangs, and a poll
//!   that hangs counts as failed.
//! * The map rejects a leader's writes once a newer term has begun, so safety does not depend on timing.
//! * A daemon is declared down for missed heartbeats only right after a lease renewal that completed quickly.
//! * A daemon whose heartbeats arrive is not declared down while it may be reconnecting after an outage of Ceph.

use std::future::Future;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use lus_map::change::{daemon, floating, leader, placement};
use lus_map::liveness::candidate;
use lus_map::liveness::limits::LEASE_POLL_INTERVAL;
use lus_map::{
    Candidate, Change, ClientAddr, Code, Fenced, HeartbeatDetector, InstanceKey, InstanceState, Lease,
    LusMap, NotifyProbe, Origin, Reach, Refusal, Verdict, WatchDetector,
};
use lus_map_store::{Acquisition, LeaseSnapshot, MapStore, Renewal, StoreError};
use lusd_common::health::HealthChecks;
use lusd_peer::LinkSnapshot as Links;
use tokio::sync::watch;
use tokio::time::{Instant, MissedTickBehavior};
use tracing::{debug, info, warn};

use super::errors::is_map_lost;
use crate::owner::SuspectedDaemons;
use crate::rados::fencer::FenceError;
use crate::recovery::Recovery;
use crate::watchdog::Condition;

/// The leader polls its lease once a second. Once in this many polls, it checks whether to rebalance the LUs.
const POLLS_PER_BALANCE: u32 = 5;
/// Failure detection ignores the state of the links between daemons if it is older than this.
const EVIDENCE_AGE_MAX: Duration = Duration::from_secs(1);
/// If the leader takes longer than this to renew its lease, RADOS is considered slow. The leader then declares no
/// daemon down for missed heartbeats.
const FAST_RENEWAL_MAX: Duration = Duration::from_millis(500);

type Boxed<T> = Pin<Box<dyn Future<Output = T> + Send>>;
/// An operation in progress, if there is one.
type Job<T> = Option<Boxed<T>>;
/// Callback that blocklists a batch of RADOS clients.
pub type FenceAll = Arc<dyn Fn(Vec<ClientAddr>) -> Boxed<Result<Vec<Fenced>, FenceError>> + Send + Sync>;

/// The start time and the result of one poll, which reads the leader's lease and lists the watchers of the map object.
type PollResult = (Instant, Result<LeaseSnapshot, StoreError>);

/// The outcome of an attempt to acquire, renew or resign the leader's lease.
enum LeaseOutcome {
    /// The leadership was acquired. The `Instant`, here and in `Renewed`, is when the write was issued.
    Acquired(Arc<LusMap>, Lease, Instant),
    Renewed(Lease, Instant),
    Resigned(Arc<LusMap>),
    /// The lease operation failed: another daemon won the race for the lease, or a newer map contradicts it.
    Lost,
}

/// A map update that the leader has to make. Only one runs at a time.
#[derive(Debug, PartialEq, Eq)]
enum Work {
    Down(Vec<Verdict>),
    Failover,
    Place,
    Rebalance,
    PlacePortals,
    RebalancePortals,
}

/// The task that runs leader election and, on the leader, failover and the assignment of LUs to daemons.
pub struct Driver {
    me: InstanceKey,
    store: MapStore,
    fence: FenceAll,
    maps: watch::Receiver<Arc<LusMap>>,
    /// The newest known map, either from the map watch or written by this task.
    map: Arc<LusMap>,
    judge: WatchDetector,
    candidate: Candidate,
    verdicts: Vec<Verdict>,
    links: Option<watch::Receiver<Links>>,
    suspects: Arc<SuspectedDaemons>,
    evidence: HeartbeatDetector,
    /// `None` only in a simulation that disables a rule of `judge`, whose absence this would hide.
    recovery: Option<Recovery>,
    condition: Arc<Condition>,
    /// The start of the latest poll.
    poll_started: Instant,
    roll: Job<(Instant, Result<NotifyProbe, StoreError>)>,
    /// Daemon instances that are considered dead because of missed heartbeats, each with the time of detection.
    dead: Vec<(Instant, Verdict)>,
    /// When the last lease renewal was issued, and how long it took.
    renewed: Option<(Instant, Duration)>,
    /// True if the lease and the map's watchers must be polled now, instead of at the next one-second tick.
    poll_now: bool,
    begun: Instant,
    poll: Job<PollResult>,
    /// True if the running poll of the lease and the map's watchers has missed its deadline. Its result is then
    /// discarded.
    overdue: bool,
    lease: Job<Result<LeaseOutcome, StoreError>>,
    work: Job<Result<Arc<LusMap>, StoreError>>,
    fencing: Job<Result<Arc<LusMap>, String>>,
    /// Set after a lease operation, map update or fence has failed. No new one starts until the next one-second tick.
    pause: bool,
    poll_count: u32,
    leads: TermPublisher,
    health_checks: Option<Arc<HealthChecks>>,
}

/// Withdraws the term when the election stops. A closed channel keeps its last value, so the leader's other tasks
/// would go on.
struct TermPublisher(watch::Sender<Option<u64>>);

impl Drop for TermPublisher {
    fn drop(&mut self) {
        self.0.send_replace(None);
    }
}

impl Driver {
    /// Creates the task for the instance `me`. The term is published on `leads` while this daemon is the leader.
    pub fn new(
        me: InstanceKey,
        store: MapStore,
        maps: watch::Receiver<Arc<LusMap>>,
        fence: FenceAll,
        leads: watch::Sender<Option<u64>>,
    ) -> Self {
        let map = maps.borrow().clone();
        Self {
            evidence: HeartbeatDetector::new(me.clone()),
            judge: WatchDetector::new(me.clone()),
            candidate: Candidate::new(me.clone()),
            me,
            store,
            fence,
            maps,
            map,
            verdicts: Vec::new(),
            links: None,
            suspects: Arc::default(),
            recovery: Some(Recovery::default()),
            condition: Arc::default(),
            poll_started: Instant::now(),
            roll: None,
            dead: Vec::new(),
            renewed: None,
            poll_now: false,
            begun: Instant::now(),
            poll: None,
            overdue: false,
            lease: None,
            work: None,
            fencing: None,
            pause: false,
            poll_count: 0,
            leads: TermPublisher(leads),
            health_checks: None,
        }
    }

    /// Makes the task raise a health check when its lease or map operations keep failing. Otherwise nobody would notice
    /// a leader that is alive but performs no failovers.
    pub fn with_health_checks(self, health_checks: Arc<HealthChecks>) -> Self {
        Self { health_checks: Some(health_checks), ..self }
    }

    fn record_attempt(&self, operation: &str, error: Option<&StoreError>) {
        let Some(health_checks) = &self.health_checks else { return };
        // Ignore two errors: a refused update only means that a newer map exists, and a lost map has its own health
        // check.
        let error = error.filter(|error| !matches!(error, StoreError::Refused(_)) && !is_map_lost(error));
        let failure = error.map(|error| format!("the daemon cannot {operation}: {error}"));
        health_checks.record_attempt(Code::NoLeader, operation, failure);
    }

    /// Adds failure detection from peer heartbeats. Daemons that appear to have failed are published in `suspects`.
    pub fn with_links(self, links: watch::Receiver<Links>, suspects: Arc<SuspectedDaemons>) -> Self {
        Self { links: Some(links), suspects, ..self }
    }

    /// Lets the task see from the watchdog whether the monitors answer.
    pub fn with_condition(self, condition: Arc<Condition>) -> Self {
        Self { condition, ..self }
    }

    /// Replaces the rules of both detectors of dead daemons (by RADOS watches and by heartbeats), so that the
    /// simulation can disable individual rules.
    #[cfg(feature = "simulation")]
    pub fn with_rules(
        self,
        judge: lus_map::liveness::watchers::Rules,
        evidence: lus_map::liveness::heartbeats::Rules,
    ) -> Self {
        let me = self.me.clone();
        Self {
            recovery: (judge == lus_map::liveness::watchers::Rules::ALL).then(Recovery::default),
            judge: WatchDetector::with_rules(me.clone(), judge),
            evidence: HeartbeatDetector::with_rules(me, evidence),
            ..self
        }
    }

    /// Runs until the map watch ends or the future is dropped.
    pub async fn run(mut self) {
        let mut tick = tokio::time::interval(LEASE_POLL_INTERVAL);
        tick.set_missed_tick_behavior(MissedTickBehavior::Delay);
        loop {
            let may = self.lease.is_none() && !self.pause;
            let due = self.candidate.due(&self.map).filter(|_| may).map(|due| self.begun + due);
            // Poll the branches in a fixed order, so that simulations are reproducible. No branch is always ready, so
            // none starves.
            tokio::select! {
                biased;
                _ = tick.tick() => self.tick(),
                look = await_job(&mut self.poll) => self.on_poll_done(look),
                led = await_job(&mut self.lease) => self.on_lease_done(led),
                done = await_job(&mut self.work) => self.on_work_done(done),
                fenced = await_job(&mut self.fencing) => self.on_fence_done(fenced),
                (asked, roll) = await_job(&mut self.roll) => self.on_probe_done(asked, &roll),
                () = links_changed(&mut self.links) => if !self.evaluate_links() {
                    continue;
                },
                changed = self.maps.changed() => {
                    if changed.is_err() {
                        return;
                    }
                    let map = self.maps.borrow_and_update().clone();
                    self.update_map(map);
                }
                () = sleep_until(due) => {}
            }
            self.act();
        }
    }

    fn now(&self) -> Duration {
        self.begun.elapsed()
    }

    fn update_map(&mut self, map: Arc<LusMap>) {
        if map.epoch() > self.map.epoch() {
            self.map = map;
        }
    }

    /// Starts the next poll of the lease and the map's watchers. If the previous poll is still in progress, counts it
    /// as failed instead.
    fn tick(&mut self) {
        self.pause = false;
        self.poll_count = self.poll_count.wrapping_add(1);
        if self.poll.is_some() {
            // A poll that a verdict has just started is not late. Discarding it would delay the failover by a second.
            if self.poll_started.elapsed() < LEASE_POLL_INTERVAL / 2 {
                return;
            }
            self.overdue = true;
            debug!("timed out listing the map's watchers");
            let late: Result<LeaseSnapshot, ()> = Err(());
            return self.update_detectors(Instant::now(), &late);
        }
        self.start_poll();
    }

    fn start_poll(&mut self) {
        let store = self.store.clone();
        (self.overdue, self.poll_now, self.poll_started) = (false, false, Instant::now());
        self.poll = Some(Box::pin(async move { (Instant::now(), store.lease_snapshot().await) }));
    }

    fn on_poll_done(&mut self, (asked, look): PollResult) {
        self.update_recovery(asked, look.as_ref().ok());
        if self.overdue {
            return;
        }
        self.record_attempt("read the leader's lease", look.as_ref().err());
        if let Err(error) = &look {
            debug!(%error, "cannot list the map's watchers");
        }
        self.update_detectors(asked, &look);
    }

    fn update_recovery(&mut self, asked: Instant, look: Option<&LeaseSnapshot>) {
        let (Some(recovery), Some(links)) = (&mut self.recovery, &self.links) else { return };
        let healthy = look.map(|look| {
            let mut heard = links.borrow().connectivity.heard();
            heard.retain(|key| {
                let client = self.map.instance(&key.id, key.up_from).and_then(|it| it.control_addr.as_ref());
                client.is_some_and(|client| look.watchers.contains(client))
            });
            heard
        });
        recovery.record_poll(asked, Instant::now(), healthy);
        let has_monitors = !self.condition.lacks_monitors.load(Relaxed);
        recovery.record_reachability(Instant::now(), has_monitors, &links.borrow().unreachable_since);
    }

    /// Returns whether a daemon is running, and may only be slow to reconnect after an outage of Ceph.
    fn is_reconnecting(&self, key: &InstanceKey) -> bool {
        self.recovery.as_ref().is_some_and(|recovery| recovery.is_pending(key))
            && self.map.instance(&key.id, key.up_from).is_some_and(|daemon| daemon.state.is_up())
            && self
                .links
                .as_ref()
                .is_some_and(|links| links.borrow().connectivity.reach(key) == Reach::Connected)
    }

    /// While this holds, map changes that can wait are left out. A daemon that cannot read the map resets its sessions
    /// when a disk or a portal moves.
    fn is_any_reconnecting(&self) -> bool {
        self.map.daemons().any(|daemon| self.is_reconnecting(&daemon.key()))
    }

    fn without_reconnecting(&self, mut verdicts: Vec<Verdict>) -> Vec<Verdict> {
        verdicts
            .retain(|it| !self.is_reconnecting(&InstanceKey { id: it.daemon.clone(), up_from: it.up_from }));
        verdicts
    }

    /// Returns whether to leave the leadership with a leader that is reconnecting. The failover of another daemon
    /// comes first.
    fn awaits_leader(&self) -> bool {
        self.verdicts.is_empty()
            && self.dead.is_empty()
            && self.map.leader().is_some_and(|leader| self.is_reconnecting(&leader.instance()))
    }

    fn update_detectors<E>(&mut self, asked: Instant, look: &Result<LeaseSnapshot, E>) {
        let (now, took) = (asked - self.begun, asked.elapsed());
        let links = self.links.as_ref().map(|links| links.borrow().clone());
        let fresh = links.filter(|links| links.at.elapsed() <= EVIDENCE_AGE_MAX);
        self.judge.set_heard(fresh.as_ref().map(|links| links.connectivity.heard()).unwrap_or_default());
        self.judge.set_progressing(fresh.map(|links| links.progressing).unwrap_or_default());
        let watchers = look.as_ref().map(|look| &look.watchers[..]);
        let verdicts = self.judge.record_poll(now, took, &self.map, watchers);
        self.verdicts = self.without_reconnecting(verdicts);
        let seen = look.as_ref().map(|look| (look.lease, &look.watchers[..]));
        self.candidate.record_poll(now, took, &self.map, seen);
        self.renew();
    }

    fn on_probe_done(&mut self, asked: Instant, roll: &Result<NotifyProbe, StoreError>) {
        if let Err(error) = roll {
            debug!(%error, "the notify probe failed");
        }
        self.evidence.probe_completed(asked - self.begun, asked.elapsed(), &self.map, roll.as_ref());
        self.evaluate_links();
    }

    /// Feeds the state of the peer links to the heartbeat detector. Returns true if a daemon appears dead, or the
    /// leader's lease must be polled immediately.
    fn evaluate_links(&mut self) -> bool {
        let Some(links) = self.links.as_ref().map(|links| links.borrow().clone()) else { return false };
        let now = self.now();
        let fresh = links.at.elapsed() <= EVIDENCE_AGE_MAX;
        let doubted = links
            .connectivity
            .own
            .keys()
            .filter(|key| fresh && links.connectivity.doubted_for(key).is_some());
        let has_doubts = doubted.clone().next().is_some();
        self.suspects.set(doubted.map(|key| key.id.clone()).collect());
        if fresh && self.roll.is_none() && self.evidence.needs_probe(now, &self.map, &links.connectivity) {
            self.evidence.probe_started(now);
            let store = self.store.clone();
            self.roll = Some(Box::pin(async move { (Instant::now(), store.probe_daemons().await) }));
        }
        let dead = if has_doubts {
            self.evidence.verdicts(now, &self.map, &links.connectivity.aged(links.at.elapsed()))
        } else {
            Vec::new()
        };
        let dead = self.without_reconnecting(dead);
        let known = std::mem::take(&mut self.dead);
        let since = |verdict: &Verdict| {
            known.iter().find(|(_, other)| other.is_same_instance(verdict)).map(|(since, _)| *since)
        };
        self.poll_now |= dead.iter().any(|verdict| since(verdict).is_none());
        self.dead =
            dead.into_iter().map(|verdict| (since(&verdict).unwrap_or_else(Instant::now), verdict)).collect();
        let leader = self.map.leader().map(|leader| leader.instance()).filter(|leader| {
            self.dead.iter().any(|(_, dead)| dead.daemon == leader.id && dead.up_from == leader.up_from)
        });
        self.poll_now |= self.candidate.set_dead_leader(now, leader);
        // Ignore a Raft election result that still names the current leader: it says nothing about the successor.
        let leads = self.map.leader().map(|leader| leader.up_from);
        let elected = links.elected.filter(|elected| fresh && Some(*elected) != leads);
        self.candidate.set_elected(elected.map(|elected| elected == self.me.up_from));
        self.poll_now || !self.dead.is_empty()
    }

    /// Returns the daemons that may be declared down in the map now. Missed heartbeats count only if this daemon has
    /// just renewed its leader lease quickly, which shows that RADOS is not slow.
    fn confirmed_verdicts(&self) -> Vec<Verdict> {
        let quick = self
            .renewed
            .filter(|(asked, took)| *took <= FAST_RENEWAL_MAX && asked.elapsed() <= EVIDENCE_AGE_MAX);
        let proven = |(since, _): &&(Instant, Verdict)| quick.is_some_and(|(asked, _)| asked >= *since);
        let mut verdicts = self.verdicts.clone();
        for (_, verdict) in self.dead.iter().filter(proven) {
            if !verdicts.iter().any(|known| known.is_same_instance(verdict)) {
                verdicts.push(verdict.clone());
            }
        }
        verdicts
    }

    /// Starts each operation that is due and not already in progress: polling or writing the leader's lease, fencing
    /// daemons that are down, or updating the map.
    fn act(&mut self) {
        self.publish_term();
        if self.poll_now && self.poll.is_none() {
            self.start_poll();
        }
        if self.lease.is_none() && !self.pause {
            self.step();
        }
        let Some(term) = self.term().filter(|_| self.is_up()) else { return };
        if self.pause {
            return;
        }
        if self.fencing.is_none() {
            self.fence_down_daemons();
        }
        if self.work.is_none() {
            let origin = self.store.origin().with_leader_term(term);
            let balance = self.poll_count.is_multiple_of(POLLS_PER_BALANCE)
                && !self.overdue
                && !self.is_any_reconnecting();
            let verdicts = self.confirmed_verdicts();
            if let Some(work) = next_work(&self.map, &origin, &verdicts, balance) {
                self.work = Some(Box::pin(execute(self.store.clone(), term, work)));
            }
        }
    }

    /// Returns the current term if this daemon is the leader.
    fn term(&self) -> Option<u64> {
        self.map.leader().filter(|leader| leader.instance() == self.me).map(|leader| leader.term)
    }

    fn is_up(&self) -> bool {
        self.map.instance(&self.me.id, self.me.up_from).is_some_and(|daemon| daemon.state.is_up())
    }

    fn publish_term(&self) {
        let term = self.term();
        self.leads.0.send_if_modified(|leads| {
            let changed = *leads != term;
            if let (true, Some(before), None) = (changed, *leads, term) {
                info!(term = before, "no longer the leader");
            }
            *leads = term;
            changed
        });
    }

    /// Renews the lease if this daemon is the leader. Called once per poll.
    fn renew(&mut self) {
        if self.lease.is_some() {
            return;
        }
        if let candidate::Step::Renew(lease) = self.candidate.step(self.now(), &self.map, &self.judge) {
            let store = self.store.clone();
            self.lease = Some(Box::pin(async move {
                let asked = Instant::now();
                Ok(match store.renew(lease).await? {
                    Renewal::Renewed(lease) => LeaseOutcome::Renewed(lease, asked),
                    Renewal::Lost(_) => LeaseOutcome::Lost,
                })
            }));
        }
    }

    fn step(&mut self) {
        let (store, me) = (self.store.clone(), self.me.clone());
        match self.candidate.step(self.now(), &self.map, &self.judge) {
            candidate::Step::Stay | candidate::Step::Renew(_) => {}
            candidate::Step::Take { .. } if self.awaits_leader() => self.pause = true,
            candidate::Step::Take { term, stale } => {
                let why = vacancy(&self.map, &self.judge, &self.dead);
                self.lease = Some(Box::pin(async move {
                    let asked = Instant::now();
                    Ok(match store.acquire_leadership(&me, term, stale).await? {
                        Acquisition::Acquired { map, lease, .. } => {
                            info!(term = lease.term, why, "became the leader");
                            LeaseOutcome::Acquired(map, lease, asked)
                        }
                        Acquisition::Lost => LeaseOutcome::Lost,
                    })
                }));
            }
            candidate::Step::Resign if self.is_up() && self.is_any_reconnecting() => {}
            candidate::Step::Resign => {
                self.lease = Some(Box::pin(async move {
                    let updated = store.update(|map, origin| leader::resign(map, origin, &me)).await?;
                    info!(
                        "resigned as leader: other daemons cannot see this daemon's watch, or it is no longer up"
                    );
                    Ok(LeaseOutcome::Resigned(updated.map))
                }));
            }
        }
    }

    fn on_lease_done(&mut self, led: Result<LeaseOutcome, StoreError>) {
        self.record_attempt("write the leader's lease", led.as_ref().err());
        match led {
            Ok(LeaseOutcome::Acquired(map, lease, asked)) => {
                self.renewed = Some((asked, asked.elapsed()));
                self.candidate.record_write(self.now(), lease);
                self.update_map(map);
            }
            Ok(LeaseOutcome::Renewed(lease, asked)) => {
                self.renewed = Some((asked, asked.elapsed()));
                self.candidate.record_write(self.now(), lease);
            }
            Ok(LeaseOutcome::Resigned(map)) => self.update_map(map),
            Ok(LeaseOutcome::Lost) => self.pause = true,
            Err(error) => {
                warn!(%error, "leader lease update failed");
                self.pause = true;
            }
        }
    }

    fn on_work_done(&mut self, done: Result<Arc<LusMap>, StoreError>) {
        self.record_attempt("write the leader's decisions to the map", done.as_ref().err());
        match done {
            Ok(map) => self.update_map(map),
            Err(StoreError::Refused(refusal @ (Refusal::NotLeader { .. } | Refusal::FlagSet(_)))) => {
                debug!(%refusal, "leader update rejected by a newer map");
                self.pause = true;
            }
            Err(error) => {
                warn!(%error, "cannot write the leader's decision to the map");
                self.pause = true;
            }
        }
    }

    /// Fences all RADOS clients of daemons that are down, so that these clients can never write again. This includes
    /// clients that hold no LU, and each daemon's control client (the one for the map).
    fn fence_down_daemons(&mut self) {
        let down = self.map.daemons().filter(|daemon| matches!(daemon.state, InstanceState::Down { .. }));
        let clients: Vec<ClientAddr> = down.flat_map(|daemon| daemon.unfenced().cloned()).collect();
        if clients.is_empty() {
            return;
        }
        let (store, fence) = (self.store.clone(), self.fence.clone());
        self.fencing = Some(Box::pin(async move {
            let fenced = fence(clients).await.map_err(|error| error.to_string())?;
            let osd_epoch = fenced.iter().map(|fenced| fenced.osd_epoch).max().unwrap_or(0);
            let addrs: Vec<ClientAddr> = fenced.into_iter().map(|fenced| fenced.addr).collect();
            let noted = store.update(|map, origin| daemon::fenced(map, origin, &addrs, osd_epoch)).await;
            noted.map(|updated| updated.map).map_err(|error| error.to_string())
        }));
    }

    fn on_fence_done(&mut self, fenced: Result<Arc<LusMap>, String>) {
        match fenced {
            Ok(map) => self.update_map(map),
            Err(error) => {
                warn!(error, "cannot fence the clients of a daemon that is down");
                self.pause = true;
            }
        }
    }
}

/// Returns the next update that the leader has to make to `map`, if any.
fn next_work(map: &LusMap, origin: &Origin, verdicts: &[Verdict], balance: bool) -> Option<Work> {
    let up = |verdict: &&Verdict| {
        map.instance(&verdict.daemon, verdict.up_from).is_some_and(|daemon| daemon.state.is_up())
    };
    let dead: Vec<Verdict> = verdicts.iter().filter(up).cloned().collect();
    if !dead.is_empty() {
        return Some(Work::Down(dead));
    }
    let makes = |change: Result<Change, Refusal>| matches!(change, Ok(Change::Make { .. }));
    // Portals come first, because many LUs may take several map changes.
    let has_portals = map.floating_portals().next().is_some();
    if has_portals && makes(floating::placement::place(map, origin)) {
        return Some(Work::PlacePortals);
    }
    if makes(placement::failover(map, origin)) {
        return Some(Work::Failover);
    }
    if map.unplaced().next().is_some() && makes(placement::place_unplaced(map, origin)) {
        return Some(Work::Place);
    }
    if balance && has_portals && makes(floating::placement::rebalance(map, origin)) {
        return Some(Work::RebalancePortals);
    }
    (balance && makes(placement::rebalance(map, origin))).then_some(Work::Rebalance)
}

async fn execute(store: MapStore, term: u64, work: Work) -> Result<Arc<LusMap>, StoreError> {
    let updated = match &work {
        Work::Down(verdicts) => {
            store.update_as_leader(term, |map, origin| daemon::declare_down(map, origin, verdicts)).await
        }
        Work::Failover => store.update_as_leader(term, placement::failover).await,
        Work::Place => store.update_as_leader(term, placement::place_unplaced).await,
        Work::PlacePortals => store.update_as_leader(term, floating::placement::place).await,
        Work::RebalancePortals => store.update_as_leader(term, floating::placement::rebalance).await,
        Work::Rebalance => store.update_as_leader(term, placement::rebalance).await,
    }?;
    if updated.changed() {
        if let Work::Down(verdicts) = &work {
            for verdict in verdicts {
                info!(%verdict, term, "declared down");
            }
        }
        info!(epoch = updated.map.epoch().0, term, "{}", updated.message);
    }
    Ok(updated.map)
}

/// Describes why the leadership is vacant, for the log.
fn vacancy(map: &LusMap, judge: &WatchDetector, dead: &[(Instant, Verdict)]) -> String {
    let Some(leader) = map.leader() else { return "there is no leader".to_owned() };
    let (instance, id) = (leader.instance(), &leader.daemon);
    if let Some((_, dead)) = dead.iter().find(|(_, dead)| dead.daemon == *id) {
        return format!("the previous leader lus.{id} is dead: {}", dead.reason);
    }
    if !map.instance(id, leader.up_from).is_some_and(|daemon| daemon.state.is_up()) {
        format!("the previous leader lus.{id} is not up")
    } else if judge.missed_polls(&instance) > 0 {
        format!("the previous leader lus.{id} lost its watch")
    } else {
        format!("lus.{id} stopped renewing its lease")
    }
}

/// Awaits `job` and clears it. Never resolves if there is no job.
async fn await_job<T>(job: &mut Job<T>) -> T {
    match job {
        Some(running) => {
            let result = running.await;
            *job = None;
            result
        }
        None => std::future::pending().await,
    }
}

/// Resolves when the peer link state is updated. Never resolves if there are no peer links.
async fn links_changed(links: &mut Option<watch::Receiver<Links>>) {
    if let Some(seen) = links
        && seen.changed().await.is_ok()
    {
        return;
    }
    // The links only close when the daemon shuts down.
    *links = None;
    std::future::pending().await
}

async fn sleep_until(due: Option<Instant>) {
    match due {
        Some(due) => tokio::time::sleep_until(due).await,
        None => std::future::pending().await,
    }
}

#[cfg(test)]
mod tests;
