//! The librados side of the fence proof of native reads: the throwaway client, and the stored verdicts.

use std::sync::Arc;
use std::time::Duration;

use lusd_ceph::{ClientAddr, Cluster, ClusterOptions, Pool, ReadOp, WriteOp};
use lusd_native::{Client, ProofBackend, Target, TrialClient, Verdict};
use tokio::sync::Mutex;

/// The object in the map's pool whose omap has the verdicts. A version of LUS that names other addresses in its
/// handshakes, or proves more, needs another object.
const OBJECT: &str = "lus_fence_proofs";
/// The `rados_osd_op_timeout` of a throwaway client, in seconds. A read of an inactive PG would otherwise keep the client
/// and its threads alive, and each retry would add another.
const TRIAL_OP_TIMEOUT_S: &str = "45";

/// Runs proofs with the daemon's key.
pub struct LibradosProofs {
    /// The control client. It adds the blocklist entry, as it does for a real fence.
    control: Cluster,
    /// The options for a throwaway client.
    options: ClusterOptions,
    /// The name of the map's pool.
    pool: String,
    slot: Slot,
}

/// Allows one operation on the stored verdicts at a time. An OSD may still execute a write whose caller has timed out.
#[derive(Default)]
struct Slot(Arc<Mutex<()>>);

impl Slot {
    /// Runs `operation` after the previous one. It keeps the slot until it completes, even if this future is dropped.
    async fn run<T: Send + 'static>(
        &self,
        operation: impl Future<Output = T> + Send + 'static,
    ) -> Result<T, String> {
        let guard = self.0.clone().lock_owned().await;
        let task = tokio::spawn(async move {
            let result = operation.await;
            drop(guard);
            result
        });
        task.await.map_err(|error| error.to_string())
    }
}

/// Passes and failures have separate keys, so that daemons that prove at the same time cannot overwrite a failure.
fn key(features: u64, has_passed: bool) -> String {
    format!("{features:#018x}.{}", if has_passed { "passed" } else { "failed" })
}

fn text(error: lusd_ceph::Error) -> String {
    error.to_string()
}

impl LibradosProofs {
    /// Takes the control client, the options with which it has connected, and the name of the map's pool.
    pub fn new(control: Cluster, options: ClusterOptions, pool: String) -> Self {
        let options = options.tuned(1).option("rados_osd_op_timeout", TRIAL_OP_TIMEOUT_S);
        Self { control, options, pool, slot: Slot::default() }
    }

    async fn pool(&self) -> Result<Pool, String> {
        self.control.pool(&self.pool, None).await.map_err(text)
    }
}

impl ProofBackend for LibradosProofs {
    type Client = Trial;

    async fn connect(&self) -> Result<Trial, String> {
        let client = Cluster::connect(self.options.clone()).await.map_err(text)?;
        Ok(Trial { control: self.control.clone(), client })
    }

    async fn load(&self, features: u64) -> Result<Option<Verdict>, String> {
        let op = ReadOp::new().omap_vals_by_keys([key(features, false), key(features, true)]);
        let pool = self.pool().await?;
        let omap = match self.slot.run(async move { pool.read(OBJECT, op).await }).await? {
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
        let pool = self.pool().await?;
        self.slot.run(async move { pool.write(OBJECT, op).await }).await?.map(drop).map_err(text)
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

#[cfg(test)]
mod tests {
    use tokio::sync::oneshot;
    use tokio::time::timeout;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn no_operation_starts_while_an_abandoned_one_hangs() {
        let (slot, limit) = (Slot::default(), Duration::from_secs(10));
        let (complete, hung) = oneshot::channel::<()>();
        assert!(timeout(limit, slot.run(hung)).await.is_err());
        assert!(timeout(limit, slot.run(async { 1 })).await.is_err());
        complete.send(()).unwrap();
        assert_eq!(slot.run(async { 2 }).await, Ok(2));
    }
}
