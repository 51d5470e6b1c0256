//! `lus orch spec`: generates a cephadm service specification that runs one daemon per node.
//!
//! cephadm applies the same spec to every node. The container's entry point (tools/container) uses the node's host name
//! as the daemon id.

use std::collections::BTreeSet;

use clap::{Args, Subcommand};
use lus_map::DaemonId;
use serde_json::{Value, json};

use crate::cli::error::{Failure, Result};
use crate::cli::output::Reply;
use crate::cluster::session::Session;

const EXAMPLES: &str = "\
Examples:
    lus orch spec gw1 gw2 --image registry.example.com/lusd:VERSION >lus.yaml
    ceph orch apply -i lus.yaml

Before applying the spec, create a cephx user for each node and have cephadm distribute its keyring. The first lines \
of the output list the commands. Nodes cannot share a user, because their daemons would fence each other.

To upgrade, apply a spec with the new container image. That restarts nothing. Then, for one node at a time, wait for \
lus daemon ok-to-stop HOST and run ceph orch daemon redeploy container.lus.HOST. Do not use ceph orch redeploy: it does \
not wait between nodes.";

/// The daemon's ports: metrics, iSCSI and the default port for daemon-to-daemon traffic. cephadm opens them in the
/// node's firewall.
const PORTS: [u16; 3] = [METRICS_PORT, 3260, 7300];
const METRICS_PORT: u16 = 10009;
/// The uid of user `ceph` in the Ceph and LUS container images.
const CEPH_UID: u32 = 167;
/// How long the container engine waits for a stopping daemon to hand over its LUs. Must be above three times
/// `lus_drain_timeout` and below the 120 s of cephadm's systemd unit.
const STOP_TIMEOUT_S: u32 = 110;
/// The directory of the admin socket, below the container's data directory, where cephadm creates it. After a boot,
/// `/var/run/ceph/FSID` is missing until one of Ceph's own daemons starts.
const RUN_DIR: &str = "run";

/// Subcommands of `lus orch`.
#[derive(Debug, Subcommand)]
pub(crate) enum OrchCommand {
    /// Print a service specification for `ceph orch apply`
    #[command(after_long_help = EXAMPLES)]
    Spec(SpecArgs),
}

/// Arguments of `lus orch spec`.
#[derive(Debug, Args)]
pub(crate) struct SpecArgs {
    /// Nodes to run a daemon on, as named by `ceph orch host ls`
    #[arg(value_name = "HOST", required = true)]
    hosts: Vec<String>,
    /// Container image, built from tools/container/Containerfile
    #[arg(long, value_name = "IMAGE")]
    image: String,
}

impl OrchCommand {
    /// Runs the subcommand.
    ///
    /// # Errors
    /// EINVAL if the host names do not give valid, distinct daemon ids.
    #[allow(clippy::unused_async, reason = "all subcommands have the same signature")]
    pub(crate) async fn run(&self, session: &Session) -> Result<Reply> {
        let Self::Spec(args) = self;
        let ids = ids(&args.hosts)?;
        let spec = spec(&args.hosts, &args.image, session.cluster.fsid());
        Ok(Reply::data(commands(&args.hosts, &ids) + &yaml(&spec, 0), spec))
    }
}

/// Derives the daemon id of each node from its short host name, as cephadm does for its own daemons.
fn ids(hosts: &[String]) -> Result<Vec<DaemonId>> {
    let mut seen = BTreeSet::new();
    let id = |host: &String| {
        let short = host.split('.').next().unwrap_or_default();
        let id: DaemonId =
            short.parse().map_err(|error| Failure::invalid(format!("host '{host}': {error}")))?;
        match seen.insert(id.clone()) {
            true => Ok(id),
            false => Err(Failure::invalid(format!(
                "two hosts are called '{id}', but each daemon needs a unique name"
            ))),
        }
    };
    hosts.iter().map(id).collect()
}

/// The commands that create and distribute the daemons' keyrings, as YAML comments for the top of the cephadm spec.
fn commands(hosts: &[String], ids: &[DaemonId]) -> String {
    let mut text =
        "# First, create a user for each host and have cephadm distribute its keyring:\n".to_owned();
    for (host, id) in hosts.iter().zip(ids) {
        text += &lus_map::command!("#   lus daemon auth {} -o - >/dev/null\n", id);
        text += &lus_map::command!(
            "#   ceph orch client-keyring set client.lus.{} {} --owner {}:{}\n",
            id,
            host,
            CEPH_UID,
            CEPH_UID
        );
    }
    text
}

fn spec(hosts: &[String], image: &str, fsid: &str) -> Value {
    let args = [
        "--net=host".to_owned(),
        format!("--stop-timeout={STOP_TIMEOUT_S}"),
        "--ulimit=nofile=1048576".to_owned(),
        // For floating portals. Only lusd-portal-helper keeps these capabilities.
        "--cap-add=NET_ADMIN".to_owned(),
        "--cap-add=NET_RAW".to_owned(),
    ];
    json!({
        "service_type": "container",
        // The container's entry point relies on this service id. It registers the daemon in Ceph's service map as
        // container.lus.HOST, the name that cephadm uses.
        "service_id": "lus",
        "placement": { "hosts": hosts },
        "spec": {
            "image": image,
            "entrypoint": "/usr/libexec/lus/lusd-of-host",
            "uid": CEPH_UID,
            "gid": CEPH_UID,
            "args": args,
            "envs": [format!("LUS_METRICS_PORT={METRICS_PORT}")],
            "ports": PORTS,
            "dirs": [RUN_DIR],
            "volume_mounts": {
                "/etc/ceph": "/etc/ceph:ro,z",
                RUN_DIR: "/var/run/ceph:z",
                format!("/var/log/ceph/{fsid}"): "/var/log/ceph:z",
                format!("/var/lib/ceph/{fsid}/crash"): "/var/lib/ceph/crash:z",
            },
        },
    })
}

/// Formats objects and arrays of scalars as YAML. Strings use JSON quoting, which is valid YAML.
fn yaml(value: &Value, depth: usize) -> String {
    let indent = "  ".repeat(depth);
    let Value::Object(fields) = value else { return String::new() };
    let field = |(name, value): (&String, &Value)| match value {
        Value::Object(_) => format!("{indent}{name}:\n{}", yaml(value, depth + 1)),
        Value::Array(items) => {
            let items: String = items.iter().map(|item| format!("{indent}- {item}\n")).collect();
            format!("{indent}{name}:\n{items}")
        }
        value => format!("{indent}{name}: {value}\n"),
    };
    fields.iter().map(field).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::FSID;

    fn hosts(names: &[&str]) -> Vec<String> {
        names.iter().map(|name| (*name).to_owned()).collect()
    }

    #[test]
    fn service_spec_and_commands_contain_the_expected_lines() {
        let hosts = hosts(&["gw1.example.com", "gw2"]);
        let text = yaml(&spec(&hosts, "x/lusd:1", &FSID.to_string()), 0);
        for line in [
            "service_type: \"container\"\n",
            "placement:\n  hosts:\n  - \"gw1.example.com\"\n  - \"gw2\"\n",
            "  image: \"x/lusd:1\"\n",
            "  - \"--stop-timeout=110\"\n",
            "  ports:\n  - 10009\n  - 3260\n  - 7300\n",
            "  dirs:\n  - \"run\"\n",
            "    run: \"/var/run/ceph:z\"\n",
            "    /var/log/ceph/19870b3c-8b62-466d-9486-786ae60cd7f7: \"/var/log/ceph:z\"\n",
        ] {
            assert!(text.contains(line), "{line} is not in\n{text}");
        }
        let before = commands(&hosts, &ids(&hosts).unwrap());
        assert!(
            before.contains("client-keyring set client.lus.gw1 gw1.example.com --owner 167:167\n"),
            "{before}"
        );
    }

    #[test]
    fn hostnames_must_give_unique_and_valid_daemon_ids() {
        assert!(ids(&hosts(&["gw1.a", "gw1.b"])).unwrap_err().message.contains("two hosts are called 'gw1'"));
        assert!(ids(&hosts(&["-x"])).is_err());
    }
}
