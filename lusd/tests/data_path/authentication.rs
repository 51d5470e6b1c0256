//! CHAP logins: when CHAP is required, which secret applies, and how failures are handled.

use lus_map::{Chap, Credentials, Iqn, Secret, Secrets, Subject, Timestamp};
use sha2::Digest;

use crate::clock;
use crate::gateway::{Gateway, HOST, OTHER_HOST, TARGET, limits};
use crate::initiator::{Command, Initiator};

const HOST_SECRET: &str = "secret-of-the-host";
const TARGET_SECRET: &str = "secret-of-the-target";
const SHARED_SECRET: &str = "secret-of-all-hosts";

/// Login status codes (RFC 7143 11.13.5).
const AUTHENTICATION_FAILURE: (u8, u8) = (2, 1);
const SERVICE_UNAVAILABLE: (u8, u8) = (3, 1);

/// Values of a login request's flags byte, which holds the Transit bit and the stages (RFC 7143 11.12).
const STAY_IN_SECURITY: u8 = 0;
const SECURITY_TO_FULL: u8 = 0x80 | 3;
const SECURITY_TO_OPERATIONAL: u8 = 0x80 | 1;
const OPERATIONAL_TO_FULL: u8 = 0x80 | 1 << 2 | 3;

fn iqn(name: &str) -> Iqn {
    name.parse().unwrap()
}

fn credentials(name: &str, secret: &str) -> Credentials {
    Credentials::new(name, Secret::new(secret.as_bytes()).unwrap()).unwrap()
}

fn chap(secret: &str, mutual: Option<&str>) -> Chap {
    let target = mutual.map(|secret| credentials("disk", secret));
    Chap { initiator: credentials("web1", secret), target, changed: Timestamp(0) }
}

fn secrets(list: &[(Subject, Chap)]) -> Secrets {
    list.iter()
        .fold(Secrets::new([5; 32]), |secrets, (subject, chap)| secrets.set(subject, chap.clone()).unwrap())
}

/// A gateway with one LU. Its target requires CHAP: [`HOST`] has its own secret, and all other hosts share one.
fn gateway() -> Gateway {
    let (gateway, _) = Gateway::with_ram(limits(), 2);
    gateway.service.iscsi.authenticator.set(secrets(&[
        (Subject::Host(iqn(TARGET), iqn(HOST)), chap(HOST_SECRET, Some(TARGET_SECRET))),
        (Subject::Target(iqn(TARGET)), chap(SHARED_SECRET, None)),
    ]));
    gateway
}

fn from_hex(value: &str) -> Vec<u8> {
    let digits = value.strip_prefix("0x").unwrap();
    (0..digits.len()).step_by(2).map(|at| u8::from_str_radix(&digits[at..at + 2], 16).unwrap()).collect()
}

fn to_hex(bytes: &[u8]) -> String {
    bytes.iter().fold("0x".to_owned(), |text, byte| text + &format!("{byte:02x}"))
}

/// SHA-256 of identifier, secret and challenge (RFC 1994 4.1).
fn response(identifier: u8, secret: &str, challenge: &[u8]) -> String {
    let hash = sha2::Sha256::new().chain_update([identifier]).chain_update(secret).chain_update(challenge);
    to_hex(&hash.finalize())
}

fn value<'a>(pairs: &'a [String], key: &str) -> &'a str {
    let found = pairs.iter().find_map(|pair| pair.strip_prefix(key)?.strip_prefix('='));
    found.unwrap_or_else(|| panic!("{key} in {pairs:?}"))
}

type Answer = Result<Vec<String>, (u8, u8)>;

/// Sends the first two login requests (names, then algorithms). Returns the CHAP identifier and challenge.
fn request_challenge(initiator: &mut Initiator, host: &str, target: &str) -> (u8, Vec<u8>) {
    let session = match target {
        "" => "SessionType=Discovery".to_owned(),
        _ => format!("TargetName={target}"),
    };
    let names = format!("InitiatorName={host}\0{session}\0AuthMethod=CHAP,None\0");
    let agreed = initiator.login_step(STAY_IN_SECURITY, &names).expect("the names are known");
    assert_eq!(value(&agreed, "AuthMethod"), "CHAP");
    let asked = initiator.login_step(STAY_IN_SECURITY, "CHAP_A=7,5\0").unwrap();
    assert_eq!(value(&asked, "CHAP_A"), "7");
    (value(&asked, "CHAP_I").parse().unwrap(), from_hex(value(&asked, "CHAP_C")))
}

fn login_with(initiator: &mut Initiator, host: &str, target: &str, secret: &str, keys: &str) -> Answer {
    let (identifier, challenge) = request_challenge(initiator, host, target);
    let response = response(identifier, secret, &challenge);
    initiator.login_step(SECURITY_TO_FULL, &format!("CHAP_N=web1\0CHAP_R={response}\0{keys}"))
}

fn login(gateway: &Gateway, host: &str, secret: &str) -> Answer {
    login_with(&mut gateway.connect(), host, TARGET, secret, "")
}

#[test]
fn chap_login_needs_the_hosts_own_secret_if_it_has_one_and_otherwise_the_shared_secret() {
    let gateway = gateway();
    let mut host = gateway.connect();
    login_with(&mut host, HOST, TARGET, HOST_SECRET, "").unwrap();
    host.clear_attentions(0);
    host.run(&Command::read(0, 1)).good();
    // A host's own secret overrides the target's.
    assert_eq!(login(&gateway, HOST, SHARED_SECRET), Err(AUTHENTICATION_FAILURE));
    assert!(login(&gateway, OTHER_HOST, SHARED_SECRET).is_ok());
    assert_eq!(login(&gateway, OTHER_HOST, HOST_SECRET), Err(AUTHENTICATION_FAILURE));
    // iSCSI names are case-insensitive.
    assert!(login(&gateway, &HOST.to_uppercase().replace("IQN", "iqn"), HOST_SECRET).is_ok());
    assert_eq!(gateway.service.iscsi.failure_limiter.counters().failed, 2);
}

#[test]
fn required_chap_cannot_be_skipped() {
    let gateway = gateway();
    assert_eq!(gateway.connect().login(HOST, TARGET, ""), Err(AUTHENTICATION_FAILURE), "no security stage");
    let names = format!("InitiatorName={HOST}\0TargetName={TARGET}\0");
    for method in ["", "AuthMethod=None\0"] {
        let answer = gateway.connect().login_step(SECURITY_TO_FULL, &format!("{names}{method}"));
        assert_eq!(answer, Err(AUTHENTICATION_FAILURE), "{method}");
    }
    let mut host = gateway.connect();
    request_challenge(&mut host, HOST, TARGET);
    assert_eq!(host.login_step(SECURITY_TO_FULL, ""), Err((2, 7)), "the CHAP response is missing");
    assert_eq!(gateway.service.iscsi.failure_limiter.counters().failed, 3);
    let failures = gateway.service.iscsi.login_failures.recurring(clock::now());
    assert!(failures[0].cause.starts_with("missing or wrong CHAP name or secret: "), "{failures:?}");
}

#[test]
fn mutual_chap_authenticates_the_target() {
    let gateway = gateway();
    let challenge = [0xc3; 40];
    let ask = format!("CHAP_I=17\0CHAP_C={}\0", to_hex(&challenge));
    let shown = login_with(&mut gateway.connect(), HOST, TARGET, HOST_SECRET, &ask).unwrap();
    assert_eq!(value(&shown, "CHAP_N"), "disk");
    assert_eq!(value(&shown, "CHAP_R"), response(17, TARGET_SECRET, &challenge));
    // Mutual CHAP fails if the initiator's secret is wrong, or if the target has no secret.
    let answer = login_with(&mut gateway.connect(), HOST, TARGET, SHARED_SECRET, &ask);
    assert_eq!(answer, Err(AUTHENTICATION_FAILURE));
    let answer = login_with(&mut gateway.connect(), OTHER_HOST, TARGET, SHARED_SECRET, &ask);
    assert_eq!(answer, Err(AUTHENTICATION_FAILURE));
}

#[test]
fn mutual_chap_fails_if_the_host_reuses_the_targets_challenge_from_another_connection() {
    let gateway = gateway();
    let (_, theirs) = request_challenge(&mut gateway.connect(), HOST, TARGET);
    let ask = format!("CHAP_I=17\0CHAP_C={}\0", to_hex(&theirs));
    let answer = login_with(&mut gateway.connect(), HOST, TARGET, HOST_SECRET, &ask);
    assert_eq!(answer, Err(AUTHENTICATION_FAILURE));
    let (_, again) = request_challenge(&mut gateway.connect(), HOST, TARGET);
    assert_ne!(theirs, again, "challenges are not reused");
}

#[test]
fn discovery_requires_chap_only_if_a_discovery_secret_is_set() {
    let gateway = gateway();
    let names = format!("InitiatorName={HOST}\0SessionType=Discovery\0AuthMethod=CHAP,None\0");
    // Without a discovery secret, a host that offers CHAP gets None, even if targets have secrets.
    let answer = gateway.connect().login_step(SECURITY_TO_FULL, &names).unwrap();
    assert_eq!(value(&answer, "AuthMethod"), "None");
    gateway
        .service
        .iscsi
        .authenticator
        .set(secrets(&[(Subject::Discovery, chap("everyone's-secret", None))]));
    let mut host = gateway.connect();
    login_with(&mut host, HOST, "", "everyone's-secret", "").unwrap();
    assert_eq!(host.send_targets("All").len(), 2);
    assert_eq!(gateway.connect().login(HOST, "", ""), Err(AUTHENTICATION_FAILURE));
    // A normal login now needs no CHAP: the target's secrets were removed above, and the discovery secret does not
    // apply.
    assert!(gateway.connect().login(HOST, TARGET, "").is_ok());
}

#[test]
fn failed_chap_login_with_the_same_isid_leaves_the_existing_session_working() {
    let gateway = gateway();
    let mut host = gateway.connect();
    login_with(&mut host, HOST, TARGET, HOST_SECRET, "").unwrap();
    host.clear_attentions(0);
    let mut other = gateway.connect();
    other.isid = host.isid;
    let answer = login_with(&mut other, HOST, TARGET, "not-the-right-one", "");
    assert_eq!(answer, Err(AUTHENTICATION_FAILURE));
    host.run(&Command::test_unit_ready()).good();
}

#[test]
fn host_gets_service_unavailable_after_eight_chap_failures_while_others_can_log_in() {
    let gateway = gateway();
    let wrong = |host| login(&gateway, host, "not-the-right-one");
    for n in 0..8 {
        assert_eq!(wrong(OTHER_HOST), Err(AUTHENTICATION_FAILURE), "{n}");
    }
    // After eight CHAP failures, the target refuses `OTHER_HOST` without starting CHAP. `HOST` can still log in from
    // the same IP address.
    assert_eq!(gateway.connect().login(OTHER_HOST, TARGET, ""), Err(SERVICE_UNAVAILABLE));
    assert!(login(&gateway, HOST, HOST_SECRET).is_ok());
    let counters = gateway.service.iscsi.failure_limiter.counters();
    assert_eq!((counters.failed, counters.rejected), (8, 1));
}

#[test]
fn chap_name_is_case_insensitive_only_if_it_is_an_iscsi_name() {
    const WEB: &str = "iqn.1994-05.com.redhat:Web1";
    const OFFICE: &str = "iqn.1991-05.com.microsoft:B\u{dc}RO-PC";
    let gateway = gateway();
    let own_secret = |host: &str| {
        let initiator = credentials(iqn(host).as_str(), HOST_SECRET);
        (Subject::Host(iqn(TARGET), iqn(host)), Chap { initiator, target: None, changed: Timestamp(0) })
    };
    let of_all = (Subject::Target(iqn(TARGET)), chap(SHARED_SECRET, None));
    gateway.service.iscsi.authenticator.set(secrets(&[own_secret(WEB), own_secret(OFFICE), of_all]));
    let logs_in = |host: &str, chap_name: &str, secret: &str| {
        let mut initiator = gateway.connect();
        let (identifier, challenge) = request_challenge(&mut initiator, host, TARGET);
        let response = response(identifier, secret, &challenge);
        initiator.login_step(SECURITY_TO_FULL, &format!("CHAP_N={chap_name}\0CHAP_R={response}\0")).is_ok()
    };
    for host in [WEB, OFFICE] {
        assert!(
            logs_in(host, host, HOST_SECRET) && logs_in(host, &host.to_lowercase(), HOST_SECRET),
            "{host}"
        );
        assert!(!logs_in(host, host, SHARED_SECRET), "{host} has a secret of its own");
    }
    assert!(!logs_in(WEB, "iqn.1994-05.com.redhat:Web2", HOST_SECRET));
    assert!(
        logs_in(HOST, "web1", SHARED_SECRET) && !logs_in(HOST, "Web1", SHARED_SECRET),
        "other names match exactly"
    );
}

#[test]
fn login_gets_its_credit_only_after_authentication() {
    let gateway = gateway();
    let challenged = |host: &str| {
        let mut initiator = gateway.connect();
        let (identifier, challenge) = request_challenge(&mut initiator, host, TARGET);
        (initiator, response(identifier, SHARED_SECRET, &challenge))
    };
    let mut logins = Vec::from_iter((0..7).map(|number| challenged(&format!("{OTHER_HOST}{number}"))));
    let bursts = Vec::from_iter(logins[2..].iter_mut().map(|(initiator, response)| {
        let proof = format!("CHAP_N=web1\0CHAP_R={response}\0");
        initiator.login_step(SECURITY_TO_OPERATIONAL, &proof).unwrap();
        let answer = initiator.login_step(OPERATIONAL_TO_FULL, "FirstBurstLength=262144\0").unwrap();
        value(&answer, "FirstBurstLength").parse::<u32>().unwrap() >> 10
    }));
    assert_eq!(bursts, [256, 256, 256, 256, 64]);
}
