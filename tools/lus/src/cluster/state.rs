//! Derives the state that `lus` shows for an LU, and identifies the holders of its image lock, from the map and the
//! LU's ownership record.

use std::fmt;

use lus_map::{ClientAddr, DaemonId, Epoch, Lu, LuRecord, LuState, LusMap};
use lusd_ceph::{Errno, Locker};
use serde::Serialize;

use crate::cluster::daemon_reports::DaemonReports;

/// The state of an LU, as shown by `lus lu ls`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize)]
#[serde(rename_all = "lowercase")]
pub(crate) enum State {
    /// The daemon that the LU is assigned to (its owner) serves it.
    Serving,
    /// The LU's daemon has the image open, but RADOS is not completing its operations.
    Stalled,
    /// The LU's daemon is recorded as serving it, but is not responding.
    Silent,
    /// A daemon has recorded itself in RADOS as the LU's owner, but does not hold the image's lock yet. The daemon is
    /// still opening the image, or cannot open it.
    Opening,
    /// The LU is being handed over to another daemon.
    Moving,
    /// The LU is not served: it was taken offline with `lus lu release`, or its previous daemon closed it cleanly and
    /// the next one has not opened it yet.
    Released,
    /// The LU has never been served.
    New,
    /// The LU's daemon has stopped serving it, for example because it restarted, and has not reacquired it yet.
    Lost,
    /// The daemon that served the LU is gone, and another daemon is about to take the LU over.
    Takeover,
    /// The daemon that the LU is assigned to is not up.
    Down,
    /// No daemon is available to own the LU.
    Unplaced,
    /// The LU's image is in the trash.
    Trashed,
    /// The LU is not served, because it has crashed its owners.
    Suspended,
    /// The LU's image or its pool no longer exists.
    Missing,
}

impl State {
    /// Derives the state of `lu`. `record` says which daemon has taken the LU, and is `None` if no daemon has written
    /// it yet.
    pub(crate) fn of(map: &LusMap, lu: &Lu, record: Option<&LuRecord>) -> Self {
        let is_up = |id: &DaemonId| map.daemon(id).is_some_and(|daemon| daemon.state.is_up());
        let held = |id: &DaemonId, up_from: Epoch| {
            map.instance(id, up_from).is_some_and(|instance| instance.state.is_up())
        };
        let state = record.map_or(&LuState::New, |record| &record.state);
        let of_owner = |id: &DaemonId| map.placement(&lu.id).is_none_or(|placement| placement.owner == *id);
        // A suspended LU's record may still name the owner that crashed.
        if lu.released && (state.holder().is_none() || map.is_suspension_enforced(&lu.id)) {
            return if lu.trashed.is_some() { Self::Trashed } else { Self::Released };
        }
        match (state, map.placement(&lu.id)) {
            (LuState::Serving { holder }, _) if held(&holder.daemon, holder.up_from) => {
                if of_owner(&holder.daemon) { Self::Serving } else { Self::Moving }
            }
            (LuState::Moving { from, .. }, _) if held(&from.daemon, from.up_from) => Self::Moving,
            _ if map.is_suspension_enforced(&lu.id) => Self::Suspended,
            (_, None) => Self::Unplaced,
            (_, Some(placement)) if !is_up(&placement.owner) => Self::Down,
            (LuState::New, _) => Self::New,
            (LuState::Released, _) => Self::Released,
            // The LU's ownership record names a daemon process that no longer serves the LU, such as one that has since
            // restarted. The daemon that the LU is now assigned to will acquire it.
            (
                LuState::Serving { holder } | LuState::Moving { from: holder, .. } | LuState::Lost { holder },
                _,
            ) => {
                if of_owner(&holder.daemon) {
                    Self::Lost
                } else {
                    Self::Takeover
                }
            }
        }
    }
}

impl State {
    /// Changes `Serving` to `Opening` if the daemon in the LU's ownership record does not hold the image's lock. A
    /// daemon writes the record before it acquires the lock.
    pub(crate) fn with_locks(self, record: Option<&LuRecord>, locks: &[Lock]) -> Self {
        let holder = record.and_then(|record| record.state.holder());
        let has_lock = |lock: &Lock| {
            lock.addr.as_ref().is_some_and(|addr| holder.is_some_and(|holder| holder.addr == *addr))
        };
        if self == Self::Serving && !locks.iter().any(has_lock) { Self::Opening } else { self }
    }

    /// Changes `New` to `Opening` for an LU in service whose lock a client outside LUS holds. Its daemon leaves the
    /// record unclaimed while it waits.
    pub(crate) fn with_foreign_lock(self, lu: &Lu, locks: &[Lock]) -> Self {
        if self == Self::New && !lu.released && locks.iter().any(Lock::is_foreign) {
            Self::Opening
        } else {
            self
        }
    }
}

impl State {
    /// Returns `Missing` if `errno` shows that the image of an LU in service is gone. The record cannot tell, because a
    /// daemon writes it before it opens the image.
    pub(crate) fn with_image_error(self, lu: &Lu, errno: Errno) -> Self {
        let has_no_owner = matches!(self, Self::Down | Self::Unplaced | Self::Suspended);
        if errno == Errno::ENOENT && !lu.released && !has_no_owner { Self::Missing } else { self }
    }

    /// Changes `Serving` to `Stalled`, for an LU whose pool is not responding.
    pub(crate) fn with_unresponsive_pool(self) -> Self {
        if self == Self::Serving { Self::Stalled } else { self }
    }

    /// Corrects the state using the daemons' health reports. An LU whose owner is unresponsive, or whose I/O is
    /// stalled, is not shown as `Serving`, whatever its ownership record says.
    pub(crate) fn with_reports(self, map: &LusMap, lu: &Lu, reports: &DaemonReports) -> Self {
        let owner = map.placement(&lu.id).map(|placement| &placement.owner);
        match self {
            Self::Serving if owner.is_some_and(|owner| reports.silent.contains(owner)) => Self::Silent,
            Self::Serving if reports.is_stalled(lu.id) => Self::Stalled,
            state => state,
        }
    }
}

impl fmt::Display for State {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Serving => "serving",
            Self::Stalled => "stalled",
            Self::Silent => "silent",
            Self::Opening => "opening",
            Self::Moving => "moving",
            Self::Released => "released",
            Self::Trashed => "trashed",
            Self::Suspended => "suspended",
            Self::Missing => "missing",
            Self::New => "new",
            Self::Lost => "lost",
            Self::Takeover => "takeover",
            Self::Down => "down",
            Self::Unplaced => "unplaced",
        })
    }
}

/// A holder of an image's exclusive lock.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub(crate) struct Lock {
    /// The RADOS client's name, such as `client.4123`.
    pub(crate) client: String,
    /// The client's address, if it can be parsed.
    pub(crate) addr: Option<ClientAddr>,
    /// The daemon that the client belongs to, if any.
    pub(crate) daemon: Option<DaemonId>,
    /// True if the client belongs to a `lus` command that is recorded in the map.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub(crate) command: bool,
}

impl Lock {
    /// Identifies the daemon or `lus` command behind a holder of an image's lock, using the map and the LU's ownership
    /// record.
    pub(crate) fn of(locker: &Locker, map: &LusMap, record: Option<&LuRecord>) -> Self {
        let addr = locker.addr.as_ref().and_then(|addr| addr.to_string().parse::<ClientAddr>().ok());
        let daemon = addr.as_ref().and_then(|addr| owner_of(map, record, addr));
        let command = daemon.is_none() && addr.as_ref().is_some_and(|addr| is_lus_client(map, addr));
        Self { client: locker.client.clone(), addr, daemon, command }
    }

    /// Returns true if the client belongs to neither a daemon nor a recorded `lus` command.
    pub(crate) fn is_foreign(&self) -> bool {
        self.daemon.is_none() && !self.command
    }
}

/// Returns true if the map lists the RADOS client `addr` for a daemon or a `lus` command.
pub(crate) fn is_lus_client(map: &LusMap, addr: &ClientAddr) -> bool {
    owner_of(map, None, addr).is_some() || map.lus().any(|lu| lu.has_command(addr))
}

/// Returns the daemon to which the RADOS client `addr` belongs or belonged, according to the LU's ownership record and
/// the map.
fn owner_of(map: &LusMap, record: Option<&LuRecord>, addr: &ClientAddr) -> Option<DaemonId> {
    if let Some(holder) =
        record.and_then(|record| record.state.holder()).filter(|holder| holder.addr == *addr)
    {
        return Some(holder.daemon.clone());
    }
    map.daemons()
        .find(|daemon| {
            daemon.unfenced().chain(daemon.fenced.iter().map(|fenced| &fenced.addr)).any(|a| a == addr)
        })
        .map(|daemon| daemon.id.clone())
}

impl fmt::Display for Lock {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &self.daemon {
            Some(daemon) => write!(f, "lus.{daemon}, {}", self.client)?,
            None if self.command => write!(f, "a lus command, {}", self.client)?,
            None => write!(f, "FOREIGN client {}", self.client)?,
        }
        match &self.addr {
            Some(addr) => write!(f, " ({addr})"),
            None => Ok(()),
        }
    }
}

#[cfg(test)]
mod tests {
    use lus_map::health::code::{Report, ReportedCheck};
    use lus_map::{Code, HealthSubject, Holder, Timestamp, change};

    use super::*;
    use crate::testing::{empty, lu_id, then, with_daemon, with_lu};

    fn holder(map: &LusMap, nonce: u32) -> Holder {
        let daemon: DaemonId = "a".parse().unwrap();
        let up_from = map.daemon(&daemon).unwrap().up_from;
        Holder { daemon, up_from, addr: format!("192.0.2.1:0/{nonce}").parse().unwrap() }
    }

    fn state(map: &LusMap, record: Option<&LuRecord>) -> State {
        State::of(map, map.lu(&lu_id(1)).unwrap(), record)
    }

    #[test]
    fn serving_lu_is_shown_as_opening_unless_its_recorded_holder_has_the_rbd_lock() {
        let map = with_daemon(&with_lu(&empty(), 1), "a", 1);
        let held = holder(&map, 2);
        let record = LuRecord::new(lu_id(1)).claim(&held).unwrap();
        let lock = |addr: &ClientAddr| Lock {
            client: "client.1".into(),
            addr: Some(addr.clone()),
            daemon: None,
            command: false,
        };
        let own = lock(&held.addr);
        let other = lock(&"127.0.0.1:0/99".parse().unwrap());
        let state = |locks: &[Lock]| State::Serving.with_locks(Some(&record), locks);
        assert_eq!(state(std::slice::from_ref(&own)), State::Serving);
        assert_eq!(state(&[]), State::Opening);
        assert_eq!(state(std::slice::from_ref(&other)), State::Opening);
        assert_eq!(State::Lost.with_locks(Some(&record), &[]), State::Lost);
    }

    #[test]
    fn lu_is_shown_as_silent_if_its_daemon_does_not_answer_and_as_stalled_if_its_io_hangs() {
        let map = with_daemon(&with_lu(&empty(), 1), "a", 1);
        let lu = map.lu(&lu_id(1)).unwrap();
        let reports = DaemonReports { silent: vec!["a".parse().unwrap()], ..DaemonReports::default() };
        assert_eq!(State::Serving.with_reports(&map, lu, &DaemonReports::default()), State::Serving);
        assert_eq!(State::Serving.with_reports(&map, lu, &reports), State::Silent);
        assert_eq!(State::Opening.with_reports(&map, lu, &reports), State::Opening);
        let stalled = ReportedCheck::new(Code::LuSilent, &HealthSubject::Lu(lu.id), Timestamp(0), "hangs");
        let report = Report { troubles: vec![stalled], more: 0 };
        let reports =
            DaemonReports { reports: [("a".to_owned(), report)].into(), ..DaemonReports::default() };
        assert_eq!(State::Serving.with_reports(&map, lu, &reports), State::Stalled);
    }

    #[test]
    fn displayed_lu_state_follows_its_record_and_whether_its_owner_is_up_restarted_or_down() {
        let alone = with_lu(&empty(), 1);
        assert_eq!(state(&alone, None), State::Unplaced);

        let map = with_daemon(&alone, "a", 1);
        let held = holder(&map, 2);
        let new = LuRecord::new(lu_id(1));
        let serving = new.claim(&held).unwrap();
        let moving = serving.begin_move(&"b".parse().unwrap()).unwrap();
        let released = serving.release(&held).unwrap();
        let lost = serving.lose(&held).unwrap();
        let down = then(&map, |map, origin| {
            change::daemon::mark_down(map, origin, (&held.daemon, held.up_from), "test")
        });
        let again = with_daemon(&map, "a", 3);
        for (record, up, restarted, gone) in [
            (None, State::New, State::New, State::Down),
            (Some(&new), State::New, State::New, State::Down),
            (Some(&serving), State::Serving, State::Lost, State::Down),
            (Some(&moving), State::Moving, State::Lost, State::Down),
            (Some(&released), State::Released, State::Released, State::Down),
            (Some(&lost), State::Lost, State::Lost, State::Down),
        ] {
            assert_eq!(
                [state(&map, record), state(&again, record), state(&down, record)],
                [up, restarted, gone]
            );
        }
    }

    #[test]
    fn reassigned_lu_is_shown_as_moving_if_its_old_owner_is_up_and_as_takeover_if_down() {
        let map = with_daemon(&with_daemon(&with_lu(&empty(), 1), "a", 1), "b", 9);
        let held = holder(&map, 2);
        let (name, b) = (map.lu(&lu_id(1)).unwrap().name(), "b".parse().unwrap());
        let to_b = then(&map, |map, origin| change::lu::move_to(map, origin, &name, &b));
        let new = LuRecord::new(lu_id(1));
        let serving = new.claim(&held).unwrap();
        let moving = serving.begin_move(&b).unwrap();
        let (released, lost) = (moving.release(&held).unwrap(), serving.lose(&held).unwrap());
        let down = then(&to_b, |map, origin| {
            change::daemon::mark_down(map, origin, (&held.daemon, held.up_from), "test")
        });
        for (record, up, gone) in [
            (&new, State::New, State::New),
            (&serving, State::Moving, State::Takeover),
            (&moving, State::Moving, State::Takeover),
            (&released, State::Released, State::Released),
            (&lost, State::Takeover, State::Takeover),
        ] {
            assert_eq!(
                [state(&to_b, Some(record)), state(&down, Some(record))],
                [up, gone],
                "{}",
                record.state
            );
        }
    }

    #[test]
    fn rbd_lock_is_foreign_unless_the_map_or_the_lu_record_lists_the_lockers_address() {
        let map = with_daemon(&with_lu(&empty(), 1), "a", 1);
        let locker = |addr: &str| Locker {
            client: "client.4711".into(),
            cookie: "auto 1".into(),
            addr: Some(addr.parse().unwrap()),
        };
        let ours = Lock::of(&locker("192.0.2.1:0/1"), &map, None);
        assert_eq!(ours.to_string(), "lus.a, client.4711 (192.0.2.1:0/1)");
        assert!(!ours.is_foreign());
        let foreign = Lock::of(&locker("192.0.2.1:0/9"), &map, None);
        assert_eq!(foreign.to_string(), "FOREIGN client client.4711 (192.0.2.1:0/9)");
        assert!(foreign.is_foreign());
        let record = LuRecord::new(lu_id(1)).claim(&holder(&map, 9)).unwrap();
        assert!(!Lock::of(&locker("192.0.2.1:0/9"), &map, Some(&record)).is_foreign());
    }
}
