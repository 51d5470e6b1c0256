//! Deallocate and Write Zeroes that take several tasks.

use lusd_nvme::{Abort, Event, Status};
use lusd_sam::{Response, ScsiCommand, Transport};

use crate::commands::{io_queue, receive, replies, task};
use crate::host::Reply::Completed;
use crate::host::{Command, Host, LIMITS};

const STEP: u32 = LIMITS.deallocate_blocks_max;

/// Sends a Deallocate, and returns its first task.
fn deallocate(host: &mut Host, ranges: &[(u64, u32)]) -> ScsiCommand {
    let encode =
        |(lba, blocks): &(u64, u32)| (u128::from(*lba) << 64 | u128::from(*blocks) << 32).to_le_bytes();
    let data: Vec<u8> = ranges.iter().flat_map(encode).collect();
    let command = Command::new(9, 1, data.len() as u32).dword(10, ranges.len() as u32 - 1).dword(11, 4);
    task(host, command, &data)
}

/// Completes a task, and returns its extents.
fn execute(host: &mut Host, step: &ScsiCommand) -> Vec<(u64, u32)> {
    let list = receive(host, step).unwrap();
    host.queue.respond(step.tag, Response::default());
    let descriptors = list[8..].as_chunks().0.iter().map(|bytes| u128::from_be_bytes(*bytes));
    descriptors.map(|words| ((words >> 64) as u64, (words >> 32) as u32)).collect()
}

#[test]
fn large_deallocate_is_cut_at_aligned_blocks_from_its_end() {
    let (mut host, size) = (io_queue(0), u64::from(STEP));
    let first = deallocate(&mut host, &[(100, 2 * STEP), (9 * size, STEP - 1), (3, 4)]);
    let mut steps = vec![execute(&mut host, &first)];
    while let Some(Event::Command(next)) = host.poll() {
        assert!(host.replies().is_empty() && next.tag != first.tag);
        steps.push(execute(&mut host, &next));
    }
    assert_eq!(
        steps,
        [
            vec![(9 * size, STEP - 1)],
            vec![(2 * size, 100)],
            vec![(size, STEP)],
            vec![(3, 4), (100, STEP - 100)]
        ]
    );
    assert_eq!(host.replies(), [Completed(1, Status::SUCCESS)]);
}

#[test]
fn abort_during_or_after_a_step_prevents_the_next() {
    for is_during in [true, false] {
        let mut host = io_queue(0);
        let first = deallocate(&mut host, &[(0, 2 * STEP)]);
        assert!(!is_during || matches!(host.queue.abort(1), Abort::Task(_)));
        execute(&mut host, &first);
        assert!(is_during || host.queue.abort(1) == Abort::Aborted);
        assert_eq!(replies(&mut host), [Completed(1, Status::ABORT_REQUESTED)]);
    }
}

#[test]
fn next_step_does_not_reach_another_disk_with_the_same_id() {
    let mut host = io_queue(0);
    let first = deallocate(&mut host, &[(0, 2 * STEP)]);
    host.queue.recheck_namespaces(|_| Err(Status::INVALID_NAMESPACE));
    host.queue.recheck_namespaces(|_| Ok(LIMITS));
    execute(&mut host, &first);
    assert_eq!(replies(&mut host), [Completed(1, Status::INVALID_NAMESPACE)]);
}
