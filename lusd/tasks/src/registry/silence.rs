//! Makes this daemon look dead to one host, for the failover step of `lus host test`.
//!
//! A silenced connection ends like any other that is reset: its writes become orphans, and no further input is executed.
//! Only the TCP reset is withheld. To the rules against stale writes, that is a reset which the network has delayed.

use std::sync::Arc;
use std::time::{Duration, Instant};

use lus_map::LuId;
use lus_map::host_test::{FLOATING_SILENCE, SILENCE_LEASE, SILENCE_MAX, SilenceReport, SilenceRequest};
use lusd_common::clock;
use parking_lot::Mutex;
use tracing::warn;

use super::{ConnectionHandle, Nexus, Sessions, Stop, lock};

/// Maximum number of silences. One that has ended is remembered, so that a late request cannot begin it again.
const SILENCES_MAX: usize = 64;
/// Maximum number of logins whose sockets one silence keeps open. Further ones are reset at once.
const LOGINS_MAX: u32 = 64;

/// The failover step on one scratch disk. Every daemon has this record, and one of them is silent.
#[derive(Debug)]
pub(super) struct Silence {
    lu: LuId,
    target: String,
    host: String,
    is_here: bool,
    began: Instant,
    /// The sessions that were silenced at the beginning.
    nexuses: Vec<Nexus>,
    until: Mutex<Instant>,
    report: Mutex<SilenceReport>,
}

/// Tells a front end to keep the socket of a reset connection open.
#[derive(Debug, Clone)]
pub struct Silenced {
    silence: Arc<Silence>,
    is_floating: bool,
}

impl Silenced {
    /// The log's explanation for the end of the connection.
    pub const REASON: &str = "silenced by lus host test";

    /// Returns true once the host must get its TCP reset.
    pub fn has_ended(&self) -> bool {
        !self.silence.is_active() || self.is_floating && clock::since(self.silence.began) >= FLOATING_SILENCE
    }

    /// Records that the host has closed the connection.
    pub fn note_closed(&self) {
        lock(&self.silence.report).closed_ms.get_or_insert(self.silence.elapsed_ms());
    }
}

impl Silence {
    fn is_active(&self) -> bool {
        let until = lock(&self.until);
        clock::now() < *until
    }

    /// Lets the silence last for `lease` from now, unless it has ended.
    fn renew(&self, lease: Duration) {
        let (mut until, now) = (lock(&self.until), clock::now());
        if now < *until {
            *until = (now + lease).min(self.began + SILENCE_MAX);
        }
    }

    fn elapsed_ms(&self) -> u64 {
        clock::since(self.began).as_millis() as u64
    }

    fn covers(&self, nexus: &Nexus) -> bool {
        self.is_here
            && nexus.via.is_none()
            && nexus.initiator == self.host
            && nexus.target.as_ref() == Some(&self.target)
    }

    fn mark(self: &Arc<Self>, nexus: &Nexus, handle: &ConnectionHandle) {
        let _ =
            handle.silenced.set(Silenced { silence: self.clone(), is_floating: nexus.floating.is_some() });
    }
}

impl Sessions {
    /// Begins, renews or ends the failover step on the scratch disk `lu`. `is_here` is true at the daemon that must be
    /// silent. Returns `None` if the step has not begun.
    pub fn silence(&self, lu: LuId, request: &SilenceRequest, is_here: bool) -> Option<SilenceReport> {
        let mut silences = lock(&self.silences);
        if !request.ends && silences.iter().all(|it| it.lu != lu) {
            if silences.len() >= SILENCES_MAX {
                let ended = silences.iter().position(|it| !it.is_active())?;
                silences.remove(ended);
            }
            silences.push(self.begin_silence(lu, request, is_here));
        }
        let silence = silences.iter().find(|it| it.lu == lu)?;
        silence.renew(if request.ends { Duration::ZERO } else { SILENCE_LEASE });
        let report = *lock(&silence.report);
        Some(SilenceReport { is_active: silence.is_active(), elapsed_ms: silence.elapsed_ms(), ..report })
    }

    fn begin_silence(&self, lu: LuId, request: &SilenceRequest, is_here: bool) -> Arc<Silence> {
        let (target, host, began) = (request.target.clone(), request.host.clone(), clock::now());
        let until = Mutex::new(began + SILENCE_LEASE);
        let mut silence = Silence {
            lu,
            target,
            host,
            is_here,
            began,
            nexuses: Vec::new(),
            until,
            report: Mutex::default(),
        };
        let mut sessions = self.list();
        sessions.retain(|it| silence.covers(&it.nexus));
        silence.nexuses.extend(sessions.iter().map(|it| it.nexus.clone()));
        let connections =
            || sessions.iter().flat_map(|it| it.members.iter().map(move |(_, handle)| (&it.nexus, handle)));
        silence.report.get_mut().connections = connections().count();
        let silence = Arc::new(silence);
        // The end of one NVMe queue resets the others, so all are marked first.
        connections().for_each(|(nexus, handle)| silence.mark(nexus, handle));
        connections().for_each(|(_, handle)| handle.request_stop(Stop::Reset));
        if is_here {
            warn!(host = request.host, "lus host test silences the host's path to {}", request.target);
        }
        silence
    }

    /// Silences a connection that has just entered its session, if its path is silent. A floating portal accepts the
    /// login, as its next holder would.
    pub(super) fn silence_login(&self, nexus: &Nexus, handle: &ConnectionHandle) {
        for silence in lock(&self.silences).iter().filter(|it| it.covers(nexus) && it.is_active()) {
            let mut report = lock(&silence.report);
            if nexus.floating.is_some() {
                report.has_new_nexus |= !silence.nexuses.contains(nexus);
                continue;
            }
            report.logins = report.logins.saturating_add(1);
            if report.logins <= LOGINS_MAX {
                silence.mark(nexus, handle);
            }
            handle.request_stop(Stop::Reset);
        }
    }

    /// Records a successful write of `host` to the scratch disk `lu`.
    pub(crate) fn note_scratch_write(&self, lu: LuId, host: &str, handle: &ConnectionHandle) {
        let silences = lock(&self.silences);
        if let Some(silence) = silences.iter().find(|it| it.lu == lu && it.host == host && it.is_active())
            && handle.silenced().is_none()
        {
            lock(&silence.report).first_write_ms.get_or_insert(silence.elapsed_ms());
        }
    }

    /// Ends all silences, because a real failure or a shutdown must reach the hosts.
    pub(super) fn end_silences(&self) {
        lock(&self.silences).iter().for_each(|silence| silence.renew(Duration::ZERO));
    }
}
