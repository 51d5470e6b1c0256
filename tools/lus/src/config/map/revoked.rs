//! Asks before a restore undoes a [revocation](crate::cluster::revocations) that is lost with the map or the secrets.

use lus_map::backup::Backup;

use crate::cli::confirm::{Findings, Risk};
use crate::cli::error::Result;
use crate::cluster::begun_luns::Found;
use crate::cluster::revocations::{Known, pools};
use crate::cluster::session::Session;

const LOST: &str = "a host was removed, a rule was narrowed, a secret was changed or a disk of a failing pool was unmapped \
                    after the backup, and that change is lost, so the restore may bring back access that was revoked";
const UNREAD: &str = "a pool that is removed or unreadable may have recorded a revocation since the backup, also for the \
                      disks of other pools; after the restore, check the hosts, rules and secrets";
const UNRECORDED: &str = "a revocation since the backup may have no record, because no pool for RBD images is \
                          known to be older than the backup; after the restore, check the hosts, rules and secrets";

/// Adds a risk if the notes that were `found` show a revocation that is not `known`, or if they may lack one.
///
/// # Errors
/// The monitors do not list the pools.
pub(super) async fn add_risks(
    session: &Session,
    backup: &Backup,
    found: &Found,
    known: &Known<'_>,
    risks: &mut Findings<'_>,
) -> Result<()> {
    let why = if found.revocations.iter().any(|note| note.is_lost(known)) {
        Some(LOST)
    } else if backup.map().targets().next().is_none() && backup.secrets() == 0 {
        None
    } else if found.unread.is_empty() {
        (!pools::any_predates(session, backup).await?).then_some(UNRECORDED)
    } else {
        Some(UNREAD)
    };
    risks.add_if_any(Risk::WiderAccess, why.map(str::to_owned));
    Ok(())
}
