//! The librados side of the fence proof of native reads: the throwaway client, and the versions of the OSDs.

use std::sync::Arc;
use std::time::Duration;

use lus_map::MAP_OBJECT;
use lusd_ceph::{ClientAddr, Cluster, ClusterOptions, ReadOp};
use lusd_native::{Client, ProofBackend, Target, TrialClient};
use lusd_rados::pg::OsdId;
use serde_json::{Value, json};

/// The `rados_osd_op_timeout` of a throwaway client, in seconds. A read of an inactive PG would otherwise keep the client
/// and its threads alive, and each retry would add another.
const TRIAL_OP_TIMEOUT_S: &str = "45";

/// Runs proofs with the daemon's key.
pub struct LibradosProofs {
    control: Cluster,
    /// The options for a throwaway client.
    options: ClusterOptions,
    /// The name of the map's pool.
    pool: String,
}

fn text(error: lusd_ceph::Error) -> String {
    error.to_string()
}

impl LibradosProofs {
    /// Takes the control client, the options with which it has connected, and the name of the map's pool.
    pub fn new(control: Cluster, options: ClusterOptions, pool: String) -> Self {
        let options = options.tuned(1).option("rados_osd_op_timeout", TRIAL_OP_TIMEOUT_S);
        Self { control, options, pool }
    }
}

async fn version(cluster: &Cluster, osd: OsdId) -> Result<String, String> {
    let command = json!({"prefix": "osd metadata", "id": osd, "format": "json"});
    let (reply, _) = cluster.mon_command(command.to_string()).await.map_err(text)?;
    let metadata: Value = serde_json::from_slice(&reply).map_err(|error| error.to_string())?;
    let version = metadata["ceph_version"].as_str().ok_or("the OSD's metadata has no version")?;
    Ok(version.trim_start_matches("ceph version ").to_owned())
}

impl ProofBackend for LibradosProofs {
    type Client = Trial;

    async fn connect(&self) -> Result<Trial, String> {
        Ok(Trial { client: Cluster::connect(self.options.clone()).await.map_err(text)? })
    }

    async fn first_target(&self) -> Result<Target, String> {
        let pool = self.control.pool(&self.pool, None).await.map_err(text)?;
        Ok(Target { pool: pool.id(), namespace: Vec::new(), name: MAP_OBJECT.into() })
    }

    async fn version(&self, osd: OsdId) -> Result<String, String> {
        version(&self.control, osd).await
    }
}

/// A throwaway client. It is shut down when it is dropped. It sends its monitor commands itself, so that none of them can
/// hold up a real fence of the control client.
pub struct Trial {
    client: Cluster,
}

impl TrialClient for Trial {
    fn identity(&self) -> Arc<Client> {
        crate::native::identity(&self.client)
    }

    async fn version(&self, osd: OsdId) -> Result<String, String> {
        version(&self.client, osd).await
    }

    async fn read(&self, target: &Target) -> Result<(), String> {
        let namespace = String::from_utf8_lossy(&target.namespace);
        let pool = self.client.pool_by_id(target.pool, Some(&namespace)).await.map_err(text)?;
        match pool.read(&String::from_utf8_lossy(&target.name), ReadOp::new().stat()).await {
            Err(error) if !error.is_not_found() => Err(text(error)),
            _ => Ok(()),
        }
    }

    async fn blocklist(&self, expire: Duration) -> Result<(), String> {
        self.client.blocklist_add(&self.client.address(), expire).await.map_err(text)
    }

    async fn is_blocklisted(&self) -> Result<bool, String> {
        let entries = self.client.blocklist().await.map_err(text)?;
        Ok(entries.iter().any(|entry| entry.addr.parse::<ClientAddr>() == Ok(self.client.address())))
    }
}
