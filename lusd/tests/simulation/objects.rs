//! Simulates the RADOS objects of the pool `.lus`, with compare-and-set writes, omap, watches that time out and
//! notifies that may be lost.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::SeqCst};
use std::time::Duration;

use bytes::Bytes;
use lus_map::record::{LU_EPOCH_XATTR, RECORD_PREFIX};
use lus_map::{Epoch, LuRecord, LuState, MAP_OBJECT};
use lus_map_store::{
    Acknowledge, Boxed, NotifyReply, ObjectEvent, ObjectWatch, Objects, Read, ReadReply, Write,
};
use lusd_ceph::{Errno, Error};
use tokio::sync::{Notify, mpsc, oneshot};
use tokio::time::{Instant, sleep, timeout};

use crate::oracle::Oracle;
use crate::rados::{Client, Pending, Reply, State};
use crate::rules::Rule;
use crate::world::Node;

/// The capacity of a watch's event queue.
const EVENTS_MAX: usize = 64;

/// The contents of a simulated RADOS object.
#[derive(Clone, Default)]
pub(crate) struct Object {
    pub(crate) xattrs: BTreeMap<String, Bytes>,
    pub(crate) omap: BTreeMap<String, Bytes>,
    pub(crate) data: Bytes,
}

pub(crate) enum Event {
    Notify(Bytes, oneshot::Sender<Bytes>),
    Broken,
}

/// The channel through which a watch notifies its client.
#[derive(Clone)]
pub(crate) enum WatchSink {
    Events(mpsc::Sender<Event>, Arc<AtomicBool>),
    /// For an image header: signals only that the header may have changed.
    Hint(Arc<Notify>),
}

/// The OSD's state of a watch.
pub(crate) struct Watch {
    pub(crate) id: u64,
    pub(crate) object: String,
    pub(crate) client: Client,
    pub(crate) timeout: Duration,
    pub(crate) heard: Instant,
    /// The watcher list omits this watch until this time.
    pub(crate) hidden_until: Option<Instant>,
    pub(crate) sink: WatchSink,
}

impl Watch {
    /// Reports to the client, after a random delay, that the OSD has dropped the watch.
    pub(crate) fn broken(self) {
        let sim = self.client.rados.sim.clone();
        sim.note(|| format!("watch of {} on {} is gone", self.client.addr, self.object));
        let late = sim.ms(0..=3000);
        tokio::spawn(async move {
            sleep(late).await;
            self.client.process.machine.link.pass().await;
            match self.sink {
                WatchSink::Events(events, broken) => {
                    broken.store(true, SeqCst);
                    let _ = events.try_send(Event::Broken);
                }
                WatchSink::Hint(hint) => {
                    hint.notify_one();
                    let (client, object) = (self.client.clone(), self.object.clone());
                    // Like librbd, re-establish the lost watch if the image is still open.
                    let again = client.submit(object, move |state| {
                        if Arc::strong_count(&hint) > 1 {
                            let (heard, sink) = (Instant::now(), WatchSink::Hint(hint));
                            state.watches.push(Watch { heard, sink, ..self });
                        }
                        Ok(())
                    });
                    let _ = again.await;
                }
            }
        });
    }
}

impl State {
    /// The clients that watch an object.
    pub(crate) fn watchers(&self, object: &str) -> Vec<String> {
        let now = Instant::now();
        let listed =
            |watch: &&Watch| watch.object == object && watch.hidden_until.is_none_or(|until| until <= now);
        self.watches.iter().filter(listed).map(|watch| watch.client.addr.to_string()).collect()
    }

    fn write_object(&mut self, name: &str, write: Write) -> Reply<()> {
        match self.objects.get(name) {
            Some(_) if write.create => return Err(Errno::EEXIST),
            None if !write.create => return Err(Errno::ENOENT),
            _ => {}
        }
        let mut object = self.objects.get(name).cloned().unwrap_or_default();
        if write.compare.iter().any(|(name, value)| object.xattrs.get(*name) != Some(value)) {
            return Err(Errno::ECANCELED);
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

    fn read_object(&self, name: &str, read: Read) -> Reply<ReadReply> {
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
            let max = usize::try_from(range.max).unwrap_or(usize::MAX);
            let behind = object.omap.range::<str, _>((
                std::ops::Bound::Excluded(range.start_after.as_str()),
                std::ops::Bound::Unbounded,
            ));
            let mut found = behind.filter(|(key, _)| key.starts_with(&range.prefix));
            reply.omap.extend(found.by_ref().take(max).map(|(key, value)| (key.clone(), value.clone())));
            reply.more = found.next().is_some();
        }
        if let Some(max) = read.data {
            reply.data = object.data.slice(..object.data.len().min(max));
        }
        Ok(reply)
    }
}

/// One client's access to the simulated objects.
pub(crate) struct SimObjects {
    pub(crate) client: Client,
    pub(crate) oracle: Arc<Oracle>,
    /// The client's machine, if the client belongs to a daemon.
    pub(crate) node: Option<Arc<Node>>,
}

pub(crate) fn error(op: &'static str, object: &str, errno: Errno) -> Error {
    Error::Os { op, object: object.to_owned(), errno }
}

/// Returns the names of the fault injection steps before and after a write of the map or an LU record. The names are
/// empty for a write without steps, such as a renewal of the leader's lease.
fn steps_of(oracle: &Oracle, object: &str, write: &Write) -> [&'static str; 2] {
    if object == MAP_OBJECT {
        return if write.set_omap.is_empty() { [""; 2] } else { ["map:write", "map:written"] };
    }
    let record = record_in(object, write);
    if record.as_ref().is_some_and(|record| oracle.changes_reservations(record)) {
        return ["reserve", "reserved"];
    }
    match record.map(|record| record.state) {
        Some(LuState::New) => ["create", "created"],
        Some(LuState::Serving { .. }) => ["claim", "claimed"],
        Some(LuState::Moving { .. }) => ["announce", "announced"],
        Some(LuState::Released) => ["release", "released"],
        Some(LuState::Lost { .. }) => ["lose", "lost"],
        None => [""; 2],
    }
}

fn record_in(object: &str, write: &Write) -> Option<LuRecord> {
    let lu = object.strip_prefix(RECORD_PREFIX)?.parse().ok()?;
    LuRecord::decode(&lu, write.data.as_ref()?).ok()
}

/// Rewrites an LU record update to keep the old LU epoch. Used when [`Rule::EpochRaised`] is disabled.
fn keep_epoch(object: &str, write: &mut Write) {
    let before = write.compare.iter().find(|(name, _)| *name == LU_EPOCH_XATTR).map(|(_, raw)| raw.clone());
    let (Some(before), Some(mut record)) = (before, record_in(object, write)) else { return };
    record.lu_epoch = Epoch(String::from_utf8_lossy(&before).parse().expect("a number"));
    write.data = Some(record.encode().into());
    write.set_xattrs.retain(|(name, _)| *name != LU_EPOCH_XATTR);
    write.set_xattrs.push((LU_EPOCH_XATTR, before));
}

/// Removes the reservations from a record write that releases the LU. The generation stays, or the next owner would take
/// the record for a lost one, and use the image's note.
fn drop_reservations(object: &str, write: &mut Write) {
    if let Some(record) = record_in(object, write).filter(|record| record.state == LuState::Released) {
        let generation = record.reservations.generation;
        let reservations = lus_map::record::Reservations { generation, ..Default::default() };
        write.data = Some(LuRecord { reservations, ..record }.encode().into());
    }
}

impl SimObjects {
    async fn reach_step(&self, step: &'static str) {
        if !step.is_empty() && self.node.as_ref().is_some_and(|node| node.reached(step)) {
            self.client.process.wait_until_running().await;
        }
    }

    /// Waits for `reply`, and then for the process to resume if it is paused. `op` and `object` label any error.
    async fn await_reply<T: Send + 'static>(
        &self,
        op: &'static str,
        object: &str,
        reply: Pending<T>,
    ) -> Result<T, Error> {
        let reply = reply.await;
        self.client.process.wait_until_running().await;
        reply.map_err(|errno| error(op, object, errno))
    }

    fn change(&self, object: &str, mut write: Write) -> Pending<()> {
        let (name, client, oracle) = (object.to_owned(), self.client.clone(), self.oracle.clone());
        let sim = &self.client.rados.sim;
        if name.starts_with(RECORD_PREFIX) {
            if sim.is_disabled(Rule::EpochRaised) {
                keep_epoch(object, &mut write);
            }
            if sim.is_disabled(Rule::ReservationsKept) {
                drop_reservations(object, &mut write);
            }
            if sim.is_disabled(Rule::RecordCompared) {
                write.compare.clear();
            }
        }
        self.client.submit(object, move |state| {
            let written = state.write_object(&name, write);
            if written.is_ok() {
                if name == MAP_OBJECT {
                    oracle.map_written(state, &client);
                } else {
                    oracle.record_written(state, &name, &client);
                }
            }
            written
        })
    }
}

impl Objects for SimObjects {
    fn read<'a>(&'a self, object: &'a str, read: Read) -> Boxed<'a, Result<ReadReply, Error>> {
        Box::pin(async move {
            self.client.process.wait_until_running().await;
            let name = object.to_owned();
            let reply = self.client.submit(object, move |state| state.read_object(&name, read));
            self.await_reply("read", object, reply).await
        })
    }

    /// Returns no names. Listing is only needed after the loss of a map, which is not simulated.
    fn list_names<'a>(&'a self, _: &'a str, _: usize) -> Boxed<'a, Result<Vec<String>, Error>> {
        Box::pin(std::future::ready(Ok(Vec::new())))
    }

    fn write<'a>(&'a self, object: &'a str, write: Write) -> Boxed<'a, Result<(), Error>> {
        Box::pin(async move {
            self.client.process.wait_until_running().await;
            let [before, after] = steps_of(&self.oracle, object, &write);
            self.reach_step(before).await;
            let sim = self.client.rados.sim.clone();
            if !sim.chance(sim.fault_rates().unanswered) {
                let written = self.await_reply("write", object, self.change(object, write)).await;
                self.reach_step(after).await;
                return written;
            }
            match sim.index(3) {
                0 => drop(self.change(object, write).await),
                1 => {}
                _ => {
                    let (client, oracle) = (self.client.clone(), self.oracle.clone());
                    let late = Self { client, oracle, node: None };
                    let name = object.to_owned();
                    tokio::spawn(async move {
                        sleep(late.client.rados.sim.ms(1..=8000)).await;
                        let _ = late.change(&name, write).await;
                    });
                }
            }
            sleep(sim.ms(1..=300)).await;
            self.client.process.wait_until_running().await;
            Err(error("write", object, Errno::ETIMEDOUT))
        })
    }

    fn watch<'a>(
        &'a self,
        object: &'a str,
        timeout: Duration,
    ) -> Boxed<'a, Result<Box<dyn ObjectWatch>, Error>> {
        Box::pin(async move {
            self.client.process.wait_until_running().await;
            let (sender, events) = mpsc::channel(EVENTS_MAX);
            let broken = Arc::new(AtomicBool::new(false));
            let sink = WatchSink::Events(sender, broken.clone());
            let (name, client) = (object.to_owned(), self.client.clone());
            let reply = self.client.submit(object, move |state| {
                if !state.objects.contains_key(&name) {
                    return Err(Errno::ENOENT);
                }
                let (id, heard) = (state.id(), Instant::now());
                state.watches.push(Watch {
                    id,
                    object: name,
                    client,
                    timeout,
                    heard,
                    hidden_until: None,
                    sink,
                });
                Ok(id)
            });
            let id = self.await_reply("watch", object, reply).await?;
            let (client, object) = (self.client.clone(), object.to_owned());
            Ok(Box::new(SimWatch { id, client, object, events, broken, event: None }) as Box<dyn ObjectWatch>)
        })
    }

    fn watchers<'a>(&'a self, object: &'a str) -> Boxed<'a, Result<Vec<String>, Error>> {
        Box::pin(async move {
            self.client.process.wait_until_running().await;
            let name = object.to_owned();
            let reply = self.client.submit(object, move |state| Ok(state.watchers(&name)));
            self.await_reply("list_watchers", object, reply).await
        })
    }

    fn notify<'a>(
        &'a self,
        object: &'a str,
        message: Bytes,
        time: Duration,
    ) -> Boxed<'a, Result<NotifyReply, Error>> {
        Box::pin(async move {
            self.client.process.wait_until_running().await;
            let name = object.to_owned();
            let reply = self.client.submit(object, move |state| {
                let of_object = state.watches.iter().filter(|watch| watch.object == name);
                Ok(of_object.map(|watch| (watch.client.clone(), watch.sink.clone())).collect::<Vec<_>>())
            });
            let watches = self.await_reply("notify", object, reply).await?;
            let (mut reply, mut answers) = (NotifyReply::default(), Vec::new());
            for (client, sink) in watches {
                let WatchSink::Events(events, _) = sink else { continue };
                let (sender, answer) = oneshot::channel();
                answers.push(answer);
                let sim = client.rados.sim.clone();
                // Drop some notifies, to model a client that fails to act on them. Liveness probes (`who`) are never
                // dropped.
                let loses_all = client.process.machine.loses_notifies.load(SeqCst);
                if message != b"who"[..] && (loses_all || sim.chance(sim.fault_rates().lost_notifies)) {
                    continue;
                }
                let message = message.clone();
                tokio::spawn(async move {
                    sleep(sim.latency()).await;
                    client.process.machine.link.pass().await;
                    let _ = events.try_send(Event::Notify(message, sender));
                });
            }
            for answer in answers {
                match timeout(time, answer).await {
                    Ok(Ok(payload)) => reply.acks.push(payload),
                    _ => reply.missing += 1,
                }
            }
            self.client.process.wait_until_running().await;
            Ok(reply)
        })
    }
}

struct SimWatch {
    id: u64,
    client: Client,
    object: String,
    events: mpsc::Receiver<Event>,
    broken: Arc<AtomicBool>,
    /// An event that has arrived but is not delivered until the process runs.
    event: Option<Event>,
}

impl ObjectWatch for SimWatch {
    fn next(&mut self) -> Boxed<'_, ObjectEvent> {
        Box::pin(async {
            if self.event.is_none() {
                // If the OSD has dropped the watch without an error event, the channel is closed. Then wait forever.
                match self.events.recv().await {
                    Some(event) => self.event = Some(event),
                    None => std::future::pending().await,
                }
            }
            self.client.process.wait_until_running().await;
            match self.event.take() {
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
        if self.broken.load(SeqCst) { Err(error("watch", &self.object, Errno::ENOTCONN)) } else { Ok(()) }
    }
}

impl Drop for SimWatch {
    fn drop(&mut self) {
        if !self.client.process.is_dead() {
            let id = self.id;
            let unwatch = self.client.submit(&*self.object, move |state| {
                state.watches.retain(|watch| watch.id != id);
                Ok(())
            });
            drop(unwatch);
        }
    }
}
