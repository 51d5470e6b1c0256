//! Tracks the hosts that may have LUN numbers cached, because they logged in to this daemon and have not logged out
//! voluntarily. Such LUN numbers must not be reused (the LUN quarantine). Connections update the tracker, and
//! `lusd_control::map::logins` persists it in RADOS as the login record.
//!
//! A host keeps its disks when a connection is lost or reset, or when the daemon asks it to log out, because it expects
//! to reconnect. Only a voluntary logout of its last session here removes the host from the record.

use std::collections::{HashMap, HashSet};
use std::net::IpAddr;
use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::SeqCst;
use std::time::Duration;

use lus_map::Epoch;
use parking_lot::{Mutex, MutexGuard};
use tokio::sync::{Notify, watch};
use tokio::time::Instant;

/// How long a login waits to be recorded in RADOS. On timeout the login proceeds, and no LUN number is reused until the
/// write completes.
const RECORD_TIMEOUT: Duration = Duration::from_secs(1);
/// How long a session that ended without a logout keeps its host listed as logged in (in RADOS), even if the host logs
/// out of its other sessions. The host may still recover the lost session in this time.
const LOST_SESSION_TTL: Duration = Duration::from_secs(3600);
/// Maximum number of lost sessions (those that ended without a voluntary logout) remembered per host.
const LOST_MAX: usize = 64;
/// Maximum number of hosts listed by name in the login record. A limit is needed because an open target accepts any
/// initiator name. Further hosts share one overflow entry per target, which is never removed.
const HOSTS_MAX: usize = if cfg!(test) { 64 } else { lus_map::logins::TRACKED_HOSTS_MAX };

/// A target name, an initiator name, and the floating portal that the host has used, if any.
pub type Names = (String, String, Option<IpAddr>);
type Isid = [u8; 6];

/// State of a host's entry in the login record, the list in RADOS of hosts that may have LUN numbers cached.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Record {
    /// The entry must be written, and may not exist yet.
    Due,
    /// The entry has been written.
    Written,
    /// The host has logged out, and the entry still has to be removed.
    LoggedOut,
}

#[derive(Debug)]
struct Host {
    /// Number of connections per session.
    sessions: HashMap<Isid, usize>,
    /// Sessions that ended without a voluntary logout, and when they ended.
    lost: HashMap<Isid, Instant>,
    /// The epoch of the LUS map that the daemon had applied when the host logged in.
    since: Epoch,
    record: Record,
    /// True if the host is counted in [`State::recorded`].
    counts: bool,
}

#[derive(Debug, Default)]
struct State {
    hosts: HashMap<Names, Host>,
    /// Number of hosts currently listed individually in the login record in RADOS.
    recorded: usize,
    /// Targets with hosts that do not fit into the login record in RADOS, because it already lists `HOSTS_MAX` hosts.
    /// Each such target gets one overflow entry that stands for all of those hosts.
    overflowed: HashSet<String>,
}

/// Tracks which hosts are logged in to this daemon or may still have its LUNs cached.
#[derive(Debug)]
pub struct LoginTracker {
    state: Mutex<State>,
    applied_epoch: AtomicU64,
    /// True once a task is running that writes the login record to RADOS.
    has_writer: watch::Sender<bool>,
    /// Incremented after each write of the login record to RADOS.
    written: watch::Sender<u64>,
    /// Wakes the task that writes the login record to RADOS.
    due: Notify,
}

/// Pending changes to the login record in RADOS.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct RecordChanges {
    /// Hosts to add to the login record in RADOS, each with the map epoch that the daemon had applied at the host's
    /// login. An empty initiator name stands for all of a target's hosts that are too many to record by name.
    pub enter: Vec<(Names, Epoch)>,
    /// Hosts to remove from the login record in RADOS, because they have logged out.
    pub leave: Vec<Names>,
}

impl Default for LoginTracker {
    fn default() -> Self {
        Self {
            state: Mutex::default(),
            applied_epoch: AtomicU64::new(0),
            has_writer: watch::Sender::new(false),
            written: watch::Sender::new(0),
            due: Notify::new(),
        }
    }
}

impl LoginTracker {
    fn lock(&self) -> MutexGuard<'_, State> {
        self.state.lock()
    }

    /// Registers a connection that has logged in. The host must not be shown any LUN until
    /// [`TrackedLogin::wait_recorded`] has returned.
    pub fn enter(self: &Arc<Self>, target: &str, initiator: &str, isid: Isid) -> TrackedLogin {
        self.enter_at((target.to_owned(), initiator.to_owned(), None), isid)
    }

    /// Like [`enter`](Self::enter), but the host may have logged in through a floating portal.
    pub fn enter_at(self: &Arc<Self>, names: Names, isid: Isid) -> TrackedLogin {
        let mut state = self.lock();
        // Read the applied map epoch under the lock. A host that logs in after `to_write` has listed all hosts is then
        // never stamped with an older epoch than was applied at that listing.
        let since = Epoch(self.applied_epoch.load(SeqCst));
        let new = || Host {
            sessions: HashMap::new(),
            lost: HashMap::new(),
            since,
            record: Record::Due,
            counts: false,
        };
        let host = state.hosts.entry(names.clone()).or_insert_with(new);
        if host.record == Record::LoggedOut {
            (host.record, host.since) = (Record::Due, since);
        } else if host.sessions.is_empty() {
            // `lus host forget` may have removed the entry while the host was away.
            host.record = Record::Due;
        }
        *host.sessions.entry(isid).or_default() += 1;
        host.lost.remove(&isid);
        let is_due = host.record == Record::Due;
        drop(state);
        if is_due {
            self.due.notify_one();
        }
        TrackedLogin { tracker: Arc::clone(self), names, isid, logged_out: false }
    }

    fn leave(&self, names: &Names, isid: Isid, logged_out: bool) {
        let mut state = self.lock();
        let Some(host) = state.hosts.get_mut(names) else { return };
        if let Some(connections) = host.sessions.get_mut(&isid) {
            *connections -= 1;
            if *connections > 0 {
                return;
            }
            host.sessions.remove(&isid);
        }
        let now = Instant::now();
        host.lost.retain(|_, since| now.duration_since(*since) < LOST_SESSION_TTL);
        if logged_out {
            host.lost.remove(&isid);
        } else if host.lost.len() < LOST_MAX {
            host.lost.insert(isid, now);
        }
        if host.sessions.is_empty() && host.lost.is_empty() {
            host.record = Record::LoggedOut;
            self.due.notify_one();
        }
        state.evict_lost_hosts();
    }

    /// Forgets the recorded hosts of a floating portal that has moved. Their entries stay in RADOS, and are now up to the
    /// new holder: this daemon must not write them again after the hosts have logged out there.
    pub fn hand_over_portal(&self, portal: IpAddr) {
        let State { hosts, recorded, .. } = &mut *self.lock();
        let gone = hosts.extract_if(|names, host| names.2 == Some(portal) && host.record == Record::Written);
        *recorded -= gone.filter(|(_, host)| host.counts).count();
    }

    /// Declares that a task is now writing the login record to RADOS. From now on, each login waits until it has been
    /// recorded.
    pub fn enable_recording(&self) {
        self.has_writer.send_replace(true);
    }

    /// Records that the daemon has applied `epoch` of the LUS map. Hosts that log in from now on cannot see LUNs
    /// removed up to that epoch.
    pub fn set_applied_epoch(&self, epoch: Epoch) {
        self.applied_epoch.fetch_max(epoch.0, SeqCst);
    }

    /// Waits until there are logins or logouts to write to RADOS.
    pub async fn due(&self) {
        self.due.notified().await;
    }

    /// Makes the next call of [`due`](Self::due) return at once.
    pub fn wake_writer(&self) {
        self.due.notify_one();
    }

    /// Returns the logins and logouts that still have to be written to RADOS. With `all`, also includes the logins that
    /// were already written, if their hosts are connected. Any other host may have been forgotten on purpose.
    pub fn to_write(&self, all: bool) -> RecordChanges {
        let mut state = self.lock();
        let State { hosts, recorded, overflowed } = &mut *state;
        let mut new = 0;
        let mut due = RecordChanges::default();
        for (names, host) in hosts.iter() {
            match host.record {
                Record::LoggedOut => due.leave.push(names.clone()),
                Record::Written if !all || host.sessions.is_empty() => {}
                Record::Due if !host.counts && *recorded + new >= HOSTS_MAX => {
                    overflowed.insert(names.0.clone());
                }
                Record::Due | Record::Written => {
                    new += usize::from(host.record == Record::Due && !host.counts);
                    due.enter.push((names.clone(), host.since));
                }
            }
        }
        let overflow = overflowed.iter().map(|target| ((target.clone(), String::new(), None), Epoch(0)));
        due.enter.extend(overflow);
        due
    }

    /// Marks the changes in `due` as written, and wakes the logins that wait for them.
    pub fn mark_written(&self, due: &RecordChanges) {
        let mut state = self.lock();
        let State { hosts, recorded, overflowed } = &mut *state;
        for (names, since) in &due.enter {
            if names.1.is_empty() {
                let overflow = hosts
                    .iter_mut()
                    .filter(|((target, ..), host)| *target == names.0 && host.record == Record::Due);
                overflow.for_each(|(_, host)| host.record = Record::Written);
                overflowed.remove(&names.0);
            } else if let Some(host) =
                hosts.get_mut(names).filter(|host| host.since == *since && host.record == Record::Due)
            {
                host.record = Record::Written;
                *recorded += usize::from(!host.counts);
                host.counts = true;
            }
        }
        for names in &due.leave {
            // The host may have logged in again in the meantime.
            if let Some(host) = hosts.get(names).filter(|host| host.record == Record::LoggedOut) {
                *recorded -= usize::from(host.counts);
                hosts.remove(names);
            }
        }
        drop(state);
        self.written.send_modify(|written| *written += 1);
    }

    fn is_recorded(&self, names: &Names) -> bool {
        self.lock().hosts.get(names).is_none_or(|host| host.record == Record::Written)
    }
}

impl State {
    /// Bounds memory use by forgetting hosts whose sessions all ended without a logout. The entries of these hosts stay
    /// in RADOS.
    fn evict_lost_hosts(&mut self) {
        let is_lost = |host: &Host| host.sessions.is_empty() && host.record == Record::Written;
        if self.hosts.len() > HOSTS_MAX {
            self.hosts.retain(|_, host| !is_lost(host));
        }
    }
}

/// One connection's registration with the login tracker. Dropping it without a logout counts as a lost connection.
#[derive(Debug)]
pub struct TrackedLogin {
    tracker: Arc<LoginTracker>,
    names: Names,
    isid: Isid,
    logged_out: bool,
}

impl TrackedLogin {
    /// Waits until the host's login has been recorded in RADOS, for at most `RECORD_TIMEOUT`, since RADOS may be
    /// unresponsive. Returns false on timeout.
    pub async fn wait_recorded(&self) -> bool {
        if !*self.tracker.has_writer.borrow() {
            return true;
        }
        let mut written = self.tracker.written.subscribe();
        let recorded = async {
            while !self.tracker.is_recorded(&self.names) {
                // An error means that the daemon is shutting down.
                if written.changed().await.is_err() {
                    return;
                }
            }
        };
        tokio::time::timeout(RECORD_TIMEOUT, recorded).await.is_ok()
    }

    /// Ends the registration with a voluntary logout.
    pub fn log_out(mut self) {
        self.logged_out = true;
    }
}

impl Drop for TrackedLogin {
    fn drop(&mut self) {
        self.tracker.leave(&self.names, self.isid, self.logged_out);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const TARGET: &str = "iqn.2026-11.io.lus:t";

    fn names(initiator: &str) -> Names {
        (TARGET.to_owned(), initiator.to_owned(), None)
    }

    fn write(login_tracker: &LoginTracker) -> RecordChanges {
        let due = login_tracker.to_write(false);
        login_tracker.mark_written(&due);
        due
    }

    #[test]
    fn host_stays_in_the_login_record_until_all_its_sessions_have_logged_out() {
        let login_tracker = Arc::new(LoginTracker::default());
        login_tracker.set_applied_epoch(Epoch(7));
        let enter = |isid: u8| login_tracker.enter(TARGET, "a", [isid; 6]);
        let (first, second) = (enter(1), enter(2));
        let added = RecordChanges { enter: vec![(names("a"), Epoch(7))], leave: Vec::new() };
        assert_eq!(write(&login_tracker), added);
        login_tracker.set_applied_epoch(Epoch(9));
        first.log_out();
        drop(second);
        assert_eq!(write(&login_tracker), RecordChanges::default(), "the second session was lost");
        // Session 2, which ended without a logout, logs in again with two connections and then logs out.
        let (second, third) = (enter(2), enter(2));
        assert_eq!(write(&login_tracker), added, "the host may have been forgotten");
        assert_eq!(login_tracker.to_write(true), added, "the entry keeps the epoch of the first login");
        drop(third);
        second.log_out();
        assert_eq!(write(&login_tracker), RecordChanges { enter: Vec::new(), leave: vec![names("a")] });
        assert_eq!(write(&login_tracker), RecordChanges::default());
        assert_eq!(login_tracker.lock().hosts.len(), 0);
    }

    #[test]
    fn host_that_logs_in_while_its_login_record_is_being_removed_is_recorded_again() {
        let login_tracker = Arc::new(LoginTracker::default());
        let login = login_tracker.enter(TARGET, "a", [1; 6]);
        write(&login_tracker);
        login.log_out();
        let leaving = login_tracker.to_write(false);
        login_tracker.set_applied_epoch(Epoch(5));
        let _login = login_tracker.enter(TARGET, "a", [1; 6]);
        login_tracker.mark_written(&leaving);
        assert!(!login_tracker.is_recorded(&names("a")));
        assert_eq!(write(&login_tracker).enter, [(names("a"), Epoch(5))]);
        assert!(login_tracker.is_recorded(&names("a")));
    }

    #[test]
    fn host_that_does_not_fit_in_the_login_record_gets_an_overflow_entry_that_survives_logout() {
        let login_tracker = Arc::new(LoginTracker::default());
        let all: Vec<TrackedLogin> =
            (0..=HOSTS_MAX).map(|n| login_tracker.enter(TARGET, &format!("h{n}"), [1; 6])).collect();
        let due = write(&login_tracker);
        assert_eq!(due.enter.len(), HOSTS_MAX + 1);
        assert!(due.enter.contains(&(names(""), Epoch(0))));
        assert_eq!(write(&login_tracker), RecordChanges::default());
        all.into_iter().for_each(TrackedLogin::log_out);
        assert!(!write(&login_tracker).leave.contains(&names("")));
    }

    #[test]
    fn logout_frees_the_hosts_slot_in_the_login_record() {
        let login_tracker = Arc::new(LoginTracker::default());
        let enter = |name: &str| login_tracker.enter(TARGET, name, [1; 6]);
        let added = |name: &str| vec![(names(name), Epoch(0))];
        (1..HOSTS_MAX).for_each(|n| drop(enter(&format!("lost{n}"))));
        write(&login_tracker);
        for n in 0..3 {
            let name = format!("h{n}");
            let login = enter(&name);
            assert_eq!(write(&login_tracker).enter, added(&name));
            login.log_out();
            // The host logs in again before it has been removed from the login record, and keeps its slot there.
            let login = enter(&name);
            assert_eq!(write(&login_tracker).enter, added(&name));
            login.log_out();
            // Host "brief" logs out before it is written to the login record, so its logout frees no slot there.
            enter("brief").log_out();
            assert_eq!(write(&login_tracker).leave.len(), 2);
        }
        let _last = enter("last");
        assert_eq!(write(&login_tracker).enter, added("last"));
        let _more = enter("one-more");
        assert_eq!(write(&login_tracker).enter, added(""));
    }

    #[tokio::test(start_paused = true)]
    async fn login_waits_with_a_timeout_until_its_host_is_written_to_the_login_record() {
        let login_tracker = Arc::new(LoginTracker::default());
        let login = login_tracker.enter(TARGET, "a", [1; 6]);
        assert!(login.wait_recorded().await, "recording is disabled");
        login_tracker.enable_recording();
        let begun = Instant::now();
        assert!(!login.wait_recorded().await);
        assert_eq!(begun.elapsed(), RECORD_TIMEOUT);
        let writer = login_tracker.clone();
        tokio::spawn(async move {
            writer.due().await;
            write(&writer);
        });
        assert!(login.wait_recorded().await);
        assert_eq!(begun.elapsed(), RECORD_TIMEOUT);
    }
}
