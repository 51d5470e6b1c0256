//! `lus events`: the event history, derived from the stored increments (per-epoch changes) of the LUS map.

use std::time::Duration;

use clap::Args;
use lus_map::events::{Subject, events};
use lus_map::{Epoch, Event, EventKind, INCREMENTS_KEPT, LusMap};
use lus_map_store::StoreError;
use lusd_ceph::Errno;
use serde_json::{Value, json};

use crate::cli::error::{Failure, Result};
use crate::cli::output::{Format, Reply};
use crate::cluster::session::{Session, waiting};

const EXAMPLES: &str = "\
Examples:
    lus events                  show the last 20 events
    lus events 200 -f json
    lus events --kind verdict,failover
    lus events --follow         keep printing new events

Event kinds:

    verdict    a daemon was declared down
    leader     a daemon became the leader or stopped being the leader
    failover   a logical unit or floating portal moved to another daemon because its owner was not up
    move       a logical unit or floating portal moved to another daemon without a failure, or was pinned or unpinned;
               or its owner asked a non-LUS client for the image's lock
    fence      a RADOS client was blocklisted: a client of a down or restarted daemon, a client that a daemon no longer uses,
               a client that did not release a logical unit, or a non-LUS client fenced by lus lu takeover
    register   a daemon started
    retire     a daemon shut down cleanly
    daemon     a daemon was marked in or out, began to shut down, or was removed
    flag       a flag such as noout was set or unset
    config     a target, host, host group, LUN, logical unit or floating portal was changed; the event's text says how
               (daemons also make such changes, for example after an image was renamed)
    restore    the map was replaced by a backup

All events of the last 500 map epochs are kept; lus dump EPOCH shows the map at \
one of them. An archive, which a restore does not replace, keeps the last 1,000 epochs of each of these classes: verdicts, \
failovers and fences; restores; changes of LUNs; changes of targets, hosts, secrets and read-only modes; and all other kinds except config. \
Each event names the cephx user that made the change.";

/// Upper limit of the NUMBER argument of `lus events`. Large enough to show every event in the stored history of the
/// LUS map.
const NUMBER_MAX: i64 = 1_000_000;
/// Number of map increments (one per epoch) that are read per batch, going backwards from the newest.
const PAGE: u64 = 64;
/// Polling interval of `--follow`.
const FOLLOW_POLL: Duration = Duration::from_secs(1);

/// Arguments of `lus events`.
#[derive(Debug, Args)]
#[command(after_long_help = EXAMPLES)]
pub(crate) struct EventsArgs {
    /// Number of recent events to show
    #[arg(value_name = "NUMBER", default_value_t = 20, value_parser = clap::value_parser!(u32).range(0..=NUMBER_MAX))]
    number: u32,
    /// Keep printing new events until interrupted
    #[arg(long)]
    pub(crate) follow: bool,
    /// Show only events of these kinds, separated by commas
    #[arg(long, value_name = "KIND", value_delimiter = ',', value_parser = parse_kind)]
    kind: Vec<EventKind>,
}

fn parse_kind(text: &str) -> std::result::Result<EventKind, String> {
    let found = EventKind::ALL.into_iter().find(|kind| kind.as_str() == text);
    found.ok_or_else(|| format!("expected one of {}", EventKind::ALL.map(EventKind::as_str).join(", ")))
}

/// Keeps the events of the given kinds, or all if none is given.
fn of_kinds(mut events: Vec<Event>, kinds: &[EventKind]) -> Vec<Event> {
    events.retain(|event| kinds.is_empty() || kinds.contains(&event.kind));
    events
}

impl EventsArgs {
    /// Prints the latest events. With `--follow`, returns only when stdout is closed.
    pub(crate) async fn run(&self, session: &Session, format: Format) -> Result<Reply> {
        let map = session.map_if_any().await?;
        let wanted = usize::try_from(self.number).unwrap_or(usize::MAX);
        let found = match &map {
            Some(map) => newest(session, map.epoch(), wanted, &self.kind).await?,
            None => Vec::new(),
        };
        let seen = map.as_deref().map_or(Epoch(0), LusMap::epoch);
        let shown = EventLine::all(map.as_deref(), &found);
        match self.follow {
            false => Ok(Reply::data(plain(&shown), shown.iter().map(EventLine::json).collect::<Vec<_>>())),
            true => follow(session, format, shown, seen, &self.kind).await,
        }
    }
}

/// The last `wanted` events up to epoch `to`, oldest first.
async fn newest(session: &Session, to: Epoch, wanted: usize, kinds: &[EventKind]) -> Result<Vec<Event>> {
    let floor = to.0.saturating_sub(INCREMENTS_KEPT);
    let mut found = Vec::new();
    let mut to = to;
    while found.len() < wanted && to.0 > floor {
        let after = Epoch(to.0.saturating_sub(PAGE).max(floor));
        let page = session.increments(after, to).await?;
        let Some(oldest) = page.first().map(|increment| increment.epoch) else { break };
        let mut older = of_kinds(events(&page).map_err(StoreError::from)?, kinds);
        older.append(&mut found);
        found = older;
        to = Epoch(oldest.0 - 1);
        // If the oldest epoch returned is newer than the one requested, the earlier map history has been trimmed.
        if oldest > after.next() {
            break;
        }
    }
    if found.len() < wanted && to.0 > 0 {
        let archived = waiting("the archived events", session.store().archived_events(to)).await?;
        found.splice(..0, of_kinds(archived, kinds));
    }
    found.drain(..found.len().saturating_sub(wanted));
    Ok(found)
}

/// Prints new events until stdout is closed.
async fn follow(
    session: &Session,
    format: Format,
    first: Vec<EventLine>,
    seen: Epoch,
    kinds: &[EventKind],
) -> Result<Reply> {
    let (mut shown, mut seen) = (first, seen);
    loop {
        for one in &shown {
            let reads = Reply::data(one.plain.clone(), one.json())
                .print_to_reader(format)
                .map_err(|error| Failure::new(Errno::EIO, format!("stdout: {error}")))?;
            if !reads {
                return Ok(Reply::default());
            }
        }
        tokio::time::sleep(FOLLOW_POLL).await;
        shown = match session.map_if_any().await? {
            Some(map) if map.epoch() > seen => {
                let increments = session.increments(seen, map.epoch()).await?;
                seen = map.epoch();
                EventLine::all(Some(&map), &of_kinds(events(&increments).map_err(StoreError::from)?, kinds))
            }
            _ => Vec::new(),
        };
    }
}

fn plain(shown: &[EventLine]) -> String {
    shown.iter().map(|one| one.plain.as_str()).collect()
}

/// An event prepared for output, with LU ids resolved to names.
#[derive(Debug)]
struct EventLine {
    /// The plain text line, including the newline.
    plain: String,
    name: String,
    event: Event,
}

impl EventLine {
    fn all(map: Option<&LusMap>, events: &[Event]) -> Vec<Self> {
        events.iter().map(|event| Self::of(map, event)).collect()
    }

    fn of(map: Option<&LusMap>, event: &Event) -> Self {
        let name = match &event.subject {
            // A removed LU has no name in the map, so show its id.
            Subject::Lu(id) => {
                map.and_then(|map| map.lu(id)).map_or_else(|| id.to_string(), |lu| lu.name().to_string())
            }
            subject => subject.to_string(),
        };
        // `event.who` is the RADOS client name followed by its address. Show only the name.
        let who = event.who.split(' ').next().unwrap_or_default();
        let plain = format!(
            "{} e{} {:<8} {name}: {} (by {who})\n",
            event.time, event.epoch, event.kind, event.reason
        );
        Self { plain, name, event: event.clone() }
    }

    fn json(&self) -> Value {
        let event = &self.event;
        let lu = match &event.subject {
            Subject::Lu(id) => Some(id),
            _ => None,
        };
        json!({
            "time": event.time,
            "epoch": event.epoch,
            "kind": event.kind,
            "subject": self.name,
            "lu_id": lu,
            "reason": event.reason,
            "who": event.who,
        })
    }
}

#[cfg(test)]
mod tests {
    use lus_map::change;

    use super::*;
    use crate::testing::{empty, increment, lu_id, then, with_daemon, with_lu};

    #[test]
    fn move_flag_and_config_events_print_their_time_epoch_subject_and_author() {
        let map = with_daemon(&with_lu(&with_daemon(&empty(), "a", 1), 1), "b", 2);
        let name = map.lu(&lu_id(1)).unwrap().name();
        let to = "b".parse().unwrap();
        let moved = increment(&map, |map, origin| change::lu::move_to(map, origin, &name, &to));
        let flagged = increment(&map, |map, origin| change::flags::set(map, origin, lus_map::Flag::NoMove));
        let target: lus_map::Iqn = "iqn.2026-11.io.lus:t".parse().unwrap();
        let targets = then(&map, |map, origin| change::target::create(map, origin, &target, false));
        let grouped = increment(&targets, |map, origin| {
            let quarantine =
                change::group::QuarantineContext { logins: &lus_map::Logins::default(), deleted: false };
            change::group::add(map, origin, &target, &"esx".parse().unwrap(), &[], quarantine)
        });
        let found = events([&moved, &flagged, &grouped]).unwrap();
        let shown = EventLine::all(Some(&map), &found);
        assert_eq!(
            plain(&shown),
            "2026-11-21T00:00:00.000000+0000 e5 move     rbd/1: from lus.a to lus.b: moved (by client.admin)\n\
             2026-11-21T00:00:00.000000+0000 e5 flag     nomove: set (by client.admin)\n\
             2026-11-21T00:00:00.000000+0000 e6 config   iqn.2026-11.io.lus:t: host group add iqn.2026-11.io.lus:t esx \
             (by client.admin)\n"
        );
        assert_eq!(
            shown[0].json().to_string(),
            format!(
                r#"{{"time":"2026-11-21T00:00:00.000000+0000","epoch":5,"kind":"move","subject":"rbd/1","lu_id":"{}","#,
                lu_id(1)
            ) + r#""reason":"from lus.a to lus.b: moved","who":"client.admin"}"#
        );
        assert_eq!(shown[1].json()["lu_id"], Value::Null);
        // A removed LU is shown by its ID.
        assert!(EventLine::of(Some(&empty()), &found[0]).plain.contains(&format!("move     {}: ", lu_id(1))));
    }
}
