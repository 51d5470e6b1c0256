//! Stores SCSI reservations in the LU's ownership record and in its image's header, and converts between their stored and
//! in-memory forms.

use std::time::Duration;

use lus_map::record::{self as kept, ReservationKind};
use lus_map::{Holder, LuRecord, RecordError};
use lus_map_store::{RecordStore, RecordWrite, StoreError};
use lusd_block::lu::Unit;
use lusd_block::reserve::{Boxed, ReservationStore, StoreOutcome};
use lusd_scsi::{
    HandoverState, InitiatorPort, Nexus, Registration, ReservationType, Reservations, UnitAttention,
};
use tracing::{error, warn};

use super::reservation_note::ReservationNote;

/// Delay before retrying a write of the LU record whose outcome is unknown.
const UNKNOWN_PAUSE: Duration = Duration::from_millis(500);

const _: () = assert!(matches!(kept::ANY_ISID, lusd_scsi::ANY_ISID));

/// Converts stored reservations to their in-memory form.
pub fn from_stored(kept: &kept::Reservations) -> Reservations {
    let registration = |kept: &kept::Registration| Registration {
        initiator: InitiatorPort { name: kept.initiator.clone(), isid: kept.isid },
        target_port: kept.target_port,
        key: kept.key,
        holder: kept.holder,
    };
    Reservations {
        generation: kept.generation,
        aptpl: kept.aptpl,
        kind: kept.kind.and_then(|kind| ReservationType::from_code(kind.code())),
        registrations: kept.registrations.iter().map(registration).collect(),
    }
}

/// Converts in-memory reservations to their stored form.
pub fn to_stored(state: &Reservations) -> kept::Reservations {
    let registration = |own: &Registration| kept::Registration {
        initiator: own.initiator.name.clone(),
        isid: own.initiator.isid,
        target_port: own.target_port,
        key: own.key,
        holder: own.holder,
    };
    kept::Reservations {
        generation: state.generation,
        aptpl: state.aptpl,
        kind: state.kind.and_then(|kind| ReservationKind::from_code(kind.code())),
        registrations: state.registrations.iter().map(registration).collect(),
    }
}

fn nexus_to_stored(nexus: &Nexus) -> kept::Nexus {
    let InitiatorPort { name, isid } = nexus.initiator.clone();
    kept::Nexus { initiator: name, isid, target_port: nexus.target_port }
}

fn nexus_from_stored(kept: &kept::Nexus) -> Nexus {
    let initiator = InitiatorPort { name: kept.initiator.clone(), isid: kept.isid };
    Nexus { initiator, target_port: kept.target_port }
}

/// Converts the state that the next owner needs (RESERVE holder, pending unit attentions, mode parameters) to its
/// stored form.
pub fn handover_to_stored(unsettled: &HandoverState) -> kept::HandoverState {
    let untold = |(nexus, attentions): &(Nexus, Vec<UnitAttention>)| kept::PendingUnitAttentions {
        nexus: nexus_to_stored(nexus),
        attentions: attentions.iter().map(|attention| attention.additional()).collect(),
    };
    kept::HandoverState {
        reserved: unsettled.reserved.as_ref().map(nexus_to_stored),
        untold: unsettled.pending_unit_attentions.iter().map(untold).collect(),
        mode: unsettled.mode,
    }
}

/// Converts the SCSI state that the LU's previous owner stored to its in-memory form. Drops unit attentions that only a
/// newer version of LUS knows.
pub fn handover_from_stored(kept: &kept::HandoverState) -> HandoverState {
    let known = |codes: &[u16]| codes.iter().copied().filter_map(UnitAttention::from_code).collect();
    HandoverState {
        reserved: kept.reserved.as_ref().map(nexus_from_stored),
        pending_unit_attentions: kept
            .untold
            .iter()
            .map(|untold| (nexus_from_stored(&untold.nexus), known(&untold.attentions)))
            .collect(),
        mode: kept.mode,
    }
}

/// Stores an LU's SCSI reservations in its LU record in RADOS. The record must name this daemon as the LU's owner.
#[derive(Clone)]
pub struct RecordReservationStore {
    /// Access to the LUs' ownership records in RADOS.
    pub records: RecordStore,
    /// The LU's ownership record as last read or written.
    pub record: LuRecord,
    /// The identity under which the LU record names this daemon and its RADOS client.
    pub holder: Holder,
    /// The reservations in effect on this daemon. If the LU record has different ones, another writer has changed it.
    pub known: kept::Reservations,
    /// The copy in the image's header, if the LU has an image.
    pub note: Option<ReservationNote>,
}

impl RecordReservationStore {
    async fn set(&mut self, next: &Reservations, barriers: kept::Barriers) -> StoreOutcome {
        let wanted = to_stored(next);
        // The note comes first, because a failure after the record's write could not be reported as "nothing has changed".
        match self.write_note(&wanted).await {
            StoreOutcome::Done => {}
            failed => return failed,
        }
        let written = self
            .step(
                |record, holder| {
                    Ok(LuRecord { barriers: barriers.clone(), ..record.reserve(holder, wanted.clone())? })
                },
                |record| record.reservations == wanted,
            )
            .await;
        match written {
            StoreOutcome::Done => self.known = wanted,
            StoreOutcome::NotDone | StoreOutcome::Other(_) => self.repair_note().await,
            StoreOutcome::Lost => {}
        }
        written
    }

    async fn write_note(&mut self, reservations: &kept::Reservations) -> StoreOutcome {
        let Some(note) = &mut self.note else { return StoreOutcome::Done };
        let Err(error) = note.update(reservations).await else { return StoreOutcome::Done };
        warn!(%error, "cannot store the reservations in the image's header");
        if error.is_fenced() { StoreOutcome::Lost } else { StoreOutcome::NotDone }
    }

    /// Gives the image's header the reservations that are in effect, if it may have others.
    pub async fn repair_note(&mut self) {
        self.write_note(&self.known.clone()).await;
    }

    /// Applies `step` to the LU record by compare-and-set, unless another writer has changed the reservations. The
    /// predicate `stands` returns whether a record already contains the change.
    async fn step(
        &mut self,
        step: impl Fn(&LuRecord, &Holder) -> Result<LuRecord, RecordError> + Send,
        stands: impl Fn(&LuRecord) -> bool + Send,
    ) -> StoreOutcome {
        let mut unknown = false;
        loop {
            if let Some(other) = self.take_external_change() {
                return StoreOutcome::Other(other);
            }
            let next = match step(&self.record, &self.holder) {
                Ok(next) => next,
                Err(error) => {
                    error!(%error, "cannot store the reservations in the LU record");
                    return StoreOutcome::NotDone;
                }
            };
            match self.records.write_as_holder(&self.record, &next).await {
                Ok(RecordWrite::Written) => {
                    self.record = next;
                    return StoreOutcome::Done;
                }
                Ok(RecordWrite::Lost(Some(found))) if found.state.holder() == Some(&self.holder) => {
                    self.record = found;
                    // An earlier write of ours with an unknown outcome may have been applied.
                    if stands(&self.record) {
                        return StoreOutcome::Done;
                    }
                }
                Ok(RecordWrite::Lost(_)) => {
                    warn!("the record names another holder");
                    return StoreOutcome::Lost;
                }
                // Treat ownership of the LU as lost: an earlier write with an unknown outcome may have been applied,
                // and a fenced client cannot find out.
                Err(error) if error.is_fenced() => {
                    warn!(%error, "cannot store reservations");
                    return StoreOutcome::Lost;
                }
                Err(error) => {
                    unknown |= is_unknown(&error);
                    warn!(%error, unknown, "cannot store reservations");
                    if !unknown {
                        return StoreOutcome::NotDone;
                    }
                    tokio::time::sleep(UNKNOWN_PAUSE).await;
                }
            }
        }
    }

    /// If another writer has changed the reservations in the LU record, returns the new ones and remembers them in
    /// `known`.
    fn take_external_change(&mut self) -> Option<Reservations> {
        if self.record.reservations == self.known {
            return None;
        }
        self.known = self.record.reservations.clone();
        Some(from_stored(&self.known))
    }

    /// Re-reads the LU's ownership record, and returns its reservations if another writer has changed them.
    pub async fn poll_external_change(&mut self) -> Option<Reservations> {
        match self.confirm().await {
            StoreOutcome::Other(other) => Some(other),
            // Ignore `Lost` too: other checks detect that this daemon no longer owns the LU.
            StoreOutcome::Done | StoreOutcome::NotDone | StoreOutcome::Lost => None,
        }
    }
}

fn is_unknown(error: &StoreError) -> bool {
    match error {
        StoreError::Unknown { .. } => true,
        StoreError::Ceph(error) => error.is_unknown_outcome(),
        _ => false,
    }
}

impl ReservationStore for RecordReservationStore {
    fn confirm(&mut self) -> Boxed<'_, StoreOutcome> {
        Box::pin(async move {
            match self.records.read_or_reinstate(&self.record).await {
                Ok(found) if found.state.holder() == Some(&self.holder) => {
                    self.record = found;
                    self.take_external_change().map_or(StoreOutcome::Done, StoreOutcome::Other)
                }
                Ok(_) => StoreOutcome::Lost,
                Err(error) => {
                    warn!(%error, "cannot read the LU record");
                    StoreOutcome::NotDone
                }
            }
        })
    }

    fn write<'a>(&'a mut self, next: &'a Reservations, barriers: kept::Barriers) -> Boxed<'a, StoreOutcome> {
        Box::pin(self.set(next, barriers))
    }

    fn write_holder<'a>(&'a mut self, holder: Option<&'a Nexus>) -> Boxed<'a, StoreOutcome> {
        let wanted = holder.map(nexus_to_stored);
        Box::pin(async move {
            self.step(
                |record, holder| record.set_legacy_reservation(holder, wanted.clone()),
                |record| record.unsettled.reserved == wanted,
            )
            .await
        })
    }

    fn sync<'a>(&'a mut self, unit: &'a Unit) -> Boxed<'a, StoreOutcome> {
        let (reserved, mode) = (unit.scsi.spc2_holder().as_ref().map(nexus_to_stored), unit.scsi.mode());
        let barriers = unit.barriers.stored();
        Box::pin(async move {
            let stands = |record: &LuRecord| {
                record.unsettled.reserved == reserved
                    && record.unsettled.mode == mode
                    && record.barriers == barriers
            };
            if stands(&self.record) {
                return StoreOutcome::Done;
            }
            let store = |record: &LuRecord, holder: &Holder| {
                Ok(LuRecord {
                    barriers: barriers.clone(),
                    ..record.set_handover_state(holder, reserved.clone(), mode)?
                })
            };
            self.step(store, stands).await
        })
    }
}

#[cfg(test)]
mod tests;
