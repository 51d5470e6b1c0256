//! The part of a shard that back ends see.

use std::any::Any;
use std::cell::RefCell;
use std::rc::{Rc, Weak};
use std::sync::Arc;
use std::vec::Drain;

use bytes::Bytes;
use lusd_completion::CompletionQueue;

/// The state that back ends keep on one shard: at most one value of each type.
pub(crate) type BackendStates = RefCell<Vec<Rc<dyn Any>>>;

/// The shard's side of [`ShardContext::complete_reads`]. It takes a batch, so that there is no dynamic call per read.
pub(crate) trait CompleteReads {
    fn complete_reads(&self, reads: Drain<'_, (u64, Bytes)>);
}

/// A handle to the shard that submits an operation to a [back end](crate::backend::Backend).
#[derive(Clone)]
pub struct ShardContext {
    /// The shard's index.
    pub index: usize,
    /// The shard's completion queue, to which any thread may push.
    pub queue: Arc<CompletionQueue>,
    pub(crate) states: Weak<BackendStates>,
    pub(crate) shard: Option<Weak<dyn CompleteReads>>,
}

impl ShardContext {
    /// Returns a context without a shard, for tests of back ends that only use the queue.
    pub fn detached(queue: Arc<CompletionQueue>) -> Self {
        Self { index: 0, queue, states: Weak::new(), shard: None }
    }

    /// Returns the state of type `T` that a back end keeps on this shard, which `create` makes on first use. Returns
    /// `None` if the shard has exited.
    pub fn state<T: Any>(&self, create: impl FnOnce() -> Rc<T>) -> Option<Rc<T>> {
        let states = self.states.upgrade()?;
        let mut all = states.borrow_mut();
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
    pub fn complete_reads(&self, reads: Drain<'_, (u64, Bytes)>) {
        if let Some(shard) = self.shard.as_ref().and_then(Weak::upgrade) {
            shard.complete_reads(reads);
        }
    }
}
