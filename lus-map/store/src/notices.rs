//! Stores the notices of restrictions that a request of the REST API may have dropped. The API's clients show no reply
//! that succeeds, so health reports each notice until an administrator acknowledges it.

use lus_map::Iqn;

use crate::error::StoreError;
use crate::objects::{OmapRange, Read, Write, write_or_create};
use crate::store::MapStore;

/// Each omap key is a target's name, a space and a subject. The value is the text.
const NOTICES_OBJECT: &str = "lus_notices";
/// Maximum number of notices in one read. Health shows the others once these are acknowledged.
const PAGE: u64 = 64;

impl MapStore {
    /// Returns the texts of the first notices.
    ///
    /// # Errors
    /// [`StoreError::Ceph`].
    pub async fn notices(&self) -> Result<Vec<String>, StoreError> {
        Ok(self.first_notices(None).await?.into_iter().map(|(_, text)| text).collect())
    }

    /// Stores a notice. It replaces that of the same `target` and `subject`.
    ///
    /// # Errors
    /// [`StoreError::Ceph`]. Safe to retry.
    pub async fn add_notice(&self, target: &Iqn, subject: &str, text: String) -> Result<(), StoreError> {
        let write =
            Write { set_omap: vec![(format!("{target} {subject}"), text.into())], ..Write::default() };
        Ok(write_or_create(&*self.inner.objects, NOTICES_OBJECT, write).await?)
    }

    /// Removes the notices of `target`, or all. Returns their number.
    ///
    /// # Errors
    /// [`StoreError::Ceph`]. Safe to retry.
    pub async fn remove_notices(&self, target: Option<&Iqn>) -> Result<usize, StoreError> {
        let mut removed = 0;
        loop {
            let remove_omap =
                Vec::from_iter(self.first_notices(target).await?.into_iter().map(|(key, _)| key));
            if remove_omap.is_empty() {
                return Ok(removed);
            }
            removed += remove_omap.len();
            self.inner.objects.write(NOTICES_OBJECT, Write { remove_omap, ..Write::default() }).await?;
        }
    }

    async fn first_notices(&self, target: Option<&Iqn>) -> Result<Vec<(String, String)>, StoreError> {
        let prefix = target.map(|target| format!("{target} ")).unwrap_or_default();
        let read =
            Read { omap: Some(OmapRange { prefix, max: PAGE, ..OmapRange::default() }), ..Read::default() };
        match self.inner.objects.read(NOTICES_OBJECT, read).await {
            Err(error) if error.is_not_found() => Ok(Vec::new()),
            found => Ok(found?
                .omap
                .into_iter()
                .map(|(key, raw)| (key, String::from_utf8_lossy(&raw).into_owned()))
                .collect()),
        }
    }
}
