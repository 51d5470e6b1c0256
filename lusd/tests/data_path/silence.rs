//! A path that `lus host test` silences.

use std::io::{ErrorKind, Read};
use std::net::TcpStream;
use std::time::Duration;

use lus_map::LuId;
use lus_map::host_test::{SILENCE_LEASE, SilenceReport, SilenceRequest};

use crate::clock;
use crate::gateway::{Gateway, HOST, OTHER_HOST, TARGET, limits, until};
use crate::initiator::Command;

/// Begins or renews a silence, or ends it.
pub(crate) fn silence(gateway: &Gateway, target: &str, host: &str, ends: bool) -> SilenceReport {
    let request =
        SilenceRequest { target: target.into(), host: host.into(), daemon: "a".into(), up_from: 1, ends };
    gateway.service.tasks.sessions.silence(LuId(uuid::Uuid::nil()), &request, true).unwrap()
}

/// Discards the available input, and returns its length. Returns `None` if the connection has ended.
pub(crate) fn drain(mut stream: &TcpStream) -> Option<usize> {
    let mut input = Vec::new();
    stream.set_nonblocking(true).unwrap();
    let is_open = stream.read_to_end(&mut input).is_err_and(|error| error.kind() == ErrorKind::WouldBlock);
    stream.set_nonblocking(false).unwrap();
    is_open.then_some(input.len())
}

#[test]
fn silent_path_executes_nothing_and_ends_with_its_lease() {
    let (gateway, _unit) = Gateway::with_ram(limits(), 2);
    let (mut host, mut other) = (gateway.session(), gateway.session_of(OTHER_HOST, ""));
    assert_eq!(silence(&gateway, TARGET, HOST, false).connections, 1);
    until("the session has ended", || gateway.service.tasks.sessions.connections() == 1);
    drain(&host.stream).unwrap();
    host.submit(&Command::write(0, &[0xaa; 512]).all_immediate());
    let mut again = gateway.connect();
    again.send_login(&format!("InitiatorName={HOST}\0TargetName={TARGET}\0"));
    until("the login has arrived", || silence(&gateway, TARGET, HOST, false).logins == 1);
    clock::pass(Duration::from_secs(1));
    assert_eq!([drain(&host.stream), drain(&again.stream)], [Some(0); 2]);
    other.run(&Command::test_unit_ready()).good();

    clock::coarsely(|| clock::pass(SILENCE_LEASE));
    until("both are reset", || drain(&host.stream).or(drain(&again.stream)).is_none());
    assert!(!silence(&gateway, TARGET, HOST, false).is_active, "a late request begins nothing");
    assert_eq!(gateway.session().run(&Command::read(0, 1)).good().data, [0; 512]);
}

#[test]
fn write_in_flight_on_a_silent_path_keeps_its_blocks_and_the_hosts_close_is_noted() {
    let (gateway, hanging) = Gateway::with_hanging(limits(), 2);
    let (mut host, mut other) = (gateway.session(), gateway.session_of(OTHER_HOST, ""));
    hanging.write(&mut host, 0);
    assert_eq!(silence(&gateway, TARGET, HOST, false).closed_ms, None);
    until("the session has ended", || gateway.service.tasks.sessions.connections() == 1);
    drop(host);
    until("the close is noted", || silence(&gateway, TARGET, HOST, false).closed_ms.is_some());
    hanging.assert_range_locked(&mut other, 0);
}
