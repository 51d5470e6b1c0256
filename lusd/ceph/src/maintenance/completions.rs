//! The latest requests of other clients, and which of them the owner's librbd has completed.
//!
//! A requester misses the completion if it is just restarting its request because a new holder has announced the lock, or
//! if it has lost its watch. It then repeats the request. If that has the same ID, librbd answers with the stored result.
//! The requester takes a result of zero for an acceptance, and would wait and repeat forever. The header watch therefore
//! sends the completion again.

use std::collections::VecDeque;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::Instant;

use super::notification::RequestId;

/// librbd remembers a request for 600 s of wall-clock time after its last repetition, and may then run it again. A
/// rebuild that runs again must be guarded, so this time is well below that.
const RETENTION: Duration = Duration::from_secs(300);
/// Bounds the memory of an image that gets many requests.
pub(super) const REQUESTS_MAX: usize = 256;

/// The latest requests, oldest first. Those that have succeeded have the time of their last completion.
#[derive(Default)]
pub(super) struct Completions(Mutex<VecDeque<(RequestId, Option<Instant>)>>);

impl Completions {
    /// Records a request that the owner's librbd may run. Returns true if it repeats one that has succeeded.
    pub(super) fn note_request(&self, id: RequestId) -> bool {
        let mut requests = self.0.lock();
        let known = requests.iter().position(|(known, _)| *known == id).and_then(|at| requests.remove(at));
        let succeeded = known.and_then(|(_, when)| when).filter(|when| when.elapsed() < RETENTION);
        if requests.len() == REQUESTS_MAX {
            requests.pop_front();
        }
        requests.push_back((id, succeeded));
        succeeded.is_some()
    }

    /// Ignores the success of an unknown request. It can come from an earlier handle of the same client, and the current
    /// handle would then run the request again.
    pub(super) fn note_success(&self, id: RequestId) {
        if let Some((_, succeeded)) = self.0.lock().iter_mut().find(|(known, _)| *known == id) {
            *succeeded = Some(Instant::now());
        }
    }
}
