//! Copy, at the owners of its namespaces and through forwarders.

use lus_load::nvme::field;
use lus_load::nvme::request::{Request, op};
use lusd_tasks::view::TargetView;

use super::host::{Host, read, status, write};
use super::reservations::{PREEMPT_AND_ABORT, WRITE_EXCLUSIVE, acquire, register};
use super::{FORWARDER, Fabric, HOST, OWNER};
use crate::clock;
use crate::gateway::lun;
use crate::initiator::pattern;

const CHANGED_NAMESPACES_LOG: u8 = 0x04;
const INVALID_FIELD: u16 = 0x002;
const CONFLICT: u16 = 0x083;
/// Blocks in 1 MiB.
const MIB: u32 = 2048;
/// The namespace that [`fabric`] adds, and its owner.
const SOURCE: u32 = 3;
const SOURCE_OWNER: usize = 2;

/// Starts daemons whose subsystem offers Copy, and has a third namespace of another owner.
fn fabric() -> Fabric {
    let mut fabric = Fabric::start();
    fabric.namespaces.push((SOURCE_OWNER, fabric.cluster.add_disk(SOURCE_OWNER)));
    fabric.has_copy = true;
    fabric.publish(|_| {});
    fabric
}

fn store(host: &mut Host, nsid: u32, lba: u64, data: &[u8]) {
    for (part, lba) in data.chunks(1 << 20).zip((lba..).step_by(MIB as usize)) {
        host.good(write(lba, part).dword(1, nsid));
    }
}

#[track_caller]
fn assert_holds(host: &mut Host, lba: u64, data: &[u8]) {
    for (part, lba) in data.chunks(1 << 20).zip((lba..).step_by(MIB as usize)) {
        host.assert_reads(lba, part);
    }
}

#[test]
fn copy_is_announced_and_accepted_only_while_the_subsystem_enables_it() {
    let mut fabric = Fabric::start();
    let mut host = fabric.host(OWNER);
    for has_copy in [false, true, false] {
        fabric.has_copy = has_copy;
        fabric.publish(|_| {});
        host.serve_for(2 * clock::STEP);
        let controller = host.admin(Request::identify(1, 0)).data;
        let namespace = host.admin(Request::identify(0, 1)).data;
        let effects = host.admin(Request::get_log(5, 4096)).data;
        let announced = [
            field(&controller, 521, 1),
            field(&controller, 534, 2),
            field(&namespace, 74, 2),
            field(&namespace, 76, 4),
            field(&namespace, 80, 1),
            field(&effects, 1024 + 4 * usize::from(op::COPY), 4),
        ];
        assert_eq!(announced, if has_copy { [3, 5, 32768, 32768, 127, 3] } else { [0; 6] });
        let expected = if has_copy { 0 } else { status::INVALID_OPCODE };
        assert_eq!(host.run(Request::copy(1, 0, &[(2, 0, 1)])).status, expected);
    }
}

#[test]
fn host_reads_back_the_copy_formats_that_it_has_enabled() {
    const HOST_BEHAVIOR: u8 = 0x16;
    const GET_FEATURES: u8 = 0x0a;
    let fabric = fabric();
    let (mut host, mut data) = (fabric.host(OWNER), vec![0; 512]);
    data[4] = 1 << 2;
    host.admin(Request::set_feature(HOST_BEHAVIOR, 0).writing(data.clone()));
    let get = Request::new(GET_FEATURES, 0).dword(10, HOST_BEHAVIOR.into()).reading(512);
    assert_eq!(host.admin(get).data, data);
}

#[test]
fn copy_joins_ranges_of_namespaces_with_different_owners_on_every_path() {
    let fabric = fabric();
    let (far, near) = (pattern(1, (5 << 20) + 512), pattern(2, 4096));
    for (daemon, lba) in [(OWNER, 100), (FORWARDER, 20_000), (SOURCE_OWNER, 20 * u64::from(MIB))] {
        let mut host = fabric.host(daemon);
        let expected = [&near[..], &far, &vec![0; 2 << 20], &near[512..1024]].concat();
        store(&mut host, SOURCE, 7, &far);
        store(&mut host, 2, 0, &near);
        store(&mut host, 1, lba - 1, &vec![0xff; expected.len() + 1024]);
        let sources = [(2, 0, 8), (SOURCE, 7, 5 * MIB + 1), (SOURCE, 20_000, 2 * MIB), (2, 1, 1)];
        host.good(Request::copy(1, lba, &sources));
        assert_holds(&mut host, lba - 1, &[&[0xff; 512], &expected[..], &[0xff; 512]].concat());
        fabric.cluster.gateways[daemon].wait_memory_freed();
    }
}

#[test]
fn copy_with_a_range_beyond_the_capacity_writes_nothing() {
    let fabric = fabric();
    let last = fabric.cluster.units[OWNER].scsi.blocks() - 1;
    for daemon in [OWNER, FORWARDER] {
        let mut host = fabric.host(daemon);
        store(&mut host, SOURCE, 0, &pattern(1, 4096));
        for (lba, sources) in [
            (0, vec![(SOURCE, 0, MIB), (SOURCE, last, 2)]),
            (0, vec![(SOURCE, 0, 1), (2, last, 2)]),
            (last - u64::from(MIB), vec![(SOURCE, 0, 2 * MIB)]),
        ] {
            assert_eq!(host.run(Request::copy(1, lba, &sources)).status, status::LBA_OUT_OF_RANGE);
            host.assert_reads(lba, &[0; 4096]);
        }
        host.good(Request::copy(1, last, &[(SOURCE, last, 1)]));
    }
}

#[test]
fn many_large_copies_share_the_memory_of_their_queue() {
    let fabric = fabric();
    let data = pattern(1, 8 << 20);
    for daemon in [OWNER, FORWARDER, SOURCE_OWNER] {
        let mut host = fabric.host(daemon);
        store(&mut host, SOURCE, 0, &data);
        let whole = Request::copy(1, 0, &[(SOURCE, 0, 8 * MIB)]);
        let gathered = Request::copy(1, 0, &[(SOURCE, 0, MIB - 1), (SOURCE, u64::from(MIB) - 1, 1)]);
        let requests = std::iter::repeat_n(whole, 16).chain(std::iter::repeat_n(gathered, 48));
        for id in Vec::from_iter(requests.map(|request| host.submit(request))) {
            assert_eq!(host.wait(id).status, 0, "at daemon {daemon}");
        }
        assert_holds(&mut host, 0, &data);
    }
}

#[test]
fn large_copies_complete_in_a_daemon_with_little_memory() {
    for total in [8 << 20, 32 << 20, 128 << 20] {
        let mut fabric = Fabric::with_limits(|limits| {
            (limits.buffers.total, limits.buffers.connection) = (total, total.min(32 << 20));
        });
        fabric.has_copy = true;
        fabric.publish(|_| {});
        let (mut host, data) = (fabric.host(OWNER), pattern(1, 8 << 20));
        store(&mut host, 2, 0, &data);
        for id in [(); 4].map(|()| host.submit(Request::copy(1, 0, &[(2, 0, 8 * MIB)]))) {
            assert_eq!(host.wait(id).status, 0, "with {total} bytes");
        }
        assert_holds(&mut host, 0, &data);
    }
}

#[test]
fn copies_of_many_queues_complete_in_a_daemon_with_little_memory() {
    for total in [8 << 20, 24 << 20, 64 << 20] {
        copy_with_many_queues(total);
    }
}

fn copy_with_many_queues(total: usize) {
    let mut fabric = Fabric::with_limits(|limits| {
        (limits.buffers.total, limits.buffers.connection) = (total, total.min(32 << 20));
    });
    fabric.has_copy = true;
    fabric.publish(|_| {});
    for (daemon, seed) in [(OWNER, 1), (FORWARDER, 2)] {
        let data = pattern(seed, 2 << 20);
        store(&mut fabric.host(OWNER), 2, 0, &data);
        let hosts = Vec::from_iter((0..32).map(|_| fabric.host(daemon)));
        let refusals = &fabric.cluster.gateways[daemon].service.tasks.refusals;
        // Each host needs a thread to answer pings, and its own blocks, because a slow copy must not overwrite newer data.
        std::thread::scope(|scope| {
            for (mut host, lba) in hosts.into_iter().zip((0..).step_by(2 * MIB as usize)) {
                let data = &data;
                scope.spawn(move || {
                    let status = host.run(Request::copy(1, lba, &[(2, 0, 2 * MIB)])).status;
                    assert_eq!(status, 0, "at daemon {daemon} with {total} bytes: {refusals:?}");
                    assert_holds(&mut host, lba, data);
                });
            }
        });
    }
}

#[test]
fn copy_obeys_the_reservations_and_the_write_protection_of_its_namespaces() {
    const EXCLUSIVE_ACCESS: u32 = 2 << 8;
    let fabric = fabric();
    let (mut host, mut holder) = (fabric.host(OWNER), fabric.other_host(FORWARDER));
    holder.good(register(0, 0, 0xa).dword(1, SOURCE));
    holder.good(acquire(EXCLUSIVE_ACCESS, 0xa, 0).dword(1, SOURCE));
    assert_eq!(host.run(Request::copy(1, 0, &[(SOURCE, 0, 1)])).status, CONFLICT);
    assert_eq!(host.run(Request::copy(SOURCE, 0, &[(1, 0, 1)])).status, CONFLICT);
    holder.good(Request::copy(1, 0, &[(SOURCE, 0, 1)]));
    fabric.publish(|target| target.read_only = [(String::new(), [lun(2)].into())].into());
    host.serve_for(2 * clock::STEP);
    assert_eq!(host.run(Request::copy(2, 0, &[(1, 0, 1)])).status, status::WRITE_PROTECTED);
    host.good(Request::copy(1, 0, &[(2, 0, 1)]));
}

/// Starts a copy to namespace 1, and runs `meanwhile` while its read waits. Asserts that nothing is written, and returns
/// the copy's status.
fn interrupt(daemon: usize, meanwhile: impl FnOnce(&Fabric, &mut Host, u16)) -> u16 {
    let fabric = fabric();
    let mut host = fabric.host(daemon);
    store(&mut host, SOURCE, 0, &pattern(1, 4096));
    host.good(register(0, 0, 0xa));
    let (gateway, source) = (&fabric.cluster.gateways[SOURCE_OWNER], &fabric.namespaces[2].1[SOURCE_OWNER]);
    let pause = gateway.runtime.block_on(source.gate.quiesce());
    let id = host.submit(Request::copy(1, 0, &[(SOURCE, 0, 8)]));
    host.serve_for(5 * clock::STEP);
    meanwhile(&fabric, &mut host, id);
    drop(pause);
    gateway.service.tasks.sessions.wake_all();
    let status = clock::coarsely(|| host.wait(id)).status;
    host.serve_for(50 * clock::STEP);
    assert!(
        fabric.other_host(OWNER).good(read(0, 8)) == [0; 4096],
        "the copy has written, at daemon {daemon}"
    );
    status
}

/// Applies `change` to the subsystem, and takes it back.
fn change_briefly(fabric: &Fabric, host: &mut Host, change: impl Fn(&mut TargetView)) {
    fabric.publish(change);
    host.serve_for(2 * clock::STEP);
    fabric.publish(|_| {});
    host.serve_for(2 * clock::STEP);
}

#[test]
fn abort_ends_a_copy() {
    for daemon in [OWNER, SOURCE_OWNER] {
        let status = interrupt(daemon, |_, host, id| {
            host.admin(Request::new(op::ABORT, 0).dword(10, u32::from(id) << 16 | 1));
        });
        assert_eq!(status, status::ABORT_REQUESTED);
    }
}

#[test]
fn preemption_ends_a_copy_although_its_host_may_still_write() {
    for daemon in [OWNER, FORWARDER] {
        let status = interrupt(daemon, |fabric, _, _| {
            let mut winner = fabric.other_host(OWNER);
            winner.good(register(0, 0, 0xb));
            winner.good(acquire(WRITE_EXCLUSIVE | PREEMPT_AND_ABORT, 0xb, 0xa));
        });
        assert_eq!(status >> 8, 3, "{status:x}");
    }
}

#[test]
fn preemption_at_the_next_owner_ends_a_copy() {
    for daemon in [OWNER, FORWARDER] {
        let status = interrupt(daemon, |fabric, host, _| {
            fabric.cluster.hand_over(OWNER, SOURCE_OWNER);
            // This cluster has no records, so the registration has stayed behind.
            host.good(register(0, 0, 0xa));
            let mut winner = fabric.other_host(SOURCE_OWNER);
            winner.good(register(0, 0, 0xb));
            winner.good(acquire(WRITE_EXCLUSIVE | PREEMPT_AND_ABORT, 0xb, 0xa));
        });
        assert_eq!(status >> 8, 3, "{status:x}");
    }
}

#[test]
fn loss_of_access_ends_a_copy_although_the_access_is_back() {
    let read_only = |target: &mut TargetView| {
        target.host_luns.insert(HOST.to_owned(), target.luns.clone());
        target.read_only.insert(HOST.to_owned(), [lun(1)].into());
    };
    for daemon in [OWNER, FORWARDER] {
        assert_eq!(interrupt(daemon, |fabric, host, _| change_briefly(fabric, host, read_only)) >> 8, 3);
        for (nsid, expected) in [(1, status::INVALID_NAMESPACE), (SOURCE as u16, INVALID_FIELD)] {
            let detach = |target: &mut TargetView| drop(target.luns.remove(&lun(nsid)));
            assert_eq!(interrupt(daemon, |fabric, host, _| change_briefly(fabric, host, detach)), expected);
        }
    }
}

#[test]
fn copy_that_reaches_a_forwarder_without_access_does_not_start_when_it_is_back() {
    let fabric = fabric();
    let mut host = fabric.host(FORWARDER);
    let data = pattern(1, 4096);
    store(&mut host, SOURCE, 0, &data);
    fabric.publish(|target| target.read_only = [(String::new(), [lun(1)].into())].into());
    host.serve_for(2 * clock::STEP);
    // The copy waits for its ranges until the host answers the R2T.
    host.io.queue.in_capsule_len = 0;
    let copy = || Request::copy(1, 0, &[(SOURCE, 0, 8)]);
    let id = host.submit(copy());
    host.io.stream.peek(&mut [0]).expect("an R2T");
    clock::pass(clock::STEP);
    fabric.publish(|_| {});
    for gateway in &fabric.cluster.gateways {
        gateway.runtime.block_on(gateway.service.tasks.until_view_enforced());
    }
    clock::pass(clock::STEP);
    assert_ne!(host.wait(id).status, 0);
    host.assert_reads(0, &[0; 4096]);
    host.good(copy());
    host.assert_reads(0, &data);
}

/// To the daemon, the first copy looks like one that has been in the network since the old disk had the ID.
#[test]
fn copy_reads_a_reused_namespace_id_only_behind_a_command_for_the_new_disk() {
    for daemon in [OWNER, FORWARDER] {
        let (mut fabric, data) = (fabric(), pattern(1, 4096));
        let new_disk = fabric.cluster.add_disk(SOURCE_OWNER);
        fabric.publish(|_| {});
        let mut host = fabric.host(daemon);
        host.good(Request::copy(1, 0, &[(SOURCE, 0, 8)]));
        fabric.namespaces[2].1 = new_disk;
        fabric.publish(|_| {});
        let mut newer = fabric.other_host(daemon);
        store(&mut newer, SOURCE, 0, &data);
        newer.good(Request::copy(2, 0, &[(SOURCE, 0, 8)]));
        for listed in [0, SOURCE.into()] {
            host.wait_for_event(CHANGED_NAMESPACES_LOG);
            assert_eq!(field(&host.admin(Request::identify(2, 0)).data, 8, 4), listed);
        }
        for _ in 0..2 {
            assert_eq!(host.run(Request::copy(1, 0, &[(SOURCE, 0, 8)])).status, INVALID_FIELD);
        }
        host.assert_reads(0, &[0; 4096]);
        host.good(read(0, 1).dword(1, SOURCE));
        host.good(Request::copy(1, 0, &[(SOURCE, 0, 8)]));
        host.assert_reads(0, &data);
    }
}

#[test]
fn copy_of_an_abandoned_controller_does_not_write() {
    for (old, new) in [(OWNER, FORWARDER), (FORWARDER, OWNER)] {
        let status = interrupt(old, |fabric, host, _| {
            host.answers_events = false;
            fabric.host(new).good(write(0, &[0; 4096]));
        });
        assert_eq!(status >> 8, 3, "{status:x}");
    }
}

/// Runs `meanwhile` when a copy to the first blocks of namespace 1 has waited for its source for 4 s. Returns its status.
fn stall(daemon: usize, meanwhile: impl FnOnce(&Fabric, &mut Host)) -> (Fabric, u16) {
    let fabric = fabric();
    let mut host = fabric.host(daemon);
    store(&mut host, SOURCE, 0, &[1; 4096]);
    let (gateway, source) = (&fabric.cluster.gateways[SOURCE_OWNER], &fabric.namespaces[2].1[SOURCE_OWNER]);
    let pause = gateway.runtime.block_on(source.gate.quiesce());
    let id = host.submit(Request::copy(1, 0, &[(SOURCE, 0, 8)]));
    host.stay(4);
    meanwhile(&fabric, &mut host);
    host.stay(1);
    drop(pause);
    gateway.service.tasks.sessions.wake_all();
    let status = host.wait(id).status;
    (fabric, status)
}

/// The host sends no Abort, and keeps its controller.
#[test]
fn stalled_copy_fails_only_if_its_destination_has_newer_data() {
    for daemon in [OWNER, FORWARDER] {
        for (lba, is_own) in [(7, true), (7, false), (8, true), (8, false)] {
            let (fabric, status) = stall(daemon, |fabric, host| {
                let mut other = fabric.other_host(OWNER);
                if is_own { host } else { &mut other }.good(write(lba, &[2; 512]));
            });
            let mut reader = fabric.other_host(OWNER);
            reader.assert_reads(lba, &[2; 512]);
            if lba == 7 {
                assert_eq!(status >> 8, 3, "at daemon {daemon}");
            } else {
                assert_eq!(status, 0, "at daemon {daemon}");
                reader.assert_reads(0, &[1; 4096]);
            }
        }
    }
}

#[test]
fn stalled_copy_overwrites_nothing_that_the_previous_owner_has_written() {
    for daemon in [OWNER, FORWARDER, SOURCE_OWNER] {
        let (fabric, status) = stall(daemon, |fabric, host| {
            host.good(write(0, &[2; 512]));
            fabric.cluster.hand_over(OWNER, FORWARDER);
        });
        fabric.other_host(FORWARDER).assert_reads(0, &[2; 512]);
        assert_eq!(status >> 8, 3, "at daemon {daemon}");
    }
}

#[test]
fn copy_continues_when_its_destination_moves() {
    let mut fabric = fabric();
    let (mut host, data) = (fabric.host(OWNER), pattern(1, 4096));
    store(&mut host, SOURCE, 0, &data);
    fabric.cluster.delay_forwarding(OWNER, true);
    let id = host.submit(Request::copy(1, 0, &[(SOURCE, 0, 8)]));
    host.serve_for(5 * clock::STEP);
    fabric.move_to(FORWARDER);
    fabric.cluster.delay_forwarding(OWNER, false);
    assert_eq!(host.wait(id).status, 0);
    host.assert_reads(0, &data);
}

#[test]
fn copy_waits_without_a_limit() {
    for daemon in [OWNER, FORWARDER] {
        let fabric = fabric();
        let (mut host, data) = (fabric.host(daemon), pattern(1, 5 << 20));
        store(&mut host, SOURCE, 0, &data);
        fabric.cluster.hang.begin(0..4096);
        let id = host.submit(Request::copy(1, 0, &[(SOURCE, 0, 5 * MIB)]));
        host.stay(30);
        assert_eq!(fabric.cluster.hang.count(), 1);
        fabric.cluster.end_hang(OWNER);
        assert_eq!(host.wait(id).status, 0, "at daemon {daemon}");
        assert_holds(&mut host, 0, &data);
    }
}

#[test]
fn full_queue_gives_up_writes_before_a_copy() {
    let fabric = fabric();
    let mut host = fabric.host(OWNER);
    store(&mut host, 1, 4096, &[1; 4096]);
    fabric.cluster.hang.begin(0..1 << 20);
    for lba in 0..126 {
        host.submit(write(lba, &[2; 512]));
    }
    let id = host.submit(Request::copy(1, 200, &[(1, 4096, 8)]));
    host.stay(15);
    assert!(host.io.queue.responses.iter().any(|response| response.status >> 8 == 3));
    fabric.cluster.end_hang(OWNER);
    assert_eq!(host.wait(id).status, 0);
}
