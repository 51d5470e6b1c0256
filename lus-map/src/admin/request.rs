//! Requests from `lus` to all running daemons, and their responses. Requests are sent as a notify on the map object.
//!
//! Daemons older than [`OPERATION_WRITER`](crate::model::operation::OPERATION_WRITER) treat a request as a map change
//! notification and reply with an epoch.

use std::collections::BTreeMap;
use std::net::IpAddr;

use serde::{Deserialize, Serialize};

use crate::host_test::{Observations, SilenceRequest};
use crate::model::key::InstanceKey;
use crate::secrets::{KeyId, KeyState};

/// Maximum size of a request or response in bytes.
pub const MESSAGE_BYTES_MAX: usize = 256 << 10;
/// Maximum number of problems in one response.
pub const PROBLEMS_MAX: usize = 100;
/// Maximum size of the connections in one response, in bytes. That is enough for about 1,000 hosts.
const CONNECTIONS_BYTES_MAX: usize = MESSAGE_BYTES_MAX - 1024;

/// A pool and namespace.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct PoolRef {
    /// The pool's ID.
    pub id: i64,
    /// The RADOS namespace.
    pub namespace: String,
}

/// A request to a daemon.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(tag = "request", rename_all = "snake_case")]
pub enum Request {
    /// Reopen every clone of this image that the daemon serves and whose parent chain has changed. The daemon responds
    /// once none of those clones is still open with its old parent chain.
    ReopenClones {
        /// The ancestor's image ID.
        image_id: String,
    },
    /// Reopen this image if it is a clone that the daemon serves. Reopening stops a flatten that the daemon is still
    /// running for a `lus` command that has died.
    ReopenImage {
        /// The ID of the image to reopen.
        image_id: String,
    },
    /// Check that the daemon's current RADOS clients can write to these pools. If they cannot, the daemon immediately
    /// retries with new RADOS clients.
    ProbePools {
        /// The pools to check.
        pools: Vec<PoolRef>,
    },
    /// Check that the daemon could open the images of the selected LUs.
    ProbeDisks {
        /// Selects all LUs owned by the daemons with these IDs.
        owners: Vec<String>,
        /// Selects the LUs with these IDs.
        lus: Vec<String>,
    },
    /// Execute one step of a [snapshot set](crate::snapshot_set) on those of its members that the daemon serves.
    Snapshot(SnapshotRequest),
    /// List the connections of hosts to a target with their keys, or end some of them. Daemons before 0.7 do not answer.
    Connections(ConnectionsRequest),
    /// Report the commands for a scratch disk of `lus host test`. Daemons before 0.7 do not answer.
    ScratchDisk {
        /// The LU's ID.
        lu: String,
        /// Set during the failover step.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        silence: Option<SilenceRequest>,
    },
}

/// Selects connections by their target and host.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ConnectionsRequest {
    /// The target's name.
    pub target: String,
    /// The host's name, or `None` for all hosts.
    pub host: Option<String>,
    /// End the connections whose keys are not [valid](KeyState::is_valid), and list only those.
    pub end_invalid: bool,
    /// The daemon reports a problem if its secrets are older than this version.
    pub secrets_version: u64,
}

/// The connections of a host to one target that have the same address and keys.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct HostConnections {
    /// The host's name.
    pub host: String,
    /// The host's address.
    pub address: IpAddr,
    /// The CHAP secret or DH-HMAC-CHAP key that the connections have proved.
    pub auth_key: Option<KeyId>,
    /// The TLS key that they have proved.
    pub tls_key: Option<KeyId>,
    /// How those keys compare with the stored ones.
    pub key_state: KeyState,
    /// The number of connections. Each NVMe queue is one.
    pub count: usize,
}

/// One step of creating or removing a snapshot set.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct SnapshotRequest {
    /// The step.
    pub step: SnapshotStep,
    /// The name of each member's RBD snapshot, which also identifies the attempt.
    pub snapshot: String,
    /// The IDs of all members.
    pub lus: Vec<String>,
}

/// The steps that the owner of a snapshot set's member executes.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum SnapshotStep {
    /// Confirm that the LU is served, and that no other snapshot is in progress.
    Check,
    /// Hold new commands for a limited time, and wait for those in flight.
    Hold,
    /// Create the snapshot within the hold, and end the hold.
    Create,
    /// End the hold without a snapshot.
    Release,
    /// Confirm that the snapshot has no clones and no readers, and is not protected.
    CheckRemove,
    /// Remove the snapshot if it exists, unless it has clones or is protected.
    Remove,
}

/// Begins the reason in [`MemberOutcome::Failed`] if the snapshot has readers. A leader of version 0.3 could not decode
/// another variant.
pub const BEING_READ: &str = "waiting for a reader: ";
/// Begins that reason if the snapshot must stay for rbd-mirror. An older leader takes it for [`BEING_READ`].
pub const BEING_MIRRORED: &str = "waiting for a reader: the disk is mirrored";
/// The reason in [`MemberOutcome::Failed`] if a snapshot would be half erased.
pub const BEING_ERASED: &str = "a host has not finished erasing the disk; wait for its SANITIZE or FORMAT UNIT, or repeat one that has failed";

/// The outcome of a [`SnapshotStep`] for one member.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum MemberOutcome {
    /// The step succeeded.
    Done,
    /// The snapshot has clones or is protected.
    InUse,
    /// The step failed for the given reason.
    Failed(String),
}

/// A reason why a daemon could not fulfil a request.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Problem {
    /// The ID of the affected LU, if any.
    #[serde(default)]
    pub lu: Option<String>,
    /// The reason, and the remedy if there is one.
    pub text: String,
    /// Whether the cause is that the daemon's cephx caps were insufficient when its RADOS clients connected.
    #[serde(default)]
    pub denied: bool,
}

/// One daemon's response.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Response {
    /// The responding daemon's ID.
    pub daemon: String,
    /// The map epoch at which the responding daemon registered on startup. Identifies this run of the daemon.
    pub up_from: u64,
    /// The problems found. Empty on success.
    pub problems: Vec<Problem>,
    /// For [`Request::Snapshot`]: the outcome for each member that the daemon serves, by LU ID.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub members: BTreeMap<String, MemberOutcome>,
    /// For [`Request::Connections`].
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub connections: Vec<HostConnections>,
    /// The number of entries that `connections` had no room for.
    #[serde(default)]
    pub omitted: usize,
    /// For [`Request::ScratchDisk`].
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub scratch_disk: Option<Observations>,
}

impl Response {
    /// Builds the response of the daemon instance `me`. The problems are sorted by LU and truncated to
    /// [`PROBLEMS_MAX`].
    pub fn new(me: &InstanceKey, mut problems: Vec<Problem>) -> Self {
        problems.sort();
        problems.truncate(PROBLEMS_MAX);
        for problem in &mut problems {
            problem.text.truncate(problem.text.floor_char_boundary(MESSAGE_BYTES_MAX / PROBLEMS_MAX / 4));
        }
        Self {
            daemon: me.id.to_string(),
            up_from: me.up_from.0,
            problems,
            members: BTreeMap::new(),
            connections: Vec::new(),
            omitted: 0,
            scratch_disk: None,
        }
    }

    /// Adds as many of `connections` as a message holds. Those with the worst keys come first.
    #[must_use]
    pub fn with_connections(self, mut connections: Vec<HostConnections>) -> Self {
        connections.sort_by_key(|it| std::cmp::Reverse(it.key_state));
        let (all, mut bytes) = (connections.len(), encode(&self).len());
        connections.retain(|it| {
            bytes += encode(it).len() + 1;
            bytes <= CONNECTIONS_BYTES_MAX
        });
        Self { omitted: all - connections.len(), connections, ..self }
    }

    /// Whether the response came from the daemon instance `key`.
    pub fn is_from(&self, key: &InstanceKey) -> bool {
        self.daemon == key.id.as_str() && self.up_from == key.up_from.0
    }
}

/// Serializes a request or response as JSON.
pub fn encode(message: &impl Serialize) -> Vec<u8> {
    serde_json::to_vec(message).unwrap_or_default()
}

/// Parses a request or response. Returns `None` for any other notify payload.
pub fn decode<T: for<'a> Deserialize<'a>>(raw: &[u8]) -> Option<T> {
    (raw.starts_with(b"{") && raw.len() <= MESSAGE_BYTES_MAX).then(|| serde_json::from_slice(raw).ok())?
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Epoch;

    #[test]
    fn admin_request_round_trips_through_the_expected_json_and_unknown_requests_do_not_decode() {
        let request = Request::ReopenClones { image_id: "12ab".into() };
        assert_eq!(encode(&request), br#"{"request":"reopen_clones","image_id":"12ab"}"#);
        assert_eq!(decode(&encode(&request)), Some(request));
        for other in [&b"17"[..], b"who", b"", br#"{"request":"of_a_newer_version"}"#] {
            assert_eq!(decode::<Request>(other), None);
        }
    }

    #[test]
    fn admin_response_round_trips_even_if_built_from_too_many_overlong_problem_messages() {
        let me = InstanceKey { id: "a".parse().unwrap(), up_from: Epoch(7) };
        let problem = Problem { lu: Some("x".repeat(36)), text: "\"é".repeat(5000), denied: false };
        let response = Response::new(&me, vec![problem; 3 * PROBLEMS_MAX]);
        assert!(response.is_from(&me));
        assert_eq!(decode(&encode(&response)), Some(response));
    }

    #[test]
    fn response_with_too_many_connections_keeps_the_withdrawn_ones_and_counts_the_rest() {
        let me = InstanceKey { id: "a".parse().unwrap(), up_from: Epoch(7) };
        let (host, address) = ("h".repeat(223), IpAddr::from([0xffff; 8]));
        let one = HostConnections {
            host,
            address,
            auth_key: None,
            tls_key: None,
            key_state: KeyState::Current,
            count: 1,
        };
        let mut all = vec![one.clone(); 4000];
        all.push(HostConnections { key_state: KeyState::Withdrawn, ..one });
        let response: Response =
            decode(&encode(&Response::new(&me, Vec::new()).with_connections(all))).unwrap();
        assert_eq!(response.connections[0].key_state, KeyState::Withdrawn);
        assert_eq!(response.connections.len() + response.omitted, 4001);
    }
}
