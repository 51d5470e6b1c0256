//! Enters a connection's login, incidents and end into the [history of its host](crate::host_history). Connections from
//! other daemons are left out, because the forwarder records what the host sees.

use std::cell::OnceCell;
use std::sync::Arc;

use lus_map::Iqn;
use lusd_iscsi::{CloseReason, SessionInfo};
use parking_lot::Mutex;

use super::{Connection, End};
use crate::host_history::{ConnectionRecord, FailedLogin, Host, Trust, now};

/// Stands for the name of a peer that has sent none.
const NO_NAME: &str = "(no name)";

/// A connection's link to the history of its host.
#[derive(Default)]
pub(super) struct HistoryLink {
    /// Set at login.
    host: Option<Arc<Mutex<Host>>>,
    refusal: OnceCell<Box<str>>,
}

impl HistoryLink {
    /// Notes why access was refused, in more detail than the login status has.
    pub(super) fn note_refusal(&self, why: &str) {
        let _ = self.refusal.set(why.into());
    }
}

impl Connection {
    fn host_record(&self, name: &str, unless_listed: Trust) -> Arc<Mutex<Host>> {
        let is_listed = self.service.tasks.view().targets.values().any(|target| target.hosts.contains(name));
        let trust = if is_listed { Trust::Known } else { unless_listed };
        self.service.host_history.host(name, self.address.to_canonical(), trust)
    }

    #[cold]
    pub(super) fn begin_history(&mut self, info: &SessionInfo) {
        let offered = self.proto.take_offered_keys();
        let Some(nexus) = self.nexus.as_ref().filter(|_| self.via.is_none()) else { return };
        let trust = match nexus.target {
            None => Trust::Stranger,
            Some(_) if self.authenticates => Trust::Known,
            Some(_) => Trust::Guest,
        };
        let connection = ConnectionRecord {
            id: self.handle.id,
            target: nexus.target.clone(),
            address: self.address.to_canonical(),
            portal: self.stream.local_addr().ok(),
            isid: nexus.isid,
            tsih: info.tsih,
            cid: info.request.cid,
            uses_chap: self.authenticates,
            params: info.params.clone(),
            target_segment_length: self.service.limits.protocol.max_recv_data_segment_length,
            logged_in: now(),
        };
        let host = self.host_record(&nexus.initiator, trust);
        host.lock().logged_in(connection, offered);
        self.history.host = Some(host);
    }

    #[cold]
    pub(super) fn count_incidents(&mut self) {
        let incidents = self.proto.take_incidents();
        if let Some(host) = &self.history.host {
            host.lock().count(&incidents, self.tasks.is_none());
        }
    }

    /// Records the end of the connection, or its failed login. Port checks are not recorded.
    pub(super) fn end_history(&mut self, end: &End) {
        self.count_incidents();
        if self.via.is_some() || self.received_nothing() {
            return;
        }
        let mut reason = match end {
            End::Protocol(reason) => reason.to_string(),
            other => other.to_string(),
        };
        if self.logout_asked {
            reason.push_str("; the daemon had requested a logout");
        }
        if let Some(why) = self.history.refusal.get() {
            reason = format!("{reason}; {why}");
        }
        if let Some(host) = self.history.host.take() {
            let is_logout = matches!(end, End::Protocol(CloseReason::Logout) | End::LoggedOut);
            return host.lock().ended(self.handle.id, reason, is_logout);
        }
        let offered = self.proto.take_offered_keys();
        let claimed = offered.split('\0').find_map(|pair| pair.strip_prefix("InitiatorName="));
        let name = match &self.nexus {
            Some(nexus) => nexus.initiator.clone(),
            None => claimed.map_or_else(|| NO_NAME.to_owned(), Iqn::normalize),
        };
        let (address, portal) = (self.address.to_canonical(), self.stream.local_addr().ok());
        self.host_record(&name, Trust::Stranger).lock().login_failed(FailedLogin {
            address,
            portal,
            reason,
            offered,
        });
    }
}
