//! `lus lu unreserve`, and the reservation lines of `lus lu info`.

use std::time::Duration;

use lus_map::record::{ANY_ISID, Registration, Reservations};
use lus_map::{Backend, Lu, LuName, LuRecord};
use lus_map_store::TransitionError;
use lusd_ceph::{Errno, Image, OwnerNote, Pool};
use tokio::time::timeout;

use super::disk::no_such_lu;
use crate::cli::error::{Failure, Result};
use crate::cli::output::{Reply, count};
use crate::cluster::image;
use crate::cluster::session::Session;

/// How long the removal of a note may wait for its image, if the record has the reservations too.
const NOTE_TIMEOUT: Duration = Duration::from_secs(5);

/// The copy of an LU's reservations in its image's header.
pub(crate) struct Note {
    pool: Pool,
    image_id: String,
    value: String,
}

impl Note {
    /// Reads the note of an image. A missing image has none.
    ///
    /// # Errors
    /// Any RADOS error.
    pub(crate) async fn read(pool: Pool, image_id: &str) -> Result<Option<Self>> {
        let notes = match pool.owner_notes(image_id).await {
            Err(error) if error.is_not_found() => return Ok(None),
            notes => notes?,
        };
        let value = notes.get(OwnerNote::Reservations).map(str::to_owned);
        Ok(value.map(|value| Self { pool, image_id: image_id.to_owned(), value }))
    }

    async fn of_lu(session: &Session, lu: &Lu) -> Result<Option<Self>> {
        let Backend::Rbd { image: spec, image_id } = &lu.backend else { return Ok(None) };
        match image::pool_of(&session.cluster, lu, spec).await {
            Err(failure) if failure.errno == Errno::ENOENT => Ok(None),
            pool => Self::read(pool?, image_id).await,
        }
    }

    /// Removes the note, unless an owner has replaced it since it was read.
    ///
    /// # Errors
    /// Any RADOS error.
    pub(crate) async fn remove(&self) -> Result<()> {
        Ok(self.pool.remove_owner_note(&self.image_id, OwnerNote::Reservations, &self.value).await?)
    }
}

/// Gives the image `to` the note of the image `from`. No daemon may serve either of them.
///
/// # Errors
/// Any RADOS error.
pub(super) async fn copy_note(from: (&Pool, &str), to: (&Pool, &str)) -> Result<()> {
    if let Some(note) = Note::read(from.0.clone(), from.1).await? {
        to.0.set_owner_note(to.1, OwnerNote::Reservations, &note.value).await?;
    }
    Ok(())
}

/// Whether a daemon that is up has the lock of the LU's image.
async fn is_locked_by_daemon(session: &Session, lu: &Lu) -> bool {
    let Backend::Rbd { image: spec, image_id } = &lu.backend else { return false };
    let (Ok(map), Ok(pool)) =
        (session.map().await, image::pool_by_id_or_name(&session.cluster, lu.pool_id, spec).await)
    else {
        return false;
    };
    let lockers = pool.list_lockers(&Image::header_object_of(image_id), "rbd_lock").await.unwrap_or_default();
    let mut addrs = lockers.iter().filter_map(|locker| locker.addr.as_ref()?.to_string().parse().ok());
    addrs.any(|addr| map.daemons().any(|daemon| daemon.state.is_up() && daemon.data_addrs.contains(&addr)))
}

/// Clears an LU's persistent reservation and all its registrations.
///
/// # Errors
/// ENOENT; EPERM without `really`, listing the registrations; EIO if a newer version of LUS wrote the RADOS object that
/// holds the reservation.
pub(super) async fn unreserve(session: &Session, name: &LuName, really: bool) -> Result<Reply> {
    let map = session.map_if_any().await?;
    let lu = map.as_ref().and_then(|map| map.lu_named(name)).ok_or_else(|| no_such_lu(name))?;
    let record = session.record(&lu.id).await?;
    if record.is_none() && is_locked_by_daemon(session, lu).await {
        let why = format!(
            "the record of {name} is lost, and its owner stores it again within a minute; try again then"
        );
        return Err(Failure::new(Errno::EAGAIN, why));
    }
    let recorded = record.map(|record| record.reservations).filter(|it| !it.is_untouched());
    // The note is read before the record changes, so that its removal cannot hit a later one.
    let note = match &recorded {
        Some(_) => timeout(NOTE_TIMEOUT, Note::of_lu(session, lu)).await.ok().and_then(Result::ok).flatten(),
        None => Note::of_lu(session, lu).await?,
    };
    let noted = || Reservations::from_note(lu.id, note.as_ref().map(|note| note.value.as_str()));
    let reservations = match recorded.map_or_else(noted, Ok) {
        Ok(found) if found.registrations.is_empty() => {
            return Ok(Reply::done(format!("logical unit {name} has no registrations")));
        }
        // A damaged note keeps the disk from being served until it is cleared.
        found => found.unwrap_or_default(),
    };
    if !really {
        return Err(confirmation_required(name, &reservations));
    }
    let cleared = session.records().transition(&lu.id, LuRecord::clear_reservations).await;
    cleared.map_err(|error| match error {
        TransitionError::Refused(refused) => Failure::new(Errno::EIO, refused.to_string()),
        TransitionError::Store(error) => error.into(),
    })?;
    if let Some(note) = note {
        // The owner, or the next one, also brings the note up to date.
        let _ = timeout(NOTE_TIMEOUT, note.remove()).await;
    }
    let gone = count(reservations.registrations.len(), "registration");
    let reply = Reply::done(format!("{gone} of logical unit {name} taken away"));
    Ok(reply.note("the daemon that serves it notices within 10 s"))
}

fn confirmation_required(name: &LuName, reservations: &Reservations) -> Failure {
    let lines: String = lines(reservations).map(|(key, value)| format!("\n    {key}: {value}")).collect();
    Failure::new(
        Errno::EPERM,
        format!(
            "WARNING: hosts that rely on their reservation of logical unit {name} will lose its protection. If you \
             are *ABSOLUTELY CERTAIN* that is what you want, pass --yes-i-really-mean-it. Current state:{lines}"
        ),
    )
}

/// Formats the reservation and registrations as key-value lines for `lus lu info`. Empty if there are no registrations.
pub(super) fn lines(reservations: &Reservations) -> impl Iterator<Item = (&'static str, String)> {
    let kind = reservations.kind.map(|kind| ("reservation", kind.to_string()));
    let registered = reservations.registrations.iter();
    kind.into_iter().chain(registered.map(|own| ("registered", line(own, reservations.holds(own)))))
}

fn line(registration: &Registration, holds: bool) -> String {
    let isid: String = registration.isid.iter().map(|byte| format!("{byte:02x}")).collect();
    let port = registration.target_port.map_or_else(|| "all ports".to_owned(), |port| format!("port {port}"));
    let holds = if holds { ", holds it" } else { "" };
    let isid = match registration.isid {
        ANY_ISID => " with any ISID".to_owned(),
        // An NVMe host has no ISID. Its name ends in its host identifier.
        _ if registration.initiator.contains(",h,0x") => String::new(),
        _ => format!(",i,0x{isid}"),
    };
    format!("{}{isid} by {port}, key 0x{:x}{holds}", registration.initiator, registration.key)
}

#[cfg(test)]
mod tests {
    use lus_map::record::ReservationKind;

    use super::*;

    fn registration(isid: u8, target_port: Option<u16>, holder: bool) -> Registration {
        let initiator = "iqn.2026-11.example:host".to_owned();
        Registration { initiator, isid: [0, 2, 0x3d, 0, 0, isid], target_port, key: 0xabc, holder }
    }

    #[test]
    fn reservation_listing_and_confirmation_warning_show_registered_hosts_ports_and_keys() {
        assert_eq!(lines(&Reservations::default()).count(), 0);
        let kind = Some(ReservationKind::WriteExclusiveRegistrantsOnly);
        let registrations = vec![registration(1, Some(2), true), registration(2, None, false)];
        let reservations = Reservations { generation: 3, aptpl: false, kind, registrations };
        let shown: Vec<_> = lines(&reservations).map(|(key, value)| format!("{key}: {value}")).collect();
        assert_eq!(
            shown,
            [
                "reservation: write exclusive, registrants only",
                "registered: iqn.2026-11.example:host,i,0x00023d000001 by port 2, key 0xabc, holds it",
                "registered: iqn.2026-11.example:host,i,0x00023d000002 by all ports, key 0xabc",
            ]
        );
        let failure = confirmation_required(&"rbd/web1".parse().unwrap(), &reservations).to_string();
        assert!(
            failure.starts_with(
                "Error EPERM: WARNING: hosts that rely on their reservation of logical unit rbd/web1"
            ),
            "{failure}"
        );
        assert!(failure.contains("by port 2, key 0xabc, holds it"), "{failure}");
    }
}
