//! TLS with pre-shared keys.

use std::io::{Read, Write};
use std::time::Duration;

use lus_load::nvme::connection::{ADMIN_DEPTH, ANY_CONTROLLER, Controller, Parameters};
use lus_load::nvme::request::Request;
use lus_map::nvme::DISCOVERY_NQN;
use lus_map::secrets::TlsChange;
use lus_map::tls::Derivation::{Legacy, Rfc8446};
use lus_map::tls::IdentityVersion::{V0, V1};
use lus_map::tls::{Psk, TlsKey};
use lus_map::{HostKey, Secrets, Timestamp};
use openssl::ssl::SslVersion;

use super::access::connect_status;
use super::host::{read, read_until_closed, status, write};
use super::tunnel::{handshake, handshake_with};
use super::{FORWARDER, Fabric, HOST, OTHER_HOST, OWNER, SUBSYSTEM, parameters};
use crate::clock;

fn key(byte: u8) -> TlsKey {
    TlsKey::new([byte; 32])
}

fn psk(byte: u8) -> Psk {
    key(byte).derive(Legacy, V1, HOST, SUBSYSTEM)
}

fn ic_req() -> Vec<u8> {
    [&[0, 0, 128, 0, 128][..], &[0; 123]].concat()
}

impl Fabric {
    /// Requires TLS of [`HOST`], and uses its key for new connections.
    pub(super) fn require_tls(&mut self) {
        self.set_tls_keys(&[key(1)]);
        self.publish(|target| target.tls_hosts = [HOST.to_owned()].into());
        self.psk = Some(psk(1));
    }

    fn with_tls(mut self) -> Self {
        self.require_tls();
        self
    }

    fn set_tls_keys(&self, keys: &[TlsKey]) {
        let host = HostKey { target: SUBSYSTEM.parse().unwrap(), initiator: HOST.parse().unwrap() };
        let changes = Vec::from_iter(keys.iter().map(|key| (host.clone(), TlsChange::Add(key.clone()))));
        let empty = Secrets::new([0; 32]);
        let secrets = empty.with_tls(&changes, Timestamp(1)).unwrap().unwrap_or(empty);
        self.cluster.gateways.iter().for_each(|it| it.service.nvme.authenticator.set(secrets.clone()));
    }

    fn accepts(&self, psk: &Psk) -> bool {
        handshake(self.plain_socket(OWNER), psk).is_some()
    }

    #[track_caller]
    fn assert_reports(&self, cause: &str) {
        clock::pass(clock::STEP);
        let refused = self.cluster.gateways[OWNER].service.nvme.refused_logins(clock::now());
        assert!(refused.iter().any(|it| it.cause.contains(cause)), "{refused:?}");
    }
}

#[test]
fn data_of_any_length_survives_on_queues_of_each_shard() {
    let (fabric, mut random) = (Fabric::start().with_tls(), fastrand::Rng::with_seed(1));
    let mut host = fabric.host(FORWARDER);
    // This socket shifts the listener's turn, so one of the two queues moves to another shard.
    let _shift = fabric.plain_socket(FORWARDER);
    let mut other = host.controller.connect_queue(fabric.socket(FORWARDER), 2, 127).unwrap();
    for blocks in [1, 8, 31, 32, 33, 160, 161, 2048] {
        let mut data = vec![0; blocks * 512];
        random.fill(&mut data);
        host.good(write(0, &data));
        std::mem::swap(&mut host.io, &mut other);
        // The largest responses fill the socket, which then takes only parts of records.
        let ids = [(); 16].map(|()| host.submit(read(0, blocks as u32)));
        clock::pass(clock::STEP);
        assert!(ids.into_iter().all(|id| host.wait(id).data == data), "{blocks} blocks");
    }
}

#[test]
fn every_stored_key_works_in_every_form_until_it_is_dropped() {
    let fabric = Fabric::start().with_tls();
    let mut host = fabric.host(OWNER);
    let keys = [key(1), key(2).expose().replace(":01:", ":00:").parse().unwrap(), key(3)];
    let forms = |key: &TlsKey| {
        [(Rfc8446, V0), (Rfc8446, V1), (Legacy, V0), (Legacy, V1)]
            .map(|(derivation, version)| fabric.accepts(&key.derive(derivation, version, HOST, SUBSYSTEM)))
    };
    fabric.set_tls_keys(&keys);
    assert_eq!(keys.each_ref().map(forms), [[true; 4]; 3]);
    fabric.set_tls_keys(&keys[2..]);
    assert_eq!(keys.each_ref().map(forms), [[false; 4], [false; 4], [true; 4]]);
    fabric.assert_reports("wrong TLS key");
    host.good(write(0, &[1; 512]));
}

#[test]
fn handshake_can_change_its_group_but_needs_tls_1_3() {
    let (fabric, old) = (Fabric::start().with_tls(), key(1).derive(Legacy, V0, HOST, SUBSYSTEM));
    let socket = || fabric.plain_socket(OWNER);
    assert!(handshake_with(socket(), &old, |it| it.set_groups_list("X448:ffdhe3072").unwrap()).is_some());
    assert!(
        handshake_with(socket(), &old, |it| it.set_max_proto_version(Some(SslVersion::TLS1_2)).unwrap())
            .is_none()
    );
}

#[test]
fn key_opens_no_queue_of_another_host_or_subsystem() {
    let mut fabric = Fabric::start();
    let victim = fabric.other_host(OWNER).controller;
    fabric.require_tls();
    for connect in [
        victim.parameters.connect(ANY_CONTROLLER, 0, ADMIN_DEPTH),
        victim.parameters.connect(victim.id, 1, ADMIN_DEPTH),
        victim.parameters.connect(victim.id, 2, ADMIN_DEPTH),
        Parameters { subsystem: DISCOVERY_NQN.to_owned(), ..parameters(HOST) }.connect(
            ANY_CONTROLLER,
            0,
            ADMIN_DEPTH,
        ),
    ] {
        assert_eq!(fabric.open(OWNER).execute(connect).unwrap().status, status::INVALID_HOST);
    }
    fabric.assert_reports("belongs to another host");
    assert!(!fabric.accepts(&key(1).derive(Legacy, V1, OTHER_HOST, SUBSYSTEM)));
}

#[test]
fn mistyped_subsystem_is_not_reported_as_a_missing_key() {
    let fabric = Fabric::start().with_tls();
    let mistyped = key(1).derive(Legacy, V1, HOST, &format!("{SUBSYSTEM}x"));
    assert!((0..3).all(|_| !fabric.accepts(&mistyped)));
    fabric.assert_reports("no such subsystem");
}

#[test]
fn requirement_ends_plain_controllers_and_holds_without_a_key() {
    let mut fabric = Fabric::start();
    let (plain, mut other) = (fabric.host(OWNER), fabric.other_host(OWNER));
    fabric.require_tls();
    read_until_closed(&plain.io.stream);
    read_until_closed(&plain.controller.admin.stream);
    other.good(read(0, 1));
    let encrypted = fabric.host(FORWARDER);
    fabric.psk = None;
    let queue = parameters(HOST).connect(encrypted.controller.id, 2, ADMIN_DEPTH);
    assert_eq!(fabric.open(FORWARDER).execute(queue).unwrap().status, status::INVALID_HOST);
    fabric.set_tls_keys(&[]);
    assert_eq!(connect_status(&fabric, HOST), status::CONTROLLER_BUSY, "the path is in its grace period");
    fabric.assert_reports("connect with --tls");
    assert!(!fabric.accepts(&psk(1)));
    fabric.assert_reports("no TLS key for the host: connect without --tls, or run: lus host tls set");
}

#[test]
fn discovery_tells_only_that_host_to_use_tls() {
    let fabric = Fabric::start().with_tls();
    let fields = [HOST, OTHER_HOST].map(|host| {
        let parameters = Parameters { subsystem: DISCOVERY_NQN.to_owned(), ..parameters(host) };
        let mut controller = Controller::connect(fabric.plain_socket(OWNER), parameters).unwrap();
        let log = controller.admin.execute_ok(Request::get_log(0x70, 2048)).unwrap().data;
        (log[1024 + 3] & 3, log[1024 + 768])
    });
    assert_eq!(fields, [(1, 2), (0, 0)]);
}

#[test]
fn handshakes_are_limited_in_number_size_time_and_failures() {
    let fabric = Fabric::with_limits(|limits| {
        (limits.nvme.logins, limits.nvme.connect_timeout) = (4, Duration::from_secs(2))
    })
    .with_tls();
    let begin = |bytes: &[u8]| {
        let mut socket = fabric.plain_socket(OWNER);
        let _ = socket.write_all(bytes);
        socket
    };
    {
        // Another test may be initializing the process's TLS context, which must not cost virtual time.
        let _paused = clock::pause();
        assert!(fabric.accepts(&psk(1)));
    }
    let begun = clock::now();
    read_until_closed(&begin(&[&[0x16, 3, 1, 0x40, 0, 1, 1, 0, 0][..], &[0; 16380]].concat()));
    assert!(clock::since(begun) < Duration::from_secs(1));
    let stalled = [(); 12].map(|()| begin(&[0x16, 3, 1]));
    clock::pass(Duration::from_millis(200));
    assert!((1..=4).contains(&fabric.cluster.gateways[OWNER].service.tasks.sessions.connections()));
    stalled.iter().for_each(|socket| drop(read_until_closed(socket)));

    assert!((0..9).all(|_| !fabric.accepts(&Psk { secret: [0; 32], ..psk(1) })));
    clock::pass(clock::STEP);
    assert!(!fabric.accepts(&psk(1)));
    fabric.assert_reports("too many failed");
    clock::coarsely(|| clock::pass(Duration::from_secs(10)));
    fabric.host(OWNER).good(read(0, 1));
}

#[test]
fn abandoned_handshakes_do_not_lock_the_host_out() {
    let fabric = Fabric::start().with_tls();
    for _ in 0..32 {
        // The client sends its ClientHello, and closes instead of waiting for the answer.
        let socket = fabric.plain_socket(OWNER);
        socket.set_nonblocking(true).unwrap();
        drop(handshake(socket, &psk(1)));
    }
    clock::pass(clock::STEP);
    assert!(fabric.accepts(&psk(1)));
}

#[test]
fn no_ticket_is_sent_and_a_damaged_record_or_close_notify_ends_the_connection() {
    let fabric = Fabric::start().with_tls();
    for is_damaged in [true, false] {
        let mut tls = handshake(fabric.plain_socket(OWNER), &psk(1)).unwrap();
        ic_req().chunks(1).for_each(|byte| tls.write_all(byte).unwrap());
        let mut header = [0; 5];
        tls.get_ref().peek(&mut header).unwrap();
        assert_eq!(header, [0x17, 3, 3, 0, 128 + 17], "the first record is the ICResp");
        tls.read_exact(&mut [0; 128]).unwrap();
        if is_damaged {
            tls.get_mut().write_all(&[&header[..], &[0; 128 + 17]].concat()).unwrap();
        } else {
            tls.shutdown().unwrap();
        }
        read_until_closed(tls.get_ref());
    }
}

#[test]
fn host_that_stops_reading_keeps_its_data_accounted_until_the_send_timeout() {
    let fabric = Fabric::with_limits(|limits| limits.nvme.send_timeout = Duration::from_secs(2)).with_tls();
    let (mut stuck, gateway) = (fabric.host(OWNER), &fabric.cluster.gateways[OWNER]);
    for _ in 0..126 {
        stuck.io.queue.submit(read(0, 2048));
    }
    stuck.io.flush().unwrap();
    clock::pass(Duration::from_millis(200));
    assert!((1..=64 << 20).contains(&gateway.service.tasks.memory.used()));
    clock::coarsely(|| read_until_closed(&stuck.controller.admin.stream));
    gateway.wait_memory_freed();
}
