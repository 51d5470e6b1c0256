//! Logs an event that a host repeats once a minute, with a count. [`REPEATING`] marks such events.

use std::collections::HashMap;
use std::fmt;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::{Duration, Instant};

use lusd_common::log::REPEATING;
use parking_lot::Mutex;
use tracing::field::Field;
use tracing::span::{Attributes, Id};
use tracing::{Event, Level, Subscriber};
use tracing_subscriber::layer::{Context, Layer};
use tracing_subscriber::registry::LookupSpan;

use super::CephFields;

const INTERVAL: Duration = Duration::from_secs(60);
/// The most events that are counted at a time, at up to 1 KiB each. Further ones have only their call site's limit.
const EVENTS_MAX: usize = 4096;

/// The address in the field `peer` of a span. The port is omitted, because each attempt of a host has another.
#[derive(Clone, Copy)]
struct Peer(IpAddr);

#[derive(Clone, PartialEq, Eq, Hash)]
struct Key {
    level: Level,
    peer: Option<IpAddr>,
    text: String,
}

struct Count {
    /// When the event or its count was last logged.
    logged: Instant,
    repeats: u64,
}

/// The layer that suppresses and counts the repeats.
#[derive(Clone, Default)]
pub(super) struct Repeats(Arc<Mutex<HashMap<Key, Count>>>);

impl Repeats {
    /// Logs the counts that are a minute old, and forgets the events that have not recurred in that time.
    pub(super) fn report(&self, now: Instant) {
        let mut due = Vec::new();
        self.0.lock().retain(|key, count| {
            if now < count.logged + INTERVAL {
                return true;
            }
            let repeats = std::mem::replace(count, Count { logged: now, repeats: 0 }).repeats;
            due.extend((repeats > 0).then(|| (key.clone(), repeats)));
            repeats > 0
        });
        for (Key { level, peer, text }, repeats) in due {
            let peer = peer.map(tracing::field::display);
            if level == Level::INFO {
                tracing::info!(peer, repeats, "repeated in the last minute: {text}");
            } else {
                tracing::warn!(peer, repeats, "repeated in the last minute: {text}");
            }
        }
    }
}

impl<S: Subscriber + for<'a> LookupSpan<'a>> Layer<S> for Repeats {
    fn on_new_span(&self, attributes: &Attributes<'_>, id: &Id, context: Context<'_, S>) {
        attributes.record(&mut |field: &Field, value: &dyn fmt::Debug| {
            if field.name() == "peer"
                && let (Ok(peer), Some(span)) = (format!("{value:?}").parse::<SocketAddr>(), context.span(id))
            {
                span.extensions_mut().replace(Peer(peer.ip()));
            }
        });
    }

    fn event_enabled(&self, event: &Event<'_>, context: Context<'_, S>) -> bool {
        if event.metadata().name() != REPEATING {
            return true;
        }
        let mut spans = context.event_scope(event).into_iter().flatten();
        let peer = spans.find_map(|span| span.extensions().get::<Peer>().map(|peer| peer.0));
        let mut fields = CephFields::default();
        event.record(&mut fields);
        let key = Key { level: *event.metadata().level(), peer, text: fields.message + &fields.fields };
        let mut counts = self.0.lock();
        if let Some(count) = counts.get_mut(&key) {
            count.repeats += 1;
            return false;
        }
        if counts.len() < EVENTS_MAX {
            counts.insert(key, Count { logged: Instant::now(), repeats: 0 });
        }
        true
    }
}

#[cfg(test)]
mod tests {
    use tracing_subscriber::layer::SubscriberExt;

    use super::*;
    use crate::log::Log;

    #[test]
    fn repeated_event_of_one_host_is_logged_once_a_minute_with_its_count() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("log");
        let log = Log::open(Some(path.clone()), false).unwrap();
        let layer = tracing_subscriber::fmt::layer().with_writer(log.clone()).with_ansi(false);
        let lines = || {
            log.flush_pending();
            Vec::from_iter(std::fs::read_to_string(&path).unwrap().lines().map(str::to_owned))
        };
        let refuse = |peer: &str, initiator: &str| {
            let _span = tracing::info_span!("connection", %peer).entered();
            tracing::warn!(name: REPEATING, %initiator, "login refused");
        };
        let subscriber = tracing_subscriber::registry().with(layer).with(log.repeats.clone());
        tracing::subscriber::with_default(subscriber, || {
            (1..=5).for_each(|port| refuse(&format!("192.0.2.1:{port}"), "one"));
            refuse("192.0.2.1:6", "two");
            refuse("192.0.2.2:7", "one");
            let now = Instant::now();
            log.repeats.report(now);
            assert_eq!(lines().len(), 3);
            log.repeats.report(now + INTERVAL);
            refuse("192.0.2.1:8", "one");
            let counted = lines().split_off(3);
            let expected = "login refused initiator=one peer=192.0.2.1 repeats=4";
            assert!(counted.len() == 1 && counted[0].ends_with(expected), "{counted:?}");
            log.repeats.report(now + 2 * INTERVAL);
            log.repeats.report(now + 3 * INTERVAL);
            refuse("192.0.2.1:9", "one");
            assert_eq!(lines().len(), 6, "a count of one, and the event after a quiet minute");
        });
    }
}
