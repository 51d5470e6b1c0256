//! The addresses of the monitors for new clients. A connected client follows the monitor map, but a new one starts from
//! `mon_host`. Its monitors may all have been replaced, and its name server may be down.

use std::net::SocketAddr;
use std::sync::Arc;

use parking_lot::Mutex;
use serde_json::Value;

use crate::{Cluster, Errno, Result};

/// Overrides `mon_host` once the monitors are known. Clones share the list.
#[derive(Clone, Debug, Default)]
pub struct MonitorList(Arc<Mutex<State>>);

#[derive(Clone, Debug, Default)]
struct State {
    /// The monitors that were seen last, in the syntax of `mon_host`.
    latest: Option<String>,
    /// True after a timeout with `latest`. The configuration may be newer, if this node was cut off.
    prefers_configured: bool,
}

impl MonitorList {
    /// Continues with the result of [`latest`](Self::latest) in an earlier process.
    pub fn inherit(latest: Option<String>) -> Self {
        Self(Arc::new(Mutex::new(State { latest, prefers_configured: false })))
    }

    /// Returns the monitors that were seen last.
    pub fn latest(&self) -> Option<String> {
        self.0.lock().latest.clone()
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
        state.prefers_configured = false;
        differs
    }

    /// Calls `connect` with a value for `mon_host`, or with `None` for the configured one. After a timeout, the next client
    /// tries the other list.
    pub(crate) fn connect<T>(&self, connect: impl Fn(Option<&str>) -> Result<T>) -> Result<T> {
        let State { latest, prefers_configured } = self.0.lock().clone();
        let Some(latest) = latest else { return connect(None) };
        if prefers_configured {
            let connected = connect(None);
            let Err(error) = &connected else { return connected };
            self.0.lock().prefers_configured = false;
            // Any other error may come from the name server, which must not fail this client.
            if error.errno() == Errno::ETIMEDOUT {
                return connected;
            }
        }
        let connected = connect(Some(&latest));
        if connected.as_ref().is_err_and(|error| error.errno() == Errno::ETIMEDOUT) {
            self.0.lock().prefers_configured = true;
        }
        connected
    }
}

impl PartialEq for MonitorList {
    fn eq(&self, other: &Self) -> bool {
        self.latest() == other.latest()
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
    fn known_monitors_come_first_and_the_configuration_only_after_a_timeout() {
        // The lists that one client tries, if the known and the configured one fail with these errors.
        let tried = |list: &MonitorList, known: Option<Errno>, configured: Option<Errno>| {
            let tried = Mutex::new(Vec::new());
            let _ = list.connect(|monitors| {
                tried.lock().push(monitors.unwrap_or("conf").to_owned());
                let errno = if monitors.is_some() { known } else { configured };
                errno.map_or(Ok(()), |errno| Err(crate::Error::Os { op: "", object: String::new(), errno }))
            });
            tried.into_inner().join(" ")
        };
        let (list, timeout) = (MonitorList::default(), Some(Errno::ETIMEDOUT));
        assert_eq!(tried(&list, None, None), "conf");
        assert!(!list.record("a") && !list.record("a"));
        assert_eq!(tried(&list, Some(Errno::EACCES), None), "a");
        assert!(list.record("b"));
        let list = MonitorList::inherit(list.latest());
        assert_eq!([(); 3].map(|()| tried(&list, timeout, timeout)), ["b", "conf", "b"]);
        assert_eq!([(); 2].map(|()| tried(&list, None, None)), ["conf", "conf"]);
        assert_eq!([(); 2].map(|()| tried(&list, None, Some(Errno::EINVAL))), ["conf b", "b"]);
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
