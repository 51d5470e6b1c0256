//! Waits for the daemons' reports of their logins, without which an unmapped LUN cannot go to another disk.

use std::cell::Cell;
use std::time::{Duration, Instant};

use lus_map::{Change, Iqn, Logins, LunQuarantine, LusMap, Origin, Refusal};
use lusd_ceph::Errno;

use crate::cli::error::{Failure, Result};
use crate::cli::output::{count, first_few, print_stderr};
use crate::cluster::commit::OnEnd;
use crate::cluster::session::{ChangeOutcome, Session, WAIT_NOTICE, waiting};

/// How long apply waits for an unresponsive daemon before its first change. The leader normally marks one down sooner.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(20);
/// How long apply waits for a report once it has begun. Giving up leaves the disks unmapped, so this is generous.
const REPORT_TIMEOUT: Duration = Duration::from_secs(120);
/// The delay between two attempts.
const POLL_INTERVAL: Duration = Duration::from_millis(250);

/// Waits until each daemon responds or is marked down.
///
/// # Errors
/// EAGAIN after [`RESPONSE_TIMEOUT`].
pub(super) async fn await_responsive_daemons(session: &Session) -> Result<()> {
    let start = Instant::now();
    let attempts = async {
        loop {
            let silent = session.unresponsive_daemons(&*session.map().await?).await?;
            let who = match (silent.named.len(), silent.unnamed) {
                (0, 0) => return Ok(()),
                (0, unnamed) => count(unnamed, "daemon"),
                _ => first_few(silent.named.iter().map(|id| format!("lus.{id}"))),
            };
            if start.elapsed() >= RESPONSE_TIMEOUT {
                let why = format!(
                    "{who} did not respond, and the file gives a LUN to another disk, which needs every daemon's list of \
                     logins. Nothing was changed; repeat the command when each daemon responds or is marked down"
                );
                return Err(Failure::new(Errno::EAGAIN, why));
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    };
    waiting("an unresponsive daemon", attempts).await
}

/// Commits the change that `intent` makes with the logins of `targets`. Repeats it while only a report is missing.
/// No remembered restriction returns, because the caller has compared its whole file with them.
///
/// # Errors
/// EAGAIN after [`REPORT_TIMEOUT`]; any other failure of the change.
pub(super) async fn change_when_reported(
    session: &Session,
    targets: &[Iqn],
    intent: impl Fn(&LusMap, &Origin, &Logins) -> std::result::Result<Change, Refusal>,
) -> Result<ChangeOutcome> {
    let start = Instant::now();
    let mut noticed = start;
    loop {
        let logins = session.logins(targets).await?;
        let quarantine = Cell::new(None);
        let attempt = |map: &LusMap, origin: &Origin| {
            intent(map, origin, &logins).inspect_err(|refusal| {
                if let Refusal::LunQuarantined { known, .. } = refusal {
                    quarantine.set(Some(matches!(known, LunQuarantine::Unreported(_))));
                }
            })
        };
        let changed = session.change_with(OnEnd::Name, attempt).await;
        match (changed, quarantine.get()) {
            (Err(_), Some(true)) if start.elapsed() < REPORT_TIMEOUT => {
                if noticed.elapsed() >= WAIT_NOTICE {
                    print_stderr("still waiting for the daemons to report their logins ...");
                    noticed = Instant::now();
                }
                tokio::time::sleep(POLL_INTERVAL).await;
            }
            (Err(failure), Some(true)) => {
                return Err(Failure::new(Errno::EAGAIN, without_advice(&failure.message)));
            }
            (Err(failure), Some(false)) => {
                return Err(Failure::new(failure.errno, without_advice(&failure.message)));
            }
            (changed, _) => return changed,
        }
    }
}

/// Cuts the advice off the message of a [`Refusal::LunQuarantined`]. It names a flag that only `lus lun map` has.
pub(super) fn without_advice(message: &str) -> &str {
    message.split_once(". Use another LUN").map_or(message, |(reason, _)| reason)
}
