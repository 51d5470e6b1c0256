//! The internal watchdog, which pings every I/O thread (shard) and every RADOS client once a second.
//!
//! | finding | condition | action |
//! |---|---|---|
//! | stuck | no response and no progress for [`PING_TIMEOUT`] from a shard, or from a RADOS client while another one responds (see `tracker`) | drop the map watch, so that the other daemons declare this one down |
//! | hung | the thread of a stuck component does not run for twice that time more (see `hang`) | restart, and record that like a crash |
//! | dead | a stuck data client gets no reply for two minutes, while the control client does | restart |
//! | isolated | no client gets a response from any monitor or OSD for [`PING_TIMEOUT`], or for longer if the links show an outage of Ceph (see `outage`) | reset sessions, submit no I/O, reject logins |
//! | cut | no such response for half of [`PING_TIMEOUT`] | notify the other daemons, which then probe this one through RADOS |
//! | isolated and cut | no response from any OSD for [`PING_TIMEOUT`], while another daemon got prompt responses | both of the above |
//!
//! Silent OSDs alone prove nothing, because they may be silent to every daemon. While the map's OSD is silent, the
//! watchdog therefore also asks the monitors whether this daemon has been fenced, and then ends the instance. A
//! [self-isolated](crate::self_isolation) daemon is isolated too.
//!
//! If a data client gets stuck while it opens images, these are first marked as [suspect](lus_map::Lu::suspect), so
//! that they cannot hang the next daemon too. A data client that turns out to be blocklisted is replaced.
//!
//! All these states clear automatically. Isolation ends only once a fresh read of the map shows this instance as still
//! up.
//!
//! If the watchdog itself was stalled, it restarts all timeouts, because it knows nothing about the gap. The data
//! clients' timeouts also restart when the control client responds after a long delay: RADOS was stalled, and clients
//! resume one by one. Neither restart applies to a component that is already stuck.
//!
//! [`PING_TIMEOUT`]: lus_map::liveness::limits::PING_TIMEOUT

use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use lus_map::change::operation;
use lus_map::crash::Evidence;
use lus_map::liveness::limits::{BACKLOG_TIMEOUT, CUT_THRESHOLD, PING_TIMEOUT};
use lus_map::{Code, HealthSubject, InstanceKey, LuId, LusMap};
use lus_map_store::{MapStore, MapWatch, StoreError};
use lusd_block::service::BlockService;
use parking_lot::Mutex;
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::{Instant, MissedTickBehavior};
use tracing::{error, info, warn};

use self::cpu_waits::CpuWaits;
use self::hang::ThreadState;
pub use self::hang::Threads;
use self::tracker::{Component, Findings, GAP, Isolation, LARGE_CLIENT_TIMEOUT, PING_INTERVAL, PingTracker};
use crate::crashes::CrashTracker;
use crate::links::PeerLinks;
use crate::map::register::{self, EndReason};
use crate::rados::clients::DataClient;
use crate::rados::{PingReply, Rados};

pub mod cpu_waits;
mod hang;
mod outage;
mod tracker;

/// How often the ping timeouts are checked.
const TICK: Duration = Duration::from_millis(250);

/// How long the monitors may be silent before health reports that. librados takes a while to try another monitor, but
/// the daemon cannot fence meanwhile.
const MONITORS_REPORTED_AFTER: Duration = Duration::from_secs(10);

/// The state that the watchdog shares with other tasks.
#[derive(Debug, Default)]
pub struct Condition {
    /// Set by the watchdog while the monitors do not respond.
    pub(crate) lacks_monitors: AtomicBool,
    /// While this is set, the watchdog keeps the daemon isolated.
    pub(crate) is_self_isolated: AtomicBool,
    /// Set by the watchdog while neither monitors nor OSDs respond. The daemon need not be isolated then.
    pub(crate) lacks_rados: AtomicBool,
    /// Set by the watchdog while no OSD responds, although they respond to another daemon by now.
    pub(crate) lags_behind_peers: AtomicBool,
    /// The start of the current series of new RADOS clients that have timed out.
    pub(crate) unreachable_since: Mutex<Option<Instant>>,
    /// Outlives the watchdog, because the other daemons declare this one down before a hang is certain.
    thread: watch::Sender<ThreadState>,
}

impl Condition {
    /// Waits until an observed thread has responded or is known to hang. Returns the evidence of a hang.
    pub(crate) async fn await_hang(&self) -> Option<Evidence> {
        let mut thread = self.thread.subscribe();
        let is_known = thread.wait_for(|state| !matches!(state, ThreadState::Observed(_)));
        match &*tokio::time::timeout(BACKLOG_TIMEOUT, is_known).await.ok()?.ok()? {
            ThreadState::Hung(evidence) => evidence.clone(),
            ThreadState::Responsive | ThreadState::Observed(_) => None,
        }
    }
}

/// The watchdog task, with the components that it pings and notifies.
pub struct Watchdog {
    /// This daemon instance.
    pub me: InstanceKey,
    /// The shards and RADOS clients.
    pub threads: Threads,
    /// Tells how long the process has waited for a CPU, and spawns tasks.
    pub rados: Arc<dyn Rados>,
    /// Storage of the LUS map.
    pub store: MapStore,
    /// The watch on the LUS map. It is dropped while a shard or RADOS client is stuck, so that the other daemons
    /// declare this one down.
    pub follow: Arc<MapWatch>,
    /// The block layer's state. The watchdog marks it as isolated while RADOS is unreachable, which resets sessions and
    /// stops I/O.
    pub service: Arc<BlockService>,
    /// The peer links, used to tell other daemons when RADOS is unresponsive.
    pub peers: Option<Arc<dyn PeerLinks>>,
    /// Describes the LUs at the time of a hang.
    pub crashes: Arc<CrashTracker>,
    /// Shared with other tasks.
    pub condition: Arc<Condition>,
}

impl Watchdog {
    /// Runs until this daemon instance has to end: either it was declared down or fenced while RADOS was unreachable,
    /// or a component does not recover.
    pub async fn run(self) -> EndReason {
        let mut marked = Vec::new();
        let mut pulses = PingTracker::new(Instant::now());
        let (mut pings, mut callback_pings) = (JoinSet::new(), JoinSet::new());
        let mut cpu_waits = None;
        let mut tick = tokio::time::interval(TICK);
        tick.set_missed_tick_behavior(MissedTickBehavior::Delay);
        let mut ask_at = Instant::now();
        let mut findings = Findings::default();
        let mut reading: JoinSet<Result<Arc<LusMap>, StoreError>> = JoinSet::new();
        let (mut fence_check, mut unfenced_at) = (JoinSet::new(), None);
        loop {
            // Poll in a fixed order so that simulations are reproducible. Replies come first: after a pause of the
            // process, a reply that has already arrived must not count as missing.
            tokio::select! {
                biased;
                Some(answer) = pings.join_next() => {
                    if let Ok((who, reply)) = answer {
                        if let (Component::Data(addr), PingReply::Fenced) = (&who, reply) {
                            self.threads.clients.report_fenced(addr);
                        }
                        pulses.answered(&who, Instant::now());
                    }
                    continue;
                }
                Some(Ok(who)) = callback_pings.join_next() => {
                    pulses.callback_ran(&who, Instant::now());
                    continue;
                }
                Some(Ok(read)) = reading.join_next() => {
                    match read {
                        Ok(map) if self.is_up(&map) && findings.isolation.is_some() => {}
                        Ok(map) if self.is_up(&map) => {
                            info!("RADOS is responding again and this instance is still up in the map: serving again");
                            self.service.set_isolated(false);
                        }
                        Ok(map) => return register::end_reason(&map, &self.me).unwrap_or_else(|| EndReason::lost_map(&self.me)),
                        Err(error) => warn!(%error, "cannot read the map"),
                    }
                    continue;
                }
                Some(Ok(checked)) = fence_check.join_next() => {
                    match checked {
                        Ok(osd_epoch) => unfenced_at = osd_epoch,
                        Err(reason) => return reason,
                    }
                    continue;
                }
                _ = tick.tick() => {}
            }
            let now = Instant::now();
            self.record_replies(&mut pulses, now);
            if now >= ask_at {
                self.record_cpu_wait(&mut pulses, &mut cpu_waits, now);
            }
            let mut found = pulses.check(now, self.service.completions());
            let lacks_osds = self.check_osds(&pulses, now);
            found.cut |= lacks_osds;
            let self_isolated =
                self.condition.is_self_isolated.load(Relaxed).then_some(Isolation::SelfIsolated);
            found.isolation = self_isolated
                .or(self.check_rados(&pulses, now))
                .or(lacks_osds.then_some(Isolation::OsdsSilent));
            self.check_monitors(&pulses, now);
            if found.stuck != findings.stuck {
                self.condition.thread.send_replace(ThreadState::Responsive);
                self.mark_opening_images(&mut marked, found.stuck.as_ref()).await;
            }
            if let Some(reason) = found.stuck.as_ref().and_then(|who| self.check_stuck(who, &pulses, now)) {
                return reason;
            }
            self.act_on_findings(&findings, &found, &pulses, now);
            if let Some(peers) = &self.peers {
                // If a thread or RADOS client is stuck, tell the other daemons that RADOS is unreachable. They then
                // promptly check whether this daemon is alive, although its links to them are up.
                peers.set_cut(found.cut || found.stuck.is_some());
            }
            if found.isolation.is_none() && self.service.is_isolated() && reading.is_empty() {
                let store = self.store.clone();
                reading.spawn(async move { store.latest().await });
            }
            findings = found;
            if now >= ask_at {
                ask_at = now + PING_INTERVAL;
                self.send_callback_pings(&mut pulses, &mut callback_pings, now);
                self.send_pings(&mut pulses, &mut pings, now);
            }
            if fence_check.is_empty() && pulses.waiting(&Component::Control, now) >= CUT_THRESHOLD {
                fence_check.spawn(check_fence(self.threads.control.clone(), unfenced_at));
            }
        }
    }

    /// Records which clients have had replies from OSDs, and tells the other daemons if the control client has.
    fn record_replies(&self, pulses: &mut PingTracker, now: Instant) {
        for client in self.threads.clients.watched() {
            pulses.record_replies(&Component::Data(client.addr().clone()), client.replies(), now);
        }
        if pulses.record_replies(&Component::Control, self.threads.control.replies(), now)
            && let Some(peers) = &self.peers
        {
            peers.set_progress(now);
        }
    }

    /// Records how long the process has waited for a CPU since the sample `last`. A sample reads a file for each
    /// thread, so it is taken only while a ping is late.
    fn record_cpu_wait(&self, pulses: &mut PingTracker, last: &mut Option<CpuWaits>, now: Instant) {
        let sample = pulses.has_late_ping(now).then(|| self.rados.cpu_waits());
        if let (Some(sample), Some(last)) = (&sample, &last) {
            pulses.record_cpu_wait(sample.longest_since(last), now);
        }
        *last = sample;
    }

    /// Compares the OSDs' responses with those that the other daemons get. Returns true if only this one gets none.
    fn check_osds(&self, pulses: &PingTracker, now: Instant) -> bool {
        let Some(peers) = &self.peers else { return false };
        if let Some(period) = &pulses.prompt {
            peers.set_osds_answered(period.clone());
        }
        let silence = pulses.osd_silence(now);
        let lags = silence.is_some() && peers.osds_answered_a_peer(now - PING_TIMEOUT..=now - PING_TIMEOUT);
        self.condition.lags_behind_peers.store(lags, Relaxed);
        peers.set_unreachable_since(*self.condition.unreachable_since.lock());
        let is_cut_off = silence.is_some_and(|period| peers.osds_answered_a_peer(period));
        self.report_silence("the OSDs", is_cut_off);
        is_cut_off
    }

    /// Decides whether the silence of all monitors and OSDs isolates the daemon.
    fn check_rados(&self, pulses: &PingTracker, now: Instant) -> Option<Isolation> {
        let silence = pulses.rados_silence(now);
        let lacks_rados = silence >= PING_TIMEOUT;
        let lacked_rados = self.condition.lacks_rados.swap(lacks_rados, Relaxed);
        if !lacks_rados {
            return None;
        }
        if silence >= outage::silence_timeout(&self.follow.map(), &self.me, self.peers.as_deref()) {
            return Some(Isolation::RadosSilent);
        }
        if !lacked_rados {
            warn!("RADOS does not respond, and no other daemon is known to have taken over: hosts wait");
        }
        None
    }

    /// Reports silent monitors. The daemon keeps serving, because I/O needs only the OSDs.
    fn check_monitors(&self, pulses: &PingTracker, now: Instant) {
        let waiting = pulses.waiting(&Component::Monitors, now);
        self.condition.lacks_monitors.store(waiting >= CUT_THRESHOLD, Relaxed);
        self.report_silence("the monitors", waiting >= MONITORS_REPORTED_AFTER);
    }

    fn report_silence(&self, who: &str, is_silent: bool) {
        let (health_checks, subject) = (&self.service.health_checks, HealthSubject::Named(who.to_owned()));
        if !is_silent {
            health_checks.clear(Code::DaemonCutOff, &subject);
        } else if health_checks.raise(
            Code::DaemonCutOff,
            subject,
            format!("{who} do not respond to the daemon"),
        ) {
            warn!("{who} do not respond to this daemon");
        }
    }

    /// Observes the thread of the stuck component `who`. Returns a reason if the daemon has to restart.
    fn check_stuck(&self, who: &Component, pulses: &PingTracker, now: Instant) -> Option<EndReason> {
        match *self.condition.thread.borrow() {
            ThreadState::Hung(_) => return Some(EndReason::Hung(who.to_string())),
            _ if pulses.is_dead(who, now) => return Some(EndReason::Hung(who.to_string())),
            ThreadState::Observed(_) => return None,
            ThreadState::Responsive => {}
        }
        // Collect the evidence now, because a failover takes the LUs away before the hang is certain.
        let (ping, onset) = (self.threads.ping(who)?, pulses.last_ran(who)?);
        let evidence = (*who != Component::Control).then(|| self.crashes.evidence_of_hang(onset));
        let (condition, rados, time) = (self.condition.clone(), self.rados.clone(), 2 * pulses.timeout(who));
        condition.thread.send_replace(ThreadState::Observed(who.clone()));
        let who = who.clone();
        self.rados.spawn(Box::pin(async move {
            let hangs = hang::stays_unanswered(ping, time, &*rados).await;
            condition.thread.send_modify(|state| {
                // A client that was replaced meanwhile no longer matters.
                if matches!(state, ThreadState::Observed(observed) if *observed == who) {
                    *state = if hangs { ThreadState::Hung(evidence) } else { ThreadState::Responsive };
                }
            });
        }));
        None
    }

    /// Marks the images that a stuck data client is opening, and clears the marks once nothing is stuck.
    async fn mark_opening_images(&self, marked: &mut Vec<LuId>, stuck: Option<&Component>) {
        match stuck {
            None => self.mark(&std::mem::take(marked), false).await,
            Some(Component::Data(addr)) if marked.is_empty() => {
                *marked = self.threads.clients.opening_in(addr);
                marked.sort();
                self.mark(marked, true).await;
            }
            Some(_) => {}
        }
    }

    /// Marks LUs in the map as suspected of hanging a RADOS client, or clears the marks. A slow update continues in the
    /// background, because the watchdog must not stall. If it fails, a search finds the image, as for any other hang.
    async fn mark(&self, lus: &[LuId], suspect: bool) {
        if lus.is_empty() {
            return;
        }
        let (store, lus) = (self.store.clone(), lus.to_vec());
        let update = self.rados.spawn(Box::pin(async move {
            match store.update(|map, origin| operation::suspect(map, origin, &lus, suspect)).await {
                Ok(updated) => warn!("{}", updated.message),
                Err(error) => warn!(%error, "cannot record in the map which images may hang a RADOS client"),
            }
        }));
        let _ = tokio::time::timeout(GAP / 2, update).await;
    }

    fn is_up(&self, map: &LusMap) -> bool {
        map.instance(&self.me.id, self.me.up_from).is_some_and(|instance| instance.state.is_up())
    }

    fn act_on_findings(&self, before: &Findings, found: &Findings, pulses: &PingTracker, now: Instant) {
        if found.stuck != before.stuck {
            match &found.stuck {
                Some(who) => {
                    let said =
                        format!("{who} has not responded for {} s", pulses.waiting(who, now).as_secs());
                    error!("{said}: dropping the map watch, so that other daemons can take over");
                    self.service.health_checks.raise(Code::DaemonStuck, HealthSubject::Daemon, said);
                }
                None => {
                    info!("all components are responding again: resuming the map watch");
                    self.service.health_checks.clear(Code::DaemonStuck, &HealthSubject::Daemon);
                }
            }
            self.follow.set_watch_enabled(found.stuck.is_none());
        }
        if let (None, Some(why)) = (before.isolation, found.isolation) {
            error!(
                connections = self.service.connections.count(),
                "{why}: sessions are reset, logins refused"
            );
            self.service.set_isolated(true);
        }
    }

    /// Pings the callback thread of each RADOS client whose ping of the map object is late.
    fn send_callback_pings(&self, pulses: &mut PingTracker, pings: &mut JoinSet<Component>, now: Instant) {
        let data =
            self.threads.clients.watched().into_iter().map(|client| Component::Data(client.addr().clone()));
        for who in data.chain([Component::Control]) {
            if pulses.waiting(&who, now) >= PING_INTERVAL
                && pulses.start_callback_ping(&who)
                && let Some(ping) = self.threads.ping(&who)
            {
                pings.spawn(async move {
                    ping.await;
                    who
                });
            }
        }
    }

    fn send_pings(
        &self,
        pulses: &mut PingTracker,
        pings: &mut JoinSet<(Component, PingReply)>,
        now: Instant,
    ) {
        for (index, pinger) in self.threads.pingers.iter().enumerate() {
            let who = Component::Shard(index);
            if pulses.start_ping(&who, now) {
                let pinger = pinger.clone();
                pings.spawn(async move {
                    pinger.ping().await;
                    (who, PingReply::Answered)
                });
            }
        }
        let clients = self.threads.clients.watched();
        pulses.retain(|who| match who {
            Component::Data(addr) => clients.iter().any(|client| client.addr() == addr),
            _ => true,
        });
        let data = clients.into_iter().map(|client| (Component::Data(client.addr().clone()), client));
        for (who, client) in data.chain([(Component::Control, self.threads.control.clone())]) {
            if self.threads.clients.is_for_large_images(client.addr()) {
                pulses.set_timeout(&who, LARGE_CLIENT_TIMEOUT);
            }
            if pulses.start_ping(&who, now) {
                let answer = client.ping(&self.threads.pool);
                pings.spawn(async move { (who, answer.await) });
            }
        }
        if pulses.start_ping(&Component::Monitors, now) {
            let control = self.threads.control.clone();
            pings.spawn(async move {
                let _ = control.wait_for_latest_osdmap().await;
                (Component::Monitors, PingReply::Answered)
            });
        }
    }
}

/// Asks the monitors whether `control` is blocklisted, which is returned as an error. Otherwise pauses, and returns the
/// OSD map epoch that was checked, if any. The blocklist may be long, so it is not read again for the epoch `checked`.
async fn check_fence(control: DataClient, mut checked: Option<u64>) -> Result<Option<u64>, EndReason> {
    if let Ok(epoch) = control.osdmap_epoch().await
        && checked != Some(epoch)
        && let Ok(blocklist) = control.blocklist().await
    {
        if blocklist.contains_key(control.addr()) {
            return Err(EndReason::Fenced(format!("the monitors have {} on the blocklist", control.addr())));
        }
        checked = Some(epoch);
    }
    tokio::time::sleep(PING_INTERVAL).await;
    Ok(checked)
}
