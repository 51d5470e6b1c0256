//! The steps of an attempt that concern clients outside LUS.
//!
//! Such a client is asked for the lock only if the [notes](lusd_ceph::OwnerNote) show that it waits for an operation that
//! it has requested from an owner. It has then taken a free lock only to continue, and sends the rest of its work to the
//! next holder. Any other client may be a running VM, or a rollback that must not be interrupted.

use std::time::Duration;

use lus_map::{ClientAddr, Timestamp};
use lusd_ceph::{Errno, Error, Maintenance, OwnerNote, OwnerNotes};
use tracing::{info, warn};

use super::{AcquireError, Attempt, flattens};
use crate::owner::pool_semaphore::Admission;
use crate::owner::steps::{LockHolder, LockerStatus, Obstacle};
use crate::rados::fencer::FenceError;

/// Poll interval while waiting for a client outside LUS to release the exclusive lock.
const FOREIGN_POLL: Duration = Duration::from_millis(50);

/// After this time, the blocklist may no longer show that librbd has evicted a client. Ceph's default of an hour can be
/// lowered, and the daemons' clocks can differ.
const EVICTION_TRACE: Duration = Duration::from_secs(600);

impl Attempt<'_> {
    /// Classifies the lock holder `addr`, which does not belong to LUS.
    pub(super) async fn classify_foreign(&self, addr: &ClientAddr) -> Result<LockerStatus, AcquireError> {
        let notes = self.image()?.header().notes().await?;
        let locker = self.facts.lockers.as_ref().and_then(|lockers| lockers.first());
        Ok(if self.settle_request(&notes).await?.as_ref() == Some(addr) {
            LockerStatus::Fenced
        } else if locker.is_some_and(|locker| notes.is_requester(&locker.client)) {
            LockerStatus::Interposed
        } else {
            LockerStatus::Foreign
        })
    }

    /// Returns the failure of an attempt that a client outside LUS blocks. No host can depend on an LU that was never
    /// served, and a wait would only hang its scan. The new image of a migration has no notes yet.
    pub(super) async fn blocked_by(&self, obstacle: Obstacle) -> Result<AcquireError, AcquireError> {
        let notes = self.image()?.header().notes().await?;
        let hosts_wait = self.was_served(&notes) || self.lu.migration.is_some();
        Ok(if hosts_wait { AcquireError::Contended(obstacle) } else { obstacle.into() })
    }

    fn was_served(&self, notes: &OwnerNotes) -> bool {
        notes.get(OwnerNote::ServedAs) == Some(self.lu.id.to_string().as_str())
    }

    /// Brings the notes up to date for an LU that is about to be served.
    pub(super) async fn update_notes(&self, notes: &OwnerNotes) -> Result<(), AcquireError> {
        let header = self.image()?.header();
        self.settle_request(notes).await?;
        if !self.was_served(notes) {
            tolerate_full_pool(header.set_note(OwnerNote::ServedAs, &self.lu.id.to_string()).await)?;
        }
        Ok(())
    }

    /// Asks a client outside LUS for the lock.
    pub(super) async fn request_lock(&mut self, locker: LockHolder) -> Result<(), AcquireError> {
        self.admission = Admission::default();
        self.asked.clone_from(&locker.addr);
        if self.image()?.header().request_lock().await? {
            info!(client = %locker.client, "a client outside LUS has agreed to release the exclusive lock");
            self.facts.note_standing(LockerStatus::Releasing);
        } else if !self.await_unlock(&locker, FOREIGN_POLL).await? {
            return Err(AcquireError::Contended(Obstacle::ForeignHolder(locker)));
        }
        Ok(())
    }

    /// Calls `rbd_lock_acquire`, which may evict the client that this attempt has asked for the lock. The note that names
    /// that client is set and removed within this step, which a move or an orderly stop does not cancel.
    pub(super) async fn lock_acquire(&mut self) -> Result<(), AcquireError> {
        let header = self.image()?.header();
        if let Some(addr) = &self.asked {
            let note = format!("{addr} {}", self.shared.store.origin().when.0);
            tolerate_full_pool(header.set_note(OwnerNote::Releasing, &note).await)?;
        }
        match self.image()?.lock_acquire().await {
            Ok(()) => self.facts.acquired = true,
            Err(error) if error.errno() == Errno::EROFS => {}
            Err(error) => return Err(error.into()),
        }
        if self.asked.is_some() {
            self.settle_request(&header.notes().await?).await?;
        }
        if self.facts.acquired { Ok(()) } else { Err(AcquireError::LockTaken) }
    }

    /// Extends the eviction of the client that the note [`OwnerNote::Releasing`] names, and returns that client. Removes the
    /// note if there is nothing to extend. The map learns of a fence in the background, so otherwise the note stays.
    async fn settle_request(&self, notes: &OwnerNotes) -> Result<Option<ClientAddr>, AcquireError> {
        let Some(note) = notes.get(OwnerNote::Releasing) else { return Ok(None) };
        let evicted = self.extend_eviction(note).await?;
        if evicted.is_none() {
            tolerate_full_pool(self.image()?.header().remove_note(OwnerNote::Releasing, note).await)?;
        }
        Ok(evicted)
    }

    /// If a client agrees to release the lock and then stops responding, librbd blocklists it for only an hour. Records
    /// that fence in the map, so that the leader renews it, even if the daemon that evicted the client has crashed. Returns
    /// the client, unless the map had its fence already.
    ///
    /// If no daemon has looked for a long time, that entry may have expired. A client that does not watch the image any more
    /// is then fenced, because it may only be frozen.
    async fn extend_eviction(&self, note: &str) -> Result<Option<ClientAddr>, AcquireError> {
        let asked = parse_releasing(note);
        let Some((addr, since)) =
            asked.filter(|(addr, _)| self.shared.maps.borrow().fenced_at(addr).is_none())
        else {
            return Ok(None);
        };
        let is_listed = self.shared.control.blocklist().await.map_err(FenceError::from)?.contains_key(&addr);
        if !is_listed
            && (since.is_none_or(|since| since.distance(self.shared.store.origin().when) < EVICTION_TRACE)
                || self.image()?.header().watchers().await?.iter().any(|watcher| watcher == addr.as_str()))
        {
            return Ok(None);
        }
        let fenced = self.shared.fencer.fence(&addr).await?;
        self.record_fence(&self.shared.maps.borrow(), fenced);
        if !is_listed {
            warn!(client = %addr, "fenced a client outside LUS whose eviction may have expired");
            self.client.wait_for_latest_osdmap().await?;
            if self.facts.acquired {
                // The client may have changed the object map after librbd has loaded it.
                return Err(AcquireError::LockTaken);
            }
        }
        Ok(Some(addr))
    }

    /// Repairs what a fenced holder may have left in the object map. Its lock stays until then, so that the next attempt
    /// repeats a repair that was interrupted.
    pub(super) async fn repair_after(&mut self, locker: &LockHolder) -> Result<(), AcquireError> {
        let map = self.shared.maps.borrow().clone();
        let is_known = |addr: &ClientAddr| {
            map.fenced_at(addr).is_some() || self.facts.fenced.as_ref().is_some_and(|it| it.addr == *addr)
        };
        let header = self.image()?.header();
        if !locker.addr.as_ref().is_some_and(is_known) {
            self.admission = Admission::default();
            match header.repair_rollback().await {
                Ok(0) => {}
                Ok(objects) => warn!(objects, "repaired the object map after an interrupted rollback"),
                Err(error @ Error::Malformed { .. }) => warn!(%error, "cannot check the object map"),
                Err(error) => return Err(error.into()),
            }
        }
        if header.ancestors().is_empty() || !lusd_ceph::flatten_skips_listed_objects() {
            return Ok(());
        }
        // `lus lu flatten` is fenced and starts again. Any other flatten continues as soon as the lock has a new holder.
        let note = OwnerNote::Requester(Maintenance::Flatten);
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

/// Parses the note [`OwnerNote::Releasing`]. Older daemons write no time.
fn parse_releasing(note: &str) -> Option<(ClientAddr, Option<Timestamp>)> {
    let (addr, since) = note.split_once(' ').unwrap_or((note, ""));
    Some((addr.parse().ok()?, since.parse().ok().map(Timestamp)))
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
