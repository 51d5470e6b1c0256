//! `lus lu trash` and `lus lu restore`: moves an LU's image to the RBD trash, and restores it as the same disk.
//!
//! Invariant: the LU stays in the map while its image is in the trash, and the image keeps its id. A restore therefore
//! recreates neither.

use lus_map::{Backend, LuName, advice, change, command};
use lusd_ceph::{Errno, ImageLocation, TrashSource};
use tokio::time::Instant;

use super::disk::no_such_lu;
use super::release::{RELEASE_POLL, RELEASE_WAIT, claim_if_image, reacquire, until_free};
use crate::cli::error::{Failure, Result, trash_hint};
use crate::cli::output::{Reply, print_stderr};
use crate::cluster::image;
use crate::cluster::session::Session;

/// Unmaps an LU and moves its image to the trash.
///
/// # Errors
/// ENOENT; EINVAL for an LU without an image; EBUSY if it is mapped and `really` is not set, or if a client keeps its
/// image open.
pub(super) async fn trash(session: &Session, name: &LuName, really: bool) -> Result<Reply> {
    if let Some(map) = session.map_if_any().await? {
        change::lu::trash(&map, &session.store().origin(), name, really)?;
    }
    claim_if_image(session, name).await?;
    let changed = session.change(|map, origin| change::lu::trash(map, origin, name, really)).await?;
    let lu = changed.map.lu_by_current_name(name).ok_or_else(|| no_such_lu(name))?;
    let Backend::Rbd { image: spec, image_id } = &lu.backend else { return Err(no_such_lu(name)) };
    let pool = image::pool_of(&session.cluster, lu, spec).await?;
    until_free(&pool, image_id, &changed.map, name).await?;
    // librbd disables mirroring when it moves an image to the trash, and a restore does not enable it.
    if !pool.mirrored_images(std::slice::from_ref(image_id)).await?.is_empty() {
        print_stderr(format_args!(
            "mirroring of {spec} is turned off, so the other site drops its copy; to mirror it again after a restore: {}",
            command!("rbd mirror image enable {} snapshot", spec)
        ));
    }
    let deadline = Instant::now() + RELEASE_WAIT;
    loop {
        let current = match pool.find_images(std::slice::from_ref(image_id)).await?.pop() {
            Some(ImageLocation::Named(current)) => current,
            Some(ImageLocation::Trash { by: TrashSource::User | TrashSource::Other, .. }) => break,
            Some(ImageLocation::Trash { by: TrashSource::Migration, .. }) => {
                return Err(Failure::not_found(format!(
                    "image {spec} was migrated; say where its data is, then repeat the command: {}",
                    command!("lus lu reacquire {} --image POOL/IMAGE", name)
                )));
            }
            Some(ImageLocation::Gone) | None => {
                return Err(Failure::not_found(format!(
                    "its image {spec} is gone; if its data is in another image now: {}; otherwise remove the logical unit: {}",
                    command!("lus lu reacquire {} --image POOL/IMAGE", name),
                    command!("lus lu rm {} --yes-i-really-mean-it", name)
                )));
            }
            Some(ImageLocation::Trash { by: TrashSource::Removal, .. }) => {
                return Err(Failure::not_found(format!(
                    "its image {spec} is gone; the logical unit can only be removed: {}",
                    command!("lus lu rm {} --yes-i-really-mean-it", name)
                )));
            }
        };
        match pool.trash_image(&current).await {
            Ok(()) => break,
            // The watch of a client that has exited lingers on the image for some seconds, so retry.
            Err(error) if error.errno() == Errno::EBUSY && Instant::now() < deadline => {
                tokio::time::sleep(RELEASE_POLL).await;
            }
            Err(error) => {
                return Err(Failure::new(
                    error.errno(),
                    format!(
                        "logical unit {name} is released, but its image is not in the trash yet: {error}; then repeat the command, \
                         or have it served again: {}",
                        command!("lus lu restore {}", name)
                    ),
                ));
            }
        }
    }
    Ok(changed.into_reply().note(trash_hint(name)))
}

/// Restores an LU's image from the trash and serves the LU again.
///
/// # Errors
/// ENOENT if the trash was purged; EEXIST if another image has taken its name.
pub(super) async fn restore(session: &Session, name: &LuName) -> Result<Reply> {
    let map = session.map_if_any().await?;
    let lu = map.as_ref().and_then(|map| map.lu_named(name)).ok_or_else(|| no_such_lu(name))?;
    if let Backend::Rbd { image: spec, image_id } = &lu.backend {
        let pool = image::pool_of(&session.cluster, lu, spec).await?;
        if let Some(ImageLocation::Trash { name: old, by: TrashSource::User | TrashSource::Other }) =
            pool.find_images(std::slice::from_ref(image_id)).await?.pop()
        {
            session.claimed()?;
            pool.restore_image(image_id, &old).await.map_err(|error| match error.errno() {
                Errno::EEXIST => Failure::new(
                    Errno::EEXIST,
                    format!(
                        "another image is called {spec} now; choose a new name: {} {}, then: {}",
                        command!("rbd trash restore {} --image NEW", image_id),
                        advice::pool_options(pool.name(), pool.namespace()),
                        command!("lus lu restore {}", name)
                    ),
                ),
                _ => error.into(),
            })?;
        }
    }
    reacquire(session, name, None, false).await
}
