//! Ceph's own state in a report. Free text from other software, such as health messages and service metadata, is left
//! out because it can quote credentials.

use std::convert::identity;

use lusd_ceph::Errno;
use serde_json::{Value, json};

use crate::cli::error::{Failure, Result};
use crate::cluster::daemon_reports::daemons_of;
use crate::cluster::session::Session;

/// Selects what the report includes of a command's output.
type Select = fn(Value) -> Value;

/// The Ceph commands whose output is included, by file name.
pub(super) const COMMANDS: [(&str, &str, Select); 5] = [
    ("ceph/versions", "versions", identity),
    ("ceph/status", "status", status),
    ("ceph/df", "df", identity),
    ("ceph/osd_tree", "osd tree", identity),
    // The manager has this also for daemons that are older, hang, or cannot reach the LUS pool.
    ("ceph/lus_services", "service status", lus_services),
];

pub(super) async fn query(session: &Session, prefix: &str) -> Result<Value> {
    let mut command = json!({"prefix": prefix, "format": "json"});
    if prefix == "df" {
        // Adds the quotas.
        command["detail"] = json!("detail");
    }
    let (output, _) = session.cluster.mon_command(command.to_string()).await?;
    serde_json::from_slice(&output)
        .map_err(|error| Failure::new(Errno::EIO, format!("ceph {prefix}: {error}")))
}

fn status(all: Value) -> Value {
    let checks = all["health"]["checks"].as_object().into_iter().flatten();
    json!({
        "health": all["health"]["status"],
        "checks": checks.map(|(code, _)| code.as_str()).collect::<Value>(),
        "quorum_names": all["quorum_names"],
        "monmap": all["monmap"],
        "mgr_available": all["mgrmap"]["available"],
        "osdmap": all["osdmap"],
        "pgmap": all["pgmap"],
    })
}

fn lus_services(all: Value) -> Value {
    daemons_of(&all).map(|(id, entry)| (id, entry.clone())).collect()
}
