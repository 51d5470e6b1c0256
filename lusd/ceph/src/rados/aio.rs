//! librados completions as futures.
//!
//! The buffers that librados uses during an operation live in a boxed state, which the operation owns and returns on
//! completion. The state is freed when the operation completes, even if its [`Request`] is dropped earlier.

use std::{
    ffi::{c_int, c_void},
    pin::Pin,
    ptr,
    task::{Context, Poll},
};

use lusd_ceph_sys as sys;
use tokio::sync::oneshot;

use crate::Pool;

/// A completed operation and its state.
pub(crate) struct Done<S> {
    /// The librados return code: zero or positive on success, otherwise a negated errno.
    pub(crate) rc: c_int,
    /// Object version after a write, or at the time of a read. Meaningless if the operation failed.
    pub(crate) version: u64,
    pub(crate) state: S,
}

struct Pending<S> {
    state: S,
    sender: oneshot::Sender<Done<S>>,
}

/// An operation in flight. Resolves to `None` if librados never calls back.
pub(crate) struct Request<S> {
    pool: Pool,
    completion: sys::rados_completion_t,
    receiver: oneshot::Receiver<Done<S>>,
    cancels: bool,
}

// SAFETY: a completion has its own lock, and may be cancelled and released on any thread.
unsafe impl<S: Send> Send for Request<S> {}

impl<S> Request<S> {
    /// Makes a drop cancel the operation: librados forgets it, but an OSD may still execute it. librados cannot cancel
    /// a notify.
    pub(crate) fn cancel_on_drop(mut self) -> Self {
        self.cancels = true;
        self
    }
}

impl<S> Future for Request<S> {
    type Output = Option<Done<S>>;

    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Self::Output> {
        let done = std::task::ready!(Pin::new(&mut self.receiver).poll(cx));
        self.cancels = false;
        Poll::Ready(done.ok())
    }
}

impl<S> Drop for Request<S> {
    fn drop(&mut self) {
        // SAFETY: the ioctx and the completion are live, and the completion is released once. librados holds its own
        // reference until the callback has run, and ignores the cancellation of an operation that has completed.
        unsafe {
            if self.cancels {
                sys::rados_aio_cancel(self.pool.inner.raw(), self.completion);
            }
            sys::rados_aio_release(self.completion);
        }
    }
}

/// Starts an asynchronous operation. `submit` passes the completion to librados and returns its return code; non-zero
/// means that nothing was started and no callback will run. Pointers given to librados must stay valid when `state` is
/// moved, so they must point into its heap allocations.
pub(crate) fn start<S: Send + 'static>(
    pool: &Pool,
    state: S,
    submit: impl FnOnce(sys::rados_completion_t) -> c_int,
) -> Result<Request<S>, c_int> {
    let (sender, receiver) = oneshot::channel();
    let pending = Box::into_raw(Box::new(Pending { state, sender }));
    let mut completion: sys::rados_completion_t = ptr::null_mut();
    // SAFETY: the callback matches the type behind `pending`. It runs once and takes ownership of the box.
    let rc =
        unsafe { sys::rados_aio_create_completion2(pending.cast(), Some(finished::<S>), &mut completion) };
    if rc != 0 {
        // SAFETY: no completion was created, so we still own `pending`.
        drop(unsafe { Box::from_raw(pending) });
        return Err(rc);
    }
    let rc = submit(completion);
    if rc != 0 {
        // SAFETY: librados rejected the operation and will not call back, so we still own the completion and `pending`.
        unsafe {
            sys::rados_aio_release(completion);
            drop(Box::from_raw(pending));
        }
        return Err(rc);
    }
    Ok(Request { pool: pool.clone(), completion, receiver, cancels: false })
}

/// Completion callback, called on a librados thread once per started operation. Never blocks: if the future was
/// dropped, any handles in the state are closed on the reaper threads. A panic here aborts the process instead of
/// unwinding into C++.
extern "C" fn finished<S: Send>(completion: sys::rados_completion_t, arg: *mut c_void) {
    // SAFETY: `completion` is live during its callback, and its result is set.
    let (rc, version) =
        unsafe { (sys::rados_aio_get_return_value(completion), sys::rados_aio_get_version(completion)) };
    // SAFETY: `arg` is the box that `start` leaked for this completion.
    let Pending { state, sender } = *unsafe { Box::from_raw(arg.cast::<Pending<S>>()) };
    // The send fails if the future was dropped. The state is then dropped here.
    let _ = sender.send(Done { rc, version, state });
}
