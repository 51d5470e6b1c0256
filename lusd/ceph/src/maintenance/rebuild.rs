//! Keeps a rebuild of the object map, which any client can start in the lock's holder, from losing writes.
//!
//! A rebuild ends by storing librbd's copy of the map, which lacks the updates in flight
//! (`RebuildObjectMapRequest::send_save_object_map`). librbd sends that copy before it sees the reply to such an update,
//! and so before the write completes. While a rebuild may be running, each change therefore completes only after its
//! objects have been checked in the stored map. No acknowledged write depends on a later step, so the owner may die at
//! any moment.
//!
//! The rebuild can also mark an object as unchanged just before a write reaches it (`update_object_map`). That misleads
//! only fast-diff, and is corrected before the requester learns that the rebuild has ended. A requester that does not
//! learn it repeats the rebuild.

use std::collections::{BTreeSet, HashSet};
use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use parking_lot::Mutex;

use super::ceph::Ceph;
use super::notification::RequestId;
use super::preparations::{Preparation, Preparations};
use crate::{Layout, Result};

#[derive(Default)]
struct State {
    requests: HashSet<RequestId>,
    /// True once the watch has been lost, so that a request may have been missed.
    has_gap: bool,
    /// The numbers of the objects that have been changed during the rebuilds.
    changed: BTreeSet<u64>,
    /// True if a flatten has overlapped a rebuild. Its copy-ups do not pass [`Rebuilds::check`].
    met_flatten: bool,
    /// The ID of the newest snapshot before the rebuilds, once it is known.
    snapshot_sequence: Option<u64>,
}

/// The rebuilds that may be running in one handle.
pub(crate) struct Rebuilds<C> {
    ceph: C,
    layout: Layout,
    /// Whether `state` has a request or a gap.
    may_be_running: AtomicBool,
    state: Mutex<State>,
    checks: Arc<Preparations>,
}

impl<C: Ceph> Rebuilds<C> {
    pub(crate) fn new(ceph: C, layout: Layout) -> Self {
        let (may_be_running, state, checks) = Default::default();
        Self { ceph, layout, may_be_running, state, checks }
    }

    #[inline]
    pub(crate) fn may_be_running(&self) -> bool {
        self.may_be_running.load(Ordering::Acquire)
    }

    fn update(&self, change: impl FnOnce(&mut State)) {
        let mut state = self.state.lock();
        change(&mut state);
        let may_be_running = state.has_gap || !state.requests.is_empty();
        if !may_be_running {
            *state = State::default();
        }
        self.may_be_running.store(may_be_running, Ordering::Release);
    }

    pub(crate) fn begin(&self, id: RequestId) {
        self.update(|state| state.requests.extend([id]));
    }

    pub(crate) fn end(&self, id: RequestId) {
        self.update(|state| state.requests.retain(|known| *known != id));
    }

    /// Records a loss of the watch. A rebuild that waits for an OSD is silent for any length of time, so the checks go on
    /// until the handle is closed.
    pub(crate) fn note_gap(&self) {
        self.update(|state| state.has_gap = true);
    }

    pub(crate) fn has_gap(&self) -> bool {
        self.state.lock().has_gap
    }

    pub(crate) fn note_flatten(&self) {
        self.update(|state| state.met_flatten = true);
    }

    /// Remembers which snapshots are older than the rebuild.
    pub(crate) async fn note_snapshots(&self) -> Result<()> {
        let sequence = self.ceph.snapshot_sequence().await?;
        self.update(|state| state.snapshot_sequence = state.snapshot_sequence.or(Some(sequence)));
        Ok(())
    }

    /// Announces a [`check`](Self::check), so that a snapshot does not copy the map before it.
    pub(crate) fn prepare_check(&self) -> Preparation {
        self.checks.begin()
    }

    /// Blocks until the checks that are announced now have ended. Returns false if that takes longer than `timeout`.
    pub(crate) fn wait_for_checks(&self, timeout: Duration) -> bool {
        self.checks.wait(timeout)
    }

    /// Makes the stored map show a change of this range of the image, which librbd has completed.
    pub(crate) async fn check(&self, range: Range<u64>) -> Result<()> {
        let objects = self.layout.objects_of(range);
        self.update(|state| state.changed.extend(objects.clone()));
        let unlisted = self.ceph.unchanged_objects(objects).await?;
        if unlisted.is_empty() {
            return Ok(());
        }
        self.ceph.mark_existing(unlisted).await
    }

    /// Corrects the stored maps after librbd may have saved its copy.
    pub(crate) async fn correct(&self) -> Result<()> {
        let (changed, met_flatten, sequence) = {
            let state = self.state.lock();
            (state.changed.clone(), state.met_flatten, state.snapshot_sequence)
        };
        if met_flatten {
            self.ceph.list_existing_objects().await?;
        }
        self.ceph.mark_clean_objects_changed(None, &changed).await?;
        for id in self.ceph.snapshot_ids().await? {
            if sequence.is_some_and(|sequence| id > sequence) {
                self.ceph.mark_clean_objects_changed(Some(id), &changed).await?;
            }
        }
        Ok(())
    }
}
