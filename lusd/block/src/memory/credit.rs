//! Accounts for the memory that is kept for the [credit](crate::admission::credit) of iSCSI sessions.

use std::sync::Arc;
use std::sync::atomic::AtomicUsize;
use std::sync::atomic::Ordering::SeqCst;

use parking_lot::Mutex;

use super::DataMemory;
use crate::admission::credit::Credit;

/// The daemon's memory for credit, in bytes.
#[derive(Debug, Default)]
pub(super) struct CreditMemory {
    /// The size of this memory. If it is 0, sessions get all the credit that is configured, and no memory for it.
    pub(super) limit: usize,
    /// The credit of all sessions. It can exceed the limit, because each session gets a minimum.
    promised: Mutex<usize>,
    used: AtomicUsize,
}

impl CreditMemory {
    pub(super) fn new(limit: usize) -> Arc<Self> {
        Arc::new(Self { limit, ..Self::default() })
    }

    pub(super) fn used(&self) -> usize {
        self.used.load(SeqCst)
    }
}

/// One connection's credit for all Ceph pools together, in bytes.
#[derive(Debug)]
pub(super) struct ConnectionCredit {
    memory: Arc<CreditMemory>,
    promised: AtomicUsize,
    used: AtomicUsize,
}

impl ConnectionCredit {
    pub(super) fn new(memory: Arc<CreditMemory>) -> Arc<Self> {
        Arc::new(Self { memory, promised: 0.into(), used: 0.into() })
    }

    /// Promises as much of `wanted` as the connection may have, and returns that.
    pub(super) fn offer(&self, wanted: Credit) -> Credit {
        let (mut total, limit) = (self.memory.promised.lock(), self.memory.limit);
        let credit = if limit == 0 { wanted } else { wanted.reduced(*total, limit) };
        self.replace(credit.bytes(), &mut total);
        credit
    }

    /// Replaces the connection's promise.
    pub(super) fn set(&self, bytes: usize) {
        self.replace(bytes, &mut self.memory.promised.lock());
    }

    fn replace(&self, bytes: usize, total: &mut usize) {
        *total = *total + bytes - self.promised.swap(bytes, SeqCst);
    }

    /// Takes memory for unsolicited data. Fails if the connection's credit or the daemon's memory is used up.
    pub(super) fn take(&self, bytes: usize) -> bool {
        let fits = self.used.load(SeqCst) + bytes <= self.promised.load(SeqCst)
            && DataMemory::take(&self.memory.used, self.memory.limit, bytes);
        if fits {
            self.used.fetch_add(bytes, SeqCst);
        }
        fits
    }

    #[cold]
    pub(super) fn release(&self, bytes: usize) {
        self.used.fetch_sub(bytes, SeqCst);
        self.memory.used.fetch_sub(bytes, SeqCst);
    }
}
