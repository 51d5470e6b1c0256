//! Detects hosts that have lost the use of their persistent registrations by logging in with a new ISID.

use std::collections::BTreeMap;
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

use lus_map::LuId;
use lusd_block::lu::Unit;
use lusd_block::stale::is_older;
use lusd_scsi::{AccessState, Nexus, Registration};
use parking_lot::Mutex;

/// How long a conflict is reported. A guest often stops writing after the first.
const REPORTED: Duration = Duration::from_secs(600);
/// Maximum number of pairs of a host and an LU. Further conflicts are ignored.
const CONFLICTS_MAX: usize = 1024;

/// A registration that its host cannot use any more.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LostRegistration {
    /// The host's iSCSI name.
    pub host: String,
    /// The target at which the host got a conflict.
    pub target: String,
    /// The LU's name.
    pub lu: String,
}

#[derive(Debug)]
struct Conflict {
    unit: Weak<Unit>,
    target: String,
    registration: Registration,
    time: Instant,
}

/// The recent reservation conflicts that the same host would not have got with another ISID.
#[derive(Debug, Default)]
pub struct LostRegistrations(Mutex<BTreeMap<(String, LuId), Conflict>>);

impl LostRegistrations {
    /// Examines a RESERVATION CONFLICT that `nexus` has got for `cdb`.
    #[cold]
    pub(crate) fn note_conflict(
        &self,
        unit: &Arc<Unit>,
        nexus: &Nexus,
        target: &str,
        cdb: &[u8],
        time: Instant,
    ) {
        let reservations = unit.scsi.reservations();
        let Some(registration) = reservations.missed_by(nexus, lusd_scsi::opcode::is_reserve_out(cdb)) else {
            return;
        };
        let (mut all, key) = (self.0.lock(), (nexus.initiator.name.clone(), unit.id));
        if all.len() < CONFLICTS_MAX || all.contains_key(&key) {
            let (unit, registration) = (Arc::downgrade(unit), registration.clone());
            all.insert(key, Conflict { unit, target: target.to_owned(), registration, time });
        }
    }

    /// Lists the conflicts whose registration has outlived its session. A host that still has that session has merely left
    /// one of its paths unregistered.
    pub fn list(&self, now: Instant) -> Vec<LostRegistration> {
        let mut all = self.0.lock();
        all.retain(|_, conflict| !is_older(conflict.time, REPORTED, now));
        let lost = all.iter().filter_map(|((host, _), conflict)| {
            let unit = conflict.unit.upgrade()?;
            (unit.scsi.access() == AccessState::Serving && unit.scsi.is_abandoned(&conflict.registration))
                .then(|| LostRegistration {
                    host: host.clone(),
                    target: conflict.target.clone(),
                    lu: unit.name.clone(),
                })
        });
        lost.collect()
    }
}
