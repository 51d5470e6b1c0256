//! The steps of an attempt that concern clients outside LUS.
//!
//! Any client can take the lock between two owners, and librbd keeps it until somebody asks. An owner therefore asks every
//! holder of an LU that is in service. That interrupts the holder's operation: a flatten continues in the owner, and a
//! rollback fails. The holder of an LU that is new or was released may be a running VM, and is left alone.

use std::time::Duration;

use lus_map::ClientAddr;
use lus_map::change::fence;
use lusd_ceph::{Errno, Error, OwnerNote, OwnerNotes};
use tracing::{debug, info, warn};

use super::{AcquireError, Attempt, flattens};
use crate::owner::pool_semaphore::Admission;
use crate::owner::steps::{LockHolder, LockerStatus, MapCheck, Obstacle};

/// Poll interval while waiting for a client outside LUS to release the exclusive lock.
const FOREIGN_POLL: Duration = Duration::from_millis(50);

/// Returns whether [`Attempt::check_map`] has work.
pub(super) fn needs_map_check(notes: &OwnerNotes) -> bool {
    notes.get(OwnerNote::Asked).or(notes.get(OwnerNote::UnwatchedClone)).is_some()
}

impl Attempt<'_> {
    /// Returns whether hosts may depend on the LU. Otherwise a wait for its lock would only hang their scans. The new image
    /// of a migration has no notes yet.
    pub(super) async fn is_in_service(&self) -> Result<bool, AcquireError> {
        Ok(self.lu.migration.is_some() || self.was_served(&self.image()?.header().notes().await?))
    }

    fn was_served(&self, notes: &OwnerNotes) -> bool {
        notes.get(OwnerNote::ServedAs) == Some(self.lu.id.to_string().as_str())
    }

    /// Tells later owners that the LU is in service.
    pub(super) async fn note_service(&self, notes: &OwnerNotes) -> Result<(), AcquireError> {
        if !self.was_served(notes) {
            let header = self.image()?.header();
            tolerate_full_pool(header.set_note(OwnerNote::ServedAs, &self.lu.id.to_string()).await)?;
        }
        Ok(())
    }

    /// Asks a client outside LUS for the lock. The note comes first, so that the map is checked even if this daemon dies.
    pub(super) async fn request_lock(&mut self, locker: LockHolder) -> Result<(), AcquireError> {
        self.admission = Admission::default();
        let header = self.image()?.header();
        let client = format!("{} ({})", locker.client, locker.addr.as_ref().map_or("", ClientAddr::as_str));
        tolerate_full_pool(header.set_note(OwnerNote::Asked, &client).await)?;
        if header.request_lock().await? {
            info!(client = %locker.client, "a client outside LUS has agreed to release the exclusive lock");
            self.facts.note_standing(LockerStatus::Releasing);
        } else if !self.await_unlock(&locker, FOREIGN_POLL).await? {
            return Err(AcquireError::Contended(Obstacle::ForeignHolder(locker)));
        }
        Ok(())
    }

    /// Repairs the object map as the notes require. This follows the acquisition of the lock, because a client that has
    /// released it may take it again at once. librbd has thus loaded the map already, so a repair ends the attempt.
    pub(super) async fn check_map(&mut self) -> Result<(), AcquireError> {
        let header = self.image()?.header();
        let (notes, mut objects) = (header.notes().await?, 0);
        if let Some(client) = notes.get(OwnerNote::Asked) {
            objects += self.repair_rollback().await?;
            self.record_request(client);
            // The holder may also have demoted the image, or moved it to the trash.
            self.facts.image = None;
        }
        if let Some(owner) = notes.get(OwnerNote::UnwatchedClone) {
            self.admission = Admission::default();
            objects += report_repair(header.repair_flatten().await, "a flatten")?;
            tolerate_full_pool(header.remove_note(OwnerNote::UnwatchedClone, owner).await)?;
        }
        self.facts.map_check = MapCheck::Passed;
        if objects == 0 { Ok(()) } else { Err(AcquireError::MapRepaired) }
    }

    /// Repairs the object map after a holder that may have been in a rollback. Returns the number of objects that it lacked.
    async fn repair_rollback(&mut self) -> Result<u64, AcquireError> {
        self.admission = Admission::default();
        let header = self.image()?.header();
        let objects = report_repair(header.repair_rollback().await, "an interrupted rollback")?;
        if let Some(client) = header.notes().await?.get(OwnerNote::Asked) {
            tolerate_full_pool(header.remove_note(OwnerNote::Asked, client).await)?;
        }
        Ok(objects)
    }

    /// Adds an event for a client that was asked for the lock, in the background.
    fn record_request(&self, client: &str) {
        let reason = format!("asked {client}, which is not part of LUS, to release the lock");
        let (store, lu) = (self.shared.store.clone(), self.lu.id);
        tokio::spawn(async move {
            if let Err(error) = store.update(|map, origin| fence::note_lock(map, origin, &lu, &reason)).await
            {
                debug!(%error, "cannot record the request for the lock");
            }
        });
    }

    /// Repairs what a fenced holder may have left in the object map. Its lock stays until then, so that the next attempt
    /// repeats a repair that was interrupted.
    pub(super) async fn repair_after(&mut self, locker: &LockHolder) -> Result<(), AcquireError> {
        let map = self.shared.maps.borrow().clone();
        let is_known = |addr: &ClientAddr| {
            map.fenced_at(addr).is_some() || self.facts.fenced.as_ref().is_some_and(|it| it.addr == *addr)
        };
        let header = self.image()?.header();
        if !locker.addr.as_ref().is_some_and(is_known) && self.repair_rollback().await? > 0 {
            // The image may now have the mark of a rollback.
            self.facts.image = None;
        }
        if header.ancestors().is_empty() || !lusd_ceph::flatten_skips_listed_objects() {
            return Ok(());
        }
        // `lus lu flatten` is fenced and starts again. Any other flatten continues as soon as the lock has a new holder.
        let note = OwnerNote::FlattenRequester;
        let notes = header.notes().await?;
        let Some(requester) = notes.get(note) else { return Ok(()) };
        let (watchers, commands) = (header.watchers().await?, flattens(&map, self.lu));
        if commands.iter().any(|command| watchers.iter().any(|watcher| watcher == command.as_str())) {
            return Ok(());
        }
        self.admission = Admission::default();
        info!("completing the interrupted copy-ups of another client's flatten");
        tolerate_full_pool(header.finish_copy_ups().await)?;
        if watchers.iter().all(|watcher| watcher == self.client.addr().as_str()) {
            tolerate_full_pool(header.remove_note(note, requester).await)?;
        }
        Ok(())
    }
}

/// Logs the result of a repair after `cause`, and returns the number of objects that the map lacked.
fn report_repair(result: Result<u64, Error>, cause: &str) -> Result<u64, Error> {
    match result {
        Ok(objects @ 1..) => warn!(objects, "repaired the object map after {cause}"),
        Err(error @ Error::Malformed { .. }) => {
            warn!(%error, "cannot check the object map");
            return Ok(0);
        }
        _ => {}
    }
    result
}

/// A disk is served in a full pool too.
fn tolerate_full_pool(result: Result<(), Error>) -> Result<(), Error> {
    match result {
        Err(error) if matches!(error.errno(), Errno::ENOSPC | Errno::EDQUOT) => {
            warn!(%error, "continuing without a change that needs space");
            Ok(())
        }
        result => result,
    }
}
