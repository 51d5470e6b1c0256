//! Submission side of the data path: asynchronous reads and writes on an open image.
//!
//! Each operation is submitted immediately, without taking a lock, and completes exactly once on the given queue. If
//! the call returns a [`SubmitError`], nothing was started and nothing will complete. Dropping a future, queue or image
//! never frees the buffers of an in-flight operation.
//!
//! **Overlapping writes that are in flight together are not ordered**, even from a single client. With two librbd
//! threads, about 2 % of overlapping writes were applied out of order. With one thread, the first write to a new object
//! can still be overtaken while it waits for the object map. To order two writes, wait for the first to complete before
//! submitting the second.
//!
//! In the handle of an LU's owner, a change can wait [before its submission](crate::maintenance::write_hold) and
//! [before its completion](crate::maintenance::rebuild).
//!
//! This module guards against two librbd pitfalls: a write past the end of the image is clipped and reported as
//! successful, and an operation that is rejected on submission never completes.

use lusd_completion::{Op, OpBuffers, finish};
use std::ffi::c_void;
use std::ops::Range;
use std::sync::Arc;

use bytes::{Bytes, BytesMut};
use lusd_ceph_sys as sys;
use smallvec::SmallVec;
use tokio::sync::oneshot;

use crate::maintenance::header_watch::HeaderWatch;
use crate::maintenance::write_hold::Admission;
use crate::rbd::image::Inner;
use crate::{CompletionQueue, Errno, Image};

/// Maximum length of a read or write. The SCSI layer enforces a much lower limit of a few MiB.
pub const IO_MAX_BYTES: usize = 64 << 20;
/// Maximum length of a discard, write_zeroes or write_same. librbd issues all object requests of an operation at once,
/// which is 256 with 4 MiB objects.
pub const RANGE_MAX_BYTES: u64 = 1 << 30;
/// Maximum number of buffers in one write (IOV_MAX).
pub const WRITE_MAX_BUFFERS: usize = 1024;

/// An operation could not be submitted. No completion will be posted for it.
#[derive(Debug, thiserror::Error)]
#[error("not submitted: {errno}")]
pub struct SubmitError {
    /// [`Errno::ERANGE`] if the range extends past the end of the image. [`Errno::EINVAL`] if it is empty or too long,
    /// the buffer is too small, or the pattern does not divide it. Otherwise librbd's error.
    pub errno: Errno,
    /// The operation's buffers, returned to the caller.
    pub buffers: OpBuffers,
}

type Callback = extern "C" fn(sys::rbd_completion_t, *mut c_void);

/// The argument of librbd's callback for an observed operation. Any other operation is the argument itself.
struct Observed<F> {
    op: *mut Op,
    observer: F,
    /// The image and the range of a change. `op` keeps the image alive.
    change: Option<(*const Inner, Range<u64>)>,
}

/// A held submission. Its pointers refer to memory that it owns, or that its operation owns.
struct Held<F>(F);

// SAFETY: the operation and its observer are Send, and the submission is their only user.
unsafe impl<F> Send for Held<F> {}

impl<F: FnOnce()> Held<F> {
    fn run(self) {
        self.0();
    }
}

/// The argument of librbd's callback for an operation whose result goes to a future.
struct Awaited {
    sender: oneshot::Sender<Result<Vec<u8>, Errno>>,
    /// The destination of a read. It is empty for other operations.
    buffer: Vec<u8>,
    /// Keeps the image open. Dropping the last reference closes it on a background thread.
    image: Image,
    /// The range of a change.
    change: Option<Range<u64>>,
}

/// Hides the type of the closure in an [`Observed`].
trait Observer {
    /// Stores the operation, and returns the callback that takes this value as its argument.
    fn attach(&mut self, op: *mut Op) -> Callback;

    /// Marks the operation as a change of this range of `image`.
    fn set_change(&mut self, _image: *const Inner, _range: Range<u64>) {}
}

impl<F: FnOnce(Result<(), Errno>) + Send> Observer for Observed<F> {
    fn attach(&mut self, op: *mut Op) -> Callback {
        self.op = op;
        complete_observed::<F>
    }

    fn set_change(&mut self, image: *const Inner, range: Range<u64>) {
        self.change = Some((image, range));
    }
}

/// The argument of librbd's callback for a read whose data is inspected before it completes.
struct Inspected<F> {
    op: *mut Op,
    inspector: F,
}

impl<F: FnOnce(FinishedRead) + Send> Observer for Inspected<F> {
    fn attach(&mut self, op: *mut Op) -> Callback {
        self.op = op;
        complete_inspected::<F>
    }
}

/// A successful read of [`Image::read_inspected`], which has not completed on its queue yet.
pub struct FinishedRead {
    op: Box<Op>,
    data: *const u8,
    len: usize,
}

// SAFETY: `data` points into the heap buffer of `op`, which is Send, and which librbd no longer uses.
unsafe impl Send for FinishedRead {}

impl FinishedRead {
    /// The bytes that librbd has read.
    pub fn data(&self) -> &[u8] {
        // SAFETY: librbd has initialized `len` bytes at `data`, in a buffer that `op` owns.
        unsafe { std::slice::from_raw_parts(self.data, self.len) }
    }

    /// Completes the read with its data, or with an error instead.
    pub fn complete(self, result: Result<(), Errno>) {
        let result = result.map_or_else(|errno| -(errno.raw() as isize), |()| self.len as isize);
        // SAFETY: the operation is ours, has not been finished, and has `len` initialized bytes.
        unsafe { finish(Box::into_raw(self.op), result) }
    }
}

/// The number under which an operation completes on its queue, and optionally an observer of the completion.
pub struct Token {
    token: u64,
    observer: Option<Box<dyn Observer>>,
}

impl Token {
    /// `observer` is told the operation's result before the completion is posted. It runs on a librbd thread,
    /// so it must not block. If the operation cannot be submitted, the observer is dropped without a call.
    pub fn observed(token: u64, observer: impl FnOnce(Result<(), Errno>) + Send + 'static) -> Self {
        Self { token, observer: Some(observed(observer)) }
    }
}

fn observed(observer: impl FnOnce(Result<(), Errno>) + Send + 'static) -> Box<dyn Observer> {
    Box::new(Observed { op: std::ptr::null_mut(), observer, change: None })
}

impl From<u64> for Token {
    fn from(token: u64) -> Self {
        Self { token, observer: None }
    }
}

impl Image {
    /// Reads `len` bytes at `offset` and appends them to `buf`, whose spare capacity must be at least `len`.
    ///
    /// # Errors
    /// See [`SubmitError`].
    pub fn read(
        &self,
        queue: &Arc<CompletionQueue>,
        token: impl Into<Token>,
        offset: u64,
        buf: BytesMut,
        len: usize,
    ) -> Result<(), SubmitError> {
        let Token { token, observer } = token.into();
        if len > IO_MAX_BYTES || buf.capacity() - buf.len() < len {
            return Err(SubmitError { errno: Errno::EINVAL, buffers: OpBuffers::Read(buf) });
        }
        if let Err(errno) = self.check_range(offset, len as u64) {
            return Err(SubmitError { errno, buffers: OpBuffers::Read(buf) });
        }
        let mut op = Op::new(queue, token, Some(self.inner.clone()), OpBuffers::Read(buf), len);
        let data = op.read_ptr();
        // SAFETY: the operation owns `len` writable bytes at `data` until it completes; the range is inside the image.
        self.submit(op, observer, |image, completion| unsafe {
            sys::rbd_aio_read(image, offset, len, data.cast(), completion)
        })
    }

    /// Like [`Image::read`], but a successful read goes to `inspector`, which must complete it. `inspector` runs on a
    /// librbd thread, so it must not block.
    ///
    /// # Errors
    /// See [`SubmitError`].
    pub fn read_inspected(
        &self,
        queue: &Arc<CompletionQueue>,
        token: u64,
        (offset, len): (u64, usize),
        buf: BytesMut,
        inspector: impl FnOnce(FinishedRead) + Send + 'static,
    ) -> Result<(), SubmitError> {
        let observer = Box::new(Inspected { op: std::ptr::null_mut(), inspector });
        self.read(queue, Token { token, observer: Some(observer) }, offset, buf, len)
    }

    /// Writes the concatenation of `data` at `offset`. librbd copies the data first (see `rbd_disable_zero_copy_writes`
    /// in the image client options).
    ///
    /// # Errors
    /// See [`SubmitError`].
    pub fn write(
        &self,
        queue: &Arc<CompletionQueue>,
        token: impl Into<Token>,
        offset: u64,
        data: SmallVec<[Bytes; 2]>,
    ) -> Result<(), SubmitError> {
        let Token { token, observer } = token.into();
        let len: usize = data.iter().map(Bytes::len).sum();
        let errno = if len > IO_MAX_BYTES || data.len() > WRITE_MAX_BUFFERS {
            Err(Errno::EINVAL)
        } else {
            self.check_range(offset, len as u64)
        };
        if let Err(errno) = errno {
            return Err(SubmitError { errno, buffers: OpBuffers::Write(data) });
        }
        if let [part] = &data[..] {
            let part = part.as_ptr();
            let op = Op::new(queue, token, Some(self.inner.clone()), OpBuffers::Write(data), 0);
            // SAFETY: the operation owns `len` bytes at `part` until it completes; the range is inside the image.
            return self.submit_change(
                op,
                observer,
                offset..offset + len as u64,
                move |image, completion| unsafe {
                    sys::rbd_aio_write2(image, offset, len, part.cast(), completion, 0)
                },
            );
        }
        let parts: SmallVec<[libc::iovec; 8]> = data
            .iter()
            .filter(|part| !part.is_empty())
            .map(|part| libc::iovec { iov_base: part.as_ptr().cast_mut().cast(), iov_len: part.len() })
            .collect();
        let op = Op::new(queue, token, Some(self.inner.clone()), OpBuffers::Write(data), 0);
        // SAFETY: librbd reads the iovec array only during the call. The operation owns the buffers until it completes,
        // and librbd does not write to them.
        self.submit_change(op, observer, offset..offset + len as u64, move |image, completion| unsafe {
            sys::rbd_aio_writev(image, parts.as_ptr(), parts.len() as i32, offset, completion)
        })
    }

    /// Completes when all previously submitted writes are on the OSDs. There is no cache, so completed writes are
    /// already durable, but a flush still detects a lost lock.
    ///
    /// # Errors
    /// See [`SubmitError`].
    pub fn flush(&self, queue: &Arc<CompletionQueue>, token: impl Into<Token>) -> Result<(), SubmitError> {
        let Token { token, observer } = token.into();
        let op = Op::new(queue, token, Some(self.inner.clone()), OpBuffers::None, 0);
        // SAFETY: live handle.
        self.submit(op, observer, |image, completion| unsafe { sys::rbd_aio_flush(image, completion) })
    }

    /// Like [`Image::flush`], but the result goes to the returned future.
    pub(crate) fn flush_awaited(
        &self,
    ) -> Result<impl Future<Output = Result<Vec<u8>, Errno>> + Send + use<>, Errno> {
        // SAFETY: live handle.
        self.submit_with_buffer(Vec::new(), &|image, completion| unsafe {
            sys::rbd_aio_flush(image, completion)
        })
    }

    /// Deallocates a range, best effort. librbd skips any part that does not cover whole units of
    /// `rbd_discard_granularity_bytes` (64 KiB), so a smaller discard succeeds and **does nothing**. Use
    /// [`Image::write_zeroes`] if the range must read as zeroes afterwards.
    ///
    /// # Errors
    /// See [`SubmitError`].
    pub fn discard(
        &self,
        queue: &Arc<CompletionQueue>,
        token: u64,
        offset: u64,
        len: u64,
    ) -> Result<(), SubmitError> {
        self.check_long_range(offset, len)?;
        let op = Op::new(queue, token, Some(self.inner.clone()), OpBuffers::None, 0);
        // SAFETY: live handle, a range inside the image.
        self.submit_change(op, None, offset..offset + len, move |image, completion| unsafe {
            sys::rbd_aio_discard(image, offset, len, completion)
        })
    }

    /// Zeroes a range of any length and alignment. Deallocates it where possible, or allocates it if `thick` is set.
    ///
    /// # Errors
    /// See [`SubmitError`].
    pub fn write_zeroes(
        &self,
        queue: &Arc<CompletionQueue>,
        token: impl Into<Token>,
        offset: u64,
        len: u64,
        thick: bool,
    ) -> Result<(), SubmitError> {
        let Token { token, observer } = token.into();
        self.check_long_range(offset, len)?;
        let flags = if thick { sys::RBD_WRITE_ZEROES_FLAG_THICK_PROVISION } else { 0 };
        let op = Op::new(queue, token, Some(self.inner.clone()), OpBuffers::None, 0);
        // SAFETY: live handle, a range inside the image.
        self.submit_change(op, observer, offset..offset + len, move |image, completion| unsafe {
            sys::rbd_aio_write_zeroes(image, offset, len as usize, completion, flags, 0)
        })
    }

    /// Like [`Image::write_zeroes`], but the result goes to the returned future. Dropping that cancels nothing.
    ///
    /// # Errors
    /// As [`SubmitError::errno`].
    pub fn zero(
        &self,
        offset: u64,
        len: u64,
        thick: bool,
    ) -> Result<impl Future<Output = Result<(), Errno>> + Send + use<>, Errno> {
        self.check_long_range(offset, len).map_err(|error| error.errno)?;
        let flags = if thick { sys::RBD_WRITE_ZEROES_FLAG_THICK_PROVISION } else { 0 };
        // SAFETY: live handle, a range inside the image.
        self.submit_awaited(
            offset..offset + len,
            Box::new(move |image, completion| unsafe {
                sys::rbd_aio_write_zeroes(image, offset, len as usize, completion, flags, 0)
            }),
        )
    }

    /// Copies the object at `offset` up from the parent if it is missing, in one request that changes no data. librbd does
    /// that before a compare-and-write, which here replaces one byte with itself or fails.
    ///
    /// With journaling, use `lusd_safeguards::copy_up_directly`. A replay that is shutting down dereferences a null completion for a
    /// compare-and-write (`journal::Replay::handle_event`), in the next owner or in rbd-mirror.
    ///
    /// # Errors
    /// As [`SubmitError::errno`].
    pub fn copy_up(
        &self,
        offset: u64,
    ) -> Result<impl Future<Output = Result<(), Errno>> + Send + use<>, Errno> {
        self.check_range(offset, 1)?;
        let byte = c"\x01".as_ptr();
        // SAFETY: live handle, a static buffer, and an offset inside the image. The pointer for a mismatch may be null.
        let compared = self.submit_awaited(
            offset..offset + 1,
            Box::new(move |image, completion| unsafe {
                sys::rbd_aio_compare_and_write(
                    image,
                    offset,
                    1,
                    byte,
                    byte,
                    completion,
                    std::ptr::null_mut(),
                    0,
                ) as i32
            }),
        )?;
        Ok(async { compared.await.or_else(|errno| if errno == Errno::EILSEQ { Ok(()) } else { Err(errno) }) })
    }

    fn submit_awaited(
        &self,
        range: Range<u64>,
        call: Box<dyn FnOnce(sys::rbd_image_t, sys::rbd_completion_t) -> i32>,
    ) -> Result<impl Future<Output = Result<(), Errno>> + Send + use<>, Errno> {
        let (sender, receiver) = oneshot::channel();
        let awaited = Awaited { sender, buffer: Vec::new(), image: self.clone(), change: Some(range) };
        match self.admit_change() {
            Err(watch) => defer(watch, move || {
                if let Err((awaited, errno)) = awaited.start(call) {
                    let _ = awaited.sender.send(Err(errno));
                }
            }),
            Ok(_admission) => awaited.start(call).map_err(|(_, errno)| errno)?,
        }
        Ok(async { receiver.await.unwrap_or(Err(Errno::ECANCELED)).map(drop) })
    }

    /// Keeps `buffer` alive until the read completes, and returns the part that librbd has filled.
    pub(crate) fn submit_with_buffer(
        &self,
        buffer: Vec<u8>,
        call: &dyn Fn(sys::rbd_image_t, sys::rbd_completion_t) -> i32,
    ) -> Result<impl Future<Output = Result<Vec<u8>, Errno>> + Send + use<>, Errno> {
        let (sender, receiver) = oneshot::channel();
        Awaited { sender, buffer, image: self.clone(), change: None }
            .start(call)
            .map_err(|(_, errno)| errno)?;
        Ok(async { receiver.await.unwrap_or(Err(Errno::ECANCELED)) })
    }

    /// Fills a range with a pattern, whose length must divide `len`. A pattern of zeroes becomes a thin [`Image::write_zeroes`].
    ///
    /// # Errors
    /// See [`SubmitError`].
    pub fn write_same(
        &self,
        queue: &Arc<CompletionQueue>,
        token: impl Into<Token>,
        offset: u64,
        len: u64,
        pattern: Bytes,
    ) -> Result<(), SubmitError> {
        let Token { token, observer } = token.into();
        let errno = if pattern.is_empty()
            || pattern.len() > IO_MAX_BYTES
            || !len.is_multiple_of(pattern.len() as u64)
        {
            Err(Errno::EINVAL)
        } else {
            self.check_long_range(offset, len).map_err(|error| error.errno)
        };
        let (data, data_len) = (pattern.as_ptr(), pattern.len());
        let buffers = OpBuffers::Write(smallvec::smallvec![pattern]);
        if let Err(errno) = errno {
            return Err(SubmitError { errno, buffers });
        }
        let op = Op::new(queue, token, Some(self.inner.clone()), buffers, 0);
        // SAFETY: the operation owns the pattern until it completes; the range is inside the image.
        self.submit_change(op, observer, offset..offset + len, move |image, completion| unsafe {
            sys::rbd_aio_writesame(image, offset, len as usize, data.cast(), data_len, completion, 0)
        })
    }

    fn check_range(&self, offset: u64, len: u64) -> Result<(), Errno> {
        if len == 0 {
            return Err(Errno::EINVAL);
        }
        match offset.checked_add(len) {
            Some(end) if end <= self.inner.size() => Ok(()),
            _ => Err(Errno::ERANGE),
        }
    }

    fn check_long_range(&self, offset: u64, len: u64) -> Result<(), SubmitError> {
        let errno = if len > RANGE_MAX_BYTES { Err(Errno::EINVAL) } else { self.check_range(offset, len) };
        errno.map_err(|errno| SubmitError { errno, buffers: OpBuffers::None })
    }

    /// Whether a snapshot holds new changes back now.
    pub fn holds_writes(&self) -> bool {
        self.admit_change().is_err()
    }

    /// If a snapshot holds new changes back now, returns a future that completes when it lets them pass.
    pub fn end_of_hold(&self) -> Option<impl Future<Output = ()> + Send + use<>> {
        let (sender, ended) = oneshot::channel::<()>();
        defer(self.admit_change().err()?, move || drop(sender));
        Some(async { ended.await.unwrap_or_default() })
    }

    /// Lets a change pass to librbd. The error is the header watch, if that holds new changes.
    #[inline]
    fn admit_change(&self) -> Result<Option<Admission<'_>>, &HeaderWatch> {
        self.inner.header_watch.get().map(|watch| watch.hold.admit().ok_or(&**watch)).transpose()
    }

    fn submit_change(
        &self,
        op: Box<Op>,
        observer: Option<Box<dyn Observer>>,
        range: Range<u64>,
        call: impl FnOnce(sys::rbd_image_t, sys::rbd_completion_t) -> i32 + 'static,
    ) -> Result<(), SubmitError> {
        let mut observer = observer.unwrap_or_else(|| observed(|_| ()));
        observer.set_change(Arc::as_ptr(&self.inner), range);
        let watch = match self.admit_change() {
            Ok(_admission) => return self.submit(op, Some(observer), call),
            Err(watch) => watch,
        };
        let image = self.clone();
        defer(watch, move || {
            if let Err((op, rc)) = image.start(op, Some(observer), call) {
                op.end(rc as isize);
            }
        });
        Ok(())
    }

    fn submit(
        &self,
        op: Box<Op>,
        observer: Option<Box<dyn Observer>>,
        call: impl FnOnce(sys::rbd_image_t, sys::rbd_completion_t) -> i32,
    ) -> Result<(), SubmitError> {
        self.start(op, observer, call)
            .map_err(|(op, rc)| SubmitError { errno: Errno::from_raw(rc), buffers: op.into_buffers() })
    }

    /// Passes an operation to librbd. If librbd rejects it, returns it with the return code.
    fn start(
        &self,
        op: Box<Op>,
        mut observer: Option<Box<dyn Observer>>,
        call: impl FnOnce(sys::rbd_image_t, sys::rbd_completion_t) -> i32,
    ) -> Result<(), (Box<Op>, i32)> {
        let op = Box::into_raw(op);
        let callback = observer.as_mut().map_or(complete as Callback, |observer| observer.attach(op));
        let observer = observer.map(Box::into_raw);
        let argument: *mut c_void = observer.map_or(op.cast(), |observer| observer.cast());
        let mut completion: sys::rbd_completion_t = std::ptr::null_mut();
        // SAFETY: the callback runs once and takes ownership of `op` and `observer`.
        let mut rc = unsafe { sys::rbd_aio_create_completion(argument, Some(callback), &mut completion) };
        if rc == 0 {
            // `op` may complete and be freed on another thread before this call returns, so it must not be touched
            // after a successful submit.
            rc = call(self.inner.raw(), completion);
            if rc == 0 {
                return Ok(());
            }
            // SAFETY: librbd rejected the operation, so we still own the completion.
            unsafe { sys::rbd_aio_release(completion) };
        }
        // SAFETY: librbd will not call back, so we still own `op` and `observer`.
        let (op, _observer) =
            unsafe { (Box::from_raw(op), observer.map(|observer| Box::from_raw(observer))) };
        Err((op, rc))
    }
}

impl Awaited {
    /// Passes the operation to librbd. If librbd rejects it, returns it with the error.
    fn start(
        self,
        call: impl FnOnce(sys::rbd_image_t, sys::rbd_completion_t) -> i32,
    ) -> Result<(), (Box<Self>, Errno)> {
        // The operation can complete and drop its reference before `call` returns.
        let image = self.image.clone();
        let awaited = Box::into_raw(Box::new(self));
        let mut completion: sys::rbd_completion_t = std::ptr::null_mut();
        // SAFETY: the callback runs once and takes ownership of `awaited`, unless librbd rejects the operation.
        unsafe {
            let mut rc =
                sys::rbd_aio_create_completion(awaited.cast(), Some(complete_awaited), &mut completion);
            if rc == 0 {
                rc = call(image.inner.raw(), completion);
                if rc != 0 {
                    sys::rbd_aio_release(completion);
                }
            }
            if rc == 0 { Ok(()) } else { Err((Box::from_raw(awaited), Errno::from_raw(rc))) }
        }
    }
}

#[cold]
fn defer(watch: &HeaderWatch, submit: impl FnOnce() + 'static) {
    let held = Held(submit);
    watch.hold.defer(Box::new(move || held.run()));
}

/// Returns the header watch of `image` if a completed change must be [checked](check_then).
#[inline]
fn checking_watch(image: &Inner) -> Option<&Arc<HeaderWatch>> {
    image.header_watch.get().filter(|watch| watch.rebuilds.may_be_running())
}

/// Checks a change in the stored object map, and then passes its result to `complete`. A failed change is checked too,
/// because it may have created an object.
#[cold]
fn check_then(
    watch: Arc<HeaderWatch>,
    range: Range<u64>,
    result: isize,
    complete: impl FnOnce(isize) + Send + 'static,
) {
    let preparation = watch.rebuilds.prepare_check();
    watch.runtime.clone().spawn(async move {
        let checked = watch.rebuilds.check(range).await;
        drop(preparation);
        complete(checked.map_or_else(|error| -(error.errno().raw() as isize), |()| result));
    });
}

/// Completion callback, called on a librbd thread once per submitted operation. Does not panic; a panic would abort the
/// process instead of unwinding into C++.
extern "C" fn complete(completion: sys::rbd_completion_t, op: *mut c_void) {
    // SAFETY: `completion` is live during its callback, and is released exactly once, here. `op` is the operation that
    // was leaked for it, and librbd is done with that.
    unsafe {
        let result = sys::rbd_aio_get_return_value(completion);
        sys::rbd_aio_release(completion);
        finish(op.cast(), result);
    }
}

/// Like [`complete`], and calls the observer first.
extern "C" fn complete_observed<F: FnOnce(Result<(), Errno>)>(
    completion: sys::rbd_completion_t,
    arg: *mut c_void,
) {
    // SAFETY: `arg` is the box that was leaked for this completion, and `attach` chose this callback for its type.
    let Observed { op, observer, change } = *unsafe { Box::from_raw(arg.cast::<Observed<F>>()) };
    // SAFETY: `completion` is live during its callback.
    let result = unsafe { sys::rbd_aio_get_return_value(completion) };
    observer(to_result(result));
    if let Some((image, range)) = change
        // SAFETY: `op` keeps the image alive.
        && let Some(watch) = checking_watch(unsafe { &*image }).cloned()
    {
        // SAFETY: `completion` is released exactly once, here. librbd is done with the operation that was leaked for it.
        let op = unsafe {
            sys::rbd_aio_release(completion);
            Box::from_raw(op)
        };
        return check_then(watch, range, result, move |result| op.end(result));
    }
    complete(completion, op.cast());
}

/// Completion callback of [`Image::read_inspected`].
extern "C" fn complete_inspected<F: FnOnce(FinishedRead)>(
    completion: sys::rbd_completion_t,
    arg: *mut c_void,
) {
    // SAFETY: `arg` is the box that was leaked for this completion, and `attach` chose this callback for its type.
    // `completion` is live during its callback, and is released exactly once, here. `op` is the operation that was leaked
    // for it, and librbd is done with that.
    let (result, mut op, inspector) = unsafe {
        let Inspected { op, inspector } = *Box::from_raw(arg.cast::<Inspected<F>>());
        let result = sys::rbd_aio_get_return_value(completion);
        sys::rbd_aio_release(completion);
        (result, Box::from_raw(op), inspector)
    };
    match usize::try_from(result).ok().filter(|len| *len <= op.read_len()) {
        Some(len) => inspector(FinishedRead { data: op.read_ptr(), op, len }),
        // The queue reports a length beyond the buffer as an error.
        None => op.end(result),
    }
}

/// Completion callback of [`Image::zero`], [`Image::copy_up`] and [`Image::read_at`].
extern "C" fn complete_awaited(completion: sys::rbd_completion_t, arg: *mut c_void) {
    // SAFETY: `completion` is live during its callback, and is released exactly once, here. `arg` is the box that was
    // leaked for it.
    let (result, Awaited { sender, mut buffer, image, change }) = unsafe {
        let result = sys::rbd_aio_get_return_value(completion);
        sys::rbd_aio_release(completion);
        (result, *Box::from_raw(arg.cast::<Awaited>()))
    };
    let check = change.and_then(|range| Some((checking_watch(&image.inner)?.clone(), range)));
    let complete = move |result: isize| {
        buffer.truncate(result.unsigned_abs());
        let _ = sender.send(to_result(result).map(|()| buffer));
        drop(image);
    };
    match check {
        Some((watch, range)) => check_then(watch, range, result, complete),
        None => complete(result),
    }
}

fn to_result(returned: isize) -> Result<(), Errno> {
    if returned >= 0 { Ok(()) } else { Err(Errno::from_raw(i32::try_from(returned).unwrap_or(i32::MIN))) }
}
