//! Prepares the first access to an object of a clone or a migrating image, for which librbd copies the whole object up
//! from the parent.
//!
//! **Memory.** librbd holds the object until the OSD has stored it, however small the change is. Each change that may cause
//! a copy-up therefore [reserves](crate::copy_memory) that memory until it completes. If none is free, the OSDs are first
//! asked which objects exist. A range with more missing objects than the image may copy at once is copied in batches, before
//! its change. So is the range of a read under `rbd_clone_copy_on_read`, because librbd does not report the end of the copy-up
//! that a read causes.
//!
//! **Clones with snapshots.** librbd sends the parent's data and the change as two requests at once
//! (`CopyupRequest::copyup`). If a full pool refuses only the first, the object exists without the parent's data. Refusing new
//! writes does not prevent that, because a write can wait in librbd's throttle while the pool fills and empties. So each missing
//! object is created before a write, by a request of its own. Without snapshots librbd sends one request, and needs no help.

use std::sync::Arc;

use lusd_ceph::{Errno, Error, flatten_skips_listed_objects};

use crate::ceph::{Header, Librbd};
use crate::copy_memory::{CopyShare, Taken};
use crate::listed_objects::GrowingTable;
use crate::object_parts::{Part, first_unit, parts};
use crate::space::Room;
use crate::stored_image::StoredImage;

/// How an image depended on another one when it was opened.
pub struct Parent {
    /// False for an image that only migrates.
    pub is_clone: bool,
    /// The memory for its copy-ups.
    pub memory: CopyShare,
}

/// The reason for a copy-up.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Access {
    Write,
    Deallocation,
    Read,
}

/// The access needs [`CopyUps::prepare`].
pub(crate) struct MustWait;

/// The copy-ups of one image.
pub(crate) struct CopyUps<L: Librbd> {
    stored: Arc<StoredImage<L::Osds>>,
    parent: Option<Parent>,
    /// The objects that need no copy-up. librbd never removes an object that hides a parent's data.
    done: GrowingTable,
}

/// The memory for the copy-ups of one change. Keep it until librbd has completed the change.
pub(crate) struct Reservation<L: Librbd> {
    owner: Arc<CopyUps<L>>,
    image: (lusd_ceph::Layout, u64),
    objects: Vec<Part>,
    _memory: Taken,
}

impl<L: Librbd> Reservation<L> {
    /// Ends the reservation of a write. If it has succeeded, its objects exist.
    pub(crate) fn end_write(self, has_succeeded: bool) {
        if has_succeeded {
            let (layout, size) = self.image;
            self.owner.done.insert(layout, size, self.objects.iter().map(|part| part.object));
        }
    }
}

impl<L: Librbd> CopyUps<L> {
    pub(crate) fn new(stored: Arc<StoredImage<L::Osds>>, parent: Option<Parent>) -> Arc<Self> {
        Arc::new(Self { stored, parent, done: GrowingTable::default() })
    }

    /// Whether the image had a parent when it was opened.
    #[inline]
    pub(crate) fn is_clone(&self) -> bool {
        self.parent.as_ref().is_some_and(|parent| parent.is_clone)
    }

    /// Whether objects may be [copied ahead](Self::copy_ahead). An interrupted copy-up leaves its object listed but missing.
    /// No host would repeat this one, and an old librbd's flatten would then lose the parent's data.
    pub(crate) fn may_copy_ahead(&self) -> bool {
        self.parent.as_ref().is_none_or(|parent| parent.is_clone && !flatten_skips_listed_objects())
    }

    /// See [`CopyShare::is_taking_turns`].
    pub(crate) fn is_taking_turns(&self) -> bool {
        self.parent.as_ref().is_some_and(|parent| parent.memory.is_taking_turns())
    }

    /// Admits an access that can start at once, with the memory that it needs. Call the function inside a tokio runtime.
    #[inline]
    pub(crate) fn try_prepare(
        self: &Arc<Self>,
        image: &L,
        access: Access,
        (offset, len): (u64, u64),
    ) -> Result<Option<Reservation<L>>, MustWait> {
        let Some(parent) = &self.parent else { return Ok(None) };
        let header_changes = image.header_changes();
        if !self.stored.may_have_parent(header_changes)
            || (access == Access::Read && !self.stored.may_copy_on_read())
            || self.remaining(image, offset, len).next().is_none()
        {
            return Ok(None);
        }
        let may_have_snapshots =
            image.is_taking_snapshot() || !self.stored.is_known_to_copy_up_atomically(header_changes);
        let objects = Vec::from_iter(self.copied(image, (offset, len), may_have_snapshots));
        if access == Access::Read || parent.copies_first(access, may_have_snapshots, objects.len()) {
            return Err(MustWait);
        }
        if objects.is_empty() {
            return Ok(None);
        }
        let memory = parent.memory.try_take(objects.len()).filter(|_| !image.is_taking_snapshot());
        Ok(Some(self.reservation(image, objects, memory.ok_or(MustWait)?)))
    }

    /// Waits until an access can start, and returns the memory that it needs. The image's contents stay the same.
    pub(crate) async fn prepare(
        self: &Arc<Self>,
        image: &L,
        access: Access,
        range: (u64, u64),
    ) -> Result<Option<Reservation<L>>, Errno> {
        if let Ok(reservation) = self.try_prepare(image, access, range) {
            return Ok(reservation);
        }
        let is_taking_snapshot = image.is_taking_snapshot();
        let description = match self.stored.describe(image.header_changes()).await {
            // A header in an unknown encoding must not make the disk refuse every write.
            Err(Error::Malformed { .. }) => return Ok(None),
            described => described.map_err(|error| error.errno())?,
        };
        let Header { has_parent, has_snapshots, copies_on_read, overlap, size, .. } = description.header;
        let is_copying = has_parent && (access != Access::Read || copies_on_read);
        let Some(parent) = self.parent.as_ref().filter(|_| is_copying) else { return Ok(None) };
        let has_snapshots = has_snapshots || is_taking_snapshot;
        // A clone that has grown has nothing to copy in its new part, and its overlap never grows again.
        let (objects, beyond): (Vec<_>, Vec<_>) = self
            .copied(image, range, has_snapshots || access == Access::Read)
            .partition(|part| first_unit(image.layout(), part.object) < overlap);
        self.done.insert(image.layout(), size, beyond.iter().map(|part| part.object));
        let (missing, existing): (Vec<_>, Vec<_>) =
            description.sizes_of(&objects).await?.into_iter().partition(|(_, size)| size.is_none());
        self.done.insert(image.layout(), size, existing.iter().map(|(part, _)| part.object));
        let missing = Vec::from_iter(missing.into_iter().map(|(part, _)| part));
        if missing.is_empty() {
            return Ok(None);
        }
        if access == Access::Read || parent.copies_first(access, has_snapshots, missing.len()) {
            self.copy_in_batches(parent, image, &missing).await?;
            if !image.repeats_copy_ups() {
                return Ok(None);
            }
        }
        let memory = parent.take(image, missing.len()).await;
        Ok(Some(self.reservation(image, missing, memory)))
    }

    /// Copies up an object that no command needs yet, unless that would have to wait for memory. Without a parent, this only
    /// lists the object.
    pub(crate) async fn copy_ahead(&self, image: &L, part: Part) -> Result<(), Errno> {
        let memory = self.parent.as_ref().map(|parent| parent.memory.try_take(1));
        if matches!(memory, Some(None)) {
            return Ok(());
        }
        image.copy_up(&[part]).await?;
        if memory.is_some() {
            self.done.insert(image.layout(), image.size(), [part.object].into_iter());
        }
        Ok(())
    }

    async fn copy_in_batches(&self, parent: &Parent, image: &L, missing: &[Part]) -> Result<(), Errno> {
        for batch in missing.chunks(parent.memory.objects_max()) {
            let _memory = parent.take(image, batch.len()).await;
            // Another request may have copied an object during that wait.
            let batch = Vec::from_iter(batch.iter().copied().filter(|part| !self.done.contains(part.object)));
            if image.room() != Room::Available {
                return Err(Errno::ENOSPC);
            }
            image.copy_up(&batch).await?;
            self.done.insert(image.layout(), image.size(), batch.iter().map(|part| part.object));
        }
        Ok(())
    }

    fn reservation(self: &Arc<Self>, image: &L, objects: Vec<Part>, memory: Taken) -> Reservation<L> {
        Reservation { owner: self.clone(), image: (image.layout(), image.size()), objects, _memory: memory }
    }

    fn remaining(&self, image: &L, offset: u64, len: u64) -> impl Iterator<Item = Part> {
        parts(image.layout(), offset, len).filter(|part| !self.done.contains(part.object))
    }

    /// Returns the objects that a change may copy up. Only a snapshot needs the old data of an object that is replaced
    /// entirely.
    fn copied(
        &self,
        image: &L,
        (offset, len): (u64, u64),
        has_snapshots: bool,
    ) -> impl Iterator<Item = Part> {
        let layout = image.layout();
        self.remaining(image, offset, len)
            .filter(move |part| has_snapshots || !part.is_whole_object(layout, offset + len))
    }
}

impl Parent {
    /// Whether this many objects need requests of their own before their change.
    fn copies_first(&self, access: Access, has_snapshots: bool, objects: usize) -> bool {
        (self.is_clone && has_snapshots && access == Access::Write) || objects > self.memory.objects_max()
    }

    /// Waits for memory. A change that a snapshot holds back gets none, because the other members of a disk group may need it
    /// to finish their earlier writes.
    async fn take(&self, image: &impl Librbd, objects: usize) -> Taken {
        loop {
            let memory = self.memory.take(objects).await;
            let Some(end) = image.end_of_hold() else { return memory };
            drop(memory);
            end.await;
        }
    }
}
