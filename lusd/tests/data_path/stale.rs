//! A command that was delayed too long, in the socket or in the daemon, must not be executed. Its initiator may have timed it out and
//! written newer data through another path.

use std::time::Duration;

use lusd::data_path::Limits;
use lusd_block::stale::limits::PING_INTERVAL;
use lusd_block::stale::limits::{INITIATOR_TIMEOUT_MIN, STALL_BOUND};

use crate::atomic::compare_and_write;
use crate::clock::{self, pass};
use crate::connections::join;
use crate::copy::copy;
use crate::forwarding::Cluster;
use crate::gateway::{Gateway, HOST, OTHER_HOST, TARGET, limits_with, until};
use crate::initiator::{Command, Disconnect, Initiator, Pdu, pattern, tmf};
use crate::relay::Relay;

const KIB: usize = 1024;
pub(crate) const BUSY: u8 = 0x08;
const LONG_SEGMENTS: &str = "MaxRecvDataSegmentLength=262144\0";
/// The margin that these tests allow when they compare a command's waiting time with a timeout.
const AGE_TOLERANCE: Duration = Duration::from_secs(1);

fn bounded() -> Limits {
    limits_with_pings(Duration::from_secs(3600))
}

#[track_caller]
fn assert_busy(host: &mut Initiator, tag: u32) {
    assert_eq!(host.answer(tag).status, BUSY);
}

/// Waits for `time` while `host` exchanges pings with the target every half second.
pub(crate) fn idle_with_pings(host: &mut Initiator, time: Duration) {
    let begun = clock::now();
    while clock::since(begun) < time {
        pass(AGE_TOLERANCE / 2);
        host.ping();
    }
}

#[test]
fn default_options_are_the_limits_whose_relations_are_asserted() {
    let limits = Limits::default();
    assert_eq!((limits.stall_bound, limits.iscsi.protocol.nop_interval), (STALL_BOUND, PING_INTERVAL));
    // The target must tolerate a silent host for more than 10 s, which is how long Linux tolerates a silent target.
    assert!(limits.iscsi.protocol.nop_interval + limits.iscsi.protocol.nop_timeout > Duration::from_secs(10));
}

/// A host whose network is cut may abandon a write without an abort, and write newer data through another path.
#[test]
fn overlapping_io_waits_for_a_write_that_has_hung_past_the_initiator_timeout() {
    let (gateway, hanging) = Gateway::with_hanging(bounded(), 2);
    let (mut first, mut second) = (gateway.session(), gateway.session());
    let old = hanging.write(&mut first, 8);
    // COMPARE AND WRITE normally waits for all earlier operations, but must not wait forever for a hung write to other
    // blocks.
    second.run(&compare_and_write(64, &[0; 512], &[7; 512]).all_immediate()).good();
    idle_with_pings(&mut second, INITIATOR_TIMEOUT_MIN);
    hanging.assert_range_locked(&mut second, 8);
    first.answer(old).good();
}

/// A shard's thread stalls while submitting a write. The host times out and writes newer data through another shard.
#[test]
fn write_waits_while_another_shard_is_stuck_submitting_a_write_to_the_same_lu() {
    let (gateway, hanging) = Gateway::with_hanging(bounded(), 2);
    let other = gateway.ram();
    gateway.publish_luns(&[(0, &hanging.unit), (1, &other)]);
    // Round-robin assignment puts the two sessions on different shards.
    let (mut first, mut second) = (gateway.session(), gateway.session());
    hanging.stall(8);
    let old = first.submit(&Command::write(8, &pattern(8, 4096)).all_immediate());
    hanging.wait_hung(1);
    idle_with_pings(&mut second, INITIATOR_TIMEOUT_MIN);
    let newer = Command::write(8, &pattern(9, 4096)).all_immediate();
    let tag = second.submit(&newer);
    second.run(&Command::write(8, &pattern(9, 4096)).all_immediate().on(1)).good();
    idle_with_pings(&mut second, STALL_BOUND + AGE_TOLERANCE);
    assert!(second.is_outstanding(tag));
    hanging.end();
    first.answer(old).good();
    assert_eq!(first.end(), Disconnect::Reset);
    second.answer(tag).good();
    assert!(second.run(&Command::read(8, 8)).good().data == pattern(9, 4096));
    assert!(gateway.session().run(&Command::read(8, 8)).good().data == pattern(9, 4096));
}

/// A host that keeps answering pings and then answers the R2T has not abandoned its command.
#[test]
fn write_data_sent_after_the_stall_bound_is_accepted_if_the_host_kept_answering_pings() {
    let (gateway, _) = Gateway::with_ram(bounded(), 1);
    pass(MOMENT);
    let mut host = gateway.session();
    host.answers_r2t = false;
    let write = host.submit(&Command::write(0, &pattern(1, 4096)));
    host.ping();
    let r2t = host.r2ts.pop().expect("an R2T");
    idle_with_pings(&mut host, STALL_BOUND + AGE_TOLERANCE);
    host.answer_r2t(&r2t);
    host.answer(write).good();
    assert!(host.run(&Command::read(0, 8)).good().data == pattern(1, 4096));
}

#[test]
fn writes_that_time_out_waiting_for_memory_get_busy_and_the_command_behind_them_succeeds() {
    let limits = bounded().with(|limits| {
        limits.buffers.total = 128 * KIB;
        limits.buffers.reserves_credit = false;
        limits.buffers.connection = 128 * KIB;
    });
    let (gateway, _) = Gateway::with_ram(limits, 2);
    pass(MOMENT);
    let mut first = gateway.session();
    first.answers_r2t = false;
    let held = first.submit(&Command::write(0, &pattern(1, 128 * KIB)));
    first.assert_stays_quiet();
    let r2t = first.r2ts.pop().expect("an R2T");
    let mut host = gateway.session_of(OTHER_HOST, "");
    // The time without commands does not shorten the wait.
    pass(SILENCE);
    let begun = clock::now();
    let writes: Vec<_> = (0..4)
        .map(|i| {
            host.submit(&Command::write(512 + i * 8, &pattern(i, 4096)).immediate(2048 + i as usize * 512))
        })
        .collect();
    let behind = host.submit(&Command::test_unit_ready());
    for write in writes {
        assert_busy(&mut host, write);
        first.ping();
    }
    host.answer(behind).good();
    assert!(clock::since(begun) > STALL_BOUND / 3 * 2 - AGE_TOLERANCE);
    first.answer_r2t(&r2t);
    first.answer(held).good();
    assert!(host.run(&Command::read(512, 32)).good().data == [0; 16 * KIB]);
    host.run(&Command::write(512, &pattern(0, 4096)).immediate(512)).good();
    gateway.wait_memory_freed();
}

/// The target must not count a connection's idle time as time that the next command has waited in the socket.
#[test]
fn read_after_a_long_idle_period_succeeds() {
    let (gateway, _) = Gateway::with_ram(Limits { stall_bound: STALL_BOUND, ..limits_with(|_| {}) }, 1);
    let mut host = gateway.session();
    pass(STALL_BOUND + AGE_TOLERANCE);
    assert!(host.run(&Command::read(0, 8)).good().data == [0; 4096]);
}

/// A host does not read its responses, so the target stops reading its commands.
#[test]
fn write_that_waited_in_the_socket_does_not_overwrite_newer_data() {
    let (gateway, _) = Gateway::with_ram(bounded(), 1);
    pass(MOMENT);
    let mut host = gateway.session_of(HOST, LONG_SEGMENTS);
    send_without_reading(&mut host);
    pass(INITIATOR_TIMEOUT_MIN);
    let mut second = gateway.session();
    assert!(second.run(&Command::read(0, 8)).good().data == [0; 4096], "the write is still unread");
    second.run(&Command::write(0, &pattern(2, 4096))).good();
    assert!(host.is_alive());
    assert!(second.run(&Command::read(0, 8)).good().data == pattern(2, 4096));
}

/// The host stops reading its responses, but resumes within the stall bound.
#[test]
fn write_delayed_by_unread_responses_executes_if_the_host_reads_within_the_stall_bound() {
    let (gateway, _) = Gateway::with_ram(bounded(), 1);
    let mut host = gateway.session_of(HOST, LONG_SEGMENTS);
    // Request more data than the socket buffers hold, so that the target stops reading before it reaches the write.
    send_without_reading(&mut host);
    pass(STALL_BOUND / 3);
    assert!(host.is_alive());
    assert!(gateway.session().run(&Command::read(0, 8)).good().data == pattern(1, 4096));
}

/// Sends 32 MiB of reads, enough pings to fill the target's output queue, and then a write of the first 4 KiB.
fn send_without_reading(host: &mut Initiator) {
    for i in 0..4 {
        host.submit(&Command::read(i * 16_384, 16_384));
    }
    for tag in 0..8u32 {
        let ping =
            Pdu::new(0x40, 0x80).put_u32(16, 0x1000 + tag).put(20, &[0xff; 4]).put_u32(24, host.cmd_sn);
        host.send(&ping.with(&[0; 64 * KIB]));
    }
    host.submit(&Command::write(0, &pattern(1, 4096)).all_immediate());
}

/// Separates two events. The daemon assumes the worse order for those with the same time.
pub(crate) const MOMENT: Duration = Duration::from_millis(100);

/// How long a test keeps a host silent: longer than the stall bound, but shorter than the ping timeout.
pub(crate) const SILENCE: Duration = Duration::from_secs(4);

/// Limits with the production stall bound and ping interval.
pub(crate) fn limits_with_pings(nop_timeout: Duration) -> Limits {
    let iscsi =
        limits_with(|iscsi| (iscsi.nop_interval, iscsi.nop_timeout) = (Duration::from_secs(1), nop_timeout));
    Limits { stall_bound: STALL_BOUND, ..iscsi }
}

pub(crate) fn session_over(relay: &Relay, keys: &str) -> Initiator {
    let mut host = Initiator::connect(relay.address);
    host.login(HOST, TARGET, keys).expect("login");
    host.clear_attentions(0);
    host
}

/// The blocks that a copy writes in one step.
const CHUNK_BLOCKS: u32 = (lusd_block::copy::CHUNK_BYTES_MAX / 512) as u32;

/// Writes `data` with one command for each chunk.
fn write_chunks(host: &mut Initiator, start: u32, data: &[u8]) {
    for (at, chunk) in data.chunks(CHUNK_BLOCKS as usize * 512).enumerate() {
        host.run(&Command::write(start + at as u32 * CHUNK_BLOCKS, chunk)).good();
    }
}

/// The owner executes the copy but is connected only to the forwarder, so the forwarder must detect that the host is
/// silent.
#[test]
fn forwarded_extended_copy_is_aborted_if_its_host_is_unreachable_past_the_stall_bound() {
    let cluster = Cluster::start(&Limits { stall_bound: STALL_BOUND, ..crate::gateway::limits() });
    let relay = Relay::before(cluster.gateways[1].address);
    let mut host = session_over(&relay, "");
    let data = pattern(1, 2 * CHUNK_BLOCKS as usize * 512);
    write_chunks(&mut host, 4 * CHUNK_BLOCKS, &data);
    cluster.hang.begin(0..8 * 512);
    let copied = host
        .submit(&copy(&[&cluster.units[1]], &[(2 * CHUNK_BLOCKS as u16, 4 * u64::from(CHUNK_BLOCKS), 0)]));
    until("the first chunk hangs", || cluster.hang.count() == 1);
    relay.cut();
    pass(SILENCE);
    cluster.end_hang(0);
    pass(AGE_TOLERANCE);
    let mut other = cluster.gateways[0].session_of(OTHER_HOST, "");
    assert!(
        other.run(&Command::read(CHUNK_BLOCKS, 8)).good().data == [0; 4096],
        "the second chunk must not be written"
    );
    relay.restore();
    assert_eq!(host.answer(copied).code(), (0x0a, 0, 0), "COPY ABORTED");
}

/// A host loses its network, and its writes reach the target after another host has written. TCP looked healthy, because
/// the relay kept acknowledging.
#[test]
fn delayed_writes_to_a_shared_disk_get_busy_if_the_host_answers_only_an_old_ping() {
    let (gateway, _) = Gateway::with_ram(limits_with_pings(Duration::from_secs(10)), 1);
    pass(MOMENT);
    let relay = Relay::before(gateway.address);
    let mut host = session_over(&relay, "");
    let ping = host.receive().expect("a ping");
    relay.cut();
    let old = [Command::write(0, &pattern(2, 4096)), Command::write_same(0, 8, &pattern(2, 512))]
        .map(|write| host.submit(&write.all_immediate()));
    host.answer_ping(&ping);
    pass(SILENCE);
    let mut other = gateway.session_of(OTHER_HOST, "");
    other.run(&Command::write(0, &pattern(3, 4096)).all_immediate()).good();
    host.kept_pings = Some(Vec::new());
    relay.restore();
    for write in old {
        assert_busy(&mut host, write);
    }
    assert!(other.run(&Command::read(0, 8)).good().data == pattern(3, 4096));
    // The retry acknowledges the refusal.
    host.run(&Command::write(0, &pattern(4, 4096)).all_immediate()).good();
}

/// An EXTENDED COPY keeps writing long after its command arrived. Meanwhile, the host may abandon the command and write
/// newer data through another path.
#[test]
fn copy_pauses_while_its_host_is_silent_and_completes_when_the_host_responds() {
    // Periodic pings are off, so the target pings only to check that the host still waits for the EXTENDED COPY.
    let limits = Limits { stall_bound: STALL_BOUND, ..crate::gateway::limits() };
    let (gateway, hanging) = Gateway::with_hanging(limits, 1);
    let relay = Relay::before(gateway.address);
    let mut host = session_over(&relay, "");
    let data = pattern(1, 2 * CHUNK_BLOCKS as usize * 512);
    write_chunks(&mut host, 4 * CHUNK_BLOCKS, &data);
    hanging.begin(0);
    let copied =
        host.submit(&copy(&[&hanging.unit], &[(2 * CHUNK_BLOCKS as u16, 4 * u64::from(CHUNK_BLOCKS), 0)]));
    hanging.wait_hung(1);
    relay.cut();
    pass(SILENCE);
    hanging.end();
    pass(AGE_TOLERANCE);
    let mut other = gateway.session_of(OTHER_HOST, "");
    assert!(
        other.run(&Command::read(0, 8)).good().data == data[..4096],
        "the first chunk was already in flight"
    );
    assert!(
        other.run(&Command::read(CHUNK_BLOCKS, 8)).good().data == [0; 4096],
        "the second chunk must not be written"
    );
    relay.restore();
    host.answer(copied).good();
    let copies =
        [0, CHUNK_BLOCKS].map(|at| other.run(&Command::read(at, CHUNK_BLOCKS as u16)).good().data.clone());
    assert!(copies.concat() == data, "the copy completes when the host responds again");
}

/// A network outage delays an LU reset past the stall bound. The host may have given up on it, so the target rejects
/// the reset instead of aborting other hosts' commands.
#[test]
fn lu_reset_delayed_by_an_outage_is_rejected() {
    const FUNCTION_REJECTED: u8 = 255;
    let (gateway, _) = Gateway::with_ram(limits_with_pings(Duration::from_secs(10)), 1);
    pass(MOMENT);
    let relay = Relay::before(gateway.address);
    let mut host = session_over(&relay, "");
    pass(SILENCE);
    assert_eq!(host.tmf(tmf::LOGICAL_UNIT_RESET, 0), 0, "the host is alone");
    relay.cut();
    let reset = host.submit_tmf(tmf::LOGICAL_UNIT_RESET, 0, u32::MAX);
    pass(SILENCE);
    gateway.session_of(OTHER_HOST, "").run(&Command::read(0, 8)).good();
    relay.restore();
    assert_eq!(host.tmf_answer(reset), FUNCTION_REJECTED);
    host.assert_quiet();
    host.assert_quiet();
    assert_eq!(host.tmf(tmf::LOGICAL_UNIT_RESET, 0), 0);
}

#[test]
fn write_gets_busy_if_a_network_outage_delayed_its_data_while_the_host_used_another_session() {
    let (gateway, _) = Gateway::with_ram(limits_with_pings(Duration::from_secs(10)), 1);
    pass(MOMENT);
    let relay = Relay::before(gateway.address);
    let mut host = session_over(&relay, "MaxBurstLength=4096\0FirstBurstLength=4096\0");
    host.answers_r2t = false;
    let write = host.submit(&Command::write(0, &pattern(1, 12_288)));
    host.ping();
    let first = host.r2ts.pop().expect("an R2T");
    relay.cut();
    host.answer_r2t(&first);
    pass(SILENCE);
    gateway.session().run(&Command::read(0, 8)).good();
    relay.restore();
    for _ in 0..2 {
        until_r2t(&mut host);
        // Exchange pings, so that the target considers the host responsive again before the remaining data arrives.
        host.assert_quiet();
        host.assert_quiet();
        let r2t = host.r2ts.pop().unwrap();
        host.answer_r2t(&r2t);
    }
    assert_busy(&mut host, write);
    host.answers_r2t = true;
    assert!(host.run(&Command::read(0, 24)).good().data == [0; 12_288]);
    host.run(&Command::write(0, &pattern(1, 12_288))).good();
}

fn until_r2t(host: &mut Initiator) {
    while host.r2ts.is_empty() {
        host.ping();
    }
}

/// A silent connection is dropped before the ping timeout, because the session's other connections could be waiting for
/// a CmdSN that was sent on it.
#[test]
fn silent_connection_of_a_multi_connection_session_is_dropped_before_the_ping_timeout() {
    let mut limits = limits_with_pings(Duration::from_secs(60));
    std::sync::Arc::make_mut(&mut limits.iscsi.protocol).max_connections = 2;
    let (gateway, _) = Gateway::with_ram(limits, 1);
    let mut leading = gateway.session_of(HOST, "MaxConnections=2\0");
    let silent = join(&gateway, &leading, 1).unwrap();
    let begun = clock::now();
    while gateway.service.tasks.sessions.connections() == 2 {
        leading.ping();
        pass(AGE_TOLERANCE / 4);
        assert!(clock::since(begun) < Duration::from_secs(30));
    }
    assert!(clock::since(begun) > STALL_BOUND);
    drop(silent);
}
