//! cephadm's service specification for the daemons, without I/O.
//!
//! cephadm applies one specification to every node. The container's entry point (tools/container) uses the node's short
//! host name as the daemon id.

use std::collections::BTreeSet;

use lus_map::DaemonId;
use lus_map::caps::LUS_POOL;
use serde::{Deserialize, Serialize};
use serde_json::{Map, Value, json};

use crate::cli::error::{Failure, Result};

/// The entry point relies on this name. It registers the daemon in Ceph's service map as container.lus.HOST.
pub(super) const SERVICE: &str = "container.lus";
/// The uid and gid of user `ceph` in the Ceph and LUS images.
pub(super) const CEPH_UID: u32 = 167;
const METRICS_PORT: u16 = 10009;
/// The port for other daemons. cephadm opens only fixed ports, and an OSD may hold any port of Ceph's range.
const PEER_PORT: u16 = 10010;
/// How long the container engine waits for a stopping daemon to hand over its LUs. Must be above three times
/// `lus_drain_timeout` and below the 120 s of cephadm's systemd unit.
const STOP_TIMEOUT_S: u32 = 110;
/// The directory of the admin socket, below the container's data directory, where cephadm creates it. After a boot,
/// `/var/run/ceph/FSID` is missing until one of Ceph's own daemons starts.
const RUN_DIR: &str = "run";
/// The directory of the nightly backups, below the container's data directory. The entry point makes them if it is mounted.
const BACKUP_DIR: &str = "backups";
const BACKUP_MOUNT: &str = "/var/backups/lus:z";
/// The directory with the link to the node's own keyring, below the container's data directory.
const KEY_DIR: &str = "key";
/// An argument of LUS 0.3's specification. It prevents the start where the hard limit is lower.
const OLD_ULIMIT: &str = "--ulimit=nofile=1048576";
/// The port for other daemons in LUS 0.3's specification.
const OLD_PEER_PORT: u16 = 7300;
const POOL_ENV: &str = "LUS_POOL=";

/// The section `spec` of the specification. A change takes effect for each daemon only when it is redeployed.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Container {
    pub(super) image: String,
    #[serde(default)]
    args: Vec<Value>,
    #[serde(default)]
    envs: Vec<String>,
    #[serde(default)]
    ports: Vec<u16>,
    #[serde(default)]
    dirs: Vec<String>,
    #[serde(default)]
    volume_mounts: Map<String, Value>,
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    init_containers: Vec<Value>,
    #[serde(flatten)]
    other: Map<String, Value>,
}

impl Container {
    /// A container that every release of cephadm can run. It mounts the node's whole /etc/ceph.
    pub(super) fn new(image: &str, fsid: &str, pool: &str) -> Self {
        let mut envs = vec![format!("LUS_METRICS_PORT={METRICS_PORT}"), format!("LUS_PEER_PORT={PEER_PORT}")];
        envs.extend((pool != LUS_POOL).then(|| format!("{POOL_ENV}{pool}")));
        let container = json!({
            "image": image,
            "entrypoint": "/usr/libexec/lus/lusd-of-host",
            "uid": CEPH_UID,
            "gid": CEPH_UID,
            // The capabilities are for floating portals. lusd passes them to lusd-portal-helper, and drops them.
            "args": ["--net=host", format!("--stop-timeout={STOP_TIMEOUT_S}"), "--cap-add=NET_ADMIN", "--cap-add=NET_RAW"],
            "envs": envs,
            // cephadm's service discovery for Prometheus names the first port. The NVMe ports are left out, because
            // cephadm refuses to deploy on a node where another program, such as ceph-nvmeof, has a listed port.
            "ports": [METRICS_PORT, 3260, PEER_PORT],
            "dirs": [BACKUP_DIR, RUN_DIR],
            "volume_mounts": {
                "/etc/ceph": "/etc/ceph:ro,z",
                BACKUP_DIR: BACKUP_MOUNT,
                RUN_DIR: "/var/run/ceph:z",
                format!("/var/log/ceph/{fsid}"): "/var/log/ceph:z",
                format!("/var/lib/ceph/{fsid}/crash"): "/var/lib/ceph/crash:z",
            },
        });
        serde_json::from_value(container).expect("the literal has the fields of a container")
    }

    /// This container with another image and nothing else changed.
    pub(super) fn with_image(&self, image: &str) -> Self {
        Self { image: image.to_owned(), ..self.clone() }
    }

    /// Brings a deployed container up to date. The administrator's edits stay.
    pub(super) fn upgraded(&self, image: &str, pool: &str) -> Self {
        let mut next = self.with_image(image);
        next.args.retain(|arg| arg != OLD_ULIMIT);
        if !self.envs.iter().any(|env| env.starts_with("LUS_PEER_PORT=")) {
            next.envs.push(format!("LUS_PEER_PORT={PEER_PORT}"));
            next.ports.retain(|port| *port != OLD_PEER_PORT);
            next.ports.push(PEER_PORT);
        }
        if !self.dirs.iter().any(|dir| dir == BACKUP_DIR) {
            next.dirs.push(BACKUP_DIR.to_owned());
            next.volume_mounts.insert(BACKUP_DIR.to_owned(), json!(BACKUP_MOUNT));
        }
        next.envs.extend(self.pool().is_none().then(|| format!("{POOL_ENV}{pool}")));
        next
    }

    /// Drops 0.3's port if the daemon listens on another one. An OSD then holds it, which would fail a rollback.
    pub(super) fn match_peer_port(&mut self, actual: Option<u16>) {
        self.ports.retain(|port| *port != OLD_PEER_PORT || actual.is_none_or(|actual| actual == *port));
    }

    /// Replaces the mount of /etc/ceph by ceph.conf and the node's own keyring.
    ///
    /// The keyring's name differs between nodes, so an init container makes a link with a fixed name. The container
    /// engine follows it at each start. A copy would go stale, because cephadm drops init containers when it redeploys
    /// a daemon. The init container uses Ceph's image, so that the link exists even after a bad LUS image.
    pub(super) fn isolate_key(&mut self, fsid: &str, ceph_image: &str) {
        let config = config_dir(fsid);
        // The data directory has the daemon's id as cephadm spells it. The host name may differ in case.
        let id =
            "$(grep -o 'container.lus.[^/]*/key /mnt ' /proc/self/mountinfo | cut -d/ -f1 | cut -d. -f3)";
        let link = format!("ln -sfn {config}/ceph.client.lus.{id}.keyring /mnt/keyring");
        self.init_containers.retain(|init| !links_key(init));
        self.init_containers.push(json!({
            "image": ceph_image,
            "entrypoint": "/bin/sh",
            "entrypoint_args": ["-euc", {"argument": link, "split": false}],
            "volume_mounts": {KEY_DIR: "/mnt:z"},
        }));
        if !self.dirs.iter().any(|dir| dir == KEY_DIR) {
            self.dirs.push(KEY_DIR.to_owned());
        }
        self.volume_mounts.remove("/etc/ceph");
        self.volume_mounts.insert(format!("{config}/ceph.conf"), json!("/etc/ceph/ceph.conf:ro,z"));
        self.volume_mounts.insert(format!("{KEY_DIR}/keyring"), json!("/etc/ceph/ceph.keyring:ro,z"));
    }

    /// Whether the container uses the link of [`isolate_key`](Self::isolate_key).
    pub(super) fn has_key_link(&self) -> bool {
        self.init_containers.iter().any(links_key)
    }

    /// Whether a daemon that runs in `other` needs no redeployment. An upgrade of Ceph is no reason for one.
    pub(super) fn runs_like(&self, other: &Self) -> bool {
        let essence = |container: &Self| {
            let mut container = container.clone();
            container.init_containers.retain(|init| !links_key(init));
            container
        };
        essence(self) == essence(other)
    }

    /// The LUS pool, if the container names one.
    pub(super) fn pool(&self) -> Option<&str> {
        self.envs.iter().find_map(|env| env.strip_prefix(POOL_ENV))
    }
}

fn links_key(init: &Value) -> bool {
    init["volume_mounts"].get(KEY_DIR).is_some()
}

/// The directory on each node to which cephadm delivers this cluster's ceph.conf and client keyrings.
pub(super) fn config_dir(fsid: &str) -> String {
    format!("/var/lib/ceph/{fsid}/config")
}

/// The specification that runs `container` on `hosts`. It keeps the other fields of `deployed`, because a change of
/// `extra_entrypoint_args`, for example, would restart all daemons at once.
pub(super) fn specification(deployed: Option<Value>, hosts: &[String], container: &Container) -> Value {
    let mut spec = deployed.unwrap_or_else(|| json!({"service_type": "container", "service_id": "lus"}));
    spec["placement"] = json!({ "hosts": hosts });
    spec["spec"] = json!(container);
    spec
}

/// Derives a node's daemon id from its short host name, as cephadm does for its own daemons.
pub(super) fn id(host: &str) -> Result<DaemonId> {
    let short = host.split('.').next().unwrap_or_default();
    short.parse().map_err(|error| Failure::invalid(format!("host '{host}': {error}")))
}

/// The daemon ids of `hosts`, which must be distinct.
pub(super) fn ids<'a>(hosts: impl IntoIterator<Item = &'a String>) -> Result<Vec<DaemonId>> {
    let mut seen = BTreeSet::new();
    let unique = |host: &String| {
        let id = id(host)?;
        match seen.insert(id.clone()) {
            true => Ok(id),
            false => Err(Failure::invalid(format!(
                "two hosts are called '{id}', but each daemon needs a unique name"
            ))),
        }
    };
    hosts.into_iter().map(unique).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn upgrading_a_lus_0_3_service_spec_keeps_the_arguments_and_mounts_that_the_admin_added() {
        let old = json!({
            "image": "lus:0.3", "args": ["--net=host", OLD_ULIMIT, "--cpus=4"], "ports": [10009, 3260, 7300],
            "volume_mounts": {"/etc/ceph": "/etc/ceph:ro,z", "/srv": "/srv"},
        });
        let mut new = Container::deserialize(&old).unwrap().upgraded("lus:0.4", LUS_POOL);
        new.isolate_key("F", "ceph:20");
        let spec = specification(Some(json!({"extra_entrypoint_args": ["-x"]})), &[], &new);
        assert_eq!(spec["extra_entrypoint_args"], json!(["-x"]));
        assert_eq!(spec["spec"]["args"], json!(["--net=host", "--cpus=4"]));
        assert_eq!(spec["spec"]["ports"], json!([10009, 3260, 10010]));
        let sources = BTreeSet::from_iter(new.volume_mounts.keys().map(String::as_str));
        assert_eq!(sources, ["/srv", "/var/lib/ceph/F/config/ceph.conf", "backups", "key/keyring"].into());
        assert_eq!(new.dirs, ["backups", "key"]);
    }

    #[test]
    fn upgrading_ceph_does_not_require_redeploying_the_gateway_containers() {
        let shared = Container::new("lus:1", "F", LUS_POOL);
        let mut first = shared.upgraded("lus:1", LUS_POOL);
        first.isolate_key("F", "ceph:20");
        let mut second = first.upgraded("lus:1", LUS_POOL);
        second.isolate_key("F", "ceph:21");
        assert_eq!(second.init_containers.len(), 1);
        assert!(second.runs_like(&first));
        assert!(!second.runs_like(&shared) && !second.runs_like(&first.with_image("lus:2")));
    }

    #[test]
    fn hostnames_that_give_duplicate_or_invalid_daemon_ids_are_refused() {
        let refused = ids(&["gw1.a".to_owned(), "gw1.b".to_owned()]).unwrap_err();
        assert!(refused.message.contains("two hosts are called 'gw1'"));
        assert!(id("-x").is_err());
    }
}
