//! Disks that another daemon serves: three daemons in one process, and hosts that come to whichever.

mod attentions;
mod copies;
mod equivalence;
mod floating;
mod preempted;

use std::io::{self, Read, Write};
use std::net::{Shutdown, TcpListener, TcpStream};
use std::sync::Arc;
use std::sync::atomic::Ordering::SeqCst;
use std::sync::atomic::{AtomicBool, AtomicU64};
use std::time::{Duration, Instant};

use lus_map::{Epoch, InstanceKey, LuId};
use lusd::data_path::{DataPath, Limits};
use lusd_block::backend;
use lusd_block::backend::ram::{Hang, RamStore};
use lusd_block::cancel::PEER_RELEASE_TIMEOUT;
use lusd_block::gate::LuEpoch;
use lusd_block::lu::Unit;
use lusd_iscsi_tcp::connection::Accepted;
use lusd_scsi::{AccessState, BlockSize, PortGroup, PortGroups, UnitAttention};
use lusd_tasks::forward::{Connecting, ForwardingPeer, OWNER_LOOKUP_TIMEOUT, PARTITION_TIMEOUT, PeerRouter};
use lusd_tasks::view::TargetView;

use crate::clock;
use crate::gateway::{Gateway, HOST, OTHER_HOST, TARGET, limits, lun, until};
use crate::initiator::{Command, Gone, Initiator, pattern, tmf};
use crate::reservations::{
    PREEMPT, REGISTER, REGISTRANTS_ONLY, RESERVE, conflicts, keep_busy, keys, out, read_keys,
};
use crate::stale;
use crate::throttle::{iops, reads_beside_a_flood};

const CAPACITY: u64 = 64 << 20;
const DAEMONS: usize = 3;

/// What all of them know of each other.
#[derive(Default)]
struct Ring {
    services: Vec<DataPath>,
    down: [AtomicBool; DAEMONS],
    /// Nothing passes between daemons, and nobody is told.
    cut: AtomicBool,
    /// What this daemon sends for its hosts is kept, and comes later.
    keeps: [AtomicBool; DAEMONS],
    /// Something is being kept.
    has_kept: AtomicBool,
    /// The owner lives, and only who asks does not reach it.
    parted: AtomicBool,
    /// By so much what is known of clocks is too old, ms.
    late_ms: AtomicU64,
}

struct Road {
    ring: Arc<Ring>,
    own: usize,
    begun: Instant,
}

fn key(index: usize) -> InstanceKey {
    InstanceKey { id: ["a", "b", "c"][index].parse().unwrap(), up_from: Epoch(1) }
}

fn index(key: &InstanceKey) -> usize {
    (0..DAEMONS).find(|index| self::key(*index) == *key).unwrap()
}

impl PeerRouter for Road {
    fn candidates(&self, _: &LuId) -> Vec<InstanceKey> {
        (0..DAEMONS).filter(|index| *index != self.own).map(key).filter(|key| self.is_up(key)).collect()
    }

    fn is_up(&self, daemon: &InstanceKey) -> bool {
        !self.ring.down[index(daemon)].load(SeqCst)
    }

    fn is_partitioned(&self, _: &LuId) -> bool {
        self.ring.parted.load(SeqCst)
    }

    fn connect(&self, to: &InstanceKey) -> Connecting {
        let service = self.ring.services[index(to)].clone();
        let via = ForwardingPeer { daemon: key(self.own), group_tag: self.own as u16 + 1, session: None };
        let (is_up, ring, own) = (self.is_up(to), self.ring.clone(), self.own);
        Box::pin(async move {
            if !is_up {
                return Err(io::ErrorKind::ConnectionRefused.into());
            }
            let pair = || {
                let listener = TcpListener::bind("127.0.0.1:0")?;
                let near = TcpStream::connect(listener.local_addr()?)?;
                let far = listener.accept()?.0;
                // As in the daemon. Nagle's algorithm would wait for a delayed ACK in real time, while the virtual clock runs on.
                near.set_nodelay(true)?;
                far.set_nodelay(true)?;
                io::Result::Ok((near, far))
            };
            let ((near, a), (b, stream)) = (pair()?, pair()?);
            for (from, to, sender) in [(a.try_clone()?, b.try_clone()?, Some(own)), (b, a, None)] {
                let ring = ring.clone();
                clock::spawn(move || pass(&ring, from, to, sender));
            }
            service.block.send_to_shard(
                0,
                Box::new(Accepted { service: service.iscsi.clone(), stream, replay: None, via: Some(via) }),
            );
            Ok(near)
        })
    }

    fn clock(&self, _: &InstanceKey) -> Option<Duration> {
        Some(self.now().saturating_sub(Duration::from_millis(self.ring.late_ms.load(SeqCst))))
    }

    fn now(&self) -> Duration {
        Duration::from_secs(3600) + clock::since(self.begun)
    }
}

/// Copies what comes, and the end; nothing at all while the line is cut. `sender`: the daemon whose commands these are.
fn pass(ring: &Ring, mut from: TcpStream, mut to: TcpStream, sender: Option<usize>) {
    let mut bytes = vec![0; 64 << 10];
    while let Ok(n @ 1..) = from.read(&mut bytes) {
        if let Some(keeps) = sender.map(|sender| &ring.keeps[sender]).filter(|keeps| keeps.load(SeqCst)) {
            ring.has_kept.store(true, SeqCst);
            until("it may go on", || !keeps.load(SeqCst));
        }
        if !ring.cut.load(SeqCst) && to.write_all(&bytes[..n]).is_err() {
            break;
        }
    }
    if !ring.cut.load(SeqCst) {
        let _ = to.shutdown(Shutdown::Both);
    }
}

/// Three daemons and one disk, which the first one serves; others may come.
pub(crate) struct Cluster {
    pub(crate) gateways: Vec<Gateway>,
    pub(crate) units: Vec<Arc<Unit>>,
    others: Vec<Vec<Arc<Unit>>>,
    ring: Arc<Ring>,
    pub(crate) hang: Arc<Hang>,
    epoch: AtomicU64,
}

impl Cluster {
    pub(crate) fn start(limits: &Limits) -> Self {
        let gateways: Vec<_> = (0..DAEMONS).map(|_| Gateway::start(limits.clone(), 2)).collect();
        let services = gateways.iter().map(|gateway| gateway.service.clone()).collect();
        let ring = Arc::new(Ring { services, ..Ring::default() });
        let (id, begun) = (LuId(uuid::Uuid::new_v4()), clock::now());
        let mut units = Vec::new();
        for (own, gateway) in gateways.iter().enumerate() {
            let unit = gateway.unit_of(id, CAPACITY, BlockSize::B512, AccessState::Standby);
            let luns = [(lun(0), unit.clone())].into();
            let view = TargetView { open: true, luns, ..TargetView::default() };
            gateway.publish_as(own as u16 + 1, [(TARGET.to_owned(), view)].into());
            gateway.service.tasks.set_peer_router(Some(Arc::new(Road { ring: ring.clone(), own, begun })));
            units.push(unit);
        }
        let hang = Arc::<Hang>::default();
        let store = RamStore::hanging(CAPACITY, &hang);
        units[0].serve(LuEpoch(1), backend::shared(store));
        let cluster = Self { gateways, units, others: Vec::new(), ring, hang, epoch: AtomicU64::new(1) };
        cluster.place(0);
        cluster
    }

    /// The map names an owner.
    fn place(&self, owner: usize) {
        place(&self.units, owner);
    }

    /// Another disk, which is the next LUN, and which this daemon serves.
    fn another_disk(&mut self, owner: usize) -> Vec<Arc<Unit>> {
        let id = LuId(uuid::Uuid::new_v4());
        let unit_of =
            |gateway: &Gateway| gateway.unit_of(id, CAPACITY, BlockSize::B512, AccessState::Standby);
        let units: Vec<_> = self.gateways.iter().map(unit_of).collect();
        self.others.push(units.clone());
        for (own, gateway) in self.gateways.iter().enumerate() {
            let disks = std::iter::once(&self.units).chain(&self.others);
            let luns = disks.zip(0..).map(|(units, number)| (lun(number), units[own].clone())).collect();
            let view = TargetView { open: true, luns, ..TargetView::default() };
            gateway.publish_as(own as u16 + 1, [(TARGET.to_owned(), view)].into());
        }
        units[owner].serve(LuEpoch(1), backend::shared(RamStore::new(CAPACITY)));
        place(&units, owner);
        units
    }

    /// The disk moves in order.
    fn moves(&self, from: usize, to: usize) {
        self.place(to);
        let stopped = self.gateways[from].runtime.block_on(self.units[from].stop(AccessState::Standby));
        self.units[to].serve(self.next_epoch(), stopped.unwrap());
        for gateway in &self.gateways {
            gateway.service.tasks.sessions.wake_all();
        }
    }

    fn next_epoch(&self) -> LuEpoch {
        LuEpoch(self.epoch.fetch_add(1, SeqCst) + 1)
    }

    /// What hangs lands and ends.
    pub(crate) fn end_hang(&self, at: usize) {
        let backend = self.units[at].backend();
        let Some(store) = backend.as_deref().and_then(|backend| RamStore::of(&**backend)) else {
            panic!("a unit that is served")
        };
        self.hang.end(store);
    }
}

fn place(units: &[Arc<Unit>], owner: usize) {
    let groups: Arc<[PortGroup]> = (1..=DAEMONS as u16).map(|tag| PortGroup::of_daemon(tag, true)).collect();
    for (unit, own) in units.iter().zip(1..) {
        let groups = PortGroups::new(groups.clone(), own, Some(owner as u16 + 1));
        unit.scsi.set_port_groups(groups.forwarding());
    }
}

impl Drop for Cluster {
    fn drop(&mut self) {
        // Each of them holds the others.
        self.gateways.iter().for_each(|gateway| gateway.service.tasks.set_peer_router(None));
    }
}

fn write(lba: u32, seed: u32) -> Command {
    Command::write(lba, &pattern(seed, 4096)).all_immediate()
}

/// What a host hears first, up to the first GOOD.
fn news(host: &mut Initiator) -> Vec<(u8, u8, u8)> {
    let mut heard = Vec::new();
    loop {
        let answer = host.run(&Command::test_unit_ready());
        if answer.status == 0 {
            return heard;
        }
        heard.push(answer.code());
    }
}

#[test]
fn every_path_serves() {
    let cluster = Cluster::start(&limits());
    let mut owner = cluster.gateways[0].session();
    for at in [1, 2] {
        let mut host = cluster.gateways[at].session_of(&format!("{HOST}{at}"), "");
        for (lba, len) in [(0, 512), (8, 4096), (1000, 300_000 / 512 * 512), (5000, 1 << 20)] {
            let data = pattern(lba + at as u32, len);
            host.run(&Command::write(lba, &data)).good();
            let blocks = (len / 512) as u16;
            assert!(host.run(&Command::read(lba, blocks)).good().data == data, "{len} bytes through {at}");
            assert!(owner.run(&Command::read(lba, blocks)).good().data == data);
        }
        // Past the end of the disk.
        assert_eq!(host.fails(&Command::read((CAPACITY / 512) as u32, 1)), (5, 0x21, 0));
        host.logout();
    }
}

#[test]
fn the_owner_knows_who_may_only_read() {
    let cluster = Cluster::start(&limits());
    for (own, gateway) in cluster.gateways.iter().enumerate() {
        let luns = [(lun(0), cluster.units[own].clone())].into();
        let read_only = [(HOST.to_owned(), [lun(0)].into())].into();
        let host_luns = [(HOST.to_owned(), luns)].into();
        let view = TargetView { open: true, host_luns, read_only, ..TargetView::default() };
        gateway.publish_as(own as u16 + 1, [(TARGET.to_owned(), view)].into());
    }
    for gateway in &cluster.gateways {
        let mut host = gateway.session();
        host.clear_attentions(0);
        assert_eq!(host.run(&write(0, 1)).code(), (7, 0x27, 0));
        host.run(&Command::read(0, 8)).good();
    }
}

#[test]
fn a_host_hears_once_that_its_nexus_has_begun_and_then_of_moves() {
    let cluster = Cluster::start(&limits());
    let mut host = cluster.gateways[1].connect();
    host.login(HOST, TARGET, "").expect("login");
    assert_eq!(host.report_luns(), [0]);
    assert_eq!(news(&mut host), [(6, 0x29, 0)]);
    cluster.moves(0, 2);
    assert_eq!(news(&mut host), [(6, 0x2a, 6)], "by another daemon");
    cluster.moves(2, 1);
    assert_eq!(news(&mut host), [(6, 0x2a, 6)], "by the one that it is logged in to");
    cluster.moves(1, 0);
    assert_eq!(news(&mut host), [(6, 0x2a, 6)]);
}

#[test]
fn what_waits_for_the_keeper_of_reservations_follows_its_disk() {
    let cluster = Cluster::start(&limits());
    let mut host = cluster.gateways[1].session();
    let go_on = keep_busy(&cluster.gateways[0]);
    let report = host.submit(&read_keys());
    host.stays_quiet();
    cluster.moves(0, 2);
    assert_eq!(host.answer(report).code(), (6, 0x2a, 6), "the next owner answers");
    go_on.send(()).unwrap();
}

#[test]
fn commands_wait_for_the_next_owner() {
    let cluster = Cluster::start(&limits());
    let mut host = cluster.gateways[1].session();
    host.run(&write(0, 1)).good();
    let stopped = cluster.gateways[0].runtime.block_on(cluster.units[0].stop(AccessState::Standby));
    let (read, write) = (host.submit(&Command::read(0, 8)), host.submit(&write(8, 2)));
    host.stays_quiet();
    cluster.place(2);
    cluster.units[2].serve(cluster.next_epoch(), stopped.unwrap());
    let mut good = 0;
    for tag in [read, write] {
        let answer = host.answer(tag);
        if answer.status == 0 { good += 1 } else { assert_eq!(answer.code(), (6, 0x2a, 6)) }
    }
    assert_eq!(good, 1, "one of them was told of the move");
    assert!(host.run(&Command::read(0, 8)).good().data == pattern(1, 4096));
}

/// Nobody serves it, or its owner is not to be reached from here: the host is sent to its other paths, and comes back.
#[test]
fn a_disk_that_nobody_is_found_for_is_in_standby() {
    let cluster = Cluster::start(&Limits { stall_bound: Duration::from_secs(1), ..limits() });
    let mut host = cluster.gateways[1].session();
    let stopped = cluster.gateways[0].runtime.block_on(cluster.units[0].stop(AccessState::Standby));
    let begun = clock::now();
    assert_eq!(host.run(&Command::read(0, 8)).status, 0x08, "BUSY");
    assert!(clock::since(begun) < OWNER_LOOKUP_TIMEOUT);
    for _ in 0..2 {
        assert_eq!(host.run(&Command::test_unit_ready()).code(), (2, 4, 0x0b));
    }
    assert!(clock::since(begun) > OWNER_LOOKUP_TIMEOUT);
    cluster.units[0].serve(cluster.next_epoch(), stopped.unwrap());
    news(&mut host);
    host.run(&write(0, 1)).good();
}

/// Its host gave up before the next owner came, and says nothing until that is gone, too.
#[test]
fn each_outage_is_waited_for_anew() {
    let cluster = Cluster::start(&Limits { stall_bound: Duration::from_secs(1), ..limits() });
    let mut host = cluster.gateways[1].session();
    let stop =
        |at: usize| cluster.gateways[at].runtime.block_on(cluster.units[at].stop(AccessState::Standby));
    let stopped = stop(0);
    assert_eq!(host.run(&Command::read(0, 8)).status, 0x08, "BUSY");
    cluster.units[2].serve(cluster.next_epoch(), stopped.unwrap());
    stale::live(&mut host, OWNER_LOOKUP_TIMEOUT);
    let stopped = stop(2);
    let read = host.submit(&Command::read(0, 8));
    host.stays_quiet();
    cluster.units[0].serve(cluster.next_epoch(), stopped.unwrap());
    host.answer(read).good();
}

/// No next owner is to come: its host is sent to its other paths earlier.
#[test]
fn a_disk_whose_owner_lives_elsewhere_is_in_standby_soon() {
    let cluster = Cluster::start(&limits());
    let mut host = cluster.gateways[1].session();
    drop(cluster.gateways[0].runtime.block_on(cluster.units[0].stop(AccessState::Standby)));
    cluster.ring.parted.store(true, SeqCst);
    let begun = clock::now();
    for _ in 0..2 {
        assert_eq!(host.run(&Command::test_unit_ready()).code(), (2, 4, 0x0b));
    }
    assert!(
        (PARTITION_TIMEOUT..OWNER_LOOKUP_TIMEOUT).contains(&clock::since(begun)),
        "{:?}",
        clock::since(begun)
    );
}

#[test]
fn those_that_wait_for_one_owner_leave_most_of_the_window_to_others() {
    let cluster = Cluster::start(&limits());
    let mut host = cluster.gateways[1].session();
    let stopped = cluster.gateways[0].runtime.block_on(cluster.units[0].stop(AccessState::Standby));
    // Whoever comes now finds out that nobody serves it.
    let first = host.submit(&Command::read(0, 8));
    host.stays_quiet();
    for _ in 0..100 {
        host.submit(&Command::read(0, 8));
        host.ping();
    }
    let (_, answer) = host.any_answer();
    assert_eq!(answer.status, 0x28, "TASK SET FULL");
    cluster.units[0].serve(cluster.next_epoch(), stopped.unwrap());
    host.answer(first);
}

#[test]
fn what_is_aborted_keeps_its_blocks() {
    let cluster = Cluster::start(&limits());
    let mut host = cluster.gateways[1].session();
    cluster.hang.begin(0..8 * 512);
    let old = host.submit(&write(0, 1));
    until("it hangs", || cluster.hang.count() == 1);
    assert_eq!(host.abort(0, old), 0);
    let newer = host.submit(&write(0, 2));
    host.stays_quiet();
    host.run(&write(8, 3)).good();
    cluster.end_hang(0);
    host.answer(newer).good();
    assert!(host.run(&Command::read(0, 8)).good().data == pattern(2, 4096), "what was given up has landed");
}

#[test]
fn a_reset_reaches_what_others_have_under_way() {
    let cluster = Cluster::start(&limits());
    let mut host = cluster.gateways[1].session();
    let mut other = cluster.gateways[2].session_of(OTHER_HOST, "");
    cluster.hang.begin(0..8 * 512);
    other.submit(&write(0, 1));
    until("it hangs", || cluster.hang.count() == 1);
    assert_eq!(host.tmf(tmf::LOGICAL_UNIT_RESET, 0), 0);
    assert_eq!(news(&mut other), [(6, 0x29, 3)], "BUS DEVICE RESET FUNCTION OCCURRED");
    cluster.end_hang(0);
}

#[test]
fn a_reset_that_no_owner_carries_out_is_refused() {
    let cluster = Cluster::start(&limits());
    let mut host = cluster.gateways[1].session();
    let stopped = cluster.gateways[0].runtime.block_on(cluster.units[0].stop(AccessState::Standby));
    assert_eq!(host.tmf(tmf::LOGICAL_UNIT_RESET, 0), 255);
    cluster.units[2].serve(cluster.next_epoch(), stopped.unwrap());
    assert_eq!(host.tmf(tmf::LOGICAL_UNIT_RESET, 0), 0, "the next owner does it");
}

#[test]
fn each_path_is_a_nexus_of_its_own() {
    let cluster = Cluster::start(&limits());
    let mut paths: Vec<_> = cluster.gateways.iter().map(Gateway::session).collect();
    for (path, key) in paths.iter_mut().zip(1..) {
        path.run(&out(REGISTER, 0, 0, key)).good();
    }
    assert_eq!(keys(&mut paths[2]), (3, vec![1, 2, 3]));
    paths[1].run(&out(RESERVE, REGISTRANTS_ONLY, 2, 0)).good();
    let mut other = cluster.gateways[2].session_of(OTHER_HOST, "");
    assert!(conflicts(&other.run(&write(0, 1))));
    paths[2].run(&write(0, 1)).good();
    // Who is shut out is so on every path.
    other.run(&out(REGISTER, 0, 0, 9)).good();
    for key in 1..=3 {
        other.run(&out(PREEMPT, REGISTRANTS_ONLY, 9, key)).good();
    }
    for path in &mut paths {
        let answer = path.run(&write(0, 2));
        assert!(conflicts(&answer) || conflicts(&path.run(&write(0, 2))));
    }
}

/// A cluster whose first daemon is dead, and what `under_way` had made of it before; the third one serves a disk with a known first block.
fn without_the_owner<T>(cluster: &Cluster, under_way: impl FnOnce() -> T) -> T {
    let left = under_way();
    cluster.ring.down[0].store(true, SeqCst);
    let store = RamStore::new(CAPACITY);
    store.write(0, &pattern(7, 4096));
    cluster.place(2);
    cluster.units[2].serve(cluster.next_epoch(), backend::shared(store));
    left
}

#[test]
fn a_read_outlives_its_owner() {
    let cluster = Cluster::start(&limits());
    let mut host = cluster.gateways[1].session();
    let (barrier, read) = without_the_owner(&cluster, || {
        let barrier = cluster.gateways[0].runtime.block_on(cluster.units[0].gate.barrier());
        let read = host.submit(&Command::read(0, 8));
        host.stays_quiet();
        (barrier, read)
    });
    let answer = host.answer(read);
    assert_eq!((answer.status, answer.code()), (2, (6, 0x2a, 6)));
    assert!(host.run(&Command::read(0, 8)).good().data == pattern(7, 4096));
    drop(barrier);
}

#[test]
fn a_write_whose_owner_died_resets_the_session() {
    let cluster = Cluster::start(&limits());
    let mut host = cluster.gateways[1].session();
    without_the_owner(&cluster, || {
        cluster.hang.begin(0..u64::MAX);
        host.submit(&write(0, 1));
        until("it hangs", || cluster.hang.count() == 1);
    });
    assert!(matches!(host.end(), Gone::Reset), "it is not known what became of the write");
    assert!(cluster.gateways[1].session().run(&Command::read(0, 8)).good().data == pattern(7, 4096));
    cluster.end_hang(0);
}

#[test]
fn an_owner_that_is_cut_off_holds_up_nobody() {
    let cluster = Cluster::start(&limits());
    let mut host = cluster.gateways[1].session();
    cluster.hang.begin(0..u64::MAX);
    host.submit(&write(0, 1));
    until("it hangs", || cluster.hang.count() == 1);
    cluster.ring.cut.store(true, SeqCst);
    assert!(matches!(host.end(), Gone::Reset), "it is not known what became of the write");
    cluster.ring.cut.store(false, SeqCst);
    cluster.end_hang(0);
    cluster.gateways[1].session().run(&Command::read(0, 8)).good();
}

#[test]
fn what_was_too_long_on_its_way_is_not_carried_out() {
    let cluster = Cluster::start(&Limits { stall_bound: Duration::from_secs(3), ..limits() });
    let mut host = cluster.gateways[1].session();
    host.run(&write(0, 1)).good();
    cluster.ring.late_ms.store(4000, SeqCst);
    assert_eq!(host.run(&write(0, 2)).status, 0x08, "BUSY");
    cluster.ring.late_ms.store(0, SeqCst);
    assert!(host.run(&Command::read(0, 8)).good().data == pattern(1, 4096));
    host.run(&write(0, 2)).good();
}

#[test]
fn a_slow_disk_at_another_daemon_leaves_half_of_the_window_to_others() {
    let mut cluster = Cluster::start(&limits());
    cluster.another_disk(1);
    cluster.units.iter().for_each(|unit| unit.set_limits(iops(10)));
    let done = reads_beside_a_flood(&mut cluster.gateways[1].session());
    assert!(done > 200, "{done} reads of the disk without a limit");
}

/// Longer than between two looks at what a host has sent.
const LOOK: Duration = Duration::from_millis(300);

/// A connection has memory for three commands of this size at once.
const LARGE: usize = 128 << 10;

fn for_three_at_once() -> Limits {
    limits().with(|limits| {
        limits.stall_bound = Duration::from_secs(3);
        limits.buffers.connection = 4 * LARGE;
    })
}

#[test]
fn large_commands_wait_for_their_memory() {
    let cluster = Cluster::start(&for_three_at_once());
    let mut host = cluster.gateways[1].session();
    let at = |i: u32| i * (LARGE / 512) as u32;
    let writes: Vec<_> = (0..32).map(|i| host.submit(&Command::write(at(i), &pattern(i, LARGE)))).collect();
    for write in writes {
        host.answer(write).good();
    }
    let reads: Vec<_> = (0..32).map(|i| host.submit(&Command::read(at(i), (LARGE / 512) as u16))).collect();
    for (read, i) in reads.into_iter().zip(0..) {
        assert!(host.answer(read).good().data == pattern(i, LARGE));
    }
    cluster.gateways[1].memory_is_back();
}

/// What they hold while they wait is a part of what they wait for.
#[test]
fn writes_that_wait_leave_memory_to_others() {
    const STALL: Duration = Duration::from_secs(20);
    let cluster = Cluster::start(&Limits { stall_bound: STALL, ..for_three_at_once() });
    let mut host = cluster.gateways[1].session();
    let write = |i: u32| Command::write(i % 256 * 256, &pattern(1, LARGE)).immediate(LARGE / 4);
    let begun = clock::now();
    let mut done = 0;
    for i in 0..24 {
        host.submit(&write(i));
    }
    while done < 40 {
        let (_, answer) = host.any_answer();
        assert!(clock::since(begun) < STALL, "all of them waited");
        done += u32::from(answer.status == 0);
        host.submit(&write(done));
    }
}

/// Which pool holds a disk is not known while RADOS is slow.
#[test]
fn a_pool_may_become_known_while_commands_for_another_daemon_wait() {
    let cluster = Cluster::start(&for_three_at_once());
    let mut host = cluster.gateways[1].session();
    cluster.hang.begin(0..u64::MAX);
    let writes = (0..4).map(|i| host.submit(&Command::write(i * 1024, &pattern(i, LARGE))));
    let writes: Vec<_> = writes.collect();
    host.quiet();
    cluster.units[1].set_data_pool(Some(7));
    cluster.end_hang(0);
    for write in writes {
        host.answer(write).good();
    }
}

#[test]
fn nothing_waits_long_for_the_memory_of_what_does_not_end() {
    let cluster = Cluster::start(&for_three_at_once());
    let mut host = cluster.gateways[1].session();
    cluster.hang.begin(0..u64::MAX);
    let begun = clock::now();
    for i in 0..8 {
        host.submit(&Command::write(i * 1024, &pattern(1, LARGE)));
    }
    for _ in 0..5 {
        assert_eq!(host.any_answer().1.status, 0x08, "BUSY");
        assert!(
            (Duration::from_millis(2500)..PEER_RELEASE_TIMEOUT).contains(&clock::since(begun)),
            "{:?}",
            clock::since(begun)
        );
    }
    // What waits can be aborted.
    for command in [Command::read(0, 256), Command::write(0, &pattern(1, LARGE))] {
        // What comes after a pause is as old as that, until the daemon has looked once more.
        for _ in 0..2 {
            host.ping();
            clock::pass(LOOK);
        }
        let waits = host.submit(&command);
        host.quiet();
        assert_eq!(host.abort(0, waits), 0);
    }
    cluster.end_hang(0);
}

/// Its host gives it up by its own clock.
#[test]
fn a_write_is_as_old_at_its_owner_as_where_it_came() {
    let cluster = Cluster::start(&Limits { stall_bound: Duration::from_secs(3), ..limits() });
    let mut host = cluster.gateways[1].session();
    host.run(&write(0, 1)).good();
    let barrier = cluster.gateways[0].runtime.block_on(cluster.units[0].gate.barrier()).unwrap();
    cluster.ring.late_ms.store(2000, SeqCst);
    let begun = clock::now();
    assert_eq!(host.run(&write(0, 2)).status, 0x08, "BUSY");
    assert!(clock::since(begun) < Duration::from_millis(2500), "{:?}", clock::since(begun));
    drop(barrier);
}

/// It would have its turn when it is too late, and somebody else would not have that turn.
#[test]
fn a_limit_holds_no_write_until_it_is_too_old() {
    let cluster = Cluster::start(&Limits { stall_bound: Duration::from_secs(3), ..limits() });
    let mut host = cluster.gateways[1].session();
    let mut owner = cluster.gateways[0].session_of(OTHER_HOST, "");
    host.run(&write(0, 1)).good();
    cluster.units[0].set_limits(iops(10));
    let reads: Vec<u32> = (0..9).map(|_| owner.submit(&Command::read(0, 8))).collect();
    owner.ping();
    cluster.ring.late_ms.store(2600, SeqCst);
    assert_eq!(host.run(&write(0, 2)).status, 0x28, "TASK SET FULL");
    for read in reads {
        owner.answer(read).good();
    }
}

/// Both daemons live, and lose each other for a while: the host has heard nothing of it, and holds the disk.
#[test]
fn a_reservation_outlives_the_way_to_the_owner() {
    let cluster = Cluster::start(&limits());
    let mut host = cluster.gateways[1].session();
    let mut other = cluster.gateways[2].session_of(OTHER_HOST, "");
    // The connections between them end by that; the owner hears of it when the next one comes.
    let lose_each_other = || {
        cluster.ring.cut.store(true, SeqCst);
        clock::pass(PEER_RELEASE_TIMEOUT + Duration::from_secs(1));
        cluster.ring.cut.store(false, SeqCst);
    };
    host.run(&Command::new(&[0x16])).good();
    cluster.units[0].scsi.raise(UnitAttention::ModeParametersChanged, None);
    lose_each_other();
    // It hears of its own path first.
    let mut answers = || (0..4).map(|_| other.run(&write(0, 1))).find(|answer| answer.status != 2).unwrap();
    assert!(conflicts(&answers()));
    assert!(news(&mut host).contains(&(6, 0x2a, 1)), "what it was not told before");
    host.run(&write(0, 2)).good();
    assert!(conflicts(&answers()), "the host goes on to hold it");
    // Another session of the host is another nexus.
    lose_each_other();
    let mut again = cluster.gateways[1].connect();
    again.isid = host.isid;
    drop(host);
    again.login(HOST, TARGET, "").expect("login");
    news(&mut again);
    answers().good();
}

/// Its image goes to another pool, say: the map lets go of it, and places it here again.
#[test]
fn commands_wait_for_a_unit_that_comes_back_here() {
    let cluster = Cluster::start(&limits());
    let mut hosts = [0, 1].map(|at| cluster.gateways[at].session_of(&format!("{HOST}{at}"), ""));
    let owner = &mut hosts[0];
    owner.run(&write(0, 1)).good();
    owner.answers_r2t = false;
    let late = owner.submit(&Command::write(8, &pattern(2, 4096)));
    owner.ping();
    let r2t = owner.r2ts.pop().expect("an R2T");

    let stopped = cluster.gateways[0].runtime.block_on(cluster.units[0].stop(AccessState::Standby));
    owner.answer_r2t(&r2t);
    assert_eq!(owner.answer(late).status, 0x08, "BUSY: nothing of it was begun");
    owner.answers_r2t = true;
    let waiting =
        hosts.each_mut().map(|host| [host.submit(&Command::read(0, 8)), host.submit(&write(16, 3))]);
    hosts.iter_mut().for_each(Initiator::stays_quiet);

    cluster.units[0].serve(cluster.next_epoch(), stopped.unwrap());
    for (host, tags) in hosts.iter_mut().zip(waiting) {
        for tag in tags {
            host.answer(tag).good();
        }
        assert!(host.run(&Command::read(0, 8)).good().data == pattern(1, 4096));
        assert!(host.run(&Command::read(8, 8)).good().data == [0; 4096], "what was refused");
        assert!(host.run(&Command::read(16, 8)).good().data == pattern(3, 4096));
    }
}
