//! Aims barriers at waiting commands. In each round, a victim sends a burst that has to wait, a barrier ends it, the victim
//! regains access, and the other host uses the same blocks.

use std::cell::Cell;
use std::collections::BTreeSet;
use std::rc::Rc;
use std::sync::Mutex;
use std::time::Duration;

use lus_map::Limits;
use tokio::task::{JoinHandle, spawn_local};

use super::command::{Command, Op, reservation, status};
use super::fabric::{Fabric, simulate};
use super::host::{Multipath, PATHS, Path};
use super::queue::IN_CAPSULE_BYTES;
use super::world::World;
use super::{DISKS, hold, seeds, sleep_ms};
use crate::data_path::cluster::{DAEMONS, Revocation};
use crate::data_path::disk::{EXTENTS, FUSED_EXTENT, NVME_STREAM_EXTENTS};
use crate::data_path::log::{Event, Log};
use crate::data_path::{Protocol, oracle};
use crate::sim::{Sim, lock, report};
use crate::tests::check_in_parallel;

/// In this many seeds, each kind of barrier meets each kind of wait.
const SEEDS: u64 = Wait::ALL.len() as u64;
/// The length of the writes that exhaust the buffer pools: 1 MiB.
const LARGE_BLOCKS: u32 = 2048;

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Kind {
    PreemptAndAbort,
    Detach,
    ReadOnly,
    RemoveHost,
    /// Only the daemon that a host is connected to knows the address.
    AddressRule,
    /// The disks exchange their namespace IDs.
    Remap,
}

impl Kind {
    const ALL: [Self; 6] = [
        Self::PreemptAndAbort,
        Self::Detach,
        Self::ReadOnly,
        Self::RemoveHost,
        Self::AddressRule,
        Self::Remap,
    ];
}

/// What the victim's commands wait for.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Wait {
    DiskLimit,
    HostLimit,
    /// The host gets its R2Ts late, and so withholds H2CData.
    Data,
    Memory,
    WriterRole,
    PeerLink,
    Move,
    Snapshot,
    SlowDisk,
    Network,
}

impl Wait {
    const ALL: [Self; 10] = [
        Self::DiskLimit,
        Self::HostLimit,
        Self::Data,
        Self::Memory,
        Self::WriterRole,
        Self::PeerLink,
        Self::Move,
        Self::Snapshot,
        Self::SlowDisk,
        Self::Network,
    ];
}

/// The pairs for which a barrier began while a command of the burst had neither landed nor got a response.
type Coverage = Mutex<BTreeSet<(Kind, Wait)>>;

struct Round {
    world: Rc<World>,
    kind: Kind,
    /// The action of the Reservation Acquire that counts as a barrier.
    preempt_action: u32,
    waits: Vec<Wait>,
    victim: usize,
    survivor: usize,
    disk: usize,
    /// The faults and commands that must end before the next round.
    tasks: Vec<JoinHandle<()>>,
}

impl Round {
    fn sim(&self) -> &Sim {
        &self.world.cluster.sim
    }

    fn spawn(&mut self, task: impl AsyncFnOnce(Rc<World>) + 'static) {
        let world = self.world.clone();
        self.tasks.push(spawn_local(async move { task(world).await }));
    }

    async fn run(mut self, coverage: &Coverage) {
        let (world, cluster) = (self.world.clone(), self.world.cluster.clone());
        let Self { kind, victim, survivor, disk, .. } = self;
        self.sim().note(|| format!("ROUND: {kind:?} of host {victim} on disk {disk}, {:?}", self.waits));
        world.change_path(survivor);
        let keys = if kind == Kind::PreemptAndAbort { self.register().await } else { [0; 2] };
        let (path, wait_ms) = (self.victims_path().await, self.sim().number(400..=2800));
        self.cause_waits(&path, wait_ms).await;
        let burst = self.send_burst(&path).await;
        sleep_ms(self.sim().number(10..=wait_ms / 4)).await;
        let is_waiting = |number: &u64| {
            world.log.commands.borrow().iter().all(|ended| ended.number != *number)
                && lock(&cluster.lus[disk].disk).steps.iter().all(|step| step.number != *number)
        };
        if burst.iter().any(is_waiting) {
            lock(coverage).insert((kind, self.waits[0]));
        }
        if self.sim().chance(150) {
            path.give_up();
        }
        self.keep_writing(path.clone());
        let revocation = self.raise_barrier(keys).await;
        self.sim().note(|| "BARRIER is complete".into());
        self.disturb_owner();
        let regains_at_once = self.sim().chance(600);
        if !regains_at_once {
            self.use_blocks().await;
        }
        if let Some(revocation) = revocation {
            world.log.lift(revocation, cluster.sim.now());
            cluster.change_map(0, |map| map.revoked.clear()).await;
        } else if kind == Kind::PreemptAndAbort && self.sim().chance(500) {
            self.spawn(async move |world| _ = world.execute(victim, Op::ReplaceKey, disk, 0).await);
        } else if kind == Kind::PreemptAndAbort {
            let release = (reservation::RELEASE, reservation::WRITE_EXCLUSIVE_REGISTRANTS_ONLY);
            world.reserve(survivor, disk, release, [keys[0], 0]).await;
        }
        if regains_at_once {
            self.use_blocks().await;
        }
        self.clean_up(&path).await;
    }

    /// Registers both hosts, and lets either or none reserve the disk. Returns the keys of the survivor and the victim.
    async fn register(&self) -> [u64; 2] {
        let (hosts, mut keys) = ([self.survivor, self.victim], [0; 2]);
        for (host, key) in hosts.into_iter().zip(&mut keys) {
            *key = self.world.execute(host, Op::ReplaceKey, self.disk, 0).await;
        }
        let acquire = (reservation::ACQUIRE, reservation::WRITE_EXCLUSIVE_REGISTRANTS_ONLY);
        if let Some((host, key)) = hosts.into_iter().zip(keys).nth(self.sim().index(3)) {
            self.world.reserve(host, self.disk, acquire, [key, 0]).await;
        }
        keys
    }

    async fn victims_path(&self) -> Rc<Path> {
        loop {
            self.world.change_path(self.victim);
            let path = self.world.path(self.victim, self.disk).await;
            if !self.waits.contains(&Wait::PeerLink)
                || path.daemon != self.world.cluster.lus[self.disk].owner.get()
            {
                return path;
            }
        }
    }

    async fn cause_waits(&mut self, path: &Path, ms: u64) {
        let (world, cluster, disk) = (self.world.clone(), self.world.cluster.clone(), self.disk);
        let sim = &cluster.sim;
        if self.waits.contains(&Wait::WriterRole) {
            // After this use, no controller of the victim gets the role without a ping.
            world.execute(self.survivor, Op::Write(1), disk, 0).await;
        } else if let Some((_, write)) = world.issue(path, Op::Write(1), disk, 0) {
            write.await.unwrap();
        }
        let (number, none) = (sim.number(4..=12), Limits::default());
        let rate = number.try_into().ok();
        let limits = if number.is_multiple_of(2) {
            Limits { iops: rate, ..none }
        } else {
            Limits { write_iops: rate, ..none }
        };
        for wait in self.waits.clone() {
            match wait {
                Wait::DiskLimit => cluster.limit(disk, limits),
                Wait::HostLimit => {
                    cluster.change_map(0, |map| map.limited = Some((self.victim, limits))).await
                }
                Wait::Data => path.queues.iter().for_each(|queue| {
                    queue.set_in_capsule_bytes(0);
                    hold(&queue.to_host, ms);
                }),
                Wait::Memory | Wait::SlowDisk => {
                    let after = |ms| sim.now() + Duration::from_millis(ms);
                    lock(&cluster.lus[disk].disk).slow = (after(30), after(ms));
                }
                Wait::WriterRole => {
                    world.change_path(self.victim);
                    let other = world.path(self.victim, disk).await;
                    if let Some((_, write)) = world.issue(&other, Op::Write(1), disk, 0) {
                        write.await.unwrap();
                    }
                    hold(&path.admin.to_target, ms);
                }
                Wait::PeerLink => hold(&cluster.links(path.daemon, cluster.lus[disk].owner.get())[0], ms),
                Wait::Move => {
                    let to = sim.index(DAEMONS);
                    self.spawn(async move |world| world.cluster.hand_over_in(disk, to, ms).await);
                }
                Wait::Snapshot => self.spawn(async move |world| {
                    _ = world.cluster.snapshot(disk, true, Duration::from_millis(ms)).await
                }),
                Wait::Network => path.queues.iter().for_each(|queue| hold(&queue.to_target, ms)),
            }
        }
        self.spawn(async move |_| sleep_ms(ms).await);
    }

    /// Sends the victim's commands, most of them for the round's disk. Returns the numbers of those.
    async fn send_burst(&mut self, path: &Path) -> Vec<u64> {
        sleep_ms(1).await;
        let mut numbers = Vec::new();
        let stream =
            self.world.has_streams.then(|| [Op::Write(1), Op::Write(1), Op::Read][self.sim().index(3)]);
        for next in NVME_STREAM_EXTENTS.take(self.sim().number(8..=14) as usize) {
            let op = match self.sim().index(12) {
                0 => Op::Read,
                1 => Op::WriteZeroes,
                2 => Op::Deallocate,
                4 => {
                    let disk = lock(&self.world.cluster.lus[self.disk].disk);
                    Op::CompareAndWrite(disk.number_in(FUSED_EXTENT))
                }
                5 | 6 => {
                    let disk = self.sim().index(DISKS);
                    path.nsid(disk).map_or(Op::Write(1), |nsid| Op::Copy { disk, nsid })
                }
                3 if self.kind == Kind::PreemptAndAbort => Op::Register,
                _ if self.waits.contains(&Wait::Memory) => Op::Write(LARGE_BLOCKS),
                _ => Op::Write(1),
            };
            let op = stream.unwrap_or(op);
            let is_fused = matches!(op, Op::CompareAndWrite(_));
            let extent = if is_fused { FUSED_EXTENT } else { self.sim().index(EXTENTS) };
            let extent = if stream.is_some() { next } else { extent };
            let is_other = stream.is_none() && !is_fused && op != Op::Register && self.sim().chance(150);
            let disk = if is_other { (self.disk + 1) % DISKS } else { self.disk };
            let Some((number, task)) = self.world.issue(path, op, disk, extent) else {
                continue;
            };
            numbers.extend((!is_other).then_some(number));
            let refusal = match self.kind {
                Kind::Remap => Some(status::INVALID_NAMESPACE),
                _ if is_other => None,
                Kind::PreemptAndAbort => Some(status::RESERVATION_CONFLICT),
                Kind::Detach => Some(status::INVALID_NAMESPACE),
                Kind::ReadOnly => Some(status::WRITE_PROTECTED).filter(|_| op != Op::Read),
                Kind::RemoveHost | Kind::AddressRule => None,
            };
            // After a reuse of its ID, a queue rejects a source until it has carried a command for that disk.
            let is_reused =
                self.world.has_remapped.get() && !matches!(op, Op::Copy { disk: from, .. } if from == disk);
            let loses_source = matches!(op, Op::Copy { .. })
                && (is_reused || matches!(self.kind, Kind::Detach | Kind::Remap));
            // Either half of a fused command can get the refusal, and the other half then fails with it.
            let expected = [
                Some(status::SUCCESS),
                refusal,
                is_fused.then_some(status::FAILED_FUSED),
                loses_source.then_some(status::INVALID_FIELD),
            ];
            self.spawn(async move |world| {
                let is_needless =
                    |status: &u16| !status::is_path_error(*status) && !expected.contains(&Some(*status));
                if let Some(status) = task.await.unwrap().filter(is_needless) {
                    report!(world.cluster.sim, NeedlessRefusal, "#{number} got the status {status:03x}h");
                }
            });
        }
        numbers
    }

    /// Lets the victim send a few more writes during and after the barrier.
    fn keep_writing(&mut self, path: Rc<Path>) {
        let disk = self.disk;
        self.spawn(async move |world| {
            let mut writes = Vec::new();
            for _ in 0..4 {
                sleep_ms(world.cluster.sim.number(0..=40)).await;
                writes.extend(world.issue(&path, Op::Write(1), disk, world.cluster.sim.index(EXTENTS)));
            }
            for (_, write) in writes {
                write.await.unwrap();
            }
        });
    }

    /// Waits until the barrier is reported complete. For a revocation, returns its index in the log.
    async fn raise_barrier(&self, keys: [u64; 2]) -> Option<usize> {
        let (World { cluster, log, .. }, host, disk, sim) =
            (&*self.world, self.victim, self.disk, self.sim());
        let (lun, lag_ms) = (cluster.nsid(disk) as usize - 1, [0, 30, 300][sim.index(3)]);
        let (how, lus) = match self.kind {
            Kind::Detach => (Revocation::Unmap { lun }, vec![disk]),
            Kind::ReadOnly => (Revocation::ReadOnly { lun }, vec![disk]),
            Kind::RemoveHost => (Revocation::HostRemoved, (0..DISKS).collect()),
            Kind::AddressRule => (Revocation::AddressRule, (0..DISKS).collect()),
            Kind::PreemptAndAbort => {
                let fields = self.preempt_action | reservation::WRITE_EXCLUSIVE_REGISTRANTS_ONLY;
                let sent =
                    self.world.reserve(self.survivor, disk, (reservation::ACQUIRE, fields), keys).await?;
                let event = Event::PreemptAndAbort { host, sessions: vec![host as u64] };
                log.complete(log.begin(event, vec![disk], sent), sim.now());
                return None;
            }
            Kind::Remap => {
                let before = cluster.map.borrow().luns.clone();
                cluster.change_map(lag_ms, |map| map.luns.rotate_left(1)).await;
                for (lun, disk) in before.into_iter().enumerate() {
                    log.completed(Event::Renumbering { lun }, vec![disk], sim.now());
                }
                return None;
            }
        };
        cluster.change_map(lag_ms, |map| map.revoked.push((host, how))).await;
        Some(log.completed(Event::Revocation { host, how }, lus, sim.now()))
    }

    /// Sometimes changes the disk's owner after the barrier, which the next owner must honour too.
    fn disturb_owner(&mut self) {
        let (disk, to, ms) = (self.disk, self.sim().index(DAEMONS), self.sim().number(1..=500));
        match self.sim().index(6) {
            0 => self.spawn(async move |world| world.cluster.hand_over_in(disk, to, ms).await),
            1 => self.spawn(async move |world| {
                world.cluster.kill_and_restart(world.cluster.lus[disk].owner.get(), ms).await
            }),
            _ => {}
        }
    }

    /// Lets the survivor read or write each extent, beside a snapshot in some rounds.
    async fn use_blocks(&mut self) {
        let (survivor, disk) = (self.survivor, self.disk);
        if self.sim().chance(300) {
            self.spawn(async move |world| {
                _ = world.cluster.snapshot(disk, true, Duration::from_millis(1)).await
            });
        }
        let extents = if self.world.has_streams { NVME_STREAM_EXTENTS } else { 0..EXTENTS };
        let uses = Vec::from_iter(extents.map(|extent| {
            let (world, op) =
                (self.world.clone(), if self.sim().chance(300) { Op::Read } else { Op::Write(1) });
            spawn_local(async move { world.execute(survivor, op, disk, extent).await })
        }));
        for task in uses {
            task.await.unwrap();
        }
    }

    async fn clean_up(self, path: &Path) {
        let Self { world, kind, victim, survivor, disk, tasks, .. } = self;
        for task in tasks {
            task.await.unwrap();
        }
        world.cluster.limit(disk, Limits::default());
        world.cluster.change_map(0, |map| map.limited = None).await;
        path.queues.iter().for_each(|queue| queue.set_in_capsule_bytes(IN_CAPSULE_BYTES));
        if kind == Kind::PreemptAndAbort {
            let key = world.execute(survivor, Op::ReplaceKey, disk, 0).await;
            world.reserve(survivor, disk, (reservation::RELEASE, reservation::CLEAR), [key, 0]).await;
        }
        // A path that a removal has cut off must return before its namespaces change.
        for index in (0..PATHS).filter(|index| world.hosts[victim].current(*index).is_some()) {
            while world.hosts[victim].path(index).await.is_none() {
                sleep_ms(100).await;
            }
        }
        sleep_ms(100).await;
    }
}

/// Runs one round for each kind of barrier. Returns the number of merged writes.
fn run(seed: u64, preempt_action: u32, has_streams: bool, coverage: &Coverage) -> Result<usize, String> {
    let log = Rc::<Log>::default();
    let disks = simulate(seed, async |cluster: Rc<Fabric>| {
        let (sim, hosts) = (cluster.sim.clone(), [0, 1].map(|host| Multipath::new(&cluster, host)));
        cluster.hand_over_in(1, sim.index(DAEMONS), 0).await;
        cluster.lus.iter().for_each(|lu| lock(&lu.disk).merged_writes = has_streams.then_some(0));
        let world = Rc::new(World {
            cluster,
            hosts,
            log: log.clone(),
            preferred: Default::default(),
            has_remapped: Cell::new(false),
            has_streams,
        });
        let first = sim.index(Kind::ALL.len());
        for index in (0..Kind::ALL.len()).map(|round| (first + round) % Kind::ALL.len()) {
            let mut waits = vec![Wait::ALL[(seed as usize + 3 * index) % Wait::ALL.len()]];
            waits.extend(
                Some(Wait::ALL[sim.index(Wait::ALL.len())]).filter(|it| *it != waits[0] && sim.chance(400)),
            );
            let (kind, victim, disk) = (Kind::ALL[index], sim.index(2), sim.index(DISKS));
            let round = Round {
                world: world.clone(),
                kind,
                preempt_action,
                waits,
                victim,
                survivor: 1 - victim,
                disk,
                tasks: Vec::new(),
            };
            round.run(coverage).await;
            world.has_remapped.set(world.has_remapped.get() || kind == Kind::Remap);
        }
    })?;
    let violations = oracle::check(Protocol::Nvme, &log, &disks);
    let merged = disks.iter().filter_map(|disk| disk.merged_writes).sum();
    violations.first().map_or(Ok(merged), |violation| Err(format!("LUS_SIM_SEED={seed}: {violation}")))
}

#[test]
fn no_command_outlives_a_barrier() {
    let (seeds, coverage) = (seeds(SEEDS), Coverage::default());
    let errors =
        check_in_parallel(&seeds, |&seed| run(seed, reservation::PREEMPT_AND_ABORT, false, &coverage).err());
    assert!(errors.is_empty(), "{} of {} runs:\n{}", errors.len(), seeds.len(), errors.join("\n"));
    let pairs = Kind::ALL.into_iter().flat_map(|kind| Wait::ALL.map(|wait| (kind, wait)));
    let missed = Vec::from_iter(pairs.filter(|pair| !lock(&coverage).contains(pair)));
    assert!(
        missed.is_empty() || (seeds.len() as u64) < 3 * SEEDS,
        "no barrier met a waiting command: {missed:?}"
    );
}

#[test]
fn no_member_of_a_merged_request_outlives_a_barrier() {
    let (seeds, merged) = (seeds(SEEDS), Mutex::new(0));
    let errors = check_in_parallel(&seeds, |&seed| {
        let result = run(seed, reservation::PREEMPT_AND_ABORT, true, &Coverage::default());
        result.map(|count| *lock(&merged) += count).err()
    });
    assert!(errors.is_empty(), "{} of {} runs:\n{}", errors.len(), seeds.len(), errors.join("\n"));
    assert!(*lock(&merged) >= seeds.len(), "only {merged:?} writes were merged");
}

/// The writes reach a forwarder during read-only access, and wait there until access is back.
#[test]
fn write_that_arrives_while_its_host_is_read_only_never_starts() {
    let write = |number| Command { op: Op::Write(1), disk: 0, extent: 0, number };
    let disks = simulate(0, async |cluster: Rc<Fabric>| {
        let path = Path::connect(&cluster, 0, 1).await.unwrap();
        path.execute(&[write(1)]).await;
        let limits = Limits { iops: 4.try_into().ok(), ..Limits::default() };
        cluster.change_map(0, |map| map.limited = Some((0, limits))).await;
        cluster.change_map(0, |map| map.revoked.push((0, Revocation::ReadOnly { lun: 0 }))).await;
        (2..12).for_each(|number| drop(path.send(0, write(number))));
        sleep_ms(100).await;
        assert!(path.is_waiting());
        cluster.change_map(0, |map| map.revoked.clear()).await;
        sleep_ms(4000).await;
        path.execute(&[Command { extent: 1, ..write(12) }]).await;
    });
    let disk = &disks.unwrap()[0];
    assert_eq!((disk.number_in(0), disk.number_in(1)), (1, 12));
}

#[test]
fn oracle_detects_that_a_preempt_without_abort_is_no_barrier() {
    for has_streams in [false, true] {
        let is_detected = |seed| {
            run(seed, reservation::PREEMPT, has_streams, &Coverage::default())
                .is_err_and(|fault| fault.contains("after PreemptAndAbort"))
        };
        assert!((0..3 * SEEDS).any(is_detected), "with streams: {has_streams}");
    }
}
