//! Records when each session last used an LU. Each connection writes only its own entry, and only a late change reads
//! the others.

mod copies;

use std::sync::Arc;
use std::sync::atomic::Ordering::SeqCst;
use std::sync::atomic::{AtomicBool, AtomicU64};
use std::time::{Duration, Instant};

use lusd_common::clock;
use lusd_scsi::Range;
use parking_lot::Mutex;

pub use self::copies::NewerData;
use super::Check;

/// Entries of closed sessions that an LU keeps. The uses of older ones count as unknown.
const CLOSED_MAX: usize = 32;
/// A use is recorded as lasting this long, so that a busy connection rarely updates its entry.
const USE_DURATION: Duration = Duration::from_millis(1);

/// The other sessions that may have used an LU in some period.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum UsedBy {
    /// No other session.
    Nobody,
    /// Only sessions of other hosts, or a snapshot.
    OtherHosts,
    /// Another session of the same host, or the history does not reach back far enough to tell.
    OwnHost,
    /// Any session, before this daemon began to serve the LU.
    OtherOwner,
}

/// The sessions that have used one LU on this daemon.
pub struct UseHistory {
    origin: Instant,
    state: Mutex<State>,
    /// True while `state` has watches.
    is_watched: AtomicBool,
    /// True while `state` has destinations of copies.
    has_destinations: AtomicBool,
}

/// All times are results of [`timestamp`], or 0 for never.
#[derive(Default)]
struct State {
    /// The entries may lack uses up to this time.
    unknown_until: u64,
    last_snapshot: u64,
    served_since: u64,
    entries: Vec<Arc<Entry>>,
    watches: Vec<Arc<Watch>>,
    destinations: Vec<copies::Destination>,
}

/// Collects the uses of the blocks of a waiting change. If there is none, executing the change later has the same result
/// as if it had started when the watch began.
#[derive(Debug)]
pub struct Watch {
    user: User,
    blocks: Box<[Range]>,
    used_by: Mutex<UsedBy>,
}

impl Watch {
    pub(super) fn used_by(&self) -> UsedBy {
        *self.used_by.lock()
    }

    fn record(&self, by: UsedBy) {
        let mut used_by = self.used_by.lock();
        *used_by = by.max(*used_by);
    }
}

#[derive(Debug)]
struct Entry {
    host: Box<str>,
    session: u128,
    origin: Instant,
    last_use: AtomicU64,
    last_write: AtomicU64,
}

impl Entry {
    /// Returns how a use by this entry counts against `own`.
    fn relation(&self, own: &Self) -> UsedBy {
        if self.session == own.session {
            UsedBy::Nobody
        } else if self.host == own.host {
            UsedBy::OwnHost
        } else {
            UsedBy::OtherHosts
        }
    }
}

/// Returns the microseconds from `origin` to `time`, plus one.
fn timestamp(origin: Instant, time: Instant) -> u64 {
    time.saturating_duration_since(origin).as_micros() as u64 + 1
}

/// One connection's entry in a [`UseHistory`].
#[derive(Clone, Debug)]
pub struct User(Arc<Entry>);

impl User {
    pub(crate) fn host(&self) -> &str {
        &self.0.host
    }

    /// Records a use, before the command enters the gate. Further uses need no record until the returned time.
    pub fn record(&self, now: Instant) -> Instant {
        let until = now + USE_DURATION;
        self.0.last_use.fetch_max(timestamp(self.0.origin, until), SeqCst);
        until
    }
}

impl Default for UseHistory {
    fn default() -> Self {
        Self {
            origin: clock::now(),
            state: Mutex::default(),
            is_watched: false.into(),
            has_destinations: false.into(),
        }
    }
}

impl UseHistory {
    /// Records that this daemon starts to serve the LU. The uses at the previous owner are unknown.
    pub(crate) fn restart(&self, now: Instant) {
        if Check::NewOwner.is_on() {
            let mut state = self.state.lock();
            state.served_since = timestamp(self.origin, now);
            state.watches.iter().for_each(|watch| watch.record(UsedBy::OtherOwner));
        }
    }

    /// Records a snapshot, which reads the whole LU.
    pub fn record_snapshot(&self, now: Instant) {
        let mut state = self.state.lock();
        state.last_snapshot = timestamp(self.origin, now);
        state.watches.iter().for_each(|watch| watch.record(UsedBy::OtherHosts));
    }

    /// Starts to collect the uses of `blocks` by other sessions than that of `user`, until the result is dropped.
    pub fn watch(&self, user: &User, blocks: &[Range]) -> Arc<Watch> {
        let watch =
            Arc::new(Watch { user: user.clone(), blocks: blocks.into(), used_by: UsedBy::Nobody.into() });
        let mut state = self.state.lock();
        state.watches.retain(|watch| Arc::strong_count(watch) > 1);
        state.watches.push(watch.clone());
        self.is_watched.store(true, SeqCst);
        watch
    }

    /// Returns true if uses must be passed to [`UseHistory::touch`].
    #[inline]
    pub fn is_watched(&self) -> bool {
        self.is_watched.load(SeqCst)
    }

    /// Records a use of `blocks` in their watches, before the command enters the gate.
    #[cold]
    pub fn touch(&self, user: &User, blocks: &[Range]) {
        let mut state = self.state.lock();
        state.watches.retain(|watch| Arc::strong_count(watch) > 1);
        self.is_watched.store(!state.watches.is_empty(), SeqCst);
        for watch in state.watches.iter().filter(|_| Check::Watch.is_on()) {
            if watch.blocks.iter().any(|watched| blocks.iter().any(|used| used.overlaps(watched))) {
                watch.record(user.0.relation(&watch.user.0));
            }
        }
    }

    /// Adds an entry for a connection of `host`. Entries with the same `session` do not count against each other.
    pub fn user(&self, host: &str, session: u128) -> User {
        let State { unknown_until, entries, .. } = &mut *self.state.lock();
        let is_closed = |entry: &Arc<Entry>| Arc::strong_count(entry) == 1;
        let excess = entries.iter().filter(|entry| is_closed(entry)).count().saturating_sub(CLOSED_MAX);
        if excess > 0 {
            entries.sort_by_cached_key(|entry| entry.last_use.load(SeqCst));
        }
        for entry in entries.extract_if(.., |entry| is_closed(entry)).take(excess) {
            *unknown_until = entry.last_use.load(SeqCst).max(*unknown_until);
        }
        let entry = Arc::new(Entry {
            host: host.into(),
            session,
            origin: self.origin,
            last_use: 0.into(),
            last_write: 0.into(),
        });
        entries.push(entry.clone());
        User(entry)
    }

    /// Returns who, apart from the session of `user`, may have used the LU at or after `time`.
    pub fn used_since(&self, User(own): &User, time: Instant) -> UsedBy {
        let (state, since) = (self.state.lock(), timestamp(self.origin, time));
        state
            .entries
            .iter()
            .filter(|entry| entry.last_use.load(SeqCst) >= since)
            .map(|entry| entry.relation(own))
            .chain((state.last_snapshot >= since).then_some(UsedBy::OtherHosts))
            .chain((state.unknown_until >= since).then_some(UsedBy::OwnHost))
            .chain((state.served_since >= since).then_some(UsedBy::OtherOwner))
            .max()
            .unwrap_or(UsedBy::Nobody)
    }
}

#[cfg(test)]
mod tests;
