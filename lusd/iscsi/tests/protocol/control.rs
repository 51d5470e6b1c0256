//! Task management, pings, text, logout, asynchronous messages, discovery.

use std::time::Duration;

use crate::common::{self, INITIATOR, Pdu, Peer, TARGET, pattern};
use lusd_iscsi::bhs::{Bhs, FINAL, IMMEDIATE, Opcode, RESERVED_TAG};
use lusd_iscsi::pdu::{
    AsyncCode, AsyncMessage, LogoutResponse, LogoutResult, NopIn, NopOut, Reject, RejectReason, ScsiCommand,
    SnackKind, SnackRequest, TaskManagementRequest, TaskManagementResponse, TextRequest, TextResponse,
};
use lusd_iscsi::{
    AsyncEvent, CloseReason, Config, DataOut, Event, LogoutReason, Referenced, SendTargetsRequest, Serial,
    TargetRecord, TmfFunction, TmfRequest, TmfResponse,
};

fn reject(peer: &mut Peer) -> RejectReason {
    let pdu = peer.pdu();
    assert_eq!((pdu.opcode(), pdu.data.len()), (Opcode::Reject, 48), "{pdu:?}");
    Reject::parse(&pdu.bhs).unwrap().reason
}

fn tmf_event(peer: &mut Peer) -> TmfRequest {
    match peer.event() {
        Event::TaskManagement(request) => request,
        other => panic!("not a TMF: {other:?}"),
    }
}

fn next_tmf_response(peer: &mut Peer) -> TmfResponse {
    let pdu = peer.pdu();
    assert_eq!(pdu.opcode(), Opcode::TaskManagementResponse, "{pdu:?}");
    TaskManagementResponse::parse(&pdu.bhs).unwrap().response
}

fn secs(n: u64) -> Duration {
    Duration::from_secs(n)
}

#[test]
fn abort_task_event_identifies_the_task_to_abort() {
    let mut peer = Peer::logged_in(Config::default(), "");
    let command = peer.read_command(4096);
    let tag = peer.run(&command);
    let abort = TaskManagementRequest {
        referenced_task_tag: command.initiator_task_tag,
        ref_cmd_sn: command.cmd_sn,
        ..peer.tmf(TmfFunction::AbortTask)
    };
    peer.send(abort.to_bhs(), &[]);
    let request = tmf_event(&mut peer);
    assert_eq!((request.function, request.referenced), (TmfFunction::AbortTask, Referenced::Task(tag)));
    assert!(request.immediate);
    // While ABORT TASK is unanswered, the target accepts new commands, but rejects a request that reuses the abort's
    // task tag.
    peer.no_pdu();
    let other = peer.read_command(0);
    peer.run(&other);
    peer.send(abort.to_bhs(), &[]);
    assert_eq!(reject(&mut peer), RejectReason::TaskInProgress);
    peer.conn.abandon(tag);
    peer.conn.tmf_response(request.command_id, TmfResponse::FunctionComplete);
    assert_eq!(next_tmf_response(&mut peer), TmfResponse::FunctionComplete);
    // Send the same ABORT TASK again. Its command has ended by now, so the response is "task does not exist".
    peer.send(abort.to_bhs(), &[]);
    let request = tmf_event(&mut peer);
    assert_eq!(request.referenced, Referenced::NotInTask);
    peer.conn.tmf_response(request.command_id, TmfResponse::TaskDoesNotExist);
    assert_eq!(next_tmf_response(&mut peer), TmfResponse::TaskDoesNotExist);
}

#[test]
fn aborting_an_unreceived_command_fills_the_cmd_sn_gap() {
    let mut peer = Peer::logged_in(Config::default(), "");
    let lost = peer.read_command(0);
    let abort = TaskManagementRequest {
        referenced_task_tag: lost.initiator_task_tag,
        ref_cmd_sn: lost.cmd_sn,
        ..peer.tmf(TmfFunction::AbortTask)
    };
    peer.send(abort.to_bhs(), &[]);
    let request = tmf_event(&mut peer);
    assert_eq!(request.referenced, Referenced::NotReceived);
    peer.conn.tmf_response(request.command_id, TmfResponse::FunctionComplete);
    assert_eq!(peer.pdu().sns().exp_cmd_sn, peer.cmd_sn);
    // If the aborted command arrives after its ABORT TASK, it is ignored as a duplicate.
    peer.send(lost.to_bhs(), &[]);
    peer.no_event();
    let next = peer.read_command(0);
    peer.run(&next);
}

#[test]
fn negotiated_protocol_level_decides_which_task_management_functions_are_supported() {
    let config = Config { protocol_level: 1, ..Config::default() };
    let mut peer = Peer::logged_in(config, "iSCSIProtocolLevel=2\0");
    for function in [
        TmfFunction::AbortTaskSet,
        TmfFunction::ClearAca,
        TmfFunction::ClearTaskSet,
        TmfFunction::LogicalUnitReset,
        TmfFunction::TargetWarmReset,
        TmfFunction::TargetColdReset,
    ] {
        // Send the request as non-immediate, so that it consumes a CmdSN.
        let request = peer.tmf(function);
        let request = TaskManagementRequest { immediate: false, cmd_sn: peer.number(), ..request };
        peer.send(request.to_bhs(), &[]);
        let event = tmf_event(&mut peer);
        assert_eq!((event.function, event.referenced), (function, Referenced::Nothing));
        peer.conn.tmf_response(event.command_id, TmfResponse::FunctionComplete);
        assert_eq!(next_tmf_response(&mut peer), TmfResponse::FunctionComplete);
    }
    let reassign = peer.tmf(TmfFunction::TaskReassign);
    peer.send(reassign.to_bhs(), &[]);
    assert_eq!(next_tmf_response(&mut peer), TmfResponse::TaskAllegianceReassignmentNotSupported);
    // The functions of RFC 7144 need protocol level 2, which was not negotiated.
    let query = peer.tmf(TmfFunction::QueryTask);
    peer.send(query.to_bhs(), &[]);
    assert_eq!(next_tmf_response(&mut peer), TmfResponse::FunctionNotSupported);
    let reserved = TaskManagementRequest { function: None, ..query };
    peer.send(reserved.to_bhs(), &[]);
    assert_eq!(next_tmf_response(&mut peer), TmfResponse::FunctionNotSupported);
    peer.no_event();
    let mut peer = Peer::logged_in(Config::default(), "");
    peer.send(query.to_bhs(), &[]);
    assert_eq!(next_tmf_response(&mut peer), TmfResponse::FunctionNotSupported);
    let mut peer = Peer::logged_in(Config::default(), "iSCSIProtocolLevel=2\0");
    let query = peer.tmf(TmfFunction::QueryTask);
    peer.send(query.to_bhs(), &[]);
    assert_eq!(tmf_event(&mut peer).referenced, Referenced::NotInTask);
    for function in
        [TmfFunction::QueryTaskSet, TmfFunction::ItNexusReset, TmfFunction::QueryAsynchronousEvent]
    {
        let request = peer.tmf(function);
        peer.send(request.to_bhs(), &[]);
        let event = tmf_event(&mut peer);
        assert_eq!((event.function, event.referenced), (function, Referenced::Nothing));
        let (tag, succeeded) = (event.command_id, TmfResponse::FunctionSucceeded);
        peer.conn.tmf_response_with(tag, succeeded, [0x46, 0x29, 0x07]);
        let answer = TaskManagementResponse::parse(&peer.pdu().bhs).unwrap();
        assert_eq!((answer.response, answer.additional), (succeeded, [0x46, 0x29, 0x07]));
    }
}

/// RFC 7143 4.2.3.3: after cancelling a write, the target waits for the data of its outstanding R2Ts and discards it.
#[test]
fn cancelled_write_fails_only_after_the_data_for_its_outstanding_r2ts_has_arrived() {
    let mut peer = Peer::logged_in(Config::default(), "MaxOutstandingR2T=2\0MaxBurstLength=4096\0");
    let command = peer.write_command(16384);
    let tag = peer.start(&command, &[]);
    peer.accept(tag, 16384);
    let r2ts: Vec<_> = peer.pdus().iter().map(Pdu::r2t).collect();
    assert_eq!(r2ts.len(), 2);
    let data = pattern(16384);
    // The daemon cancels the write's data transfer when only part of a Data-Out PDU has arrived.
    let first = lusd_iscsi::pdu::DataOut {
        is_final: true,
        lun: 0,
        initiator_task_tag: command.initiator_task_tag,
        target_transfer_tag: r2ts[0].target_transfer_tag,
        exp_stat_sn: peer.exp_stat_sn(),
        data_sn: Serial(0),
        buffer_offset: 0,
    };
    let bytes = common::encode(first.to_bhs(), &[], &data[..4096], (false, false));
    peer.send_bytes(&bytes[..1000]);
    assert!(peer.conn.cancel_data_out(tag));
    peer.send_bytes(&bytes[1000..]);
    peer.no_event();
    peer.answer(&r2ts[1], &data, 4096);
    assert!(matches!(peer.event(), Event::DataOutFailed { tag: failed, .. } if failed == tag));
    peer.no_pdu();
    peer.conn.abandon(tag);
    // Cancelling a write for which no R2T was sent need not wait for data, so `cancel_data_out` returns false.
    let command = peer.write_command(4096);
    let tag = peer.start(&command, &[]);
    let buf = bytes::BytesMut::with_capacity(4096);
    peer.conn.accept(tag, lusd_iscsi::DataOut::Hold { len: 4096, buf });
    assert!(!peer.conn.cancel_data_out(tag));
    peer.conn.abandon(tag);
    let next = peer.read_command(0);
    peer.run(&next);
}

/// RFC 7143 4.2.2.2: an ExpStatSN that decreases, or covers an unsent status, acknowledges nothing.
#[test]
fn out_of_range_exp_stat_sn_is_ignored() {
    let mut peer = Peer::logged_in(Config::default(), "");
    let ping = |peer: &mut Peer, exp_stat_sn: Serial| {
        let nop = NopOut { exp_stat_sn, ..peer.nop_out() };
        peer.send(nop.to_bhs(), &[]);
        peer.pdu();
        peer.conn.statuses_unacknowledged()
    };
    let now = peer.exp_stat_sn();
    assert_eq!(ping(&mut peer, now), 1, "only the NOP-In is unacknowledged");
    assert_eq!(ping(&mut peer, now.add(1000)), 2);
    assert_eq!(ping(&mut peer, now.sub(1)), 3);
    assert_eq!(ping(&mut peer, now.add(2)), 2);
    assert_eq!(ping(&mut peer, now.add(1 << 31)), 3);
}

/// RFC 7143 11.5.1: ABORT TASK cannot refer to another task management request.
#[test]
fn aborting_a_task_management_request_is_rejected() {
    let mut peer = Peer::logged_in(Config::default(), "");
    let reset = peer.tmf(TmfFunction::LogicalUnitReset);
    peer.send(reset.to_bhs(), &[]);
    assert_eq!(tmf_event(&mut peer).function, TmfFunction::LogicalUnitReset);
    let abort = peer.tmf(TmfFunction::AbortTask);
    let abort = TaskManagementRequest { referenced_task_tag: reset.initiator_task_tag, ..abort };
    peer.send(abort.to_bhs(), &[]);
    assert_eq!(next_tmf_response(&mut peer), TmfResponse::FunctionRejected);
    peer.no_event();
    peer.conn.tmf_response(reset.initiator_task_tag, TmfResponse::FunctionComplete);
    assert_eq!(next_tmf_response(&mut peer), TmfResponse::FunctionComplete);
}

#[test]
fn task_management_request_beyond_the_immediate_command_limit_is_rejected() {
    let config = Config { immediate_window: 2, ..Config::default() };
    let mut peer = Peer::logged_in(config, "");
    for _ in 0..2 {
        let reset = peer.tmf(TmfFunction::LogicalUnitReset);
        peer.send(reset.to_bhs(), &[]);
        tmf_event(&mut peer);
    }
    let reset = peer.tmf(TmfFunction::LogicalUnitReset);
    peer.send(reset.to_bhs(), &[]);
    assert_eq!(reject(&mut peer), RejectReason::TooManyImmediateCommands);
}

#[test]
#[should_panic(expected = "was answered already")]
fn responding_twice_to_task_management_panics() {
    let mut peer = Peer::logged_in(Config::default(), "");
    let reset = peer.tmf(TmfFunction::LogicalUnitReset);
    peer.send(reset.to_bhs(), &[]);
    let tag = tmf_event(&mut peer).command_id;
    peer.conn.tmf_response(tag, TmfResponse::FunctionComplete);
    peer.conn.tmf_response(tag, TmfResponse::FunctionComplete);
}

#[test]
fn target_answers_a_nop_out_ping_with_a_nop_in_that_echoes_its_data() {
    let mut peer = Peer::logged_in(Config::default(), "MaxRecvDataSegmentLength=1000\0");
    for len in [0, 1, 255, 1000, 4000, 100_000] {
        let nop = peer.nop_out();
        peer.send(nop.to_bhs(), &pattern(len));
        let pdu = peer.pdu();
        let nop_in = NopIn::parse(&pdu.bhs);
        assert_eq!((pdu.opcode(), nop_in.initiator_task_tag), (Opcode::NopIn, nop.initiator_task_tag));
        assert_eq!(nop_in.target_transfer_tag, RESERVED_TAG);
        assert_eq!(pdu.data, pattern(len.min(1000)));
    }
    // A non-immediate ping consumes a CmdSN.
    let nop = NopOut { immediate: false, cmd_sn: peer.number(), ..peer.nop_out() };
    peer.send(nop.to_bhs(), &[]);
    assert_eq!(peer.pdu().sns().exp_cmd_sn, peer.cmd_sn);
    // A NOP-Out with the reserved task tag gets no response, and must be immediate.
    let nop = NopOut { initiator_task_tag: RESERVED_TAG, ..peer.nop_out() };
    peer.send(nop.to_bhs(), &[]);
    peer.no_pdu();
    let nop = NopOut { immediate: false, cmd_sn: peer.number(), ..nop };
    peer.send(nop.to_bhs(), &[]);
    assert_eq!(reject(&mut peer), RejectReason::ProtocolError);
}

#[test]
fn idle_connection_is_pinged_and_then_closed_if_the_initiator_does_not_reply() {
    let mut peer = Peer::logged_in(Config { nop_timeout: secs(3), ..Config::default() }, "");
    // A connection that keeps acknowledging statuses is not pinged.
    for _ in 0..10 {
        peer.advance_time(Duration::from_millis(400));
        let command = peer.read_command(0);
        let tag = peer.run(&command);
        peer.good(tag);
        assert_eq!(peer.pdu().opcode(), Opcode::ScsiResponse);
    }
    for _ in 0..5 {
        peer.advance_time(secs(1));
        let ping = peer.pdu();
        assert_eq!((ping.opcode(), ping.bhs.initiator_task_tag()), (Opcode::NopIn, RESERVED_TAG));
        let target_transfer_tag = NopIn::parse(&ping.bhs).target_transfer_tag;
        assert_ne!(target_transfer_tag, RESERVED_TAG);
        peer.advance_time(Duration::from_millis(2900));
        peer.no_pdu();
        let nop = NopOut { initiator_task_tag: RESERVED_TAG, target_transfer_tag, ..peer.nop_out() };
        peer.send(nop.to_bhs(), &[]);
        peer.no_pdu();
    }
    // Any PDU from the initiator cancels the ping timeout.
    peer.advance_time(secs(1));
    peer.pdu();
    peer.advance_time(secs(1));
    let command = peer.read_command(0);
    peer.run(&command);
    peer.advance_time(secs(2));
    peer.no_event();
    peer.pdu();
    peer.advance_time(Duration::from_millis(2999));
    peer.no_event();
    peer.advance_time(Duration::from_millis(1));
    assert!(matches!(peer.event(), Event::Closed(CloseReason::NopTimeout)));
    assert_eq!(peer.conn.next_timeout(), None);
}

/// Once the initiator has answered a ping, the target sends the next one after the ping interval (1 s), without waiting
/// for the first ping's timeout (10 s).
#[test]
fn responsive_initiator_is_pinged_at_every_interval() {
    let mut peer = Peer::logged_in(Config { nop_timeout: secs(10), ..Config::default() }, "");
    for _ in 0..5 {
        peer.advance_time(Duration::from_millis(1100));
        let target_transfer_tag = NopIn::parse(&peer.pdu().bhs).target_transfer_tag;
        let nop = NopOut { initiator_task_tag: RESERVED_TAG, target_transfer_tag, ..peer.nop_out() };
        peer.send(nop.to_bhs(), &[]);
        peer.advance_time(Duration::from_millis(900));
        peer.no_pdu();
    }
}

#[test]
fn only_output_ahead_of_a_ping_postpones_its_timeout() {
    let mut peer = Peer::logged_in(Config::default(), "");
    let [before, behind] = [(); 2].map(|()| {
        let command = peer.read_command(4096);
        peer.run(&command)
    });
    peer.read_good(before, vec![1; 4096]);
    let ahead = peer.conn.output_len();
    peer.advance_time(secs(1));
    assert!(peer.conn.output_len() > ahead, "a ping is queued");
    peer.read_good(behind, vec![2; 4096]);
    for bytes in [1000, 1000, ahead - 2000, 1000] {
        peer.advance_time(secs(9));
        assert!(!peer.conn.is_closed());
        peer.conn.sent(bytes);
    }
    peer.advance_time(secs(1));
    assert!(matches!(peer.event(), Event::Closed(CloseReason::NopTimeout)));
}

#[test]
fn daemon_can_extend_the_ping_timeout_of_an_idle_initiator() {
    let mut peer = Peer::logged_in(Config { nop_timeout: secs(10), ..Config::default() }, "");
    peer.advance_time(secs(1));
    assert_eq!(peer.pdu().opcode(), Opcode::NopIn);
    for _ in 0..3 {
        peer.advance_time(secs(9));
        assert_eq!([0, 1].map(|more| peer.conn.is_ping_overdue(peer.now + secs(more))), [false, true]);
        peer.conn.extend_ping(peer.now);
        peer.no_pdu();
    }
    peer.advance_time(secs(10));
    assert!(matches!(peer.event(), Event::Closed(CloseReason::NopTimeout)));
}

#[test]
fn reply_to_a_ping_dates_only_the_commands_that_follow_it() {
    let mut peer = Peer::logged_in(Config::default(), "");
    let login = peer.now;
    peer.advance_time(secs(1));
    let target_transfer_tag = NopIn::parse(&peer.pdu().bhs).target_transfer_tag;
    peer.advance_time(secs(4));
    let (before, nop, after) = (peer.read_command(0), peer.nop_out(), peer.read_command(0));
    let nop = NopOut { initiator_task_tag: RESERVED_TAG, target_transfer_tag, ..nop };
    let all = [before.to_bhs(), nop.to_bhs(), after.to_bhs()];
    peer.send_bytes(&all.map(|bhs| common::encode(bhs, &[], &[], (false, false))).concat());
    for expected in [login, login + secs(1)] {
        let tag = peer.command_event();
        assert_eq!(peer.conn.acknowledged(), expected);
        peer.conn.accept(tag, DataOut::None);
        peer.pump();
    }
}

#[test]
fn acknowledged_status_dates_a_command_from_when_its_number_was_first_sent() {
    for has_r2t in [false, true] {
        let mut peer = Peer::logged_in(Config { nop_interval: secs(60), ..Config::default() }, "");
        let (login, write) = (peer.now, peer.write_command(512));
        peer.advance_time(secs(1));
        let tag = peer.start(&write, if has_r2t { &[] } else { &[0; 512] });
        peer.accept(tag, 512);
        if has_r2t {
            let r2t = peer.pdu().r2t();
            peer.answer(&r2t, &[0; 512], 512);
        }
        peer.data_out_event();
        peer.advance_time(secs(1));
        peer.good(tag);
        peer.pdus();
        peer.advance_time(secs(9));
        let next = peer.read_command(0);
        peer.run(&next);
        assert_eq!(peer.conn.acknowledged(), login + secs(if has_r2t { 1 } else { 2 }));
    }
}

fn targets(n: usize) -> Vec<TargetRecord> {
    (0..n)
        .map(|i| TargetRecord {
            name: format!("{TARGET}{i}"),
            portals: vec![("192.0.2.1:3260".into(), 1), ("[2001:db8::1]:3260".into(), 2)],
        })
        .collect()
}

fn send_targets(peer: &mut Peer, value: &str) -> TextRequest {
    let request = peer.text_request();
    peer.send(request.to_bhs(), format!("SendTargets={value}\0").as_bytes());
    request
}

#[test]
fn discovery_session_allows_only_text_and_logout() {
    let mut peer = Peer::discovery(Config::default());
    let request = send_targets(&mut peer, "All");
    let Event::SendTargets(asked) = peer.event() else { panic!() };
    assert_eq!(asked, SendTargetsRequest::All);
    assert!(peer.conn.is_waiting());
    peer.conn.send_targets(&targets(1));
    let pdu = peer.pdu();
    let response = TextResponse::parse(&pdu.bhs).unwrap();
    assert!(response.is_final && !response.continues);
    assert_eq!(response.target_transfer_tag, RESERVED_TAG);
    assert_eq!(response.initiator_task_tag, request.initiator_task_tag);
    let name = format!("{TARGET}0");
    let expected = [
        ("TargetName", &*name),
        ("TargetAddress", "192.0.2.1:3260,1"),
        ("TargetAddress", "[2001:db8::1]:3260,2"),
    ];
    assert_eq!(pdu.text(), expected.map(|(k, v)| (k.to_owned(), v.to_owned())));
    // If the daemon has no targets to list, SendTargets gets a Text Response without data.
    send_targets(&mut peer, "All");
    assert!(matches!(peer.event(), Event::SendTargets(_)));
    peer.conn.send_targets(&[]);
    assert!(peer.pdu().data.is_empty());
    // Request a single target by name.
    send_targets(&mut peer, TARGET);
    let Event::SendTargets(asked) = peer.event() else { panic!() };
    assert_eq!(asked, SendTargetsRequest::Named(TARGET.into()));
    peer.conn.send_targets(&targets(1));
    peer.pdu();
    // An empty SendTargets value asks for the session's own target. A discovery session has none, so it gets Reject.
    send_targets(&mut peer, "");
    assert_eq!(peer.pdu().text(), [("SendTargets".into(), "Reject".into())]);
    // PDUs other than Text and Logout Requests are rejected.
    let command = peer.read_command(0);
    peer.send(command.to_bhs(), &[]);
    assert_eq!(reject(&mut peer), RejectReason::ProtocolError);
    let nop = peer.nop_out();
    peer.send(nop.to_bhs(), &[]);
    assert_eq!(reject(&mut peer), RejectReason::ProtocolError);
    // A discovery session is not pinged. Log out just before its idle timeout.
    peer.advance_time(secs(59));
    peer.no_pdu();
    let logout = peer.logout(LogoutReason::CloseSession);
    peer.send(logout.to_bhs(), &[]);
    assert!(matches!(peer.event(), Event::LogoutRequested { reason: LogoutReason::CloseSession }));
    peer.conn.logout_complete();
    assert_eq!(peer.pdu().opcode(), Opcode::LogoutResponse);
    assert!(matches!(peer.event(), Event::Closed(CloseReason::Logout)));
}

#[test]
fn long_send_targets_reply_spans_several_pdus() {
    let names = format!("InitiatorName={INITIATOR}\0SessionType=Discovery\0MaxRecvDataSegmentLength=512\0");
    for immediate in [true, false] {
        let mut peer = Peer::new(Config::default());
        peer.send(peer.login_request().to_bhs(), names.as_bytes());
        peer.event();
        peer.conn.login_grant(lusd_iscsi::LoginGrant { portal_group_tag: 1, tsih: 1, ..Default::default() });
        peer.event();
        peer.pdu();
        let mut request = TextRequest { immediate, ..peer.text_request() };
        let mut text: Vec<u8> = b"SendTargets=All\0".to_vec();
        let mut whole = Vec::new();
        loop {
            if !immediate {
                request.cmd_sn = peer.number();
            }
            peer.send(request.to_bhs(), &text);
            text.clear();
            if let Some(Event::SendTargets(_)) = peer.try_event() {
                peer.conn.send_targets(&targets(30));
            }
            let pdu = peer.pdu();
            let response = TextResponse::parse(&pdu.bhs).unwrap();
            whole.extend_from_slice(&pdu.data);
            assert!(pdu.data.len() <= 512);
            assert_eq!(response.continues, !response.is_final);
            if response.is_final {
                break;
            }
            request.target_transfer_tag = response.target_transfer_tag;
        }
        let whole = Pdu { bhs: Bhs::new(Opcode::TextResponse, FINAL), data: whole };
        assert_eq!(whole.text().len(), 90);
    }
}

#[test]
fn normal_session_answers_send_targets_and_renegotiation_requests() {
    let mut peer = Peer::logged_in(Config::default(), "");
    // A normal session may query its own target, but not all targets.
    send_targets(&mut peer, "");
    let Event::SendTargets(asked) = peer.event() else { panic!() };
    assert_eq!(asked, SendTargetsRequest::This);
    peer.conn.send_targets(&targets(1));
    assert_eq!(peer.pdu().text().len(), 3);
    send_targets(&mut peer, "All");
    assert_eq!(peer.pdu().text(), [("SendTargets".into(), "Reject".into())]);
    // Send a renegotiable key, a login-only key and an unknown key.
    let request = peer.text_request();
    peer.send(request.to_bhs(), b"MaxRecvDataSegmentLength=600\0MaxBurstLength=512\0X-a.b=1\0");
    let expected = [("MaxBurstLength", "Reject"), ("X-a.b", "NotUnderstood")];
    assert_eq!(peer.pdu().text(), expected.map(|(k, v)| (k.to_owned(), v.to_owned())));
    let command = peer.read_command(1000);
    let tag = peer.run(&command);
    peer.read_good(tag, pattern(1000));
    assert_eq!(peer.pdus().iter().map(|pdu| pdu.data.len()).collect::<Vec<_>>(), [600, 400]);
    // Text can span several requests, each of which gets a response.
    let mut request = TextRequest { is_final: false, continues: true, ..peer.text_request() };
    peer.send(request.to_bhs(), b"X-a=1\0X-");
    let response = TextResponse::parse(&peer.pdu().bhs).unwrap();
    assert!(!response.is_final && !response.continues);
    request.continues = false;
    request.target_transfer_tag = response.target_transfer_tag;
    peer.send(request.to_bhs(), b"b=2\0");
    let pdu = peer.pdu();
    let response = TextResponse::parse(&pdu.bhs).unwrap();
    assert!(!response.is_final);
    assert_eq!(pdu.text().len(), 2);
    // A Text Request that repeats the Target Transfer Tag of an older response, not the latest one, is rejected.
    peer.send(request.to_bhs(), b"");
    assert_eq!(reject(&mut peer), RejectReason::InvalidPduField);
    request.target_transfer_tag = response.target_transfer_tag;
    request.is_final = true;
    peer.send(request.to_bhs(), b"");
    assert!(TextResponse::parse(&peer.pdu().bhs).unwrap().is_final);
}

/// RFC 7143 6.4: a failed negotiation leaves all parameters unchanged.
#[test]
fn rejected_text_request_changes_no_parameter() {
    let mut peer = Peer::logged_in(Config::default(), "");
    let wrong = peer.text_request();
    peer.send(wrong.to_bhs(), b"MaxRecvDataSegmentLength=65536\0SendTargets=\0SendTargets=\0");
    assert_eq!(reject(&mut peer), RejectReason::ProtocolError);
    let good = peer.text_request();
    peer.send(good.to_bhs(), b"X-a.b=1\0");
    assert_eq!(peer.pdu().text().len(), 1);
    assert_eq!(peer.conn.params().max_send_data_segment_length, 8192);
}

#[test]
fn malformed_or_oversized_text_is_rejected() {
    let config = Config { text_bytes_max: 2048, ..Config::default() };
    let mut peer = Peer::logged_in(config, "");
    for bad in [&b"SendTargets"[..], b"SendTargets\0", b"X-a=1\0=2\0", b"SendTargets=\0SendTargets=\0"] {
        let request = peer.text_request();
        peer.send(request.to_bhs(), bad);
        assert_eq!(reject(&mut peer), RejectReason::ProtocolError);
    }
    let request = peer.text_request();
    peer.send(request.to_bhs(), &b"A=1\0".repeat(97));
    assert_eq!(reject(&mut peer), RejectReason::LongOperationReject);
    let request = peer.text_request();
    peer.send(request.to_bhs(), &[b'a'; 2049]);
    assert_eq!(reject(&mut peer), RejectReason::LongOperationReject);
    let mut request = TextRequest { is_final: false, continues: true, ..peer.text_request() };
    peer.send(request.to_bhs(), &[b'a'; 2000]);
    request.target_transfer_tag = TextResponse::parse(&peer.pdu().bhs).unwrap().target_transfer_tag;
    peer.send(request.to_bhs(), &[b'a'; 100]);
    assert_eq!(reject(&mut peer), RejectReason::LongOperationReject);
    // The session still accepts a valid Text Request after rejecting invalid ones.
    send_targets(&mut peer, "");
    assert!(matches!(peer.event(), Event::SendTargets(_)));
    peer.no_event();
}

fn next_logout_result(peer: &mut Peer) -> LogoutResult {
    let pdu = peer.pdu();
    assert_eq!(pdu.opcode(), Opcode::LogoutResponse);
    LogoutResponse::parse(&pdu.bhs).unwrap().response
}

#[test]
fn logout_completes_after_pending_tasks_end() {
    for reason in [LogoutReason::CloseSession, LogoutReason::CloseConnection] {
        let mut peer = Peer::logged_in(Config::default(), "");
        let command = peer.write_command(8192);
        let tag = peer.start(&command, &[]);
        peer.accept(tag, 8192);
        let r2t = peer.pdu().r2t();
        let request = peer.logout(reason);
        let request = lusd_iscsi::pdu::LogoutRequest { immediate: false, cmd_sn: peer.number(), ..request };
        peer.send(request.to_bhs(), &[]);
        assert!(matches!(peer.event(), Event::LogoutRequested { reason: r } if r == reason));
        // After the Logout Request, input is ignored and no timeout fires.
        peer.answer(&r2t, &pattern(8192), 4096);
        peer.advance_time(secs(100));
        peer.no_event();
        peer.no_pdu();
        peer.conn.abandon(tag);
        peer.conn.logout_complete();
        assert_eq!(next_logout_result(&mut peer), LogoutResult::Closed);
        assert!(matches!(peer.event(), Event::Closed(CloseReason::Logout)));
        peer.conn.logout_complete();
        peer.conn.close();
        peer.no_event();
    }
}

#[test]
fn logout_with_an_unknown_cid_or_unsupported_reason_is_refused_and_the_session_continues() {
    let mut peer = Peer::logged_in(Config::default(), "");
    let mut request = peer.logout(LogoutReason::CloseConnection);
    request.cid = 7;
    peer.send(request.to_bhs(), &[]);
    assert_eq!(next_logout_result(&mut peer), LogoutResult::CidNotFound);
    let request = peer.logout(LogoutReason::RemoveConnectionForRecovery);
    peer.send(request.to_bhs(), &[]);
    assert_eq!(next_logout_result(&mut peer), LogoutResult::RecoveryNotSupported);
    let mut bhs = request.to_bhs();
    bhs.0[1] = FINAL | 9;
    peer.send(bhs, &[]);
    assert_eq!(reject(&mut peer), RejectReason::InvalidPduField);
    let command = peer.read_command(0);
    peer.run(&command);
}

#[test]
fn snack_second_login_unknown_opcodes_and_reserved_task_attributes_get_a_reject_pdu() {
    let mut peer = Peer::logged_in(Config::default(), "");
    let snack = SnackRequest {
        kind: SnackKind::Status,
        lun: 0,
        initiator_task_tag: RESERVED_TAG,
        target_transfer_tag: RESERVED_TAG,
        exp_stat_sn: Serial(0),
        beg_run: Serial(0),
        run_length: 0,
    };
    peer.send(snack.to_bhs(), &[]);
    assert_eq!(reject(&mut peer), RejectReason::SnackReject);
    peer.send(peer.login_request().to_bhs(), b"InitiatorName=x\0");
    assert_eq!(reject(&mut peer), RejectReason::ProtocolError);
    // Opcodes that only targets send, vendor-specific opcodes and reserved opcodes are rejected as unsupported.
    for code in [0x07, 0x1c, 0x20, 0x25, 0x31, 0x3f] {
        let mut bhs = Bhs::new(Opcode::NopOut, FINAL);
        bhs.0[0] = code | IMMEDIATE;
        peer.send(bhs, &pattern(100));
        assert_eq!(reject(&mut peer), RejectReason::CommandNotSupported, "{code:x}");
    }
    let mut bhs = peer.read_command(0).to_bhs();
    bhs.0[1] |= 7;
    peer.send(bhs, &[]);
    assert_eq!(reject(&mut peer), RejectReason::InvalidPduField);
    let command = peer.read_command(0);
    peer.run(&command);
}

fn async_message(peer: &mut Peer) -> AsyncMessage {
    let pdu = peer.pdu();
    assert_eq!(pdu.opcode(), Opcode::AsyncMessage);
    assert_eq!(pdu.bhs.initiator_task_tag(), RESERVED_TAG);
    AsyncMessage::parse(&pdu.bhs).unwrap()
}

#[test]
fn async_messages_carry_their_parameters_and_an_ignored_logout_request_closes_the_connection() {
    let mut peer = Peer::logged_in(Config::default(), "DefaultTime2Wait=5\0");
    peer.conn.send_async(AsyncEvent::Scsi { lun: 1 << 48, sense: &[0x70; 18] });
    let pdu = peer.pdu();
    let message = AsyncMessage::parse(&pdu.bhs).unwrap();
    assert_eq!((message.event, message.lun), (AsyncCode::ScsiEvent, 1 << 48));
    assert_eq!(pdu.data, [&[0, 18][..], &[0x70; 18]].concat());
    peer.conn.send_async(AsyncEvent::ConnectionDrop);
    assert_eq!(async_message(&mut peer).parameters, [0, 5, 0]);
    peer.conn.send_async(AsyncEvent::SessionDrop);
    let message = async_message(&mut peer);
    assert_eq!((message.event, message.parameters), (AsyncCode::SessionDrop, [0, 5, 0]));
    peer.conn.send_async(AsyncEvent::TaskTermination { lun: 7 });
    assert_eq!(async_message(&mut peer).lun, 7);
    peer.conn.send_async(AsyncEvent::NegotiationRequest { within_s: 3 });
    assert_eq!(async_message(&mut peer).parameters, [0, 0, 3]);
    peer.conn.send_async(AsyncEvent::LogoutRequest { within_s: 3 });
    let message = async_message(&mut peer);
    assert_eq!((message.event, message.parameters), (AsyncCode::LogoutRequest, [0, 0, 3]));
    for _ in 0..3 {
        peer.advance_time(secs(1));
        let command = peer.read_command(0);
        peer.run(&command);
    }
    peer.no_event();
    peer.advance_time(secs(1));
    assert!(matches!(peer.event(), Event::Closed(CloseReason::LogoutTimeout)));
    // The target announces that it drops the connection (RFC 7143 11.9.1, event 1).
    let message = AsyncMessage::parse(&peer.pdus().pop().expect("a message").bhs).unwrap();
    assert_eq!((message.event, message.parameters), (AsyncCode::ConnectionDrop, [0, 5, 0]));
    // Discovery sessions get no asynchronous messages.
    let mut peer = Peer::discovery(Config::default());
    peer.conn.send_async(AsyncEvent::LogoutRequest { within_s: 0 });
    peer.no_pdu();
}

#[test]
fn completing_tasks_sends_no_pdus_after_the_daemon_closes_the_connection() {
    let mut peer = Peer::logged_in(Config::default(), "");
    let command = peer.write_command(1 << 20);
    let receiving = peer.start(&command, &[]);
    peer.accept(receiving, 1 << 20);
    let command = peer.read_command(0);
    let running = peer.run(&command);
    let offered = ScsiCommand { immediate: true, ..peer.read_command(0) };
    peer.cmd_sn = offered.cmd_sn;
    let offered = peer.start(&offered, &[]);
    let before = peer.pdus().len();
    assert_eq!(before, 1, "the R2T");
    peer.conn.close();
    assert!(matches!(peer.event(), Event::Closed(CloseReason::Daemon)));
    assert_eq!(peer.conn.tasks_len(), 3);
    peer.conn.accept(offered, lusd_iscsi::DataOut::None);
    peer.good(offered);
    peer.good(running);
    peer.conn.abandon(receiving);
    peer.conn.tmf_response(1, TmfResponse::FunctionComplete);
    peer.conn.send_targets(&[]);
    peer.send_bytes(&[0xff; 100_000]);
    peer.no_pdu();
    peer.no_event();
}
