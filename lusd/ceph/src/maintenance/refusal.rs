//! The reasons for which an image's owner refuses a snapshot.

/// Why the owner has refused a snapshot. The requester only gets EBUSY.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum SnapshotRefusal {
    /// The snapshot would lack writes that were submitted before it.
    #[error(
        "earlier writes did not complete in time; raise the image's rbd_qos_* limits, or repair the slow pool"
    )]
    SlowWrites,
    /// The client with this global ID would keep the snapshot, and so the held writes, waiting.
    #[error("client.{0} has the image open and does not answer; stop that client, which rbd status lists")]
    SilentWatcher(u64),
    /// The snapshot would be half erased, and would not have the mark that shows it.
    #[error(
        "a host has not finished erasing the disk; wait for its SANITIZE or FORMAT UNIT, or repeat one that has failed"
    )]
    Erase,
    /// In the copy, a write to a clone would erase the parent's data in the rest of its object.
    #[error("the copy of a mirrored clone would lose data; run lus lu flatten before you enable mirroring")]
    Clone,
    /// rbd-mirror would read through a removed snapshot, and take the error for a hole.
    #[error(
        "the mirrored copy could lose data until the OSDs have trimmed the removed snapshots; repeat the command when \
         ceph osd pool ls detail shows no removed_snaps_queue for the data pool"
    )]
    Untrimmed,
    /// librbd would later remove this mirror snapshot, with the result of [`Untrimmed`](Self::Untrimmed).
    #[error("another site has yet to copy the earlier mirror snapshots")]
    Backlog,
    /// A request that the checks need has failed or timed out.
    #[error("Ceph did not answer the owner's checks; see ceph -s")]
    Unchecked,
}
