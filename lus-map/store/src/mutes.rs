//! Muted health checks, in an object beside the map: they cost no epoch, and older programs never meet them.

use lus_map::health::{MUTES_OBJECT, Mute};

use crate::error::StoreError;
use crate::objects::{OmapRange, Read, Write, write_or_create};
use crate::store::MapStore;

/// Mutes that are read at most: there is one for a code.
const MUTES_MAX: u64 = 512;

impl MapStore {
    /// All mutes, by their codes.
    ///
    /// # Errors
    /// [`StoreError::Ceph`].
    pub async fn mutes(&self) -> Result<Vec<Mute>, StoreError> {
        let read =
            Read { omap: Some(OmapRange { max: MUTES_MAX, ..OmapRange::default() }), ..Read::default() };
        match self.inner.objects.read(MUTES_OBJECT, read).await {
            Err(error) if error.is_not_found() => Ok(Vec::new()),
            found => Ok(found?.omap.iter().filter_map(|(code, raw)| Mute::decode(code, raw)).collect()),
        }
    }

    /// Keeps `mute`, in place of another one of its code.
    ///
    /// # Errors
    /// [`StoreError::Ceph`]. Asked again it does no harm.
    pub async fn mute(&self, mute: &Mute) -> Result<(), StoreError> {
        let write = Write { set_omap: vec![(mute.code.clone(), mute.encode().into())], ..Write::default() };
        Ok(write_or_create(&*self.inner.objects, MUTES_OBJECT, write).await?)
    }

    /// Ends the mutes of these codes.
    ///
    /// # Errors
    /// [`StoreError::Ceph`]. Asked again it does no harm.
    pub async fn unmute(&self, codes: Vec<String>) -> Result<(), StoreError> {
        match self.inner.objects.write(MUTES_OBJECT, Write { remove_omap: codes, ..Write::default() }).await {
            Err(error) if error.is_not_found() => Ok(()),
            written => Ok(written?),
        }
    }
}
