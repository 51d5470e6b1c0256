//! Translation, data transfer and completion of valid commands.

use std::io::IoSlice;

use bytes::{Bytes, BytesMut};
use lusd_nvme::{Abort, Event, Status};
use lusd_sam::{DataOut, Response, ScsiCommand, TmfResponse, Transport};

use crate::host::Reply::{Completed, Data, R2t};
use crate::host::{COMPARE, Command, Host, READ, Reply, WRITE};

pub(crate) fn io_queue(digests: u8) -> Host {
    Host::new(digests, 0).connect(Command::connect(1))
}

#[track_caller]
pub(crate) fn task(host: &mut Host, command: Command, in_capsule: &[u8]) -> ScsiCommand {
    host.send(command, in_capsule);
    match host.poll() {
        Some(Event::Command(command)) => command,
        other => panic!("{other:?}, {:?}", host.replies()),
    }
}

/// Accepts a write, and returns its data if that has arrived.
pub(crate) fn receive(host: &mut Host, command: &ScsiCommand) -> Option<BytesMut> {
    let len = command.expected_data_transfer_length;
    host.queue.accept(command.tag, DataOut::Receive { len, buf: BytesMut::with_capacity(len as usize) });
    host.poll().map(|event| match event {
        Event::DataOut { data, .. } => data,
        other => panic!("{other:?}"),
    })
}

/// Returns the replies to input that causes no event.
#[track_caller]
pub(crate) fn replies(host: &mut Host) -> Vec<Reply> {
    assert!(host.poll().is_none());
    host.replies()
}

fn respond(host: &mut Host, command: &ScsiCommand, status: u8, sense: &[u8]) {
    host.queue.respond(command.tag, Response { status, sense, ..Response::default() });
}

#[test]
fn commands_are_translated_to_cdbs() {
    for (command, cdb) in [
        (Command::io(READ, 1, 3).dword(11, 1), "88000000000100000007000000030000"),
        (Command::io(WRITE, 1, 1), "8a000000000000000007000000010000"),
        (Command::io(COMPARE, 1, 1), "8f020000000000000007000000010000"),
        (Command::new(0, 1, 0), "91000000000000000000000000000000"),
        (Command::new(8, 1, 0).dword(12, 0x200_ffff), "93010000000000000000000100000000"),
    ] {
        let task = task(&mut io_queue(0), command.dword(1, 300), &[]);
        assert_eq!((format!("{:?}", task.cdb).as_str(), task.lun), (cdb, 0x412c << 48));
    }
}

#[test]
fn deallocate_ignores_the_unused_part_of_its_buffer() {
    let mut host = io_queue(0);
    let mut ranges = [0xff; 4096];
    ranges[4..16].copy_from_slice(&[3, 0, 0, 0, 9, 0, 0, 0, 0, 0, 0, 0]);
    let unmap = task(&mut host, Command::new(9, 1, 4096).dword(11, 4), &ranges);
    assert_eq!(unmap.cdb[..10], [0x42, 0, 0, 0, 0, 0, 0, 0, 24, 0]);
    let list = receive(&mut host, &unmap).unwrap();
    assert_eq!(list[..], [0, 22, 0, 16, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 9, 0, 0, 0, 3, 0, 0, 0, 0]);
    host.send(Command::new(9, 2, 4096).dword(11, 3), &ranges);
    assert_eq!(replies(&mut host), [Completed(2, Status::SUCCESS)], "a hint deallocates nothing");
}

#[test]
fn read_data_is_sent_without_a_copy_and_the_head_wraps() {
    let mut host = io_queue(3);
    let data = Bytes::from(vec![7; 512]);
    for cid in 1..200 {
        let read = task(&mut host, Command::io(READ, cid, 1), &[]);
        host.queue.respond(read.tag, Response { data_in: data.clone(), ..Response::default() });
        let mut slices = [IoSlice::new(&[]); 4];
        assert_eq!(host.queue.fill_io_slices(&mut slices), 3);
        assert_eq!(slices[1].as_ptr(), data.as_ptr());
        assert_eq!(
            host.replies(),
            [Data { cid, data: data.to_vec(), completes: false }, Completed(cid, Status::SUCCESS)]
        );
        assert_eq!(host.completion.1, (cid + 1) % 128);
        assert!(data.is_unique());
    }
}

#[test]
fn long_output_survives_partial_sends() {
    let mut host = Host::new(0, 0).connect(Command::connect(1).dword(11, 0x4_007f));
    let mut expected = Vec::new();
    for cid in 0..1000 {
        let (read, data) = (task(&mut host, Command::io(READ, cid, 1), &[]), vec![cid as u8; 512]);
        host.queue.respond(read.tag, Response { data_in: data.clone().into(), ..Response::default() });
        expected.push(Data { cid, data, completes: true });
    }
    host.chunk = 97;
    assert!(host.replies() == expected);
}

#[test]
fn large_write_is_received_in_place() {
    let mut host = io_queue(3);
    let write = task(&mut host, Command::io(WRITE, 1, 128), &[]);
    receive(&mut host, &write);
    assert_eq!(host.replies(), [R2t { cid: 1, tag: 0, len: 65536 }]);
    host.send_data(1, 0, 0, &[7; 65536]);
    let rest = host.unread.split_off(100);
    assert!(host.poll().is_none());
    let destination = host.queue.read_target().buf.as_ptr();
    host.unread = rest;
    let Some(Event::DataOut { data, .. }) = host.poll() else { panic!("no data") };
    assert!(data.as_ptr() == destination && data[..] == [7; 65536]);
}

#[test]
fn receive_buffer_grows_under_load_and_shrinks_when_idle() {
    let mut host = io_queue(0);
    let write = task(&mut host, Command::io(WRITE, 1, 8), &[0; 4096]);
    receive(&mut host, &write).unwrap();
    respond(&mut host, &write, 0, &[]);
    assert_eq!(host.queue.read_target().limit, 65536);
    host.queue.shrink_if_idle();
    assert_eq!(host.queue.read_target().limit, 4096);
}

#[test]
fn data_with_a_wrong_digest_is_not_delivered() {
    let mut host = io_queue(2);
    host.send(Command::new(9, 1, 16).dword(11, 4), &[0; 16]);
    host.unread[80] ^= 1;
    assert_eq!(replies(&mut host), [Completed(1, Status::TRANSIENT_TRANSPORT_ERROR)]);
    host.send(Command::io(WRITE, 1, 1), &[0; 512]);
    host.unread[80] ^= 1;
    let Some(Event::Command(write)) = host.poll() else { panic!("no command") };
    assert_eq!(host.queue.accept_whole(write.tag, 512), None);
    host.queue.accept(write.tag, DataOut::Receive { len: 512, buf: BytesMut::with_capacity(512) });
    assert!(matches!(host.poll(), Some(Event::DataOutFailed { .. })));
}

#[test]
fn failures_are_translated_and_only_path_errors_are_delayed() {
    let mut host = io_queue(0);
    for (scsi_status, [key, asc, ascq], status, delay_ms) in [
        (0x08, [0; 3], Status::PATH_ERROR, 100),
        (0x28, [0; 3], Status::PATH_ERROR, 1000),
        (0x18, [0; 3], Status::RESERVATION_CONFLICT, 0),
        (0x02, [2, 0x04, 0x0a], Status::PATH_ERROR, 100),
        (0x02, [5, 0x21, 0], Status::LBA_OUT_OF_RANGE, 0),
        (0x02, [7, 0x27, 0], Status::WRITE_PROTECTED, 0),
        (0x02, [7, 0x27, 7], Status::CAPACITY_EXCEEDED, 0),
        // GOOD without the data.
        (0x00, [0; 3], Status::INTERNAL, 0),
    ] {
        let read = task(&mut host, Command::io(READ, 1, 1), &[]);
        respond(&mut host, &read, scsi_status, &[0xf0, 0, key, 0, 0, 0, 0, 10, 0, 0, 0, 0, asc, ascq]);
        for _ in 0..delay_ms {
            assert_eq!(host.replies(), []);
            host.advance_ms(1);
        }
        assert_eq!(host.replies(), [Completed(1, status)]);
    }
}

#[test]
fn refusals_of_a_namespace_are_delayed_ever_longer_until_one_of_its_writes_succeeds() {
    let mut host = io_queue(0);
    let refuse = |host: &mut Host, command: Command| {
        let refused = task(host, command, &[]);
        respond(host, &refused, 0x28, &[]);
    };
    let seconds_until_reply = |host: &mut Host| {
        (1..30).find(|_| {
            host.advance_ms(1000);
            host.replies() == [Completed(1, Status::PATH_ERROR)]
        })
    };
    let write = Command::io(WRITE, 1, 1);
    for seconds in [1, 1, 2, 4, 8, 8] {
        refuse(&mut host, write);
        assert_eq!(seconds_until_reply(&mut host), Some(seconds));
    }
    refuse(&mut host, write.dword(1, 2));
    assert_eq!(seconds_until_reply(&mut host), Some(1), "another namespace");
    refuse(&mut host, write);
    let accepted = task(&mut host, Command::io(WRITE, 2, 1), &[1; 512]);
    receive(&mut host, &accepted);
    respond(&mut host, &accepted, 0, &[]);
    assert_eq!(host.replies(), [Completed(2, Status::SUCCESS)]);
    assert_eq!(seconds_until_reply(&mut host), Some(1), "the delayed refusal");
    refuse(&mut host, write);
    assert_eq!(seconds_until_reply(&mut host), Some(1));
}

#[test]
fn aborted_write_completes_only_after_its_requested_data() {
    let mut host = io_queue(0);
    let write = task(&mut host, Command::io(WRITE, 1, 1), &[]);
    receive(&mut host, &write);
    assert_eq!(host.queue.abort(2), Abort::NotFound);
    let Abort::Task(request) = host.queue.abort(1) else { panic!("no task") };
    host.queue.abandon(write.tag);
    host.queue.tmf_response(request.command_id, TmfResponse::FunctionComplete);
    assert!(matches!(host.poll(), Some(Event::AbortDone { cid: 1, aborted: true })));
    assert_eq!(host.replies(), [R2t { cid: 1, tag: 0, len: 512 }]);
    host.send_data(1, 0, 0, &[0; 512]);
    assert_eq!(replies(&mut host), [Completed(1, Status::ABORT_REQUESTED)]);
}

#[test]
fn fused_pair_is_one_task_with_two_completions() {
    let mut host = io_queue(0);
    for (scsi_status, first, second) in [
        (0x00, Status::SUCCESS, Status::SUCCESS),
        (0x08, Status::PATH_ERROR, Status::PATH_ERROR),
        (0x02, Status::COMPARE_FAILURE, Status::FUSED_FAILED),
    ] {
        host.send(Command::io(COMPARE, 1, 1).fuse(1), &[1; 512]);
        let pair = task(&mut host, Command::io(WRITE, 2, 1).fuse(2), &[2; 512]);
        assert_eq!(format!("{:?}", pair.cdb), "89000000000000000007000000010000");
        assert_eq!(receive(&mut host, &pair).unwrap(), [[1u8; 512], [2; 512]].concat());
        respond(&mut host, &pair, scsi_status, &[0x72, 0xe, 0x1d, 0]);
        host.advance_ms(100);
        assert_eq!(host.replies(), [Completed(1, first), Completed(2, second)]);
    }
}

#[test]
fn half_of_a_fused_pair_is_never_executed() {
    let mut host = io_queue(0);
    let (compare, write) = (Command::io(COMPARE, 1, 1).fuse(1), Command::io(WRITE, 2, 1).fuse(2));
    for (commands, first, second) in [
        ([compare, write.dword(10, 8)], Status::FUSED_FAILED, Status::INVALID_FIELD),
        ([compare.dword(1, 0), write], Status::INVALID_NAMESPACE, Status::FUSED_FAILED),
        ([compare, write.fuse(3)], Status::FUSED_MISSING, Status::INVALID_FIELD),
    ] {
        for command in commands {
            host.send(command, &[0; 512]);
        }
        assert_eq!(replies(&mut host), [Completed(1, first), Completed(2, second)]);
    }
}

#[test]
fn log_page_is_cut_or_padded_to_the_requested_length() {
    let mut host = Host::new(3, 0).connect(Command::connect(0));
    for len in [8, 40000] {
        host.send(Command::new(2, 1, len).dword(10, (len / 4 - 1) << 16 | 0x0c), &[]);
        assert!(matches!(host.poll(), Some(Event::Request { cid: 1, .. })));
        let mut data = vec![7; 100];
        host.queue.complete_with_data(1, data.clone());
        data.resize(len as usize, 0);
        assert_eq!(host.replies(), [Data { cid: 1, data, completes: false }, Completed(1, Status::SUCCESS)]);
    }
}

#[test]
fn excess_data_of_a_reservation_command_is_limited() {
    use lusd_nvme::reservation::RELEASE;
    let mut host = io_queue(0);
    host.send(Command::new(RELEASE, 1, 1 << 20), &[]);
    assert_eq!(replies(&mut host), [Completed(1, Status::SGL_LENGTH_INVALID)]);
    task(&mut host, Command::new(RELEASE, 2, 16), &[0; 16]);
}
