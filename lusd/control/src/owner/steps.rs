//! The procedure for acquiring an LU, as a pure function from the known facts to the next step. The ownership task
//! executes each step and updates the facts. After a crash at any step, the next daemon instance can continue safely.
//!
//! ```text
//!                 ┌─ live holder:      open ─► await its release ─┐
//!   read record ──┤                                               ├─► raise the LU epoch in the record ─► list lockers
//!                 └─ dead holder: open ─► fence ─► see OSD map ───┘                                            │
//!      serve ◄── check ownership ◄── acquire ◄── break (only clients that are fenced permanently) ◄────────────┘
//! ```
//!
//! Invariants (checked by the tests over every crash point):
//! * The record names this daemon, under a new epoch, before the lock is broken or acquired.
//! * Before the record names this daemon, the previous holder has either released the LU, or is blocklisted and our
//!   image client has that OSD map. We never fence our own client.
//! * A previous holder that is alive gets time to release the LU; see [`lus_map::record::handover`]. That time starts
//!   once the image is open here, without the lock, so a daemon that cannot open the image never takes the LU away.
//! * A lock is only broken if its holder is fenced permanently. A client that does not belong to LUS is never fenced. It
//!   is asked for the lock if the LU has been in service since its last release. `rbd_lock_acquire` also asks any client
//!   that takes the lock after the holders were listed.
//! * The LU is only served if the lock was acquired under this record, librbd confirms that we own it, and librbd knows
//!   the current header. Another client may have changed that (size, snapshots) without a notification.

use lus_map::{ClientAddr, Epoch, Fenced, Holder, LuName, LuRecord, LuState, command};

/// A holder of an image's exclusive lock.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LockHolder {
    /// The client's entity name, such as `client.4711`.
    pub client: String,
    /// The lock's cookie.
    pub cookie: String,
    /// The client's address, or `None` if its format is not recognized.
    pub addr: Option<ClientAddr>,
}

/// The image properties that decide whether an LU can be served.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ImageFacts {
    /// The image has the exclusive-lock feature, which ownership requires.
    pub exclusive_lock: bool,
    /// The image is a non-primary mirror.
    pub non_primary: bool,
    /// The image is the one that was added to the map, not a new one with the same name.
    pub same_image: bool,
}

/// The kind of RADOS client that holds an image's exclusive lock, which decides whether it is fenced, waited for or
/// left alone.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LockerStatus {
    /// The lock holder is blocklisted permanently, that is, for years.
    Fenced,
    /// According to the map, the lock holder belongs to an ended run of a daemon, or to a long-running `lus` command.
    /// The holder may be fenced.
    Abandoned,
    /// The lock holder belongs to another daemon that has given up the LU, or to a short `lus` command. It is expected
    /// to release the lock shortly.
    Leaving,
    /// A client that does not belong to LUS, and has locked an LU that is new or was released. It is left alone.
    Foreign,
    /// A client that does not belong to LUS, and has locked an LU that is in service. It is asked for the lock.
    Intruding,
    /// A client that does not belong to LUS, and has agreed to release the lock.
    Releasing,
}

/// The state of the check of an image's object map, which follows the acquisition of its lock.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum MapCheck {
    /// No known note requires the check.
    Needless,
    /// A note requires the check.
    Due,
    /// The check has passed in this attempt.
    Passed,
}

/// The facts gathered so far during one attempt to acquire an LU.
#[derive(Clone, Debug)]
pub struct Facts {
    /// This daemon instance and the RADOS client through which it opens the image.
    pub me: Holder,
    /// The LU epoch (ownership generation) under which this daemon instance last served the LU, or 0. The next epoch
    /// must be greater, even if the LU record was rolled back.
    pub served: Epoch,
    /// The LU's ownership record, as last read or written. `None` if not read yet, `Some(None)` if it does not exist.
    pub record: Option<Option<LuRecord>>,
    /// Whether the owner named in the LU record is alive and must be waited for. `None` until the map has been
    /// consulted.
    pub holder_lives: Option<bool>,
    /// The client that was last fenced, with the OSD epoch of its blocklist entry.
    pub fenced: Option<Fenced>,
    /// True if our image client has received the latest OSD map since the last fence.
    pub osdmap_seen: bool,
    /// True if the LU has an RBD image and therefore a lock. False for `ram:` and `null:`.
    pub has_image: bool,
    /// The image's properties, once it is open read-write.
    pub image: Option<ImageFacts>,
    /// The holders of the exclusive lock, once listed.
    pub lockers: Option<Vec<LockHolder>>,
    /// The classification of the first lock holder in `lockers`, which decides whether to fence it or wait for it.
    pub standing: Option<LockerStatus>,
    /// True if a lock holder that was expected to unlock shortly ([`Leaving`](LockerStatus::Leaving)) did not do so in
    /// time.
    pub unlock_overdue: bool,
    /// True once `rbd_lock_acquire` has succeeded.
    pub acquired: bool,
    /// Whether the header's notes call for a check of the object map.
    pub map_check: MapCheck,
    /// True once the OSD has confirmed that we own the lock.
    pub confirmed: bool,
}

/// The next step in acquiring an LU.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Step {
    /// Read the LU's ownership record, the RADOS object `lu.<id>`.
    ReadRecord,
    /// Create the LU's ownership record, which does not exist yet.
    CreateRecord,
    /// Consult the map to find out whether the owner named in the LU record is alive.
    AskMap,
    /// Wait until the current owner releases the LU, goes down or times out.
    AwaitRelease,
    /// Blocklist this client.
    Fence(ClientAddr),
    /// Wait until the image client has the latest OSD map.
    SeeOsdMap,
    /// Replace the LU record with this one by compare-and-set.
    Write(LuRecord),
    /// Open the image read-write, and read its properties.
    Open,
    /// List the holders of the exclusive lock.
    ListLockers,
    /// Find out whether the lock holder with this address must be fenced, waited for or left alone (see
    /// [`LockerStatus`]).
    LookUp(ClientAddr),
    /// Wait briefly for this client to release the exclusive lock. If it does not, it is fenced.
    AwaitUnlock(LockHolder),
    /// Ask this client, which does not belong to LUS, to release the exclusive lock.
    RequestLock(LockHolder),
    /// Break the exclusive lock that this fenced client holds.
    Break(LockHolder),
    /// Acquire the exclusive lock (`rbd_lock_acquire`).
    Acquire,
    /// Verify lock ownership with the OSD (`rbd_is_exclusive_lock_owner`), and compare the header with librbd's.
    Confirm,
    /// Repair the object map, if a note shows that another client's operation may have damaged it.
    CheckMap,
    /// The LU has been acquired. Serve it under the LU epoch (ownership generation) in its ownership record.
    Serve,
    /// The attempt to acquire the LU cannot continue. Retry later.
    Wait(Obstacle),
}

/// Why this daemon does not serve an LU that the map assigns to it.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Obstacle {
    /// A client that does not belong to LUS holds the lock.
    #[error("foreign lock holder {} ({}); LUS does not break its lock", .0.addr.as_ref().map_or("of unknown address", |a| a.as_str()), .0.client)]
    ForeignHolder(LockHolder),
    /// The image lacks the feature exclusive-lock.
    #[error("the image lacks the feature exclusive-lock")]
    NoExclusiveLock,
    /// The image is a non-primary mirror.
    #[error("the image is a non-primary mirror copy")]
    NonPrimary,
    /// The image with this name is not the one that was added to the map.
    #[error("the image is not the one that was added: it was removed and created again")]
    OtherImage,
    /// The LU's ownership record does not permit this daemon to take the LU.
    #[error("{0}")]
    Record(lus_map::RecordError),
}

impl Obstacle {
    /// Returns the advice that removes the obstacle from `lu`, if a command does.
    pub fn remedy(&self, lu: &LuName) -> Option<String> {
        match self {
            Self::NoExclusiveLock => {
                Some(format!("run: {}", command!("rbd feature enable {} exclusive-lock", lu)))
            }
            Self::NonPrimary => Some(format!(
                "promote it first: {}; if it was demoted here and no other site has promoted it: {}",
                command!("lus map promote {}", lu),
                command!("rbd mirror image promote {}", lu)
            )),
            _ => None,
        }
    }

    /// Returns whether the obstacle persists until an administrator intervenes.
    pub fn needs_intervention(&self) -> bool {
        !matches!(self, Self::Record(_))
    }
}

impl Step {
    /// Returns whether the step calls librbd, which a damaged image can hang.
    pub fn calls_librbd(&self) -> bool {
        matches!(self, Self::Open | Self::Acquire | Self::Confirm)
    }

    /// Returns whether the step can be cancelled midway if the LU should no longer be served here. Such a step starts
    /// nothing that other daemons would need to know about.
    pub fn is_cancellable(&self) -> bool {
        !matches!(self, Self::Write(_) | Self::Acquire | Self::Confirm | Self::Serve)
    }
}

impl Facts {
    /// Creates the initial state for a new attempt to acquire an LU.
    pub fn new(me: Holder, has_image: bool, served: Epoch) -> Self {
        Self {
            me,
            served,
            record: None,
            holder_lives: None,
            fenced: None,
            osdmap_seen: false,
            has_image,
            image: None,
            lockers: None,
            standing: None,
            unlock_overdue: false,
            acquired: false,
            map_check: MapCheck::Needless,
            confirmed: false,
        }
    }

    /// Returns whether this attempt has claimed the LU: `record` names this daemon and its current RADOS client as the
    /// owner, under an LU epoch that has not been served yet.
    fn is_ours(&self, record: &LuRecord) -> bool {
        record.lu_epoch > self.served
            && matches!(&record.state, LuState::Serving { holder } if *holder == self.me)
    }

    /// Returns whether the LU's image is open, or the LU has no image. The wait for the previous owner to release the
    /// LU starts at this point.
    pub fn is_ready(&self) -> bool {
        self.image.is_some() || !self.has_image
    }

    /// Returns whether this attempt has claimed the LU: its record names this daemon as the owner, under an LU epoch
    /// that has not been served yet. If the attempt is abandoned now, the record must be released.
    pub fn has_claim(&self) -> bool {
        self.record.as_ref().and_then(Option::as_ref).is_some_and(|record| self.is_ours(record))
    }

    /// Returns the next step, following the diagram in the module documentation.
    pub fn next(&self) -> Step {
        let record = match &self.record {
            None => return Step::ReadRecord,
            Some(None) => return Step::CreateRecord,
            Some(Some(record)) => record,
        };
        if !self.is_ours(record) {
            return self.claim(record);
        }
        if !self.has_image {
            return Step::Serve;
        }
        let Some(image) = &self.image else { return Step::Open };
        if let Some(obstacle) = image.obstacle() {
            return Step::Wait(obstacle);
        }
        if self.map_check == MapCheck::Due {
            return Step::CheckMap;
        }
        if self.acquired {
            return if self.confirmed { Step::Serve } else { Step::Confirm };
        }
        match &self.lockers {
            None => Step::ListLockers,
            Some(lockers) => lockers.first().map_or(Step::Acquire, |locker| self.handle_locker(locker)),
        }
    }

    /// Returns the next step towards entering this daemon as the owner in the LU record.
    fn claim(&self, record: &LuRecord) -> Step {
        let next = match record.state.holder() {
            None => record.claim(&self.me),
            // The LU record names our own RADOS client, either after a write with an unknown outcome, or because the LU
            // was lost and the client was not replaced. We must not fence our own client, so pass a dummy fence.
            // `take_over` then fails, and the client is replaced.
            Some(holder) if holder.addr == self.me.addr => {
                record.take_over(&self.me, &no_fence(&holder.addr))
            }
            Some(holder) => match (&self.fenced, self.holder_lives) {
                (Some(fenced), _) if fenced.addr == holder.addr && self.osdmap_seen => {
                    record.take_over(&self.me, fenced)
                }
                (Some(fenced), _) if fenced.addr == holder.addr => return Step::SeeOsdMap,
                (_, None) => return Step::AskMap,
                (_, Some(true)) => return self.prepare(),
                // Open the image and list its lock holders before fencing the previous owner. The leader may already be
                // fencing it, and any work left until after the fence keeps hosts waiting.
                (_, Some(false)) => match self.prepare() {
                    Step::AwaitRelease if self.lockers.is_none() && self.has_image => {
                        return Step::ListLockers;
                    }
                    Step::AwaitRelease => return Step::Fence(holder.addr.clone()),
                    step => return step,
                },
            },
        };
        match next {
            Ok(next) => Step::Write(next.with_epoch_above(self.served)),
            Err(error) => Step::Wait(Obstacle::Record(error)),
        }
    }

    /// Returns the next step that can be done while the previous owner still has the LU: open and check the image, then
    /// wait for the release.
    fn prepare(&self) -> Step {
        match &self.image {
            None if self.has_image => Step::Open,
            Some(image) => image.obstacle().map_or(Step::AwaitRelease, Step::Wait),
            None => Step::AwaitRelease,
        }
    }

    /// Returns the next step for dealing with the current lock holder.
    fn handle_locker(&self, locker: &LockHolder) -> Step {
        let Some(addr) = &locker.addr else { return Step::Wait(Obstacle::ForeignHolder(locker.clone())) };
        if *addr == self.me.addr {
            return Step::Acquire;
        }
        if self.fenced.as_ref().is_some_and(|fenced| fenced.addr == *addr) {
            return if self.osdmap_seen { Step::Break(locker.clone()) } else { Step::SeeOsdMap };
        }
        match self.standing {
            None => Step::LookUp(addr.clone()),
            Some(LockerStatus::Fenced) if self.osdmap_seen => Step::Break(locker.clone()),
            Some(LockerStatus::Fenced) => Step::SeeOsdMap,
            Some(LockerStatus::Abandoned) => Step::Fence(addr.clone()),
            Some(LockerStatus::Leaving) if self.unlock_overdue => Step::Fence(addr.clone()),
            Some(LockerStatus::Leaving) => Step::AwaitUnlock(locker.clone()),
            Some(LockerStatus::Releasing) => Step::Acquire,
            Some(LockerStatus::Intruding) => Step::RequestLock(locker.clone()),
            Some(LockerStatus::Foreign) => Step::Wait(Obstacle::ForeignHolder(locker.clone())),
        }
    }

    /// Stores the LU record after a read or a compare-and-set.
    pub fn note_record(&mut self, record: Option<LuRecord>) {
        self.record = Some(record);
        self.holder_lives = None;
    }

    /// Records a fence, after which the latest OSD map must be awaited again.
    pub fn note_fenced(&mut self, fenced: Fenced) {
        self.fenced = Some(fenced);
        self.osdmap_seen = false;
    }

    /// Stores what kind of client holds the exclusive lock, which decides whether to fence it or wait for it.
    pub fn note_standing(&mut self, standing: LockerStatus) {
        self.standing = Some(standing);
        self.osdmap_seen = false;
    }

    /// Records that we broke the lock. An exclusive lock has only one holder, so it is now free.
    pub fn note_broken(&mut self) {
        self.note_unlocked();
        self.lockers = Some(Vec::new());
    }

    /// Records that the lock was released or changed hands, so that its holders are listed again.
    pub fn note_unlocked(&mut self) {
        self.lockers = None;
        self.standing = None;
        self.unlock_overdue = false;
    }
}

/// Returns a dummy `Fenced` (OSD epoch 0) for a client that was not fenced. `LuRecord::take_over` rejects it.
fn no_fence(addr: &ClientAddr) -> Fenced {
    Fenced { addr: addr.clone(), osd_epoch: 0 }
}

impl ImageFacts {
    fn obstacle(&self) -> Option<Obstacle> {
        if !self.same_image {
            Some(Obstacle::OtherImage)
        } else if !self.exclusive_lock {
            Some(Obstacle::NoExclusiveLock)
        } else if self.non_primary {
            Some(Obstacle::NonPrimary)
        } else {
            None
        }
    }
}

#[cfg(test)]
mod tests;
