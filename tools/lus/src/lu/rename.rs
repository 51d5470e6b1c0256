//! `lus lu rename`: renames an LU's image while hosts use it. `lus lu forget-names` ends its former names.

use lus_map::change::lu::{FoundImage, check_not_migrating, not_in_trash};
use lus_map::{Backend, Change, Lu, LuName, LusMap, Origin, change, command};
use lusd_ceph::{Errno, ImageLocation};

use super::disk::no_such_lu;
use crate::cli::error::{Failure, Result};
use crate::cli::output::Reply;
use crate::cluster::image;
use crate::cluster::session::Session;

/// Renames an LU's image and updates the map immediately. Without that update, the daemons would take some seconds to
/// notice the new name. With `forget`, the same map change ends the LU's former names.
///
/// # Errors
/// ENOENT; EINVAL for an LU without an image, or a name in another pool; EEXIST if another LU or image has the name;
/// EBUSY if the map did not accept the new name, or for `forget` during a migration.
pub(super) async fn rename(session: &Session, name: &LuName, new: &LuName, forget: bool) -> Result<Reply> {
    let map = session.map_if_any().await?;
    let found = map.as_ref().and_then(|map| Some((map, map.lu_named(name)?)));
    let (map, lu) = found.ok_or_else(|| no_such_lu(name))?;
    let (Backend::Rbd { image: spec, image_id }, LuName::Rbd(wanted)) = (&lu.backend, new) else {
        return Err(Failure::invalid(
            "only an RBD image can be renamed, and the new name must have the form POOL/IMAGE".to_owned(),
        ));
    };
    if (spec.pool(), spec.namespace()) != (wanted.pool(), wanted.namespace()) {
        return Err(Failure::invalid(format!(
            "{wanted} is in another pool or namespace than {spec}; to move its data there: {}",
            command!("lus lu migrate {} {}", name, wanted)
        )));
    }
    check_name_unused(map, lu, new)?;
    if forget {
        check_not_migrating(lu)?;
    }
    let pool = image::pool_of(&session.cluster, lu, spec).await?;
    let Some(ImageLocation::Named(current)) = pool.find_images(std::slice::from_ref(image_id)).await?.pop()
    else {
        return Err(Failure::not_found(format!("no such image {spec}")));
    };
    if current != wanted.image() {
        lus_map::check_new_name("image name", wanted.image())?;
        session.claimed()?;
        pool.rename_image(&current, wanted.image()).await.map_err(|error| match error.errno() {
            Errno::EEXIST => Failure::new(Errno::EEXIST, format!("image {wanted} already exists")),
            _ => error.into(),
        })?;
    }
    let found = FoundImage {
        lu: lu.id,
        image_id: image_id.clone(),
        image: wanted.clone(),
        pool_id: u64::try_from(pool.id()).unwrap_or_default(),
    };
    let record = |map: &LusMap, origin: &Origin| {
        let recorded = change::lu::record_names(map, origin, std::slice::from_ref(&found))?;
        if !forget {
            return Ok(recorded);
        }
        let steps = [Some(&recorded), None].map(|step| {
            move |map: &LusMap, origin: &Origin| match (step, map.lu(&lu.id)) {
                (Some(recorded), _) => Ok(recorded.clone()),
                (None, Some(lu)) if lu.backend.is_named(new) => change::lu::forget_names(map, origin, new),
                (None, _) => Ok(Change::Already { message: String::new() }),
            }
        });
        change::together(map, origin, &format!("lu rename {name} {new} --forget"), "", steps)
    };
    let changed = session.change(record).await?;
    match changed.map.lu(&lu.id) {
        Some(lu) if lu.backend.is_named(new) && name == new => {
            Ok(Reply::done(format!("logical unit '{new}' already has that name")))
        }
        Some(lu) if lu.backend.is_named(new) => {
            Ok(Reply::done(format!("logical unit '{name}' is called '{new}'")))
        }
        // A concurrent command has taken the name or changed the LU.
        _ => Err(Failure::new(
            Errno::EBUSY,
            format!("the image was renamed to {wanted}, but logical unit {name} was not: repeat the command"),
        )),
    }
}

/// Ends the former names of an LU.
///
/// # Errors
/// ENOENT; EBUSY during a migration.
pub(super) async fn forget_names(session: &Session, name: &LuName) -> Result<Reply> {
    Ok(session.change(|map, origin| change::lu::forget_names(map, origin, name)).await?.into_reply())
}

/// Checks that no other LU has the new name. librbd does not know about LUs, and treats the names of trashed images as
/// free.
fn check_name_unused(map: &LusMap, lu: &Lu, new: &LuName) -> Result<()> {
    let Some(other) = map.lu_by_current_name(new).filter(|other| other.id != lu.id) else { return Ok(()) };
    not_in_trash(other)?;
    Err(Failure::new(
        Errno::EEXIST,
        format!("logical unit {new} already exists: choose another name, or rename that one first"),
    ))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::{empty, lu_id, then, with_lu};

    #[test]
    fn rename_refuses_the_name_of_an_existing_or_trashed_lu() {
        let map = with_lu(&with_lu(&empty(), 1), 2);
        let [one, two, new] = ["rbd/1", "rbd/2", "rbd/new"].map(|name| name.parse::<LuName>().unwrap());
        let map = then(&map, |map, origin| change::lu::trash(map, origin, &one, false));
        let check = |map: &LusMap, name: &LuName| {
            check_name_unused(map, map.lu(&lu_id(2)).unwrap(), name).map_err(|failure| failure.to_string())
        };
        assert_eq!([check(&map, &two), check(&map, &new)], [Ok(()), Ok(())]);
        let advice = "to restore it: lus lu restore rbd/1; to remove it permanently: lus lu rm rbd/1";
        let in_trash = format!("Error EEXIST: logical unit rbd/1 is in the trash; {advice}");
        assert_eq!(check(&map, &one), Err(in_trash));
        let back = then(&map, |map, origin| change::lu::reacquire(map, origin, &one, None));
        assert!(
            check(&back, &one).unwrap_err().starts_with("Error EEXIST: logical unit rbd/1 already exists")
        );
    }
}
