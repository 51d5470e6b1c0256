//! The pool that holds the LUs' records.

use std::cell::Cell;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use lus_map_store::memory::Memory;
use lus_map_store::{Boxed, NotifyReply, ObjectWatch, Objects, Read, ReadReply, RecordStore, Write};
use lusd_ceph::Error;
use tokio::time::sleep;

#[derive(Default)]
pub(crate) struct Records {
    pool: Memory,
    /// How long an owner's reads and writes take.
    pub(crate) latency: Cell<Duration>,
}

impl Records {
    pub(super) fn immediate(&self) -> RecordStore {
        RecordStore::new(Arc::new(self.pool.clone()))
    }

    /// Returns a store whose operations take effect only after the latency, so that a crash can lose them.
    pub(super) fn delayed(&self) -> RecordStore {
        RecordStore::new(Arc::new(Delayed { pool: self.pool.clone(), latency: self.latency.get() }))
    }
}

struct Delayed {
    pool: Memory,
    latency: Duration,
}

impl Objects for Delayed {
    fn read<'a>(&'a self, object: &'a str, read: Read) -> Boxed<'a, Result<ReadReply, Error>> {
        Box::pin(async move {
            sleep(self.latency).await;
            self.pool.read(object, read).await
        })
    }

    fn write<'a>(&'a self, object: &'a str, write: Write) -> Boxed<'a, Result<(), Error>> {
        Box::pin(async move {
            sleep(self.latency).await;
            self.pool.write(object, write).await
        })
    }

    fn list_names<'a>(&'a self, prefix: &'a str, max: usize) -> Boxed<'a, Result<Vec<String>, Error>> {
        self.pool.list_names(prefix, max)
    }

    fn watch<'a>(
        &'a self,
        object: &'a str,
        timeout: Duration,
    ) -> Boxed<'a, Result<Box<dyn ObjectWatch>, Error>> {
        self.pool.watch(object, timeout)
    }

    fn watchers<'a>(&'a self, object: &'a str) -> Boxed<'a, Result<Vec<String>, Error>> {
        self.pool.watchers(object)
    }

    fn notify<'a>(
        &'a self,
        object: &'a str,
        payload: Bytes,
        timeout: Duration,
    ) -> Boxed<'a, Result<NotifyReply, Error>> {
        self.pool.notify(object, payload, timeout)
    }
}
