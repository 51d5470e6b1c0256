//! RFC 7143 4.2.2.3.3: no later response overtakes a fenced one, on any connection of the session.

use lus_load::iscsi::request::ping_reply;
use lusd_scsi::UnitAttention;

use crate::connections::{join, leading, logout_answer, send_logout, start, submit};
use crate::gateway::{Gateway, HOST};
use crate::initiator::{Command, Initiator, op, pattern, tmf};

const RESET: (u8, u8, u8) = (6, 0x29, 0x03);

/// Returns two connections, and the tag of a unit attention on the first. That one has read nothing since, and so
/// acknowledges nothing.
fn with_unread_attention() -> (Gateway, Initiator, Initiator, u32) {
    let (gateway, unit) = start();
    gateway.publish_luns(&[(0, &unit), (1, &gateway.ram())]);
    let mut a = leading(&gateway);
    let mut b = join(&gateway, &a, 1).unwrap();
    unit.scsi.raise(UnitAttention::DeviceReset, None);
    let attention = submit(&mut [&mut a, &mut b], 0, &Command::test_unit_ready());
    (gateway, a, b, attention)
}

#[test]
fn later_responses_for_the_lu_wait_until_a_unit_attention_is_acknowledged() {
    let (gateway, mut a, mut b, attention) = with_unread_attention();
    let session = &mut [&mut a, &mut b];
    let write = submit(session, 0, &Command::write(0, &pattern(1, 4096)).all_immediate());
    let read = submit(session, 1, &Command::read(0, 8));
    let other_lu = submit(session, 1, &Command::read(0, 8).on(1));
    b.answer(other_lu).good();
    b.assert_stays_quiet();
    let (first, answer) = a.any_answer();
    assert_eq!((first, answer.code()), (attention, RESET));
    a.answer(write).good();
    assert!(b.answer(read).good().data == pattern(1, 4096));
    gateway.wait_memory_freed();
}

#[test]
fn later_responses_wait_until_the_response_to_abort_task_set_is_acknowledged() {
    let (gateway, _) = start();
    let mut a = leading(&gateway);
    let mut b = join(&gateway, &a, 1).unwrap();
    let function = a.submit_tmf(tmf::ABORT_TASK_SET, 0, u32::MAX);
    b.assert_stays_quiet();
    assert_eq!(a.tmf_answer(function), 0);
    let read = submit(&mut [&mut a, &mut b], 1, &Command::read(0, 8));
    b.assert_stays_quiet();
    a.assert_quiet();
    b.answer(read).good();
}

#[test]
fn later_responses_wait_for_a_unit_attention_whose_write_data_is_still_arriving() {
    let (gateway, unit) = start();
    let mut a = gateway.session_of(HOST, "MaxConnections=2\0InitialR2T=No\0");
    let mut b = join(&gateway, &a, 1).unwrap();
    unit.scsi.raise(UnitAttention::DeviceReset, None);
    let write = Command { unsolicited: 4096, ..Command::write(0, &pattern(1, 4096)) };
    let attention = a.submit_without_unsolicited(&write);
    b.cmd_sn = a.cmd_sn;
    let read = submit(&mut [&mut a, &mut b], 1, &Command::read(0, 8));
    b.assert_stays_quiet();
    a.assert_stays_quiet();
    b.assert_stays_quiet();
    a.send_unsolicited(attention, &write);
    assert_eq!(a.answer(attention).code(), RESET);
    a.assert_quiet();
    b.answer(read).good();
}

#[test]
fn later_responses_wait_for_a_unit_attention_in_the_data_of_request_sense() {
    let (gateway, unit) = start();
    let mut a = leading(&gateway);
    let mut b = join(&gateway, &a, 1).unwrap();
    unit.scsi.raise(UnitAttention::DeviceReset, None);
    let session = &mut [&mut a, &mut b];
    let sense = submit(session, 0, &Command { reads: 18, ..Command::new(&[0x03, 0, 0, 0, 18, 0]) });
    let read = submit(session, 1, &Command::read(0, 8));
    b.assert_stays_quiet();
    assert_eq!(a.answer(sense).good().data[12..14], [0x29, 0x03]);
    a.assert_quiet();
    b.answer(read).good();
}

#[test]
fn ping_reply_with_a_wrong_exp_stat_sn_ends_a_fence() {
    for error in [-1, 1] {
        let (_gateway, mut a, mut b, attention) = with_unread_attention();
        let read = submit(&mut [&mut a, &mut b], 1, &Command::read(0, 8));
        b.assert_stays_quiet();
        assert_eq!(a.answer(attention).code(), RESET);
        a.answers_pings = false;
        let ping = a.expect_pdu(op::NOP_IN);
        a.send(&ping_reply(&ping).numbered(a.cmd_sn, a.exp_stat_sn().wrapping_add_signed(error)));
        b.answer(read).good();
        // The fence would also end if the target dropped this connection.
        assert!(a.is_alive());
    }
}

#[test]
fn write_that_is_aborted_before_its_unsolicited_data_gets_no_later_status() {
    for is_fenced in [false, true] {
        let (gateway, unit) = start();
        let mut a = gateway.session_of(HOST, "MaxConnections=2\0InitialR2T=No\0");
        let mut b = join(&gateway, &a, 1).unwrap();
        if is_fenced {
            unit.scsi.raise(UnitAttention::DeviceReset, None);
        }
        let beyond_the_end = Command { unsolicited: 4096, ..Command::write(1 << 30, &pattern(1, 4096)) };
        let write = a.submit_without_unsolicited(&beyond_the_end);
        a.assert_stays_quiet();
        b.cmd_sn = a.cmd_sn;
        let (sender, other) = if is_fenced { (&mut a, &mut b) } else { (&mut b, &mut a) };
        let function = sender.submit_tmf(tmf::ABORT_TASK_SET, 0, u32::MAX);
        sender.assert_stays_quiet();
        other.assert_stays_quiet();
        assert_eq!(sender.tmf_answer(function), 0);
        a.send_unsolicited(write, &beyond_the_end);
        a.assert_stays_quiet();
    }
}

#[test]
fn fence_ends_with_its_connection() {
    let (_gateway, mut a, mut b, _) = with_unread_attention();
    let read = submit(&mut [&mut a, &mut b], 1, &Command::read(0, 8));
    b.assert_stays_quiet();
    drop(a);
    b.answer(read).good();
}

#[test]
fn abort_task_and_logout_drop_a_held_response_without_waiting_for_the_fence() {
    let (gateway, mut a, mut b, attention) = with_unread_attention();
    let first = submit(&mut [&mut a, &mut b], 1, &Command::read(0, 8));
    let cmd_sn = b.cmd_sn;
    let read = submit(&mut [&mut a, &mut b], 1, &Command::read(0, 8));
    b.assert_stays_quiet();
    let abort = b.submit_tmf_for(tmf::ABORT_TASK, 0, read, cmd_sn);
    assert_eq!(b.tmf_answer(abort), 0);
    b.assert_quiet();
    let logout = send_logout(&mut b, 1, 1);
    assert_eq!(logout_answer(&mut b, logout), 0);
    assert!(b.is_outstanding(first), "the logout has released a held response");
    assert_eq!(a.answer(attention).code(), RESET);
    a.run(&Command::read(0, 8)).good();
    gateway.wait_memory_freed();
}
