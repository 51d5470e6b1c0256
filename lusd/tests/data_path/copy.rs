//! EXTENDED COPY within one LU and between two LUs on the same daemon.

use std::sync::{Arc, Mutex};

use lusd_block::backend::ram::RamStore;
use lusd_block::backend::{Backend, BackendFuture, Primitive, Submitted};
use lusd_block::lu::Unit;
use lusd_block::shard::ShardContext;
use lusd_scsi::BlockSize;

use crate::gateway::{Gateway, OTHER_HOST, limits, until};
use crate::initiator::{Command, Initiator, pattern, tmf};
use crate::throttle::iops;

const COPY_ABORTED: u8 = 0x0a;

fn target(unit: &Unit) -> Vec<u8> {
    let naa = unit.scsi.identity().naa();
    let naa = naa.as_bytes();
    let mut descriptor = vec![0; 32];
    (descriptor[0], descriptor[4], descriptor[5], descriptor[7]) = (0xe4, 1, 3, naa.len() as u8);
    descriptor[8..8 + naa.len()].copy_from_slice(naa);
    descriptor[30] = 2;
    descriptor
}

/// An EXTENDED COPY from the first of `units` to the last. Each segment is (blocks, source LBA, destination LBA).
pub(crate) fn copy(units: &[&Unit], segments: &[(u16, u64, u64)]) -> Command {
    let mut list = vec![0; 16];
    list[0] = 5;
    list[3] = (units.len() * 32) as u8;
    list[8..12].copy_from_slice(&(segments.len() as u32 * 28).to_be_bytes());
    units.iter().for_each(|unit| list.extend(target(unit)));
    for (blocks, from, to) in segments {
        let mut segment = vec![0; 28];
        (segment[0], segment[3], segment[7]) = (2, 24, units.len() as u8 - 1);
        segment[10..12].copy_from_slice(&blocks.to_be_bytes());
        segment[12..20].copy_from_slice(&from.to_be_bytes());
        segment[20..].copy_from_slice(&to.to_be_bytes());
        list.extend(segment);
    }
    let mut command = Command { data: list, ..Command::new(&[0x83]) };
    command.cdb[10..14].copy_from_slice(&(command.data.len() as u32).to_be_bytes());
    command.all_immediate()
}

/// Sends RECEIVE COPY RESULTS. Returns the copy's status code, and the numbers of segments and bytes copied.
pub(crate) fn status(host: &mut Initiator) -> (u8, u16, u32) {
    let command = Command { reads: 12, ..Command::new(&[0x84, 0, 5, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 12]) };
    let data = host.run(&command).good().data;
    let be32 = |at: usize| u32::from_be_bytes(data[at..at + 4].try_into().unwrap());
    assert_eq!((be32(0), data[7]), (8, 0));
    (data[4], u16::from_be_bytes([data[5], data[6]]), be32(8))
}

/// Submits a copy from `first` to `second`, runs `meanwhile` before it can write, and returns its session and tag.
fn copy_with_pause(
    gateway: &Gateway,
    first: &Arc<Unit>,
    second: &Arc<Unit>,
    meanwhile: impl FnOnce(&mut Initiator),
) -> (Initiator, u32) {
    gateway.publish_luns(&[(0, first), (1, second)]);
    let mut host = gateway.session();
    host.run(&Command::write(0, &pattern(1, 4096))).good();
    let barrier = gateway.runtime.block_on(second.gate.quiesce()).unwrap();
    let tag = host.submit(&copy(&[first, second], &[(8, 0, 0)]));
    host.assert_stays_quiet();
    meanwhile(&mut host);
    drop(barrier);
    (host, tag)
}

#[test]
fn extended_copy_copies_blocks_within_an_lu_and_between_lus() {
    let gateway = Gateway::start(limits(), 2);
    let (first, second) = (gateway.ram(), gateway.ram());
    gateway.publish_luns(&[(0, &first), (3, &second)]);
    let mut host = gateway.session();
    // The daemon copies at most 8192 blocks at a time, so this length gives two chunks.
    let blocks = 8192 + 77;
    let data = pattern(1, blocks * 512);
    host.run(&Command::write(1000, &data)).good();
    let within = copy(&[&first], &[(blocks as u16, 1000, 20_001)]);
    host.run(&within).good();
    assert!(host.run(&Command::read(20_001, blocks as u16)).good().data == data);
    assert_eq!(status(&mut host), (1, 1, (blocks * 512) as u32));
    // A copy between two LUs works whether it is addressed to the source (LUN 0) or to the destination (LUN 3).
    for lun in [0, 3] {
        let to = u64::from(lun) * 10_000;
        let between = copy(&[&first, &second], &[(8, 1000, to), (blocks as u16 - 8, 1008, to + 8)]).on(lun);
        host.run(&between).good();
        let found = host.run(&Command::read(to as u32, blocks as u16).on(3)).good().data;
        assert!(found == data);
    }
    assert!(host.run(&Command::read(1000, blocks as u16)).good().data == data, "the source is unchanged");
    assert!(
        host.run(&Command::read(30_000, 8)).good().data == [0; 4096],
        "the destination LBA of the source LU is unchanged"
    );
    gateway.wait_memory_freed();
}

#[test]
fn copy_between_overlapping_ranges_preserves_the_data() {
    let (gateway, unit) = Gateway::with_ram(limits(), 1);
    let mut host = gateway.session();
    let blocks = 7 * 2048 + 5;
    let data = pattern(1, blocks * 512);
    for (from, to) in [(5000, 5001), (5000, 4999), (5000, 7050), (5000, 3001), (5000, 5000)] {
        host.run(&Command::write(from, &data)).good();
        host.run(&copy(&[&unit], &[(blocks as u16, from.into(), to.into())])).good();
        assert!(host.run(&Command::read(to, blocks as u16)).good().data == data, "{from} to {to}");
    }
}

#[test]
fn copied_zeroes_overwrite_the_destination() {
    let (gateway, unit) = Gateway::with_ram(limits(), 1);
    let mut host = gateway.session();
    host.run(&Command::write(0, &pattern(1, 1 << 20))).good();
    host.run(&copy(&[&unit], &[(2048, 50_000, 0)])).good();
    assert!(host.run(&Command::read(0, 2048)).good().data == vec![0; 1 << 20]);
}

#[test]
fn copy_fails_for_an_lu_that_has_no_lun_or_for_a_segment_past_the_end_of_the_lu() {
    let gateway = Gateway::start(limits(), 1);
    let (shown, hidden) = (gateway.ram(), gateway.ram());
    gateway.publish_luns(&[(0, &shown)]);
    let mut host = gateway.session();
    for units in [[&*shown, &*hidden], [&*hidden, &*shown]] {
        assert_eq!(host.fails(&copy(&units, &[(1, 0, 0)])), (COPY_ABORTED, 0x0d, 0x02));
    }
    // Segments before the failing one are copied, and the copy status counts them.
    host.run(&Command::write(0, &pattern(1, 512))).good();
    let last = shown.scsi.blocks() - 1;
    let beyond = copy(&[&shown], &[(1, 0, 9), (2, 0, last), (1, 0, 10)]);
    assert_eq!(host.fails(&beyond), (COPY_ABORTED, 0, 0));
    assert_eq!(status(&mut host), (2, 1, 512));
    assert!(host.run(&Command::read(9, 1)).good().data == pattern(1, 512));
    assert!(host.run(&Command::read(10, 1)).good().data == [0; 512]);
    gateway.wait_memory_freed();
}

#[test]
fn copy_waiting_for_a_paused_destination_is_cancelled_by_abort_lu_reset_or_disconnect() {
    let gateway = Gateway::start(limits(), 2);
    let (first, second) = (gateway.ram(), gateway.ram());
    gateway.publish_luns(&[(0, &first), (1, &second)]);
    let (mut host, mut other) = (gateway.session(), gateway.session_of(OTHER_HOST, ""));
    other.run(&Command::write(0, &pattern(1, 4096))).good();
    let between = copy(&[&first, &second], &[(8, 0, 0)]);

    // Pause I/O on the destination so that the copy waits. ABORT TASK must abort the copy during that pause.
    let barrier = gateway.runtime.block_on(second.gate.quiesce()).unwrap();
    let tag = host.submit(&between);
    host.assert_stays_quiet();
    assert_eq!(status(&mut host).0, 0, "in progress");
    assert_eq!(host.abort(0, tag), 0);
    assert_eq!(status(&mut host), (2, 0, 0));

    // A reset of the source LU, to which the EXTENDED COPY is addressed, aborts the copy.
    host.submit(&between);
    host.assert_stays_quiet();
    assert_eq!(host.tmf(tmf::LOGICAL_UNIT_RESET, 0), 0);
    host.clear_attentions(0);

    // A disconnect aborts the copy.
    host.submit(&between);
    host.assert_stays_quiet();
    drop(host);
    gateway.wait_memory_freed();
    until("only one session is left", || gateway.service.tasks.sessions.connections() == 1);
    drop(barrier);
    other.clear_attentions(0);
    assert!(other.run(&Command::read(0, 8).on(1)).good().data == [0; 4096], "nothing was written");

    // Without an abort, the copy completes when the barrier is released.
    let mut host = gateway.session();
    let barrier = gateway.runtime.block_on(second.gate.quiesce()).unwrap();
    let tag = host.submit(&between);
    host.assert_stays_quiet();
    drop(barrier);
    host.answer(tag).good();
    assert!(other.run(&Command::read(0, 8).on(1)).good().data == pattern(1, 4096));
}

#[test]
fn copy_fails_if_the_destination_becomes_read_only() {
    let gateway = Gateway::start(limits(), 2);
    let (first, second) = (gateway.ram(), gateway.ram());
    let (mut host, tag) = copy_with_pause(&gateway, &first, &second, |_| second.scsi.set_read_only(true));
    assert_eq!(host.answer(tag).code(), (COPY_ABORTED, 0x0d, 0x01));
    host.clear_attentions(1);
    assert!(host.run(&Command::read(0, 8).on(1)).good().data == [0; 4096]);
}

#[test]
fn copy_fails_if_the_destination_lun_is_unmapped_while_the_copy_waits() {
    let gateway = Gateway::start(limits(), 2);
    let (first, second) = (gateway.ram(), gateway.ram());
    let (mut host, tag) = copy_with_pause(&gateway, &first, &second, |host| {
        gateway.publish_luns(&[(0, &first)]);
        host.ping();
    });
    assert_eq!(host.answer(tag).code(), (COPY_ABORTED, 0x0d, 0x02));
    gateway.publish_luns(&[(1, &second)]);
    let mut other = gateway.session_of(OTHER_HOST, "");
    assert!(other.run(&Command::read(0, 8).on(1)).good().data == [0; 4096]);
}

#[test]
fn copy_waits_for_an_exclusive_operation_on_its_blocks() {
    let (gateway, unit) = Gateway::with_ram(limits(), 2);
    let mut host = gateway.session();
    host.run(&Command::write(0, &pattern(1, 512))).good();
    let alone = unit
        .gate
        .enter_exclusive(
            1,
            &[lusd_scsi::Range { offset: 512, len: 512 }],
            &Default::default(),
            &gateway.service.block.stall_detector,
        )
        .unwrap();
    let tag = host.submit(&copy(&[&unit], &[(1, 0, 1)]));
    host.assert_stays_quiet();
    unit.gate.leave(alone);
    host.answer(tag).good();
    assert!(host.run(&Command::read(1, 1)).good().data == pattern(1, 512));
}

#[test]
fn copy_fails_if_the_destination_is_in_standby() {
    let gateway = Gateway::start(limits(), 1);
    let (first, second) = (gateway.ram(), gateway.ram());
    gateway.publish_luns(&[(0, &first), (1, &second)]);
    let mut host = gateway.session();
    gateway.runtime.block_on(second.stop(lusd_scsi::AccessState::Standby)).expect("the LU was being served");
    assert_eq!(host.fails(&copy(&[&first, &second], &[(8, 0, 0)])), (COPY_ABORTED, 0x0d, 0x02));
    assert_eq!(first.gate.in_flight(), 0);
}

/// The operation, the offset and the length in MiB of each back end operation.
type Log = Arc<Mutex<Vec<(&'static str, u64, u64)>>>;

/// A disk in RAM that logs its operations.
struct Logged(RamStore, Log);

impl Backend for Logged {
    fn submit(&self, shard: &ShardContext, op: Primitive, token: u64) -> Submitted {
        let (name, offset, len) = match &op {
            Primitive::Read { offset, len } => ("read", *offset, *len as u64),
            Primitive::Write { offset, data } => ("write", *offset, data.len() as u64),
            Primitive::WriteZeroes { offset, len, .. } => ("zero", *offset, *len),
            other => panic!("{other:?}"),
        };
        self.1.lock().unwrap().push((name, offset >> 20, len >> 20));
        self.0.submit(shard, op, token)
    }

    fn extents(&self, offset: u64, len: u64) -> BackendFuture<Vec<(u64, u64)>> {
        Backend::extents(&self.0, offset, len)
    }
}

#[test]
fn copy_reads_whole_objects_and_deallocates_their_zeroes_unless_the_disk_is_throttled() {
    const CAPACITY: u64 = 64 << 20;
    let (gateway, log, store) = (Gateway::start(limits(), 1), Log::default(), RamStore::new(CAPACITY));
    let data = [pattern(1, 10 << 20), vec![0; 2 << 20]].concat();
    store.write(0, &data);
    store.write(16 << 20, &vec![0xff; 12 << 20]);
    let unit = gateway.unit(CAPACITY, BlockSize::B512, Logged(store, log.clone()));
    gateway.publish_luns(&[(0, &unit)]);
    let mut host = gateway.session();
    let mut operations = |blocks| {
        log.lock().unwrap().clear();
        host.run(&copy(&[&unit], &[(blocks, 0, 16 * 2048)])).good();
        log.lock().unwrap().clone()
    };
    // A copy to higher blocks of the same disk begins at the end.
    let expected = [("read", 4, 8), ("write", 20, 6), ("zero", 26, 2), ("read", 0, 4), ("write", 16, 4)];
    assert_eq!(operations(12 * 2048), expected);
    unit.set_limits(iops(100_000));
    assert_eq!(operations(2 * 2048), [("read", 1, 1), ("write", 17, 1), ("read", 0, 1), ("write", 16, 1)]);
    let copied = [16, 22].map(|mib| host.run(&Command::read(mib * 2048, 6 * 2048)).good().data.clone());
    assert!(copied.concat() == data);
}
