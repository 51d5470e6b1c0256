//! Starts a change that can take space. It needs room in its pool, and perhaps its
//! [turn](crate::large_writes) and a [copy-up](crate::copy_up) first.

use std::sync::Arc;

use lusd_ceph::Errno;

use crate::ceph::Librbd;
use crate::copy_up::{Access, CopyUps, Reservation};
use crate::space::Room;

/// The result of [`start`].
pub(crate) enum Write<T, F> {
    /// The pool is full. Nothing was submitted.
    Refused,
    /// librbd has the change.
    Sent(T),
    /// This future waits for the turn, copies the objects up, and then sends the change. It must run to its end.
    Deferred(F),
}

/// Starts a change of a range. `send` passes it to librbd, and must [end](Reservation::end_write) the reservation
/// with the change. It also gets `queue`, which is cloned only for a deferred change.
#[inline]
pub(crate) fn start<
    L: Librbd,
    Q: Clone + Send + Sync,
    T,
    S: FnOnce(&L, &Q, Option<Reservation<L>>) -> T + Send,
    W: Future + Send,
>(
    image: &L,
    copy_ups: &Arc<CopyUps<L>>,
    (offset, len): (u64, u64),
    turn: Option<W>,
    queue: &Q,
    send: S,
) -> Write<T, impl Future<Output = Result<T, Errno>> + Send + use<L, Q, T, S, W>> {
    // A small write to a clone can copy a whole object.
    let room = if copy_ups.is_clone() { image.room() } else { image.room_for_write(len) };
    if room != Room::Available {
        return Write::Refused;
    }
    if turn.is_none()
        && let Ok(reservation) = copy_ups.try_prepare(image, Access::Write, (offset, len))
    {
        return Write::Sent(send(image, queue, reservation));
    }
    let (image, copy_ups, queue) = (image.clone(), copy_ups.clone(), queue.clone());
    let preparation = image.prepare_write();
    Write::Deferred(async move {
        if let Some(turn) = turn {
            turn.await;
        }
        let reservation = copy_ups.prepare(&image, Access::Write, (offset, len)).await?;
        if image.room() != Room::Available {
            return Err(Errno::ENOSPC);
        }
        let sent = send(&image, &queue, reservation);
        drop(preparation);
        Ok(sent)
    })
}
