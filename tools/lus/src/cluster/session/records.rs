//! Reads and removes the LU records, which name the daemon that holds each LU.

use lus_map::{LuId, LuRecord};
use lus_map_store::{RecordStore, RecordWrite};
use lusd_ceph::Errno;

use super::Session;
use crate::cli::error::{Failure, Result};

/// Maximum attempts to remove an LU's record (the RADOS object that names its owner). Removal can race with the owning
/// daemon, which writes the record once more when it releases the LU.
const RECORD_ATTEMPTS: u32 = 8;

impl Session {
    /// Access to the LU records: one RADOS object per LU, which names the daemon that holds the LU.
    pub(crate) fn records(&self) -> RecordStore {
        self.records.clone()
    }

    /// Reads an LU's record, the RADOS object that shows which daemon holds the LU. Returns `None` if no daemon has
    /// created it yet.
    ///
    /// # Errors
    /// The record cannot be read.
    pub(crate) async fn record(&self, lu: &LuId) -> Result<Option<LuRecord>> {
        Ok(self.records.read(lu).await?)
    }

    /// Deletes an LU's record (the RADOS object that names its owner) after the LU was removed from the map.
    ///
    /// # Errors
    /// EBUSY if a daemon keeps writing the record. Also fails on RADOS errors.
    pub(crate) async fn remove_record(&self, lu: &LuId) -> Result<()> {
        for _ in 0..RECORD_ATTEMPTS {
            let Some(record) = self.records.read(lu).await? else { return Ok(()) };
            match self.records.remove(&record).await? {
                RecordWrite::Written | RecordWrite::Lost(None) => return Ok(()),
                RecordWrite::Lost(Some(_)) => {}
            }
        }
        Err(Failure::new(Errno::EBUSY, format!("object 'lu.{lu}' is still being written")))
    }
}
