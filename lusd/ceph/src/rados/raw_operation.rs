//! Wrappers for librados's compound read and write operations. Each is built step by step, run once, and freed after it
//! completes.

use std::{
    ffi::{CStr, CString, c_char, c_int, c_uchar},
    ptr,
    sync::Arc,
};

use bytes::Bytes;
use lusd_ceph_sys as sys;

use crate::{
    Error, ReadOp, ReadReply, Result, Stat, WriteOp,
    error::{check, cstring, name_cstring},
    rados::operation::{ReadStep, WriteStep},
    rados::pool,
};

const EQ: u8 = sys::LIBRADOS_CMPXATTR_OP_EQ as u8;

/// Parallel arrays of pointers and lengths, as librados's `*_omap_*2` functions take them.
struct RawSlices {
    pointers: Vec<*const c_char>,
    lens: Vec<usize>,
}

impl RawSlices {
    fn new<'a>(pieces: impl Iterator<Item = &'a [u8]>) -> RawSlices {
        let (pointers, lens) = pieces.map(|p| (p.as_ptr().cast(), p.len())).unzip();
        RawSlices { pointers, lens }
    }
}

/// A librados write operation, with the ioctx and object name that it runs on.
pub(crate) struct RawWrite {
    pub(crate) op: sys::rados_write_op_t,
    pub(crate) oid: CString,
    _pool: Arc<pool::Inner>,
}

// SAFETY: the operation is plain librados memory, used by one thread at a time.
unsafe impl Send for RawWrite {}

impl Drop for RawWrite {
    fn drop(&mut self) {
        // SAFETY: the operation was created in `build`, and has completed or was never started.
        unsafe { sys::rados_release_write_op(self.op) }
    }
}

impl RawWrite {
    pub(crate) fn build(pool: Arc<pool::Inner>, oid: &str, op: &WriteOp) -> Result<RawWrite> {
        let oid = name_cstring("object name", oid)?;
        // SAFETY: no preconditions; never null.
        let raw = RawWrite { op: unsafe { sys::rados_create_write_op() }, oid, _pool: pool };
        for step in &op.steps {
            raw.add(step)?;
        }
        Ok(raw)
    }

    /// Appends one step. librados copies all arguments.
    fn add(&self, step: &WriteStep) -> Result<()> {
        let op = self.op;
        match step {
            // SAFETY: `op` is live, here and in all arms below.
            WriteStep::AssertExists => unsafe { sys::rados_write_op_assert_exists(op) },
            // SAFETY: as above.
            WriteStep::AssertVersion(version) => unsafe { sys::rados_write_op_assert_version(op, *version) },
            WriteStep::CmpXattrEq(name, value) => {
                let name = name_cstring("attribute name", name)?;
                // SAFETY: the name is NUL-terminated and the value is passed with its length.
                unsafe {
                    sys::rados_write_op_cmpxattr(op, name.as_ptr(), EQ, value.as_ptr().cast(), value.len())
                }
            }
            // SAFETY: key and value are passed with their lengths. The per-step result pointer may be null.
            WriteStep::OmapCmpEq(key, value) => unsafe {
                sys::rados_write_op_omap_cmp2(
                    op,
                    key.as_ptr().cast(),
                    EQ,
                    value.as_ptr().cast(),
                    key.len(),
                    value.len(),
                    ptr::null_mut(),
                )
            },
            WriteStep::Create { exclusive } => {
                let mode =
                    if *exclusive { sys::LIBRADOS_CREATE_EXCLUSIVE } else { sys::LIBRADOS_CREATE_IDEMPOTENT };
                // SAFETY: the category argument is obsolete and may be null.
                unsafe { sys::rados_write_op_create(op, mode, ptr::null()) }
            }
            // SAFETY: the data is passed with its length.
            WriteStep::WriteFull(data) => unsafe {
                sys::rados_write_op_write_full(op, data.as_ptr().cast(), data.len())
            },
            // SAFETY: the data is passed with its length.
            WriteStep::Write(offset, data) => unsafe {
                sys::rados_write_op_write(op, data.as_ptr().cast(), data.len(), *offset)
            },
            // SAFETY: a live operation.
            WriteStep::Truncate(size) => unsafe { sys::rados_write_op_truncate(op, *size) },
            WriteStep::SetXattr(name, value) => {
                let name = name_cstring("attribute name", name)?;
                // SAFETY: the name is NUL-terminated and the value is passed with its length.
                unsafe { sys::rados_write_op_setxattr(op, name.as_ptr(), value.as_ptr().cast(), value.len()) }
            }
            WriteStep::OmapSet(pairs) => {
                let keys = RawSlices::new(pairs.iter().map(|(key, _)| key.as_bytes()));
                let values = RawSlices::new(pairs.iter().map(|(_, value)| &value[..]));
                // SAFETY: all four arrays have `pairs.len()` entries, and each length matches its pointer.
                unsafe {
                    sys::rados_write_op_omap_set2(
                        op,
                        keys.pointers.as_ptr(),
                        values.pointers.as_ptr(),
                        keys.lens.as_ptr(),
                        values.lens.as_ptr(),
                        pairs.len(),
                    )
                }
            }
            WriteStep::OmapRmKeys(keys) => {
                let pieces = RawSlices::new(keys.iter().map(|key| key.as_bytes()));
                // SAFETY: both arrays have `keys.len()` entries, and each length matches its pointer.
                unsafe {
                    sys::rados_write_op_omap_rm_keys2(
                        op,
                        pieces.pointers.as_ptr(),
                        pieces.lens.as_ptr(),
                        keys.len(),
                    )
                }
            }
            // SAFETY: a live operation.
            WriteStep::OmapClear => unsafe { sys::rados_write_op_omap_clear(op) },
            // SAFETY: a live operation.
            WriteStep::Remove => unsafe { sys::rados_write_op_remove(op) },
            // SAFETY: the names are NUL-terminated, and the input is passed with its length. The per-step result
            // pointer may be null.
            WriteStep::Exec { class, method, input } => unsafe {
                sys::rados_write_op_exec(
                    op,
                    class.as_ptr(),
                    method.as_ptr(),
                    input.as_ptr().cast(),
                    input.len(),
                    ptr::null_mut(),
                )
            },
        }
        Ok(())
    }
}

/// Storage for the results of one step of a read operation, filled by librados.
enum Slot {
    Stat { size: u64, mtime: libc::time_t, rc: c_int },
    Xattrs { iter: sys::rados_xattrs_iter_t, rc: c_int },
    Read { buf: Vec<u8>, len: usize, rc: c_int },
    Omap { iter: sys::rados_omap_iter_t, more: c_uchar, rc: c_int },
}

/// A librados read operation with its result slots. The `slots` vector is complete before any pointer into it is taken,
/// so it never reallocates.
pub(crate) struct RawRead {
    pub(crate) op: sys::rados_read_op_t,
    slots: Vec<Slot>,
    pub(crate) oid: CString,
    _pool: Arc<pool::Inner>,
}

// SAFETY: the operation and its slots are plain memory, used by one thread at a time.
unsafe impl Send for RawRead {}

impl Drop for RawRead {
    fn drop(&mut self) {
        // SAFETY: the operation was created in `build`, and has completed or was never started. Each iterator was
        // created when its step was added and is freed once.
        unsafe {
            sys::rados_release_read_op(self.op);
            for slot in &self.slots {
                match slot {
                    Slot::Xattrs { iter, .. } if !iter.is_null() => sys::rados_getxattrs_end(*iter),
                    Slot::Omap { iter, .. } if !iter.is_null() => sys::rados_omap_get_end(*iter),
                    _ => {}
                }
            }
        }
    }
}

impl RawRead {
    pub(crate) fn build(pool: Arc<pool::Inner>, oid: &str, op: &ReadOp) -> Result<RawRead> {
        let oid = name_cstring("object name", oid)?;
        let mut slots = Vec::new();
        for step in &op.steps {
            match step {
                ReadStep::Stat => slots.push(Slot::Stat { size: 0, mtime: 0, rc: 0 }),
                ReadStep::Xattrs => slots.push(Slot::Xattrs { iter: ptr::null_mut(), rc: 0 }),
                ReadStep::Read { len, .. } if *len > pool::READ_MAX_BYTES => {
                    return Err(Error::InvalidArgument { what: "length of a read" });
                }
                ReadStep::Read { len, .. } => {
                    slots.push(Slot::Read { buf: Vec::with_capacity(*len), len: 0, rc: 0 });
                }
                ReadStep::OmapVals { .. } | ReadStep::OmapValsByKeys(_) => {
                    slots.push(Slot::Omap { iter: ptr::null_mut(), more: 0, rc: 0 });
                }
                _ => {}
            }
        }
        // SAFETY: no preconditions; never null.
        let mut raw = RawRead { op: unsafe { sys::rados_create_read_op() }, slots, oid, _pool: pool };
        let op_raw = raw.op;
        let mut slots = raw.slots.iter_mut();
        for step in &op.steps {
            add_read_step(op_raw, step, &mut slots)?;
        }
        drop(slots);
        Ok(raw)
    }

    pub(crate) fn reply(mut self, oid: &str, version: u64) -> Result<ReadReply> {
        let malformed = |what| Error::Malformed { object: oid.to_owned(), what };
        let mut reply = ReadReply { version, ..ReadReply::default() };
        for slot in &mut self.slots {
            match slot {
                Slot::Stat { size, mtime, rc } => {
                    check("rados_read_op_stat", oid, *rc)?;
                    reply.stat = Some(Stat { size: *size, mtime: *mtime });
                }
                Slot::Xattrs { iter, rc } => {
                    check("rados_read_op_getxattrs", oid, *rc)?;
                    // SAFETY: the operation succeeded, so the iterator is filled.
                    while let Some((name, value)) = unsafe { next_xattr(*iter) } {
                        reply
                            .xattrs
                            .insert(String::from_utf8(name).map_err(|_| malformed("attribute name"))?, value);
                    }
                }
                Slot::Read { buf, len, rc } => {
                    check("rados_read_op_read", oid, *rc)?;
                    if *len > buf.capacity() {
                        return Err(malformed("length of a read"));
                    }
                    let mut buf = std::mem::take(buf);
                    // SAFETY: librados initialized `len` bytes, and `len` does not exceed the capacity.
                    unsafe { buf.set_len(*len) };
                    reply.data = buf.into();
                }
                Slot::Omap { iter, more, rc } => {
                    check("rados_read_op_omap_get_vals2", oid, *rc)?;
                    reply.more |= *more != 0;
                    // SAFETY: the operation succeeded, so the iterator is filled.
                    while let Some((key, value)) = unsafe { next_omap(*iter) } {
                        reply.omap.insert(String::from_utf8(key).map_err(|_| malformed("omap key"))?, value);
                    }
                }
            }
        }
        Ok(reply)
    }
}

/// Adds one step; librados copies names, keys and values, and keeps pointers into the step's slot.
fn add_read_step(
    op: sys::rados_read_op_t,
    step: &ReadStep,
    slots: &mut std::slice::IterMut<'_, Slot>,
) -> Result<()> {
    match step {
        // SAFETY: `op` is live, here and in all arms below.
        ReadStep::AssertExists => unsafe { sys::rados_read_op_assert_exists(op) },
        // SAFETY: as above.
        ReadStep::AssertVersion(version) => unsafe { sys::rados_read_op_assert_version(op, *version) },
        ReadStep::CmpXattrEq(name, value) => {
            let name = name_cstring("attribute name", name)?;
            // SAFETY: the name is NUL-terminated and the value is passed with its length.
            unsafe { sys::rados_read_op_cmpxattr(op, name.as_ptr(), EQ, value.as_ptr().cast(), value.len()) }
        }
        // SAFETY: key and value are passed with their lengths. The per-step result pointer may be null.
        ReadStep::OmapCmpEq(key, value) => unsafe {
            sys::rados_read_op_omap_cmp2(
                op,
                key.as_ptr().cast(),
                EQ,
                value.as_ptr().cast(),
                key.len(),
                value.len(),
                ptr::null_mut(),
            )
        },
        ReadStep::Stat => {
            let Some(Slot::Stat { size, mtime, rc }) = slots.next() else { unreachable!("one slot a step") };
            // SAFETY: the slot stays in place until the operation completes.
            unsafe { sys::rados_read_op_stat(op, size, mtime, rc) }
        }
        ReadStep::Xattrs => {
            let Some(Slot::Xattrs { iter, rc }) = slots.next() else { unreachable!("one slot a step") };
            // SAFETY: the slot stays in place until the operation completes.
            unsafe { sys::rados_read_op_getxattrs(op, iter, rc) }
        }
        ReadStep::Read { offset, len: want } => {
            let Some(Slot::Read { buf, len, rc }) = slots.next() else { unreachable!("one slot a step") };
            // SAFETY: the slot stays in place until the operation completes, and the buffer has capacity for `want`
            // bytes.
            unsafe { sys::rados_read_op_read(op, *offset, *want, buf.as_mut_ptr().cast(), len, rc) }
        }
        ReadStep::OmapVals { start_after, prefix, max } => {
            let Some(Slot::Omap { iter, more, rc }) = slots.next() else { unreachable!("one slot a step") };
            let (start_after, prefix) = (cstring("omap key", start_after)?, cstring("omap prefix", prefix)?);
            // SAFETY: the slot stays in place until the operation completes, and the strings are NUL-terminated.
            unsafe {
                sys::rados_read_op_omap_get_vals2(
                    op,
                    start_after.as_ptr(),
                    prefix.as_ptr(),
                    *max,
                    iter,
                    more,
                    rc,
                )
            }
        }
        ReadStep::OmapValsByKeys(keys) => {
            let Some(Slot::Omap { iter, rc, .. }) = slots.next() else { unreachable!("one slot a step") };
            let pieces = RawSlices::new(keys.iter().map(|key| key.as_bytes()));
            // SAFETY: the slot stays in place until the operation completes, and both arrays have `keys.len()` entries.
            unsafe {
                sys::rados_read_op_omap_get_vals_by_keys2(
                    op,
                    pieces.pointers.as_ptr(),
                    keys.len(),
                    pieces.lens.as_ptr(),
                    iter,
                    rc,
                )
            }
        }
    }
    Ok(())
}

/// Returns the next attribute, or `None` at the end.
///
/// # Safety
/// `iter` must belong to a read operation that has succeeded.
unsafe fn next_xattr(iter: sys::rados_xattrs_iter_t) -> Option<(Vec<u8>, Bytes)> {
    let (mut name, mut value, mut len) = (ptr::null(), ptr::null(), 0);
    // SAFETY: the caller guarantees `iter`, and the out pointers are valid. The results stay valid until the iterator
    // is freed.
    unsafe {
        if sys::rados_getxattrs_next(iter, &mut name, &mut value, &mut len) != 0 || name.is_null() {
            return None;
        }
        Some((CStr::from_ptr(name).to_bytes().to_vec(), copy(value, len)))
    }
}

/// Returns the next omap pair, or `None` at the end.
///
/// # Safety
/// `iter` must belong to a read operation that has succeeded.
unsafe fn next_omap(iter: sys::rados_omap_iter_t) -> Option<(Vec<u8>, Bytes)> {
    let (mut key, mut value, mut key_len, mut value_len) = (ptr::null_mut(), ptr::null_mut(), 0, 0);
    // SAFETY: the caller guarantees `iter`, and the out pointers are valid. The results stay valid until the iterator
    // is freed.
    unsafe {
        if sys::rados_omap_get_next2(iter, &mut key, &mut value, &mut key_len, &mut value_len) != 0
            || key.is_null()
        {
            return None;
        }
        Some((copy(key, key_len).to_vec(), copy(value, value_len)))
    }
}

/// # Safety
/// `data` must be null or point to `len` readable bytes.
unsafe fn copy(data: *const c_char, len: usize) -> Bytes {
    if data.is_null() || len == 0 {
        return Bytes::new();
    }
    // SAFETY: guaranteed by the caller.
    Bytes::copy_from_slice(unsafe { std::slice::from_raw_parts(data.cast(), len) })
}
