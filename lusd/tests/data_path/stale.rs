//! What is held off for too long, in the socket or behind it, is not carried out late: its initiator may have given it up, and written
//! something newer elsewhere.

use std::time::Duration;

use lusd::data_path::Limits;
use lusd_block::service::{INITIATOR_TIMEOUT_MIN, STALL_BOUND};
use lusd_iscsi_tcp::service::IDLE_PING_DELAY;

use crate::atomic::compare_and_write;
use crate::clock::{self, pass};
use crate::connections::join;
use crate::copy::copy;
use crate::forwarding::Cluster;
use crate::gateway::{Gateway, HOST, OTHER_HOST, TARGET, limits_with, until};
use crate::initiator::{Command, Gone, Initiator, Pdu, pattern, tmf};
use crate::relay::Relay;

const KIB: usize = 1024;
pub(crate) const BUSY: u8 = 0x08;
const LONG_SEGMENTS: &str = "MaxRecvDataSegmentLength=262144\0";
/// By so much, more or less, an age may be overstated.
const VAGUE: Duration = Duration::from_secs(1);

fn bounded() -> Limits {
    pinging(Duration::from_secs(3600))
}

#[track_caller]
fn is_busy(host: &mut Initiator, tag: u32) {
    assert_eq!(host.answer(tag).status, BUSY);
}

/// Lets time pass for a host that answers its pings.
pub(crate) fn live(host: &mut Initiator, time: Duration) {
    let begun = clock::now();
    while clock::since(begun) < time {
        pass(VAGUE / 2);
        host.ping();
    }
}

/// The table of times that have to fit together.
#[test]
fn the_times_fit_together() {
    let limits = Limits::default();
    assert_eq!(
        (limits.stall_bound, limits.iscsi.protocol.nop_interval),
        (STALL_BOUND, Duration::from_secs(1))
    );
    assert!(STALL_BOUND + VAGUE < INITIATOR_TIMEOUT_MIN);
    // An idle initiator that answers is never silent, and one that does not is borne for as long as Linux bears a target: 5 + 5 s.
    assert!(limits.iscsi.protocol.nop_interval + VAGUE < STALL_BOUND);
    assert!(limits.iscsi.protocol.nop_interval + IDLE_PING_DELAY + VAGUE / 4 < STALL_BOUND);
    assert!(limits.iscsi.protocol.nop_interval + limits.iscsi.protocol.nop_timeout > Duration::from_secs(10));
}

#[test]
fn a_write_that_a_gate_holds_off_for_too_long_is_busy() {
    let (gateway, unit) = Gateway::with_ram(bounded(), 1);
    let mut host = gateway.session();
    let barrier = gateway.runtime.block_on(unit.gate.barrier()).unwrap();
    let begun = clock::now();
    let write = host.submit(&Command::write(0, &pattern(1, 4096)).all_immediate());
    let same = host.submit(&Command::write_same(8, 8, &pattern(2, 512)));
    let read = host.submit(&Command::read(0, 16));
    for tag in [write, same, read] {
        is_busy(&mut host, tag);
    }
    assert!(clock::since(begun) > STALL_BOUND - VAGUE);
    // One that has come since then goes on when it may.
    let young = host.submit(&Command::write(16, &pattern(3, 4096)).all_immediate());
    host.quiet();
    drop(barrier);
    gateway.service.tasks.sessions.wake_all();
    host.answer(young).good();
    assert!(host.run(&Command::read(0, 16)).good().data == [0; 8192]);
    assert!(host.run(&Command::read(16, 8)).good().data == pattern(3, 4096));
    host.run(&Command::write(0, &pattern(1, 4096)).all_immediate()).good();
}

/// A host may give a write up without a word, and write something newer by another path: its network is cut, and nobody here knows yet.
#[test]
fn what_rados_does_not_answer_for_long_keeps_its_blocks() {
    let (gateway, hanging) = Gateway::with_hanging(bounded(), 2);
    let (mut first, mut second) = (gateway.session(), gateway.session());
    let old = hanging.write(&mut first, 8);
    // Beside it, what has to be alone goes on, though it waits for all that came before it.
    second.run(&compare_and_write(64, &[0; 512], &[7; 512]).all_immediate()).good();
    live(&mut second, INITIATOR_TIMEOUT_MIN);
    hanging.keeps_its_blocks(&mut second, 8);
    first.answer(old).good();
}

/// A thread stalls with a write on its way to RADOS; its host gives up, and writes something newer by another shard.
#[test]
fn a_shard_that_stands_still_holds_others_off() {
    let (gateway, hanging) = Gateway::with_hanging(bounded(), 2);
    let other = gateway.ram();
    gateway.show(&[(0, &hanging.unit), (1, &other)]);
    // They go to the shards in turn.
    let (mut first, mut second) = (gateway.session(), gateway.session());
    hanging.stall(8);
    let old = first.submit(&Command::write(8, &pattern(8, 4096)).all_immediate());
    hanging.holds(1);
    live(&mut second, INITIATOR_TIMEOUT_MIN);
    let newer = Command::write(8, &pattern(9, 4096)).all_immediate();
    let tag = second.submit(&newer);
    second.run(&Command::write(8, &pattern(9, 4096)).all_immediate().on(1)).good();
    is_busy(&mut second, tag);
    hanging.end();
    first.answer(old).good();
    assert_eq!(first.end(), Gone::Reset);
    second.run(&newer).good();
    assert!(second.run(&Command::read(8, 8)).good().data == pattern(9, 4096));
    assert!(gateway.session().run(&Command::read(8, 8)).good().data == pattern(9, 4096));
}

/// Who sends data that it was asked for, and was not silent meanwhile, has not given its command up.
#[test]
fn who_takes_its_time_to_send_its_data_is_served() {
    let (gateway, unit) = Gateway::with_ram(bounded(), 1);
    let mut host = gateway.session();
    host.answers_r2t = false;
    let write = host.submit(&Command::write(0, &pattern(1, 4096)));
    host.ping();
    let r2t = host.r2ts.pop().expect("an R2T");
    live(&mut host, STALL_BOUND + VAGUE);
    host.answer_r2t(&r2t);
    host.answer(write).good();
    // From then on its time runs.
    let write = host.submit(&Command::write(0, &pattern(2, 4096)));
    host.ping();
    let r2t = host.r2ts.pop().expect("an R2T");
    let barrier = gateway.runtime.block_on(unit.gate.barrier()).unwrap();
    let asked = clock::now();
    host.answer_r2t(&r2t);
    is_busy(&mut host, write);
    assert!(clock::since(asked) > STALL_BOUND - VAGUE);
    drop(barrier);
    assert!(host.run(&Command::read(0, 8)).good().data == pattern(1, 4096));
}

#[test]
fn who_waits_for_memory_is_busy_before_what_is_behind_it_is_old() {
    let limits = bounded().with(|limits| {
        limits.buffers.total = 128 * KIB;
        limits.buffers.connection = 128 * KIB;
    });
    let (gateway, _) = Gateway::with_ram(limits, 2);
    let mut first = gateway.session();
    first.answers_r2t = false;
    let held = first.submit(&Command::write(0, &pattern(1, 128 * KIB)));
    first.stays_quiet();
    let r2t = first.r2ts.pop().expect("an R2T");
    let mut host = gateway.session_of(OTHER_HOST, "");
    let begun = clock::now();
    let writes: Vec<_> = (0..4)
        .map(|i| {
            host.submit(&Command::write(512 + i * 8, &pattern(i, 4096)).immediate(2048 + i as usize * 512))
        })
        .collect();
    let behind = host.submit(&Command::test_unit_ready());
    for write in writes {
        is_busy(&mut host, write);
        first.ping();
    }
    host.answer(behind).good();
    assert!(clock::since(begun) > STALL_BOUND / 3 * 2 - VAGUE);
    first.answer_r2t(&r2t);
    first.answer(held).good();
    assert!(host.run(&Command::read(512, 32)).good().data == [0; 16 * KIB]);
    host.run(&Command::write(512, &pattern(0, 4096)).immediate(512)).good();
    gateway.memory_is_back();
}

/// Its connection sleeps all the while: what comes then has just come.
#[test]
fn who_was_idle_for_long_is_served_at_once() {
    let (gateway, _) = Gateway::with_ram(Limits { stall_bound: STALL_BOUND, ..limits_with(|_| {}) }, 1);
    let mut host = gateway.session();
    pass(STALL_BOUND + VAGUE);
    assert!(host.run(&Command::read(0, 8)).good().data == [0; 4096]);
}

/// A host that reads none of its answers keeps the target from looking at what it sends.
#[test]
fn what_stood_unread_for_too_long_resets_its_connection() {
    let (gateway, _) = Gateway::with_ram(bounded(), 1);
    let (mut idle, mut host) = (gateway.session_of(OTHER_HOST, ""), gateway.session_of(HOST, LONG_SEGMENTS));
    host.receive_little();
    let begun = clock::now();
    send_without_reading(&mut host);
    until("it is reset", || gateway.service.tasks.sessions.connections() == 1);
    assert!(clock::since(begun) > STALL_BOUND - VAGUE);
    gateway.memory_is_back();
    let gone = loop {
        if let Err(gone) = host.receive_to_the_end() {
            break gone;
        }
    };
    assert_eq!(gone, Gone::Reset);
    // Who sent nothing meanwhile is as well as before, and nothing was written.
    assert!(idle.run(&Command::read(0, 8)).good().data == [0; 4096]);
}

/// The same, but it reads again in time.
#[test]
fn what_stood_unread_for_a_while_is_carried_out() {
    let (gateway, _) = Gateway::with_ram(bounded(), 1);
    let mut host = gateway.session_of(HOST, LONG_SEGMENTS);
    // The sockets between do not hold the answers.
    send_without_reading(&mut host);
    pass(STALL_BOUND / 3);
    assert!(host.is_alive());
    assert!(gateway.session().run(&Command::read(0, 8)).good().data == pattern(1, 4096));
}

/// Reads of 32 MiB in all, so many pings that no more answers are queued behind theirs, and a write of the first 4 KiB.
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

/// Longer than what comes after it may be believed, shorter than what is borne.
pub(crate) const SILENCE: Duration = Duration::from_secs(4);

/// As in the field.
pub(crate) fn pinging(nop_timeout: Duration) -> Limits {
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

/// The same where another daemon carries it out, which hears only the one between them.
#[test]
fn a_copy_at_another_daemon_ends_when_its_host_is_silent() {
    const PIECE: u32 = 2048;
    let cluster = Cluster::start(&Limits { stall_bound: STALL_BOUND, ..crate::gateway::limits() });
    let relay = Relay::before(cluster.gateways[1].address);
    let mut host = session_over(&relay, "");
    let data = pattern(1, 2 * PIECE as usize * 512);
    host.run(&Command::write(4 * PIECE, &data)).good();
    cluster.hang.begin(0..8 * 512);
    let copied = host.submit(&copy(&[&cluster.units[1]], &[(2 * PIECE as u16, 4 * u64::from(PIECE), 0)]));
    until("a piece hangs", || cluster.hang.count() == 1);
    relay.cut();
    pass(SILENCE);
    cluster.end_hang(0);
    pass(VAGUE);
    let mut other = cluster.gateways[0].session_of(OTHER_HOST, "");
    assert!(other.run(&Command::read(PIECE, 8)).good().data == [0; 4096], "the next one was begun");
    relay.mend();
    assert_eq!(host.answer(copied).code(), (0x0a, 0, 0), "COPY ABORTED");
}

/// A host that was cut off gives its writes up, and writes newer data by another path. Then its old TCP queue arrives.
/// The relay acknowledges the pings, so the cut looks like a pause. The host answers no R2T for a write that it has given up.
#[test]
fn what_comes_after_a_silence_is_busy_until_a_later_ping_is_answered() {
    let (gateway, _) = Gateway::with_ram(pinging(Duration::from_secs(10)), 1);
    let relay = Relay::before(gateway.address);
    let mut host = session_over(&relay, "");
    host.run(&Command::write(0, &pattern(1, 4096)).all_immediate()).good();
    relay.cut();
    let old = [
        host.submit(&Command::write(0, &pattern(2, 4096)).all_immediate()),
        host.submit(&Command::write(0, &pattern(2, 4096))),
        host.submit(&Command::write_same(0, 8, &pattern(2, 512))),
    ];
    let read = host.submit(&Command::read(0, 8));
    pass(SILENCE);
    let mut other = gateway.session_of(OTHER_HOST, "");
    other.run(&Command::write(0, &pattern(3, 4096)).all_immediate()).good();
    (host.kept_pings, host.answers_r2t) = (Some(Vec::new()), false);
    relay.mend();
    for write in old {
        is_busy(&mut host, write);
    }
    assert!(host.answer(read).good().data == pattern(3, 4096), "who only reads does no harm");
    let before = host.kept_pings.replace(Vec::new()).unwrap();
    assert!(before.len() > 1, "it was asked in the silence, too");
    pass(SILENCE);
    before.iter().for_each(|ping| host.answer_ping(ping));
    let write = Command::write(0, &pattern(4, 4096)).all_immediate();
    let tag = host.submit(&write);
    live(&mut host, SILENCE);
    assert_eq!(host.answer(tag).status, BUSY, "what is asked in a silence is no sign that it is over");
    host.kept_pings.take().unwrap().iter().for_each(|ping| host.answer_ping(ping));
    assert!(other.run(&Command::read(0, 8)).good().data == pattern(3, 4096));
    host.run(&write).good();
    assert!(other.run(&Command::read(0, 8)).good().data == pattern(4, 4096));
}

/// A copy goes on for long after its command. Its host may give it up meanwhile, and write newer data by another path.
#[test]
fn a_copy_waits_while_its_host_is_silent() {
    const PIECE: u32 = 2048;
    // Nobody pings a quiet host but for the copy.
    let limits = Limits { stall_bound: STALL_BOUND, ..crate::gateway::limits() };
    let (gateway, hanging) = Gateway::with_hanging(limits, 1);
    let relay = Relay::before(gateway.address);
    let mut host = session_over(&relay, "");
    let data = pattern(1, 2 * PIECE as usize * 512);
    host.run(&Command::write(4 * PIECE, &data)).good();
    hanging.begin(0);
    let copied = host.submit(&copy(&[&hanging.unit], &[(2 * PIECE as u16, 4 * u64::from(PIECE), 0)]));
    hanging.holds(1);
    relay.cut();
    pass(SILENCE);
    hanging.end();
    pass(VAGUE);
    let mut other = gateway.session_of(OTHER_HOST, "");
    assert!(other.run(&Command::read(0, 8)).good().data == data[..4096], "the first piece was under way");
    assert!(other.run(&Command::read(PIECE, 8)).good().data == [0; 4096], "the next one was begun");
    relay.mend();
    host.answer(copied).good();
    assert!(other.run(&Command::read(0, 2 * PIECE as u16)).good().data == data, "its host waits for it");
}

/// Others have nothing to do with it any more.
#[test]
fn a_reset_from_before_a_silence_is_rejected() {
    const FUNCTION_REJECTED: u8 = 255;
    let (gateway, _) = Gateway::with_ram(pinging(Duration::from_secs(10)), 1);
    let relay = Relay::before(gateway.address);
    let mut host = session_over(&relay, "");
    relay.cut();
    let reset = host.submit_tmf(tmf::LOGICAL_UNIT_RESET, 0, u32::MAX);
    pass(SILENCE);
    relay.mend();
    assert_eq!(host.tmf_answer(reset), FUNCTION_REJECTED);
    host.quiet();
    host.quiet();
    assert_eq!(host.tmf(tmf::LOGICAL_UNIT_RESET, 0), 0);
}

#[test]
fn a_write_is_late_if_any_of_its_data_is() {
    let (gateway, _) = Gateway::with_ram(pinging(Duration::from_secs(10)), 1);
    let relay = Relay::before(gateway.address);
    let mut host = session_over(&relay, "MaxBurstLength=4096\0FirstBurstLength=4096\0");
    host.answers_r2t = false;
    let write = host.submit(&Command::write(0, &pattern(1, 12_288)));
    host.ping();
    let first = host.r2ts.pop().expect("an R2T");
    relay.cut();
    host.answer_r2t(&first);
    pass(SILENCE);
    relay.mend();
    for _ in 0..2 {
        until_r2t(&mut host);
        // By now the silence is over.
        host.quiet();
        host.quiet();
        let r2t = host.r2ts.pop().unwrap();
        host.answer_r2t(&r2t);
    }
    is_busy(&mut host, write);
    host.answers_r2t = true;
    assert!(host.run(&Command::read(0, 24)).good().data == [0; 12_288]);
    host.run(&Command::write(0, &pattern(1, 12_288))).good();
}

fn until_r2t(host: &mut Initiator) {
    while host.r2ts.is_empty() {
        host.ping();
    }
}

/// Others would wait for what the silent one is to bring.
#[test]
fn a_silent_connection_of_several_is_reset_early() {
    let mut limits = pinging(Duration::from_secs(60));
    std::sync::Arc::make_mut(&mut limits.iscsi.protocol).max_connections = 2;
    let (gateway, _) = Gateway::with_ram(limits, 1);
    let mut leading = gateway.session_of(HOST, "MaxConnections=2\0");
    let silent = join(&gateway, &leading, 1).unwrap();
    let begun = clock::now();
    while gateway.service.tasks.sessions.connections() == 2 {
        leading.ping();
        pass(VAGUE / 4);
        assert!(clock::since(begun) < Duration::from_secs(30));
    }
    assert!(clock::since(begun) > STALL_BOUND);
    drop(silent);
}
