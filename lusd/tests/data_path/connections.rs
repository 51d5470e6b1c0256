//! Sessions with multiple connections (MC/S). There are two shards, so half of the connections must move to their session's shard.

use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::SeqCst;
use std::time::Duration;

use lusd_block::lu::Unit;
use lusd_scsi::UnitAttention;

use crate::clock;
use crate::gateway::{Gateway, HOST, OTHER_HOST, TARGET, limits_with, until};
use crate::initiator::{Command, Disconnect, Initiator, Pdu, pattern, tmf};
use crate::reservations::{PREEMPT_AND_ABORT, REGISTER, REGISTRANTS_ONLY, pr_out};
use crate::waiting::stay;

const TOO_MANY: (u8, u8) = (2, 6);
const CANNOT_INCLUDE: (u8, u8) = (2, 8);
const NO_SESSION: (u8, u8) = (2, 10);
const COMPLETE: u8 = 0;

pub(crate) fn start() -> (Gateway, Arc<Unit>) {
    Gateway::with_ram(limits_with(|iscsi| iscsi.max_connections = 3), 2)
}

pub(crate) fn leading(gateway: &Gateway) -> Initiator {
    gateway.session_of(HOST, "MaxConnections=16\0TaskReporting=FastAbort\0")
}

/// Logs in a new connection with ID `cid` to the session that connection `of` belongs to.
pub(crate) fn join(gateway: &Gateway, of: &Initiator, cid: u16) -> Result<Initiator, (u8, u8)> {
    let mut other = gateway.connect();
    (other.isid, other.tsih, other.cid, other.cmd_sn) = (of.isid, of.tsih, cid, of.cmd_sn);
    other.login(HOST, TARGET, "")?;
    assert_eq!(other.tsih, of.tsih);
    Ok(other)
}

/// Runs a command on connection `on` with the session's next CmdSN.
fn run(session: &mut [&mut Initiator], on: usize, command: &Command) -> crate::initiator::Answer {
    let cmd_sn = session[on].cmd_sn;
    for connection in session.iter_mut() {
        connection.cmd_sn = cmd_sn + 1;
    }
    session[on].cmd_sn = cmd_sn;
    session[on].run(command)
}

/// Runs `body` while a thread keeps pinging on connection `other`, to acknowledge the target's responses there. First
/// adds 16 to `other.cmd_sn`, so that the ExpCmdSN check in `other` still passes if `body` sends up to 16 commands on
/// another connection of the session.
pub(crate) fn while_acknowledging<T>(other: &mut Initiator, body: impl FnOnce() -> T) -> T {
    let over = AtomicBool::new(false);
    other.cmd_sn += 16;
    std::thread::scope(|scope| {
        clock::spawn_scoped(scope, || {
            while !over.load(SeqCst) {
                other.assert_quiet();
            }
        });
        // Stop the other thread even if `body` panics, or the scope would never end.
        let result = std::panic::catch_unwind(std::panic::AssertUnwindSafe(body));
        over.store(true, SeqCst);
        result.unwrap_or_else(|panic| std::panic::resume_unwind(panic))
    })
}

#[test]
fn session_serves_io_on_three_connections_and_refuses_a_fourth() {
    let (gateway, _) = start();
    // Run twice, so that the session's first connection is assigned to each of the two shards once.
    for _ in 0..2 {
        let mut a = leading(&gateway);
        let (mut b, mut c) = (join(&gateway, &a, 1).unwrap(), join(&gateway, &a, 2).unwrap());
        assert_eq!(join(&gateway, &a, 3).err(), Some(TOO_MANY));
        let mut session = [&mut a, &mut b, &mut c];
        for i in 0..30_u32 {
            let (write, read) = (i as usize % 3, (i as usize + 1) % 3);
            // The new connections get no unit attention, because they belong to the same nexus.
            run(&mut session, write, &Command::write(i * 8, &pattern(i, 4096))).good();
            assert!(run(&mut session, read, &Command::read(i * 8, 8)).good().data == pattern(i, 4096));
        }
        gateway.connect();
    }
    gateway.wait_memory_freed();
}

#[test]
fn commands_execute_in_cmd_sn_order_across_connections() {
    let (gateway, _) = start();
    let mut a = leading(&gateway);
    let mut b = join(&gateway, &a, 1).unwrap();
    let start = a.cmd_sn;
    b.cmd_sn = start + 1;
    let second = b.submit(&Command::write(0, &pattern(2, 4096)).all_immediate());
    let third = b.submit(&Command::read(0, 8));
    let mut other = gateway.session_of(OTHER_HOST, "");
    for _ in 0..20 {
        assert!(
            other.run(&Command::read(0, 8)).good().data == [0; 4096],
            "the write must wait for the missing CmdSN"
        );
    }
    let first = a.submit(&Command::write(0, &pattern(1, 4096)).all_immediate());
    a.answer(first).good();
    b.answer(second).good();
    assert!(b.answer(third).good().data == pattern(2, 4096));
}

#[test]
fn lost_connection_aborts_only_its_own_tasks() {
    let (gateway, unit) = start();
    let mut a = leading(&gateway);
    let mut b = join(&gateway, &a, 1).unwrap();
    let barrier = gateway.runtime.block_on(unit.gate.quiesce()).unwrap();
    let stays = a.submit(&Command::write(0, &pattern(1, 4096)).all_immediate());
    a.assert_quiet();
    b.cmd_sn = a.cmd_sn;
    b.submit(&Command::write(8, &pattern(2, 4096)).all_immediate());
    b.assert_quiet();
    a.cmd_sn = b.cmd_sn;
    drop(b);
    until("the connection is closed", || gateway.service.tasks.sessions.connections() == 1);
    drop(barrier);
    gateway.service.tasks.sessions.wake_all();
    a.answer(stays).good();
    assert!(a.run(&Command::read(0, 8)).good().data == pattern(1, 4096));
    assert!(a.run(&Command::read(8, 8)).good().data == [0; 4096]);
    // The CID of a closed connection can be reused, including that of the leading connection.
    let mut b = join(&gateway, &a, 1).unwrap();
    drop(a);
    until("the connection is closed", || gateway.service.tasks.sessions.connections() == 1);
    b.run(&Command::read(0, 8)).good();
    let mut a = join(&gateway, &b, 0).unwrap();
    a.run(&Command::test_unit_ready()).good();
}

#[test]
fn adding_a_connection_fails_with_a_wrong_tsih_name_or_isid_or_above_max_connections() {
    let (gateway, _) = start();
    let mut a = leading(&gateway);
    let mut wrong = gateway.connect();
    (wrong.isid, wrong.tsih) = (a.isid, a.tsih.wrapping_add(1000) | 1);
    assert_eq!(wrong.login(HOST, TARGET, "").err(), Some(NO_SESSION));
    let mut wrong = gateway.connect();
    (wrong.isid, wrong.tsih) = (a.isid, a.tsih);
    assert_eq!(wrong.login(OTHER_HOST, TARGET, "").err(), Some(CANNOT_INCLUDE));
    let mut wrong = gateway.connect();
    (wrong.isid, wrong.tsih) = ([9; 6], a.tsih);
    assert_eq!(wrong.login(HOST, TARGET, "").err(), Some(CANNOT_INCLUDE));
    let mut wrong = gateway.connect();
    wrong.tsih = 7;
    assert_eq!(wrong.login(HOST, "", "").err(), Some(NO_SESSION), "discovery");
    // By default a session has one connection.
    let (single, _) = Gateway::with_ram(crate::gateway::limits(), 2);
    let alone = leading(&single);
    assert_eq!(join(&single, &alone, 1).err(), Some(TOO_MANY));
    a.run(&Command::test_unit_ready()).good();
}

#[test]
fn login_with_the_same_cid_resets_the_old_connection_and_continues_the_session() {
    for connections in [1, 3] {
        let limits = limits_with(|iscsi| iscsi.max_connections = connections);
        let (gateway, _) = Gateway::with_ram(limits, 2);
        let mut a = leading(&gateway);
        a.answers_r2t = false;
        a.submit(&Command::write(0, &pattern(1, 4096)));
        a.ping();
        let mut again = join(&gateway, &a, 0).unwrap();
        assert_eq!(a.end(), Disconnect::Reset);
        assert_eq!(gateway.service.tasks.memory.used(), 0);
        // The session continues with the same CmdSN and without a unit attention.
        assert!(again.run(&Command::read(0, 8)).good().data == [0; 4096]);
    }
}

#[test]
fn session_reinstatement_resets_all_old_connections() {
    let (gateway, _) = start();
    let mut a = leading(&gateway);
    let mut b = join(&gateway, &a, 1).unwrap();
    let mut new = gateway.connect();
    new.isid = a.isid;
    new.login(HOST, TARGET, "").unwrap();
    assert_eq!((a.end(), b.end()), (Disconnect::Reset, Disconnect::Reset));
    new.clear_attentions(0);
    assert_eq!(gateway.service.tasks.sessions.connections(), 1);
}

/// Sends a logout; returns its task tag.
pub(crate) fn send_logout(connection: &mut Initiator, reason: u8, cid: u16) -> u32 {
    let tag = connection.tag();
    let pdu = Pdu::new(0x46, 0x80 | reason)
        .put_u32(16, tag)
        .put(20, &cid.to_be_bytes())
        .put_u32(24, connection.cmd_sn);
    connection.send(&pdu);
    tag
}

pub(crate) fn logout_answer(connection: &mut Initiator, tag: u32) -> u8 {
    let answer = connection.expect_pdu(crate::initiator::op::LOGOUT_RESPONSE);
    assert_eq!(answer.tag(), tag);
    answer.header[2]
}

fn logout(connection: &mut Initiator, reason: u8, cid: u16) -> u8 {
    let tag = send_logout(connection, reason, cid);
    logout_answer(connection, tag)
}

#[test]
fn logout_closes_the_named_connection_or_the_whole_session() {
    let (gateway, _) = start();
    let mut a = leading(&gateway);
    let mut b = join(&gateway, &a, 1).unwrap();
    assert_eq!(logout(&mut a, 1, 9), 1, "CID not found");
    assert_eq!(logout(&mut a, 2, 1), 2, "no recovery at level 0");
    assert_eq!(logout(&mut a, 1, 1), 0);
    assert_eq!(b.end(), Disconnect::Closed);
    a.run(&Command::test_unit_ready()).good();
    let mut b = join(&gateway, &a, 1).unwrap();
    let mut c = join(&gateway, &a, 2).unwrap();
    // Connection `c` logs out only itself. Then `b` logs out the whole session, which also closes `a`.
    assert_eq!(logout(&mut c, 1, 2), 0);
    assert_eq!(c.end(), Disconnect::Closed);
    assert_eq!(logout(&mut b, 0, 0), 0);
    assert_eq!((a.end(), b.end()), (Disconnect::Closed, Disconnect::Closed));
    until("all connections are closed", || gateway.service.tasks.sessions.connections() == 0);
}

/// A task management function applies to the tasks on all connections of its session.
#[test]
fn abort_task_set_and_lu_reset_abort_tasks_on_the_sessions_other_connections() {
    for function in [tmf::ABORT_TASK_SET, tmf::LOGICAL_UNIT_RESET] {
        let (gateway, unit) = start();
        let mut a = leading(&gateway);
        let mut b = join(&gateway, &a, 1).unwrap();
        let barrier = gateway.runtime.block_on(unit.gate.quiesce()).unwrap();
        b.submit(&Command::write(8, &pattern(2, 4096)).all_immediate());
        b.assert_quiet();
        b.answers_r2t = false;
        b.submit(&Command::write(16, &pattern(3, 4096)));
        b.ping();
        a.cmd_sn = b.cmd_sn;
        let tag = a.submit_tmf(function, 0, u32::MAX);
        // With FastAbort, the other connection gets an asynchronous message.
        assert_eq!(b.expect_pdu(crate::initiator::op::ASYNC_MESSAGE).header[36], 5);
        drop(barrier);
        gateway.service.tasks.sessions.wake_all();
        // The TMF completes only after `b` acknowledges the asynchronous message, which this ping does.
        b.assert_quiet();
        assert_eq!(a.tmf_answer(tag), COMPLETE);
        gateway.wait_memory_freed();
        b.assert_quiet();
        if function == tmf::LOGICAL_UNIT_RESET {
            let sense_code = while_acknowledging(&mut b, || a.fails(&Command::test_unit_ready()));
            assert_eq!(sense_code, (6, 0x29, 0x03));
        }
        for lba in [8, 16] {
            assert!(a.run(&Command::read(lba, 8)).good().data == [0; 4096]);
        }
    }
}

/// Submits a write and returns its R2T unanswered, so that the write stays in the task set.
fn submit_until_r2t(session: &mut [&mut Initiator], on: usize, command: &Command) -> Pdu {
    let cmd_sn = session[on].cmd_sn;
    session.iter_mut().for_each(|connection| connection.cmd_sn = cmd_sn + 1);
    session[on].cmd_sn = cmd_sn;
    session[on].answers_r2t = false;
    session[on].submit(command);
    session[on].ping();
    session[on].answers_r2t = true;
    session[on].r2ts.pop().expect("an R2T")
}

/// Submits a command on connection `on` with the session's next CmdSN.
pub(crate) fn submit(session: &mut [&mut Initiator], on: usize, command: &Command) -> u32 {
    let cmd_sn = session[on].cmd_sn;
    session.iter_mut().for_each(|connection| connection.cmd_sn = cmd_sn + 1);
    session[on].cmd_sn = cmd_sn;
    session[on].submit(command)
}

/// Task attributes apply across connections, because the session has a single task set.
#[test]
fn ordered_task_waits_for_older_tasks_on_all_connections() {
    let (gateway, unit) = start();
    let bystander = gateway.ram();
    gateway.publish_luns(&[(0, &unit), (1, &bystander)]);
    let mut a = leading(&gateway);
    let mut b = join(&gateway, &a, 1).unwrap();
    let (first, second) = (pattern(1, 4096), pattern(2, 4096));
    let session = &mut [&mut a, &mut b];
    let old = submit_until_r2t(session, 1, &Command::write(0, &first));
    let ordered = submit(session, 0, &Command::write(0, &second).all_immediate().ordered());
    let (here, there) = (submit(session, 0, &Command::read(0, 8)), submit(session, 1, &Command::read(0, 8)));
    for connection in session.iter_mut() {
        connection.assert_stays_quiet();
    }
    // The ORDERED write does not block a read of another LU. A read of the same LU must wait, even on a connection that
    // is added after the write was sent.
    run(session, 1, &Command::read(0, 8).on(1)).good();
    let mut c = join(&gateway, session[1], 2).unwrap();
    let late = c.submit(&Command::read(0, 8));
    session.iter_mut().for_each(|connection| connection.cmd_sn = c.cmd_sn);
    c.assert_stays_quiet();
    session[1].answer_r2t(&old);
    session[1].answer(old.tag()).good();
    session[0].answer(ordered).good();
    assert!(session[0].answer(here).good().data == second);
    assert!(session[1].answer(there).good().data == second);
    assert!(c.answer(late).good().data == second);
}

#[test]
fn head_of_queue_task_blocks_simple_tasks_on_all_connections() {
    let (gateway, _) = start();
    let mut a = leading(&gateway);
    let mut b = join(&gateway, &a, 1).unwrap();
    let session = &mut [&mut a, &mut b];
    let head = submit_until_r2t(session, 0, &Command::write(0, &pattern(1, 4096)).head_of_queue());
    let simple = submit(session, 1, &Command::read(0, 8));
    session[1].assert_stays_quiet();
    // A HEAD OF QUEUE read completes although the HEAD OF QUEUE write is still waiting for its data.
    run(session, 1, &Command::read(0, 8).head_of_queue()).good();
    session[0].answer_r2t(&head);
    session[0].answer(head.tag()).good();
    assert!(session[1].answer(simple).good().data == pattern(1, 4096));
}

#[test]
fn task_ordered_after_another_connections_write_runs_once_that_connection_is_lost() {
    let (gateway, _) = start();
    let mut a = leading(&gateway);
    let mut b = join(&gateway, &a, 1).unwrap();
    let session = &mut [&mut a, &mut b];
    submit_until_r2t(session, 0, &Command::write(0, &pattern(1, 4096)).ordered());
    let held = submit(session, 1, &Command::read(0, 8));
    session[1].assert_stays_quiet();
    drop(a);
    assert!(b.answer(held).good().data == [0; 4096]);
    // An ORDERED read waits for an older write on another connection. Losing that connection must unblock the read.
    let mut a = join(&gateway, &b, 0).unwrap();
    let session = &mut [&mut a, &mut b];
    submit_until_r2t(session, 0, &Command::write(0, &pattern(1, 4096)));
    let ordered = submit(session, 1, &Command::read(0, 8).ordered());
    session[1].assert_stays_quiet();
    drop(a);
    assert!(b.answer(ordered).good().data == [0; 4096]);
}

#[test]
fn query_task_finds_tasks_on_other_connections() {
    const SUCCEEDED: u8 = 7;
    let (gateway, unit) = start();
    let bystander = gateway.ram();
    gateway.publish_luns(&[(0, &unit), (1, &bystander)]);
    let mut a = gateway.session_of(HOST, "MaxConnections=16\0iSCSIProtocolLevel=2\0");
    let mut b = join(&gateway, &a, 1).unwrap();
    assert_eq!(a.tmf(tmf::QUERY_TASK_SET, 0), COMPLETE);
    let session = &mut [&mut a, &mut b];
    let there = submit_until_r2t(session, 1, &Command::write(0, &pattern(1, 4096)));
    assert_eq!(a.tmf(tmf::QUERY_TASK_SET, 0), SUCCEEDED);
    assert_eq!(a.tmf(tmf::QUERY_TASK_SET, 1), COMPLETE);
    for (task, answer) in [(there.tag(), SUCCEEDED), (0x4711, COMPLETE)] {
        let tag = a.submit_tmf(tmf::QUERY_TASK, 0, task);
        assert_eq!(a.tmf_answer(tag), answer);
    }
    b.answer_r2t(&there);
    b.answer(there.tag()).good();
    assert_eq!(a.tmf(tmf::QUERY_TASK_SET, 0), COMPLETE);
}

/// RFC 7143 4.2.2.3.3: the response to a multi-task abort waits until earlier responses on other connections are acknowledged.
#[test]
fn tmf_response_waits_for_acknowledgements_on_other_connections() {
    let (gateway, _) = start();
    let mut a = leading(&gateway);
    let mut b = join(&gateway, &a, 1).unwrap();
    run(&mut [&mut a, &mut b], 1, &Command::read(0, 8)).good();
    b.answers_pings = false;
    let function = a.submit_tmf(tmf::ABORT_TASK_SET, 0, u32::MAX);
    // The target pings connection `b`, to make it acknowledge the read's response before the TMF response is sent.
    let asked = b.expect_pdu(crate::initiator::op::NOP_IN);
    assert_eq!(asked.tag(), u32::MAX);
    a.assert_stays_quiet();
    b.answer_ping(&asked);
    assert_eq!(a.tmf_answer(function), COMPLETE);
    // A second ABORT TASK SET completes without a ping to `b`, because `b` has acknowledged all of its responses.
    assert_eq!(a.tmf(tmf::ABORT_TASK_SET, 0), COMPLETE);
    b.assert_quiet();
}

/// RFC 7143 4.2.2.3.4: the response fence also applies to unit attentions and PREEMPT AND ABORT, which may affect tasks on other
/// connections.
#[test]
fn unit_attention_or_preempt_and_abort_response_waits_for_stat_sn_acks_on_other_connections() {
    let (gateway, unit) = start();
    let mut a = leading(&gateway);
    a.run(&pr_out(REGISTER, 0, 0, 1)).good();
    let mut b = join(&gateway, &a, 1).unwrap();
    for preempts in [false, true] {
        run(&mut [&mut a, &mut b], 1, &Command::read(0, 8)).good();
        b.answers_pings = false;
        let command = if preempts {
            pr_out(PREEMPT_AND_ABORT, REGISTRANTS_ONLY, 1, 1).all_immediate()
        } else {
            unit.scsi.raise(UnitAttention::DeviceReset, None);
            Command::write(0, &pattern(1, 4096)).all_immediate()
        };
        let tag = submit(&mut [&mut a, &mut b], 0, &command);
        let asked = b.expect_pdu(crate::initiator::op::NOP_IN);
        a.assert_stays_quiet();
        // The target holds back the response to `command` until `b` answers the target's ping. An ABORT TASK SET sent
        // meanwhile must not discard that response.
        let function = a.submit_tmf(tmf::ABORT_TASK_SET, 0, u32::MAX);
        a.assert_stays_quiet();
        b.answer_ping(&asked);
        b.answers_pings = true;
        let answer = a.answer(tag);
        if preempts {
            answer.good();
        } else {
            assert_eq!(answer.code(), (6, 0x29, 0x03));
        }
        b.assert_quiet();
        assert_eq!(a.tmf_answer(function), COMPLETE);
        a.assert_quiet();
    }
    // The target does not wait for an acknowledgement from a closed connection.
    unit.scsi.raise(UnitAttention::DeviceReset, None);
    b.answers_pings = false;
    let tag = submit(&mut [&mut a, &mut b], 0, &Command::test_unit_ready());
    drop(b);
    assert_eq!(a.answer(tag).code(), (6, 0x29, 0x03));
    gateway.wait_memory_freed();
}

/// RFC 7143 11.5.1: a task management function affects all commands with a lower CmdSN, on any connection.
#[test]
fn tmf_waits_for_commands_with_a_lower_cmd_sn() {
    let (gateway, unit) = start();
    let mut a = leading(&gateway);
    let mut b = join(&gateway, &a, 1).unwrap();
    let barrier = gateway.runtime.block_on(unit.gate.quiesce()).unwrap();
    b.cmd_sn = a.cmd_sn;
    a.cmd_sn += 1;
    let function = a.submit_tmf(tmf::ABORT_TASK_SET, 0, u32::MAX);
    let mut bystander = gateway.session_of(OTHER_HOST, "");
    bystander.assert_stays_quiet();
    b.submit(&Command::write(0, &pattern(1, 4096)).all_immediate());
    assert_eq!(
        b.expect_pdu(crate::initiator::op::ASYNC_MESSAGE).header[36],
        5,
        "FastAbort reports the task termination"
    );
    drop(barrier);
    gateway.service.tasks.sessions.wake_all();
    // Answering the target's pings acknowledges the asynchronous message.
    b.assert_quiet();
    assert_eq!(a.tmf_answer(function), COMPLETE);
    assert!(run(&mut [&mut a, &mut b], 0, &Command::read(0, 8)).good().data == [0; 4096]);
}

fn health_codes(gateway: &Gateway) -> Vec<String> {
    gateway.service.block.health_checks.report().troubles.iter().map(|it| it.code.clone()).collect()
}

fn start_with_pings() -> Gateway {
    let limits =
        limits_with(|iscsi| (iscsi.max_connections, iscsi.nop_interval) = (3, Duration::from_secs(1)));
    Gateway::with_ram(limits, 2).0
}

/// A fenced response waits for the silent connection, whose output may be stuck as well.
#[test]
fn silent_connection_delays_its_session_briefly_and_is_reported() {
    for reads in [0, 32] {
        let gateway = start_with_pings();
        let mut a = leading(&gateway);
        let mut b = join(&gateway, &a, 1).unwrap();
        b.shrink_receive_buffer();
        b.submit(&Command::test_unit_ready());
        (0..reads).for_each(|_| _ = b.submit(&Command::read(0, 2048)));
        a.cmd_sn = b.cmd_sn;
        let (begun, tag) = (clock::now(), a.submit(&pr_out(REGISTER, 0, 0, 1)));
        while a.is_outstanding(tag) {
            assert!(clock::since(begun) < Duration::from_secs(6), "with {reads} reads");
            stay(&mut a, 1);
        }
        a.answer(tag).good();
        stay(&mut a, 2);
        assert_eq!(health_codes(&gateway), ["LUS_HOST_CONNECTION"]);
    }
}

#[test]
fn host_that_closes_a_connection_or_falls_silent_on_all_is_not_reported() {
    let gateway = start_with_pings();
    let connections = || gateway.service.tasks.sessions.connections();
    let mut a = leading(&gateway);
    drop(join(&gateway, &a, 1).unwrap());
    stay(&mut a, 2);
    assert_eq!((connections(), health_codes(&gateway)), (1, vec![]));

    // The second connection falls silent earlier, so it times out while the first is still open.
    let _silent = join(&gateway, &a, 2).unwrap();
    stay(&mut a, 2);
    assert_eq!(connections(), 2);
    clock::coarsely(|| clock::pass(Duration::from_secs(10)));
    assert_eq!((connections(), health_codes(&gateway)), (1, vec![]));

    // Only the host's silence has kept that timeout from being reported.
    stay(&mut a, 2);
    assert_eq!(health_codes(&gateway), ["LUS_HOST_CONNECTION"]);
}
