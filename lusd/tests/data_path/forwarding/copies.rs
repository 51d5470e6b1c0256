//! EXTENDED COPY where other daemons own the source, the destination, or both.

use std::sync::Arc;
use std::sync::atomic::Ordering::SeqCst;
use std::time::Duration;

use lusd::data_path::Limits;
use lusd_block::backend::ram::RamStore;
use lusd_block::backend::{Backend, BackendFuture, Primitive, Submitted};
use lusd_block::lu::Unit;
use lusd_block::shard::ShardContext;
use lusd_block::stale::limits::PEER_RELEASE_TIMEOUT;
use lusd_completion::Errno;
use lusd_scsi::{AccessState, Range, Reservations};
use lusd_tasks::refusal::Refusal;
use lusd_tasks::view::TargetView;
use tokio::sync::watch;

use super::{Cluster, fail_over_after, write};
use crate::clock;
use crate::copy::copy;
use crate::gateway::{HOST, OTHER_HOST, TARGET, limits, lun, until};
use crate::initiator::{Answer, Command, Disconnect, Initiator, pattern, tmf};
use crate::reservations::{
    CLEAR, EXCLUSIVE_ACCESS, PREEMPT_AND_ABORT, REGISTER, REGISTRANTS_ONLY, RESERVE, pr_out,
};
use crate::throttle::iops;
use crate::waiting::{real_limits, stay};

/// COPY ABORTED, THIRD PARTY DEVICE FAILURE.
const FAILED: (u8, u8, u8) = (0x0a, 0x0d, 0x01);
/// The length of a test copy: more than one chunk of 8192 blocks.
const BLOCKS: u16 = 8192 + 77;

/// The minimum time before an LU's owner closes its session with a silent forwarder: half of [`PEER_RELEASE_TIMEOUT`],
/// less a margin for the timer granularity of both daemons.
const SILENCE: Duration = Duration::from_millis(1500);

/// Two hosts and two disks. Daemon 0 owns disk 0, and daemon 1 owns disk 1, whose first 8 blocks hold `pattern(1, 4096)`.
struct Fixture {
    cluster: Cluster,
    second: Vec<Arc<Unit>>,
    host: Initiator,
    other: Initiator,
}

impl Fixture {
    /// Starts the cluster and writes the pattern to disk 1. Logs `host` in to daemon 1, and `other` to daemon 0.
    fn new(limits: &Limits) -> Self {
        let mut cluster = Cluster::start(limits);
        let second = cluster.add_disk(1);
        let mut host = cluster.gateways[1].session();
        let other = cluster.gateways[0].session_of(OTHER_HOST, "");
        host.run(&write(0, 1).on(1)).good();
        Self { cluster, second, host, other }
    }

    /// A copy of 8 blocks from disk 1 to disk 0, addressed to disk 1.
    fn copy(&self) -> Command {
        copy(&[&self.second[1], &self.cluster.units[1]], &[(8, 0, 0)]).on(1)
    }

    /// Starts a copy whose write hangs, and returns its task tag.
    fn start_hung_copy(&mut self) -> u32 {
        self.cluster.hang.begin(0..8 * 512);
        let tag = self.host.submit(&self.copy());
        self.host.assert_quiet();
        until("the write hangs", || self.cluster.hang.count() == 1);
        tag
    }

    /// Asserts that the copy's orphaned write cannot overwrite a newer write.
    fn assert_range_locked(&mut self) {
        let newer = self.other.submit(&write(0, 7));
        self.other.assert_stays_quiet();
        self.cluster.end_hang(0);
        self.other.answer(newer).good();
        assert!(
            self.other.run(&Command::read(0, 8)).good().data == pattern(7, 4096),
            "the orphan overwrote newer data"
        );
    }
}

#[test]
fn copy_between_lus_with_different_owners_succeeds_whichever_daemon_and_lun_receive_it() {
    let mut cluster = Cluster::start(&limits());
    let (second, third) = (cluster.add_disk(1), cluster.add_disk(2));
    let data = pattern(1, usize::from(BLOCKS) * 512);
    let mut owner = cluster.gateways[0].session_of(OTHER_HOST, "");
    owner.run(&Command::write(1000, &data)).good();
    let mut to = 10_000;
    for at in 0..3 {
        let mut host = cluster.gateways[at].session_of(&format!("{HOST}{at}"), "");
        for sent_to in 0..3 {
            // Copy to the second disk, back to the first, and on to the third.
            let (first, second, third) = (&*cluster.units[at], &*second[at], &*third[at]);
            for (units, on, from) in
                [([first, second], 1, 1000), ([second, first], 0, to), ([first, third], 2, to)]
            {
                host.run(&copy(&units, &[(BLOCKS, from, to)]).on(sent_to)).good();
                let found = host.run(&Command::read(to as u32, BLOCKS).on(on)).good().data;
                assert!(found == data, "at {at}, sent to {sent_to}, written on {on}");
            }
            to += 9000;
        }
    }
    drop((owner, cluster));
}

/// A disk in RAM whose checks of the fence wait while the value is `None`, and otherwise have that result.
struct Fenced(RamStore, watch::Receiver<Option<Result<(), Errno>>>);

impl Backend for Fenced {
    fn submit(&self, shard: &ShardContext, op: Primitive, token: u64) -> Submitted {
        self.0.submit(shard, op, token)
    }

    fn check_fence(&self) -> BackendFuture<()> {
        let mut result = self.1.clone();
        Box::pin(async move { result.wait_for(Option::is_some).await.map_or(Ok(()), |it| it.unwrap()) })
    }

    fn extents(&self, offset: u64, len: u64) -> BackendFuture<Vec<(u64, u64)>> {
        Backend::extents(&self.0, offset, len)
    }
}

/// Lets the daemon `to` serve disk 0 from a [`Fenced`], in place of daemon 0.
fn serve_fenced(cluster: &Cluster, to: usize) -> watch::Sender<Option<Result<(), Errno>>> {
    let (sender, result) = watch::channel(Some(Ok(())));
    cluster.gateways[0].runtime.block_on(cluster.units[0].stop(AccessState::Standby));
    cluster.place(to);
    let backend = Fenced(RamStore::new(super::CAPACITY), result);
    cluster.units[to].serve(cluster.next_epoch(), lusd_block::backend::shared(backend));
    cluster.gateways.iter().for_each(|gateway| gateway.service.tasks.sessions.wake_all());
    sender
}

/// The daemon may have been fenced, and the next owner's barriers would not reach the copy.
#[test]
fn copy_writes_to_no_other_disk_while_its_daemon_cannot_check_its_fence() {
    for owner in [0, 1] {
        let mut cluster = Cluster::start(&real_limits());
        let (fence, destination) = (serve_fenced(&cluster, 0), cluster.add_disk(owner));
        let (mut host, mut other) =
            (cluster.gateways[0].session(), cluster.gateways[owner].session_of(OTHER_HOST, ""));
        host.run(&write(0, 1)).good();
        fence.send_replace(None);
        let tag = host.submit(&copy(&[&cluster.units[0], &destination[0]], &[(8, 0, 8)]));
        stay(&mut host, 2);
        stay(&mut other, 1);
        assert!(other.run(&Command::read(8, 8).on(1)).good().data == [0; 4096]);
        fence.send_replace(Some(Ok(())));
        host.answer(tag).good();
        assert!(other.run(&Command::read(8, 8).on(1)).good().data == pattern(1, 4096));
    }
}

/// Daemon 0 stays up and answers pings, but Ceph no longer answers it.
#[test]
fn write_that_waits_at_another_daemon_starts_only_while_its_lease_is_renewed() {
    for is_renewed in [true, false] {
        let mut cluster = Cluster::start(&real_limits());
        let (fence, destination) = (serve_fenced(&cluster, 0), cluster.add_disk(1).remove(1));
        let mut host = cluster.gateways[0].session();
        host.run(&write(0, 1)).good();
        let held = cluster.gateways[1].runtime.block_on(destination.gate.quiesce()).unwrap();
        let tag = host.submit(&copy(&[&cluster.units[0], &destination], &[(8, 0, 8)]));
        stay(&mut host, 1);
        fence.send_replace(is_renewed.then_some(Ok(())));
        stay(&mut host, 4);
        drop(held);
        stay(&mut host, 1);
        let mut reader = cluster.gateways[1].session_of(OTHER_HOST, "");
        let has_written = reader.run(&Command::read(8, 8).on(1)).good().data == pattern(1, 4096);
        let refusals = cluster.gateways[1].service.tasks.refusals.count(Refusal::Late);
        assert_eq!((has_written, refusals), (is_renewed, u64::from(!is_renewed)));
        fence.send_replace(Some(Ok(())));
        host.answer(tag).good();
    }
}

/// The copy's disk has moved to daemon 2, which has been replaced in turn.
#[test]
fn copy_does_not_trust_the_answer_of_a_fenced_owner() {
    let mut cluster = Cluster::start(&limits());
    let destination = cluster.add_disk(0).remove(0);
    let mut host = cluster.gateways[0].session();
    host.run(&write(0, 1).on(1)).good();
    let held = cluster.gateways[0].runtime.block_on(destination.gate.quiesce()).unwrap();
    let tag = host.submit(&copy(&[&destination, &destination], &[(8, 0, 8)]));
    host.assert_stays_quiet();
    serve_fenced(&cluster, 2).send_replace(Some(Err(Errno::ESHUTDOWN)));
    drop(held);
    assert_ne!(clock::coarsely(|| host.answer(tag)).status, 0);
    assert!(host.run(&Command::read(8, 8).on(1)).good().data == [0; 4096]);
}

#[test]
fn copying_holes_deallocates_the_remote_destination() {
    let mut fixture = Fixture::new(&limits());
    fixture.other.run(&Command::write(0, &pattern(1, 4 << 20))).good();
    let zeroes = copy(&[&fixture.second[1], &fixture.cluster.units[1]], &[(3 * 2048, 50_000, 2048)]).on(1);
    fixture.host.run(&zeroes).good();
    let backend = fixture.cluster.units[0].backend();
    let Some(store) = backend.as_deref().and_then(|backend| RamStore::of(&**backend)) else {
        panic!("the LU is not served from RAM")
    };
    assert_eq!(store.extents(0, 8 << 20), [(0, 1 << 20)]);
}

#[test]
fn copy_fails_if_its_remote_destination_is_read_only_or_reserved_by_another_host() {
    let Fixture { cluster, second, mut host, mut other } = Fixture::new(&limits());
    let copied = copy(&[&second[1], &cluster.units[1]], &[(8, 0, 0)]).on(1);
    other.run(&pr_out(REGISTER, 0, 0, 7)).good();
    other.run(&pr_out(RESERVE, EXCLUSIVE_ACCESS, 7, 0)).good();
    assert_eq!(host.fails(&copied), FAILED);
    other.run(&pr_out(CLEAR, 0, 7, 0)).good();
    cluster.units[0].scsi.set_read_only(true);
    assert_eq!(host.fails(&copied), FAILED);
    cluster.units[0].scsi.set_read_only(false);
    host.run(&copied).good();
    // Map the destination read-only for this host.
    for (own, gateway) in cluster.gateways.iter().enumerate() {
        let luns = [(lun(0), cluster.units[own].clone()), (lun(1), second[own].clone())].into();
        let read_only = [(HOST.to_owned(), [lun(0)].into())].into();
        let host_luns = [(HOST.to_owned(), luns)].into();
        let view = TargetView { open: true, host_luns, read_only, ..TargetView::default() };
        gateway.publish_as(own as u16 + 1, [(TARGET.to_owned(), view)].into());
    }
    assert_eq!(host.fails(&copied), FAILED);
}

#[test]
fn copy_fails_while_another_host_reserves_the_remote_source() {
    let Fixture { cluster, second, mut host, mut other } = Fixture::new(&limits());
    let copied = copy(&[&cluster.units[1], &second[1]], &[(8, 0, 0)]).on(1);
    other.run(&write(0, 3)).good();
    other.run(&pr_out(REGISTER, 0, 0, 7)).good();
    other.run(&pr_out(RESERVE, EXCLUSIVE_ACCESS, 7, 0)).good();
    assert_eq!(host.fails(&copied), FAILED);
    other.run(&pr_out(CLEAR, 0, 7, 0)).good();
    host.run(&copied).good();
    assert!(host.run(&Command::read(0, 8).on(1)).good().data == pattern(3, 4096));
}

/// Daemon 1 runs the copy. The host is at the reserved disk's owner, at daemon 1, or at a third daemon.
#[test]
fn reservation_of_a_remote_lu_admits_the_copies_of_its_holder_but_not_those_of_its_other_paths() {
    let persistent =
        |kind| (vec![pr_out(REGISTER, 0, 0, 7), pr_out(RESERVE, kind, 7, 0)], pr_out(CLEAR, 0, 7, 0));
    let spc2 = (vec![Command::new(&[0x16])], Command::new(&[0x17]));
    let reservations = [persistent(REGISTRANTS_ONLY), persistent(EXCLUSIVE_ACCESS), spc2];
    for (at, is_floating) in [(0, false), (1, false), (2, false), (2, true)] {
        let fixture = Fixture::new(&limits());
        let Fixture { cluster, second, .. } = &fixture;
        if is_floating {
            super::floating::hold(cluster, at, Some(10));
        }
        let (mut holder, mut other_isid) = (cluster.gateways[at].session(), cluster.gateways[at].session());
        let mut other_port = cluster.gateways[(at + 1) % 3].connect();
        other_port.isid = holder.isid;
        other_port.login(HOST, TARGET, "").unwrap();
        other_port.clear_attentions(1);
        for (seed, (reserve, release)) in (2..).zip(&reservations) {
            for command in reserve {
                holder.run(command).good();
            }
            holder.run(&write(0, seed).on(1)).good();
            holder.run(&fixture.copy()).good();
            holder.run(&copy(&[&cluster.units[1], &second[1]], &[(8, 0, 8)]).on(1)).good();
            assert!(holder.run(&Command::read(8, 8).on(1)).good().data == pattern(seed, 4096));
            assert_eq!([other_isid.fails(&fixture.copy()), other_port.fails(&fixture.copy())], [FAILED; 2]);
            holder.run(release).good();
        }
    }
}

#[test]
fn preempt_and_abort_at_the_remote_destination_fails_the_copy_and_leaves_the_host_its_unit_attention() {
    let mut fixture = Fixture::new(&limits());
    fixture.host.run(&pr_out(REGISTER, 0, 0, 1)).good();
    fixture.host.run(&pr_out(RESERVE, REGISTRANTS_ONLY, 1, 0)).good();
    fixture.other.run(&pr_out(REGISTER, 0, 0, 2)).good();
    let tag = fixture.start_hung_copy();
    fixture.other.run(&pr_out(PREEMPT_AND_ABORT, REGISTRANTS_ONLY, 2, 1)).good();
    assert_eq!(fixture.host.answer(tag).code(), FAILED);
    fixture.assert_range_locked();
    assert_eq!(fixture.host.fails(&fixture.copy()), FAILED);
    assert_eq!(fixture.host.fails(&Command::test_unit_ready()), (6, 0x2a, 0x05));
}

#[test]
fn copy_succeeds_while_its_source_or_destination_lu_is_handed_over_repeatedly() {
    const BLOCKS: u32 = 60_000;
    let Fixture { cluster, second, mut host, mut other } = Fixture::new(&limits());
    let data = pattern(5, 4 << 20);
    for at in (0..BLOCKS).step_by(8192) {
        host.run(&Command::write(at, &data).on(1)).good();
    }
    // Each pair is a handover of disk 0 (old owner, new owner) while daemon 1 executes a copy. Each list of handovers
    // runs twice: with disk 0 as the copy's destination, then as its source.
    for moves in [[(0, 1), (1, 2), (2, 1), (1, 0)], [(0, 2), (2, 1), (1, 2), (2, 0)]] {
        for is_source in [false, true] {
            let mut units = [&*second[1], &*cluster.units[1]];
            if is_source {
                units.reverse();
            }
            let tag = host.submit(&copy(&units, &[(BLOCKS as u16, 0, 0)]).on(1));
            host.assert_quiet();
            for (from, to) in moves {
                cluster.hand_over(from, to);
            }
            host.answer(tag).good();
            host.clear_attentions(0);
            other.clear_attentions(0);
            for at in (0..BLOCKS - 8192).step_by(8192) {
                assert!(other.run(&Command::read(at, 8192)).good().data == data, "{moves:?} {is_source}");
            }
        }
    }
}

#[test]
fn copy_waits_while_its_destination_has_no_owner_and_must_then_be_repeated() {
    let Fixture { cluster, second, mut host, .. } = Fixture::new(&real_limits());
    let stopped = cluster.gateways[0].runtime.block_on(cluster.units[0].stop(AccessState::Standby));
    let tag = host.submit(&copy(&[&second[1], &cluster.units[1]], &[(8, 0, 0)]).on(1));
    stay(&mut host, 30);
    cluster.units[2].serve(cluster.next_epoch(), stopped.unwrap());
    assert_eq!(host.answer(tag).code(), (6, 0x2a, 6));
    host.run(&copy(&[&second[1], &cluster.units[1]], &[(8, 0, 0)]).on(1)).good();
    host.clear_attentions(0);
    assert!(host.run(&Command::read(0, 8)).good().data == pattern(1, 4096));
}

#[test]
fn overlapping_write_waits_for_the_hung_remote_write_of_an_aborted_copy() {
    let mut fixture = Fixture::new(&limits());
    let tag = fixture.start_hung_copy();
    assert_eq!(fixture.host.abort(1, tag), 0);
    fixture.assert_range_locked();
    // Disconnect the host during another hung copy. That copy's destination blocks must stay locked as well.
    fixture.start_hung_copy();
    let Fixture { cluster, second, host, other } = fixture;
    drop(host);
    until("the copy has freed its buffers", || cluster.gateways[1].service.tasks.memory.used() == 0);
    let host = cluster.gateways[1].session();
    Fixture { cluster, second, host, other }.assert_range_locked();
}

/// The daemon cannot cancel a write that it has sent over a cut link. The TMF response must therefore wait until the
/// destination's owner has timed out the session between the two daemons.
#[test]
fn copy_abort_waits_for_the_link_timeout_if_the_destinations_owner_is_cut_off() {
    for is_reset in [false, true] {
        let mut fixture = Fixture::new(&limits());
        let mut other = fixture.cluster.gateways[1].session_of(OTHER_HOST, "");
        fixture.host.run(&fixture.copy()).good();
        fixture.cluster.network.cut.store(true, SeqCst);
        let tag = fixture.host.submit(&fixture.copy());
        fixture.host.assert_stays_quiet();
        // Wait until the copy has sent its write: the virtual clock advances only once all threads are idle.
        clock::pass(2 * clock::STEP);
        let begun = clock::now();
        clock::coarsely(|| {
            if is_reset {
                assert_eq!(other.tmf(tmf::LOGICAL_UNIT_RESET, 1), 0);
            } else {
                assert_eq!(fixture.host.abort(1, tag), 0);
            }
        });
        let time = clock::since(begun);
        assert!((SILENCE..PEER_RELEASE_TIMEOUT + SILENCE).contains(&time), "{time:?}, reset: {is_reset}");
        fixture.cluster.network.cut.store(false, SeqCst);
    }
}

#[test]
fn lu_reset_of_the_remote_destination_fails_the_copy() {
    let mut fixture = Fixture::new(&limits());
    let tag = fixture.start_hung_copy();
    assert_eq!(fixture.other.tmf(tmf::LOGICAL_UNIT_RESET, 0), 0);
    assert_eq!(fixture.host.answer(tag).code(), FAILED);
    fixture.other.clear_attentions(0);
    fixture.assert_range_locked();
}

/// The destination LU is reset between two chunks of a copy, when the copy has no write in flight.
#[test]
fn destination_reset_between_chunks_aborts_the_copy() {
    let Fixture { cluster, second, mut host, mut other } = Fixture::new(&limits());
    let copied = copy(&[&second[1], &cluster.units[1]], &[(60_000, 0, 0)]).on(1);
    // A reset before the copy starts has no effect on it.
    host.run(&copied).good();
    assert_eq!(other.tmf(tmf::LOGICAL_UNIT_RESET, 0), 0);
    other.clear_attentions(0);
    clock::pass(clock::STEP);
    host.run(&copied).good();
    other.run(&write(0, 7)).good();
    // Throttle the source, so that the copy pauses between chunks.
    second[1].set_limits(iops(10));
    let tag = host.submit(&copied);
    while other.run(&Command::read(0, 8)).good().data != pattern(1, 4096) {}
    assert_eq!(other.tmf(tmf::LOGICAL_UNIT_RESET, 0), 0);
    assert_eq!(host.answer(tag).code(), FAILED);
}

/// Disk 0 moves to daemon 2 while a copy that was sent to it waits to write to a third disk, which
/// daemon `owner` has. `meanwhile` runs after the move. Returns the copy's answer, and whether it has written.
fn copy_across_move(
    (host_at, owner): (usize, usize),
    source: u16,
    meanwhile: impl FnOnce(&mut Initiator, &mut Initiator),
) -> (Answer, bool) {
    let mut cluster = Cluster::start(&limits());
    let disks = [cluster.units.clone(), cluster.add_disk(1), cluster.add_disk(owner)];
    let mut host = cluster.gateways[host_at].session();
    let mut other = cluster.gateways[2].session_of(OTHER_HOST, "");
    host.run(&write(0, 1).on(source)).good();
    let (gateway, destination) = (&cluster.gateways[owner], &disks[2][owner]);
    let blocks = [Range { offset: 4096, len: 4096 }];
    let lock = destination.gate.enter_exclusive(
        0,
        &blocks,
        &Arc::default(),
        &gateway.service.tasks.block.stall_detector,
    );
    let tag = host.submit(&copy(&[&disks[usize::from(source)][0], destination], &[(8, 0, 8)]));
    host.assert_stays_quiet();
    clock::pass(5 * clock::STEP);
    std::thread::scope(|scope| {
        let handover = clock::spawn_scoped(scope, || cluster.hand_over(0, 2));
        until("the disk has moved", || handover.is_finished());
    });
    other.clear_attentions(0);
    meanwhile(&mut host, &mut other);
    let _ = destination.gate.leave(lock.unwrap());
    let answer = host.answer(tag);
    clock::pass(20 * clock::STEP);
    (answer, other.run(&Command::read(8, 8).on(2)).good().data == pattern(1, 4096))
}

#[test]
fn barrier_at_the_next_owner_ends_a_copy() {
    let reset =
        |_: &mut Initiator, other: &mut Initiator| assert_eq!(other.tmf(tmf::LOGICAL_UNIT_RESET, 0), 0);
    let preempt = |host: &mut Initiator, other: &mut Initiator| {
        host.clear_attentions(0);
        host.run(&pr_out(REGISTER, 0, 0, 1)).good();
        other.run(&pr_out(REGISTER, 0, 0, 2)).good();
        other.run(&pr_out(PREEMPT_AND_ABORT, REGISTRANTS_ONLY, 2, 1)).good();
    };
    for daemons in [(0, 0), (0, 1), (1, 0), (1, 2)] {
        for source in [0, 1] {
            for barrier in [reset, preempt] {
                let (answer, has_written) = copy_across_move(daemons, source, barrier);
                assert!(answer.status != 0 && !has_written, "{daemons:?}, from disk {source}");
            }
        }
    }
}

#[test]
fn copy_whose_lu_has_moved_continues_locally_and_is_otherwise_repeated_if_that_is_safe() {
    for host_at in [0, 1] {
        let (answer, has_written) = copy_across_move((host_at, 0), 0, |_, _| {});
        assert_eq!((answer.status, has_written), (0, true));
        for (source, code) in [(0, (6, 0x2a, 6)), (2, (0x0a, 0, 0))] {
            let (answer, has_written) = copy_across_move((host_at, 1), source, |_, _| {});
            assert_eq!((answer.code(), has_written), (code, false));
        }
    }
}

/// Daemon 0 never notices that it has lost disk 0. Daemon 1, where the copy's write waits, either hears nothing more from
/// it or sees that it is down.
#[test]
fn barrier_after_a_failover_ends_the_write_that_a_copy_has_left_at_another_daemon() {
    for (is_reset, is_silent) in [(true, true), (false, true), (true, false)] {
        let mut cluster = Cluster::start(&limits());
        let destination = cluster.add_disk(1).remove(1);
        let mut host = cluster.gateways[0].session();
        host.run(&write(0, 1)).good();
        host.run(&pr_out(REGISTER, 0, 0, 1)).good();
        let held = cluster.gateways[1].runtime.block_on(destination.gate.quiesce()).unwrap();
        host.submit(&copy(&[&cluster.units[0], &destination], &[(8, 0, 8)]));
        host.assert_stays_quiet();
        clock::pass(5 * clock::STEP);

        cluster.network.cut.store(is_silent, SeqCst);
        cluster.network.down[0].store(!is_silent, SeqCst);
        let (next, failed_over) = (&cluster.units[2], clock::now());
        cluster.place(2);
        next.scsi.adopt(Reservations::clone(&cluster.units[0].scsi.reservations()));
        if is_silent {
            next.barriers.note_owner_change();
        }
        next.serve(cluster.next_epoch(), lusd_block::backend::shared(RamStore::new(super::CAPACITY)));
        let [mut other, mut reader] = [(2, 0), (1, 1)].map(|(daemon, own_lun)| {
            let mut session = cluster.gateways[daemon].connect();
            session.login(OTHER_HOST, TARGET, "").expect("login");
            session.clear_attentions(own_lun);
            session
        });
        other.run(&write(0, 2)).good();
        other.run(&pr_out(REGISTER, 0, 0, 2)).good();
        assert!(clock::since(failed_over) < PEER_RELEASE_TIMEOUT / 4, "only barriers wait");
        if is_reset {
            assert_eq!(other.tmf(tmf::LOGICAL_UNIT_RESET, 0), 0);
        } else {
            other.run(&pr_out(PREEMPT_AND_ABORT, REGISTRANTS_ONLY, 2, 1)).good();
        }

        drop(held);
        cluster.gateways[1].service.tasks.sessions.wake_all();
        clock::pass(20 * clock::STEP);
        let read = reader.run(&Command::read(8, 8).on(1));
        assert!(read.good().data == [0; 4096], "reset: {is_reset}, silent: {is_silent}");
    }
}

#[test]
fn copy_waits_for_a_remote_write_without_a_limit() {
    for at in [1, 2] {
        let mut fixture = Fixture::new(&real_limits());
        fixture.host = fixture.cluster.gateways[at].session();
        let tag = fixture.start_hung_copy();
        stay(&mut fixture.host, 40);
        fixture.cluster.end_hang(0);
        fixture.host.answer(tag).good();
        assert!(fixture.other.run(&Command::read(0, 8)).good().data == pattern(1, 4096));
    }
}

#[test]
fn copy_of_a_silent_host_overwrites_no_newer_data_after_a_long_stall() {
    for at in [1, 2] {
        let mut fixture = Fixture::new(&real_limits());
        fixture.host = fixture.cluster.gateways[at].session();
        let Fixture { cluster, second, host, other } = &mut fixture;
        cluster.hang.begin(0..8 * 512);
        host.submit(&copy(&[&second[1], &cluster.units[1]], &[(8, 0, 0), (8, 0, 100)]).on(1));
        stay(host, 20);
        stay(other, 5);
        other.run(&write(100, 7)).good();
        fixture.assert_range_locked();
        stay(&mut fixture.other, 1);
        assert!(fixture.other.run(&Command::read(100, 8)).good().data == pattern(7, 4096));
    }
}

#[test]
fn copy_fails_if_its_destination_needs_an_administrator() {
    for at in [0, 1] {
        let mut fixture = Fixture::new(&real_limits());
        let (cluster, command) = (&fixture.cluster, fixture.copy());
        drop(cluster.gateways[0].runtime.block_on(cluster.units[0].stop(AccessState::Standby)));
        let tag = fixture.host.submit(&command);
        stay(&mut fixture.host, 1);
        cluster.units[at].scsi.set_access(AccessState::ManualInterventionRequired);
        assert_eq!(clock::coarsely(|| fixture.host.answer(tag)).code(), (0x0a, 0x0d, 0x02), "not reachable");
    }
}

/// The destination's owner is alive, but never completes the write.
#[test]
fn copy_is_aborted_when_a_write_at_an_old_daemon_times_out() {
    let mut fixture = Fixture::new(&limits());
    fixture.cluster.network.has_old_owner.store(true, SeqCst);
    let tag = fixture.start_hung_copy();
    assert_eq!(clock::coarsely(|| fixture.host.answer(tag)).code(), (0x0a, 0, 0), "COPY ABORTED");
    // The other host has read nothing meanwhile, so its next write would be late.
    fixture.other.ping();
    fixture.assert_range_locked();
}

#[test]
fn death_of_the_destinations_owner_during_a_copy_resets_the_hosts_session() {
    let mut fixture = Fixture::new(&limits());
    fail_over_after(&fixture.cluster, || {
        fixture.cluster.hang.begin(0..u64::MAX);
        let copied = copy(&[&fixture.second[1], &fixture.cluster.units[1]], &[(8, 0, 0)]).on(1);
        fixture.host.submit(&copied);
        until("the write hangs", || fixture.cluster.hang.count() == 1);
    });
    assert!(matches!(fixture.host.end(), Disconnect::Reset), "the outcome of the copy is unknown");
    fixture.cluster.end_hang(0);
}

/// Two daemons each fill their buffer pool with EXTENDED COPY commands whose destination LU the other daemon owns.
#[test]
fn copies_in_opposite_directions_do_not_deadlock() {
    const COPIES: u64 = 24;
    let limits = limits().with(|limits| {
        limits.buffers.total = 32 << 20;
        limits.buffers.connection = 16 << 20;
    });
    let mut cluster = Cluster::start(&limits);
    let second = cluster.add_disk(1);
    // Send the copies through daemon 2, which owns neither LU. Both owners then allocate the copies' buffers from
    // `peer_memory`, their pool for forwarded commands.
    let mut host = cluster.gateways[2].session();
    let units = [&*second[2], &*cluster.units[2]];
    let copies = (0..COPIES).map(|i| {
        let there = i % 2 == 0;
        let units = if there { units } else { [units[1], units[0]] };
        let mut copied = copy(&units, &[(4096, 0, 4096)]).on(u16::from(there));
        // Set LIST ID USAGE to "no list identifier", because the test never sends RECEIVE COPY RESULTS.
        copied.data[..2].copy_from_slice(&[0, 0x18]);
        copied
    });
    let copies: Vec<_> = copies.collect();
    let mut left: Vec<_> = copies.iter().map(|copied| (host.submit(copied), copied)).collect();
    while let Some((tag, copied)) = left.pop() {
        match host.answer(tag).status {
            0 => {}
            // BUSY or TASK SET FULL: there was no memory to start the copy, so retry it.
            0x08 | 0x28 => left.insert(0, (host.submit(copied), copied)),
            status => panic!("status {status}"),
        }
    }
}

/// The host sends no abort and goes on answering pings, as libiscsi does after a timeout.
#[test]
fn stalled_copy_fails_if_its_host_has_written_to_its_destination() {
    // The copy runs on daemon `sent_to`, and its destination is on daemon 0.
    for (at, sent_to) in [(0, 0), (2, 1)] {
        for (block, is_copied) in [(100, false), (100, true), (108, false)] {
            let Fixture { cluster, second, .. } = &Fixture::new(&real_limits());
            let (mut host, units) = (cluster.gateways[at].session(), [&*second[1], &*cluster.units[1]]);
            host.run(&write(8, 7).on(1)).good();
            cluster.hang.begin(0..8 * 512);
            let tag = host.submit(&copy(&units, &[(8, 0, 0), (8, 0, 100)]).on(sent_to));
            stay(&mut host, 4);
            if is_copied {
                cluster.gateways[1].session().run(&copy(&units, &[(8, 8, 100)]).on(sent_to)).good();
            } else {
                host.run(&write(block, 7)).good();
            }
            stay(&mut host, 1);
            cluster.end_hang(0);
            let answer = host.answer(tag);
            let found = host.run(&Command::read(block, 8)).good().data;
            assert!(found == pattern(7, 4096), "overwritten: at {at}, sent to {sent_to}");
            if block == 100 {
                assert_eq!(answer.code(), (0x0a, 0, 0));
            } else {
                answer.good();
            }
        }
    }
}

#[test]
fn stalled_copy_fails_if_another_host_has_written_to_its_destination() {
    for (at, sent_to) in [(0, 0), (2, 1)] {
        for block in [100, 108] {
            let Fixture { cluster, second, .. } = &Fixture::new(&real_limits());
            let (mut host, units) = (cluster.gateways[at].session(), [&*second[1], &*cluster.units[1]]);
            cluster.hang.begin(0..8 * 512);
            let tag = host.submit(&copy(&units, &[(8, 0, 0), (8, 0, 100)]).on(sent_to));
            stay(&mut host, 4);
            cluster.gateways[1].session_of(OTHER_HOST, "").run(&write(block, 7)).good();
            stay(&mut host, 1);
            cluster.end_hang(0);
            let answer = host.answer(tag);
            let found = host.run(&Command::read(block, 8)).good().data;
            assert!(found == pattern(7, 4096), "overwritten: at {at}, sent to {sent_to}");
            if block == 100 {
                assert_eq!(answer.code(), (0x0a, 0, 0));
            } else {
                answer.good();
            }
        }
    }
}

#[test]
fn copy_waits_while_the_owner_of_its_destination_is_cut_off() {
    let mut fixture = Fixture::new(&real_limits());
    fixture.cluster.network.cut.store(true, SeqCst);
    fixture.cluster.report_partition(true);
    let tag = fixture.host.submit(&fixture.copy());
    stay(&mut fixture.host, 12);
    fixture.cluster.network.cut.store(false, SeqCst);
    fixture.cluster.report_partition(false);
    fixture.host.answer(tag).good();
}

/// A copy on a held disk keeps its buffer. A copy on another disk has nothing but memory to wait for.
#[test]
fn copies_wait_for_memory() {
    for (memory, waits) in [(2 << 20, true), (32 << 20, false)] {
        let mut limits = real_limits();
        limits.buffers.connection = memory;
        let Fixture { cluster, second, host, .. } = &mut Fixture::new(&limits);
        host.run(&write(1000, 2)).good();
        let held = cluster.gateways[0].runtime.block_on(cluster.units[0].gate.quiesce());
        // Both copies are sent to disk 1, so its owner runs them with the memory of one connection.
        let first = host.submit(&copy(&[&*cluster.units[1]; 2], &[(8, 1000, 0)]).on(1));
        host.assert_stays_quiet();
        let mut command = copy(&[&*second[1]; 2], &[(8, 0, 8)]).on(1);
        // Each copy needs a list identifier of its own.
        command.data[0] += 1;
        let next = host.submit(&command);
        stay(host, 5);
        assert_eq!(host.is_outstanding(next), waits, "with {memory} bytes");
        drop(held);
        host.answer(first).good();
        host.answer(next).good();
        assert!(host.run(&Command::read(0, 8)).good().data == pattern(2, 4096));
        assert!(host.run(&Command::read(8, 8).on(1)).good().data == pattern(1, 4096));
    }
}
