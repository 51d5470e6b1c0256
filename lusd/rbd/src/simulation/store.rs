//! The objects of one image, as librbd, the OSDs and rbd-mirror treat them. The README gives the source of each rule.

use std::ops::Range;

use lusd_ceph::{Errno, Layout};

pub(super) const BLOCK: u64 = 2;
const OBJECT: usize = 8;
pub(super) const OBJECTS: usize = 4;
pub(super) const SIZE: u64 = (OBJECT * OBJECTS) as u64;
const PARENT_DATA: u8 = 200;
const OLD_DATA: u8 = 201;

/// The bytes of an object up to its size. `None` is a hole.
type Object = Vec<Option<u8>>;

#[derive(Debug)]
pub(super) struct Store {
    pub(super) layout: Layout,
    pub(super) objects: [Option<Object>; OBJECTS],
    /// The owner's object map, if the image has one.
    pub(super) listed: Option<[bool; OBJECTS]>,
    /// The bytes that have changed since the last mirror snapshot.
    changed: [[bool; OBJECT]; OBJECTS],
    pub(super) has_parent: bool,
    pub(super) has_snapshots: bool,
    pub(super) snapshot_sequence: u64,
    is_erasure_coded: bool,
    /// The image at the other site.
    pub(super) copy: Option<Vec<u8>>,
    pub(super) is_full: bool,
    /// Whether the pool has room again after the next refusal.
    pub(super) is_briefly_full: bool,
    pub(super) is_fenced: bool,
    /// The number of changes for which an OSD would keep the old data for a snapshot.
    clones: usize,
}

impl Store {
    pub(super) fn random(rng: &mut fastrand::Rng) -> Self {
        let (stripe_unit, stripe_count) = [(8, 1), (8, 1), (4, 2), (2, 2)][rng.usize(..4)];
        let objects = [(); OBJECTS].map(|()| {
            let blocks =
                (0..rng.usize(..=OBJECT / BLOCK as usize)).map(|_| (rng.u8(..3) > 0).then_some(OLD_DATA));
            Some(Vec::from_iter(blocks.flat_map(|it| [it; BLOCK as usize]))).filter(|it| !it.is_empty())
        });
        let (has_parent, is_mirrored, had_snapshots) = (rng.u8(..4) == 0, rng.u8(..3) == 0, rng.bool());
        let was_rolled_back = had_snapshots && !is_mirrored && rng.bool();
        let listed = objects.each_ref().map(|it| it.is_some() && (!was_rolled_back || rng.bool()));
        let mut store = Self {
            layout: Layout { object_size: OBJECT as u64, stripe_unit, stripe_count },
            objects,
            listed: (rng.u8(..4) > 0).then_some(listed),
            changed: Default::default(),
            has_parent,
            has_snapshots: had_snapshots && rng.bool(),
            snapshot_sequence: had_snapshots.into(),
            is_erasure_coded: rng.u8(..3) == 0,
            copy: None,
            is_full: rng.u8(..4) == 0,
            is_briefly_full: false,
            is_fenced: false,
            clones: 0,
        };
        if is_mirrored {
            store.take_snapshot(true);
        }
        store
    }

    /// Returns the object of a byte of the image, and its offset there.
    pub(super) fn locate(&self, byte: u64) -> (usize, usize) {
        let Layout { object_size, stripe_unit, stripe_count } = self.layout;
        let (unit, units_per_object) = (byte / stripe_unit, object_size / stripe_unit);
        let stripe = unit / stripe_count;
        let object = stripe / units_per_object * stripe_count + unit % stripe_count;
        (object as usize, (stripe % units_per_object * stripe_unit + byte % stripe_unit) as usize)
    }

    /// Returns the extent of `object` that a range of the image covers.
    pub(super) fn extent(&self, object: usize, range: Range<u64>) -> Option<Range<usize>> {
        let offsets = range.map(|byte| self.locate(byte)).filter(|it| it.0 == object).map(|it| it.1);
        Some(offsets.clone().min()?..offsets.max()? + 1)
    }

    pub(super) fn is_listed(&self, object: usize) -> bool {
        self.listed.is_none_or(|listed| listed[object])
    }

    pub(super) fn check_fence(&self) -> Result<(), Errno> {
        if self.is_fenced { Err(Errno::ESHUTDOWN) } else { Ok(()) }
    }

    /// A byte as the owner's librbd reads it, or with `trusts_map` unset, as the OSDs have it.
    pub(super) fn byte(&self, byte: u64, trusts_map: bool) -> u8 {
        let (object, offset) = self.locate(byte);
        match self.objects[object].as_ref().filter(|_| !trusts_map || self.is_listed(object)) {
            Some(bytes) => bytes.get(offset).copied().flatten().unwrap_or(0),
            None if self.has_parent => PARENT_DATA,
            None => 0,
        }
    }

    pub(super) fn contents(&self, trusts_map: bool) -> Vec<u8> {
        (0..SIZE).map(|byte| self.byte(byte, trusts_map)).collect()
    }

    /// Returns the bytes that each object takes, and the number of clones.
    pub(super) fn space(&self) -> Vec<usize> {
        self.objects.iter().map(|it| it.iter().flatten().flatten().count()).chain([self.clones]).collect()
    }

    /// Returns the most [space](Self::space) that a full pool may use later. The block that lists an object stays allocated in
    /// an erasure-coded pool.
    pub(super) fn space_max(&self) -> Vec<usize> {
        let mut space = self.space();
        if self.is_erasure_coded && self.snapshot_sequence != 0 && self.listed.is_some() {
            space[..OBJECTS].iter_mut().for_each(|bytes| *bytes += BLOCK as usize);
        }
        space
    }

    fn allocate(&mut self) -> Result<(), Errno> {
        let is_refused = self.is_full;
        self.is_full &= !self.is_briefly_full;
        if is_refused { Err(Errno::ENOSPC) } else { Ok(()) }
    }

    /// Executes a request that only copies an object up from the parent.
    pub(super) fn copy_up(&mut self, object: usize) -> Result<(), Errno> {
        self.check_fence()?;
        self.listed.iter_mut().for_each(|listed| listed[object] = true);
        if self.has_parent && self.objects[object].is_none() {
            self.allocate()?;
            self.objects[object] = Some(vec![Some(PARENT_DATA); OBJECT]);
        }
        Ok(())
    }

    /// Executes one object request of librbd: a write of `value`, or a discard.
    pub(super) fn change(
        &mut self,
        object: usize,
        extent: Range<usize>,
        value: Option<u8>,
    ) -> Result<(), Errno> {
        if value.is_none() && !self.has_parent && !self.is_listed(object) {
            return Ok(());
        }
        self.check_fence()?;
        // With snapshots, the parent's data is a request of its own, and the change does not wait for its result.
        let copied = if self.has_parent && self.has_snapshots { self.copy_up(object) } else { Ok(()) };
        let old = self.objects[object].clone();
        let mut new = old
            .clone()
            .or_else(|| (self.has_parent && copied.is_ok()).then(|| vec![Some(PARENT_DATA); OBJECT]));
        let is_removal = value.is_none() && extent.len() == OBJECT && !self.has_parent;
        match &mut new {
            new if value.is_some() => {
                let bytes = new.get_or_insert_default();
                bytes.resize(bytes.len().max(extent.end), None);
                bytes[extent.clone()].fill(value);
            }
            new if is_removal => *new = None,
            None => {}
            Some(bytes) if extent.end == OBJECT => bytes.resize(extent.start, None),
            Some(bytes) if extent.end >= bytes.len() => bytes.truncate(extent.start),
            Some(bytes) => bytes[extent.clone()].fill(self.is_erasure_coded.then_some(0)),
        }
        if let Some(listed) = &mut self.listed {
            listed[object] = !is_removal;
        }
        if new.as_ref().map(Vec::len) > old.as_ref().map(Vec::len) {
            self.allocate()?;
        }
        self.clones += usize::from(self.has_snapshots && new != old);
        self.changed[object][extent].fill(true);
        self.objects[object] = new;
        copied
    }

    /// Fences the owner. The next owner overwrites the whole image.
    pub(super) fn take_over(&mut self, value: u8) {
        self.is_fenced = true;
        self.objects.fill(Some(vec![Some(value); OBJECT]));
        self.changed.fill([true; OBJECT]);
    }

    /// rbd-mirror copies a changed hole only if changed data follows it in its object.
    pub(super) fn take_snapshot(&mut self, is_for_mirror: bool) {
        (self.has_snapshots, self.snapshot_sequence) = (true, self.snapshot_sequence + 1);
        if !is_for_mirror && self.copy.is_none() {
            return;
        }
        let changed = std::mem::take(&mut self.changed);
        let mut copy = self.copy.take().unwrap_or_else(|| self.contents(false));
        for byte in 0..SIZE {
            let (object, offset) = self.locate(byte);
            let mut rest = self.objects[object].iter().flatten().zip(changed[object]).skip(offset);
            if changed[object][offset] && rest.any(|(data, is_changed)| data.is_some() && is_changed) {
                copy[byte as usize] = self.byte(byte, false);
            }
        }
        self.copy = Some(copy);
    }
}
