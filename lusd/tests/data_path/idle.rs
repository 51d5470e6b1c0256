//! An idle connection sleeps until its next ping is due, which is an hour in most of these tests. Any event that affects the connection
//! must wake it.

use std::time::Duration;

use lusd::data_path::Limits;
use lusd_block::stale::limits::{IDLE_PING_DELAY, STALL_BOUND};
use lusd_tasks::registry::Stop;

use crate::clock::{self, pass};
use crate::gateway::{Gateway, HOST, OTHER_HOST, limits, limits_with};
use crate::initiator::{Command, Disconnect, pattern};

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
    const KIB: usize = 1024;
    const WINDOW: u32 = 4;
    let limits = limits_with(|iscsi| iscsi.command_window = WINDOW).with(|limits| {
        limits.buffers.total = 1024 * KIB;
        limits.buffers.reserves_credit = false;
        limits.buffers.connection = 192 * KIB;
    });
    let (gateway, _) = Gateway::with_ram(limits, 1);
    let (mut host, mut other) = (gateway.session(), gateway.session_of(OTHER_HOST, ""));
    other.answers_r2t = false;
    let held = other.submit(&Command::write(0, &pattern(2, 800 * KIB)));
    other.assert_stays_quiet();
    // The window closes only for a host whose writes wait for memory.
    for _ in 0..2 * WINDOW {
        host.run(&Command::read(0, 1)).good();
    }
    let waits = host.submit(&Command::write(2048, &pattern(1, 128 * KIB)).immediate(8 * KIB));
    host.assert_stays_quiet();
    let before = host.max_cmd_sn();
    while host.cmd_sn <= host.max_cmd_sn() {
        host.run(&Command::test_unit_ready()).good();
        assert_eq!(host.max_cmd_sn(), before, "the window is closed");
    }
    other.answers_r2t = true;
    let r2t = other.r2ts.pop().expect("an R2T");
    other.answer_r2t(&r2t);
    other.answer(held).good();
    host.answer(waits).good();
    host.ping();
    assert_eq!(host.max_cmd_sn(), host.cmd_sn + WINDOW - 1);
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
