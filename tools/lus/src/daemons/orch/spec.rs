//! `lus orch spec`: prints a service specification, for administrators who apply it themselves.

use clap::Args;
use lus_map::DaemonId;
use serde_json::Value;

use super::service::{CEPH_UID, Container, ids, specification};
use crate::cli::error::Result;
use crate::cli::options::Global;
use crate::cli::output::Reply;
use crate::cluster::session::Session;

pub(super) const EXAMPLES: &str = "\
Examples:
    lus orch spec gw1 gw2 --image registry.example.com/lusd:VERSION >lus.yaml
    ceph orch apply -i lus.yaml

Before applying the spec, create a cephx user for each node and have cephadm distribute its keyring. The first lines \
of the output list the commands. Nodes cannot share a user, because their daemons would fence each other.

lus orch apply does all this in one command, keeps other keyrings out of the containers, and upgrades safely.";

/// Arguments of `lus orch spec`.
#[derive(Debug, Args)]
pub(crate) struct SpecArgs {
    /// Nodes to run a daemon on, as named by `ceph orch host ls`
    #[arg(value_name = "HOST", required = true)]
    hosts: Vec<String>,
    /// Container image, built by tools/container/build
    #[arg(long, value_name = "IMAGE")]
    image: String,
}

impl SpecArgs {
    pub(super) async fn run(&self, global: &Global) -> Result<Reply> {
        let session = Session::open(global).await?;
        let container = Container::new(&self.image, session.cluster.fsid(), session.lus_pool());
        session.close().await;
        let spec = specification(None, &self.hosts, &container);
        Ok(Reply::data(commands(&self.hosts, &ids(&self.hosts)?) + &yaml(&spec, 0), spec))
    }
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
    fn cephadm_spec_lists_the_nodes_image_ports_and_mounts_and_setup_commands_distribute_keyrings() {
        let hosts = hosts(&["gw1.example.com", "gw2"]);
        let text =
            yaml(&specification(None, &hosts, &Container::new("x/lusd:1", &FSID.to_string(), ".lus")), 0);
        for line in [
            "service_type: \"container\"\n",
            "placement:\n  hosts:\n  - \"gw1.example.com\"\n  - \"gw2\"\n",
            "  image: \"x/lusd:1\"\n",
            "  - \"--stop-timeout=110\"\n",
            "  ports:\n  - 10009\n  - 3260\n  - 10010\n",
            "  dirs:\n  - \"backups\"\n  - \"run\"\n",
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
}
