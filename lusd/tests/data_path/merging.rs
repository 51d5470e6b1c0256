//! Adjacent commands of a session are one request, but each of them is still a command.

use std::sync::{Arc, Mutex};

use bytes::BytesMut;
use lusd_block::backend::{Backend, BackendFuture, MergeLimits, Preparation, Primitive, Submitted};
use lusd_block::gate::LuEpoch;
use lusd_block::lu::Unit;
use lusd_block::shard::ShardContext;
use lusd_completion::{CompletionQueue, Errno, Op, OpBuffers};
use lusd_scsi::BlockSize;

use crate::clock;
use crate::gateway::{Gateway, OTHER_HOST, limits, until};
use crate::initiator::{Command, Initiator, pattern};

const LOGICAL_UNIT_RESET: u8 = 5;
const READ_ERROR: (u8, u8, u8) = (3, 0x11, 0);
const WRITE_ERROR: (u8, u8, u8) = (4, 0x0c, 0);

struct Request {
    queue: Arc<CompletionQueue>,
    token: u64,
    op: Primitive,
}

impl Request {
    /// The first block, and the number of blocks.
    fn blocks(&self) -> (u32, u32) {
        let (offset, len) = match &self.op {
            Primitive::Read { offset, len } => (*offset, *len),
            Primitive::Write { offset, data } => (*offset, data.len()),
            other => panic!("no test sends {other:?}"),
        };
        ((offset / 512) as u32, (len / 512) as u32)
    }

    /// Completes a read with the data of its first `blocks`, or a write.
    fn succeed_with(self, blocks: u32) {
        let mut op = Op::new(&self.queue, self.token, None, OpBuffers::None, 0);
        if let Primitive::Read { .. } = self.op {
            op.set_buffers(OpBuffers::Read(BytesMut::from(&data_of(self.blocks().0, blocks)[..])));
        }
        op.end(0);
    }

    fn succeed(self) {
        let (_, blocks) = self.blocks();
        self.succeed_with(blocks);
    }

    fn fail(self, errno: Errno) {
        self.queue.complete(self.token, Err(errno));
    }
}

fn data_of(first: u32, blocks: u32) -> Vec<u8> {
    (first..first + blocks).flat_map(|block| pattern(block, 512)).collect()
}

/// A back end whose requests wait for the test. Each preparation holds `prepared`.
#[derive(Clone, Default)]
struct Scripted {
    requests: Arc<Mutex<Vec<Request>>>,
    prepared: Arc<()>,
}

impl Scripted {
    /// Waits for the next request, which must have these blocks.
    #[track_caller]
    fn expect(&self, first: u32, blocks: u32) -> Request {
        until("a request arrives", || !self.requests.lock().unwrap().is_empty());
        let request = self.requests.lock().unwrap().remove(0);
        assert_eq!(request.blocks(), (first, blocks));
        request
    }

    fn is_idle(&self) -> bool {
        self.requests.lock().unwrap().is_empty()
    }
}

impl Backend for Scripted {
    fn submit(&self, shard: &ShardContext, op: Primitive, token: u64) -> Submitted {
        self.requests.lock().unwrap().push(Request { queue: shard.queue.clone(), token, op });
        Submitted::Pending
    }

    fn merge_limits(&self) -> Option<MergeLimits> {
        Some(MergeLimits { boundary: 1 << 20, read_max: 1 << 20, write_max: 1 << 20 })
    }

    fn prepare_write(&self) -> Option<Preparation> {
        Some(Box::new(self.prepared.clone()))
    }

    fn extents(&self, _: u64, _: u64) -> BackendFuture<Vec<(u64, u64)>> {
        unreachable!("the test sends no GET LBA STATUS")
    }
}

fn read(block: u32) -> Command {
    Command::read(block, 1)
}

fn write(block: u32) -> Command {
    Command::write(block, &data_of(block, 1)).all_immediate()
}

/// A session that has the blocks 0 to 3 in flight singly, so that its next commands wait for each other.
struct Stream {
    host: Initiator,
    disk: Scripted,
    unit: Arc<Unit>,
    command: fn(u32) -> Command,
    first: Vec<Request>,
    gateway: Gateway,
}

impl Stream {
    fn begin(command: fn(u32) -> Command) -> Self {
        let (gateway, disk) = (Gateway::start(limits(), 1), Scripted::default());
        let unit = gateway.unit(64 << 20, BlockSize::B512, disk.clone());
        gateway.publish_luns(&[(0, &unit)]);
        let mut host = gateway.session();
        let first = Vec::from_iter((0..4).map(|block| {
            host.submit(&command(block));
            disk.expect(block, 1)
        }));
        Self { host, disk, unit, command, first, gateway }
    }

    /// Sends the commands for the next blocks, and returns their tags when the daemon has them. The clock must be paused.
    fn send<const N: usize>(&mut self) -> [u32; N] {
        let tags = std::array::from_fn(|number| self.host.submit(&(self.command)(4 + number as u32)));
        self.host.ping();
        tags
    }

    /// Returns the tags and the request of the blocks 4 to 6.
    fn merge(&mut self) -> ([u32; 3], Request) {
        let _paused = clock::pause();
        (self.send(), self.disk.expect(4, 3))
    }
}

impl Drop for Stream {
    fn drop(&mut self) {
        self.first.drain(..).for_each(Request::succeed);
    }
}

#[test]
fn each_member_of_a_merged_read_gets_its_own_data() {
    let mut stream = Stream::begin(read);
    let (tags, request) = stream.merge();
    request.succeed();
    for (tag, block) in tags.into_iter().zip(4..) {
        assert!(stream.host.answer(tag).good().data == data_of(block, 1));
    }
}

#[test]
fn merged_write_has_its_members_in_order_and_none_is_acknowledged_early() {
    let mut stream = Stream::begin(write);
    let idle = Arc::strong_count(&stream.disk.prepared);
    let (tags, request) = stream.merge();
    assert!(matches!(&request.op, Primitive::Write { data, .. } if *data == data_of(4, 3)));
    stream.host.assert_stays_quiet();
    request.succeed();
    tags.into_iter().for_each(|tag| drop(stream.host.answer(tag).good()));
    until("snapshots no longer wait", || Arc::strong_count(&stream.disk.prepared) == idle);
}

#[test]
fn held_write_keeps_snapshots_waiting_and_starts_by_itself() {
    let mut stream = Stream::begin(write);
    let (idle, paused) = (Arc::strong_count(&stream.disk.prepared), clock::pause());
    let [tag] = stream.send();
    assert!(stream.disk.is_idle());
    assert_eq!((Arc::strong_count(&stream.disk.prepared), stream.unit.gate.in_flight()), (idle + 1, 5));
    drop(paused);
    stream.disk.expect(4, 1).succeed();
    stream.host.answer(tag).good();
}

#[test]
fn commands_of_another_session_do_not_join_a_stream() {
    let mut stream = Stream::begin(read);
    let mut other = stream.gateway.session_of(OTHER_HOST, "");
    let _paused = clock::pause();
    stream.send::<2>();
    let tag = other.submit(&read(6));
    stream.disk.expect(6, 1).succeed();
    other.answer(tag).good();
    stream.host.submit(&read(6));
    stream.disk.expect(4, 3).succeed();
}

#[test]
fn error_of_one_member_does_not_become_that_of_another() {
    for (command, error) in [(read as fn(u32) -> Command, READ_ERROR), (write, WRITE_ERROR)] {
        let mut stream = Stream::begin(command);
        let ([before, bad, after], request) = stream.merge();
        request.fail(Errno::EIO);
        stream.disk.expect(4, 1).succeed();
        stream.disk.expect(5, 1).fail(Errno::EIO);
        stream.disk.expect(6, 1).succeed();
        stream.host.answer(before).good();
        assert_eq!(stream.host.answer(bad).code(), error);
        stream.host.answer(after).good();
    }
}

#[test]
fn short_merged_read_is_repeated_singly() {
    let mut stream = Stream::begin(read);
    let ([first, ..], request) = stream.merge();
    request.succeed_with(2);
    (4..7).for_each(|block| stream.disk.expect(block, 1).succeed());
    assert!(stream.host.answer(first).good().data == data_of(4, 1));
}

#[test]
fn write_whose_outcome_is_unknown_or_whose_lu_is_lost_is_not_repeated() {
    for is_lost in [false, true] {
        let mut stream = Stream::begin(write);
        let (_, request) = stream.merge();
        if is_lost {
            stream.unit.lost(LuEpoch(1), false);
        }
        request.fail(if is_lost { Errno::EIO } else { Errno::ETIMEDOUT });
        stream.first.drain(..).for_each(Request::succeed);
        until("all writes have left the gate", || stream.unit.gate.in_flight() == 0);
        assert!(stream.disk.is_idle());
    }
}

#[test]
fn held_writes_start_before_the_response_to_an_abort_or_a_reset_and_lock_their_blocks() {
    for is_reset in [false, true] {
        let mut stream = Stream::begin(write);
        let mut other = stream.gateway.session_of(OTHER_HOST, "");
        let paused = clock::pause();
        let [tag, _] = stream.send();
        assert!(stream.disk.is_idle());
        assert_eq!(if is_reset { other.tmf(LOGICAL_UNIT_RESET, 0) } else { stream.host.abort(0, tag) }, 0);
        assert!(!stream.disk.is_idle(), "a write would start after its end");
        let request = stream.disk.expect(4, 2);
        drop(paused);
        other.clear_attentions(0);
        let newer = other.submit(&write(4));
        other.assert_stays_quiet();
        assert!(stream.disk.is_idle(), "a newer write has passed the old one");
        request.succeed();
        stream.disk.expect(4, 1).succeed();
        other.answer(newer).good();
    }
}

#[test]
fn aborted_member_of_a_failed_write_is_not_repeated() {
    let mut stream = Stream::begin(write);
    let ([first, aborted, last], request) = stream.merge();
    assert_eq!(stream.host.abort(0, aborted), 0);
    request.fail(Errno::EIO);
    [4, 6].into_iter().for_each(|block| stream.disk.expect(block, 1).succeed());
    [first, last].into_iter().for_each(|tag| drop(stream.host.answer(tag).good()));
    assert!(stream.disk.is_idle());
}
