//! Keeps the [copy of the reservations](lus_map::record::Reservations::to_note) in an image's header up to date.
//!
//! The note is written through the client that has the image's lock. So the fence that precedes a takeover also stops a
//! former owner's late note.

use std::sync::Arc;

use lus_map::LuId;
use lus_map::record::Reservations;
use lusd_ceph::{Error, OwnerNote};

use crate::rados::Header;

/// The note of one served LU.
#[derive(Clone)]
pub struct ReservationNote {
    header: Arc<dyn Header>,
    lu: LuId,
    /// The reservations that the header has. `None` if that is unknown.
    stored: Option<Reservations>,
}

impl ReservationNote {
    pub(super) fn new(header: Arc<dyn Header>, lu: LuId, stored: Option<Reservations>) -> Self {
        Self { header, lu, stored }
    }

    /// Writes `reservations` to the header, unless it has them.
    pub(super) async fn update(&mut self, reservations: &Reservations) -> Result<(), Error> {
        if self.stored.as_ref() != Some(reservations) {
            self.stored = None;
            self.header.set_note(OwnerNote::Reservations, &reservations.to_note(self.lu)).await?;
            self.stored = Some(reservations.clone());
        }
        Ok(())
    }
}
