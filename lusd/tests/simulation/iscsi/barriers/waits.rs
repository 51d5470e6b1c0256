//! The ways in which a seed makes the victim's commands wait.

use std::rc::Rc;
use std::time::Duration;

use tokio::time::sleep;

use super::request::Request;
use super::workload::{Aim, SURVIVOR, VICTIM, Workload};
use crate::data_path::cluster::bandwidth;
use crate::data_path::disk::EXTENTS;
use crate::data_path::network::{Impairment, Link};
use crate::iscsi::host::Op;
use crate::iscsi::workload::pick;
use crate::sim::lock;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Wait {
    DiskLimit,
    /// A limit on the LU that copies read or write beside the barrier's LU.
    OtherDiskLimit,
    HostLimit,
    WithheldData,
    Memory,
    /// The victim's first write is in flight for long.
    SlowWrite,
    /// An earlier write has been in flight for so long that it locks its blocks.
    LockedRange,
    SlowPath,
    SlowPeerLink,
    StalledShard,
    Move,
    /// Copies wait under a limit of their destination, while the LU that they were sent to moves.
    MovedCopies,
    Release,
    Failover,
    Snapshot,
}

impl Wait {
    /// The waits at which a barrier most often finds a command are listed twice.
    pub(super) const ALL: [Self; 18] = [
        Self::DiskLimit,
        Self::OtherDiskLimit,
        Self::HostLimit,
        Self::HostLimit,
        Self::WithheldData,
        Self::WithheldData,
        Self::Memory,
        Self::SlowWrite,
        Self::LockedRange,
        Self::SlowPath,
        Self::SlowPeerLink,
        Self::SlowPeerLink,
        Self::StalledShard,
        Self::Move,
        Self::MovedCopies,
        Self::Release,
        Self::Failover,
        Self::Snapshot,
    ];
}

impl Workload {
    /// Makes the commands that the victim sends next wait, most of them for one to three seconds.
    pub(super) async fn arm(self: &Rc<Self>, wait: Wait, aim: Aim) {
        let (sim, cluster, lu) = (&self.sim, &self.cluster, self.lu(aim.lun));
        let (time, rate) = (sim.ms(800..=pick(sim, &[2000, 2800, 5000])), bandwidth(4096 << sim.index(3)));
        let path = &self.hosts[VICTIM].paths[aim.path];
        let (first, owner) =
            (path.daemon.unwrap_or_else(|| cluster.floating_portal().daemon), cluster.lus[lu].owner.get());
        sim.note(|| format!("commands wait: {wait:?}, {time:?}"));
        match wait {
            Wait::DiskLimit => cluster.limit(lu, rate),
            Wait::OtherDiskLimit => cluster.limit(self.lu(1 - aim.lun), rate),
            Wait::HostLimit => cluster.change_map(0, |map| map.limited = Some((VICTIM, rate))).await,
            Wait::WithheldData => {
                path.current()
                    .iter()
                    .flat_map(|nexus| &nexus.connections)
                    .for_each(|it| it.withhold_data(time));
            }
            Wait::Memory => {
                let charges = cluster.exhaust_memory(pick(sim, &[first, owner]), sim.chance(300));
                self.spawn(time, async move |_| drop(charges));
            }
            Wait::SlowWrite => lock(&cluster.lus[lu].disk).next_delay = Some(time),
            Wait::LockedRange => {
                let locking = sim.ms(1500..=1600);
                lock(&cluster.lus[lu].disk).next_delay = Some(locking + time);
                self.send_once(
                    pick(sim, &[VICTIM, SURVIVOR]),
                    0,
                    aim.lun,
                    Request::Io(Op::Write, 0..EXTENTS),
                );
                sleep(locking).await;
            }
            Wait::SlowPath => self.delay(&path.links[0], time),
            Wait::SlowPeerLink => {
                // Between owners, the link carries the steps of copies.
                let from = if first == owner { cluster.lus[self.lu(1 - aim.lun)].owner.get() } else { first };
                self.delay(&cluster.links(from, owner)[usize::from(sim.chance(250))], time);
            }
            Wait::StalledShard => {
                let daemon = pick(sim, &[first, owner]);
                self.spawn(sim.ms(0..=20), async move |it| {
                    it.cluster.stall(daemon, time);
                    sleep(time).await;
                });
            }
            Wait::Move => {
                self.spawn(sim.ms(0..=5), async move |it| it.cluster.move_held(lu, None, time / 2).await)
            }
            Wait::MovedCopies => {
                let to = self.lu(1 - aim.lun);
                cluster.limit(to, rate);
                for _ in 0..sim.number(1..=3) {
                    self.send_once(
                        VICTIM,
                        aim.path,
                        aim.lun,
                        Request::Copy { from: lu, to, extents: 0..EXTENTS },
                    );
                }
                sleep(sim.ms(10..=300)).await;
                match sim.index(4) {
                    0 => cluster.hand_over(lu, None).await,
                    _ => cluster.move_held(lu, None, sim.ms(1..=100)).await,
                }
            }
            Wait::Release => {
                self.spawn(sim.ms(0..=300), async move |it| it.cluster.hand_over(lu, None).await)
            }
            Wait::Failover => self.spawn(sim.ms(0..=300), async move |it| it.cluster.fail_over(lu).await),
            Wait::Snapshot => {
                self.spawn(Duration::ZERO, async move |it| it.snapshot(lu, true, time / 2).await)
            }
        }
    }

    /// Lets a link be silent, slow or trickling for `duration`.
    fn delay(self: &Rc<Self>, link: &Link, duration: Duration) {
        let sim = &self.sim;
        let mut fault = Impairment { duration, is_proxied: sim.chance(500), ..Impairment::default() };
        match sim.index(3) {
            0 => fault.silence = duration,
            1 => fault.delay = duration / 2,
            _ => fault.trickle = sim.ms(20..=200),
        }
        sim.note(|| format!("{fault:?}"));
        link.impair(fault);
        self.spawn(duration, async |_| ());
    }

    pub(super) async fn lift_limits(&self) {
        (0..self.cluster.lus.len()).for_each(|lu| self.cluster.limit(lu, bandwidth(0)));
        if self.cluster.map.borrow().limited.is_some() {
            self.cluster.change_map(0, |map| map.limited = None).await;
        }
    }
}
