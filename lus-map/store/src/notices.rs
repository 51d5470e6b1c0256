//! Stores the notices of restrictions that a request of the REST API may have dropped. The API's clients show no reply
//! that succeeds, so health reports each notice until an administrator acknowledges it.

use bytes::Bytes;
use lus_map::Iqn;
use lusd_ceph::Errno;

use crate::error::StoreError;
use crate::objects::{OmapRange, Read, Write, write_or_create};
use crate::store::MapStore;

/// Each omap key is a target's name, a space and a subject. The value is the text.
const NOTICES_OBJECT: &str = "lus_notices";
/// Has the omap keys of the acknowledged notices, without values.
const ACKNOWLEDGED_OBJECT: &str = "lus_acknowledged";
/// Maximum number of notices in one read or write. Health shows the others once these are acknowledged.
const PAGE: u64 = 1024;

/// One line of `LUS_RESTRICTION_DROPPED`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Notice {
    /// The target whose acknowledgement ends the notice. Without one, only that of all notices does.
    pub target: Option<Iqn>,
    /// Identifies the notice within its target.
    pub subject: String,
    /// The line.
    pub text: String,
    /// Whether an acknowledgement also covers later notices of the same target and subject. That suits a lasting
    /// condition, which many requests find again, but not a single removal.
    pub is_once: bool,
}

impl Notice {
    fn key(&self) -> String {
        format!("{} {}", self.target.as_ref().map_or("-", Iqn::as_str), self.subject)
    }
}

impl MapStore {
    /// Returns the texts of the first notices.
    ///
    /// # Errors
    /// [`StoreError::Ceph`].
    pub async fn notices(&self) -> Result<Vec<String>, StoreError> {
        Ok(self.first_notices(None).await?.into_iter().map(|(_, text)| text).collect())
    }

    /// Stores the `notices` that are not acknowledged, and returns their number. Each replaces that of the same target
    /// and subject.
    ///
    /// # Errors
    /// [`StoreError::Ceph`]. Safe to retry.
    pub async fn add_notices(&self, notices: &[Notice]) -> Result<usize, StoreError> {
        let (objects, mut added) = (&*self.inner.objects, 0);
        for page in notices.chunks(PAGE as usize) {
            let read = Read { keys: page.iter().map(Notice::key).collect(), ..Read::default() };
            // A failed read can only repeat a warning.
            let known = objects.read(ACKNOWLEDGED_OBJECT, read).await.unwrap_or_default().omap;
            let new = page.iter().filter(|it| !(it.is_once && known.contains_key(&it.key())));
            let set_omap = Vec::from_iter(new.map(|it| (it.key(), Bytes::from(it.text.clone()))));
            if !set_omap.is_empty() {
                added += set_omap.len();
                write_or_create(objects, NOTICES_OBJECT, Write { set_omap, ..Write::default() }).await?;
            }
        }
        Ok(added)
    }

    /// Acknowledges and removes the first notices of `target`, or the first of all, which are those that health shows.
    /// Returns their number.
    ///
    /// # Errors
    /// [`StoreError::Ceph`]. Safe to retry.
    pub async fn remove_notices(&self, target: Option<&Iqn>) -> Result<usize, StoreError> {
        let remove_omap = Vec::from_iter(self.first_notices(target).await?.into_iter().map(|(key, _)| key));
        let removed = remove_omap.len();
        if removed == 0 {
            return Ok(0);
        }
        let set_omap = remove_omap.iter().map(|key| (key.clone(), Bytes::new())).collect();
        let write = Write { set_omap, ..Write::default() };
        match write_or_create(&*self.inner.objects, ACKNOWLEDGED_OBJECT, write).await {
            // A full pool refuses a new object. The warning then ends, but may return.
            Err(error) if [Errno::ENOSPC, Errno::EDQUOT].contains(&error.errno()) => {}
            written => written?,
        }
        self.inner.objects.write(NOTICES_OBJECT, Write { remove_omap, ..Write::default() }).await?;
        Ok(removed)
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
