//! Health checks for the map as a whole: the map is disabled, was replaced by an older copy, uses pools that a
//! daemon's cephx caps do not cover, or has daemons of several versions.

use crate::backup::EPOCHS_SKIPPED;
use crate::change::upgrade::{newest, outdated};
use crate::health::code::Code;
use crate::health::{Detail, HealthCheck, MissingCaps, Subject};
use crate::map::LusMap;
use crate::record::LuRecord;
use crate::value::id::Epoch;

pub(super) fn disabled(map: &LusMap) -> Option<HealthCheck> {
    if map.meta().is_enabled() {
        return None;
    }
    let code = Code::MapDisabled;
    let text = format!("{}; {}", code.cause(), code.remedy());
    HealthCheck::from_details(code, vec![Detail::new(Subject::Cluster, text)])
}

/// Detects that the map was replaced by an older copy, because a daemon or an LU's ownership record has seen a later
/// epoch. `unknown` holds the records of LUs that are not in the map: either the map has lost those LUs, or `lus lu rm`
/// is about to remove the records.
pub(super) fn stale(map: &LusMap, newest: Option<Epoch>, unknown: &[LuRecord]) -> Option<HealthCheck> {
    let mut detail = Vec::new();
    if let Some(newest) = newest.filter(|newest| *newest > map.epoch()) {
        let text = format!("a daemon has seen epoch {newest}, but the map is at epoch {}", map.epoch());
        detail.push(Detail::new(Subject::Cluster, text).with_occurrence(newest).with_occurrence(map.epoch()));
    }
    let forgotten = unknown.iter().filter_map(|record| {
        let holder = record.state.holder()?;
        // Restoring a map backup drops the LUs created after the backup, but leaves their ownership records behind.
        let is_before_restore = map.epoch().0.saturating_sub(holder.up_from.0) >= EPOCHS_SKIPPED;
        (holder.up_from > map.epoch() || (map.lus().next().is_none() && !is_before_restore)).then(|| {
            let text = format!("logical unit {} is not in the map, and {holder} held it", record.lu);
            Detail::new(Subject::Lu(record.lu), text).with_occurrence(&holder.addr)
        })
    });
    detail.extend(forgotten);
    if detail.is_empty() {
        return None;
    }
    let is_configured = map.lus().next().is_some() || map.targets().next().is_some();
    let confirm = if is_configured { " --confirm replace-map" } else { "" };
    let remedies = [
        "to restore the correct map: lus map restore FILE".to_owned() + confirm,
        "only if you have no backup, log the hosts out and restart the daemons, as doc/backup.md describes"
            .to_owned(),
    ];
    detail.extend(remedies.map(|text| Detail::new(Subject::Cluster, text)));
    HealthCheck::from_details(Code::MapLost, detail)
}

pub(super) fn missing_caps(missing: &[MissingCaps]) -> Option<HealthCheck> {
    let detail = missing.iter().map(|MissingCaps { daemon, pool, remedy }| {
        let text =
            format!("the capabilities of client.lus.{daemon} do not reach pool '{pool}'; run: {remedy}");
        Detail::new(Subject::Daemon(daemon.to_string()), text).with_occurrence(pool)
    });
    HealthCheck::from_details(Code::DaemonCaps, detail.collect())
}

/// During an upgrade, its flag is reported instead.
pub(super) fn old_daemons(map: &LusMap) -> Option<HealthCheck> {
    let old = outdated(map, "").filter(|it| it.state.is_up() && map.upgrade_writer_limit().is_none());
    let detail = old.map(|it| {
        let text =
            format!("lus.{} runs version {}, and the newest daemon {}", it.id, it.version, newest(map, ""));
        Detail::new(Subject::Daemon(it.id.to_string()), text).with_occurrence(&it.version)
    });
    HealthCheck::from_details(Code::DaemonOldVersion, detail.collect())
}
