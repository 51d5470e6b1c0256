//! The iSCSI hosts of [`crate::pauses`], each with its own rules for retries and the settings of doc/hosts.

use std::cell::{Cell, RefCell};
use std::ops::Range;
use std::rc::Rc;
use std::time::Duration;

use bytes::{BufMut, Bytes};
use tokio::sync::Mutex;
use tokio::time::{Instant, sleep, timeout};

use super::session::{Initiator, Session, decode};
use crate::data_path::cluster::{Cluster, SMALLEST_BUFFERS};
use crate::data_path::disk::{BLOCK_BYTES, EXTENT_BYTES, NVME_EXTENT_BYTES, pattern};
use crate::data_path::log::End;
use crate::data_path::{Protocol, TIMEOUT_MIN, simulate};
use crate::pauses::{self, Case, DISKS, Io, Kind, OWNER, SPARE};
use crate::tests::{env_number, print_uncaptured};

pub(super) const INITIATOR: Initiator = Initiator {
    is_synchronous: false,
    answers_pings: true,
    acknowledges_early: false,
    immediate_data: true,
    initial_r2t: false,
};
const CHECK_CONDITION: u8 = 0x02;
pub(super) const BUSY: u8 = 0x08;
pub(super) const TASK_SET_FULL: u8 = 0x28;
pub(super) const ABORTED_COMMAND: u8 = 0x0b;
pub(super) const RESET: u8 = 0x29;
pub(super) const IN_TRANSITION: [u8; 3] = [2, 4, 0x0a];
const STANDBY: [u8; 3] = [2, 4, 0x0b];
const UNAVAILABLE: [u8; 3] = [2, 4, 0x0c];
const POLL: Duration = Duration::from_millis(500);
/// The mean delays before QEMU's seven retries.
pub(super) const QEMU_DELAYS_MS: [u64; 7] = [8, 32, 128, 512, 2048, 8192, 32768];
/// Linux without multipath and Windows fail their commands when they have had no session for this long.
const NO_SESSION_TIMEOUT: Duration = Duration::from_secs(120);
pub(super) const WINDOWS_TIMEOUT: Duration = Duration::from_secs(65);
/// From this age on, Windows may fail a command even on a disk that only waits. The timeout of an older command can cost
/// the first attempt at once, and four more timeouts follow.
pub(super) const WINDOWS_PATIENCE: Duration = WINDOWS_TIMEOUT.saturating_mul(4);

/// A host's reaction to a command that has not succeeded.
enum Reaction {
    Repeat,
    /// Adds this much towards [`FAILURES`].
    Count(u32),
    Fail,
}

/// The sum of [`Reaction::Count`] that fails a command in Windows. Linux allows one more failure.
pub(super) const FAILURES: u32 = 55;
/// Windows repeats a command ten times after BUSY, and then counts a failure. It gives up at the fifth failure.
pub(super) const ONE_BUSY: u32 = 1;
pub(super) const ONE_FAILURE: u32 = 11;

struct Host {
    cluster: Rc<Cluster>,
    kind: Kind,
    /// The daemon of each path, or `None` for the floating portal.
    paths: Vec<Option<usize>>,
    sessions: Vec<Mutex<Option<Rc<Session>>>>,
    current: Cell<usize>,
    /// The paths whose latest response was STANDBY.
    on_standby: RefCell<Vec<bool>>,
    last_session: Cell<u64>,
    /// The newest session that a timeout has ended.
    timed_out: Cell<u64>,
    /// The disks that have the outage.
    affected: Range<usize>,
    outage: Duration,
}

impl Host {
    fn new(cluster: &Rc<Cluster>, case: Case) -> Self {
        let has_multipath = matches!(case.host, Kind::Multipath | Kind::Windows);
        let paths = if has_multipath { vec![Some(case.first_path()), Some(SPARE)] } else { vec![None] };
        Self {
            cluster: cluster.clone(),
            kind: case.host,
            sessions: paths.iter().map(|_| Mutex::default()).collect(),
            current: Cell::new(0),
            on_standby: vec![false; paths.len()].into(),
            last_session: Cell::new(0),
            timed_out: Cell::new(0),
            affected: case.affected(),
            outage: case.length,
            paths,
        }
    }

    fn leave(&self, path: usize) {
        self.current.set((path + 1) % self.paths.len());
    }

    /// Returns the session of a path, unless the login fails.
    async fn session(&self, path: usize) -> Option<Rc<Session>> {
        let (mut current, cluster) = (self.sessions[path].lock().await, &self.cluster);
        if self.current.get() == path && current.as_ref().is_none_or(|session| session.has_ended()) {
            let portal = self.paths[path].map_or_else(|| cluster.floating_portal(), |at| cluster.portal(at));
            self.last_session.update(|id| id + 1);
            let socket = cluster.connect(portal, Default::default(), None);
            let session = Session::start(self.last_session.get(), cluster.sim.clone(), INITIATOR, socket);
            if timeout(TIMEOUT_MIN, session.log_in(0, path as u32, 1)).await != Ok(true) {
                session.close();
                self.leave(path);
                sleep(POLL).await;
            }
            *current = Some(session);
        }
        current.clone().filter(|session| !session.has_ended())
    }

    /// Waits for a session that has room in its command window.
    async fn usable_path(&self) -> Result<(usize, Rc<Session>), String> {
        let mut since = Instant::now();
        loop {
            let path = self.current.get();
            match self.session(path).await {
                Some(session) if session.numbering.window() > 0 => return Ok((path, session)),
                Some(_) => since = Instant::now(),
                None if matches!(self.kind, Kind::Qemu | Kind::Multipath) => {}
                None if since.elapsed() > NO_SESSION_TIMEOUT => return Err("no session".into()),
                None => {}
            }
            sleep(POLL).await;
        }
    }

    /// Sends a command once. A timeout ends the session, which is the last step of every host's error recovery.
    async fn send(&self, session: &Session, io: Io) -> End {
        let bytes = if io.number.is_some() { io.bytes } else { EXTENT_BYTES };
        let mut cdb = vec![if io.number.is_some() { 0x8a } else { 0x88 }, 0];
        cdb.put_u64((io.slot * NVME_EXTENT_BYTES / BLOCK_BYTES) as u64);
        cdb.put_u32((bytes / BLOCK_BYTES) as u32);
        let (data, read_bytes) = io.number.map_or((Bytes::new(), bytes), |n| (pattern(io.lu, n, bytes), 0));
        let seconds = match self.kind {
            Kind::Qemu => 3600,
            Kind::Windows => WINDOWS_TIMEOUT.as_secs(),
            _ => 120,
        };
        let response = session.submit(io.lu, &cdb, false, data, read_bytes).response;
        match timeout(Duration::from_secs(seconds), response).await {
            // Windows also counts the recovery against the other commands that it ends.
            Ok(Err(_)) if self.kind == Kind::Windows && self.timed_out.get() == session.id => End::Silent,
            Ok(response) => response.map_or(End::SessionLost, decode),
            Err(_) => {
                self.timed_out.set(session.id);
                session.close();
                End::Silent
            }
        }
    }

    fn react(&self, path: usize, end: &End) -> Reaction {
        let (is_qemu, is_windows) = (self.kind == Kind::Qemu, self.kind == Kind::Windows);
        let failure =
            if self.kind == Kind::Multipath { Reaction::Repeat } else { Reaction::Count(ONE_FAILURE) };
        self.on_standby.borrow_mut()[path] = *end == End::Failed(CHECK_CONDITION, STANDBY);
        match *end {
            End::SessionLost => Reaction::Repeat,
            // The path checks and the error recovery of the other hosts consume a new session's unit attention.
            End::UnitAttention(RESET, _) if !is_qemu => Reaction::Repeat,
            End::UnitAttention(..) => failure,
            End::Failed(BUSY | TASK_SET_FULL, _) if is_qemu => failure,
            _ if is_qemu => Reaction::Fail,
            End::Failed(BUSY, _) if is_windows => Reaction::Count(ONE_BUSY),
            End::Failed(BUSY | TASK_SET_FULL, _) | End::Failed(_, IN_TRANSITION) => Reaction::Repeat,
            End::Silent if is_windows => {
                self.leave(path);
                failure
            }
            End::Silent | End::Failed(_, STANDBY | UNAVAILABLE) if self.paths.len() > 1 => {
                self.leave(path);
                if self.on_standby.borrow().contains(&false) { Reaction::Repeat } else { failure }
            }
            End::Silent | End::TaskAborted | End::Failed(_, [ABORTED_COMMAND, ..]) => failure,
            _ => Reaction::Fail,
        }
    }
}

impl pauses::Host for Host {
    async fn execute(&self, io: Io) -> Result<Bytes, String> {
        let (sim, mut failures, mut has_timed_out) = (&self.cluster.sim, 0, false);
        loop {
            let (path, session) = self.usable_path().await?;
            let end = self.send(&session, io).await;
            sim.note(|| format!("session {}: {io:?}: {end:?}", session.id));
            if let End::Good(data) = end {
                return Ok(data);
            }
            let delay_ms = match self.react(path, &end) {
                Reaction::Repeat => Some(1000),
                Reaction::Count(_) if self.kind == Kind::Qemu => {
                    failures += 1;
                    let mean = QEMU_DELAYS_MS.get(failures as usize - 1);
                    mean.map(
                        |mean| if matches!(end, End::UnitAttention(..)) { 0 } else { sim.number(0..=*mean) },
                    )
                }
                Reaction::Count(share) => {
                    failures += share;
                    let limit = if self.kind == Kind::Windows { FAILURES } else { FAILURES + ONE_FAILURE };
                    (failures < limit).then_some(250)
                }
                Reaction::Fail => None,
            };
            has_timed_out |= end == End::Silent;
            // The unit attention of a new owner can take the last attempt that the timeouts have left.
            let is_inevitable = self.kind == Kind::Windows
                && has_timed_out
                && matches!(end, End::Silent | End::UnitAttention(..))
                && self.affected.contains(&io.lu)
                && self.outage >= WINDOWS_PATIENCE;
            if delay_ms.is_none() && is_inevitable {
                sim.note(|| {
                    format!("{io:?} fails as on any disk that waits, and the application repeats it")
                });
                failures = 0;
                continue;
            }
            sleep(Duration::from_millis(delay_ms.ok_or_else(|| format!("{end:?}"))?)).await;
        }
    }
}

/// Returns the first violation. With `LUS_SIM_SEEDS=1`, prints the trace.
pub(crate) fn run(seed: u64, case: Case) -> Option<String> {
    let (violation, trace) = simulate(seed, env_number("LUS_SIM_SEEDS") == Some(1), async |sim| {
        let owners = [OWNER; DISKS];
        let cluster =
            Cluster::start_with(sim.clone(), Protocol::Iscsi, &owners, DISKS, SMALLEST_BUFFERS).await;
        pauses::run(case, &cluster, Host::new(&cluster, case)).await;
        cluster.check_leftovers(sim.now(), || None).await;
        let order = pauses::check_order(&cluster.shut_down().await);
        sim.violation().map(|violation| violation.to_string()).or(order.err())
    });
    trace.iter().for_each(|line| print_uncaptured(line));
    violation
}
