//! The history of one host.

use std::net::{IpAddr, SocketAddr};
use std::time::SystemTime;

use lus_map::Timestamp;
use lusd_iscsi::{Incident, Params};
use serde_json::{Value, json};

use super::tally::Tally;

/// Number of ended connections that are kept of each kind: logouts, other ends, and discovery. A host that often logs
/// out thus keeps the record of its last failures.
const ENDED_MAX: usize = 8;
/// Number of different failed logins that are kept.
const FAILED_LOGINS_MAX: usize = 4;

/// Returns the time of day, for comparison with the host's own log.
pub(crate) fn now() -> Timestamp {
    Timestamp(SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default().as_micros() as u64)
}

/// A connection that has logged in.
#[derive(Clone)]
pub(crate) struct ConnectionRecord {
    /// Identifies the connection within the daemon.
    pub id: u64,
    /// `None` for a discovery session.
    pub target: Option<String>,
    pub address: IpAddr,
    pub portal: Option<SocketAddr>,
    pub isid: [u8; 6],
    pub tsih: u16,
    pub cid: u16,
    pub uses_chap: bool,
    pub params: Params,
    /// The target's MaxRecvDataSegmentLength.
    pub target_segment_length: u32,
    pub logged_in: Timestamp,
}

#[derive(Clone)]
struct Ended {
    connection: ConnectionRecord,
    at: Timestamp,
    reason: String,
    is_logout: bool,
}

/// A connection that ended before its login was complete.
#[derive(Clone, PartialEq, Eq)]
pub(crate) struct FailedLogin {
    pub address: IpAddr,
    pub portal: Option<SocketAddr>,
    pub reason: String,
    /// See [`lusd_iscsi::Connection::take_offered_keys`].
    pub offered: Box<str>,
}

/// The history of one host. Each list has its oldest entry first.
#[derive(Clone, Default)]
pub(crate) struct Host {
    /// The number of logins to a target, and the keys that the last one offered.
    logins: u64,
    offered: Box<str>,
    open: Vec<ConnectionRecord>,
    ended: Vec<Ended>,
    /// Each with its count and its last time.
    failed_logins: Vec<(FailedLogin, u64, Timestamp)>,
    tally: Tally,
}

impl Host {
    pub(crate) fn logged_in(&mut self, connection: ConnectionRecord, offered: Box<str>) {
        if connection.target.is_some() {
            (self.logins, self.offered) = (self.logins + 1, offered);
        }
        // Most hosts have one connection, and `push` would allocate four.
        self.open.reserve_exact(1);
        self.open.push(connection);
    }

    pub(crate) fn ended(&mut self, id: u64, reason: String, is_logout: bool) {
        let Some(at) = self.open.iter().position(|open| open.id == id) else { return };
        let ended = Ended { connection: self.open.remove(at), at: now(), reason, is_logout };
        self.open.shrink_to(2 * self.open.len());
        let kind = |ended: &Ended| ended.connection.target.is_some().then_some(ended.is_logout);
        let mut same_kind = (0..self.ended.len()).filter(|at| kind(&self.ended[*at]) == kind(&ended));
        if let Some(oldest) = same_kind.nth_back(ENDED_MAX - 1) {
            self.ended.remove(oldest);
        }
        self.ended.reserve_exact(1);
        self.ended.push(ended);
    }

    pub(crate) fn login_failed(&mut self, login: FailedLogin) {
        let repeated = self.failed_logins.iter().position(|(earlier, ..)| *earlier == login);
        let count = repeated.map_or(0, |at| self.failed_logins.remove(at).1);
        if self.failed_logins.len() == FAILED_LOGINS_MAX {
            self.failed_logins.remove(0);
        }
        self.failed_logins.push((login, count + 1, now()));
    }

    /// Counts incidents. Those of a discovery session, which anyone may open under this name, evict no others.
    pub(crate) fn count(&mut self, incidents: &[Incident], is_discovery: bool) {
        let now = now();
        for incident in incidents {
            self.tally.count(incident, now, !is_discovery);
        }
    }

    pub(super) fn to_json(&self, name: &str) -> Value {
        let keys = |offered: &str| offered.split_terminator('\0').collect::<Value>();
        let ended = self.ended.iter().map(|ended| {
            let mut json = ended.connection.to_json();
            json["ended"] = json!(ended.at);
            json["reason"] = json!(ended.reason);
            json
        });
        let failed_logins = self.failed_logins.iter().map(|(login, count, last)| {
            json!({
                "address": login.address,
                "portal": login.portal,
                "reason": login.reason,
                "offered_keys": keys(&login.offered),
                "count": count,
                "last": last,
            })
        });
        json!({
            "initiator": name,
            "logins": self.logins,
            "offered_keys": keys(&self.offered),
            "connections": self.open.iter().map(ConnectionRecord::to_json).collect::<Value>(),
            "ended_connections": ended.collect::<Value>(),
            "failed_logins": failed_logins.collect::<Value>(),
            "tally": self.tally.to_json(),
            "not_in_tally": self.tally.omitted,
        })
    }
}

impl ConnectionRecord {
    fn to_json(&self) -> Value {
        let params = &self.params;
        let digest = |is_on| if is_on { "CRC32C" } else { "None" };
        let yes_or_no = |is_on| if is_on { "Yes" } else { "No" };
        let keys = json!({
            "SessionType": if self.target.is_some() { "Normal" } else { "Discovery" },
            "AuthMethod": if self.uses_chap { "CHAP" } else { "None" },
            "HeaderDigest": digest(params.header_digest),
            "DataDigest": digest(params.data_digest),
            "MaxRecvDataSegmentLength": {
                "initiator": params.max_send_data_segment_length,
                "target": self.target_segment_length,
            },
            "InitialR2T": yes_or_no(params.initial_r2t),
            "ImmediateData": yes_or_no(params.immediate_data),
            "FirstBurstLength": params.first_burst_length,
            "MaxBurstLength": params.max_burst_length,
            "MaxOutstandingR2T": params.max_outstanding_r2t,
            "MaxConnections": params.max_connections,
            "ErrorRecoveryLevel": params.error_recovery_level,
            "DefaultTime2Wait": params.default_time_2_wait_s,
            "DefaultTime2Retain": params.default_time_2_retain_s,
            "iSCSIProtocolLevel": params.protocol_level,
            "TaskReporting": params.task_reporting.name(),
        });
        json!({
            "target": self.target,
            "address": self.address,
            "portal": self.portal,
            "isid": self.isid.map(|byte| format!("{byte:02x}")).concat(),
            "tsih": self.tsih,
            "cid": self.cid,
            "logged_in": self.logged_in,
            "keys": keys,
        })
    }
}
