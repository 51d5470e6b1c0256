//! An idle connection sleeps until its next ping is due, which is an hour in most of these tests. Any event that affects the connection
//! must wake it.

use std::time::Duration;

use lusd::data_path::Limits;
use lusd_block::stale::limits::IDLE_PING_DELAY;
use lusd_block::stale::limits::STALL_BOUND;
use lusd_tasks::registry::Stop;

use crate::clock::{self, pass};
use crate::gateway::{Gateway, HOST, OTHER_HOST, limits, limits_with};
use crate::initiator::{Command, Disconnect, pattern};
use crate::throttle::iops;

const NOP_IN: u8 = 0x20;
const ASYNC_MESSAGE: u8 = 0x32;

#[test]
fn idle_session_is_dropped_when_the_daemon_requests_its_connections_to_close() {
    let (gateway, _) = Gateway::with_ram(limits(), 1);
    let mut host = gateway.session();
    for (_, connection) in &gateway.service.tasks.sessions.list()[0].members {
        connection.request_stop(Stop::Close);
    }
    host.expect_session_drop();
}

#[test]
fn idle_host_gets_an_async_message_when_a_lun_is_added() {
    let (gateway, unit) = Gateway::with_ram(limits(), 1);
    let mut host = gateway.session();
    let added = gateway.ram();
    gateway.publish_luns(&[(0, &unit), (1, &added)]);
    assert_eq!(host.receive().unwrap().opcode(), ASYNC_MESSAGE);
}

/// The idle connection must wake up for the logout deadline, which expires long before its next ping is due.
#[test]
fn host_that_ignores_a_logout_request_is_dropped() {
    let (gateway, _) = Gateway::with_ram(limits(), 1);
    let mut host = gateway.session();
    gateway.service.tasks.sessions.ask_for_logout();
    host.expect_pdu(ASYNC_MESSAGE);
    // The second message announces that the connection is dropped.
    host.expect_pdu(ASYNC_MESSAGE);
    assert_eq!(host.end(), Disconnect::Closed);
}

#[test]
fn command_window_reopens_when_memory_is_freed() {
    const MEMORY: usize = 128 << 10;
    const WINDOW: u32 = 4;
    let limits = limits_with(|iscsi| iscsi.command_window = WINDOW);
    let limits = limits.with(|limits| {
        limits.buffers.total = MEMORY;
        limits.buffers.connection = MEMORY;
    });
    let (gateway, _) = Gateway::with_ram(limits, 1);
    let (mut host, mut other) = (gateway.session(), gateway.session_of(OTHER_HOST, ""));
    // Make `host` use the buffer pool once. When the pool is full, the target closes the command window only for
    // connections that have used the pool.
    host.run(&Command::write(0, &pattern(1, 512))).good();
    other.answers_r2t = false;
    let held = other.submit(&Command::write(0, &pattern(2, MEMORY)));
    other.assert_stays_quiet();
    let before = host.max_cmd_sn();
    while host.cmd_sn <= host.max_cmd_sn() {
        host.run(&Command::test_unit_ready()).good();
        assert_eq!(host.max_cmd_sn(), before, "the window is closed");
    }
    let r2t = other.r2ts.pop().expect("an R2T");
    other.answer_r2t(&r2t);
    other.answer(held).good();
    host.expect_pdu(NOP_IN);
    assert_eq!(host.max_cmd_sn(), host.cmd_sn + WINDOW - 1);
}

/// The command window shrinks while an IOPS limit delays commands. Afterwards the window grows by a few commands each
/// second.
#[test]
fn command_window_shrinks_under_a_qos_limit_and_grows_back_while_the_host_is_idle() {
    let (gateway, unit) = Gateway::with_ram(Limits { stall_bound: STALL_BOUND / 3, ..limits() }, 1);
    unit.set_limits(iops(10));
    let mut host = gateway.session();
    let read = Command::read(0, 8);
    let first = host.cmd_sn;
    while host.cmd_sn <= host.max_cmd_sn() {
        host.submit(&read);
    }
    clock::coarsely(|| (first..host.cmd_sn).for_each(|_| drop(host.any_answer())));
    host.run(&read).good();
    assert!(host.max_cmd_sn() < host.cmd_sn + 100, "the window has shrunk");
    pass(Duration::from_secs(10));
    host.run(&read).good();
    assert!(host.max_cmd_sn() > host.cmd_sn + 120);
}

/// The target pings an idle host to confirm that it is alive. Otherwise the host's next write would get BUSY.
#[test]
fn idle_host_is_pinged_within_the_stall_bound() {
    let (gateway, _) =
        Gateway::with_ram(Limits::default().with(|limits| limits.iscsi.idle_ping_delay = IDLE_PING_DELAY), 1);
    let mut host = gateway.session_of(HOST, "");
    for _ in 0..3 {
        let begun = clock::now();
        let ping = host.receive().unwrap();
        assert_eq!(ping.opcode(), NOP_IN);
        assert!(clock::since(begun) < STALL_BOUND - Duration::from_millis(250), "{:?}", clock::since(begun));
        host.answer_ping(&ping);
    }
    pass(Duration::from_secs(2));
    host.run(&Command::write(0, &pattern(1, 512)).all_immediate()).good();
}
