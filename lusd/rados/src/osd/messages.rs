//! The encodings of `MOSDOp`, `MOSDOpReply` and `MOSDBackoff`.

use bytes::{BufMut, Bytes};

use super::{Event, REDIRECTED, Read, SparseData};
use crate::encoding::{DecodeError, Decoder, put_bytes, put_versioned};
use crate::features;
use crate::msgr::{Error, Message, MessageType, Sender};
use crate::osdmap::skip_list;
use crate::pg::PgId;

pub(super) const OSD_MAP: u16 = 41;
pub(super) const REPLY: u16 = 43;
pub(super) const BACKOFF: u16 = 61;

/// The default of Ceph's `osd_client_op_priority`. A backoff's acknowledgement must have the priority of the requests,
/// so that it does not overtake them.
const PRIORITY: u16 = 63;
const REQUEST: MessageType = MessageType { kind: 42, version: 8, oldest_compatible: 3, priority: PRIORITY };
const BACKOFF_ACK: MessageType =
    MessageType { kind: BACKOFF, version: 1, oldest_compatible: 1, priority: PRIORITY };

const FLAG_ONDISK: u32 = 0x4;
const FLAG_READ: u32 = 0x10;
const FLAG_KNOWN_REDIRECT: u32 = 0x40_0000;
const FLAG_FULL_TRY: u32 = 0x80_0000;
const FLAG_SUPPORTS_POOL_EIO: u32 = 0x800_0000;
const READ_FLAGS: u32 =
    FLAG_ONDISK | FLAG_READ | FLAG_KNOWN_REDIRECT | FLAG_FULL_TRY | FLAG_SUPPORTS_POOL_EIO;

const OP_READ: u16 = 0x1201;
const OP_STAT: u16 = 0x1202;
const OP_SPARSE_READ: u16 = 0x1205;
/// The length of one operation in a request or a reply.
const OP_BYTES: usize = 38;
/// The snapshot ID of an object's current data.
const SNAPSHOT_HEAD: u64 = u64::MAX - 1;
/// The shard of a PG in a replicated pool.
const NO_SHARD: i8 = -1;
/// The length of a read request without the object's name and namespace.
const REQUEST_FIXED_BYTES: usize = 209;

const BACKOFF_BLOCK: u8 = 1;
const BACKOFF_ACK_BLOCK: u8 = 2;
const BACKOFF_UNBLOCK: u8 = 3;

pub(super) fn send_read(sender: &mut Sender, read: &Read<'_>, is_sparse: bool) {
    let len =
        REQUEST_FIXED_BYTES + read.namespace.len() + read.object.len() + usize::from(is_sparse) * OP_BYTES;
    sender.send_with(REQUEST, read.tid, len, |out| {
        put_versioned(out, 1, 1, |out| {
            read.pg.encode(out);
            out.put_i8(read.shard.unwrap_or(NO_SHARD));
        });
        out.put_u32_le(read.hash);
        out.put_u32_le(read.epoch);
        out.put_u32_le(READ_FLAGS);
        // With a blank request ID, the OSD uses the connection's global ID and the header's tid.
        put_versioned(out, 2, 2, |out| out.put_slice(&[0; 21]));
        // The trace IDs, the client's incarnation and the modification time.
        out.put_slice(&[0; 24 + 4 + 8]);
        put_versioned(out, 6, 3, |out| {
            let (preferred_osd, locator_key, locator_hash) = (-1, b"", -1);
            out.put_i64_le(read.pg.pool);
            out.put_i32_le(preferred_osd);
            put_bytes(out, locator_key);
            put_bytes(out, read.namespace);
            out.put_i64_le(locator_hash);
        });
        put_bytes(out, read.object);

        let (op_count, op_flags) = (1 + u16::from(is_sparse), 0);
        out.put_u16_le(op_count);
        out.put_u16_le(if is_sparse { OP_SPARSE_READ } else { OP_READ });
        out.put_u32_le(op_flags);
        out.put_u64_le(read.offset);
        out.put_u64_le(read.len.into());
        // The truncation size and sequence, which CephFS uses, and the length of the operation's input.
        out.put_slice(&[0; 8 + 4 + 4]);
        if is_sparse {
            // Only the object's size tells a hole from the end of the object.
            out.put_u16_le(OP_STAT);
            out.put_slice(&[0; OP_BYTES - 2]);
        }

        out.put_u64_le(SNAPSHOT_HEAD);
        // An empty snapshot context, and the number of the attempt.
        out.put_slice(&[0; 8 + 4 + 4]);
        out.put_u64_le(features::SUPPORTED);
    });
}

pub(super) fn decode_reply(message: Message<'_>) -> Result<Event, Error> {
    /// The length of an `eversion_t`.
    const VERSION_BYTES: usize = 12;
    const OTHER_OPERATION: Error = Error::Protocol("a reply to something other than one read");
    let mut input = Decoder::new(message.fields("an OSD's reply", 7..=8)?);
    let (_object, _pg, _flags) = (input.bytes()?, PgId::decode(&mut input)?, input.u64()?);
    let (result, _replay_version, epoch) = (input.i32()?, input.take(VERSION_BYTES)?, input.u32()?);
    let is_sparse = match (input.u32()?, input.u16()?) {
        (1, OP_READ) => false,
        (2, OP_SPARSE_READ) => true,
        _ => return Err(OTHER_OPERATION),
    };
    let (_op_flags, _offset, len, _truncation) = (input.u32()?, input.u64()?, input.u64()?, input.take(12)?);
    let mut data_len = u64::from(input.u32()?);
    if is_sparse {
        if input.u16()? != OP_STAT {
            return Err(OTHER_OPERATION);
        }
        input.take(OP_BYTES - 2 - 4)?;
        data_len += u64::from(input.u32()?);
    }
    let (_attempt, read_result) = (input.i32()?, input.i32()?);
    let stat_result = if is_sparse { input.i32()? } else { 0 };
    let (_replay_version, _user_version, redirected) =
        (input.take(VERSION_BYTES)?, input.u64()?, input.bool()?);

    let Message { tid, data, .. } = message;
    if redirected || result < 0 {
        let result = if redirected { REDIRECTED } else { result };
        return Ok(Event::Reply { tid, result, epoch, data: Bytes::new() });
    }
    if [result, read_result, stat_result] != [0; 3]
        || data.len() as u64 != data_len
        || (!is_sparse && data_len > len)
    {
        return Err(Error::Protocol("a reply whose results and lengths disagree"));
    }
    if is_sparse {
        return Ok(Event::SparseReply { tid, epoch, data: SparseData(data) });
    }
    Ok(Event::Reply { tid, result, epoch, data })
}

/// Returns the sender's newest epoch from a message with OSD maps.
pub(super) fn decode_newest_epoch(message: &Message<'_>) -> Result<u32, Error> {
    let mut input = Decoder::new(message.fields("an OSD map message", 3..=4)?);
    let _fsid = input.array::<16>()?;
    let mut skip_maps = || skip_list(&mut input, |map| map.u32().and_then(|_| map.bytes()));
    let (_increments, _full) = (skip_maps()?, skip_maps()?);
    let (_oldest, newest) = (input.u32()?, input.u32()?);
    Ok(newest)
}

/// Decodes a backoff, and acknowledges it if it blocks.
pub(super) fn accept_backoff(sender: &mut Sender, message: &Message<'_>) -> Result<Event, Error> {
    let front = message.fields("a backoff", 1..=1)?;
    let mut input = Decoder::new(front);
    let pg = PgId::decode(&mut input.versioned("PG shard", 1)?.1)?;
    let _epoch = input.u32()?;
    let op_offset = front.len() - input.remaining().len();
    let (op, id) = (input.u8()?, input.u64()?);
    // The first and the last object are only echoed, so any version will do.
    let _range = (input.versioned("object ID", u8::MAX)?, input.versioned("object ID", u8::MAX)?);
    match op {
        BACKOFF_BLOCK => sender.send_with(BACKOFF_ACK, 0, front.len(), |out| {
            out.put_slice(&front[..op_offset]);
            out.put_u8(BACKOFF_ACK_BLOCK);
            out.put_slice(&front[op_offset + 1..]);
        }),
        BACKOFF_UNBLOCK => {}
        _ => return Err(DecodeError::Invalid("backoff operation").into()),
    }
    Ok(Event::Backoff { pg, blocked: op == BACKOFF_BLOCK, id })
}
