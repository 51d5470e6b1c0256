//! `lus lu trash` and `lus lu restore`: moves an LU's image to the RBD trash, and restores it as the same disk.
//!
//! Invariant: the LU stays in the map while its image is in the trash, and the image keeps its id. A restore therefore
//! recreates neither. The image has the LU's [`mappings`] before the map loses them.

mod mappings;

use std::collections::BTreeSet;
use std::time::Duration;

use lus_map::change::lu::FoundImage;
use lus_map::{Backend, Change, LuName, LusMap, Origin, Refusal, advice, change, command};
use lus_spec::{Action, Difference};
use lusd_ceph::{Errno, ImageLocation, TrashSource};
use parking_lot::Mutex;
use tokio::time::Instant;

use super::disk::{Disk, no_such_lu};
use super::release::{RELEASE_POLL, RELEASE_WAIT, reacquire_by, until_free};
use crate::cli::error::{Failure, Result, trash_hint};
use crate::cli::output::{Reply, first_few};
use crate::cluster::image;
use crate::cluster::session::Session;

/// How long a prune waits for the image of one disk, after which its pool counts as unresponsive.
const PRUNE_TIMEOUT: Duration = Duration::from_secs(20);

/// Unmaps an LU and moves its image to the trash.
///
/// # Errors
/// ENOENT; EINVAL for an LU without an image; EBUSY if it is mapped and `really` is not set, if it is mirrored, or if a
/// client keeps its image open.
pub(super) async fn trash(session: &Session, name: &LuName, really: bool) -> Result<Reply> {
    let map = session.map_if_any().await?.ok_or_else(|| no_such_lu(name))?;
    let lu = map.lu_by_current_name(name).ok_or_else(|| no_such_lu(name))?;
    let saved = mappings::of(&map, lu.id);
    match change::lu::trash(&map, &session.store().origin(), name, really) {
        Err(Refusal::LuInUse { .. }) => {
            let why = format!(
                "logical unit {name} is mapped as {}; unmount it, and pass --yes-i-really-mean-it to unmap it until it \
                 is restored",
                first_few(saved.iter().map(mappings::Mapping::describe))
            );
            return Err(Failure::new(Errno::EBUSY, why));
        }
        checked => checked?,
    };
    let disk = Disk::of(session, map.clone(), lu.clone()).await?;
    // librbd disables mirroring when it moves an image to the trash, and a restore does not enable it.
    if !disk.pool.mirrored_images(std::slice::from_ref(&disk.image_id)).await?.is_empty() {
        let why = format!(
            "image {name} is mirrored, and the trash would delete its copy at the other site for good; first: {}",
            command!("rbd mirror image disable {}", name)
        );
        return Err(Failure::new(Errno::EBUSY, why));
    }
    session.claimed()?;
    if lu.trashed.is_none() {
        match mappings::store(&disk.pool, &disk.image_id, (&map, lu), &saved).await {
            // The loop below explains a missing image.
            Err(failure) if failure.errno == Errno::ENOENT => {}
            stored => stored?,
        }
    }
    let changed = session.change(|map, origin| {
        if mappings::of(map, lu.id) != saved {
            return Err(Refusal::Invalid {
                what: "mappings",
                why: "they have just changed; repeat the command".to_owned(),
            });
        }
        change::lu::trash(map, origin, name, really)
    });
    let changed = changed.await?;
    let lu = changed.map.lu_by_current_name(name).ok_or_else(|| no_such_lu(name))?;
    let Backend::Rbd { image: spec, image_id } = &lu.backend else { return Err(no_such_lu(name)) };
    let pool = disk.pool;
    until_free(&pool, image_id, &changed.map, name).await?;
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

/// Checks that an unmap of `name` would last.
///
/// # Errors
/// EBUSY if the LU has taken its mappings to the trash.
pub(crate) async fn check_unmap_lasts(session: &Session, name: &LuName) -> Result<()> {
    let Some(map) = session.map_if_any().await? else { return Ok(()) };
    if map.lu_named(name).is_none_or(|lu| lu.trashed.is_none() || !mappings::of(&map, lu.id).is_empty()) {
        return Ok(());
    }
    let restore = command!("lus lu restore {} --unmapped", name);
    let why = format!(
        "{name} is in the trash, and a restore brings its mappings back; to restore it without any: {restore}"
    );
    Err(Failure::new(Errno::EBUSY, why))
}

/// Drops the mappings that the disks in the trash would get back, because no spec can list them. Returns a change for each
/// such disk, and a failure for each disk or pool that could not be changed.
pub(crate) async fn prune_trashed_mappings(
    session: &Session,
    map: &LusMap,
    dry_run: bool,
) -> (Vec<Difference>, Vec<Failure>) {
    let (mut changes, mut failures, mut silent_pools) = (Vec::new(), Vec::new(), BTreeSet::new());
    for lu in map.lus().filter(|lu| lu.trashed.is_some() && map.meta().is_enabled()) {
        let Backend::Rbd { image: spec, image_id } = &lu.backend else { continue };
        if silent_pools.contains(spec.pool()) {
            continue;
        }
        let prune = async {
            let pool = image::pool_of(&session.cluster, lu, spec).await?;
            let (saved, _) = mappings::read(&pool, image_id, (map, lu)).await?;
            if !dry_run && !saved.is_empty() {
                mappings::store(&pool, image_id, (map, lu), &[]).await?;
            }
            Ok(saved)
        };
        let pruned = tokio::time::timeout(PRUNE_TIMEOUT, prune).await.unwrap_or_else(|_| {
            silent_pools.insert(spec.pool());
            Err(super::create::declared::unresponsive(spec))
        });
        match pruned {
            Ok(saved) if saved.is_empty() => {}
            Ok(saved) => {
                let luns = first_few(saved.iter().map(mappings::Mapping::describe));
                changes.push(Action::Remove.on(
                    "saved mappings",
                    spec,
                    format!("a restore from the trash no longer maps it as {luns}"),
                ));
            }
            Err(failure) if failure.errno == Errno::ENOENT => {}
            Err(failure) => failures.push(Failure::new(
                failure.errno,
                format!("{spec} is in the trash, and a restore may still map it: {}", failure.message),
            )),
        }
    }
    (changes, failures)
}

/// Restores an LU's image from the trash and serves the LU again, with its mappings unless it is to stay `unmapped`.
///
/// # Errors
/// ENOENT if the trash was purged; EEXIST if another image has taken its name. The refusal of a mapping, after the
/// LU and its other mappings are back.
pub(super) async fn restore(session: &Session, name: &LuName, unmapped: bool) -> Result<Reply> {
    let map = session.map_if_any().await?.ok_or_else(|| no_such_lu(name))?;
    let lu = map.lu_named(name).ok_or_else(|| no_such_lu(name))?;
    let (mut saved, mut outdated, mut keeper) = (Vec::new(), Vec::new(), None);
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
        if lu.trashed.is_some() && !unmapped {
            match mappings::read(&pool, image_id, (&map, lu)).await {
                Ok((found, true)) => saved = found,
                Ok((found, false)) => outdated = found,
                Err(failure) if failure.errno == Errno::ENOENT => {}
                Err(failure) => return Err(failure),
            }
        }
        keeper = Some((pool, image_id));
    }
    let targets = BTreeSet::from_iter(saved.iter().filter_map(mappings::Mapping::target));
    let logins = session.logins(&Vec::from_iter(targets)).await?;
    // The result of each mapping, in the attempt that commits.
    let results = Mutex::new(Vec::new());
    let intent = |map: &LusMap, origin: &Origin, found: &FoundImage| {
        results.lock().clear();
        let (current, message) =
            (LuName::Rbd(found.image.clone()), format!("logical unit '{name}' is restored"));
        let steps = [None].into_iter().chain(saved.iter().map(Some)).map(|mapping| {
            let (current, logins, results) = (&current, &logins, &results);
            move |map: &LusMap, origin: &Origin| {
                let Some(mapping) = mapping else {
                    return change::lu::reacquire(map, origin, name, Some(found));
                };
                let result = mapping.restore(map, origin, current, logins);
                results.lock().push(result.clone().map(|it| it.map(drop)));
                Ok(result.and_then(|it| it.ok()).unwrap_or(Change::Already { message: String::new() }))
            }
        });
        match saved.is_empty() {
            true => change::lu::reacquire(map, origin, name, Some(found)),
            false => change::together(map, origin, &format!("lu restore {name}"), &message, steps),
        }
    };
    let mut reply = reacquire_by(session, name, None, false, intent).await?;
    if let Some((pool, image_id)) = keeper {
        // Mappings that stay in the image apply only while the LU is in the trash, and the next trash replaces them.
        let _ = mappings::store(&pool, image_id, (&map, lu), &[]).await;
    }
    let present = mappings::of(&map, lu.id);
    for mapping in outdated.iter().filter(|it| !present.contains(it)) {
        reply = reply
            .note(format!("not mapped as {}, because the map has been restored since", mapping.describe()));
    }
    let mut refusals = Vec::new();
    for (mapping, result) in saved.iter().map(mappings::Mapping::describe).zip(results.into_inner()) {
        match result {
            Some(Ok(())) => reply = reply.note(format!("mapped again as {mapping}")),
            None => reply = reply.note(format!("not mapped as {mapping}, which has been removed since")),
            Some(Err(refusal)) => {
                let errno = Errno::from_raw(refusal.errno());
                refusals.push(Failure::new(errno, format!("not mapped as {mapping}: {refusal}")));
            }
        }
    }
    let failure =
        Failure::all(refusals, "\nthe disk is restored; give it to those hosts with lus lun map").err();
    Ok(failure.into_iter().fold(reply, Reply::with_failure))
}
