//! The map's record of crashes: which LUs a daemon may open when, and the stored form.

use std::collections::BTreeSet;
use std::time::Duration;

use prost::Message;

use crate::map::LusMap;
use crate::map::key::Key;
use crate::map::wire::{Entity, decode_instance, encode_instance, message, pb, uuid};
use crate::model::crash::{BLAMED_MAX, Batch, Blame, Crash, CrashState, FAST_ROUNDS, SUSPENDED_MAX};
use crate::model::{Backend, DaemonInstance, is_line_text};
use crate::value::id::{DaemonId, LuId};
use crate::value::time::Timestamp;
use crate::value::version::is_older;

/// The number of batches into which a daemon divides its candidates.
const BATCHES: u32 = 4;
/// The time between batches. The last one opens before path checks stop waiting for an owner, after 15 s.
const BATCH_INTERVAL: Duration = Duration::from_millis(2500);
/// The interval between batches after [`FAST_ROUNDS`] crashes.
const SLOW_BATCH_INTERVAL: Duration = Duration::from_secs(10);
/// The first version of `lusd` that knows suspensions.
const FIRST_VERSION: &str = "0.8.0";

impl LusMap {
    pub(crate) fn crash_state(&self) -> Option<&CrashState> {
        self.crashes.as_ref().map(|state| &***state)
    }

    pub(crate) fn image_id_of(&self, lu: &LuId) -> Option<&str> {
        match &self.lu(lu)?.backend {
            Backend::Rbd { image_id, .. } => Some(image_id),
            Backend::Ram { .. } | Backend::Null { .. } => None,
        }
    }

    /// Whether a crash would count against the LU, so that further ones suspend it.
    pub fn may_blame(&self, lu: &LuId) -> bool {
        let has_room = |state: &CrashState| state.blamed.len() < BLAMED_MAX || state.blamed.contains_key(lu);
        self.suspended().count() < SUSPENDED_MAX && self.crash_state().is_none_or(has_room)
    }

    /// Whether no daemon should serve the LU, because its present image has crashed its owners.
    pub fn is_suspended(&self, lu: &LuId) -> bool {
        let blame = self.crash_state().and_then(|state| state.blamed.get(lu));
        blame.is_some_and(|blame| blame.is_suspended && self.image_id_of(lu) == Some(&blame.image_id))
    }

    /// Whether the LU is suspended, and no older daemon opens it regardless.
    pub fn is_suspension_enforced(&self, lu: &LuId) -> bool {
        self.is_suspended(lu) && self.owner_ignoring_suspensions(lu).is_none()
    }

    /// The LU's owner, if it is up and too old to know suspensions.
    pub(crate) fn owner_ignoring_suspensions(&self, lu: &LuId) -> Option<&DaemonInstance> {
        self.daemon(&self.placement(lu)?.owner)
            .filter(|it| it.state.is_up() && is_older(&it.version, FIRST_VERSION))
    }

    /// All suspended LUs.
    pub fn suspended(&self) -> impl Iterator<Item = &LuId> {
        self.crash_state()
            .into_iter()
            .flat_map(|state| state.blamed.keys())
            .filter(|lu| self.is_suspended(lu))
    }

    /// Whether `daemon` may open the LU only as part of a [`Batch`].
    pub fn needs_batch(&self, daemon: &DaemonId, lu: &LuId) -> bool {
        let Some(state) = self.crash_state().filter(|state| state.may_search()) else { return false };
        let crashed: BTreeSet<&DaemonId> = state.searched().map(|crash| &crash.daemon.id).collect();
        // The LUs of a daemon that crashes alone fail over without a delay.
        let is_affected = state.rounds >= 2 && (crashed.len() >= 2 || crashed.contains(daemon));
        state.awaits_confirmation(lu)
            || is_affected && (state.candidates.contains(lu) || state.deferred.contains(lu))
    }

    /// Whether the rebalancer must keep the LU away from `daemon`, which has crashed on it or would delay it.
    pub(crate) fn bars_failback(&self, daemon: &DaemonId, lu: &LuId) -> bool {
        let blame = self.crash_state().and_then(|state| state.blamed.get(lu));
        blame.is_some_and(|blame| blame.crashes.iter().any(|crash| crash.daemon.id == *daemon))
            || self.needs_batch(daemon, lu)
    }

    /// How long a daemon serves its other LUs before it opens a batch. A crash within twice that time points to the batch.
    pub fn batch_interval(&self) -> Duration {
        if self.crash_state().is_some_and(|state| state.rounds > FAST_ROUNDS) {
            SLOW_BATCH_INTERVAL
        } else {
            BATCH_INTERVAL
        }
    }

    /// Divides the LUs that wait at one daemon into batches, in the order in which it opens them.
    pub fn batches(&self, waiting: &[LuId]) -> Vec<Batch> {
        let none = CrashState::default();
        let state = self.crash_state().unwrap_or(&none);
        let (tried, others): (Vec<LuId>, Vec<LuId>) =
            waiting.iter().partition(|lu| state.awaits_confirmation(lu));
        let (candidates, deferred): (Vec<LuId>, Vec<LuId>) =
            others.iter().partition(|lu| state.candidates.contains(lu));
        let parts = candidates.chunks(candidates.len().div_ceil(BATCHES as usize).max(1)).enumerate();
        let parts = parts.map(|(index, lus)| Batch {
            lus: lus.to_vec(),
            delay: Duration::ZERO,
            is_trial: index == 0 && lus.len() == 1,
        });
        // The second trial begins later than the first one ended, so a crash at a fixed time cannot fail both.
        let delay = self.batch_interval() * (BATCHES - 1);
        let trials = tried.into_iter().map(|lu| Batch { lus: vec![lu], delay, is_trial: true });
        let last = Batch { lus: deferred, delay: Duration::ZERO, is_trial: false };
        parts.chain(trials).chain([last]).filter(|batch| !batch.lus.is_empty()).collect()
    }
}

fn encode_crash(crash: &Crash) -> pb::crash_state::Crash {
    pb::crash_state::Crash {
        daemon: Some(encode_instance(&crash.daemon)),
        when_us: crash.when.0,
        report: crash.report.map(|id| id.as_bytes().to_vec()).unwrap_or_default(),
        host: crash.host.map(|host| host.to_string()).unwrap_or_default(),
        searched: crash.is_searched,
        explained: crash.is_explained,
        hang: crash.is_hang,
    }
}

fn decode_crash(crash: &pb::crash_state::Crash) -> Result<Crash, String> {
    Ok(Crash {
        daemon: decode_instance(crash.daemon.as_ref().ok_or("a crash names no daemon")?)?,
        when: Timestamp(crash.when_us),
        report: uuid(&crash.report).ok(),
        host: crash.host.parse().ok(),
        is_hang: crash.hang,
        is_searched: crash.searched,
        is_explained: crash.explained,
    })
}

fn decode_blame(disk: pb::crash_state::Disk) -> Result<(LuId, Blame), String> {
    if !disk.versions.iter().chain([&disk.image_id]).all(|text| is_line_text(text)) {
        return Err("a version or an image ID is too long or unprintable".to_owned());
    }
    let blame = Blame {
        image_id: disk.image_id,
        crashes: disk.crashes.iter().map(decode_crash).collect::<Result<_, _>>()?,
        versions: disk.versions,
        suspensions: disk.suspensions,
        is_suspended: disk.suspended,
        changed: Timestamp(disk.changed_us),
    };
    Ok((LuId(uuid(&disk.lu)?), blame))
}

/// `ENTITY_BYTES_MAX` bounds the lists.
impl Entity for CrashState {
    fn omap_key(&self) -> Key {
        Key::Suspensions
    }

    fn to_bytes(&self) -> Vec<u8> {
        let id = |lu: &LuId| lu.0.as_bytes().to_vec();
        let disks = self.blamed.iter().map(|(lu, blame)| pb::crash_state::Disk {
            lu: id(lu),
            image_id: blame.image_id.clone(),
            crashes: blame.crashes.iter().map(encode_crash).collect(),
            versions: blame.versions.clone(),
            suspensions: blame.suspensions,
            suspended: blame.is_suspended,
            changed_us: blame.changed.0,
        });
        pb::CrashState {
            min_writer: self.min_writer,
            crashes: self.crashes.iter().map(encode_crash).collect(),
            disks: disks.collect(),
            rounds: self.rounds,
            candidates: self.candidates.iter().map(id).collect(),
            deferred: self.deferred.iter().map(id).collect(),
        }
        .encode_to_vec()
    }

    fn from_bytes(raw: &[u8]) -> Result<Self, String> {
        let state: pb::CrashState = message(raw)?;
        let ids = |raw: &[Vec<u8>]| raw.iter().map(|id| uuid(id).map(LuId)).collect::<Result<_, _>>();
        Ok(Self {
            min_writer: state.min_writer,
            crashes: state.crashes.iter().map(decode_crash).collect::<Result<_, _>>()?,
            blamed: state.disks.into_iter().map(decode_blame).collect::<Result<_, _>>()?,
            rounds: state.rounds,
            candidates: ids(&state.candidates)?,
            deferred: ids(&state.deferred)?,
        })
    }
}
