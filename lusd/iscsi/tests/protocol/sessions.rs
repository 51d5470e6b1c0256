//! Sessions with multiple connections (RFC 7143 4.2.2.1, 4.2.5.1, 6.3.4, 11.14).

use crate::common::{INITIATOR, Peer, TARGET, pattern};
use lusd_iscsi::bhs::Opcode;
use lusd_iscsi::pdu::{
    LoginRequest, LogoutRequest, LogoutResponse, LogoutResult, Reject, RejectReason, TaskManagementRequest,
};
use lusd_iscsi::{
    CloseReason, Config, DataOut, Event, LoginGrant, LogoutReason, Serial, SessionHandle, TmfFunction,
};

fn config() -> Config {
    Config { max_connections: 4, ..Config::default() }
}

fn leading(config: Config) -> (Peer, SessionHandle) {
    let mut peer = Peer::logged_in(config, "MaxConnections=8\0MaxBurstLength=4096\0InitialR2T=No\0");
    // The initiator cannot predict ExpCmdSN, because the session's other connections advance it too.
    peer.skip_exp_cmd_sn_check = true;
    let session = peer.conn.session().unwrap();
    assert_eq!((session.tsih(), session.params().max_connections), (1, 4));
    (peer, session)
}

/// Logs in an additional connection of the session.
fn join(session: &SessionHandle, cid: u16, keys: &str) -> Peer {
    let mut peer = Peer::at(config(), 0, 0x4000);
    let names = format!("InitiatorName={INITIATOR}\0TargetName={TARGET}\0{keys}");
    let request = LoginRequest { tsih: 1, cid, ..peer.login_request() };
    peer.skip_exp_cmd_sn_check = true;
    peer.send(request.to_bhs(), names.as_bytes());
    let Event::Login(asked) = peer.event() else { panic!() };
    assert_eq!((asked.tsih, asked.cid), (1, cid));
    let grant = LoginGrant { portal_group_tag: 1, tsih: 1, ..LoginGrant::default() };
    peer.conn.login_join(grant, session);
    let Event::LoggedIn(info) = peer.event() else { panic!("not logged in") };
    assert_eq!((info.tsih, info.params.max_burst_length, info.params.initial_r2t), (1, 4096, false));
    let reply = peer.pdu();
    assert_eq!((reply.opcode(), reply.bhs.u16_at(14), reply.bhs.u16_at(36)), (Opcode::LoginResponse, 1, 0));
    peer.digests = (info.params.header_digest, info.params.data_digest);
    peer
}

fn at(peer: &mut Peer, cmd_sn: u32) {
    peer.cmd_sn = Serial(cmd_sn);
}

#[test]
fn commands_are_delivered_in_cmd_sn_order_across_connections() {
    let (mut a, session) = leading(config());
    let mut b = join(&session, 1, "HeaderDigest=CRC32C\0");
    assert_eq!(b.digests, (true, false), "digests are negotiated per connection");
    // CmdSN 1 arrives on connection `b` before CmdSN 0 arrives on `a`. The target holds it back, with all later PDUs on
    // `b`.
    at(&mut b, 1);
    let second = b.write_command(3000);
    b.send(second.to_bhs(), &pattern(3000));
    let third = b.read_command(0);
    b.send(third.to_bhs(), &[]);
    b.no_event();
    b.no_pdu();
    assert!(b.conn.is_waiting() && !a.conn.wakes_others());
    at(&mut a, 0);
    let first = a.read_command(512);
    let first = a.run(&first);
    assert!(a.conn.wakes_others());
    let tag = b.command_event();
    assert!(!a.conn.wakes_others());
    b.accept(tag, 3000);
    assert_eq!(b.data_out_event().1, pattern(3000));
    let third = b.command_event();
    b.conn.accept(third, DataOut::None);
    // Each response uses the connection of its command.
    b.good(third);
    b.good(tag);
    assert_eq!(b.pdus().len(), 2);
    a.no_pdu();
    a.read_good(first, pattern(512));
    assert_eq!(a.pdus().len(), 1);
    // A CmdSN that another connection has received is ignored as a duplicate.
    at(&mut a, 2);
    let copy = a.read_command(0);
    a.send(copy.to_bhs(), &[]);
    a.no_event();
}

/// RFC 7143 11.5.1: ABORT TASK SET and LOGICAL UNIT RESET cover all tasks with a lower CmdSN, on any connection.
#[test]
fn abort_task_set_and_lu_reset_wait_until_commands_with_a_lower_cmd_sn_have_arrived() {
    let (mut a, session) = leading(config());
    let mut b = join(&session, 1, "");
    let send_tmf = |peer: &mut Peer, function| {
        let request = TaskManagementRequest { ref_cmd_sn: Serial(100), ..peer.tmf(function) };
        peer.send(request.to_bhs(), &[]);
        request.initiator_task_tag
    };
    let is_tmf = |event, tag| {
        assert!(matches!(event, Event::TaskManagement(request) if request.command_id == tag));
    };
    // ABORT TASK refers to a single task, so it does not wait for missing commands with a lower CmdSN.
    at(&mut a, 2);
    let tag = send_tmf(&mut a, TmfFunction::AbortTask);
    is_tmf(a.event(), tag);
    let tag = send_tmf(&mut a, TmfFunction::AbortTaskSet);
    a.no_event();
    assert!(a.conn.is_waiting() && !b.conn.wakes_others());
    at(&mut b, 0);
    let command = b.read_command(0);
    b.run(&command);
    assert!(!b.conn.wakes_others(), "one command is still missing");
    a.no_event();
    let command = b.read_command(0);
    b.run(&command);
    assert!(b.conn.wakes_others());
    is_tmf(a.event(), tag);
    assert!(!b.conn.wakes_others());
    // A LOGICAL UNIT RESET on connection `a` stops waiting for commands with a lower CmdSN once connection `b` closes.
    at(&mut a, 4);
    let tag = send_tmf(&mut a, TmfFunction::LogicalUnitReset);
    a.no_event();
    b.conn.close();
    assert!(b.conn.wakes_others());
    is_tmf(a.event(), tag);
}

#[test]
fn connections_share_one_command_window() {
    let (mut a, session) = leading(Config { command_window: 4, ..config() });
    let mut b = join(&session, 1, "");
    let mut tags = Vec::new();
    for sn in 0..4 {
        let peer = if sn % 2 == 0 { &mut a } else { &mut b };
        at(peer, sn);
        let command = peer.read_command(0);
        tags.push(peer.run(&command));
    }
    at(&mut a, 4);
    let fifth = a.read_command(0);
    a.send(fifth.to_bhs(), &[]);
    a.no_event();
    // Completing a command on one connection opens the window for the other.
    b.good(tags[1]);
    assert_eq!(b.pdu().sns().max_cmd_sn, Serial(4));
    a.send(fifth.to_bhs(), &[]);
    a.command_event();
    // Dropping a connection frees the window slots of its tasks.
    drop(a);
    at(&mut b, 5);
    for _ in 0..3 {
        let nop = b.nop_out();
        b.send(nop.to_bhs(), &[]);
        b.pdu();
        let command = b.read_command(0);
        b.run(&command);
    }
}

#[test]
fn connection_waiting_for_a_missing_cmd_sn_is_closed_when_the_only_other_connection_closes() {
    let (mut a, session) = leading(config());
    let mut b = join(&session, 1, "");
    at(&mut b, 1);
    let second = b.read_command(0);
    b.send(second.to_bhs(), &[]);
    b.no_event();
    a.conn.close();
    assert!(matches!(a.event(), Event::Closed(CloseReason::Daemon)));
    assert!(a.conn.wakes_others());
    assert!(matches!(b.event(), Event::Closed(CloseReason::CmdSnGap)));
    let reject = b.pdu();
    assert_eq!(Reject::parse(&reject.bhs).unwrap().reason, RejectReason::ProtocolError);
    assert!(!a.conn.wakes_others());
}

#[test]
fn connection_waiting_for_an_earlier_cmd_sn_can_be_closed() {
    let (mut a, session) = leading(config());
    let mut b = join(&session, 1, "");
    at(&mut b, 1);
    let second = b.write_command(100);
    b.send(second.to_bhs(), &pattern(100));
    b.no_event();
    b.conn.close();
    assert!(matches!(b.event(), Event::Closed(CloseReason::Daemon)));
    // With only one connection left, a CmdSN gap can never be filled.
    at(&mut a, 2);
    let third = a.read_command(0);
    a.send(third.to_bhs(), &[]);
    assert!(matches!(a.event(), Event::Closed(CloseReason::CmdSnGap)));
}

#[test]
fn connection_can_log_out_another_connection() {
    let (mut a, session) = leading(config());
    let b = join(&session, 1, "");
    let answer = |peer: &mut Peer| {
        let pdu = peer.pdu();
        assert_eq!(pdu.opcode(), Opcode::LogoutResponse);
        LogoutResponse::parse(&pdu.bhs).unwrap().response
    };
    let request = LogoutRequest { cid: 1, ..a.logout(LogoutReason::CloseConnection) };
    a.send(request.to_bhs(), &[]);
    let asked = |event| {
        let Event::LogoutOther { initiator_task_tag, cid: 1 } = event else { panic!("{event:?}") };
        initiator_task_tag
    };
    let tag = asked(a.event());
    assert_eq!(tag, request.initiator_task_tag);
    a.no_pdu();
    // While the logout is pending, commands still run and its task tag stays in use.
    let command = a.read_command(0);
    let read = a.run(&command);
    a.good(read);
    assert_eq!(a.pdus().len(), 1);
    a.send(request.to_bhs(), &[]);
    assert_eq!(Reject::parse(&a.pdu().bhs).unwrap().reason, RejectReason::TaskInProgress);
    drop(b);
    a.conn.logout_other_complete(tag, true);
    assert_eq!(answer(&mut a), LogoutResult::Closed);
    let request = LogoutRequest { cid: 1, ..a.logout(LogoutReason::CloseConnection) };
    a.send(request.to_bhs(), &[]);
    let tag = asked(a.event());
    a.conn.logout_other_complete(tag, false);
    assert_eq!(answer(&mut a), LogoutResult::CidNotFound);
    let request = LogoutRequest { cid: 1, ..a.logout(LogoutReason::RemoveConnectionForRecovery) };
    a.send(request.to_bhs(), &[]);
    assert_eq!(answer(&mut a), LogoutResult::RecoveryNotSupported);
    let command = a.read_command(0);
    a.run(&command);
}

#[test]
fn discovery_session_cannot_have_additional_connections() {
    assert!(Peer::discovery(config()).conn.session().is_none());
    assert!(Peer::new(config()).conn.session().is_none());
}
