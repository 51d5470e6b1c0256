//! Tells the other daemons about a reset that the LU's owner cannot store in time.
//!
//! Hosts reset an LU when Ceph is slow, so its record may hang too. The record is needed only so that the next owner knows
//! of the reset. That is also true once every other daemon knows.

use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use lusd_block::lu::Unit;

use super::forwarder::Forwarder;

/// The pause before a daemon that has not confirmed is told again.
const RETRY_DELAY: Duration = Duration::from_millis(250);

/// Resolves once every other daemon that is up has confirmed the last reset of `unit`. Never resolves without a forwarder.
pub(crate) async fn announce_reset(forwarder: Option<Rc<Forwarder>>, unit: Arc<Unit>, lun: u64) {
    let Some(forwarder) = forwarder else { return std::future::pending().await };
    let (number, _sessions) = (unit.barriers.report().last_reset, forwarder.session_guard());
    let mut confirmed = Vec::new();
    while let Some(daemon) = forwarder.peers(&unit).into_iter().find(|daemon| !confirmed.contains(daemon)) {
        match forwarder.announce(&daemon, &unit, lun, number).await {
            Some(report) if report.last_reset >= number => confirmed.push(daemon),
            _ => tokio::time::sleep(RETRY_DELAY).await,
        }
    }
}
