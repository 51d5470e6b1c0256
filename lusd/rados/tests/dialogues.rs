//! Replays dialogues with real Ceph daemons, which the example `read_object` recorded on throwaway clusters. The
//! client's output must equal the bytes that Ceph accepted.
//!
//! In a recording, `<` starts received bytes and `>` starts sent bytes. The other lines name calls.

use lusd_rados::address::{AddressType, EntityAddress};
use lusd_rados::cephx::{Key, Method, Tickets};
use lusd_rados::msgr::{Error, Mode};
use lusd_rados::pg::PgId;
use lusd_rados::{features, monitor, osd};

/// The cephx test keys used in the recordings, in base64. Their secrets are the bytes 0, 1, 2 and so on.
const AES: &str = "AQAAAAAAAAAAABAAAAECAwQFBgcICQoLDA0ODw==";
const AES256K: &str = "AgAAAAAAAAAAACAAAAECAwQFBgcICQoLDA0ODxAREhMUFRYXGBkaGxwdHh8=";

const CEPH16_CRC: (&str, &str) = (include_str!("dialogues/ceph16-aes-crc.txt"), AES);
const CEPH16_SECURE: (&str, &str) = (include_str!("dialogues/ceph16-aes-secure.txt"), AES);
const CEPH20_CRC: (&str, &str) = (include_str!("dialogues/ceph20-aes256k-crc.txt"), AES256K);
const CEPH20_SECURE: (&str, &str) = (include_str!("dialogues/ceph20-aes256k-secure.txt"), AES256K);
/// A recording in which the monitor refuses cephx, and the client falls back to the method `none`.
const CEPH20_NONE: (&str, &str) = (include_str!("dialogues/ceph20-none.txt"), AES256K);
/// A recording in which the OSD sends a backoff, because the PG is below its `min_size` at first.
const CEPH20_BACKOFF: (&str, &str) = (include_str!("dialogues/ceph20-backoff.txt"), AES256K);

const WITH_CEPHX: [(&str, &str); 4] = [CEPH16_CRC, CEPH16_SECURE, CEPH20_CRC, CEPH20_SECURE];

fn hex(text: &str) -> Vec<u8> {
    (0..text.len()).step_by(2).map(|at| u8::from_str_radix(&text[at..at + 2], 16).unwrap()).collect()
}

fn address(text: &str) -> EntityAddress {
    let (socket, nonce) = text.split_once('/').unwrap_or((text, "0"));
    EntityAddress { kind: AddressType::MSGR2, nonce: nonce.parse().unwrap(), socket: socket.parse().ok() }
}

#[derive(Default, PartialEq, Debug)]
struct Events {
    monitor: Vec<monitor::Event>,
    osd: Vec<osd::Event>,
    osd_features: Option<u64>,
}

impl Events {
    fn tickets(&self) -> impl Iterator<Item = &Tickets> {
        self.monitor.iter().filter_map(|event| match event {
            monitor::Event::Tickets { tickets, .. } => Some(tickets),
            _ => None,
        })
    }

    fn epoch(&self) -> u32 {
        let epoch_of = |event: &_| {
            if let monitor::Event::NewestEpoch { epoch, .. } = *event { Some(epoch) } else { None }
        };
        self.monitor.iter().find_map(epoch_of).unwrap()
    }
}

/// Replays a recording, feeding the client `chunk` bytes at a time. `tamper` may change the bytes of each `<` line
/// before the client receives them. Its first argument counts the connections opened so far. The client's output is
/// compared with the recording only until `tamper` changes something.
fn replay(
    (recording, key): (&str, &str),
    chunk: usize,
    mut tamper: impl FnMut(u64, &mut Vec<u8>),
) -> Result<Events, Error> {
    let mut lines = recording.lines();
    let arguments: Vec<&str> = lines.next().unwrap().split(' ').collect();
    let [_, mode, monitor_address, name, osd, osd_address, pg, hash, object, offset, len] = arguments[..]
    else {
        panic!("a recording starts with its arguments");
    };
    let modes = vec![if mode == "crc" { Mode::Crc } else { Mode::Secure }];
    let (mut to_monitor, mut to_osd) = (None::<monitor::Session>, None::<osd::Session>);
    let (mut events, mut global_seq, mut intact) = (Events::default(), 0, true);
    for line in lines {
        let (word, bytes) = line.split_once(' ').map_or((line, Vec::new()), |(word, text)| (word, hex(text)));
        match (word, &mut to_monitor, &mut to_osd) {
            ("monitor", last, _) => {
                global_seq += 1;
                *last = Some(monitor::Session::new(monitor::Params {
                    peer: address(monitor_address),
                    name: name.into(),
                    key: Some(Key::from_base64(key).unwrap()),
                    methods: vec![Method::Cephx, Method::None],
                    modes: modes.clone(),
                    previous: last.as_ref().and_then(monitor::Session::identity),
                    nonce: 1,
                    global_seq,
                    random: [0; 32],
                }));
            }
            ("osd", _, session) => {
                global_seq += 1;
                let own = address("127.0.0.1:0/1");
                *session = Some(osd::Session::new(osd::Params {
                    peer: address(osd_address),
                    osd: osd.parse().unwrap(),
                    own_addresses: [EntityAddress { kind: AddressType::ANY, ..own }, own],
                    global_seq,
                    modes: modes.clone(),
                    tickets: events.tickets().last().unwrap().clone(),
                    random: [0; 32],
                }));
            }
            ("<", Some(to_monitor), to_osd) => {
                let mut input = bytes.clone();
                tamper(global_seq, &mut input);
                intact &= input == bytes;
                input.chunks(chunk).try_for_each(|input| match to_osd {
                    Some(session) => session.receive(input, |event| events.osd.push(event)),
                    None => to_monitor.receive(input, |event| events.monitor.push(event)),
                })?;
            }
            (">", ..) if !intact => {}
            (">", _, Some(session)) => {
                assert_eq!(session.output(), bytes);
                session.consume_output(bytes.len());
            }
            (">", Some(session), None) => {
                assert_eq!(session.output(), bytes);
                session.consume_output(bytes.len());
            }
            ("renew_tickets", Some(session), _) => session.renew_tickets(),
            ("keepalive", Some(session), _) => session.keepalive(),
            ("subscribe_osdmap", Some(session), _) => session.subscribe_osdmap(0),
            ("request_newest_epoch", Some(session), _) => assert_eq!(session.request_newest_epoch(), 1),
            ("send_read", _, Some(session)) => {
                let ((pool, seed), (namespace, object)) =
                    pg.split_once('.').zip(object.split_once('/')).unwrap();
                assert!(session.send_read(&osd::Read {
                    tid: 1,
                    epoch: events.epoch(),
                    pg: PgId { pool: pool.parse().unwrap(), seed: u32::from_str_radix(seed, 16).unwrap() },
                    shard: None,
                    hash: u32::from_str_radix(hash, 16).unwrap(),
                    namespace: namespace.as_bytes(),
                    object: object.as_bytes(),
                    offset: offset.parse().unwrap(),
                    len: len.parse().unwrap(),
                }));
            }
            _ => panic!("unknown line {word}"),
        }
    }
    Ok(Events { osd_features: to_osd.and_then(|session| session.peer_features()), ..events })
}

fn whole(dialogue: (&str, &str)) -> Events {
    replay(dialogue, usize::MAX, |_, _| ()).unwrap()
}

#[test]
fn client_keeps_its_global_id_across_ticket_renewals_and_reads_the_recorded_object_data() {
    for dialogue in WITH_CEPHX.into_iter().chain([CEPH20_NONE]) {
        let events = whole(dialogue);
        let tickets: Vec<_> = events.tickets().collect();
        assert_eq!(tickets.len(), 4);
        for pair in tickets.windows(2) {
            assert_eq!(pair[0].global_id(), pair[1].global_id());
            assert_eq!(pair[0] == pair[1], dialogue == CEPH20_NONE);
        }
        assert!(events.monitor.contains(&monitor::Event::KeepaliveAck));
        assert!(events.monitor.iter().any(|event| {
            matches!(event, monitor::Event::Maps { full, newest, .. } if full[0].0 == events.epoch() && full[0].0 == *newest)
        }));
        // The object has 300 bytes, and the read starts at byte 7.
        let data = (7..300).map(|at| (at % 251) as u8).collect();
        assert_eq!(
            events.osd,
            [osd::Event::Ready, osd::Event::Reply { tid: 1, result: 0, epoch: events.epoch(), data }]
        );
    }
}

#[test]
fn recorded_monitor_maps_decode_to_the_expected_address_and_auth_epoch() {
    for (dialogue, expected_auth_epoch, monitor) in
        [(CEPH16_SECURE, 0, "127.0.0.1:17300"), (CEPH20_SECURE, 4, "127.0.0.1:17500")]
    {
        assert!(whole(dialogue).monitor.iter().any(|event| {
            matches!(event, monitor::Event::MonMap { auth_epoch, addresses, .. }
                if *auth_epoch == expected_auth_epoch && *addresses == [address(monitor)])
        }));
    }
}

#[test]
fn recorded_osd_backoff_blocks_and_then_unblocks_the_pg() {
    let backoff = |blocked| osd::Event::Backoff { pg: PgId { pool: 1, seed: 3 }, blocked, id: 1 };
    assert_eq!(whole(CEPH20_BACKOFF).osd, [osd::Event::Ready, backoff(true), backoff(false)]);
}

#[test]
fn client_emits_the_same_events_however_the_recorded_input_is_split() {
    for dialogue in WITH_CEPHX.into_iter().chain([CEPH20_NONE, CEPH20_BACKOFF]) {
        let expected = Ok(whole(dialogue));
        // Pieces of one byte stop the parser at every offset, which also covers every truncation.
        for chunk in [1, 2, 3, 7, 31, 32, 33, 95, 96, 97, 200] {
            assert_eq!(replay(dialogue, chunk, |_, _| ()), expected, "pieces of {chunk}");
        }
    }
}

#[test]
fn downgrade_from_secure_to_crc_mode_is_refused() {
    for (dialogue, connection) in
        [(CEPH16_SECURE, 1), (CEPH16_SECURE, 3), (CEPH20_SECURE, 1), (CEPH20_SECURE, 3)]
    {
        let result = replay(dialogue, usize::MAX, |current, frame| {
            const AUTH_DONE: [u8; 2] = [6, 1];
            if current == connection && frame.starts_with(&AUTH_DONE) {
                // Change the mode to CRC and correct the checksum. The mode follows the 32-byte preamble and the global
                // ID.
                let end = 32 + usize::from(u16::from_le_bytes([frame[2], frame[3]]));
                assert_eq!(std::mem::replace(&mut frame[40], Mode::Crc as u8), Mode::Secure as u8);
                let crc = !crc32c::crc32c(&frame[32..end]);
                frame[end..end + 4].copy_from_slice(&crc.to_le_bytes());
            }
        });
        assert_eq!(result, Err(Error::ModeNotOffered(1)));
    }
}

/// Imitates Ceph 21 by setting its feature bit in the OSD's SERVER_IDENT frame.
#[test]
fn osd_with_the_feature_of_ceph_21_answers_reads() {
    let offers_more = |bit: Option<u32>| {
        let events = replay(CEPH20_CRC, usize::MAX, |connection, frame| {
            const SERVER_IDENT: [u8; 2] = [9, 1];
            if let Some(bit) = bit.filter(|_| connection == 3 && frame.starts_with(&SERVER_IDENT)) {
                // The offered features are followed by the required ones, the flags and the cookie, of 8 bytes each.
                let end = 32 + usize::from(u16::from_le_bytes([frame[2], frame[3]]));
                frame[end - 32 + bit as usize / 8] |= 1 << (bit % 8);
                let crc = !crc32c::crc32c(&frame[32..end]);
                frame[end..end + 4].copy_from_slice(&crc.to_le_bytes());
            }
        })
        .unwrap();
        assert_eq!(events.osd, whole(CEPH20_CRC).osd);
        events.osd_features.unwrap() & !features::SUPPORTED
    };
    assert_eq!([None, Some(52), Some(53)].map(offers_more), [0, 1 << 52, 1 << 53]);
}

#[test]
fn handshake_replayed_with_a_different_monitor_port_fails_the_signature_check() {
    for (recording, key) in WITH_CEPHX {
        // Change the monitor's port. The client's hello names that port, so the recorded signature no longer matches.
        let moved = recording.replacen(":17", ":18", 1);
        let without_output: Vec<_> = moved.lines().filter(|line| !line.starts_with('>')).collect();
        let result = replay((&without_output.join("\n"), key), usize::MAX, |_, _| ());
        assert_eq!(result, Err(Error::Unauthentic("handshake signature")));
    }
}

#[test]
fn flipped_bit_in_a_recorded_read_reply_fails_the_checksum_or_the_decryption() {
    for (dialogue, error) in [(CEPH20_CRC, Error::Checksum), (CEPH20_SECURE, Error::Decryption)] {
        let reply = hex(&dialogue.0.lines().last().unwrap()[2..]);
        let result = replay(dialogue, usize::MAX, |_, frame| {
            if *frame == reply {
                frame[reply.len() - 100] ^= 1;
            }
        });
        assert_eq!(result, Err(error));
    }
}
