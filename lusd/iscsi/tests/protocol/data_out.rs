//! Write data: immediate, unsolicited and solicited transfers, and their errors.

use std::time::Duration;

use bytes::{BufMut, BytesMut};
use lusd_iscsi::bhs::Opcode;
use lusd_iscsi::pdu::{AsyncCode, AsyncMessage, DataOut as DataOutPdu, Reject, RejectReason, ScsiCommand};
use lusd_iscsi::{
    CloseReason, Config, DataOut, DataOutFailure, Event, Response, Serial, TaskTag, TmfFunction, TmfResponse,
};

use crate::common::{self, Peer, encode, pattern, unsolicited};

const UNSOLICITED_KEYS: &str = "InitialR2T=No\0FirstBurstLength=8192\0MaxBurstLength=16384\0";
const KIB: u32 = 1024;

fn failure(peer: &mut Peer) -> (TaskTag, DataOutFailure) {
    match peer.event() {
        Event::DataOutFailed { tag, condition } => (tag, condition),
        other => panic!("no failure: {other:?}"),
    }
}

#[test]
fn write_with_only_immediate_data_needs_no_r2t() {
    let mut peer = Peer::logged_in(Config::default(), UNSOLICITED_KEYS);
    let command = peer.write_command(4 * KIB);
    let tag = peer.start(&command, &pattern(4096));
    peer.accept(tag, 4 * KIB);
    let (got, data) = peer.data_out_event();
    assert_eq!((got, &data[..]), (tag, &pattern(4096)[..]));
    peer.no_pdu();
    peer.good(tag);
    assert_eq!(peer.pdu().response().exp_data_sn, Serial(0));
}

#[test]
fn accept_whole_returns_the_write_data_at_once_if_all_of_it_came_with_the_command() {
    let mut peer = Peer::logged_in(Config::default(), UNSOLICITED_KEYS);
    let whole = pattern(4095);
    for _ in 0..2 {
        let command = peer.write_command(4095);
        let tag = peer.start(&command, &whole);
        assert_eq!(peer.conn.accept_whole(tag, 4095), Some(&whole[..]));
        peer.no_event();
        peer.good(tag);
        assert_eq!(peer.pdu().response().initiator_task_tag, command.initiator_task_tag);
    }
}

/// `accept_whole` is the fast path for a write whose data all came with the command. If it returns `None`, the daemon
/// calls `accept`, which receives and validates the write data.
#[test]
fn accept_whole_returns_none_unless_the_immediate_data_is_complete_valid_and_has_no_digest() {
    let digests = format!("{UNSOLICITED_KEYS}DataDigest=CRC32C\0");
    let whole = pattern(4096);
    for (text, expected, sent, wanted, is_final) in [
        (&*digests, 4096, 4096, 4096, true),
        ("InitialR2T=No\0ImmediateData=No\0", 4096, 4096, 4096, true),
        ("FirstBurstLength=512\0", 4096, 4096, 4096, true),
        (UNSOLICITED_KEYS, 4096, 4096, 4096, false),
        (UNSOLICITED_KEYS, 4096, 4096, 512, true),
        (UNSOLICITED_KEYS, 4096, 512, 4096, true),
        (UNSOLICITED_KEYS, 4096, 512, 512, true),
        (UNSOLICITED_KEYS, 512, 4096, 4096, true),
    ] {
        let mut peer = Peer::logged_in(Config::default(), text);
        let command = ScsiCommand { is_final, ..peer.write_command(expected) };
        let tag = peer.start(&command, &whole[..sent]);
        assert_eq!(peer.conn.accept_whole(tag, wanted), None, "{text} {expected} {sent} {wanted} {is_final}");
        // A declined `accept_whole` leaves the task unchanged, so `accept` still works.
        peer.accept(tag, wanted);
    }
    // `accept_whole` declines a write while the last byte of its immediate data is missing.
    let mut peer = Peer::logged_in(Config::default(), UNSOLICITED_KEYS);
    let bytes = encode(peer.write_command(4096).to_bhs(), &[], &whole, peer.digests);
    peer.send_bytes(&bytes[..bytes.len() - 1]);
    let tag = peer.command_event();
    assert_eq!(peer.conn.accept_whole(tag, 4096), None);
    peer.accept(tag, 4096);
    peer.send_bytes(&bytes[bytes.len() - 1..]);
    assert_eq!(peer.data_out_event().1, whole);
    assert_eq!(peer.conn.accept_whole(tag, 4096), None, "it is accepted already");
}

#[test]
fn immediate_unsolicited_and_solicited_data_fill_one_buffer() {
    let mut peer = Peer::logged_in(Config::default(), UNSOLICITED_KEYS);
    let whole = pattern(50_000);
    let command = ScsiCommand { is_final: false, ..peer.write_command(50_000) };
    let tag = peer.start(&command, &whole[..3000]);
    peer.accept(tag, 50_000);
    peer.data_out(&unsolicited(&command, 0, 3000, false), &whole[3000..6000]);
    peer.no_pdu();
    peer.data_out(&unsolicited(&command, 1, 6000, true), &whole[6000..8192]);
    assert!(peer.conn.task(tag).unwrap().receiving);
    for (i, offset) in [8192, 24_576, 40_960].into_iter().enumerate() {
        let r2t = peer.pdu().r2t();
        assert_eq!((r2t.r2t_sn, r2t.buffer_offset), (Serial(i as u32), offset));
        assert_eq!(r2t.desired_data_transfer_length, (50_000 - offset).min(16_384));
        assert_eq!(r2t.initiator_task_tag, command.initiator_task_tag);
        peer.no_pdu();
        peer.answer(&r2t, &whole, 5000);
    }
    let (tag, data) = peer.data_out_event();
    assert_eq!(data, whole);
    peer.good(tag);
    assert_eq!(peer.pdu().response().exp_data_sn, Serial(3));
}

#[test]
fn outstanding_r2ts_stay_within_the_negotiated_limit() {
    let text = "InitialR2T=Yes\0ImmediateData=No\0MaxBurstLength=4096\0MaxOutstandingR2T=3\0";
    let mut peer = Peer::logged_in(Config::default(), text);
    let whole = pattern(5 * 4096);
    let command = peer.write_command(5 * 4096);
    let tag = peer.start(&command, &[]);
    peer.accept(tag, 5 * 4096);
    let mut r2ts: std::collections::VecDeque<_> = peer.pdus().iter().map(|pdu| pdu.r2t()).collect();
    assert_eq!(r2ts.len(), 3);
    let mut seen = 3;
    while let Some(r2t) = r2ts.pop_front() {
        peer.answer(&r2t, &whole, 4096);
        r2ts.extend(peer.pdus().iter().map(|pdu| pdu.r2t()));
        seen = seen.max(r2t.r2t_sn.0 + 1 + r2ts.len() as u32);
        assert!(r2ts.len() <= 3);
    }
    assert_eq!(seen, 5);
    assert_eq!(peer.data_out_event().1, whole);
}

#[test]
fn large_data_is_received_straight_into_its_buffer() {
    for digests in ["", "HeaderDigest=CRC32C\0DataDigest=CRC32C\0"] {
        let text = format!("InitialR2T=No\0FirstBurstLength=262144\0{digests}");
        let mut peer = Peer::logged_in(Config::default(), &text);
        let whole = pattern(1 << 20);
        let command = peer.write_command(1 << 20);
        let tag = peer.start(&command, &whole[..262_144]);
        peer.accept(tag, 1 << 20);
        while let Some(pdu) = peer.pdus().pop() {
            peer.answer(&pdu.r2t(), &whole, 200_001);
        }
        assert_eq!(peer.data_out_event().1, whole);
        assert!(peer.read_directly > 500_000, "{}", peer.read_directly);
    }
}

#[test]
fn consecutive_large_writes_mostly_bypass_the_staging_buffer() {
    const LEN: u32 = 256 * KIB;
    const COUNT: usize = 4;
    let mut peer = Peer::logged_in(Config::default(), "InitialR2T=No\0FirstBurstLength=262144\0");
    let (whole, mut wire) = (pattern(LEN as usize), Vec::new());
    for _ in 0..COUNT {
        wire.extend(encode(peer.write_command(LEN).to_bhs(), &[], &whole, peer.digests));
    }
    let (mut left, mut copied, mut ended) = (&wire[..], 0, 0);
    while ended < COUNT {
        while let Some(event) = peer.conn.poll(peer.now) {
            match event {
                Event::Command(command) => {
                    let buf = BytesMut::with_capacity(LEN as usize);
                    peer.conn.accept(command.tag, DataOut::Receive { len: LEN, buf });
                }
                Event::DataOut { tag, data } => {
                    assert_eq!(data, whole);
                    peer.conn.respond(tag, Response::default());
                    ended += 1;
                }
                other => panic!("{other:?}"),
            }
        }
        let target = peer.conn.read_target();
        let (now, later) = left.split_at(target.limit.min(left.len()));
        if target.buf.capacity() < LEN as usize {
            copied += now.len();
        }
        target.buf.put_slice(now);
        peer.conn.received(now.len());
        left = later;
    }
    assert!(copied <= Config::default().staging_bytes + (COUNT - 1) * 8192, "{copied}");
}

#[test]
fn write_data_beyond_the_length_that_the_daemon_accepts_is_discarded() {
    let mut peer = Peer::logged_in(Config::default(), UNSOLICITED_KEYS);
    let whole = pattern(8192);
    // The daemon asks for 5000 bytes, but 8192 arrive unsolicited. The target discards the excess and sends no R2T.
    let command = ScsiCommand { is_final: false, ..peer.write_command(100_000) };
    let tag = peer.start(&command, &whole[..4096]);
    peer.accept(tag, 5000);
    peer.data_out(&unsolicited(&command, 0, 4096, true), &whole[4096..]);
    let (_, data) = peer.data_out_event();
    assert_eq!(data, whole[..5000]);
    peer.no_pdu();
    // If the command needs more than the initiator's expected transfer length, it gets only that length.
    let command = peer.write_command(4096);
    let tag = peer.start(&command, &whole[..4096]);
    peer.accept(tag, 8192);
    assert_eq!(peer.data_out_event().1, whole[..4096]);
    // If the command needs no data, all of its immediate data is discarded.
    let command = peer.write_command(4096);
    let tag = peer.start(&command, &whole[..4096]);
    peer.accept(tag, 0);
    assert!(peer.data_out_event().1.is_empty());
    // A command without the W bit has no write data, regardless of its expected length.
    let command = peer.read_command(4096);
    let tag = peer.start(&command, &[]);
    peer.accept(tag, 4096);
    assert!(peer.data_out_event().1.is_empty());
    peer.no_pdu();
}

#[test]
fn r2t_requests_the_remaining_data_when_the_unsolicited_burst_ends_early() {
    let mut peer = Peer::logged_in(Config::default(), UNSOLICITED_KEYS);
    let whole = pattern(12_000);
    let command = ScsiCommand { is_final: false, ..peer.write_command(12_000) };
    let tag = peer.start(&command, &[]);
    peer.accept(tag, 12_000);
    peer.data_out(&unsolicited(&command, 0, 0, true), &whole[..100]);
    let r2t = peer.pdu().r2t();
    assert_eq!(r2t.buffer_offset, 100);
    peer.answer(&r2t, &whole, 12_000);
    assert_eq!(peer.data_out_event().1, whole);
}

/// After an invalid Data-Out PDU, the task fails once all solicited data has arrived. The connection stays usable.
#[test]
fn invalid_data_out_fails_only_its_task() {
    use DataOutFailure::{
        DataOffsetError, IncorrectAmountOfData, ProtocolServiceCrcError, UnexpectedUnsolicitedData,
    };
    type Change = fn(&mut DataOutPdu, &mut Vec<u8>);
    let cases: [(Change, DataOutFailure); 7] = [
        (|pdu, _| pdu.data_sn = Serial(27), ProtocolServiceCrcError),
        (|pdu, _| pdu.buffer_offset += 512, DataOffsetError),
        (|pdu, _| pdu.buffer_offset = u32::MAX, DataOffsetError),
        (|_, data| data.truncate(100), IncorrectAmountOfData),
        (|_, data| data.clear(), IncorrectAmountOfData),
        (|_, data| data.push(0), IncorrectAmountOfData),
        (|pdu, _| pdu.target_transfer_tag = lusd_iscsi::bhs::RESERVED_TAG, UnexpectedUnsolicitedData),
    ];
    for (change, expected) in cases {
        let mut peer = Peer::logged_in(Config::default(), "MaxBurstLength=4096\0");
        let command = peer.write_command(8192);
        let tag = peer.start(&command, &[]);
        peer.accept(tag, 8192);
        let r2t = peer.pdu().r2t();
        let mut pdu = DataOutPdu {
            is_final: true,
            lun: r2t.lun,
            initiator_task_tag: r2t.initiator_task_tag,
            target_transfer_tag: r2t.target_transfer_tag,
            exp_stat_sn: Serial(0),
            data_sn: Serial(0),
            buffer_offset: 0,
        };
        let mut data = pattern(4096);
        let good = pdu;
        change(&mut pdu, &mut data);
        peer.data_out(&pdu, &data);
        if expected == UnexpectedUnsolicitedData {
            // The target reports the failure only after the initiator has answered the outstanding R2T.
            peer.no_event();
            peer.data_out(&good, &pattern(4096));
        }
        assert_eq!(failure(&mut peer), (tag, expected));
        let (_, asc, ascq) = expected.sense();
        let sense = [0x70, 0, 0x0b, 0, 0, 0, 0, 10, 0, 0, 0, 0, asc, ascq, 0, 0, 0, 0];
        peer.conn.respond(tag, Response { status: 2, sense: &sense, ..Response::default() });
        assert_eq!(peer.pdu().response().status, 2, "no R2T was sent after the failure");
        let next = peer.write_command(512);
        let tag = peer.start(&next, &pattern(512));
        peer.accept(tag, 512);
        assert_eq!(peer.data_out_event().1, pattern(512));
    }
}

#[test]
fn answering_the_second_r2t_before_the_first_fails_the_write_with_a_data_offset_error() {
    let mut peer = Peer::logged_in(Config::default(), "MaxBurstLength=4096\0MaxOutstandingR2T=2\0");
    let command = peer.write_command(8192);
    let tag = peer.start(&command, &[]);
    peer.accept(tag, 8192);
    let r2ts: Vec<_> = peer.pdus().iter().map(|pdu| pdu.r2t()).collect();
    peer.answer(&r2ts[1], &pattern(8192), 4096);
    peer.no_event();
    peer.answer(&r2ts[0], &pattern(8192), 4096);
    assert_eq!(failure(&mut peer), (tag, DataOutFailure::DataOffsetError));
}

#[test]
fn duplicate_data_out_pdu_is_ignored() {
    let mut peer = Peer::logged_in(Config::default(), "");
    let command = peer.write_command(8192);
    let tag = peer.start(&command, &[]);
    peer.accept(tag, 8192);
    let r2t = peer.pdu().r2t();
    let whole = pattern(8192);
    let part = |data_sn: u32, is_final| DataOutPdu {
        is_final,
        lun: 0,
        initiator_task_tag: r2t.initiator_task_tag,
        target_transfer_tag: r2t.target_transfer_tag,
        exp_stat_sn: Serial(0),
        data_sn: Serial(data_sn),
        buffer_offset: data_sn * 4096,
    };
    peer.data_out(&part(0, false), &whole[..4096]);
    peer.data_out(&part(0, false), &whole[..4096]);
    peer.no_event();
    peer.data_out(&part(1, true), &whole[4096..]);
    assert_eq!(peer.data_out_event().1, whole);
}

#[test]
fn immediate_or_unsolicited_data_that_the_negotiated_keys_forbid_fails_the_write() {
    let text = "ImmediateData=No\0InitialR2T=Yes\0";
    let mut peer = Peer::logged_in(Config::default(), text);
    let command = peer.write_command(4096);
    let tag = peer.start(&command, &pattern(4096));
    peer.accept(tag, 4096);
    assert_eq!(failure(&mut peer), (tag, DataOutFailure::UnexpectedUnsolicitedData));
    let command = ScsiCommand { is_final: false, ..peer.write_command(4096) };
    let tag = peer.start(&command, &[]);
    peer.accept(tag, 4096);
    peer.no_event();
    peer.data_out(&unsolicited(&command, 0, 0, true), &pattern(4096));
    assert_eq!(failure(&mut peer), (tag, DataOutFailure::UnexpectedUnsolicitedData));
    // Immediate data that exceeds FirstBurstLength or the expected transfer length fails the task.
    let mut peer = Peer::logged_in(Config::default(), UNSOLICITED_KEYS);
    for (expected, sent) in [(16_384, 8193), (4096, 4097)] {
        let command = peer.write_command(expected);
        let tag = peer.start(&command, &pattern(sent));
        peer.accept(tag, expected);
        assert_eq!(failure(&mut peer), (tag, DataOutFailure::IncorrectAmountOfData));
    }
}

#[test]
fn data_out_is_discarded_for_an_unknown_task_and_rejected_for_an_unknown_transfer_tag() {
    let mut peer = Peer::logged_in(Config::default(), UNSOLICITED_KEYS);
    let mut command = peer.write_command(4096);
    command.initiator_task_tag = 0x1234;
    // Data for an unknown task is discarded, because the task may have been aborted.
    peer.data_out(&unsolicited(&command, 0, 0, true), &pattern(4096));
    peer.no_pdu();
    // Data for a known task is rejected if its transfer tag matches no R2T.
    let tag = peer.start(&command, &[]);
    peer.accept(tag, 4096);
    let r2t = peer.pdu().r2t();
    let mut wrong = r2t;
    wrong.target_transfer_tag ^= 0x100;
    peer.answer(&wrong, &pattern(4096), 4096);
    assert_eq!(Reject::parse(&peer.pdu().bhs).unwrap().reason, RejectReason::InvalidPduField);
    peer.answer(&r2t, &pattern(4096), 4096);
    assert_eq!(peer.data_out_event().1, pattern(4096));
}

#[test]
fn bad_data_digest_fails_the_task_and_bad_header_digest_the_connection() {
    let text = format!("{UNSOLICITED_KEYS}DataDigest=CRC32C\0HeaderDigest=CRC32C\0");
    let mut peer = Peer::logged_in(Config::default(), &text);
    // Corrupt immediate data fails the task.
    let command = peer.write_command(4096);
    let mut bytes = common::encode(command.to_bhs(), &[], &pattern(4096), peer.digests);
    bytes[60] ^= 1;
    peer.send_bytes(&bytes);
    let tag = peer.command_event();
    peer.accept(tag, 4096);
    let pdu = peer.pdu();
    assert_eq!(Reject::parse(&pdu.bhs).unwrap().reason, RejectReason::DataDigestError);
    let mut rejected = command.to_bhs();
    rejected.set_data_segment_length(4096);
    assert_eq!(pdu.data, rejected.0, "the Reject shows the header");
    assert_eq!(failure(&mut peer), (tag, DataOutFailure::ProtocolServiceCrcError));
    peer.good(tag);
    peer.pdu();
    // Corrupt solicited data fails the task after the rest of the sequence has arrived.
    let command = peer.write_command(8192);
    let tag = peer.start(&command, &[]);
    peer.accept(tag, 8192);
    let r2t = peer.pdu().r2t();
    for data_sn in 0..2 {
        let pdu = DataOutPdu {
            is_final: data_sn == 1,
            lun: 0,
            initiator_task_tag: r2t.initiator_task_tag,
            target_transfer_tag: r2t.target_transfer_tag,
            exp_stat_sn: Serial(0),
            data_sn: Serial(data_sn),
            buffer_offset: data_sn * 4096,
        };
        let mut bytes = common::encode(pdu.to_bhs(), &[], &pattern(4096), peer.digests);
        bytes[100] ^= u8::from(data_sn == 0);
        peer.no_event();
        peer.send_bytes(&bytes);
    }
    assert_eq!(failure(&mut peer), (tag, DataOutFailure::ProtocolServiceCrcError));
    assert_eq!(peer.pdu().opcode(), Opcode::Reject);
    // A ping with corrupt data is rejected and not echoed.
    let nop = peer.nop_out();
    let mut bytes = common::encode(nop.to_bhs(), &[], b"ping", peer.digests);
    *bytes.last_mut().unwrap() ^= 1;
    peer.send_bytes(&bytes);
    assert_eq!(peer.pdu().opcode(), Opcode::Reject);
    peer.no_pdu();
    // A header digest error closes the connection.
    let command = peer.read_command(0);
    let mut bytes = common::encode(command.to_bhs(), &[], &[], peer.digests);
    bytes[20] ^= 1;
    peer.send_bytes(&bytes);
    assert!(matches!(peer.event(), Event::Closed(CloseReason::HeaderDigest)));
}

#[test]
fn data_that_arrives_after_its_write_was_abandoned_or_answered_is_discarded() {
    let mut peer = Peer::logged_in(Config::default(), "InitialR2T=No\0FirstBurstLength=262144\0");
    let whole = pattern(200_000);
    // Abandon the task while a large segment is being received directly into its buffer.
    let command = peer.write_command(200_000);
    let bytes = common::encode(command.to_bhs(), &[], &whole, (false, false));
    peer.send_bytes(&bytes[..80_000]);
    let tag = peer.command_event();
    peer.accept(tag, 200_000);
    peer.conn.abandon(tag);
    peer.send_bytes(&bytes[80_000..]);
    // Abandon the task while an R2T is outstanding.
    let command = peer.write_command(1 << 20);
    let tag = peer.start(&command, &[]);
    peer.accept(tag, 1 << 20);
    let r2t = peer.pdu().r2t();
    peer.conn.abandon(tag);
    peer.answer(&r2t, &pattern(1 << 20), 65_536);
    peer.no_event();
    // Send the response before the solicited data arrives.
    let command = peer.write_command(1 << 20);
    let tag = peer.start(&command, &[]);
    peer.accept(tag, 1 << 20);
    let r2t = peer.pdu().r2t();
    peer.conn.respond(tag, Response { status: 0x28, ..Response::default() });
    assert_eq!(peer.pdu().response().exp_data_sn, Serial(1));
    peer.answer(&r2t, &pattern(1 << 20), 65_536);
    peer.no_event();
    peer.no_pdu();
    assert_eq!(peer.conn.tasks_len(), 0);
}

#[test]
fn connection_is_closed_when_solicited_write_data_stops_arriving() {
    let mut peer = Peer::logged_in(Config::default(), "");
    let command = peer.write_command(1 << 20);
    let tag = peer.start(&command, &[]);
    peer.accept(tag, 1 << 20);
    let r2t = peer.pdu().r2t();
    let part = |data_sn: u32| DataOutPdu {
        is_final: false,
        lun: 0,
        initiator_task_tag: r2t.initiator_task_tag,
        target_transfer_tag: r2t.target_transfer_tag,
        exp_stat_sn: Serial(0),
        data_sn: Serial(data_sn),
        buffer_offset: data_sn * 512,
    };
    // The connection stays open while the initiator sends data every 29 s, just within the Data-Out timeout. The
    // NOP-Outs prevent a ping timeout meanwhile.
    for i in 0..4 {
        for _ in 0..29 {
            peer.advance_time(Duration::from_secs(1));
            let nop = peer.nop_out();
            peer.send(nop.to_bhs(), &[]);
        }
        peer.data_out(&part(i), &[1; 512]);
    }
    peer.no_event();
    for _ in 0..30 {
        peer.no_event();
        peer.advance_time(Duration::from_secs(1));
        let nop = peer.nop_out();
        peer.send(nop.to_bhs(), &[]);
    }
    assert!(matches!(peer.event(), Event::Closed(CloseReason::DataOutTimeout)));
    // An Async Message tells the initiator that the connection is dropped. Completing the task afterwards sends
    // nothing.
    let last = peer.pdus().pop().map(|pdu| AsyncMessage::parse(&pdu.bhs).map(|message| message.event));
    assert_eq!(last, Some(Ok(AsyncCode::ConnectionDrop)));
    peer.good(tag);
    peer.no_pdu();
    peer.no_event();
}

#[test]
fn connection_does_not_time_out_while_it_waits_for_the_daemon_to_accept_a_command() {
    let mut peer = Peer::logged_in(Config::default(), "");
    let command = peer.write_command(8192);
    let writing = peer.start(&command, &[]);
    peer.accept(writing, 8192);
    let r2t = peer.pdu().r2t();
    let command = peer.read_command(0);
    let waiting = peer.start(&command, &[]);
    peer.answer(&r2t, &pattern(8192), 8192);
    for _ in 0..100 {
        peer.advance_time(Duration::from_secs(1));
        peer.pdus();
    }
    peer.no_event();
    assert!(!peer.conn.is_closed());
    peer.conn.accept(waiting, DataOut::None);
    assert_eq!(peer.data_out_event().1, pattern(8192));
}

#[test]
fn oversized_data_segment_closes_the_connection() {
    let mut peer = Peer::logged_in(Config::default(), "");
    let mut bhs = peer.write_command(1 << 20).to_bhs();
    bhs.set_data_segment_length(262_145);
    peer.send_bytes(&bhs.0);
    assert_eq!(peer.pdu().opcode(), Opcode::Reject);
    assert!(matches!(peer.event(), Event::Closed(CloseReason::DataSegmentTooLong(262_145))));
}

#[test]
fn write_accepted_with_deferred_r2ts_gets_none_until_the_daemon_solicits_its_data() {
    let config = Config { data_out_timeout: Duration::from_secs(5), ..Config::default() };
    let mut peer = Peer::logged_in(config, UNSOLICITED_KEYS);
    let whole = pattern(20_000);
    let command = ScsiCommand { is_final: false, ..peer.write_command(20_000) };
    peer.send(command.to_bhs(), &whole[..3000]);
    let Event::Command(event) = peer.event() else { panic!("no command") };
    assert_eq!(event.unsolicited_length, 8192);
    let tag = event.tag;
    peer.conn.accept(tag, DataOut::Hold { len: 20_000, buf: bytes::BytesMut::with_capacity(20_000) });
    peer.data_out(&unsolicited(&command, 0, 3000, true), &whole[3000..8192]);
    peer.no_pdu();
    // No R2T is outstanding, so the Data-Out timeout does not apply.
    peer.advance_time(Duration::from_secs(20));
    peer.pdus();
    assert!(!peer.conn.is_closed());
    peer.conn.solicit(tag);
    let r2t = peer.pdu().r2t();
    assert_eq!((r2t.buffer_offset, r2t.desired_data_transfer_length), (8192, 11_808));
    peer.answer(&r2t, &whole, 5000);
    assert_eq!(peer.data_out_event().1, whole);
    peer.good(tag);
}

#[test]
fn write_accepted_with_deferred_r2ts_yields_its_data_at_once_if_all_of_it_is_immediate_data() {
    let mut peer = Peer::logged_in(Config::default(), UNSOLICITED_KEYS);
    let command = peer.write_command(4 * KIB);
    peer.send(command.to_bhs(), &pattern(4096));
    let Event::Command(event) = peer.event() else { panic!("no command") };
    assert_eq!(event.unsolicited_length, 4 * KIB);
    peer.conn.accept(event.tag, DataOut::Hold { len: 4 * KIB, buf: bytes::BytesMut::with_capacity(4096) });
    assert_eq!(&peer.data_out_event().1[..], &pattern(4096)[..]);
    peer.good(event.tag);
}

#[test]
fn response_waits_for_the_last_unsolicited_data_and_is_dropped_by_a_successful_abort() {
    for is_aborted in [false, true] {
        let mut peer = Peer::logged_in(Config::default(), UNSOLICITED_KEYS);
        let command = ScsiCommand { is_final: false, ..peer.write_command(1536) };
        let tag = peer.start(&command, &[0; 512]);
        peer.conn.respond(tag, Response { status: 0x28, ..Response::default() });
        peer.data_out(&unsolicited(&command, 0, 512, false), &[0; 512]);
        let mut abort = peer.tmf(TmfFunction::AbortTask);
        abort.referenced_task_tag = command.initiator_task_tag;
        peer.send(abort.to_bhs(), &[]);
        peer.event();
        let result = if is_aborted { TmfResponse::FunctionComplete } else { TmfResponse::FunctionRejected };
        peer.conn.tmf_response(abort.initiator_task_tag, result);
        assert_eq!(peer.pdus().len(), 1);
        let last =
            common::encode(unsolicited(&command, 1, 1024, true).to_bhs(), &[], &[0; 512], peer.digests);
        peer.send_bytes(&last[..100]);
        peer.no_pdu();
        peer.send_bytes(&last[100..]);
        assert_eq!(peer.pdus().len(), usize::from(!is_aborted));
    }
}

#[test]
fn initiator_that_owes_write_data_is_pinged_only_after_3_s_of_silence() {
    let mut peer = Peer::logged_in(Config::default(), UNSOLICITED_KEYS);
    let command = ScsiCommand { is_final: false, ..peer.write_command(20_000) };
    let tag = peer.start(&command, &[]);
    peer.accept(tag, 20_000);
    for data_sn in 0..3 {
        peer.data_out(&unsolicited(&command, data_sn, data_sn * 512, false), &pattern(512));
        peer.advance_time(Duration::from_secs(2));
        peer.no_pdu();
    }
    peer.advance_time(Duration::from_millis(1500));
    assert_eq!(peer.pdu().opcode(), Opcode::NopIn);
}
