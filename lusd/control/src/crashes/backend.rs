//! A back end that attributes its calls to an LU.

use std::sync::Arc;
use std::sync::atomic::AtomicU8;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use lus_map::LuId;
use lusd_block::backend::{
    Backend, BackendFuture, MergeLimits, Preparation, Primitive, Submitted, WriteParts,
};
use lusd_block::shard::ShardContext;
use lusd_common::crash_context::{call_for, with_lu};

/// The number of the tracker's ticks for which an LU is busy after a call. librbd may crash after it has completed one.
const BUSY_TICKS: u8 = 2;

pub(super) struct Attributed {
    lu: LuId,
    inner: Box<dyn Backend>,
    pub(super) recent_io: Arc<AtomicU8>,
}

impl Attributed {
    pub(super) fn new(lu: LuId, inner: Box<dyn Backend>) -> Self {
        Self { lu, inner, recent_io: Arc::new(AtomicU8::new(BUSY_TICKS)) }
    }

    #[inline]
    fn io(&self, submit: impl FnOnce() -> Submitted) -> Submitted {
        // Store only once a tick, so that the shards share the cache line.
        if self.recent_io.load(Relaxed) != BUSY_TICKS {
            self.recent_io.store(BUSY_TICKS, Relaxed);
        }
        call_for(Some(self.lu), submit)
    }
}

// A default method would silently replace that of the wrapped back end.
#[deny(clippy::missing_trait_methods)]
impl Backend for Attributed {
    fn submit(&self, shard: &ShardContext, op: Primitive, token: u64) -> Submitted {
        self.io(|| self.inner.submit(shard, op, token))
    }

    fn merge_limits(&self) -> Option<MergeLimits> {
        self.inner.merge_limits()
    }

    fn submit_merged_write(
        &self,
        shard: &ShardContext,
        offset: u64,
        parts: WriteParts,
        token: u64,
    ) -> Submitted {
        self.io(|| self.inner.submit_merged_write(shard, offset, parts, token))
    }

    fn read_needs_buffer(&self) -> bool {
        self.inner.read_needs_buffer()
    }

    fn can_fill(&self) -> bool {
        self.inner.can_fill()
    }

    fn full_for(&self) -> Option<Duration> {
        self.inner.full_for()
    }

    fn prepare_write(&self) -> Option<Preparation> {
        self.inner.prepare_write()
    }

    fn announce_stall(&self) -> Option<Preparation> {
        self.inner.announce_stall()
    }

    fn check_fence(&self) -> BackendFuture<()> {
        Box::pin(with_lu(self.lu, self.inner.check_fence()))
    }

    fn delays_operations(&self) -> bool {
        self.inner.delays_operations()
    }

    fn extents(&self, offset: u64, len: u64) -> BackendFuture<Vec<(u64, u64)>> {
        Box::pin(with_lu(self.lu, self.inner.extents(offset, len)))
    }

    fn set_erase_marker(&self, marker: Option<&'static str>) -> BackendFuture<()> {
        Box::pin(with_lu(self.lu, self.inner.set_erase_marker(marker)))
    }

    fn resize(&self, capacity: u64) -> Option<Box<dyn Backend>> {
        Some(Box::new(Self {
            lu: self.lu,
            inner: self.inner.resize(capacity)?,
            recent_io: self.recent_io.clone(),
        }))
    }
}
