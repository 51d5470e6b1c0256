//! The notify with which an LU's owner tells the other daemons that the image's size has changed.

use bytes::Bytes;
use lus_map::liveness::limits::PROBE_TIMEOUT;
use lus_map::{LuId, MAP_OBJECT};

use crate::error::StoreError;
use crate::store::MapStore;

/// The payload is this prefix and the LU's ID. An older watcher takes it for a change of the map, which is harmless.
const PREFIX: &str = "resized ";

impl MapStore {
    /// Tells the subscribers of [`MapWatch::resizes`](crate::MapWatch::resizes) that `lu` has a new size.
    ///
    /// # Errors
    /// If the notify cannot be sent.
    pub async fn announce_resize(&self, lu: LuId) -> Result<(), StoreError> {
        self.inner.objects.notify(MAP_OBJECT, Bytes::from(format!("{PREFIX}{lu}")), PROBE_TIMEOUT).await?;
        Ok(())
    }
}

pub(crate) fn parse(payload: &[u8]) -> Option<LuId> {
    std::str::from_utf8(payload).ok()?.strip_prefix(PREFIX)?.parse().ok()
}
