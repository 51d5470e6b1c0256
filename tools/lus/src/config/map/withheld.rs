//! Keeps a restore from bringing back the mappings that have ended in a map that is lost.

use std::collections::{HashMap, HashSet};
use std::time::Duration;

use lus_map::change::restore::{Withheld, map_command, with_group_members};
use lus_map::ended_luns::EndNote;
use lus_map::{LunMapping, LusMap};
use lusd_ceph::{Errno, Pool};

use crate::cli::error::{Failure, Result};
use crate::cluster::ended_luns;
use crate::cluster::session::Session;

/// How long a restore waits for the next image to answer. It withholds the mappings of the others.
const TIMEOUT: Duration = Duration::from_secs(20);

/// Returns `restored` without the mappings that may have ended since `backup`, and a message for each. The mappings that are
/// also in `current`, an up-to-date map, stay.
///
/// # Errors
/// A newer version has written a mapping.
pub(super) async fn withhold(
    session: &Session,
    restored: LusMap,
    backup: &LusMap,
    current: Option<&LusMap>,
) -> Result<(LusMap, Vec<String>)> {
    let is_current = |old: &LunMapping| {
        current
            .is_some_and(|map| map.overlapping_luns(old).any(|now| now.lu == old.lu && now.host == old.host))
    };
    let doubtful = Vec::from_iter(restored.all_luns().filter(|it| !is_current(it)));
    let images = ended_luns::for_each_image(session, &restored, doubtful.clone(), TIMEOUT, read_notes).await;
    let (mut ended, mut withheld) = (HashSet::new(), Vec::new());
    for lun in doubtful {
        let is_newer = |raw: &Vec<u8>| EndNote::parse(raw).is_none_or(|note| note.may_be_newer_than(backup));
        match images.get(&lun.lu) {
            Some(Ok(notes)) if notes.get(&EndNote::key(lun)).is_some_and(is_newer) => {
                ended.insert(lun.key());
                withheld.push(lun);
            }
            Some(Err(_)) => withheld.push(lun),
            _ => {}
        }
    }
    let withheld = with_group_members(&restored, withheld);
    let mut messages = Vec::from_iter(withheld.iter().map(|lun| {
        let (name, number, again) = (restored.lu_name(&lun.lu), lun.lun, map_command(&restored, lun));
        let why = match images.get(&lun.lu) {
            Some(Err(it)) if it.errno == Errno::ENOENT => "its image was deleted or has migrated".to_owned(),
            Some(Err(it)) => format!("its image cannot be read ({})", it.message),
            _ => "it was unmapped after the backup".to_owned(),
        };
        format!(
            "{name} is not mapped, because {why}, so hosts may know another disk as LUN {number}; when they have logged \
             out: {again}"
        )
    }));
    messages.sort();
    messages.dedup();
    // The record of logins may be lost too. A host that reconnects would then count as new, and no longer reserve a number.
    let quarantined = restored.all_quarantined_luns().filter(|it| restored.target(&it.target).is_some());
    let withheld = withheld.into_iter().chain(quarantined);
    let withheld = withheld.map(|lun| Withheld { key: lun.key(), has_ended: ended.contains(&lun.key()) });
    let withheld = Vec::from_iter(withheld);
    Ok((restored.without_luns(&withheld, &session.store().origin())?, messages))
}

/// Reads the notes of an image, unless it may lack some because it is part of a migration.
async fn read_notes(pool: Pool, image_id: String, keys: Vec<String>) -> Result<HashMap<String, Vec<u8>>> {
    if pool.migration(&image_id).await?.is_some_and(|migration| !migration.is_destination) {
        return Err(Failure::not_found("the image is the source of a migration"));
    }
    ended_luns::read(&pool, &image_id, &keys).await
}
