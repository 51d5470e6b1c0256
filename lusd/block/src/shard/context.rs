//! The part of a shard that back ends see.

use std::any::Any;
use std::rc::{Rc, Weak};
use std::sync::Arc;

use bytes::Bytes;
use lusd_completion::CompletionQueue;

use super::Shard;

/// A handle to the shard that submits an operation to a [back end](crate::backend::Backend).
#[derive(Clone)]
pub struct ShardContext {
    /// The shard's index.
    pub index: usize,
    /// The shard's completion queue, to which any thread may push.
    pub queue: Arc<CompletionQueue>,
    pub(super) shard: Weak<Shard>,
}

impl ShardContext {
    /// Returns a context without a shard, for tests of back ends that only use the queue.
    pub fn detached(queue: Arc<CompletionQueue>) -> Self {
        Self { index: 0, queue, shard: Weak::new() }
    }

    /// Returns the state of type `T` that a back end keeps on this shard, which `create` makes on first use. Returns
    /// `None` if the shard has exited.
    pub fn state<T: Any>(&self, create: impl FnOnce() -> Rc<T>) -> Option<Rc<T>> {
        let shard = self.shard.upgrade()?;
        let mut all = shard.back_ends.borrow_mut();
        let found = all.iter().find_map(|state| state.clone().downcast().ok());
        Some(found.unwrap_or_else(|| {
            let state = create();
            all.push(state.clone());
            state
        }))
    }

    /// Completes pending reads, given as token and data, without the system calls that waking the queue would cost.
    ///
    /// A completion may submit further operations. So the caller must be a task of its own on the shard's thread, and
    /// must not hold a borrow of state that its `submit` needs.
    pub fn complete_reads(&self, reads: impl Iterator<Item = (u64, Bytes)>) {
        let Some(shard) = self.shard.upgrade() else { return };
        if reads.map(|(token, data)| shard.complete(token, Ok(data))).count() > 0 {
            shard.service.note_completions(self.index);
        }
    }
}
