//! Task management functions (TMFs). An aborted task gets no response and has no visible effect after the abort. The TMF response does not
//! wait for RADOS.

use std::sync::Arc;

use lusd_block::gate::Quiesced;
use lusd_block::lu::Unit;

use crate::clock;
use crate::gateway::{Gateway, HOST, OTHER_HOST, TARGET, limits, until};
use crate::initiator::{Command, Initiator, Pdu, op, pattern, tmf};
use crate::reservations::{PREEMPT_AND_ABORT, REGISTER, pr_out};

const COMPLETE: u8 = 0;
const TASK_DOES_NOT_EXIST: u8 = 1;
const LUN_DOES_NOT_EXIST: u8 = 2;
const REASSIGN_NOT_SUPPORTED: u8 = 4;
const NOT_SUPPORTED: u8 = 5;
const SUCCEEDED: u8 = 7;
pub(crate) const REJECTED: u8 = 255;
const RFC_7144: &str = "iSCSIProtocolLevel=2\0";

fn hold<'a>(gateway: &Gateway, unit: &'a Arc<Unit>) -> Quiesced<'a> {
    gateway.runtime.block_on(unit.gate.quiesce()).expect("served")
}

fn release(gateway: &Gateway, barrier: Quiesced<'_>) {
    drop(barrier);
    gateway.service.tasks.sessions.wake_all();
}

/// Submits a write and returns its R2T unanswered.
fn write_until_r2t(host: &mut Initiator, lun: u16, lba: u32) -> Pdu {
    host.answers_r2t = false;
    host.submit(&Command::write(lba, &pattern(lba, 4096)).on(lun));
    host.ping();
    host.answers_r2t = true;
    host.r2ts.pop().expect("an R2T")
}

#[track_caller]
fn assert_unwritten(host: &mut Initiator, lba: u32) {
    assert!(host.run(&Command::read(lba, 8)).good().data == [0; 4096], "block {lba} was written");
}

#[test]
fn abort_task_discards_a_write_waiting_for_data() {
    let (gateway, _) = Gateway::with_ram(limits(), 1);
    let mut host = gateway.session();
    let r2t = write_until_r2t(&mut host, 0, 0);
    assert_eq!(gateway.service.tasks.memory.used(), 4096);
    assert_eq!(host.abort(0, r2t.tag()), COMPLETE);
    assert_eq!(gateway.service.tasks.memory.used(), 0);
    // Data-Out that arrives after the abort is discarded.
    host.answer_r2t(&r2t);
    host.assert_quiet();
    assert_unwritten(&mut host, 0);
    assert_eq!(host.abort(0, r2t.tag()), TASK_DOES_NOT_EXIST, "the task is already aborted");
}

#[test]
fn abort_task_discards_a_write_waiting_at_the_gate() {
    let (gateway, unit) = Gateway::with_ram(limits(), 1);
    let mut host = gateway.session();
    let barrier = hold(&gateway, &unit);
    let aborted = host.submit(&Command::write(0, &pattern(1, 4096)).all_immediate());
    let stays = host.submit(&Command::write(8, &pattern(2, 4096)).all_immediate());
    // The write was never submitted, so the abort completes immediately.
    assert_eq!(host.abort(0, aborted), COMPLETE);
    host.assert_quiet();
    assert_eq!(gateway.service.tasks.memory.used(), 4096);
    release(&gateway, barrier);
    host.answer(stays).good();
    host.assert_quiet();
    assert_unwritten(&mut host, 0);
    assert!(host.run(&Command::read(8, 8)).good().data == pattern(2, 4096));
}

/// Aborts a hung write in eight ways: five TMFs from its own host, an LU reset or PREEMPT AND ABORT from another host,
/// and a new login that replaces its session.
#[test]
fn abort_of_a_hung_write_completes_at_once_but_overlapping_io_waits_for_the_write() {
    type End = fn(&Gateway, &mut Initiator, &mut Initiator, u32);
    let ends: [End; 8] = [
        |_, host, _, task| assert_eq!(host.abort(0, task), COMPLETE),
        |_, host, _, _| assert_eq!(host.tmf(tmf::ABORT_TASK_SET, 0), COMPLETE),
        |_, host, _, _| assert_eq!(host.tmf(tmf::LOGICAL_UNIT_RESET, 0), COMPLETE),
        |_, host, _, _| assert_eq!(host.tmf(tmf::TARGET_WARM_RESET, 0), COMPLETE),
        |_, host, _, _| assert_eq!(host.tmf(tmf::I_T_NEXUS_RESET, 0), COMPLETE),
        |_, host, other, task| {
            assert_eq!(other.tmf(tmf::LOGICAL_UNIT_RESET, 0), COMPLETE);
            assert_eq!(host.answer(task).status, TASK_ABORTED);
        },
        |_, host, other, task| {
            other.run(&pr_out(REGISTER, 0, 0, 2)).good();
            other.run(&pr_out(PREEMPT_AND_ABORT, 0, 2, 1)).good();
            assert_eq!(host.answer(task).status, TASK_ABORTED);
        },
        |gateway, host, _, _| {
            let mut newer = gateway.connect();
            newer.isid = host.isid;
            newer.login(HOST, TARGET, "").unwrap();
            newer.clear_attentions(0);
            *host = newer;
        },
    ];
    for (case, end) in ends.into_iter().enumerate() {
        let (gateway, hanging) = Gateway::with_hanging(limits(), 2);
        let (mut host, mut other) = (gateway.session_of(HOST, RFC_7144), gateway.session_of(OTHER_HOST, ""));
        host.run(&pr_out(REGISTER, 0, 0, 1)).good();
        let task = hanging.write(&mut host, 8);
        end(&gateway, &mut host, &mut other, task);
        let mut third = gateway.session();
        hanging.assert_range_locked(&mut third, 8);
        // The aborted task gets no further response, and its tag is free.
        host.assert_stays_quiet();
        other.assert_stays_quiet();
        assert_eq!(host.abort(0, task), TASK_DOES_NOT_EXIST, "case {case}");
        until("no operation is in flight", || hanging.unit.gate.in_flight() == 0);
        gateway.wait_memory_freed();
    }
}

#[test]
fn abort_of_an_unknown_task_succeeds_only_if_its_cmd_sn_was_never_received() {
    let (gateway, _) = Gateway::with_ram(limits(), 1);
    let mut host = gateway.session();
    assert_eq!(host.abort(0, 0x4711), TASK_DOES_NOT_EXIST);
    let done = host.submit(&Command::read(0, 1));
    host.answer(done).good();
    assert_eq!(host.abort(0, done), TASK_DOES_NOT_EXIST);
    // Aborting a command that never arrived marks its CmdSN as received (RFC 7143 11.5.5).
    let lost = host.cmd_sn;
    host.cmd_sn += 1;
    let tag = host.submit_tmf_for(tmf::ABORT_TASK, 0, 0x4712, lost);
    assert_eq!(host.tmf_answer(tag), COMPLETE);
    host.run(&Command::test_unit_ready()).good();
    host.assert_quiet();
}

#[test]
fn unsupported_tmfs_and_unknown_luns_are_refused() {
    let (gateway, _) = Gateway::with_ram(limits(), 1);
    let mut host = gateway.session();
    for function in [tmf::ABORT_TASK_SET, tmf::CLEAR_TASK_SET, tmf::LOGICAL_UNIT_RESET] {
        assert_eq!(host.tmf(function, 9), LUN_DOES_NOT_EXIST);
    }
    assert_eq!(host.tmf(tmf::TASK_REASSIGN, 0), REASSIGN_NOT_SUPPORTED);
    // These TMFs must get "not supported": CLEAR ACA (3), two undefined codes, and QUERY TASK, which the login did not
    // negotiate.
    for function in [3, 0, 0x7f, tmf::QUERY_TASK] {
        assert_eq!(host.tmf(function, 0), NOT_SUPPORTED);
    }
    host.run(&Command::test_unit_ready()).good();
}

#[test]
fn lu_reset_aborts_all_sessions_commands_for_that_lu_and_raises_a_unit_attention() {
    let (gateway, unit) = Gateway::with_ram(limits(), 2);
    let bystander = gateway.ram();
    gateway.publish_luns(&[(0, &unit), (1, &bystander)]);
    let (mut host, mut other) = (gateway.session(), gateway.session_of(OTHER_HOST, ""));
    clear_tas(&mut host, &mut [&mut other]);
    let (ours, theirs) = (write_until_r2t(&mut host, 0, 100), write_until_r2t(&mut other, 0, 108));
    let elsewhere = write_until_r2t(&mut other, 1, 0);
    let barrier = hold(&gateway, &unit);
    for (initiator, lba) in [(&mut host, 0), (&mut other, 8)] {
        initiator.submit(&Command::write(lba, &pattern(lba, 4096)).all_immediate());
        initiator.submit(&Command::read(lba, 8));
        initiator.assert_quiet();
    }
    let function = host.submit_tmf(tmf::LOGICAL_UNIT_RESET, 0, u32::MAX);
    // The host never sends the data for its outstanding R2T, so the reset completes only after a timeout.
    host.assert_stays_quiet();
    assert_eq!(host.tmf_answer(function), COMPLETE);
    release(&gateway, barrier);

    let device_reset = (6, 0x29, 0x03);
    assert_eq!(other.fails(&Command::test_unit_ready()), device_reset);
    assert_eq!(host.fails(&Command::test_unit_ready()), device_reset);
    host.answer_r2t(&ours);
    other.answer_r2t(&theirs);
    other.assert_quiet();
    host.assert_quiet();
    for lba in [0, 8, 100, 108] {
        assert_unwritten(&mut host, lba);
        assert_unwritten(&mut other, lba);
    }
    // The other LU is not affected.
    other.answer_r2t(&elsewhere);
    other.answer(elsewhere.tag()).good();
    host.run(&Command::test_unit_ready().on(1)).good();
    gateway.wait_memory_freed();
}

#[test]
fn lu_reset_completes_while_io_is_paused_and_is_rejected_if_it_cannot_reach_the_owner() {
    let (gateway, unit) = Gateway::with_ram(limits(), 2);
    let mut host = gateway.session();
    let barrier = hold(&gateway, &unit);
    assert_eq!(host.tmf(tmf::LOGICAL_UNIT_RESET, 0), COMPLETE);
    release(&gateway, barrier);
    gateway.runtime.block_on(unit.stop(lusd_scsi::AccessState::Standby));
    assert_eq!(host.tmf(tmf::LOGICAL_UNIT_RESET, 0), REJECTED);
}

/// The Control mode page reports TST=001b, which means that each I_T nexus has its own task set.
#[test]
fn clear_task_set_affects_only_its_own_nexus() {
    let (gateway, unit) = Gateway::with_ram(limits(), 2);
    let (mut host, mut other) = (gateway.session(), gateway.session_of(OTHER_HOST, ""));
    let page = host.run(&Command { reads: 16, ..Command::new(&[0x1a, 0x08, 0x0a, 0, 16, 0]) }).good().data;
    assert_eq!(page[6] >> 5, 0b001, "TST of the Control mode page");
    let barrier = hold(&gateway, &unit);
    host.submit(&Command::write(0, &pattern(1, 4096)).all_immediate());
    let theirs = other.submit(&Command::write(8, &pattern(2, 4096)).all_immediate());
    host.assert_quiet();
    other.assert_quiet();
    assert_eq!(host.tmf(tmf::CLEAR_TASK_SET, 0), COMPLETE);
    release(&gateway, barrier);
    other.answer(theirs).good();
    for session in [&mut host, &mut other] {
        session.run(&Command::test_unit_ready()).good();
        session.assert_quiet();
    }
    assert_unwritten(&mut host, 0);
    gateway.wait_memory_freed();
}

/// Returns a MODE SELECT (6) that clears the TAS (task aborted status) bit in the Control mode page.
pub(crate) fn select_no_tas() -> Command {
    let mut list = [0; 16];
    list[4..10].copy_from_slice(&[0x0a, 10, 0x22, 0x10, 0, 0]);
    Command { data: list.to_vec(), ..Command::new(&[0x15, 0x10, 0, 0, 16, 0]) }.all_immediate()
}

/// Clears TAS in the Control mode page from `host`, and consumes the unit attention that each of `others` gets.
pub(crate) fn clear_tas(host: &mut Initiator, others: &mut [&mut Initiator]) {
    host.run(&select_no_tas()).good();
    for other in others {
        assert_eq!(other.fails(&Command::test_unit_ready()), (6, 0x2a, 0x01), "mode parameters changed");
    }
}

pub(crate) const TASK_ABORTED: u8 = 0x40;

#[test]
fn reset_completes_other_hosts_commands_with_task_aborted() {
    for function in [tmf::LOGICAL_UNIT_RESET, tmf::TARGET_WARM_RESET] {
        let (gateway, unit) = Gateway::with_ram(limits(), 2);
        let (mut host, mut other) = (gateway.session(), gateway.session_of(OTHER_HOST, ""));
        let theirs = write_until_r2t(&mut other, 0, 100);
        let barrier = hold(&gateway, &unit);
        host.submit(&Command::write(0, &pattern(1, 4096)).all_immediate());
        let parked = other.submit(&Command::write(8, &pattern(2, 4096)).all_immediate());
        let reading = other.submit(&Command::read(0, 8));
        host.assert_quiet();
        other.assert_quiet();
        assert_eq!(host.tmf(function, 0), COMPLETE);
        release(&gateway, barrier);
        for task in [parked, reading] {
            let answer = other.answer(task);
            assert_eq!(
                (answer.status, answer.sense.is_empty(), &answer.data[..]),
                (TASK_ABORTED, false, &[][..])
            );
        }
        // The reset does not wait for the outstanding R2T of another session (RFC 7143 4.2.3.3 a).
        assert_eq!(other.answer(theirs.tag()).status, TASK_ABORTED);
        host.assert_quiet();
        // The reset's unit attention is still reported.
        let reset = (6, 0x29, if function == tmf::LOGICAL_UNIT_RESET { 0x03 } else { 0x02 });
        for session in [&mut other, &mut host] {
            assert_eq!(session.fails(&Command::test_unit_ready()), reset);
        }
        for lba in [0, 8, 100] {
            assert_unwritten(&mut host, lba);
        }
        gateway.wait_memory_freed();
    }
}

#[test]
fn abort_task_set_affects_only_its_session_and_lu() {
    let (gateway, unit) = Gateway::with_ram(limits(), 2);
    let bystander = gateway.ram();
    gateway.publish_luns(&[(0, &unit), (1, &bystander)]);
    let (mut host, mut other) = (gateway.session(), gateway.session_of(OTHER_HOST, ""));
    let r2t = write_until_r2t(&mut host, 0, 100);
    let elsewhere = write_until_r2t(&mut host, 1, 0);
    let barrier = hold(&gateway, &unit);
    host.submit(&Command::write(0, &pattern(1, 4096)).all_immediate());
    let theirs = other.submit(&Command::write(8, &pattern(2, 4096)).all_immediate());
    host.assert_quiet();
    other.assert_quiet();
    assert_eq!(host.tmf(tmf::ABORT_TASK_SET, 0), COMPLETE);
    release(&gateway, barrier);
    other.answer(theirs).good();
    host.answer_r2t(&r2t);
    host.assert_quiet();
    host.answer_r2t(&elsewhere);
    host.answer(elsewhere.tag()).good();
    assert_unwritten(&mut host, 0);
    assert_unwritten(&mut host, 100);
    assert!(host.run(&Command::read(8, 8)).good().data == pattern(2, 4096));
    other.run(&Command::test_unit_ready()).good();
    gateway.wait_memory_freed();
}

#[test]
fn target_warm_reset_aborts_writes_and_raises_unit_attentions_for_all_lus_and_hosts() {
    let (gateway, unit) = Gateway::with_ram(limits(), 2);
    let second = gateway.ram();
    gateway.publish_luns(&[(0, &unit), (1, &second)]);
    let (mut host, mut other) = (gateway.session_of(HOST, ""), gateway.session_of(OTHER_HOST, ""));
    let barriers = (hold(&gateway, &unit), hold(&gateway, &second));
    host.submit(&Command::write(0, &pattern(1, 4096)).all_immediate());
    other.submit(&Command::write(0, &pattern(2, 4096)).all_immediate().on(1));
    host.assert_quiet();
    other.assert_quiet();
    assert_eq!(host.tmf(tmf::TARGET_WARM_RESET, 0), COMPLETE);
    release(&gateway, barriers.0);
    release(&gateway, barriers.1);
    let bus_reset = (6, 0x29, 0x02);
    for initiator in [&mut host, &mut other] {
        for lun in [0, 1] {
            assert_eq!(initiator.fails(&Command::test_unit_ready().on(lun)), bus_reset);
            assert!(initiator.run(&Command::read(0, 8).on(lun)).good().data == [0; 4096]);
        }
    }
    gateway.wait_memory_freed();
}

#[test]
fn query_tmfs_report_pending_tasks_and_unit_attentions() {
    let (gateway, unit) = Gateway::with_ram(limits(), 1);
    let bystander = gateway.ram();
    gateway.publish_luns(&[(0, &unit), (1, &bystander)]);
    let mut host = gateway.session_of(HOST, RFC_7144);
    assert_eq!(host.tmf(tmf::QUERY_TASK_SET, 0), COMPLETE, "the task set is empty");
    let r2t = write_until_r2t(&mut host, 0, 0);
    let ask = |host: &mut Initiator, lun, task| {
        let tag = host.submit_tmf(tmf::QUERY_TASK, lun, task);
        host.tmf_answer(tag)
    };
    assert_eq!(ask(&mut host, 0, r2t.tag()), SUCCEEDED);
    assert_eq!(ask(&mut host, 1, r2t.tag()), COMPLETE, "on another unit");
    assert_eq!(ask(&mut host, 0, 0x4711), COMPLETE);
    assert_eq!(ask(&mut host, 9, r2t.tag()), LUN_DOES_NOT_EXIST);
    assert_eq!(host.tmf(tmf::QUERY_TASK_SET, 0), SUCCEEDED);
    assert_eq!(host.tmf(tmf::QUERY_TASK_SET, 1), COMPLETE);
    // The write still completes normally after QUERY TASK and QUERY TASK SET have reported it.
    host.answer_r2t(&r2t);
    host.answer(r2t.tag()).good();

    assert_eq!(host.tmf(tmf::QUERY_ASYNCHRONOUS_EVENT, 0), COMPLETE);
    unit.scsi.reset(lusd_scsi::UnitAttention::DeviceReset, None);
    for _ in 0..2 {
        let tag = host.submit_tmf(tmf::QUERY_ASYNCHRONOUS_EVENT, 0, u32::MAX);
        assert_eq!(host.tmf_answer_with(tag), (SUCCEEDED, [0x16, 0x29, 0x03]));
    }
    assert_eq!(
        host.fails(&Command::test_unit_ready()),
        (6, 0x29, 0x03),
        "the unit attention is still pending"
    );
    assert_eq!(host.tmf(tmf::QUERY_ASYNCHRONOUS_EVENT, 0), COMPLETE);
}

#[test]
fn i_t_nexus_reset_aborts_only_its_own_sessions_commands() {
    let (gateway, unit) = Gateway::with_ram(limits(), 2);
    let mut host = gateway.session_of(HOST, RFC_7144);
    let mut other = gateway.session_of(OTHER_HOST, "");
    let barrier = hold(&gateway, &unit);
    host.submit(&Command::write(0, &pattern(1, 4096)).all_immediate());
    let theirs = other.submit(&Command::write(8, &pattern(2, 4096)).all_immediate());
    host.assert_quiet();
    other.assert_quiet();
    assert_eq!(host.tmf(tmf::I_T_NEXUS_RESET, 0), COMPLETE);
    release(&gateway, barrier);
    other.answer(theirs).good();
    assert_eq!(host.fails(&Command::test_unit_ready()), (6, 0x29, 0x07), "I_T nexus loss");
    other.run(&Command::test_unit_ready()).good();
    assert_unwritten(&mut host, 0);
    gateway.wait_memory_freed();
}

#[test]
fn target_cold_reset_drops_all_sessions_and_discards_waiting_writes() {
    let (gateway, unit) = Gateway::with_ram(limits(), 2);
    let (mut host, mut other) = (gateway.session(), gateway.session_of(OTHER_HOST, ""));
    let barrier = hold(&gateway, &unit);
    other.submit(&Command::write(0, &pattern(2, 4096)).all_immediate());
    other.assert_quiet();
    assert_eq!(host.tmf(tmf::TARGET_COLD_RESET, 0), COMPLETE);
    release(&gateway, barrier);
    host.expect_session_drop();
    other.expect_session_drop();
    let mut again = gateway.session();
    assert_unwritten(&mut again, 0);
    gateway.wait_memory_freed();
}

/// The target delays its TMF response until the session that sent the TMF has answered its outstanding R2Ts (RFC 7143
/// 4.2.3.3), or until a timeout expires.
#[test]
fn lu_reset_waits_for_outstanding_r2t_data() {
    let (gateway, _) = Gateway::with_ram(limits(), 1);
    let mut host = gateway.session();
    let r2t = write_until_r2t(&mut host, 0, 0);
    let function = host.submit_tmf(tmf::LOGICAL_UNIT_RESET, 0, u32::MAX);
    host.assert_stays_quiet();
    assert_eq!(gateway.service.tasks.memory.used(), 0, "the aborted write holds no buffer");
    host.answer_r2t(&r2t);
    assert_eq!(host.tmf_answer(function), COMPLETE);
    host.clear_attentions(0);
    assert_unwritten(&mut host, 0);
    write_until_r2t(&mut host, 0, 0);
    assert_eq!(host.tmf(tmf::ABORT_TASK_SET, 0), COMPLETE);
}

/// With `TaskReporting=FastAbort` (RFC 7143 4.2.3.4), a reset does not wait for outstanding write data. Other FastAbort
/// sessions learn of their aborted tasks from an asynchronous message.
#[test]
fn lu_reset_with_fast_abort_needs_no_write_data_and_notifies_other_affected_sessions() {
    const TASK_TERMINATION: u8 = 5;
    let fast = "TaskReporting=FastAbort,RFC3720\0";
    let (gateway, unit) = Gateway::with_ram(limits(), 2);
    let mut host = gateway.session_of(HOST, fast);
    let (mut other, mut old) = (gateway.session_of(OTHER_HOST, fast), gateway.session_of(OTHER_HOST, ""));
    let mut idle = gateway.session_of(OTHER_HOST, fast);
    clear_tas(&mut host, &mut [&mut other, &mut old, &mut idle]);
    write_until_r2t(&mut host, 0, 0);
    write_until_r2t(&mut other, 0, 8);
    write_until_r2t(&mut old, 0, 16);
    let begun = clock::now();
    assert_eq!(host.tmf(tmf::LOGICAL_UNIT_RESET, 0), COMPLETE);
    let message = other.expect_pdu(op::ASYNC_MESSAGE);
    assert_eq!((message.header[36], message.header[9]), (TASK_TERMINATION, 0));
    assert!(clock::since(begun) < std::time::Duration::from_secs(60));
    // No asynchronous message goes to the session that sent the reset, to one without FastAbort, or to one without
    // tasks.
    for session in [&mut host, &mut old, &mut idle] {
        session.assert_quiet();
    }
    // All writes were aborted without waiting for their data.
    gateway.wait_memory_freed();
    assert_eq!(unit.gate.in_flight(), 0);
}
