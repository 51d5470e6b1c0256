//! `lus daemon tree`: lists daemons grouped by node, like `ceph osd tree`.

use std::collections::BTreeMap;

use lus_map::liveness::connectivity::{Links, Reach};
use lus_map::{DaemonId, DaemonInstance, LusMap};
use serde_json::json;

use crate::cli::output::Reply;
use crate::cli::table::{Align, Column, table};

pub(super) const EXAMPLES: &str = "Examples:\
 \n    lus daemon tree\
 \n\nThe LUS column counts the logical units assigned to a daemon. WEIGHT determines the daemon's share of the \
 logical units. LINKS shows how many of the other daemons it could reach a few seconds ago.";

const COLUMNS: [Column; 6] = [
    ("NAME", Align::Left),
    ("STATE", Align::Left),
    ("IN", Align::Left),
    ("WEIGHT", Align::Right),
    ("LUS", Align::Right),
    ("LINKS", Align::Right),
];

/// A daemon's weight (its relative share of the LUs) as a decimal. The map stores it in thousandths.
fn weight(daemon: &DaemonInstance) -> f64 {
    f64::from(daemon.weight) / 1000.0
}

/// Builds the tree output. `links` holds each daemon's report on which other daemons it can reach, keyed by daemon id.
pub(super) fn reply(map: Option<&LusMap>, links: &BTreeMap<String, Links>) -> Reply {
    let units = super::lus_by_owner(map);
    let mut hosts: BTreeMap<&str, Vec<&DaemonInstance>> = BTreeMap::new();
    for daemon in map.into_iter().flat_map(LusMap::daemons) {
        hosts.entry(&daemon.hostname).or_default().push(daemon);
    }
    let up: Vec<&DaemonId> =
        hosts.values().flatten().filter(|one| one.state.is_up()).map(|one| &one.id).collect();
    let reached = |daemon: &DaemonInstance| {
        let report = links.get(daemon.id.as_str()).filter(|_| daemon.state.is_up())?;
        let others = up.iter().filter(|other| ***other != daemon.id);
        Some(others.filter(|other| report.reach.get(other.as_str()) == Some(&Reach::Connected)).count())
    };
    let leader = map.and_then(LusMap::leader).map(|leader| leader.instance());
    let (mut rows, mut json) = (Vec::new(), Vec::new());
    for (host, daemons) in hosts {
        let blank = || String::new();
        rows.push(vec![format!("host {host}"), blank(), blank(), blank(), blank(), blank()]);
        let mut below = Vec::new();
        for daemon in daemons {
            let (owned, reached) = (units.get(&daemon.id).copied().unwrap_or(0), reached(daemon));
            let leads = leader.as_ref() == Some(&daemon.key()) && daemon.state.is_up();
            let others = up.iter().filter(|other| ***other != daemon.id).count();
            rows.push(vec![
                format!("    lus.{}", daemon.id),
                format!("{}{}", daemon.state, if leads { ", leads" } else { "" }),
                super::in_state(daemon).to_owned(),
                format!("{:.3}", weight(daemon)),
                owned.to_string(),
                reached.map_or_else(|| "-".to_owned(), |reached| format!("{reached}/{others}")),
            ]);
            below.push(json!({
                "id": daemon.id,
                "state": daemon.state.to_string(),
                "leader": leads,
                "in": !daemon.out,
                "weight": daemon.weight,
                "lus": owned,
                "links": reached,
            }));
        }
        json.push(json!({ "host": host, "daemons": below }));
    }
    Reply::data(table(&COLUMNS, rows), json)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::{empty, led, with_daemon};

    #[test]
    fn tree_groups_daemons_by_hostname() {
        let map = led(&with_daemon(&with_daemon(&empty(), "a", 1), "b", 2), "b");
        let reach = [("a".to_owned(), Reach::Connected)].into();
        let links = BTreeMap::from([("b".to_owned(), Links { elected: None, reach })]);
        let shown = reply(Some(&map), &links);
        assert_eq!(
            shown.plain(),
            "NAME       STATE      IN  WEIGHT  LUS  LINKS\n\
             host gw1\n    \
             lus.a  up         in   1.000    0      -\n    \
             lus.b  up, leads  in   1.000    0    1/1\n"
        );
        assert_eq!(shown.json()[0]["daemons"][1]["links"], json!(1));
        assert_eq!(reply(None, &links).json(), &json!([]));
    }
}
