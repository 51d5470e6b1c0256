//! Requests from `lus` to all running daemons, sent as a notify on the map's object, and their responses.
//!
//! Daemons older than [`OPERATION_WRITER`](crate::operation::OPERATION_WRITER) take a request for news of the map, and answer with an epoch.

use serde::{Deserialize, Serialize};

use crate::key::InstanceKey;

/// Longest request or response, in bytes.
pub const MESSAGE_BYTES_MAX: usize = 256 << 10;
/// Most problems in one response.
pub const PROBLEMS_MAX: usize = 100;

/// A pool and namespace.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct PoolRef {
    /// The pool's id.
    pub id: i64,
    /// The namespace.
    pub namespace: String,
}

/// A request to a daemon.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(tag = "request", rename_all = "snake_case")]
pub enum Request {
    /// Reopen each served clone that reads from this image and whose chain of parents has changed. The response comes when no stale clone is
    /// served any more.
    ReopenClones {
        /// The id of the ancestor's image.
        image_id: String,
    },
    /// Reopen this image, if it is a served clone. This ends a flatten that the daemon runs for a dead command.
    ReopenImage {
        /// The daemon's id.
        image_id: String,
    },
    /// Check that the daemon's running RADOS clients may write to these pools. A daemon that may not tries new clients at once.
    ProbePools {
        /// The pools.
        pools: Vec<PoolRef>,
    },
    /// Check that the daemon could open the images of the logical units that these daemons own, and of the listed ones.
    ProbeDisks {
        /// The ids of daemons.
        owners: Vec<String>,
        /// The ids of logical units.
        lus: Vec<String>,
    },
}

/// Why a daemon cannot do something.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Problem {
    /// The id of the logical unit that it is about.
    #[serde(default)]
    pub lu: Option<String>,
    /// The reason, and the remedy if there is one.
    pub text: String,
    /// The daemon's capabilities were too narrow when its clients connected.
    #[serde(default)]
    pub denied: bool,
}

/// One daemon's response.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Response {
    /// The daemon's id.
    pub daemon: String,
    /// The epoch of its start.
    pub up_from: u64,
    /// Empty if all is well.
    pub problems: Vec<Problem>,
}

impl Response {
    /// The response of the daemon `me`, with the first [`PROBLEMS_MAX`] problems in the order of their logical units.
    pub fn new(me: &InstanceKey, mut problems: Vec<Problem>) -> Self {
        problems.sort();
        problems.truncate(PROBLEMS_MAX);
        for problem in &mut problems {
            problem.text.truncate(problem.text.floor_char_boundary(MESSAGE_BYTES_MAX / PROBLEMS_MAX / 4));
        }
        Self { daemon: me.id.to_string(), up_from: me.up_from.0, problems }
    }

    /// Whether this start of a daemon sent it.
    pub fn is_from(&self, key: &InstanceKey) -> bool {
        self.daemon == key.id.as_str() && self.up_from == key.up_from.0
    }
}

/// The wire form of a request or a response.
pub fn encode(message: &impl Serialize) -> Vec<u8> {
    serde_json::to_vec(message).unwrap_or_default()
}

/// Reads a request or a response. Returns `None` for any other payload of a notify.
pub fn decode<T: for<'a> Deserialize<'a>>(raw: &[u8]) -> Option<T> {
    (raw.starts_with(b"{") && raw.len() <= MESSAGE_BYTES_MAX).then(|| serde_json::from_slice(raw).ok())?
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Epoch;

    #[test]
    fn the_wire_form_is_stable() {
        let request = Request::ReopenClones { image_id: "12ab".into() };
        assert_eq!(encode(&request), br#"{"request":"reopen_clones","image_id":"12ab"}"#);
        assert_eq!(decode(&encode(&request)), Some(request));
        for other in [&b"17"[..], b"who", b"", br#"{"request":"of_a_newer_version"}"#] {
            assert_eq!(decode::<Request>(other), None);
        }
    }

    #[test]
    fn the_longest_response_can_be_read() {
        let me = InstanceKey { id: "a".parse().unwrap(), up_from: Epoch(7) };
        let problem = Problem { lu: Some("x".repeat(36)), text: "\"é".repeat(5000), denied: false };
        let response = Response::new(&me, vec![problem; 3 * PROBLEMS_MAX]);
        assert!(response.is_from(&me));
        assert_eq!(decode(&encode(&response)), Some(response));
    }
}
