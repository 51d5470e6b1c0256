//! The addresses of the monitors for new clients. A connected client follows the monitor map, but a new one starts from
//! `mon_host`, whose monitors may all have been replaced.

use std::net::SocketAddr;
use std::sync::Arc;

use parking_lot::Mutex;
use serde_json::Value;

use crate::{Cluster, Result};

/// Overrides `mon_host` once the monitors have changed. Clones share the list.
#[derive(Clone, Debug, Default)]
pub struct MonitorList(Arc<Mutex<State>>);

#[derive(Debug, Default)]
struct State {
    /// The monitors that were seen last, in the syntax of `mon_host`.
    latest: Option<String>,
    has_changed: bool,
    /// True after a failure with `latest`. The configuration may be newer, if this node was cut off.
    prefers_configured: bool,
}

impl MonitorList {
    /// Continues with the result of [`changed`](Self::changed) in an earlier process.
    pub fn inherit(changed: Option<String>) -> Self {
        let state = State { has_changed: changed.is_some(), latest: changed, prefers_configured: false };
        Self(Arc::new(Mutex::new(state)))
    }

    /// Returns the latest monitors, if they have ever changed.
    pub fn changed(&self) -> Option<String> {
        let state = self.0.lock();
        state.latest.clone().filter(|_| state.has_changed)
    }

    /// Asks `cluster` for its monitors. Returns them if they differ from the previous answer.
    ///
    /// # Errors
    /// As [`Cluster::mon_command`].
    pub async fn refresh(&self, cluster: &Cluster) -> Result<Option<String>> {
        let (json, _) = cluster.mon_command(r#"{"prefix":"mon dump","format":"json"}"#).await?;
        let monitors = serde_json::from_slice(&json).ok().as_ref().and_then(mon_host);
        Ok(monitors.filter(|monitors| self.record(monitors)))
    }

    fn record(&self, monitors: &str) -> bool {
        let mut state = self.0.lock();
        let differs = state.latest.replace(monitors.to_owned()).is_some_and(|previous| previous != monitors);
        state.has_changed |= differs;
        state.prefers_configured = false;
        differs
    }

    /// Returns the `mon_host` for the next client, or `None` for the configured one.
    pub(crate) fn for_new_client(&self) -> Option<String> {
        self.changed().filter(|_| !self.0.lock().prefers_configured)
    }

    /// Lets the next client try the other list.
    pub(crate) fn record_failure(&self, used_configured: bool) {
        self.0.lock().prefers_configured = !used_configured;
    }
}

impl PartialEq for MonitorList {
    fn eq(&self, other: &Self) -> bool {
        self.changed() == other.changed()
    }
}

impl Eq for MonitorList {}

/// Converts the output of `ceph mon dump` to a value of `mon_host`.
fn mon_host(dump: &Value) -> Option<String> {
    let address = |address: &Value| {
        let socket: SocketAddr = address["addr"].as_str()?.parse().ok()?;
        Some(format!("{}:{socket}/{}", address["type"].as_str()?, address["nonce"].as_u64()?))
    };
    let monitor = |monitor: &Value| {
        let addresses: Option<Vec<_>> =
            monitor["public_addrs"]["addrvec"].as_array()?.iter().map(address).collect();
        Some(format!("[{}]", addresses?.join(",")))
    };
    let monitors: Vec<_> = dump["mons"].as_array()?.iter().map(monitor).collect::<Option<_>>()?;
    (!monitors.is_empty()).then(|| monitors.join(" "))
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn configuration_applies_until_the_monitors_change_and_again_after_a_failure() {
        let list = MonitorList::default();
        assert!(!list.record("a") && !list.record("a"));
        assert_eq!(list.for_new_client(), None);
        assert!(list.record("b"));
        let list = MonitorList::inherit(list.changed());
        assert_eq!(list.for_new_client().as_deref(), Some("b"));
        list.record_failure(false);
        assert_eq!(list.for_new_client(), None);
        list.record_failure(true);
        assert_eq!(list.for_new_client().as_deref(), Some("b"));
    }

    #[test]
    fn monitor_dump_becomes_a_mon_host() {
        let at = |kind, addr| json!({"type": kind, "addr": addr, "nonce": 0});
        let dump = json!({"mons": [
            {"public_addrs": {"addrvec": [at("v2", "10.0.0.1:3300"), at("v1", "10.0.0.1:6789")]}},
            {"public_addrs": {"addrvec": [at("v2", "[fd00::2]:3300")]}},
        ]});
        assert_eq!(mon_host(&dump).unwrap(), "[v2:10.0.0.1:3300/0,v1:10.0.0.1:6789/0] [v2:[fd00::2]:3300/0]");
        assert_eq!([json!({"mons": []}), json!({"mons": [{}]})].map(|dump| mon_host(&dump)), [None, None]);
    }
}
