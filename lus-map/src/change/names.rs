//! Keeps [extended iSCSI names](crate::Iqn::is_extended) out of the map while it is read by older LUS releases, which
//! cannot parse them.
//!
//! The map requires a feature flag while any key contains such a name. Adding the first one is rejected while an older
//! daemon is in the map, or while an unfinished upgrade still allows a downgrade.

use super::{Draft, Refusal};
use crate::map::LusMap;
use crate::map::key::Key;
use crate::map::wire::Entity;
use crate::model::EXTENDED_NAMES;
use crate::model::Meta;
use crate::value::id::Iqn;

/// The lowest writer level (map format version) that supports extended iSCSI names.
const EXTENDED_NAMES_WRITER: u32 = 7;

impl Draft<'_> {
    /// Sets the map's `EXTENDED_NAMES` feature flag when the first extended iSCSI name is added, and clears the flag
    /// when the last one is removed.
    pub(super) fn require_extended_names(&mut self) -> Result<(), Refusal> {
        let changed = || self.changes.iter().filter_map(|(key, new)| Some((key.extended_name()?, new)));
        let written = changed().find_map(|(name, new)| new.as_ref().map(|_| name));
        let is_kept = |key: &Key| key.extended_name().is_some() && !self.changes.contains_key(key);
        let required = match (written, self.map.meta().required_features.contains(EXTENDED_NAMES)) {
            (Some(name), false) => all_daemons_can_read(self.map, name).map(|()| true)?,
            (None, true) if changed().next().is_some() => {
                self.map.raw_entries().any(|(key, _)| is_kept(&key))
            }
            _ => return Ok(()),
        };
        let drafted = self.changes.get(&Key::Meta).and_then(|raw| Meta::from_bytes(raw.as_deref()?).ok());
        let mut meta = drafted.unwrap_or_else(|| self.map.meta().clone());
        let differs = match required {
            true => meta.required_features.insert(EXTENDED_NAMES.to_owned()),
            false => meta.required_features.remove(EXTENDED_NAMES),
        };
        if differs {
            self.put(&meta);
        }
        Ok(())
    }
}

/// Checks that every daemon is new enough to parse the extended iSCSI name `name`. Daemons that are down count too,
/// because they would be unable to read the map when they restart.
pub(crate) fn all_daemons_can_read(map: &LusMap, name: &Iqn) -> Result<(), Refusal> {
    let old = map.daemons().filter(|daemon| daemon.writer < EXTENDED_NAMES_WRITER);
    let daemons: Vec<_> = old.map(|daemon| daemon.id.clone()).collect();
    if !daemons.is_empty() {
        return Err(Refusal::NameNeedsUpgrade { name: name.clone(), daemons });
    }
    match map.upgrade_writer_limit() {
        Some(kept) if kept < EXTENDED_NAMES_WRITER => Err(Refusal::Upgrading),
        _ => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::change::{host, target, upgrade};
    use crate::model::DaemonInstance;
    use crate::testing::{START, id, led_by, map_of, origin, then, without};

    const STORE: &str = "iqn.2026-11.com.example:store";
    const AIX: &str = "iqn.localhost.hostid.7f000001";
    const TGT: &str = "iqn.2016.03.example:store";

    fn iqn(text: &str) -> Iqn {
        text.parse().unwrap()
    }

    fn with_store() -> LusMap {
        then(&map_of(&["a", "b"]), 0, |map, origin| target::create(map, origin, &iqn(STORE), false))
    }

    fn with_writer_of_b(map: &LusMap, writer: u32) -> LusMap {
        then(map, 0, |map, origin| {
            let mut draft = Draft::new(map, origin);
            draft.put(&DaemonInstance { writer, ..map.daemon(&id("b")).unwrap().clone() });
            draft.finish(String::new(), String::new())
        })
    }

    fn is_required(map: &LusMap) -> bool {
        map.meta().required_features.contains(EXTENDED_NAMES)
    }

    #[test]
    fn map_requires_the_extended_names_feature_only_while_it_has_a_non_rfc_iscsi_name() {
        let map = with_store();
        assert!(!is_required(&map));
        let map = then(&map, 0, |map, origin| host::add(map, origin, &iqn(STORE), &iqn(AIX)));
        assert!(is_required(&map));
        let map = then(&map, 0, |map, origin| target::create(map, origin, &iqn(TGT), false));
        let map = then(&map, 0, |map, origin| target::remove(map, origin, &iqn(STORE), true));
        assert!(is_required(&map), "one name is left");
        assert!(!is_required(&then(&map, 0, |map, origin| target::remove(map, origin, &iqn(TGT), false))));
    }

    #[test]
    fn non_rfc_iscsi_names_are_stored_under_omap_keys_with_the_prefix_ext() {
        let map = then(&with_store(), 0, |map, origin| host::add(map, origin, &iqn(STORE), &iqn(AIX)));
        let entries: Vec<_> = map.raw_entries().map(|(key, raw)| (key.to_string(), raw)).collect();
        assert!(entries.iter().any(|(key, _)| *key == format!("ext.host.{STORE}/{AIX}")));
        let entries = entries.iter().map(|(key, raw)| (key.as_str(), *raw));
        let loaded = LusMap::decode(map.epoch(), map.modified(), entries).unwrap();
        assert!(loaded.admits(&iqn(STORE), &iqn(AIX)));
        for other_spelling in [format!("target.{TGT}"), format!("ext.target.{STORE}")] {
            assert!(other_spelling.parse::<Key>().is_err(), "{other_spelling}");
        }
    }

    #[test]
    fn non_rfc_iscsi_names_are_refused_with_an_old_daemon_or_an_unfinished_upgrade() {
        let add =
            |map: &LusMap, name| host::add(map, &origin(map.epoch().next(), START), &iqn(STORE), &iqn(name));
        let mixed = with_writer_of_b(&with_store(), EXTENDED_NAMES_WRITER - 1);
        let refusal = Refusal::NameNeedsUpgrade { name: iqn(AIX), daemons: vec![id("b")] };
        assert_eq!(add(&mixed, AIX), Err(refusal.clone()));
        assert_eq!(add(&without(&led_by(&mixed, "a"), "b"), AIX), Err(refusal), "it is down");
        assert!(add(&mixed, "iqn.1994-05.com.redhat:web1").is_ok());
        let upgraded = with_writer_of_b(&then(&mixed, 0, upgrade::start), EXTENDED_NAMES_WRITER);
        assert_eq!(add(&upgraded, AIX), Err(Refusal::Upgrading));
        assert!(add(&then(&upgraded, 0, |map, origin| upgrade::finish(map, origin, "0", true)), AIX).is_ok());
    }
}
