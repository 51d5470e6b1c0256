//! `lus lu resize`.

use std::sync::atomic::{AtomicBool, Ordering};

use lus_map::operation::Operation;
use lus_map::{Backend, Change, Lu, LuName, change};
use lusd_ceph::{Errno, OpenMode};

use super::disk::{Disk, no_such_lu};
use super::flatten::reload_object_map;
use super::progress::progress;
use super::resync::Cause;
use crate::cli::error::{Failure, Kind, Result};
use crate::cli::output::Reply;
use crate::cli::size::{NewSize, Size};
use crate::cluster::image;
use crate::cluster::session::Session;

/// Resizes an LU. An image is resized through librbd, which forwards the request to the daemon that holds the lock. A
/// `ram:` or `null:` LU is resized in the map.
///
/// # Errors
/// ENOENT; EPERM for a smaller size without `really`; EINVAL for a size that is not a multiple of the block size.
pub(super) async fn resize(session: &Session, name: &LuName, wanted: NewSize, really: bool) -> Result<Reply> {
    let NewSize { size, base, .. } = wanted;
    let map = session.map_if_any().await?;
    let lu = map.as_ref().and_then(|map| map.lu_named(name)).ok_or_else(|| no_such_lu(name))?;
    size.in_blocks(lu.block_size).map_err(Failure::invalid)?;
    match &lu.backend {
        Backend::Rbd { .. } => resize_rbd(session, lu, wanted, really).await,
        Backend::Ram { size_bytes, .. } | Backend::Null { size_bytes, .. } => {
            if base.is_some_and(|base| base != Size(*size_bytes)) {
                return Err(resized_meanwhile(name));
            }
            confirm_shrink(name, Size(*size_bytes), size, really)?;
            let is_outdated = AtomicBool::new(false);
            let changed = session.change(|map, origin| {
                if base.is_some() && map.lu(&lu.id).is_some_and(|latest| latest.backend != lu.backend) {
                    is_outdated.store(true, Ordering::Relaxed);
                    return Ok(Change::Already { message: String::new() });
                }
                change::lu::resize_volatile(map, origin, name, size.0)
            });
            let changed = changed.await?;
            if is_outdated.into_inner() { Err(resized_meanwhile(name)) } else { Ok(changed.into_reply()) }
        }
    }
}

fn resized_meanwhile(name: &LuName) -> Failure {
    Failure::new(Errno::EAGAIN, format!("{name} was resized concurrently; repeat the command"))
        .with_kind(Kind::Resized)
}

/// Returns the size of an LU plus `more`.
///
/// # Errors
/// ENOENT; EINVAL if the sum is too large.
pub(super) async fn grown_by(session: &Session, name: &LuName, more: Size) -> Result<NewSize> {
    let map = session.map_if_any().await?;
    let lu = map.as_ref().and_then(|map| map.lu_named(name)).ok_or_else(|| no_such_lu(name))?;
    let bytes = match &lu.backend {
        Backend::Rbd { .. } => {
            let disk = Disk::of_id(session, &lu.id).await?;
            image::size(&disk.pool, &disk.image_id).await?
        }
        Backend::Ram { size_bytes, .. } | Backend::Null { size_bytes, .. } => *size_bytes,
    };
    Size(bytes)
        .checked_add(more)
        .map(|size| NewSize { size, is_relative: false, base: Some(Size(bytes)) })
        .ok_or_else(|| Failure::invalid(format!("{name} cannot grow by {more}: it is too large")))
}

async fn resize_rbd(session: &Session, lu: &Lu, wanted: NewSize, really: bool) -> Result<Reply> {
    let NewSize { size, base, .. } = wanted;
    let disk = Disk::of_id(session, &lu.id).await?;
    let name = disk.lu.name();
    let is = Size(image::size(&disk.pool, &disk.image_id).await?);
    // An attempt that was fenced may have grown the image, and no other resize can have run since.
    let is_own_result = is == size && session.claimed().is_ok_and(|claimed| claimed.is_repeated);
    if base.is_some_and(|base| base != is) && !is_own_result {
        return Err(resized_meanwhile(&name));
    }
    if is == size {
        return Ok(Reply::done(format!("logical unit '{name}' already has a size of {size}")));
    }
    if size < is {
        disk.check_copy(session, Cause::Shrink, really).await?;
    }
    confirm_shrink(&name, is, size, really)?;
    let header = disk.chain().await?.header;
    image::check_size(&disk.spec, size, header.features, header.layout.object_size)?;
    // This command was checked for conflicts with other commands as either a grow or a shrink, based on the image's
    // size at that time. The size may have changed since.
    let shrinks = session.claimed()?.operation == Operation::Shrink;
    if size < is && !shrinks {
        return Err(resized_meanwhile(&name));
    }
    if size > is {
        // In a full pool, librbd would grow the image and mark its object map as invalid.
        disk.pool.require_room().await?;
    } else {
        reload_object_map(session, &disk, &header).await?;
        disk.drop_copy(session, Cause::Shrink).await?;
    }
    let resized = disk.with(OpenMode::ReadWrite, async |image| {
        Ok(image.resize_with(size.0, shrinks, progress("Resizing image")).await)
    });
    resized.await?.map_err(|error| disk.refused(error))?;
    Ok(Reply::done(format!("logical unit '{name}' resized from {is} to {size}")))
}

fn confirm_shrink(name: &LuName, is: Size, size: Size, really: bool) -> Result<()> {
    if size >= is || really {
        return Ok(());
    }
    Err(Failure::new(
        Errno::EPERM,
        format!(
            "WARNING: this will *PERMANENTLY DESTROY* what is stored in {name} beyond {size}; it has {is}.  If you are \
             certain that is what you want, pass --yes-i-really-mean-it."
        ),
    ))
}
