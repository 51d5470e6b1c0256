//! Changes that concern an LU's image: rename, release (stop serving), reacquire (resume serving) and migration.

use crate::change::{Change, Draft, Refusal};
use crate::increment::Origin;
use crate::map::LusMap;
use crate::model::{Backend, FORMER_NAMES_MAX, Lu, Migration};
use crate::value::id::{ClientAddr, ImageSpec, LuId, LuName};
use crate::value::time::Timestamp;

/// The current location of an LU's image.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct FoundImage {
    /// The LU's ID.
    pub lu: LuId,
    /// The image ID that was looked up.
    pub image_id: String,
    /// The image's current name.
    pub image: ImageSpec,
    /// The ID of the image's pool.
    pub pool_id: u64,
}

/// Records the current names of images. Takes several at once because images may have swapped names. A rename is
/// skipped if the new name still belongs to another LU that is not being renamed.
///
/// # Errors
/// [`Refusal::TooMany`].
pub fn record_names(map: &LusMap, origin: &Origin, found: &[FoundImage]) -> Result<Change, Refusal> {
    let mut units: Vec<Lu> = found.iter().filter_map(|found| renamed(map, found)).collect();
    while let Some(at) = units.iter().position(|unit| is_name_taken(map, &units, unit)) {
        units.remove(at);
    }
    let mut draft = Draft::new(map, origin);
    units.iter().for_each(|unit| draft.put(unit));
    crate::change::location::follow_renamed_pools(&mut draft, &units);
    let names: Vec<String> = units
        .iter()
        .filter_map(|unit| {
            let before = map.lu(&unit.id)?.name();
            (before != unit.name()).then(|| format!("{before} to {}", unit.name()))
        })
        .collect();
    let why = match names.as_slice() {
        [] => "images: pool ids recorded".to_owned(),
        names => format!("renamed: {}", names.join(", ")),
    };
    draft.finish(why.clone(), why)
}

/// Whether another LU would still have the new name of `unit` after all LUs in `units` are renamed.
fn is_name_taken(map: &LusMap, units: &[Lu], unit: &Lu) -> bool {
    let name = unit.name();
    let holder = map.lu_by_current_name(&name).filter(|holder| holder.id != unit.id);
    holder.is_some_and(|holder| {
        units.iter().find(|other| other.id == holder.id).is_none_or(|other| other.name() == name)
    })
}

/// Returns the LU updated with the image name and pool ID in `found`. Returns `None` if nothing changes, or if the LU
/// is gone or now has a different image.
fn renamed(map: &LusMap, found: &FoundImage) -> Option<Lu> {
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

/// Releases an LU: daemons stop serving it, its image becomes available to `rbd`, and hosts get NOT READY.
///
/// # Errors
/// [`Refusal::NoSuchLu`]; [`Refusal::Invalid`] if the LU has no image.
pub fn release(map: &LusMap, origin: &Origin, name: &LuName) -> Result<Change, Refusal> {
    let lu = map.lu_named(name).ok_or_else(|| Refusal::NoSuchLu(name.clone()))?;
    let mut draft = Draft::new(map, origin);
    draft.put(&released(lu)?);
    draft.finish(format!("lu release {name}"), format!("logical unit '{name}' is released"))
}

/// Resumes serving an LU after `lus lu release`. If `found` names an RBD image, that image becomes the LU's backing
/// image.
///
/// # Errors
/// [`Refusal::NoSuchLu`]; [`Refusal::Migrating`]; [`Refusal::ImageTaken`] if another LU has the image in `found` or its
/// name.
pub fn reacquire(
    map: &LusMap,
    origin: &Origin,
    name: &LuName,
    found: Option<&FoundImage>,
) -> Result<Change, Refusal> {
    let lu = map.lu_named(name).ok_or_else(|| Refusal::NoSuchLu(name.clone()))?;
    check_not_migrating(lu)?;
    map.disk_group_of(&lu.id).map_or(Ok(()), crate::change::disk_group::check_no_rollback)?;
    resume_serving(map, origin, lu, found, format!("lu reacquire {name}"))
}

fn resume_serving(
    map: &LusMap,
    origin: &Origin,
    lu: &Lu,
    found: Option<&FoundImage>,
    command: String,
) -> Result<Change, Refusal> {
    let (mut unit, before) = (lu.clone(), lu.required_writer());
    (unit.released, unit.trashed) = (false, None);
    unit.migration = unit.migration.map(|migration| Migration { held: None, ..migration });
    if unit.min_writer == before {
        unit.min_writer = unit.required_writer();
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
    draft.finish(command, format!("logical unit '{now}' is handed back to the daemons"))
}

/// Starts or resumes the migration of an LU to another image, run by the RADOS client `migration.by`. The LU must still
/// match `seen`, the caller's copy. With `hold`, daemons also stop serving the LU, and hosts wait until
/// [`resume_during_migration`] is called.
///
/// # Errors
/// [`Refusal::NoSuchLu`]; [`Refusal::Migrating`] if another command got there first; [`Refusal::ImageTaken`] if another
/// LU has the destination image.
pub fn migrate(
    map: &LusMap,
    origin: &Origin,
    seen: &Lu,
    migration: &Migration,
    hold: bool,
) -> Result<Change, Refusal> {
    let (name, to) = (seen.name(), &migration.to);
    let lu = map.lu(&seen.id).ok_or_else(|| Refusal::NoSuchLu(name.clone()))?;
    check_unchanged(lu, seen)?;
    if let Some(other) = map.lu_by_current_name(&LuName::Rbd(to.clone())).filter(|other| other.id != lu.id) {
        return Err(Refusal::ImageTaken { lu: name.clone(), holder: other.name() });
    }
    let held = hold.then_some(origin.when);
    let mut unit = with_image(lu)?;
    unit.released |= hold;
    unit.migration = Some(Migration { held, ..migration.clone() });
    unit.min_writer = unit.min_writer.max(unit.required_writer());
    let mut draft = Draft::new(map, origin);
    draft.put(&unit);
    draft.finish(format!("lu migrate {name} {to}"), format!("logical unit '{name}' is migrating to {to}"))
}

/// Fails if the LU's image or state differs from `seen`, the copy that the caller read earlier.
fn check_unchanged(lu: &Lu, seen: &Lu) -> Result<(), Refusal> {
    let state = |lu: &Lu| (lu.backend.clone(), lu.released, lu.trashed, lu.migration.clone());
    if state(lu) == state(seen) {
        return Ok(());
    }
    check_not_migrating(lu)?;
    let why = format!("{} was changed concurrently; repeat the command", seen.name());
    Err(Refusal::Invalid { what: "logical unit", why })
}

/// Resumes serving an LU that the RADOS client `by` took out of service in order to [`migrate`] it. If `found` names an
/// RBD image, that image becomes the LU's backing image.
///
/// # Errors
/// [`Refusal::NoSuchLu`]; [`Refusal::Migrating`] if `by` is no longer in charge of the migration;
/// [`Refusal::ImageTaken`] if another LU has the image in `found` or its name.
pub fn resume_during_migration(
    map: &LusMap,
    origin: &Origin,
    id: &LuId,
    by: &ClientAddr,
    found: Option<&FoundImage>,
) -> Result<Change, Refusal> {
    let lu = map.lu(id).ok_or(Refusal::NoSuchLuId(*id))?;
    if !lu.released || lu.migration.as_ref().is_none_or(|migration| migration.by != *by) {
        return Err(migration_lost(lu));
    }
    resume_serving(map, origin, lu, found, format!("lu migrate {}: served", lu.name()))
}

/// Switches an LU back to the source image of an aborted migration, after the RADOS client `by` has copied all writes
/// back to that image. The LU stays released (not served).
///
/// # Errors
/// As [`resume_during_migration`].
pub fn revert_to_source(
    map: &LusMap,
    origin: &Origin,
    by: &ClientAddr,
    old: &FoundImage,
) -> Result<Change, Refusal> {
    let lu = map.lu(&old.lu).ok_or(Refusal::NoSuchLuId(old.lu))?;
    let aborts = |migration: &Migration| migration.by == *by && migration.abort.is_some();
    if !lu.released || !lu.migration.as_ref().is_some_and(aborts) {
        return Err(migration_lost(lu));
    }
    if let Some(other) =
        map.lu_by_current_name(&LuName::Rbd(old.image.clone())).filter(|other| other.id != lu.id)
    {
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

/// Completes a migration: the client `by` reports that all data is in the LU's new image.
///
/// # Errors
/// As [`resume_during_migration`].
pub fn finish_migration(
    map: &LusMap,
    origin: &Origin,
    id: &LuId,
    by: &ClientAddr,
) -> Result<Change, Refusal> {
    let lu = map.lu(id).ok_or(Refusal::NoSuchLuId(*id))?;
    if lu.released || lu.migration.as_ref().is_none_or(|migration| migration.by != *by) {
        return Err(migration_lost(lu));
    }
    let name = lu.name();
    let mut draft = Draft::new(map, origin);
    draft.put(&without_migration(lu));
    draft
        .finish(format!("lu migrate {name}: done"), format!("migration of logical unit '{name}' is complete"))
}

/// Returns a copy of the LU with its migration cleared.
fn without_migration(lu: &Lu) -> Lu {
    lu.edited(|lu| lu.migration = None)
}

/// Abandons a migration that cannot continue because an image is missing. The LU must still match `seen`, the caller's
/// copy. The LU is left released (not served), because an administrator has to decide which image holds its data.
///
/// # Errors
/// [`Refusal::NoSuchLu`]; [`Refusal::Migrating`] if the LU has changed.
pub fn abandon_migration(map: &LusMap, origin: &Origin, seen: &Lu) -> Result<Change, Refusal> {
    let name = seen.name();
    let lu = map.lu(&seen.id).ok_or_else(|| Refusal::NoSuchLu(name.clone()))?;
    check_unchanged(lu, seen)?;
    let mut draft = Draft::new(map, origin);
    draft.put(&released(&without_migration(lu))?);
    draft.finish(format!("lu migrate {name}: abandoned"), format!("logical unit '{name}' is released"))
}

/// Resumes serving an LU from its current image, because the `lus lu migrate` command that took the LU out of service
/// at time `held` has timed out.
///
/// # Errors
/// [`Refusal::NoSuchLu`]; [`Refusal::Migrating`] if the hold placed at time `held` has already ended.
pub fn expire_migration_hold(
    map: &LusMap,
    origin: &Origin,
    id: &LuId,
    held: Timestamp,
) -> Result<Change, Refusal> {
    let lu = map.lu(id).ok_or(Refusal::NoSuchLuId(*id))?;
    if !lu.released || lu.migration.as_ref().is_none_or(|migration| migration.held != Some(held)) {
        return Err(migration_lost(lu));
    }
    resume_serving(map, origin, lu, None, format!("lu migrate {}: timed out", lu.name()))
}

/// The error for a `lus lu migrate` command whose migration another command has taken over or ended.
fn migration_lost(lu: &Lu) -> Refusal {
    let why = || format!("another command has ended the migration of {}", lu.name());
    check_not_migrating(lu).err().unwrap_or_else(|| Refusal::Invalid { what: "logical unit", why: why() })
}

/// Checks that the LU is not being migrated. During a migration, only `lus lu migrate` may change it.
///
/// # Errors
/// [`Refusal::Migrating`].
pub fn check_not_migrating(lu: &Lu) -> Result<(), Refusal> {
    let Some(migration) = &lu.migration else { return Ok(()) };
    let lu = lu.name();
    Err(Refusal::Migrating { command: migration.command(&lu), lu })
}

/// Returns a copy of the LU, or an error if it is not backed by an RBD image.
fn with_image(lu: &Lu) -> Result<Lu, Refusal> {
    if matches!(lu.backend, Backend::Rbd { .. }) {
        return Ok(lu.clone());
    }
    let why = format!("{} is not backed by an RBD image", lu.name());
    Err(Refusal::Invalid { what: "logical unit", why })
}

/// Returns a copy of the LU marked as released, so that no daemon serves it.
pub(super) fn released(lu: &Lu) -> Result<Lu, Refusal> {
    check_not_migrating(lu)?;
    let mut unit = Lu { released: true, ..with_image(lu)? };
    unit.min_writer = unit.min_writer.max(unit.required_writer());
    Ok(unit)
}
