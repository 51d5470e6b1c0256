use bytes::BufMut;
use proptest::collection::vec;
use proptest::prelude::*;

use super::messages::{AUTH_REPLY, MON_MAP, OSD_MAP, VERSION_REPLY};
use super::*;
use crate::address::AddressType;
use crate::encoding::{DecodeError, put_bytes, put_versioned};
use crate::msgr::Authenticator;
use crate::msgr::testing::{Daemon, address};

const FSID: [u8; 16] = [0xab; 16];

/// Returns an established monitor session without authentication, and the simulated monitor at its other end.
fn ready() -> (Session, Daemon) {
    let mut session = Session::new(Params {
        peer: address(3300),
        name: "client.test".into(),
        key: None,
        methods: vec![Method::Cephx, Method::None],
        modes: vec![Mode::Crc],
        previous: None,
        nonce: 1,
        global_seq: 1,
        random: [0; 32],
    });
    session.login.finish(4711, &[]).unwrap();
    let daemon = session.connection.establish(Mode::Crc);
    (session, daemon)
}

fn deliver((session, daemon): &mut (Session, Daemon), kind: u16, front: &[u8]) -> Result<Vec<Event>, Error> {
    let (version, mut events) = (if kind == OSD_MAP { 4 } else { 1 }, Vec::new());
    session
        .receive(&daemon.message(kind, version, 0, front, b""), |event| events.push(event))
        .map(|()| events)
}

/// Encodes the monitor map of a stretch cluster, so that every list in the encoding has entries.
fn monmap(version: u8, oldest_compatible: u8) -> Vec<u8> {
    let names = |out: &mut Vec<u8>| {
        out.put_u32_le(2);
        [b"a", b"b"].into_iter().for_each(|name| put_bytes(out, name));
    };
    let (mut map, mut front) = (Vec::new(), Vec::new());
    put_versioned(&mut map, version, oldest_compatible, |out| {
        out.put_slice(&FSID);
        out.put_u32_le(5);
        out.put_bytes(0, 16);
        (0..2).for_each(|_| put_versioned(out, 1, 1, |out| out.put_u64_le(0xff)));
        out.put_u32_le(2);
        for (name, port) in [(b"a", 3300), (b"b", 3301)] {
            put_bytes(out, name);
            put_versioned(out, 6, 1, |out| {
                put_bytes(out, name);
                let legacy = EntityAddress { kind: AddressType::LEGACY, ..address(6789) };
                EntityAddress::encode_vector(&[legacy, address(port)], out);
                out.put_bytes(0, 16);
            });
        }
        names(out);
        out.put_u8(20);
        [1, 2].into_iter().for_each(|count_then_rank| out.put_u32_le(count_then_rank));
        out.put_u8(3);
        names(out);
        out.put_u8(1);
        put_bytes(out, b"b");
        names(out);
        if version >= 10 {
            out.put_u32_le(42);
        }
    });
    put_bytes(&mut front, &map);
    front
}

fn maps(increments: &[(u32, Vec<u8>)], full: &[(u32, Vec<u8>)]) -> Vec<u8> {
    let mut out = FSID.to_vec();
    for maps in [increments, full] {
        out.put_u32_le(maps.len() as u32);
        for (epoch, map) in maps {
            out.put_u32_le(*epoch);
            put_bytes(&mut out, map);
        }
    }
    [1, 99].into_iter().for_each(|epoch| out.put_u32_le(epoch));
    out
}

fn version(request: u64, epoch: u64) -> Vec<u8> {
    [request, epoch].map(u64::to_le_bytes).concat()
}

fn samples() -> [(u16, Vec<u8>); 3] {
    let maps = maps(&[(8, b"increment".to_vec())], &[(7, b"full".to_vec())]);
    [(MON_MAP, monmap(10, 6)), (OSD_MAP, maps), (VERSION_REPLY, version(1, 9))]
}

#[test]
fn a_monitor_map_yields_msgr2_addresses_and_the_auth_epoch() {
    for (version, auth_epoch) in [(9, 0), (10, 42), (11, 42)] {
        let addresses = vec![address(3300), address(3301)];
        let expected = Event::MonMap { fsid: FSID, epoch: 5, auth_epoch, addresses };
        assert_eq!(deliver(&mut ready(), MON_MAP, &monmap(version, 6)), Ok(vec![expected]));
    }
    for (version, oldest_compatible) in [(5, 3), (11, 11)] {
        let error = DecodeError::Version { name: "monitor map", version };
        assert_eq!(deliver(&mut ready(), MON_MAP, &monmap(version, oldest_compatible)), Err(error.into()));
    }
}

#[test]
fn monitor_message_truncated_at_any_offset_is_an_error() {
    for (kind, front) in samples() {
        assert_eq!(deliver(&mut ready(), kind, &front).map(|events| events.len()), Ok(1));
        for len in 0..front.len() {
            assert_eq!(deliver(&mut ready(), kind, &front[..len]), Err(DecodeError::Truncated.into()));
        }
    }
}

#[test]
fn monitor_reply_with_an_osd_map_epoch_beyond_32_bits_is_an_error() {
    let result = deliver(&mut ready(), VERSION_REPLY, &version(1, 1 << 32));
    assert_eq!(result, Err(DecodeError::Invalid("epoch").into()));
}

#[test]
fn ticket_renewals_requested_while_one_is_pending_are_sent_as_one_request_after_its_reply() {
    let mut ends = ready();
    (0..3).for_each(|_| ends.0.renew_tickets());
    for expected in [1, 1, 0] {
        let (session, daemon) = &mut ends;
        assert_eq!(daemon.messages(session.output()).len(), expected);
        session.consume_output(session.output().len());
        if expected > 0 {
            let events = deliver(&mut ends, VERSION_REPLY, &version(RENEWAL_REQUEST, 9)).unwrap();
            assert!(matches!(events[..], [Event::Tickets { .. }]));
        }
    }
}

#[test]
fn client_ends_the_session_but_keeps_its_global_id_on_a_failed_or_unsolicited_ticket_reply() {
    for (result, error) in
        [(-13, Error::Refused(-13)), (0, Error::Protocol("tickets that were not requested"))]
    {
        let mut ends = ready();
        let front = [2, result, 4711, 0, 0, 0].map(i32::to_le_bytes).concat();
        assert_eq!(deliver(&mut ends, AUTH_REPLY, &front), Err(error));
        assert_eq!(ends.0.identity().map(|identity| identity.global_id()), Some(4711));
    }
}

proptest! {
    #[test]
    fn osd_map_message_yields_its_full_and_incremental_maps_unchanged(
        increments in vec(any::<(u32, Vec<u8>)>(), 0..4),
        full in vec(any::<(u32, Vec<u8>)>(), 0..4),
    ) {
        let front = maps(&increments, &full);
        let [increments, full] =
            [increments, full].map(|maps| maps.into_iter().map(|(epoch, map)| (epoch, map.into())).collect());
        let expected = Event::Maps { fsid: FSID, full, increments, newest: 99 };
        prop_assert_eq!(deliver(&mut ready(), OSD_MAP, &front), Ok(vec![expected]));
    }

    #[test]
    fn corrupted_monitor_message_either_yields_exactly_one_event_or_ends_the_session(
        sample in 0..3usize,
        changes in vec(any::<(prop::sample::Index, u8)>(), 1..4),
    ) {
        let ((kind, mut front), mut ends) = (samples()[sample].clone(), ready());
        changes.into_iter().for_each(|(at, byte)| *at.get_mut(&mut front) = byte);
        let count = deliver(&mut ends, kind, &front).map(|events| events.len());
        prop_assert_eq!(count.ok(), ends.0.is_ready().then_some(1));
    }
}
