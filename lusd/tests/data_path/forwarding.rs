//! Forwarding to a disk's owner. Three daemons run in one process, and hosts log in to any of them.

mod attentions;
mod barriers;
mod by_name;
mod copies;
mod equivalence;
mod floating;
mod memory;
mod preempted;
mod stalled_record;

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
use lusd_block::gate::LuEpoch;
use lusd_block::lu::Unit;
use lusd_block::stale::limits::PEER_RELEASE_TIMEOUT;
use lusd_block::waiters::Urgency;
use lusd_iscsi::TmfFunction;
use lusd_iscsi_tcp::connection::Accepted;
use lusd_iscsi_tcp::service::open_peer_session;
use lusd_scsi::{AccessState, BlockSize, PortGroup, PortGroups, UnitAttention};
use lusd_tasks::forward::{
    Connecting, ForwardingPeer, OWNER_LOOKUP_TIMEOUT, PARTITION_TIMEOUT, PeerLogin, PeerRouter,
};
use lusd_tasks::view::TargetView;

use crate::clock;
use crate::gateway::{Gateway, HOST, OTHER_HOST, TARGET, limits, lun, until};
use crate::initiator::{Command, Disconnect, Initiator, pattern, tmf};
use crate::reservations::{
    PREEMPT, REGISTER, REGISTRANTS_ONLY, RESERVE, block_reservation_task, conflicts, keys, pr_out, read_keys,
};
use crate::stale;
use crate::throttle::{iops, reads_during_flood};

const CAPACITY: u64 = 64 << 20;
const DAEMONS: usize = 3;

/// The simulated network between the daemons, with its injected faults.
#[derive(Default)]
struct PeerNetwork {
    services: Vec<DataPath>,
    down: [AtomicBool; DAEMONS],
    /// Silently drops all traffic between daemons.
    cut: AtomicBool,
    /// For each daemon, whether its forwarded commands are delayed on the link.
    delayed: [AtomicBool; DAEMONS],
    /// Set once a link has delayed some data.
    has_delayed: AtomicBool,
    /// Makes the routers report that the LU's owner is alive but cut off from the forwarder. No traffic is dropped.
    partitioned: AtomicBool,
    /// Makes forwarded commands appear older to the owner by this many milliseconds.
    late_ms: AtomicU64,
    /// Makes the routers report that the owner is older than 0.5.
    has_old_owner: AtomicBool,
}

struct TestRouter {
    network: Arc<PeerNetwork>,
    own: usize,
    begun: Instant,
}

fn key(index: usize) -> InstanceKey {
    InstanceKey { id: ["a", "b", "c"][index].parse().unwrap(), up_from: Epoch(1) }
}

fn index(key: &InstanceKey) -> usize {
    (0..DAEMONS).find(|index| self::key(*index) == *key).unwrap()
}

impl PeerRouter for TestRouter {
    fn is_removed(&self, _unit: &LuId) -> bool {
        false
    }

    fn candidates(&self, _: &LuId) -> Vec<InstanceKey> {
        (0..DAEMONS).filter(|index| *index != self.own).map(key).filter(|key| self.is_up(key)).collect()
    }

    fn is_up(&self, daemon: &InstanceKey) -> bool {
        !self.network.down[index(daemon)].load(SeqCst)
    }

    fn is_partitioned(&self, _: &LuId) -> bool {
        self.network.partitioned.load(SeqCst)
    }

    fn ignores_confirmed_flag(&self, _: &InstanceKey) -> bool {
        self.network.has_old_owner.load(SeqCst)
    }

    fn aborts_silently(&self, _: &InstanceKey) -> bool {
        self.network.has_old_owner.load(SeqCst)
    }

    fn connect(&self, to: &InstanceKey) -> Connecting {
        let service = self.network.services[index(to)].clone();
        let via = ForwardingPeer {
            daemon: key(self.own),
            group_tag: self.own as u16 + 1,
            session: None,
            copies_for: None,
        };
        let (is_up, network, own) = (self.is_up(to), self.network.clone(), self.own);
        Box::pin(async move {
            if !is_up {
                return Err(io::ErrorKind::ConnectionRefused.into());
            }
            let pair = || {
                let listener = TcpListener::bind("127.0.0.1:0")?;
                let near = TcpStream::connect(listener.local_addr()?)?;
                let far = listener.accept()?.0;
                // Disable Nagle's algorithm, as the daemon does. Otherwise a send could wait for a delayed ACK in real
                // time, while timeouts expire on the virtual clock.
                near.set_nodelay(true)?;
                far.set_nodelay(true)?;
                io::Result::Ok((near, far))
            };
            let ((near, a), (b, stream)) = (pair()?, pair()?);
            for (from, to, sender) in [(a.try_clone()?, b.try_clone()?, Some(own)), (b, a, None)] {
                let network = network.clone();
                clock::spawn(move || relay_link(&network, from, to, sender));
            }
            service.block.send_to_shard(
                0,
                Box::new(Accepted {
                    service: service.iscsi.clone(),
                    stream,
                    cipher: None,
                    replay: None,
                    via: Some(via),
                }),
            );
            Ok(lusd_common::peer_socket::PeerSocket { stream: near, cipher: None })
        })
    }

    fn clock(&self, _: &InstanceKey) -> Option<Duration> {
        Some(self.now().saturating_sub(Duration::from_millis(self.network.late_ms.load(SeqCst))))
    }

    fn now(&self) -> Duration {
        Duration::from_secs(3600) + clock::since(self.begun)
    }
}

/// Copies bytes from `from` to `to`, and closes `to` at the end. A cut network drops both the bytes and the close. If
/// `sender` is a forwarder's index, the bytes wait while that forwarder's `delayed` flag is set.
fn relay_link(network: &PeerNetwork, mut from: TcpStream, mut to: TcpStream, sender: Option<usize>) {
    let mut bytes = vec![0; 64 << 10];
    while let Ok(n @ 1..) = from.read(&mut bytes) {
        if let Some(delayed) =
            sender.map(|sender| &network.delayed[sender]).filter(|delayed| delayed.load(SeqCst))
        {
            network.has_delayed.store(true, SeqCst);
            until("the link delay ends", || !delayed.load(SeqCst));
        }
        if !network.cut.load(SeqCst) && to.write_all(&bytes[..n]).is_err() {
            break;
        }
    }
    if !network.cut.load(SeqCst) {
        let _ = to.shutdown(Shutdown::Both);
    }
}

/// Three daemons and a disk that daemon 0 owns. More disks can be added.
pub(crate) struct Cluster {
    pub(crate) gateways: Vec<Gateway>,
    pub(crate) units: Vec<Arc<Unit>>,
    others: Vec<Vec<Arc<Unit>>>,
    network: Arc<PeerNetwork>,
    pub(crate) hang: Arc<Hang>,
    epoch: AtomicU64,
}

impl Cluster {
    pub(crate) fn start(limits: &Limits) -> Self {
        let gateways: Vec<_> = (0..DAEMONS).map(|_| Gateway::start(limits.clone(), 2)).collect();
        let services = gateways.iter().map(|gateway| gateway.service.clone()).collect();
        let network = Arc::new(PeerNetwork { services, ..PeerNetwork::default() });
        let (id, begun) = (LuId(uuid::Uuid::new_v4()), clock::now());
        let mut units = Vec::new();
        for (own, gateway) in gateways.iter().enumerate() {
            let unit = gateway.unit_of(id, CAPACITY, BlockSize::B512, AccessState::Standby);
            let luns = [(lun(0), unit.clone())].into();
            let view = TargetView { open: true, luns, ..TargetView::default() };
            gateway.publish_as(own as u16 + 1, [(TARGET.to_owned(), view)].into());
            gateway.service.tasks.set_peer_router(Some(Arc::new(TestRouter {
                network: network.clone(),
                own,
                begun,
            })));
            units.push(unit);
        }
        let hang = Arc::<Hang>::default();
        let store = RamStore::hanging(CAPACITY, &hang);
        units[0].serve(LuEpoch(1), backend::shared(store));
        let cluster = Self { gateways, units, others: Vec::new(), network, hang, epoch: AtomicU64::new(1) };
        cluster.place(0);
        cluster
    }

    /// Sets the ALUA states as if the map had assigned the disk to `owner`.
    fn place(&self, owner: usize) {
        place(&self.units, owner);
    }

    /// Adds a disk as the next LUN, owned by daemon `owner`.
    pub(crate) fn add_disk(&mut self, owner: usize) -> Vec<Arc<Unit>> {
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

    /// Moves the first disk from daemon `from` to daemon `to`, as a planned handover does.
    pub(crate) fn hand_over(&self, from: usize, to: usize) {
        self.place(to);
        let stopped = self.gateways[from].runtime.block_on(self.units[from].stop(AccessState::Standby));
        self.units[to].serve(self.next_epoch(), stopped.unwrap());
        for gateway in &self.gateways {
            gateway.service.tasks.sessions.wake_all();
        }
    }

    /// Starts or stops delaying the commands that daemon `from` forwards.
    pub(crate) fn delay_forwarding(&self, from: usize, delayed: bool) {
        self.network.delayed[from].store(delayed, SeqCst);
    }

    /// Makes the routers report a partition from the owner, or its end.
    pub(crate) fn report_partition(&self, is_partitioned: bool) {
        self.network.partitioned.store(is_partitioned, SeqCst);
    }

    fn next_epoch(&self) -> LuEpoch {
        LuEpoch(self.epoch.fetch_add(1, SeqCst) + 1)
    }

    /// Applies and completes the hung writes on daemon `at`.
    pub(crate) fn end_hang(&self, at: usize) {
        let backend = self.units[at].backend();
        let Some(store) = backend.as_deref().and_then(|backend| RamStore::of(&**backend)) else {
            panic!("the LU is not served from RAM")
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
        // Break the reference cycle between the daemons and their routers.
        self.gateways.iter().for_each(|gateway| gateway.service.tasks.set_peer_router(None));
    }
}

fn write(lba: u32, seed: u32) -> Command {
    Command::write(lba, &pattern(seed, 4096)).all_immediate()
}

/// Repeats TEST UNIT READY until it returns GOOD, and returns the sense codes seen.
fn drain_sense_codes(host: &mut Initiator) -> Vec<(u8, u8, u8)> {
    let mut codes = Vec::new();
    loop {
        let answer = host.run(&Command::test_unit_ready());
        if answer.status == 0 {
            return codes;
        }
        codes.push(answer.code());
    }
}

#[test]
fn reads_and_writes_succeed_through_each_forwarder() {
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
        // A forwarded read past the end of the disk fails with LBA OUT OF RANGE.
        assert_eq!(host.fails(&Command::read((CAPACITY / 512) as u32, 1)), (5, 0x21, 0));
        host.logout();
    }
}

#[test]
fn read_only_lun_mapping_refuses_writes_through_the_owner_and_through_each_forwarder() {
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
fn host_gets_one_unit_attention_after_login_and_one_after_each_lu_handover() {
    let cluster = Cluster::start(&limits());
    let mut host = cluster.gateways[1].connect();
    host.login(HOST, TARGET, "").expect("login");
    assert_eq!(host.report_luns(), [0]);
    assert_eq!(drain_sense_codes(&mut host), [(6, 0x29, 0)]);
    cluster.hand_over(0, 2);
    assert_eq!(drain_sense_codes(&mut host), [(6, 0x2a, 6)], "moved to a third daemon");
    cluster.hand_over(2, 1);
    assert_eq!(drain_sense_codes(&mut host), [(6, 0x2a, 6)], "moved to the host's daemon");
    cluster.hand_over(1, 0);
    assert_eq!(drain_sense_codes(&mut host), [(6, 0x2a, 6)]);
}

#[test]
fn read_keys_queued_at_the_old_owner_gets_a_unit_attention_after_a_handover() {
    let cluster = Cluster::start(&limits());
    let mut host = cluster.gateways[1].session();
    let resume = block_reservation_task(&cluster.gateways[0]);
    let report = host.submit(&read_keys());
    host.assert_stays_quiet();
    cluster.hand_over(0, 2);
    assert_eq!(host.answer(report).code(), (6, 0x2a, 6), "the next owner answers");
    resume.send(()).unwrap();
}

#[test]
fn forwarded_commands_wait_while_the_lu_has_no_owner_and_are_answered_once_it_has_one() {
    let cluster = Cluster::start(&limits());
    let mut host = cluster.gateways[1].session();
    host.run(&write(0, 1)).good();
    let stopped = cluster.gateways[0].runtime.block_on(cluster.units[0].stop(AccessState::Standby));
    let (read, write) = (host.submit(&Command::read(0, 8)), host.submit(&write(8, 2)));
    host.assert_stays_quiet();
    cluster.place(2);
    cluster.units[2].serve(cluster.next_epoch(), stopped.unwrap());
    let mut good = 0;
    for tag in [read, write] {
        let answer = host.answer(tag);
        if answer.status == 0 { good += 1 } else { assert_eq!(answer.code(), (6, 0x2a, 6)) }
    }
    assert_eq!(good, 1, "exactly one command gets the unit attention");
    assert!(host.run(&Command::read(0, 8)).good().data == pattern(1, 4096));
}

#[test]
fn next_owner_learns_whether_io_or_only_a_path_check_is_waiting_at_any_daemon() {
    for (at, command, urgency) in [
        (2, Command::read(0, 8), Urgency::Io),
        (1, Command::read(0, 8), Urgency::Io),
        (1, Command::test_unit_ready(), Urgency::PathCheck),
    ] {
        let cluster = Cluster::start(&limits());
        let mut host = cluster.gateways[at].session();
        let stopped = cluster.gateways[0].runtime.block_on(cluster.units[0].stop(AccessState::Standby));
        let next = &cluster.units[2];
        next.scsi.set_access(AccessState::Transitioning);
        stale::idle_with_pings(&mut host, Duration::from_secs(3));
        assert_eq!(next.waiters.urgency(), Urgency::Idle);
        let tag = host.submit(&command);
        // The forwarder must first log in to the next owner.
        stale::idle_with_pings(&mut host, Duration::from_secs(1));
        host.assert_stays_quiet();
        assert_eq!(next.waiters.urgency(), urgency);
        next.serve(cluster.next_epoch(), stopped.unwrap());
        host.answer(tag);
    }
}

/// No other path could serve either, so the path does not report standby.
#[test]
fn commands_wait_for_an_owner_without_a_limit_while_path_checks_report_a_transition() {
    let cluster = Cluster::start(&crate::waiting::real_limits());
    let mut host = cluster.gateways[1].session();
    let stopped = cluster.gateways[0].runtime.block_on(cluster.units[0].stop(AccessState::Standby));
    let begun = clock::now();
    let (first, late_write) = (host.submit(&Command::read(0, 8)), host.submit(&write(8, 1)));
    for _ in 0..2 {
        assert_eq!(clock::coarsely(|| host.run(&Command::test_unit_ready())).code(), (2, 4, 0x0a));
    }
    assert!((OWNER_LOOKUP_TIMEOUT..OWNER_LOOKUP_TIMEOUT + PARTITION_TIMEOUT).contains(&clock::since(begun)));
    let second = host.submit(&Command::read(0, 8));
    crate::waiting::stay(&mut host, 26);
    host.assert_quiet();
    cluster.units[0].serve(cluster.next_epoch(), stopped.unwrap());
    assert_eq!([first, second].map(|tag| host.answer(tag).status), [0; 2]);
    assert_eq!(host.answer(late_write).code(), (6, 0x2a, 6), "the host must repeat the write");
    host.run(&write(8, 1)).good();
}

#[test]
fn forwarder_reports_a_disk_that_needs_an_administrator() {
    let cluster = Cluster::start(&limits());
    let mut host = cluster.gateways[1].session();
    let stop = cluster.units[0].stop(AccessState::ManualInterventionRequired);
    let stopped = cluster.gateways[0].runtime.block_on(stop);
    assert_eq!(clock::coarsely(|| host.run(&Command::read(0, 8))).code(), (2, 4, 3));
    cluster.units[0].serve(cluster.next_epoch(), stopped.unwrap());
    host.run(&Command::read(0, 8)).good();
}

/// The LU has no owner during two separate periods. The host sends no commands in between, so the forwarder never sees
/// that the first period ended. The owner lookup timeout must still restart for the second period.
#[test]
fn forwarder_waits_for_an_owner_again_when_the_lu_loses_its_owner_a_second_time() {
    let cluster = Cluster::start(&Limits { stall_bound: Duration::from_secs(1), ..limits() });
    let mut host = cluster.gateways[1].session();
    let stop =
        |at: usize| cluster.gateways[at].runtime.block_on(cluster.units[at].stop(AccessState::Standby));
    let stopped = stop(0);
    let check = host.submit(&Command::test_unit_ready());
    stale::idle_with_pings(&mut host, Duration::from_secs(2));
    assert_eq!(host.abort(0, check), 0);
    cluster.units[2].serve(cluster.next_epoch(), stopped.unwrap());
    stale::idle_with_pings(&mut host, OWNER_LOOKUP_TIMEOUT);
    let stopped = stop(2);
    let check = host.submit(&Command::test_unit_ready());
    stale::idle_with_pings(&mut host, Duration::from_secs(2));
    cluster.units[0].serve(cluster.next_epoch(), stopped.unwrap());
    host.answer(check).good();
}

/// The owner is alive but unreachable, so no failover will come. The forwarder should quickly send the host to another
/// path.
#[test]
fn forwarder_cut_off_from_the_owner_reports_standby_before_the_lookup_timeout() {
    let cluster = Cluster::start(&limits());
    let mut host = cluster.gateways[1].session();
    drop(cluster.gateways[0].runtime.block_on(cluster.units[0].stop(AccessState::Standby)));
    cluster.network.partitioned.store(true, SeqCst);
    let begun = clock::now();
    for command in [Command::test_unit_ready(), Command::read(0, 8), write(0, 1)] {
        assert_eq!(host.run(&command).code(), (2, 4, 0x0b));
    }
    assert!(
        (PARTITION_TIMEOUT..OWNER_LOOKUP_TIMEOUT).contains(&clock::since(begun)),
        "{:?}",
        clock::since(begun)
    );
}

#[test]
fn commands_that_wait_long_for_an_owner_may_fill_a_shared_window() {
    let mut cluster = Cluster::start(&crate::waiting::real_limits());
    cluster.add_disk(0);
    let mut host = cluster.gateways[1].session();
    host.run(&Command::read(0, 8).on(1)).good();
    let stopped = cluster.gateways[0].runtime.block_on(cluster.units[0].stop(AccessState::Standby));
    let mut tags = Vec::from([(); 100].map(|()| host.submit(&Command::read(0, 8))));
    crate::waiting::stay(&mut host, 5);
    tags.push(host.submit(&Command::read(0, 8)));
    host.run(&Command::read(0, 8).on(1)).good();
    cluster.units[0].serve(cluster.next_epoch(), stopped.unwrap());
    for tag in tags {
        host.answer(tag).good();
    }
}

#[test]
fn disk_whose_owner_was_never_looked_up_is_served_beside_one_without_an_owner() {
    let mut cluster = Cluster::start(&crate::waiting::real_limits());
    cluster.add_disk(0);
    let mut host = cluster.gateways[1].connect();
    host.login(HOST, TARGET, "").expect("login");
    drop(cluster.gateways[0].runtime.block_on(cluster.units[0].stop(AccessState::Standby)));
    for _ in 0..96 {
        host.submit(&Command::read(0, 8));
    }
    let tags = [(); 8].map(|()| host.submit(&Command::read(0, 8).on(1)));
    assert_eq!(tags.map(|tag| host.answer(tag).status), [2, 0, 0, 0, 0, 0, 0, 0], "POWER ON, then GOOD");
}

#[test]
fn overlapping_write_waits_until_an_aborted_forwarded_write_leaves_the_back_end() {
    let cluster = Cluster::start(&limits());
    let mut host = cluster.gateways[1].session();
    cluster.hang.begin(0..8 * 512);
    let old = host.submit(&write(0, 1));
    until("the write hangs", || cluster.hang.count() == 1);
    assert_eq!(host.abort(0, old), 0);
    let newer = host.submit(&write(0, 2));
    host.assert_stays_quiet();
    host.run(&write(8, 3)).good();
    cluster.end_hang(0);
    host.answer(newer).good();
    assert!(
        host.run(&Command::read(0, 8)).good().data == pattern(2, 4096),
        "the aborted write overwrote newer data"
    );
}

#[test]
fn forwarded_lu_reset_completes_despite_a_hung_write_and_gives_the_writer_a_unit_attention() {
    let cluster = Cluster::start(&limits());
    let mut host = cluster.gateways[1].session();
    let mut other = cluster.gateways[2].session_of(OTHER_HOST, "");
    cluster.hang.begin(0..8 * 512);
    other.submit(&write(0, 1));
    until("the write hangs", || cluster.hang.count() == 1);
    assert_eq!(host.tmf(tmf::LOGICAL_UNIT_RESET, 0), 0);
    assert_eq!(drain_sense_codes(&mut other), [(6, 0x29, 3)], "BUS DEVICE RESET FUNCTION OCCURRED");
    cluster.end_hang(0);
}

#[test]
fn lu_reset_is_rejected_while_there_is_no_owner() {
    let cluster = Cluster::start(&limits());
    let mut host = cluster.gateways[1].session();
    let stopped = cluster.gateways[0].runtime.block_on(cluster.units[0].stop(AccessState::Standby));
    assert_eq!(host.tmf(tmf::LOGICAL_UNIT_RESET, 0), 255);
    cluster.units[2].serve(cluster.next_epoch(), stopped.unwrap());
    assert_eq!(host.tmf(tmf::LOGICAL_UNIT_RESET, 0), 0, "the next owner executes the reset");
}

#[test]
fn each_path_of_a_host_registers_its_own_reservation_key_and_can_be_preempted() {
    let cluster = Cluster::start(&limits());
    let mut paths: Vec<_> = cluster.gateways.iter().map(Gateway::session).collect();
    for (path, key) in paths.iter_mut().zip(1..) {
        path.run(&pr_out(REGISTER, 0, 0, key)).good();
    }
    assert_eq!(keys(&mut paths[2]), (3, vec![1, 2, 3]));
    paths[1].run(&pr_out(RESERVE, REGISTRANTS_ONLY, 2, 0)).good();
    let mut other = cluster.gateways[2].session_of(OTHER_HOST, "");
    assert!(conflicts(&other.run(&write(0, 1))));
    paths[2].run(&write(0, 1)).good();
    // Another host preempts all three keys. The first host's writes then get RESERVATION CONFLICT on every path.
    other.run(&pr_out(REGISTER, 0, 0, 9)).good();
    for key in 1..=3 {
        other.run(&pr_out(PREEMPT, REGISTRANTS_ONLY, 9, key)).good();
    }
    for path in &mut paths {
        let answer = path.run(&write(0, 2));
        assert!(conflicts(&answer) || conflicts(&path.run(&write(0, 2))));
    }
}

/// Runs `start_io`, then marks daemon 0 down and fails over to daemon 2. The new owner's disk starts with `pattern(7, 4096)`.
fn fail_over_after<T>(cluster: &Cluster, start_io: impl FnOnce() -> T) -> T {
    let left = start_io();
    cluster.network.down[0].store(true, SeqCst);
    let store = RamStore::new(CAPACITY);
    store.write(0, &pattern(7, 4096));
    cluster.place(2);
    cluster.units[2].serve(cluster.next_epoch(), backend::shared(store));
    left
}

#[test]
fn forwarded_read_interrupted_by_a_failover_gets_a_unit_attention_and_its_retry_succeeds() {
    let cluster = Cluster::start(&limits());
    let mut host = cluster.gateways[1].session();
    let (barrier, read) = fail_over_after(&cluster, || {
        let barrier = cluster.gateways[0].runtime.block_on(cluster.units[0].gate.quiesce());
        let read = host.submit(&Command::read(0, 8));
        host.assert_stays_quiet();
        (barrier, read)
    });
    let answer = host.answer(read);
    assert_eq!((answer.status, answer.code()), (2, (6, 0x2a, 6)));
    assert!(host.run(&Command::read(0, 8)).good().data == pattern(7, 4096));
    drop(barrier);
}

#[test]
fn owner_death_during_a_forwarded_write_resets_the_hosts_session() {
    let cluster = Cluster::start(&limits());
    let mut host = cluster.gateways[1].session();
    fail_over_after(&cluster, || {
        cluster.hang.begin(0..u64::MAX);
        host.submit(&write(0, 1));
        until("the write hangs", || cluster.hang.count() == 1);
    });
    assert!(matches!(host.end(), Disconnect::Reset), "the outcome of the write is unknown");
    assert!(cluster.gateways[1].session().run(&Command::read(0, 8)).good().data == pattern(7, 4096));
    cluster.end_hang(0);
}

#[test]
fn losing_the_link_to_the_owner_during_a_forwarded_write_resets_the_hosts_session() {
    let cluster = Cluster::start(&limits());
    let mut host = cluster.gateways[1].session();
    cluster.hang.begin(0..u64::MAX);
    host.submit(&write(0, 1));
    until("the write hangs", || cluster.hang.count() == 1);
    cluster.network.cut.store(true, SeqCst);
    assert!(matches!(host.end(), Disconnect::Reset), "the outcome of the write is unknown");
    cluster.network.cut.store(false, SeqCst);
    cluster.end_hang(0);
    cluster.gateways[1].session().run(&Command::read(0, 8)).good();
}

#[test]
fn late_forwarded_write_from_before_the_takeover_gets_a_unit_attention() {
    let cluster = Cluster::start(&Limits { stall_bound: Duration::from_secs(3), ..limits() });
    let mut host = cluster.gateways[1].session();
    host.run(&write(0, 1)).good();
    cluster.network.late_ms.store(4000, SeqCst);
    assert_eq!(host.fails(&write(0, 2)), (6, 0x2a, 6));
    cluster.network.late_ms.store(0, SeqCst);
    assert!(host.run(&Command::read(0, 8)).good().data == pattern(1, 4096));
    host.run(&write(0, 2)).good();
}

#[test]
fn throttled_remote_disk_does_not_starve_other_luns() {
    let mut cluster = Cluster::start(&limits());
    cluster.add_disk(1);
    cluster.units.iter().for_each(|unit| unit.set_limits(iops(10)));
    let done = reads_during_flood(&mut cluster.gateways[1].session());
    assert!(done > 200, "{done} reads of the disk without a limit");
}

/// A transfer size in bytes. Under `limits_for_three_commands`, a connection can buffer three such commands at once.
const LARGE: usize = 128 << 10;

/// The host's timeout runs from when it sent the write, so time spent in forwarding counts towards the stall bound.
#[test]
fn forwarding_delay_counts_towards_a_writes_stall_bound() {
    let cluster = Cluster::start(&Limits { stall_bound: Duration::from_secs(3), ..limits() });
    let mut host = cluster.gateways[1].session();
    host.run(&write(0, 1)).good();
    let barrier = cluster.gateways[0].runtime.block_on(cluster.units[0].gate.quiesce()).unwrap();
    cluster.network.late_ms.store(2950, SeqCst);
    let begun = clock::now();
    // The write soon is late, and dates from before the takeover.
    assert_eq!(host.fails(&write(0, 2)), (6, 0x2a, 6));
    assert!(clock::since(begun) < Duration::from_secs(1), "{:?}", clock::since(begun));
    drop(barrier);
}

#[test]
fn forwarded_write_that_qos_makes_late_succeeds_after_a_ping() {
    let cluster = Cluster::start(&Limits { stall_bound: Duration::from_secs(3), ..limits() });
    clock::pass(stale::MOMENT);
    let mut host = cluster.gateways[1].session();
    let mut owner = cluster.gateways[0].session_of(OTHER_HOST, "");
    host.run(&write(0, 1)).good();
    cluster.units[0].set_limits(iops(10));
    clock::pass(Duration::from_millis(2600));
    let reads: Vec<u32> = (0..9).map(|_| owner.submit(&Command::read(0, 8))).collect();
    owner.ping();
    host.run(&write(0, 2)).good();
    for read in reads {
        owner.answer(read).good();
    }
}

/// Both daemons stay up while their link is down. The host notices nothing, so it must keep its RESERVE (6).
#[test]
fn reserve_6_survives_loss_of_the_link_to_the_owner() {
    let cluster = Cluster::start(&limits());
    let mut host = cluster.gateways[1].session();
    let mut other = cluster.gateways[2].session_of(OTHER_HOST, "");
    // Cut the links until the forwarders' sessions with the owner time out. The cut also drops the TCP close, so the
    // owner learns of it only when a forwarder reconnects.
    let interrupt_links = || {
        cluster.network.cut.store(true, SeqCst);
        clock::pass(PEER_RELEASE_TIMEOUT + Duration::from_secs(1));
        cluster.network.cut.store(false, SeqCst);
    };
    host.run(&Command::new(&[0x16])).good();
    cluster.units[0].scsi.raise(UnitAttention::ModeParametersChanged, None);
    interrupt_links();
    // Repeat the other host's write until it gets a response that is not a unit attention.
    let mut answers = || (0..4).map(|_| other.run(&write(0, 1))).find(|answer| answer.status != 2).unwrap();
    assert!(conflicts(&answers()));
    assert!(drain_sense_codes(&mut host).contains(&(6, 0x2a, 1)), "the pending unit attention is preserved");
    host.run(&write(0, 2)).good();
    assert!(conflicts(&answers()), "the host still holds the reservation");
    // The host logs in again with the same ISID after a link outage. That ends its old session and its RESERVE (6).
    interrupt_links();
    let mut again = cluster.gateways[1].connect();
    again.isid = host.isid;
    drop(host);
    again.login(HOST, TARGET, "").expect("login");
    drain_sense_codes(&mut again);
    answers().good();
}

/// An owner can release an LU and then get it back, for example while the image migrates to another pool.
#[test]
fn commands_wait_while_the_owner_reopens_the_lu() {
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
    owner.answers_r2t = true;
    let waiting =
        hosts.each_mut().map(|host| [host.submit(&Command::read(0, 8)), host.submit(&write(16, 3))]);
    hosts.iter_mut().for_each(Initiator::assert_stays_quiet);

    cluster.units[0].serve(cluster.next_epoch(), stopped.unwrap());
    hosts[0].answer(late).good();
    for (host, tags) in hosts.iter_mut().zip(waiting) {
        for tag in tags {
            host.answer(tag).good();
        }
        assert!(host.run(&Command::read(0, 8)).good().data == pattern(1, 4096));
        assert!(host.run(&Command::read(8, 8)).good().data == pattern(2, 4096));
        assert!(host.run(&Command::read(16, 8)).good().data == pattern(3, 4096));
    }
}

#[test]
fn write_after_a_pause_gets_busy_once_if_the_owner_has_no_write_history() {
    clock::coarsely(|| {
        let cluster = Cluster::start(&stale::limits_with_pings(Duration::from_secs(10)));
        cluster.network.has_old_owner.store(true, SeqCst);
        let mut host = cluster.gateways[1].session();
        let write = Command::write(0, &pattern(1, 4096));
        clock::pass(stale::SILENCE);
        assert_eq!(host.run(&write).status, stale::BUSY);
        assert!(host.run(&Command::read(0, 8)).good().data != write.data);
        host.run(&write).good();
    });
}

/// A search for the owner opens such sessions many times a second.
#[test]
fn forwarding_session_that_cannot_log_in_is_not_logged() {
    let cluster = Cluster::start(&limits());
    let router = cluster.gateways[1].service.tasks.peer_router().unwrap();
    let (mut log, writer) = io::pipe().unwrap();
    let subscriber = tracing_subscriber::fmt().with_writer(Arc::new(writer)).finish();
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
    let attempt = async {
        let login = PeerLogin::new(HOST.to_owned(), [0x80; 6], format!("{TARGET}-unknown"), None);
        let session = open_peer_session(router, key(0), login, Box::new(|| true));
        assert!(!session.send_tmf(TmfFunction::LogicalUnitReset, 0).await);
    };
    tracing::subscriber::with_default(subscriber, || {
        tokio::task::LocalSet::new().block_on(&runtime, attempt)
    });
    assert_eq!(io::read_to_string(&mut log).unwrap(), "");
}
