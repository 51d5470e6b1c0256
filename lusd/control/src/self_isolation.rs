//! Takes a daemon out of service while it has no link to any other daemon, although all of them respond through RADOS.
//!
//! Such a daemon cannot forward commands, and its own LUs are lost to every other path. It hands over its LUs and
//! floating portals, and the watchdog resets its sessions. Nobody is fenced. [`daemon::self_isolate`] decides whether that
//! helps, and lets one daemon remain.

use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use lus_map::change::daemon;
use lus_map::{Code, HealthSubject, InstanceKey, LusMap, Reach};
use lus_map_store::MapStore;
use lusd_peer::LinkSnapshot;
use lusd_tasks::service::TaskService;
use tokio::sync::watch;
use tokio::time::{Instant, sleep};
use tracing::{error, info, warn};

use crate::floating::helper::Helper;
use crate::floating::hosts;
use crate::watchdog::Condition;

/// Interval between checks of the links.
const CHECK_INTERVAL: Duration = Duration::from_millis(250);
/// How long all links must be down while RADOS works. After a network outage, a link may take 2 s to reconnect.
const PARTITION_MIN: Duration = Duration::from_secs(3);
/// The additional wait if no link has ever worked, because another daemon may still be starting.
const FIRST_LINK_DELAY: Duration = Duration::from_secs(7);
/// Two daemons lose their link together. One that reaches hosts and monitors waits this much longer, and so remains.
const HEALTHY_DELAY: Duration = Duration::from_secs(2);
/// Interval between attempts of a daemon that has had to keep its paths.
const RETRY_INTERVAL: Duration = Duration::from_secs(2);
/// How long one test of the hosts is used in a lasting partition.
const HOST_TEST_VALIDITY: Duration = Duration::from_secs(120);
/// How long a link must be up before the daemon serves again.
const STABLE_AFTER: Duration = Duration::from_secs(5);
/// A probe that takes longer than this shows that RADOS or this daemon has stalled.
const PROBE_DURATION_MAX: Duration = Duration::from_secs(1);

/// The task that isolates the daemon, and lets it rejoin.
pub struct SelfIsolation {
    /// This daemon instance.
    pub me: InstanceKey,
    /// Storage of the LUS map.
    pub store: MapStore,
    /// The latest map.
    pub maps: watch::Receiver<Arc<LusMap>>,
    /// The state of the links to the other daemons.
    pub links: watch::Receiver<LinkSnapshot>,
    /// The hosts' sessions, and the daemon's health checks.
    pub service: Arc<TaskService>,
    /// Probes the hosts.
    pub helper: Arc<Helper>,
    /// Shared with the watchdog.
    pub condition: Arc<Condition>,
}

impl SelfIsolation {
    /// Runs until the future is dropped.
    pub async fn run(self) {
        let (health_checks, subject) =
            (&self.service.block.health_checks, HealthSubject::Named("peers".into()));
        let mut host_test = None;
        loop {
            let Some(lost_hosts) = self.detect_partition(&mut host_test).await else {
                host_test.take_if(|_| self.lost_peers().is_none());
                sleep(CHECK_INTERVAL).await;
                continue;
            };
            if !self.self_isolate(lost_hosts).await {
                sleep(RETRY_INTERVAL).await;
                continue;
            }
            let text =
                "the daemon reaches no other daemon, so it has handed its disks over and refuses logins";
            error!("{text}");
            health_checks.raise(Code::DaemonCutOff, subject.clone(), text);
            self.condition.is_self_isolated.store(true, Relaxed);
            self.rejoin().await;
            self.condition.is_self_isolated.store(false, Relaxed);
            health_checks.clear(Code::DaemonCutOff, &subject);
        }
    }

    /// Returns the other daemons that are up and accept links, or `None` if there are none or a link to one works.
    fn lost_peers(&self) -> Option<Vec<InstanceKey>> {
        let (map, links) = (self.maps.borrow().clone(), self.links.borrow().connectivity.clone());
        let others = map.daemons().filter(|it| it.id != self.me.id && it.state.is_up() && it.peer.is_some());
        let others: Vec<_> = others.map(|other| other.key()).collect();
        (!others.is_empty() && others.iter().all(|other| links.reach(other) != Reach::Connected))
            .then_some(others)
    }

    /// Observes the links for `time`. Returns `None` as soon as one works, or another daemon fails to respond through
    /// RADOS: then that daemon is at fault, or Ceph is.
    async fn stays_partitioned(&self, time: Duration) -> Option<()> {
        let begun = Instant::now();
        loop {
            let (peers, asked) = (self.lost_peers()?, Instant::now());
            if asked - begun >= time {
                return Some(());
            }
            let probe = self.store.probe_daemons().await.ok()?;
            if asked.elapsed() > PROBE_DURATION_MAX || !peers.iter().all(|peer| probe.present.contains(peer))
            {
                return None;
            }
            sleep(CHECK_INTERVAL).await;
        }
    }

    /// How much longer to wait because no link has worked yet, as behind a new firewall. Returns `None` if a link works,
    /// or if hosts rely on every daemon's own paths: without floating portals, such a site needs no links.
    fn first_link_delay(&self) -> Option<Duration> {
        let peers = self.lost_peers()?;
        if peers.iter().any(|peer| self.links.borrow().connectivity.reach(peer) != Reach::Unknown) {
            return Some(Duration::ZERO);
        }
        self.maps.borrow().floating_portals().next()?;
        // The daemon that has served longest gives way last.
        let is_oldest = peers.iter().all(|peer| peer.up_from > self.me.up_from);
        Some(FIRST_LINK_DELAY * if is_oldest { 2 } else { 1 })
    }

    /// Returns `None` unless there is a lasting partition, and otherwise whether the daemon has lost its hosts too.
    /// `host_test` keeps the time and the result of the last test of the hosts.
    async fn detect_partition(&self, host_test: &mut Option<(Instant, Option<bool>)>) -> Option<bool> {
        let first_link_delay = self.first_link_delay()?;
        // List the hosts first, because the connections of unreachable ones time out.
        let sessions = self.service.sessions.list().into_iter().filter(|it| it.nexus.via.is_none());
        let hosts = sessions.flat_map(|it| it.members).map(|(_, connection)| connection.peer()).collect();
        self.stays_partitioned(PARTITION_MIN + first_link_delay).await?;
        let answers = match *host_test {
            Some((at, answers)) if at.elapsed() < HOST_TEST_VALIDITY => answers,
            _ => host_test.insert((Instant::now(), hosts::any_answers(&self.helper, hosts).await)).1,
        };
        let delay = match answers {
            Some(false) => Duration::ZERO,
            _ if self.condition.lacks_monitors.load(Relaxed) => Duration::ZERO,
            None => HEALTHY_DELAY * 2 / 3,
            Some(true) => HEALTHY_DELAY,
        };
        self.stays_partitioned(delay).await?;
        Some(answers == Some(false))
    }

    /// Returns false if the daemon keeps its paths.
    async fn self_isolate(&self, lost_hosts: bool) -> bool {
        loop {
            match self
                .store
                .update(|map, origin| daemon::self_isolate(map, origin, &self.me, lost_hosts))
                .await
            {
                Ok(updated) if updated.changed() => info!("{}", updated.message),
                Ok(updated) => return updated.map.daemon(&self.me.id).is_some_and(|me| me.leaving),
                // The update may have taken effect, so repeat it until the outcome is known.
                Err(error) => {
                    warn!(%error, "cannot hand logical units over");
                    sleep(RETRY_INTERVAL).await;
                }
            }
        }
    }

    /// Waits until a link is stable or the other daemons cannot do without this one, and then ends the self-isolation.
    async fn rejoin(&self) {
        let mut last_partitioned = Instant::now();
        loop {
            sleep(CHECK_INTERVAL).await;
            if self.lost_peers().is_some() {
                last_partitioned = Instant::now();
            }
            if last_partitioned.elapsed() < STABLE_AFTER
                && daemon::is_dispensable(&self.maps.borrow(), &self.me)
            {
                continue;
            }
            match self.store.update(|map, origin| daemon::rejoin(map, origin, &self.me)).await {
                Ok(updated) => return info!("{}", updated.message),
                Err(error) => warn!(%error, "cannot record that this daemon serves again"),
            }
        }
    }
}
