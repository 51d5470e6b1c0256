//! Two questions about an image's exclusive lock that librbd's own calls do not answer safely.

use std::time::Duration;

use lus_map::ClientAddr;
use lusd_ceph::{Error, Pool};
use tracing::info;

use super::{Header, OpenImage};

/// How long a request for the lock waits for the header's watchers. A dead watcher uses all of this time.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(2);
/// RBD's `NOTIFY_OP_REQUEST_LOCK`.
const REQUEST_LOCK: u32 = 2;
/// The size of the version, the oldest compatible version and the length, which precede each of RBD's messages.
const ENVELOPE_BYTES: usize = 6;

/// Asks the OSD whether `client`, which has acquired the lock of `image`, still holds it. An image that has lost the
/// feature exclusive-lock has no other holder either. Its owner closes it in order, which needs no fence.
pub(crate) fn is_held(
    image: &dyn OpenImage,
    client: &ClientAddr,
) -> impl Future<Output = Result<bool, Error>> + Send + use<> {
    let (is_owner, header, client) = (image.is_lock_owner(), image.header(), client.clone());
    async move { Ok(is_owner.await? || is_listed(&*header, &client).await? || !header.has_lock_feature().await?) }
}

/// Returns whether the header names `client` as the holder, although librbd has denied that. librbd asks the OSD about
/// a cookie, which it changes when it renews its watch. After an outage, the question can arrive with the old one.
pub(super) async fn is_listed(header: &dyn Header, client: &ClientAddr) -> Result<bool, Error> {
    let is_listed = header.lockers().await?.iter().any(|locker| locker.addr.as_ref() == Some(client));
    if is_listed {
        info!("the exclusive lock is still held, with a new cookie");
    }
    Ok(is_listed)
}

/// Sends the notification with which librbd and the kernel ask for the lock of the header `object`. Returns whether the
/// holder has agreed.
///
/// `rbd_lock_acquire` asks too, but cannot be cancelled, and waits 30 s for a holder that does not answer.
pub(super) async fn request(pool: &Pool, object: &str) -> Result<bool, Error> {
    let (client, watch, force) = (pool.cluster().instance_id(), 0u64, 0u8);
    let body =
        [&REQUEST_LOCK.to_le_bytes()[..], &client.to_le_bytes(), &watch.to_le_bytes(), &[force]].concat();
    let message = [&[2u8, 1][..], &(body.len() as u32).to_le_bytes(), &body].concat();
    let reply = pool.notify(object, message, REQUEST_TIMEOUT).await?;
    // Only the holder responds with a result, which is zero or an errno.
    let mut results = reply.acks.iter().filter_map(|ack| ack.payload.get(ENVELOPE_BYTES..));
    Ok(results.any(|result| result.starts_with(&0i32.to_le_bytes())))
}
