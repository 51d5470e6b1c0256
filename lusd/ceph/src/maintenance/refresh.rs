//! Makes librbd read an image's header again after a change that it was not notified of.
//!
//! librbd learns of changes only from notifications, and does not read the header again when it acquires the exclusive
//! lock. An open reads the header before it registers its watch, a fenced client cannot announce its last change, and a
//! notification can time out. The handle then keeps the old size, and its writes go into a snapshot that it
//! does not know.

use std::time::Duration;

use bytes::Bytes;

use crate::maintenance::header_watch::NOT_LIBRBD;
use crate::{Errno, Error, Image, Pool, ReadOp, Result};

/// How long each notification waits for the watchers. The first timeout is short, because the watch of a dead client
/// uses all of it. The second is librbd's own, for a slow cluster.
const NOTIFY_TIMEOUTS: [Duration; 2] = [Duration::from_secs(1), Duration::from_secs(5)];

impl Pool {
    /// Returns the [version](crate::ImageHeader::version) of an image's header, or `None` if it cannot be read.
    pub(crate) async fn header_version(&self, image_id: &str) -> Option<u64> {
        let read = self.read(&Image::header_object_of(image_id), ReadOp::new().stat()).await;
        read.ok().map(|reply| reply.version)
    }
}

impl Image {
    /// Makes a writable handle read the header again, unless the header still has this
    /// [fingerprint](crate::ImageHeader::fingerprint). Returns the fingerprint for the next call. The comparison takes
    /// one round trip to the OSD, and a refresh takes seven.
    ///
    /// # Errors
    /// EAGAIN if the handle's watch does not answer; any error from librados or librbd.
    pub async fn refresh_if_changed(&self, fingerprint: u64) -> Result<u64> {
        let current = self.header_pool()?.image_header(self.id(), &[]).await?.fingerprint;
        if current != fingerprint {
            self.refresh().await?;
        }
        Ok(current)
    }

    /// Makes a writable handle read the header again. librbd has no call for that, but it takes an empty notification for
    /// the announcement of a change.
    pub(crate) async fn refresh(&self) -> Result<()> {
        let (pool, object) = (self.header_pool()?, self.header_object());
        let client = pool.cluster().instance_id();
        for timeout in NOTIFY_TIMEOUTS {
            let reply = pool.notify(&object, Bytes::new(), timeout).await?;
            if reply.acks.iter().any(|ack| ack.watcher.client == client && ack.payload != NOT_LIBRBD) {
                return self.call("rbd_get_size", |inner| inner.update_size()).await;
            }
        }
        Err(Error::Os { op: "refresh", object, errno: Errno::EAGAIN })
    }
}
