//! Tests of the header watch without a cluster. [`Fake`] logs the calls to Ceph and the acknowledgements, in their order.

mod completions;
mod header_watch;
mod quiesce;
mod rebuild;

use std::collections::BTreeSet;
use std::ffi::c_int;
use std::ops::Range;
use std::sync::{Arc, mpsc};
use std::time::Duration;

use parking_lot::{Condvar, Mutex};

use super::ceph::{Ceph, Notify, OpenImage};
use super::header_watch::HeaderWatch;
use super::notification::Notification;
use super::preparations::Unsubmitted;
use super::quiesce::Timeouts;
use crate::{Errno, Error, Layout, OwnerNote, Result, SnapshotRefusal};

/// The global IDs of the owner and of two other clients.
const OWNER: u64 = 1;
const CLIENT: u64 = 2;
const OTHER_CLIENT: u64 = 3;

/// librbd's `NotifyOp`.
const HEADER_UPDATE: u32 = 3;
const PROGRESS: u32 = 4;
const COMPLETE: u32 = 5;
const FLATTEN: u32 = 6;
const CREATE_SNAPSHOT: u32 = 8;
const REBUILD: u32 = 10;
const RENAME: u32 = 14;
const SPARSIFY: u32 = 17;
const QUIESCE: u32 = 18;
const UNQUIESCE: u32 = 19;

const OBJECT_BYTES: u64 = 4 << 20;
/// Only a test that fails waits this long.
const LONG: Duration = Duration::from_secs(60);

/// The calls of an owner that has lost its watch.
const RENEWED: [&str; 6] = ["watch", "probe", "flush", "announce", "flush", "mark {} in head"];

type Handler = Arc<dyn Fn(Option<FakeNotify>) + Send + Sync>;

#[derive(Default)]
struct State {
    log: Vec<String>,
    handler: Option<Handler>,
    /// The errors of the next calls whose log entries begin with these words.
    errors: Vec<(&'static str, Errno)>,
    /// The IDs of the snapshots.
    snapshots: Vec<u64>,
    /// The objects that the stored map lacks.
    unlisted: BTreeSet<u64>,
    flatten_skips: bool,
    is_taking_snapshot: bool,
    /// The number of further probes that a watcher does not answer.
    silent_probes: usize,
    is_erasing: bool,
    mirror_refusal: Option<SnapshotRefusal>,
    /// While this is `Some`, the flushes of quiesces wait in it.
    flushes: Option<Vec<mpsc::SyncSender<()>>>,
    /// Runs when a quiesce submits its flush.
    on_flush: Option<Box<dyn FnOnce() + Send>>,
}

#[derive(Default)]
struct Shared {
    state: Mutex<State>,
    logged: Condvar,
    unsubmitted: Unsubmitted,
    /// Asynchronous calls wait while a test has locked this.
    stall: tokio::sync::Mutex<()>,
}

/// The cluster, and the owner's handle.
#[derive(Clone, Default)]
struct Fake(Arc<Shared>);

impl Fake {
    fn state(&self) -> parking_lot::MutexGuard<'_, State> {
        self.0.state.lock()
    }

    fn log(&self, entry: impl Into<String>) {
        self.state().log.push(entry.into());
        self.0.logged.notify_all();
    }

    fn fail(&self, call: &'static str, errno: Errno) {
        self.state().errors.push((call, errno));
    }

    fn call_now(&self, entry: &str) -> std::result::Result<(), Errno> {
        self.log(entry);
        let errors = &mut self.state().errors;
        errors
            .iter()
            .position(|(call, _)| entry.starts_with(call))
            .map_or(Ok(()), |at| Err(errors.remove(at).1))
    }

    async fn call(&self, entry: impl AsRef<str>) -> Result<()> {
        drop(self.0.stall.lock().await);
        self.call_now(entry.as_ref()).map_err(|errno| Error::Os { op: "call", object: String::new(), errno })
    }

    fn deliver(&self, notifier: u64, payload: Vec<u8>) {
        let handler = self.state().handler.clone().unwrap();
        handler(Some(FakeNotify { ceph: Some(self.clone()), notifier, payload }));
    }

    /// Delivers a notification from `notifier` about the request of `client`. Only a completion uses `result`.
    fn send_with(&self, notifier: u64, op: u32, client: u64, result: i32) {
        let id = [client, 0, 0].map(u64::to_le_bytes).concat();
        let empty_name = if op == RENAME { &[0; 4][..] } else { &[] };
        let body = [&op.to_le_bytes()[..], empty_name, &id, &result.to_le_bytes()].concat();
        self.deliver(notifier, [&[7, 1][..], &(body.len() as u32).to_le_bytes(), &body].concat());
    }

    /// Delivers a request of `client`.
    fn request(&self, op: u32, client: u64) {
        self.send_with(client, op, client, 0);
    }

    /// Delivers a notification of the owner's librbd about the request of `client`.
    fn report(&self, op: u32, client: u64) {
        self.send_with(OWNER, op, client, 0);
    }

    fn lose_watch(&self) {
        let handler = self.state().handler.take().unwrap();
        handler(None);
    }

    /// Lets all tasks run until they wait, and takes the log. Needs a runtime with paused time.
    async fn settle(&self) -> Vec<String> {
        tokio::time::sleep(Duration::from_millis(1)).await;
        std::mem::take(&mut self.state().log)
    }

    /// Blocks until the log has as many entries as `expected`, and takes and compares them.
    #[track_caller]
    fn expect(&self, expected: &[&str]) {
        let mut state = self.state();
        self.0.logged.wait_while_for(&mut state, |state| state.log.len() < expected.len(), LONG);
        assert_eq!(std::mem::take(&mut state.log), expected);
    }

    /// Gives other threads the chance to log an entry, and expects none. A slow machine cannot make this fail.
    #[track_caller]
    fn expect_silence(&self) {
        self.0.logged.wait_for(&mut self.state(), Duration::from_millis(50));
        self.expect(&[]);
    }
}

impl Ceph for Fake {
    type Image = Self;
    type Notify = FakeNotify;
    type Watch = Self;

    fn image_id(&self) -> &str {
        "id"
    }

    fn instance_id(&self) -> u64 {
        OWNER
    }

    fn image(&self) -> Option<Self> {
        Some(self.clone())
    }

    async fn watch(&self, handler: impl Fn(Option<FakeNotify>) + Send + Sync + 'static) -> Result<Self> {
        self.call("watch").await?;
        self.state().handler = Some(Arc::new(handler));
        Ok(self.clone())
    }

    fn close(watch: Self) {
        watch.log("unwatch");
    }

    async fn announce(&self) -> Result<()> {
        self.call("announce").await
    }

    async fn notify(&self, message: Vec<u8>) -> Result<()> {
        let Some(Notification::Complete { id, result }) = Notification::decode(&message) else {
            panic!("{message:?} is no completion");
        };
        self.call(format!("complete {} with {result}", id.client)).await?;
        self.deliver(OWNER, message);
        Ok(())
    }

    async fn silent_watcher(&self) -> Result<Option<u64>> {
        self.call("probe").await?;
        let left = &mut self.state().silent_probes;
        Ok((std::mem::replace(left, left.saturating_sub(1)) > 0).then_some(OTHER_CLIENT))
    }

    async fn is_erasing(&self) -> Result<bool> {
        self.call("read mark").await.map(|()| self.state().is_erasing)
    }

    async fn mirror_refusal(&self) -> Result<Option<SnapshotRefusal>> {
        self.call("check mirror").await.map(|()| self.state().mirror_refusal)
    }

    async fn confirm_first_copy(&self) -> Result<()> {
        Ok(())
    }

    async fn snapshot_sequence(&self) -> Result<u64> {
        let sequence = self.state().snapshots.last().copied().unwrap_or(0);
        self.call("read sequence").await.map(|()| sequence)
    }

    async fn snapshot_ids(&self) -> Result<Vec<u64>> {
        Ok(self.state().snapshots.clone())
    }

    async fn set_note(&self, note: OwnerNote, client: u64) -> Result<()> {
        self.call(format!("set {note:?} {client}")).await
    }

    async fn remove_note(&self, note: OwnerNote, client: u64) -> Result<()> {
        self.call(format!("remove {note:?} {client}")).await
    }

    async fn unchanged_objects(&self, objects: Range<u64>) -> Result<Vec<(u64, u8)>> {
        self.call(format!("read map {objects:?}")).await?;
        Ok(self.state().unlisted.range(objects).map(|number| (*number, 0)).collect())
    }

    async fn mark_existing(&self, objects: Vec<(u64, u8)>) -> Result<()> {
        self.call(format!("list {:?}", Vec::from_iter(objects.iter().map(|(number, _)| number)))).await
    }

    async fn list_existing_objects(&self) -> Result<()> {
        self.call("list all").await
    }

    async fn mark_clean_objects_changed(
        &self,
        snapshot_id: Option<u64>,
        objects: &BTreeSet<u64>,
    ) -> Result<()> {
        let map = snapshot_id.map_or("head".to_owned(), |id| format!("snapshot {id}"));
        self.call(format!("mark {objects:?} in {map}")).await
    }

    fn flatten_skips_listed_objects(&self) -> bool {
        self.state().flatten_skips
    }

    async fn finish_copy_ups(&self, is_running: impl Fn() -> bool + Send + Sync) -> Result<usize> {
        drop(self.0.stall.lock().await);
        self.log(if is_running() { "copy up" } else { "copy nothing up" });
        Ok(0)
    }
}

impl OpenImage for Fake {
    fn name(&self) -> &str {
        "image"
    }

    fn unsubmitted(&self) -> &Unsubmitted {
        &self.0.unsubmitted
    }

    fn note_snapshot(&self, is_taking: bool) {
        self.state().is_taking_snapshot = is_taking;
    }

    fn start_flush(&self) -> std::result::Result<mpsc::Receiver<()>, c_int> {
        let on_flush = self.state().on_flush.take();
        on_flush.into_iter().for_each(|run| run());
        let (sender, flushed) = mpsc::sync_channel(1);
        match &mut self.state().flushes {
            Some(waiting) => waiting.push(sender),
            None => sender.send(()).unwrap(),
        }
        self.call_now("flush").map(|()| flushed).map_err(|errno| -errno.raw())
    }

    async fn flush(self) {
        let _ = self.call("flush").await;
    }
}

struct FakeNotify {
    /// `None` once the notification has been answered or ignored.
    ceph: Option<Fake>,
    notifier: u64,
    payload: Vec<u8>,
}

impl Notify for FakeNotify {
    fn notifier(&self) -> u64 {
        self.notifier
    }

    fn payload(&self) -> &[u8] {
        &self.payload
    }

    fn ack(mut self, payload: &[u8]) {
        self.ceph.take().unwrap().log(match payload {
            [1, 1, 4, 0, 0, 0, result @ ..] => {
                format!("answer {}", i32::from_le_bytes(result.try_into().unwrap()))
            }
            _ => format!("ack {}", payload.escape_ascii()),
        });
    }

    fn ignore(mut self) {
        self.ceph = None;
    }
}

impl Drop for FakeNotify {
    fn drop(&mut self) {
        self.ceph.iter().for_each(|ceph| ceph.log("ack"));
    }
}

/// Starts the watch of a handle that has not asked for the lock.
async fn start(timeouts: Timeouts) -> (Fake, Arc<HeaderWatch<Fake>>) {
    let ceph = Fake::default();
    let layout = Layout { object_size: OBJECT_BYTES, stripe_unit: OBJECT_BYTES, stripe_count: 1 };
    let watch = HeaderWatch::new(ceph.clone(), layout, timeouts);
    watch.register().await.unwrap();
    ceph.expect(&["watch"]);
    (ceph, watch)
}

/// Starts the watch of a handle that has asked for the lock.
async fn start_owner() -> (Fake, Arc<HeaderWatch<Fake>>) {
    let (ceph, watch) = start(Timeouts::default()).await;
    watch.note_lock_request();
    (ceph, watch)
}
