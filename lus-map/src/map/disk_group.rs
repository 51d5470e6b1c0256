//! The map's disk groups: queries and the stored form.

use prost::Message;

use crate::map::LusMap;
use crate::map::key::Key;
use crate::map::wire::{Entity, message, name, pb, uuid};
use crate::model::disk_group::{DiskGroup, MEMBERS_MAX};
use crate::model::is_line_text;
use crate::value::id::{GroupName, LuId};
use crate::value::time::Timestamp;

impl LusMap {
    /// All disk groups, sorted by name.
    pub fn disk_groups(&self) -> impl Iterator<Item = &DiskGroup> {
        self.disk_groups.iter().map(|(_, group)| &***group)
    }

    /// Looks up a disk group by name.
    pub fn disk_group(&self, name: &GroupName) -> Option<&DiskGroup> {
        self.disk_groups.get(name).map(|group| &***group)
    }

    /// The disk group that `lu` belongs to. This is a linear scan of the groups.
    pub fn disk_group_of(&self, lu: &LuId) -> Option<&DiskGroup> {
        self.disk_groups().find(|group| group.members.contains(lu))
    }
}

/// Decodes a sorted list of at most [`MEMBERS_MAX`] different LU IDs.
pub(crate) fn decode_members(raw: &[Vec<u8>]) -> Result<Vec<LuId>, String> {
    let members: Vec<LuId> = raw.iter().map(|id| uuid(id).map(LuId)).collect::<Result<_, _>>()?;
    if members.len() > MEMBERS_MAX || !members.is_sorted_by(|one, next| one < next) {
        return Err("the members are too many or out of order".to_owned());
    }
    Ok(members)
}

impl Entity for DiskGroup {
    fn omap_key(&self) -> Key {
        Key::DiskGroup(self.name.clone())
    }

    fn to_bytes(&self) -> Vec<u8> {
        pb::DiskGroup {
            min_writer: self.min_writer,
            name: self.name.to_string(),
            created_us: self.created.0,
            members: self.members.iter().map(|id| id.0.as_bytes().to_vec()).collect(),
            rollback: self.rollback.clone().unwrap_or_default(),
        }
        .encode_to_vec()
    }

    fn from_bytes(raw: &[u8]) -> Result<Self, String> {
        let group: pb::DiskGroup = message(raw)?;
        if !is_line_text(&group.rollback) {
            return Err("the name of the snapshot is too long or unprintable".to_owned());
        }
        Ok(Self {
            min_writer: group.min_writer,
            name: name(&group.name)?,
            created: Timestamp(group.created_us),
            members: decode_members(&group.members)?,
            rollback: Some(group.rollback).filter(|snapshot| !snapshot.is_empty()),
        })
    }
}
