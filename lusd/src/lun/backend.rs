//! What holds a logical unit's blocks: `rbd:` (the product), `ram:` and `null:` (to measure and test the target itself).

use bytes::Bytes;
use lusd_ceph::{CompletionQueue, Errno, Image, Mapped};
use smallvec::{SmallVec, smallvec};
use std::sync::Arc;

use super::ram::RamStore;
use super::{buffer, errnos};

/// One primitive operation on a backend. Offsets and lengths in bytes, whole blocks, inside the capacity.
#[derive(Clone, Debug)]
#[expect(missing_docs, reason = "the variants say what their fields are")]
pub enum Primitive {
    /// Read `len` bytes.
    Read { offset: u64, len: usize },
    /// Write all of `data`.
    Write { offset: u64, data: Bytes },
    /// Make what was written before durable.
    Flush,
    /// `len` bytes read as zeros afterwards; their space is given back only if `may_unmap`.
    WriteZeroes { offset: u64, len: u64, may_unmap: bool },
    /// Say which parts of a range hold data, as [`Mapped`] writes them: all of it, where it costs nothing to discard what is not there.
    Mapped { offset: u64, len: u64 },
    /// Repeat `pattern` over `len` bytes, a multiple of its length.
    WriteSame { offset: u64, len: u64, pattern: Bytes },
}

/// Why a backend did not do an operation.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum BackendError {
    /// This daemon's RADOS client is fenced, or the lock is gone: the LU is lost, and the outcome is not ours to tell.
    Lost,
    /// The outcome is not known (-110): never reported as failed.
    Unknown,
    /// The pool is full or over its quota.
    NoSpace,
    /// Not now. The host sends the command again, whole: whatever of it was done is done once more.
    Busy,
    /// The range is past the end of the image as it is now.
    OutOfRange,
    /// The image is gone, or this client may not touch it.
    Refused,
    /// Anything else that RADOS reports: the medium could not be read or written.
    Medium,
}

impl BackendError {
    /// By the table of [`errnos`].
    pub fn from_errno(errno: Errno) -> Self {
        errnos::meaning(errno)
    }
}

impl Primitive {
    /// Bytes that a read delivers; 0 for anything else.
    pub fn read_len(&self) -> usize {
        if let Self::Read { len, .. } = self { *len } else { 0 }
    }

    /// What it changes: the first byte, and how many.
    pub(super) fn changes(&self) -> Option<(u64, u64)> {
        match self {
            Self::Read { .. } | Self::Mapped { .. } | Self::Flush => None,
            Self::Write { offset, data } => Some((*offset, data.len() as u64)),
            Self::WriteZeroes { offset, len, .. } | Self::WriteSame { offset, len, .. } => {
                Some((*offset, *len))
            }
        }
    }
}

/// What a submit came to.
pub enum Submitted {
    /// It has ended; for a read with the data.
    Done(Result<Bytes, BackendError>),
    /// It ends on the shard's completion queue, under the token that was given.
    Pending,
}

/// A backend that is ready to serve.
pub enum Backend {
    /// An RBD image, opened read-write, its exclusive lock held.
    Rbd(Image),
    /// Memory.
    Ram(RamStore),
    /// Reads are zeros, writes are dropped.
    Null,
}

/// The longest read that is answered from [`ZEROS`] without a buffer: the longest transfer of one command.
const ZEROS_LEN: usize = lusd_scsi::MAX_TRANSFER_BYTES as usize;
static ZEROS: [u8; ZEROS_LEN] = [0; ZEROS_LEN];

impl Backend {
    /// True where a read needs a buffer, which is to be charged before.
    pub fn read_needs_buffer(&self) -> bool {
        !matches!(self, Self::Null)
    }

    /// Starts `op`. `Pending` promises exactly one completion under `token` on `queue`.
    pub fn submit(&self, queue: &Arc<CompletionQueue>, op: Primitive, token: u64) -> Submitted {
        match self {
            Self::Rbd(image) => submit_rbd(image, queue, op, token),
            Self::Ram(store) => match store.keep(queue, op, token) {
                Some(op) => Submitted::Done(Ok(submit_ram(store, op))),
                None => Submitted::Pending,
            },
            Self::Null => Submitted::Done(Ok(match op {
                Primitive::Read { len, .. } => Bytes::from_static(&ZEROS[..len]),
                Primitive::Mapped { offset, len } => whole(offset, len),
                _ => Bytes::new(),
            })),
        }
    }
}

fn submit_rbd(image: &Image, queue: &Arc<CompletionQueue>, op: Primitive, token: u64) -> Submitted {
    let result = match op {
        Primitive::Read { offset, len } => image.read(queue, token, offset, buffer::with_room(len), len),
        Primitive::Write { offset, data } => {
            let buffers: SmallVec<[Bytes; 2]> = smallvec![data];
            image.write(queue, token, offset, buffers)
        }
        Primitive::Flush => image.flush(queue, token),
        Primitive::Mapped { offset, len } if image.rate_limit().is_some() => {
            image.mapped(queue, token, offset, len)
        }
        Primitive::Mapped { offset, len } => return Submitted::Done(Ok(whole(offset, len))),
        Primitive::WriteZeroes { offset, len, may_unmap } => {
            image.write_zeroes(queue, token, offset, len, !may_unmap)
        }
        Primitive::WriteSame { offset, len, pattern } => image.write_same(queue, token, offset, len, pattern),
    };
    match result {
        Ok(()) => Submitted::Pending,
        Err(refused) => Submitted::Done(Err(BackendError::from_errno(refused.errno))),
    }
}

/// Nobody has looked: all of it.
fn whole(offset: u64, len: u64) -> Bytes {
    Mapped::write([(offset, len)])
}

pub(super) fn submit_ram(store: &RamStore, op: Primitive) -> Bytes {
    match op {
        Primitive::Read { offset, len } => return store.read(offset, len),
        Primitive::Write { offset, data } => store.write(offset, &data),
        Primitive::Flush => {}
        Primitive::Mapped { offset, len } => return whole(offset, len),
        Primitive::WriteZeroes { offset, len, .. } => store.zero(offset, len),
        Primitive::WriteSame { offset, len, pattern } => {
            let mut done = 0;
            while done < len {
                store.write(offset + done, &pattern);
                done += pattern.len() as u64;
            }
        }
    }
    Bytes::new()
}
