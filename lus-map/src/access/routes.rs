//! The mappings through which hosts have or had their disks, by the present ID of each disk.

use std::collections::BTreeMap;

use super::entry::DiskIndex;
use super::{Access, Audience, Disk, Entry, Remembered};
use crate::model::LunMapping;
use crate::value::id::LuId;

/// A mapping from before a change.
#[derive(Clone, Copy)]
pub(super) enum Route<'a> {
    Present(&'a LunMapping),
    Removed(&'a Entry),
}

impl Route<'_> {
    pub(super) fn entry(self, before: &Access<'_>) -> Option<Entry> {
        match self {
            Self::Present(mapping) => Entry::of_mapping(before.map, mapping),
            Self::Removed(entry) => Some(entry.clone()),
        }
    }
}

pub(super) struct Routes<'a>(BTreeMap<(Audience<'a>, LuId), Route<'a>>);

impl<'a> Routes<'a> {
    /// `disks` has the LUs after the change.
    pub(super) fn new(before: &Access<'a>, remembered: &'a Remembered, disks: &DiskIndex<'_>) -> Self {
        let mut routes = BTreeMap::new();
        // A target can have entries under several names of a disk. The latest one counts, unless the mapping exists.
        for (entry, _) in remembered.oldest_first() {
            if let Entry::Mapping(target, host, disk) = entry
                && let Some(lu) = disks.find(disk)
            {
                routes.insert(((target, host.as_ref()), lu.id), Route::Removed(entry));
            }
        }
        for mapping in before.all_mappings() {
            if let Some(lu) = before.map.lu(&mapping.lu).and_then(|old| disks.find(&Disk::of(old))) {
                routes.insert(((&mapping.target, mapping.host.as_ref()), lu.id), Route::Present(mapping));
            }
        }
        Self(routes)
    }

    /// The mapping of `lu` for the audience's host itself, or else that for all hosts of its target.
    pub(super) fn route(&self, (target, host): Audience<'a>, lu: LuId) -> Option<Route<'a>> {
        [host, None].into_iter().find_map(|host| self.0.get(&((target, host), lu))).copied()
    }
}
