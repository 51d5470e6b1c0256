//! Keeps the [`Mark`] of an unfinished erase or rollback with the data that it describes.
//!
//! Invariant: a mark is removed only if it cannot be the image's own. In doubt, the administrator decides.

use lus_map::{ImageSpec, command};
use lusd_ceph::{Errno, ImageHeader, Mark, Pool};

use super::disk::Disk;
use crate::cli::error::{Failure, Result};

async fn read(pool: &Pool, image_id: &str) -> Result<ImageHeader> {
    let keys = Mark::ALL.map(|mark| [mark.key(), mark.image_key()]);
    Ok(pool.image_header(image_id, keys.as_flattened()).await?)
}

fn names_another_image(header: &ImageHeader, mark: Mark, image_id: &str) -> bool {
    header.metadata.get(mark.image_key()).is_some_and(|id| id != image_id)
}

/// Removes a mark from an image that nobody has open. Repeating it finishes an interrupted removal.
pub(super) async fn remove(pool: &Pool, image_id: &str, mark: Mark) -> Result<()> {
    for key in [mark.key()].into_iter().chain(mark.other_keys()) {
        pool.set_image_metadata(image_id, key, None).await?;
    }
    Ok(())
}

/// Removes the marks that a migration's new image has from its parent. They remain if a command is killed right after it
/// has created that image.
pub(super) async fn drop_from_parent((pool, id): (&Pool, &str), (from, old_id): (&Pool, &str)) -> Result<()> {
    let (new, old) = (read(pool, id).await?, read(from, old_id).await?);
    for mark in Mark::ALL {
        if names_another_image(&new, mark, id) && !old.metadata.contains_key(mark.key()) {
            remove(pool, id, mark).await?;
        }
    }
    Ok(())
}

/// Checks that an image that is about to become a disk has no mark from another image, and no half erased ancestor.
///
/// # Errors
/// EPERM, with a command for each way in which the image can have been made.
pub(super) async fn check_not_copied(pool: &Pool, spec: &ImageSpec, image_id: &str) -> Result<()> {
    let header = read(pool, image_id).await?;
    let mut next = header.head_parent().cloned();
    while let Some(link) = next {
        let parents = pool.cluster().pool_by_id(link.pool_id, Some(&link.namespace)).await?;
        if parents.half_erased_snapshots(&link.image_id).await?.iter().any(|it| it.id == link.snapshot_id) {
            return Err(half_erased(&format!("a snapshot from which {spec} is cloned")));
        }
        next = parents.image_header(&link.image_id, &[]).await?.head_parent().cloned();
    }
    let is_copied = |mark: &Mark| {
        header.metadata.contains_key(mark.key()) && names_another_image(&header, *mark, image_id)
    };
    let Some(mark) = Mark::ALL.into_iter().find(is_copied) else { return Ok(()) };
    let change = match mark {
        Mark::Erase => "erase",
        Mark::Rollback => "rollback",
    };
    let remove = |key| command!("rbd image-meta remove {} {}", spec, key);
    Err(Failure::new(
        Errno::EPERM,
        format!(
            "image {spec} has the mark of an unfinished {change} from another image; if its data is from an earlier \
             snapshot, it is intact: {}; if it has the half changed data, keep the mark with: {}",
            remove(mark.key()),
            remove(mark.image_key())
        ),
    ))
}

/// Describes the unfinished rollback of an image with its remedy, if it has one.
pub(super) async fn unfinished_rollback(
    pool: &Pool,
    spec: &ImageSpec,
    image_id: &str,
) -> Result<Option<String>> {
    Ok(read(pool, image_id).await?.metadata.get(Mark::Rollback.key()).map(|snapshot| {
        let resume = command!("lus lu snap rollback {} {} --yes-i-really-mean-it", spec, snapshot);
        format!("image {spec} is half rolled back; first: {resume}")
    }))
}

/// Checks that a snapshot of the disk would not be half erased. A clone or a rollback would serve it without the mark.
///
/// # Errors
/// EBUSY.
pub(super) async fn check_not_erasing(disk: &Disk) -> Result<()> {
    if !read(&disk.pool, &disk.image_id).await?.metadata.contains_key(Mark::Erase.key()) {
        return Ok(());
    }
    let why = format!(
        "a host has not finished erasing {}; wait for its SANITIZE or FORMAT UNIT, repeat one that has failed, or use an \
         earlier snapshot",
        disk.spec
    );
    Err(Failure::new(Errno::EBUSY, why))
}

/// Checks that the snapshot `name` of the disk was not taken during an erase.
///
/// # Errors
/// EPERM.
pub(super) async fn check_not_half_erased(disk: &Disk, name: &str) -> Result<()> {
    match disk.pool.half_erased_snapshots(&disk.image_id).await?.iter().any(|entry| entry.is_named(name)) {
        true => Err(half_erased(&format!("snapshot {}@{name}", disk.spec))),
        false => Ok(()),
    }
}

fn half_erased(snapshot: &str) -> Failure {
    Failure::new(
        Errno::EPERM,
        format!(
            "{snapshot} is not known to be older than the erase, so it may be half erased; use another snapshot"
        ),
    )
}
