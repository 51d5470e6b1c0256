//! The end of former names. A renamed LU answers to its former name until something else has that name, or an
//! administrator ends it.

use std::collections::{BTreeMap, BTreeSet};

use super::check_not_migrating;
use crate::change::{Change, Draft, Refusal};
use crate::increment::Origin;
use crate::map::LusMap;
use crate::map::key::Key;
use crate::map::wire::Entity;
use crate::model::Lu;
use crate::value::id::{LuId, LuName};

/// Takes the former name `name` from every LU, because an image that is no LU has it now.
///
/// # Errors
/// [`Refusal::TooOld`].
pub fn end_former_name(map: &LusMap, origin: &Origin, name: &LuName) -> Result<Change, Refusal> {
    let mut draft = Draft::new(map, origin);
    for lu in map.lus().filter(|lu| lu.former_names.contains(name)) {
        let mut lu = lu.clone();
        lu.former_names.retain(|former| former != name);
        draft.put(&lu);
    }
    let why = format!("former name {name} ended: another image has it");
    draft.finish(why.clone(), why)
}

/// Ends all former names of an LU.
///
/// # Errors
/// [`Refusal::NoSuchLu`]; [`Refusal::Migrating`], because a migration is resumed under the name that it began with.
pub fn forget_names(map: &LusMap, origin: &Origin, name: &LuName) -> Result<Change, Refusal> {
    let lu = map.lu_named(name).ok_or_else(|| Refusal::NoSuchLu(name.clone()))?;
    if lu.former_names.is_empty() {
        return Ok(Change::Already { message: format!("logical unit '{name}' has no former names") });
    }
    check_not_migrating(lu)?;
    let names = Vec::from_iter(lu.former_names.iter().map(ToString::to_string)).join(", ");
    let mut draft = Draft::new(map, origin);
    draft.put(&lu.edited(|lu| lu.former_names.clear()));
    draft.finish(
        format!("lu forget-names {name}"),
        format!("logical unit '{name}' no longer answers to {names}"),
    )
}

impl Draft<'_> {
    /// Takes each name that an LU gets or gives up in this draft from the former names of all other LUs. The names that
    /// are given up count too, because earlier releases did not end a former name when it was taken.
    pub(in crate::change) fn end_reused_names(&mut self) {
        let map = self.map;
        let mut changed: BTreeMap<LuId, Option<Lu>> = BTreeMap::new();
        let mut users: BTreeMap<LuName, BTreeSet<LuId>> = BTreeMap::new();
        for (key, raw) in &self.changes {
            let Key::Lu(id) = key else { continue };
            let new = raw.as_deref().and_then(|raw| Lu::from_bytes(raw).ok());
            let names = [map.lu(id).map(Lu::name), new.as_ref().map(Lu::name)];
            if names[0] != names[1] {
                for name in names.into_iter().flatten() {
                    users.entry(name).or_default().insert(*id);
                }
            }
            changed.insert(*id, new);
        }
        if users.is_empty() {
            return;
        }
        let unchanged = map.lus().filter(|lu| !changed.contains_key(&lu.id));
        for lu in unchanged.chain(changed.values().flatten()) {
            let is_reused =
                |name: &LuName| users.get(name).is_some_and(|ids| ids.iter().any(|id| *id != lu.id));
            if lu.former_names.iter().any(is_reused) {
                let mut lu = lu.clone();
                lu.former_names.retain(|name| !is_reused(name));
                self.put(&lu);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::change::lu::remove;
    use crate::testing::{map_of, then, with_units};

    /// Builds what an earlier release could store: `edit` changes the first two LUs, and no former name ends.
    fn stored_map(edit: impl Fn(&mut Lu, &mut Lu)) -> (LusMap, [Lu; 2]) {
        let map = with_units(&map_of(&["a"]), 2);
        let mut lus: [Lu; 2] = Vec::from_iter(map.lus().cloned()).try_into().unwrap();
        let [first, second] = &mut lus;
        edit(first, second);
        let map = then(&map, 0, |map, origin| {
            let mut draft = Draft::new(map, origin);
            lus.iter().for_each(|lu| draft.put(lu));
            draft.finish(String::new(), String::new())
        });
        (map, lus)
    }

    #[test]
    fn name_that_was_reused_before_an_upgrade_ends_with_its_holder() {
        let (map, [_, holder]) = stored_map(|renamed, holder| renamed.former_names = vec![holder.name()]);
        assert_eq!(map.lu_named(&holder.name()), Some(&holder));
        let map = then(&map, 0, |map, origin| remove(map, origin, &holder.name(), true));
        assert_eq!(map.lu_named(&holder.name()), None);
    }

    #[test]
    fn former_name_of_two_lus_means_neither() {
        let name: LuName = "rbd/staging".parse().unwrap();
        let (map, _) = stored_map(|first, second| {
            first.former_names = vec![name.clone()];
            second.former_names = vec![name.clone()];
        });
        assert_eq!(map.lu_named(&name), None);
        let map = then(&map, 0, |map, origin| end_former_name(map, origin, &name));
        assert!(map.lus().all(|lu| lu.former_names.is_empty()));
    }
}
