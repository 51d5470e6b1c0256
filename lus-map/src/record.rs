//! The LU record, stored in the object `lu.<id>`. It names the LU's holder (the daemon instance that is entitled to the
//! image lock) and has an LU epoch, which counts the changes of holder.
//!
//! In these transitions, A and B are holders and e is the LU epoch:
//!
//! ```text
//!   New(e), Released(e)            ──claim────────► Serving(A,e+1)
//!   Serving(A,e)                   ──begin_move───► Moving(A>B,e)
//!   Moving(A>B,e)                  ──cancel_move──► Serving(A,e)
//!   Serving(A,e), Moving(A>B,e)    ──release──────► Released(e)
//!   Serving(A,e), Moving(A>B,e)    ──lose─────────► Lost(A,e)
//!   Serving, Moving or Lost (A,e)  ──take_over────► Serving(B,e+1), once A's recorded client is fenced
//! ```
//!
//! Each transition is a pure function from one record to the next, and is written conditionally on the version that it
//! started from. The LU epoch increases with each new holder, so the old holder can no longer write the record,
//! whichever RADOS client it uses. The holder's client is recorded here before it requests the image lock, and in the
//! map before it opens any image for writing.

mod barriers;
mod handover;
mod note;
mod reservations;
mod unsettled;

use std::fmt;

pub use barriers::{BARRIERS_MAX, Barrier, Barriers, Preempted};
pub use handover::{HANDOVER_TIMEOUT, Handover, handover};
use prost::Message;
pub use reservations::{
    ANY_ISID, REGISTRATIONS_MAX, RESERVATIONS_WRITER, Registration, ReservationKind, Reservations,
};
use serde::Serialize;
pub use unsettled::{HandoverState, Nexus, PendingUnitAttentions};

use crate::map::wire::{Corrupt, ENTITY_BYTES_MAX, message, name, pb, uuid};
use crate::model::{BASE_WRITER, Fenced, REGISTER_BY_NAME_WRITER, WRITER};
use crate::value::id::{ClientAddr, DaemonId, Epoch, LuId};

/// Prefix of the names of the RADOS objects that hold the LUs' ownership records.
pub const RECORD_PREFIX: &str = "lu.";
/// The xattr of an LU's record that holds, in decimal, the LU epoch: the number of times that a daemon has acquired the
/// LU.
pub const LU_EPOCH_XATTR: &str = "lu_epoch";
/// The xattr that holds the version of an LU's ownership record (its write count) in decimal.
pub const VERSION_XATTR: &str = "version";

/// The name of the RADOS object that stores an LU's ownership record.
pub fn record_object(lu: &LuId) -> String {
    format!("{RECORD_PREFIX}{lu}")
}

/// The holder of an LU: the daemon instance that is entitled to the image lock, and the RADOS client through which it
/// accesses the image.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct Holder {
    /// The daemon's ID.
    pub daemon: DaemonId,
    /// The map epoch at which the daemon instance registered.
    pub up_from: Epoch,
    /// Address of the RADOS client that opens the image.
    pub addr: ClientAddr,
}

impl fmt::Display for Holder {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "lus.{} up_from {} ({})", self.daemon, self.up_from, self.addr)
    }
}

/// The ownership state of an LU.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
#[serde(rename_all = "lowercase", tag = "state")]
pub enum LuState {
    /// No daemon has ever acquired the LU.
    New,
    /// One daemon is entitled to take the image lock and serve the LU.
    Serving {
        /// The daemon instance that serves the LU.
        holder: Holder,
    },
    /// The daemon that holds the LU is still serving it, but is about to hand it over.
    Moving {
        /// The daemon instance that currently holds the LU.
        from: Holder,
        /// The daemon that will take over.
        to: DaemonId,
    },
    /// The daemon that last held the LU released it with no I/O in flight.
    Released,
    /// The daemon that last held the LU lost the image lock or its RADOS client, and may have left I/O in flight.
    Lost {
        /// The daemon instance that lost the LU.
        holder: Holder,
    },
}

impl LuState {
    /// The daemon instance that the record names as holding the LU. Its RADOS client must be fenced (blocklisted)
    /// before another daemon may take over the LU.
    pub fn holder(&self) -> Option<&Holder> {
        match self {
            Self::New | Self::Released => None,
            Self::Serving { holder } | Self::Lost { holder } | Self::Moving { from: holder, .. } => {
                Some(holder)
            }
        }
    }
}

impl fmt::Display for LuState {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::New => f.write_str("new"),
            Self::Serving { holder } => write!(f, "serving by {holder}"),
            Self::Moving { from, to } => write!(f, "moving from {from} to lus.{to}"),
            Self::Released => f.write_str("released"),
            Self::Lost { holder } => write!(f, "lost by {holder}"),
        }
    }
}

/// Why a state change of an LU's ownership record was rejected. The record is unchanged.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum RecordError {
    /// The transition is not allowed in the current state.
    #[error("logical unit {lu} cannot {step}: it is {state}")]
    WrongState {
        /// The LU's ID.
        lu: LuId,
        /// The attempted transition.
        step: &'static str,
        /// The record's current state.
        state: Box<LuState>,
    },
    /// The caller is not the daemon instance that holds the LU.
    #[error("logical unit {lu} cannot {step} for {by}: it is {state}")]
    NotHolder {
        /// The LU's ID.
        lu: LuId,
        /// The attempted transition.
        step: &'static str,
        /// The caller.
        by: Box<Holder>,
        /// The record's current state.
        state: Box<LuState>,
    },
    /// A takeover fenced (blocklisted) the wrong RADOS client: the LU's ownership record names a different one.
    #[error("logical unit {lu} cannot be taken over: {fenced} was fenced, the recorded client is {recorded}")]
    OtherClientFenced {
        /// The LU's ID.
        lu: LuId,
        /// The RADOS client that was fenced (blocklisted).
        fenced: ClientAddr,
        /// The RADOS client that the record names as holding the LU.
        recorded: ClientAddr,
    },
    /// The daemon that is taking over the LU would use the very RADOS client that was fenced.
    #[error("logical unit {lu} cannot be held through {addr}, which is fenced")]
    FencedClient {
        /// The LU's ID.
        lu: LuId,
        /// The RADOS client that was fenced (blocklisted).
        addr: ClientAddr,
    },
    /// The SCSI persistent reservations are invalid, and storing them would make the LU's record unreadable.
    #[error("reservations of logical unit {lu} cannot be stored: {flaw}")]
    InvalidReservations {
        /// The LU's ID.
        lu: LuId,
        /// Why the reservations are invalid.
        flaw: &'static str,
    },
    /// Modifying the LU's record requires a newer format version (writer level) than this version of LUS supports.
    #[error("record of logical unit {lu} requires writer level {min_writer}, this version has {WRITER}")]
    TooOld {
        /// The LU's ID.
        lu: LuId,
        /// The writer level (format version) needed to modify the record.
        min_writer: u32,
    },
}

/// The durable state of one LU outside the map: the daemon that holds the LU, and the LU's SCSI reservations.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct LuRecord {
    /// The lowest writer level (format version) that a program needs in order to modify the record.
    #[serde(skip)]
    pub min_writer: u32,
    /// The LU's ID.
    pub lu: LuId,
    /// Incremented each time a daemon acquires the LU; 0 until the first one does.
    pub lu_epoch: Epoch,
    /// Incremented on each write, starting at 1.
    pub version: u64,
    /// The ownership state.
    #[serde(flatten)]
    pub state: LuState,
    /// The persistent reservation and registrations, which survive a handover or failover to another daemon.
    #[serde(skip_serializing_if = "Reservations::is_untouched")]
    pub reservations: Reservations,
    /// Other SCSI state that passes from one owning daemon to the next: the RESERVE holder, unit attentions and the
    /// bits set with MODE SELECT.
    #[serde(skip_serializing_if = "HandoverState::is_empty")]
    pub unsettled: HandoverState,
    /// The resets and preemptions that have ended older commands.
    #[serde(skip)]
    pub barriers: Barriers,
}

impl LuRecord {
    /// Creates the initial ownership record of an LU, which no daemon holds yet.
    pub fn new(lu: LuId) -> Self {
        Self {
            min_writer: BASE_WRITER,
            lu,
            lu_epoch: Epoch(0),
            version: 1,
            state: LuState::New,
            reservations: Reservations::default(),
            unsettled: HandoverState::default(),
            barriers: Barriers::default(),
        }
    }

    /// Returns the next version of the record with a new `state` and the same LU epoch (the count of changes of owner).
    fn step(&self, state: LuState) -> Result<Self, RecordError> {
        if self.min_writer > WRITER {
            return Err(RecordError::TooOld { lu: self.lu, min_writer: self.min_writer });
        }
        assert!(self.version < u64::MAX, "the version counter cannot be exhausted");
        Ok(Self { version: self.version + 1, state, ..self.clone() })
    }

    /// Returns the next version of the record, in which the daemon instance `by` serves the LU and the LU epoch (the
    /// count of changes of owner) is incremented.
    fn with_new_holder(&self, by: &Holder) -> Result<Self, RecordError> {
        let mut next = self.step(LuState::Serving { holder: by.clone() })?;
        next.lu_epoch = self.lu_epoch.next();
        Ok(next)
    }

    fn wrong_state(&self, step: &'static str) -> RecordError {
        RecordError::WrongState { lu: self.lu, step, state: Box::new(self.state.clone()) }
    }

    fn require_holder(&self, by: &Holder, holder: &Holder, step: &'static str) -> Result<(), RecordError> {
        if by == holder {
            return Ok(());
        }
        Err(RecordError::NotHolder {
            lu: self.lu,
            step,
            by: Box::new(by.clone()),
            state: Box::new(self.state.clone()),
        })
    }

    /// Acquires an LU that no daemon holds, because it is new or its previous owner gave it up. The caller needs to
    /// fence (blocklist) the previous owner's RADOS client only if that client still has the RBD exclusive lock.
    ///
    /// # Errors
    /// [`RecordError::WrongState`] if the LU has a holder.
    pub fn claim(&self, by: &Holder) -> Result<Self, RecordError> {
        match self.state {
            LuState::New | LuState::Released => self.with_new_holder(by),
            _ => Err(self.wrong_state("be claimed")),
        }
    }

    /// Takes over an LU from the daemon that the record names, after that daemon's RADOS client has been fenced
    /// (blocklisted). The RADOS client that the new owner uses for I/O must itself have seen the OSD map with the
    /// blocklist entry.
    ///
    /// # Errors
    /// [`RecordError::WrongState`] if the LU has no holder, [`RecordError::OtherClientFenced`], and
    /// [`RecordError::FencedClient`] if `by` uses the fenced client.
    pub fn take_over(&self, by: &Holder, fenced: &Fenced) -> Result<Self, RecordError> {
        let holder = self.state.holder().ok_or_else(|| self.wrong_state("be taken over"))?;
        if holder.addr != fenced.addr {
            return Err(RecordError::OtherClientFenced {
                lu: self.lu,
                fenced: fenced.addr.clone(),
                recorded: holder.addr.clone(),
            });
        }
        if by.addr == fenced.addr {
            return Err(RecordError::FencedClient { lu: self.lu, addr: by.addr.clone() });
        }
        let mut next = self.with_new_holder(by)?;
        // Drop the stored unit attentions. They were saved for the daemon that is now fenced when it took over the LU,
        // and it has reported them to the hosts since.
        next.unsettled.untold.clear();
        Ok(next)
    }

    /// Raises the record's LU epoch (the count of changes of owner) above `floor`, a value that has already been used.
    /// Needed when the record was rolled back, for example to a pool snapshot.
    #[must_use]
    pub fn with_epoch_above(mut self, floor: Epoch) -> Self {
        self.lu_epoch = self.lu_epoch.max(floor.next());
        self
    }

    /// Signals that the daemon that holds the LU is alive and still intends to hand it over to another daemon. Only the
    /// record's version (its write count) changes.
    ///
    /// # Errors
    /// [`RecordError::WrongState`] unless the LU is moving.
    pub fn extend_move(&self) -> Result<Self, RecordError> {
        match &self.state {
            LuState::Moving { .. } => self.step(self.state.clone()),
            _ => Err(self.wrong_state("move later")),
        }
    }

    /// Announces a handover of the LU to the daemon `to`. The current owner keeps serving the LU for now.
    ///
    /// # Errors
    /// [`RecordError::WrongState`] unless the state is `Serving`.
    pub fn begin_move(&self, to: &DaemonId) -> Result<Self, RecordError> {
        match &self.state {
            LuState::Serving { holder } => {
                self.step(LuState::Moving { from: holder.clone(), to: to.clone() })
            }
            _ => Err(self.wrong_state("begin to move")),
        }
    }

    /// Cancels an announced handover of the LU to another daemon.
    ///
    /// # Errors
    /// [`RecordError::WrongState`] unless the LU is moving. After [`release`](Self::release) it is too late.
    pub fn cancel_move(&self) -> Result<Self, RecordError> {
        match &self.state {
            LuState::Moving { from, .. } => self.step(LuState::Serving { holder: from.clone() }),
            _ => Err(self.wrong_state("stay")),
        }
    }

    /// Releases the LU so that another daemon can claim it. The caller must have stopped admitting I/O to the LU and
    /// must have none in flight.
    ///
    /// # Errors
    /// [`RecordError::WrongState`] unless the LU is being served, [`RecordError::NotHolder`] if `by` is not the holder.
    pub fn release(&self, by: &Holder) -> Result<Self, RecordError> {
        match &self.state {
            LuState::Serving { holder } | LuState::Moving { from: holder, .. } => {
                self.require_holder(by, holder, "be released")?;
                self.step(LuState::Released)
            }
            _ => Err(self.wrong_state("be released")),
        }
    }

    /// Like [`release`](Self::release), but also stores SCSI state for the LU's next owner.
    ///
    /// # Errors
    /// As [`release`](Self::release).
    pub fn release_with_state(&self, by: &Holder, unsettled: HandoverState) -> Result<Self, RecordError> {
        Ok(Self { unsettled: unsettled.bounded(), ..self.release(by)? })
    }

    /// Records that the daemon `by` lost the image lock or its RADOS client. The LU's next owner must fence that
    /// client.
    ///
    /// # Errors
    /// [`RecordError::WrongState`] unless the LU is being served, [`RecordError::NotHolder`] if `by` is not the holder.
    pub fn lose(&self, by: &Holder) -> Result<Self, RecordError> {
        match &self.state {
            LuState::Serving { holder } | LuState::Moving { from: holder, .. } => {
                self.require_holder(by, holder, "be lost")?;
                self.step(LuState::Lost { holder: holder.clone() })
            }
            _ => Err(self.wrong_state("be lost")),
        }
    }

    /// Stores new persistent reservation state. The daemon that owns the LU must write the record before it acts on the
    /// new state.
    ///
    /// # Errors
    /// [`RecordError::WrongState`] unless the LU is being served, [`RecordError::NotHolder`] if `by` is not the holder,
    /// [`RecordError::InvalidReservations`].
    pub fn reserve(&self, by: &Holder, reservations: Reservations) -> Result<Self, RecordError> {
        match &self.state {
            LuState::Serving { holder } | LuState::Moving { from: holder, .. } => {
                self.require_holder(by, holder, "be reserved")?;
                self.with_reservations(reservations)
            }
            _ => Err(self.wrong_state("be reserved")),
        }
    }

    /// Stores the I_T nexus that has reserved the LU with the RESERVE command. The daemon that owns the LU must write
    /// the record before it acts on the change.
    ///
    /// # Errors
    /// As [`reserve`](Self::reserve).
    pub fn set_legacy_reservation(&self, by: &Holder, reserved: Option<Nexus>) -> Result<Self, RecordError> {
        let mut next = self.reserve(by, self.reservations.clone())?;
        next.unsettled.reserved = reserved;
        Ok(next)
    }

    /// Stores the I_T nexus that has reserved the LU with the RESERVE command, and the mode bits that hosts set with
    /// MODE SELECT.
    ///
    /// # Errors
    /// As [`reserve`](Self::reserve).
    pub fn set_handover_state(
        &self,
        by: &Holder,
        reserved: Option<Nexus>,
        mode: u32,
    ) -> Result<Self, RecordError> {
        let mut next = self.set_legacy_reservation(by, reserved)?;
        next.unsettled.mode = mode;
        Ok(next)
    }

    /// Removes the persistent reservation and all registrations on an administrator's request, whichever daemon owns
    /// the LU. That daemon notices when it next reads the record.
    ///
    /// # Errors
    /// [`RecordError::TooOld`].
    pub fn clear_reservations(&self) -> Result<Self, RecordError> {
        let generation = self.reservations.generation.wrapping_add(1);
        self.with_reservations(Reservations { generation, ..Reservations::default() })
    }

    fn with_reservations(&self, reservations: Reservations) -> Result<Self, RecordError> {
        if let Some(flaw) = reservations.validation_error() {
            return Err(RecordError::InvalidReservations { lu: self.lu, flaw });
        }
        let mut next = self.step(self.state.clone())?;
        // A registration by name can outlive its host's setting, and an older daemon would take it for one of an ISID.
        let writer = |it: &Registration| {
            if it.isid == ANY_ISID { REGISTER_BY_NAME_WRITER } else { RESERVATIONS_WRITER }
        };
        next.min_writer = reservations.registrations.iter().map(writer).max().unwrap_or(BASE_WRITER);
        next.reservations = reservations;
        Ok(next)
    }

    /// Serializes the record for storage.
    pub fn encode(&self) -> Vec<u8> {
        let state = match &self.state {
            LuState::New => pb::lu_record::State::New(pb::lu_record::New {}),
            LuState::Serving { holder } => {
                pb::lu_record::State::Serving(pb::lu_record::Serving { holder: Some(encode_holder(holder)) })
            }
            LuState::Moving { from, to } => pb::lu_record::State::Moving(pb::lu_record::Moving {
                from: Some(encode_holder(from)),
                to: to.to_string(),
            }),
            LuState::Released => pb::lu_record::State::Released(pb::lu_record::Released {}),
            LuState::Lost { holder } => {
                pb::lu_record::State::Lost(pb::lu_record::Lost { holder: Some(encode_holder(holder)) })
            }
        };
        let (reserved, untold) = self.unsettled.encode();
        pb::LuRecord {
            min_writer: self.min_writer,
            lu: self.lu.0.as_bytes().to_vec(),
            lu_epoch: self.lu_epoch.0,
            version: self.version,
            state: Some(state),
            reservations: self.reservations.encode(),
            reserved,
            untold,
            mode: self.unsettled.mode,
            barriers: self.barriers.encode(),
        }
        .encode_to_vec()
    }

    /// Decodes the stored record of `lu`.
    ///
    /// # Errors
    /// [`Corrupt`], naming the object, if the data is malformed or belongs to another LU.
    pub fn decode(lu: &LuId, raw: &[u8]) -> Result<Self, Corrupt> {
        let undecodable = |why| Corrupt::Undecodable { key: record_object(lu), why };
        if raw.len() > ENTITY_BYTES_MAX {
            return Err(undecodable(format!("{} bytes exceed the limit of {ENTITY_BYTES_MAX}", raw.len())));
        }
        let record = Self::from_bytes(raw).map_err(undecodable)?;
        if record.lu != *lu {
            return Err(Corrupt::WrongKey { key: record_object(lu), holds: record_object(&record.lu) });
        }
        Ok(record)
    }

    fn from_bytes(raw: &[u8]) -> Result<Self, String> {
        let record: pb::LuRecord = message(raw)?;
        let state = match record.state.ok_or("it has no state that this version knows")? {
            pb::lu_record::State::New(_) => LuState::New,
            pb::lu_record::State::Serving(serving) => LuState::Serving { holder: holder(serving.holder)? },
            pb::lu_record::State::Moving(moving) => {
                LuState::Moving { from: holder(moving.from)?, to: name(&moving.to)? }
            }
            pb::lu_record::State::Released(_) => LuState::Released,
            pb::lu_record::State::Lost(lost) => LuState::Lost { holder: holder(lost.holder)? },
        };
        if record.version == 0 {
            return Err("version 0".to_owned());
        }
        Ok(Self {
            min_writer: record.min_writer,
            lu: LuId(uuid(&record.lu)?),
            lu_epoch: Epoch(record.lu_epoch),
            version: record.version,
            state,
            reservations: Reservations::decode(record.reservations)?,
            unsettled: HandoverState::decode(record.reserved, record.untold, record.mode)?,
            barriers: Barriers::decode(record.barriers)?,
        })
    }
}

fn encode_holder(holder: &Holder) -> pb::lu_record::Holder {
    pb::lu_record::Holder {
        daemon: holder.daemon.to_string(),
        up_from: holder.up_from.0,
        addr: holder.addr.to_string(),
    }
}

fn holder(holder: Option<pb::lu_record::Holder>) -> Result<Holder, String> {
    let holder = holder.ok_or("the state has no holder")?;
    Ok(Holder { daemon: name(&holder.daemon)?, up_from: Epoch(holder.up_from), addr: name(&holder.addr)? })
}
