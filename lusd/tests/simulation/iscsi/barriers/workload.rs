//! Barriers, drawn from a seed and aimed at commands that wait.
//!
//! In each episode, the victim's commands wait somewhere. The survivor or the administrator raises a barrier, and the
//! survivor uses the same blocks. The victim then regains access, often at once, so that only the barrier itself can keep
//! its old commands from the disk.

use std::cell::RefCell;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use tokio::task::{JoinHandle, spawn_local};
use tokio::time::sleep;

use super::host::{Host, Path};
use super::request::{Action, Request};
use super::waits::Wait;
use crate::data_path::cluster::{Cluster, DAEMONS, HOSTS, Revocation, bandwidth};
use crate::data_path::disk::{EXTENTS, STREAM_EXTENTS};
use crate::data_path::log::{Event, Log, Snapshot};
use crate::data_path::network::Impairment;
use crate::data_path::{Protocol, TIMEOUT_MIN};
use crate::iscsi::host::Op;
use crate::iscsi::session::Initiator;
use crate::iscsi::workload::pick;
use crate::sim::{Sim, lock, report};

pub(super) const VICTIM: usize = 0;
pub(super) const SURVIVOR: usize = 1;
/// The number of LUNs. One more LU is unmapped.
const LUNS: usize = 2;
const EPISODES: usize = 2;

/// Where the victim sends most commands of an episode.
#[derive(Clone, Copy, Debug)]
pub(super) struct Aim {
    pub(super) path: usize,
    pub(super) lun: usize,
}

pub(super) struct Workload {
    pub(super) sim: Arc<Sim>,
    pub(super) cluster: Rc<Cluster>,
    pub(super) hosts: [Host; HOSTS],
    log: Rc<Log>,
    /// Whether the hosts also send sequential commands, which the disks merge.
    has_streams: bool,
    /// Faults, and steps of the episode that run beside others.
    activities: RefCell<Vec<JoinHandle<()>>>,
    /// Commands that are sent once. They may never get a status.
    commands: RefCell<Vec<JoinHandle<()>>>,
}

/// Runs a cluster, and returns it when no host has a command any more. With `by_name`, the victim registers by name, and has
/// two sessions at one portal, like a virtual machine during a migration.
pub(super) async fn run(sim: Arc<Sim>, log: Rc<Log>, by_name: bool, has_streams: bool) -> Rc<Cluster> {
    let owners = [0, sim.index(2), sim.index(DAEMONS)];
    let cluster = Cluster::start(sim.clone(), Protocol::Iscsi, &owners, LUNS).await;
    cluster.records.latency.set(sim.ms(1..=pick(&sim, &[5, 5, 300])));
    cluster.lus.iter().for_each(|lu| lock(&lu.disk).merged_writes = has_streams.then_some(0));
    let has_floating_portal = sim.chance(250);
    if has_floating_portal {
        cluster.change_map(0, |map| map.place_portal(sim.index(DAEMONS))).await;
    }
    if by_name {
        cluster.change_map(0, |map| map.by_name = Some(VICTIM)).await;
    }
    let hosts = [VICTIM, SURVIVOR].map(|index| {
        let initiator = Initiator {
            is_synchronous: false,
            answers_pings: true,
            acknowledges_early: sim.chance(200),
            immediate_data: sim.chance(700),
            initial_r2t: sim.chance(300),
        };
        let path = |path| {
            let daemon =
                Some(sim.index(DAEMONS)).filter(|_| !has_floating_portal || (index, path) != (VICTIM, 0));
            let connections = pick(&sim, &[1, 1, 1, 2]);
            sim.note(|| {
                format!("host {index}: {connections} connections to daemon {daemon:?}, {initiator:?}")
            });
            Path::new(daemon, connections)
        };
        let mut paths =
            Vec::from_iter((0..if index == VICTIM { pick(&sim, &[1, 1, 2]) } else { 1 }).map(path));
        if by_name && index == VICTIM {
            paths.truncate(1);
            paths.push(Path::new(paths[0].daemon, 1));
        }
        Host { index, cluster: cluster.clone(), log: log.clone(), initiator, paths }
    });
    let (activities, commands) = Default::default();
    let workload =
        Rc::new(Workload { sim, cluster: cluster.clone(), hosts, log, has_streams, activities, commands });
    for _ in 0..EPISODES {
        workload.episode(has_floating_portal).await;
    }
    cluster
}

/// The owner of the LU that the victim's copies were sent to is fenced, and perhaps paused, but stays up. The copies wait
/// under a limit of the other LU, which any daemon may own. The next owner raises a barrier.
pub(super) async fn run_with_fenced_owner(sim: Arc<Sim>, log: Rc<Log>) -> Rc<Cluster> {
    const OLD: usize = 0;
    const NEW: usize = 1;
    let cluster = Cluster::start(sim.clone(), Protocol::Iscsi, &[OLD, sim.index(DAEMONS), OLD], LUNS).await;
    let hosts = [(VICTIM, pick(&sim, &[OLD, OLD, 2])), (SURVIVOR, NEW)].map(|(index, daemon)| {
        let initiator = Initiator {
            is_synchronous: false,
            answers_pings: true,
            acknowledges_early: false,
            immediate_data: true,
            initial_r2t: false,
        };
        let paths = vec![Path::new(Some(daemon), 1)];
        Host { index, cluster: cluster.clone(), log: log.clone(), initiator, paths }
    });
    let (activities, commands) = Default::default();
    let workload = Rc::new(Workload {
        sim,
        cluster: cluster.clone(),
        hosts,
        log,
        has_streams: false,
        activities,
        commands,
    });
    let (sim, [victim, survivor]) = (&workload.sim, &workload.hosts);
    victim.insist(0, 1, Request::TestUnitReady).await;
    let registered = victim.insist(0, 0, Request::Persistent(Action::Register)).await.expect("a session");
    survivor.insist(0, 0, Request::Persistent(Action::Register)).await;
    cluster.limit(1, bandwidth(512 << sim.index(3)));
    for _ in 0..sim.number(1..=3) {
        workload.send_once(VICTIM, 0, 0, Request::Copy { from: sim.index(LUNS), to: 1, extents: 0..EXTENTS });
    }
    sleep(sim.ms(50..=3000)).await;
    if sim.chance(500) {
        workload.spawn(sim.ms(0..=100), async |it| it.cluster.stall(OLD, it.sim.ms(100..=5000)));
    }
    workload
        .spawn(Duration::ZERO, async |it| it.cluster.replace_owner(0, NEW, it.sim.ms(10_000..=20_000)).await);
    sleep(sim.ms(100..=1000)).await;
    if sim.chance(500) {
        survivor.retry(0, async |nexus| survivor.reset(nexus, Some(0)).await).await;
    } else {
        survivor
            .retry(0, async |nexus| survivor.preempt_and_abort(nexus, 0, vec![registered.id]).await)
            .await;
    }
    workload.settle().await;
    cluster
}

async fn join(tasks: &RefCell<Vec<JoinHandle<()>>>) {
    let next = || tasks.borrow_mut().pop();
    while let Some(task) = next() {
        task.await.unwrap();
    }
}

impl Workload {
    pub(super) fn lu(&self, lun: usize) -> usize {
        self.cluster.map.borrow().luns[lun]
    }

    pub(super) fn spawn(self: &Rc<Self>, after: Duration, activity: impl AsyncFnOnce(Rc<Self>) + 'static) {
        let workload = self.clone();
        self.activities.borrow_mut().push(spawn_local(async move {
            sleep(after).await;
            activity(workload).await;
        }));
    }

    /// Sends a command if the path has a session, and does not wait for it.
    pub(super) fn send_once(self: &Rc<Self>, host: usize, path: usize, lun: usize, request: Request) {
        let (workload, Some(nexus)) = (self.clone(), self.hosts[host].paths[path].current()) else { return };
        let command = async move { drop(workload.hosts[host].send(&nexus, lun, &request).await) };
        self.commands.borrow_mut().push(spawn_local(command));
    }

    async fn episode(self: &Rc<Self>, has_floating_portal: bool) {
        let (sim, victim, survivor) = (&self.sim, &self.hosts[VICTIM], &self.hosts[SURVIVOR]);
        let aim = Aim { path: sim.index(victim.paths.len()), lun: usize::from(sim.chance(250)) };
        for (path, lun) in (0..victim.paths.len()).flat_map(|path| (0..LUNS).map(move |lun| (path, lun))) {
            if (path, lun) == (aim.path, aim.lun) || sim.chance(800) {
                victim.insist(path, lun, Request::TestUnitReady).await;
            }
        }
        survivor.insist(0, aim.lun, Request::TestUnitReady).await;
        sim.note(|| format!("episode at {aim:?}"));
        match sim.index(if has_floating_portal { 16 } else { 12 }) {
            0..=1 | 8 if victim.registers_by_name() => self.preempt(aim).await,
            0..=3 => self.reset(aim).await,
            4..=6 => self.preempt(aim).await,
            7 => self.reserve(aim).await,
            8..=10 => self.revoke(aim).await,
            11 => self.remap(aim).await,
            _ => self.move_portal(Aim { path: 0, ..aim }).await,
        }
        if sim.chance(500) {
            self.burst(VICTIM, aim);
        }
        self.settle().await;
        if self.log.is_tas_clear.get() {
            survivor.insist(0, aim.lun, Request::SetTas(true)).await;
            self.log.is_tas_clear.set(false);
        }
        for lun in 0..LUNS {
            if survivor.insist(0, lun, Request::Io(Op::Read, 0..EXTENTS)).await.is_none() {
                // A lost session has left its RESERVE behind.
                survivor.retry(0, async |nexus| survivor.reset(nexus, Some(lun)).await).await;
            }
        }
    }

    /// Waits until the faults have ended, and no daemon has a command.
    async fn settle(&self) {
        join(&self.activities).await;
        // Most commands that wait for quota get it before the limit is lifted.
        sleep(self.sim.ms(0..=pick(&self.sim, &[100, 2000]))).await;
        self.lift_limits().await;
        for host in &self.hosts {
            host.drain().await;
        }
        join(&self.commands).await;
        self.cluster.lus.iter().for_each(|lu| lock(&lu.disk).next_delay = None);
    }

    /// Sends a few commands at once, mostly writes where `aim` points.
    fn burst(self: &Rc<Self>, host: usize, aim: Aim) {
        if self.has_streams && self.sim.chance(800) {
            let op = pick(&self.sim, &[Op::Write, Op::Write, Op::Read]);
            let extents = STREAM_EXTENTS.take(6 + self.sim.index(STREAM_EXTENTS.len() - 5));
            return extents
                .for_each(|at| self.send_once(host, aim.path, aim.lun, Request::Io(op, at..at + 1)));
        }
        let (sim, copies) = (&self.sim, pick(&self.sim, &[0, 0, 200, 900]));
        for _ in 0..sim.number(2..=6) {
            let start = sim.index(EXTENTS);
            let extents = pick(sim, &[0, start])..pick(sim, &[start + 1, EXTENTS]);
            let (here, other) = (self.lu(aim.lun), self.lu(1 - aim.lun));
            let (lun, request) = if sim.chance(copies) {
                let (from, to) = pick(sim, &[(other, here), (other, here), (here, other), (here, here)]);
                (if from == to { aim.lun } else { sim.index(LUNS) }, Request::Copy { from, to, extents })
            } else {
                let op = pick(
                    sim,
                    &[Op::Write, Op::Write, Op::Write, Op::WriteSame, Op::WriteAndVerify, Op::Read],
                );
                (if sim.chance(100) { 1 - aim.lun } else { aim.lun }, Request::Io(op, extents))
            };
            let path = if sim.chance(200) { sim.index(self.hosts[host].paths.len()) } else { aim.path };
            self.send_once(host, path, lun, request);
        }
    }

    /// Returns when commands of the victim wait. Its pings show which of them have reached a daemon.
    async fn make_commands_wait(self: &Rc<Self>, aim: Aim) {
        let sim = &self.sim;
        for _ in 0..pick(sim, &[1, 1, 2]) {
            self.arm(pick(sim, &Wait::ALL), aim).await;
        }
        sleep(sim.ms(1..=10)).await;
        self.burst(VICTIM, aim);
        for nexus in self.hosts[VICTIM].paths.iter().filter_map(Path::current) {
            self.spawn(Duration::from_millis(1), async move |_| nexus.ping().await);
        }
        sleep(sim.ms(3..=pick(sim, &[10, 300, 1000]))).await;
    }

    /// Lets a few more commands of the victim meet the barrier.
    fn cross_barrier(self: &Rc<Self>, aim: Aim) {
        if self.sim.chance(300) {
            self.spawn(self.sim.ms(0..=6), async move |it| it.burst(VICTIM, aim));
        }
    }

    /// Lets the survivor use the blocks after a barrier, and perhaps lets the LU change its owner.
    async fn use_blocks(self: &Rc<Self>, aim: Aim) {
        let (sim, lu) = (&self.sim, self.lu(aim.lun));
        let extents = if self.has_streams { STREAM_EXTENTS } else { 0..EXTENTS };
        match sim.index(6) {
            0 => {}
            1 => self.snapshot(lu, sim.chance(500), sim.ms(1..=50)).await,
            2 => drop(self.hosts[SURVIVOR].insist(0, aim.lun, Request::Io(Op::Read, extents)).await),
            _ => drop(self.hosts[SURVIVOR].insist(0, aim.lun, Request::Io(Op::Write, extents)).await),
        }
        match sim.index(10) {
            0 => self.cluster.move_held(lu, None, sim.ms(1..=100)).await,
            1 => self.cluster.hand_over(lu, None).await,
            2 | 3 => self.cluster.fail_over(lu).await,
            _ => {}
        }
    }

    pub(super) async fn snapshot(&self, lu: usize, is_group: bool, duration: Duration) {
        let (number, issued) = (self.log.next_number(), self.sim.now());
        if let Some(contents) = self.cluster.snapshot(lu, is_group, duration).await {
            self.sim.note(|| format!("#{number}: the snapshot has {contents:?}"));
            self.log.snapshots.borrow_mut().push(Snapshot {
                number,
                lu,
                contents,
                issued,
                ended: self.sim.now(),
            });
        }
    }

    async fn perhaps_clear_tas(&self, aim: Aim) {
        if self.sim.chance(300) {
            self.log.is_tas_clear.set(true);
            self.hosts[SURVIVOR].insist(0, aim.lun, Request::SetTas(false)).await;
            self.hosts[VICTIM].insist(aim.path, aim.lun, Request::TestUnitReady).await;
        }
    }

    /// Either host resets the LU or the target. The victim may hold a RESERVE, and the sender may have commands itself.
    async fn reset(self: &Rc<Self>, aim: Aim) {
        let sim = &self.sim;
        self.perhaps_clear_tas(aim).await;
        if sim.chance(300) {
            self.hosts[VICTIM].insist(aim.path, aim.lun, Request::Reserve6).await;
        }
        let is_quiet = sim.chance(200);
        if !is_quiet {
            self.make_commands_wait(aim).await;
            self.cross_barrier(aim);
        }
        let sender = &self.hosts[if sim.chance(250) { VICTIM } else { SURVIVOR }];
        let (path, lun) = (sim.index(sender.paths.len()), Some(aim.lun).filter(|_| sim.chance(700)));
        if sim.chance(300) {
            // These commands directly follow the reset.
            self.burst(sender.index, Aim { path, ..aim });
        }
        sender.retry(path, async |nexus| sender.reset(nexus, lun).await).await;
        self.use_blocks(aim).await;
        self.hosts[VICTIM].insist(aim.path, aim.lun, Request::Io(Op::Write, 0..1)).await;
    }

    /// The survivor preempts the victim's key. Then the victim registers again, or the survivor releases the LU.
    async fn preempt(self: &Rc<Self>, aim: Aim) {
        let (sim, victim, survivor) = (&self.sim, &self.hosts[VICTIM], &self.hosts[SURVIVOR]);
        let (request, lus) = (Request::Persistent, vec![self.lu(aim.lun)]);
        self.perhaps_clear_tas(aim).await;
        survivor.insist(0, aim.lun, request(Action::Register)).await;
        let mut sessions = Vec::new();
        for path in 0..if victim.registers_by_name() { 1 } else { victim.paths.len() } {
            sessions
                .extend(victim.insist(path, aim.lun, request(Action::Register)).await.map(|nexus| nexus.id));
        }
        let (holder, path) = pick(sim, &[(victim, aim.path), (survivor, 0)]);
        let is_reserved = holder.insist(path, aim.lun, request(Action::Reserve)).await.is_some();
        if victim.registers_by_name() && !sessions.is_empty() {
            sessions.extend(self.use_name(aim).await);
        }
        self.make_commands_wait(aim).await;
        self.cross_barrier(aim);
        let aborts = sim.chance(800);
        let attempt = async |nexus: &_| match aborts {
            true => survivor.preempt_and_abort(nexus, aim.lun, sessions.clone()).await,
            false => survivor.send(nexus, aim.lun, &request(Action::Preempt)).await,
        };
        let is_excluded = survivor.retry(0, attempt).await.is_some() && is_reserved;
        let exclusion =
            is_excluded.then(|| self.log.completed(Event::Reservation { host: VICTIM }, lus, sim.now()));
        self.use_blocks(aim).await;
        exclusion.into_iter().for_each(|exclusion| self.log.lift(exclusion, sim.now()));
        if sim.chance(500) {
            survivor.insist(0, aim.lun, request(Action::Release)).await;
            victim.insist(aim.path, aim.lun, Request::TestUnitReady).await;
        } else {
            victim.insist(aim.path, aim.lun, request(Action::Register)).await;
        }
        survivor.insist(0, aim.lun, request(Action::Clear)).await;
    }

    /// Lets each path of the registered victim write, often after a new login. Returns those sessions.
    async fn use_name(&self, aim: Aim) -> Vec<u64> {
        let (victim, mut sessions) = (&self.hosts[VICTIM], Vec::new());
        for (index, path) in victim.paths.iter().enumerate() {
            if self.sim.chance(500) {
                path.current().iter().for_each(|nexus| nexus.close());
            }
            match victim.insist(index, aim.lun, Request::Io(Op::Write, 0..1)).await {
                Some(nexus) => sessions.push(nexus.id),
                None => report!(
                    self.sim,
                    Liveness,
                    "path {index} of a host that has registered by name may not write"
                ),
            }
        }
        sessions
    }

    /// The survivor holds a RESERVE (6) for a while.
    async fn reserve(self: &Rc<Self>, aim: Aim) {
        let survivor = &self.hosts[SURVIVOR];
        self.make_commands_wait(aim).await;
        let Some(nexus) = survivor.insist(0, aim.lun, Request::Reserve6).await else { return };
        let exclusion =
            self.log.completed(Event::Reservation { host: VICTIM }, vec![self.lu(aim.lun)], self.sim.now());
        self.use_blocks(aim).await;
        sleep(self.sim.ms(0..=2000)).await;
        let lifted = self.sim.now();
        // The reservation ends with its session.
        if survivor.insist(0, aim.lun, Request::Release6).await.is_some_and(|it| it.id == nexus.id) {
            self.log.lift(exclusion, lifted);
        }
    }

    fn map_delay_ms(&self) -> u64 {
        pick(&self.sim, &[0, 20, 500])
    }

    /// The administrator takes the victim's access, and gives it back.
    async fn revoke(self: &Rc<Self>, aim: Aim) {
        let (sim, Aim { lun, .. }) = (&self.sim, aim);
        let (how, lus) = match sim.index(3) {
            0 => (Revocation::Unmap { lun }, vec![self.lu(lun)]),
            1 => (Revocation::ReadOnly { lun }, vec![self.lu(lun)]),
            _ => {
                let how =
                    pick(sim, &[Revocation::HostRemoved, Revocation::AddressRule, Revocation::PortalRule]);
                (how, (0..LUNS).map(|lun| self.lu(lun)).collect())
            }
        };
        self.make_commands_wait(aim).await;
        self.cross_barrier(aim);
        let barrier = self.log.begin(Event::Revocation { host: VICTIM, how }, lus, sim.now());
        self.cluster.change_map(self.map_delay_ms(), |map| map.revoked.push((VICTIM, how))).await;
        self.log.complete(barrier, sim.now());
        if sim.chance(600) {
            self.cross_barrier(aim);
            self.use_blocks(aim).await;
        }
        self.log.lift(barrier, sim.now());
        self.cluster.change_map(self.map_delay_ms(), |map| map.revoked.clear()).await;
        self.hosts[VICTIM].insist(aim.path, lun, Request::TestUnitReady).await;
    }

    /// The administrator gives the LUN to the unmapped disk. No host sends a command meanwhile, but the victim's last ones
    /// may still be in the network.
    async fn remap(self: &Rc<Self>, aim: Aim) {
        let (sim, path) = (&self.sim, &self.hosts[VICTIM].paths[aim.path]);
        let (is_abandoned, is_delayed) = pick(sim, &[(true, true), (false, true), (false, false)]);
        if is_delayed {
            let silence = sim.ms(100..=2000) + if is_abandoned { TIMEOUT_MIN } else { Duration::ZERO };
            let (duration, trickle) = (silence + Duration::from_secs(1), sim.ms(0..=5));
            sim.note(|| format!("the path is silent for {silence:?}, and then trickles"));
            path.links[0].impair(Impairment {
                duration,
                silence,
                trickle,
                is_proxied: true,
                ..Impairment::default()
            });
            self.spawn(duration, async |_| ());
            // The first commands get the new disk's unit attentions.
            (0..3).for_each(|_| self.burst(VICTIM, aim));
            sleep(sim.ms(1..=50)).await;
        } else {
            self.make_commands_wait(aim).await;
        }
        if is_abandoned {
            path.current().iter().for_each(|nexus| nexus.close());
            sleep(TIMEOUT_MIN).await;
        }
        let (old, lun) = (self.lu(aim.lun), aim.lun);
        let new = (0..=LUNS).find(|lu| !self.cluster.map.borrow().luns.contains(lu)).unwrap();
        let unmapped = [VICTIM, SURVIVOR].map(|host| (host, Revocation::Unmap { lun }));
        let barrier = self.log.begin(Event::Remap, vec![old], sim.now());
        self.cluster.change_map(self.map_delay_ms(), |map| map.revoked = unmapped.into()).await;
        self.log.complete(barrier, sim.now());
        self.cluster
            .change_map(self.map_delay_ms(), |map| (map.luns[lun], map.revoked) = (new, Vec::new()))
            .await;
        // A use of the new disk would make the old writes late.
        if sim.chance(300) {
            self.use_blocks(aim).await;
        }
        join(&self.activities).await;
    }

    /// The floating portal moves, and its old holder hears of that late. The victim logs in again at once.
    async fn move_portal(self: &Rc<Self>, aim: Aim) {
        let (sim, victim) = (&self.sim, &self.hosts[VICTIM]);
        self.make_commands_wait(aim).await;
        let (Some(old), from) = (victim.paths[0].current(), self.cluster.floating_portal().daemon) else {
            return;
        };
        let to = (from + 1 + sim.index(DAEMONS - 1)) % DAEMONS;
        let barrier =
            self.log.begin(Event::PortalMove { session: old.id }, vec![self.lu(aim.lun)], sim.now());
        self.cluster.commit(|map| map.place_portal(to));
        self.cluster.apply_map(to);
        for daemon in 0..DAEMONS {
            self.spawn(sim.ms(0..=2000), async move |it| it.cluster.apply_map(daemon));
        }
        old.connections.iter().for_each(|connection| connection.die());
        if victim.insist(0, aim.lun, Request::Io(Op::Read, 0..1)).await.is_some() {
            self.log.complete(barrier, sim.now());
        }
        victim.insist(0, aim.lun, Request::Io(Op::Write, 0..EXTENTS)).await;
    }
}
