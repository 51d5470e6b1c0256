//! The state of the fence proof for the OSDs that offer one set of feature bits, and the schedule of its retries.

use std::sync::Arc;
use std::sync::atomic::AtomicU8;
use std::sync::atomic::Ordering::Relaxed;
use std::time::{Duration, Instant};

use lusd_common::backoff::Backoff;
use lusd_rados::features::is_accepted_release;
use parking_lot::Mutex;
use tokio::sync::Notify;
use tracing::{info, warn};

use super::probe::Inconclusive;
use super::{Target, Verdict};
use crate::lasting::SHOWN_FOR;
use crate::service::{ObjectRead, Paths};

/// Delay after an inconclusive proof.
const RETRY: Backoff = Backoff::new(Duration::from_secs(5), Duration::from_secs(300));
/// Inconclusive proofs in a row after which health warns: about a minute of retries.
const INCONCLUSIVE_BEFORE_WARNING: u32 = 5;
/// Inconclusive proofs that may blocklist a client before [`SLOW_RETRY`] applies. Each costs two OSD map epochs.
const BLOCKLISTINGS_MAX: u32 = 3;
const SLOW_RETRY: Duration = Duration::from_secs(24 * 3600);

const UNPROVEN: u8 = 0;
const PASSED: u8 = 1;
const FAILED: u8 = 2;
/// The stored verdict has not been read yet. It may be a failure, so even a known release is not admitted.
const UNLOADED: u8 = 3;

/// The state or the result of a proof, for the admin socket.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Proof {
    /// The feature bits of the OSDs.
    pub features: u64,
    /// `passed`, `failed`, `inconclusive`, `not_run` or `not_needed`.
    pub result: &'static str,
    /// The observation or the error.
    pub detail: Option<String>,
}

/// The reason why the OSDs of a release get no native reads.
pub(crate) struct Obstacle {
    pub(crate) text: String,
    /// Whether health warns of it.
    pub(crate) is_fault: bool,
}

/// The OSDs that offer one set of feature bits. Each connection to one of them holds a reference.
pub(crate) struct Release {
    pub(super) features: u64,
    /// A summary of `State::verdict` that the data path can read without a lock.
    verdict: AtomicU8,
    state: Mutex<State>,
    wake: Arc<Notify>,
}

struct State {
    verdict: Option<Verdict>,
    /// Set while the verdict is not stored. True if it replaces the stored one.
    unstored: Option<bool>,
    target: Target,
    /// Whether a read has asked for a proof.
    is_due: bool,
    /// When a read was last left to librbd because of this release.
    refused_at: Option<Instant>,
    retries: Option<Retries>,
}

/// The inconclusive proofs since the last verdict.
struct Retries {
    error: String,
    count: u32,
    blocklistings: u32,
    backoff: Backoff,
    not_before: Instant,
}

impl Release {
    pub(super) fn new(features: u64, target: Target, wake: Arc<Notify>) -> Self {
        let state =
            State { verdict: None, unstored: None, target, is_due: false, refused_at: None, retries: None };
        Self { features, verdict: AtomicU8::new(UNLOADED), state: Mutex::new(state), wake }
    }

    /// Whether these OSDs get native reads. A failed proof overrides the list of known releases.
    #[inline]
    pub(crate) fn admits(&self, paths: Paths) -> bool {
        let verdict = self.verdict.load(Relaxed);
        verdict == PASSED || (verdict == UNPROVEN && is_accepted_release(self.features, paths.ceph_21))
    }

    /// Whether this daemon knows if a verdict is stored.
    pub(crate) fn is_loaded(&self) -> bool {
        self.verdict.load(Relaxed) != UNLOADED
    }

    /// Records a read that was not admitted, and asks for a proof with its object if one is due. Never waits for a lock.
    pub(crate) fn note_refusal(&self, read: &ObjectRead<'_>, now: Instant) {
        let Some(mut state) = self.state.try_lock() else { return };
        state.refused_at = Some(now);
        let may_retry = state.retries.as_ref().is_none_or(|retries| retries.not_before <= now);
        if state.verdict.is_none() && !state.is_due && may_retry {
            (state.target, state.is_due) = (Target::of(read), true);
            self.wake.notify_one();
        }
    }

    /// Keeps the target recent, for a proof that the administrator asks for. Never waits for a lock.
    pub(super) fn offer_target(&self, read: &ObjectRead<'_>) {
        if let Some(mut state) = self.state.try_lock() {
            state.target = Target::of(read);
        }
    }

    pub(super) fn target(&self) -> Target {
        self.state.lock().target.clone()
    }

    /// Whether a read has asked for a proof that is still needed. A known release needs none once it is loaded.
    pub(super) fn is_due(&self, paths: Paths) -> bool {
        let mut state = self.state.lock();
        state.is_due &= !self.admits(paths);
        state.is_due
    }

    /// Returns the verdict if it has yet to be stored, and whether it replaces the stored one.
    pub(super) fn unstored(&self) -> Option<(Verdict, bool)> {
        let state = self.state.lock();
        state.verdict.clone().zip(state.unstored)
    }

    /// Takes over the stored verdict. The caller has stored this daemon's own.
    pub(super) fn adopt(&self, stored: Option<Verdict>) {
        let mut state = self.state.lock();
        state.unstored = None;
        if stored.is_none() && self.verdict.load(Relaxed) == FAILED {
            // Only a pass ends a failure. The stored one was lost, as with its pool, so store it again.
            state.unstored = Some(false);
        } else if state.verdict != stored {
            self.set_verdict(&mut state, stored);
        } else if !self.is_loaded() {
            self.verdict.store(UNPROVEN, Relaxed);
            state.retries = None;
        }
    }

    /// Records the outcome of a proof, and returns it. An inconclusive one leaves an earlier verdict in force.
    pub(super) fn finish(
        &self,
        outcome: Result<Verdict, Inconclusive>,
        is_requested: bool,
        now: Instant,
    ) -> Proof {
        let mut state = self.state.lock();
        state.is_due = false;
        match outcome {
            Ok(verdict) => {
                state.unstored = Some(is_requested);
                self.set_verdict(&mut state, Some(verdict.clone()));
                self.proof_of(&verdict)
            }
            Err(Inconclusive { error, has_blocklisted }) => {
                info!(features = %format_args!("{:#x}", self.features), %error, "the fence proof was inconclusive");
                let (count, blocklistings, mut backoff) = state
                    .retries
                    .as_ref()
                    .map_or((0, 0, RETRY), |it| (it.count, it.blocklistings, it.backoff));
                let (count, blocklistings) = (count + 1, blocklistings + u32::from(has_blocklisted));
                let is_slow = has_blocklisted && blocklistings >= BLOCKLISTINGS_MAX;
                let not_before = now + if is_slow { SLOW_RETRY } else { backoff.step() };
                state.retries =
                    Some(Retries { error: error.clone(), count, blocklistings, backoff, not_before });
                Proof { features: self.features, result: "inconclusive", detail: Some(error) }
            }
        }
    }

    fn set_verdict(&self, state: &mut State, verdict: Option<Verdict>) {
        let features = format!("{:#x}", self.features);
        let summary = match &verdict {
            None => UNPROVEN,
            Some(Verdict { has_passed: true, detail }) => {
                info!(%features, %detail, "the fence proof passed");
                PASSED
            }
            Some(Verdict { has_passed: false, detail }) => {
                warn!(%features, %detail, "the fence proof failed; librbd serves the reads of these OSDs");
                FAILED
            }
        };
        self.verdict.store(summary, Relaxed);
        (state.verdict, state.is_due, state.retries) = (verdict, false, None);
    }

    fn proof_of(&self, verdict: &Verdict) -> Proof {
        let result = if verdict.has_passed { "passed" } else { "failed" };
        Proof { features: self.features, result, detail: Some(verdict.detail.clone()) }
    }

    pub(super) fn proof(&self, paths: Paths) -> Proof {
        let state = self.state.lock();
        let (result, detail) = match (&state.verdict, &state.retries) {
            (Some(verdict), _) => return self.proof_of(verdict),
            (None, Some(retries)) => ("inconclusive", Some(retries.error.clone())),
            (None, None) if self.admits(paths) => ("not_needed", None),
            (None, None) => ("not_run", None),
        };
        Proof { features: self.features, result, detail }
    }

    /// Returns the reason why recent reads were not admitted, if it still applies.
    pub(super) fn obstacle(&self, paths: Paths, now: Instant) -> Option<Obstacle> {
        const UNKNOWN: &str = "OSDs are of a Ceph release that this version of LUS does not know";
        let state = self.state.lock();
        if self.admits(paths) || state.refused_at.is_none_or(|at| at + SHOWN_FOR <= now) {
            return None;
        }
        let (is_fault, text) = match (&state.verdict, &state.retries) {
            (Some(Verdict { has_passed: false, detail }), _) => {
                (true, format!("The fence proof failed: {detail}."))
            }
            (None, Some(Retries { error, count, .. })) if !self.is_loaded() => (
                *count >= INCONCLUSIVE_BEFORE_WARNING,
                format!(
                    "A failure of the fence proof may be stored in the map's pool, but the daemon {error}."
                ),
            ),
            (None, None) if !self.is_loaded() => return None,
            (None, Some(Retries { error, count, blocklistings, .. })) => (
                *count >= INCONCLUSIVE_BEFORE_WARNING || *blocklistings >= BLOCKLISTINGS_MAX,
                format!(
                    "{UNKNOWN}, and the fence proof was inconclusive: {error}. `native prove` on the admin socket \
                     repeats it."
                ),
            ),
            _ => (false, format!("{UNKNOWN}, and the fence proof has not finished.")),
        };
        Some(Obstacle { text, is_fault })
    }
}
