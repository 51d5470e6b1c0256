//! Finds the parents and clones of an image. Also builds the hints that are shown when an image's clones or snapshots
//! block a command.

use lus_map::advice::{pool_options, printable};
use lus_map::{Backend, Lu, LusMap, command};
use lusd_ceph::{ImageHeader, ImageLocation, LinkedImage, Missing, ParentLink, Pool, SnapshotKind};

use super::disk::Disk;
use crate::cli::error::Result;
use crate::cli::output::first_few;
use crate::cluster::session::Session;

/// An image that is the parent or a clone of another one. It need not be a logical unit.
pub(super) struct Relative {
    pub(super) pool: Pool,
    pub(super) id: String,
    /// `POOL/IMAGE` or `POOL/NAMESPACE/IMAGE`.
    pub(super) name: String,
    trashed: bool,
}

impl Relative {
    fn new(pool: Pool, id: String, image: &str, trashed: bool) -> Self {
        let name = match pool.namespace() {
            "" => format!("{}/{image}", pool.name()),
            namespace => format!("{}/{namespace}/{image}", pool.name()),
        };
        Self { pool, id, name, trashed }
    }

    /// Looks up the parent image that `link` refers to.
    pub(super) async fn parent(session: &Session, link: &ParentLink) -> Result<Self> {
        let pool = session.cluster.pool_by_id(link.pool_id, Some(&link.namespace)).await?;
        let (image, trashed) = match pool.find_images(std::slice::from_ref(&link.image_id)).await?.pop() {
            Some(ImageLocation::Named(name)) => (name, false),
            Some(ImageLocation::Trash { name, .. }) => (name, true),
            Some(ImageLocation::Gone) | None => (link.image_id.clone(), true),
        };
        Ok(Self::new(pool, link.image_id.clone(), &image, trashed))
    }

    /// Returns the LU that uses this image, or is migrating away from it.
    pub(super) fn lu<'a>(&self, map: &'a LusMap) -> Option<&'a Lu> {
        let is_here = |pool_id: Option<u64>| pool_id.is_none_or(|id| i64::try_from(id) == Ok(self.pool.id()));
        map.lus().find(|lu| {
            matches!(&lu.backend, Backend::Rbd { image_id, .. } if *image_id == self.id && is_here(lu.pool_id))
                || lu.migration.as_ref().is_some_and(|it| it.from_id == self.id && is_here(it.from_pool_id))
        })
    }

    /// Returns the next command to run in order to detach this clone from its parent.
    async fn detach(&self, map: &LusMap) -> Result<Detach> {
        let header = self.pool.image_header(&self.id, &[]).await?;
        let lu = self.lu(map);
        // Without deep-flatten, a flatten leaves the clone's snapshots attached.
        let is_flattened = header.head_parent().is_none();
        Ok(Detach::Other(match lu.map(|lu| (lu.name(), &lu.migration)) {
            Some((name, Some(migration))) => migration.command(&name),
            _ if header.migration.is_some() => {
                command!("rbd migration execute {} && rbd migration commit {}", self.name, self.name)
            }
            Some((name, None)) if is_flattened => {
                return Ok(Detach::PurgeSnapshots(command!(
                    "lus lu snap purge {} --confirm data-loss",
                    name
                )));
            }
            Some((name, None)) => command!("lus lu flatten {}", name),
            None if self.trashed => {
                command!("rbd trash restore {} ", self.id)
                    + &pool_options(self.pool.name(), self.pool.namespace())
            }
            None if is_flattened => {
                return Ok(Detach::PurgeSnapshots(command!("rbd snap purge {}", self.name)));
            }
            None => command!("rbd flatten {}", self.name),
        }))
    }
}

/// The next command that detaches a clone from its parent.
enum Detach {
    /// The clone is flattened, and only its snapshots still depend on the parent.
    PurgeSnapshots(String),
    /// The clone has to be flattened, restored from the trash, or finish its migration.
    Other(String),
}

/// The clones of one snapshot of an image, or of all its snapshots.
pub(super) async fn clones(
    session: &Session,
    pool: &Pool,
    image_id: &str,
    snapshot: Option<&str>,
) -> Result<Vec<Relative>> {
    let mut clones = Vec::new();
    if pool.snapshot_entries(image_id).await?.is_empty() {
        return Ok(clones);
    }
    for LinkedImage { pool, namespace, name, id, trashed } in pool.clones(image_id, snapshot).await? {
        clones.push(Relative::new(session.cluster.pool(&pool, Some(&namespace)).await?, id, &name, trashed));
    }
    Ok(clones)
}

/// The clones of an image, their clones, and so on.
pub(super) async fn descendants(session: &Session, pool: &Pool, image_id: &str) -> Result<Vec<Relative>> {
    let mut all = clones(session, pool, image_id, None).await?;
    let mut next = 0;
    while let Some(clone) = all.get(next) {
        let more = clones(session, &clone.pool, &clone.id, None).await;
        // The image may have been removed meanwhile.
        all.extend(more.or_else(|failure| {
            if failure.errno == lusd_ceph::Errno::ENOENT { Ok(Vec::new()) } else { Err(failure) }
        })?);
        next += 1;
    }
    Ok(all)
}

fn names(images: &[Relative]) -> String {
    first_few(images.iter().map(|image| printable(&image.name).into_owned()))
}

/// Builds the part of an error message that lists the clones and says how to detach the first one: `clones: rbd/a,
/// rbd/b; flatten or remove them first: lus lu flatten rbd/a`.
pub(super) async fn describe_clones(map: &LusMap, clones: &[Relative]) -> Result<String> {
    let names = names(clones);
    let Some(first) = clones.first() else { return Ok("clones".to_owned()) };
    Ok(match first.detach(map).await? {
        Detach::PurgeSnapshots(detach) => format!(
            "clones: {names}; that one is flattened, but its snapshots are not; remove those first: {detach}"
        ),
        Detach::Other(detach) => format!("clones: {names}; flatten or remove them first: {detach}"),
    })
}

/// Describes the snapshots that prevent an LU's image from being removed or migrated, with the command to run next.
/// Returns `None` if there are none. Mirror snapshots are ignored, because librbd removes them with the image.
pub(super) async fn describe_snapshots(session: &Session, disk: &Disk) -> Result<Option<String>> {
    let mut snapshots = disk.pool.snapshot_entries(&disk.image_id).await?;
    snapshots.retain(|snapshot| snapshot.kind != SnapshotKind::Mirror);
    if snapshots.is_empty() {
        return Ok(None);
    }
    let clones = clones(session, &disk.pool, &disk.image_id, None).await?;
    // LUS does not open an image whose pool or parent is missing, so neither `lus lu flatten` nor `lus lu snap purge`
    // would work.
    if let Some(missing) = disk.pool.image_chain(&disk.image_id, &[]).await?.missing {
        return Ok(Some(match missing {
            _ if !clones.is_empty() => {
                format!("clones: {}; they are lost with it, so remove them first", names(&clones))
            }
            Missing::DataPool(_) => {
                format!("snapshots; remove them first: {}", command!("rbd snap purge {}", disk.spec))
            }
            _ => format!("snapshots that cannot be removed, because {missing}"),
        }));
    }
    if !clones.is_empty() {
        return describe_clones(&disk.map, &clones).await.map(Some);
    }
    let has = |kinds: &[SnapshotKind]| snapshots.iter().any(|snapshot| kinds.contains(&snapshot.kind));
    Ok(match () {
        () if has(&[SnapshotKind::User, SnapshotKind::Unknown]) => {
            // `lus lu snap purge` is refused while a migration is being aborted, so suggest `rbd` in that case.
            let purge = match disk.lu.migration.as_ref().is_some_and(|migration| migration.abort.is_some()) {
                true => command!("rbd snap purge {}", disk.spec),
                false => command!("lus lu snap purge {} --confirm data-loss", disk.spec),
            };
            Some(format!("snapshots; remove them first: {purge}"))
        }
        () if has(&[SnapshotKind::Group]) => Some(format!(
            "group snapshots; remove them with rbd group snap rm; to see them: {}",
            command!("rbd snap ls --all {}", disk.spec)
        )),
        // librbd removes a trashed snapshot without clones by itself.
        () => None,
    })
}

/// Returns a clone's parent snapshot as `POOL/IMAGE@SNAPSHOT`, or `None` if the image is not a clone.
///
/// # Errors
/// Errors from reading the parent's header.
pub(super) async fn parent_name(session: &Session, header: &ImageHeader) -> Result<Option<String>> {
    let Some(link) = header.head_parent() else { return Ok(None) };
    let parent = Relative::parent(session, link).await?;
    let snapshot = parent.pool.snapshot_entry(&link.image_id, link.snapshot_id).await?;
    let name = format!(
        "{}@{}",
        parent.name,
        snapshot.map_or_else(|| link.snapshot_id.to_string(), |entry| entry.name)
    );
    Ok(Some(printable(&name).into_owned()))
}
