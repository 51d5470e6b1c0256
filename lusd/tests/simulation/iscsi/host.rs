//! A host: its paths, its timeouts and its error recovery.
//!
//! A host gives a command up when its abort is answered, or else no earlier than [`TIMEOUT_MIN`] after sending it. It
//! sends nothing new on a connection that it has given up. In return, an abandoned write precedes these commands:
//!
//! | the host | its own commands | other hosts' commands |
//! |---|---|---|
//! | has an answer to its abort | at once | at once |
//! | has closed or lost the connection, or has died | at once | [`TIMEOUT_MIN`] after the connection's end |
//! | has neither aborted the write nor left the session | at once | never: the write is still outstanding |

use std::cell::{Cell, RefCell};
use std::ops::Range;
use std::rc::Rc;
use std::time::Duration;

use bytes::{Buf, Bytes};
use tokio::sync::Mutex;
use tokio::time::{sleep, timeout};

use super::session::{Initiator, Response, Session, Submitted};
use crate::data_path::TIMEOUT_MIN;
use crate::data_path::cluster::Cluster;
use crate::data_path::disk::{BLOCK_BYTES, EXTENT_BYTES};
use crate::data_path::history::{Entry, Outcome};
use crate::data_path::network::Link;

/// Longer than any fault.
pub(super) const PATIENT_TIMEOUT: Duration = Duration::from_secs(60);
/// How often a command is sent at most while it gets unit attentions.
const ATTEMPTS: usize = 5;

/// The opcodes of the 10-byte CDBs that hosts send.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Op {
    Read = 0x28,
    Write = 0x2a,
    WriteAndVerify = 0x2e,
    WriteSame = 0x41,
}

/// What a host does when a command times out.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Recovery {
    /// Sends ABORT TASK, and closes the connection if that fails.
    Abort,
    Close,
    /// Leaves the connection without a FIN.
    Die,
    /// Keeps the session and sends no abort, as libiscsi does.
    Forget,
}

#[derive(Clone, Debug)]
pub(super) struct Command {
    pub(super) op: Op,
    pub(super) extents: Range<usize>,
    pub(super) is_ordered: bool,
    pub(super) timeout: Duration,
    pub(super) recovery: Recovery,
}

impl Command {
    pub(super) fn patient(op: Op, extents: Range<usize>) -> Self {
        Self { op, extents, is_ordered: false, timeout: PATIENT_TIMEOUT, recovery: Recovery::Close }
    }

    /// Returns the CDB, the Data-Out that stores `number`, and the length of the Data-In.
    pub(super) fn encode(&self, number: u64) -> ([u8; 10], Bytes, usize) {
        let [lba, blocks] =
            [self.extents.start, self.extents.len()].map(|it| (it * EXTENT_BYTES / BLOCK_BYTES) as u8);
        let (written, read) = match self.op {
            Op::Read => (0, self.extents.len() * EXTENT_BYTES),
            Op::Write | Op::WriteAndVerify => (self.extents.len() * EXTENT_BYTES, 0),
            Op::WriteSame => (BLOCK_BYTES, 0),
        };
        (
            [self.op as u8, 0, 0, 0, 0, lba, 0, 0, blocks, 0],
            number.to_be_bytes().repeat(written / 8).into(),
            read,
        )
    }
}

/// The record that all hosts of a run share.
#[derive(Default)]
pub(super) struct Journal {
    last_number: Cell<u64>,
    pub(super) entries: RefCell<Vec<Entry>>,
}

impl Journal {
    /// Returns the number for a new command or session.
    fn next_number(&self) -> u64 {
        self.last_number.update(|number| number + 1);
        self.last_number.get()
    }
}

#[derive(Default)]
pub(super) struct Path {
    pub(super) daemon: usize,
    /// The link to the daemon, and the link back.
    pub(super) links: [Rc<Link>; 2],
    session: Mutex<Option<Rc<Session>>>,
}

pub(super) struct Host {
    index: usize,
    cluster: Rc<Cluster>,
    journal: Rc<Journal>,
    pub(super) initiator: Initiator,
    pub(super) paths: Vec<Path>,
}

impl Host {
    /// Creates a host with a path to each of `daemons`.
    pub(super) fn new(
        index: usize,
        cluster: &Rc<Cluster>,
        journal: &Rc<Journal>,
        initiator: Initiator,
        daemons: &[usize],
    ) -> Self {
        cluster.sim.note(|| format!("host {index}: paths to the daemons {daemons:?}, {initiator:?}"));
        let paths = daemons.iter().map(|&daemon| Path { daemon, ..Path::default() }).collect();
        Self { index, cluster: cluster.clone(), journal: journal.clone(), initiator, paths }
    }

    /// Returns the session of a path, after a login if necessary. Half of all logins use a new ISID.
    pub(super) async fn session(&self, path: usize) -> Option<Rc<Session>> {
        let (Path { daemon, links, session }, sim) = (&self.paths[path], &self.cluster.sim);
        let mut session = session.lock().await;
        if session.as_ref().is_none_or(|session| session.has_ended()) {
            let (id, socket) = (
                self.journal.next_number(),
                self.cluster.connect(self.cluster.portal(*daemon), links.clone(), None),
            );
            let isid = path as u32 + if sim.chance(500) { (id as u32) << 8 } else { 0 };
            sim.note(|| format!("host {} opens session {id} at daemon {daemon}, ISID {isid:x}", self.index));
            let new = session.insert(Session::start(id, sim.clone(), self.initiator, socket));
            if timeout(TIMEOUT_MIN, new.log_in(self.index, isid, 1)).await != Ok(true) {
                new.close();
            }
        }
        session.clone().filter(|session| !session.has_ended())
    }

    /// Executes a command, and repeats it after a unit attention. Returns true if it succeeds.
    pub(super) async fn execute(&self, path: usize, command: &Command) -> bool {
        const UNIT_ATTENTION: u8 = 6;
        for _ in 0..ATTEMPTS {
            let Some(session) = self.session(path).await else { break };
            let Some((status, _)) = self.attempt(&session, command).await else { break };
            // The sense data has the fixed format, and follows its length.
            let (is_good, sense_key) = (status.header[3] == 0, status.data.get(4));
            if is_good || sense_key != Some(&UNIT_ATTENTION) {
                return is_good;
            }
        }
        false
    }

    /// Sends a command once, and records it. Returns `None` once the host has given the command up.
    async fn attempt(&self, session: &Session, command: &Command) -> Option<Response> {
        let (sim, number) = (&self.cluster.sim, self.journal.next_number());
        sim.note(|| format!("#{number}: host {}, session {}: {command:?}", self.index, session.id));
        let (issued, (cdb, data, read_bytes)) = (sim.now(), command.encode(number));
        let Submitted { tag, response, .. } = session.submit(0, &cdb, command.is_ordered, data, read_bytes);
        let response = timeout(command.timeout, response).await.ok().and_then(Result::ok);
        let (outcome, ended_for_others) = match &response {
            None => (Outcome::Abandoned, self.give_up(session, tag, command.recovery, issued).await),
            Some((status, _)) if status.header[3] != 0 => {
                sim.note(|| format!("#{number}: status {:02x}, sense {:x}", status.header[3], status.data));
                (Outcome::Refused, sim.now())
            }
            Some((_, data)) if command.op == Op::Read => {
                (Outcome::Read(data.chunks(EXTENT_BYTES).map(|mut it| it.get_u64()).collect()), sim.now())
            }
            Some(_) => (Outcome::Written, sim.now()),
        };
        sim.note(|| format!("#{number}: {outcome:?}"));
        self.journal.entries.borrow_mut().push(Entry {
            number,
            host: self.index,
            session: session.id,
            is_ordered: command.is_ordered,
            extents: command.extents.clone(),
            outcome,
            issued,
            ended: sim.now(),
            ended_for_others,
        });
        response
    }

    /// Waits until this host may treat a command as over. Returns the time from which other hosts may.
    async fn give_up(&self, session: &Session, tag: u32, recovery: Recovery, issued: Duration) -> Duration {
        let sim = &self.cluster.sim;
        match recovery {
            _ if session.has_ended() => {}
            Recovery::Abort if timeout(TIMEOUT_MIN, session.abort(0, tag)).await == Ok(true) => {
                session.forget(tag);
                return sim.now();
            }
            Recovery::Abort | Recovery::Close => session.close(),
            Recovery::Die => session.die(),
            Recovery::Forget => session.forget(tag),
        }
        let for_others = if session.has_ended() { sim.now() + TIMEOUT_MIN } else { Duration::MAX };
        sleep((issued + TIMEOUT_MIN).saturating_sub(sim.now())).await;
        for_others
    }
}
