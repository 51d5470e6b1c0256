//! The calls that the [header watch](super::header_watch) makes to Ceph. They decide nothing, and the tests replace them.

use std::collections::BTreeSet;
use std::ffi::c_int;
use std::ops::Range;
use std::sync::mpsc;

use super::preparations::Unsubmitted;
use crate::{OwnerNote, Result, SnapshotRefusal};

/// The stored state of one image, as one RADOS client reaches it.
pub(crate) trait Ceph: Clone + Send + Sync + 'static {
    type Image: OpenImage;
    type Notify: Notify;
    type Watch: Send;

    fn image_id(&self) -> &str;
    /// The client's global ID.
    fn instance_id(&self) -> u64;
    /// Returns the owner's handle, unless that is being closed.
    fn image(&self) -> Option<Self::Image>;

    /// Watches the header. `handler` gets `None` if notifications may have been lost.
    fn watch(
        &self,
        handler: impl Fn(Option<Self::Notify>) + Send + Sync + 'static,
    ) -> impl Future<Output = Result<Self::Watch>> + Send;
    /// Blocks until the OSD has replied.
    fn close(watch: Self::Watch);
    /// Sends an empty notification, which librbd takes for the announcement of a changed header.
    fn announce(&self) -> impl Future<Output = Result<()>> + Send;
    /// Sends one of librbd's notifications.
    fn notify(&self, message: Vec<u8>) -> impl Future<Output = Result<()>> + Send;

    /// Returns the global ID of a watcher that does not acknowledge a notification in time.
    fn silent_watcher(&self) -> impl Future<Output = Result<Option<u64>>> + Send;
    /// Whether the header has the mark of an unfinished erase.
    fn is_erasing(&self) -> impl Future<Output = Result<bool>> + Send;
    /// Returns why a mirror snapshot would leave wrong data at another site.
    fn mirror_refusal(&self) -> impl Future<Output = Result<Option<SnapshotRefusal>>> + Send;
    /// Records that a first mirror snapshot has been taken safely, if that is so.
    fn confirm_first_copy(&self) -> impl Future<Output = Result<()>> + Send;

    fn snapshot_sequence(&self) -> impl Future<Output = Result<u64>> + Send;
    fn snapshot_ids(&self) -> impl Future<Output = Result<Vec<u64>>> + Send;
    fn set_note(&self, note: OwnerNote, client: u64) -> impl Future<Output = Result<()>> + Send;
    /// Removes a note if it names `client`.
    fn remove_note(&self, note: OwnerNote, client: u64) -> impl Future<Output = Result<()>> + Send;

    /// Returns those of `objects` that the stored map does not mark as changed, each with its state.
    fn unchanged_objects(&self, objects: Range<u64>) -> impl Future<Output = Result<Vec<(u64, u8)>>> + Send;
    /// Marks these objects as changed, except for those that are neither listed nor exist.
    fn mark_existing(&self, objects: Vec<(u64, u8)>) -> impl Future<Output = Result<()>> + Send;
    /// Enters all objects that exist in the stored map.
    fn list_existing_objects(&self) -> impl Future<Output = Result<()>> + Send;
    /// Marks those of `objects` as changed that the map of the image, or of a snapshot, calls clean.
    fn mark_clean_objects_changed(
        &self,
        snapshot_id: Option<u64>,
        objects: &BTreeSet<u64>,
    ) -> impl Future<Output = Result<()>> + Send;

    /// Whether the flatten of this release skips listed objects that do not exist.
    fn flatten_skips_listed_objects(&self) -> bool;
    /// Creates those objects for as long as `is_running` holds, and returns their number.
    fn finish_copy_ups(
        &self,
        is_running: impl Fn() -> bool + Send + Sync,
    ) -> impl Future<Output = Result<usize>> + Send;
}

/// The owner's handle of the image. This value keeps it open.
pub(crate) trait OpenImage: Send + 'static {
    fn name(&self) -> &str;
    fn unsubmitted(&self) -> &Unsubmitted;
    fn note_snapshot(&self, is_taking: bool);
    /// Submits a flush. The returned channel gets a message at its end. The error is a negated errno.
    fn start_flush(&self) -> std::result::Result<mpsc::Receiver<()>, c_int>;
    /// Waits for a flush, whatever its result.
    fn flush(self) -> impl Future<Output = ()> + Send;
}

/// A notification. Dropping it sends an acknowledgement without a payload.
pub(crate) trait Notify: Send + 'static {
    /// The sender's global ID.
    fn notifier(&self) -> u64;
    fn payload(&self) -> &[u8];
    /// Errors are ignored, because the requester then asks again.
    fn ack(self, payload: &[u8]);
    /// Sends no acknowledgement.
    fn ignore(self);
}
