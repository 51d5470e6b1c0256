//! The state of the fence proof for the OSDs of one version, and its schedule.

use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicBool, AtomicU64};
use std::time::{Duration, Instant};

use lusd_common::backoff::Backoff;
use lusd_common::clock;
use parking_lot::Mutex;
use tokio::sync::Notify;
use tracing::{info, warn};

use super::probe::Inconclusive;
use super::{Target, Verdict};
use crate::counters::Reason;
use crate::lasting::SHOWN_FOR;
use crate::service::ObjectRead;

/// The age of a verdict at which the next read has the proof repeated.
const REPEAT: Duration = Duration::from_secs(24 * 3600);
/// The age at which a proof is repeated if an OSD has restarted since. Each proof costs two OSD map epochs, and a cluster
/// may restart thousands of OSDs.
const REPEAT_AFTER_RESTART: Duration = Duration::from_secs(600);
/// Delay after an inconclusive proof.
const RETRY: Backoff = Backoff::new(Duration::from_secs(5), Duration::from_secs(300));
/// Inconclusive proofs in a row after which health warns: about a minute of retries.
const INCONCLUSIVE_BEFORE_WARNING: u32 = 5;
/// Inconclusive proofs that may blocklist a client before [`SLOW_RETRY`] applies.
const BLOCKLISTINGS_MAX: u32 = 3;
const SLOW_RETRY: Duration = Duration::from_secs(3600);

/// The state or the result of a proof, for the admin socket.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Proof {
    /// The version of the OSDs.
    pub version: String,
    /// Their feature bits, or 0 if no proof has reached one of them.
    pub features: u64,
    /// `passed`, `failed`, `inconclusive` or `not_run`.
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

/// The OSDs of one version. Each connection to one of them holds a reference.
pub(crate) struct Release {
    pub(super) version: String,
    pub(super) features: AtomicU64,
    /// A summary of `State::verdict` that the data path can read without a lock.
    has_passed: AtomicBool,
    /// After a pass, the seconds from `created` until the next proof is due. Otherwise 0.
    quiet_s: AtomicU64,
    created: Instant,
    state: Mutex<State>,
    wake: Arc<Notify>,
}

struct State {
    verdict: Option<(Verdict, Instant)>,
    target: Target,
    /// Whether a proof is waiting for its turn, or running.
    is_wanted: bool,
    /// Whether an OSD has restarted since the last proof began.
    has_restarted: bool,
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

impl State {
    /// Returns when the next proof is due, unless the first has yet to end.
    fn due(&self) -> Option<Instant> {
        let repeat = if self.has_restarted { REPEAT_AFTER_RESTART } else { REPEAT };
        self.retries.as_ref().map(|it| it.not_before).or(self.verdict.as_ref().map(|(_, at)| *at + repeat))
    }
}

impl Release {
    /// Creates a release, and asks for its first proof.
    pub(super) fn new(version: String, target: Target, wake: Arc<Notify>) -> Arc<Self> {
        wake.notify_one();
        let state = State {
            verdict: None,
            target,
            is_wanted: true,
            has_restarted: false,
            refused_at: None,
            retries: None,
        };
        let (features, has_passed, quiet_s) = Default::default();
        Arc::new(Self {
            version,
            features,
            has_passed,
            quiet_s,
            created: clock::now(),
            state: Mutex::new(state),
            wake,
        })
    }

    /// Decides whether `read` may be native, and asks for a proof with its object if one is due. Never waits for a lock.
    #[inline]
    pub(crate) fn admit(&self, read: &ObjectRead<'_>, now: Instant) -> Result<(), Reason> {
        if now.saturating_duration_since(self.created).as_secs() < self.quiet_s.load(Relaxed) {
            return Ok(());
        }
        self.admit_slowly(read, now)
    }

    #[cold]
    fn admit_slowly(&self, read: &ObjectRead<'_>, now: Instant) -> Result<(), Reason> {
        let (has_passed, mut reason) = (self.has_passed.load(Relaxed), Reason::NotConnected);
        if let Some(mut state) = self.state.try_lock() {
            let due = state.due();
            if due.is_none_or(|due| due <= now) {
                if !std::mem::replace(&mut state.is_wanted, true) {
                    state.target = Target::of(read);
                }
                self.wake.notify_one();
            }
            if due.is_some() && !has_passed {
                (state.refused_at, reason) = (Some(now), Reason::OsdUnsupported);
            }
        }
        if has_passed { Ok(()) } else { Err(reason) }
    }

    /// Keeps the target recent, for a proof that the administrator asks for. Never waits for a lock.
    pub(super) fn offer_target(&self, read: &ObjectRead<'_>) {
        if let Some(mut state) = self.state.try_lock() {
            state.target = Target::of(read);
        }
    }

    /// Brings the next proof forward, because an OSD may now run another build of this version.
    pub(super) fn note_restart(&self) {
        let mut state = self.state.lock();
        state.has_restarted = true;
        self.publish(&state);
    }

    /// Returns the object for a proof, if one is due or `is_requested`.
    pub(super) fn begin(&self, is_requested: bool) -> Option<Target> {
        let mut state = self.state.lock();
        state.is_wanted |= is_requested;
        state.has_restarted &= !state.is_wanted;
        state.is_wanted.then(|| state.target.clone())
    }

    /// Records the outcome of a proof, and returns it. An inconclusive one leaves an earlier verdict in force.
    pub(super) fn finish(&self, outcome: Result<Verdict, Inconclusive>, now: Instant) -> Proof {
        let (mut state, version) = (self.state.lock(), &self.version);
        state.is_wanted = false;
        let proof = match outcome {
            Ok(verdict) => {
                if verdict.has_passed {
                    info!(version, detail = verdict.detail, "the fence proof passed");
                } else {
                    warn!(
                        version,
                        detail = verdict.detail,
                        "the fence proof failed; librbd serves the reads of these OSDs"
                    );
                }
                let proof = self.proof_of(&verdict);
                (state.verdict, state.retries) = (Some((verdict, now)), None);
                proof
            }
            Err(Inconclusive { error, has_blocklisted }) => {
                info!(version, %error, "the fence proof was inconclusive");
                let (count, blocklistings, mut backoff) = state
                    .retries
                    .as_ref()
                    .map_or((0, 0, RETRY), |it| (it.count, it.blocklistings, it.backoff));
                let (count, blocklistings) = (count + 1, blocklistings + u32::from(has_blocklisted));
                let is_slow = has_blocklisted && blocklistings >= BLOCKLISTINGS_MAX;
                let not_before = now + if is_slow { SLOW_RETRY } else { backoff.step() };
                state.retries =
                    Some(Retries { error: error.clone(), count, blocklistings, backoff, not_before });
                self.describe("inconclusive", Some(&error))
            }
        };
        self.publish(&state);
        proof
    }

    /// Updates what the data path reads.
    fn publish(&self, state: &State) {
        let has_passed = state.verdict.as_ref().is_some_and(|(verdict, _)| verdict.has_passed);
        let quiet = state.due().filter(|_| has_passed).map(|due| due.saturating_duration_since(self.created));
        self.has_passed.store(has_passed, Relaxed);
        self.quiet_s.store(quiet.unwrap_or_default().as_secs(), Relaxed);
    }

    fn describe(&self, result: &'static str, detail: Option<&String>) -> Proof {
        let (version, features) = (self.version.clone(), self.features.load(Relaxed));
        Proof { version, features, result, detail: detail.cloned() }
    }

    fn proof_of(&self, verdict: &Verdict) -> Proof {
        self.describe(if verdict.has_passed { "passed" } else { "failed" }, Some(&verdict.detail))
    }

    pub(super) fn proof(&self) -> Proof {
        let state = self.state.lock();
        match (&state.verdict, &state.retries) {
            (Some((verdict, _)), _) => self.proof_of(verdict),
            (None, Some(retries)) => self.describe("inconclusive", Some(&retries.error)),
            (None, None) => self.describe("not_run", None),
        }
    }

    /// Returns a failure, or the reason why recent reads were not admitted. The wait for the first proof is routine.
    pub(super) fn obstacle(&self, now: Instant) -> Option<Obstacle> {
        let state = self.state.lock();
        let (is_fault, text) = match (&state.verdict, &state.retries) {
            (Some((Verdict { has_passed: false, detail }, _)), _) => {
                (true, format!("The fence proof failed: {detail}."))
            }
            (None, Some(Retries { error, count, blocklistings, .. }))
                if state.refused_at.is_some_and(|at| now < at + SHOWN_FOR) =>
            {
                (
                    *count >= INCONCLUSIVE_BEFORE_WARNING || *blocklistings >= BLOCKLISTINGS_MAX,
                    format!(
                        "The fence proof was inconclusive: {error}. `native prove` on the admin socket repeats it."
                    ),
                )
            }
            _ => return None,
        };
        Some(Obstacle { text, is_fault })
    }
}
