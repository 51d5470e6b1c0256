//! A host group whose LUNs are being mapped or unmapped one at a time.
//!
//! The map stores all LUNs of a group in one entry, so encoding that entry after each request would take quadratic
//! time. A request instead sees an excerpt of the group, and its change to the excerpt is merged back.

use std::collections::{BTreeMap, HashMap};

use crate::model::{GroupLun, HostGroup};
use crate::value::id::{LuId, Lun};

/// Upper bound of the encoded size of one LUN in a group's entry, in bytes.
const LUN_BYTES_MAX: usize = 32;

pub(super) struct GroupEdit {
    /// The group without its LUNs.
    pub(super) header: HostGroup,
    luns: BTreeMap<Lun, GroupLun>,
    numbers: HashMap<LuId, Lun>,
}

impl GroupEdit {
    pub(super) fn new(group: &HostGroup) -> Self {
        let header = HostGroup { luns: Vec::new(), ..group.clone() };
        let mut edit = Self { header, luns: BTreeMap::new(), numbers: HashMap::new() };
        edit.replace(&[], &group.luns);
        edit
    }

    /// The group with only the LUNs that have the LU `lu` or the number `lun`.
    pub(super) fn excerpt(&self, lu: LuId, lun: Lun) -> HostGroup {
        let mut numbers = Vec::from_iter(self.numbers.get(&lu).copied().into_iter().chain([lun]));
        numbers.sort();
        numbers.dedup();
        let luns = numbers.iter().filter_map(|number| self.luns.get(number)).copied().collect();
        HostGroup { luns, ..self.header.clone() }
    }

    /// Replaces the LUNs `old` of an excerpt with `new`.
    pub(super) fn replace(&mut self, old: &[GroupLun], new: &[GroupLun]) {
        for it in old {
            self.luns.remove(&it.lun);
            self.numbers.remove(&it.lu);
        }
        self.luns.extend(new.iter().map(|it| (it.lun, *it)));
        self.numbers.extend(new.iter().map(|it| (it.lu, it.lun)));
    }

    pub(super) fn lun_count(&self) -> usize {
        self.luns.len()
    }

    /// Upper bound of the bytes by which the group's entry is larger than an excerpt.
    pub(super) fn omitted_bytes(&self) -> usize {
        self.luns.len() * LUN_BYTES_MAX
    }

    pub(super) fn into_group(self) -> HostGroup {
        HostGroup { luns: self.luns.into_values().collect(), ..self.header }
    }
}
