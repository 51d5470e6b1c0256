//! Keeps a downgrade possible: between `lus upgrade start` and `lus upgrade finish`, the map uses only formats that the
//! old daemons support.
//!
//! The old daemons' writer level (map format version) is stored in a map flag, because older versions preserve unknown
//! flags but would drop an unknown field.

use prost::Message;

use super::{Change, Draft, Refusal};
use crate::increment::{KeyChange, Origin};
use crate::map::LusMap;
use crate::map::wire::pb;
use crate::model::{DaemonInstance, WRITER};
use crate::value::version::{is_older, order};

/// Prefix of the map flag that marks an upgrade in progress. The rest of the flag is the old daemons' writer level (map
/// format version).
const FLAG: &str = "upgrade-from-";
/// The writer level (map format version) of the first LUS release, whose daemons do not record their level in the map.
const FIRST_WRITER: u32 = 2;

/// Parses the writer level (map format version) from an `upgrade-from-N` flag. Returns `None` for other flags.
pub fn level_of(flag: &str) -> Option<u32> {
    flag.strip_prefix(FLAG)?.parse().ok()
}

impl LusMap {
    /// The highest writer level (map format version) that changes may use during an upgrade, so that a downgrade stays
    /// possible. `None` if no upgrade is in progress.
    pub fn upgrade_writer_limit(&self) -> Option<u32> {
        self.meta().flags.iter().filter_map(|flag| level_of(flag)).min()
    }
}

/// Starts an upgrade: limits the map to the formats of the oldest daemon, whether or not it is up.
///
/// # Errors
/// [`Refusal::TooOld`] if the map requires a newer version of LUS.
pub fn start(map: &LusMap, origin: &Origin) -> Result<Change, Refusal> {
    if map.upgrade_writer_limit().is_some() {
        return Ok(Change::Already { message: "an upgrade is already in progress".to_owned() });
    }
    let level = map.daemons().map(|daemon| daemon.writer.max(FIRST_WRITER)).min().unwrap_or(WRITER);
    let mut meta = map.meta().clone();
    meta.flags.insert(format!("{FLAG}{level}"));
    let mut draft = Draft::new(map, origin);
    draft.put(&meta);
    let message = "upgrade started: daemons can be downgraded until lus upgrade finish";
    draft.finish("upgrade start".to_owned(), message.to_owned())
}

/// Finishes an upgrade and allows all map formats. Fails while a daemon is older than `own`, the caller's version,
/// unless `force` is set.
///
/// # Errors
/// [`Refusal::NotUpgraded`]; [`Refusal::TooOld`] if the map requires a newer version of LUS.
pub fn finish(map: &LusMap, origin: &Origin, own: &str, force: bool) -> Result<Change, Refusal> {
    let old: Vec<_> = outdated(map, own).map(|daemon: &DaemonInstance| daemon.id.clone()).collect();
    if !old.is_empty() && !force {
        return Err(Refusal::NotUpgraded(old));
    }
    let features = match old.is_empty() {
        true => "all features can be used",
        false => "some daemons have an older version; see lus upgrade status",
    };
    let mut meta = map.meta().clone();
    meta.flags.retain(|flag| level_of(flag).is_none());
    if meta.flags == map.meta().flags {
        return Ok(Change::Already { message: format!("no upgrade is in progress: {features}") });
    }
    let mut draft = Draft::new(map, origin);
    draft.put(&meta);
    draft.finish("upgrade finish".to_owned(), format!("upgrade finished: {features}"))
}

/// During an upgrade, rejects changes that would leave a map entry in a format that the old daemons cannot modify. An
/// entry that already had such a format may keep it.
pub(super) fn check_downgradable(map: &LusMap, changes: &[KeyChange]) -> Result<(), Refusal> {
    let Some(kept) = map.upgrade_writer_limit() else { return Ok(()) };
    let level = |raw: &Option<Vec<u8>>| {
        raw.as_deref().and_then(|raw| pb::AnyEntity::decode(raw).ok()).map_or(0, |entity| entity.min_writer)
    };
    match changes.iter().any(|change| level(&change.new) > kept.max(level(&change.old))) {
        true => Err(Refusal::Upgrading),
        false => Ok(()),
    }
}

/// The newest LUS version among `own`, the caller's version, and the daemons that are up.
pub(crate) fn newest<'a>(map: &'a LusMap, own: &'a str) -> &'a str {
    let up = map.daemons().filter(|daemon| daemon.state.is_up());
    up.map(|daemon| daemon.version.as_str()).chain([own]).max_by_key(|version| order(version)).unwrap_or(own)
}

/// The daemons, up or not, whose version is older than the newest one.
pub(crate) fn outdated<'a>(map: &'a LusMap, own: &'a str) -> impl Iterator<Item = &'a DaemonInstance> {
    let newest = newest(map, own);
    map.daemons().filter(move |daemon| is_older(&daemon.version, newest))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::change::{group, target};
    use crate::testing::{START, id, led_by, map_of, origin, registered, then, with_units, without};
    use crate::value::id::Iqn;

    fn store() -> Iqn {
        "iqn.2026-11.com.example:store".parse().unwrap()
    }

    /// A map with daemons a and b, where b runs an older version with the given writer level.
    fn mixed(writer: u32) -> LusMap {
        let map = then(&map_of(&["a", "b"]), 0, |map, origin| target::create(map, origin, &store(), false));
        then(&map, 0, |map, origin| {
            let mut draft = Draft::new(map, origin);
            let b = map.daemon(&id("b")).unwrap().clone();
            draft.put(&DaemonInstance { writer, version: "0.1".to_owned(), ..b });
            draft.finish(String::new(), String::new())
        })
    }

    fn upgraded(map: &LusMap) -> LusMap {
        registered(map, "b", "10.0.0.9:0/2".parse().unwrap())
    }

    /// Adds the empty host group `esx`. Host groups require writer level 5.
    fn add_group(map: &LusMap, origin: &Origin) -> Result<Change, Refusal> {
        let quarantine = group::QuarantineContext { logins: &crate::Logins::default(), deleted: false };
        group::add(map, origin, &store(), &"esx".parse().unwrap(), &[], quarantine)
    }

    fn now(map: &LusMap) -> Origin {
        origin(map.epoch().next(), START)
    }

    #[test]
    fn map_change_that_needs_a_newer_writer_level_is_refused_until_the_upgrade_is_finished() {
        let started = upgraded(&then(&mixed(0), 0, start));
        assert_eq!(started.upgrade_writer_limit(), Some(FIRST_WRITER));
        assert!(matches!(start(&started, &now(&started)), Ok(Change::Already { .. })), "the level stays");
        assert_eq!(add_group(&started, &now(&started)), Err(Refusal::Upgrading));
        assert_eq!(with_units(&started, 1).lus().count(), 1, "old formats are written");
        let finished = then(&started, 0, |map, origin| finish(map, origin, "1", false));
        assert_eq!(then(&finished, 0, add_group).all_groups().count(), 1);
        assert!(matches!(finish(&finished, &now(&finished), "1", false), Ok(Change::Already { .. })));
    }

    #[test]
    fn host_group_can_be_added_during_an_upgrade_only_if_the_oldest_daemon_supports_groups() {
        for (writer, allowed) in [(4, false), (5, true)] {
            let started = then(&mixed(writer), 0, start);
            assert_eq!(add_group(&started, &now(&started)).is_ok(), allowed, "{writer}");
        }
    }

    #[test]
    fn target_that_already_needs_a_newer_writer_level_can_be_changed_during_an_upgrade() {
        let started = then(&then(&mixed(0), 0, add_group), 0, start);
        let opened = then(&started, 0, |map, origin| {
            let mut draft = Draft::new(map, origin);
            draft.put(&crate::Target { open: true, ..map.target(&store()).unwrap().clone() });
            draft.finish(String::new(), String::new())
        });
        assert!(opened.target(&store()).unwrap().min_writer > FIRST_WRITER);
    }

    #[test]
    fn upgrade_cannot_finish_without_force_while_an_old_daemon_is_in_the_map_even_if_down() {
        let started = led_by(&then(&mixed(0), 0, start), "a");
        for map in [without(&started, "b"), started] {
            assert_eq!(finish(&map, &now(&map), "1", false), Err(Refusal::NotUpgraded(vec![id("b")])));
            let forced = finish(&map, &now(&map), "1", true).unwrap();
            assert!(forced.message().contains("have an older version"), "{}", forced.message());
            assert_eq!(
                then(&map, 0, |map, origin| finish(map, origin, "1", true)).upgrade_writer_limit(),
                None
            );
        }
    }
}
