//! `lus lu rm`: waits for the daemon to release the image, removes the image, then removes the LU from the map.

use std::time::Duration;

use lus_map::{Backend, ImageSpec, Lu, LuId, LuName, LunMapping, LusMap, Refusal, change, command};
use lusd_ceph::{Errno, ImageLocation, Pool};
use tokio::time::Instant;

use super::disk::{Disk, no_such_lu};
use super::operation::{self, Plan, Work};
use super::progress::progress;
use super::release::claim_if_image;
use super::{family, former, migrate};
use crate::cli::error::{Failure, Result};
use crate::cli::output::{Reply, count, print_stderr};
use crate::cluster::commit::OnEnd;
use crate::cluster::image;
use crate::cluster::session::{ChangeOutcome, NotifyAcks, Session};
use crate::cluster::state::Lock;

/// Timeout for a daemon to drain an LU and release its image: the daemon's own drain timeout plus a few seconds.
const RELEASE_WAIT: Duration = Duration::from_secs(45);
/// Interval at which the image's lock is polled.
const RELEASE_POLL: Duration = Duration::from_millis(250);

/// Removes an LU and, unless `keep_image` is set, its image. The LU leaves the map last, so an interrupted removal can
/// be repeated.
///
/// # Errors
/// ENOENT; without `really`, EBUSY for a mapped LU and EPERM if data would be destroyed; EBUSY if a foreign client
/// holds the image's lock; ENOTEMPTY for an image with snapshots.
pub(super) async fn remove(
    session: &Session,
    name: &LuName,
    keep_image: bool,
    really: bool,
) -> Result<Reply> {
    let map = session.map_if_any().await?;
    let map = map.as_deref().ok_or_else(|| no_such_lu(name))?;
    let lu = map.lu_by_current_name(name).ok_or_else(|| no_such_current_name(map, name))?;
    let id = lu.id;
    if !really {
        require_confirmation(map, id, name, &lu.backend, keep_image)?;
    }
    remove_lu(session, map, lu, name, keep_image, really).await
}

/// Removes an unmapped LU together with its image and all data.
///
/// # Errors
/// As [`remove`]; EBUSY if the LU is mapped.
pub(crate) async fn remove_unmapped(session: &Session, name: &LuName) -> Result<Reply> {
    operation::run(session, Work::RemoveUnmapped(name), Plan::remove(name)).await
}

/// The body of [`remove_unmapped`].
pub(super) async fn remove_if_unmapped(session: &Session, name: &LuName) -> Result<Reply> {
    let map = session.map().await?;
    let lu = map.lu_by_current_name(name).ok_or_else(|| no_such_current_name(&map, name))?;
    remove_lu(session, &map, lu, name, false, false).await
}

/// Removes an LU and, unless `keep_image` is set, its image. With `unmap`, a mapped LU is unmapped first.
async fn remove_lu(
    session: &Session,
    map: &LusMap,
    lu: &Lu,
    name: &LuName,
    keep_image: bool,
    unmap: bool,
) -> Result<Reply> {
    let lu = &migrate::forget_lost(session, lu).await?;
    let id = lu.id;
    let removal = match &lu.backend {
        Backend::Rbd { image, image_id } if !keep_image => {
            ImageRemoval::find(session, lu, image, image_id, map).await?
        }
        _ => None,
    };
    // Check for LUN mappings before the removal is listed in the map as a running operation, so that a refused command
    // leaves the map unchanged.
    if let Err(refusal @ (Refusal::LuInUse { .. } | Refusal::InDiskGroup { .. })) =
        change::lu::remove(map, &session.store().origin(), name, unmap)
    {
        return Err(refusal.into());
    }
    claim_if_image(session, name).await?;
    let remembered = if keep_image {
        former::remember(session, lu, &change::lu::DiskSettings::of(map, lu)).await
    } else {
        Ok(())
    };
    let drop_entry = |map: &_, origin: &_| change::lu::remove(map, origin, name, unmap);
    let changed = if let Some(removal) = &removal {
        let changed = session.change(|map, origin| change::lu::retire(map, origin, name, unmap)).await?;
        removal.remove(session, &changed, id).await?;
        // Entries that a failure leaves match no other disk.
        let _ = session.store().edit_remembered(|all| all.forget_disk(lu)).await;
        let changed = session.change_with(OnEnd::Forget, drop_entry).await?;
        session.remove_record(&id).await?;
        changed
    } else {
        session.change(drop_entry).await?
    };
    Ok(match remembered {
        Ok(()) => changed.into_reply(),
        Err(failure) => changed.into_reply().note(format!(
            "its block size, names, access, limits and schedules could not be stored in its image: {}",
            failure.message
        )),
    })
}

/// Returns the error for a name that no LU currently has. Removal does not accept an LU's former name, because another
/// image may have taken it.
fn no_such_current_name(map: &LusMap, name: &LuName) -> Failure {
    match map.lu_named(name).map(Lu::name) {
        Some(now) => Failure::not_found(format!(
            "no such logical unit {name}: its image was renamed; to remove it: {}",
            command!("lus lu rm {}", now)
        )),
        None => no_such_lu(name),
    }
}

/// Fails with a request for confirmation if the LU is mapped or its removal would destroy data.
fn require_confirmation(
    map: &LusMap,
    id: LuId,
    name: &LuName,
    backend: &Backend,
    keep_image: bool,
) -> Result<()> {
    let destroys = match backend {
        Backend::Rbd { .. } => !keep_image,
        Backend::Ram { .. } => true,
        Backend::Null { .. } => false,
    };
    let mapped: Vec<_> = map.all_luns().filter(|mapping| mapping.lu == id).collect();
    let destruction = format!("this will *PERMANENTLY DESTROY* all data stored in {name}");
    let flag = "If you are *ABSOLUTELY CERTAIN* that is what you want, pass --yes-i-really-mean-it";
    let hint = match backend {
        Backend::Rbd { .. } => format!(
            ", or --keep-image to leave the image.  For a removal that can be undone: {}",
            command!("lus lu trash {}", name)
        ),
        _ => ".".to_owned(),
    };
    match (mapped.first(), destroys) {
        (Some(first), _) => {
            let data =
                if destroys { format!("\nWARNING: {destruction}.  {flag}{hint}") } else { String::new() };
            Err(Failure::new(
                Errno::EBUSY,
                format!(
                    "logical unit {name} is mapped as {}, first as LUN {} of target {}; pass --yes-i-really-mean-it to \
                     unmap it too, or first: {}{data}",
                    count(mapped.len(), "LUN"),
                    first.lun,
                    first.target,
                    unmap_command(name, first)
                ),
            ))
        }
        (None, true) => Err(Failure::new(Errno::EPERM, format!("WARNING: {destruction}.  {flag}{hint}"))),
        (None, false) => Ok(()),
    }
}

/// The command that removes `mapping`.
fn unmap_command(name: &LuName, mapping: &LunMapping) -> String {
    let unmap = command!("lus lun unmap {} {}", mapping.target, name);
    match (&mapping.group, &mapping.host) {
        (Some(group), _) => unmap + &command!(" --group {}", group),
        (None, Some(host)) => unmap + &command!(" --host {}", host),
        (None, None) => unmap,
    }
}

/// An image that is about to be removed.
struct ImageRemoval<'a> {
    pool: Pool,
    spec: &'a ImageSpec,
    image_id: &'a str,
}

impl<'a> ImageRemoval<'a> {
    /// Checks that the image can be removed, without changing anything. Returns `None` if its pool has been deleted.
    ///
    /// # Errors
    /// EBUSY if a client outside of LUS holds its lock; ENOTEMPTY if it has snapshots.
    async fn find(
        session: &Session,
        lu: &Lu,
        spec: &'a ImageSpec,
        image_id: &'a str,
        map: &LusMap,
    ) -> Result<Option<Self>> {
        let pool = match image::pool_of(&session.cluster, lu, spec).await {
            Err(failure) if failure.errno == Errno::ENOENT => return Ok(None),
            pool => pool?,
        };
        let removal = Self { pool, spec, image_id };
        let record = session.record(&lu.id).await?;
        let locks = match image::locks(&removal.pool, image_id, map, record.as_ref()).await {
            Err(failure) if failure.errno == Errno::ENOENT => return Ok(Some(removal)),
            locks => locks?,
        };
        // Fail if a non-LUS client holds the image's lock, unless the LU is already offline (released). In that case
        // the lock may be left over from an interrupted `lus lu rm`. `remove` waits until RADOS expires the dead
        // client.
        if let Some(lock) = locks.iter().find(|lock| lock.is_foreign() && !lu.released) {
            return Err(Failure::new(
                Errno::EBUSY,
                format!(
                    "image {spec} is in use by {lock}; stop that client, or pass --keep-image to leave the image"
                ),
            ));
        }
        if let Some(why) = family::describe_snapshots(session, &Disk::of_id(session, &lu.id).await?).await? {
            return Err(Failure::new(
                Errno::ENOTEMPTY,
                format!("image {spec} has {why}; or pass --keep-image to leave the image"),
            ));
        }
        // An image that is damaged or partly removed must stay removable.
        if let Ok(chain) = removal.pool.image_chain(image_id, &[]).await {
            super::mirror::check_may_detach(session, &chain).await?;
        }
        Ok(Some(removal))
    }

    /// Waits until the daemon has released the image, then removes it, resuming an interrupted removal.
    async fn remove(&self, session: &Session, changed: &ChangeOutcome, id: LuId) -> Result<()> {
        let map = &changed.map;
        let deadline = Instant::now() + RELEASE_WAIT;
        // Wait for the daemon to release the image only if that daemon is alive. librbd fences a dead one when it takes
        // the lock for the removal. The dead daemon's watch lingers for a few seconds and causes EBUSY, which is
        // retried below.
        let record = session.record(&id).await?;
        let holder = record.as_ref().and_then(|record| record.state.holder());
        let is_up = holder.is_some_and(|holder| {
            map.instance(&holder.daemon, holder.up_from).is_some_and(|instance| instance.state.is_up())
        });
        let lives = is_up && changed.acks != NotifyAcks::default();
        while lives && Instant::now() < deadline && !self.locks(map).await?.is_empty() {
            tokio::time::sleep(RELEASE_POLL).await;
        }
        let mut reported = false;
        loop {
            let report = progress("Removing image");
            let removed = match self.pool.find_images(&[self.image_id.to_owned()]).await?.pop() {
                Some(ImageLocation::Named(name)) => self.pool.remove_image(&name, report).await,
                Some(ImageLocation::Trash { .. }) => self.pool.remove_trashed(self.image_id, report).await,
                Some(ImageLocation::Gone) | None => return Ok(()),
            };
            match removed {
                Ok(()) => return Ok(()),
                Err(error) if error.is_not_found() => return Ok(()),
                Err(error) if error.errno() == Errno::EBUSY && Instant::now() < deadline => {
                    if !std::mem::replace(&mut reported, true) {
                        let seconds = deadline.saturating_duration_since(Instant::now()).as_secs();
                        let spec = self.spec;
                        print_stderr(format_args!(
                            "another client has image {spec} open: waiting up to {seconds} s"
                        ));
                    }
                    tokio::time::sleep(RELEASE_POLL).await;
                }
                Err(error) => return Err(self.removal_error(map, error).await),
            }
        }
    }

    async fn locks(&self, map: &LusMap) -> Result<Vec<Lock>> {
        match image::locks(&self.pool, self.image_id, map, None).await {
            Err(failure) if failure.errno == Errno::ENOENT => Ok(Vec::new()),
            locks => locks,
        }
    }

    /// Builds the error for an LU that is already unmapped and no longer served, but whose image could not be removed.
    async fn removal_error(&self, map: &LusMap, error: lusd_ceph::Error) -> Failure {
        let spec = self.spec;
        let why = match error.errno() {
            Errno::ENOTEMPTY => {
                format!(
                    "it has snapshots; remove them with: {}",
                    command!("lus lu snap purge {} --confirm data-loss", spec)
                )
            }
            Errno::EBUSY => match self.locks(map).await.unwrap_or_default().first() {
                Some(lock) => format!("it is still in use by {lock}"),
                None => "it is still in use".to_owned(),
            },
            _ => error.to_string(),
        };
        Failure::new(
            error.errno(),
            format!(
                "logical unit {spec} is released, but its image cannot be removed yet: {why}; then repeat the command, or pass \
                 --keep-image"
            ),
        )
    }
}
