//! Watch and notify on an object.

use std::{
    ffi::{CString, c_int, c_void},
    fmt,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};

use bytes::Bytes;
use lusd_ceph_sys as sys;
use tokio::sync::mpsc;

use crate::{
    Errno, Error, Pool, Result,
    error::{check, name_cstring},
    rados::aio,
    rados::cluster,
    rados::dropped::Probing,
    rados::pool,
    rados::request::Access,
    reaper,
};

/// Capacity of a watch's event queue. When it is full, further notifies are acknowledged, dropped and reported as
/// [`WatchEvent::Lost`].
const EVENTS_MAX: usize = 64;
/// How much later than its timeout an OSD may end a notify. The timeout is rounded up to seconds, and timers are late.
const NOTIFY_ROUNDING: Duration = Duration::from_secs(2);
/// Maximum payload size of a notify or acknowledgement. Each payload is copied into a single message.
pub const NOTIFY_MAX_BYTES: usize = 1 << 20;

/// A watch on one object. Close it with [`Watch::close`]; a dropped watch is closed in the background.
///
/// librados keeps a watch across reconnects, but does not restore one that the OSD has removed after a timeout or a
/// fence. That case yields a [`WatchEvent::Error`], and the caller must watch and read the object again.
pub struct Watch {
    events: mpsc::Receiver<WatchEvent>,
    shared: Arc<Shared>,
    registration: Option<Registration>,
}

/// An event delivered by a watch.
#[derive(Debug)]
pub enum WatchEvent {
    /// A client, possibly this one, sent a notify to the object.
    Notify(Notify),
    /// This many notifies were acknowledged and dropped because the event queue was full.
    Lost(u64),
    /// The watch is broken, usually with [`Errno::ENOTCONN`]. Close it, create a new one, and re-read the object.
    Error(Errno),
}

/// A received notify that has not been acknowledged yet. Dropping it sends an empty acknowledgement.
pub struct Notify {
    notify_id: u64,
    cookie: u64,
    notifier: u64,
    payload: Bytes,
    shared: Option<Arc<Shared>>,
}

/// Takes the events of a watch on a librados thread, so it must not block.
pub(crate) type Handler = Box<dyn Fn(WatchEvent) + Send + Sync>;

struct Shared {
    /// Replaces the queue `events`.
    handler: Option<Handler>,
    pool: Arc<pool::Inner>,
    oid: CString,
    events: mpsc::Sender<WatchEvent>,
    lost: AtomicU64,
}

/// A watch registered with librados, and the reference to `Shared` that its callbacks use.
struct Registration {
    cookie: u64,
    arg: *const Shared,
}

// SAFETY: `arg` is an `Arc<Shared>` in raw form; Shared is Sync.
unsafe impl Send for Registration {}
// SAFETY: nothing can be done through a shared reference.
unsafe impl Sync for Registration {}

impl Registration {
    /// Unregisters the watch. Blocks until the OSD has replied and all callbacks have finished.
    fn unregister(self) -> c_int {
        // SAFETY: `arg` is the counted reference that was given to librados. It is reclaimed once, and dropped only
        // after the flush below.
        let shared = unsafe { Arc::from_raw(self.arg) };
        // SAFETY: the ioctx is live, and the cookie belongs to it and is still registered. After the flush no callback
        // is queued or running, so `arg` may be released.
        unsafe {
            let rc = sys::rados_unwatch2(shared.pool.raw(), self.cookie);
            sys::rados_watch_flush(shared.pool.cluster().inner.raw());
            rc
        }
    }
}

impl Watch {
    /// Waits for the next event. Cancel safe.
    pub async fn next(&mut self) -> WatchEvent {
        let lost = self.shared.lost.swap(0, Ordering::Relaxed);
        if lost > 0 {
            return WatchEvent::Lost(lost);
        }
        // `shared` holds the sender, so the channel never closes.
        self.events.recv().await.unwrap_or(WatchEvent::Error(Errno::ENOTCONN))
    }

    /// Returns the time since the OSD last confirmed the watch.
    ///
    /// # Errors
    /// [`Errno::ENOTCONN`] when the watch is broken.
    pub fn check(&self) -> Result<Duration> {
        let Some(registration) = &self.registration else {
            return Err(self.error(Errno::ENOTCONN));
        };
        // SAFETY: the ioctx is live, and the cookie belongs to it and is still registered (librados does not check
        // that). The call is local and does not block.
        let rc = unsafe { sys::rados_watch_check(self.shared.pool.raw(), registration.cookie) };
        let age_ms = check("rados_watch_check", &self.shared.oid.to_string_lossy(), rc)?;
        Ok(Duration::from_millis(age_ms.into()))
    }

    /// Unregisters the watch. Returns once the OSD has replied and all callbacks have finished.
    ///
    /// # Errors
    /// Any error from librados, such as ENOTCONN for a broken watch. The watch is closed in any case.
    pub async fn close(mut self) -> Result<()> {
        let Some(registration) = self.registration.take() else { return Ok(()) };
        let shared = self.shared.clone();
        let (pool, oid) = (Pool { inner: shared.pool.clone() }, shared.oid.to_string_lossy().into_owned());
        pool.blocking_on("rados_unwatch2", &oid, Access::Write, move || {
            let rc = registration.unregister();
            check("rados_unwatch2", &shared.oid.to_string_lossy(), rc).map(drop)
        })
        .await
    }

    /// Like [`close`](Self::close), for a thread that may block.
    pub(crate) fn close_blocking(mut self) {
        if let Some(registration) = self.registration.take() {
            registration.unregister();
        }
    }

    fn error(&self, errno: Errno) -> Error {
        Error::Os { op: "rados_watch_check", object: self.shared.oid.to_string_lossy().into_owned(), errno }
    }
}

impl Drop for Watch {
    fn drop(&mut self) {
        if let Some(registration) = self.registration.take() {
            reaper::run(move || {
                registration.unregister();
            });
        }
    }
}

impl fmt::Debug for Watch {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Watch({:?})", self.shared.oid)
    }
}

impl Notify {
    /// The notify's id, which is the same for all watchers.
    pub fn notify_id(&self) -> u64 {
        self.notify_id
    }

    /// The global id of the client that sent the notify ([`Cluster::instance_id`](crate::Cluster::instance_id)).
    pub fn notifier(&self) -> u64 {
        self.notifier
    }

    /// The payload that the notifier sent.
    pub fn payload(&self) -> &Bytes {
        &self.payload
    }

    /// Acknowledges the notify with a payload of at most [`NOTIFY_MAX_BYTES`]. Does not block.
    ///
    /// # Errors
    /// Any error from librados; E2BIG for a larger payload, in which case an empty acknowledgement is sent.
    pub fn ack(mut self, payload: &[u8]) -> Result<()> {
        self.send_ack(payload)
    }

    /// Drops the notify without an acknowledgement.
    pub(crate) fn ignore(mut self) {
        self.shared = None;
    }

    fn send_ack(&mut self, payload: &[u8]) -> Result<()> {
        let Some(shared) = self.shared.take() else { return Ok(()) };
        let len = if payload.len() <= NOTIFY_MAX_BYTES { payload.len() } else { 0 };
        // SAFETY: the ioctx is live, the name is NUL-terminated, and `payload` is readable for `len` bytes, which
        // librados copies.
        let rc = unsafe {
            sys::rados_notify_ack(
                shared.pool.raw(),
                shared.oid.as_ptr(),
                self.notify_id,
                self.cookie,
                payload.as_ptr().cast(),
                len as c_int,
            )
        };
        let object = shared.oid.to_string_lossy();
        check("rados_notify_ack", &object, rc)?;
        if len == payload.len() {
            Ok(())
        } else {
            Err(Error::Os { op: "rados_notify_ack", object: object.into_owned(), errno: Errno::E2BIG })
        }
    }
}

impl Drop for Notify {
    fn drop(&mut self) {
        if let Err(error) = self.send_ack(&[]) {
            tracing::debug!(%error, "cannot acknowledge a notify");
        }
    }
}

impl fmt::Debug for Notify {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Notify({} from client.{}, {} bytes)", self.notify_id, self.notifier, self.payload.len())
    }
}

impl Shared {
    fn deliver(&self, event: WatchEvent) {
        if let Some(handler) = &self.handler {
            return handler(event);
        }
        if let Err(error) = self.events.try_send(event) {
            match error.into_inner() {
                WatchEvent::Notify(_) => {
                    self.lost.fetch_add(1, Ordering::Relaxed);
                }
                // Dropping an error event is safe: a full queue already makes the receiver re-read the object, and
                // `Watch::check` reports the error.
                other => tracing::debug!(?other, "watch event dropped"),
            }
        }
    }
}

/// Called by librados for a notify, on its finisher thread: must not block.
extern "C" fn on_notify(
    arg: *mut c_void,
    notify_id: u64,
    cookie: u64,
    notifier: u64,
    data: *mut c_void,
    data_len: usize,
) {
    let arg = arg.cast::<Shared>().cast_const();
    // SAFETY: `arg` is the `Arc` that was registered with the watch, which stays alive until all callbacks have
    // finished. This takes an additional reference.
    let shared = unsafe {
        Arc::increment_strong_count(arg);
        Arc::from_raw(arg)
    };
    let payload = if data.is_null() || data_len == 0 {
        Bytes::new()
    } else {
        // SAFETY: librados guarantees `data_len` readable bytes for the duration of the callback.
        Bytes::copy_from_slice(unsafe { std::slice::from_raw_parts(data.cast(), data_len) })
    };
    let notify = Notify { notify_id, cookie, notifier, payload, shared: Some(shared.clone()) };
    shared.deliver(WatchEvent::Notify(notify));
}

/// Called by librados when the watch is lost, on its finisher thread: must not block.
extern "C" fn on_error(arg: *mut c_void, _cookie: u64, error: c_int) {
    // SAFETY: `arg` is the `Arc` that was registered with the watch, which stays alive until all callbacks have
    // finished.
    let shared = unsafe { &*arg.cast::<Shared>().cast_const() };
    shared.deliver(WatchEvent::Error(Errno::from_raw(error)));
}

/// The responses to a notify.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct NotifyReply {
    /// The acknowledgements that arrived in time.
    pub acks: Vec<NotifyAck>,
    /// The watchers that did not acknowledge in time.
    pub timeouts: Vec<WatcherId>,
    /// True if any watcher did not acknowledge in time (librados returned ETIMEDOUT).
    pub timed_out: bool,
}

/// Identifies one watch. A client may have several.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct WatcherId {
    /// Global id of the watching client.
    pub client: u64,
    /// The cookie of the watch within that client.
    pub cookie: u64,
}

/// One watcher's acknowledgement of a notify.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct NotifyAck {
    /// The watcher that acknowledged.
    pub watcher: WatcherId,
    /// The payload of the acknowledgement.
    pub payload: Bytes,
}

impl NotifyReply {
    /// Decodes the format documented at `rados_notify2`: a le32 count of acks, each (le64 client, le64 cookie, le32
    /// length, payload); then a le32 count of timeouts, each (le64 client, le64 cookie).
    fn decode(mut bytes: &[u8]) -> Option<NotifyReply> {
        let mut reply = NotifyReply::default();
        for _ in 0..take_u32(&mut bytes)? {
            let watcher = WatcherId { client: take_u64(&mut bytes)?, cookie: take_u64(&mut bytes)? };
            let len = usize::try_from(take_u32(&mut bytes)?).ok()?;
            let (payload, rest) = bytes.split_at_checked(len)?;
            bytes = rest;
            reply.acks.push(NotifyAck { watcher, payload: Bytes::copy_from_slice(payload) });
        }
        for _ in 0..take_u32(&mut bytes)? {
            reply.timeouts.push(WatcherId { client: take_u64(&mut bytes)?, cookie: take_u64(&mut bytes)? });
        }
        Some(reply)
    }
}

fn take_u32(bytes: &mut &[u8]) -> Option<u32> {
    let (head, rest) = bytes.split_first_chunk()?;
    *bytes = rest;
    Some(u32::from_le_bytes(*head))
}

fn take_u64(bytes: &mut &[u8]) -> Option<u64> {
    let (head, rest) = bytes.split_first_chunk()?;
    *bytes = rest;
    Some(u64::from_le_bytes(*head))
}

/// The memory that librados accesses while a notify is in flight.
struct NotifyState {
    oid: CString,
    payload: Bytes,
    /// The slot in which librados stores the reply. A one-element `Vec`, so that its heap address is stable.
    reply: Vec<RawReply>,
    _pool: Arc<pool::Inner>,
}

struct RawReply {
    data: *mut std::ffi::c_char,
    len: usize,
}

// SAFETY: a plain buffer from malloc, used by one thread at a time.
unsafe impl Send for RawReply {}

impl RawReply {
    fn take(&mut self) -> Vec<u8> {
        let data = std::mem::replace(&mut self.data, std::ptr::null_mut());
        // SAFETY: librados left null or `len` bytes from malloc here. The pointer was reset above, so it is freed once.
        unsafe { cluster::take_bytes(data, self.len) }
    }
}

impl Drop for RawReply {
    fn drop(&mut self) {
        drop(self.take());
    }
}

impl Pool {
    /// Watches an object, which must exist. `timeout` (whole seconds, at least 1) is how long the OSD keeps the watch
    /// of an unresponsive client, and so the longest that a notify waits for a dead watcher.
    ///
    /// # Errors
    /// ENOENT for a missing object; any other error from librados.
    pub async fn watch(&self, oid: &str, timeout: Duration) -> Result<Watch> {
        self.watch_with(oid, timeout, None).await
    }

    pub(crate) async fn watch_with(
        &self,
        oid: &str,
        timeout: Duration,
        handler: Option<Handler>,
    ) -> Result<Watch> {
        let (pool, object) = (self.inner.clone(), oid);
        let oid = name_cstring("object name", oid)?;
        let timeout_s = u32::try_from(timeout.as_secs()).unwrap_or(u32::MAX).max(1);
        self.blocking_on("rados_watch3", object, Access::Write, move || {
            let (sender, events) = mpsc::channel(EVENTS_MAX);
            let shared = Arc::new(Shared { handler, pool, oid, events: sender, lost: AtomicU64::new(0) });
            let arg = Arc::into_raw(shared.clone());
            let mut cookie = 0;
            // SAFETY: the ioctx is live, the name is NUL-terminated, and `arg` has the type that both callbacks expect.
            let rc = unsafe {
                sys::rados_watch3(
                    shared.pool.raw(),
                    shared.oid.as_ptr(),
                    &mut cookie,
                    Some(on_notify),
                    Some(on_error),
                    timeout_s,
                    arg.cast_mut().cast(),
                )
            };
            if rc != 0 {
                // librados has cancelled the watch, but a callback may already be queued.
                // SAFETY: the handle is live. After the flush no callback uses the reference, which is released once.
                unsafe {
                    sys::rados_watch_flush(shared.pool.cluster().inner.raw());
                    drop(Arc::from_raw(arg));
                }
                check("rados_watch3", &shared.oid.to_string_lossy(), rc)?;
            }
            Ok(Watch { events, shared, registration: Some(Registration { cookie, arg }) })
        })
        .await
    }

    /// Notifies all watchers of an object and waits until each has acknowledged or `timeout` (rounded up to whole
    /// seconds, at least 1) expires. A watcher that does not acknowledge is listed in the reply and causes no error.
    ///
    /// # Errors
    /// ENOENT for a missing object; any other error from librados.
    pub async fn notify(
        &self,
        oid: &str,
        payload: impl Into<Bytes>,
        timeout: Duration,
    ) -> Result<NotifyReply> {
        const OP: &str = "rados_aio_notify";
        let _pending = crate::rados::pending::Pending::begin(OP);
        let request = self.start_notify(oid, payload.into(), timeout)?;
        let held = timeout.saturating_add(NOTIFY_ROUNDING);
        let mut done = self.await_once(OP, oid, (Access::Read, Probing::After(held)), request).await?;
        let bytes = done.state.reply.first_mut().map(RawReply::take).unwrap_or_default();
        if done.rc != -libc::ETIMEDOUT {
            check(OP, oid, done.rc)?;
        } else if bytes.is_empty() {
            return Err(Error::Os { op: OP, object: oid.into(), errno: Errno::ETIMEDOUT });
        }
        let mut reply = NotifyReply::decode(&bytes)
            .ok_or_else(|| Error::Malformed { object: oid.into(), what: "notify reply" })?;
        reply.timed_out = done.rc == -libc::ETIMEDOUT;
        Ok(reply)
    }

    fn start_notify(
        &self,
        oid: &str,
        payload: Bytes,
        timeout: Duration,
    ) -> Result<aio::Request<NotifyState>> {
        if payload.len() > NOTIFY_MAX_BYTES {
            return Err(Error::InvalidArgument { what: "notify payload" });
        }
        // librados truncates the timeout to whole seconds, and treats 0 as the OSD's default of 30 s.
        let timeout_s = timeout.as_secs() + u64::from(timeout.subsec_nanos() > 0);
        let timeout_ms = timeout_s.clamp(1, u64::from(u32::MAX)) * 1000;
        let mut state = NotifyState {
            oid: name_cstring("object name", oid)?,
            payload,
            reply: vec![RawReply { data: std::ptr::null_mut(), len: 0 }],
            _pool: self.inner.clone(),
        };
        let (io, c_oid) = (self.inner.raw(), state.oid.as_ptr());
        let (data, len) = (state.payload.as_ptr(), state.payload.len() as c_int);
        let reply = state.reply.as_mut_ptr();
        aio::start(self, state, |completion| {
            // SAFETY: the state keeps the ioctx, name, payload and reply slot at stable heap addresses until
            // completion.
            unsafe {
                sys::rados_aio_notify(
                    io,
                    c_oid,
                    completion,
                    data.cast(),
                    len,
                    timeout_ms,
                    &raw mut (*reply).data,
                    &raw mut (*reply).len,
                )
            }
        })
        .map_err(|rc| Error::Os {
            op: "rados_aio_notify",
            object: oid.into(),
            errno: Errno::from_raw(rc),
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn encoded() -> Vec<u8> {
        let mut bytes = Vec::new();
        bytes.extend(2u32.to_le_bytes());
        for (client, cookie, payload) in [(4711u64, 94u64, &b"ack-0"[..]), (4712, 95, b"")] {
            bytes.extend(client.to_le_bytes());
            bytes.extend(cookie.to_le_bytes());
            bytes.extend(u32::try_from(payload.len()).unwrap().to_le_bytes());
            bytes.extend(payload);
        }
        bytes.extend(1u32.to_le_bytes());
        bytes.extend(4713u64.to_le_bytes());
        bytes.extend(96u64.to_le_bytes());
        bytes
    }

    #[test]
    fn notify_reply_decodes_into_acks_and_timed_out_watchers() {
        let reply = NotifyReply::decode(&encoded()).unwrap();
        assert_eq!(reply.acks.len(), 2);
        assert_eq!(reply.acks[0].watcher, WatcherId { client: 4711, cookie: 94 });
        assert_eq!(&reply.acks[0].payload[..], b"ack-0");
        assert!(reply.acks[1].payload.is_empty());
        assert_eq!(reply.timeouts, [WatcherId { client: 4713, cookie: 96 }]);
    }

    #[test]
    fn truncated_notify_reply_is_rejected() {
        let bytes = encoded();
        for len in 0..bytes.len() {
            assert_eq!(NotifyReply::decode(&bytes[..len]), None, "{len}");
        }
        // A reply that claims 2^32 - 1 entries must be rejected without allocating memory for them.
        assert_eq!(NotifyReply::decode(&u32::MAX.to_le_bytes()), None);
    }
}
