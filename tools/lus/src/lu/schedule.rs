//! `lus lu schedule ...`: snapshot schedules with retention. The leader runs them.

use clap::{Args, Subcommand};
use lus_map::change::{Change, schedule};
use lus_map::{GroupName, Interval, LuId, LuName, LusMap, Refusal, SnapshotScope, command};
use lusd_ceph::Errno;
use serde_json::json;

use crate::cli::error::{Failure, Result};
use crate::cli::options::Really;
use crate::cli::output::{Reply, count};
use crate::cli::table::{Align, Column, table};
use crate::cluster::daemon_reports;
use crate::cluster::session::Session;

const ADD_EXAMPLES: &str = "Examples:\
 \n    lus lu schedule add rbd/web1 --every 1h --keep 24\
 \n    lus lu schedule add --group db --every 1d --keep 7\
 \n\nThe first snapshot is taken at once, and later ones at multiples of the interval in UTC: on the hour, or at midnight. \
 A disk or group can have several schedules with different intervals. Repeating the command changes --keep. \
 If that deletes snapshots, it needs --yes-i-really-mean-it.\
 \n\nA schedule removes only the snapshots that it took, and keeps those that have clones, or are held or protected.";

const RM_EXAMPLES: &str = "Examples:\
 \n    lus lu schedule rm rbd/web1                  all schedules of the disk\
 \n    lus lu schedule rm --group db --every 1d\
 \n\nThe snapshots are kept, and no later schedule removes them. To delete them, use lus lu snap purge or lus lu group \
 snap purge.";

/// The disk or group that a schedule covers.
#[derive(Debug, Args)]
#[group(required = true, multiple = false)]
pub(crate) struct ScopeArgs {
    /// Logical unit
    #[arg(value_name = "LU")]
    pub(super) lu: Option<LuName>,
    /// Disk group, instead of a logical unit
    #[arg(long, value_name = "GROUP")]
    group: Option<GroupName>,
}

impl ScopeArgs {
    fn resolve(&self, map: &LusMap) -> std::result::Result<SnapshotScope, Refusal> {
        match (&self.group, &self.lu) {
            (Some(name), _) => {
                lus_map::change::disk_group::find(map, name).map(|_| SnapshotScope::Group(name.clone()))
            }
            (None, Some(name)) => map
                .lu_named(name)
                .map(|lu| SnapshotScope::Lu(lu.id))
                .ok_or_else(|| Refusal::NoSuchLu(name.clone())),
            (None, None) => {
                Err(Refusal::Invalid { what: "schedule", why: "give a logical unit or --group".to_owned() })
            }
        }
    }
}

/// The subcommands of `lus lu schedule`.
#[derive(Debug, Subcommand)]
pub(crate) enum ScheduleCommand {
    /// Snapshot a logical unit or disk group periodically
    #[command(after_long_help = ADD_EXAMPLES)]
    Add {
        #[command(flatten)]
        scope: ScopeArgs,
        /// Interval between snapshots, such as 15m, 1h or 1d
        #[arg(long, value_name = "INTERVAL")]
        every: Interval,
        /// Number of snapshots to keep, at most 500
        #[arg(long, value_name = "COUNT")]
        keep: u32,
        #[command(flatten)]
        really: Really,
    },
    /// List the schedules, with their last and next snapshots
    Ls,
    /// Remove the schedules of a logical unit or disk group
    #[command(after_long_help = RM_EXAMPLES)]
    Rm {
        #[command(flatten)]
        scope: ScopeArgs,
        /// Remove only the schedule with this interval
        #[arg(long, value_name = "INTERVAL")]
        every: Option<Interval>,
    },
}

impl ScheduleCommand {
    /// Runs the subcommand.
    pub(super) async fn run(&self, session: &Session) -> Result<Reply> {
        let changed = match self {
            Self::Ls => return list(session).await,
            Self::Add { scope, every, keep, really } => {
                return add(session, scope, *every, *keep, really.yes).await;
            }
            Self::Rm { scope, every } => {
                session
                    .change(|map, origin| schedule::remove(map, origin, &scope.resolve(map)?, *every))
                    .await?
            }
        };
        Ok(changed.into_reply())
    }
}

async fn add(
    session: &Session,
    scope: &ScopeArgs,
    every: Interval,
    keep: u32,
    really: bool,
) -> Result<Reply> {
    let intent = |map: &LusMap, origin: &_| schedule::add(map, origin, &scope.resolve(map)?, every, keep);
    let mut deleted = 0;
    if let Some(map) = session.map_if_any().await?
        && let Change::Make { increment, .. } = intent(&map, &session.store().origin())?
    {
        let after = map.apply(&increment).map_err(|error| Failure::new(Errno::EIO, error.to_string()))?;
        deleted = session.store().snapshots().deleted_by(Some(&map), &after).await?;
    }
    let snapshots = count(deleted, "snapshot");
    if deleted > 0 && !really {
        let why = format!(
            "this will *PERMANENTLY DELETE* {snapshots}; to keep only {keep}, pass --yes-i-really-mean-it"
        );
        return Err(Failure::new(Errno::EPERM, why));
    }
    let reply = session.change(intent).await?.into_reply();
    Ok(if deleted > 0 { reply.note(format!("the schedule will delete {snapshots}")) } else { reply })
}

/// Refuses to migrate a disk that has a schedule, and says how to proceed. The schedule would keep adding snapshots,
/// and an image with snapshots cannot migrate.
pub(super) fn check_unscheduled(map: &LusMap, id: &LuId) -> Result<()> {
    let lu = map.lu(id).ok_or(Refusal::NoSuchLuId(*id))?.name();
    let scopes = map.scopes_of(id);
    let Some(scope) = scopes.iter().find(|scope| map.schedules_of(scope).next().is_some()) else {
        return Ok(());
    };
    let purge = match scope {
        SnapshotScope::Group(name) => command!("lus lu group snap purge {} --confirm data-loss", name),
        SnapshotScope::Lu(_) => command!("lus lu snap purge {} --confirm data-loss", lu),
    };
    let remove = "lus lu schedule rm ".to_owned() + &map.scope_arguments(scope);
    let why = format!(
        "{lu} cannot migrate, because {} has a snapshot schedule. Note it with lus lu schedule ls, and add it again after \
         the migration. To remove it and delete the snapshots: {remove} && {purge}",
        map.describe_scope(scope),
    );
    Err(Failure::new(Errno::EBUSY, why))
}

const COLUMNS: [Column; 7] = [
    ("DISK OR GROUP", Align::Left),
    ("EVERY", Align::Right),
    ("KEEP", Align::Right),
    ("SNAPSHOTS", Align::Right),
    ("LAST", Align::Left),
    ("NEXT", Align::Left),
    ("STATE", Align::Left),
];

async fn list(session: &Session) -> Result<Reply> {
    let (mut rows, mut entries, now) = (Vec::new(), Vec::new(), session.now());
    let Some(map) = session.map_if_any().await? else {
        return Ok(Reply::data(table(&COLUMNS, rows), entries));
    };
    let mut reports = None;
    for schedule in Vec::from_iter(map.schedules()) {
        let sets = session.store().snapshots().complete(&schedule.scope).await?;
        let (last, snapshots) = (schedule.last(&sets), sets.iter().filter(|set| set.is_of(schedule)).count());
        // Only the leader knows why a snapshot stays, and asking the daemons takes time.
        if snapshots > schedule.keep as usize && reports.is_none() {
            reports = Some(daemon_reports::fetch(session, &map).await);
        }
        let state = if map.is_paused(schedule) {
            "paused"
        } else if schedule.is_behind(last, now) {
            "behind"
        } else if reports.as_ref().is_some_and(|reports| reports.show_blocked_expiry(&map, schedule)) {
            "not-expiring"
        } else {
            "ok"
        };
        let next = (!map.is_paused(schedule)).then(|| schedule.due(last, now));
        let (lu, group, name) = match &schedule.scope {
            SnapshotScope::Lu(id) => (Some(map.lu_name(id)), None, map.lu_name(id)),
            SnapshotScope::Group(name) => (None, Some(name), format!("group {name}")),
        };
        let [last_cell, next_cell] =
            [last, next].map(|time| time.map_or("-".to_owned(), |time| time.to_string()));
        let (every, keep) = (schedule.every, schedule.keep);
        rows.push(vec![
            name,
            every.to_string(),
            keep.to_string(),
            snapshots.to_string(),
            last_cell,
            next_cell,
            state.to_owned(),
        ]);
        entries.push(json!({
            "lu": lu, "group": group, "every": every, "every_s": every.seconds(), "keep": keep,
            "snapshots": snapshots, "last": last, "next": next, "state": state,
        }));
    }
    Ok(Reply::data(table(&COLUMNS, rows), entries))
}
