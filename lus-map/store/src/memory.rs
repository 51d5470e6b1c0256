//! An in-memory implementation of [`Objects`] with fault injection. For tests only.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use lusd_ceph::{DropDetector, Errno, Error, Probing};
use parking_lot::{Mutex, MutexGuard};
use tokio::sync::{mpsc, oneshot};

use crate::objects::{
    Acknowledge, Boxed, NotifyReply, ObjectEvent, ObjectWatch, Objects, Read, ReadReply, Write,
};

/// Capacity of each watch's event queue.
const EVENTS_MAX: usize = 64;

/// A fault to inject into a write.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum WriteFault {
    /// The write is applied, but returns ETIMEDOUT.
    AppliedTimeout,
    /// The write is dropped and returns ETIMEDOUT.
    DroppedTimeout,
    /// The write returns ETIMEDOUT now and is applied just before the next write.
    Late,
    /// The write fails with this errno.
    Fails(Errno),
}

/// The contents of an in-memory object.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Object {
    /// The object's extended attributes.
    pub xattrs: BTreeMap<String, Bytes>,
    /// The object's omap.
    pub omap: BTreeMap<String, Bytes>,
    /// The object's data.
    pub data: Bytes,
}

/// A test hook that runs just before a read.
type ReadHook = Box<dyn FnOnce(&Memory) + Send>;

#[derive(Default)]
struct State {
    objects: BTreeMap<String, Object>,
    watchers: Vec<Watcher>,
    watchers_hidden: BTreeSet<String>,
    faults: VecDeque<WriteFault>,
    late: Vec<(String, Write)>,
    before_reads: VecDeque<Option<ReadHook>>,
    page_max: Option<u64>,
    notifies_are_lost: bool,
    /// Clients to which notifies are not delivered.
    notifies_blocked: BTreeSet<String>,
    reads: usize,
    read_delay: Option<Duration>,
    /// While this is set, requests are never answered.
    pool_is_lost: bool,
}

struct Watcher {
    object: String,
    client: String,
    events: mpsc::Sender<Event>,
}

enum Event {
    Notify(Bytes, oneshot::Sender<Bytes>),
    Broken,
}

/// An in-memory object store. Clones share the same objects.
#[derive(Clone)]
pub struct Memory {
    state: Arc<Mutex<State>>,
    detector: Arc<DropDetector>,
    client: String,
}

impl Default for Memory {
    fn default() -> Self {
        Self { state: Arc::default(), detector: Arc::default(), client: "127.0.0.1:0/1".to_owned() }
    }
}

impl Memory {
    /// Returns a handle to the same objects that acts as the RADOS client at `address`.
    pub fn client(&self, address: impl Into<String>) -> Self {
        Self { client: address.into(), ..self.clone() }
    }

    /// Hides or shows a client's watches in watcher listings, as if the watches had timed out.
    pub fn hide_watcher(&self, address: &str, hidden: bool) {
        let mut state = self.state();
        if hidden {
            state.watchers_hidden.insert(address.to_owned());
        } else {
            state.watchers_hidden.remove(address);
        }
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock()
    }

    /// Returns a copy of the named object, if it exists.
    pub fn object(&self, name: &str) -> Option<Object> {
        self.state().objects.get(name).cloned()
    }

    /// Modifies an object directly, without notifying watchers. Creates the object if it is missing.
    pub fn edit(&self, name: &str, edit: impl FnOnce(&mut Object)) {
        edit(self.state().objects.entry(name.to_owned()).or_default());
    }

    /// Queues faults for the next writes, one fault per write.
    pub fn fail_writes(&self, faults: impl IntoIterator<Item = WriteFault>) {
        self.state().faults.extend(faults);
    }

    /// Lets `skip` reads pass, then runs `act` just before the next read.
    pub fn before_read(&self, skip: usize, act: impl FnOnce(&Self) + Send + 'static) {
        let mut state = self.state();
        state.before_reads.extend((0..skip).map(|_| None));
        state.before_reads.push_back(Some(Box::new(act)));
    }

    /// Limits every omap page to `pairs` entries, regardless of the size requested.
    pub fn limit_page_size(&self, pairs: u64) {
        self.state().page_max = Some(pairs);
    }

    /// Sets whether all notifies are dropped.
    pub fn lose_notifies(&self, lost: bool) {
        self.state().notifies_are_lost = lost;
    }

    /// Stops delivering notifies to the client at `address`. The client's watches stay registered.
    pub fn block_notifies(&self, address: &str) {
        self.state().notifies_blocked.insert(address.to_owned());
    }

    /// Breaks every watch.
    pub fn break_watches(&self) {
        for watcher in self.state().watchers.drain(..) {
            drop(watcher.events.try_send(Event::Broken));
        }
    }

    /// Loses all objects, as after the loss of their OSDs. Requests are dropped until [`Self::recreate_pool`].
    pub fn lose_pool(&self) {
        let mut state = self.state();
        state.pool_is_lost = true;
        state.objects.clear();
    }

    /// Answers new requests again, as after `ceph osd force-create-pg`. All watches break.
    pub fn recreate_pool(&self) {
        self.state().pool_is_lost = false;
        self.break_watches();
    }

    /// Lets a request pass, unless the pool is lost. It then ends as in [`lusd_ceph::Pool`]: with ETIMEDOUT, once
    /// probes overtake it.
    async fn deliver(&self, op: &'static str, object: &str) -> Result<(), Error> {
        let send = || async {
            let is_lost = self.state().pool_is_lost;
            !is_lost || std::future::pending().await
        };
        let delivered = self.detector.unless_dropped(send(), Probing::Backoff, send).await;
        delivered.map(drop).ok_or_else(|| error(op, object, Errno::ETIMEDOUT))
    }

    /// Makes each later read take `delay`.
    pub fn delay_reads(&self, delay: Duration) {
        self.state().read_delay = Some(delay);
    }

    /// Returns the number of reads performed so far.
    pub fn reads(&self) -> usize {
        self.state().reads
    }
}

fn error(op: &'static str, object: &str, errno: Errno) -> Error {
    Error::Os { op, object: object.to_owned(), errno }
}

impl State {
    fn write(&mut self, name: &str, write: Write) -> Result<(), Errno> {
        match self.objects.get(name) {
            Some(_) if write.create => return Err(Errno::EEXIST),
            None if !write.create => return Err(Errno::ENOENT),
            _ => {}
        }
        let mut object = self.objects.get(name).cloned().unwrap_or_default();
        for (name, value) in &write.compare {
            if object.xattrs.get(*name) != Some(value) {
                return Err(Errno::ECANCELED);
            }
        }
        if write.remove {
            self.objects.remove(name);
            return Ok(());
        }
        object.xattrs.extend(write.set_xattrs.into_iter().map(|(name, value)| (name.to_owned(), value)));
        object.omap.extend(write.set_omap);
        write.remove_omap.iter().for_each(|key| drop(object.omap.remove(key)));
        object.data = write.data.unwrap_or(object.data);
        self.objects.insert(name.to_owned(), object);
        Ok(())
    }

    fn read(&self, name: &str, read: Read) -> Result<ReadReply, Errno> {
        let object = self.objects.get(name).ok_or(Errno::ENOENT)?;
        if read.compare.is_some_and(|(name, value)| object.xattrs.get(name) != Some(&value)) {
            return Err(Errno::ECANCELED);
        }
        let mut reply = ReadReply::default();
        if read.xattrs {
            reply.xattrs = object.xattrs.clone();
        }
        for key in read.keys {
            if let Some(value) = object.omap.get(&key) {
                reply.omap.insert(key, value.clone());
            }
        }
        if let Some(range) = read.omap {
            let max = usize::try_from(range.max.min(self.page_max.unwrap_or(u64::MAX))).unwrap_or(usize::MAX);
            let behind = |key: &&String| **key > range.start_after && key.starts_with(&range.prefix);
            let mut found = object.omap.iter().filter(|(key, _)| behind(key));
            reply.omap.extend(found.by_ref().take(max).map(|(key, value)| (key.clone(), value.clone())));
            reply.more = found.next().is_some();
        }
        if let Some(max) = read.data {
            reply.data = object.data.slice(..object.data.len().min(max));
        }
        Ok(reply)
    }
}

impl Objects for Memory {
    fn read<'a>(&'a self, object: &'a str, read: Read) -> Boxed<'a, Result<ReadReply, Error>> {
        Box::pin(async move {
            while self.deliver("read", object).await.is_err() {}
            let delay = self.state().read_delay;
            if let Some(delay) = delay {
                tokio::time::sleep(delay).await;
            }
            let act = self.state().before_reads.pop_front().flatten();
            if let Some(act) = act {
                act(self);
            }
            let mut state = self.state();
            state.reads += 1;
            state.read(object, read).map_err(|errno| error("read", object, errno))
        })
    }

    fn list_names<'a>(&'a self, prefix: &'a str, max: usize) -> Boxed<'a, Result<Vec<String>, Error>> {
        Box::pin(async move {
            let state = self.state();
            let names = state.objects.keys().filter(|name| name.starts_with(prefix));
            Ok(names.take(max).cloned().collect())
        })
    }

    fn write<'a>(&'a self, object: &'a str, write: Write) -> Boxed<'a, Result<(), Error>> {
        Box::pin(async move {
            self.deliver("write", object).await?;
            let mut state = self.state();
            for (object, late) in std::mem::take(&mut state.late) {
                // The delayed write may fail if another change came first. Ignore the result: the writer has already
                // got ETIMEDOUT.
                let _ = state.write(&object, late);
            }
            let result = match state.faults.pop_front() {
                None => state.write(object, write),
                Some(WriteFault::AppliedTimeout) => state.write(object, write).and(Err(Errno::ETIMEDOUT)),
                Some(WriteFault::DroppedTimeout) => Err(Errno::ETIMEDOUT),
                Some(WriteFault::Late) => {
                    state.late.push((object.to_owned(), write));
                    Err(Errno::ETIMEDOUT)
                }
                Some(WriteFault::Fails(errno)) => Err(errno),
            };
            result.map_err(|errno| error("write", object, errno))
        })
    }

    fn watch<'a>(&'a self, object: &'a str, _: Duration) -> Boxed<'a, Result<Box<dyn ObjectWatch>, Error>> {
        Box::pin(async move {
            self.deliver("watch", object).await?;
            let mut state = self.state();
            if !state.objects.contains_key(object) {
                return Err(error("watch", object, Errno::ENOENT));
            }
            let (sender, events) = mpsc::channel(EVENTS_MAX);
            let client = self.client.clone();
            state.watchers.push(Watcher { object: object.to_owned(), client, events: sender });
            Ok(Box::new(MemoryWatch { events, object: object.to_owned() }) as Box<dyn ObjectWatch>)
        })
    }

    fn watchers<'a>(&'a self, object: &'a str) -> Boxed<'a, Result<Vec<String>, Error>> {
        Box::pin(async move {
            while self.deliver("list_watchers", object).await.is_err() {}
            let mut state = self.state();
            if !state.objects.contains_key(object) {
                return Err(error("list_watchers", object, Errno::ENOENT));
            }
            state.watchers.retain(|watcher| !watcher.events.is_closed());
            let seen = state.watchers.iter().filter(|watcher| {
                watcher.object == object && !state.watchers_hidden.contains(&watcher.client)
            });
            Ok(seen.map(|watcher| watcher.client.clone()).collect())
        })
    }

    fn notify<'a>(
        &'a self,
        object: &'a str,
        payload: Bytes,
        timeout: Duration,
    ) -> Boxed<'a, Result<NotifyReply, Error>> {
        Box::pin(async move {
            self.deliver("notify", object).await?;
            let mut answers = Vec::new();
            {
                let mut state = self.state();
                if state.notifies_are_lost {
                    return Ok(NotifyReply::default());
                }
                state.watchers.retain(|watcher| !watcher.events.is_closed());
                for watcher in state.watchers.iter().filter(|watcher| watcher.object == object) {
                    let (sender, answer) = oneshot::channel();
                    if !state.notifies_blocked.contains(&watcher.client) {
                        drop(watcher.events.try_send(Event::Notify(payload.clone(), sender)));
                    }
                    answers.push(answer);
                }
            }
            let mut reply = NotifyReply::default();
            for answer in answers {
                match tokio::time::timeout(timeout, answer).await {
                    Ok(Ok(payload)) => reply.acks.push(payload),
                    _ => reply.missing += 1,
                }
            }
            Ok(reply)
        })
    }
}

struct MemoryWatch {
    events: mpsc::Receiver<Event>,
    object: String,
}

impl ObjectWatch for MemoryWatch {
    fn next(&mut self) -> Boxed<'_, ObjectEvent> {
        Box::pin(async {
            match self.events.recv().await {
                Some(Event::Notify(message, sender)) => {
                    let acknowledge: Acknowledge =
                        Box::new(move |payload| drop(sender.send(Bytes::copy_from_slice(payload))));
                    ObjectEvent::Notify(message, acknowledge)
                }
                Some(Event::Broken) | None => {
                    ObjectEvent::Broken(error("watch", &self.object, Errno::ENOTCONN))
                }
            }
        })
    }

    fn check(&self) -> Result<(), Error> {
        if self.events.is_closed() { Err(error("watch", &self.object, Errno::ENOTCONN)) } else { Ok(()) }
    }
}
