//! Notices `rbd rename` before a command acts on a disk. The daemons record a rename only after some seconds, in which a
//! script may already have given the name to another image.

use std::collections::{BTreeMap, BTreeSet};
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use lus_map::change::lu::{FoundImage, record_names};
use lus_map::{Backend, Change, ImageSpec, Lu, LuId, LuName, LusMap, command};
use lusd_ceph::{Errno, ImageLocation};

use super::names::is_another_image;
use crate::cli::error::{Failure, Result};
use crate::cli::output::print_stderr;
use crate::cluster::image;
use crate::cluster::session::Session;

/// How long the removal of an image waits for its pool before it says how to end access without the pool.
const REMOVAL_NOTICE: Duration = Duration::from_secs(10);

/// The effect of a command on a disk, which decides how sure the command must be of the disk's name.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Intent {
    /// The command shows the disk. It is the first step when a pool hangs, and has its own timeout for that pool.
    Show,
    /// The command changes only the map, and works under the disk's current name while its pool hangs.
    WithoutPool,
    /// The command ends access. It must work under every name of the disk while any pool hangs.
    Revoke,
    /// The command gives hosts access to the disk.
    Grant,
    /// The command changes the image, and so waits for its pool anyway.
    Change,
    /// The command removes the image, or moves it to the trash.
    Remove,
}

impl Intent {
    /// How long the command waits for each pool.
    pub(super) fn timeout(self) -> Duration {
        match self {
            Self::Show => Duration::from_millis(500),
            Self::WithoutPool | Self::Revoke => Duration::from_secs(2),
            Self::Grant => Duration::from_secs(10),
            Self::Change | Self::Remove => Duration::MAX,
        }
    }
}

/// The result of comparing the names of disks with those of their images.
#[derive(Default)]
pub(crate) struct Renames {
    found: Vec<FoundImage>,
    /// The disks whose pool did not answer.
    unchecked: BTreeSet<LuId>,
}

impl Renames {
    /// Looks up the images of the disks called `names`. A pool that is gone, or that this user cannot read, is left to the
    /// command.
    pub(crate) async fn find<'a>(
        session: &Session,
        map: &LusMap,
        names: impl IntoIterator<Item = &'a LuName>,
        intent: Intent,
    ) -> Self {
        let mut renames = Self::default();
        let mut seen = BTreeSet::new();
        let mut pending = Vec::from_iter(names.into_iter().filter_map(|name| map.lu_by_current_name(name)));
        while !pending.is_empty() {
            let mut pools = BTreeMap::<_, Vec<&Lu>>::new();
            for lu in pending.drain(..).filter(|lu| lu.migration.is_none() && seen.insert(lu.id)) {
                if let Backend::Rbd { image, .. } = &lu.backend {
                    pools.entry((lu.pool_id, image.pool(), image.namespace())).or_default().push(lu);
                }
            }
            for lus in pools.into_values() {
                let Ok(found) = tokio::time::timeout(intent.timeout(), renamed_images(session, &lus)).await
                else {
                    renames.unchecked.extend(lus.iter().map(|lu| lu.id));
                    continue;
                };
                for found in found.unwrap_or_default() {
                    // The disk that had the new name must have been renamed too, and the map takes only both at once.
                    pending.extend(map.lu_by_current_name(&LuName::Rbd(found.image.clone())));
                    renames.found.push(found);
                }
            }
        }
        renames
    }

    /// Returns `map` with the new names, as far as it accepts them. They are stored unless this is a dry run.
    pub(crate) async fn record(&self, session: &Session, map: Arc<LusMap>, is_dry_run: bool) -> Arc<LusMap> {
        if self.found.is_empty() {
            return map;
        }
        let recorded = if is_dry_run {
            match record_names(&map, &session.store().origin(), &self.found) {
                Ok(Change::Make { increment, .. }) => map.apply(&increment).ok().map(Arc::new),
                _ => None,
            }
        } else {
            let changed = session.change(|map, origin| record_names(map, origin, &self.found)).await;
            changed.ok().map(|changed| changed.map)
        };
        recorded.unwrap_or(map)
    }

    /// Checks that `name` is safe to use with `map`, which comes from [`record`](Self::record).
    ///
    /// # Errors
    /// EAGAIN if the name may mean another image than the map says.
    pub(crate) async fn check(
        &self,
        session: &Session,
        map: &LusMap,
        name: &LuName,
        intent: Intent,
    ) -> Result<()> {
        let Some(lu) = map.lu_by_current_name(name) else { return Ok(()) };
        if intent == Intent::Grant && self.unchecked.contains(&lu.id) {
            let why = format!(
                "the pool of {name} does not answer, so its image may have been renamed; repeat the command when the pool works"
            );
            return Err(Failure::new(Errno::EAGAIN, why));
        }
        let is_pending = |found: &&FoundImage| found.lu == lu.id && LuName::Rbd(found.image.clone()) != *name;
        let Some(found) = self.found.iter().find(is_pending) else { return Ok(()) };
        if intent != Intent::Remove && is_another_image(session, name, lu, intent).await? == Some(false) {
            return Ok(());
        }
        let why = format!(
            "the image of logical unit {name} was renamed to {}; repeat the command when lus lu ls shows the new name. \
             If another disk has that name, remove that disk first",
            found.image
        );
        Err(Failure::new(Errno::EAGAIN, why))
    }
}

/// Records the new names of the disks called `names`, if their images or pools were renamed.
///
/// # Errors
/// As [`Renames::check`].
pub(crate) async fn follow_renames(session: &Session, names: &[LuName], intent: Intent) -> Result<()> {
    if names.is_empty() {
        return Ok(());
    }
    let Some(map) = session.map_if_any().await? else { return Ok(()) };
    let mut search = pin!(Renames::find(session, &map, names, intent));
    let renames = match tokio::time::timeout(REMOVAL_NOTICE, &mut search).await {
        Ok(renames) => renames,
        Err(_) => {
            for name in names.iter().filter(|_| intent == Intent::Remove) {
                print_stderr(format_args!(
                    "waiting for the pool of {name}, which stays mapped until then; to end all access now and keep \
                     the image: {}",
                    command!("lus lu rm {} --keep-image --yes-i-really-mean-it", name)
                ));
            }
            search.await
        }
    };
    let map = renames.record(session, map.clone(), false).await;
    for name in names {
        renames.check(session, &map, name, intent).await?;
    }
    Ok(())
}

/// Returns the images of `lus` that have another name than the map says. The LUs share a pool and a namespace.
async fn renamed_images(session: &Session, lus: &[&Lu]) -> Option<Vec<FoundImage>> {
    let images = Vec::from_iter(lus.iter().filter_map(|lu| match &lu.backend {
        Backend::Rbd { image, image_id } => Some((*lu, image, image_id)),
        Backend::Ram { .. } | Backend::Null { .. } => None,
    }));
    let (first, spec, _) = images.first()?;
    let pool = image::pool_of(&session.cluster, first, spec).await.ok()?;
    let ids = Vec::from_iter(images.iter().map(|(_, _, id)| (*id).clone()));
    let located = images.iter().zip(pool.find_images(&ids).await.ok()?);
    let renamed = located.filter_map(|((lu, spec, image_id), location)| {
        let ImageLocation::Named(name) = location else { return None };
        let image = ImageSpec::new(pool.name(), pool.namespace(), &name).ok()?;
        let pool_id = u64::try_from(pool.id()).ok()?;
        (image != **spec).then(|| FoundImage { lu: lu.id, image_id: (*image_id).clone(), image, pool_id })
    });
    Some(renamed.collect())
}
