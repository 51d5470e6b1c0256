//! Separate limits for reads and writes. Daemon 0 owns the disk, and daemon 1 forwards.

use super::*;

const MIB: u64 = 1 << 20;
/// A rate at which a command of 1 MiB uses up the quota of ten seconds.
const SLOW: u64 = 100 << 10;

fn read_iops(iops: u64) -> Limits {
    Limits { read_iops: NonZeroU64::new(iops), ..Limits::default() }
}

fn write_bandwidth(bytes: u64) -> Limits {
    Limits { write_bandwidth: NonZeroU64::new(bytes), ..Limits::default() }
}

fn small_write() -> Command {
    Command::write(0, &pattern(1, 4096)).all_immediate()
}

/// Sets the disk's limits on every daemon, as the map would.
fn limit(cluster: &Cluster, limits: Limits) {
    cluster.units.iter().for_each(|unit| unit.set_limits(limits));
}

fn session(cluster: &Cluster, at: usize, name: &str) -> Initiator {
    let mut host = cluster.gateways[at].session_of(name, "");
    host.clear_attentions(0);
    host
}

/// Returns a session whose next write waits for ten seconds.
fn session_without_write_quota(cluster: &Cluster, at: usize) -> Initiator {
    let mut host = session(cluster, at, HOST);
    limit(cluster, Limits { read_iops: NonZeroU64::new(100_000), ..write_bandwidth(SLOW) });
    host.run(&Command::write(0, &pattern(0, 1 << 20))).good();
    host
}

#[test]
fn limit_of_one_direction_leaves_the_other_direction_of_another_host_alone() {
    let (read, write) = (Command::read(0, 8), small_write());
    for (rates, slow, fast) in [(write_iops(100), &write, &read), (read_iops(100), &read, &write)] {
        for at in [0, 1] {
            let cluster = Cluster::start(&limits());
            let (mut host, mut other) = (session(&cluster, at, HOST), session(&cluster, at, OTHER_HOST));
            limit(&cluster, rates);
            std::thread::scope(|scope| {
                clock::spawn_scoped(scope, || assert_rate(run(&mut host, slow, 32, 200), 200, 1, 100));
                pass(SECOND / 4);
                let took = run(&mut other, fast, 8, 200);
                assert!(took < SECOND / 2, "{rates} at {at}: {took:?}");
            });
        }
    }
}

#[test]
fn command_needs_quota_in_its_direction_and_in_the_total() {
    let (gateway, unit) = Gateway::with_ram(limits(), 2);
    let (mut writer, mut reader) = (gateway.session(), gateway.session_of(OTHER_HOST, ""));
    unit.set_limits(Limits { iops: NonZeroU64::new(100), ..write_iops(1000) });
    assert_rate(run(&mut writer, &small_write(), 8, 100), 100, 1, 100);
    unit.set_limits(Limits { iops: NonZeroU64::new(400), ..write_iops(100) });
    let begun = clock::now();
    std::thread::scope(|scope| {
        clock::spawn_scoped(scope, || run(&mut reader, &Command::read(0, 8), 8, 700));
        let took = run(&mut writer, &small_write(), 8, 100);
        assert!(took > SECOND * 9 / 10, "{took:?}");
    });
    assert_rate(clock::since(begun), 800, 1, 400);
}

#[test]
fn reads_pass_throttled_writes_of_their_own_session() {
    for at in [0, 1] {
        let cluster = Cluster::start(&limits());
        let mut host = session_without_write_quota(&cluster, at);
        // A forwarder holds the data of these writes, which fill the disk's share of the connection's memory.
        let writes: Vec<u32> =
            (1..=10).map(|n| host.submit(&Command::write(n * 2048, &pattern(n, 1 << 20)))).collect();
        (0..16).for_each(|_| host.ping());
        let begun = clock::now();
        assert!(host.run(&Command::read(0, 2048)).good().data == pattern(0, 1 << 20));
        assert!(
            clock::since(begun) < SECOND && writes.iter().all(|tag| host.is_outstanding(*tag)),
            "at {at}"
        );
        limit(&cluster, Limits::default());
        writes.into_iter().for_each(|tag| drop(host.answer(tag).good()));
    }
}

#[test]
fn throttled_writes_that_fill_their_share_of_the_window_do_not_get_reads_refused() {
    for at in [0, 1] {
        let mut cluster = Cluster::start(&limits());
        cluster.add_disk(0);
        let mut host = session_without_write_quota(&cluster, at);
        host.clear_attentions(1);
        host.run(&Command::read(0, 8).on(1)).good();
        for _ in 0..96 {
            host.submit(&small_write());
        }
        host.ping();
        pass(SECOND);
        assert_eq!(host.run(&small_write()).status, TASK_SET_FULL, "at {at}");
        host.run(&Command::read(8, 8)).good();
    }
}

#[test]
fn read_never_passes_an_ordered_task() {
    let flush = Command::new(&[0x35]);
    for commands in [
        vec![small_write().ordered(), Command::read(0, 8)],
        vec![small_write(), Command::read(0, 8).ordered()],
        vec![small_write(), flush.ordered(), Command::read(0, 8)],
    ] {
        for at in [0, 1] {
            let cluster = Cluster::start(&limits());
            let mut host = session_without_write_quota(&cluster, at);
            let tags: Vec<u32> = commands.iter().map(|command| host.submit(command)).collect();
            pass(SECOND);
            host.assert_quiet();
            limit(&cluster, Limits::default());
            let read = host.answer(*tags.last().unwrap()).good();
            assert!(read.data == pattern(1, 4096), "at {at}");
        }
    }
}

/// The reads could otherwise take the memory that the write needs before any of them may start.
#[test]
fn reads_behind_a_throttled_ordered_write_hold_no_buffer() {
    let cluster = Cluster::start(&limits());
    let mut host = session_without_write_quota(&cluster, 0);
    host.submit(&Command::write(0, &pattern(1, 1 << 20)).ordered());
    let reads: Vec<u32> = (0..32).map(|_| host.submit(&Command::read(0, 2048))).collect();
    host.assert_quiet();
    cluster.gateways[0].wait_memory_freed();
    limit(&cluster, Limits::default());
    for read in reads {
        assert!(host.answer(read).good().data == pattern(1, 1 << 20));
    }
}

/// The owner classifies a decoded command, and a forwarder its opcode.
#[test]
fn host_limits_give_each_command_the_same_direction_at_the_owner_and_at_a_forwarder() {
    let with_data =
        |cdb: &[u8], data: &[u8]| Command { data: data.to_vec(), ..Command::new(cdb) }.all_immediate();
    let unmap_list = [&[0, 22, 0, 16][..], &[0; 15], &[8], &[0; 4]].concat();
    let commands = [
        ("READ", false, Command::read(0, 1)),
        ("VERIFY", false, Command::new(&[0x2f, 0, 0, 0, 0, 0, 0, 0, 1])),
        ("VERIFY with data", false, with_data(&[0x2f, 2, 0, 0, 0, 0, 0, 0, 1], &[0; 512])),
        ("WRITE", true, Command::write(0, &[0; 512])),
        ("WRITE AND VERIFY", true, with_data(&[0x2e, 0, 0, 0, 0, 0, 0, 0, 1], &[0; 512])),
        ("WRITE SAME", true, Command::write_same(0, 8, &[0; 512])),
        ("UNMAP", true, with_data(&[0x42, 0, 0, 0, 0, 0, 0, 0, 24], &unmap_list)),
        ("COMPARE AND WRITE", true, with_data(&[0x89, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 1], &[0; 1024])),
        ("ORWRITE", true, with_data(&[0x8b, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 1], &[0; 512])),
    ];
    let cluster = Cluster::start(&limits());
    for at in [0, 1] {
        let mut host = session(&cluster, at, HOST);
        for limits in [read_iops(10), write_iops(10)] {
            for (name, is_write, command) in &commands {
                let view = host_limited(&[(0, &cluster.units[at])], limits);
                cluster.gateways[at].publish_as(at as u16 + 1, [(TARGET.to_owned(), view)].into());
                let is_throttled = run(&mut host, command, 1, 8) > SECOND / 2;
                assert_eq!(
                    is_throttled,
                    *is_write == limits.write_iops.is_some(),
                    "{name} at {at} under {limits}"
                );
            }
        }
    }
}

#[test]
fn copy_counts_as_reads_of_its_source_and_writes_of_its_destination() {
    let gateway = Gateway::start(limits(), 1);
    let units = [gateway.ram(), gateway.ram()];
    gateway.publish_luns(&[(0, &units[0]), (1, &units[1])]);
    let mut host = gateway.session();
    host.run(&Command::write(0, &pattern(1, 4 << 20))).good();
    let (none, writes) = (Limits::default(), write_bandwidth(2 * MIB));
    let reads = Limits { read_bandwidth: NonZeroU64::new(2 * MIB), ..none };
    for (source, destination, is_throttled) in
        [(reads, none, true), (none, writes, true), (writes, reads, false)]
    {
        units[0].set_limits(source);
        units[1].set_limits(destination);
        let took = run(&mut host, &copy(&[&units[0], &units[1]], &[(8192, 0, 0)]), 1, 1);
        assert_eq!(took > SECOND, is_throttled, "from {source} to {destination}: {took:?}");
    }
}
