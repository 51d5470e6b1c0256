//! The lasting reasons why the daemons' reads are not native.

use std::collections::BTreeMap;

use lus_map::health::code::NOT_NATIVE_KEY;
use serde::Serialize;
use serde_json::Value;

use crate::cluster::daemon_reports::daemons_of;

/// One reason why librbd serves reads.
#[derive(Debug, Serialize)]
pub(super) struct Fallback {
    pub(super) description: String,
    pub(super) daemons: Vec<String>,
}

/// Collects the reasons of the daemons that are `up` from `ceph service status`, by name.
pub(super) fn fallbacks(services: &Value, up: &[String]) -> BTreeMap<String, Fallback> {
    let mut found = BTreeMap::new();
    for (id, entry) in daemons_of(services).filter(|(id, _)| up.iter().any(|it| it == id)) {
        let reported = entry["status"][NOT_NATIVE_KEY].as_str().unwrap_or_default();
        for (reason, description) in
            serde_json::from_str::<BTreeMap<String, String>>(reported).unwrap_or_default()
        {
            let fallback = found.entry(reason).or_insert(Fallback { description, daemons: Vec::new() });
            fallback.daemons.push(id.to_owned());
        }
    }
    found
}
