//! Makes a snapshot contain every write that was submitted before it began.
//!
//! librbd blocks writes for a snapshot below its QoS throttle (`rbd_qos_*`), and waits only for those that have passed
//! the throttle. The others land after the snapshot, even if their host was fenced before it. A flush does wait for
//! them. Before each snapshot, whichever client requests it, librbd asks the image's watchers to quiesce. This module
//! waits for the writes that are [in preparation](crate::preparations), and answers with a flush. New writes are not held,
//! and a snapshot with `--skip-quiesce` does not wait.

use std::ffi::{c_int, c_void};
use std::sync::{Arc, Mutex, OnceLock, PoisonError, Weak, mpsc};
use std::time::{Duration, Instant};

use lusd_ceph_sys as sys;

use crate::error::check;
use crate::image::Inner;
use crate::{Image, Result, reaper};

/// How long a snapshot waits for earlier writes before it fails with EBUSY. Hosts time their commands out after
/// the same time. librbd itself gives up after 50 s.
const SNAPSHOT_FLUSH_TIMEOUT: Duration = Duration::from_secs(30);

/// An unquiesce that comes this long after the quiesce may stem from librbd's timer of 10 s, while the snapshot is still
/// being created.
const UNQUIESCE_TIMER: Duration = Duration::from_secs(9);

/// How long a snapshot waits for the receiver of its [`SnapshotNotice`].
const NOTICE_TIMEOUT: Duration = Duration::from_secs(2);

/// Announces a snapshot that is about to be taken. The snapshot waits briefly until this value is dropped.
pub struct SnapshotNotice {
    _until_dropped: mpsc::SyncSender<()>,
}

/// The argument of the callbacks. It must outlive `rbd_close`.
///
/// The watch is never unregistered. `rbd_quiesce_unwatch` hangs if it is called during a quiesce, because it waits for
/// an unquiesce that librbd does not deliver without a watcher. `rbd_close` waits for a running quiesce instead.
pub(crate) struct QuiesceWatch {
    /// Set once the image has taken the exclusive lock. It has no writes before that, and a flush would request the lock.
    image: OnceLock<Weak<Inner>>,
    raw: sys::rbd_image_t,
    handle: OnceLock<u64>,
    /// When the last quiesce was answered.
    quiesced: Mutex<Instant>,
    /// Whether the last quiesce has failed.
    refused: tokio::sync::watch::Sender<bool>,
    notices: Mutex<Option<tokio::sync::mpsc::Sender<SnapshotNotice>>>,
}

// SAFETY: librbd image handles are thread-safe.
unsafe impl Send for QuiesceWatch {}
// SAFETY: as above.
unsafe impl Sync for QuiesceWatch {}

impl QuiesceWatch {
    /// Registers the watch. Call this directly after `rbd_open`: librbd aborts the process at the end of a quiesce that
    /// began before the image had a watcher (`QuiesceWatchers::notify`). Its API allows no earlier registration, so a
    /// quiesce that arrives just as the open completes still has that effect.
    pub(crate) fn register(inner: &mut Inner) -> Result<()> {
        let watch = Arc::new(Self {
            image: OnceLock::new(),
            raw: inner.raw(),
            handle: OnceLock::new(),
            quiesced: Mutex::new(Instant::now()),
            refused: tokio::sync::watch::Sender::new(false),
            notices: Mutex::new(None),
        });
        inner.quiesce_watch = Some(watch.clone());
        let (arg, mut handle) = (Arc::as_ptr(&watch).cast_mut().cast(), 0);
        // SAFETY: the handle is live, the callbacks match the type behind `arg`, and the image keeps `arg` alive until it
        // is closed.
        let rc = unsafe {
            sys::rbd_quiesce_watch(inner.raw(), Some(on_quiesce), Some(on_unquiesce), arg, &mut handle)
        };
        watch.handle.get_or_init(|| handle);
        check("rbd_quiesce_watch", inner.name(), rc).map(drop)
    }

    /// Makes later snapshots wait for the writes of `inner`, which has taken the exclusive lock explicitly.
    pub(crate) fn enable_flush(&self, inner: &Arc<Inner>) {
        self.image.get_or_init(|| Arc::downgrade(inner));
    }

    /// Sends a notice. The returned channel closes when the notice has been dropped, or at once if nobody takes it.
    fn announce(&self) -> mpsc::Receiver<()> {
        let (sender, dropped) = mpsc::sync_channel(1);
        if let Some(notices) = &*self.notices.lock().unwrap_or_else(PoisonError::into_inner) {
            let _ = notices.try_send(SnapshotNotice { _until_dropped: sender });
        }
        dropped
    }

    fn locked_image(&self) -> Option<Arc<Inner>> {
        self.image.get()?.upgrade()
    }
}

impl Image {
    /// Tells after each snapshot, whichever client has requested it, whether this handle has refused it. `None` unless it comes
    /// from [`Image::open_with_pool_options`].
    pub fn snapshot_refusals(&self) -> Option<tokio::sync::watch::Receiver<bool>> {
        Some(self.inner.quiesce_watch.as_ref()?.refused.subscribe())
    }

    /// Announces each later snapshot, whichever client requests it, and closes the receiver of an earlier call. The channel
    /// is closed unless the handle comes from [`Image::open_with_pool_options`].
    pub fn snapshot_notices(&self) -> tokio::sync::mpsc::Receiver<SnapshotNotice> {
        let (sender, notices) = tokio::sync::mpsc::channel(1);
        if let Some(watch) = &self.inner.quiesce_watch {
            *watch.notices.lock().unwrap_or_else(PoisonError::into_inner) = Some(sender);
        }
        notices
    }
}

/// Runs on a librbd thread, so it must not block.
extern "C" fn on_quiesce(arg: *mut c_void) {
    // SAFETY: `arg` comes from an `Arc` that lives until `rbd_close` has returned, which waits for this quiesce.
    let watch = unsafe {
        Arc::increment_strong_count(arg.cast::<QuiesceWatch>());
        Arc::from_raw(arg.cast::<QuiesceWatch>())
    };
    reaper::run(move || {
        // Each operation in flight holds the image, so one that is being closed has none.
        let image = watch.locked_image();
        let result = image.as_ref().map_or(0, |image| {
            image.note_snapshot(true);
            let (begun, notice) = (Instant::now(), watch.announce());
            let result = flush(image);
            let _ = notice.recv_timeout(NOTICE_TIMEOUT.saturating_sub(begun.elapsed()));
            result
        });
        *watch.quiesced.lock().unwrap_or_else(PoisonError::into_inner) = Instant::now();
        watch.refused.send_replace(result != 0);
        // SAFETY: `rbd_close` does not return before this call, and librbd expects exactly one for each quiesce.
        unsafe { sys::rbd_quiesce_complete(watch.raw, *watch.handle.wait(), result) };
    });
}

/// Runs on a librbd thread. librbd skips it for a watcher whose quiesce has failed.
extern "C" fn on_unquiesce(arg: *mut c_void) {
    // SAFETY: `arg` lives until `rbd_close` has returned, which waits for this callback.
    let watch = unsafe { &*arg.cast::<QuiesceWatch>() };
    let has_ended = watch.quiesced.lock().unwrap_or_else(PoisonError::into_inner).elapsed() < UNQUIESCE_TIMER;
    if has_ended && let Some(image) = watch.locked_image() {
        image.note_snapshot(false);
    }
}

/// The argument of [`on_flushed`]. It keeps the image open while the flush is in flight.
type Flush = (mpsc::SyncSender<()>, Arc<Inner>);

/// Waits for the writes that have been submitted, and returns the result of the quiesce.
fn flush(image: &Arc<Inner>) -> c_int {
    let begun = Instant::now();
    if !image.unsubmitted.wait(SNAPSHOT_FLUSH_TIMEOUT) {
        return refuse(image);
    }
    let (sender, flushed) = mpsc::sync_channel(1);
    let arg = Box::into_raw(Box::<Flush>::new((sender, image.clone())));
    let mut completion: sys::rbd_completion_t = std::ptr::null_mut();
    // SAFETY: the handle is live. The callback runs once and takes ownership of `arg` and of the completion, unless librbd
    // rejects a call.
    unsafe {
        let mut rc = sys::rbd_aio_create_completion(arg.cast(), Some(on_flushed), &mut completion);
        if rc == 0 {
            rc = sys::rbd_aio_flush(image.raw(), completion);
            if rc != 0 {
                sys::rbd_aio_release(completion);
            }
        }
        if rc != 0 {
            drop(Box::from_raw(arg));
            return rc;
        }
    }
    flushed
        .recv_timeout(SNAPSHOT_FLUSH_TIMEOUT.saturating_sub(begun.elapsed()))
        .map_or_else(|_| refuse(image), |()| 0)
}

fn refuse(image: &Inner) -> c_int {
    tracing::warn!(image = image.name(), "snapshot refused: earlier writes have not completed");
    // Another client would take ETIMEDOUT for a lost request, repeat it, and get the stored result again for ever.
    -libc::EBUSY
}

/// The result is ignored: a flush fails if the lock is lost, and then no earlier write can land any more.
extern "C" fn on_flushed(completion: sys::rbd_completion_t, arg: *mut c_void) {
    // SAFETY: `completion` is live during its callback and is released once, here. `arg` is the box that `flush` leaked.
    let flush = unsafe {
        sys::rbd_aio_release(completion);
        Box::from_raw(arg.cast::<Flush>())
    };
    // The quiesce may have timed out.
    let _ = flush.0.try_send(());
}
