//! Tests of the QoS limits of LUs and hosts: I/O runs at the configured rate, LUs and hosts without a limit are not
//! slowed, and throttled commands can be aborted.

mod directions;

use std::collections::{HashMap, VecDeque};
use std::num::NonZeroU64;
use std::sync::Arc;
use std::time::Duration;

use lus_map::Limits;
use lusd_block::lu::Unit;
use lusd_block::qos::Throttle;
use lusd_tasks::view::{LunTable, TargetView};

use crate::clock::{self, pass};
use crate::copy::copy;
use crate::forwarding::Cluster;
use crate::gateway::{Gateway, HOST, OTHER_HOST, TARGET, limits, lun};
use crate::initiator::{Command, Initiator, pattern, tmf};
use crate::waiting::real_limits;

const TASK_SET_FULL: u8 = 0x28;
const SECOND: Duration = Duration::from_secs(1);

pub(crate) fn iops(iops: u64) -> Limits {
    Limits { iops: NonZeroU64::new(iops), ..Limits::default() }
}

pub(crate) fn bandwidth(bytes: u64) -> Limits {
    Limits { bandwidth: NonZeroU64::new(bytes), ..Limits::default() }
}

pub(crate) fn write_iops(iops: u64) -> Limits {
    Limits { write_iops: NonZeroU64::new(iops), ..Limits::default() }
}

/// Builds a target with the LUNs in `units`, in which the QoS `limits` apply to [`HOST`] only.
fn host_limited(units: &[(u16, &Arc<Unit>)], limits: Limits) -> TargetView {
    let luns: LunTable = units.iter().map(|(number, unit)| (lun(*number), Arc::clone(unit))).collect();
    let throttles = Throttle::new(limits).map(|throttle| (HOST.to_owned(), Arc::new(throttle)));
    TargetView { open: true, luns, throttles: throttles.into_iter().collect(), ..TargetView::default() }
}

/// Runs `command` `count` times at queue depth `depth`, and returns the elapsed time.
fn run(host: &mut Initiator, command: &Command, depth: usize, count: usize) -> Duration {
    let begun = clock::now();
    for _ in 0..depth.min(count) {
        host.submit(command);
    }
    for answered in 0..count {
        host.any_answer().1.good();
        if answered + depth < count {
            host.submit(command);
        }
    }
    clock::since(begun)
}

/// Asserts that `took` is about the time that a limit of `rate` per second allows for `amount` bytes or commands. Two
/// parts of `amount` cause no delay: the throttle's initial burst (worth 50 ms), and `last`, the cost of the final
/// command, which is charged after that command starts.
#[track_caller]
fn assert_rate(took: Duration, amount: u64, last: u64, rate: u64) {
    let wanted = (amount - last) as f64 / rate as f64 - 0.05;
    let took = took.as_secs_f64();
    assert!(took > wanted - 0.02, "took {took} s, expected at least {wanted} s");
    assert!(took < wanted + 0.1, "took {took} s, expected about {wanted} s");
}

#[test]
fn disk_iops_limit_is_enforced_without_slowing_other_disks() {
    let gateway = Gateway::start(limits(), 2);
    let (limited, free) = (gateway.ram(), gateway.ram());
    limited.set_limits(iops(200));
    gateway.publish_luns(&[(0, &limited), (1, &free)]);
    let mut host = gateway.session();
    let (slow, fast) = (Command::read(0, 8), Command::read(0, 8).on(1));
    let begun = clock::now();
    let mut waits: Vec<u32> = (0..32).map(|_| host.submit(&slow)).collect();
    host.submit(&fast);
    let (mut slow_done, mut fast_done) = (0, 0);
    while slow_done < 200 {
        let (tag, answer) = host.any_answer();
        answer.good();
        if let Some(at) = waits.iter().position(|held| *held == tag) {
            assert_eq!(at, 0, "throttled commands start in arrival order");
            waits.remove(at);
            waits.push(host.submit(&slow));
            slow_done += 1;
        } else {
            host.submit(&fast);
            fast_done += 1;
            if fast_done % 8 == 0 {
                pass(clock::STEP);
            }
        }
    }
    assert_rate(clock::since(begun), 200, 1, 200);
    assert!(fast_done > slow_done, "{fast_done} reads of the disk without a limit");
}

#[test]
fn hosts_on_different_shards_share_one_disks_iops_limit() {
    let (gateway, unit) = Gateway::with_ram(limits(), 2);
    unit.set_limits(iops(300));
    let mut hosts = [HOST, OTHER_HOST].map(|name| gateway.session_of(name, ""));
    let begun = clock::now();
    std::thread::scope(|scope| {
        for host in &mut hosts {
            clock::spawn_scoped(scope, || run(host, &Command::read(0, 8), 8, 120));
        }
    });
    assert_rate(clock::since(begun), 240, 1, 300);
}

#[test]
fn bandwidth_limit_counts_reads_writes_and_copies_but_not_zeroing() {
    const MIB: u64 = 1 << 20;
    let (gateway, unit) = Gateway::with_ram(limits(), 1);
    unit.set_limits(bandwidth(8 * MIB));
    let mut host = gateway.session();
    let write = Command::write(0, &pattern(1, 1 << 20));
    assert_rate(run(&mut host, &write, 2, 6), 6 * MIB, MIB, 8 * MIB);
    assert_rate(run(&mut host, &Command::read(0, 2048), 2, 6), 7 * MIB, MIB, 8 * MIB);
    // Zero 8 MiB with a WRITE SAME (16) that carries no data (NDOB). The bandwidth limit must not count these bytes.
    let mut zeroes = Command::new(&[0x93, 0x01]);
    zeroes.cdb[10..14].copy_from_slice(&16384u32.to_be_bytes());
    assert!(run(&mut host, &zeroes, 1, 20) < Duration::from_secs(5), "160 MiB would take 20 s");
    // EXTENDED COPY counts against the bandwidth limit for both the bytes that it reads and the bytes that it writes.
    let begun = clock::now();
    host.run(&copy(&[&unit], &[(2048, 0, 50_000)])).good();
    host.run(&Command::write(0, &pattern(1, 1 << 20))).good();
    host.run(&copy(&[&unit], &[(2048, 0, 50_000)])).good();
    assert!(clock::since(begun) > Duration::from_millis(200), "{:?}", clock::since(begun));
}

#[test]
fn extended_copies_and_another_hosts_reads_do_not_starve_each_other_on_a_throttled_lu() {
    let (gateway, unit) = Gateway::with_ram(limits(), 2);
    let (mut host, mut other) = (gateway.session(), gateway.session_of(OTHER_HOST, ""));
    host.run(&Command::write(0, &pattern(1, 1 << 20))).good();
    unit.set_limits(bandwidth(8 << 20));
    // Start twelve 1 MiB copies. At 8 MiB/s, their reads alone use up the bandwidth limit for 1.5 s.
    let mut begin = |list: u8| {
        let mut command = copy(&[&unit], &[(2048, 0, u64::from(list) * 2048)]);
        command.data[0] = list;
        host.submit(&command)
    };
    let copies: Vec<u32> = (1..=12).map(&mut begin).collect();
    (0..4).for_each(|_| host.ping());
    for _ in 0..8 {
        other.run(&Command::read(0, 8)).good();
    }
    for tag in copies {
        host.answer(tag).good();
    }
    // A copy must also complete while another host's reads saturate the disk's IOPS limit.
    unit.set_limits(iops(50));
    std::thread::scope(|scope| {
        clock::spawn_scoped(scope, || flood(&mut other, 3 * SECOND));
        pass(SECOND);
        let begun = clock::now();
        host.run(&copy(&[&unit], &[(2048, 0, 2048)])).good();
        assert!(clock::since(begun) < 5 * SECOND, "{:?}", clock::since(begun));
    });
}

#[test]
fn throttled_reads_wait_without_a_limit() {
    let (gateway, unit) = Gateway::with_ram(real_limits(), 1);
    unit.set_limits(iops(1));
    let mut host = gateway.session();
    let begun = clock::now();
    let tags: Vec<u32> = (0..30).map(|_| host.submit(&Command::read(0, 8))).collect();
    // TEST UNIT READY and SYNCHRONIZE CACHE transfer no data, so the QoS limit does not delay them.
    host.run(&Command::test_unit_ready()).good();
    host.run(&Command::new(&[0x35])).good();
    let held = clock::since(begun);
    clock::coarsely(|| tags.into_iter().for_each(|tag| drop(host.answer(tag).good())));
    assert!(held < SECOND && clock::since(begun) > 28 * SECOND);
}

#[test]
fn head_of_queue_tasks_pass_the_throttled_ones_but_keep_to_the_limit() {
    let (gateway, unit) = Gateway::with_ram(limits(), 1);
    let mut host = gateway.session();
    unit.set_limits(bandwidth(100 << 10));
    host.run(&Command::read(0, 2048)).good();
    host.submit(&Command::read(0, 8));
    host.run(&Command::read(0, 8).head_of_queue()).good();
    host.assert_quiet();
    assert!(run(&mut host, &Command::read(0, 8).head_of_queue(), 1, 10) > SECOND / 3);
}

#[test]
fn throttled_commands_hold_no_buffer_and_start_when_the_limit_is_removed() {
    let (gateway, unit) = Gateway::with_ram(limits(), 1);
    let mut host = gateway.session();
    unit.set_limits(bandwidth(100 << 10));
    host.run(&Command::read(0, 2048)).good();
    let begun = clock::now();
    let tags = [Command::write(0, &pattern(1, 1 << 20)), Command::read(0, 2048)].map(|it| host.submit(&it));
    host.assert_quiet();
    gateway.wait_memory_freed();
    unit.set_limits(Limits::default());
    for tag in tags {
        host.answer(tag).good();
    }
    assert!(clock::since(begun) < SECOND);
}

#[test]
fn throttled_write_never_executes_after_abort_task_abort_task_set_or_lu_reset() {
    let (gateway, unit) = Gateway::with_ram(limits(), 1);
    let mut host = gateway.session();
    for end in [tmf::ABORT_TASK, tmf::ABORT_TASK_SET, tmf::LOGICAL_UNIT_RESET] {
        // At 100 KiB/s, the 1 MiB read uses up ten seconds of bandwidth, so the write after it is throttled.
        unit.set_limits(bandwidth(100 << 10));
        host.run(&Command::read(0, 2048)).good();
        let write = host.submit(&Command::write(8, &pattern(1, 4096)).all_immediate());
        host.assert_quiet();
        let response = if end == tmf::ABORT_TASK { host.abort(0, write) } else { host.tmf(end, 0) };
        assert_eq!(response, 0);
        gateway.wait_memory_freed();
        // Removing the limit takes effect without a new login.
        unit.set_limits(Limits::default());
        host.clear_attentions(0);
        assert!(host.run(&Command::read(8, 8)).good().data == [0; 4096]);
    }
}

#[test]
fn throttled_write_fails_if_its_lun_is_unmapped() {
    let (gateway, unit) = Gateway::with_ram(limits(), 1);
    let mut host = gateway.session();
    unit.set_limits(iops(10));
    let reads: Vec<u32> = (0..10).map(|_| host.submit(&Command::read(0, 8))).collect();
    let write = host.submit(&Command::write(0, &pattern(1, 4096)).all_immediate());
    host.ping();
    gateway.publish_luns(&[]);
    assert_eq!(host.answer(write).code(), (5, 0x25, 0));
    reads.into_iter().for_each(|read| drop(host.answer(read)));
    unit.set_limits(Limits::default());
    gateway.publish_luns(&[(0, &unit)]);
    host.clear_attentions(0);
    assert!(host.run(&Command::read(0, 8)).good().data == [0; 4096]);
}

#[test]
fn throttled_commands_leave_a_quarter_of_the_command_window_to_other_disks() {
    let gateway = Gateway::start(limits(), 1);
    let (limited, free) = (gateway.ram(), gateway.ram());
    gateway.publish_luns(&[(0, &limited), (1, &free)]);
    let mut host = gateway.session();
    host.run(&Command::read(0, 1).on(1)).good();
    limited.set_limits(bandwidth(100 << 10));
    host.run(&Command::read(0, 2048)).good();
    let begun = clock::now();
    for _ in 0..100 {
        host.submit(&Command::read(0, 8));
    }
    for _ in 0..4 {
        assert_eq!(host.any_answer().1.status, TASK_SET_FULL);
    }
    host.assert_quiet();
    host.run(&Command::write(0, &pattern(1, 1 << 20)).on(1)).good();
    assert!(
        clock::since(begun) < SECOND,
        "the unlimited write must finish while the reads are still throttled"
    );
    limited.set_limits(Limits::default());
    for _ in 0..96 {
        host.any_answer().1.good();
    }
}

/// Linux would repeat the command at once, and lower the queue depth of all its disks each time.
#[test]
fn throttled_disk_without_a_command_gets_a_place_although_others_have_used_up_the_share() {
    let gateway = Gateway::start(limits(), 1);
    let disks = [gateway.ram(), gateway.ram()];
    gateway.publish_luns(&[(0, &disks[0]), (1, &disks[1])]);
    let mut host = gateway.session();
    host.run(&Command::read(0, 1).on(1)).good();
    for (lun, disk) in (0..).zip(&disks) {
        disk.set_limits(bandwidth(100 << 10));
        host.run(&Command::read(0, 2048).on(lun)).good();
    }
    let mut waiting = Vec::from([(); 96].map(|()| host.submit(&Command::read(0, 8))));
    waiting.push(host.submit(&Command::read(0, 8).on(1)));
    assert_eq!(host.run(&Command::read(0, 8).on(1)).status, TASK_SET_FULL);
    disks.iter().for_each(|disk| disk.set_limits(Limits::default()));
    waiting.into_iter().for_each(|tag| drop(host.answer(tag).good()));
}

/// Keeps the command window full of reads for `time`.
fn flood(host: &mut Initiator, time: Duration) {
    let (begun, mut in_flight) = (clock::now(), 0);
    while clock::since(begun) < time {
        while host.cmd_sn <= host.max_cmd_sn() {
            host.submit(&Command::read(0, 8));
            in_flight += 1;
        }
        host.any_answer().1.good();
        in_flight -= 1;
    }
    (0..in_flight).for_each(|_| drop(host.any_answer()));
}

#[test]
fn host_iops_limit_is_shared_by_its_disks_and_does_not_affect_other_hosts() {
    let gateway = Gateway::start(limits(), 2);
    let units = [gateway.ram(), gateway.ram()];
    let view = host_limited(&[(0, &units[0]), (1, &units[1])], iops(200));
    gateway.publish([(TARGET.to_owned(), view)].into());
    let (mut host, mut other) = (gateway.session(), gateway.session_of(OTHER_HOST, ""));
    let mut second = gateway.session();
    let begun = clock::now();
    std::thread::scope(|scope| {
        clock::spawn_scoped(scope, || run(&mut host, &Command::read(0, 8), 4, 80));
        clock::spawn_scoped(scope, || run(&mut second, &Command::read(0, 8).on(1), 4, 80));
        let took = run(&mut other, &Command::read(0, 8), 4, 80);
        assert!(took < Duration::from_millis(500), "{took:?}");
    });
    assert_rate(clock::since(begun), 160, 1, 200);
    gateway.publish_luns(&[(0, &units[0]), (1, &units[1])]);
    assert!(
        run(&mut host, &Command::read(0, 8), 4, 160) < Duration::from_millis(500),
        "the limit is lifted without a new login"
    );
}

/// Keeps 128 reads of LUN 0 and one read of LUN 1 queued for 4 s, and sends them in FIFO order as the command window
/// allows. Returns how many reads of LUN 1 succeeded in the last 2 s.
pub(crate) fn reads_during_flood(host: &mut Initiator) -> u32 {
    /// The number of responses after which the host sleeps for one 10 ms step of the virtual clock. Without that sleep,
    /// the threads would always be busy, and the virtual clock would hardly advance.
    const ANSWERS_PER_STEP: u32 = 200;
    let mut answered = 0;
    let mut waiting: VecDeque<u16> = [0; 128].into_iter().chain([1]).collect();
    let (begun, mut sent, mut done) = (clock::now(), HashMap::new(), 0);
    while clock::since(begun) < 4 * SECOND {
        while host.cmd_sn <= host.max_cmd_sn()
            && let Some(lun) = waiting.pop_front()
        {
            sent.insert(host.submit(&Command::read(0, 8).on(lun)), lun);
        }
        let (tag, answer) = host.any_answer();
        let lun = sent.remove(&tag).expect("a command that was sent");
        waiting.push_back(lun);
        answered += 1;
        if answered % ANSWERS_PER_STEP == 0 {
            pass(clock::STEP);
        }
        // Count successful reads of LUN 1 only in the steady state, after 2 s.
        done += u32::from(lun == 1 && answer.status == 0 && clock::since(begun) > 2 * SECOND);
    }
    done
}

#[test]
fn host_with_an_iops_limit_can_read_another_disk_while_it_floods_a_throttled_one() {
    let gateway = Gateway::start(limits(), 1);
    let (slow, fast) = (gateway.ram(), gateway.ram());
    slow.set_limits(iops(10));
    let view = host_limited(&[(0, &slow), (1, &fast)], iops(5000));
    gateway.publish([(TARGET.to_owned(), view)].into());
    let done = reads_during_flood(&mut gateway.session());
    assert!(done > 200, "{done} reads of the disk without a limit");
}

#[test]
fn qos_limits_apply_to_forwarded_commands() {
    let cluster = Cluster::start(&limits());
    cluster.units[0].set_limits(iops(200));
    let mut direct = cluster.gateways[0].session_of(OTHER_HOST, "");
    let mut host = cluster.gateways[1].session();
    // Before timing starts, make the forwarder look up the LU's owner, and clear the session's initial unit attention.
    host.clear_attentions(0);
    let begun = clock::now();
    std::thread::scope(|scope| {
        clock::spawn_scoped(scope, || run(&mut host, &Command::read(0, 8), 8, 80));
        clock::spawn_scoped(scope, || run(&mut direct, &Command::read(0, 8), 8, 80));
    });
    assert_rate(clock::since(begun), 160, 1, 200);

    // Each daemon enforces a host's limit separately. Forwarded commands count only at the forwarder.
    cluster.units[0].set_limits(Limits::default());
    for (at, gateway) in cluster.gateways.iter().enumerate() {
        let view = host_limited(&[(0, &cluster.units[at])], iops(100));
        gateway.publish_as(at as u16 + 1, [(TARGET.to_owned(), view)].into());
    }
    let mut direct = cluster.gateways[0].session();
    let begun = clock::now();
    std::thread::scope(|scope| {
        clock::spawn_scoped(scope, || run(&mut host, &Command::read(0, 8), 8, 80));
        clock::spawn_scoped(scope, || run(&mut direct, &Command::read(0, 8), 8, 80));
    });
    assert_rate(clock::since(begun), 80, 1, 100);
    // The forwarder throttles two reads. The host aborts the first, and the second waits for its turn.
    let view = host_limited(&[(0, &cluster.units[1])], bandwidth(100 << 10));
    cluster.gateways[1].publish_as(2, [(TARGET.to_owned(), view)].into());
    host.run(&Command::read(0, 2048)).good();
    let (aborted, held) = (host.submit(&Command::read(0, 8)), host.submit(&Command::read(0, 8)));
    let begun = clock::now();
    host.assert_quiet();
    cluster.gateways[1].wait_memory_freed();
    assert_eq!(host.abort(0, aborted), 0);
    assert!(clock::since(begun) < SECOND);
    host.answer(held).good();
    assert!(clock::since(begun) > 9 * SECOND);
}
