//! Keeps the journal of an image complete and replayable although a full pool refuses its entries.
//!
//! librbd stores such an entry as the commit position of its journal object (`Journal::handle_io_event_safe`). A later
//! replay does not find it, skips that object's newer entries too, and restarts forever because they are missing
//! (`JournalPlayer::process_prefetch`). The position heals only when a new entry of that object has been committed.

use lusd_ceph_sys as sys;

use crate::error::check;
use crate::{Error, Features, Image, ImageOptions, MirrorState, Pool, ReadOp, Result};

/// The omap key of a journal's header with the number of objects over which its entries rotate.
const SPLAY_WIDTH: &str = "splay_width";
/// Image metadata whose only purpose is the side effect of setting it.
const METADATA_KEY: &str = "lus_journal";
/// The omap key of a journal's header with the binary logarithm of its objects' size.
const ORDER: &str = "order";
/// The bytes that frame each entry in a journal's object (`journal::Entry::get_fixed_size`).
const ENTRY_FRAME_BYTES: u64 = 33;
/// The bytes of an entry that precede a write's data (`journal::AioWriteEvent::get_fixed_size`).
const EVENT_HEADER_BYTES: u64 = 44;
/// The largest logical block.
const SECTOR_BYTES: u64 = 4096;

/// The setting that makes librbd split a write inside a sector. A failover can then leave that sector half written.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum TearingJournal {
    /// `rbd_journal_max_payload_bytes`, with the level that sets it: `pool` or `image`.
    Payload(&'static str),
    /// The journal's objects are too small for an entry.
    ObjectSize,
}

impl TearingJournal {
    fn of(entry_bytes: u64, level: &'static str, write_bytes_max: u64) -> Option<Self> {
        let is_safe =
            entry_bytes >= write_bytes_max || (entry_bytes > 0 && entry_bytes.is_multiple_of(SECTOR_BYTES));
        (!is_safe).then_some(if level == "client" { Self::ObjectSize } else { Self::Payload(level) })
    }
}

/// Returns the bytes of a write that fit one entry (`Journaler::get_max_append_size`). A `payload` of 0 is no limit.
fn entry_bytes(object_bytes: u64, payload: u64) -> u64 {
    let room = object_bytes.saturating_sub(ENTRY_FRAME_BYTES);
    let entry = if payload == 0 { room } else { payload.min(room) };
    entry.saturating_sub(EVENT_HEADER_BYTES)
}

impl Pool {
    /// Returns the length at which an owner with these options splits a write into the entries of an image's journal, or `None`
    /// if there is no journal. This pool holds the image's header.
    ///
    /// # Errors
    /// Any RADOS error.
    pub async fn journal_entry_bytes(&self, image_id: &str, options: &ImageOptions) -> Result<Option<u64>> {
        let object = format!("journal.{image_id}");
        let header = match self.read(&object, ReadOp::new().omap_vals_by_keys([ORDER])).await {
            Err(error) if error.is_not_found() => return Ok(None),
            header => header?,
        };
        let object_bytes = header.omap.get(ORDER).and_then(|raw| 1u64.checked_shl((*raw.first()?).into()));
        let object_bytes = object_bytes.ok_or(Error::Malformed { object, what: "journal header" })?;
        Ok(Some(entry_bytes(object_bytes, options.journal_payload().0)))
    }
}

impl Image {
    /// Returns [`Pool::journal_entry_bytes`] for the image's present settings. librbd reads them when it takes the lock. `pool`
    /// holds the image's header.
    ///
    /// # Errors
    /// Any RADOS or librbd error.
    pub async fn journal_entry_bytes(&self, pool: &Pool) -> Result<Option<u64>> {
        let Some(options) = self.journal_options().await? else { return Ok(None) };
        pool.journal_entry_bytes(self.id(), &options).await
    }

    /// Returns the setting with which the image's journal would tear a sector in a write of up to `write_bytes_max` bytes. `pool`
    /// holds the image's header.
    ///
    /// # Errors
    /// Any RADOS or librbd error.
    pub async fn tearing_journal(&self, pool: &Pool, write_bytes_max: u64) -> Result<Option<TearingJournal>> {
        let Some(options) = self.journal_options().await? else { return Ok(None) };
        let entry_bytes = pool.journal_entry_bytes(self.id(), &options).await?;
        Ok(entry_bytes
            .and_then(|bytes| TearingJournal::of(bytes, options.journal_payload().1, write_bytes_max)))
    }

    /// Returns the image's options if it has a journal.
    async fn journal_options(&self) -> Result<Option<ImageOptions>> {
        if !self.features().await?.contains(Features::JOURNALING) {
            return Ok(None);
        }
        self.call("rbd_config_image_list", ImageOptions::of_image).await.map(Some)
    }

    /// Checks that a mirrored journal has room for a maintenance operation. librbd ignores a refused entry
    /// (`Journal::append_op_event`), so the other site would never learn of the operation.
    ///
    /// # Errors
    /// ENOSPC.
    pub async fn require_room_in_journal(&self) -> Result<()> {
        if self.features().await?.contains(Features::JOURNALING)
            && self.mirror_state().await? == MirrorState::Primary
        {
            self.header_pool()?.require_room().await?;
        }
        Ok(())
    }

    /// Commits one entry in each object of the journal. The caller holds the lock, and `pool` holds the image's header.
    ///
    /// # Errors
    /// ENOENT without journaling; any RADOS or librbd error.
    pub async fn renew_journal_positions(&self, pool: &Pool) -> Result<()> {
        let object = format!("journal.{}", self.id());
        let header = pool.read(&object, ReadOp::new().omap_vals_by_keys([SPLAY_WIDTH])).await?;
        let width = header.omap.get(SPLAY_WIDTH).and_then(|value| value.first().copied());
        let width = width.ok_or(Error::Malformed { object, what: "journal header" })?;
        self.call("rbd_flush", move |inner| {
            // SAFETY: live handle.
            let flush = || unsafe { sys::rbd_flush(inner.raw()) };
            (0..width).try_for_each(|_| check("rbd_flush", inner.name(), flush()).map(drop))
        })
        .await?;
        // librbd stores the positions at once after a maintenance operation, and otherwise only after 5 s.
        self.set_metadata(METADATA_KEY, Some("renewed")).await
    }
}

#[cfg(test)]
mod tests {
    use super::TearingJournal::{self, ObjectSize, Payload};
    use super::{ImageOptions, entry_bytes};

    #[test]
    fn entries_hold_64_kib_without_an_override() {
        assert_eq!(entry_bytes(1 << 24, ImageOptions::default().journal_payload().0), 64 << 10);
    }

    #[test]
    fn journal_tears_unless_its_entries_hold_whole_sectors_or_whole_writes() {
        for (order, payload, expected) in [
            (24, (65580, "client"), None),
            (17, (65580, "client"), None),
            (16, (65580, "client"), Some(ObjectSize)),
            (24, (16384, "image"), Some(Payload("image"))),
            (24, (44, "image"), Some(Payload("image"))),
            (24, (16428, "pool"), None),
            (24, (0, "pool"), None),
            (23, (0, "pool"), Some(Payload("pool"))),
        ] {
            let bytes = entry_bytes(1 << order, payload.0);
            assert_eq!(TearingJournal::of(bytes, payload.1, 8 << 20), expected, "{order} {payload:?}");
        }
    }
}
