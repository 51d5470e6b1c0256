//! Finds the ancestor's snapshot from which a clone reads a range.
//!
//! librbd turns to the parent if the object map calls an object absent, or if the OSD does not find it. Only the first
//! case is followed here, so a read is sent to one object, and goes to librbd if that object is missing or short.
//!
//! A copy-up or a flatten leaves the data as it is, in the clone and in an ancestor. So the tables stay right unless a
//! host changes the object, or the clone's header changes. But a flatten allows the snapshot's removal, after which an
//! OSD may return the ancestor's current data. So each reply is checked against the epoch of its pool's snapshots.

use std::sync::Arc;
use std::time::Duration;

use lusd_ceph::{Cluster, Features, ImageHeader, ParentLink, Result};
use lusd_native::Reason;
use tracing::info;

use crate::data_objects::{DataObjects, is_plain};
use crate::listed_objects::ListedObjects;

/// librbd reads the data of more distant ancestors.
const DEPTH_MAX: usize = 16;
/// Keeps an ancestor whose pool hangs from stopping the native reads of the clone's own objects.
const READ_TIMEOUT: Duration = Duration::from_secs(30);

/// The snapshots that a clone reads from.
pub(crate) struct Ancestry {
    /// The objects that may differ from the parent: those in the clone's stored object map, and those changed since.
    diverged: Arc<ListedObjects>,
    /// The parent first. Ends before the first ancestor that is unsupported or could not be read.
    layers: Vec<Layer>,
}

struct Layer {
    /// The end of this ancestor's visible data is the overlap with the child.
    objects: DataObjects,
    /// The objects that librbd would ask an OSD for. `None` stands for all.
    may_exist: Option<ListedObjects>,
}

/// A snapshot, and its overlap with its child in bytes.
type Link = (ParentLink, u64);

impl Ancestry {
    /// Reads the headers and the object maps of a clone's ancestors.
    pub(crate) async fn read(cluster: &Cluster, clone: &ImageHeader, diverged: Arc<ListedObjects>) -> Self {
        let mut layers = Vec::new();
        let mut next = clone.head_parent().map(|link| (link.clone(), clone.parent_overlap));
        while let Some(link) = next.take().filter(|(_, overlap)| *overlap > 0 && layers.len() < DEPTH_MAX) {
            match tokio::time::timeout(READ_TIMEOUT, Layer::read(cluster, link)).await {
                Ok(Ok(Some((layer, parent)))) => {
                    layers.push(layer);
                    next = parent;
                }
                Ok(Ok(None)) => {}
                Ok(Err(error)) => info!(%error, "cannot check a parent for native reads; using librbd"),
                Err(_) => info!("the check of a parent for native reads timed out; using librbd"),
            }
        }
        Self { diverged, layers }
    }

    /// Returns the snapshot that has the data of a range, which lies in the clone's object number `object`.
    pub(crate) fn locate(
        &self,
        object: u64,
        offset: u64,
        len: u64,
    ) -> std::result::Result<&DataObjects, Reason> {
        if self.diverged.lacks(object) {
            for Layer { objects, may_exist } in self.layers.iter().take_while(|it| offset < it.objects.end) {
                let object = objects.object_of(offset, len).ok_or(Reason::NotInOneObject)?;
                if may_exist.as_ref().is_none_or(|may_exist| !may_exist.lacks(object)) {
                    return Ok(objects);
                }
            }
        }
        Err(Reason::ObjectAbsent)
    }
}

impl Layer {
    /// Returns a snapshot and the link to its parent, or `None` if librbd must read the snapshot.
    async fn read(cluster: &Cluster, (link, overlap): Link) -> Result<Option<(Self, Option<Link>)>> {
        let pool = cluster.pool_by_id(link.pool_id, Some(&link.namespace)).await?;
        let snapshot = Some(link.snapshot_id);
        let (header, entry) = pool.read_header(&link.image_id, &[], snapshot).await?;
        let Some(content) = entry.and_then(|entry| entry.content).filter(|_| is_plain(&header)) else {
            return Ok(None);
        };
        let objects =
            DataObjects { snapshot, end: overlap.min(content.size), ..DataObjects::of(&pool, &header) };
        if !header.features.contains(Features::OBJECT_MAP) || content.is_object_map_invalid {
            return Ok(Some((Self { objects, may_exist: None }, None)));
        }
        let may_exist = ListedObjects::new(objects.end, objects.object_size);
        let count = content.size.div_ceil(objects.object_size);
        let is_complete = pool
            .scan_object_map(&link.image_id, snapshot, count, |object, _| may_exist.insert(object))
            .await?;
        // Nothing reports the changes of an ancestor, whose map may have been replaced by an invalid one meanwhile.
        let now =
            pool.snapshot_entry(&link.image_id, link.snapshot_id).await?.and_then(|entry| entry.content);
        let is_valid = is_complete && now.is_some_and(|now| !now.is_object_map_invalid);
        let parent = header.parent.map(|link| (link, content.parent_overlap.min(objects.end)));
        Ok(is_valid.then_some((Self { objects, may_exist: Some(may_exist) }, parent)))
    }
}
