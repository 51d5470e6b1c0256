//! Copy: its checks, its steps, and the memory that waiting copies hold.

use bytes::Bytes;
use lusd_nvme::{Abort, Event, NamespaceLimits, Status};
use lusd_sam::{Response, ScsiCommand, Transport};
use proptest::prelude::*;

use crate::commands::{io_queue, receive, replies};
use crate::host::Reply::{Completed, R2t};
use crate::host::{Command, Host, INACCESSIBLE_NSID, INACTIVE_NSID, LARGE_BLOCK_NSID, copy_entries, limits};

/// Blocks in 1 MiB.
const MIB: u32 = 2048;
/// The source blocks from here on hold zeroes.
const ZEROES: u64 = 1 << 30;
const READ: u8 = 0x88;
const WRITE: u8 = 0x8a;
const ZERO: u8 = 0x93;

/// An opcode, a namespace, a first block and a number of blocks.
type Step = (u8, u32, u64, u32);
/// A namespace, a first block and a number of blocks.
type Source = (u32, u64, u32);

fn step_of(task: &ScsiCommand) -> Step {
    let lba = u64::from_be_bytes(task.cdb[2..10].try_into().unwrap());
    (task.cdb[0], (task.lun >> 48) as u32, lba, u32::from_be_bytes(task.cdb[10..14].try_into().unwrap()))
}

/// The contents of a source range. Each block begins with its address.
fn contents((nsid, lba, blocks): Source) -> Vec<u8> {
    let mut data = vec![0; blocks as usize * 512];
    for (block, lba) in data.chunks_mut(512).zip(lba..ZEROES) {
        block[..8].copy_from_slice(&(u64::from(nsid) << 32 | lba).to_be_bytes());
    }
    data
}

/// Sends a Copy in the format 2 to namespace 1.
fn send(host: &mut Host, cid: u16, lba: u64, sources: &[Source]) {
    host.send(Command::copy(cid, 2, lba, sources.len()), &copy_entries(sources));
}

#[track_caller]
fn next_task(host: &mut Host) -> ScsiCommand {
    match host.poll() {
        Some(Event::Command(task)) => task,
        other => panic!("{other:?}, {:?}", host.replies()),
    }
}

/// Completes a task, and returns its step with the data that it has written.
fn execute(host: &mut Host, task: &ScsiCommand) -> (Step, Vec<u8>) {
    let step @ (opcode, nsid, lba, blocks) = step_of(task);
    let (written, data_in) = match opcode {
        READ => (Vec::new(), contents((nsid, lba, blocks)).into()),
        WRITE => (receive(host, task).unwrap().to_vec(), Bytes::new()),
        _ => (vec![0; blocks as usize * 512], Bytes::new()),
    };
    host.queue.respond(task.tag, Response { data_in, ..Response::default() });
    (step, written)
}

/// Executes steps until one that `is_wanted` is offered.
fn run_until(host: &mut Host, is_wanted: impl Fn(Step) -> bool) -> ScsiCommand {
    loop {
        let task = next_task(host);
        if is_wanted(step_of(&task)) {
            return task;
        }
        execute(host, &task);
    }
}

fn is_read((opcode, .., blocks): Step) -> bool {
    opcode == READ && blocks > 0
}

/// Runs a whole copy, checks the destination's data, and returns the steps.
fn copy(lba: u64, sources: &[Source]) -> Vec<Step> {
    let (mut host, mut steps) = (io_queue(0), Vec::new());
    let expected = sources.iter().map(|source| contents(*source)).collect::<Vec<_>>().concat();
    let mut destination = vec![0xff; expected.len()];
    send(&mut host, 1, lba, sources);
    while let Some(Event::Command(task)) = host.poll() {
        let (step, written) = execute(&mut host, &task);
        if step.0 != READ {
            destination[(step.2 - lba) as usize * 512..][..written.len()].copy_from_slice(&written);
        }
        steps.push(step);
    }
    assert_eq!((host.replies(), host.completion.0), (vec![Completed(1, Status::SUCCESS)], 0));
    assert!(destination == expected, "{steps:?}");
    steps
}

#[test]
fn copy_probes_the_end_of_each_namespace_and_then_takes_whole_objects() {
    let mib = u64::from(MIB);
    let steps = copy(8 * mib, &[(2, 0, 10 * MIB)]);
    assert_eq!(steps[..2], [(READ, 1, 18 * mib, 0), (READ, 2, 10 * mib, 0)]);
    assert_eq!(steps[2..4], [(READ, 2, 0, 8 * MIB), (WRITE, 1, 8 * mib, 8 * MIB)]);
    assert_eq!(steps[4..], [(READ, 2, 8 * mib, 2 * MIB), (WRITE, 1, 16 * mib, 2 * MIB)]);
}

#[test]
fn small_ranges_are_gathered_into_one_write() {
    let steps = copy(100, &[(2, 7, 1), (3, 9, 2), (1, 0, 3)]);
    assert_eq!(steps[1..], [(READ, 2, 7, 1), (READ, 3, 9, 2), (READ, 1, 0, 3), (WRITE, 1, 100, 6)]);
}

#[test]
fn zeroes_become_write_zeroes_within_the_limit_of_the_destination() {
    let mib = u64::from(MIB);
    let steps = copy(0, &[(2, ZEROES - 1, 4 * MIB)]);
    assert_eq!(steps[2..], [(WRITE, 1, 0, MIB), (ZERO, 1, mib, 3 * MIB)]);
    assert_eq!(copy(0, &[(2, ZEROES, 1), (3, ZEROES, 1)]).last(), Some(&(ZERO, 1, 0, 2)));
    let limit = limits(1).unwrap().write_zeroes_blocks_max.into();
    assert_eq!(copy(limit - 1, &[(2, ZEROES, 3)])[2..], [(ZERO, 1, limit - 1, 1), (ZERO, 1, limit, 2)]);
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(32))]
    #[test]
    fn destination_gets_the_ranges_in_order_and_is_cut_only_at_whole_mibs(
        lba in 0..3 * u64::from(MIB),
        sources in prop::collection::vec(
            (2..4u32, prop_oneof![0..9999u64, ZEROES - 4000..ZEROES], prop_oneof![1..20u32, 1..5 * MIB]),
            1..4,
        ),
    ) {
        for (opcode, _, start, blocks) in copy(lba, &sources) {
            prop_assert!(blocks <= 8 * MIB && (opcode == READ || start == lba || start % u64::from(MIB) == 0));
        }
    }
}

#[test]
fn format_0_reads_its_own_namespace_and_its_ranges_may_follow_an_r2t() {
    let mut host = io_queue(0);
    host.send(Command::copy(1, 0, 50, 1), &[]);
    let [R2t { cid: 1, tag, len: 32 }] = replies(&mut host)[..] else { panic!("no R2T") };
    host.send_data(1, tag, 0, &copy_entries(&[(2, 7, 3)]));
    assert_eq!(step_of(&run_until(&mut host, is_read)), (READ, 1, 7, 3));
}

#[test]
fn invalid_copy_fails_before_any_step() {
    let valid = (2, 0, 1);
    for (format, lba, sources, status) in [
        (1, 0, vec![valid], Status::INVALID_FIELD),
        (3, 0, vec![valid], Status::INVALID_FIELD),
        (2, 0, vec![valid; 129], Status::SIZE_LIMIT_EXCEEDED),
        (2, 0, vec![(2, 0, 16 * MIB), valid], Status::SIZE_LIMIT_EXCEEDED),
        (2, 0, vec![valid, (0, 0, 1)], Status::INVALID_NAMESPACE),
        (2, 0, vec![valid, (u32::MAX, 0, 1)], Status::INVALID_NAMESPACE),
        (2, 0, vec![valid, (INACTIVE_NSID, 0, 1)], Status::INVALID_FIELD),
        (2, 0, vec![valid, (INACCESSIBLE_NSID, 0, 1)], Status::PATH_ERROR),
        (2, 0, vec![valid, (LARGE_BLOCK_NSID, 0, 1)], Status::INCOMPATIBLE_NAMESPACE),
        (2, 10, vec![valid, (1, 11, 1)], Status::OVERLAPPING_RANGE),
        (0, 10, vec![(2, 9, 2)], Status::OVERLAPPING_RANGE),
        (2, u64::MAX, vec![valid], Status::LBA_OUT_OF_RANGE),
        (2, 0, vec![valid, (2, u64::MAX, 1)], Status::LBA_OUT_OF_RANGE),
    ] {
        let mut host = io_queue(0);
        host.send(Command::copy(1, format, lba, sources.len()), &copy_entries(&sources));
        assert!(host.poll().is_none(), "{sources:?}");
        host.advance_ms(100);
        assert_eq!(host.replies(), [Completed(1, status)], "{sources:?}");
    }
    let mut host = io_queue(0);
    host.send(Command::copy(1, 2, 0, 2).dword(8, 32), &copy_entries(&[valid]));
    assert_eq!(replies(&mut host), [Completed(1, Status::SGL_LENGTH_INVALID)]);
    host.queue.allow_copy(false, 0);
    send(&mut host, 2, 0, &[valid]);
    assert_eq!(replies(&mut host), [Completed(2, Status::INVALID_OPCODE)]);
    copy(10, &[(1, 9, 1), (1, 12, 1)]);
}

#[test]
fn failed_copy_names_the_first_range_that_it_has_not_copied() {
    const RESERVATION_CONFLICT: u8 = 0x18;
    let mut host = io_queue(0);
    send(&mut host, 1, 0, &[(2, 0, MIB), (2, 0, MIB), (3, 0, MIB)]);
    let write = run_until(&mut host, |step| step == (WRITE, 1, 2 * u64::from(MIB), MIB));
    host.queue.respond(write.tag, Response { status: RESERVATION_CONFLICT, ..Response::default() });
    assert_eq!(
        (replies(&mut host), host.completion.0),
        (vec![Completed(1, Status::RESERVATION_CONFLICT)], 2)
    );
}

#[test]
fn short_read_is_not_written() {
    let mut host = io_queue(0);
    send(&mut host, 1, 0, &[(2, 0, 2)]);
    let read = run_until(&mut host, is_read);
    host.queue.respond(read.tag, Response { data_in: vec![1; 512].into(), ..Response::default() });
    assert_eq!(replies(&mut host), [Completed(1, Status::INTERNAL)]);
}

#[test]
fn abort_during_or_after_the_read_prevents_the_write() {
    for is_during in [true, false] {
        let mut host = io_queue(0);
        send(&mut host, 1, 0, &[(2, 0, 8)]);
        let read = run_until(&mut host, is_read);
        assert!(!is_during || matches!(host.queue.abort(1), Abort::Task(request) if request.lun == read.lun));
        execute(&mut host, &read);
        assert!(is_during || host.queue.abort(1) == Abort::Aborted);
        assert_eq!(replies(&mut host), [Completed(1, Status::ABORT_REQUESTED)]);
    }
}

#[test]
fn no_step_follows_once_a_namespace_has_been_inactive_or_has_another_disk() {
    for (changed, status) in [(1, Status::INVALID_NAMESPACE), (2, Status::INVALID_FIELD)] {
        let other_disk = NamespaceLimits { disk: 77, ..limits(changed).unwrap() };
        for found in [Err(Status::INVALID_NAMESPACE), Ok(other_disk)] {
            let mut host = io_queue(0);
            send(&mut host, 1, 0, &[(2, 0, 8)]);
            let read = run_until(&mut host, is_read);
            host.queue.recheck_namespaces(|nsid| if nsid == changed { found } else { limits(nsid) });
            host.queue.recheck_namespaces(limits);
            execute(&mut host, &read);
            assert_eq!(replies(&mut host), [Completed(1, status)]);
        }
    }
}

#[test]
fn copy_whose_ranges_arrive_after_the_reuse_of_its_source_fails_despite_a_newer_command() {
    let mut host = io_queue(0);
    host.send(Command::copy(1, 2, 0, 1), &[]);
    let [R2t { tag, .. }] = replies(&mut host)[..] else { panic!("no R2T") };
    host.queue.note_reused_namespace(2);
    host.send(Command::copy(2, 0, 100, 1).dword(1, 2), &copy_entries(&[(0, 0, 8)]));
    let write = run_until(&mut host, |step| step.0 == WRITE);
    execute(&mut host, &write);
    host.send_data(1, tag, 0, &copy_entries(&[(2, 0, 8)]));
    assert_eq!(replies(&mut host), [Completed(2, Status::SUCCESS), Completed(1, Status::INVALID_FIELD)]);
}

#[test]
fn each_step_is_dated_with_the_arrival_of_the_copy_however_long_ago() {
    let mut host = io_queue(0);
    send(&mut host, 1, 0, &[(2, 0, 8)]);
    let read = run_until(&mut host, is_read);
    host.advance_ms(1000);
    assert!(host.poll().is_none());
    let received = host.queue.held_since(read.tag);
    host.advance_ms(600_000);
    execute(&mut host, &read);
    let write = next_task(&mut host);
    assert!(received.is_some() && host.queue.held_since(write.tag) == received);
    execute(&mut host, &write);
    assert_eq!(replies(&mut host), [Completed(1, Status::SUCCESS)]);
}

/// Executes the probes that are due, and returns the reads, which stay in flight.
fn start_reads(host: &mut Host) -> Vec<ScsiCommand> {
    let mut reads = Vec::new();
    while let Some(Event::Command(task)) = host.poll() {
        if is_read(step_of(&task)) {
            host.queue.accept(task.tag, lusd_sam::DataOut::None);
            reads.push(task);
        } else {
            execute(host, &task);
        }
    }
    reads
}

#[test]
fn copies_of_one_source_hold_half_of_the_memory_and_do_not_delay_another_source() {
    let ids = |tasks: &[ScsiCommand]| Vec::from_iter(tasks.iter().map(|task| task.command_id));
    let mut host = io_queue(0);
    for (cid, source) in (1..).zip([2, 2, 2, 2, 2, 2, 3]) {
        host.advance_ms(1);
        send(&mut host, cid, 0, &[(source, 0, 4 * MIB)]);
    }
    let reads = start_reads(&mut host);
    assert_eq!(ids(&reads), [1, 2, 3, 4, 7]);
    execute(&mut host, &reads[0]);
    assert_eq!(ids(&start_reads(&mut host)), [5], "a write frees memory");
    host.queue.abandon(reads[1].tag);
    assert_eq!(ids(&start_reads(&mut host)), [6], "a failure frees memory");
}
