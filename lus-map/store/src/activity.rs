//! Queries all daemons for their current I/O activity with a notify on the map object. Any client that can read the map
//! can send the query, and daemons need no extra port.
//!
//! Older daemons treat this notify as a map update and reply with an epoch.

use std::fmt;
use std::sync::Arc;

use bytes::Bytes;
use lus_map::MAP_OBJECT;
use lus_map::activity::LoadReport;
use lus_map::liveness::limits::PROBE_TIMEOUT;

use crate::error::StoreError;
use crate::store::MapStore;

/// Notify payload of the query that asks all daemons for their I/O activity. Cannot be mistaken for an epoch number,
/// which is the payload of a map update notify.
const ACTIVITY_QUERY: &[u8] = b"busy";

/// Returns true if a notify payload is the query for the daemons' I/O activity.
pub(crate) fn is_activity_query(payload: &[u8]) -> bool {
    payload == ACTIVITY_QUERY
}

/// Callback that produces a daemon's reply to the I/O activity query. Runs in the map watch task, so it must return
/// quickly.
#[derive(Clone)]
pub struct ActivityReporter(pub Arc<dyn Fn() -> LoadReport + Send + Sync>);

impl fmt::Debug for ActivityReporter {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("ActivityReporter")
    }
}

/// The replies of all daemons to an I/O activity query.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct ActivityReplies {
    /// Reports of the daemons that replied, sorted by daemon ID.
    pub daemons: Vec<LoadReport>,
    /// Number of daemons that run an older version of LUS, which does not support the query.
    pub unsupported: usize,
    /// Number of daemons that did not reply in time.
    pub missing: usize,
}

impl MapStore {
    /// Queries all daemons for their current I/O activity. Takes [`PROBE_TIMEOUT`] if any daemon does not reply.
    ///
    /// # Errors
    /// [`StoreError::Ceph`].
    pub async fn query_activity(&self) -> Result<ActivityReplies, StoreError> {
        let query = Bytes::from_static(ACTIVITY_QUERY);
        let reply = self.inner.objects.notify(MAP_OBJECT, query, PROBE_TIMEOUT).await?;
        let mut all = ActivityReplies { missing: reply.missing, ..ActivityReplies::default() };
        for answer in reply.acks.iter().filter(|answer| !answer.is_empty()) {
            match LoadReport::decode(answer) {
                Some(busy) => all.daemons.push(busy),
                None => all.unsupported += 1,
            }
        }
        all.daemons.sort_by(|a, b| a.daemon.cmp(&b.daemon));
        Ok(all)
    }
}
