//! Cluster health checks in the style of `ceph health`. Each has a code, a severity, a summary, and one detail line per
//! affected object.
//!
//! [`assemble()`] is the only function that combines checks. It decides by codes and by the typed fields of each
//! [`Detail`], never by the wording of a message.

mod assemble;
pub mod code;
mod crashes;
mod detail;
mod failover;
mod images;
pub mod limits;
mod location;
mod map_state;
mod mute;
mod numbers;
mod observations;
pub mod overview;
mod paths;
mod reports;

use std::borrow::Cow;
use std::collections::HashSet;
use std::fmt;
use std::time::Duration;

use serde::{Serialize, Serializer};

use crate::change::upgrade;
use crate::command;
use crate::health::code::Code;
use crate::map::LusMap;
use crate::model::flag::Flag;
use crate::model::{DaemonInstance, FLAPPING_WINDOW, InstanceState, Lu, Placement};
use crate::operation::Operation;
use crate::record::{LuRecord, LuState};
use crate::value::id::{ClientAddr, LuId, LuName};
use crate::value::time::Timestamp;

pub use self::assemble::assemble;
pub use self::detail::{Detail, Subject};
pub use self::mute::{MUTES_OBJECT, Mute};
pub use self::observations::{
    CopyLag, ForeignLock, LuStatus, MissingCaps, MissingCopy, Observations, Resync, Startup,
};
pub use self::reports::DaemonReports;

/// How long an LU may remain unserved after it was assigned to a daemon before a health check is raised. Long enough
/// for a planned change of owner (a handover) that uses its full timeout.
pub const SERVE_GRACE: Duration = Duration::from_secs(35);

/// How long an LU must stay unserved before it is reported, once [`SERVE_GRACE`] is over. Its owner may only be reopening
/// the image.
pub const REOPEN_TIME: Duration = Duration::from_secs(3);

/// The severity of a health check.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Severity {
    /// `HEALTH_WARN`: the problem needs attention, but nothing is lost yet.
    Warn,
    /// `HEALTH_ERR`: the problem blocks I/O or service.
    Err,
}

impl Severity {
    /// Ceph's name for the severity: `HEALTH_WARN` or `HEALTH_ERR`.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Warn => "HEALTH_WARN",
            Self::Err => "HEALTH_ERR",
        }
    }

    /// The short form used in health details: `WRN` or `ERR`.
    pub fn tag(self) -> &'static str {
        match self {
            Self::Warn => "WRN",
            Self::Err => "ERR",
        }
    }
}

impl fmt::Display for Severity {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.as_str())
    }
}

impl Serialize for Severity {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.serialize_str(self.as_str())
    }
}

/// A raised health check.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct HealthCheck {
    /// The stable identifier of the check, such as `LUS_DAEMON_DOWN`.
    pub code: Cow<'static, str>,
    /// The check's severity.
    pub severity: Severity,
    /// One-line summary, such as `1 daemons are down`.
    pub summary: String,
    /// One line per affected object.
    pub detail: Vec<Detail>,
}

impl HealthCheck {
    /// Builds the check for `code` with the given detail lines. Returns `None` if there are none.
    pub fn from_details(code: Code, detail: Vec<Detail>) -> Option<Self> {
        let summary = code.summary(detail.len());
        (!detail.is_empty()).then(|| Self {
            code: code.name().into(),
            severity: code.severity(),
            summary,
            detail,
        })
    }

    /// The messages of the detail lines.
    pub fn lines(&self) -> Vec<&str> {
        self.detail.iter().map(|detail| detail.text.as_str()).collect()
    }

    fn is(&self, code: Code) -> bool {
        self.code == code.name()
    }
}

/// Formats the check like `ceph health detail`.
impl fmt::Display for HealthCheck {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "[{}] {}: {}", self.severity.tag(), self.code, self.summary)?;
        self.detail.iter().try_for_each(|line| write!(f, "\n    {line}"))
    }
}

/// The overall status: `HEALTH_OK`, or the highest severity among `checks`.
pub fn status(checks: &[HealthCheck]) -> &'static str {
    checks.iter().map(|check| check.severity).max().map_or("HEALTH_OK", Severity::as_str)
}

/// Like [`assemble()`], for a caller that has read only the map and the LUs' ownership records. `records` may include
/// removed LUs.
pub fn health(
    map: &LusMap,
    records: impl IntoIterator<Item = (LuId, Option<LuRecord>)>,
    now: Timestamp,
) -> Vec<HealthCheck> {
    assemble(map, &Observations { unserved: unserved(map, records, now), ..Observations::default() }, now)
}

fn daemon_down(map: &LusMap) -> Option<HealthCheck> {
    let down: Vec<&DaemonInstance> = map.daemons().filter(|daemon| !daemon.state.is_up()).collect();
    let detail = down.iter().map(|daemon| {
        let how = match daemon.state {
            InstanceState::Retired { .. } => "shut down cleanly in",
            _ => "is down since",
        };
        let (id, epoch) = (&daemon.id, daemon.state.down_at().unwrap_or_default());
        let text = format!(
            "lus.{id} {how} epoch {epoch}; start it, or remove it permanently: {}",
            command!("lus daemon rm {}", id)
        );
        Detail::new(Subject::Daemon(id.to_string()), text).with_occurrence(epoch)
    });
    let detail: Vec<Detail> = detail.collect();
    let none_up = map.daemons().all(|daemon| !daemon.state.is_up());
    let check = HealthCheck::from_details(Code::DaemonDown, detail)?;
    Some(HealthCheck { severity: if none_up { Severity::Err } else { check.severity }, ..check })
}

fn daemon_flapping(map: &LusMap, now: Timestamp) -> Option<HealthCheck> {
    let flapping = map.daemons().filter(|daemon| daemon.is_flapping(now));
    let minutes = FLAPPING_WINDOW.as_secs() / 60;
    let held = if map.is_set(Flag::NoOut) {
        "not held back, as noout is set".to_owned()
    } else {
        format!("held back for {minutes} minutes")
    };
    let detail: Vec<Detail> = flapping
        .map(|daemon| {
            let last = daemon.downs.last().copied().unwrap_or_default();
            let text = format!("lus.{} went down repeatedly, last at {last}: {held}", daemon.id);
            Detail::new(Subject::Daemon(daemon.id.to_string()), text).with_occurrence(last.0)
        })
        .collect();
    HealthCheck::from_details(Code::DaemonFlapping, detail)
}

fn no_leader(map: &LusMap) -> Option<HealthCheck> {
    if !map.daemons().any(|daemon| daemon.state.is_up()) {
        return None;
    }
    let why = match map.leader() {
        None => Detail::new(Subject::Cluster, "there is no leader"),
        Some(leader) => match map.instance(&leader.daemon, leader.up_from) {
            Some(daemon) if daemon.state.is_up() => return None,
            _ => Detail::new(
                Subject::Daemon(leader.daemon.to_string()),
                format!("the last leader, {}, is not up", leader.instance()),
            ),
        },
    };
    HealthCheck::from_details(Code::NoLeader, vec![why])
}

fn flag_set(map: &LusMap) -> Option<HealthCheck> {
    let set: Vec<&str> = map.meta().flags.iter().map(String::as_str).collect();
    let (upgrades, flags): (Vec<&str>, Vec<&str>) =
        set.iter().partition(|name| upgrade::level_of(name).is_some());
    let parts = [
        (!flags.is_empty()).then(|| format!("{} flag(s) set", flags.join(","))),
        (!upgrades.is_empty()).then(|| "an upgrade is in progress".to_owned()),
    ];
    let summary = Vec::from_iter(parts.into_iter().flatten()).join("; ");
    let help = |name: &&str| {
        match name.parse::<Flag>() {
        Ok(flag) => format!("{flag}: {}; to clear the flag, run: lus unset {flag}", flag.help()),
        Err(_) if upgrade::level_of(name).is_some() => {
            "upgrade: new features are disabled so that daemons can be downgraded; when done, run: lus upgrade finish".to_owned()
        }
        Err(_) => format!("{name}: set by a newer version"),
    }
    };
    let detail = set.iter().map(|name| Detail::new(Subject::Flag((*name).to_owned()), help(name)));
    let check = HealthCheck::from_details(Code::FlagSet, detail.collect())?;
    Some(HealthCheck { summary, ..check })
}

fn lu_no_owner(map: &LusMap) -> Option<HealthCheck> {
    let why = |lu: &Lu| match map.placement(&lu.id) {
        None => Some(Detail::new(Subject::Lu(lu.id), format!("{} has no owner", lu.name()))),
        Some(placement) => {
            let up = map.daemon(&placement.owner).is_some_and(|daemon| daemon.state.is_up());
            (!up).then(|| {
                let text = format!("{} is placed on lus.{}, which is not up", lu.name(), placement.owner);
                Detail::new(Subject::Lu(lu.id), text).with_occurrence(&placement.owner)
            })
        }
    };
    let detail: Vec<Detail> = map.lus().filter(|lu| !lu.released).filter_map(why).collect();
    HealthCheck::from_details(Code::LuNoOwner, detail)
}

fn lu_released(map: &LusMap) -> Option<HealthCheck> {
    let released = map.lus().filter(|lu| lu.released && lu.trashed.is_none());
    let detail = released.map(|lu| {
        let name = lu.name();
        if let Some(remedy) = map.disk_group_of(&lu.id).and_then(crate::DiskGroup::rollback_command) {
            return Detail::new(
                Subject::Lu(lu.id),
                format!("{name} is released for the rollback of its group; to finish it: {remedy}"),
            );
        }
        let blocks_reacquire = |kind: Operation| {
            !matches!(kind, Operation::Release | Operation::Reacquire)
                && !Operation::Reacquire.rule().concurrent.contains(&kind)
        };
        let running = lu.operations.iter().find(|it| it.kind().is_some_and(blocks_reacquire));
        match (&lu.migration, running) {
            (None, Some(running)) => {
                let (operation, remedy) = (&running.operation, &running.command);
                let text = format!(
                    "{name} is released until its '{operation}' ends; if no command is running: {remedy}"
                );
                Detail::new(Subject::Lu(lu.id), text)
            }
            (None, None) => {
                let remedy = command!("lus lu reacquire {}", name);
                Detail::new(Subject::Lu(lu.id), format!("{name} is released; to serve it again: {remedy}"))
            }
            (Some(migration), _) => {
                let (to, remedy) = (&migration.to, migration.command(&name));
                let text = format!("{name} is released during its migration to {to}; to resume: {remedy}");
                Detail::new(Subject::Lu(lu.id), text).with_occurrence(to)
            }
        }
    });
    HealthCheck::from_details(Code::LuReleased, detail.collect())
}

/// Reports LUs that are marked [suspect](crate::Lu::suspect) because a daemon hung while opening their image. The mark
/// stays until a daemon has opened the image again.
fn lu_suspect(map: &LusMap) -> Option<HealthCheck> {
    let detail = map.lus().filter(|lu| lu.suspect && !lu.released).filter_map(|lu| {
        let (name, owner) = (lu.name(), &map.placement(&lu.id)?.owner);
        let text = format!(
            "{name} is placed on lus.{owner}, and a daemon hung while it opened the image; check the image with {}; \
             to reopen it, unmount it and run: {}",
            command!("rbd info {}", name),
            command!("lus lu release {} && lus lu reacquire {}", name, name)
        );
        Some(Detail::new(Subject::Lu(lu.id), text).with_occurrence(owner))
    });
    HealthCheck::from_details(Code::LuSuspect, detail.collect())
}

fn lu_migrating(map: &LusMap) -> Option<HealthCheck> {
    let served = map.lus().filter(|lu| !lu.released);
    let detail = served.filter_map(|lu| {
        let (name, migration) = (lu.name(), lu.migration.as_ref()?);
        let command = migration.command(&name);
        let has_switched = name == LuName::Rbd(migration.to.clone());
        let text = match has_switched {
            _ if migration.abort.is_some() => {
                format!("the migration of {name} is being aborted; if no command is running: {command}")
            }
            true => {
                format!("some data of {name} is still in another pool; if no command is running: {command}")
            }
            false => format!(
                "{name} has an unfinished migration to {}; if no command is running: {command}",
                migration.to
            ),
        };
        let detail = Detail::new(Subject::Lu(lu.id), text).with_occurrence(&migration.to);
        Some(detail.with_occurrence(has_switched).with_occurrence(migration.abort.is_some()))
    });
    HealthCheck::from_details(Code::LuMigrating, detail.collect())
}

/// Reports operations in the map whose `lus` command was interrupted: the command's RADOS client is in `silent`, the
/// list of unresponsive clients. Interrupted migrations have their own health check.
fn interrupted(map: &LusMap, silent: &[ClientAddr]) -> Option<HealthCheck> {
    let mut detail = Vec::new();
    for lu in map.lus() {
        let migrates = |by: &ClientAddr| lu.migration.as_ref().is_some_and(|migration| migration.by == *by);
        for running in lu.operations.iter().filter(|it| silent.contains(&it.by) && !migrates(&it.by)) {
            let abandon = match map.disk_group_of(&lu.id).filter(|group| group.rollback.is_some()) {
                Some(group) => command!("lus lu group rm {} --yes-i-really-mean-it", group.name),
                None => command!("lus lu op clear {}", lu.name()),
            };
            let text = format!(
                "{}: '{}' started at {} and was interrupted; to resume it: {}; to abandon it: {abandon}",
                lu.name(),
                running.operation,
                running.since,
                running.command,
            );
            detail.push(Detail::new(Subject::Lu(lu.id), text).with_occurrence(running.since.0));
        }
    }
    HealthCheck::from_details(Code::LuOperation, detail)
}

/// Lists the LUs that, according to their ownership `records`, are still not served by their assigned daemon after
/// `SERVE_GRACE`.
pub fn unserved(
    map: &LusMap,
    records: impl IntoIterator<Item = (LuId, Option<LuRecord>)>,
    now: Timestamp,
) -> Vec<Detail> {
    records.into_iter().filter_map(|(id, record)| why_not_served(map, &id, record.as_ref(), now)).collect()
}

/// Reports the LUs that are not served. Skips those whose image is locked by a client outside LUS, which other health
/// checks cover.
fn not_served(seen: &Observations) -> Option<HealthCheck> {
    let locked: HashSet<LuId> =
        seen.lus.iter().filter(|lu| lu.foreign_lock.is_some()).map(|lu| lu.id).collect();
    let detail =
        seen.unserved.iter().filter(|detail| detail.inferred_lu().is_none_or(|lu| !locked.contains(&lu)));
    HealthCheck::from_details(Code::LuNotServed, detail.cloned().collect())
}

/// Explains why an LU is not served, if its owner is up and has had `SERVE_GRACE` to start serving it.
fn why_not_served(map: &LusMap, id: &LuId, record: Option<&LuRecord>, now: Timestamp) -> Option<Detail> {
    let (lu, placement) =
        (map.lu(id).filter(|lu| !lu.released && !map.is_suspension_enforced(id))?, map.placement(id)?);
    let owner = map.daemon(&placement.owner).filter(|daemon| daemon.state.is_up())?;
    let fresh = |since: Timestamp| since.distance(now) < SERVE_GRACE;
    if fresh(placement.moved) || fresh(owner.registered) || is_served(record, placement, owner) {
        return None;
    }
    let text = format!("{} is placed on lus.{}, but {}", lu.name(), placement.owner, describe_holder(record));
    let detail = Detail::new(Subject::Lu(*id), text).with_occurrence(&placement.owner);
    Some(match record.and_then(|record| record.state.holder()) {
        Some(holder) => detail.with_occurrence(&holder.addr),
        None => detail,
    })
}

/// Describes which daemon holds the LU's lock, according to the LU's ownership record.
fn describe_holder(record: Option<&LuRecord>) -> String {
    match record.map(|record| &record.state) {
        None | Some(LuState::New) => "no daemon has ever held it".to_owned(),
        Some(LuState::Serving { holder }) => format!("{holder} holds it"),
        Some(LuState::Moving { from, to }) => format!("{from} holds it and is handing it over to lus.{to}"),
        Some(LuState::Released) => "no daemon has held it since it was released".to_owned(),
        Some(LuState::Lost { holder }) => format!("{holder} lost it"),
    }
}

fn is_served(record: Option<&LuRecord>, placement: &Placement, owner: &DaemonInstance) -> bool {
    match record.map(|record| &record.state) {
        Some(LuState::Serving { holder } | LuState::Moving { from: holder, .. }) => {
            holder.daemon == placement.owner && holder.up_from == owner.up_from
        }
        _ => false,
    }
}

#[cfg(test)]
mod tests;
