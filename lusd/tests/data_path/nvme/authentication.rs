//! DH-HMAC-CHAP. The host's private exponent is 1, so the shared secret is the controller's public value.
//! `qa/checks/import-nvmeof` covers real exponents, all groups and all hashes.

use lus_load::nvme::connection::{ADMIN_DEPTH, ANY_CONTROLLER, Connection};
use lus_load::nvme::request::Request;
use lus_map::{Chap, Credentials, DhchapKey, Secrets, Subject, Timestamp};
use lusd_nvme::auth::{Failure, Nonces, Party, Transaction};
use proptest::prelude::*;
use ring::{digest, hmac};

use super::host::{read, read_until_closed, status, write};
use super::{Fabric, HOST, OWNER, SUBSYSTEM, parameters};
use crate::clock;

const PROTOCOL: u32 = 0xe901_0100;
const AUTHENTICATION_REQUIRED: u16 = 0x191;
const HOST_KEY: [u8; 32] = [1; 32];
const CONTROLLER_KEY: [u8; 32] = [2; 32];
const OTHER_KEY: [u8; 32] = [3; 32];
/// The host's challenge, its sequence number, and the transaction id.
const C2: [u8; 32] = [9; 32];
const S2: [u8; 4] = [5, 0, 0, 0];
const ID: [u8; 2] = [7, 1];
const SUCCESS_1: [u8; 2] = [1, 3];
const FAILED: [u8; 8] = [0, 0xf1, 0, 0, ID[0], ID[1], 1, 1];

fn message(kind: [u8; 2], body: &[&[u8]]) -> Vec<u8> {
    [&kind[..], &[0, 0], &ID, &body.concat()].concat()
}

/// Offers SHA-256, with the NULL group and ffdhe2048.
fn negotiate() -> Vec<u8> {
    message([0, 0], &[&[0, 1, 1, 0, 1, 2], &[1], &[0; 29], &[0, 1], &[0; 28]])
}

fn response(key: &[u8], shared: &[u8], challenge: &[u8], sequence: &[u8], names: &str) -> Vec<u8> {
    let sign = |key: &[u8], data: &[u8]| hmac::sign(&hmac::Key::new(hmac::HMAC_SHA256, key), data);
    let augmented = sign(digest::digest(&digest::SHA256, shared).as_ref(), challenge);
    sign(key, &[augmented.as_ref(), sequence, &ID, &[0], names.as_bytes()].concat()).as_ref().to_vec()
}

fn reply(challenge: &[u8], key: &[u8], is_mutual: bool) -> Vec<u8> {
    assert_eq!(challenge[6..12], [32, 0, 1, 1, 0, 1], "SHA-256 and ffdhe2048");
    let names = format!("HostHost{HOST}\0{SUBSYSTEM}");
    let proof = response(key, &challenge[48..304], &challenge[16..48], &challenge[12..16], &names);
    message([1, 2], &[&[32, 0, is_mutual.into(), 0, 0, 1], &S2, &proof, &C2, &[0; 255], &[2]])
}

fn set_keys(fabric: &Fabric, host: [u8; 32], controller: Option<[u8; 32]>) {
    let credentials = |key: [u8; 32]| Credentials::new("dhchap", DhchapKey::encode(&key)).unwrap();
    let chap =
        Chap { initiator: credentials(host), target: controller.map(credentials), changed: Timestamp(0) };
    let subject = Subject::Host(SUBSYSTEM.parse().unwrap(), HOST.parse().unwrap());
    let secrets = Secrets::new([0; 32]).set(&subject, chap).unwrap();
    fabric.cluster.gateways[OWNER].service.nvme.authenticator.set(secrets);
}

fn start(controller_key: Option<[u8; 32]>) -> Fabric {
    let fabric = Fabric::start();
    set_keys(&fabric, HOST_KEY, controller_key);
    fabric
}

fn connect(fabric: &Fabric, controller: u16, queue: u16) -> Connection {
    let mut connection = fabric.open(OWNER);
    let connected = connection.execute_ok(parameters(HOST).connect(controller, queue, ADMIN_DEPTH)).unwrap();
    assert_eq!(connected.result >> 16, 2, "authentication is required");
    connection
}

fn tell(queue: &mut Connection, message: Vec<u8>) {
    // The virtual clock does not know the thread that computes the answer.
    let _paused = clock::pause();
    let request = Request::fabrics(5).dword(10, PROTOCOL).dword(11, message.len() as u32);
    queue.execute_ok(request.writing(message)).unwrap();
}

fn ask(queue: &mut Connection, message: Vec<u8>) -> Vec<u8> {
    tell(queue, message);
    queue.execute_ok(Request::fabrics(6).dword(10, PROTOCOL).dword(11, 4096).reading(4096)).unwrap().data
}

/// Returns Success1 or Failure1.
fn authenticate(queue: &mut Connection, key: [u8; 32], is_mutual: bool) -> Vec<u8> {
    let challenge = ask(queue, negotiate());
    ask(queue, reply(&challenge, &key, is_mutual))
}

fn enable(admin: &mut Connection) -> u16 {
    admin.execute(Request::set_property(0x14, 0x46_0001)).unwrap().status
}

#[test]
fn admin_queue_serves_only_after_both_sides_have_authenticated() {
    let fabric = start(Some(CONTROLLER_KEY));
    let mut admin = connect(&fabric, ANY_CONTROLLER, 0);
    assert_eq!(enable(&mut admin), AUTHENTICATION_REQUIRED);
    let challenge = ask(&mut admin, negotiate());
    let success = ask(&mut admin, reply(&challenge, &HOST_KEY, true));
    let names = format!("Controller{SUBSYSTEM}\0{HOST}");
    assert_eq!(success[16..48], response(&CONTROLLER_KEY, &challenge[48..304], &C2, &S2, &names));
    assert_eq!(enable(&mut admin), AUTHENTICATION_REQUIRED);
    tell(&mut admin, message([1, 4], &[&[0; 10]]));
    assert_eq!(enable(&mut admin), 0);
    fabric.other_host(OWNER).good(read(0, 1));
}

#[test]
fn unauthenticated_io_queue_neither_reads_nor_ends_the_controller() {
    let fabric = Fabric::start();
    let mut host = fabric.host(OWNER);
    set_keys(&fabric, HOST_KEY, None);
    let mut queue = connect(&fabric, host.controller.id, 2);
    assert_eq!(queue.execute(read(0, 1)).unwrap().status, AUTHENTICATION_REQUIRED);
    assert_eq!(authenticate(&mut queue, OTHER_KEY, false)[..8], FAILED);
    read_until_closed(&queue.stream);
    host.good(write(0, &[1; 512]));
    let mut queue = connect(&fabric, host.controller.id, 2);
    assert_eq!(authenticate(&mut queue, HOST_KEY, false)[..2], SUCCESS_1);
    assert_eq!(queue.execute_ok(read(0, 1)).unwrap().data, [1; 512]);
}

#[test]
fn reauthentication_uses_the_current_key_and_lets_io_continue() {
    let fabric = Fabric::start();
    let mut host = fabric.host(OWNER);
    set_keys(&fabric, HOST_KEY, None);
    let challenge = ask(&mut host.io, negotiate());
    host.good(read(0, 1));
    assert_eq!(ask(&mut host.io, reply(&challenge, &HOST_KEY, false))[..2], SUCCESS_1);
    host.good(write(0, &[1; 512]));
    set_keys(&fabric, OTHER_KEY, None);
    assert_eq!(authenticate(&mut host.io, HOST_KEY, false)[..8], FAILED);
    read_until_closed(&host.controller.admin.stream);
}

#[test]
fn mutual_authentication_fails_without_a_controller_key() {
    let fabric = start(None);
    assert_eq!(authenticate(&mut connect(&fabric, ANY_CONTROLLER, 0), HOST_KEY, true)[..8], FAILED);
}

#[test]
fn replayed_replies_fail_and_are_rate_limited_with_a_status_that_hosts_retry() {
    let fabric = start(None);
    let _paused = clock::pause();
    let mut first = connect(&fabric, ANY_CONTROLLER, 0);
    let recorded = reply(&ask(&mut first, negotiate()), &HOST_KEY, false);
    assert_eq!(ask(&mut first, recorded.clone())[..2], SUCCESS_1);
    for _ in 0..8 {
        let mut admin = connect(&fabric, ANY_CONTROLLER, 0);
        ask(&mut admin, negotiate());
        assert_eq!(ask(&mut admin, recorded.clone())[..8], FAILED);
    }
    let refused =
        fabric.open(OWNER).execute(parameters(HOST).connect(ANY_CONTROLLER, 0, ADMIN_DEPTH)).unwrap();
    assert_eq!((refused.status, refused.do_not_retry), (status::CONTROLLER_BUSY, false));
}

#[test]
fn host_that_leaves_without_authentication_is_reported_after_one_attempt() {
    let fabric = start(None);
    drop(connect(&fabric, ANY_CONTROLLER, 0));
    let failures = || fabric.cluster.gateways[OWNER].service.nvme.refused_logins(clock::now());
    fabric.other_host(OWNER).serve_until("the host is reported", |_| !failures().is_empty());
    assert!(failures()[0].cause.contains("--dhchap-secret"), "{:?}", failures());
}

fn transaction(key: [u8; 32]) -> Transaction {
    let nonces = Nonces::draw(|bytes| {
        bytes.fill(0x5a);
        Ok::<_, ()>(())
    });
    let party = |nqn: &str, key: &[u8]| Party::new(nqn, Some((0, key)));
    Transaction::new(party(HOST, &key), party(SUBSYSTEM, &CONTROLLER_KEY), nonces.unwrap())
}

#[test]
fn invalid_replies_fail() {
    let verdict = |change: &dyn Fn(&mut Vec<u8>)| {
        let mut transaction = transaction(HOST_KEY);
        let mut reply = reply(&transaction.handle(&negotiate()).answer.unwrap(), &HOST_KEY, true);
        change(&mut reply);
        transaction.handle(&reply).verdict
    };
    let malformed = Some(Err(Failure::Payload));
    assert_eq!(verdict(&|_| {}), None);
    assert_eq!(verdict(&|reply| reply[335] = 1), malformed, "the public value 1");
    assert_eq!(verdict(&|reply| reply[80..].fill(0xff)), malformed, "a public value above the prime");
    assert_eq!(verdict(&|reply| reply[11] = 0), malformed, "no public value");
    assert_eq!(verdict(&|reply| reply[48..80].fill(0x5a)), malformed, "the controller's own challenge");
    assert_eq!(verdict(&|reply| reply[4] = 0), malformed, "another transaction");
    assert_eq!(verdict(&|reply| reply[1] = 4), Some(Err(Failure::Sequence)), "Success2 instead");
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(64))]

    #[test]
    fn damaged_messages_never_authenticate_a_wrong_key(
        damaged in 0..3_usize,
        at in 0..16_usize,
        byte in prop_oneof![0..6_u8, any::<u8>()],
        length in 0..700_usize,
    ) {
        let challenge = transaction(OTHER_KEY).handle(&negotiate()).answer.unwrap();
        let mut messages = [negotiate(), reply(&challenge, &HOST_KEY, true), message([1, 4], &[&[0; 10]])];
        messages[damaged][at] = byte;
        messages[damaged].truncate(length);
        let mut transaction = transaction(OTHER_KEY);
        prop_assert!(messages.iter().all(|message| transaction.handle(message).verdict != Some(Ok(()))));
    }
}
