//! Keeps a restore from giving hosts another disk under a LUN that has changed in a map that is lost.

use std::collections::{BTreeSet, HashMap, HashSet};
use std::time::Duration;

use lus_map::backup::Backup;
use lus_map::begun_luns::BeginNote;
use lus_map::change::restore::{Withheld, map_command, with_group_members};
use lus_map::ended_luns::EndNote;
use lus_map::{LunMapping, LusMap};
use lusd_ceph::{Errno, Image, Pool};

use super::revoked;
use crate::cli::confirm::{Findings, Risk};
use crate::cli::error::{Failure, Result};
use crate::cli::output::first_few;
use crate::cluster::revocations::Known;
use crate::cluster::session::Session;
use crate::cluster::{begun_luns, ended_luns};

/// How long a restore waits for the next image to answer. It withholds the mappings of the others.
const TIMEOUT: Duration = Duration::from_secs(20);

/// Returns `restored` without the mappings that may have ended since `backup`, and a message for each. The mappings that are
/// also in `current`, an up-to-date map, stay. The numbers that were mapped since `backup` are held, or else `risks` says
/// that they are unknown. `risks` also gets the revocations that are not `known`.
///
/// # Errors
/// A newer version has written a mapping, or the monitors do not list the pools.
pub(super) async fn withhold(
    session: &Session,
    restored: LusMap,
    backup: &Backup,
    current: Option<&LusMap>,
    known: &Known<'_>,
    risks: &mut Findings<'_>,
) -> Result<(LusMap, Vec<String>)> {
    let is_current = |old: &LunMapping| {
        current
            .is_some_and(|map| map.overlapping_luns(old).any(|now| now.lu == old.lu && now.host == old.host))
    };
    let doubtful = Vec::from_iter(restored.all_luns().filter(|it| !is_current(it)));
    let (images, begun) = tokio::join!(
        ended_luns::for_each_image(session, &restored, doubtful.clone(), TIMEOUT, read_notes),
        begun_luns::read(session, backup)
    );
    let found = begun?;
    revoked::add_risks(session, backup, &found, known, risks).await?;
    let begun_luns::Found { begun: mut newer, unread, .. } = found;
    risks.add_if_any(Risk::DataLoss, describe_unread(unread));
    let reused = newer.iter().flat_map(|note| note.overlapping(&restored).filter(|it| it.lu != note.lu));
    let reused = HashSet::<_>::from_iter(reused.map(LunMapping::key));
    let (mut ended, mut withheld) = (HashSet::new(), Vec::new());
    for lun in doubtful {
        let is_newer =
            |raw: &Vec<u8>| EndNote::parse(raw).is_none_or(|note| note.may_be_newer_than(backup.map()));
        let notes = images.get(&lun.lu);
        let note = notes.and_then(|notes| notes.as_ref().ok()?.get(&EndNote::key(lun)));
        if note.is_some_and(is_newer) || reused.contains(&lun.key()) {
            ended.insert(lun.key());
            withheld.push(lun);
        } else if notes.is_some_and(Result::is_err) {
            withheld.push(lun);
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
    let origin = session.store().origin();
    let restored = restored.without_luns(&withheld, &origin)?;
    // An up-to-date map knows the numbers that were mapped since the loss.
    let is_known = |note: &BeginNote| {
        current.is_some_and(|map| note.is_covered_by(map) || note.since.is_from_after_loss_of(map))
    };
    newer.retain(|note| !note.is_covered_by(&restored) && !is_known(note));
    messages.extend(describe_held(&newer));
    Ok((restored.with_held_luns(&newer, &origin)?, messages))
}

/// Names the numbers that are held for `notes`.
fn describe_held(notes: &[BeginNote]) -> Option<String> {
    let luns = notes.iter().map(|it| format!("LUN {} of {} ({})", it.key.lun, it.key.target, it.name));
    (!notes.is_empty()).then(|| {
        format!(
            "hosts may still know disks that were mapped after the backup, so their numbers stay reserved until you name \
             them with --lun: {}",
            first_few(BTreeSet::from_iter(luns).into_iter())
        )
    })
}

/// Describes the risk that the numbers of the `unread` pools are not held.
fn describe_unread(unread: BTreeSet<String>) -> Option<String> {
    (!unread.is_empty()).then(|| {
        format!(
            "the LUNs that the disks of these pools have got since the backup are unknown: {}; a host that still has such \
             a LUN would write to the next disk that gets its number, so log those hosts out, unless the pool will answer again, or has had no disks",
            first_few(unread.into_iter())
        )
    })
}

/// Reads the notes of an image, unless it may lack some because it is part of a migration.
async fn read_notes(pool: Pool, image_id: String, keys: Vec<String>) -> Result<HashMap<String, Vec<u8>>> {
    if pool.migration(&image_id).await?.is_some_and(|migration| !migration.is_destination) {
        return Err(Failure::not_found("the image is the source of a migration"));
    }
    ended_luns::read(&pool, &Image::header_object_of(&image_id), &keys).await
}
