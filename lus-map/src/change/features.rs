//! Keeps a required feature in the map exactly while some entry uses it, so that older versions of LUS, which would
//! ignore the entry or break its rules, refuse to load the map.

use super::{Draft, Refusal};
use crate::map::LusMap;
use crate::map::features::{DERIVED_FEATURES, Feature};
use crate::map::key::Key;
use crate::map::wire::Entity;
use crate::model::Meta;
use crate::value::id::DaemonId;

impl Feature {
    /// Checks that every daemon can read a map with this feature. Daemons that are down count too, because they could
    /// not start again.
    pub(crate) fn check_daemons(&self, map: &LusMap) -> Result<(), Refusal> {
        require_writer(map, self.writer, self.label, self.release)
    }
}

/// Checks that every daemon has the level `writer`, which `release` introduced for `feature`.
pub(super) fn require_writer(
    map: &LusMap,
    writer: u32,
    feature: &'static str,
    release: &'static str,
) -> Result<(), Refusal> {
    let old = map.daemons().filter(|daemon| daemon.writer < writer);
    let daemons: Vec<DaemonId> = old.map(|daemon| daemon.id.clone()).collect();
    match map.upgrade_writer_limit() {
        Some(limit) if limit < writer => Err(Refusal::Upgrading),
        _ if !daemons.is_empty() => Err(Refusal::FeatureNeedsUpgrade { feature, release, daemons }),
        _ => Ok(()),
    }
}

impl Draft<'_> {
    /// Adds the features that this change starts to use, and removes those whose last use it removes.
    pub(super) fn require_derived_features(&mut self) -> Result<(), Refusal> {
        for feature in &DERIVED_FEATURES {
            let uses = |key: &Key, raw: Option<&[u8]>| raw.is_some_and(|raw| (feature.is_used_by)(key, raw));
            let is_written = self.changes.iter().any(|(key, new)| uses(key, new.as_deref()));
            let is_required = self.map.meta().required_features.contains(feature.name);
            let stays = || {
                !self.changes.keys().any(|key| uses(key, self.map.raw(key)))
                    || self
                        .map
                        .raw_entries()
                        .any(|(key, raw)| !self.changes.contains_key(&key) && uses(&key, Some(raw)))
            };
            let is_needed = is_written || (is_required && stays());
            if is_needed && !is_required {
                feature.check_daemons(self.map)?;
            }
            let drafted = self.changes.get(&Key::Meta).and_then(|raw| Meta::from_bytes(raw.as_deref()?).ok());
            let meta = drafted.as_ref().unwrap_or(self.map.meta());
            if meta.required_features.contains(feature.name) != is_needed {
                let mut meta = meta.clone();
                match is_needed {
                    true => meta.required_features.insert(feature.name.to_owned()),
                    false => meta.required_features.remove(feature.name),
                };
                self.put(&meta);
            }
        }
        Ok(())
    }
}
