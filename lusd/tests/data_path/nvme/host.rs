//! A scripted NVMe host. The host reads its sockets, and so answers pings, only inside its own methods.

use std::io::{ErrorKind, Read};
use std::net::TcpStream;
use std::time::Duration;

use lus_load::nvme::connection::{Connection, Controller, Parameters};
use lus_load::nvme::field;
use lus_load::nvme::queue::Response;
use lus_load::nvme::request::{Request, op};
use rustix::event::{PollFd, PollFlags, Timespec};

use super::Fabric;
use crate::clock;
use crate::gateway::TEST_TIMEOUT;

/// Statuses: the type in the high byte, the code in the low byte.
pub(super) mod status {
    pub(crate) const INVALID_OPCODE: u16 = 0x001;
    pub(crate) const ABORT_REQUESTED: u16 = 0x007;
    pub(crate) const FAILED_FUSED: u16 = 0x009;
    pub(crate) const MISSING_FUSED: u16 = 0x00a;
    pub(crate) const INVALID_NAMESPACE: u16 = 0x00b;
    pub(crate) const SEQUENCE_ERROR: u16 = 0x00c;
    pub(crate) const WRITE_PROTECTED: u16 = 0x020;
    pub(crate) const LBA_OUT_OF_RANGE: u16 = 0x080;
    pub(crate) const EVENT_LIMIT: u16 = 0x105;
    pub(crate) const CONTROLLER_BUSY: u16 = 0x181;
    pub(crate) const INVALID_PARAMETERS: u16 = 0x182;
    pub(crate) const INVALID_HOST: u16 = 0x184;
    pub(crate) const COMPARE_FAILURE: u16 = 0x285;
}

pub(super) const ANA_LOG: u8 = 0x0c;
pub(super) const OPTIMIZED: u8 = 1;
pub(super) const NON_OPTIMIZED: u8 = 2;

/// Creates a command for namespace 1 that sends `data` for the blocks at `lba`.
pub(super) fn with_data(opcode: u8, lba: u64, data: &[u8]) -> Request {
    Request::blocks(opcode, 1, lba, data.len() as u32 / 512).writing(data.to_vec())
}

pub(super) fn write(lba: u64, data: &[u8]) -> Request {
    with_data(op::WRITE, lba, data)
}

pub(super) fn read(lba: u64, blocks: u32) -> Request {
    Request::blocks(op::READ, 1, lba, blocks).reading(blocks * 512)
}

pub(super) fn deallocate(lba: u64, blocks: u32) -> Request {
    let range = [&[0; 4][..], &blocks.to_le_bytes(), &lba.to_le_bytes()].concat();
    Request::new(op::DATASET_MANAGEMENT, 1).dword(11, 4).writing(range)
}

pub(super) fn compare_and_write(lba: u64, expected: &[u8], new: &[u8]) -> [Request; 2] {
    let mut pair = [with_data(op::COMPARE, lba, expected), write(lba, new)];
    pair[0].entry[1] |= 1;
    pair[1].entry[1] |= 2;
    pair
}

/// Returns all bytes until the target closes the connection, which must happen long before the default KATO expires.
#[track_caller]
pub(super) fn read_until_closed(mut stream: &TcpStream) -> Vec<u8> {
    let (mut bytes, begun) = (Vec::new(), clock::now());
    if let Err(error) = stream.read_to_end(&mut bytes) {
        assert_eq!(error.kind(), ErrorKind::ConnectionReset);
    }
    assert!(clock::since(begun) < Duration::from_secs(10), "the connection stayed open");
    bytes
}

/// A controller with one I/O queue.
pub(super) struct Host {
    pub controller: Controller,
    pub io: Connection,
    /// False for a controller that its host has given up. Commands submitted then stand for those that the network delayed.
    pub answers_events: bool,
    /// The log pages that events have named, with their ids.
    pub events: Vec<(u8, Vec<u8>)>,
}

impl Host {
    pub(super) fn connect(fabric: &Fabric, daemon: usize, parameters: Parameters) -> Self {
        let mut controller = Controller::connect(fabric.socket(daemon), parameters).unwrap();
        assert_eq!(controller.request_queues(2).unwrap(), 2);
        let io = controller.connect_queue(fabric.socket(daemon), 1, 127).unwrap();
        controller.enable_events().unwrap();
        // The admin queue is processed in order, so the target now has the event request.
        controller.keep_alive().unwrap();
        Self { controller, io, answers_events: true, events: Vec::new() }
    }

    pub(super) fn submit(&mut self, request: Request) -> u16 {
        let id = self.io.queue.submit(request);
        self.io.flush().unwrap();
        id
    }

    /// Processes the input that arrives within `timeout` of real time. Returns false if there is none.
    #[track_caller]
    fn serve(&mut self, timeout: Duration) -> bool {
        if self.answers_events {
            self.events.extend(self.controller.answer_event().unwrap());
        }
        let mut sockets =
            [&self.controller.admin, &self.io].map(|queue| PollFd::new(&queue.stream, PollFlags::IN));
        let timeout = Timespec::try_from(timeout).unwrap();
        rustix::io::retry_on_intr(|| rustix::event::poll(&mut sockets, Some(&timeout))).unwrap();
        let [admin, io] = sockets.map(|socket| !socket.revents().is_empty());
        if io {
            self.io.receive().unwrap();
        }
        if admin {
            self.controller.admin.receive().unwrap();
        }
        admin || io
    }

    #[track_caller]
    pub(super) fn serve_until(&mut self, what: &str, condition: impl Fn(&Self) -> bool) {
        let begun = clock::now();
        while !condition(self) {
            assert!(clock::since(begun) < Duration::from_secs(20), "timed out waiting until {what}");
            if !self.serve(Duration::ZERO) {
                clock::pass(clock::STEP);
            }
        }
    }

    #[track_caller]
    pub(super) fn serve_for(&mut self, time: Duration) {
        let begun = clock::now();
        self.serve_until("the time has passed", |_| clock::since(begun) >= time);
    }

    /// Lets `seconds` pass, and keeps the controller alive.
    pub(super) fn stay(&mut self, seconds: u32) {
        for _ in 0..seconds {
            clock::coarsely(|| self.serve_for(Duration::from_secs(1)));
            self.controller.keep_alive().unwrap();
        }
    }

    #[track_caller]
    pub(super) fn wait(&mut self, id: u16) -> Response {
        loop {
            if let Some(response) = self.io.take_response(id) {
                return response;
            }
            assert!(self.serve(TEST_TIMEOUT), "no response");
        }
    }

    #[track_caller]
    pub(super) fn run(&mut self, request: Request) -> Response {
        let id = self.submit(request);
        self.wait(id)
    }

    #[track_caller]
    pub(super) fn good(&mut self, request: Request) -> Vec<u8> {
        let response = self.run(request);
        assert!(response.status == 0, "status {:03x}h", response.status);
        response.data
    }

    #[track_caller]
    pub(super) fn admin(&mut self, request: Request) -> Response {
        self.controller.admin.execute_ok(request).unwrap()
    }

    #[track_caller]
    pub(super) fn assert_reads(&mut self, lba: u64, expected: &[u8]) {
        let data = self.good(read(lba, expected.len() as u32 / 512));
        assert!(data == expected, "read {:02x?}..., expected {:02x?}...", &data[..4], &expected[..4]);
    }

    #[track_caller]
    pub(super) fn assert_path_error(&mut self, id: u16) {
        let response = clock::coarsely(|| self.wait(id));
        assert!(response.status >> 8 == 3 && !response.do_not_retry, "{response:x?}");
    }

    /// Waits for an event that names `log`, and returns the page.
    #[track_caller]
    pub(super) fn wait_for_event(&mut self, log: u8) -> Vec<u8> {
        self.serve_until("the event arrives", |host| host.events.iter().any(|event| event.0 == log));
        self.events.drain(..).find(|event| event.0 == log).unwrap().1
    }

    /// Reads the ANA state of namespace 1.
    pub(super) fn ana_state(&mut self) -> u8 {
        let log = self.admin(Request::get_log(ANA_LOG, 16 << 10)).data;
        let mut group = &log[16..];
        for _ in 0..field(&log, 8, 2) {
            let count = field(group, 4, 4) as usize;
            if count > 0 && field(group, 32, 4) == 1 {
                return group[16];
            }
            group = &group[32 + 4 * count..];
        }
        panic!("namespace 1 is in no ANA group");
    }
}
