//! Logout and connection loss with commands in flight: which responses are sent, and how orphans block later I/O.

use std::time::Duration;

use lusd::data_path::Limits;
use lusd_block::stale::limits::STALL_BOUND;

use crate::clock;
use crate::connections::{join, logout_answer, send_logout};
use crate::gateway::{Gateway, HOST, Hanging, OTHER_HOST, TARGET, limits, limits_with, until};
use crate::initiator::{Command, Disconnect, Initiator, op, pattern, tmf};

const COMPLETE: u8 = 0;
const TASK_DOES_NOT_EXIST: u8 = 1;
const KIB: usize = 1024;

fn start() -> (Gateway, Hanging) {
    Gateway::with_hanging(limits_with(|iscsi| iscsi.max_connections = 3), 1)
}

fn leading(gateway: &Gateway) -> Initiator {
    gateway.session_of(HOST, "MaxConnections=16\0")
}

fn assert_written(host: &mut Initiator, lba: u32) {
    assert!(host.run(&Command::read(lba, 8)).good().data == pattern(lba, 4096));
}

/// RFC 7143 11.9.1: when the target asks each connection to log out, the host may instead send one logout for the whole
/// session.
#[test]
fn host_asked_to_log_out_can_close_its_session_while_a_write_hangs_on_another_connection() {
    let (gateway, hanging) = start();
    let mut a = leading(&gateway);
    let mut b = join(&gateway, &a, 1).unwrap();
    hanging.write(&mut b, 8);
    a.cmd_sn = b.cmd_sn;
    gateway.service.tasks.sessions.ask_for_logout();
    for connection in [&mut a, &mut b] {
        assert_eq!(connection.expect_pdu(op::ASYNC_MESSAGE).header[36], 1);
    }
    let tag = send_logout(&mut a, 0, 0);
    assert_eq!(logout_answer(&mut a, tag), 0);
    hanging.assert_range_locked(&mut gateway.session(), 8);
}

/// A write that is still in flight after its session has ended keeps its blocks locked until it completes, with no
/// timeout.
#[test]
fn write_orphaned_by_logout_keeps_its_range_locked_past_the_stall_bound() {
    let (gateway, hanging) = start();
    let mut a = leading(&gateway);
    hanging.write(&mut a, 8);
    a.logout();
    clock::pass(STALL_BOUND);
    hanging.assert_range_locked(&mut gateway.session(), 8);
}

/// Connection `a` requests the logout of connection `b`, which has a hung write. Meanwhile `a` must still serve I/O.
#[test]
fn connection_serves_io_after_requesting_the_logout_of_a_connection_with_a_hung_write() {
    let (gateway, hanging) = start();
    let mut a = leading(&gateway);
    let mut b = join(&gateway, &a, 1).unwrap();
    hanging.write(&mut b, 8);
    a.cmd_sn = b.cmd_sn;
    let tag = send_logout(&mut a, 1, 1);
    a.run(&Command::write(64, &pattern(64, 4096)).all_immediate()).good();
    assert_eq!(logout_answer(&mut a, tag), 0);
    // A second logout of the same connection gets "CID not found".
    let missing = send_logout(&mut a, 1, 1);
    assert_eq!(logout_answer(&mut a, missing), 1);
    assert_written(&mut a, 64);
    hanging.assert_range_locked(&mut a, 8);
}

/// One connection logs itself out with a write in flight, and another closes the session.
#[test]
fn connection_logout_and_then_session_logout_succeed_while_a_write_hangs() {
    let (gateway, hanging) = start();
    let mut a = leading(&gateway);
    let mut b = join(&gateway, &a, 1).unwrap();
    hanging.write(&mut b, 8);
    a.cmd_sn = b.cmd_sn;
    let one = send_logout(&mut b, 1, 1);
    assert_eq!(logout_answer(&mut b, one), 0);
    let all = send_logout(&mut a, 0, 0);
    assert_eq!(b.end(), Disconnect::Closed);
    drop(b);
    assert_eq!(logout_answer(&mut a, all), 0);
    assert_eq!(a.end(), Disconnect::Closed);
    hanging.assert_range_locked(&mut gateway.session(), 8);
}

/// Two connections of a session log each other out. One gets a logout response, and the other is closed.
#[test]
fn only_one_logout_succeeds_when_two_connections_log_each_other_out() {
    let (gateway, _) = start();
    let mut a = leading(&gateway);
    let mut b = join(&gateway, &a, 1).unwrap();
    send_logout(&mut a, 1, 1);
    send_logout(&mut b, 1, 0);
    let ends = [a.receive(), b.receive()].map(|pdu| pdu.map(|pdu| pdu.opcode()));
    assert!(matches!(
        ends,
        [Ok(op::LOGOUT_RESPONSE), Err(Disconnect::Closed)]
            | [Err(Disconnect::Closed), Ok(op::LOGOUT_RESPONSE)]
    ));
}

/// A command that still waits for its data buffer is already in the task set, so ABORT TASK SET must abort it.
#[test]
fn tmf_aborts_a_command_waiting_for_memory_on_another_connection() {
    let limits = limits_with(|iscsi| iscsi.max_connections = 3).with(|limits| {
        limits.buffers.total = 128 * KIB;
        limits.buffers.reserves_credit = false;
        limits.buffers.connection = 128 * KIB;
    });
    let (gateway, _) = Gateway::with_ram(limits, 1);
    let mut a = leading(&gateway);
    let mut b = join(&gateway, &a, 1).unwrap();
    let mut first = gateway.session_of(OTHER_HOST, "");
    first.answers_r2t = false;
    let held = first.submit(&Command::write(1024, &pattern(1, 128 * KIB)));
    first.assert_stays_quiet();
    let r2t = first.r2ts.pop().expect("an R2T");
    b.cmd_sn = a.cmd_sn;
    b.submit(&Command::write(0, &pattern(2, 4096)).immediate(512));
    a.cmd_sn = b.cmd_sn;
    first.assert_stays_quiet();
    assert_eq!(a.tmf(tmf::ABORT_TASK_SET, 0), COMPLETE);
    first.answer_r2t(&r2t);
    first.answer(held).good();
    b.assert_quiet();
    assert!(a.run(&Command::read(0, 8)).good().data == [0; 4096]);
    gateway.wait_memory_freed();
}

/// An immediate TMF carries the CmdSN of the next command. That command and later ones are not aborted, even if they arrive first on
/// another connection.
#[test]
fn tmf_does_not_abort_commands_with_a_later_cmd_sn() {
    let (gateway, Hanging { unit, .. }) = start();
    let mut a = leading(&gateway);
    let mut b = join(&gateway, &a, 1).unwrap();
    let barrier = gateway.runtime.block_on(unit.gate.quiesce()).unwrap();
    b.cmd_sn = a.cmd_sn;
    let before = b.submit(&Command::write(0, &pattern(1, 4096)).all_immediate());
    a.cmd_sn = b.cmd_sn;
    let after = b.submit(&Command::write(8, &pattern(8, 4096)).all_immediate());
    b.assert_quiet();
    let function = a.submit_tmf(tmf::ABORT_TASK_SET, 0, u32::MAX);
    a.cmd_sn = b.cmd_sn;
    a.assert_stays_quiet();
    // Acknowledge the earlier responses on this connection, so that the TMF can complete.
    b.assert_quiet();
    assert_eq!(a.tmf_answer(function), COMPLETE);
    a.assert_quiet();
    drop(barrier);
    gateway.service.tasks.sessions.wake_all();
    b.answer(after).good();
    b.assert_quiet();
    assert_ne!(before, after);
    assert!(a.run(&Command::read(0, 8)).good().data == [0; 4096]);
    assert_written(&mut a, 8);
}

/// A host may abort a lost connection's write through another connection (RFC 7143 11.5.1). The old write must not
/// overwrite data that the host writes after the TMF response.
#[test]
fn abort_of_a_lost_connections_hung_write_gets_task_does_not_exist_and_its_blocks_stay_locked() {
    let (gateway, hanging) = start();
    let mut a = leading(&gateway);
    let mut b = join(&gateway, &a, 1).unwrap();
    b.cmd_sn = a.cmd_sn;
    let cmd_sn = b.cmd_sn;
    let task = hanging.write(&mut b, 8);
    a.cmd_sn = b.cmd_sn;
    let sockets = gateway.service.tasks.sessions.sockets();
    drop(b);
    until("the socket is closed", || gateway.service.tasks.sessions.sockets() < sockets);
    let tag = a.submit_tmf_for(tmf::ABORT_TASK, 0, task, cmd_sn);
    assert_eq!(a.tmf_answer(tag), TASK_DOES_NOT_EXIST);
    hanging.assert_range_locked(&mut a, 8);
}

/// The initiator should send ABORT TASK on the task's connection. The response must be correct even if it does not.
#[test]
fn abort_task_aborts_a_write_sent_on_another_connection_of_the_session() {
    let (gateway, Hanging { unit, .. }) = start();
    let mut a = leading(&gateway);
    let mut b = join(&gateway, &a, 1).unwrap();
    let barrier = gateway.runtime.block_on(unit.gate.quiesce()).unwrap();
    b.cmd_sn = a.cmd_sn;
    let cmd_sn = b.cmd_sn;
    let task = b.submit(&Command::write(0, &pattern(1, 4096)).all_immediate());
    b.assert_quiet();
    a.cmd_sn = b.cmd_sn;
    // The same tag with a different RefCmdSN does not match the task.
    let tag = a.submit_tmf_for(tmf::ABORT_TASK, 0, task, cmd_sn.wrapping_sub(1));
    assert_eq!(a.tmf_answer(tag), TASK_DOES_NOT_EXIST);
    let tag = a.submit_tmf_for(tmf::ABORT_TASK, 0, task, cmd_sn);
    b.assert_quiet();
    assert_eq!(a.tmf_answer(tag), COMPLETE);
    drop(barrier);
    gateway.service.tasks.sessions.wake_all();
    b.assert_quiet();
    assert!(a.run(&Command::read(0, 8)).good().data == [0; 4096]);
}

/// librbd does not order writes in flight, so a write that is retried on another connection must wait for the orphan.
#[test]
fn overlapping_commands_wait_for_a_lost_connections_write() {
    let (gateway, hanging) = start();
    let mut a = leading(&gateway);
    let mut b = join(&gateway, &a, 1).unwrap();
    hanging.write(&mut b, 8);
    a.cmd_sn = b.cmd_sn;
    let sockets = gateway.service.tasks.sessions.sockets();
    drop(b);
    until("the socket is closed", || gateway.service.tasks.sessions.sockets() < sockets);
    let simple = a.submit(&Command::write(8, &pattern(64, 4096)).all_immediate());
    let read = a.submit(&Command::read(15, 2));
    a.assert_stays_quiet();
    // Blocks outside the hung write can be read. A read of the write's blocks waits, even on a newly added connection.
    a.run(&Command::read(64, 8)).good();
    let mut c = join(&gateway, &a, 2).unwrap();
    let late = c.submit(&Command::read(8, 1).head_of_queue());
    a.cmd_sn = c.cmd_sn;
    c.assert_stays_quiet();
    hanging.end();
    for tag in [simple, read] {
        a.answer(tag).good();
    }
    c.answer(late).good();
    assert!(a.run(&Command::read(8, 8)).good().data == pattern(64, 4096));
}

/// The target drops a connection that has a hung write. The host must still be able to log in with a new ISID, whether
/// or not it reads the asynchronous message that announces the drop.
#[test]
fn login_with_a_new_isid_does_not_wait_for_a_dropped_connections_hung_write() {
    const LIMIT: Duration = Duration::from_millis(100);
    for listens in [true, false] {
        let limits = limits_with(|iscsi| iscsi.data_out_timeout = LIMIT);
        let (gateway, hanging) = Gateway::with_hanging(limits, 1);
        let mut old = gateway.session_of(HOST, "MaxRecvDataSegmentLength=262144\0InitialR2T=No\0");
        hanging.write(&mut old, 8);
        // The unsolicited data of this write is never sent, so the connection times out.
        let write = Command { unsolicited: 4096, ..Command::write(0, &pattern(0, 4096)) };
        if listens {
            old.submit_without_unsolicited(&write);
            assert_eq!(old.expect_pdu(op::ASYNC_MESSAGE).header[36], 2, "this connection is dropped");
            assert_eq!(old.end(), Disconnect::Closed);
        } else {
            old.shrink_receive_buffer();
            for i in 0..3 {
                old.submit(&Command::read(i * 16_384, 16_384));
            }
            old.submit_without_unsolicited(&write);
            clock::pass(LIMIT * 10);
        }
        hanging.assert_range_locked(&mut gateway.session(), 8);
    }
}

/// A host logs in again while its old session's write hangs, and sends commands without waiting for the login response.
/// Commands that overlap the write wait until it has ended.
#[test]
fn commands_sent_before_the_login_response_wait_if_they_overlap_an_old_hung_write() {
    let (gateway, hanging) = Gateway::with_hanging(Limits { stall_bound: STALL_BOUND, ..limits() }, 1);
    let mut old = gateway.session();
    hanging.write(&mut old, 8);
    let mut new = gateway.connect();
    new.isid = old.isid;
    new.send_login(&format!("InitiatorName={HOST}\0TargetName={TARGET}\0"));
    let attention = new.submit(&Command::test_unit_ready());
    let write = new.submit(&Command::write(0, &pattern(0, 4096)).all_immediate());
    let overlapping = [Command::write(8, &pattern(0, 4096)).all_immediate(), Command::read(8, 8)]
        .map(|command| new.submit(&command));
    assert_eq!(old.end(), Disconnect::Reset);
    new.login_answer().unwrap();
    assert_eq!(new.answer(attention).status, 2);
    new.answer(write).good();
    crate::stale::idle_with_pings(&mut new, 2 * STALL_BOUND);
    new.assert_quiet();
    hanging.end();
    for tag in overlapping {
        new.answer(tag).good();
    }
    assert!(new.run(&Command::read(8, 8)).good().data == pattern(0, 4096));
}

/// Four logins begin before any completes, but the session has room for only two more connections.
#[test]
fn concurrent_logins_do_not_exceed_max_connections() {
    let (gateway, _) = start();
    let a = leading(&gateway);
    let begin = |cid| {
        let mut connection = gateway.connect();
        (connection.isid, connection.tsih, connection.cid, connection.cmd_sn) =
            (a.isid, a.tsih, cid, a.cmd_sn);
        connection.login_step(1 << 2, &format!("InitiatorName={HOST}\0TargetName={TARGET}\0")).unwrap();
        connection
    };
    let mut connections: Vec<_> = (1..=4).map(begin).collect();
    let up = connections.iter_mut().filter_map(|connection| {
        connection.send_login("");
        connection.receive().ok()
    });
    assert_eq!(up.count(), 2);
}
