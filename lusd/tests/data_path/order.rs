//! Ordering by the task attributes SIMPLE, ORDERED and HEAD OF QUEUE.

use crate::gateway::{Gateway, HOST, OTHER_HOST, limits};
use crate::initiator::{Command, Initiator, pattern, tmf};

/// Submits a write and returns its R2T unanswered, so that the write stays in the task set.
fn submit_until_r2t(host: &mut Initiator, command: &Command) -> crate::initiator::Pdu {
    host.answers_r2t = false;
    host.submit(command);
    host.ping();
    host.answers_r2t = true;
    host.r2ts.pop().expect("an R2T")
}

fn read(lba: u32) -> Command {
    Command::read(lba, 8)
}

#[test]
fn ordered_task_waits_for_older_tasks_and_blocks_newer_ones() {
    let (gateway, unit) = Gateway::with_ram(limits(), 2);
    let bystander = gateway.ram();
    gateway.publish_luns(&[(0, &unit), (1, &bystander)]);
    let (mut host, mut other) = (gateway.session_of(HOST, ""), gateway.session_of(OTHER_HOST, ""));
    let (first, second) = (pattern(1, 4096), pattern(2, 4096));
    let old = submit_until_r2t(&mut host, &Command::write(0, &first));
    // SIMPLE tasks can overtake each other.
    host.run(&read(8)).good();
    let ordered = host.submit(&Command::write(0, &second).all_immediate().ordered());
    let newer = host.submit(&read(0));
    host.assert_stays_quiet();
    // Other LUs and other sessions are not blocked.
    host.run(&read(0).on(1)).good();
    other.run(&read(0)).good();
    host.answer_r2t(&old);
    host.answer(old.tag()).good();
    host.answer(ordered).good();
    assert!(host.answer(newer).good().data == second, "the later read returns the ORDERED write's data");
    host.run(&read(0)).good();
}

#[test]
fn ordered_tasks_complete_in_submission_order() {
    let (gateway, unit) = Gateway::with_ram(limits(), 1);
    let mut host = gateway.session();
    let barrier = gateway.runtime.block_on(unit.gate.quiesce()).unwrap();
    let writes: Vec<_> = (0..10)
        .map(|i| host.submit(&Command::write(0, &pattern(i, 4096)).all_immediate().ordered()))
        .collect();
    host.assert_quiet();
    drop(barrier);
    gateway.service.tasks.sessions.wake_all();
    for (i, tag) in writes.into_iter().enumerate() {
        let (answered, answer) = host.any_answer();
        assert_eq!(answered, tag, "write {i}");
        answer.good();
    }
    assert!(host.run(&read(0)).good().data == pattern(9, 4096));
}

#[test]
fn head_of_queue_task_runs_before_older_tasks_and_others_wait_until_it_completes() {
    let (gateway, _) = Gateway::with_ram(limits(), 1);
    let mut host = gateway.session();
    let old = submit_until_r2t(&mut host, &Command::write(0, &pattern(1, 4096)));
    let ordered = host.submit(&read(0).ordered());
    // A HEAD OF QUEUE task does not wait for older tasks.
    host.run(&read(8).head_of_queue()).good();
    let head = submit_until_r2t(&mut host, &Command::write(8, &pattern(2, 4096)).head_of_queue());
    let simple = host.submit(&read(8));
    host.assert_stays_quiet();
    // Supply the data for only one of the two writes that block the ORDERED task.
    host.answer_r2t(&old);
    host.assert_stays_quiet();
    host.answer_r2t(&head);
    for tag in [old.tag(), head.tag(), ordered] {
        host.answer(tag).good();
    }
    assert!(host.answer(simple).good().data == pattern(2, 4096));
}

#[test]
fn abort_unblocks_tasks_ordered_behind_the_aborted_one() {
    let (gateway, _) = Gateway::with_ram(limits(), 1);
    let mut host = gateway.session();
    let old = submit_until_r2t(&mut host, &Command::write(0, &pattern(1, 4096)));
    let ordered = host.submit(&read(0).ordered());
    let newer = host.submit(&read(8));
    host.assert_quiet();
    let function = host.submit_tmf(tmf::ABORT_TASK, 0, ordered);
    assert_eq!(host.expect_pdu(crate::initiator::op::TASK_MANAGEMENT_RESPONSE).tag(), function);
    host.answer(newer).good();
    host.answer_r2t(&old);
    host.answer(old.tag()).good();
    // An ORDERED read waits for an older write. Aborting the write must let the read complete.
    let old = submit_until_r2t(&mut host, &Command::write(0, &pattern(1, 4096)));
    let ordered = host.submit(&read(0).ordered());
    host.assert_quiet();
    let function = host.submit_tmf(tmf::ABORT_TASK, 0, old.tag());
    assert_eq!(host.expect_pdu(crate::initiator::op::TASK_MANAGEMENT_RESPONSE).tag(), function);
    host.answer(ordered).good();
}

#[test]
fn aca_task_attribute_is_rejected() {
    let (gateway, _) = Gateway::with_ram(limits(), 1);
    let mut host = gateway.session();
    assert_eq!(host.fails(&Command { attribute: 4, ..read(0) }), (5, 0x49, 0x00));
    host.run(&Command { attribute: 0, ..read(0) }).good();
}

#[test]
fn head_of_queue_task_that_waits_behind_an_older_one_does_not_block_it() {
    let (gateway, unit) = Gateway::with_ram(limits(), 1);
    let mut host = gateway.session();
    let barrier = gateway.runtime.block_on(unit.gate.quiesce());
    let older = host.submit(&Command::write(0, &[1; 512]).all_immediate());
    let head = host.submit(&Command::read(0, 1).head_of_queue());
    host.assert_stays_quiet();
    drop(barrier);
    assert_eq!([older, head].map(|tag| host.answer(tag).status), [0; 2]);
}
