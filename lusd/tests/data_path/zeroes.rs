//! Zero detection. `qa/checks/zero-detection` covers the RBD back end.

use std::sync::{Arc, Mutex};

use lusd_block::backend::ram::RamStore;
use lusd_block::backend::{self, Backend, BackendFuture, Preparation, Primitive, Submitted};
use lusd_block::gate::LuEpoch;
use lusd_block::lu::Unit;
use lusd_block::shard::ShardContext;
use lusd_completion::CompletionQueue;
use lusd_scsi::BlockSize;

use crate::atomic::compare_and_write;
use crate::gateway::{Gateway, limits, until};
use crate::initiator::{Command, pattern};

const MIB: usize = 1 << 20;

/// Returns the numbers of the allocated MiBs among the first eight.
fn allocated(unit: &Unit) -> Vec<u64> {
    let backend = unit.backend();
    let store = backend.as_deref().and_then(|backend| RamStore::of(&**backend)).unwrap();
    (0..8).filter(|mib| !store.extents(mib << 20, 1 << 20).is_empty()).collect()
}

#[test]
fn zeroes_leave_a_hole_unallocated_only_while_the_setting_is_on() {
    let (gateway, unit) = Gateway::with_ram(limits(), 1);
    let mut host = gateway.session();
    for (mib, detects) in [(0, false), (1, true), (2, false)] {
        unit.set_detect_zeroes(detects);
        host.run(&Command::write(mib * 2048, &vec![0; MIB])).good();
    }
    assert_eq!(allocated(&unit), [0, 2]);
    assert!(host.run(&Command::read(0, 3 * 2048)).good().data == vec![0; 3 * MIB]);
    gateway.wait_memory_freed();
}

#[test]
fn zero_detection_writes_allocated_blocks_short_writes_and_data() {
    let (gateway, unit) = Gateway::with_ram(limits(), 1);
    let mut host = gateway.session();
    unit.set_detect_zeroes(true);
    let almost = [vec![0; MIB - 1], vec![1]].concat();
    host.run(&Command::write(0, &pattern(1, MIB))).good();
    host.run(&Command::write(0, &vec![0; MIB])).good();
    host.run(&Command::write(2048, &[0; 4096])).good();
    host.run(&Command::write(2 * 2048, &almost)).good();
    assert_eq!(allocated(&unit), [0, 1, 2]);
    assert!(host.run(&Command::read(0, 3 * 2048)).good().data == [vec![0; 2 * MIB], almost].concat());
}

/// The query that is in flight, with its queue and its token.
type Query = Arc<Mutex<Option<(Arc<CompletionQueue>, u64)>>>;

/// A back end whose queries and reads wait for the test, and which accepts no other operation. Each preparation holds the
/// second field.
struct SlowQueries(Query, Arc<()>);

impl Backend for SlowQueries {
    fn submit(&self, shard: &ShardContext, op: Primitive, token: u64) -> Submitted {
        assert!(matches!(op, Primitive::Hole { .. } | Primitive::Read { .. }), "the write has started");
        *self.0.lock().unwrap() = Some((shard.queue.clone(), token));
        Submitted::Pending
    }

    fn prepare_write(&self) -> Option<Preparation> {
        Some(Box::new(self.1.clone()))
    }

    fn extents(&self, _: u64, _: u64) -> BackendFuture<Vec<(u64, u64)>> {
        unreachable!("the test sends no GET LBA STATUS")
    }
}

#[test]
fn zeroes_are_not_written_after_an_abort_or_a_loss_of_the_lu_during_their_query() {
    for is_lost in [false, true] {
        let (gateway, query) = (Gateway::start(limits(), 1), Query::default());
        let unit = gateway.unit(64 << 20, BlockSize::B512, SlowQueries(query.clone(), Arc::default()));
        unit.set_detect_zeroes(true);
        gateway.publish_luns(&[(0, &unit)]);
        let mut host = gateway.session();
        let tag = host.submit(&Command::write(0, &vec![0; 64 << 10]).all_immediate());
        until("the query is in flight", || query.lock().unwrap().is_some());
        if is_lost {
            unit.lost(LuEpoch(1), false);
            unit.serve(LuEpoch(2), backend::shared(RamStore::new(64 << 20)));
        } else {
            assert_eq!(host.abort(0, tag), 0);
        }
        let (queue, token) = query.lock().unwrap().take().unwrap();
        queue.complete(token, Ok(()));
        until("the write has left the gate", || unit.gate.in_flight() == 0);
        assert!(!is_lost || allocated(&unit).is_empty());
    }
}

#[test]
fn snapshots_wait_for_a_change_from_its_query_or_read_until_its_end() {
    for change in [Command::write(0, &vec![0; 64 << 10]), compare_and_write(0, &[0; 512], &[1; 512])] {
        let (gateway, query, prepared) = (Gateway::start(limits(), 1), Query::default(), Arc::new(()));
        let unit = gateway.unit(64 << 20, BlockSize::B512, SlowQueries(query.clone(), prepared.clone()));
        unit.set_detect_zeroes(true);
        gateway.publish_luns(&[(0, &unit)]);
        let (mut host, idle) = (gateway.session(), Arc::strong_count(&prepared));
        let tag = host.submit(&change.all_immediate());
        until("the first step is in flight", || query.lock().unwrap().is_some());
        assert_eq!(host.abort(0, tag), 0);
        assert_eq!(Arc::strong_count(&prepared), idle + 1);
        let (queue, token) = query.lock().unwrap().take().unwrap();
        queue.complete(token, Ok(()));
        until("the announcement has ended", || Arc::strong_count(&prepared) == idle);
    }
}
