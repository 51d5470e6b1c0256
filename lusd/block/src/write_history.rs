//! Records when each session last wrote to an LU, so that a confirmed write cannot overwrite its host's newer data.
//!
//! A host that confirms a write after a pause was still waiting when the daemon asked. It may time the write out just
//! afterwards, and write newer data through another session. That data arrives after the daemon asked, so the confirmed
//! write is safe unless another session of the host has written since then (decision 9).

use std::cell::Cell;
use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::SeqCst;
use std::time::{Duration, Instant};

use parking_lot::Mutex;

/// How long the entry of a closed session is kept after its last write.
const RETENTION: Duration = Duration::from_secs(10);

/// The sessions that have written to one LU on this daemon.
#[derive(Default)]
pub struct WriteHistory(Mutex<State>);

#[derive(Default)]
struct State {
    /// The entries may lack writes up to this time.
    unknown_until: Option<Instant>,
    entries: Vec<Arc<Entry>>,
}

struct Entry {
    host: Box<str>,
    first: Instant,
    /// Nanoseconds from the first write to the newest.
    newest: AtomicU64,
}

impl Entry {
    fn newest(&self) -> Instant {
        self.first + Duration::from_nanos(self.newest.load(SeqCst))
    }
}

/// One session's entry in a [`WriteHistory`].
pub struct SessionWrites {
    entry: Arc<Entry>,
    /// A copy of the entry's time. The commands of one batch have the same time, so most of them store nothing.
    newest: Cell<Instant>,
}

impl SessionWrites {
    /// Records a write that was accepted `at` this time. Call it before the write enters the gate.
    #[inline]
    pub fn record(&self, at: Instant) {
        if at > self.newest.get() {
            self.store(at);
        }
    }

    #[inline(never)]
    fn store(&self, at: Instant) {
        self.newest.set(at);
        self.entry.newest.store(at.duration_since(self.entry.first).as_nanos() as u64, SeqCst);
    }
}

impl WriteHistory {
    /// Records that this daemon starts to serve the LU. The writes at the previous owner are unknown.
    pub(crate) fn restart(&self, now: Instant) {
        self.0.lock().unknown_until = Some(now);
    }

    /// Adds a session of `host` whose first write was accepted `at` this time.
    #[cold]
    pub fn register(&self, host: &str, at: Instant) -> SessionWrites {
        let entry = Arc::new(Entry { host: host.into(), first: at, newest: AtomicU64::new(0) });
        let State { unknown_until, entries } = &mut *self.0.lock();
        entries.retain(|entry| {
            let has_expired = Arc::strong_count(entry) == 1 && entry.newest() + RETENTION < at;
            if has_expired {
                *unknown_until = (*unknown_until).max(Some(entry.newest()));
            }
            !has_expired
        });
        entries.push(entry.clone());
        SessionWrites { entry, newest: Cell::new(at) }
    }

    /// Returns true if another session of the same host may have written to the LU at or after `since`.
    #[cold]
    pub fn is_overtaken(&self, session: &SessionWrites, since: Instant) -> bool {
        let (state, own) = (self.0.lock(), &session.entry);
        let mut others = state.entries.iter().filter(|it| it.host == own.host && !Arc::ptr_eq(it, own));
        state.unknown_until > Some(since) || others.any(|other| other.newest() >= since)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_later_write_of_the_same_host_or_a_takeover_overtakes_a_write() {
        let (history, start) = (WriteHistory::default(), Instant::now());
        let at = |seconds| start + Duration::from_secs(seconds);
        let [own, second, foreign] = ["a", "a", "b"].map(|host| history.register(host, at(0)));
        own.record(at(2));
        foreign.record(at(2));
        assert!(!history.is_overtaken(&own, at(1)));
        second.record(at(3));
        second.record(at(1));
        drop(second);
        assert!(history.is_overtaken(&own, at(3)) && !history.is_overtaken(&own, at(4)));
        history.register("c", at(20));
        assert_eq!(history.0.lock().entries.len(), 3, "the closed session has expired");
        assert!(history.is_overtaken(&own, at(2)) && !history.is_overtaken(&own, at(4)));
        history.restart(at(21));
        assert!(history.is_overtaken(&own, at(20)) && !history.is_overtaken(&own, at(22)));
    }
}
