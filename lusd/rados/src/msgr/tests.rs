use bytes::BufMut;
use proptest::collection::vec;
use proptest::prelude::*;

use super::frame::tag;
use super::reader::Reader;
use super::testing::{Daemon, NO_LIMITS, address};
use super::writer::Writer;
use super::*;
use crate::address::EntityAddress;
use crate::cephx::Tickets;
use crate::{features, osd};

const MODES: [Mode; 2] = [Mode::Crc, Mode::Secure];

fn ends(mode: Mode) -> (Daemon, Reader, Writer) {
    let (daemon, mut reader, mut writer);
    (reader, writer) = (Reader::default(), Writer::default());
    (daemon, reader.cipher, writer.cipher) = Daemon::new(mode);
    (daemon, reader, writer)
}

type Segments = (Vec<u8>, Option<Vec<u8>>, Vec<u8>);

fn read_all(reader: &mut Reader, mut input: &[u8], limits: Limits) -> Result<Vec<Segments>, Error> {
    let mut frames = Vec::new();
    while let Some(frame) = reader.read(&mut input, Some(limits))? {
        frames.push((frame.first.to_vec(), frame.front.map(<[u8]>::to_vec), frame.data.to_vec()));
    }
    assert!(input.is_empty());
    Ok(frames)
}

fn segment() -> impl Strategy<Value = Vec<u8>> {
    prop_oneof![Just(Vec::new()), vec(any::<u8>(), 0..130)]
}

proptest! {
    #[test]
    fn frames_decode_intact_however_the_input_is_split_or_buffered(
        secure: bool,
        frames in vec([segment(), segment(), segment(), segment()], 1..4),
        reads in vec((1..400usize, any::<bool>()), 1..8),
        buffered_front_bytes in 0..300usize,
    ) {
        let (mut daemon, mut reader, _) = ends(MODES[usize::from(secure)]);
        let limits = Limits { buffered_front_bytes, ..NO_LIMITS };
        let (mut wire, mut expected, mut actual) = (Vec::new(), Vec::new(), Vec::new());
        for [first, front, middle, data] in frames {
            wire.extend(daemon.frame(tag::MESSAGE, [&first, &front, &middle, &data]));
            let kept = front.len() + middle.len() <= buffered_front_bytes;
            expected.push(if kept { (first, Some(front), data) } else { (first, None, Vec::new()) });
        }
        let (mut wire, mut reads) = (&wire[..], reads.iter().cycle());
        while !wire.is_empty() {
            let &(len, direct) = reads.next().unwrap();
            let mut chunk = wire.split_off(..len.min(wire.len())).unwrap();
            if direct && let Some((buffer, missing)) = reader.direct_buffer() {
                prop_assert_eq!(buffer.capacity() - buffer.len(), missing);
                buffer.put_slice(chunk.split_off(..missing.min(chunk.len())).unwrap());
            }
            actual.extend(read_all(&mut reader, chunk, limits).unwrap());
        }
        prop_assert_eq!(actual, expected);
    }

    #[test]
    fn frames_round_trip_with_partial_socket_writes(
        secure: bool,
        frames in vec((segment(), segment(), 0..300usize), 1..40),
    ) {
        let (mut daemon, _, mut writer) = ends(MODES[usize::from(secure)]);
        let (mut wire, mut expected) = (Vec::new(), Vec::new());
        for (first, second, taken) in frames {
            writer.frame(tag::MESSAGE, &first, second.len(), |out| out.put_slice(&second));
            expected.push((tag::MESSAGE, first, second));
            let taken = taken.min(writer.output().len());
            wire.put_slice(&writer.output()[..taken]);
            writer.consume(taken);
        }
        wire.put_slice(writer.output());
        prop_assert_eq!(daemon.frames(&wire), expected);
    }

    #[test]
    fn arbitrary_handshake_frames_never_make_a_session_ready(
        step in 0..4usize,
        tag in 0..24u8,
        payload in vec(any::<u8>(), 0..100),
    ) {
        let mut script = script();
        script.truncate(step);
        script.push((tag, payload));
        prop_assert!(!handshake(&MODES, &script).0.is_ready());
    }
}

#[test]
fn output_buffer_stays_small_even_if_it_is_never_fully_drained() {
    let mut writer = Writer::default();
    writer.raw(&[0]);
    for _ in 0..1000 {
        writer.raw(&[0; 1000]);
        writer.consume(1000);
    }
    assert!(writer.capacity() < 32 << 10);
}

#[test]
fn frame_reader_rejects_any_corrupted_byte_and_waits_for_the_rest_of_a_partial_frame() {
    for (mode, error) in [(Mode::Crc, Error::Checksum), (Mode::Secure, Error::Decryption)] {
        let wire = ends(mode).0.frame(tag::MESSAGE, [&[1; 70], &[2; 33], &[3; 5], &[4; 100]]);
        for at in 0..wire.len() {
            assert_eq!(read_all(&mut ends(mode).1, &wire[..at], NO_LIMITS), Ok(Vec::new()));
            let mut damaged = wire.clone();
            damaged[at] ^= 4;
            let is_status = mode == Mode::Crc && at == wire.len() - 13;
            let expected = if is_status { Error::Protocol("aborted frame") } else { error };
            // Feed the frame in two parts, cut at offset `split`, because whole and partial frames are parsed by
            // separate code.
            for split in [0, 1, 100] {
                let (mut reader, (start, end)) = (ends(mode).1, damaged.split_at(split));
                let result =
                    [start, end].iter().find_map(|part| read_all(&mut reader, part, NO_LIMITS).err());
                assert_eq!(result, Some(expected), "{mode:?}, byte {at}");
            }
        }
    }
}

#[test]
fn reader_rejects_a_frame_marked_as_aborted_and_a_secure_frame_that_arrives_twice() {
    let segments: [&[u8]; 4] = [b"header", b"front", b"", b"data"];
    for mode in MODES {
        let (mut daemon, mut reader, _) = ends(mode);
        daemon.status = 0x01;
        let wire = daemon.frame(tag::MESSAGE, segments);
        assert_eq!(read_all(&mut reader, &wire, NO_LIMITS), Err(Error::Protocol("aborted frame")));
    }
    let (mut daemon, mut reader, _) = ends(Mode::Secure);
    let twice = daemon.frame(tag::MESSAGE, segments).repeat(2);
    assert_eq!(read_all(&mut reader, &twice, NO_LIMITS), Err(Error::Decryption));
}

#[test]
fn oversized_segment_is_refused_as_soon_as_the_preamble_announces_it() {
    for mode in MODES {
        let announce = |lens| {
            let (mut daemon, mut reader, _) = ends(mode);
            read_all(&mut reader, &daemon.preamble(tag::MESSAGE, lens, &[]), NO_LIMITS)
        };
        let largest = [CONTROL_BYTES_MAX, FRONT_BYTES_MAX - 1, 1, DATA_BYTES_MAX];
        assert_eq!(announce(largest), Ok(Vec::new()));
        for segment in 0..4 {
            let mut lens = largest;
            lens[segment] += 1;
            assert!(matches!(announce(lens), Err(Error::TooLong(_))), "{lens:?}");
        }
    }
}

#[test]
fn read_data_in_plain_and_sparse_replies_is_cache_line_aligned() {
    for (before, after) in [(0, 0), (24, 16), (40, 16)] {
        let data: Vec<u8> = (0..before + (64 << 10) + after).map(|at: usize| (at % 251) as u8).collect();
        for (mode, split) in MODES.into_iter().flat_map(|mode| [(mode, 0), (mode, 1000)]) {
            let (mut daemon, mut reader, _) = ends(mode);
            let wire = daemon.frame(tag::MESSAGE, [b"header", &[1; 150], b"", &data]);
            read_all(&mut reader, &wire[..split], NO_LIMITS).unwrap();
            let found = reader.read(&mut &wire[split..], Some(NO_LIMITS)).unwrap().unwrap().data;
            assert!(found == data);
            assert_eq!(found[before..].as_ptr().addr() % 64, 0);
            assert!(Vec::from(found).capacity() <= data.len() + 256);
        }
    }
}

#[test]
fn putting_more_bytes_than_requested_into_the_frame_readers_buffer_is_an_error() {
    let (mut daemon, mut reader, _) = ends(Mode::Secure);
    let wire = daemon.frame(tag::MESSAGE, [b"header", b"front", b"", &[0; 100]]);
    read_all(&mut reader, &wire[..100], NO_LIMITS).unwrap();
    let (buffer, missing) = reader.direct_buffer().unwrap();
    buffer.put_bytes(0, missing + 1);
    assert!(matches!(read_all(&mut reader, &[], NO_LIMITS), Err(Error::TooLong(_))));
}

const BANNER: &[u8] = b"ceph v2\n\x10\0\x03\0\0\0\0\0\0\0\0\0\0\0\0\0\0\0";
const GLOBAL_ID: u64 = 4711;

fn hello(entity: u8) -> (u8, Vec<u8>) {
    let mut out = vec![entity];
    address(50000).encode(&mut out);
    (tag::HELLO, out)
}

fn auth_done(global_id: u64, mode: u32) -> (u8, Vec<u8>) {
    (tag::AUTH_DONE, [&global_id.to_le_bytes()[..], &mode.to_le_bytes(), &[0; 4]].concat())
}

fn ident(port: u16, id: u64, supported: u64, required: u64, flags: u64) -> (u8, Vec<u8>) {
    let mut out = Vec::new();
    EntityAddress::encode_vector(&[address(port)], &mut out);
    [id, 1, supported, required, flags, 0].into_iter().for_each(|field| out.put_u64_le(field));
    (tag::SERVER_IDENT, out)
}

/// Returns the handshake frames that osd.3 sends in a cluster without authentication.
fn script() -> Vec<(u8, Vec<u8>)> {
    let signature = (tag::AUTH_SIGNATURE, vec![0; 32]);
    vec![hello(entity::OSD), auth_done(GLOBAL_ID, 1), signature, ident(6800, 3, features::SUPPORTED, 0, 1)]
}

fn session(modes: &[Mode]) -> osd::Session {
    osd::Session::new(osd::Params {
        peer: address(6800),
        osd: 3,
        own_addresses: [address(2), address(1)],
        global_seq: 9,
        modes: modes.to_vec(),
        tickets: Tickets::unauthenticated("client.test", GLOBAL_ID),
        random: [0; 32],
    })
}

fn handshake(modes: &[Mode], script: &[(u8, Vec<u8>)]) -> (osd::Session, Result<(), Error>) {
    let (mut daemon, mut wire, mut session) = (ends(Mode::Crc).0, BANNER.to_vec(), session(modes));
    script.iter().for_each(|(tag, payload)| wire.extend(daemon.frame(*tag, [payload, &[], &[], &[]])));
    let result = session.receive(&wire, drop);
    (session, result)
}

#[test]
fn client_ident_frame_lists_the_clients_two_addresses_in_the_configured_order() {
    let (session, result) = handshake(&MODES, &script());
    assert_eq!((result, session.mode()), (Ok(()), Some(Mode::Crc)));
    let (tag, payload, _) = ends(Mode::Crc).0.frames(&session.output()[BANNER.len()..]).pop().unwrap();
    let mut payload = crate::encoding::Decoder::new(&payload);
    assert_eq!(tag, tag::CLIENT_IDENT);
    assert_eq!(EntityAddress::decode_vector(&mut payload), Ok(vec![address(2), address(1)]));
    assert_eq!(EntityAddress::decode(&mut payload), Ok(address(6800)));
    assert_eq!((payload.u64(), payload.u64()), (Ok(GLOBAL_ID), Ok(9)));
}

#[test]
fn unexpected_invalid_or_refusing_frame_at_any_handshake_step_ends_the_osd_session() {
    let all = features::SUPPORTED;
    let refusal = [2, -13i32, 0, 0].map(i32::to_le_bytes).concat();
    for (step, frame, error) in [
        (0, hello(entity::MONITOR), Error::WrongPeer),
        (0, auth_done(GLOBAL_ID, 1), Error::UnexpectedFrame(tag::AUTH_DONE)),
        (1, (tag::AUTH_BAD_METHOD, refusal), Error::Refused(-13)),
        (1, (tag::AUTH_REPLY_MORE, vec![0; 4]), Error::Protocol("a challenge without cephx")),
        // The OSD selects secure mode (2), which the client does not offer without cephx.
        (1, auth_done(GLOBAL_ID, 2), Error::ModeNotOffered(2)),
        (1, auth_done(1, 1), Error::Protocol("the OSD names another global ID")),
        (2, (tag::AUTH_SIGNATURE, vec![1; 32]), Error::Unauthentic("handshake signature")),
        (2, ident(6800, 3, all, 0, 1), Error::UnexpectedFrame(tag::SERVER_IDENT)),
        (3, (tag::MESSAGE, vec![0; 41]), Error::UnexpectedFrame(tag::MESSAGE)),
        (3, ident(6801, 3, all, 0, 1), Error::WrongPeer),
        (3, ident(6800, 4, all, 0, 1), Error::WrongPeer),
        (3, ident(6800, 3, all, 1 << 55 | 1 << 63, 1), Error::MissingFeatures(1 << 55 | 1 << 63)),
        (3, ident(6800, 3, all & !(1 << 21), 0, 1), Error::MissingFeatures(1 << 21)),
        (3, ident(6800, 3, all, 0, 0), Error::Protocol("the peer wants a lossless session")),
        (3, (tag::IDENT_MISSING_FEATURES, 8u64.to_le_bytes().to_vec()), Error::MissingFeatures(8)),
    ] {
        let mut script = script();
        script[step] = frame;
        let (mut session, result) = handshake(&MODES, &script);
        assert_eq!((result, session.is_ready()), (Err(error), false));
        assert_eq!(session.receive(&[], drop), Err(error));
    }
}

#[test]
fn secure_mode_without_cephx_does_not_fall_back_to_crc() {
    assert_eq!(handshake(&[Mode::Secure], &script()).1, Err(Error::NoMethod));
}

#[test]
fn unsupported_banners_are_refused() {
    let banner = |supported: u64, required: u64| {
        [&BANNER[..10], &supported.to_le_bytes(), &required.to_le_bytes()].concat()
    };
    for banner in [b"ceph v027\0\0\0\0\0".to_vec(), banner(0, 0), banner(3, 2)] {
        assert_eq!(session(&MODES).receive(&banner, drop), Err(Error::Banner));
    }
}

#[test]
fn message_frame_from_an_unauthenticated_osd_is_refused_at_its_preamble() {
    let wire = [BANNER, &ends(Mode::Crc).0.preamble(tag::MESSAGE, [41, 1, 0, DATA_BYTES_MAX], &[])].concat();
    assert_eq!(session(&MODES).receive(&wire, drop), Err(Error::UnexpectedFrame(tag::MESSAGE)));
}
