//! Runs this crate's reads, writes, queries and deallocations against a model of Ceph.
//!
//! A seed chooses an image and a few overlapping commands. They run once for each of their steps and each event. That step
//! waits while the event happens. `LUS_RBD_SEEDS=FIRST..END` selects other seeds.

mod history;
mod model;
mod store;

use std::ops::Range;
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

use lusd_ceph::Errno;
use tokio::task::JoinSet;

use self::history::{Change, History};
use self::model::{Cluster, Model, Rule};
use self::store::{BLOCK, SIZE, Store};
use crate::ceph::Librbd;
use crate::copy_memory::CopyMemory;
use crate::copy_up::{CopyUps, Parent, Reservation};
use crate::deallocation::Deallocator;
use crate::holes::is_hole;
use crate::large_writes::{LargeWrites, Writer};
use crate::read::ReadCheck;
use crate::space::Room;
use crate::stored_image::StoredImage;
use crate::{ahead, write};

const DEFAULT_SEEDS: Range<u64> = 0..64;

#[derive(Clone, Copy, Debug, PartialEq)]
enum Action {
    Read,
    Write,
    Deallocate,
    /// A write of zeroes, with zero detection.
    WriteZeroes,
    /// Asks for the extents that need a deallocation, as under RBD's limits.
    Query,
    /// Prepares the first object of the range, as ahead of a sequential writer.
    PrepareAhead,
    Snapshot,
    MirrorSnapshot,
    /// Another daemon takes over, and the old owner then gets one command of each kind.
    Fence,
    FillPool,
    /// The pool refuses one request, and the owner does not notice that it was full.
    FillPoolBriefly,
    /// A write and a mirror snapshot, as another host and a schedule cause them.
    WriteAndSnapshot,
}
use Action::*;

const COMMANDS: [Action; 5] = [Read, Write, Deallocate, WriteZeroes, Query];
const EVENTS: [Action; 10] = [
    Read,
    Write,
    Deallocate,
    PrepareAhead,
    Snapshot,
    MirrorSnapshot,
    Fence,
    FillPool,
    FillPoolBriefly,
    WriteAndSnapshot,
];

struct World {
    model: Model,
    stored: Arc<StoredImage<Model>>,
    deallocator: Arc<Deallocator<Model>>,
    copy_ups: Arc<CopyUps<Model>>,
    /// This disk and another one, if the seed has a limit on large writes. Every write then counts as large.
    writers: Option<[Writer; 2]>,
    history: Mutex<History>,
    /// librbd takes one snapshot at a time.
    snapshots: tokio::sync::Mutex<()>,
    /// The start times of the deallocations in flight.
    deallocations: Mutex<Vec<u64>>,
}

impl World {
    fn history(&self) -> MutexGuard<'_, History> {
        self.history.lock().unwrap()
    }

    fn record(&self, start: u64, bytes: &Range<u64>, value: u8, result: Result<(), Errno>) {
        let time = start..self.history().now();
        self.history().changes.push(Change {
            bytes: bytes.clone(),
            value,
            time,
            has_succeeded: result.is_ok(),
        });
    }

    async fn write(&self, bytes: &Range<u64>, value: u8) -> Result<(), Errno> {
        let (offset, len) = (bytes.start, bytes.end - bytes.start);
        let osd = || Some((offset / self.model.layout().object_size % 2) as i32);
        let entered = self.writers.as_ref().and_then(|[own, other]| {
            // Another disk has small writes, and this disk has a large write ahead of this one.
            other.note_small();
            let (ahead, model) = (own.enter(len, &osd), self.model.clone());
            tokio::spawn(async move {
                model.step().await;
                drop(ahead);
            });
            own.enter(len, &osd)
        });
        let (_place, turn) = entered.unzip();
        let snapshots_begun = self.model.header_changes() + u64::from(self.model.is_taking_snapshot());
        let send = |model: &Model, (): &(), reserved: Option<Reservation<Model>>| {
            assert!(model.room() == Room::Available, "a write starts in a pool that is known to be full");
            let is_in_time = model.header_changes() <= snapshots_begun || !model.has(Rule::SnapshotWaits);
            assert!(is_in_time, "a write starts after a later snapshot");
            let written = model.change(bytes.clone(), Some(value));
            async {
                let result = written.await;
                if let Some(reserved) = reserved {
                    reserved.end_write(result.is_ok());
                }
                result
            }
        };
        match write::start(&self.model, &self.copy_ups, (offset, len), turn.flatten(), &(), send) {
            write::Write::Refused => Err(Errno::ENOSPC),
            write::Write::Sent(written) => written.await,
            write::Write::Deferred(sent) => sent.await?.await,
        }
    }

    async fn perform(&self, action: Action, bytes: &Range<u64>) -> Result<(), String> {
        let (model, start) = (&self.model, self.history().now());
        let (offset, len, value) = (bytes.start, bytes.end - bytes.start, start as u8);
        match action {
            Read => {
                if let Ok(data) = self.read(offset, len).await {
                    self.history().observe("a read", start, offset, data);
                }
            }
            Write => self.record(start, bytes, value, self.write(bytes, value).await),
            WriteZeroes if is_hole(&self.stored, offset, len, model.header_changes()).await => {
                self.record(start, bytes, 0, Ok(()));
            }
            WriteZeroes => self.record(start, bytes, 0, self.write(bytes, 0).await),
            Deallocate => self.deallocate(start, bytes).await?,
            Query => {
                let mapped = self.deallocator.prepare(model, (offset, len), None).query().await;
                let mapped = mapped.unwrap_or_else(|_| vec![(offset, len)]);
                let is_skipped = |byte: &u64| !mapped.iter().any(|&(at, len)| (at..at + len).contains(byte));
                for byte in bytes.clone().step_by(BLOCK as usize).filter(is_skipped) {
                    self.record(start, &(byte..byte + BLOCK), 0, Ok(()));
                }
            }
            PrepareAhead => {
                let object = model.state().store.locate(offset).0 as u64;
                let _ = ahead::prepare(model, &self.stored, &self.copy_ups, object).await;
            }
            Snapshot | MirrorSnapshot => self.snapshot(action == MirrorSnapshot).await?,
            Fence => {
                model.state().store.take_over(value);
                self.record(start, &(0..SIZE), value, Ok(()));
                for command in COMMANDS {
                    Box::pin(self.perform(command, bytes)).await?;
                }
            }
            FillPool => {
                model.state().store.is_full = true;
                tokio::time::sleep(Duration::from_millis(offset * 100)).await;
                model.state().is_known_full = true;
            }
            FillPoolBriefly => {
                let store = &mut model.state().store;
                (store.is_full, store.is_briefly_full) = (true, true);
            }
            WriteAndSnapshot => {
                self.record(start, bytes, value, self.write(bytes, value).await);
                self.snapshot(true).await?;
            }
        }
        Ok(())
    }

    async fn read(&self, offset: u64, len: u64) -> Result<Vec<u8>, Errno> {
        let (place, expects_hole) =
            ((offset, self.model.layout().stripe_unit), (len / BLOCK).is_multiple_of(2));
        let check = ReadCheck::begin(&self.stored, self.model.header_changes(), place, expects_hole);
        let data = self.model.read(offset, len as usize).await?;
        if let Some(fence) = check.fence_for(&data) {
            fence.await?;
        }
        Ok(data)
    }

    async fn deallocate(&self, start: u64, bytes: &Range<u64>) -> Result<(), String> {
        self.deallocations.lock().unwrap().push(start);
        let result = self
            .deallocator
            .prepare(&self.model, (bytes.start, bytes.end - bytes.start), None)
            .submit()
            .await;
        self.deallocations.lock().unwrap().retain(|it| *it != start);
        self.record(start, bytes, 0, result);
        let store = &self.model.state().store;
        let may_fail = store.is_fenced
            || ((store.is_full || store.is_briefly_full) && (store.has_parent || store.has_snapshots));
        result.or_else(|errno| if may_fail { Ok(()) } else { Err(format!("a deallocation got {errno}")) })
    }

    async fn snapshot(&self, is_for_mirror: bool) -> Result<(), String> {
        let _turn = self.snapshots.lock().await;
        let start = self.history().now();
        let contents = self.model.snapshot(is_for_mirror).await;
        self.history().observe("a snapshot", start, 0, contents);
        match self.deallocations.lock().unwrap().iter().any(|it| *it < start) {
            true => Err("a deallocation outlasts a later snapshot".into()),
            false => Ok(()),
        }
    }

    /// Checks the history, the stored image and its copy. A failed command may leave its blocks different at the two sites.
    fn check(&self) -> Result<(), String> {
        let (store, mut history) = (&mut self.model.state().store, self.history());
        let (now, contents) = (history.now(), store.contents(false));
        history.observe("the image", now, 0, contents.clone());
        history.check()?;
        store.take_snapshot(true);
        let has_failed =
            |byte| history.changes.iter().any(|it| !it.has_succeeded && it.bytes.contains(&byte));
        let mut pairs = (0..).zip(contents.iter().zip(store.copy.iter().flatten()));
        match pairs.find(|(byte, (here, there))| here != there && !has_failed(*byte)) {
            Some((byte, _)) => Err(format!("the mirror differs at {byte}")),
            None => Ok(()),
        }
    }
}

fn random_range(rng: &mut fastrand::Rng) -> Range<u64> {
    let (first, blocks_max) = (rng.u64(..SIZE / BLOCK), [2, 6, 16][rng.usize(..3)]);
    first * BLOCK..((first + rng.u64(1..=blocks_max)) * BLOCK).min(SIZE)
}

/// Runs a seed's commands, with an event at one step. Returns the number of steps.
async fn run(seed: u64, event: Option<(Action, u32)>, without: Option<Rule>) -> Result<u32, String> {
    let mut rng = fastrand::Rng::with_seed(seed);
    let (store, mut history) = (Store::random(&mut rng), History::default());
    history.initial = [store.contents(true), store.contents(false)];
    let (image, space_max) = (format!("{store:?}"), store.is_full.then(|| store.space_max()));
    let model = Cluster::new(store, rng.fork(), event.map_or(0, |it| it.1), without);
    let stored = StoredImage::new(model.clone());
    // The image may copy one, two or three objects at once.
    let memory = CopyMemory::new(32 * (1 + seed % 3)).share([].into(), 1);
    let has_parent = model.has(Rule::CopyUpFirst) && model.state().store.has_parent;
    let copy_ups = CopyUps::new(stored.clone(), has_parent.then_some(Parent { is_clone: true, memory }));
    let deallocator = Deallocator::new(
        stored.clone(),
        copy_ups.clone(),
        if model.has(Rule::WholeBlocks) { BLOCK } else { 1 },
    );
    let (history, snapshots, deallocations) = (history.into(), Default::default(), Mutex::default());
    let limit = LargeWrites::new(seed % 2 * 2 * BLOCK);
    let writers = limit.writer().zip(limit.writer()).map(Into::into);
    let world =
        Arc::new(World { model, stored, deallocator, copy_ups, writers, history, snapshots, deallocations });

    let others = [Read, Write, Deallocate, WriteZeroes, Query, MirrorSnapshot, MirrorSnapshot];
    let mut actions = vec![(Deallocate, random_range(&mut rng), Some(rng.u64(..20)))];
    for _ in 0..rng.usize(..3) {
        actions.push((others[rng.usize(..others.len())], random_range(&mut rng), Some(rng.u64(..20))));
    }
    actions.extend(seed.is_multiple_of(3).then(|| (PrepareAhead, actions[0].1.clone(), Some(seed % 20))));
    let overlapping = if rng.bool() { actions[0].1.clone() } else { random_range(&mut rng) };
    actions.extend(event.map(|(action, _)| (action, overlapping, None)));
    let tasks = JoinSet::from_iter(actions.iter().cloned().map(|(action, bytes, delay_ms)| {
        let world = world.clone();
        async move {
            match delay_ms {
                Some(delay_ms) => tokio::time::sleep(Duration::from_millis(delay_ms)).await,
                None => world.model.step_held.notified().await,
            }
            world.perform(action, &bytes).await
        }
    }));
    let checked = async {
        let results = tokio::time::timeout(Duration::from_secs(60), tasks.join_all()).await;
        results.map_err(|_| "a command hangs")?.into_iter().collect::<Result<(), _>>()?;
        world.check()?;
        let state = world.model.state();
        let has_grown =
            space_max.iter().flatten().zip(state.store.space()).any(|(before, now)| now > *before);
        // A snapshot makes the deallocations in flight take space.
        if has_grown && actions.iter().all(|it| COMMANDS.contains(&it.0)) {
            return Err("a full pool has grown".to_owned());
        }
        Ok(state.steps)
    };
    checked.await.map_err(|fault| {
        let (changes, store) = (&world.history().changes, &world.model.state().store);
        format!("{fault}\nseed {seed}, event {event:?}\n{actions:?}\n{changes:?}\nbefore: {image}\nafter: {store:?}")
    })
}

/// Runs each event at each step of each seed, until the first fault.
fn explore(seeds: Range<u64>, events: &[Action], without: Option<Rule>) -> Result<(), String> {
    let run = |seed, event| {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_time().start_paused(true).build();
        runtime.unwrap().block_on(run(seed, event, without))
    };
    for seed in seeds {
        for step in 1..=run(seed, None)? {
            events.iter().try_for_each(|event| run(seed, Some((*event, step))).map(drop))?;
        }
    }
    Ok(())
}

#[test]
fn no_event_at_any_step_damages_the_image_or_its_mirror_or_fills_a_full_pool() {
    let seeds = std::env::var("LUS_RBD_SEEDS").map_or(DEFAULT_SEEDS, |text| {
        let (first, end) = text.split_once("..").expect("LUS_RBD_SEEDS=FIRST..END");
        first.parse().unwrap()..end.parse().unwrap()
    });
    explore(seeds, &EVENTS, None).unwrap_or_else(|fault| panic!("{fault}"));
}

#[test]
fn each_rule_is_needed() {
    for (rule, event, expected) in [
        (Rule::WholeBlocks, Write, "torn block"),
        (Rule::FenceCheck, Fence, "wrong data"),
        (Rule::UnlistedObjects, Read, "wrong data"),
        (Rule::MirrorMarkers, Read, "the mirror differs"),
        (Rule::FullPool, Write, "a full pool has grown"),
        (Rule::CopyUpFirst, FillPoolBriefly, "wrong data"),
        (Rule::SnapshotWaits, Snapshot, "a deallocation outlasts"),
    ] {
        let fault = explore(0..500, &[event], Some(rule)).err().unwrap_or_default();
        assert!(fault.starts_with(expected), "without {rule:?}: {fault}");
    }
}
