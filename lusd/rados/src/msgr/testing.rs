//! Simulates the monitor's or OSD's end of a connection. Unlike the client, this end encodes all four frame segments.

use bytes::BufMut;

use super::frame::{Cipher, Preamble, padded, segment_crc, tag};
use super::reader::{Limits, Reader};
use super::{DATA_BYTES_MAX, FRONT_BYTES_MAX, Mode};
use crate::address::{AddressType, EntityAddress};

pub(crate) const NO_LIMITS: Limits =
    Limits { buffered_front_bytes: FRONT_BYTES_MAX, data_bytes: DATA_BYTES_MAX };

pub(crate) fn address(port: u16) -> EntityAddress {
    EntityAddress { kind: AddressType::MSGR2, nonce: 7, socket: Some(([192, 0, 2, 1], port).into()) }
}

pub(crate) struct Daemon {
    cipher: Option<Box<Cipher>>,
    reader: Reader,
    pub(crate) seq: u64,
    /// The status byte to send in each frame's epilogue: 0x0e for a complete frame, 0x01 for an aborted one.
    pub(crate) status: u8,
}

impl Daemon {
    /// Returns a simulated Ceph daemon, and the client's matching ciphers for reading and for writing.
    pub(super) fn new(mode: Mode) -> (Self, Option<Box<Cipher>>, Option<Box<Cipher>>) {
        // Start the nonce counters of both directions at their maximum, so that the tests cover their wraparound.
        let secret = [&[1; 16][..], &[2; 4], &[0xff; 8], &[3; 4], &[0xff; 8]].concat();
        let pair = || (mode == Mode::Secure).then(|| Cipher::pair(&secret).unwrap()).unzip();
        let (mut reader, cipher, (incoming, outgoing)) = (Reader::default(), pair(), pair());
        reader.cipher = cipher.1;
        (Self { cipher: cipher.0, reader, seq: 0, status: 0x0e }, incoming, outgoing)
    }

    /// Encodes only a frame's preamble, so that a test can announce segment lengths without sending the segments.
    pub(crate) fn preamble(&mut self, tag: u8, lens: [usize; 4], inline: &[u8]) -> Vec<u8> {
        let mut out = Preamble::new(tag, lens).encode().to_vec();
        if let Some(cipher) = &mut self.cipher {
            out.put_slice(inline);
            out.resize(80, 0);
            cipher.seal(&mut out, 0);
        }
        out
    }

    pub(crate) fn frame(&mut self, tag: u8, segments: [&[u8]; 4]) -> Vec<u8> {
        let [first, rest @ ..] = segments;
        let used = rest.iter().rposition(|segment| !segment.is_empty()).map_or(0, |last| last + 1);
        let mut out = self.preamble(tag, segments.map(<[u8]>::len), first);
        let Some(cipher) = &mut self.cipher else {
            if !first.is_empty() {
                out.extend([first, &segment_crc(first)].concat());
            }
            if used > 0 {
                out.extend(rest.concat());
                out.put_u8(self.status);
                (0..3).for_each(|at| out.extend(if at < used { segment_crc(rest[at]) } else { [0; 4] }));
            }
            return out;
        };
        let mut seal = |parts: &[&[u8]]| {
            let start = out.len();
            for part in parts {
                out.put_slice(part);
                out.put_bytes(0, padded(part.len()) - part.len());
            }
            cipher.seal(&mut out, start);
        };
        if first.len() > 48 {
            seal(&[&first[48..]]);
        }
        if used > 0 {
            seal(&[rest[0], rest[1], rest[2], &[self.status]]);
        }
        out
    }

    pub(crate) fn message(
        &mut self,
        kind: u16,
        version: u16,
        tid: u64,
        front: &[u8],
        data: &[u8],
    ) -> Vec<u8> {
        self.seq += 1;
        let mut header = [self.seq.to_le_bytes(), tid.to_le_bytes()].concat();
        [kind, 127, version].into_iter().for_each(|field| header.put_u16_le(field));
        header.put_bytes(0, 15);
        [version, 0].into_iter().for_each(|field| header.put_u16_le(field));
        self.frame(tag::MESSAGE, [&header, front, &[], data])
    }

    /// Returns the tag and the first two segments of each of the client's frames.
    pub(crate) fn frames(&mut self, mut output: &[u8]) -> Vec<(u8, Vec<u8>, Vec<u8>)> {
        let mut frames = Vec::new();
        while let Some(frame) = self.reader.read(&mut output, Some(NO_LIMITS)).unwrap() {
            frames.push((frame.tag, frame.first.to_vec(), frame.front.unwrap().to_vec()));
        }
        frames
    }

    /// Returns the type and the front segment of each of the client's messages.
    pub(crate) fn messages(&mut self, output: &[u8]) -> Vec<(u16, Vec<u8>)> {
        let frames = self.frames(output).into_iter();
        frames.map(|(_, header, front)| (u16::from_le_bytes([header[16], header[17]]), front)).collect()
    }
}
