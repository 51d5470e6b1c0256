//! A host with several LUNs, whose sessions may have two connections. It waits for every command while its session lasts.

use std::cell::RefCell;
use std::rc::Rc;
use std::time::Duration;

use tokio::sync::Mutex;
use tokio::time::{sleep, timeout};

use super::request::{Action, Request};
use crate::data_path::TIMEOUT_MIN;
use crate::data_path::cluster::{Cluster, Revocation};
use crate::data_path::log::{End, Event, Log, Sent};
use crate::data_path::network::Link;
use crate::iscsi::host::PATIENT_TIMEOUT;
use crate::iscsi::session::{Initiator, Session, Submitted, decode};
use crate::sim::report;

/// How often a host tries a command that fails for a passing reason.
const ATTEMPTS: usize = 40;
const RETRY_DELAY: Duration = Duration::from_millis(500);

/// A session, and so an I_T nexus.
pub(super) struct Nexus {
    pub(super) id: u64,
    pub(super) connections: Vec<Rc<Session>>,
}

impl Nexus {
    /// Without connection recovery, a session ends with any of its connections.
    pub(super) fn has_ended(&self) -> bool {
        self.connections.iter().any(|connection| connection.has_ended())
    }

    pub(super) fn close(&self) {
        self.connections.iter().filter(|it| !it.has_ended()).for_each(|connection| connection.close());
    }

    pub(super) async fn ping(&self) {
        for connection in &self.connections {
            if timeout(PATIENT_TIMEOUT, connection.ping()).await.is_err() {
                self.close();
            }
        }
    }

    fn window(&self) -> u32 {
        self.connections[0].numbering.window()
    }
}

#[derive(Default)]
pub(super) struct Path {
    /// `None` for the floating portal.
    pub(super) daemon: Option<usize>,
    connections: usize,
    /// The link to the daemon, and the link back.
    pub(super) links: [Rc<Link>; 2],
    login: Mutex<()>,
    nexus: RefCell<Option<Rc<Nexus>>>,
}

impl Path {
    pub(super) fn new(daemon: Option<usize>, connections: usize) -> Self {
        Self { daemon, connections, ..Self::default() }
    }

    /// Returns the session, if there is one.
    pub(super) fn current(&self) -> Option<Rc<Nexus>> {
        let nexus = self.nexus.borrow().clone()?;
        if nexus.has_ended() {
            nexus.close();
            return None;
        }
        Some(nexus)
    }
}

pub(super) struct Host {
    pub(super) index: usize,
    pub(super) cluster: Rc<Cluster>,
    pub(super) log: Rc<Log>,
    pub(super) initiator: Initiator,
    pub(super) paths: Vec<Path>,
}

impl Host {
    pub(super) fn registers_by_name(&self) -> bool {
        self.cluster.map.borrow().by_name == Some(self.index)
    }

    /// Returns the session of a path, after a login if necessary. At the floating portal, the ISID may be new.
    /// It always is for a host that registers by name.
    pub(super) async fn nexus(&self, index: usize) -> Option<Rc<Nexus>> {
        let (path, cluster, sim) = (&self.paths[index], &self.cluster, &self.cluster.sim);
        let _login = path.login.lock().await;
        if let Some(nexus) = path.current() {
            return Some(nexus);
        }
        let portal = path.daemon.map_or_else(|| cluster.floating_portal(), |daemon| cluster.portal(daemon));
        let (id, connect) = (self.log.next_number(), || cluster.connect(portal, path.links.clone(), None));
        let is_new = self.registers_by_name() || path.daemon.is_none() && sim.chance(500);
        let isid = index as u32 + if is_new { (id as u32) << 8 } else { 0 };
        sim.note(|| format!("host {} opens session {id} at {portal:?}, ISID {isid:x}", self.index));
        let mut nexus = Nexus { id, connections: Vec::new() };
        while nexus.connections.len() < path.connections {
            let connection = match nexus.connections.first() {
                None => Session::start(id, sim.clone(), self.initiator, connect()),
                Some(first) => first.add_connection(self.log.next_number(), connect()),
            };
            nexus.connections.push(connection.clone());
            if timeout(TIMEOUT_MIN, connection.log_in(self.index, isid, path.connections)).await != Ok(true) {
                nexus.close();
                return None;
            }
        }
        path.nexus.replace(Some(Rc::new(nexus)));
        path.current()
    }

    fn connection<'a>(&self, nexus: &'a Nexus) -> &'a Session {
        &nexus.connections[self.cluster.sim.index(nexus.connections.len())]
    }

    /// Sends a command once, and records it.
    pub(super) async fn send(&self, nexus: &Nexus, lun: usize, request: &Request) -> End {
        while nexus.window() == 0 && !nexus.has_ended() {
            sleep(RETRY_DELAY).await;
        }
        if nexus.has_ended() {
            return End::SessionLost;
        }
        let (sim, number, connection) = (&self.cluster.sim, self.log.next_number(), self.connection(nexus));
        let (lu, issued) = (self.cluster.map.borrow().luns[lun], sim.now());
        sim.note(|| format!("#{number}: host {}, session {}, disk {lu}: {request:?}", self.index, nexus.id));
        let (cdb, data, read_bytes) = request.encode(self.index, number);
        let Submitted { tag, arrival, response } = connection.submit(lun, &cdb, false, data, read_bytes);
        let arrived = issued + (arrival - tokio::time::Instant::now());
        let end = match timeout(PATIENT_TIMEOUT, response).await {
            Ok(Ok(response)) => decode(response),
            _ if nexus.has_ended() => {
                nexus.close();
                End::SessionLost
            }
            _ => End::Silent,
        };
        sim.note(|| format!("#{number}: {end:?}"));
        self.log.commands.borrow_mut().push(Sent {
            number,
            host: self.index,
            session: nexus.id,
            lu,
            lun,
            io: request.io(),
            issued,
            arrived,
            accepted: connection.numbering.acknowledged(tag).unwrap_or(Duration::MAX),
            end: end.clone(),
            ended: sim.now(),
        });
        end
    }

    /// Repeats `attempt` until it succeeds, and returns the session in which it did. Gives up at a reservation conflict.
    pub(super) async fn retry(&self, path: usize, attempt: impl AsyncFn(&Nexus) -> End) -> Option<Rc<Nexus>> {
        let mut end = End::SessionLost;
        for _ in 0..ATTEMPTS {
            if let Some(nexus) = self.nexus(path).await {
                end = attempt(&nexus).await;
                match end {
                    End::Good(_) => return Some(nexus),
                    End::Conflict => return None,
                    End::UnitAttention(..) => continue,
                    _ => {}
                }
            }
            sleep(RETRY_DELAY).await;
        }
        report!(self.cluster.sim, Liveness, "host {}: path {path} still fails with {end:?}", self.index);
        None
    }

    pub(super) async fn insist(&self, path: usize, lun: usize, request: Request) -> Option<Rc<Nexus>> {
        self.retry(path, async |nexus| self.send(nexus, lun, &request).await).await
    }

    /// Sends PREEMPT AND ABORT for the other host's key, which at least its `sessions` have. Records the barrier.
    pub(super) async fn preempt_and_abort(&self, nexus: &Nexus, lun: usize, sessions: Vec<u64>) -> End {
        let (sim, lu) = (&self.cluster.sim, self.cluster.map.borrow().luns[lun]);
        let barrier =
            self.log.begin(Event::PreemptAndAbort { host: 1 - self.index, sessions }, vec![lu], sim.now());
        let end = self.send(nexus, lun, &Request::Persistent(Action::PreemptAndAbort)).await;
        if end.is_good() {
            self.log.complete(barrier, sim.now());
        }
        end
    }

    /// Resets an LU, or else the target, and records the barrier.
    pub(super) async fn reset(&self, nexus: &Nexus, lun: Option<usize>) -> End {
        if nexus.has_ended() {
            return End::SessionLost;
        }
        let (sim, map) = (&self.cluster.sim, self.cluster.map.borrow().clone());
        let find = |how: fn(usize) -> Revocation| {
            (0..map.luns.len())
                .find(|lun| map.revoked.contains(&(self.index, how(*lun))))
                .map(|lun| map.luns[lun])
        };
        let (unmapped, read_only) =
            (find(|lun| Revocation::Unmap { lun }), find(|lun| Revocation::ReadOnly { lun }));
        let mut lus = lun.map_or(map.luns.clone(), |lun| vec![map.luns[lun]]);
        lus.retain(|lu| unmapped != Some(*lu));
        sim.note(|| format!("host {}, session {}: reset of the disks {lus:?}", self.index, nexus.id));
        let event =
            Event::Reset { by: nexus.id, has_several_connections: nexus.connections.len() > 1, read_only };
        let barrier = self.log.begin(event, lus, sim.now());
        let result = timeout(PATIENT_TIMEOUT, self.connection(nexus).reset(lun)).await;
        sim.note(|| format!("session {}: the reset is complete: {result:?}", nexus.id));
        match result {
            Ok(true) => self.log.complete(barrier, sim.now()),
            Ok(false) => return End::Failed(0, [0; 3]),
            Err(_) => report!(sim, MissingStatus, "session {}: a reset gets no response", nexus.id),
        }
        End::Good(Default::default())
    }

    /// Waits until the command windows are fully open. The commands that still have no status will never get one.
    pub(super) async fn drain(&self) {
        let full = lusd_iscsi::Config::default().command_window;
        for nexus in self.paths.iter().filter_map(Path::current) {
            let opened = timeout(PATIENT_TIMEOUT / 2, async {
                nexus.ping().await;
                while nexus.window() < full && !nexus.has_ended() {
                    sleep(RETRY_DELAY).await;
                    nexus.ping().await;
                }
                // Another connection may still carry a response.
                nexus.ping().await;
            });
            if opened.await.is_err() {
                let taken = full - nexus.window();
                report!(
                    self.cluster.sim,
                    Leftover,
                    "session {}: {taken} places in the window stay taken",
                    nexus.id
                );
            }
            nexus.connections.iter().for_each(|connection| connection.forget_all());
        }
    }
}
