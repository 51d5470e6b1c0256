//! `lus lu clone`: creates an LU from a snapshot of another LU.
//!
//! Invariant: a clone is a different disk. It has its own id, WWN and serial, and keeps no metadata that identifies its
//! parent's LU.

use std::fmt;

use lus_map::caps::{PoolAccess, PoolNamespace};
use lus_map::change::lu::DiskSettings;
use lus_map::{ImageSpec, LuName, Timestamp, change, command};
use lusd_ceph::{CreateOptions, Errno, ImageHeader, ImageLocation, Layout, Mark, OpenMode, Pool};

use super::disk::Disk;
use super::observe::FLATTENING;
use super::release::LU_ID_KEY;
use super::snap::snapshot_name;
use super::{Identity, create, former, marks};
use crate::cli::error::{Failure, Result};
use crate::cli::existing::{IfExists, creation};
use crate::cli::output::Reply;
use crate::cli::size::Size;
use crate::cluster::session::Session;
use crate::cluster::{caps, image};

/// Number of timestamp digits in the name of a snapshot that is created automatically for a clone.
const TIME_DIGITS: usize = 14;

/// The object size of a new clone, whose first write to each object copies all of it.
const OBJECT_BYTES: u64 = 1 << 20;
/// A larger clone keeps its parent's object size, because the pause for a snapshot grows with the number of objects.
const SMALL_OBJECTS_UP_TO: u64 = 2 << 40;

/// The source of a clone: a snapshot (`rbd/web1@monday`) or an LU's current contents (`rbd/web1`).
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Source {
    pub(super) lu: LuName,
    pub(super) snapshot: Option<String>,
}

/// Parses a [`Source`].
///
/// # Errors
/// A message that describes the invalid LU or snapshot name.
pub(super) fn source(text: &str) -> std::result::Result<Source, String> {
    let (lu, snapshot) = match text.split_once('@') {
        Some((lu, snapshot)) => (lu, Some(snapshot_name(snapshot)?)),
        None => (text, None),
    };
    Ok(Source { lu: lu.parse().map_err(|error: lus_map::InvalidName| error.to_string())?, snapshot })
}

impl fmt::Display for Source {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}", self.lu)?;
        self.snapshot.as_ref().map_or(Ok(()), |snapshot| write!(f, "@{snapshot}"))
    }
}

/// Clones an LU's image and adds the clone as a new LU.
///
/// # Errors
/// ENOENT; EEXIST if `new` exists, unless it has the requested data; errors from librbd and from the map update.
pub(super) async fn clone(
    session: &Session,
    source: &Source,
    new: &LuName,
    data_pool: Option<&str>,
    object_size: Option<Size>,
    if_exists: IfExists,
) -> Result<Reply> {
    let LuName::Rbd(spec) = new else {
        return Err(Failure::invalid(format!("{new} is not an image name: name the clone POOL/IMAGE")));
    };
    let disk = Disk::find(session, &source.lu).await?;
    if disk.map.lu_by_current_name(new).is_some() {
        let there = Disk::find(session, new).await?;
        let reply = existing(session, &disk, source, &there, object_size).await?;
        let is_like_new = async {
            Ok(source.snapshot.is_some() && create::is_unwritten(&there.pool, spec, &there.image_id).await?)
        };
        return if_exists.check(reply, is_like_new).await;
    }
    let pool = image::pool(&session.cluster, spec).await?;
    if let Some(id) = pool.image_id(spec.image()).await? {
        let Some(snapshot) = leftover_clone_snapshot(&disk, source, &pool, spec, &id).await? else {
            let why = format!(
                "image {spec} already exists; to offer it as it is: {}",
                command!("lus lu add {}", spec)
            );
            return Err(Failure::new(Errno::EEXIST, why));
        };
        check_object_size(&pool, spec, &id, object_size).await?;
        let existed = !session.has_made(Timestamp(disk.snapshot(&snapshot).await?.created_us));
        if existed {
            let found = format!("image {spec} already exists: an earlier command has cloned it");
            if_exists.accept(&found, async { Ok(source.snapshot.is_some()) }).await?;
        }
        session.claimed()?;
        return register_clone(session, &disk, &snapshot, (&pool, spec), existed).await;
    }
    lus_map::check_new_name("image name", spec.image())?;
    let chain = disk.chain().await?;
    image::check_inherited_options(&pool, spec, (&disk.spec, &chain.header)).await?;
    let (data_pool, data_note) = choose_data_pool(&disk, &chain.header, &pool, data_pool).await?;
    let mut places = vec![(PoolNamespace::new(spec.pool(), spec.namespace()), PoolAccess::Images)];
    places.extend(
        data_pool.iter().map(|pool| (PoolNamespace::new(pool, spec.namespace()), PoolAccess::Images)),
    );
    caps::require(session, &disk.map, &places).await?;
    let (snapshot, size) = match &source.snapshot {
        Some(name) => {
            super::marks::check_not_half_erased(&disk, name).await?;
            disk.snapshot(name).await.map(|it| (it.name, it.size))?
        }
        None => {
            let time: String = session
                .claimed()?
                .since
                .to_string()
                .chars()
                .filter(char::is_ascii_digit)
                .take(TIME_DIGITS)
                .collect();
            let name = format!("{}-{time}", spec.image());
            disk.create(session, &name).await?;
            (name, chain.header.size)
        }
    };
    session.claimed()?;
    let object_size = object_size.map(|size| size.0).or(default_object_size(chain.header.layout, size));
    // librbd would otherwise inherit the parent's striping, and refuse a stripe unit that exceeds the object size.
    let (stripe_unit, stripe_count) = (object_size, object_size.and(Some(1)));
    let options =
        CreateOptions { data_pool, object_size, stripe_unit, stripe_count, ..CreateOptions::default() };
    let made = create_clone(session, &disk, &snapshot, (&pool, spec), options).await;
    let made = made.map(|reply| data_note.into_iter().chain(not_inherited(&disk)).fold(reply, Reply::note));
    let parent = format!("{}@{snapshot}", disk.spec);
    match (made, &source.snapshot) {
        (Ok(reply), Some(_)) => Ok(reply),
        (Ok(reply), None) => {
            let flatten = command!("lus lu flatten {}", new);
            Ok(reply.note(format!(
                "it reads from snapshot '{parent}', which was made for it: keep that until {flatten}"
            )))
        }
        (Err(failure), Some(_)) => Err(failure),
        (Err(mut failure), None) => {
            if let Err(left) = disk.remove(session, &snapshot, false).await {
                failure.message +=
                    &format!("; snapshot {parent} was made for it and is left: {}", left.message);
            }
            Err(failure)
        }
    }
}

/// Returns the object size for a clone of `size` bytes, unless it keeps its parent's layout.
fn default_object_size(parent: Layout, size: u64) -> Option<u64> {
    let is_striped = parent.stripe_count != 1;
    (parent.object_size > OBJECT_BYTES && !is_striped && size <= SMALL_OBJECTS_UP_TO).then_some(OBJECT_BYTES)
}

/// Checks that a clone which an earlier run has made has the requested object size.
///
/// # Errors
/// EEXIST.
pub(super) async fn check_object_size(
    pool: &Pool,
    spec: &ImageSpec,
    id: &str,
    wanted: Option<Size>,
) -> Result<()> {
    let Some(wanted) = wanted else { return Ok(()) };
    let found = Size(pool.image_header(id, &[]).await?.layout.object_size);
    if found == wanted {
        return Ok(());
    }
    let why = format!(
        "clone {spec} already exists with objects of {found}: choose another name, or remove it first"
    );
    Err(Failure::new(Errno::EEXIST, why))
}

/// Chooses the clone's data pool. Also returns a note for the user if the clone does not inherit its parent's data
/// pool.
async fn choose_data_pool(
    disk: &Disk,
    header: &ImageHeader,
    pool: &Pool,
    asked: Option<&str>,
) -> Result<(Option<String>, Option<String>)> {
    if let Some(asked) = asked {
        return Ok((Some(image::named_data_pool(pool.cluster(), asked, "").await?.name().to_owned()), None));
    }
    if header.data_pool_id.is_none() {
        return Ok((None, None));
    }
    let parents = image::data_pool(&disk.pool, header).await?.name().to_owned();
    if pool.id() == disk.pool.id() {
        return Ok((Some(parents), None));
    }
    Ok((
        None,
        Some(format!(
            "the clone is in another pool, and does not use its parent's data pool '{parents}'; --data-pool sets one"
        )),
    ))
}

/// Returns a note for the user if the source LU is read-only or has QoS limits, which a clone does not inherit.
fn not_inherited(disk: &Disk) -> Option<String> {
    let differences = [(disk.lu.read_only, "is writable"), (!disk.lu.limits.is_none(), "has no limits")];
    let differences: Vec<&str> =
        differences.into_iter().filter_map(|(differs, text)| differs.then_some(text)).collect();
    (!differences.is_empty())
        .then(|| format!("unlike {}, the clone {}", disk.spec, differences.join(" and ")))
}

/// Checks whether image `id` is an unmodified clone left by an interrupted run of this command. If so, returns the name
/// of its parent snapshot.
async fn leftover_clone_snapshot(
    disk: &Disk,
    source: &Source,
    pool: &Pool,
    spec: &ImageSpec,
    id: &str,
) -> Result<Option<String>> {
    let header = pool.image_header(id, &[]).await?;
    let is_clone =
        |link: &&lusd_ceph::ParentLink| link.image_id == disk.image_id && link.pool_id == disk.pool.id();
    let Some(link) = header.head_parent().filter(is_clone) else { return Ok(None) };
    let Some(snapshot) = disk.pool.snapshot_entry(&disk.image_id, link.snapshot_id).await? else {
        return Ok(None);
    };
    let time = snapshot.name.strip_prefix(spec.image()).and_then(|rest| rest.strip_prefix('-'));
    let is_asked = match &source.snapshot {
        Some(name) => *name == snapshot.name,
        None => time.is_some_and(|time| time.len() == TIME_DIGITS),
    };
    if !is_asked || former::Former::read(pool, id).await?.is_some_and(|former| former.is_of(id)) {
        return Ok(None);
    }
    Ok(create::is_unwritten(pool, spec, id).await?.then_some(snapshot.name))
}

async fn create_clone(
    session: &Session,
    disk: &Disk,
    snapshot: &str,
    (pool, spec): (&Pool, &ImageSpec),
    options: CreateOptions,
) -> Result<Reply> {
    // Look up the parent's current name, because librbd cannot clone by image id.
    let found = disk.pool.find_images(std::slice::from_ref(&disk.image_id)).await?.pop();
    let Some(ImageLocation::Named(parent)) = found else {
        return Err(Failure::not_found(format!("no such image {}", disk.spec)));
    };
    disk.pool.clone_image(&parent, snapshot, pool, spec.image(), Some(options)).await?;
    match register_clone(session, disk, snapshot, (pool, spec), false).await {
        Ok(reply) => Ok(image::template_warning(spec).into_iter().fold(reply, Reply::note)),
        Err(failure) => Err(create::undo(session, pool, spec, failure).await),
    }
}

/// Adds a clone to the map as an LU. `existed` tells that an earlier command has made its image.
async fn register_clone(
    session: &Session,
    disk: &Disk,
    snapshot: &str,
    (pool, spec): (&Pool, &ImageSpec),
    existed: bool,
) -> Result<Reply> {
    // Check the parent's metadata for a marker that it is being flattened. During a LUS upgrade, the map does not list
    // running flattens. A flatten sets the marker before it lists clones. So if a clone and a flatten race, at least
    // one of them notices the other.
    let parent = disk.pool.image_header(&disk.image_id, &[FLATTENING]).await?;
    if parent.metadata.get(FLATTENING) == Some(&disk.image_id) && parent.head_parent().is_some() {
        let why = format!(
            "logical unit {} is being flattened; first: {}",
            disk.spec,
            command!("lus lu flatten {}", disk.spec)
        );
        return Err(Failure::new(Errno::EBUSY, why));
    }
    // The clone has inherited its parent's metadata. Remove the keys that describe the parent's LU.
    let id = pool
        .image_id(spec.image())
        .await?
        .ok_or_else(|| Failure::not_found(format!("no such image {spec}")))?;
    for key in [LU_ID_KEY, former::KEY] {
        pool.set_image_metadata(&id, key, None).await?;
    }
    for mark in Mark::ALL {
        marks::remove(pool, &id, mark).await?;
    }
    let settings = DiskSettings::of(&disk.map, &disk.lu).inherited();
    let identity = Identity { settings, ..Identity::default() }.or_like(&disk.lu);
    let changed = create::register_lu(session, pool, spec, &identity).await?;
    let said = format!("logical unit '{spec}' cloned from '{}@{snapshot}'", disk.spec);
    Ok(create::reply(&changed, &LuName::Rbd(spec.clone()), existed, said))
}

/// Handles the case that an LU with the clone's name already exists. Succeeds if that LU is the requested clone.
async fn existing(
    session: &Session,
    disk: &Disk,
    source: &Source,
    there: &Disk,
    object_size: Option<Size>,
) -> Result<Reply> {
    let new = &there.spec;
    change::lu::not_in_trash(&there.lu)?;
    let parent = there.with(OpenMode::ReadOnly, async |image| Ok(image.parent().await?)).await?;
    let is_it = parent.is_some_and(|(parent, snapshot)| {
        parent.id == disk.image_id && source.snapshot.as_ref().is_none_or(|wanted| *wanted == snapshot)
    });
    match is_it {
        true => {
            check_object_size(&there.pool, &there.spec, &there.image_id, object_size).await?;
            Ok(match session.has_made(there.lu.created) {
                true => creation(false, format!("logical unit '{new}' cloned from '{source}'")),
                false => {
                    creation(true, format!("logical unit '{new}' already exists, made {}", there.lu.created))
                }
            })
        }
        false => Err(Failure::new(
            Errno::EEXIST,
            format!(
                "logical unit {new} already exists and is not a clone of that source: choose another name"
            ),
        )),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn clone_gets_smaller_objects_unless_it_is_striped_or_very_large() {
        let layout =
            |object_size, stripe_count| Layout { object_size, stripe_unit: object_size, stripe_count };
        assert_eq!(default_object_size(layout(4 << 20, 1), 2 << 40), Some(1 << 20));
        assert_eq!(default_object_size(layout(4 << 20, 1), (2 << 40) + 512), None);
        assert_eq!(default_object_size(layout(4 << 20, 2), 1 << 30), None);
        assert_eq!(default_object_size(layout(256 << 10, 1), 1 << 30), None);
    }

    #[test]
    fn clone_source_is_an_lu_with_an_optional_snapshot() {
        let read = |text| source(text).map(|source| (source.lu.to_string(), source.snapshot));
        assert_eq!(read("rbd/web1"), Ok(("rbd/web1".into(), None)));
        assert_eq!(read("rbd/a/web1@monday"), Ok(("rbd/a/web1".into(), Some("monday".into()))));
        for wrong in ["rbd/web1@", "rbd/web1@a@b", "rbd/web1@a/b", "web1@monday", "@monday", ""] {
            assert!(read(wrong).is_err(), "{wrong}");
        }
    }
}
