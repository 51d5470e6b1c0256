//! Invalid input ends the queue or fails one command, and gives the cause.

use lusd_nvme::{CloseReason, Event, Status};

use crate::commands::{io_queue, receive, replies, task};
use crate::host::Reply::{Completed, Initialized, Terminated};
use crate::host::{Command, Host, INACCESSIBLE_NSID, READ, WRITE, connect_data, ic_req};

#[track_caller]
fn assert_terminates(mut host: Host, status: u16, information: u32) {
    assert!(matches!(host.poll(), Some(Event::Closed(CloseReason::Protocol(_)))));
    assert_eq!(host.replies().last(), Some(&Terminated(status, information)));
    host.send(Command::io(READ, 999, 1), &[]);
    host.advance_ms(1000);
    assert_eq!(replies(&mut host), []);
}

#[test]
fn invalid_ic_req_is_terminated_with_the_field_offset() {
    for (at, value, status) in [(0, b'G', 1), (2, 24, 1), (4, 129, 1), (8, 1, 6), (10, 32, 1)] {
        let mut host = Host::new(0, 0);
        host.unread[at] = value;
        assert_terminates(host, status, at as u32);
    }
}

#[test]
fn ic_req_must_come_first_and_once() {
    let mut host = Host::new(0, 0);
    host.unread.clear();
    host.send(Command::connect(0), &[]);
    assert_terminates(host, 2, 0);
    let mut host = io_queue(3);
    host.unread.extend(ic_req(3, 0));
    assert_terminates(host, 2, 0);
}

#[test]
fn invalid_capsule_header_is_terminated() {
    for (at, value, status, information) in
        [(0, 5, 1, 0), (1, 2, 1, 1), (2, 71, 1, 2), (3, 68, 1, 3), (7, 0xff, 5, 0)]
    {
        let mut host = io_queue(0);
        host.send(Command::io(WRITE, 1, 1), &[0; 512]);
        host.unread[at] = value;
        assert_terminates(host, status, information);
    }
    let mut host = io_queue(1);
    host.send(Command::io(READ, 1, 1), &[]);
    host.unread[72..].fill(1);
    assert_terminates(host, 3, 0x0101_0101);
}

#[test]
fn data_that_does_not_match_its_r2t_is_terminated() {
    for (cid, tag, offset, len, status, information) in
        [(2, 0, 0, 512, 1, 8), (1, 7, 0, 512, 1, 10), (1, 0, 4, 4, 4, 0), (1, 0, 0, 516, 4, 0)]
    {
        let mut host = io_queue(0);
        let write = task(&mut host, Command::io(WRITE, 1, 1), &[]);
        receive(&mut host, &write);
        host.send_data(cid, tag, offset, &vec![0; len]);
        assert_terminates(host, status, information);
    }
}

#[test]
fn queue_overflow_and_duplicate_command_ids_are_terminated() {
    for (outstanding, cid, status, information) in [(128, 128, 2, 0), (3, 1, 1, 10)] {
        let mut host = io_queue(0);
        for cid in 0..outstanding {
            host.send(Command::io(READ, cid, 1).dword(1, INACCESSIBLE_NSID), &[]);
        }
        assert_eq!(replies(&mut host), []);
        host.send(Command::io(READ, cid, 1), &[]);
        assert_terminates(host, status, information);
    }
}

#[test]
fn termination_request_from_the_host_gets_no_reply() {
    let mut host = io_queue(0);
    host.send_pdu(2, &3u128.to_le_bytes(), &[]);
    assert!(matches!(host.poll(), Some(Event::Closed(CloseReason::Terminated(3, 0)))));
    assert_eq!(host.replies(), []);
}

#[test]
fn invalid_command_fails_without_reaching_the_task_layer() {
    let mut host = io_queue(3);
    let write = Command::io(WRITE, 1, 2);
    for (command, in_capsule, status) in [
        (write.dword(8, 512), 512, Status::SGL_LENGTH_INVALID),
        (write, 512, Status::SGL_LENGTH_INVALID),
        (write.dword(6, 4), 1024, Status::SGL_OFFSET_INVALID),
        (write.dword(9, 0), 0, Status::SGL_TYPE_INVALID),
        (write.dword(1, 0x4001), 1024, Status::INVALID_NAMESPACE),
        (write.fuse(2), 1024, Status::FUSED_MISSING),
        (Command::io(READ, 1, 1), 512, Status::SGL_TYPE_INVALID),
        (Command::io(READ, 1, 2049), 0, Status::INVALID_FIELD),
        (Command::new(9, 1, 16).dword(10, 1).dword(11, 4), 16, Status::SGL_LENGTH_INVALID),
        (Command::new(0x70, 1, 0), 0, Status::INVALID_OPCODE),
        (Command::new(0x7f, 1, 1024), 1024, Status::COMMAND_SEQUENCE_ERROR),
    ] {
        host.send(command, &vec![0; in_capsule]);
        assert_eq!(replies(&mut host), [Completed(1, status)]);
    }
}

#[test]
fn invalid_connect_names_the_parameter_and_leaves_the_queue_unconnected() {
    let too_long = format!("nqn.{}", "x".repeat(220));
    for (name, size, parameter) in
        [("nqn.h", 0, 44), ("nqn.h", 128, 44), ("nqn.\n", 31, 0x1_0200), (&too_long, 31, 0x1_0200)]
    {
        let mut host = Host::new(0, 0);
        host.send(Command::connect(1).dword(11, size), &connect_data(name));
        assert_eq!(replies(&mut host), [Initialized, Completed(0, Status::CONNECT_INVALID_PARAMETERS)]);
        assert_eq!(host.completion.0, parameter);
        host.send(Command::io(READ, 1, 1), &[]);
        assert_eq!(replies(&mut host), [Completed(1, Status::COMMAND_SEQUENCE_ERROR)]);
    }
}

#[test]
fn input_pauses_while_the_host_does_not_read() {
    let mut host = Host::new(0, 0);
    for _ in 0..4000 {
        host.send(Command::io(READ, 1, 1), &[]);
    }
    assert!(host.poll().is_none() && !host.unread.is_empty());
    assert!(host.queue.output_len() < 65 << 10);
    assert_eq!(host.replies().len() + replies(&mut host).len(), 4001);
}
