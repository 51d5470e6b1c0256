//! The requests of other clients that the owner's librbd has recently completed.
//!
//! A requester misses the completion if it has lost its watch, or if it is just restarting its request because a new holder
//! has announced the lock. It then repeats the request. librbd answers that with the stored result, but the requester takes a
//! result of zero for an acceptance, and would wait and repeat forever. The header watch therefore sends the completion again.

use std::collections::VecDeque;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::Instant;

use super::notification::RequestId;

/// librbd remembers a request for 600 s of wall-clock time, and may then run it again. An early completion would end the
/// checks of a rebuild that is running again, so this time is well below that.
pub(super) const RETENTION: Duration = Duration::from_secs(300);
/// Bounds the memory of an image that gets many requests.
pub(super) const COMPLETIONS_MAX: usize = 256;

/// The successful requests, oldest first.
#[derive(Default)]
pub(super) struct Completions(Mutex<VecDeque<(RequestId, Instant)>>);

impl Completions {
    pub(super) fn add(&self, id: RequestId) {
        let mut completions = self.0.lock();
        completions.retain(|(known, when)| *known != id && when.elapsed() < RETENTION);
        if completions.len() == COMPLETIONS_MAX {
            completions.pop_front();
        }
        completions.push_back((id, Instant::now()));
    }

    pub(super) fn contains(&self, id: RequestId) -> bool {
        self.0.lock().iter().any(|(known, when)| *known == id && when.elapsed() < RETENTION)
    }
}
