//! `lus quorum`: shows the leader and the connectivity between daemons.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Write;

use clap::Subcommand;
use lus_map::liveness::connectivity::{Links, Reach};
use lus_map::{DaemonId, DaemonInstance, Lease, LusMap};
use serde_json::json;

use crate::cli::error::Result;
use crate::cli::output::Reply;
use crate::cli::table::{Align, Column, table};
use crate::cluster::daemon_reports::links_of;
use crate::cluster::session::Session;

const EXAMPLES: &str = "\
Examples:
    lus quorum status
    lus quorum status -f json | jq .quorum

One daemon, the leader, marks failed daemons down and reassigns their logical units. The ELECTS column shows each daemon's choice for the next leader. \
The quorum consists of the daemons that a majority of daemons can reach. With a quorum, the disks of a dead daemon fail over within seconds. \
Without a quorum, or with only two daemons, failures are detected through RADOS. The connectivity data is a few seconds old.";

/// Subcommands of `lus quorum`.
#[derive(Debug, Subcommand)]
pub(crate) enum QuorumCommand {
    /// Show the leader daemon, each daemon's vote for the next leader, and the connectivity between daemons
    #[command(after_long_help = EXAMPLES)]
    Status,
}

impl QuorumCommand {
    /// Runs the subcommand.
    ///
    /// # Errors
    /// The map or the leader's lease cannot be read.
    pub(crate) async fn run(&self, session: &Session) -> Result<Reply> {
        let Self::Status = self;
        let Some(map) = session.map_if_any().await? else { return Ok(reply(None, None, &BTreeMap::new())) };
        let (lease, status) = tokio::join!(session.lease(), session.mgr_command("service status"));
        Ok(reply(Some(&map), lease?, &links_of(&status.unwrap_or_default())))
    }
}

const COLUMNS: [Column; 5] = [
    ("DAEMON", Align::Left),
    ("IN QUORUM", Align::Left),
    ("ELECTS", Align::Left),
    ("REACHES", Align::Left),
    ("DOES NOT REACH", Align::Left),
];

/// One row of `lus quorum status`: a daemon that is up, its vote for the next leader, and the daemons that it can and
/// cannot reach.
struct Row {
    id: DaemonId,
    elects: Option<DaemonId>,
    reaches: Vec<DaemonId>,
    unreached: Vec<DaemonId>,
}

fn rows(map: &LusMap, links: &BTreeMap<String, Links>) -> Vec<Row> {
    let up: Vec<&DaemonInstance> = map.daemons().filter(|daemon| daemon.state.is_up()).collect();
    let row = |daemon: &&DaemonInstance| {
        let report = links.get(daemon.id.as_str());
        let reaches = |other: &&&DaemonInstance| {
            report.is_some_and(|links| links.reach.get(other.id.as_str()) == Some(&Reach::Connected))
        };
        let others = || up.iter().filter(|other| other.id != daemon.id);
        let elected = report.and_then(|links| links.elected);
        Row {
            id: daemon.id.clone(),
            elects: up.iter().find(|other| Some(other.up_from.0) == elected).map(|other| other.id.clone()),
            reaches: others().filter(|other| reaches(other)).map(|other| other.id.clone()).collect(),
            unreached: others().filter(|other| !reaches(other)).map(|other| other.id.clone()).collect(),
        }
    };
    up.iter().map(row).collect()
}

/// The daemons in the quorum. A daemon is a member if a majority of the daemons, counting itself, can reach it. Returns
/// an empty set if the members are not a majority.
fn quorum(rows: &[Row]) -> BTreeSet<DaemonId> {
    let reached = |id: &DaemonId| 1 + rows.iter().filter(|row| row.reaches.contains(id)).count();
    let members: BTreeSet<DaemonId> =
        rows.iter().map(|row| row.id.clone()).filter(|id| 2 * reached(id) > rows.len()).collect();
    if 2 * members.len() > rows.len() { members } else { BTreeSet::new() }
}

fn names(ids: &[DaemonId]) -> String {
    let names: Vec<&str> = ids.iter().map(DaemonId::as_str).collect();
    if names.is_empty() { "-".to_owned() } else { names.join(",") }
}

fn reply(map: Option<&LusMap>, lease: Option<Lease>, links: &BTreeMap<String, Links>) -> Reply {
    let rows = map.map(|map| rows(map, links)).unwrap_or_default();
    let members = quorum(&rows);
    let leader = map.and_then(LusMap::leader).map(|leader| (leader.daemon.clone(), leader.term));
    let mut text = match &leader {
        Some((id, term)) => format!("leader: lus.{id}, term {term}\n"),
        None => "leader: nobody\n".to_owned(),
    };
    // Writing to a String cannot fail.
    let _ = match members.len() {
        0 => writeln!(text, "quorum: none of {} daemons", rows.len()),
        there => writeln!(text, "quorum: {there} of {} daemons", rows.len()),
    };
    let lines = rows.iter().map(|row| {
        vec![
            row.id.to_string(),
            if members.contains(&row.id) { "yes" } else { "no" }.to_owned(),
            row.elects.as_ref().map_or_else(|| "-".to_owned(), ToString::to_string),
            names(&row.reaches),
            names(&row.unreached),
        ]
    });
    text += "\n";
    text += &table(&COLUMNS, lines);
    let daemons: Vec<_> = rows
        .iter()
        .map(|row| {
            json!({
                "id": row.id,
                "in_quorum": members.contains(&row.id),
                "elects": row.elects,
                "reaches": row.reaches,
                "does_not_reach": row.unreached,
            })
        })
        .collect();
    let json = json!({
        "leader": leader.as_ref().map(|(id, _)| id),
        "term": leader.as_ref().map(|(_, term)| term),
        "renewals": lease.map(|lease| lease.count),
        "quorum": members,
        "daemons": daemons,
    });
    Reply::data(text, json)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::{empty, led, with_daemon};

    fn links_report(elected: u64, reach: &[(&str, Reach)]) -> Links {
        Links {
            elected: Some(elected),
            reach: reach.iter().map(|(id, reach)| ((*id).to_owned(), *reach)).collect(),
        }
    }

    #[test]
    fn quorum_output_shows_the_leader_and_peer_links() {
        let map = ["a", "b", "c"].iter().zip(1..).fold(empty(), |map, (id, n)| with_daemon(&map, id, n));
        let map = led(&map, "b");
        let b = map.daemon(&"b".parse().unwrap()).unwrap().up_from.0;
        let mut links = BTreeMap::from([
            ("a".to_owned(), links_report(b, &[("b", Reach::Connected), ("c", Reach::Silent)])),
            ("b".to_owned(), links_report(b, &[("a", Reach::Connected), ("c", Reach::Silent)])),
        ]);
        let shown = reply(Some(&map), Some(Lease { term: 1, count: 7 }), &links);
        assert_eq!(
            shown.plain(),
            "leader: lus.b, term 1\n\
             quorum: 2 of 3 daemons\n\
             \n\
             DAEMON  IN QUORUM  ELECTS  REACHES  DOES NOT REACH\n\
             a       yes        b       b        c\n\
             b       yes        b       a        c\n\
             c       no         -       -        a,b\n"
        );
        assert_eq!(shown.json()["quorum"], json!(["a", "b"]));
        assert_eq!((&shown.json()["leader"], &shown.json()["renewals"]), (&json!("b"), &json!(7)));
        links.clear();
        assert!(reply(Some(&map), None, &links).plain().contains("quorum: none of 3 daemons"));
        assert!(reply(None, None, &links).plain().starts_with("leader: nobody\n"));
    }
}
