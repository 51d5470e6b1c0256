use bytes::BufMut;
use proptest::collection::vec;
use proptest::prelude::*;

use super::messages::{BACKOFF, OSD_MAP, REPLY};
use super::*;
use crate::encoding::{DecodeError, put_bytes, put_versioned};
use crate::msgr::testing::{Daemon, address};

const MODES: [Mode; 2] = [Mode::Crc, Mode::Secure];
const PG: PgId = PgId { pool: 2, seed: 0x1f };
const READ: Read<'static> = Read {
    tid: 1,
    epoch: 9,
    pg: PG,
    shard: None,
    hash: 0x5f,
    namespace: b"ns",
    object: b"name",
    offset: 0,
    len: 4096,
};

fn connecting(mode: Mode) -> Session {
    Session::new(Params {
        peer: address(6800),
        osd: 0,
        own_addresses: [address(1), address(2)],
        global_seq: 1,
        modes: vec![mode],
        tickets: Tickets::unauthenticated("client.test", 1),
        random: [0; 32],
    })
}

fn ready(mode: Mode) -> (Session, Daemon) {
    let mut session = connecting(mode);
    let daemon = session.connection.establish(mode);
    (session, daemon)
}

fn events(session: &mut Session, wire: &[u8]) -> Result<Vec<Event>, Error> {
    let mut events = Vec::new();
    session.receive(wire, |event| events.push(event)).map(|()| events)
}

fn outcome(kind: u16, version: u16, front: &[u8], data: &[u8]) -> Result<Vec<Event>, Error> {
    let (mut session, mut daemon) = ready(Mode::Crc);
    events(&mut session, &daemon.message(kind, version, 5, front, data))
}

#[derive(Clone, Copy)]
struct Reply {
    result: i32,
    op_count: u32,
    op: u16,
    len: u64,
    data_len: u32,
    op_result: i32,
    redirected: bool,
}

impl Reply {
    fn of(len: u32) -> Self {
        Self {
            result: 0,
            op_count: 1,
            op: 0x1201,
            len: len.into(),
            data_len: len,
            op_result: 0,
            redirected: false,
        }
    }

    fn encode(self) -> Vec<u8> {
        let mut out = Vec::new();
        put_bytes(&mut out, b"name");
        PG.encode(&mut out);
        out.put_u64_le(0);
        out.put_i32_le(self.result);
        out.put_bytes(0, 12);
        out.put_u32_le(9);
        out.put_u32_le(self.op_count);
        out.put_u16_le(self.op);
        out.put_bytes(0, 12);
        out.put_u64_le(self.len);
        out.put_bytes(0, 12);
        out.put_u32_le(self.data_len);
        out.put_i32_le(0);
        out.put_i32_le(self.op_result);
        out.put_bytes(0, 20);
        out.put_u8(self.redirected.into());
        out
    }
}

fn reply(result: i32, data: &[u8]) -> Event {
    Event::Reply { tid: 5, result, epoch: 9, data: data.to_vec().into() }
}

fn backoff(op: u8) -> Vec<u8> {
    let mut out = Vec::new();
    put_versioned(&mut out, 1, 1, |out| {
        PG.encode(out);
        out.put_i8(-1);
    });
    out.put_u32_le(9);
    out.put_u8(op);
    out.put_u64_le(77);
    for end in 0..2 {
        put_versioned(&mut out, 4, 3, |out| out.put_bytes(end, 2 * NAME_BYTES_MAX));
    }
    out
}

#[test]
fn payload_of_an_osd_reply_is_discarded_if_it_is_an_error_or_a_redirect() {
    let good = Reply::of(4);
    for (front, expected) in [
        (good, reply(0, b"data")),
        (Reply { len: 4096, ..good }, reply(0, b"data")),
        (Reply { result: -108, ..good }, reply(-108, b"")),
        (Reply { redirected: true, ..good }, reply(REDIRECTED, b"")),
        (Reply { redirected: true, result: -2, ..good }, reply(REDIRECTED, b"")),
    ] {
        assert_eq!(outcome(REPLY, 8, &front.encode(), b"data"), Ok(vec![expected]));
    }
}

#[test]
fn read_reply_with_a_wrong_result_opcode_length_or_version_is_an_error() {
    let good = Reply::of(4);
    for front in [
        Reply { result: 4, ..good },
        Reply { op_result: -5, ..good },
        Reply { op_count: 0, ..good },
        Reply { op_count: 2, ..good },
        Reply { op: 0x1202, ..good },
        Reply { len: 3, ..good },
        Reply { data_len: 3, ..good },
        Reply::of(5),
    ] {
        assert!(matches!(outcome(REPLY, 8, &front.encode(), b"data"), Err(Error::Protocol(_))));
    }
    for version in [6, 9] {
        let result = outcome(REPLY, version, &good.encode(), b"data");
        assert!(matches!(result, Err(Error::Decode(DecodeError::Version { .. }))));
    }
    let long = [good.encode(), vec![0; BUFFERED_FRONT_BYTES_MAX]].concat();
    assert!(matches!(outcome(REPLY, 8, &long, b"data"), Err(Error::TooLong(_))));
}

#[test]
fn osd_reply_or_backoff_message_truncated_at_any_offset_is_an_error() {
    for (kind, version, front) in [(REPLY, 8, Reply::of(0).encode()), (BACKOFF, 1, backoff(1))] {
        assert!(outcome(kind, version, &front, b"").is_ok());
        for len in 0..front.len() {
            assert_eq!(outcome(kind, version, &front[..len], b""), Err(DecodeError::Truncated.into()));
        }
    }
}

#[test]
fn client_acknowledges_an_osd_backoff_block_but_not_an_unblock() {
    for mode in MODES {
        let (mut session, mut daemon) = ready(mode);
        let wire = [1, 3].map(|op| daemon.message(BACKOFF, 1, 0, &backoff(op), b"")).concat();
        let expected = [true, false].map(|blocked| Event::Backoff { pg: PG, blocked, id: 77 });
        assert_eq!(events(&mut session, &wire), Ok(expected.to_vec()));
        assert_eq!(daemon.messages(session.output()), [(BACKOFF, backoff(2))]);
    }
    assert!(outcome(BACKOFF, 1, &backoff(2), b"").is_err());
}

#[test]
fn large_maps_and_unknown_messages_are_skipped_without_buffering() {
    for mode in MODES {
        let (mut session, mut daemon) = ready(mode);
        let wire = [
            daemon.message(OSD_MAP, 4, 0, &vec![1; 1 << 20], b""),
            daemon.message(999, 1, 0, b"front", b"data"),
            daemon.message(REPLY, 8, 5, &Reply::of(4).encode(), b"data"),
        ];
        let mut all = Vec::new();
        for chunk in wire.concat().chunks(10_000) {
            all.extend(events(&mut session, chunk).unwrap());
            assert!(session.connection.buffer_bytes() < 2048);
        }
        assert_eq!(all, [Event::Map { newest: None }, reply(0, b"data")]);
    }
}

#[test]
fn small_osd_map_message_yields_an_event_with_the_newest_epoch_that_the_osd_knows() {
    let mut front = vec![0; 16];
    let (increments, epoch, len, full_maps, oldest, newest) = (1, 10, 0, 0, 3, 12);
    [increments, epoch, len, full_maps, oldest, newest].into_iter().for_each(|it| front.put_u32_le(it));
    assert_eq!(outcome(OSD_MAP, 4, &front, b""), Ok(vec![Event::Map { newest: Some(12) }]));
}

#[test]
fn osd_session_shrinks_its_buffers_after_many_read_requests_and_a_large_reply() {
    for mode in MODES {
        let (mut session, mut daemon) = ready(mode);
        assert!((0..1000).all(|_| session.send_read(&READ)));
        let data = vec![7; 1 << 20];
        let wire = [
            daemon.message(REPLY, 8, 5, &Reply::of(1 << 20).encode(), &data),
            daemon.message(BACKOFF, 1, 0, &backoff(1), b""),
        ];
        let all: Vec<_> =
            wire.concat().chunks(999).flat_map(|chunk| events(&mut session, chunk).unwrap()).collect();
        let Event::Reply { data: received, .. } = &all[0] else { panic!("no reply") };
        assert!(*received == data);
        session.consume_output(session.output().len());
        assert!(session.connection.buffer_bytes() + size_of::<Session>() < 6 << 10);
    }
}

#[test]
fn osd_session_reuses_its_output_buffer_for_successive_batches_of_read_requests() {
    for mode in MODES {
        let (mut session, _) = ready(mode);
        let mut round = || {
            assert!((0..8).all(|_| session.send_read(&READ)));
            let before = (session.output().as_ptr(), session.connection.buffer_bytes());
            session.consume_output(session.output().len());
            assert!(session.connection.buffer_bytes() >= 8 * 300);
            before
        };
        round();
        assert_eq!(round(), round());
    }
}

#[test]
fn read_is_not_sent_before_the_handshake_or_with_an_invalid_length_or_overlong_name() {
    let mut session = connecting(Mode::Crc);
    session.consume_output(session.output().len());
    assert!(!session.send_read(&READ) && session.output().is_empty());
    let (mut session, _) = ready(Mode::Crc);
    let long = &[b'x'; NAME_BYTES_MAX + 1];
    for read in [
        Read { len: 0, ..READ },
        Read { len: DATA_BYTES_MAX as u32 + 1, ..READ },
        Read { object: long, ..READ },
        Read { namespace: long, ..READ },
    ] {
        assert!(!session.send_read(&read) && session.output().is_empty());
    }
}

#[test]
fn message_with_a_repeated_sequence_number_ends_the_osd_session() {
    let (mut session, mut daemon) = ready(Mode::Crc);
    let wire = daemon.message(REPLY, 8, 5, &Reply::of(0).encode(), b"");
    assert_eq!(events(&mut session, &wire), Ok(vec![reply(0, b"")]));
    assert!(matches!(events(&mut session, &wire), Err(Error::Protocol(_))));
    assert!(!session.is_ready() && !session.send_read(&READ));
}

#[test]
fn client_acknowledges_an_osd_keepalive_and_echoes_its_timestamp() {
    let (mut session, mut daemon) = ready(Mode::Secure);
    assert_eq!(events(&mut session, &daemon.frame(18, [b"12345678", b"", b"", b""])), Ok(Vec::new()));
    assert_eq!(daemon.frames(session.output()), [(19, b"12345678".to_vec(), Vec::new())]);
}

proptest! {
    #[test]
    fn osd_message_with_a_corrupted_front_segment_yields_its_data_segment_unchanged_or_no_data(
        is_reply: bool,
        changes in vec((0..120usize, any::<u8>()), 1..4),
        data in vec(any::<u8>(), 0..20),
    ) {
        let (kind, version, mut front) =
            if is_reply { (REPLY, 8, Reply::of(data.len() as u32).encode()) } else { (BACKOFF, 1, backoff(1)) };
        let len = front.len();
        changes.into_iter().for_each(|(at, byte)| front[at % len] = byte);
        for event in outcome(kind, version, &front, &data).unwrap_or_default() {
            match event {
                Event::Reply { result: 0, data: received, .. } => prop_assert_eq!(&received, &data),
                Event::Reply { result, data, .. } => prop_assert!(result < 0 && data.is_empty()),
                event => prop_assert!(!is_reply, "{:?}", event),
            }
        }
    }
}
