//! Runs one script at the owner and through a forwarder. Hosts must get equivalent results, and the disks equal contents.

use std::collections::BTreeSet;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use bytes::Buf;
use fastrand::Rng;
use tokio::task::spawn_local;
use tokio::time::sleep;

use super::host::{Host, Path};
use super::request::{Action, Request};
use crate::data_path::Protocol;
use crate::data_path::cluster::{Cluster, HOSTS, Revocation};
use crate::data_path::disk::{EXTENT_BYTES, EXTENTS};
use crate::data_path::log::{End, Log};
use crate::iscsi::host::Op;
use crate::iscsi::session::Initiator;
use crate::sim::{Sim, lock};

const STEPS: usize = 40;
const LUNS: usize = 2;
const BUSY: u8 = 8;
/// Owns LU 0, and in some scripts LU 1.
pub(super) const OWNER: usize = 0;
/// Never owns an LU.
pub(super) const FORWARDER: usize = 1;
const THIRD: usize = 2;

/// What must be equal after a step.
#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct Observation {
    attentions: BTreeSet<(u8, u8)>,
    results: Vec<End>,
    /// For each extent, the step that last changed it.
    disks: Vec<[usize; EXTENTS]>,
}

/// Returns the index of the first step after which the runs differ.
///
/// Both daemons raise MODE PARAMETERS CHANGED for a change of access, and the second one may report it only some steps
/// later. A forwarder may therefore repeat that unit attention.
pub(super) fn first_difference(
    direct: &[(Step, Observation)],
    forwarded: &[(Step, Observation)],
) -> Option<usize> {
    const MODE_CHANGED: (u8, u8) = (0x2a, 0x01);
    let mut was_reported = false;
    direct.iter().zip(forwarded).position(|((_, direct), (_, forwarded))| {
        let mut expected = direct.attentions.clone();
        if was_reported && forwarded.attentions.contains(&MODE_CHANGED) {
            expected.insert(MODE_CHANGED);
        }
        was_reported |= direct.attentions.contains(&MODE_CHANGED);
        (&expected, &direct.results, &direct.disks)
            != (&forwarded.attentions, &forwarded.results, &forwarded.disks)
    })
}

impl Observation {
    /// Records a result. This function and [`first_difference`] list the permitted differences between the paths.
    fn add(&mut self, end: End, has_waited: bool) {
        // A forwarder sees a command's refusal only once it has the data. Until then a barrier may end the command, or
        // leave a unit attention for it. Only whether the command is executed must be equal.
        if has_waited {
            self.results.push(if end.is_good() { end.clone() } else { End::TaskAborted });
        }
        match end {
            // Each daemon reports the changes of ALUA state that it has seen itself.
            End::UnitAttention(0x2a, 0x06) => {}
            // After a change of access, the owner's path reports a unit attention where a forwarder returns BUSY first.
            End::Failed(BUSY, _) => {}
            // A target reset reaches another daemon as a reset of each LU.
            End::UnitAttention(0x29, _) => drop(self.attentions.insert((0x29, 0))),
            // Both daemons may report an event, so neither the number of unit attentions nor their order counts.
            End::UnitAttention(asc, ascq) => drop(self.attentions.insert((asc, ascq))),
            _ if has_waited => {}
            _ => self.results.push(end),
        }
    }
}

#[derive(Clone, Debug)]
pub(super) enum Step {
    Command {
        host: usize,
        lun: usize,
        request: Request,
    },
    /// Of the target if there is no LUN.
    Reset {
        host: usize,
        lun: Option<usize>,
    },
    /// Of host 0. `None` gives all access back.
    Revoke(Option<Revocation>),
    /// The LU moves to a third daemon, and back.
    MoveAndReturn {
        lu: usize,
    },
    /// Host 0 sends writes and withholds their data during another step.
    WritesAround {
        lun: usize,
        step: Box<Step>,
    },
}

fn draw_request(rng: &mut Rng) -> Request {
    use Action::{Clear, Preempt, PreemptAndAbort, Register, Release, Reserve};
    let start = rng.usize(..EXTENTS);
    let extents = start..rng.usize(start + 1..=EXTENTS);
    match rng.usize(..20) {
        0..=6 => Request::Io(
            rng.choice([Op::Read, Op::Write, Op::WriteSame, Op::WriteAndVerify]).unwrap(),
            extents,
        ),
        7..=8 => Request::Copy { from: rng.usize(..LUNS), to: rng.usize(..LUNS), extents },
        9..=11 => Request::Persistent(Register),
        12..=14 => Request::Persistent(
            rng.choice([Reserve, Reserve, Release, Clear, Preempt, PreemptAndAbort]).unwrap(),
        ),
        15 => {
            if rng.bool() {
                Request::Reserve6
            } else {
                Request::Release6
            }
        }
        16 => {
            if rng.bool() {
                Request::ReadKeys
            } else {
                Request::ReadReservation
            }
        }
        17 => Request::SetTas(rng.bool()),
        18 => Request::SenseControlPage,
        _ => Request::TestUnitReady,
    }
}

fn draw_step(rng: &mut Rng) -> Step {
    let (host, lun) = (usize::from(rng.u8(..3) == 0), usize::from(rng.u8(..5) == 0));
    let revocation = if rng.bool() { Revocation::Unmap { lun } } else { Revocation::ReadOnly { lun } };
    match rng.usize(..40) {
        0..=1 => Step::Reset { host, lun: Some(lun).filter(|_| rng.bool()) },
        2 => Step::Revoke(Some(revocation)),
        3..=5 => Step::Revoke(None),
        6 => Step::MoveAndReturn { lu: lun },
        7..=9 => {
            let step = match rng.usize(..4) {
                0 => Step::Reset { host, lun: Some(lun) },
                1 => Step::Revoke(Some(revocation)),
                2 => Step::Command { host: 1, lun, request: Request::Persistent(Action::PreemptAndAbort) },
                _ => Step::Command { host: 1, lun, request: Request::Reserve6 },
            };
            Step::WritesAround { lun, step: Box::new(step) }
        }
        _ => Step::Command { host, lun, request: draw_request(rng) },
    }
}

struct Run {
    cluster: Rc<Cluster>,
    hosts: [Rc<Host>; HOSTS],
    /// The first command number of each step so far. The numbers differ between the paths.
    first_numbers: Vec<u64>,
}

/// Runs the script of `seed` with host 0 connected to `daemon`.
pub(super) async fn run(
    seed: u64,
    daemon: usize,
    sim: Arc<Sim>,
    log: Rc<Log>,
) -> (Rc<Cluster>, Vec<(Step, Observation)>) {
    let mut rng = Rng::with_seed(seed);
    let cluster =
        Cluster::start(sim.clone(), Protocol::Iscsi, &[OWNER, rng.choice([OWNER, THIRD]).unwrap()], LUNS)
            .await;
    let hosts = [(0, daemon), (1, rng.choice([OWNER, daemon]).unwrap())].map(|(index, daemon)| {
        let (immediate_data, initial_r2t) = (rng.bool(), rng.bool());
        let initiator = Initiator {
            is_synchronous: false,
            answers_pings: true,
            acknowledges_early: false,
            immediate_data,
            initial_r2t,
        };
        let paths = vec![Path::new(Some(daemon), rng.usize(1..=2))];
        Rc::new(Host { index, cluster: cluster.clone(), log: log.clone(), initiator, paths })
    });
    let (mut run, mut seen) =
        (Run { cluster: cluster.clone(), hosts, first_numbers: Vec::new() }, Vec::new());
    for host in &run.hosts {
        for lun in 0..LUNS {
            host.insist(0, lun, Request::TestUnitReady).await;
        }
    }
    // Any MODE SELECT of the script may clear the bit.
    log.is_tas_clear.set(true);
    for step in (0..STEPS).map(|_| draw_step(&mut rng)) {
        sim.note(|| format!("step {}: {step:?}", seen.len()));
        run.first_numbers.push(log.next_number());
        let mut observed = Observation::default();
        run.execute(&step, &mut observed).await;
        let disks = cluster.lus.iter().map(|lu| lock(&lu.disk).contents().map(|number| run.step_of(number)));
        seen.push((step, Observation { disks: disks.collect(), ..observed }));
    }
    for host in &run.hosts {
        host.drain().await;
    }
    (cluster, seen)
}

impl Run {
    fn step_of(&self, number: u64) -> usize {
        self.first_numbers.partition_point(|first| *first <= number)
    }

    /// Sends a command until it gets neither a unit attention nor BUSY.
    async fn command(&self, host: usize, lun: usize, request: &Request, seen: &mut Observation) {
        let host = &self.hosts[host];
        loop {
            let nexus = host.nexus(0).await.expect("no script takes a host's login away");
            let mut end = match request {
                Request::Persistent(Action::PreemptAndAbort) => {
                    host.preempt_and_abort(&nexus, lun, Vec::new()).await
                }
                _ => host.send(&nexus, lun, request).await,
            };
            if let (End::Good(data), Request::Io(..)) = (&mut end, request) {
                *data = data.chunks(EXTENT_BYTES).map(|mut it| self.step_of(it.get_u64()) as u8).collect();
            }
            let is_last = !matches!(end, End::UnitAttention(..) | End::Failed(BUSY, _));
            seen.add(end, false);
            if is_last {
                return;
            }
        }
    }

    async fn execute(&self, step: &Step, seen: &mut Observation) {
        let cluster = &self.cluster;
        match *step {
            Step::Command { host, lun, ref request } => self.command(host, lun, request, seen).await,
            Step::Reset { host, lun } => {
                let nexus = self.hosts[host].nexus(0).await.expect("no script takes a host's login away");
                seen.add(self.hosts[host].reset(&nexus, lun).await, false);
            }
            Step::Revoke(how) => {
                cluster.change_map(0, |map| map.revoked = Vec::from_iter(how.map(|how| (0, how)))).await
            }
            Step::MoveAndReturn { lu } => {
                let owner = cluster.lus[lu].owner.get();
                for to in [if owner == OWNER { THIRD } else { OWNER }, owner] {
                    cluster.move_held(lu, Some(to), Duration::from_millis(10)).await;
                }
            }
            Step::WritesAround { lun, ref step } => self.writes_around(lun, step, seen).await,
        }
    }

    async fn writes_around(&self, lun: usize, step: &Step, seen: &mut Observation) {
        const WITHHELD: Duration = Duration::from_millis(200);
        self.command(0, lun, &Request::TestUnitReady, seen).await;
        let nexus = self.hosts[0].nexus(0).await.expect("no script takes a host's login away");
        // The writes then prove on either connection that they are newer than the last change of access.
        nexus.ping().await;
        nexus.connections.iter().for_each(|connection| connection.withhold_data(WITHHELD));
        let writes = [(); 2].map(|()| {
            let (host, nexus) = (self.hosts[0].clone(), nexus.clone());
            spawn_local(async move { host.send(&nexus, lun, &Request::Io(Op::Write, 0..EXTENTS)).await })
        });
        sleep(WITHHELD / 10).await;
        Box::pin(self.execute(step, seen)).await;
        sleep(WITHHELD).await;
        self.hosts[0].drain().await;
        for write in writes {
            seen.add(write.await.unwrap(), true);
        }
        self.command(0, lun, &Request::TestUnitReady, seen).await;
    }
}
