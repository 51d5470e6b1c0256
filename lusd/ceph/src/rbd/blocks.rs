//! Reads and writes of an image, for administration and copy-ups. The data path is in `io`.

use lusd_ceph_sys as sys;

use crate::rados::pending::Pending;
use crate::{Errno, Error, IO_MAX_BYTES, Image, Result};

/// Converts a librbd return value (a byte count or a negated errno) into a `Result`.
fn transferred(op: &'static str, image: &str, rc: isize) -> Result<usize> {
    usize::try_from(rc).map_err(|_| {
        let errno = i32::try_from(rc).map_or(Errno::EIO, Errno::from_raw);
        Error::Os { op, object: image.to_owned(), errno }
    })
}

fn check_len(len: usize) -> Result<()> {
    (len <= IO_MAX_BYTES).then_some(()).ok_or(Error::InvalidArgument { what: "length" })
}

impl Image {
    /// Reads up to `len` bytes at `offset`. The result is shorter at the end of the image.
    ///
    /// The read occupies no blocking thread, so a hung parent cannot delay the calls for other images.
    ///
    /// # Errors
    /// The errors of librbd; [`Error::InvalidArgument`] for more than [`IO_MAX_BYTES`].
    pub async fn read_at(&self, offset: u64, len: usize) -> Result<Vec<u8>> {
        const OP: &str = "rbd_aio_read";
        check_len(len)?;
        let _pending = Pending::begin(OP);
        let failed = |errno| Error::Os { op: OP, object: self.inner.name().to_owned(), errno };
        let request = {
            let mut buffer = vec![0u8; len];
            let data = buffer.as_mut_ptr();
            // SAFETY: the handle is valid, and the operation owns the `len` bytes at `data` until it completes.
            self.submit_with_buffer(buffer, &|image, completion| unsafe {
                sys::rbd_aio_read(image, offset, len, data.cast(), completion)
            })
        };
        request.map_err(failed)?.await.map_err(failed)
    }

    /// Writes `data` at `offset`, durably. Data that is all zeroes takes no space. The caller holds the exclusive lock.
    ///
    /// # Errors
    /// As [`read_at`](Self::read_at); EIO if the range ends beyond the image.
    pub async fn write_at(&self, offset: u64, data: Vec<u8>) -> Result<()> {
        check_len(data.len())?;
        self.call("rbd_write", move |inner| {
            // SAFETY: the handle is valid and the length is that of `data`.
            let rc = unsafe {
                match data.iter().all(|byte| *byte == 0) {
                    true => sys::rbd_write_zeroes(inner.raw(), offset, data.len(), 0, 0),
                    false => sys::rbd_write(inner.raw(), offset, data.len(), data.as_ptr().cast()),
                }
            };
            if transferred("rbd_write", inner.name(), rc)? == data.len() {
                return Ok(());
            }
            Err(Error::Os { op: "rbd_write", object: inner.name().to_owned(), errno: Errno::EIO })
        })
        .await
    }
}
