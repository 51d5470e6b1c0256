//! Adapts API responses for ceph-iscsi's `gwcli`, which hardcodes values that other clients read from `api/settings`.

use hyper::HeaderMap;
use hyper::header::{ACCEPT, HOST, USER_AGENT};
use serde_json::Value;

use super::call::Call;
use super::gateway::GATEWAY;
use super::settings::LEGACY_BACKSTORE;

/// The gateway name reported to `gwcli`. It is an IP address because `gwcli` pings each gateway by name. The local host
/// name would not do: `gwcli` would then query the local kernel target.
const GATEWAY_NAME: &str = "127.0.0.1";

/// Whether ceph-iscsi's `gwcli` sent the request. `gwcli` does not identify itself, but always connects to `localhost`
/// with the default headers of Python's `requests`. The Dashboard and `rbd-iscsi-client` send `Accept:
/// application/json`.
pub(super) fn is_sender(headers: &HeaderMap) -> bool {
    let header = |name| headers.get(name).and_then(|value| value.to_str().ok()).unwrap_or_default();
    header(HOST).split(':').next() == Some("localhost")
        && header(USER_AGENT).starts_with("python-requests/")
        && header(ACCEPT) == "*/*"
}

/// Rewrites a successful GET response for `gwcli`.
pub(super) fn adapt(call: Call, json: &mut Value) {
    match call {
        Call::Config => {
            hide_namespaces(json, "disks");
            children(json, "disks").for_each(adapt_disk);
            children(json, "targets").for_each(adapt_target);
        }
        Call::Disk => adapt_disk(json),
        _ => {}
    }
}

fn adapt_disk(disk: &mut Value) {
    disk["backstore"] = LEGACY_BACKSTORE.into();
    if let Some(state) = disk.pointer_mut("/status/state").filter(|state| **state == "serving") {
        *state = "Online".into();
    }
}

fn adapt_target(target: &mut Value) {
    hide_namespaces(target, "disks");
    children(target, "clients").for_each(|client| hide_namespaces(client, "luns"));
    children(target, "groups").for_each(|group| hide_namespaces(group, "disks"));
    if let Some(portals) = target["portals"].as_object_mut()
        && let Some(gateway) = portals.remove(GATEWAY)
    {
        portals.insert(GATEWAY_NAME.to_owned(), gateway);
    }
}

fn children<'a>(parent: &'a mut Value, field: &str) -> impl Iterator<Item = &'a mut Value> {
    parent[field].as_object_mut().into_iter().flat_map(|object| object.values_mut())
}

/// Hides disks in RBD namespaces (`POOL/NAMESPACE/IMAGE`) from `gwcli`, by removing them from the JSON object
/// `parent[field]`, which is keyed by disk name.
fn hide_namespaces(parent: &mut Value, field: &str) {
    if let Some(disks) = parent[field].as_object_mut() {
        disks.retain(|name, _| name.matches('/').count() == 1);
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn request_counts_as_gwcli_only_if_its_host_user_agent_and_accept_headers_all_match() {
        let sent_by_gwcli = |host: &str, agent: &str, accept: &str| {
            let headers = [(HOST, host), (USER_AGENT, agent), (ACCEPT, accept)];
            is_sender(&headers.into_iter().map(|(name, value)| (name, value.parse().unwrap())).collect())
        };
        assert!(sent_by_gwcli("localhost:5000", "python-requests/2.28.1", "*/*"));
        assert!(!sent_by_gwcli("localhost:5000", "python-requests/2.28.1", "application/json"));
        assert!(!sent_by_gwcli("gw1:5000", "python-requests/2.28.1", "*/*"));
        assert!(!sent_by_gwcli("localhost:5000", "curl/7.88.1", "*/*"));
        assert!(!is_sender(&HeaderMap::new()));
    }

    #[test]
    fn config_for_gwcli_omits_namespaced_disks_and_renames_the_gateway_and_backstore() {
        let config = |disks: Value, gateway: &str| {
            let target = json!({
                "disks": disks, "clients": {"c": {"luns": disks}}, "groups": {"g": {"disks": disks}}, "portals": {gateway: {}},
            });
            json!({"targets": {"t": target}})
        };
        let mut given = config(json!({"rbd/a": {}, "rbd/team/b": {}}), GATEWAY);
        given["disks"] = json!({"rbd/a": {"backstore": "lus"}, "rbd/team/b": {"backstore": "lus"}});
        let mut wanted = config(json!({"rbd/a": {}}), GATEWAY_NAME);
        wanted["disks"] = json!({"rbd/a": {"backstore": "user:rbd"}});
        adapt(Call::Config, &mut given);
        assert_eq!(given, wanted);
    }
}
