//! Forwarded commands that wait for buffer memory.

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
fn forwarded_writes_get_busy_while_hung_writes_hold_their_connections_buffer_memory() {
    let cluster = Cluster::start(&limits_for_three_commands());
    let mut host = cluster.gateways[1].session();
    cluster.hang.begin(0..u64::MAX);
    let begun = clock::now();
    for i in 0..8 {
        host.submit(&Command::write(i * 1024, &pattern(1, LARGE)));
    }
    for _ in 0..5 {
        assert_eq!(clock::coarsely(|| host.any_answer()).1.status, 0x08, "BUSY");
        assert!((24..26).contains(&clock::since(begun).as_secs()), "{:?}", clock::since(begun));
    }
    // ABORT TASK succeeds for a read or write that is waiting for buffer memory at the forwarder.
    for command in [Command::read(0, 256), Command::write(0, &pattern(1, LARGE))] {
        // After the host's silence, the target cannot tell how long input has waited in the socket. Ping and wait until
        // it polls the socket, or the next command would seem older than the stall bound and get BUSY.
        for _ in 0..2 {
            host.ping();
            clock::pass(POLL_DELAY);
        }
        let waits = host.submit(&command);
        host.assert_quiet();
        assert_eq!(host.abort(0, waits), 0);
    }
    cluster.end_hang(0);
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

#[test]
fn write_waits_for_memory_beyond_the_timeout_while_older_ones_succeed() {
    for daemon in [0, 1] {
        let cluster = Cluster::start(&limits_for_three_commands());
        // A late write must be newer than the disk's owner.
        clock::coarsely(|| clock::pass(Duration::from_secs(1)));
        let mut host = cluster.gateways[daemon].session();
        host.answers_r2t = false;
        for i in 0..20 {
            host.submit(&Command::write(i * 1024, &pattern(i, LARGE)));
        }
        for _ in 0..20 {
            clock::coarsely(|| clock::pass(Duration::from_secs(2)));
            host.assert_quiet();
            let r2t = host.r2ts.remove(0);
            host.answer_r2t(&r2t);
            host.answer(r2t.tag()).good();
        }
    }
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
