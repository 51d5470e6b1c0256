//! Opens an image that is [suspected](lus_map::Lu::suspect) of hanging librbd in a dedicated RADOS client.
//!
//! All images of a client share its callback thread, so one image that blocks that thread stops the others. The
//! watchdog then marks the images that the client was opening as suspect, and the LUs fail over. Without the mark, the
//! image would hang the next daemon too. That costs one restart, where the search of [`crashes`](crate::crashes) would
//! need several, and another one for each retry.

use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use lus_map::change::operation;
use lus_map::liveness::limits::PING_TIMEOUT;
use lus_map::{Lu, LuName, command};
use lusd_block::lu::Unit;
use tokio::time::Instant;
use tracing::{debug, info};

use super::attempt::{self, AcquireError, Held};
use super::{Shared, Task, until_not_wanted};
use crate::rados::clients::ClientWatch;

/// A librbd call that takes this long is reported as hung. The task keeps waiting for it.
const HANGS_AFTER: Duration = Duration::from_secs(10);
/// Interval for checking whether a librbd call has exceeded `HANGS_AFTER`.
const POLL: Duration = Duration::from_secs(1);

/// Returns the health check text for an LU whose image hangs librbd when it is opened.
pub(super) fn hang_message(lu: &LuName) -> String {
    let again = command!("lus lu release {} && lus lu reacquire {}", lu, lu);
    format!(
        "opening its image hangs a RADOS client; check the image with {}; to try again: {again}",
        command!("rbd info {}", lu)
    )
}

/// Completes once a librbd call for `lu` has run for [`HANGS_AFTER`], although Ceph answers reads of the image's header.
async fn until_hung(shared: &Shared, lu: Arc<Lu>) {
    let mut answers_since = Instant::now();
    while shared
        .clients
        .opening_for(&lu.id)
        .is_none_or(|time| time.min(answers_since.elapsed()) < HANGS_AFTER)
    {
        tokio::time::sleep(POLL).await;
        let asked = Instant::now();
        let _ = shared.control.read_geometry(&lu).await;
        if asked.elapsed() >= PING_TIMEOUT {
            answers_since = Instant::now();
        }
    }
}

impl Task {
    /// Makes one attempt to acquire the LU through a dedicated RADOS client. If opening the image hangs, the LU is
    /// reported as quarantined (not served because of its image) until it is no longer placed on this daemon.
    pub(super) async fn try_in_dedicated_client(
        &mut self,
        unit: &Unit,
        lu: &Lu,
        client_watch: &mut ClientWatch,
    ) -> Result<Held, AcquireError> {
        let shared = self.shared.clone();
        shared.clients.dedicate(&lu.id).await?;
        *client_watch = shared.clients.watch(&lu.id);
        let client = client_watch.current();
        let (mut wanted, mut watched) = (self.wanted.clone(), self.wanted.clone());
        let mut has_hung = false;
        let held = {
            let mut attempt =
                pin!(attempt::run(&shared, (lu, &unit.waiters), &client, &mut wanted, self.served, None));
            let mut hang = pin!(until_hung(&shared, Arc::new(lu.clone())));
            loop {
                tokio::select! {
                    biased;
                    held = &mut attempt => break held,
                    () = until_not_wanted(&mut watched, lu), if has_hung => break Err(AcquireError::NotPlaced),
                    () = &mut hang, if !has_hung => {
                        has_hung = true;
                        let failure = AcquireError::Quarantined(hang_message(&lu.name()));
                        self.report(unit, &failure);
                        self.raise_health_check(&failure);
                    }
                }
            }
        };
        match &held {
            Ok(_) => {
                info!("the image opened normally in a client of its own");
                shared.clients.set_opened(&lu.id);
                let (store, id) = (shared.store.clone(), lu.id);
                tokio::spawn(async move {
                    if let Err(error) =
                        store.update(|map, origin| operation::suspect(map, origin, &[id], false)).await
                    {
                        debug!(%error, "cannot clear the mark; the next owner also uses a separate client");
                    }
                });
            }
            // Replace and fence the dedicated client, so that the hung librbd call cannot take effect later.
            Err(_) if has_hung => shared.clients.replace(&lu.id, client.addr()).await?,
            Err(_) => {}
        }
        held
    }
}
