//! Checks free space before a command writes to pools. A full pool makes writes fail on all its LUs.
//!
//! A command on several disks passes all of them in one call, so that their sum is checked.

mod room;

use lusd_ceph::{Counted, Image, OpenMode, Pool};

use super::disk::Disk;
use super::progress::progress;
use crate::cli::error::Result;
use crate::cluster::session::Session;

pub(super) use room::Need;
use room::Room;

/// An image's used space is measured in about 100 ranges, so that progress can be shown. Each range is a multiple of
/// this size, the largest RBD object size.
const RANGE_UNIT: u64 = 32 << 20;
/// An empty image consists of an id object, a header and an object map.
const EMPTY_IMAGE: Need = Need { bytes: 4096, objects: 3 };

/// A part of an image: the data that the first element selects, minus the data that the second one selects.
type Selection = (Counted, Option<Counted>);

/// The data of one disk that a command will write to a pool.
pub(super) struct Demand<'a> {
    pub(super) disk: &'a Disk,
    /// The pool that receives the data objects.
    pub(super) pool: Pool,
    /// The part of the disk that takes new space.
    pub(super) bytes: Selection,
    /// The part of the disk that takes new objects.
    pub(super) objects: Selection,
}

impl<'a> Demand<'a> {
    /// The demand of copying `data` into new objects in `pool`.
    pub(super) fn copy(disk: &'a Disk, pool: &Pool, data: Selection) -> Self {
        Self { disk, pool: pool.clone(), bytes: data.clone(), objects: data }
    }
}

/// Checks that the pools have room for the sum of `needs`.
///
/// # Errors
/// ENOSPC.
pub(super) async fn require(session: &Session, what: &str, needs: &[(&Pool, Need)]) -> Result<()> {
    let room = Room::read(&session.cluster, needs.iter().map(|(pool, _)| *pool)).await?;
    room.check(what, &needs.iter().map(|(pool, need)| (pool.id(), *need)).collect::<Vec<_>>())
}

/// Checks that there is room for one empty image or clone for each entry of `pools`. Images are thin, so their sizes
/// and data pools do not matter.
///
/// # Errors
/// ENOSPC.
pub(super) async fn require_new_images(session: &Session, what: &str, pools: &[Pool]) -> Result<()> {
    require(session, what, &pools.iter().map(|pool| (pool, EMPTY_IMAGE)).collect::<Vec<_>>()).await
}

/// The ways to lower the estimate of a [`Need`], in order of cost.
#[derive(Clone, Copy, PartialEq)]
enum Pass {
    Objects,
    BytesOfWholeObjects,
    /// Takes one request per object.
    ExactBytes,
}

/// Checks that the pools have room for the sum of `demands`. Starts from the images' sizes, and measures their data
/// only until the estimate fits.
///
/// # Errors
/// ENOSPC; errors from counting an image's data.
pub(super) async fn require_all(session: &Session, what: &str, demands: &[Demand<'_>]) -> Result<()> {
    let room = Room::read(&session.cluster, demands.iter().map(|demand| &demand.pool)).await?;
    let mut needs = Vec::new();
    for demand in demands {
        let header = demand.disk.chain().await?.header;
        let objects = header.size.div_ceil(header.layout.object_size);
        needs.push((demand.pool.id(), Need { bytes: header.size, objects }));
    }
    for pass in [Pass::Objects, Pass::BytesOfWholeObjects, Pass::ExactBytes] {
        for (index, demand) in demands.iter().enumerate() {
            if room.check(what, &needs).is_ok() {
                return Ok(());
            }
            if pass == Pass::Objects && !room.has_object_quota(demand.pool.id()) {
                continue;
            }
            let measured = demand.disk.with(OpenMode::ReadOnly, async |image| {
                let lower = |bytes: u64| {
                    let need = &mut needs[index].1;
                    match pass {
                        Pass::Objects => need.objects = bytes.div_ceil(image.layout().object_size),
                        Pass::BytesOfWholeObjects | Pass::ExactBytes => need.bytes = bytes,
                    }
                    room.check(what, &needs).is_ok()
                };
                let data = if pass == Pass::Objects { &demand.objects } else { &demand.bytes };
                measure(image, data, pass == Pass::ExactBytes, lower).await
            });
            measured.await?;
        }
    }
    room.check(what, &needs)
}

/// Measures a part of an image. After each range, passes an upper bound in bytes to `fits`, and stops if that returns
/// true.
async fn measure(
    image: &Image,
    (counted, except): &Selection,
    exact: bool,
    mut fits: impl FnMut(u64) -> bool,
) -> Result<()> {
    let (size, mut report) =
        (image.size(), progress(if exact { "Counting data" } else { "Counting objects" }));
    let (step, mut found) = ((size / 100).max(1).next_multiple_of(RANGE_UNIT), 0);
    for start in (0..size.div_ceil(step)).map(|index| index * step) {
        report(start, size);
        let end = size.min(start + step);
        let mut bytes = image.count_bytes(counted, start..end, exact).await?;
        if let Some(except) = except {
            bytes = bytes.saturating_sub(image.count_bytes(except, start..end, exact).await?);
        }
        found += bytes;
        if fits(found + (size - end)) {
            break;
        }
    }
    report(size, size);
    Ok(())
}
