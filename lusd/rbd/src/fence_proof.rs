//! The librados side of the fence proof of native reads: the throwaway client, and the stored verdicts.

use std::sync::Arc;
use std::time::Duration;

use lusd_ceph::{ClientAddr, Cluster, ClusterOptions, Pool, ReadOp, WriteOp};
use lusd_native::{Client, ProofBackend, Target, TrialClient, Verdict};

/// The object in the map's pool whose omap has the verdicts. A version of LUS that names other addresses in its
/// handshakes, or proves more, needs another object.
const OBJECT: &str = "lus_fence_proofs";

/// Runs proofs with the daemon's key.
pub struct LibradosProofs {
    /// The control client. It adds the blocklist entry, as it does for a real fence.
    pub control: Cluster,
    /// The options for a throwaway client.
    pub options: ClusterOptions,
    /// The name of the map's pool.
    pub pool: String,
}

/// Passes and failures have separate keys, so that daemons that prove at the same time cannot overwrite a failure.
fn key(features: u64, has_passed: bool) -> String {
    format!("{features:#018x}.{}", if has_passed { "passed" } else { "failed" })
}

fn text(error: lusd_ceph::Error) -> String {
    error.to_string()
}

impl LibradosProofs {
    async fn pool(&self) -> Result<Pool, String> {
        self.control.pool(&self.pool, None).await.map_err(text)
    }
}

impl ProofBackend for LibradosProofs {
    type Client = Trial;

    async fn connect(&self) -> Result<Trial, String> {
        let client = Cluster::connect(self.options.clone().tuned(1)).await.map_err(text)?;
        Ok(Trial { control: self.control.clone(), client })
    }

    async fn load(&self, features: u64) -> Result<Option<Verdict>, String> {
        let op = ReadOp::new().omap_vals_by_keys([key(features, false), key(features, true)]);
        let omap = match self.pool().await?.read(OBJECT, op).await {
            Err(error) if error.is_not_found() => return Ok(None),
            reply => reply.map_err(text)?.omap,
        };
        Ok([false, true].into_iter().find_map(|has_passed| {
            let detail = String::from_utf8_lossy(omap.get(&key(features, has_passed))?).into_owned();
            Some(Verdict { has_passed, detail })
        }))
    }

    async fn store(&self, features: u64, verdict: &Verdict, replaces: bool) -> Result<(), String> {
        let mut op = WriteOp::new().omap_set([(key(features, verdict.has_passed), verdict.detail.clone())]);
        if replaces {
            op = op.omap_rm_keys([key(features, !verdict.has_passed)]);
        }
        self.pool().await?.write(OBJECT, op).await.map(drop).map_err(text)
    }
}

/// A throwaway client. It is shut down when it is dropped.
pub struct Trial {
    control: Cluster,
    client: Cluster,
}

impl TrialClient for Trial {
    fn identity(&self) -> Arc<Client> {
        crate::native::identity(&self.client)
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
        self.control.blocklist_add(&self.client.address(), expire).await.map_err(text)
    }

    async fn is_blocklisted(&self) -> Result<bool, String> {
        let entries = self.control.blocklist().await.map_err(text)?;
        Ok(entries.iter().any(|entry| entry.addr.parse::<ClientAddr>() == Ok(self.client.address())))
    }
}
