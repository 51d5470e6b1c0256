//! Assembles frames from the bytes of a socket, and verifies them.
//!
//! After its preamble, a frame is read in up to four parts:
//!
//! | part | crc mode | secure mode | kept in |
//! |---|---|---|---|
//! | lead | segment 1, its CRC, segments 2 and 3 | the rest of segment 1 | `head`, or left in the input |
//! | gap | everything after segment 1, if it is discarded | the same | nowhere |
//! | bulk | segment 4 | segments 2 to 4 and the epilogue | `bulk`, which becomes the message's data |
//! | trail | the epilogue | nothing | `head`, or left in the input |

use bytes::{Buf, Bytes};

use super::frame::{
    CRC_BYTES, CRC_EPILOGUE_BYTES, Cipher, GCM_TAG_BYTES, INLINE_BYTES, PREAMBLE_BYTES, Preamble,
    SECURE_EPILOGUE_BYTES, SECURE_PREAMBLE_BYTES, STATUS_COMPLETE, padded, segment_crc, tag,
};
use super::{CONTROL_BYTES_MAX, Error, FRONT_BYTES_MAX};
use crate::encoding::Decoder;

/// The capacity that `head` keeps between frames. It holds a read's reply without the data.
const IDLE_CAPACITY_BYTES: usize = 1024;
/// From this length on, the blocks in a data segment are aligned to a cache line.
const ALIGN_MIN_BYTES: usize = 8 << 10;
const CACHE_LINE: usize = 64;
/// The length of the `stat` result that follows the blocks of a sparse read.
const STAT_BYTES: usize = 16;

/// The lengths that a session accepts in a message.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Limits {
    /// A message with longer front and middle segments is discarded as it arrives, except for its header.
    pub(crate) buffered_front_bytes: usize,
    /// A longer data segment is an error.
    pub(crate) data_bytes: usize,
}

/// A verified frame.
#[derive(PartialEq, Eq, Debug)]
pub(super) struct Frame<'a> {
    pub(super) tag: u8,
    /// The payload of a control frame, or the header of a message.
    pub(super) first: &'a [u8],
    /// `None` if the segments after the first were discarded.
    pub(super) front: Option<&'a [u8]>,
    pub(super) data: Bytes,
}

/// The lengths of a frame's parts on the wire.
#[derive(Clone, Copy)]
struct Layout {
    preamble: Preamble,
    lead: usize,
    gap: usize,
    bulk: usize,
    trail: usize,
}

impl Layout {
    /// `limits` is `None` while messages are not allowed.
    fn new(preamble: Preamble, secure: bool, limits: Option<Limits>) -> Result<Self, Error> {
        let [first, front, middle, data] = preamble.lens;
        if first > CONTROL_BYTES_MAX {
            return Err(Error::TooLong("a control frame"));
        }
        let mut layout = Self { preamble, lead: 0, gap: 0, bulk: 0, trail: 0 };
        if secure && first > INLINE_BYTES {
            layout.lead = padded(first) - INLINE_BYTES + GCM_TAG_BYTES;
        } else if !secure && first > 0 {
            layout.lead = first + CRC_BYTES;
        }
        if preamble.count == 1 {
            return Ok(layout);
        }
        let limits = limits.filter(|_| preamble.tag == tag::MESSAGE);
        let limits = limits.ok_or(Error::UnexpectedFrame(preamble.tag))?;
        if front.saturating_add(middle) > FRONT_BYTES_MAX {
            return Err(Error::TooLong("a message's front segment"));
        }
        if data > limits.data_bytes {
            return Err(Error::TooLong("a message's data segment"));
        }
        let rest = if secure {
            padded(front) + padded(middle) + padded(data) + SECURE_EPILOGUE_BYTES + GCM_TAG_BYTES
        } else {
            front + middle + data + CRC_EPILOGUE_BYTES
        };
        if front + middle > limits.buffered_front_bytes {
            layout.gap = rest;
        } else if secure {
            layout.bulk = rest;
        } else {
            (layout.lead, layout.bulk, layout.trail) =
                (layout.lead + front + middle, data, CRC_EPILOGUE_BYTES);
        }
        Ok(layout)
    }
}

/// The frame in progress.
#[derive(Default)]
pub(super) struct Reader {
    /// Present in secure mode.
    pub(super) cipher: Option<Box<Cipher>>,
    /// Present once the preamble is complete.
    layout: Option<Layout>,
    /// The incomplete preamble. After the preamble: the inline buffer of secure mode, the lead and the trail.
    head: Vec<u8>,
    /// True if `head` holds parts of the frame that was returned last.
    stale: bool,
    bulk: Vec<u8>,
    /// The number of unused bytes at the start of `bulk`.
    headroom: usize,
    /// The bytes of the gap that are still to come.
    gap_left: usize,
}

/// Moves bytes from `input` to `buffer` until `buffer` has `len`. Returns whether it has.
pub(super) fn fill(buffer: &mut Vec<u8>, len: usize, input: &mut &[u8]) -> bool {
    let (taken, rest) = input.split_at(len.saturating_sub(buffer.len()).min(input.len()));
    buffer.extend_from_slice(taken);
    *input = rest;
    buffer.len() >= len
}

/// Returns the position in `buffer` for a data segment of `len` bytes at which its blocks start on a cache line.
///
/// A sparse read has 24 or more bytes before its blocks, and the kernel copies the blocks behind an iSCSI header of 48
/// bytes. On AMD CPUs a copy is many times slower if the destination's page offset is 1 to 31 bytes above the source's.
fn headroom(buffer: &[u8], len: usize) -> usize {
    if len < ALIGN_MIN_BYTES {
        return 0;
    }
    let blocks_end = if len.is_multiple_of(CACHE_LINE) { len } else { len - STAT_BYTES };
    (buffer.as_ptr().addr() + blocks_end).wrapping_neg() % CACHE_LINE
}

/// Returns a buffer for a data segment of `len` bytes, which contains only its [`headroom`].
fn data_buffer(len: usize) -> Vec<u8> {
    let mut buffer = Vec::with_capacity(if len < ALIGN_MIN_BYTES { len } else { len + CACHE_LINE });
    buffer.resize(headroom(&buffer, len), 0);
    buffer
}

/// Returns the last `len` bytes of `buffer`, without a copy.
fn tail(buffer: Vec<u8>, len: usize) -> Bytes {
    let mut bytes = Bytes::from(buffer);
    bytes.advance(bytes.len() - len);
    bytes
}

impl Reader {
    /// Consumes `input` up to the end of the next frame. Returns `None` if the input ends before the frame does.
    pub(super) fn read<'frame, 'input: 'frame>(
        &'frame mut self,
        input: &mut &'input [u8],
        limits: Option<Limits>,
    ) -> Result<Option<Frame<'frame>>, Error> {
        if std::mem::take(&mut self.stale) {
            self.head.clear();
            self.head.shrink_to(IDLE_CAPACITY_BYTES);
        }
        let secure = self.cipher.is_some();
        let layout = match self.layout {
            Some(layout) => layout,
            None => {
                let Some(preamble) = self.read_preamble(input)? else { return Ok(None) };
                let layout = Layout::new(preamble, secure, limits)?;
                if !secure && layout.gap == 0 && input.len() >= layout.lead + layout.bulk + layout.trail {
                    let mut parts = Decoder::new(input);
                    let (lead, bulk) = (parts.take(layout.lead)?, parts.take(layout.bulk)?);
                    let trail = parts.take(layout.trail)?;
                    *input = parts.remaining();
                    let mut data = data_buffer(bulk.len());
                    data.extend_from_slice(bulk);
                    return verify_crcs(&layout, lead, tail(data, bulk.len()), trail).map(Some);
                }
                self.bulk = if secure { Vec::with_capacity(layout.bulk) } else { data_buffer(layout.bulk) };
                (self.headroom, self.gap_left) = (self.bulk.len(), layout.gap);
                *self.layout.insert(layout)
            }
        };
        let lead_end = layout.lead + if secure { INLINE_BYTES } else { 0 };
        let complete = fill(&mut self.head, lead_end, input)
            && self.skip_gap(input)
            && fill(&mut self.bulk, self.headroom + layout.bulk, input)
            && fill(&mut self.head, lead_end + layout.trail, input);
        if !complete {
            return Ok(None);
        }
        (self.layout, self.stale) = (None, true);
        let bulk = std::mem::take(&mut self.bulk);
        if bulk.len() != self.headroom + layout.bulk {
            return Err(Error::TooLong("the content of the direct buffer"));
        }
        match &mut self.cipher {
            Some(cipher) => decrypt(&layout, cipher, &mut self.head, bulk).map(Some),
            None => {
                verify_crcs(&layout, &self.head[..lead_end], tail(bulk, layout.bulk), &self.head[lead_end..])
                    .map(Some)
            }
        }
    }

    /// Returns the buffer of the bulk part and the number of missing bytes, if the next byte belongs to that part.
    pub(super) fn direct_buffer(&mut self) -> Option<(&mut Vec<u8>, usize)> {
        let layout = self.layout.as_ref()?;
        let lead_end = layout.lead + if self.cipher.is_some() { INLINE_BYTES } else { 0 };
        let missing = (self.headroom + layout.bulk).saturating_sub(self.bulk.len());
        (self.head.len() >= lead_end && missing > 0).then_some((&mut self.bulk, missing))
    }

    #[cfg(test)]
    pub(super) fn capacity(&self) -> usize {
        self.head.capacity() + self.bulk.capacity()
    }

    /// Leaves the inline buffer of secure mode in `head`.
    fn read_preamble(&mut self, input: &mut &[u8]) -> Result<Option<Preamble>, Error> {
        match &mut self.cipher {
            None if self.head.is_empty()
                && let Some(bytes) = input.split_off(..PREAMBLE_BYTES) =>
            {
                return Preamble::decode(&mut Decoder::new(bytes)).map(Some);
            }
            None if !fill(&mut self.head, PREAMBLE_BYTES, input) => return Ok(None),
            None => {}
            Some(_) if !fill(&mut self.head, SECURE_PREAMBLE_BYTES, input) => return Ok(None),
            Some(cipher) => cipher.open(&mut self.head, 0)?,
        }
        let preamble = Preamble::decode(&mut Decoder::new(&self.head))?;
        self.head.drain(..PREAMBLE_BYTES);
        Ok(Some(preamble))
    }

    fn skip_gap(&mut self, input: &mut &[u8]) -> bool {
        let len = self.gap_left.min(input.len());
        *input = &input[len..];
        self.gap_left -= len;
        self.gap_left == 0
    }
}

fn verify_status(status: u8) -> Result<(), Error> {
    // Only clients abort frames, so an aborted one is treated like a damaged one.
    if status & 0x0f == STATUS_COMPLETE { Ok(()) } else { Err(Error::Protocol("aborted frame")) }
}

fn verify_crcs<'a>(layout: &Layout, lead: &'a [u8], data: Bytes, trail: &[u8]) -> Result<Frame<'a>, Error> {
    let Preamble { tag, count, lens } = layout.preamble;
    let mut lead = Decoder::new(lead);
    let first = lead.take(lens[0])?;
    if !first.is_empty() && lead.array()? != segment_crc(first) {
        return Err(Error::Checksum);
    }
    if layout.gap > 0 {
        return Ok(Frame { tag, first, front: None, data });
    }
    let (front, middle) = (lead.take(lens[1])?, lead.take(lens[2])?);
    if count > 1 {
        let mut epilogue = Decoder::new(trail);
        verify_status(epilogue.u8()?)?;
        for segment in &[front, middle, &data[..]][..count - 1] {
            if epilogue.array()? != segment_crc(segment) {
                return Err(Error::Checksum);
            }
        }
    }
    Ok(Frame { tag, first, front: Some(front), data })
}

fn decrypt<'a>(
    layout: &Layout,
    cipher: &mut Cipher,
    head: &'a mut Vec<u8>,
    mut bulk: Vec<u8>,
) -> Result<Frame<'a>, Error> {
    let Preamble { tag, count, lens: [first, front, middle, data] } = layout.preamble;
    if layout.lead > 0 {
        cipher.open(head, INLINE_BYTES)?;
    }
    head.truncate(first);
    if layout.gap > 0 {
        cipher.skip();
        return Ok(Frame { tag, first: head, front: None, data: Bytes::new() });
    }
    if count > 1 {
        cipher.open(&mut bulk, 0)?;
        let data_start = padded(front) + padded(middle);
        verify_status(bulk[data_start + padded(data)])?;
        head.extend_from_slice(&bulk[..front]);
        // One GCM tag covers the front and the data, so they were decrypted in one buffer.
        let start = headroom(&bulk, data).min(data_start);
        bulk.copy_within(data_start..data_start + data, start);
        bulk.truncate(start + data);
    }
    let (first, front) = head.split_at(first);
    Ok(Frame { tag, first, front: Some(front), data: tail(bulk, data) })
}
