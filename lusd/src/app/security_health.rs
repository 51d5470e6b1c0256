//! Health checks for keys that are missing or withdrawn, and for the hops on which the data of TLS hosts is not encrypted.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use lus_map::{Code, HealthSubject, LusMap, command};
use lusd_ceph::Cluster;
use serde_json::{Value, json};
use tokio::sync::watch;

use crate::data_path::DataPath;

/// Interval between checks. Each sends one command to the monitors, but only while a host must use TLS.
const INTERVAL: Duration = Duration::from_secs(5);
/// Maximum number of hosts that each check reports.
const HOSTS_MAX: usize = 32;

/// Keeps the checks up to date, until it is dropped.
pub(super) async fn monitor(
    control: Cluster,
    service: DataPath,
    maps: watch::Receiver<Arc<LusMap>>,
    has_plain_links: bool,
) {
    let option = |name| control.conf_get(name).unwrap_or_default();
    let (mut client_mode, mut cluster_mode) = (option("ms_client_mode"), option("ms_cluster_mode"));
    let checks = &service.block.health_checks;
    loop {
        // librados follows the option for new connections, and open ones keep the mode that they began with.
        if is_secure(&client_mode) {
            client_mode = option("ms_client_mode");
        }
        checks.replace(Code::WithdrawnKeyInUse, invalid_keys(&service));
        checks.replace(Code::TlsKeyMissing, missing_keys(&service));
        let mut hops = Vec::new();
        if service.tasks.view().targets.values().any(|target| !target.tls_hosts.is_empty()) {
            if let Some(options) = osd_options(&control).await {
                let of_osds = options["ms_cluster_mode"]["value"].as_str();
                cluster_mode = of_osds.map_or_else(|| option("ms_cluster_mode"), str::to_owned);
            }
            hops = plain_hops(
                has_plain_links && maps.borrow().daemons().count() > 1,
                &client_mode,
                &cluster_mode,
            );
        }
        checks.replace(Code::TlsHopUnencrypted, hops);
        tokio::time::sleep(INTERVAL).await;
    }
}

/// The options that the monitors' database sets for OSDs.
pub(super) async fn osd_options(control: &Cluster) -> Option<Value> {
    let command = json!({"prefix": "config get", "who": "osd", "format": "json"});
    serde_json::from_slice(&control.mon_command(command.to_string()).await.ok()?.0).ok()
}

fn missing_keys(service: &DataPath) -> Vec<(HealthSubject, String)> {
    let view = service.tasks.view();
    let hosts = view.targets.iter().flat_map(|(name, it)| it.tls_hosts.iter().map(move |host| (name, host)));
    let missing = hosts.filter(|(target, host)| service.nvme.authenticator.tls_keys(target, host).is_empty());
    let checks = missing.take(HOSTS_MAX).map(|(target, host)| {
        let about =
            HealthSubject::Host { initiator: host.clone(), target: Some(target.clone()), key: String::new() };
        (about, format!("{host} has no TLS key; run: {}", command!("lus host tls set {} {}", target, host)))
    });
    checks.collect()
}

/// The hosts that have a connection without a valid key. The texts are the same on all daemons.
fn invalid_keys(service: &DataPath) -> Vec<(HealthSubject, String)> {
    let invalid =
        service.tasks.sessions.host_connections().into_iter().filter(|it| !it.keys.state.is_valid());
    let mut hosts = BTreeSet::from_iter(invalid.map(|it| (it.target, it.host))).into_iter();
    let named = hosts.by_ref().take(HOSTS_MAX).map(|(target, host)| {
        let list = command!("lus host connections {} {}", target, host);
        let text = format!(
            "{host} is connected without a valid key, and may be refused at its next login; see: {list}"
        );
        (HealthSubject::Host { initiator: host, target: Some(target), key: String::new() }, text)
    });
    let mut checks = Vec::from_iter(named);
    let targets = BTreeSet::from_iter(hosts.map(|(target, _)| target));
    checks.extend(targets.into_iter().take(HOSTS_MAX).map(|target| {
        let text = format!(
            "more hosts are connected without a valid key; see: {}",
            command!("lus host connections {}", target)
        );
        (HealthSubject::Named(target), text)
    }));
    checks
}

fn is_secure(mode: &str) -> bool {
    mode.trim() == "secure"
}

fn plain_hops(has_plain_links: bool, client_mode: &str, cluster_mode: &str) -> Vec<(HealthSubject, String)> {
    let hops = [
        (has_plain_links, "lus_peer_mode", "to other daemons", "the daemon"),
        (!is_secure(client_mode), "ms_client_mode", "to the OSDs", "the daemon"),
        (!is_secure(cluster_mode), "ms_cluster_mode", "between OSDs", "the OSDs"),
    ];
    let checks = hops.into_iter().filter(|hop| hop.0).map(|(_, option, hop, who)| {
        let text = format!("data may travel unencrypted {hop}: set {option} to secure, and restart {who}");
        (HealthSubject::Named(option.to_owned()), text)
    });
    checks.collect()
}
