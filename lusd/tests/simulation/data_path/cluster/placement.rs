//! The steps of `lusd_control::owner` that touch the data path: takeover, reservation requests, snapshots, release and
//! loss. An LU's next owner knows only what the LU's record holds.

use std::cell::{Cell, RefCell};
use std::ops::Range;
use std::rc::Rc;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use lus_map::{Fenced, Holder, LuRecord};
use lusd_block::backend;
use lusd_block::gate::LuEpoch;
use lusd_block::lu::Unit;
use lusd_block::reserve::{self, ReservationStore};
use lusd_control::owner::reservations::{
    RecordReservationStore, from_stored, handover_from_stored, handover_to_stored, to_stored,
};
use lusd_scsi::AccessState;
use tokio::task::{JoinHandle, spawn_local};
use tokio::time::{Instant, sleep, sleep_until, timeout};

use super::records::KeyLog;
use super::router::key;
use super::{Cluster, DAEMONS, lu_id};
use crate::data_path::Protocol;
use crate::data_path::disk::{Disk, EXTENTS, Image};
use crate::sim::lock;

/// How long a move waits for the I/O in flight before it is postponed.
const MOVE_HOLD_TIMEOUT: Duration = Duration::from_secs(5);
/// How long a group snapshot waits for the I/O in flight before it fails.
const SNAPSHOT_HOLD_TIMEOUT: Duration = Duration::from_millis(2600);

#[derive(Default)]
pub(crate) struct Lu {
    pub(crate) disk: Arc<Mutex<Disk>>,
    pub(crate) owner: Cell<usize>,
    /// The time of the last change of owner.
    pub(crate) moved: Cell<Duration>,
    /// The owner's task for reservation requests.
    reservations: RefCell<Option<JoinHandle<()>>>,
    /// True while that task executes a request.
    is_updating: Cell<bool>,
}

impl Lu {
    fn stop_reservations(&self) {
        self.reservations.take().iter().for_each(JoinHandle::abort);
        self.is_updating.set(false);
    }
}

impl Cluster {
    fn image(&self, lu: usize, epoch: u64) -> Image {
        Image { sim: self.sim.clone(), protocol: self.protocol, lu, disk: self.lus[lu].disk.clone(), epoch }
    }

    /// Fences the previous owner, and lets the daemon `index` serve the LU.
    pub(super) async fn take_over(self: &Rc<Self>, lu: usize, index: usize) {
        self.sim.note(|| format!("daemon {index} owns disk {lu}"));
        self.apply_map(index);
        let claim = |record: &LuRecord| {
            let addr = format!("127.0.0.1:0/{}", record.lu_epoch.next().0).parse().unwrap();
            let by = Holder { daemon: key(index).id, up_from: key(index).up_from, addr };
            match record.state.holder() {
                Some(old) => record.take_over(&by, &Fenced { addr: old.addr.clone(), osd_epoch: 1 }),
                None => record.claim(&by),
            }
        };
        let record = self.records.immediate().transition(&lu_id(lu), claim).await.unwrap();
        let (state, unit, epoch) = (&self.lus[lu], &self.daemons[index].units[lu], record.lu_epoch.0);
        lock(&state.disk).epoch = epoch;
        unit.scsi.adopt(from_stored(&record.reservations));
        unit.scsi.restore_handover_state(handover_from_stored(&record.unsettled));
        unit.adopt_barriers(&record.barriers);
        unit.serve(LuEpoch(epoch), backend::shared(self.image(lu, epoch)));
        state.moved.set(self.sim.now());
        state.reservations.replace(Some(spawn_local(self.clone().serve_reservations(lu, record))));
        self.place(lu, index);
    }

    /// Tells all daemons that the daemon `index` is to own the LU.
    fn place(&self, lu: usize, index: usize) {
        self.lus[lu].owner.set(index);
        for (own, daemon) in self.daemons.iter().enumerate() {
            self.set_port_groups(own, lu);
            match self.protocol {
                Protocol::Iscsi => daemon.block().note_change(),
                // A namespace's ANA group is that of its owner.
                Protocol::Nvme | Protocol::Both => self.publish_view(own),
            }
        }
    }

    async fn serve_reservations(self: Rc<Self>, lu: usize, mut record: LuRecord) {
        let owner = &self.daemons[self.lus[lu].owner.get()];
        let (unit, block, image) = (&owner.units[lu], owner.block(), self.image(lu, record.lu_epoch.0));
        loop {
            let request = tokio::select! {
                biased;
                request = unit.pr_requests.next() => Some(request),
                () = unit.pr_requests.reset.notified() => None,
            };
            self.lus[lu].is_updating.set(true);
            let mut store = RecordReservationStore {
                note: None,
                records: self.records.delayed(),
                holder: record.state.holder().unwrap().clone(),
                record,
                known: to_stored(&unit.scsi.reservations()),
            };
            let work = async {
                match request {
                    Some(request) if self.protocol == Protocol::Nvme => {
                        reserve::execute(unit, block, request, &mut KeyLog(&mut store, &image)).await
                    }
                    Some(request) => reserve::execute(unit, block, request, &mut store).await,
                    None => drop(store.sync(unit).await),
                }
            };
            unit.pr_requests.run_with_expiry(unit, work).await;
            record = store.record;
            self.lus[lu].is_updating.set(false);
        }
    }

    /// Lets the owner finish its update of the record, and start no other.
    async fn pause_reservations(&self, lu: usize) {
        while self.lus[lu].is_updating.get() {
            sleep(Duration::from_millis(1)).await;
        }
        self.lus[lu].stop_reservations();
    }

    async fn record_release(&self, unit: &Unit) {
        let state = handover_to_stored(&unit.scsi.take_handover_state());
        let release =
            |record: &LuRecord| record.release_with_state(record.state.holder().unwrap(), state.clone());
        self.records.immediate().transition(&unit.id, release).await.unwrap();
    }

    fn successor(&self, daemon: usize) -> usize {
        (daemon + 1 + self.sim.index(DAEMONS - 1)) % DAEMONS
    }

    /// Lets the owner release an LU. Then the daemon `to`, by default any other, takes it.
    pub(crate) async fn hand_over(self: &Rc<Self>, lu: usize, to: Option<usize>) {
        let gap = |unit: &Unit| self.sim.ms(1..=if unit.is_limited() { 8000 } else { 100 });
        self.release_and_take(lu, to, gap).await;
    }

    /// Hands an LU over, which has no owner for `gap_ms`.
    pub(crate) async fn hand_over_in(self: &Rc<Self>, lu: usize, to: usize, gap_ms: u64) {
        self.release_and_take(lu, Some(to), |_| Duration::from_millis(gap_ms)).await;
    }

    async fn release_and_take(
        self: &Rc<Self>,
        lu: usize,
        to: Option<usize>,
        gap: impl Fn(&Unit) -> Duration,
    ) {
        let _placement = self.placement.lock().await;
        let from = self.lus[lu].owner.get();
        self.sim.note(|| format!("daemon {from} releases disk {lu}"));
        let unit = &self.daemons[from].units[lu];
        self.pause_reservations(lu).await;
        unit.stop(AccessState::Standby).await;
        self.record_release(unit).await;
        self.daemons[from].block().note_change();
        sleep(gap(unit)).await;
        self.take_over(lu, to.unwrap_or_else(|| self.successor(from))).await;
    }

    /// Lets the owner release `lus`. The daemon `to` cannot acquire them before `until`.
    pub(crate) async fn hand_over_until(self: &Rc<Self>, lus: Range<usize>, to: usize, until: Instant) {
        for lu in lus.clone() {
            let unit = &self.daemons[self.lus[lu].owner.get()].units[lu];
            self.pause_reservations(lu).await;
            unit.stop(AccessState::Standby).await;
            self.record_release(unit).await;
        }
        self.acquire_at(lus, to, until).await;
    }

    /// Kills the owner of `lus`, which restarts at `until`. The daemon `to` cannot acquire them sooner. It takes the
    /// dead daemon's other LUs over after `detection_ms`.
    pub(crate) async fn lose_owner(
        self: &Rc<Self>,
        lus: Range<usize>,
        to: usize,
        detection_ms: u64,
        until: Instant,
    ) {
        let index = self.lus[lus.start].owner.get();
        let lost = self.lus_of(index);
        self.kill(index);
        sleep(Duration::from_millis(detection_ms)).await;
        lus.clone().for_each(|lu| self.lus[lu].owner.set(to));
        self.declare_down(index, Some(to)).await;
        for lu in lus.clone() {
            self.daemons.iter().for_each(|daemon| daemon.units[lu].barriers.note_owner_change());
        }
        self.acquire_at(lus, to, until).await;
        self.rejoin(index, &lost).await;
    }

    async fn acquire_at(self: &Rc<Self>, lus: Range<usize>, to: usize, time: Instant) {
        for lu in lus.clone() {
            self.sim.note(|| format!("daemon {to} waits for disk {lu}"));
            self.daemons[to].units[lu].scsi.set_access(AccessState::Transitioning);
            self.place(lu, to);
        }
        sleep_until(time).await;
        for lu in lus {
            self.take_over(lu, to).await;
        }
    }

    /// Moves an LU while commands wait at its gate. They go on after `hold`, when the next owner serves.
    pub(crate) async fn move_held(self: &Rc<Self>, lu: usize, to: Option<usize>, hold: Duration) {
        let _placement = self.placement.lock().await;
        let from = self.lus[lu].owner.get();
        self.sim.note(|| format!("daemon {from} holds disk {lu} for a move"));
        let unit = &self.daemons[from].units[lu];
        self.pause_reservations(lu).await;
        if let Ok(Some(_held)) = timeout(MOVE_HOLD_TIMEOUT, unit.gate.quiesce()).await {
            self.record_release(unit).await;
            drop(unit.retire_backend());
            sleep(hold).await;
            self.take_over(lu, to.unwrap_or_else(|| self.successor(from))).await;
            sleep(self.sim.ms(10..=90)).await;
            unit.stop(AccessState::Standby).await;
        } else {
            let task = self.clone().serve_reservations(lu, self.records.read(lu).await);
            self.lus[lu].reservations.replace(Some(spawn_local(task)));
        }
        self.daemons[from].block().connections.wake_all();
    }

    /// Crashes or stops the owner of an LU, and lets other daemons take its LUs over. It returns as a forwarder.
    pub(crate) async fn fail_over(self: &Rc<Self>, lu: usize) {
        let _placement = self.placement.lock().await;
        let (index, crashes) = (self.lus[lu].owner.get(), self.sim.chance(500));
        let (old, detection, absence) =
            (&self.daemons[index], self.sim.ms(100..=1500), self.sim.ms(100..=3000));
        self.sim.note(|| format!("daemon {index} {}", if crashes { "crashes" } else { "stops" }));
        if !crashes {
            old.shards.iter().for_each(|(_, thread)| thread.stall(detection + absence));
        }
        self.isolate(index);
        sleep(detection).await;
        let lost = self.declare_down(index, None).await;
        sleep(absence).await;
        self.rejoin(index, &lost).await;
    }

    /// Lets the daemon `to` fence the owner of an LU, which stays up and keeps its other LUs. Unless it asks Ceph, that
    /// owner notices only after `unnoticed`.
    pub(crate) async fn replace_owner(self: &Rc<Self>, lu: usize, to: usize, unnoticed: Duration) {
        let _placement = self.placement.lock().await;
        let old = &self.daemons[self.lus[lu].owner.get()];
        let unit = &old.units[lu];
        self.pause_reservations(lu).await;
        self.daemons[to].units[lu].barriers.note_owner_change();
        self.take_over(lu, to).await;
        sleep(unnoticed).await;
        unit.lost(unit.gate.epoch(), false);
        unit.stop(AccessState::Standby).await;
        old.block().note_change();
    }

    /// Kills a daemon. The commands that it has forwarded or submitted continue, and their owners learn nothing.
    pub(crate) fn kill(&self, index: usize) {
        self.sim.note(|| format!("daemon {index} dies"));
        let daemon = &self.daemons[index];
        daemon.is_killed.set(true);
        daemon.is_up.set(!self.lus_of(index).is_empty());
        daemon.accepted.break_all(true);
        daemon.forwarding.break_all(false);
        self.isolate(index);
    }

    /// Kills a daemon. After `detection_ms`, others take its LUs over and the daemon restarts.
    pub(crate) async fn kill_and_restart(self: &Rc<Self>, index: usize, detection_ms: u64) {
        let _placement = self.placement.lock().await;
        self.kill(index);
        sleep(Duration::from_millis(detection_ms)).await;
        let lost = self.declare_down(index, None).await;
        self.rejoin(index, &lost).await;
    }

    fn lus_of(&self, index: usize) -> Vec<usize> {
        (0..self.lus.len()).filter(|lu| self.lus[*lu].owner.get() == index).collect()
    }

    fn isolate(&self, index: usize) {
        let old = &self.daemons[index];
        old.block().set_isolated(true);
        for lu in self.lus_of(index) {
            self.lus[lu].stop_reservations();
            old.units[lu].lost(old.units[lu].gate.epoch(), false);
        }
    }

    /// Lets the daemon `to`, by default any other, take over each LU of a failed daemon. Returns those LUs.
    pub(crate) async fn declare_down(self: &Rc<Self>, index: usize, to: Option<usize>) -> Vec<usize> {
        self.daemons[index].is_up.set(false);
        let lost = self.lus_of(index);
        for &lu in &lost {
            // Real daemons also wait after a handover, which would hide faults of its drain here.
            self.daemons.iter().for_each(|daemon| daemon.units[lu].barriers.note_owner_change());
            self.take_over(lu, to.unwrap_or_else(|| self.successor(index))).await;
        }
        lost
    }

    async fn rejoin(&self, index: usize, lost: &[usize]) {
        let old = &self.daemons[index];
        for &lu in lost {
            old.units[lu].stop(AccessState::Standby).await;
            old.units[lu].scsi.discard_handover_state();
        }
        if old.is_killed.get() {
            old.tasks.sessions.all_sockets_closed().await;
            self.sim.note(|| format!("daemon {index} restarts"));
            old.is_killed.set(false);
        }
        old.block().set_isolated(false);
        old.is_up.set(true);
    }

    /// Returns the contents of a snapshot, which takes `duration`. A member of a group is held at its gate meanwhile.
    /// For a single disk, librbd waits for the writes in flight.
    pub(crate) async fn snapshot(
        &self,
        lu: usize,
        is_group: bool,
        duration: Duration,
    ) -> Option<[u64; EXTENTS]> {
        let _placement = self.placement.lock().await;
        let (disk, owner) = (&self.lus[lu].disk, &self.daemons[self.lus[lu].owner.get()]);
        let unit = &owner.units[lu];
        self.sim.note(|| format!("snapshot of disk {lu}, in a group: {is_group}"));
        let contents = async {
            let _held = if is_group { Some(unit.gate.quiesce().await?) } else { None };
            unit.uses.record_snapshot(Instant::now().into_std());
            let begun = self.sim.now();
            lock(disk).quiesced.extend(is_group.then_some(begun));
            while lock(disk).preparations.iter().any(|(_, prepared)| *prepared <= begun) {
                sleep(Duration::from_millis(1)).await;
            }
            let flush =
                if is_group { Duration::ZERO } else { lock(disk).busy_until.saturating_sub(self.sim.now()) };
            sleep(flush + duration).await;
            Some(lock(disk).contents())
        };
        let contents = timeout(SNAPSHOT_HOLD_TIMEOUT, contents).await.ok().flatten();
        owner.block().connections.wake_all();
        contents
    }
}
