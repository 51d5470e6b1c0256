//! Health checks for hosts that must use TLS: missing keys, and later hops on which their data is not encrypted.

use std::sync::Arc;
use std::time::Duration;

use lus_map::{Code, HealthSubject, LusMap, command};
use lusd_ceph::Cluster;
use serde_json::{Value, json};
use tokio::sync::watch;

use crate::data_path::DataPath;

/// Interval between checks. Each sends one command to the monitors, but only while a host must use TLS.
const INTERVAL: Duration = Duration::from_secs(5);
/// Maximum number of hosts without a key that are reported.
const HOSTS_MAX: usize = 32;

/// Keeps both checks up to date, until it is dropped.
pub(super) async fn monitor(
    control: Cluster,
    service: DataPath,
    maps: watch::Receiver<Arc<LusMap>>,
    has_plain_links: bool,
) {
    // Open connections keep the mode that they began with.
    let [client_mode, own_cluster_mode] =
        ["ms_client_mode", "ms_cluster_mode"].map(|name| control.conf_get(name).unwrap_or_default());
    let (checks, mut cluster_mode) = (&service.block.health_checks, own_cluster_mode.clone());
    loop {
        checks.replace(Code::TlsKeyMissing, missing_keys(&service));
        let mut hops = Vec::new();
        if service.tasks.view().targets.values().any(|target| !target.tls_hosts.is_empty()) {
            if let Some(options) = osd_options(&control).await {
                cluster_mode =
                    options["ms_cluster_mode"]["value"].as_str().unwrap_or(&own_cluster_mode).to_owned();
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
async fn osd_options(control: &Cluster) -> Option<Value> {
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

fn plain_hops(has_plain_links: bool, client_mode: &str, cluster_mode: &str) -> Vec<(HealthSubject, String)> {
    let hops = [
        (has_plain_links, "lus_peer_mode", "to other daemons", "the daemon"),
        (client_mode.trim() != "secure", "ms_client_mode", "to the OSDs", "the daemon"),
        (cluster_mode.trim() != "secure", "ms_cluster_mode", "between OSDs", "the OSDs"),
    ];
    let checks = hops.into_iter().filter(|hop| hop.0).map(|(_, option, hop, who)| {
        let text = format!("data may travel unencrypted {hop}: set {option} to secure, and restart {who}");
        (HealthSubject::Named(option.to_owned()), text)
    });
    checks.collect()
}
