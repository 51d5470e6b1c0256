//! Keeps the journal of an image complete and replayable although a full pool refuses its entries.
//!
//! librbd stores such an entry as the commit position of its journal object (`Journal::handle_io_event_safe`). A later
//! replay does not find it, skips that object's newer entries too, and restarts forever because they are missing
//! (`JournalPlayer::process_prefetch`). The position heals only when a new entry of that object has been committed.

use lusd_ceph_sys as sys;

use crate::error::check;
use crate::{Error, Features, Image, MirrorState, Pool, ReadOp, Result};

/// The omap key of a journal's header with the number of objects over which its entries rotate.
const SPLAY_WIDTH: &str = "splay_width";
/// Image metadata whose only purpose is the side effect of setting it.
const METADATA_KEY: &str = "lus_journal";

impl Image {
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
