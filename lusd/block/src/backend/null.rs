//! The `null:` back end: reads return zeros and writes are discarded. It measures the target without any storage.

use std::future::ready;

use bytes::Bytes;

use super::{Backend, BackendFuture, Primitive, Submitted, fully_mapped};
use crate::backend::context::ShardContext;

/// Size of the static buffer [`ZEROS`], from which all reads are served. Equal to the maximum transfer length of a
/// command.
const ZEROS_LEN: usize = lusd_scsi::MAX_TRANSFER_BYTES as usize;
static ZEROS: [u8; ZEROS_LEN] = [0; ZEROS_LEN];

/// A back end that stores nothing.
#[derive(Debug)]
pub struct Null;

impl Backend for Null {
    fn submit(&self, _: &ShardContext, op: Primitive, _: u64) -> Submitted {
        Submitted::Done(Ok(match op {
            Primitive::Read { len, .. } => Bytes::from_static(&ZEROS[..len]),
            Primitive::Mapped { offset, len } => fully_mapped(offset, len),
            _ => Bytes::new(),
        }))
    }

    fn read_needs_buffer(&self) -> bool {
        false
    }

    fn extents(&self, offset: u64, len: u64) -> BackendFuture<Vec<(u64, u64)>> {
        Box::pin(ready(Ok(vec![(offset, len)])))
    }
}
