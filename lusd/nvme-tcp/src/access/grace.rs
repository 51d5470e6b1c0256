//! The grace period of a host that loses its access while it is connected.
//!
//! Linux deletes a controller whose reconnect is refused, and a disk that is missing after a reconnect. Either breaks a
//! mounted file system. During the grace period the host is therefore told to retry, until it has its access and all its
//! namespaces again. It gets no access meanwhile.

use std::collections::HashMap;
use std::time::{Duration, Instant};

use lus_map::LuId;
use lusd_nvme::ConnectError;
use lusd_tasks::view::TargetView;
use parking_lot::Mutex;

use super::{Path, Refusal};

/// A minute for the administrator, and time for the change to reach the daemon.
pub(crate) const GRACE_PERIOD: Duration = Duration::from_secs(70);
/// Maximum number of paths in their grace period. It exceeds the default limit of sessions.
const PATHS_MAX: usize = 4096;

/// The paths that have lost their access recently.
#[derive(Default)]
pub(crate) struct GracePeriods(Mutex<HashMap<Path, GracePeriod>>);

struct GracePeriod {
    until: Instant,
    /// The LU that the host had under each namespace ID.
    namespaces: Vec<(u32, LuId)>,
}

impl GracePeriods {
    pub(crate) fn begin(&self, path: &Path, namespaces: Vec<(u32, LuId)>, now: Instant) {
        let mut paths = self.0.lock();
        paths.retain(|_, period| now < period.until);
        if paths.len() < PATHS_MAX {
            paths.insert(path.clone(), GracePeriod { until: now + GRACE_PERIOD, namespaces });
        }
    }

    /// Ends the grace period of an authorized path, unless one of its namespaces is missing or is another LU now.
    pub(crate) fn try_end(&self, path: &Path, target: &TargetView, now: Instant) -> Result<(), Refusal> {
        let mut paths = self.0.lock();
        if let Some(period) = paths.get(path).filter(|period| now < period.until) {
            let ready = target.luns_of(&path.host).into_iter();
            let current: HashMap<u32, LuId> =
                ready.map(|(lun, unit)| (lun.number().into(), unit.id)).collect();
            let mut missing = None;
            for (nsid, lu) in &period.namespaces {
                match current.get(nsid) {
                    Some(other) if other != lu => return Err(Refusal::NamespaceReplaced(*nsid)),
                    Some(_) => {}
                    None => missing = missing.or(Some(*nsid)),
                }
            }
            if let Some(nsid) = missing {
                return Err(Refusal::NamespaceMissing(nsid));
            }
        }
        paths.remove(path);
        Ok(())
    }

    /// Returns the answer to a refused Connect.
    pub(crate) fn error(&self, path: &Path, refusal: &Refusal, now: Instant) -> ConnectError {
        match refusal {
            Refusal::NoSubsystem
            | Refusal::Host
            | Refusal::Portal(_)
            | Refusal::Address(_)
            | Refusal::PlainText
                if self.0.lock().get(path).is_some_and(|period| now < period.until) =>
            {
                ConnectError::Busy
            }
            _ => refusal.error(),
        }
    }
}
