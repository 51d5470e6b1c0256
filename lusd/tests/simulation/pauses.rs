//! What a host on librbd survives as a pause, a host on LUS survives as a pause.
//!
//! librbd only waits in each outage of this module. So no command may fail under the retry rules of its host, and each
//! must end soon after the outage. `qa/checks/outages` makes the same comparison on a real cluster.

mod case;
mod tests;

use std::cell::Cell;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use bytes::{Buf, Bytes};
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, sleep_until, timeout_at};

pub(crate) use self::case::{Case, Kind};
use self::case::{Depth, Luns, Meanwhile, Outage};
use crate::data_path::cluster::{Cluster, bandwidth};
use crate::data_path::disk::{Disk, EXTENT_BYTES};
use crate::sim::{Sim, lock, report};

pub(crate) const DISKS: usize = 2;
/// The daemon that owns the disks at first.
pub(crate) const OWNER: usize = 0;
const FORWARDER: usize = 1;
/// No event hits this daemon. A host with multipath has its second path there.
pub(crate) const SPARE: usize = 2;
const WINDOW: usize = 128;
/// A window of such commands exceeds a daemon's buffers.
const LARGE_BYTES: usize = 128 << 10;
/// The hosts work for this long before and after the outage.
const MARGIN: Duration = Duration::from_secs(3);
/// The window fills during this time. Its later commands find a disk that has already been stalled for seconds.
const FILL_MS: u64 = 8000;
/// The time until the other daemons have declared a dead one down.
const DETECTION_MS: u64 = 3000;
/// Longer than the longest delay between two retries of a host.
const RECOVERY: Duration = Duration::from_secs(60);

/// A command of an application. Each slot has an extent of its own.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Io {
    pub(crate) lu: usize,
    pub(crate) slot: usize,
    /// The number that a write stores, or `None` for a read.
    pub(crate) number: Option<u64>,
    pub(crate) bytes: usize,
}

pub(crate) trait Host {
    /// Repeats a command as the real host would. Returns its data, or the error that the application gets.
    async fn execute(&self, io: Io) -> Result<Bytes, String>;

    /// Describes what keeps the host, once it is idle, from being as fast as at its start.
    fn slowdown(&self) -> Option<String> {
        None
    }
}

struct Load<H> {
    sim: Arc<Sim>,
    host: H,
    last_number: Cell<u64>,
    end: Instant,
}

impl<H: Host> Load<H> {
    async fn execute(&self, io: Io) -> Option<Bytes> {
        let result = self.host.execute(io).await;
        result.map_err(|error| report!(self.sim, NeedlessRefusal, "{io:?} fails: {error}")).ok()
    }

    async fn verify(&self, io: Io, expected: u64) -> Option<()> {
        let found = self.execute(Io { number: None, ..io }).await?.get_u64();
        if found != expected {
            report!(self.sim, StaleRead, "{io:?} has the number {found} instead of {expected}");
        }
        Some(())
    }

    async fn write_and_verify(&self, io: Io) -> Option<()> {
        let number = self.last_number.replace(self.last_number.get() + 1) + 1;
        self.execute(Io { number: Some(number), ..io }).await?;
        self.verify(io, number).await
    }

    /// Slot 0 works all the time. Each other slot begins during the outage, every fifth one with a read.
    async fn run_slot(self: Rc<Self>, io: Io) -> Option<()> {
        if io.slot > 0 {
            sleep(MARGIN + self.sim.ms(0..=FILL_MS)).await;
            if io.slot.is_multiple_of(5) {
                self.verify(io, 0).await?;
            }
        }
        self.write_and_verify(io).await?;
        while io.slot == 0 && Instant::now() < self.end && self.sim.violation().is_none() {
            sleep(self.sim.ms(200..=2000)).await;
            self.write_and_verify(io).await?;
        }
        Some(())
    }
}

/// Runs the load and the outage of `case`.
pub(crate) async fn run(case: Case, cluster: &Rc<Cluster>, host: impl Host + 'static) {
    let (sim, begin) = (&cluster.sim, Instant::now() + MARGIN);
    sim.note(|| format!("{case:?}"));
    cluster.change_map(0, |map| map.place_portal(case.first_path())).await;
    let end = begin + case.length;
    let load = Rc::new(Load { sim: sim.clone(), host, last_number: Cell::new(0), end: end + MARGIN });
    let (luns, mut slots) = (if case.luns == Luns::One { 1 } else { DISKS }, JoinSet::new());
    for lu in 0..luns {
        for slot in 0..if case.depth == Depth::One { 1 } else { WINDOW / luns } {
            let bytes = if case.depth == Depth::Large && slot > 0 { LARGE_BYTES } else { EXTENT_BYTES };
            slots.spawn_local(load.clone().run_slot(Io { lu, slot, number: None, bytes }));
        }
    }
    sleep_until(begin).await;
    tokio::join!(biased; outage(case, cluster, end), meanwhile(case, cluster, end));
    if timeout_at(end + RECOVERY, slots.join_all()).await.is_err() {
        report!(sim, Liveness, "commands still wait {RECOVERY:?} after the outage");
    }
}

/// Fails if a write has landed on a later one.
pub(crate) fn check_order(disks: &[Disk]) -> Result<(), String> {
    disks
        .iter()
        .find_map(Disk::stale)
        .map_or(Ok(()), |step| Err(format!("{step:?} has landed on a later write")))
}

async fn outage(case: Case, cluster: &Rc<Cluster>, end: Instant) {
    let (sim, lus) = (&cluster.sim, case.affected());
    // The next owner may be the daemon that the host uses, or another one.
    let next = if case.meanwhile != Meanwhile::Kill && sim.chance(500) { FORWARDER } else { SPARE };
    match case.outage {
        Outage::HungBackend => {
            let until = sim.now() + case.length;
            lus.for_each(|lu| lock(&cluster.lus[lu].disk).slow = (until, until));
        }
        Outage::LostOwner => {
            tokio::join!(biased; cluster.lose_owner(lus, next, DETECTION_MS, end), move_portal(cluster, OWNER));
        }
        Outage::SlowHandover => cluster.hand_over_until(lus, next, end).await,
    }
}

async fn meanwhile(case: Case, cluster: &Rc<Cluster>, end: Instant) {
    sleep(cluster.sim.ms(4000..=20_000)).await;
    match case.meanwhile {
        Meanwhile::Nothing => {}
        Meanwhile::Kill => {
            let victim = if case.outage == Outage::HungBackend { case.first_path() } else { FORWARDER };
            tokio::join!(biased; cluster.kill_and_restart(victim, DETECTION_MS), move_portal(cluster, victim));
        }
        Meanwhile::Move => {
            if case.outage == Outage::HungBackend {
                // This move is postponed, because the I/O in flight does not end.
                cluster.move_held(0, None, Duration::from_millis(100)).await;
            }
            sleep_until(end + cluster.sim.ms(10..=500)).await;
            cluster.move_held(0, None, Duration::from_millis(100)).await;
        }
        Meanwhile::Limits => {
            for lu in 0..DISKS {
                cluster.limit(lu, bandwidth(8 << 20));
                cluster.set_object_size(lu, 1 << 20);
            }
        }
    }
}

/// Gives the floating portal of a dead daemon to another one.
async fn move_portal(cluster: &Rc<Cluster>, from: usize) {
    sleep(Duration::from_millis(DETECTION_MS)).await;
    if cluster.map.borrow().floating.is_some_and(|(holder, _)| holder == from) {
        let to = if from == OWNER { FORWARDER } else { SPARE };
        cluster.change_map(20, |map| map.place_portal(to)).await;
    }
}
