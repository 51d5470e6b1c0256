//! Splits the byte stream into PDUs. Headers and small data segments pass through one staging buffer. The remainder of
//! a large data segment is read directly into its destination.
//!
//! The framer handles only lengths and digests; it does not interpret PDUs. Invariant: the staging buffer never grows.

use bytes::BytesMut;

use crate::bhs::{BHS_LEN, Bhs, DIGEST_LEN, field, pad_len};
use crate::digest::{self, Crc};

/// A received PDU header whose digest, if any, has been verified.
#[derive(Clone, Debug)]
pub(crate) struct Head {
    pub bhs: Bhs,
    /// Additional header segments, if there are any.
    pub ahs: Option<Box<[u8]>>,
}

/// A header digest mismatch. The start of the next PDU can no longer be determined.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct HeaderDigestError;

/// A data segment that is being received.
#[derive(Debug)]
struct Segment {
    remaining: u32,
    pad: usize,
    /// Running CRC of the data received so far, if data digests are enabled.
    crc: Option<Crc>,
}

impl Segment {
    /// Number of padding and digest bytes that follow the data.
    fn trailer(&self) -> usize {
        self.pad + if self.crc.is_some() { DIGEST_LEN } else { 0 }
    }
}

#[derive(Debug)]
pub(crate) struct Framer {
    staging: BytesMut,
    /// Offset of the first unconsumed byte in the staging buffer.
    consumed: usize,
    segment: Option<Segment>,
    header_digest: bool,
    data_digest: bool,
}

/// The staging buffer is compacted when fewer than this many bytes are free at its end.
const COMPACT_THRESHOLD: usize = 4096;

impl Framer {
    pub(crate) fn new(staging_bytes: usize) -> Self {
        Self {
            staging: BytesMut::with_capacity(staging_bytes),
            consumed: 0,
            segment: None,
            header_digest: false,
            data_digest: false,
        }
    }

    /// Enables or disables digests, starting with the next header.
    pub(crate) fn set_digests(&mut self, header: bool, data: bool) {
        (self.header_digest, self.data_digest) = (header, data);
    }

    /// Returns the staging (receive) buffer and the number of bytes that may be appended to it.
    pub(crate) fn staging(&mut self) -> (&mut BytesMut, usize) {
        if self.consumed == self.staging.len() {
            self.discard();
        } else if self.staging.capacity() - self.staging.len() < COMPACT_THRESHOLD && self.consumed > 0 {
            let held = self.staging.len() - self.consumed;
            self.staging.copy_within(self.consumed.., 0);
            self.staging.truncate(held);
            self.consumed = 0;
        }
        let free = self.staging.capacity() - self.staging.len();
        (&mut self.staging, free)
    }

    /// Discards all buffered input.
    pub(crate) fn discard(&mut self) {
        self.staging.clear();
        self.consumed = 0;
    }

    fn buffered(&self) -> &[u8] {
        &self.staging[self.consumed..]
    }

    /// Parses the next header. Returns `None` until the whole header has been received.
    pub(crate) fn next_head(&mut self) -> Result<Option<Head>, HeaderDigestError> {
        debug_assert!(self.segment.is_none());
        let held = self.buffered();
        let Some(bhs) = Bhs::from_prefix(held) else { return Ok(None) };
        let mut len = BHS_LEN;
        let mut ahs = None;
        if bhs.0[field::TOTAL_AHS_LENGTH] != 0 {
            len += bhs.total_ahs_length();
            let Some(bytes) = held.get(BHS_LEN..len) else { return Ok(None) };
            ahs = Some(bytes);
        }
        if self.header_digest {
            let Some(sent) = held.get(len..len + DIGEST_LEN) else { return Ok(None) };
            if digest::of(&held[..len]) != sent {
                return Err(HeaderDigestError);
            }
            len += DIGEST_LEN;
        }
        let ahs = ahs.map(Into::into);
        self.consumed += len;
        let data = bhs.data_segment_length();
        if data > 0 {
            let crc = self.data_digest.then(Crc::new);
            self.segment = Some(Segment { remaining: data, pad: pad_len(data), crc });
        }
        Ok(Some(Head { bhs, ahs }))
    }

    /// True from the header of a PDU with data until `end_segment` or `take_segment` has finished its data segment.
    pub(crate) fn in_segment(&self) -> bool {
        self.segment.is_some()
    }

    /// True while part of the current data segment, or its padding or digest, has not arrived yet.
    pub(crate) fn awaits_data(&self) -> bool {
        let is_awaited =
            |segment: &Segment| self.buffered().len() < segment.remaining as usize + segment.trailer();
        self.segment.as_ref().is_some_and(is_awaited)
    }

    /// Consumes up to `limit` buffered bytes of the current data segment.
    pub(crate) fn take_data(&mut self, limit: usize) -> &[u8] {
        let Some(segment) = &mut self.segment else { return &[] };
        let held = self.staging.len() - self.consumed;
        let n = held.min(segment.remaining as usize).min(limit);
        let bytes = &self.staging[self.consumed..self.consumed + n];
        self.consumed += n;
        segment.remaining -= n as u32;
        if let Some(crc) = &mut segment.crc {
            *crc = crc.append(bytes);
        }
        bytes
    }

    /// Consumes the whole data segment at once. Returns `None` if the segment is not fully buffered or data digests are
    /// enabled. Must be called before any part of the segment is consumed.
    pub(crate) fn take_segment(&mut self) -> Option<&[u8]> {
        let segment = self.segment.as_ref().filter(|segment| segment.crc.is_none())?;
        let (start, len) = (self.consumed, segment.remaining as usize);
        let end = start + len + segment.pad;
        if end > self.staging.len() {
            return None;
        }
        (self.consumed, self.segment) = (end, None);
        Some(&self.staging[start..start + len])
    }

    /// Number of segment bytes that can be read directly into their destination. Zero while the staging buffer holds
    /// unconsumed data.
    pub(crate) fn direct_remaining(&self) -> u32 {
        match &self.segment {
            Some(segment) if self.consumed == self.staging.len() => segment.remaining,
            _ => 0,
        }
    }

    /// Accounts for segment data that was read directly, bypassing the staging buffer.
    pub(crate) fn received_direct(&mut self, bytes: &[u8]) {
        let segment = self.segment.as_mut().expect("data is received directly within a segment only");
        assert!(bytes.len() <= segment.remaining as usize, "more was received than the limit");
        segment.remaining -= bytes.len() as u32;
        if let Some(crc) = &mut segment.crc {
            *crc = crc.append(bytes);
        }
    }

    /// Ends the segment once its data is consumed and its padding and digest have arrived. Returns whether the digest
    /// matched, or `None` if the segment is incomplete.
    pub(crate) fn end_segment(&mut self) -> Option<bool> {
        let segment = self.segment.as_ref()?;
        let trailer = segment.trailer();
        if segment.remaining > 0 || self.buffered().len() < trailer {
            return None;
        }
        let (pad, sent) = self.buffered()[..trailer].split_at(segment.pad);
        let good = segment.crc.is_none_or(|crc| crc.append(pad).to_wire() == sent);
        self.consumed += trailer;
        self.segment = None;
        Some(good)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::bhs::{FINAL, Opcode};
    use crate::config::STAGING_BYTES_MIN;

    fn pdu(ahs: &[u8], data: &[u8], header_digest: bool, data_digest: bool) -> Vec<u8> {
        let mut bhs = Bhs::new(Opcode::ScsiCommand, FINAL);
        bhs.0[field::TOTAL_AHS_LENGTH] = (ahs.len() / 4) as u8;
        bhs.set_data_segment_length(data.len() as u32);
        let mut out = [&bhs.0, ahs].concat();
        if header_digest {
            out.extend(digest::of(&out));
        }
        if !data.is_empty() {
            let start = out.len();
            out.extend_from_slice(data);
            out.resize(out.len() + pad_len(data.len() as u32), 0);
            if data_digest {
                out.extend(digest::of(&out[start..]));
            }
        }
        out
    }

    fn feed(framer: &mut Framer, mut bytes: &[u8]) -> usize {
        let (staging, free) = framer.staging();
        bytes = &bytes[..bytes.len().min(free)];
        staging.extend_from_slice(bytes);
        bytes.len()
    }

    /// The BHS, the AHS, the data, and whether the data digest was valid.
    type ParsedPdu = (Bhs, Option<Box<[u8]>>, Vec<u8>, bool);

    /// Feeds `bytes` to a framer, `step` bytes at a time, and returns all the PDUs that it parses.
    fn parse_stream(bytes: &[u8], step: usize, digests: (bool, bool)) -> Vec<ParsedPdu> {
        let mut framer = Framer::new(STAGING_BYTES_MIN);
        framer.set_digests(digests.0, digests.1);
        let (mut out, mut fed) = (Vec::new(), 0);
        let mut current: Option<(Head, Vec<u8>)> = None;
        while fed < bytes.len() {
            fed += feed(&mut framer, &bytes[fed..bytes.len().min(fed + step)]);
            loop {
                if let Some((head, mut data)) = current.take() {
                    data.extend_from_slice(framer.take_data(usize::MAX));
                    if framer.in_segment() {
                        match framer.end_segment() {
                            Some(good) => out.push((head.bhs, head.ahs, data, good)),
                            None => {
                                current = Some((head, data));
                                break;
                            }
                        }
                    } else {
                        out.push((head.bhs, head.ahs, data, true));
                    }
                } else {
                    match framer.next_head().unwrap() {
                        Some(head) => current = Some((head, Vec::new())),
                        None => break,
                    }
                }
            }
            assert_eq!(framer.staging.capacity(), STAGING_BYTES_MIN);
        }
        assert!(current.is_none() && framer.buffered().is_empty());
        out
    }

    #[test]
    fn framing_does_not_depend_on_read_size() {
        let data: Vec<u8> = (0..203).map(|i| i as u8).collect();
        for digests in [(false, false), (true, false), (false, true), (true, true)] {
            let stream = [
                pdu(&[], &[], digests.0, digests.1),
                pdu(&[9; 12], &data, digests.0, digests.1),
                pdu(&[], &data[..1], digests.0, digests.1),
                pdu(&[1; 1020], &[], digests.0, digests.1),
            ]
            .concat();
            for step in 1..stream.len() {
                let got = parse_stream(&stream, step, digests);
                let shape: Vec<_> = got
                    .iter()
                    .map(|(_, ahs, data, ok)| (ahs.as_ref().map(|a| a.len()), data.len(), *ok))
                    .collect();
                assert_eq!(
                    shape,
                    [(None, 0, true), (Some(12), 203, true), (None, 1, true), (Some(1020), 0, true)]
                );
                assert_eq!(got[1].2, data);
            }
        }
    }

    #[test]
    fn digests_detect_corruption_of_any_byte() {
        let good = pdu(&[], b"data", true, true);
        for at in 0..good.len() {
            let mut bad = good.clone();
            bad[at] ^= 0x10;
            let mut framer = Framer::new(STAGING_BYTES_MIN);
            framer.set_digests(true, true);
            feed(&mut framer, &bad);
            match framer.next_head() {
                // The corrupted AHS length makes the framer wait for more header bytes.
                Ok(None) => assert_eq!(at, field::TOTAL_AHS_LENGTH),
                Err(HeaderDigestError) => assert!(at < BHS_LEN + DIGEST_LEN),
                Ok(Some(_)) => {
                    assert!(at >= BHS_LEN + DIGEST_LEN);
                    assert_eq!(framer.take_data(100).len(), 4);
                    assert_eq!(framer.end_segment(), Some(false));
                }
            }
        }
    }

    #[test]
    fn rest_of_a_large_segment_bypasses_the_staging_buffer() {
        let data = vec![7; 100_000];
        let stream = pdu(&[], &data, false, true);
        let mut framer = Framer::new(STAGING_BYTES_MIN);
        framer.set_digests(false, true);
        let fed = feed(&mut framer, &stream);
        framer.next_head().unwrap().unwrap();
        assert_eq!(framer.direct_remaining(), 0);
        let staged = framer.take_data(usize::MAX).len();
        let rest = framer.direct_remaining() as usize;
        assert_eq!(staged + rest, data.len());
        framer.received_direct(&stream[fed..fed + rest]);
        assert_eq!(framer.end_segment(), None);
        feed(&mut framer, &stream[fed + rest..]);
        assert_eq!(framer.end_segment(), Some(true));
    }
}
