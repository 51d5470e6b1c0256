//! SANITIZE and FORMAT UNIT.

use lusd_block::gate::LuEpoch;
use lusd_scsi::{AccessState, Operation};

use crate::gateway::{Gateway, OTHER_HOST, limits, until};
use crate::initiator::{Command, Initiator, pattern, tmf};
use crate::management::TASK_ABORTED;
use crate::reservations::{
    PREEMPT_AND_ABORT, REGISTER, REGISTRANTS_ONLY, RESERVE, conflicts, pr_out, submit_until_r2t,
};

const IN_PROGRESS: (u8, u8, u8) = (2, 0x04, 0x1b);
const FAILED: (u8, u8, u8) = (4, 0x31, 0x03);
const TEST_UNIT_READY: [u8; 6] = [0; 6];

fn overwrite(flags: u8, header: u8, pattern: &[u8]) -> Command {
    let mut data = vec![header, 0, 0, pattern.len() as u8];
    data.extend_from_slice(pattern);
    Command { data, ..Command::new(&[0x48, 0x01 | flags, 0, 0, 0, 0, 0, 0, pattern.len() as u8 + 4]) }
        .all_immediate()
}

fn block_erase(flags: u8) -> Command {
    Command::new(&[0x48, 0x02 | flags])
}

/// Asserts that sample blocks from the start, middle and end of the medium equal `block`.
fn assert_filled_with(host: &mut Initiator, block: &[u8]) {
    for lba in [0, 1, 32_767, 32_768, 70_000, 131_071] {
        assert!(host.run(&Command::read(lba, 1)).good().data == block, "block {lba}");
    }
}

#[test]
fn sanitize_and_format_unit_overwrite_or_zero_the_whole_lu() {
    let (gateway, unit) = Gateway::with_ram(limits(), 2);
    let mut host = gateway.session();
    host.run(&Command::write(131_064, &pattern(1, 4096))).good();
    host.run(&overwrite(0, 1, b"xyz")).good();
    let block: Vec<u8> = b"xyz".iter().copied().cycle().take(512).collect();
    assert_filled_with(&mut host, &block);
    // Request two overwrite passes with the INVERT bit, so that the second pass writes the inverted pattern.
    host.run(&overwrite(0, 0x82, &[0x0f])).good();
    assert_filled_with(&mut host, &[0xf0; 512]);
    host.run(&block_erase(0)).good();
    assert_filled_with(&mut host, &[0; 512]);
    host.run(&Command::write(131_064, &pattern(1, 4096))).good();
    host.run(&Command::new(&[0x04, 0, 0, 0, 0, 0])).good();
    assert_filled_with(&mut host, &[0; 512]);
    host.run(&Command { data: vec![0, 0, 0, 0], ..Command::new(&[0x04, 0x10, 0, 0, 0, 0]) }).good();
    assert_eq!((unit.scsi.operation(), unit.gate.in_flight()), (Operation::None, 0));
}

#[test]
fn sanitize_continues_after_abort_and_disconnect() {
    let (gateway, hanging) = Gateway::with_hanging(limits(), 2);
    let unit = &hanging.unit;
    let (mut host, mut other) = (gateway.session(), gateway.session_of(OTHER_HOST, ""));
    // Make a write hang. The sanitize must wait for that write, so it stays in progress during the checks below.
    hanging.begin(0);
    other.submit(&Command::write(0, &pattern(1, 4096)).all_immediate());
    hanging.wait_hung(1);
    let task = host.submit(&overwrite(0, 1, &[0xaa]));
    until("the sanitize has started", || unit.scsi.operation().is_in_progress());
    for command in
        [Command::read(0, 1), Command::write(0, &[0; 512]).all_immediate(), Command::new(&TEST_UNIT_READY)]
    {
        assert_eq!(other.fails(&command), IN_PROGRESS);
    }
    assert_eq!(other.fails(&block_erase(0)), IN_PROGRESS, "a second sanitize is refused");
    let inquiry = Command { reads: 36, ..Command::new(&[0x12, 0, 0, 0, 36]) };
    assert_eq!(other.run(&inquiry).good().data.len(), 36);
    let sense = other.run(&Command { reads: 18, ..Command::new(&[3, 0, 0, 0, 18]) }).good().data;
    assert_eq!((sense[2], sense[12], sense[13], sense[15]), (2, 0x04, 0x1b, 0x80));
    // Aborting the task does not stop the sanitize operation.
    assert_eq!(host.abort(0, task), 0);
    drop(host);
    assert_eq!(other.fails(&Command::new(&TEST_UNIT_READY)), IN_PROGRESS);
    hanging.end();
    until("the sanitize has finished", || unit.scsi.operation() == Operation::None);
    assert_filled_with(&mut other, &[0xaa; 512]);
    gateway.wait_memory_freed();
}

#[test]
fn sanitize_continues_after_lu_reset() {
    let (gateway, hanging) = Gateway::with_hanging(limits(), 2);
    let (unit, mut host) = (&hanging.unit, gateway.session());
    hanging.begin(0);
    host.submit(&Command::write(0, &pattern(1, 4096)).all_immediate());
    hanging.wait_hung(1);
    host.submit(&block_erase(0));
    until("the sanitize has started", || unit.scsi.operation().is_in_progress());
    assert_eq!(host.tmf(tmf::LOGICAL_UNIT_RESET, 0), 0);
    hanging.end();
    until("the sanitize has finished", || unit.scsi.operation() == Operation::None);
    host.clear_attentions(0);
    assert_filled_with(&mut host, &[0; 512]);
}

#[test]
fn sanitize_with_immed_responds_before_it_completes() {
    let (gateway, unit) = Gateway::with_ram(limits(), 2);
    let mut host = gateway.session();
    host.run(&Command::write(0, &pattern(1, 4096))).good();
    host.run(&overwrite(0x80, 1, &[0x11])).good();
    assert_eq!(
        host.fails(&Command::new(&TEST_UNIT_READY)),
        IN_PROGRESS,
        "the operation takes about half a second"
    );
    until("the sanitize has finished", || unit.scsi.operation() == Operation::None);
    assert_filled_with(&mut host, &[0x11; 512]);
}

/// The daemon stops serving the LU during a sanitize, then serves it again. The test sets `SanitizeFailed` itself; a
/// real owner would derive that state from the image metadata.
#[test]
fn after_a_failed_sanitize_reads_fail_until_the_host_exits_failure_mode_or_sanitizes_again() {
    let (gateway, unit) = Gateway::with_ram(limits(), 2);
    let mut host = gateway.session();
    let task = host.submit(&overwrite(0, 31, &[0x11]));
    until(
        "the sanitize has made progress",
        || matches!(unit.scsi.operation(), Operation::Sanitizing(done) if done > 0),
    );
    let backend =
        gateway.runtime.block_on(unit.stop(AccessState::Transitioning)).expect("the LU was being served");
    assert_eq!(host.answer(task).code(), (2, 0x04, 0x0a), "the LU is transitioning");
    unit.scsi.set_operation(Operation::SanitizeFailed { may_exit: true });
    unit.serve(LuEpoch(2), backend);
    assert_eq!(host.fails(&Command::read(0, 1)), FAILED);
    assert_eq!(host.fails(&Command::new(&TEST_UNIT_READY)), FAILED);
    host.run(&Command::new(&[0x48, 0x1f])).good();
    host.run(&Command::read(0, 1)).good();
    unit.scsi.set_operation(Operation::SanitizeFailed { may_exit: false });
    assert_eq!(host.fails(&Command::new(&[0x48, 0x1f])), (5, 0x24, 0));
    host.run(&block_erase(0)).good();
    assert_filled_with(&mut host, &[0; 512]);
    assert_eq!(unit.gate.in_flight(), 0);
}

/// After a failed sanitize, the host queues EXIT FAILURE MODE and a new SANITIZE, in either order. Only the command
/// sent first may run. Otherwise EXIT FAILURE MODE could clear the new sanitize's in-progress marker in the image
/// metadata, or report the medium as erased.
#[test]
fn if_exit_failure_mode_and_a_sanitize_are_both_queued_only_the_one_sent_first_succeeds() {
    for exit_first in [true, false] {
        let (gateway, unit) = Gateway::with_ram(limits(), 2);
        let mut host = gateway.session();
        unit.scsi.set_operation(Operation::SanitizeFailed { may_exit: true });
        let barrier = gateway.runtime.block_on(unit.gate.quiesce()).unwrap();
        let (exit, erase) = (Command::new(&[0x48, 0x1f]), overwrite(0, 1, &[0x55]));
        let order = if exit_first { [exit, erase] } else { [erase, exit] };
        let tags = order.map(|command| host.submit(&command));
        host.assert_stays_quiet();
        drop(barrier);
        gateway.service.tasks.sessions.wake_all();
        assert_eq!(host.answer(tags[1]).code(), IN_PROGRESS);
        host.answer(tags[0]).good();
        assert_eq!(unit.scsi.operation(), Operation::None);
        assert_filled_with(&mut host, &[if exit_first { 0 } else { 0x55 }; 512]);
    }
}

/// A queued erase command is checked against a reservation that was made while it waited.
#[test]
fn queued_sanitize_or_format_gets_a_conflict_if_another_host_reserves_the_lu_meanwhile() {
    let (gateway, unit) = Gateway::with_ram(limits(), 2);
    let (mut host, mut other) = (gateway.session(), gateway.session_of(OTHER_HOST, ""));
    host.run(&Command::write(0, &pattern(1, 4096))).good();
    for initiator in [&mut host, &mut other] {
        initiator.run(&pr_out(REGISTER, 0, 0, 1)).good();
    }
    let erasures = [block_erase(0), overwrite(0, 1, &[0xaa]), Command::new(&[0x04])];
    for erasure in &erasures {
        let r2t = submit_until_r2t(&mut other, &Command::write(64, &pattern(2, 4096)));
        let task = other.submit(&erasure.clone().ordered());
        other.assert_stays_quiet();
        host.run(&pr_out(RESERVE, 1, 1, 0)).good();
        other.answer_r2t(&r2t);
        assert!(conflicts(&other.answer(r2t.tag())));
        assert!(conflicts(&other.answer(task)), "{erasure:?}");
        host.run(&pr_out(crate::reservations::RELEASE, 1, 1, 0)).good();
    }
    // PREEMPT AND ABORT discards the preempted host's queued erase command.
    let r2t = submit_until_r2t(&mut other, &Command::write(64, &pattern(2, 4096)));
    let erase = other.submit(&block_erase(0).ordered());
    other.assert_stays_quiet();
    host.run(&pr_out(REGISTER, 0, 1, 3)).good();
    host.run(&pr_out(PREEMPT_AND_ABORT, REGISTRANTS_ONLY, 3, 1)).good();
    other.answer_r2t(&r2t);
    assert_eq!([r2t.tag(), erase].map(|tag| other.answer(tag).status), [TASK_ABORTED; 2]);
    assert_eq!((unit.scsi.operation(), unit.gate.in_flight()), (Operation::None, 0));
    assert!(host.run(&Command::read(0, 8)).good().data == pattern(1, 4096));
}
