//! Discovery, login authorization, redirection and session limits.

use lusd_iscsi_tcp::service::Redirect;
use lusd_tasks::view::{Portal, TargetView, View};

use crate::clock;
use crate::gateway::{Gateway, HOST, OTHER_HOST, TARGET, limits, until};
use crate::initiator::{Command, Disconnect, Pdu};

const OPEN: &str = "iqn.2026-11.io.lus:open";

pub(crate) fn target_for_hosts(hosts: &[&str]) -> TargetView {
    TargetView { hosts: hosts.iter().map(|host| (*host).to_owned()).collect(), ..Default::default() }
}

fn names(records: &[String]) -> Vec<&str> {
    records.iter().filter_map(|pair| pair.strip_prefix("TargetName=")).collect()
}

fn health_text(gateway: &Gateway) -> String {
    gateway.service.block.health_checks.report().troubles.into_iter().map(|trouble| trouble.text).collect()
}

/// The daemon lists a host's repeated login failures for each target separately. A successful login clears only the
/// entry for that target.
#[test]
fn repeatedly_refused_login_is_reported_with_its_cause_and_a_suggested_lus_command() {
    let gateway = Gateway::start(limits(), 1);
    let reported = || {
        let found = gateway.service.iscsi.login_failures.recurring(clock::now());
        found.into_iter().map(|failure| failure.cause).collect::<Vec<_>>()
    };
    let fail_logins =
        |target| (0..3).for_each(|_| assert!(gateway.connect().login(HOST, target, "").is_err()));
    fail_logins(OPEN);
    gateway.publish([(TARGET.to_owned(), target_for_hosts(&[OTHER_HOST]))].into());
    fail_logins(TARGET);
    let no_target = "no such target: lus target ls";
    assert_eq!(
        reported(),
        [
            no_target,
            "the host is not allowed to access the target: lus host add, or lus host rename if it had another name"
        ]
    );
    let portals = [(HOST.to_owned(), vec!["192.0.2.0/24".parse().unwrap()])].into();
    gateway.publish([(TARGET.to_owned(), TargetView { portals, ..target_for_hosts(&[HOST]) })].into());
    fail_logins(TARGET);
    assert_eq!(
        reported()[1],
        format!("the host is not allowed to use portal {}: lus host portals", gateway.address)
    );
    gateway.publish([(TARGET.to_owned(), target_for_hosts(&[HOST]))].into());
    gateway.connect().login(HOST, TARGET, "").unwrap();
    assert_eq!(reported(), [no_target]);
}

/// An initiator repeats a login after a target error, but may give up after an authorization failure.
#[test]
fn host_whose_secret_is_not_read_yet_is_asked_to_log_in_later_also_at_an_open_target() {
    let gateway = Gateway::start(limits(), 1);
    let withheld = [HOST.to_owned()].into();
    gateway.publish(
        [(TARGET.to_owned(), TargetView { open: true, withheld, ..target_for_hosts(&[HOST]) })].into(),
    );
    assert_eq!(gateway.connect().login(HOST, TARGET, ""), Err((3, 1)));
    gateway.connect().login(OTHER_HOST, TARGET, "").unwrap();
}

#[test]
fn too_many_connections_waiting_to_log_in_raise_a_health_check() {
    let (gateway, _) = Gateway::with_ram(limits().with(|limits| limits.iscsi.logins = 2), 1);
    let _idle = [(); 3].map(|()| gateway.connect());
    until("the health check is raised", || health_text(&gateway).ends_with(": lus_logins_max is 2"));
}

#[test]
fn discovery_lists_only_the_targets_that_the_host_may_access() {
    let gateway = Gateway::start(limits(), 1);
    let open = TargetView { open: true, ..Default::default() };
    gateway.publish([(TARGET.to_owned(), target_for_hosts(&[HOST])), (OPEN.to_owned(), open)].into());
    let address = format!("TargetAddress={},1", gateway.address);

    let mut host = gateway.connect();
    host.login(HOST, "", "").unwrap();
    let both =
        [format!("TargetName={TARGET}"), address.clone(), format!("TargetName={OPEN}"), address.clone()];
    assert_eq!(host.send_targets("All"), both);
    for name in [TARGET, &TARGET.to_uppercase()] {
        assert_eq!(host.send_targets(name), both[..2]);
    }
    assert!(host.send_targets("iqn.2026-11.io.lus:nothing").is_empty());
    host.logout();
    assert_eq!(host.end(), Disconnect::Closed);

    let mut other = gateway.connect();
    other.login(OTHER_HOST, "", "").unwrap();
    assert_eq!(names(&other.send_targets("All")), [OPEN]);
    assert!(other.send_targets(TARGET).is_empty(), "the target is also hidden when requested by name");
    // Grant access to a host whose discovery session is already open. Its next SendTargets must list the target.
    gateway.publish([(TARGET.to_owned(), target_for_hosts(&[OTHER_HOST]))].into());
    assert_eq!(names(&other.send_targets("All")), [TARGET]);

    let mut session = gateway.connect();
    session.login(OTHER_HOST, TARGET, "").unwrap();
    assert_eq!(session.send_targets(""), [format!("TargetName={TARGET}"), address]);
}

#[test]
fn send_targets_lists_each_portal_once_and_omits_those_on_the_ceph_network_or_of_another_ip_family() {
    let gateway = Gateway::start(limits(), 1);
    let portal = |address: &str, group_tag| Portal { address: address.parse().unwrap(), group_tag };
    gateway.service.tasks.publish(View {
        group_tag: 1,
        targets: [(OPEN.to_owned(), TargetView { open: true, ..Default::default() })].into(),
        portals: vec![
            portal("0.0.0.0:3260", 1),
            portal("[::]:3261", 1),
            portal("192.0.2.7:3260", 2),
            portal("[2001:db8::7]:3260", 3),
            portal("127.0.0.1:3260", 1),
            portal("198.51.100.7:3260", 2),
        ],
        ceph_portals: ["198.51.100.7:3260".parse().unwrap()].into(),
        ..View::default()
    });
    let mut host = gateway.connect();
    host.login(HOST, "", "").unwrap();
    // The host connected over IPv4, so IPv6 portals are omitted.
    let expected = ["127.0.0.1:3260,1", "192.0.2.7:3260,2"];
    let records = host.send_targets("All");
    assert_eq!(records[1..], expected.map(|portal| format!("TargetAddress={portal}")));
}

/// The host discovers and logs in to its allowed portals only. An existing session on another portal is dropped.
#[test]
fn host_can_discover_and_log_in_to_only_its_allowed_portals() {
    const AUTHORIZATION_FAILURE: (u8, u8) = (2, 2);
    let gateway = Gateway::start(limits(), 1);
    let publish = |network: &str| {
        let networks = vec![network.parse().unwrap()];
        let bound = TargetView {
            portals: [(HOST.to_owned(), networks)].into(),
            ..target_for_hosts(&[HOST, OTHER_HOST])
        };
        let portal = |address: &str, group_tag| Portal { address: address.parse().unwrap(), group_tag };
        gateway.service.tasks.publish(View {
            group_tag: 1,
            targets: [(TARGET.to_owned(), bound)].into(),
            portals: vec![portal("127.0.0.1:3260", 1), portal("192.0.2.7:3260", 2)],
            ..View::default()
        });
    };
    let reported = |host: &str| {
        let mut discovery = gateway.connect();
        discovery.login(host, "", "").unwrap();
        discovery.send_targets("All")[1..].to_vec()
    };
    publish("127.0.0.0/8");
    assert_eq!(reported(HOST), ["TargetAddress=127.0.0.1:3260,1"]);
    assert_eq!(reported(OTHER_HOST).len(), 2);
    let mut session = gateway.session();
    publish("192.0.2.0/24");
    assert_eq!(reported(HOST), ["TargetAddress=192.0.2.7:3260,2"]);
    session.expect_session_drop();
    let mut late = gateway.connect();
    assert_eq!(late.login(HOST, TARGET, "").map(|_| ()), Err(AUTHORIZATION_FAILURE));
    gateway.connect().login(OTHER_HOST, TARGET, "").unwrap();
    publish("203.0.113.0/24");
    let mut discovery = gateway.connect();
    discovery.login(HOST, "", "").unwrap();
    assert!(
        discovery.send_targets("All").is_empty(),
        "a target listed without an address would imply this portal"
    );
}

/// A redirected login gets the status "target moved", temporarily or permanently (RFC 7143 11.13.5). Discovery sessions
/// are not redirected.
#[test]
fn normal_logins_are_redirected_to_the_configured_address() {
    for permanently in [false, true] {
        let elsewhere = Redirect { address: "192.0.2.9:3260".parse().unwrap(), permanently };
        let (gateway, _) =
            Gateway::with_ram(limits().with(|limits| limits.iscsi.redirect = Some(elsewhere)), 1);
        let mut host = gateway.connect();
        host.send_login(&format!("InitiatorName={HOST}\0TargetName={TARGET}\0"));
        let answer = host.receive().unwrap();
        assert_eq!((answer.header[36], answer.header[37]), (1, if permanently { 2 } else { 1 }));
        assert_eq!(answer.text(), ["TargetAddress=192.0.2.9:3260"]);
        assert_eq!(host.end(), Disconnect::Closed);
        let mut host = gateway.connect();
        let stranger = host.login(HOST, "iqn.2026-11.io.lus:nothing", "").map(|_| ());
        assert_eq!(stranger, Err((2, 3)), "a login to an unknown target is not redirected");
        let mut host = gateway.connect();
        host.login(HOST, "", "").unwrap();
        assert_eq!(host.send_targets("All").len(), 2);
    }
}

/// A host that may not use the redirect address would always be refused there, so the daemon accepts its login itself.
#[test]
fn login_is_not_redirected_to_a_portal_that_the_host_may_not_use() {
    let redirect = Redirect { address: "192.0.2.9:3260".parse().unwrap(), permanently: false };
    let gateway = Gateway::start(limits().with(|limits| limits.iscsi.redirect = Some(redirect)), 1);
    let portals = [(HOST.to_owned(), vec!["127.0.0.0/8".parse().unwrap()])].into();
    gateway.publish(
        [(TARGET.to_owned(), TargetView { portals, ..target_for_hosts(&[HOST, OTHER_HOST]) })].into(),
    );
    gateway.connect().login(HOST, TARGET, "").unwrap();
    assert_eq!(gateway.connect().login(OTHER_HOST, TARGET, "").map(|_| ()), Err((1, 1)));
}

/// At the daemon's session limit, a login gets the status "out of resources", after which initiators retry. A login
/// that replaces an existing session still succeeds.
#[test]
fn login_beyond_the_session_limit_gets_out_of_resources() {
    const OUT_OF_RESOURCES: (u8, u8) = (3, 2);
    let (gateway, _) = Gateway::with_ram(limits().with(|limits| limits.iscsi.sessions = 2), 2);
    let (mut first, mut second) = (gateway.session(), gateway.session());
    let mut third = gateway.connect();
    assert_eq!(third.login(HOST, TARGET, "").map(|_| ()), Err(OUT_OF_RESOURCES));
    assert_eq!(third.end(), Disconnect::Closed);
    assert!(health_text(&gateway).ends_with(": lus_sessions_max is 2"), "{}", health_text(&gateway));
    // Discovery sessions do not count towards the limit.
    let mut discovery = gateway.connect();
    discovery.login(HOST, "", "").unwrap();
    assert_eq!(discovery.send_targets("All").len(), 2);
    let mut again = gateway.connect();
    again.isid = second.isid;
    again.login(HOST, TARGET, "").unwrap();
    assert_eq!(second.end(), Disconnect::Reset);
    first.logout();
    assert_eq!(first.end(), Disconnect::Closed);
    until("the connection is closed", || gateway.service.tasks.sessions.connections() == 2);
    gateway.session().run(&Command::read(0, 8)).good();
}

/// RFC 7143 6.3.1 allows TargetName in a discovery session. The target ignores it.
#[test]
fn discovery_login_ignores_target_name_and_does_not_replace_a_normal_session() {
    let (gateway, _) = Gateway::with_ram(limits(), 1);
    let mut host = gateway.session();
    for target in [TARGET, "iqn.2026-11.io.lus:nothing"] {
        let mut discovery = gateway.connect();
        discovery.isid = host.isid;
        discovery.login(HOST, "", &format!("TargetName={target}\0")).unwrap();
        assert_eq!(discovery.send_targets("All").len(), 2);
    }
    host.run(&Command::test_unit_ready()).good();
}

#[test]
fn discovery_session_rejects_scsi_commands() {
    let (gateway, _) = Gateway::with_ram(limits(), 1);
    let mut host = gateway.connect();
    host.login(HOST, "", "").unwrap();
    host.submit(&Command::test_unit_ready());
    let reject: Pdu = host.receive().unwrap();
    assert_eq!((reject.opcode(), reject.header[2]), (0x3f, 0x04), "Reject, protocol error");
    assert_eq!(host.send_targets("All").len(), 2);
}

#[test]
fn login_succeeds_only_while_the_target_exists_and_lists_the_host() {
    const NOT_FOUND: (u8, u8) = (2, 3);
    const AUTHORIZATION_FAILURE: (u8, u8) = (2, 2);
    let gateway = Gateway::start(limits(), 1);
    let login = |host: &str, target: &str| {
        let mut initiator = gateway.connect();
        let answer = initiator.login(host, target, "").map(|_| ());
        if answer.is_err() {
            assert_eq!(initiator.end(), Disconnect::Closed, "a refused login ends the connection");
        }
        answer
    };
    assert_eq!(login(HOST, TARGET), Err(NOT_FOUND), "before anything is published");
    gateway.publish([(TARGET.to_owned(), target_for_hosts(&[HOST]))].into());
    assert_eq!(login(HOST, TARGET), Ok(()));
    assert_eq!(login(OTHER_HOST, TARGET), Err(AUTHORIZATION_FAILURE));
    assert_eq!(login(HOST, "iqn.2026-11.io.lus:nothing"), Err(NOT_FOUND));
    gateway.publish([(TARGET.to_owned(), target_for_hosts(&[HOST, OTHER_HOST]))].into());
    assert_eq!(login(OTHER_HOST, TARGET), Ok(()));
    gateway.publish([(TARGET.to_owned(), target_for_hosts(&[OTHER_HOST]))].into());
    assert_eq!(login(HOST, TARGET), Err(AUTHORIZATION_FAILURE));
}
