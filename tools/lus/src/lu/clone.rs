//! `lus lu clone` and `lus lu flatten`: a unit made from a snapshot of another one, and cut loose from it.
//!
//! Invariant: a clone is another disk. It has its own id, WWN and serial, and no mark that says otherwise.

use lus_map::caps::{Place, Use};
use lus_map::{LuName, change};
use lusd_ceph::{Errno, OpenMode, Pool, Whereabouts};

use super::progress::progress;
use super::release::{MARK, ROLLBACK};
use super::snap::{Disk, clones_told, snapshot_name};
use super::{Identity, caps, create, image};
use crate::error::{Failure, Result};
use crate::output::Reply;
use crate::session::Session;

/// Key in an image's metadata while `lus lu flatten` works on it. The value is the image's id, because clones inherit metadata.
const FLATTENING: &str = "lus_flattening";

/// What is cloned: `rbd/web1@monday`, or `rbd/web1` as it is now.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Source {
    lu: LuName,
    snapshot: Option<String>,
}

/// Reads a [`Source`].
///
/// # Errors
/// What is wrong with either name.
pub(super) fn source(text: &str) -> std::result::Result<Source, String> {
    let (lu, snapshot) = match text.split_once('@') {
        Some((lu, snapshot)) => (lu, Some(snapshot_name(snapshot)?)),
        None => (text, None),
    };
    Ok(Source { lu: lu.parse().map_err(|error: lus_map::BadName| error.to_string())?, snapshot })
}

/// Makes a clone of a unit's image, and offers it.
///
/// # Errors
/// ENOENT; EBUSY while the source migrates or is being flattened; EEXIST if `new` is there and no such clone; what cloning and the map give.
pub(super) async fn clone(session: &Session, source: &Source, new: &LuName) -> Result<Reply> {
    let LuName::Rbd(spec) = new else {
        return Err(Failure::invalid(format!("{new} is no image: a clone is called POOL/IMAGE")));
    };
    let disk = Disk::find(session, &source.lu).await?;
    if disk.map.lu_now_named(new).is_some() {
        return existing(session, &disk, source, new).await;
    }
    // A clone of a migrating image keeps reading from the old image, which the migration removes.
    disk.stays().await?;
    let pool = image::pool(&session.cluster, spec).await?;
    if pool.image_id(spec.image()).await?.is_some() {
        return Err(Failure::new(
            Errno::EEXIST,
            format!("image {spec} already exists; to offer it as it is: lus lu add {spec}"),
        ));
    }
    let place = (Place::new(spec.pool(), spec.namespace()), Use::Images);
    caps::require(session, &disk.map, &[place]).await?;
    let snapshot = match &source.snapshot {
        Some(name) => disk.snapshot(name).await?.name,
        None => {
            let now: String =
                session.now().to_string().chars().filter(char::is_ascii_digit).take(14).collect();
            let name = format!("{}-{now}", spec.image());
            disk.create(&name).await?;
            name
        }
    };
    let made = make(session, &disk, &snapshot, &pool, new).await;
    let parent = format!("{}@{snapshot}", disk.spec);
    match (made, &source.snapshot) {
        (Ok(reply), Some(_)) => Ok(reply),
        (Ok(reply), None) => Ok(reply.note(format!(
            "it reads from snapshot '{parent}', which was made for it: keep that until lus lu flatten {new}"
        ))),
        (Err(failure), Some(_)) => Err(failure),
        (Err(mut failure), None) => {
            if let Err(left) = disk.remove(&snapshot).await {
                failure.message +=
                    &format!("; snapshot {parent} was made for it and is left: {}", left.message);
            }
            Err(failure)
        }
    }
}

async fn make(session: &Session, disk: &Disk, snapshot: &str, pool: &Pool, new: &LuName) -> Result<Reply> {
    let LuName::Rbd(spec) = new else { return Err(Failure::invalid(format!("{new} is no image"))) };
    // By its name of today: librbd finds parents by no id.
    let found = disk.pool.find_images(std::slice::from_ref(&disk.image_id)).await?.pop();
    let Some(Whereabouts::Named(parent)) = found else {
        return Err(Failure::not_found(format!("no such image {}", disk.spec)));
    };
    disk.pool.clone_image(&parent, snapshot, pool, spec.image()).await?;
    let identity = Identity::default().or_like(&disk.lu);
    let offered = async {
        // A flatten sets its mark before it lists clones, so one of the two commands always sees the other.
        is_not_being_flattened(disk).await?;
        // It has the metadata of its parent, and with it perhaps the marks of that unit.
        let clone = lusd_ceph::Image::open(pool, spec.image(), OpenMode::ReadWrite).await?;
        let unmarked = async {
            clone.set_metadata(MARK, None).await?;
            clone.set_metadata(ROLLBACK, None).await
        };
        let unmarked = unmarked.await;
        clone.close().await?;
        unmarked?;
        create::offer(session, pool, spec, &identity).await
    };
    match offered.await {
        Ok(changed) => {
            let said = format!("logical unit '{new}' cloned from '{}@{snapshot}'", disk.spec);
            Ok(create::reply(&changed, new, said))
        }
        Err(failure) => Err(create::undo(session, pool, spec, failure).await),
    }
}

async fn is_not_being_flattened(disk: &Disk) -> Result<()> {
    let is_marked = disk.with(OpenMode::ReadOnly, async |image| {
        let mark = image.metadata(FLATTENING).await?;
        Ok(mark.as_ref() == Some(&disk.image_id) && image.parent().await?.is_some())
    });
    if !is_marked.await? {
        return Ok(());
    }
    let name = disk.lu.name();
    let why = format!(
        "logical unit {name} is being flattened; wait for that, or if it was interrupted: lus lu flatten {name}"
    );
    Err(Failure::new(Errno::EBUSY, why))
}

/// The unit is there: fine if it is the clone that is asked for.
async fn existing(session: &Session, disk: &Disk, source: &Source, new: &LuName) -> Result<Reply> {
    let there = Disk::find(session, new).await?;
    change::lu::not_in_trash(&there.lu)?;
    let parent = there.with(OpenMode::ReadOnly, async |image| Ok(image.parent().await?)).await?;
    let is_it = parent.is_some_and(|(parent, snapshot)| {
        parent.id == disk.image_id && source.snapshot.as_ref().is_none_or(|wanted| *wanted == snapshot)
    });
    match is_it {
        true => Ok(Reply::done(format!("logical unit '{new}' already exists"))),
        false => Err(Failure::new(
            Errno::EEXIST,
            format!("logical unit {new} already exists, and is no such clone: choose another name"),
        )),
    }
}

/// Copies into a clone what it still reads from its parent.
///
/// # Errors
/// ENOENT; EBUSY while the disk migrates or has clones; EROFS if the lock's holder does not do it.
pub(super) async fn flatten(session: &Session, name: &LuName) -> Result<Reply> {
    let disk = Disk::find(session, name).await?;
    // During a migration librbd copies nothing from the parent, and then detaches the image from it all the same.
    disk.stays().await?;
    let work = disk.with(OpenMode::ReadWrite, async |image| {
        let Some((parent, snapshot)) = image.parent().await? else {
            return Ok(format!("logical unit '{name}' reads from no other image: nothing to flatten"));
        };
        // librbd reads a parent's header only when it opens a clone. An open clone would go on reading from its grandparent.
        let has_no_clones = async || {
            let clones = disk.pool.clones(&disk.image_id, None).await?;
            if clones.is_empty() {
                return Ok(());
            }
            let clones = clones_told(&disk.map, &clones);
            let why = format!("logical unit {name} cannot be flattened safely while it has {clones}");
            Err(Failure::new(Errno::EBUSY, why))
        };
        let mark =
            async |value| image.set_metadata(FLATTENING, value).await.map_err(|error| disk.refused(error));
        has_no_clones().await?;
        mark(Some(&disk.image_id)).await?;
        // A clone may have been made before the mark was set.
        if let Err(failure) = has_no_clones().await {
            mark(None).await?;
            return Err(failure);
        }
        // After an error the mark stays, because the lock's holder may still be copying.
        let flattened = image.flatten(progress("Flattening image")).await;
        flattened.map_err(|error| disk.refused(error))?;
        // The mark means nothing on an image without a parent, so a failure to remove it is harmless.
        let _ = mark(None).await;
        Ok(format!(
            "logical unit '{name}' is flattened: it does not need {}/{}@{snapshot} any more",
            parent.pool, parent.name
        ))
    });
    Ok(Reply::done(work.await?))
}

#[cfg(test)]
mod tests {
    use super::source;

    #[test]
    fn sources() {
        let read = |text| source(text).map(|source| (source.lu.to_string(), source.snapshot));
        assert_eq!(read("rbd/web1"), Ok(("rbd/web1".into(), None)));
        assert_eq!(read("rbd/a/web1@monday"), Ok(("rbd/a/web1".into(), Some("monday".into()))));
        for wrong in ["rbd/web1@", "rbd/web1@a@b", "rbd/web1@a/b", "web1@monday", "@monday", ""] {
            assert!(read(wrong).is_err(), "{wrong}");
        }
    }
}
