//! Lets an isolated daemon learn promptly that it was declared down.
//!
//! After a long partition, TCP's backoff keeps the daemon's connections silent for up to two minutes more. A new RADOS
//! client has new connections, and reads the map as soon as the network is back.

use std::sync::Arc;
use std::time::Duration;

use lus_map::InstanceKey;
use lus_map_store::MapStore;
use lusd_block::service::BlockService;
use lusd_ceph::ClusterOptions;
use tokio::time::sleep;
use tracing::debug;

use super::caps::read_map;
use super::reconnect::with_timeouts;
use super::register::{self, EndReason};

/// The pause before each new client.
const INTERVAL: Duration = Duration::from_secs(1);
/// The timeout of each step of a new client, in seconds. A longer one would itself wait for TCP's backoff.
const PROBE_TIMEOUT_S: &str = "3";

/// Resolves when a new client finds that the instance `me` has ended. `store` uses the daemon's own client.
pub async fn until_declared_down(
    options: ClusterOptions,
    pool: String,
    store: MapStore,
    me: InstanceKey,
    service: Arc<BlockService>,
) -> EndReason {
    let options = with_timeouts(options, PROBE_TIMEOUT_S);
    let probe = || async {
        let map = read_map(options.clone(), &pool).await;
        let map = map.inspect_err(|error| debug!(%error, "a new client cannot read the map")).ok()?;
        register::end_reason(&map, &me)
    };
    probe_while_silent(|| service.is_isolated(), || store.latest(), probe).await
}

/// Repeats `probe` until it has a result, but only while the daemon is isolated and `own_read` hangs.
async fn probe_while_silent<T, R: Future, P: Future<Output = Option<T>>>(
    is_isolated: impl Fn() -> bool,
    own_read: impl Fn() -> R,
    probe: impl Fn() -> P,
) -> T {
    loop {
        sleep(INTERVAL).await;
        if !is_isolated() {
            continue;
        }
        let probes = async {
            loop {
                sleep(INTERVAL).await;
                if let Some(result) = probe().await {
                    return result;
                }
            }
        };
        tokio::select! {
            biased;
            _ = own_read() => {}
            result = probes => return result,
        }
    }
}
