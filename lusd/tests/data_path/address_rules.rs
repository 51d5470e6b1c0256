//! Address rules: logins, discovery and open sessions depend on the host's source address.

use std::net::SocketAddr;

use lus_map::Network;
use lusd_common::clock;
use lusd_tasks::view::TargetView;

use crate::discovery::target_for_hosts;
use crate::forwarding::Cluster;
use crate::gateway::{Gateway, HOST, OTHER_HOST, TARGET, limits, lun};
use crate::initiator::{Command, Initiator};

const INSIDE: &str = "127.0.1.7";
const OUTSIDE: &str = "127.0.2.7";
const AUTHORIZATION_FAILURE: (u8, u8) = (2, 2);

fn networks(text: &str) -> Vec<Network> {
    vec![text.parse().unwrap()]
}

fn connect_from(source: &str, to: SocketAddr) -> Initiator {
    let stream = crate::hostile::connect_from(source, to);
    stream.set_nodelay(true).unwrap();
    Initiator::over(stream)
}

fn login(gateway: &Gateway, source: &str, host: &str) -> Result<Initiator, (u8, u8)> {
    let mut initiator = connect_from(source, gateway.address);
    initiator.login(host, TARGET, "").map(|_| initiator)
}

fn discovers(gateway: &Gateway, source: &str, host: &str) -> bool {
    let mut initiator = connect_from(source, gateway.address);
    initiator.login(host, "", "").unwrap();
    !initiator.send_targets("All").is_empty()
}

fn causes(gateway: &Gateway) -> Vec<String> {
    let failures = gateway.service.iscsi.refused_logins(clock::now());
    failures.into_iter().map(|failure| format!("{}: {}", failure.attempt, failure.cause)).collect()
}

#[test]
fn open_target_accepts_unlisted_hosts_but_only_from_its_allowed_networks() {
    let gateway = Gateway::start(limits(), 1);
    let target = TargetView { open: true, allow: networks("127.0.1.0/24"), ..TargetView::default() };
    gateway.publish([(TARGET.to_owned(), target)].into());
    assert!(discovers(&gateway, INSIDE, OTHER_HOST) && login(&gateway, INSIDE, OTHER_HOST).is_ok());
    assert_eq!(causes(&gateway), [""; 0]);
    assert!(!discovers(&gateway, OUTSIDE, HOST));
    let cause = "the target does not allow this address: lus target allow";
    assert_eq!(causes(&gateway), [format!("{HOST} from {OUTSIDE} cannot log in to {TARGET}: {cause}")]);
    assert_eq!(login(&gateway, OUTSIDE, HOST).err(), Some(AUTHORIZATION_FAILURE));
}

#[test]
fn login_source_address_must_be_allowed_for_both_the_host_and_the_target() {
    let gateway = Gateway::start(limits(), 1);
    let host_allow = [(HOST.to_owned(), vec![INSIDE.parse().unwrap(), OUTSIDE.parse().unwrap()])].into();
    let target =
        TargetView { allow: networks("127.0.1.0/24"), host_allow, ..target_for_hosts(&[HOST, OTHER_HOST]) };
    gateway.publish([(TARGET.to_owned(), target)].into());
    assert!(login(&gateway, INSIDE, HOST).is_ok() && login(&gateway, "127.0.1.8", OTHER_HOST).is_ok());
    assert_eq!(login(&gateway, "127.0.1.8", HOST).err(), Some(AUTHORIZATION_FAILURE));
    assert!(causes(&gateway)[0].ends_with("the host may not use this address: lus host allow"));
    assert_eq!(login(&gateway, OUTSIDE, HOST).err(), Some(AUTHORIZATION_FAILURE));
    assert!(
        login(&gateway, INSIDE, "iqn.2026-11.com.example:unknown").is_err(),
        "a rule admits no new names"
    );
}

#[test]
fn daemon_stops_reporting_a_refused_login_once_the_address_rules_allow_its_source_address() {
    let gateway = Gateway::start(limits(), 1);
    let publish = |target: &str, host: &str| {
        let host_allow = [(HOST.to_owned(), networks(host))].into();
        let target = TargetView { allow: networks(target), host_allow, ..target_for_hosts(&[HOST]) };
        gateway.publish([(TARGET.to_owned(), target)].into());
    };
    publish(INSIDE, INSIDE);
    assert!(login(&gateway, OUTSIDE, HOST).is_err());
    assert!((0..3).all(|_| login(&gateway, INSIDE, OTHER_HOST).is_err()));
    assert!(causes(&gateway)[0].ends_with("lus target allow"));
    publish("127.0.0.0/8", INSIDE);
    assert!(causes(&gateway)[0].ends_with("lus host allow"));
    publish("127.0.0.0/8", OUTSIDE);
    let left = causes(&gateway);
    assert!(matches!(&left[..], [unknown] if unknown.contains("lus host add")), "{left:?}");
}

#[test]
fn narrowing_an_address_rule_drops_only_the_sessions_that_it_now_forbids() {
    let gateway = Gateway::start(limits(), 1);
    gateway.publish([(TARGET.to_owned(), target_for_hosts(&[HOST]))].into());
    let [mut stays, mut ends] = [INSIDE, OUTSIDE].map(|source| login(&gateway, source, HOST).unwrap());
    assert!(stays.report_luns().is_empty() && ends.report_luns().is_empty());
    gateway.publish(
        [(TARGET.to_owned(), TargetView { allow: networks(INSIDE), ..target_for_hosts(&[HOST]) })].into(),
    );
    ends.expect_session_drop();
    assert!(stays.report_luns().is_empty());
}

#[test]
fn address_rules_for_a_forwarded_session_check_the_hosts_address_not_that_of_the_forwarder() {
    let cluster = Cluster::start(&limits());
    let allow = |network: &str| {
        for (own, gateway) in cluster.gateways.iter().enumerate() {
            let luns = [(lun(0), cluster.units[own].clone())].into();
            let target = TargetView { open: true, luns, allow: networks(network), ..TargetView::default() };
            gateway.publish_as(own as u16 + 1, [(TARGET.to_owned(), target)].into());
        }
    };
    allow(INSIDE);
    let forwarder = &cluster.gateways[1];
    assert_eq!(login(forwarder, OUTSIDE, HOST).err(), Some(AUTHORIZATION_FAILURE));
    let mut host = login(forwarder, INSIDE, HOST).unwrap();
    host.clear_attentions(0);
    host.run(&Command::write(0, &[7; 512])).good();
    // Allow only the address from which the daemons connect to each other. The host's session must be dropped.
    allow("127.0.0.1");
    host.expect_session_drop();
}
