//! Asks whether Ceph holds back ordinary writes to a pool for lack of space.
//!
//! librados has no call for that, and each monitor command adds a line to the audit log. So a probe is a write request
//! that only asks whether its object exists, and stores nothing. librados pauses it while the pool has the flag `full`, and
//! an OSD beyond its failsafe ratio drops it. The same request with FULL_TRY passes. Requests for one object are answered in
//! order, so the pool is full if the second kind overtakes the first. A slow or hung OSD delays both.

use std::ffi::{CStr, c_int, c_void};
use std::ptr;
use std::time::Duration;

use lusd_ceph_sys as sys;
use tokio::sync::oneshot;

use crate::error::{check, name_cstring};
use crate::{Error, Pool, Result};

const OP: &str = "rados_aio_write_op_operate";
/// The delay before each request with FULL_TRY. Most probes are answered by then, and need none.
const OVERTAKE_DELAY: Duration = Duration::from_millis(25);
/// The number of successive requests that must overtake a probe. The first reply brings the OSD's map, with which
/// librados may send the probe after all.
const OVERTAKES: usize = 2;

/// A handle of a pool without FULL_TRY.
#[derive(Clone)]
pub(crate) struct FullProbe(Pool);

impl FullProbe {
    pub(crate) async fn new(pool: &Pool) -> Result<Self> {
        pool.without_full_try().await.map(Self)
    }

    /// Returns true if a write to the object with this number would wait for space. The object need not exist.
    pub(crate) async fn is_full(&self, number: u64) -> Result<bool> {
        let object = name_cstring("object name", &format!("lus_probe.{number}"))?;
        let probe = EmptyWrite::send(&self.0, &object, 0)?;
        let overtake = async {
            for _ in 0..OVERTAKES {
                tokio::time::sleep(OVERTAKE_DELAY).await;
                EmptyWrite::send(&self.0, &object, sys::LIBRADOS_OPERATION_FULL_TRY)?.reply().await?;
            }
            Ok(true)
        };
        tokio::select! {
            biased;
            reply = probe.reply() => reply.map(|()| false),
            overtaken = overtake => overtaken,
        }
    }
}

impl Pool {
    /// Completes once the OSD of `object` would accept a write to it, and has committed this client's earlier ones. Stores
    /// nothing. The object need not exist. Dropping the future cancels the request.
    ///
    /// # Errors
    /// Any RADOS error other than a missing object or missing caps.
    pub async fn probe_object(&self, object: &str) -> Result<()> {
        let object = name_cstring("object name", object)?;
        EmptyWrite::send(self, &object, sys::LIBRADOS_OPERATION_FULL_TRY)?.reply().await
    }

    /// Asks an OSD whether this client's caps let it read `object`, and with `writes` also change it. The object must not
    /// exist. Dropping the future cancels the request.
    ///
    /// # Errors
    /// EPERM if the caps are missing; any other RADOS error.
    pub async fn check_access(&self, object: &str, writes: bool) -> Result<()> {
        let object = name_cstring("object name", object)?;
        match EmptyWrite::with_steps(self, &object, sys::LIBRADOS_OPERATION_FULL_TRY, writes)?.result().await
        {
            Err(error) if error.is_not_found() => Ok(()),
            result => result,
        }
    }
}

/// The argument of [`on_reply`]. librados uses the pool's handle until the callback runs.
type Waiter = (oneshot::Sender<c_int>, Pool);

/// A request in flight. Dropping it cancels the request, which could otherwise keep its client from shutting down.
struct EmptyWrite {
    pool: Pool,
    completion: sys::rados_completion_t,
    reply: oneshot::Receiver<c_int>,
    is_in_flight: bool,
}

// SAFETY: a completion has its own lock, and may be cancelled and released on any thread.
unsafe impl Send for EmptyWrite {}

impl EmptyWrite {
    fn send(pool: &Pool, object: &CStr, flags: c_int) -> Result<Self> {
        Self::with_steps(pool, object, flags, false)
    }

    /// With `removes`, the request has a step that needs the cap to write.
    fn with_steps(pool: &Pool, object: &CStr, flags: c_int, removes: bool) -> Result<Self> {
        let (sender, reply) = oneshot::channel();
        let waiter = Box::into_raw(Box::<Waiter>::new((sender, pool.clone())));
        // The OSD sees that no step writes, and would treat the request as a read without this flag.
        let (mut completion, flags) = (ptr::null_mut(), flags | sys::LIBRADOS_OPERATION_ORDER_READS_WRITES);
        // SAFETY: the ioctx is live and the name is NUL-terminated. librados takes the operation's steps during the call,
        // and they have no output. The callback runs once and takes ownership of `waiter`, unless a call fails.
        let rc = unsafe {
            let mut rc = sys::rados_aio_create_completion2(waiter.cast(), Some(on_reply), &mut completion);
            if rc == 0 {
                let op = sys::rados_create_write_op();
                sys::rados_write_op_assert_exists(op);
                if removes {
                    sys::rados_write_op_remove(op);
                }
                rc = sys::rados_aio_write_op_operate(
                    op,
                    pool.inner.raw(),
                    completion,
                    object.as_ptr(),
                    ptr::null_mut(),
                    flags,
                );
                sys::rados_release_write_op(op);
                if rc < 0 {
                    sys::rados_aio_release(completion);
                }
            }
            if rc < 0 {
                drop(Box::from_raw(waiter));
            }
            rc
        };
        check(OP, pool.name(), rc)?;
        Ok(Self { pool: pool.clone(), completion, reply, is_in_flight: true })
    }

    async fn result(mut self) -> Result<()> {
        let rc = (&mut self.reply).await.map_err(|_| Error::Shutdown { op: OP })?;
        self.is_in_flight = false;
        check(OP, self.pool.name(), rc).map(drop)
    }

    async fn reply(self) -> Result<()> {
        match self.result().await {
            // librados also pauses the probes of a user whose caps cover only some object names.
            Err(error) if !error.is_not_found() && !error.is_permission_denied() => Err(error),
            _ => Ok(()),
        }
    }
}

impl Drop for EmptyWrite {
    fn drop(&mut self) {
        // SAFETY: the ioctx and the completion are live, and the completion is released once. librados holds its own
        // reference until the callback has run, and ignores the cancellation of a request that has completed.
        unsafe {
            if self.is_in_flight {
                sys::rados_aio_cancel(self.pool.inner.raw(), self.completion);
            }
            sys::rados_aio_release(self.completion);
        }
    }
}

extern "C" fn on_reply(completion: sys::rados_completion_t, arg: *mut c_void) {
    // SAFETY: `completion` is live during its callback, and `arg` is the box that `send` leaked for it.
    let (rc, waiter) =
        unsafe { (sys::rados_aio_get_return_value(completion), Box::from_raw(arg.cast::<Waiter>())) };
    // The request may have been cancelled.
    let _ = waiter.0.send(rc);
}
