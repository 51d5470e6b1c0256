//! `lus lu release` and `lus lu reacquire`: releases an LU's image for a rollback, demotion or migration, and serves it
//! again as the same disk.
//!
//! Invariant: an LU never switches to unrelated data without confirmation. A released image is tagged with the LU's id
//! in its metadata, which `rbd migration` and `rbd deep cp` copy. An image without the tag is treated as a different
//! disk.

use std::time::Duration;

use lus_map::change::lu::FoundImage;
use lus_map::{
    Backend, Change, ImageSpec, Lu, LuId, LuName, LunMapping, LusMap, Origin, Refusal, change, command,
};
use lusd_ceph::{Errno, Image, ImageLocation, Mark, OpenMode, OwnerNote, Pool, TrashSource};
use tokio::time::Instant;

use super::disk::no_such_lu;
use super::progress::progress;
use super::{marks, migrate, takeover};
use crate::cli::error::{Failure, Result};
use crate::cli::output::Reply;
use crate::cli::size::Size;
use crate::cluster::session::Session;
use crate::cluster::state::Lock;
use crate::cluster::{caps, image};

/// Timeout for a daemon to drain an LU and release its image: the daemon's own drain timeout plus a few seconds.
pub(super) const RELEASE_WAIT: Duration = Duration::from_secs(45);
/// Interval at which the image's lock is polled.
pub(super) const RELEASE_POLL: Duration = Duration::from_millis(250);
/// The image metadata key that holds the LU's id.
pub(super) const LU_ID_KEY: &str = "lus_unit";

/// Makes the LU's daemon stop serving it, and waits until the image's lock is free.
///
/// # Errors
/// ENOENT; EINVAL for an LU without an image; EBUSY if a daemon still holds the lock after the timeout.
pub(super) async fn release(session: &Session, name: &LuName) -> Result<Reply> {
    claim_if_image(session, name).await?;
    let changed = session.change(|map, origin| change::lu::release(map, origin, name)).await?;
    let lu = changed.map.lu_named(name).ok_or_else(|| no_such_lu(name))?;
    let Backend::Rbd { image: spec, image_id } = &lu.backend else { return Ok(changed.into_reply()) };
    let reply = pool_warning(&changed.map, lu).into_iter().fold(Reply::done(&changed.message), Reply::note);
    let pool = match image::pool_of(&session.cluster, lu, spec).await {
        Ok(pool) => pool,
        Err(failure) => {
            return Ok(reply.note(format!(
                "its image could not be tagged with the logical unit's id: {}",
                failure.message
            )));
        }
    };
    until_free(&pool, image_id, &changed.map, name).await?;
    // The tag needs the lock. librbd would take it from a client outside LUS, and fence one that does not respond.
    let locks = image::locks(&pool, image_id, &changed.map, None).await.unwrap_or_default();
    if let Some(lock) = takeover::blocking_lock(session, locks).await {
        return Ok(reply
            .note(format!("its image could not be tagged with the logical unit's id: {lock} has its lock")));
    }
    Ok(match set_metadata_locked(&pool, image_id, LU_ID_KEY, Some(&lu.id.to_string())).await {
        Ok(()) => reply,
        Err(failure) => reply
            .note(format!("its image could not be tagged with the logical unit's id: {}", failure.message)),
    })
}

/// Warns if a host can see the released `lu` beside other disks of an iSCSI target. The clients that list a target
/// with libiscsi stop at the first LUN that is not ready.
fn pool_warning(map: &LusMap, lu: &Lu) -> Option<String> {
    let hides_others = |own: &&LunMapping| {
        let shares_host =
            |other: &LunMapping| own.host.is_none() || other.host.is_none() || own.host == other.host;
        !own.target.is_nqn() && map.luns(&own.target).any(|other| other.lu != lu.id && shares_host(other))
    };
    let mapping = map.all_luns().filter(|mapping| mapping.lu == lu.id).find(hides_others)?;
    Some(format!(
        "{} has other disks: until this one is reacquired or unmapped, a refresh stops a libvirt pool of the type \
         iscsi-direct on that target, and Proxmox VE's iscsidirect omits the later LUNs",
        mapping.target
    ))
}

/// If `name` is an RBD-backed LU, calls [`Session::claimed`] so that the command is recorded in the map before it
/// changes anything. Does nothing for other or unknown LUs; the caller's map update handles those.
pub(super) async fn claim_if_image(session: &Session, name: &LuName) -> Result<()> {
    let map = session.map_if_any().await?;
    match map.as_ref().and_then(|map| map.lu_named(name)).map(|lu| &lu.backend) {
        Some(Backend::Rbd { .. }) => session.claimed().map(drop),
        _ => Ok(()),
    }
}

/// Waits until no daemon holds the exclusive lock of an LU's image. `map` must already mark the LU as released, which
/// tells its daemon to stop serving it.
///
/// # Errors
/// EBUSY if a daemon still holds the lock after the timeout.
pub(super) async fn until_free(pool: &Pool, image_id: &str, map: &LusMap, name: &LuName) -> Result<()> {
    let deadline = Instant::now() + RELEASE_WAIT;
    loop {
        let locks = image::locks(pool, image_id, map, None).await;
        let held = match locks {
            Ok(locks) => locks.into_iter().find(|lock| {
                // Do not wait for a blocklisted RADOS client. It cannot release the lock, so librbd breaks the lock
                // instead.
                let fenced = |addr| map.fenced_at(addr).is_some();
                lock.daemon.is_some() && !lock.addr.as_ref().is_some_and(fenced)
            }),
            Err(failure) if failure.errno == Errno::ENOENT => None,
            Err(failure) => return Err(failure),
        };
        let Some(lock) = held else { return Ok(()) };
        if Instant::now() >= deadline {
            return Err(Failure::new(
                Errno::EBUSY,
                format!(
                    "logical unit {name} is released in the map, and {lock} still has its image: repeat the command; 'lus health \
                     detail' says more"
                ),
            ));
        }
        tokio::time::sleep(RELEASE_POLL).await;
    }
}

/// Sets or removes an image metadata key under the exclusive lock.
pub(super) async fn set_metadata_locked(
    pool: &Pool,
    image_id: &str,
    key: &'static str,
    value: Option<&str>,
) -> Result<()> {
    with_lock(pool, image_id, async |image| image.set_metadata(key, value).await).await
}

/// Removes the mark of a rollback under the exclusive lock.
pub(super) async fn remove_rollback_mark(pool: &Pool, image_id: &str) -> Result<()> {
    with_lock(pool, image_id, async |image| image.set_mark(Mark::Rollback, None).await).await
}

/// Changes an image under the exclusive lock. Acquiring the lock breaks the stale lock of a dead client.
async fn with_lock(
    pool: &Pool,
    image_id: &str,
    change: impl AsyncFnOnce(&Image) -> lusd_ceph::Result<()>,
) -> Result<()> {
    if let Some(missing) = pool.image_chain(image_id, &[]).await?.missing {
        return Err(Failure::not_found(missing.to_string()));
    }
    let image = Image::open_by_id(pool, image_id, OpenMode::ReadWrite).await?;
    let marked = async {
        image.lock_acquire().await?;
        change(&image).await
    };
    let marked = marked.await;
    image.close().await?;
    Ok(marked?)
}

/// Resumes serving an LU after `lus lu release`, from its own image or, if its data has moved, from the image `from`.
///
/// # Errors
/// ENOENT for a missing image; EPERM without `really` for an image that appears to be a different disk; any refusal of
/// the map change.
pub(super) async fn reacquire(
    session: &Session,
    name: &LuName,
    from: Option<&LuName>,
    really: bool,
) -> Result<Reply> {
    reacquire_by(session, name, from, really, |map, origin, found| {
        change::lu::reacquire(map, origin, name, Some(found))
    })
    .await
}

/// Like [`reacquire`], with `intent` as the change of the map.
pub(super) async fn reacquire_by(
    session: &Session,
    name: &LuName,
    from: Option<&LuName>,
    really: bool,
    intent: impl Fn(&LusMap, &Origin, &FoundImage) -> std::result::Result<Change, Refusal>,
) -> Result<Reply> {
    let map = session.map_if_any().await?;
    let found = map.as_ref().and_then(|map| Some((map, map.lu_named(name)?)));
    let (map, lu) = found.ok_or_else(|| no_such_lu(name))?;
    let Backend::Rbd { image: spec, image_id } = &lu.backend else {
        return Err(Failure::invalid(format!("logical unit {name} has no image to take back")));
    };
    let found = match from {
        None => find_own_image(session, lu, spec, image_id, really).await?,
        Some(LuName::Rbd(from)) => {
            let (found, doubt) = find_replacement_image(session, lu, image_id, from).await?;
            if !really && found.image_id != *image_id {
                let in_use = not_in_use(session, lu, spec, image_id).await.err();
                Failure::all(doubt.into_iter().chain(in_use), "")?;
            }
            let pool = image::pool(&session.cluster, from).await?;
            let names = caps::PoolNames::read(session).await?;
            caps::require(session, map, &caps::places(session, &names, &pool, &found.image_id).await?)
                .await?;
            found
        }
        Some(from) => return Err(Failure::invalid(format!("{from} is not an image"))),
    };
    // List the lock holders before the map is read again, so that a daemon's new client is not taken for a foreign one.
    let pool = image::pool(&session.cluster, &found.image).await?;
    let lockers = image::lockers(&pool, &found.image_id).await?;
    let rollback = marks::unfinished_rollback(&pool, &found.image, &found.image_id).await?;
    session.claimed()?;
    if from.is_some() {
        migrate::forget_lost(session, lu).await?;
    }
    if lu.released {
        // An owner removes this note at a release, but there may have been none. With it, the next owner would take the lock
        // from a client that uses the released image.
        pool.remove_owner_note(&found.image_id, OwnerNote::ServedAs, &lu.id.to_string()).await?;
    }
    let mut changed = session.change(|map, origin| intent(map, origin, &found)).await?;
    let locks = lockers.iter().map(|locker| Lock::of(locker, &changed.map, None)).collect();
    let locked = takeover::blocking_lock(session, locks).await.map(|lock| {
        format!(
            "it is not served until {lock} releases its lock; if that client has died: {}",
            command!("lus lu takeover {}", changed.map.lu_name(&lu.id))
        )
    });
    let obstacles = Vec::from_iter(
        [rollback, locked, remaining_suspension(&changed.map, &[lu.id])].into_iter().flatten(),
    );
    if !obstacles.is_empty() {
        changed.message = format!("logical unit '{name}' is reacquired, but {}", obstacles.join("\n"));
    }
    Ok(changed.into_reply())
}

/// Names those of `lus` that stay out of service after their release has ended, each with its remedy.
pub(super) fn remaining_suspension(map: &LusMap, lus: &[LuId]) -> Option<String> {
    let names = lus.iter().filter(|id| map.is_suspension_enforced(id)).map(|id| map.lu_name(id));
    let parts = Vec::from_iter(names.map(|name| {
        format!("{name} is still suspended; to serve it now: {}", command!("lus lu resume {}", name))
    }));
    (!parts.is_empty()).then(|| parts.join("; "))
}

/// Rejects a change of image for an LU that is being served, because its hosts have cached the current image's data.
async fn not_in_use(session: &Session, lu: &Lu, spec: &ImageSpec, image_id: &str) -> Result<()> {
    if lu.released || lu.migration.is_some() {
        return Ok(());
    }
    let pool = image::pool_of(&session.cluster, lu, spec).await?;
    let Some(ImageLocation::Named(_)) = pool.find_images(&[image_id.to_owned()]).await?.pop() else {
        return Ok(());
    };
    let name = lu.name();
    let why = format!(
        "logical unit {name} is served from image {spec}; first: {}",
        command!("lus lu release {}", name)
    );
    Err(Failure::new(Errno::EBUSY, why))
}

/// Finds the LU's own image under its current name and checks that it can be served.
async fn find_own_image(
    session: &Session,
    lu: &Lu,
    spec: &ImageSpec,
    image_id: &str,
    really: bool,
) -> Result<FoundImage> {
    let name = lu.name();
    let pool = image::pool_of(&session.cluster, lu, spec).await?;
    let found = pool.find_images(&[image_id.to_owned()]).await?.pop();
    let hint = format!(
        "if its data is in another image now: {}",
        command!("lus lu reacquire {} --image POOL/IMAGE", name)
    );
    let current = match found {
        Some(ImageLocation::Named(current)) => current,
        Some(ImageLocation::Trash { by: TrashSource::User | TrashSource::Other, .. }) => {
            return Err(Failure::not_found(format!(
                "image {spec} is in the trash; to have it back: {}",
                command!("lus lu restore {}", name)
            )));
        }
        Some(ImageLocation::Trash { .. }) => {
            return Err(Failure::not_found(format!("image {spec} was migrated or removed; {hint}")));
        }
        Some(ImageLocation::Gone) | None => {
            let why = match pool.image_id(spec.image()).await? {
                Some(_) => format!("image {spec} is not the image that was released"),
                None => format!("no such image {spec}"),
            };
            return Err(Failure::not_found(format!("{why}; {hint}")));
        }
    };
    let spec = ImageSpec::new(pool.name(), pool.namespace(), &current)
        .map_err(|error| Failure::invalid(error.to_string()))?;
    let image = image::open_read_only_by_id(&pool, &spec, image_id).await?;
    let checked = async {
        image::check_servable(&pool, &image, &spec).await?;
        Ok::<_, Failure>(image.metadata(Mark::Rollback.key()).await?)
    };
    let checked = checked.await;
    image.close().await?;
    match checked? {
        None => {}
        Some(_) if really => {
            session.claimed()?;
            let image = image::open_by_id(&pool, &spec, image_id, OpenMode::ReadWrite).await?;
            let rebuilt = image.rebuild_object_map(progress("Rebuilding the object map")).await;
            image.close().await?;
            rebuilt?;
            remove_rollback_mark(&pool, image_id).await?;
        }
        Some(snapshot) => {
            return Err(Failure::new(
                Errno::EPERM,
                format!(
                    "image {spec} is half rolled back to snapshot '{snapshot}'. To serve the mixture of old and new data, pass \
                     --yes-i-really-mean-it here; or go on with: {}",
                    command!("lus lu snap rollback {} {} --yes-i-really-mean-it", name, snapshot)
                ),
            ));
        }
    }
    Ok(found_in(&pool, lu, spec, image_id.to_owned()))
}

/// Checks that the image `spec` can replace the LU's image. Also returns a request for confirmation unless its
/// metadata holds the LU's id, as stored by `lus lu release`.
async fn find_replacement_image(
    session: &Session,
    lu: &Lu,
    image_id: &str,
    spec: &ImageSpec,
) -> Result<(FoundImage, Option<Failure>)> {
    let pool = image::pool(&session.cluster, spec).await?;
    let image = image::open_candidate(&pool, spec).await?;
    let checked = async {
        image::check_servable(&pool, &image, spec).await?;
        if image.id() != image_id {
            image::check_striping(&image, spec, lu.block_size)?;
            marks::check_not_copied(&pool, spec, image.id()).await?;
        }
        Size(image.size())
            .in_blocks(lu.block_size)
            .map_err(|why| Failure::invalid(format!("image {spec}: {why}")))?;
        let mark = image.metadata(LU_ID_KEY).await?;
        if image.id() == image_id || mark == Some(lu.id.to_string()) {
            return Ok::<_, Failure>(None);
        }
        let whose = match mark {
            None => "is not tagged with this logical unit's id".to_owned(),
            Some(other) => format!("is tagged as belonging to logical unit {other}"),
        };
        Ok(Some(Failure::new(
            Errno::EPERM,
            format!(
                "image {spec} looks like another disk than {name}: it {whose}.  Hosts would take it for the same disk, and destroy what \
                 is in it.  If you are *ABSOLUTELY CERTAIN* that it holds the data of {name}, pass --yes-i-really-mean-it.",
                name = lu.name()
            ),
        )))
    };
    let checked = checked.await;
    let id = image.id().to_owned();
    image.close().await?;
    Ok((found_in(&pool, lu, spec.clone(), id), checked?))
}

pub(crate) fn found_in(pool: &Pool, lu: &Lu, image: ImageSpec, image_id: String) -> FoundImage {
    FoundImage { lu: lu.id, image_id, image, pool_id: u64::try_from(pool.id()).unwrap_or_default() }
}
