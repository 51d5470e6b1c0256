//! The internal watchdog, which pings every I/O thread (shard) and every RADOS client once a second.
//!
//! | finding | condition | action |
//! |---|---|---|
//! | stuck | no response for [`PING_TIMEOUT`] from a shard, or from a data client while the control client responds | drop the map watch, so that the other daemons declare this one down |
//! | isolated | no client gets a response from any monitor or OSD for [`PING_TIMEOUT`] | reset sessions, submit no I/O, reject logins |
//! | cut | the same for half as long | notify the other daemons, which then probe this one through RADOS |
//! | isolated and cut | no response from any OSD for [`PING_TIMEOUT`], while another daemon got prompt responses | both of the above |
//!
//! Silent OSDs alone prove nothing, because they may be silent to every daemon. While the map's OSD is silent, the
//! watchdog therefore also asks the monitors whether this daemon has been fenced, and then ends the instance. A
//! [withdrawn](crate::withdrawal) daemon is isolated too.
//!
//! If a data client gets stuck while it opens images, these are first marked as [suspect](lus_map::Lu::suspect), so
//! that they cannot hang the next daemon too. If the client stays stuck, the daemon restarts. A data client that
//! turns out to be blocklisted is replaced.
//!
//! All these states clear automatically. Isolation ends only once a fresh read of the map shows this instance as still
//! up.
//!
//! If the watchdog itself was stalled, it restarts all timeouts, because it knows nothing about the gap. The data
//! clients' timeouts also restart when the control client responds after a long delay: RADOS was stalled, and clients
//! resume one by one.

use std::collections::BTreeMap;
use std::ops::RangeInclusive;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use lus_map::change::operation;
use lus_map::liveness::limits::{CUT_THRESHOLD, PING_TIMEOUT};
use lus_map::{ClientAddr, Code, HealthSubject, InstanceKey, LuId, LusMap};
use lus_map_store::{MapStore, MapWatch, StoreError};
use lusd_block::service::BlockService;
use lusd_block::shard::Pinger;
use tokio::task::JoinSet;
use tokio::time::{Instant, MissedTickBehavior};
use tracing::{error, info, warn};

use crate::links::PeerLinks;
use crate::map::register::{self, EndReason};
use crate::rados::PingReply;
use crate::rados::clients::{DataClient, DataClients};

/// Replaces `PING_TIMEOUT` for a client for large images, which a group snapshot keeps busy for seconds.
const LARGE_CLIENT_TIMEOUT: Duration = Duration::from_secs(15);
/// How often the watchdog pings each I/O thread and RADOS client.
const PING_INTERVAL: Duration = Duration::from_secs(1);
/// How often the ping timeouts are checked.
const TICK: Duration = Duration::from_millis(250);
/// If more than this time passes between two watchdog checks, the watchdog itself was stalled.
const GAP: Duration = Duration::from_millis(1500);

/// How long a RADOS client may stay hung in opening an image before the daemon restarts itself. The restart is needed
/// because a lone daemon has no peer to declare it down.
const HUNG_AFTER: Duration = Duration::from_secs(2);

/// How long the monitors may be silent before health reports that. librados takes a while to try another monitor, but
/// the daemon cannot fence meanwhile.
const MONITORS_REPORTED_AFTER: Duration = Duration::from_secs(10);

/// The state that the watchdog shares with the [withdrawal](crate::withdrawal) task.
#[derive(Debug, Default)]
pub struct Condition {
    /// Set by the watchdog while the monitors do not respond.
    pub(crate) lacks_monitors: AtomicBool,
    /// While this is set, the watchdog keeps the daemon isolated.
    pub(crate) is_withdrawn: AtomicBool,
}

/// A component that the watchdog pings.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Component {
    /// An I/O thread (shard), identified by its index.
    Shard(usize),
    /// A RADOS client for image I/O, pinged with an operation on the map object.
    Data(ClientAddr),
    /// The RADOS client for the map and for fencing (the control client), pinged with an operation on the map object.
    Control,
    /// The monitors, pinged through the control client.
    Monitors,
}

impl Component {
    fn is_of_rados(&self) -> bool {
        !matches!(self, Self::Shard(_))
    }
}

impl std::fmt::Display for Component {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            Self::Shard(index) => write!(f, "shard {index}"),
            Self::Data(addr) => write!(f, "the RADOS data client {addr}"),
            Self::Control => f.write_str("the RADOS control client"),
            Self::Monitors => f.write_str("the monitors"),
        }
    }
}

/// The ping state of one component.
#[derive(Clone, Copy, Debug, Default)]
struct PingState {
    /// When the outstanding ping was sent, if there is one.
    asked: Option<Instant>,
    /// When the most recently answered ping was sent.
    answered: Option<Instant>,
    /// True if the outstanding ping's timeout has been restarted because all of RADOS was stalled. That is allowed only
    /// once per ping.
    spared: bool,
    /// The component's own timeout, if it is not `PING_TIMEOUT`.
    timeout: Option<Duration>,
}

/// The reason why a daemon resets its sessions and refuses logins.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Isolation {
    /// Neither monitors nor OSDs have responded for `PING_TIMEOUT`.
    RadosSilent,
    /// The OSDs have not responded for `PING_TIMEOUT`, but respond to another daemon.
    OsdsSilent,
    /// The daemon has [withdrawn](crate::withdrawal).
    Withdrawn,
}

impl std::fmt::Display for Isolation {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let seconds = PING_TIMEOUT.as_secs();
        match self {
            Self::RadosSilent => write!(f, "no answer from RADOS for {seconds} s"),
            Self::OsdsSilent => {
                write!(f, "no answer from the OSDs for {seconds} s, which answer another daemon")
            }
            Self::Withdrawn => f.write_str("no link to another daemon"),
        }
    }
}

/// The result of one watchdog check.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Findings {
    /// An I/O thread or RADOS client that has stopped answering pings, if any.
    pub stuck: Option<Component>,
    /// Set if the daemon must not serve.
    pub isolation: Option<Isolation>,
    /// True if RADOS has been completely unresponsive for `CUT_THRESHOLD`.
    pub cut: bool,
}

/// Tracks the outstanding pings and derives the watchdog's findings. It reads no clock and does no I/O.
#[derive(Debug)]
pub struct PingTracker {
    pulses: BTreeMap<Component, PingState>,
    /// When any client last got a response from RADOS.
    heard: Instant,
    /// When any client last got a response from an OSD.
    osd_heard: Instant,
    /// The send times of the first and last ping in the control client's latest series of promptly answered pings.
    prompt: Option<RangeInclusive<Instant>>,
    completions: u64,
    last: Instant,
}

impl PingTracker {
    /// Creates a tracker in which every component is healthy at `now`.
    pub fn new(now: Instant) -> Self {
        Self { pulses: BTreeMap::new(), heard: now, osd_heard: now, prompt: None, completions: 0, last: now }
    }

    /// Stops tracking the components for which `keep` returns false.
    pub fn retain(&mut self, keep: impl Fn(&Component) -> bool) {
        self.pulses.retain(|who, _| keep(who));
    }

    /// Records a ping to `who` and returns true, unless a ping is still outstanding.
    pub fn start_ping(&mut self, who: &Component, now: Instant) -> bool {
        let pulse = self.pulses.entry(who.clone()).or_default();
        let asks = pulse.asked.is_none();
        if asks {
            (pulse.asked, pulse.spared) = (Some(now), false);
        }
        asks
    }

    fn set_timeout(&mut self, who: &Component, timeout: Duration) {
        self.pulses.entry(who.clone()).or_default().timeout = Some(timeout);
    }

    /// Records a ping response from `who`.
    pub fn answered(&mut self, who: &Component, now: Instant) {
        if who.is_of_rados() {
            self.heard = now;
        }
        if matches!(who, Component::Control | Component::Data(_)) {
            self.osd_heard = now;
        }
        let Some(pulse) = self.pulses.get_mut(who) else { return };
        let asked = pulse.asked.take();
        pulse.answered = asked;
        let waited = asked.map_or(Duration::ZERO, |asked| now.saturating_duration_since(asked));
        if let (Component::Control, Some(asked)) = (who, asked) {
            let start = self.prompt.as_ref().map_or(asked, |period| *period.start());
            self.prompt = (waited < PING_INTERVAL).then_some(start..=asked);
        }
        if *who == Component::Control && waited >= CUT_THRESHOLD {
            for (_, pulse) in self.pulses.iter_mut().filter(|(who, _)| matches!(who, Component::Data(_))) {
                if !std::mem::replace(&mut pulse.spared, true) {
                    pulse.asked = pulse.asked.map(|_| now);
                }
            }
        }
    }

    /// How long the outstanding ping to `who` has been waiting.
    fn waiting(&self, who: &Component, now: Instant) -> Duration {
        self.pulses.get(who).and_then(|pulse| pulse.asked).map_or(Duration::ZERO, |asked| now - asked)
    }

    /// If no OSD has responded for [`PING_TIMEOUT`] since a ping, returns the first `PING_TIMEOUT` of that silence.
    fn osd_silence(&self, now: Instant) -> Option<RangeInclusive<Instant>> {
        let start = self.pulses.get(&Component::Control)?.asked?.max(self.osd_heard);
        (now >= start + PING_TIMEOUT).then(|| start..=start + PING_TIMEOUT)
    }

    /// Checks the ping timeouts at `now`. A change in `completions`, the count of completed initiator I/O, shows that
    /// RADOS is responding.
    pub fn check(&mut self, now: Instant, completions: u64) -> Findings {
        if now.saturating_duration_since(self.last) > GAP {
            (self.heard, self.prompt) = (now, None);
            for pulse in self.pulses.values_mut() {
                pulse.asked = pulse.asked.map(|_| now);
            }
        }
        self.last = now;
        if self.completions != completions {
            (self.completions, self.heard, self.osd_heard) = (completions, now, now);
        }
        let silent = |pulse: &PingState| {
            pulse.asked.is_some_and(|asked| {
                now.saturating_duration_since(asked) >= pulse.timeout.unwrap_or(PING_TIMEOUT)
            })
        };
        let control = self.pulses.get(&Component::Control).and_then(|pulse| pulse.answered);
        // If the control client got a response to a later ping, RADOS is healthy and only this data client is stuck.
        let alone = |pulse: &PingState| match (pulse.asked, control) {
            (Some(asked), Some(answered)) => answered > asked,
            _ => false,
        };
        let stuck = self.pulses.iter().find(|(who, pulse)| match who {
            Component::Shard(_) => silent(pulse),
            Component::Data(_) => silent(pulse) && alone(pulse),
            Component::Control | Component::Monitors => false,
        });
        Findings {
            stuck: stuck.map(|(who, _)| who.clone()),
            isolation: (now.saturating_duration_since(self.heard) >= PING_TIMEOUT)
                .then_some(Isolation::RadosSilent),
            cut: now.saturating_duration_since(self.heard) >= CUT_THRESHOLD,
        }
    }
}

/// The watchdog task, with the components that it pings and notifies.
pub struct Watchdog {
    /// This daemon instance.
    pub me: InstanceKey,
    /// Handles for pinging the I/O threads (shards).
    pub pingers: Vec<Pinger>,
    /// The RADOS client for the map and the LUs' ownership records.
    pub control: DataClient,
    /// The RADOS clients for image I/O.
    pub clients: Arc<DataClients>,
    /// The pool that holds the LUS map.
    pub pool: String,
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
    /// Shared with the withdrawal task.
    pub condition: Arc<Condition>,
}

impl Watchdog {
    /// Runs until this daemon instance has to end: either it was declared down or fenced while RADOS was unreachable,
    /// or an image has hung a data client.
    pub async fn run(self) -> EndReason {
        let mut suspects: Option<(Vec<LuId>, Instant)> = None;
        let mut pulses = PingTracker::new(Instant::now());
        let mut pings = JoinSet::new();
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
                            self.clients.report_fenced(addr);
                        }
                        pulses.answered(&who, Instant::now());
                    }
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
            let mut found = pulses.check(now, self.service.completions());
            let lacks_osds = self.check_osds(&pulses, now);
            found.cut |= lacks_osds;
            let withdrawn = self.condition.is_withdrawn.load(Relaxed).then_some(Isolation::Withdrawn);
            found.isolation = withdrawn.or(found.isolation).or(lacks_osds.then_some(Isolation::OsdsSilent));
            self.check_monitors(&pulses, now);
            match (&found.stuck, &suspects) {
                (Some(Component::Data(addr)), None) if found.stuck != findings.stuck => {
                    let mut lus = self.clients.opening_in(addr);
                    lus.sort();
                    suspects = self.mark(&lus, true).await.then(|| (lus, Instant::now()));
                }
                (Some(Component::Data(addr)), Some((_, since))) if since.elapsed() >= HUNG_AFTER => {
                    return EndReason::Hung(addr.clone());
                }
                (None, Some((lus, _))) => {
                    self.mark(lus, false).await;
                    suspects = None;
                }
                _ => {}
            }
            self.act_on_findings(&findings, &found);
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
                self.send_pings(&mut pulses, &mut pings, now);
            }
            if fence_check.is_empty() && pulses.waiting(&Component::Control, now) >= CUT_THRESHOLD {
                fence_check.spawn(check_fence(self.control.clone(), unfenced_at));
            }
        }
    }

    /// Compares the OSDs' responses with those that the other daemons get. Returns true if only this one gets none.
    fn check_osds(&self, pulses: &PingTracker, now: Instant) -> bool {
        let Some(peers) = &self.peers else { return false };
        if let Some(period) = &pulses.prompt {
            peers.set_osds_answered(period.clone());
        }
        let is_cut_off = pulses.osd_silence(now).is_some_and(|period| peers.osds_answered_a_peer(period));
        self.report_silence("the OSDs", is_cut_off);
        is_cut_off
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

    /// Marks LUs in the map as suspected of hanging a RADOS client, or clears the marks. Returns false if `lus` is
    /// empty or the update failed. A slow update continues in the background, because the watchdog must not stall.
    async fn mark(&self, lus: &[LuId], suspect: bool) -> bool {
        if lus.is_empty() {
            return false;
        }
        let (store, lus) = (self.store.clone(), lus.to_vec());
        let update = tokio::spawn(async move {
            let updated = store.update(|map, origin| operation::suspect(map, origin, &lus, suspect)).await;
            match &updated {
                Ok(updated) => warn!("{}", updated.message),
                Err(error) => warn!(%error, "cannot record in the map which images may hang a RADOS client"),
            }
            updated.is_ok()
        });
        !matches!(tokio::time::timeout(GAP / 2, update).await, Ok(Ok(false) | Err(_)))
    }

    fn is_up(&self, map: &LusMap) -> bool {
        map.instance(&self.me.id, self.me.up_from).is_some_and(|instance| instance.state.is_up())
    }

    fn act_on_findings(&self, before: &Findings, found: &Findings) {
        if found.stuck != before.stuck {
            match &found.stuck {
                Some(who) => {
                    let timeout = match who {
                        Component::Data(addr) if self.clients.is_for_large_images(addr) => {
                            LARGE_CLIENT_TIMEOUT
                        }
                        _ => PING_TIMEOUT,
                    };
                    let said = format!("{who} has not responded for {} s", timeout.as_secs());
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

    fn send_pings(
        &self,
        pulses: &mut PingTracker,
        pings: &mut JoinSet<(Component, PingReply)>,
        now: Instant,
    ) {
        for (index, pinger) in self.pingers.iter().enumerate() {
            let who = Component::Shard(index);
            if pulses.start_ping(&who, now) {
                let pinger = pinger.clone();
                pings.spawn(async move {
                    pinger.ping().await;
                    (who, PingReply::Answered)
                });
            }
        }
        let clients = self.clients.current();
        pulses.retain(|who| match who {
            Component::Data(addr) => clients.iter().any(|client| client.addr() == addr),
            _ => true,
        });
        let data = clients.into_iter().map(|client| (Component::Data(client.addr().clone()), client));
        for (who, client) in data.chain([(Component::Control, self.control.clone())]) {
            if self.clients.is_for_large_images(client.addr()) {
                pulses.set_timeout(&who, LARGE_CLIENT_TIMEOUT);
            }
            if pulses.start_ping(&who, now) {
                let answer = client.ping(&self.pool);
                pings.spawn(async move { (who, answer.await) });
            }
        }
        if pulses.start_ping(&Component::Monitors, now) {
            let control = self.control.clone();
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

#[cfg(test)]
mod tests {
    use super::*;

    fn data() -> Component {
        Component::Data("10.0.0.1:0/1".parse().unwrap())
    }

    /// Runs the watchdog for `seconds`, and returns the findings of each check (four per second). Each component is
    /// pinged every second, and responds at once if `answers` returns true.
    fn run_watchdog(seconds: u64, answers: impl Fn(&Component, u64) -> bool) -> Vec<Findings> {
        let begun = Instant::now();
        let mut tracker = PingTracker::new(begun);
        let all = [Component::Shard(0), data(), Component::Control, Component::Monitors];
        let mut found = Vec::new();
        for quarter in 0..=seconds * 4 {
            let now = begun + TICK * u32::try_from(quarter).unwrap();
            if quarter % 4 == 0 {
                for component in &all {
                    tracker.start_ping(component, now);
                    if answers(component, quarter / 4) {
                        tracker.answered(component, now + Duration::from_millis(1));
                    }
                }
            }
            found.push(tracker.check(now, 0));
        }
        found
    }

    #[test]
    fn client_for_large_images_is_reported_as_stuck_only_after_its_own_timeout() {
        let begun = Instant::now();
        let mut tracker = PingTracker::new(begun);
        tracker.set_timeout(&data(), LARGE_CLIENT_TIMEOUT);
        tracker.start_ping(&data(), begun);
        for waited in (1..20).map(Duration::from_secs) {
            let now = begun + waited;
            tracker.start_ping(&Component::Control, now);
            tracker.answered(&Component::Control, now);
            assert_eq!(tracker.check(now, 0).stuck.is_some(), waited >= LARGE_CLIENT_TIMEOUT);
        }
    }

    #[test]
    fn watchdog_reports_nothing_while_all_components_respond() {
        assert!(run_watchdog(60, |_, _| true).iter().all(|found| *found == Findings::default()));
    }

    #[test]
    fn shard_that_answers_no_ping_for_3_s_is_reported_as_stuck_until_it_answers() {
        let found = run_watchdog(12, |component, second| {
            *component != Component::Shard(0) || !(2..8).contains(&second)
        });
        let stuck = |second: usize| found[second * 4].stuck.clone();
        assert_eq!(
            (stuck(4), stuck(5), stuck(7)),
            (None, Some(Component::Shard(0)), Some(Component::Shard(0)))
        );
        assert_eq!(stuck(9), None);
        assert!(found.iter().all(|found| found.isolation.is_none()));
    }

    #[test]
    fn unresponsive_rados_data_client_is_reported_as_stuck_only_if_the_control_client_responds() {
        let alone = run_watchdog(8, |component, second| *component != data() || second < 2);
        assert_eq!(alone[5 * 4].stuck, Some(data()));
        // During `ceph osd pause` the monitors answer but no OSD does. Both clients hang, so neither counts as stuck.
        let paused = run_watchdog(70, |component, second| {
            *component == Component::Monitors || *component == Component::Shard(0) || second < 2
        });
        assert!(paused.iter().all(|found| *found == Findings::default()));
        // No client counts as stuck if the OSDs pause between the pings of the control client and the data client.
        let between = run_watchdog(70, |component, second| {
            *component == Component::Monitors
                || *component == Component::Shard(0)
                || second < 2
                || second == 2 && *component == Component::Control
        });
        assert!(between.iter().all(|found| *found == Findings::default()));
        // No client counts as stuck if, after an OSD pause, the data client recovers 2 s later than the control client.
        let ends = run_watchdog(30, |component, second| match component {
            Component::Monitors | Component::Shard(_) => true,
            Component::Control => !(2..20).contains(&second),
            Component::Data(_) => !(2..22).contains(&second),
        });
        assert!(ends.iter().all(|found| *found == Findings::default()));
        // A data client that never responds counts as stuck even if the control client responds only slowly.
        let begun = Instant::now();
        let (mut tracker, mut found) = (PingTracker::new(begun), false);
        for second in (0..20).step_by(2) {
            let now = begun + Duration::from_secs(second);
            let all = [data(), Component::Control];
            for component in &all {
                tracker.start_ping(component, now);
            }
            tracker.check(now + PING_INTERVAL, 0);
            tracker.answered(&Component::Control, now + CUT_THRESHOLD);
            found |= tracker.check(now + CUT_THRESHOLD, 0).stuck == Some(data());
        }
        assert!(found);
    }

    #[test]
    fn watchdog_reports_isolation_while_no_rados_ping_is_answered_and_no_host_io_completes() {
        let cut = run_watchdog(10, |component, second| {
            *component == Component::Shard(0) || !(2..7).contains(&second)
        });
        assert!(
            cut[3 * 4].isolation.is_none()
                && cut[5 * 4].isolation.is_some()
                && cut[6 * 4].isolation.is_some()
                && cut[8 * 4].isolation.is_none()
        );
        assert!(cut.iter().all(|found| found.stuck.is_none()));
        let begun = Instant::now();
        let mut tracker = PingTracker::new(begun);
        for n in 0u32..40 {
            assert!(
                tracker.check(begun + TICK * n, n.into()).isolation.is_none(),
                "host I/O still completes"
            );
        }
    }

    #[test]
    fn osd_silence_ignores_the_monitors_and_a_slow_response_ends_a_prompt_series() {
        let begun = Instant::now();
        let (mut tracker, at) = (PingTracker::new(begun), |second| begun + Duration::from_secs(second));
        let ping = |tracker: &mut PingTracker, asked, answered| {
            tracker.start_ping(&Component::Control, at(asked));
            tracker.answered(&Component::Control, at(answered));
            tracker.prompt.clone()
        };
        ping(&mut tracker, 0, 0);
        assert_eq!(ping(&mut tracker, 1, 1), Some(at(0)..=at(1)));
        ping(&mut tracker, 2, 4);
        assert_eq!(ping(&mut tracker, 5, 5), Some(at(5)..=at(5)));
        tracker.start_ping(&Component::Control, at(6));
        tracker.answered(&Component::Monitors, at(8));
        assert_eq!([8, 9].map(|second| tracker.osd_silence(at(second))), [None, Some(at(6)..=at(9))]);
        tracker.answered(&data(), at(9));
        assert_eq!(tracker.osd_silence(at(10)), None);
    }

    #[test]
    fn watchdog_restarts_its_ping_timeouts_if_it_has_not_run_for_15_s() {
        let begun = Instant::now();
        let mut tracker = PingTracker::new(begun);
        tracker.start_ping(&Component::Shard(0), begun);
        let later = begun + Duration::from_secs(15);
        assert_eq!(tracker.check(later, 0), Findings::default());
        assert_eq!(tracker.check(later + TICK, 0), Findings::default());
        for n in 2..12u32 {
            tracker.check(later + TICK * n, 0);
        }
        let found = tracker.check(later + PING_TIMEOUT, 0);
        assert!(found.isolation.is_some() && found.stuck == Some(Component::Shard(0)));
    }
}
