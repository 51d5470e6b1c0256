//! Awaits the requests for one object, and ends those that an OSD has [dropped](crate::rados::dropped).
//!
//! A dropped read is sent again. Every other request fails with ETIMEDOUT, so its caller reads the state back.

use std::ffi::c_int;
use std::ptr;

use lusd_ceph_sys as sys;

use crate::rados::aio::{self, Done, Request};
use crate::rados::dropped::{DETECTOR, Probing};
use crate::rados::pending::Pending;
use crate::rados::pool_limit::Service;
use crate::rados::raw_operation::{RawRead, RawWrite};
use crate::{Errno, Error, Pool, ReadOp, Result, WriteOp, rados::pool_limit};

pub(crate) const READ: &str = "rados_read_op_operate";
pub(crate) const WRITE: &str = "rados_write_op_operate";
/// This many objects all but certainly reach each placement group of a small pool, such as that of the LUS map.
const SAMPLED_OBJECTS: u32 = 256;

/// How an OSD orders a request. A probe must be of the same kind: reads overtake paused and failing writes.
#[derive(Clone, Copy)]
pub(crate) enum Access {
    Read,
    Write,
}

impl Pool {
    /// Starts a read with `start` until it is answered. Dropping the future cancels the read.
    pub(crate) async fn read_until_answered<S>(
        &self,
        op: &'static str,
        oid: &str,
        probing: Probing,
        start: impl Fn() -> Result<Request<S>>,
    ) -> Result<Done<S>> {
        let _pending = Pending::begin(op);
        loop {
            let request = start()?.cancel_on_drop();
            match DETECTOR.unless_dropped(request, probing, || self.probe(oid, Access::Read)).await {
                Some(done) => return done.ok_or(Error::Shutdown { op }),
                None => tracing::debug!(op, oid, "the OSD has dropped a request; sending it again"),
            }
        }
    }

    /// Awaits a request that must not be repeated. A dropped or abandoned one is cancelled, because librados would keep
    /// it, and resend it at the next change of its placement group. Only a notify cannot be cancelled.
    pub(crate) async fn await_once<S>(
        &self,
        op: &'static str,
        oid: &str,
        (access, probing): (Access, Probing),
        request: Request<S>,
    ) -> Result<Done<S>> {
        let done =
            DETECTOR.unless_dropped(request.cancel_on_drop(), probing, || self.probe(oid, access)).await;
        done.ok_or_else(|| dropped(op, oid))?.ok_or(Error::Shutdown { op })
    }

    /// Runs a blocking call that sends one request for `oid`. A dropped call cannot be cancelled, and keeps its thread and its permit.
    pub(crate) async fn blocking_on<T: Send + 'static>(
        &self,
        op: &'static str,
        oid: &str,
        access: Access,
        call: impl FnOnce() -> Result<T> + Send + 'static,
    ) -> Result<T> {
        let _pending = Pending::begin(op);
        // A call that still waits for its permit has not been sent, so probes would overtake it.
        let permit = pool_limit::permit(Service::Pool(self.id()), op).await?;
        let call = pool_limit::blocking_with(permit, op, call);
        let result = DETECTOR.unless_dropped(call, Probing::Backoff, || self.probe(oid, access)).await;
        result.unwrap_or_else(|| Err(dropped(op, oid)))
    }

    /// Returns true once a sample of the pool's placement groups has answered. At most one probe waits in a stalled group.
    pub(crate) async fn probe_placement_groups(&self) -> bool {
        for number in 0..SAMPLED_OBJECTS {
            if !self.probe(&format!("lus_probe.{number}"), Access::Read).await {
                return false;
            }
        }
        true
    }

    /// Sends a request that changes nothing, behind the earlier ones for `oid`. Returns true if an OSD executed it.
    async fn probe(&self, oid: &str, access: Access) -> bool {
        let rc = match access {
            Access::Read => {
                let flags = sys::LIBRADOS_OPERATION_ORDER_READS_WRITES;
                return_code(self.start_read(oid, &ReadOp::new().stat(), flags)).await
            }
            // One of the two steps always fails.
            Access::Write => {
                return_code(self.start_write(oid, &WriteOp::new().assert_exists().create(true))).await
            }
        };
        rc.is_some_and(|rc| rc >= 0 || rc == -libc::ENOENT || rc == -libc::EEXIST)
    }

    pub(crate) fn start_write(&self, oid: &str, op: &WriteOp) -> Result<Request<RawWrite>> {
        let raw = RawWrite::build(self.inner.clone(), oid, op)?;
        let (op, io, oid_ptr) = (raw.op, self.inner.raw(), raw.oid.as_ptr());
        aio::start(self, raw, |completion| {
            // SAFETY: the state keeps the operation, ioctx and name alive until completion. A null mtime means now.
            unsafe { sys::rados_aio_write_op_operate(op, io, completion, oid_ptr, ptr::null_mut(), 0) }
        })
        .map_err(|rc| Error::Os { op: WRITE, object: oid.into(), errno: Errno::from_raw(rc) })
    }

    pub(crate) fn start_read(&self, oid: &str, op: &ReadOp, flags: c_int) -> Result<Request<RawRead>> {
        let raw = RawRead::build(self.inner.clone(), oid, op)?;
        let (op, io, oid_ptr) = (raw.op, self.inner.raw(), raw.oid.as_ptr());
        aio::start(self, raw, |completion| {
            // SAFETY: the state keeps the operation, ioctx, name and heap-allocated result slots alive until
            // completion.
            unsafe { sys::rados_aio_read_op_operate(op, io, completion, oid_ptr, flags) }
        })
        .map_err(|rc| Error::Os { op: READ, object: oid.into(), errno: Errno::from_raw(rc) })
    }
}

async fn return_code<S>(probe: Result<Request<S>>) -> Option<c_int> {
    Some(probe.ok()?.cancel_on_drop().await?.rc)
}

fn dropped(op: &'static str, oid: &str) -> Error {
    tracing::debug!(op, oid, "the OSD has dropped a request");
    Error::Os { op, object: oid.into(), errno: Errno::ETIMEDOUT }
}
