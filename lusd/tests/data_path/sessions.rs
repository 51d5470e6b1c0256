//! Session termination by reinstatement, logout and daemon shutdown.

use lusd_tasks::view::TargetView;

use crate::clock;
use crate::gateway::{Gateway, HOST, OTHER_HOST, TARGET, limits, lun, until};
use crate::initiator::{Command, Disconnect, Initiator, pattern};

const LONG_SEGMENTS: &str = "MaxRecvDataSegmentLength=262144\0";

#[test]
fn login_with_the_same_isid_resets_the_old_session_and_discards_its_waiting_writes() {
    let (gateway, unit) = Gateway::with_ram(limits(), 2);
    let mut old = gateway.session();
    let mut bystander = gateway.session();
    let mut stranger = gateway.connect();
    stranger.isid = old.isid;
    stranger.login(OTHER_HOST, TARGET, "").unwrap();
    // Give the old session two pending writes: one waits for its Data-Out, the other for the LU's paused I/O to resume.
    old.answers_r2t = false;
    old.submit(&Command::write(0, &pattern(1, 4096)));
    let barrier = gateway.runtime.block_on(unit.gate.quiesce()).unwrap();
    old.submit(&Command::write(8, &pattern(2, 4096)).all_immediate());
    old.assert_quiet();
    assert_eq!(gateway.service.tasks.memory.used(), 8192);

    let mut new = gateway.connect();
    new.isid = old.isid;
    new.login(HOST, TARGET, "").unwrap();
    assert_eq!(
        gateway.service.tasks.memory.used(),
        0,
        "the old session's buffers are freed before the login response"
    );
    assert_eq!(gateway.service.tasks.sessions.connections(), 3);
    assert_eq!(old.end(), Disconnect::Reset);
    drop(barrier);
    gateway.service.tasks.sessions.wake_all();
    new.clear_attentions(0);
    assert!(new.run(&Command::read(0, 16)).good().data == [0; 8192]);
    // Sessions with another ISID, or with another initiator name, are not affected.
    bystander.run(&Command::test_unit_ready()).good();
    stranger.clear_attentions(0);
}

#[test]
fn login_with_the_same_isid_to_another_target_keeps_the_first_session() {
    const SECOND: &str = "iqn.2026-11.io.lus:second";
    let gateway = Gateway::start(limits(), 2);
    let target = TargetView { open: true, luns: [(lun(0), gateway.ram())].into(), ..Default::default() };
    gateway.publish([(TARGET.to_owned(), target.clone()), (SECOND.to_owned(), target)].into());
    let (mut first, mut second) = (gateway.session(), gateway.connect());
    second.isid = first.isid;
    second.login(HOST, SECOND, "").unwrap();
    let mut discovery = gateway.connect();
    discovery.isid = first.isid;
    discovery.login(HOST, "", "").unwrap();
    first.run(&Command::test_unit_ready()).good();
    second.clear_attentions(0);
    assert_eq!(discovery.send_targets("All").len(), 4);
}

/// Exactly one session survives, regardless of the order of the logins.
#[test]
fn concurrent_logins_with_one_isid_leave_one_session() {
    let (gateway, _) = Gateway::with_ram(limits(), 2);
    let gateway = &gateway;
    let mut left: Vec<_> = std::thread::scope(|scope| {
        let login = |mut initiator: Initiator| {
            initiator.isid = [0x80, 0, 0, 0, 0, 1];
            initiator.send_login(&format!("InitiatorName={HOST}\0TargetName={TARGET}\0"));
            // Each login either succeeds or is reset by a later one.
            initiator.receive().is_ok().then_some(initiator)
        };
        let logins: Vec<_> =
            (0..12).map(|_| clock::spawn_scoped(scope, move || login(gateway.connect()))).collect();
        logins.into_iter().filter_map(|login| login.join().unwrap()).collect()
    });
    until("one connection is left", || gateway.service.tasks.sessions.connections() == 1);
    left.retain_mut(Initiator::is_alive);
    assert_eq!(left.len(), 1);
    left[0].clear_attentions(0);
}

#[test]
fn logout_discards_the_sessions_waiting_commands_and_frees_their_buffers() {
    let (gateway, unit) = Gateway::with_ram(limits(), 1);
    let mut host = gateway.session();
    host.answers_r2t = false;
    host.submit(&Command::write(0, &pattern(1, 4096)));
    host.ping();
    assert_eq!(host.r2ts.len(), 1);
    let barrier = gateway.runtime.block_on(unit.gate.quiesce()).unwrap();
    host.submit(&Command::write(8, &pattern(2, 4096)).all_immediate());
    host.submit(&Command::read(8, 8));
    host.assert_quiet();
    host.logout();
    assert_eq!(host.end(), Disconnect::Closed);
    drop(barrier);
    gateway.service.tasks.sessions.wake_all();
    gateway.wait_memory_freed();
    assert!(gateway.session().run(&Command::read(0, 16)).good().data == [0; 8192]);
}

#[test]
fn shutdown_flushes_pending_responses_before_closing() {
    const READS: u32 = 24;
    let (gateway, unit) = Gateway::with_ram(limits(), 2);
    let mut host = gateway.session_of(HOST, LONG_SEGMENTS);
    let mut idle = gateway.session_of(OTHER_HOST, "");
    let mut unknown = gateway.connect();
    for i in 0..READS {
        host.run(&Command::write(i * 2048, &pattern(i, 1 << 20))).good();
    }
    // Request more data than the socket buffers hold, without reading any yet.
    let reads: Vec<_> = (0..READS).map(|i| host.submit(&Command::read(i * 2048, 2048))).collect();
    let charged = || gateway.service.tasks.memory.used() > 0;
    until("the target has begun to answer", charged);
    let begun = host.answer(reads[0]).good();
    assert!(begun.data == pattern(0, 1 << 20));
    host.ping();
    // Pause the LU's I/O and submit a write. The shutdown must close the session without answering that write.
    let barrier = gateway.runtime.block_on(unit.gate.quiesce()).unwrap();
    host.submit(&Command::write(0, &pattern(99, 512)).all_immediate());
    host.ping();
    gateway.service.tasks.sessions.close_all();
    idle.expect_session_drop();
    assert_eq!(unknown.end(), Disconnect::Closed);
    for (i, tag) in reads.into_iter().enumerate().skip(1) {
        assert!(host.answer(tag).good().data == pattern(i as u32, 1 << 20), "read {i}");
    }
    host.expect_session_drop();
    drop(barrier);
    assert_eq!(gateway.connect().end(), Disconnect::Closed, "new connections are closed too");
}

#[test]
fn daemon_cut_off_from_rados_resets_sessions_and_refuses_logins() {
    let (gateway, unit) = Gateway::with_ram(limits(), 2);
    let (mut host, mut idle) = (gateway.session(), gateway.session_of(OTHER_HOST, ""));
    let mut discovery = gateway.connect();
    discovery.login(HOST, "", "").unwrap();
    host.run(&Command::write(0, &pattern(1, 4096))).good();
    let barrier = gateway.runtime.block_on(unit.gate.quiesce()).unwrap();
    host.submit(&Command::write(0, &pattern(2, 4096)).all_immediate());
    host.assert_quiet();
    gateway.service.block.set_isolated(true);
    drop(barrier);
    for session in [&mut host, &mut idle, &mut discovery] {
        assert_eq!(session.end(), Disconnect::Reset);
    }
    until("every socket is closed", || gateway.service.tasks.sessions.sockets() == 0);
    for target in [TARGET, ""] {
        assert_eq!(gateway.connect().login(HOST, target, ""), Err((3, 1)), "service unavailable");
    }
    gateway.service.block.set_isolated(false);
    let mut host = gateway.session();
    assert!(
        host.run(&Command::read(0, 8)).good().data == pattern(1, 4096),
        "the waiting write was not executed"
    );
}

#[test]
fn logout_request_is_sent_once_and_io_continues_until_logout() {
    const ASYNC_MESSAGE: u8 = 0x32;
    const LOGOUT_REQUEST: u8 = 1;
    let (gateway, _unit) = Gateway::with_ram(limits(), 1);
    let mut host = gateway.session();
    gateway.service.tasks.sessions.ask_for_logout();
    let asked = host.receive().unwrap();
    assert_eq!((asked.opcode(), asked.header[36]), (ASYNC_MESSAGE, LOGOUT_REQUEST));
    assert_eq!(asked.header[42..44], lusd_iscsi_tcp::connection::LOGOUT_WITHIN_S.to_be_bytes(), "Parameter3");
    host.run(&Command::read(0, 8)).good();
    gateway.service.tasks.sessions.ask_for_logout();
    host.logout();
    assert_eq!(host.end(), Disconnect::Closed);
    gateway.session().run(&Command::read(0, 8)).good();
}
