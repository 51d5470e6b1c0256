//! What becomes of a unit's image: it is renamed, let go of, taken back.

use crate::change::{Change, Draft, Refusal};
use crate::id::{ClientAddr, ImageSpec, LuId, LuName};
use crate::increment::Origin;
use crate::map::LusMap;
use crate::model::{Backend, FORMER_NAMES_MAX, Lu, Migration};
use crate::time::Timestamp;

/// Where the image of a unit was found.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Found {
    /// The unit.
    pub lu: LuId,
    /// The image's id, by which it was looked for.
    pub image_id: String,
    /// What it is called now.
    pub image: ImageSpec,
    /// The number of its pool.
    pub pool_id: u64,
}

/// Takes over what images are called now. Several at once, since they may have exchanged their names. Who has a name that is another's now, and
/// was not found itself, keeps it, and the other one waits.
///
/// # Errors
/// [`Refusal::TooMany`].
pub fn found(map: &LusMap, origin: &Origin, found: &[Found]) -> Result<Change, Refusal> {
    let mut units: Vec<Lu> = found.iter().filter_map(|found| renamed(map, found)).collect();
    while let Some(at) = units.iter().position(|unit| is_held(map, &units, unit)) {
        units.remove(at);
    }
    let mut draft = Draft::new(map, origin);
    units.iter().for_each(|unit| draft.put(unit));
    let names: Vec<String> = units
        .iter()
        .filter_map(|unit| {
            let before = map.lu(&unit.id)?.name();
            (before != unit.name()).then(|| format!("{before} is {}", unit.name()))
        })
        .collect();
    let why = match names.as_slice() {
        [] => "images: pools noted".to_owned(),
        names => format!("renamed: {}", names.join(", ")),
    };
    draft.finish(why.clone(), why)
}

/// Whether another unit has the new name of `unit`, also when all `units` have theirs.
fn is_held(map: &LusMap, units: &[Lu], unit: &Lu) -> bool {
    let name = unit.name();
    let holder = map.lu_now_named(&name).filter(|holder| holder.id != unit.id);
    holder.is_some_and(|holder| {
        units.iter().find(|other| other.id == holder.id).is_none_or(|other| other.name() == name)
    })
}

/// The unit as it is with that name; none if it is gone, or has another image by now.
fn renamed(map: &LusMap, found: &Found) -> Option<Lu> {
    let lu = map.lu(&found.lu)?;
    let Backend::Rbd { image, image_id } = &lu.backend else { return None };
    if *image_id != found.image_id {
        return None;
    }
    let mut unit = lu.clone();
    unit.pool_id = Some(found.pool_id);
    if *image != found.image {
        rename(&mut unit, found.image.clone(), image_id.clone());
    }
    (unit != *lu).then_some(unit)
}

fn rename(unit: &mut Lu, image: ImageSpec, image_id: String) {
    let (before, now) = (unit.name(), LuName::Rbd(image.clone()));
    if let Some(migration) =
        unit.migration.as_mut().filter(|migration| LuName::Rbd(migration.to.clone()) == before)
    {
        migration.to = image.clone();
    }
    if before != now {
        unit.former_names.retain(|name| *name != now && *name != before);
        unit.former_names.insert(0, before);
        unit.former_names.truncate(FORMER_NAMES_MAX);
    }
    unit.backend = Backend::Rbd { image, image_id };
}

/// Has a unit let go of: its image is free for `rbd`, and hosts are told NOT READY.
///
/// # Errors
/// [`Refusal::NoSuchLu`]; [`Refusal::Invalid`] for a unit without an image.
pub fn release(map: &LusMap, origin: &Origin, name: &LuName) -> Result<Change, Refusal> {
    let lu = map.lu_named(name).ok_or_else(|| Refusal::NoSuchLu(name.clone()))?;
    let mut draft = Draft::new(map, origin);
    draft.put(&released(lu)?);
    draft.finish(format!("lu release {name}"), format!("logical unit '{name}' is released"))
}

/// Has a released unit served again, from `found` if its image is another one by now.
///
/// # Errors
/// [`Refusal::NoSuchLu`]; [`Refusal::Migrating`]; [`Refusal::ImageTaken`] if that image, or its name, is another unit's.
pub fn reacquire(
    map: &LusMap,
    origin: &Origin,
    name: &LuName,
    found: Option<&Found>,
) -> Result<Change, Refusal> {
    let lu = map.lu_named(name).ok_or_else(|| Refusal::NoSuchLu(name.clone()))?;
    settled(lu)?;
    served_again(map, origin, lu, found, format!("lu reacquire {name}"))
}

fn served_again(
    map: &LusMap,
    origin: &Origin,
    lu: &Lu,
    found: Option<&Found>,
    command: String,
) -> Result<Change, Refusal> {
    let (mut unit, before) = (lu.clone(), lu.writer());
    (unit.released, unit.trashed) = (false, None);
    unit.migration = unit.migration.map(|migration| Migration { held: None, ..migration });
    if unit.min_writer == before {
        unit.min_writer = unit.writer();
    }
    if let Some(found) = found {
        rename(&mut unit, found.image.clone(), found.image_id.clone());
        unit.pool_id = Some(found.pool_id);
        let taken = |other: &&Lu| {
            other.id != unit.id
                && (other.name() == unit.name() || super::same_image(&other.backend, &unit.backend))
        };
        if let Some(other) = map.lus().find(taken) {
            return Err(Refusal::ImageTaken { lu: lu.name(), holder: other.name() });
        }
    }
    let now = unit.name();
    let mut draft = Draft::new(map, origin);
    draft.put(&unit);
    draft.finish(command, format!("logical unit '{now}' is served again"))
}

/// Has the data of a unit go to another image, or goes on with that: `migration.by` does it from now on, if the unit is still as it was `seen`.
/// With `hold` it is let go of, and hosts wait until it is [served](migrating) again.
///
/// # Errors
/// [`Refusal::NoSuchLu`]; [`Refusal::Migrating`] if another command was faster; [`Refusal::ImageTaken`] if the image is another unit's.
pub fn migrate(
    map: &LusMap,
    origin: &Origin,
    seen: &Lu,
    migration: &Migration,
    hold: bool,
) -> Result<Change, Refusal> {
    let (name, to) = (seen.name(), &migration.to);
    let lu = map.lu(&seen.id).ok_or_else(|| Refusal::NoSuchLu(name.clone()))?;
    unchanged(lu, seen)?;
    if let Some(other) = map.lu_now_named(&LuName::Rbd(to.clone())).filter(|other| other.id != lu.id) {
        return Err(Refusal::ImageTaken { lu: name.clone(), holder: other.name() });
    }
    let held = hold.then_some(origin.when);
    let mut unit = with_image(lu)?;
    unit.released |= hold;
    unit.migration = Some(Migration { held, ..migration.clone() });
    unit.min_writer = unit.min_writer.max(unit.writer());
    let mut draft = Draft::new(map, origin);
    draft.put(&unit);
    draft.finish(format!("lu migrate {name} {to}"), format!("logical unit '{name}' goes to {to}"))
}

/// Refuses a unit that has another image, or state, than was `seen`.
fn unchanged(lu: &Lu, seen: &Lu) -> Result<(), Refusal> {
    let state = |lu: &Lu| (lu.backend.clone(), lu.released, lu.trashed, lu.migration.clone());
    if state(lu) == state(seen) {
        return Ok(());
    }
    settled(lu)?;
    let why = format!("{} was changed in this moment; repeat the command", seen.name());
    Err(Refusal::Invalid { what: "logical unit", why })
}

/// Has a unit served again that `by` let go of to [migrate](migrate) it, from `found` if its image is another one now.
///
/// # Errors
/// [`Refusal::NoSuchLu`]; [`Refusal::Migrating`] if that command has lost it; [`Refusal::ImageTaken`] if that image, or its name, is another unit's.
pub fn migrating(
    map: &LusMap,
    origin: &Origin,
    id: &LuId,
    by: &ClientAddr,
    found: Option<&Found>,
) -> Result<Change, Refusal> {
    let lu = map.lu(id).ok_or(Refusal::NoSuchLuId(*id))?;
    if !lu.released || lu.migration.as_ref().is_none_or(|migration| migration.by != *by) {
        return Err(lost(lu));
    }
    served_again(map, origin, lu, found, format!("lu migrate {}: served", lu.name()))
}

/// Gives a unit its old image back: `by` has copied all changes of an aborted migration into it. The unit stays released.
///
/// # Errors
/// As [`migrating`].
pub fn aborted_to(map: &LusMap, origin: &Origin, by: &ClientAddr, old: &Found) -> Result<Change, Refusal> {
    let lu = map.lu(&old.lu).ok_or(Refusal::NoSuchLuId(old.lu))?;
    let aborts = |migration: &Migration| migration.by == *by && migration.abort.is_some();
    if !lu.released || !lu.migration.as_ref().is_some_and(aborts) {
        return Err(lost(lu));
    }
    if let Some(other) = map.lu_now_named(&LuName::Rbd(old.image.clone())).filter(|other| other.id != lu.id) {
        return Err(Refusal::ImageTaken { lu: lu.name(), holder: other.name() });
    }
    let mut unit = lu.clone();
    rename(&mut unit, old.image.clone(), old.image_id.clone());
    (unit.pool_id, unit.migration) = (Some(old.pool_id), lu.migration.clone());
    let mut draft = Draft::new(map, origin);
    draft.put(&unit);
    let why = format!("lu migrate {} --abort: back in {}", lu.name(), old.image);
    draft.finish(why.clone(), why)
}

/// All data of a unit is in its image, says `by`.
///
/// # Errors
/// As [`migrating`].
pub fn migrated(map: &LusMap, origin: &Origin, id: &LuId, by: &ClientAddr) -> Result<Change, Refusal> {
    let lu = map.lu(id).ok_or(Refusal::NoSuchLuId(*id))?;
    if lu.released || lu.migration.as_ref().is_none_or(|migration| migration.by != *by) {
        return Err(lost(lu));
    }
    let name = lu.name();
    let mut draft = Draft::new(map, origin);
    draft.put(&ended(lu));
    draft.finish(format!("lu migrate {name}: done"), format!("logical unit '{name}' has all its data"))
}

/// The unit without its migration.
fn ended(lu: &Lu) -> Lu {
    lu.edited(|lu| lu.migration = None)
}

/// Ends a migration that cannot go on, since an image is gone. The unit is released then, if it is still as it was `seen`: somebody has to say where
/// its data is.
///
/// # Errors
/// [`Refusal::NoSuchLu`]; [`Refusal::Migrating`] if it was changed.
pub fn forgotten(map: &LusMap, origin: &Origin, seen: &Lu) -> Result<Change, Refusal> {
    let name = seen.name();
    let lu = map.lu(&seen.id).ok_or_else(|| Refusal::NoSuchLu(name.clone()))?;
    unchanged(lu, seen)?;
    let mut draft = Draft::new(map, origin);
    draft.put(&released(&ended(lu))?);
    draft.finish(format!("lu migrate {name}: forgotten"), format!("logical unit '{name}' is released"))
}

/// Has a unit served again, from the image that it has, whose migration did not come back for it: hosts have waited since `held`.
///
/// # Errors
/// [`Refusal::NoSuchLu`]; [`Refusal::Migrating`] if it is not so any more.
pub fn taken_back(map: &LusMap, origin: &Origin, id: &LuId, held: Timestamp) -> Result<Change, Refusal> {
    let lu = map.lu(id).ok_or(Refusal::NoSuchLuId(*id))?;
    if !lu.released || lu.migration.as_ref().is_none_or(|migration| migration.held != Some(held)) {
        return Err(lost(lu));
    }
    served_again(map, origin, lu, None, format!("lu migrate {}: given up", lu.name()))
}

/// What is the matter with a unit that a command takes for its own.
fn lost(lu: &Lu) -> Refusal {
    let why = || format!("another command has ended the migration of {}", lu.name());
    settled(lu).err().unwrap_or_else(|| Refusal::Invalid { what: "logical unit", why: why() })
}

/// Whether no data of a unit is on its way to another image: until then it is for `lus lu migrate` alone.
///
/// # Errors
/// [`Refusal::Migrating`].
pub fn settled(lu: &Lu) -> Result<(), Refusal> {
    let Some(migration) = &lu.migration else { return Ok(()) };
    let lu = lu.name();
    Err(Refusal::Migrating { command: migration.command(&lu), lu })
}

/// The unit, which has an image to let go of.
fn with_image(lu: &Lu) -> Result<Lu, Refusal> {
    if matches!(lu.backend, Backend::Rbd { .. }) {
        return Ok(lu.clone());
    }
    let why = format!("{} has no image to let go of", lu.name());
    Err(Refusal::Invalid { what: "logical unit", why })
}

/// The unit as it is when it was let go of.
pub(super) fn released(lu: &Lu) -> Result<Lu, Refusal> {
    settled(lu)?;
    let mut unit = Lu { released: true, ..with_image(lu)? };
    unit.min_writer = unit.min_writer.max(unit.writer());
    Ok(unit)
}
