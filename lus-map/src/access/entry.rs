//! The entries of the map that can have restrictions.

use std::collections::HashMap;
use std::fmt;

use crate::map::LusMap;
use crate::model::{Backend, Lu, LunMapping};
use crate::value::id::{Iqn, LuId};

/// An entry that has [`Rules`](super::Rules). Those of a host group count as its members'.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub enum Entry {
    /// A target.
    Target(Iqn),
    /// A target, and one of its hosts.
    Host(Iqn, Iqn),
    /// The mapping of a disk in a target, for one host or for all.
    Mapping(Iqn, Option<Iqn>, Disk),
    /// A disk.
    Disk(Disk),
}

/// A disk, with enough to recognize it after a removal.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct Disk {
    /// Survives a migration, but not a removal after which the image is added as a new disk.
    pub id: LuId,
    /// The image's ID, which survives a removal and a rename. A disk without an image has its name here, and so has
    /// one from another cluster, where its image had another ID.
    pub(super) storage: String,
    /// The name for messages.
    pub name: String,
}

impl Disk {
    pub(super) fn of(lu: &Lu) -> Self {
        Self { id: lu.id, storage: storage(lu), name: lu.name().to_string() }
    }
}

fn storage(lu: &Lu) -> String {
    match &lu.backend {
        Backend::Rbd { image_id, .. } => image_id.clone(),
        Backend::Ram { .. } | Backend::Null { .. } => lu.name().to_string(),
    }
}

/// Finds former disks among the LUs of a map.
pub(super) struct DiskIndex<'a> {
    map: &'a LusMap,
    by_storage: HashMap<String, &'a Lu>,
}

impl<'a> DiskIndex<'a> {
    pub(super) fn new(map: &'a LusMap) -> Self {
        Self {
            map,
            by_storage: map.lus().flat_map(|lu| [(storage(lu), lu), (lu.name().to_string(), lu)]).collect(),
        }
    }

    pub(super) fn find(&self, disk: &Disk) -> Option<&'a Lu> {
        self.map.lu(&disk.id).or_else(|| self.by_storage.get(&disk.storage).copied())
    }

    /// Returns `entry` as a second site can recognize it after a restore of this map: by its disk's name.
    pub(super) fn for_other_site(&self, entry: &Entry) -> Entry {
        let mut entry = entry.clone();
        if let Entry::Mapping(.., disk) | Entry::Disk(disk) = &mut entry {
            match self.find(disk) {
                Some(lu) => (disk.id, disk.storage) = (lu.id, lu.name().to_string()),
                // Another image has taken the name. A writable mapping must not count as one of that image.
                None if self.by_storage.contains_key(&disk.name) => {}
                None => disk.storage.clone_from(&disk.name),
            }
        }
        entry
    }
}

impl Entry {
    pub(super) fn of_mapping(map: &LusMap, mapping: &LunMapping) -> Option<Self> {
        Some(Self::Mapping(mapping.target.clone(), mapping.host.clone(), Disk::of(map.lu(&mapping.lu)?)))
    }

    /// The target, unless this is a disk.
    pub fn target(&self) -> Option<&Iqn> {
        match self {
            Self::Target(target) | Self::Host(target, _) | Self::Mapping(target, ..) => Some(target),
            Self::Disk(_) => None,
        }
    }

    /// The host, if the entry concerns only one.
    pub fn host(&self) -> Option<&Iqn> {
        match self {
            Self::Host(_, host) => Some(host),
            Self::Mapping(_, host, _) => host.as_ref(),
            Self::Target(_) | Self::Disk(_) => None,
        }
    }

    /// The disk, if the entry concerns only one.
    pub fn disk(&self) -> Option<&Disk> {
        match self {
            Self::Mapping(.., disk) | Self::Disk(disk) => Some(disk),
            Self::Target(_) | Self::Host(..) => None,
        }
    }
}

impl fmt::Display for Entry {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Target(target) => write!(f, "target '{target}'"),
            Self::Host(target, host) => write!(f, "host '{host}' of target '{target}'"),
            Self::Mapping(target, Some(host), disk) => {
                write!(f, "{} in target '{target}' for host '{host}'", disk.name)
            }
            Self::Mapping(target, None, disk) => write!(f, "{} in target '{target}' for any host", disk.name),
            Self::Disk(disk) => f.write_str(&disk.name),
        }
    }
}
