//! Changes wait while their pool is full, at the owner and through a forwarder.

use std::time::Duration;

use lusd_tasks::view::TargetView;

use crate::atomic::compare_and_write;
use crate::clock::{self, coarsely, pass};
use crate::copy::copy;
use crate::forwarding::Cluster;
use crate::gateway::{HOST, OTHER_HOST, TARGET, lun, until};
use crate::initiator::{Command, Initiator, pattern, tmf};
use crate::reservations::{PREEMPT_AND_ABORT, REGISTER, REGISTRANTS_ONLY, pr_out};
use crate::stale::BUSY;
use crate::unmap::unmap;
use crate::waiting::real_limits;

const SECOND: Duration = Duration::from_secs(1);
const NO_SPACE: (u8, u8, u8) = (7, 0x27, 7);
const COPY_FAILED: (u8, u8, u8) = (0x0a, 0x0d, 1);
const STATE_CHANGED: (u8, u8, u8) = (6, 0x2a, 6);
/// The contents of the disk's first blocks.
const OLD: [u8; 512] = [9; 512];

fn on_both_paths(test: impl Fn(&Cluster, Initiator)) {
    for daemon in [0, 1] {
        let cluster = Cluster::start(&real_limits());
        pass(SECOND / 10);
        let mut host = cluster.gateways[daemon].session();
        host.run(&Command::write(0, &OLD.repeat(256))).good();
        test(&cluster, host);
    }
}

fn write(block: u32) -> Command {
    Command::write(block, &pattern(block, 512)).all_immediate()
}

fn read(host: &mut Initiator, block: u32) -> Vec<u8> {
    host.run(&Command::read(block, 1)).good().data
}

fn set_wait(cluster: &Cluster, wait: Duration) {
    cluster.gateways.iter().for_each(|gateway| gateway.service.block.full_pool_wait.set(wait));
}

/// Lets `seconds` pass while the hosts answer pings, and asserts that none of their commands ends.
#[track_caller]
fn stay_quiet<const N: usize>(mut hosts: [&mut Initiator; N], seconds: u32) {
    for _ in 0..2 * seconds {
        coarsely(|| pass(SECOND / 2));
        for host in &mut hosts {
            host.assert_quiet();
        }
    }
}

/// Ends the full period, and asserts that no write to block 0 follows.
#[track_caller]
fn assert_never_lands(cluster: &Cluster, host: &mut Initiator) {
    cluster.hang.make_room();
    pass(SECOND / 2);
    host.clear_attentions(0);
    assert!(read(host, 0) == OLD);
}

#[test]
fn each_kind_of_change_outwaits_a_full_pool() {
    on_both_paths(|cluster, mut host| {
        cluster.hang.fill(true);
        let large = pattern(1, 1 << 20);
        let mut write_and_verify = write(131);
        write_and_verify.cdb[0] = 0x2e;
        let changes = [
            unmap(1),
            write(130),
            write_and_verify,
            compare_and_write(132, &OLD, &[2; 512]),
            Command::write_same(133, 2, &[3; 512]),
            Command::write(2048, &large),
            copy(&[&cluster.units[0]], &[(1, 200, 300)]),
        ];
        let tags = changes.map(|change| host.submit(&change));
        stay_quiet([&mut host], 30);
        assert_eq!(cluster.units[0].gate.in_flight(), 0);
        cluster.hang.make_room();
        assert_eq!(tags.map(|tag| host.answer(tag).status), [0; 7]);
        let expected = [&[0; 512][..], &write(130).data, &write(131).data, &[2; 512], &[3; 512], &OLD];
        assert!([0, 130, 131, 132, 134, 300].map(|block| read(&mut host, block)) == expected);
        assert!(host.run(&Command::read(2048, 2048)).good().data == large);
    });
}

#[test]
fn changes_fail_once_the_pool_has_been_full_for_the_limit() {
    on_both_paths(|cluster, mut host| {
        set_wait(cluster, 8 * SECOND);
        cluster.hang.fill(false);
        let filled = clock::now();
        let early = [write(0), compare_and_write(1, &OLD, &[1; 512])].map(|change| host.submit(&change));
        let copied = host.submit(&copy(&[&cluster.units[0]], &[(1, 200, 300)]));
        stay_quiet([&mut host], 5);
        let later = host.submit(&write(2));
        stay_quiet([&mut host], 2);
        assert_eq!([early[0], early[1], later].map(|tag| host.answer(tag).code()), [NO_SPACE; 3]);
        assert_eq!(host.answer(copied).code(), COPY_FAILED);
        assert_eq!(host.fails(&write(0)), NO_SPACE);
        assert_eq!(clock::since(filled).as_secs(), 8);
        assert_never_lands(cluster, &mut host);
    });
}

#[test]
fn limit_can_be_lifted_and_lowered_while_writes_wait() {
    on_both_paths(|cluster, mut host| {
        set_wait(cluster, 2 * SECOND);
        cluster.hang.fill(false);
        let tag = host.submit(&write(0));
        stay_quiet([&mut host], 1);
        set_wait(cluster, Duration::MAX);
        stay_quiet([&mut host], 3);
        set_wait(cluster, Duration::ZERO);
        assert_eq!(host.answer(tag).code(), NO_SPACE);
    });
}

#[test]
fn reads_trims_and_management_pass_waiting_writes() {
    on_both_paths(|cluster, mut host| {
        let mut other = cluster.gateways[2].session_of(OTHER_HOST, "");
        cluster.hang.fill(false);
        let tags = [0, 200, 200, 201, 202].map(|block| host.submit(&write(block)));
        stay_quiet([&mut host, &mut other], 5);
        let begun = clock::now();
        host.run(&unmap(1)).good();
        assert!(read(&mut host, 200) == OLD && read(&mut host, 203) == OLD && read(&mut other, 201) == OLD);
        host.run(&Command::new(&[0x35])).good();
        host.run(&pr_out(REGISTER, 0, 0, 1)).good();
        drop(cluster.gateways[0].runtime.block_on(cluster.units[0].gate.quiesce()));
        assert!(clock::since(begun) < SECOND / 2, "{:?}", clock::since(begun));
        stay_quiet([&mut host, &mut other], 1);
        cluster.hang.make_room();
        // The host may have given up the writes whose blocks it has used since.
        assert_eq!(tags.map(|tag| host.answer(tag).status), [BUSY, BUSY, BUSY, 0, 0]);
        assert!(read(&mut host, 0) == [0; 512] && read(&mut host, 200) == OLD);
    });
}

#[test]
fn waiting_writes_leave_memory_for_reads_trims_and_other_disks() {
    const MIB: usize = 1 << 20;
    for daemon in [0, 1] {
        let mut cluster = Cluster::start(&real_limits().with(|limits| limits.buffers.total = 128 * MIB));
        cluster.add_disk(0);
        pass(SECOND / 10);
        let gateway = &cluster.gateways[daemon];
        let mut hosts = [0, 1, 2, 3].map(|number| gateway.session_of(&format!("{HOST}{number}"), ""));
        cluster.hang.fill(false);
        let first = hosts[0].submit(&write(200));
        stay_quiet(hosts.each_mut(), 4);
        let data = vec![7; 4 * MIB];
        let tags =
            Vec::from_iter((0..40).map(|number| {
                hosts[number % 4].submit(&Command::write((2 + number as u32 % 10) << 11, &data))
            }));
        stay_quiet(hosts.each_mut(), 4);
        let used = gateway.service.tasks.memory.used();
        assert!(used <= 80 * MIB, "{} MiB at daemon {daemon}", used / MIB);
        for host in &mut hosts {
            let others = [Command::read(100_000, 2048), unmap(1), Command::write(0, &data[..MIB]).on(1)];
            let others = others.map(|command| host.submit(&command));
            for _ in 0..10 {
                pass(SECOND / 10);
                host.ping();
            }
            assert_eq!(others.map(|tag| host.is_outstanding(tag)), [false; 3], "at daemon {daemon}");
            assert_eq!(others.map(|tag| host.answer(tag).status), [0; 3], "at daemon {daemon}");
        }
        cluster.hang.make_room();
        let begun = clock::now();
        while tags.iter().zip(0..).any(|(tag, number)| hosts[number % 4].is_outstanding(*tag)) {
            assert!(clock::since(begun) < 30 * SECOND, "at daemon {daemon}");
            pass(SECOND / 10);
            hosts.iter_mut().for_each(Initiator::ping);
        }
        hosts[0].answer(first).good();
        for (number, tag) in tags.into_iter().enumerate() {
            hosts[number % 4].answer(tag).good();
        }
    }
}

#[test]
fn aborted_or_reset_write_never_lands() {
    on_both_paths(|cluster, mut host| {
        host.run(&write(300)).good();
        cluster.hang.fill(false);
        let tags = [write(0), copy(&[&cluster.units[0]], &[(1, 300, 0)])].map(|change| host.submit(&change));
        stay_quiet([&mut host], 1);
        assert_eq!(tags.map(|tag| host.abort(0, tag)), [0; 2]);
        assert_never_lands(cluster, &mut host);

        cluster.hang.fill(false);
        host.submit(&write(0));
        stay_quiet([&mut host], 1);
        let mut other = cluster.gateways[2].session_of(OTHER_HOST, "");
        assert_eq!(other.tmf(tmf::LOGICAL_UNIT_RESET, 0), 0);
        assert_never_lands(cluster, &mut other);
    });
}

#[test]
fn preempted_write_never_lands() {
    on_both_paths(|cluster, mut host| {
        let mut other = cluster.gateways[2].session_of(OTHER_HOST, "");
        host.run(&pr_out(REGISTER, 0, 0, 1)).good();
        other.run(&pr_out(REGISTER, 0, 0, 2)).good();
        cluster.hang.fill(false);
        host.submit(&write(0));
        stay_quiet([&mut host, &mut other], 5);
        other.run(&pr_out(PREEMPT_AND_ABORT, REGISTRANTS_ONLY, 2, 1)).good();
        assert_never_lands(cluster, &mut other);
    });
}

#[test]
fn write_that_its_host_has_repeated_on_another_path_does_not_overwrite_the_repetition() {
    on_both_paths(|cluster, mut host| {
        let mut second_path = cluster.gateways[2].session_of(HOST, "");
        cluster.hang.fill(false);
        let abandoned = host.submit(&write(0));
        stay_quiet([&mut host, &mut second_path], 6);
        let repeated = second_path.submit(&Command::write(0, &[7; 512]));
        stay_quiet([&mut second_path], 1);
        cluster.hang.make_room();
        second_path.answer(repeated).good();
        assert_eq!(host.answer(abandoned).status, BUSY);
        assert!(read(&mut second_path, 0) == [7; 512]);
    });
}

#[test]
fn waiting_writes_neither_delay_a_move_nor_fail_by_it() {
    on_both_paths(|cluster, mut host| {
        cluster.hang.fill(false);
        let tags = [0, 1].map(|block| host.submit(&write(block)));
        stay_quiet([&mut host], 5);
        let begun = clock::now();
        cluster.hand_over(0, 2);
        assert_eq!(tags.map(|tag| host.answer(tag).code()), [STATE_CHANGED; 2]);
        assert!(clock::since(begun) < SECOND, "{:?}", clock::since(begun));
        host.clear_attentions(0);
        let repeated = host.submit(&write(0));
        stay_quiet([&mut host], 4);
        cluster.hang.make_room();
        host.answer(repeated).good();
        assert!(read(&mut host, 0) == write(0).data && read(&mut host, 1) == OLD);
    });
}

/// Submits `change`, which must write to block 0, and returns its tag once it is in flight.
fn submit_hanging(cluster: &Cluster, host: &mut Initiator, change: &Command) -> u32 {
    cluster.hang.begin(0..512);
    let tag = host.submit(change);
    host.ping();
    until("the change hangs", || cluster.hang.count() == 1);
    cluster.hang.begin(0..0);
    tag
}

/// Has Ceph refuse the change in flight.
fn fill_meanwhile(cluster: &Cluster) {
    cluster.hang.fill(false);
    cluster.hang.refuse_hung();
}

#[test]
fn change_that_ceph_refuses_in_flight_waits_too() {
    on_both_paths(|cluster, mut host| {
        for change in [write(0), Command::write_same(0, 2, &[3; 512]).all_immediate()] {
            let tag = submit_hanging(cluster, &mut host, &change);
            fill_meanwhile(cluster);
            stay_quiet([&mut host], 4);
            cluster.hang.make_room();
            host.answer(tag).good();
            assert!(read(&mut host, 0) == change.data);
        }
    });
}

#[test]
fn compare_and_write_that_ceph_may_have_stored_in_part_is_not_repeated() {
    on_both_paths(|cluster, mut host| {
        let tag = submit_hanging(cluster, &mut host, &compare_and_write(0, &OLD, &[1; 512]).all_immediate());
        fill_meanwhile(cluster);
        assert_eq!(host.answer(tag).code(), NO_SPACE);
    });
}

#[test]
fn write_that_became_late_in_flight_does_not_follow_the_newer_write_of_its_connection() {
    on_both_paths(|cluster, mut host| {
        let abandoned = submit_hanging(cluster, &mut host, &write(0));
        stay_quiet([&mut host], 2);
        let newer = Command::write(0, &[7; 512]).all_immediate();
        coarsely(|| pass(3 * SECOND / 2));
        host.ping();
        let tag = host.submit(&newer);
        host.assert_stays_quiet();
        cluster.hang.refuse_hung();
        host.answer(tag).good();
        assert_eq!(host.answer(abandoned).status, BUSY);
        assert!(read(&mut host, 0) == newer.data);
    });
}

#[test]
fn write_that_lost_its_access_in_flight_does_not_wait_for_its_return() {
    let cluster = Cluster::start(&real_limits());
    let mut host = cluster.gateways[0].session();
    host.run(&Command::write(0, &OLD)).good();
    let tag = submit_hanging(&cluster, &mut host, &write(0));
    for read_only in [[(String::new(), [lun(0)].into())].into(), Default::default()] {
        let luns = [(lun(0), cluster.units[0].clone())].into();
        let view = TargetView { open: true, luns, read_only, ..TargetView::default() };
        cluster.gateways[0].publish([(TARGET.to_owned(), view)].into());
        pass(SECOND / 10);
    }
    fill_meanwhile(&cluster);
    assert_never_lands(&cluster, &mut host);
    assert_eq!(host.answer(tag).status, BUSY);
}

#[test]
fn write_that_ceph_keeps_refusing_fails_at_the_limit_although_the_pool_seems_to_have_room() {
    let cluster = Cluster::start(&real_limits());
    set_wait(&cluster, SECOND);
    let mut host = cluster.gateways[0].session();
    cluster.hang.begin(0..512);
    let (tag, begun) = (host.submit(&write(0)), clock::now());
    while host.is_outstanding(tag) {
        assert!(clock::since(begun) < 2 * SECOND);
        pass(SECOND / 20);
        cluster.hang.refuse_hung();
        host.ping();
    }
    assert_eq!(host.answer(tag).code(), NO_SPACE);
    assert!(clock::since(begun) >= SECOND);
}
