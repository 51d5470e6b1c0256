//! Starts a change that can take space. It needs room in its pool, and perhaps a [copy-up](crate::copy_up) first.

use std::sync::Arc;

use lusd_ceph::Errno;

use crate::ceph::Librbd;
use crate::copy_up::CopyUps;
use crate::space::Room;

/// The result of [`start`].
pub(crate) enum Write<T, F> {
    /// The pool is full. Nothing was submitted.
    Refused,
    /// librbd has the change.
    Sent(T),
    /// This future copies the objects up and then sends the change. It must run to its end.
    Deferred(F),
}

/// Starts a change of a range. `send` passes it to librbd, and gets `queue`, which is cloned only for a deferred change.
#[inline]
pub(crate) fn start<L: Librbd, Q: Clone + Send + Sync, T, S: FnOnce(&L, &Q) -> T + Send>(
    image: &L,
    copy_ups: &Arc<CopyUps<L>>,
    (offset, len): (u64, u64),
    queue: &Q,
    send: S,
) -> Write<T, impl Future<Output = Result<T, Errno>> + Send + use<L, Q, T, S>> {
    if image.room() != Room::Available {
        return Write::Refused;
    }
    if !copy_ups.is_needed(image, offset, len) {
        return Write::Sent(send(image, queue));
    }
    let (image, copy_ups, queue) = (image.clone(), copy_ups.clone(), queue.clone());
    let preparation = image.prepare_write();
    Write::Deferred(async move {
        copy_ups.run(&image, offset, len).await?;
        let sent = send(&image, &queue);
        drop(preparation);
        Ok(sent)
    })
}
