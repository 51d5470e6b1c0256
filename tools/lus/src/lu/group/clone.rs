//! `lus lu group clone`: clones every member of a group snapshot, and makes a new group of the clones.

use lus_map::change::disk_group;
use lus_map::{GroupName, ImageSpec, LuName};
use lusd_ceph::Errno;

use super::snap::{find_group, find_set, member_disks, set_name};
use crate::cli::error::{Failure, Result};
use crate::cli::existing::{IfExists, creation};
use crate::cli::output::{Reply, print_stderr};
use crate::cli::size::Size;
use crate::cluster::image;
use crate::cluster::session::Session;
use crate::lu::clone::{Source, check_object_size};
use crate::lu::create::is_unwritten;
use crate::lu::{LuCommand, free_space};

/// Parses `GROUP@SNAPSHOT`.
pub(super) fn source(text: &str) -> std::result::Result<(GroupName, String), String> {
    let (group, snapshot) =
        text.split_once('@').ok_or("the form is GROUP@SNAPSHOT; see lus lu group snap ls")?;
    Ok((group.parse().map_err(|error: lus_map::InvalidName| error.to_string())?, set_name(snapshot)?))
}

/// Clones the members one by one. The group is created last, so that it never lacks a member.
pub(super) async fn clone(
    session: &Session,
    name: &GroupName,
    snapshot: &str,
    new: &GroupName,
    pool: Option<&str>,
    object_size: Option<Size>,
    if_exists: IfExists,
) -> Result<Reply> {
    let (map, _) = find_group(session, name).await?;
    let set = find_set(session, name, snapshot).await?;
    let mut clones: Vec<(Source, LuName)> = Vec::new();
    let mut new_in = Vec::new();
    for disk in member_disks(session, &set).await? {
        let image = format!("{new}-{}", disk.spec.image());
        let spec = ImageSpec::new(pool.unwrap_or(disk.spec.pool()), disk.spec.namespace(), &image)
            .map_err(|error| Failure::invalid(error.to_string()))?;
        let clone = LuName::Rbd(spec.clone());
        if clones.iter().any(|(_, other)| *other == clone) {
            return Err(Failure::invalid(format!(
                "two members would both be cloned to {clone}: omit --pool"
            )));
        }
        // An interrupted run leaves clones of this snapshot, which `lus lu clone` accepts. Refuse anything else now,
        // before the first clone is made.
        let into = image::pool(&session.cluster, &spec).await?;
        if let Some(id) = into.image_id(&image).await? {
            let parent = into
                .image_header(&id, &[])
                .await?
                .head_parent()
                .filter(|it| it.image_id == disk.image_id)
                .cloned();
            let entry = match parent {
                Some(link) => disk.pool.snapshot_entry(&disk.image_id, link.snapshot_id).await?,
                None => None,
            };
            if entry.is_none_or(|entry| entry.name != set.image_snapshot()) {
                return Err(Failure::new(
                    Errno::EEXIST,
                    format!("image {spec} already exists: choose another group name"),
                ));
            }
            if_exists
                .accept(&format!("clone {spec} already exists"), is_unwritten(&into, &spec, &id))
                .await?;
            check_object_size(&into, &spec, &id, object_size).await?;
        } else {
            new_in.push(into);
        }
        clones.push((Source { lu: disk.lu.name(), snapshot: Some(set.image_snapshot()) }, clone));
    }
    let names: Vec<LuName> = clones.iter().map(|(_, clone)| clone.clone()).collect();
    let is_clone = |id| map.lu(id).is_some_and(|lu| names.contains(&lu.name()));
    if map.disk_group(new).is_some_and(|existing| !existing.members.iter().all(is_clone)) {
        return Err(Failure::new(
            Errno::EEXIST,
            format!("disk group {new} already exists: choose another name"),
        ));
    }
    if map.disk_group(new).is_some() {
        if_exists.accept(&format!("disk group {new} already exists"), async { Ok(true) }).await?;
    }
    let existed = new_in.len() < clones.len();
    free_space::require_new_images(session, "the group clone", &new_in).await?;
    for (source, new) in clones {
        let command = LuCommand::Clone { source, new, data_pool: None, object_size, if_exists };
        print_stderr(Box::pin(command.run(session)).await?.joined_notes());
    }
    let changed = session.change(|map, origin| disk_group::add(map, origin, new, &names)).await?;
    Ok(creation(existed, changed.message))
}
