//! Diagnostics that a connection collects for the daemon: requests that failed, task management, and the keys of its
//! login. They include no SCSI data and no authentication values.

use std::sync::LazyLock;

use lusd_sam::{TmfFunction, TmfResponse};
use smallvec::SmallVec;

use super::Connection;
use crate::pdu::{RejectReason, TaskManagementRequest};
use crate::session::tasks::Task;

/// Maximum number of incidents that wait for the daemon. It exceeds the largest command window plus a full output queue
/// of responses, so a daemon that takes them before each write loses none.
const INCIDENTS_MAX: usize = 16_384;
/// Maximum total size of the recorded login keys, in bytes. Initiators send about 500.
const OFFERED_BYTES_MAX: usize = 1536;

/// How a command ended, if not with GOOD.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum CommandEnd {
    /// The command got this SCSI status.
    Status(u8),
    /// The command was aborted without a response.
    Aborted,
    /// The connection closed first.
    Unanswered,
}

/// A request that did not succeed, or a task management function. LUNs are as on the wire.
#[derive(Clone, Debug, PartialEq, Eq)]
#[expect(missing_docs, reason = "the variants describe their fields")]
pub enum Incident {
    /// A SCSI command that did not get GOOD, with the first bytes of its CDB.
    Command { lun: u64, cdb_start: [u8; 4], end: CommandEnd, sense: SmallVec<[u8; 32]> },
    /// A PDU that got a Reject.
    Reject { opcode: u8, reason: RejectReason },
    /// A task management request. It has no function if the code is reserved, and no response if the connection closed
    /// first.
    TaskManagement { lun: u64, function: Option<TmfFunction>, response: Option<TmfResponse> },
}

/// The diagnostics that the daemon has not taken yet.
#[derive(Debug, Default)]
pub(super) struct Diagnostics {
    incidents: Vec<Incident>,
    /// The tag, LUN and function of each unanswered task management request. Bounded by the immediate window.
    tmfs: Vec<(u32, u64, Option<TmfFunction>)>,
    offered: String,
}

impl Diagnostics {
    fn push(&mut self, incident: Incident) {
        if self.incidents.len() < INCIDENTS_MAX {
            self.incidents.push(incident);
        }
    }

    #[cold]
    pub(super) fn command(&mut self, task: &Task, end: CommandEnd, sense: &[u8]) {
        self.push(Incident::Command { lun: task.lun, cdb_start: task.cdb_start, end, sense: sense.into() });
    }

    #[cold]
    pub(super) fn reject(&mut self, opcode: u8, reason: RejectReason) {
        self.push(Incident::Reject { opcode, reason });
    }

    pub(super) fn tmf_received(&mut self, request: &TaskManagementRequest) {
        self.tmfs.push((request.initiator_task_tag, request.lun, request.function));
    }

    pub(super) fn tmf_answered(&mut self, tag: u32, response: TmfResponse) {
        if let Some(at) = self.tmfs.iter().position(|(pending, ..)| *pending == tag) {
            let (_, lun, function) = self.tmfs.swap_remove(at);
            self.push(Incident::TaskManagement { lun, function, response: Some(response) });
        }
    }

    /// Records the keys of a Login Request, which may be malformed or continue another request.
    pub(super) fn login_text(&mut self, text: &[u8]) {
        let pairs = text.split(|byte| *byte == 0).filter_map(|pair| str::from_utf8(pair).ok());
        for shown in pairs.filter_map(without_secret) {
            if self.offered.len() + shown.len() < OFFERED_BYTES_MAX {
                self.offered.extend([shown, "\0"]);
            }
        }
    }
}

/// Returns the part of `key=value` that is safe to show. Unknown text is dropped: it may be the rest of a CHAP value.
fn without_secret(pair: &str) -> Option<&str> {
    static KNOWN: LazyLock<Vec<&str>> = LazyLock::new(|| crate::keys().map(|key| key.name).collect());
    let (key, _) = pair.split_once('=')?;
    // The keys of all authentication methods have an underscore (RFC 7143 12.1). CHAP_A lists only algorithms.
    if key == "CHAP_A" || (KNOWN.contains(&key) && !key.contains('_')) {
        return Some(pair);
    }
    ["CHAP_", "X-", "X#"].iter().any(|prefix| key.starts_with(prefix)).then_some(key)
}

impl Connection {
    /// Returns true if [`Connection::take_incidents`] has something to return.
    #[inline]
    #[must_use]
    pub fn has_incidents(&self) -> bool {
        !self.diagnostics.incidents.is_empty()
    }

    /// Returns the incidents since the last call, oldest first.
    pub fn take_incidents(&mut self) -> Vec<Incident> {
        std::mem::take(&mut self.diagnostics.incidents)
    }

    /// Returns the keys that the initiator has sent during login, each followed by a zero byte. Authentication keys and
    /// private keys have no value.
    pub fn take_offered_keys(&mut self) -> Box<str> {
        std::mem::take(&mut self.diagnostics.offered).into()
    }

    /// Records the requests that are in progress when the connection closes.
    pub(super) fn record_unanswered(&mut self) {
        for task in self.session.tasks.iter_mut() {
            self.diagnostics.command(task, CommandEnd::Unanswered, &[]);
        }
        for (_, lun, function) in std::mem::take(&mut self.diagnostics.tmfs) {
            self.diagnostics.push(Incident::TaskManagement { lun, function, response: None });
        }
    }
}
