//! I/O statistics for each disk, for each host and for `lus top`, and the history of slow commands.

use std::time::Duration;

use lusd_block::stats::io::{Kind, Sums};
use lusd_block::stats::op_tracker::{TrackedOp, Waits};
use lusd_scsi::SenseKey;

use crate::clock::{self, pass};
use crate::gateway::{Gateway, HOST, OTHER_HOST, limits, until};
use crate::initiator::{Command, pattern};

/// The command count and the byte count of reads and of writes.
fn io(sums: &Sums) -> [(u64, u64); 2] {
    [Kind::Read, Kind::Write].map(|kind| (sums.of(kind).count(), sums.of(kind).bytes))
}

#[test]
fn commands_are_counted_for_the_disk_and_for_their_host() {
    let (gateway, hanging) = Gateway::with_hanging(limits(), 1);
    let (mut host, mut other) = (gateway.session(), gateway.session_of(OTHER_HOST, ""));
    let stats_registry = &gateway.service.block.stats;
    let begun = clock::now();
    assert_eq!(stats_registry.sample_load("a", begun).ms, 0);
    host.run(&Command::write(0, &pattern(1, 8192))).good();
    host.run(&Command::read(0, 8)).good();
    other.run(&Command::read(0, 1)).good();
    // A read past the end of the disk counts as an error.
    host.run(&Command::read(u32::MAX - 1, 1));
    let slow = hanging.write(&mut host, 64);
    let submitted = clock::now();
    let longest = submitted - begun + Duration::from_millis(20);
    until("the write is the slowest command", || clock::since(submitted) > longest);
    hanging.end();
    host.answer(slow).good();

    let reading = stats_registry.read(&[]);
    let [sums] = reading.units.named.values().collect::<Vec<_>>()[..] else { panic!("{reading:?}") };
    assert_eq!(io(sums), [(2, 4608), (2, 12_288)]);
    let writes = sums.of(Kind::Write);
    assert!(writes.rados_nanos >= 20_000_000 && writes.nanos >= writes.rados_nanos, "{writes:?}");
    let hosts: Vec<_> = reading.hosts.named.iter().map(|(name, sums)| (&**name, io(sums))).collect();
    assert_eq!(hosts, [(HOST, [(1, 4096), (2, 12_288)]), (OTHER_HOST, [(1, 512), (0, 0)])]);
    assert_eq!(sums.errors[SenseKey::IllegalRequest as usize], 1);

    until("the command is in the history", || {
        gateway.service.block.op_tracker.slowest().iter().any(|op| op.what.offset > 0)
    });
    let slowest = gateway.service.block.op_tracker.slowest().swap_remove(0);
    assert_eq!((&*slowest.host, slowest.what.kind, slowest.what.offset), (HOST, Kind::Write, 64 * 512));
    let busy = stats_registry.sample_load("a", begun + Duration::from_secs(1));
    assert_eq!((busy.rows.len(), &*busy.rows[0].host, busy.rows[0].load.writes), (2, HOST, 2));

    drop((host, other));
    gateway.wait_memory_freed();
    assert_eq!(io(&stats_registry.read(&[]).all), io(sums), "the counters survive the connections");
}

/// How long the test delays a command at each point: receiving data, the gate, the back end, and sending the response.
const HELD: Duration = Duration::from_millis(300);

/// Asserts that the slow command history shows the command for block `lba` waiting at least `HELD` in `stage` (socket,
/// gate, librbd or send), and that its times in the four stages add up to its latency.
#[track_caller]
fn assert_waited_in(gateway: &Gateway, lba: u64, stage: fn(Waits) -> Duration) {
    let find =
        || gateway.service.block.op_tracker.slowest().into_iter().find(|op| op.what.offset == lba * 512);
    until("the command is in the history", || find().is_some());
    let op: TrackedOp = find().unwrap();
    let waits = op.waits();
    assert!(stage(waits) >= HELD, "{waits:?}");
    assert_eq!(waits.socket + waits.gate + waits.librbd + waits.send, op.took());
}

#[test]
fn slow_command_history_records_the_wait_in_each_stage() {
    let (gateway, hanging) = Gateway::with_hanging(limits(), 1);
    let mut host = gateway.session();
    let tag = host.submit(&Command::write(8, &pattern(1, 4096)).immediate(0));
    let r2t = host.receive().unwrap();
    pass(HELD);
    host.answer_r2t(&r2t);
    host.answer(tag).good();
    assert_waited_in(&gateway, 8, |waits| waits.socket);

    let barrier = gateway.runtime.block_on(hanging.unit.gate.quiesce()).unwrap();
    let tag = host.submit(&Command::read(16, 8));
    // The reply to the ping proves that the target has received the read.
    host.ping();
    pass(HELD);
    drop(barrier);
    gateway.service.tasks.sessions.wake_all();
    host.answer(tag).good();
    assert_waited_in(&gateway, 16, |waits| waits.gate);

    let tag = hanging.write(&mut host, 24);
    pass(HELD);
    hanging.end();
    host.answer(tag).good();
    assert_waited_in(&gateway, 24, |waits| waits.librbd);

    // The write's response is queued behind more read data than the socket buffers hold.
    let tag = hanging.write(&mut host, 32);
    let reads = [(); 12].map(|()| host.submit(&Command::read(64, 2048)));
    let counted = |kind| gateway.service.block.stats.read(&[]).all.of(kind).count();
    until("all reads are answered", || counted(Kind::Read) == 13);
    hanging.end();
    until("the write is answered", || counted(Kind::Write) == 3);
    pass(HELD);
    for tag in reads.into_iter().chain([tag]) {
        host.answer(tag).good();
    }
    assert_waited_in(&gateway, 32, |waits| waits.send);
}
