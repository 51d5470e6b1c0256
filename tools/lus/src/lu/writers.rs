//! Finds a host that still writes to a disk, from the daemons' load reports.

use std::collections::BTreeSet;
use std::time::Duration;

use lus_map::activity::LoadReport;
use lus_map::{DaemonId, LuId, LusMap};
use lusd_ceph::Errno;
use tokio::time::sleep;

use crate::access::impact;
use crate::cli::error::{Failure, Result};
use crate::cli::output::print_stderr;
use crate::cluster::session::Session;

/// The number of samples. A busy ext4 commits every 5 s, and the heartbeats of cluster file systems are more frequent.
const SAMPLES: u32 = 6;
/// The command fails when this many samples lack a daemon.
const MAX_MISSES: u32 = 3;
/// A daemon repeats its last report for a little less than this.
const INTERVAL: Duration = Duration::from_secs(1);

/// Watches `lus`, which the logged-in `hosts` know, for some seconds.
///
/// # Errors
/// EBUSY as soon as a host writes to one of them, or tries to; EAGAIN if a daemon does not answer, or a host has no path.
pub(super) async fn require_none(
    session: &Session,
    map: &LusMap,
    lus: &[LuId],
    hosts: &BTreeSet<String>,
) -> Result<()> {
    if hosts.is_empty() {
        return Ok(());
    }
    require_paths(session, hosts).await?;
    print_stderr(format_args!("checking for {SAMPLES} s that no host writes"));
    // The first report covers the time before the command.
    session.store().query_activity().await?;
    let (mut quiet, mut misses) = (0, 0);
    while quiet < SAMPLES {
        sleep(INTERVAL).await;
        let activity = session.store().query_activity().await?;
        // A daemon that was killed stays up in the map until another one marks it down.
        let has_report =
            |id: &DaemonId| activity.daemons.iter().any(|it| it.daemon == id.as_str() && it.ms > 0);
        let is_missed = activity.missing + activity.unsupported > 0
            || session.map().await?.daemons().any(|daemon| daemon.state.is_up() && !has_report(&daemon.id));
        // The report that was late may have had a write.
        (quiet, misses) = if is_missed { (0, misses + 1) } else { (quiet + 1, misses) };
        if misses == MAX_MISSES {
            let why = "a daemon does not answer, so a host may be writing; nothing was changed. Repeat the command, or unmap \
                       the disk";
            return Err(Failure::new(Errno::EAGAIN, why));
        }
        for report in activity.daemons {
            if let Some((host, lu)) = lus.iter().find_map(|lu| Some((writer(&report, lu)?, map.lu_name(lu))))
            {
                let why = format!(
                    "{host} writes to {lu}, and would corrupt the restored data; nothing was changed. Unmount the disk \
                     there, or unmap it"
                );
                return Err(Failure::new(Errno::EBUSY, why));
            }
        }
    }
    // A daemon that has died meanwhile leaves no gap in the reports.
    require_paths(session, hosts).await
}

async fn require_paths(session: &Session, hosts: &BTreeSet<String>) -> Result<()> {
    let pathless = impact::pathless_names(session, &*session.map().await?).await;
    let Some(host) = pathless.intersection(hosts).next() else { return Ok(()) };
    let why = format!(
        "host {host} waits for a daemon that is down, and may have queued writes; nothing was changed. Start that daemon, or \
         unmap the disk. If the host is gone for good, use lus host forget"
    );
    Err(Failure::new(Errno::EAGAIN, why))
}

fn writer(report: &LoadReport, lu: &LuId) -> Option<String> {
    let id = lu.to_string();
    let row = report.rows.iter().find(|row| row.id == id && row.load.has_changes());
    let named = row.map(|row| &row.host).or(report.unfinished_changes.get(&id));
    // A daemon of version 1.0.0-rc.1 does not say to which disks the omitted rows write.
    let is_omitted =
        report.rest.has_changes() && (report.more_written.is_empty() || report.more_written.contains(&id));
    named.map(|host| format!("host {host}")).or(is_omitted.then(|| "a host".to_owned()))
}

#[cfg(test)]
mod tests {
    use lus_map::activity::{Load, Row};

    use super::*;
    use crate::testing::lu_id;

    #[test]
    fn writer_is_found_even_if_busier_hosts_fill_the_report() {
        let row = |lu, writes, read_us| Row {
            host: "h".to_owned(),
            id: lu_id(lu).to_string(),
            load: Load { reads: 1, writes, read_us, ..Load::default() },
            ..Row::default()
        };
        let mut report = LoadReport::default();
        report.set_busiest(vec![row(1, 1, 9), row(2, 0, 8), row(3, 1, 1), row(4, 0, 1)], 2);
        let writers = |report: &LoadReport| [1, 2, 3, 4].map(|lu| writer(report, &lu_id(lu)));
        assert_eq!(writers(&report), [Some("host h".to_owned()), None, Some("a host".to_owned()), None]);
        report.more_written.clear();
        assert!(writers(&report).iter().all(Option::is_some));
    }
}
