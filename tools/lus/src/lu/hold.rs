//! `lus lu snap hold|release|holds` and `lus lu group snap hold|release`: keep a snapshot while a backup reads it.
//!
//! A hold is a record in the catalog, which orders it against expiry, and RBD's protection of the snapshot, which `rbd`
//! and older versions of LUS obey too. The record is written first and removed last, so both commands can be repeated.
//!
//! Holds and flattens exclude each other. A read-only client does not notice a flatten, and keeps reading the former
//! parent's snapshot, which nothing protects any more. Each command writes its own record, and then looks for the other's.

use std::collections::BTreeSet;
use std::time::Duration;

use clap::Args;
use lus_map::operation::Operation;
use lus_map::snapshot_hold::SnapshotHold;
use lus_map::snapshot_set::{SET_NAME_BYTES_MAX, SetState, is_set_name};
use lus_map::{GroupName, LuId, LuName, command};
use lusd_ceph::{Errno, Features, OpenMode};
use serde_json::{Value, json};
use tokio::time::{Instant, sleep};

use super::disk::Disk;
use super::family;
use super::group::snap::{find_group, find_set, member_disks};
use crate::cli::error::{Failure, Result};
use crate::cli::output::{Reply, first_few, print_stderr};
use crate::cli::table::{Align, Column, table};
use crate::cluster::session::Session;

/// How long a hold waits for a snapshot whose set is still being created. An attempt takes at most 15 s.
const CREATION_TIMEOUT: Duration = Duration::from_secs(20);
/// Delay before a step is repeated.
const RETRY_DELAY: Duration = Duration::from_millis(250);
/// Maximum number of attempts to change a snapshot's protection while other commands change it too.
const ATTEMPTS: usize = 20;

pub(super) const HOLD_EXAMPLES: &str = "Examples:\
 \n    lus lu snap hold rbd/web1 monday --tag tape\
 \n    lus lu group snap hold db monday --tag tape\
 \n\nNo schedule or command removes the snapshot until each of its holds is released. Start reading only after this \
 command has succeeded. A held snapshot is protected, as with rbd snap protect.";

/// The `--tag` option.
#[derive(Debug, Args)]
pub(crate) struct Tag {
    /// Name of the hold; give each backup job its own
    #[arg(long, value_name = "TAG", default_value = "backup", value_parser = tag_name)]
    tag: String,
}

fn tag_name(text: &str) -> std::result::Result<String, String> {
    let why = || format!("a tag has 1 to {SET_NAME_BYTES_MAX} bytes, and no '/', '@' or control characters");
    is_set_name(text).then(|| text.to_owned()).ok_or_else(why)
}

impl Tag {
    /// Holds a snapshot of one disk.
    pub(super) async fn hold(&self, session: &Session, lu: &LuName, snapshot: &str) -> Result<Reply> {
        self.place(session, &[Disk::find(session, lu).await?], snapshot, None).await?;
        Ok(Reply::done(format!("snapshot '{lu}@{snapshot}' is held by '{}'", self.tag)))
    }

    /// Holds the snapshots of all members of a group snapshot.
    pub(super) async fn hold_group(&self, session: &Session, group: &GroupName, name: &str) -> Result<Reply> {
        find_group(session, group).await?;
        let (set, label) = (find_set(session, group, name).await?, format!("{group}@{name}"));
        self.place(session, &member_disks(session, &set).await?, &set.image_snapshot(), Some(&label)).await?;
        Ok(Reply::done(format!("snapshot '{label}' is held by '{}'", self.tag)))
    }

    async fn place(
        &self,
        session: &Session,
        disks: &[Disk],
        snapshot: &str,
        label: Option<&str>,
    ) -> Result<()> {
        lus_map::check_new_name("tag", &self.tag)?;
        check_not_flattening(session, disks).await?;
        let mut holds = Vec::new();
        for disk in disks {
            // Another job may place or release its hold meanwhile. Its protection must not pass for an administrator's.
            let mut others = disk.holds(session, snapshot).await?;
            let is_protected = disk.snapshot(snapshot).await?.protected;
            others.extend(disk.holds(session, snapshot).await?);
            holds.push(SnapshotHold {
                snapshot: snapshot.to_owned(),
                lu: disk.lu.id,
                tag: self.tag.clone(),
                created: others.iter().find(|it| it.tag == self.tag).map_or(session.now(), |it| it.created),
                group_snapshot: label.map(str::to_owned),
                was_protected: others.first().map_or(is_protected, |it| it.was_protected),
            });
        }
        let deadline = Instant::now() + CREATION_TIMEOUT;
        while let Some(state) = session.store().snapshots().hold(&holds).await? {
            if state == SetState::Removing || Instant::now() >= deadline {
                let why = format!("snapshot {snapshot} is incomplete or being removed; hold another one");
                return Err(Failure::not_found(why));
            }
            sleep(RETRY_DELAY).await;
        }
        for disk in disks {
            match disk.set_protected(snapshot, true).await {
                Ok(true) => {}
                Ok(false) => print_stderr(format_args!(
                    "image {} lacks the feature layering, so rbd and versions of LUS before 0.4 ignore the hold",
                    disk.spec
                )),
                Err(failure) if failure.errno == Errno::ENOENT => {
                    for hold in &holds {
                        release(session, hold).await?;
                    }
                    return Err(failure);
                }
                Err(failure) => return Err(failure),
            }
        }
        check_not_flattening(session, disks).await
    }

    /// Releases the hold on a snapshot of one disk.
    pub(super) async fn release(&self, session: &Session, lu: &LuName, snapshot: &str) -> Result<Reply> {
        let holds = Disk::find(session, lu).await?.holds(session, snapshot).await?;
        self.release_among(session, holds, &format!("{lu}@{snapshot}")).await
    }

    /// Releases the hold on a group snapshot, even if the group has been removed since.
    pub(super) async fn release_group(
        &self,
        session: &Session,
        group: &GroupName,
        name: &str,
    ) -> Result<Reply> {
        let (mut holds, label) = (session.store().snapshots().holds(None).await?, format!("{group}@{name}"));
        holds.retain(|hold| hold.group_snapshot.as_ref() == Some(&label));
        // An earlier group of this name may have a held snapshot of the same name.
        match find_set(session, group, name).await.map(|set| set.image_snapshot()) {
            Ok(snapshot) => holds.retain(|hold| hold.snapshot == snapshot),
            Err(failure) if failure.errno == Errno::ENOENT => {}
            Err(failure) => return Err(failure),
        }
        self.release_among(session, holds, &label).await
    }

    async fn release_among(&self, session: &Session, holds: Vec<SnapshotHold>, label: &str) -> Result<Reply> {
        let (holds, others): (Vec<_>, Vec<_>) = holds.into_iter().partition(|hold| hold.tag == self.tag);
        for hold in &holds {
            release(session, hold).await?;
        }
        let state = if holds.is_empty() { "was not" } else { "is no longer" };
        let reply = Reply::done(format!("snapshot '{label}' {state} held by '{}'", self.tag));
        let tags: BTreeSet<String> = others.iter().map(|hold| format!("'{}'", hold.tag)).collect();
        if tags.is_empty() {
            return Ok(reply);
        }
        Ok(reply.note(format!(
            "it is still held by {}; --tag selects the hold to release",
            first_few(tags.into_iter())
        )))
    }
}

/// Fails with EBUSY if one of `disks`, or a disk that it reads from, is being flattened.
async fn check_not_flattening(session: &Session, disks: &[Disk]) -> Result<()> {
    let map = session.map().await?;
    for disk in disks {
        let (chain, mut lus) = (disk.chain().await?, Vec::from_iter(map.lu(&disk.lu.id)));
        for ancestor in &chain.ancestors {
            let ancestor = family::Relative::parent(session, &ancestor.link).await?;
            lus.extend(ancestor.lu(&map));
        }
        lus.retain(|lu| lu.operations.iter().any(|it| it.kind() == Some(Operation::Flatten)));
        if let Some(lu) = lus.first() {
            let (name, finish) = (lu.name(), command!("lus lu flatten {}", lu.name()));
            let why = format!(
                "logical unit {name} is being flattened, which could damage a backup; wait, or finish it: {finish}"
            );
            return Err(Failure::new(Errno::EBUSY, why));
        }
    }
    Ok(())
}

async fn release(session: &Session, hold: &SnapshotHold) -> Result<()> {
    settle_protection(session, hold).await?;
    session.store().snapshots().release(hold).await?;
    // Another job may have placed or released its hold meanwhile.
    settle_protection(session, hold).await
}

/// Gives a snapshot the protection that it needs without the hold `ending`.
async fn settle_protection(session: &Session, ending: &SnapshotHold) -> Result<()> {
    if ending.was_protected {
        return Ok(());
    }
    let settled: Result<()> = async {
        let (disk, mut applied) = (Disk::of_id(session, &ending.lu).await?, None);
        loop {
            let is_held = disk.holds(session, &ending.snapshot).await?.iter().any(|it| it.tag != ending.tag);
            if applied.replace(is_held) == Some(is_held) {
                return Ok(());
            }
            disk.set_protected(&ending.snapshot, is_held).await?;
        }
    }
    .await;
    match settled {
        Err(failure) if failure.errno == Errno::ENOENT => Ok(()),
        Err(failure) if failure.errno == Errno::EBUSY => Err(Failure::new(
            Errno::EBUSY,
            format!(
                "snapshot {} has clones of format 1, which need its protection; flatten them first",
                ending.snapshot
            ),
        )),
        settled => settled,
    }
}

impl Disk {
    async fn holds(&self, session: &Session, snapshot: &str) -> Result<Vec<SnapshotHold>> {
        let mut holds = session.store().snapshots().holds(Some(snapshot)).await?;
        holds.retain(|hold| hold.lu == self.lu.id);
        Ok(holds)
    }

    /// Fails with EBUSY if the snapshot is held.
    pub(super) async fn check_not_held(&self, session: &Session, snapshot: &str) -> Result<()> {
        let holds = self.holds(session, snapshot).await?;
        holds.first().map_or(Ok(()), |hold| Err(Failure::new(Errno::EBUSY, hold.describe(&self.map))))
    }

    /// Fails with EBUSY if a held snapshot reads from this disk's parent.
    pub(super) async fn check_holds_allow_flatten(&self, session: &Session) -> Result<()> {
        let holds = session.store().snapshots().holds(None).await?;
        if holds.is_empty() {
            return Ok(());
        }
        let descendants = family::descendants(session, &self.pool, &self.image_id).await?;
        let affected: Vec<LuId> =
            descendants.iter().filter_map(|it| Some(it.lu(&self.map)?.id)).chain([self.lu.id]).collect();
        let Some(hold) = holds.iter().find(|hold| affected.contains(&hold.lu)) else { return Ok(()) };
        let why = format!(
            "logical unit {} cannot be flattened while a backup may read from its parent: {}",
            self.spec,
            hold.describe(&self.map)
        );
        Err(Failure::new(Errno::EBUSY, why))
    }

    /// Protects or unprotects a snapshot, and reads the result back. Returns false if the image does not support that.
    async fn set_protected(&self, snapshot: &str, protected: bool) -> Result<bool> {
        for _ in 0..ATTEMPTS {
            let changed = self.with(OpenMode::ReadWrite, async |image| {
                if !image.features().await?.contains(Features::LAYERING) {
                    return Ok(false);
                }
                image.protect_snapshot(snapshot, protected).await.map_err(|error| self.refused(error))?;
                Ok(true)
            });
            let is_supported = changed.await?;
            if self.snapshot(snapshot).await?.protected == protected || !is_supported {
                return Ok(is_supported);
            }
            sleep(RETRY_DELAY).await;
        }
        let why = format!(
            "another client keeps changing the protection of {}@{snapshot}: repeat the command",
            self.spec
        );
        Err(Failure::new(Errno::EAGAIN, why))
    }
}

const COLUMNS: [Column; 4] =
    [("LU", Align::Left), ("SNAPSHOT", Align::Left), ("TAG", Align::Left), ("SINCE", Align::Left)];

/// Lists the holds of one disk, or of all.
pub(super) async fn list(session: &Session, lu: Option<&LuName>) -> Result<Reply> {
    let map = session.map_if_any().await?;
    let find =
        |name| map.as_ref().and_then(|map| map.lu_named(name)).ok_or_else(|| super::disk::no_such_lu(name));
    let wanted = lu.map(find).transpose()?.map(|lu| lu.id);
    let (mut rows, mut entries) = (Vec::new(), Vec::<Value>::new());
    if let Some(map) = &map {
        for hold in session.store().snapshots().holds(None).await? {
            let Some(lu) = map.lu(&hold.lu).filter(|lu| wanted.is_none_or(|id| id == lu.id)) else {
                continue;
            };
            let name = lu.name().to_string();
            entries.push(json!({
                "lu": name, "snapshot": hold.snapshot, "tag": hold.tag, "created": hold.created,
                "group_snapshot": hold.group_snapshot,
            }));
            rows.push(vec![name, hold.snapshot, hold.tag, hold.created.to_string()]);
        }
    }
    Ok(Reply::data(table(&COLUMNS, rows), entries))
}
