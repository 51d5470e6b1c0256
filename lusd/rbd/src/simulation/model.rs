//! Implements the calls to Ceph on a [`Store`]. Each request and each reply is a step that takes a random time.

use std::ops::Range;
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

use lusd_ceph::{Errno, Error, Layout};
use tokio::sync::{Notify, RwLock, oneshot};

use super::store::{BLOCK, OBJECTS, SIZE, Store};
use crate::ceph::{Header, Librbd, Osds};
use crate::object_parts::Part;
use crate::space::Room;

/// A safety rule that a test turns off, to prove that the simulation needs it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Rule {
    WholeBlocks,
    FenceCheck,
    UnlistedObjects,
    MirrorMarkers,
    FullPool,
    SnapshotWaits,
    CopyUpFirst,
}

pub(super) struct State {
    pub(super) store: Store,
    rng: fastrand::Rng,
    pub(super) steps: u32,
    /// The result of the last probe, which lags behind the pool.
    pub(super) is_known_full: bool,
    header_changes: u64,
    is_taking_snapshot: bool,
    preparations: Vec<oneshot::Receiver<()>>,
}

pub(super) struct Cluster {
    state: Mutex<State>,
    /// Held for reading by each request in librbd, and for writing by a snapshot.
    writes: RwLock<()>,
    /// The step that takes long enough for an event.
    held_step: u32,
    pub(super) step_held: Notify,
    without: Option<Rule>,
}

pub(super) type Model = Arc<Cluster>;

impl Cluster {
    pub(super) fn new(store: Store, rng: fastrand::Rng, held_step: u32, without: Option<Rule>) -> Model {
        let state = State {
            is_known_full: store.is_full,
            store,
            rng,
            steps: 0,
            header_changes: 0,
            is_taking_snapshot: false,
            preparations: Vec::new(),
        };
        Arc::new(Self {
            state: state.into(),
            writes: RwLock::default(),
            held_step,
            step_held: Notify::new(),
            without,
        })
    }

    pub(super) fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap()
    }

    pub(super) fn has(&self, rule: Rule) -> bool {
        self.without != Some(rule)
    }

    pub(super) async fn step(&self) {
        let (step, mut delay_ms) = {
            let mut state = self.state();
            state.steps += 1;
            (state.steps, 1 << state.rng.u32(..4))
        };
        if step == self.held_step {
            self.step_held.notify_one();
            delay_ms = 1000;
        }
        tokio::time::sleep(Duration::from_millis(delay_ms)).await;
    }

    async fn request<T>(&self, execute: impl FnOnce(&mut Store) -> T) -> T {
        self.step().await;
        let reply = execute(&mut self.state().store);
        self.step().await;
        reply
    }

    /// Submits a write or a discard, whose objects change independently.
    pub(super) fn change(
        self: &Model,
        range: Range<u64>,
        value: Option<u8>,
    ) -> impl Future<Output = Result<(), Errno>> + Send + use<> {
        assert!(!range.is_empty() && range.end <= SIZE, "{range:?}");
        let model = self.clone();
        let request = tokio::spawn(async move {
            let _in_flight = model.writes.read().await;
            let requests = Vec::from_iter((0..OBJECTS).filter_map(|object| {
                let (extent, model) = (model.state().store.extent(object, range.clone())?, model.clone());
                Some(tokio::spawn(
                    async move { model.request(|store| store.change(object, extent, value)).await },
                ))
            }));
            let mut result = Ok(());
            for request in requests {
                result = result.and(request.await.unwrap());
            }
            result
        });
        async { request.await.unwrap() }
    }

    /// Takes a snapshot, and returns its contents. librbd resumes writes before it announces the snapshot.
    pub(super) async fn snapshot(&self, is_for_mirror: bool) -> Vec<u8> {
        self.state().is_taking_snapshot = true;
        let preparations = std::mem::take(&mut self.state().preparations);
        for preparation in preparations.into_iter().filter(|_| self.has(Rule::SnapshotWaits)) {
            let _ = preparation.await;
        }
        self.step().await;
        let blocked = self.writes.write().await;
        let taken = self.request(|store| {
            store.take_snapshot(is_for_mirror);
            store.contents(false)
        });
        let contents = taken.await;
        drop(blocked);
        self.step().await;
        let mut state = self.state();
        (state.header_changes, state.is_taking_snapshot) = (state.header_changes + 1, false);
        contents
    }
}

impl Librbd for Model {
    type Osds = Self;
    const PAGE_BYTES: u64 = BLOCK;

    fn layout(&self) -> Layout {
        self.state().store.layout
    }

    fn size(&self) -> u64 {
        SIZE
    }

    fn end_of_hold(&self) -> Option<impl Future<Output = ()> + Send> {
        None::<std::future::Ready<()>>
    }

    fn header_changes(&self) -> u64 {
        self.state().header_changes
    }

    fn is_taking_snapshot(&self) -> bool {
        self.state().is_taking_snapshot
    }

    fn room(&self) -> Room {
        if self.state().is_known_full && self.has(Rule::FullPool) {
            Room::DataPoolFull
        } else {
            Room::Available
        }
    }

    fn prepare_write(&self) -> impl Send + 'static + use<> {
        let (preparation, ended) = oneshot::channel();
        self.state().preparations.push(ended);
        preparation
    }

    fn zero(
        &self,
        offset: u64,
        len: u64,
        is_thick: bool,
    ) -> impl Future<Output = Result<(), Errno>> + Send + 'static + use<> {
        self.change(offset..offset + len, is_thick.then_some(0))
    }

    async fn copy_up(&self, parts: &[Part]) -> Result<(), Errno> {
        let mut result = Ok(());
        for &Part { offset, .. } in parts {
            result = result.and(self.request(|store| store.copy_up(store.locate(offset).0)).await);
        }
        result
    }

    async fn read(&self, offset: u64, len: usize) -> Result<Vec<u8>, Errno> {
        let read = |store: &Store, byte| {
            if store.is_listed(store.locate(byte).0) {
                store.check_fence()?;
            }
            Ok(store.byte(byte, true))
        };
        self.request(|store| (offset..offset + len as u64).map(|byte| read(store, byte)).collect()).await
    }

    async fn extents_or_all(&self, offset: u64, len: u64) -> Vec<(u64, u64)> {
        let is_mapped = |store: &Store, byte| store.has_parent || store.is_listed(store.locate(byte).0);
        let bytes = offset..offset + len;
        self.request(|store| bytes.filter(|byte| is_mapped(store, *byte)).map(|byte| (byte, 1)).collect())
            .await
    }
}

impl Osds for Model {
    type Data = Self;

    async fn read_header(&self) -> Result<(Header, Self), Error> {
        let header = self.request(|store| {
            store.check_fence().map(|()| Header {
                size: SIZE,
                object_size: store.layout.object_size,
                has_holes: store.layout.stripe_count == 1 && !store.has_parent,
                has_object_map: store.listed.is_some(),
                may_have_unlisted: store.snapshot_sequence != 0
                    && store.listed.is_some()
                    && self.has(Rule::UnlistedObjects),
                has_parent: store.has_parent,
                overlap: SIZE,
                copies_on_read: false,
                has_snapshots: store.has_snapshots,
                is_mirrored: store.copy.is_some() && self.has(Rule::MirrorMarkers),
            })
        });
        let header =
            header.await.map_err(|errno| Error::Os { op: "read", object: "header".into(), errno })?;
        Ok((header, self.clone()))
    }

    async fn stat_header(&self) -> Result<(), Errno> {
        self.request(|store| if self.has(Rule::FenceCheck) { store.check_fence() } else { Ok(()) }).await
    }

    async fn snapshot_sequence(&self) -> Result<u64, Errno> {
        self.request(|store| store.check_fence().map(|()| store.snapshot_sequence)).await
    }

    async fn object_size(model: &Self, object: u64) -> Result<Option<u64>, Errno> {
        let size = |store: &Store| store.objects[object as usize].as_ref().map(|it| it.len() as u64);
        model.request(|store| store.check_fence().map(|()| size(store))).await
    }
}
