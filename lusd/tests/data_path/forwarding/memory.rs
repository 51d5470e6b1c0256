//! Forwarded commands that wait for buffer memory.

use lusd_block::admission::{Disk, Need};
use lusd_block::memory::ConnectionMemory;
use lusd_tasks::refusal::Refusal;

use super::*;

fn limits_for_three_commands() -> Limits {
    limits().with(|limits| {
        limits.stall_bound = Duration::from_secs(3);
        limits.buffers.connection = 4 * LARGE;
    })
}

#[test]
fn forwarded_commands_beyond_the_memory_limit_wait_and_then_succeed() {
    let cluster = Cluster::start(&limits_for_three_commands());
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
    cluster.gateways[1].wait_memory_freed();
}

/// Each write already holds memory for its immediate data while it waits for more from the same buffer pool. The writes
/// could therefore wait for each other forever.
#[test]
fn forwarded_writes_waiting_for_memory_do_not_deadlock() {
    const STALL: Duration = Duration::from_secs(20);
    let cluster = Cluster::start(&Limits { stall_bound: STALL, ..limits_for_three_commands() });
    let mut host = cluster.gateways[1].session();
    let write = |i: u32| Command::write(i % 256 * 256, &pattern(1, LARGE)).immediate(LARGE / 4);
    let begun = clock::now();
    let mut done = 0;
    for i in 0..24 {
        host.submit(&write(i));
    }
    while done < 40 {
        let (_, answer) = host.any_answer();
        assert!(clock::since(begun) < STALL, "the writes are deadlocked");
        done += u32::from(answer.status == 0);
        host.submit(&write(done));
    }
}

/// If RADOS is slow, the daemon may learn which RADOS pool holds a disk's data only after commands have arrived.
#[test]
fn forwarded_writes_succeed_if_the_lus_rados_pool_is_set_while_they_wait_for_memory() {
    let cluster = Cluster::start(&limits_for_three_commands());
    let mut host = cluster.gateways[1].session();
    cluster.hang.begin(0..u64::MAX);
    let writes = (0..4).map(|i| host.submit(&Command::write(i * 1024, &pattern(i, LARGE))));
    let writes: Vec<_> = writes.collect();
    host.assert_quiet();
    cluster.units[1].set_data_pool(Some(7));
    cluster.end_hang(0);
    for write in writes {
        host.answer(write).good();
    }
}

#[test]
fn forwarded_writes_wait_while_hung_writes_hold_their_connections_buffer_memory() {
    let cluster = Cluster::start(&limits_for_three_commands());
    // A late write must be newer than the disk's owner.
    clock::pass(Duration::from_millis(100));
    let mut host = cluster.gateways[1].session();
    cluster.hang.begin(0..u64::MAX);
    let writes = Vec::from_iter((0..8).map(|i| host.submit(&Command::write(i * 1024, &pattern(1, LARGE)))));
    crate::waiting::stay(&mut host, 26);
    // ABORT TASK succeeds for a read or write that is waiting for buffer memory at the forwarder.
    for command in [Command::read(0, 256), Command::write(0, &pattern(1, LARGE))] {
        let waits = host.submit(&command);
        host.assert_quiet();
        assert_eq!(host.abort(0, waits), 0);
    }
    cluster.end_hang(0);
    writes.into_iter().for_each(|write| drop(host.answer(write).good()));
}

/// The default limits, scaled down by 2. The writes hang until all have arrived.
#[test]
fn full_window_of_large_writes_waits_for_memory_at_the_owner_and_at_a_forwarder() {
    const BURST: usize = 128 << 10;
    let limits = limits().with(|limits| limits.buffers.connection = 128 * BURST);
    for daemon in [0, 1] {
        let cluster = Cluster::start(&limits);
        let mut host = cluster.gateways[daemon].session_of(HOST, "FirstBurstLength=131072\0");
        let data = pattern(1, 2 * BURST);
        // Every fourth write has only unsolicited data.
        let part = |i: u32| &data[..if i % 4 == 3 { BURST } else { 2 * BURST }];
        cluster.hang.begin(0..u64::MAX);
        let paused = clock::pause();
        let writes =
            Vec::from_iter((0..128).map(|i| host.submit(&Command::write(i * 512, part(i)).immediate(BURST))));
        host.assert_quiet();
        drop(paused);
        assert!(cluster.gateways[daemon].service.tasks.memory.used() > limits.buffers.connection);
        cluster.end_hang(0);
        for write in writes {
            host.answer(write).good();
        }
        for i in [0, 126, 127] {
            assert!(host.run(&Command::read(i * 512, (part(i).len() / 512) as u16)).good().data == part(i));
        }
        cluster.gateways[daemon].wait_memory_freed();
    }
}

/// The newer reads could take all of the connection's memory, and then wait for the write.
#[test]
fn ordered_write_that_lacks_memory_is_not_deadlocked_by_newer_reads() {
    for daemon in [0, 1] {
        let cluster = Cluster::start(&limits_for_three_commands());
        let mut host = cluster.gateways[daemon].session();
        cluster.hang.begin(0..u64::MAX);
        let mut tags = vec![host.submit(&Command::write(0, &pattern(1, 2 * LARGE)))];
        host.assert_stays_quiet();
        tags.push(host.submit(&Command::write(4096, &pattern(2, 4 * LARGE)).ordered()));
        tags.extend((0..64).map(|_| host.submit(&Command::read(0, 64))));
        host.assert_quiet();
        cluster.end_hang(0);
        tags.into_iter().for_each(|tag| drop(host.answer(tag).good()));
    }
}

/// The owner has a quarter of the forwarder's memory, and refuses most of the writes.
#[test]
fn forwarder_repeats_the_writes_that_the_owner_has_no_memory_for() {
    let cluster =
        Cluster::start(&crate::waiting::real_limits().with(|limits| limits.buffers.total = 8 << 20));
    clock::pass(Duration::from_millis(100));
    let mut host = cluster.gateways[1].session();
    host.run(&Command::read(0, 8)).good();
    cluster.hang.begin(0..u64::MAX);
    let write = |i: u32| Command::write(i * 128, &pattern(i, 64 << 10)).all_immediate();
    let writes = Vec::from_iter((0..64).map(|i| host.submit(&write(i))));
    crate::waiting::stay(&mut host, 6);
    let refusals = cluster.gateways[0].service.tasks.refusals.count(Refusal::MemoryBacklog);
    assert!((1..=64).contains(&refusals), "a repeated write must wait at the owner: {refusals} refusals");
    host.assert_quiet();
    cluster.end_hang(0);
    writes.into_iter().for_each(|write| drop(host.answer(write).good()));
    assert!(host.run(&Command::read(63 * 128, 128)).good().data == write(63).data);
}

#[test]
fn connection_requests_4_mib_at_a_time_and_lets_small_writes_pass() {
    let (cluster, large) = (Cluster::start(&limits()), Command::write(0, &vec![1; 1 << 20]));
    for gateway in &cluster.gateways[..2] {
        let mut host = gateway.session();
        host.answers_r2t = false;
        let tags = [(); 6].map(|()| host.submit(&large));
        let small = host.submit(&Command::write(4096, &pattern(1, 4096)));
        host.assert_stays_quiet();
        assert_eq!(Vec::from_iter(host.r2ts.iter().map(|r2t| r2t.tag())), [&tags[..4], &[small]].concat());
    }
}

#[test]
fn connection_requests_more_while_its_link_delivers_more() {
    let (cluster, large) = (Cluster::start(&limits()), Command::write(0, &vec![1; 1 << 20]));
    for (idle, requests) in [(Duration::ZERO, 6), (Duration::from_millis(600), 4)] {
        let mut host = cluster.gateways[0].session_of(&format!("{HOST}{requests}"), "");
        for _ in 0..6 {
            host.run(&large).good();
        }
        clock::pass(idle + clock::STEP);
        host.answers_r2t = false;
        for _ in 0..8 {
            host.submit(&large);
        }
        host.assert_stays_quiet();
        assert_eq!(host.r2ts.len(), requests);
    }
}

/// The first burst of [`scaled_down_cluster`].
const SMALL_BURST: usize = 16 << 10;

/// The default memory limits, scaled down by 16, for backlog that no credit covers. Daemon 1 owns a second disk.
fn scaled_down_cluster() -> Cluster {
    let mut cluster = Cluster::start(&limits().with(|limits| {
        limits.buffers.connection = 128 * SMALL_BURST;
        limits.buffers.total = 32 * limits.buffers.connection;
        limits.buffers.reserves_credit = false;
    }));
    cluster.add_disk(1);
    cluster
}

fn session_with_small_burst(gateway: &Gateway, number: usize) -> Initiator {
    gateway.session_of(&format!("{HOST}{number}"), &format!("FirstBurstLength={SMALL_BURST}\0"))
}

fn submit_large_writes(host: &mut Initiator, lun: u16, count: u32) -> Vec<u32> {
    let data = vec![1; 8 * SMALL_BURST];
    (0..count).map(|i| host.submit(&Command::write(i * 256, &data).on(lun).immediate(SMALL_BURST))).collect()
}

/// Opens `count` sessions at daemon 1, calls `fault`, and fills their queues with writes for the first disk.
fn fill_queues(cluster: &Cluster, count: usize, fault: impl FnOnce(&mut [Initiator])) -> Vec<Initiator> {
    let mut hosts = Vec::from_iter((0..count).map(|i| session_with_small_burst(&cluster.gateways[1], i)));
    fault(&mut hosts);
    let paused = clock::pause();
    let fill = |mut host: Initiator| {
        submit_large_writes(&mut host, 0, 127);
        host.ping();
        host
    };
    let hosts = hosts.into_iter().map(fill).collect();
    drop(paused);
    clock::coarsely(|| clock::pass(Duration::from_secs(5)));
    hosts
}

/// Leaves the first disk without an owner, which the sessions learn through a path check.
fn suspend(cluster: &Cluster, hosts: &mut [Initiator]) {
    cluster.gateways[0].runtime.block_on(cluster.units[0].stop(AccessState::Standby));
    for host in hosts {
        host.submit(&Command::test_unit_ready());
    }
    clock::pass(5 * clock::STEP);
}

/// The second disk must get buffers for several writes at once, and hold a full window without a refusal.
fn assert_second_disk_is_unaffected(cluster: &Cluster) {
    let mut host = session_with_small_burst(&cluster.gateways[1], 100);
    host.answers_r2t = false;
    let writes = submit_large_writes(&mut host, 1, 128);
    host.assert_stays_quiet();
    assert!(host.r2ts.len() >= 12, "only {} writes got a buffer", host.r2ts.len());
    for r2t in std::mem::take(&mut host.r2ts) {
        host.answer_r2t(&r2t);
    }
    host.answers_r2t = true;
    for write in writes {
        host.answer(write).good();
    }
}

#[test]
fn full_queues_for_a_disk_without_an_owner_leave_memory_for_another_disk() {
    let cluster = scaled_down_cluster();
    let _hosts = fill_queues(&cluster, 24, |hosts| suspend(&cluster, hosts));
    assert_second_disk_is_unaffected(&cluster);
}

#[test]
fn full_queues_for_a_disk_that_hangs_at_its_owner_leave_a_forwarders_memory_for_another_disk() {
    let cluster = scaled_down_cluster();
    let _hosts = fill_queues(&cluster, 20, |_| cluster.hang.begin(0..u64::MAX));
    assert_second_disk_is_unaffected(&cluster);
    cluster.end_hang(0);
}

#[test]
fn sixteen_full_queues_wait_for_the_next_owner_without_a_refusal() {
    let cluster = scaled_down_cluster();
    let mut hosts = fill_queues(&cluster, 16, |hosts| suspend(&cluster, hosts));
    for host in &mut hosts {
        host.assert_quiet();
    }
}

#[test]
fn full_queues_get_no_refusal_during_an_ordinary_failover() {
    let cluster = scaled_down_cluster();
    let mut hosts = Vec::from_iter((0..18).map(|i| session_with_small_burst(&cluster.gateways[1], i)));
    suspend(&cluster, &mut hosts);
    clock::pass(Duration::from_millis(500));
    let _paused = clock::pause();
    for host in &mut hosts {
        submit_large_writes(host, 0, 127);
        host.ping();
        host.assert_quiet();
    }
}

/// Other hosts hold all the memory that large commands and their unsolicited data can get.
#[test]
fn small_commands_get_memory_at_once_while_large_ones_wait() {
    let cluster = scaled_down_cluster();
    let gateway = &cluster.gateways[1];
    let mut quiet = session_with_small_burst(gateway, 100);
    let share = || ConnectionMemory::new(gateway.service.tasks.memory.clone(), usize::MAX).of(None).clone();
    let backlog = Need::Backlog { bytes: SMALL_BURST, may_pause: false };
    let mut held = Vec::from_iter(std::iter::from_fn(|| share().try_charge(LARGE)));
    held.extend(std::iter::from_fn(|| share().charge(backlog, Disk::Ready).ok()));
    held.extend(share().try_reserve(0));
    let large = quiet.submit(&Command::read(0, (LARGE / 512) as u16).on(1));
    for _ in 0..200 {
        quiet.run(&Command::read(0, 8).on(1)).good();
    }
    quiet.run(&Command::write(0, &pattern(1, 4096)).on(1)).good();
    assert!(quiet.is_outstanding(large));
    drop(held);
    quiet.answer(large).good();
}

/// No timeout ends these connections, as for hosts that read just fast enough to avoid one.
#[test]
fn sixteen_hosts_that_do_not_read_their_data_leave_memory_for_another_host() {
    let cluster = scaled_down_cluster();
    let gateway = &cluster.gateways[1];
    let mut hosts = Vec::from_iter((0..16).map(|i| session_with_small_burst(gateway, i)));
    for host in &mut hosts {
        host.shrink_receive_buffer();
        for i in 0..128 {
            host.submit(&Command::read(i * 256, 256).on(1));
        }
    }
    let tasks = &gateway.service.tasks;
    until("the reads hold their memory", || {
        tasks.memory.used() >= hosts.len() * tasks.buffers.connection / 2
    });
    assert_second_disk_is_unaffected(&cluster);
}
