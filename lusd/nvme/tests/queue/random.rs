//! Drives a queue with a host and a task layer whose choices come from a byte string. The fuzz target `nvme` includes
//! this file.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

use bytes::BytesMut;
use lusd_nvme::{Abort, ConnectError, Event, Status};
use lusd_sam::{DataOut, Referenced, Response, ScsiCommand, TaskTag, TmfResponse, Transport};

use crate::host::{
    COMPARE, COPY, Command, Host, INACCESSIBLE_NSID, READ, Reply, WRITE, connect_data, copy_entries,
};

/// The data of a command.
fn pattern(cid: u16, len: u32) -> Vec<u8> {
    let mut data = [cid as u8, (cid >> 8) as u8, 1, 2, 3, 4, 5].repeat(len as usize / 7 + 1);
    data.truncate(len as usize);
    data
}

struct Run<'a> {
    choices: &'a [u8],
    /// The host damages some PDUs, so it cannot predict the replies.
    damages: bool,
    host: Host,
    next_cid: u16,
    /// The data length of each command without a completion.
    outstanding: BTreeMap<u16, u32>,
    /// The transfer tag and the unsent bytes of each R2T.
    requested: BTreeMap<u16, (u16, Range<usize>)>,
    tasks: Vec<ScsiCommand>,
    /// The identifiers of the Copy commands.
    copies: BTreeSet<u16>,
}

pub(crate) fn run(choices: &[u8], damages: bool) {
    let [digests, queue, choices @ ..] = choices else { return };
    let mut host = Host::new(digests & 3, digests >> 3);
    if !damages || queue & 3 != 0 {
        let connect = Command::connect((!damages || queue & 3 != 1).into());
        host = host.connect(connect.dword(11, u32::from(queue & 4) << 16 | 127));
    }
    let (outstanding, requested, tasks, copies) = Default::default();
    let mut run = Run { choices, damages, host, next_cid: 0, outstanding, requested, tasks, copies };
    while !run.choices.is_empty() {
        run.step();
    }
    run.finish();
}

impl Run<'_> {
    /// Returns a number below `count`, or 0 when the choices are used up.
    fn choose(&mut self, count: usize) -> usize {
        usize::from(*self.choices.split_off_first().unwrap_or(&0)) % count
    }

    fn step(&mut self) {
        match self.choose(16) {
            0..=2 if self.damages || self.outstanding.len() < 100 => self.send_commands(),
            3 | 4 => self.send_requested_data(),
            5 | 6 => self.read_replies(),
            7 | 8 => self.advance_task(),
            9 => self.abort(),
            10 => {
                self.host.chunk = [usize::MAX, 23, 100, 5000][self.choose(4)];
                self.host.advance_ms(60);
                self.host.queue.shrink_if_idle();
            }
            _ => {
                // The last bytes are still in the network.
                let late = [0, 0, 2, 300][self.choose(4)];
                let rest = self.host.unread.split_off(self.host.unread.len().saturating_sub(late));
                self.handle_event();
                self.host.unread.unsplit(rest);
            }
        }
    }

    fn send_commands(&mut self) {
        let blocks = [1, 8, 2, 40][self.choose(4)];
        let (any_opcode, any_fuse) =
            ([0, 1, 2, 5, 6, 8, 9, 0x0a, 0x0c, 0x0d, 0x0e, 0x7f, COPY][self.choose(13)], self.choose(4));
        match self.choose(8) {
            0 | 1 => self.send(READ, blocks, 0),
            2 => {
                self.send(COMPARE, blocks, 1);
                self.send(WRITE, blocks, 2);
            }
            3 => self.send(any_opcode, blocks, any_fuse as u8),
            4 => self.send(any_opcode, blocks, 0),
            5 => self.send_copy(),
            _ => self.send(WRITE, blocks, 0),
        }
    }

    /// Sends a Copy whose ranges are mostly valid.
    fn send_copy(&mut self) {
        self.next_cid += 1;
        let (cid, count, lba) = (self.next_cid, 1 + self.choose(4), [0, 2040, u64::MAX - 9][self.choose(3)]);
        let sources = Vec::from_iter((0..count).map(|_| {
            let nsid = if self.choose(8) == 1 { self.choose(10) } else { 1 + self.choose(3) };
            (nsid as u32, [9000, 9000, 5, u64::MAX - 9][self.choose(4)], [1, 8, 40, 300][self.choose(4)])
        }));
        let (command, mut data) =
            (Command::copy(cid, 2 * self.choose(2) as u32, lba, count), copy_entries(&sources));
        while self.choose(4) == 1 {
            let at = self.choose(data.len());
            data[at] = self.choose(256) as u8;
        }
        let start = self.host.unread.len();
        self.host.send(command, &data);
        self.damage(start);
        self.outstanding.insert(cid, data.len() as u32);
        self.copies.insert(cid);
    }

    fn send(&mut self, opcode: u8, blocks: u32, fuse: u8) {
        self.next_cid += 1;
        let (cid, len) = (self.next_cid, blocks * 512);
        let nsid = if self.choose(16) == 1 { INACCESSIBLE_NSID } else { 1 };
        let mut command = Command::io(opcode, cid, blocks).fuse(fuse).dword(1, nsid).dword(11, 4);
        let fits_capsule = opcode != 0x7f || len <= 8192;
        let mut data = if opcode & 1 != 0 && fits_capsule && self.choose(2) == 0 {
            pattern(cid, len)
        } else {
            Vec::new()
        };
        if self.damages && opcode == 0x7f {
            (command, data) = (Command::connect(blocks & 1), connect_data("nqn.h"));
        }
        while self.damages && self.choose(3) == 1 {
            command.0[self.choose(64)] = self.choose(256) as u8;
        }
        let start = self.host.unread.len();
        self.host.send(command, &data);
        self.damage(start);
        self.outstanding.insert(cid, len);
        self.copies.extend((opcode == COPY).then_some(cid));
    }

    fn damage(&mut self, start: usize) {
        while self.damages && self.choose(16) == 1 {
            let span = [8, 24, self.host.unread.len() - start][self.choose(3)];
            let (at, value) = (start + self.choose(span), self.choose(256));
            self.host.unread[at] = value as u8;
        }
    }

    fn send_requested_data(&mut self) {
        let next = if self.choose(2) == 0 { self.requested.pop_first() } else { self.requested.pop_last() };
        let Some((cid, (tag, rest))) = next else { return };
        let end = rest.start + rest.len().min([usize::MAX, 256, 12288][self.choose(3)]);
        let start = self.host.unread.len();
        self.host.send_data(cid, tag, rest.start, &pattern(cid, end as u32)[rest.start..]);
        self.damage(start);
        if end < rest.end {
            self.requested.insert(cid, (tag, end..rest.end));
        }
    }

    fn read_replies(&mut self) {
        for reply in self.host.replies() {
            match reply {
                Reply::R2t { cid, tag, len } => {
                    let earlier = self.requested.insert(cid, (tag, 0..len as usize));
                    assert!(self.damages || earlier.is_none() && len == self.outstanding[&cid]);
                }
                _ if self.damages => {}
                Reply::Data { cid, data, completes } => {
                    assert!(data == pattern(cid, self.outstanding[&cid]));
                    if completes {
                        self.outstanding.remove(&cid);
                    }
                }
                Reply::Completed(cid, _) => {
                    assert!(self.outstanding.remove(&cid).is_some(), "{cid} completed twice");
                    assert!(!self.requested.contains_key(&cid), "{cid} completed during its transfer");
                }
                other => panic!("unexpected {other:?}"),
            }
        }
    }

    /// Returns false if there was no event.
    fn handle_event(&mut self) -> bool {
        let Some(event) = self.host.poll() else { return false };
        let choice = self.choose(8);
        let queue = &mut self.host.queue;
        match event {
            Event::Connect(_) if choice == 1 => queue.reject_connect(ConnectError::Host),
            Event::Connect(_) => queue.accept_connect(1, false),
            Event::Request { cid, .. } if choice == 1 => queue.complete(cid, Err(Status::INVALID_FIELD)),
            Event::Request { cid, .. } => queue.complete_with_data(cid, vec![1; choice * 100]),
            Event::Command(command) => {
                let (tag, len, write) = (command.tag, command.expected_data_transfer_length, command.write);
                let buf = BytesMut::with_capacity(len as usize);
                self.tasks.push(command);
                match choice {
                    // The task waits for memory until it is ended.
                    1 => {}
                    _ if !write => queue.accept(tag, DataOut::None),
                    2 => queue.accept(tag, DataOut::None),
                    3 | 4 => queue.accept(tag, DataOut::Hold { len, buf }),
                    _ => match queue.accept_whole(tag, len).map(<[u8]>::to_vec) {
                        Some(data) => self.check_data(tag, &data),
                        None => queue.accept(tag, DataOut::Receive { len, buf }),
                    },
                }
            }
            Event::DataOut { tag, data } => self.check_data(tag, &data),
            Event::Attention { .. } | Event::AbortDone { .. } => {}
            Event::PathErrorWithheld => panic!("the host accepts path errors"),
            Event::DataOutFailed { .. } | Event::Closed(_) => assert!(self.damages, "{event:?}"),
        }
        true
    }

    fn check_data(&self, tag: TaskTag, data: &[u8]) {
        let task = self.tasks.iter().find(|task| task.tag == tag).expect("the task has not ended");
        let (cid, len) = (task.command_id as u16, task.expected_data_transfer_length);
        assert_eq!(data.len(), len as usize);
        match task.cdb[0] {
            _ if self.damages => {}
            // The reads of a copy have all returned the start of its pattern.
            _ if self.copies.contains(&cid) => assert!(data.iter().any(|byte| *byte != 0)),
            0x89 => assert!(data == [pattern(cid, len / 2), pattern(cid + 1, len / 2)].concat()),
            0x8a | 0x8f => assert!(data == pattern(cid, len)),
            _ => {}
        }
    }

    fn advance_task(&mut self) {
        if self.tasks.is_empty() {
            return;
        }
        let (index, choice) = (self.choose(self.tasks.len()), self.choose(8));
        if choice > 3 {
            return self.host.queue.solicit(self.tasks[index].tag);
        }
        let task = self.tasks.swap_remove(index);
        let data_in = pattern(task.command_id as u16, task.expected_data_transfer_length).into();
        self.host.queue.respond(
            task.tag,
            Response { status: [0, 0, 0x08, 0x18][choice], data_in, ..Response::default() },
        );
    }

    fn abort(&mut self) {
        let cid = self.next_cid.wrapping_sub(self.choose(8) as u16);
        let Abort::Task(request) = self.host.queue.abort(cid) else { return };
        let Referenced::Task(tag) = request.referenced else { panic!("{request:?}") };
        self.tasks.retain(|task| task.tag != tag);
        self.host.queue.cancel_data_out(tag);
        self.host.queue.abandon(tag);
        self.host.queue.tmf_response(request.command_id, TmfResponse::FunctionComplete);
    }

    fn finish(&mut self) {
        // A last command ends a fused Compare that waits for its Write.
        self.send(READ, 1, 0);
        loop {
            self.advance_task();
            self.read_replies();
            self.send_requested_data();
            let had_event = self.handle_event();
            self.host.advance_ms(100);
            if !had_event && self.tasks.len() + self.requested.len() + self.host.queue.output_len() == 0 {
                break;
            }
        }
        assert_eq!((self.host.unread.len(), self.host.queue.tasks_len()), (0, 0));
        assert!(
            self.damages || self.outstanding.len() + self.host.queue.outstanding() == 0,
            "{:?}",
            self.outstanding
        );
    }
}
