//! The copy of an LU's persistent reservations in its image's header, which outlives the pool of the records.
//!
//! The record decides. The note counts only for a record that has never had a registration, as after a loss. A daemon of
//! version 1.0.0-rc.1 neither reads nor updates the note, so it can be out of date until the next newer owner. Even then it
//! admits no host that an LU without reservations would refuse.

use base64::Engine;
use base64::engine::general_purpose::STANDARD;

use super::{LuRecord, Reservations};
use crate::map::wire::Corrupt;
use crate::value::id::LuId;

impl Reservations {
    /// Returns the note for these reservations of `lu`.
    pub fn to_note(&self, lu: LuId) -> String {
        let record = LuRecord { reservations: self.clone(), ..LuRecord::new(lu) };
        format!("{lu} {}", STANDARD.encode(record.encode()))
    }

    /// Returns the reservations that `note` has for `lu`. There are none if the image was another LU at the time.
    ///
    /// # Errors
    /// [`Corrupt`] if the note is malformed.
    pub fn from_note(lu: LuId, note: Option<&str>) -> Result<Self, Corrupt> {
        let Some(encoded) = note.and_then(|note| note.strip_prefix(&format!("{lu} "))) else {
            return Ok(Self::default());
        };
        let undecodable = |why| Corrupt::Undecodable { key: "lus_reservations".to_owned(), why };
        let raw = STANDARD.decode(encoded).map_err(|error| undecodable(error.to_string()))?;
        Ok(LuRecord::decode(&lu, &raw).map_err(|error| undecodable(error.to_string()))?.reservations)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::record::{Registration, ReservationKind};

    #[test]
    fn note_has_the_reservations_of_its_own_lu_only() {
        let [lu, other] = [1, 2].map(|id| LuId(uuid::Uuid::from_u128(id)));
        let registration = Registration {
            initiator: "iqn.a:b".to_owned(),
            isid: [7; 6],
            target_port: Some(2),
            key: 9,
            holder: true,
        };
        let kind = Some(ReservationKind::WriteExclusive);
        let reservations =
            Reservations { generation: 3, aptpl: true, kind, registrations: vec![registration] };
        let note = reservations.to_note(lu);
        assert_eq!(Reservations::from_note(lu, Some(&note)).unwrap(), reservations);
        assert!(Reservations::from_note(other, Some(&note)).unwrap().is_untouched());
        assert!(Reservations::from_note(lu, None).unwrap().is_untouched());
        assert!(Reservations::from_note(lu, Some(&note[..note.len() - 4])).is_err());
    }
}
