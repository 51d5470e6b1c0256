//! Keeps the daemon's `crush_location` in its entry of the map.
//!
//! Writing it once would not do: `ceph config set` changes the option at run time, and an older version of LUS drops
//! the field when it rewrites the entry.

use std::sync::Arc;
use std::time::Duration;

use lus_map::change::location;
use lus_map::{Code, HealthSubject, InstanceKey, Location, LusMap};
use lus_map_store::MapStore;
use lusd_ceph::Cluster;
use lusd_common::health::HealthChecks;
use tokio::sync::watch;
use tracing::{debug, info, warn};

const OPTION: &str = "crush_location";
/// How often the option is compared with the map. Both are in memory.
const INTERVAL: Duration = Duration::from_secs(2);

/// Runs until it is cancelled.
pub async fn follow(
    control: Cluster,
    store: MapStore,
    me: InstanceKey,
    maps: watch::Receiver<Arc<LusMap>>,
    health_checks: Arc<HealthChecks>,
) {
    let subject = HealthSubject::Named(OPTION.to_owned());
    loop {
        let (locations, error) = Location::parse_list(&control.conf_get(OPTION).unwrap_or_default());
        if let Some(error) = error {
            let text = format!("an entry of {OPTION} is ignored: {error}");
            if health_checks.raise(Code::DaemonOption, subject.clone(), text.clone()) {
                warn!("{text}");
            }
        } else {
            health_checks.clear(Code::DaemonOption, &subject);
        }
        let differs =
            maps.borrow().instance(&me.id, me.up_from).is_some_and(|own| own.locations != locations);
        if differs {
            match store.update(|map, origin| location::announce(map, origin, &me, &locations)).await {
                Ok(updated) => info!("{}", updated.message),
                Err(error) => debug!(%error, "cannot record the location in the map"),
            }
        }
        tokio::time::sleep(INTERVAL).await;
    }
}
