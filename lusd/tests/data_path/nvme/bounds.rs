//! Limits on what a host can make the daemon hold.

use std::time::Duration;

use lus_load::nvme::connection::{ADMIN_DEPTH, ANY_CONTROLLER, Connection, Controller, Parameters};
use lus_load::nvme::queue::pdu;
use lus_load::nvme::request::Request;
use lus_load::wire::Digests;

use super::host::{read, read_until_closed, status, write};
use super::{Fabric, HOST, OTHER_HOST, OWNER, parameters};
use crate::clock;

#[test]
fn connection_without_a_connect_is_closed() {
    let fabric = Fabric::with_limits(|limits| limits.nvme.connect_timeout = Duration::from_secs(1));
    let mut host = fabric.host(OWNER);
    for silent in [fabric.socket(OWNER), fabric.open(OWNER).stream] {
        read_until_closed(&silent);
    }
    host.good(write(0, &[1; 512]));
}

#[test]
fn connections_without_a_connect_are_limited_in_number() {
    let fabric = Fabric::with_limits(|limits| limits.nvme.logins = 4);
    let mut host = fabric.host(OWNER);
    let _silent: Vec<_> =
        (0..20).map(|_| Connection::open(fabric.socket(OWNER), Digests::default(), 1)).collect();
    host.serve_for(Duration::from_millis(200));
    assert!((2..=2 + 4).contains(&fabric.cluster.gateways[OWNER].service.tasks.sessions.connections()));
    host.good(write(0, &[1; 512]));
}

#[test]
fn controller_over_the_limit_may_retry_and_succeeds_once_another_has_ended() {
    let fabric = Fabric::with_limits(|limits| limits.nvme.sessions = 1);
    let first = fabric.host(OWNER);
    let response =
        fabric.open(OWNER).execute(parameters(OTHER_HOST).connect(ANY_CONTROLLER, 0, ADMIN_DEPTH)).unwrap();
    assert_eq!((response.status, response.do_not_retry), (status::CONTROLLER_BUSY, false));
    drop(first);
    clock::pass(Duration::from_millis(200));
    fabric.other_host(OWNER).good(read(0, 1));
}

#[test]
fn more_commands_than_the_queue_holds_end_the_controller() {
    let fabric = Fabric::start();
    let mut controller = Controller::connect(fabric.socket(OWNER), parameters(HOST)).unwrap();
    controller.request_queues(1).unwrap();
    let mut io = Connection::open(fabric.socket(OWNER), Digests::default(), 200).unwrap();
    io.execute_ok(controller.parameters.connect(controller.id, 1, controller.depth_max)).unwrap();
    io.queue.in_capsule_len = 512;
    // The host requests no events and so cannot be pinged: all writes stay outstanding.
    for lba in 0..200 {
        io.queue.submit(write(lba, &[1; 512]));
    }
    io.flush().unwrap();
    assert_eq!(read_until_closed(&io.stream).first(), Some(&pdu::C2H_TERM_REQ));
}

#[test]
fn host_that_stops_reading_holds_limited_memory_until_the_send_timeout() {
    let fabric = Fabric::with_limits(|limits| limits.nvme.send_timeout = Duration::from_secs(2));
    let (mut stuck, gateway) = (fabric.host(OWNER), &fabric.cluster.gateways[OWNER]);
    for _ in 0..127 {
        stuck.submit(read(0, 2048));
    }
    clock::pass(Duration::from_millis(200));
    let used = gateway.service.tasks.memory.used();
    assert!(used <= 64 << 20, "{used} bytes");
    fabric.other_host(OWNER).good(read(0, 2048));
    clock::coarsely(|| read_until_closed(&stuck.controller.admin.stream));
    gateway.wait_memory_freed();
}

#[test]
fn one_host_cannot_take_all_controller_ids_or_all_sessions() {
    for (sessions, share) in [(1000, 64), (16, 14)] {
        let fabric = Fabric::with_limits(|limits| limits.nvme.sessions = sessions);
        let connect = |_| Controller::connect(fabric.socket(OWNER), parameters(HOST)).ok();
        let held: Vec<_> = (0..100).map_while(connect).collect();
        assert_eq!(held.len(), share);
        fabric.other_host(OWNER).good(read(0, 1));
    }
}

#[test]
fn discovery_host_that_does_not_read_holds_little_socket_memory() {
    let fabric = Fabric::start();
    let subsystem = "nqn.2014-08.org.nvmexpress.discovery".to_owned();
    let mut admin = Controller::connect(fabric.socket(OWNER), Parameters { subsystem, ..parameters(HOST) })
        .unwrap()
        .admin;
    for _ in 0..16 {
        admin.queue.submit(Request::get_log(0x70, 1 << 20));
    }
    admin.flush().unwrap();
    clock::pass(Duration::from_millis(200));
    let (portal, host) = (fabric.portals[OWNER].port(), admin.stream.local_addr().unwrap().port());
    let sockets = std::fs::read_to_string("/proc/net/tcp").unwrap();
    let (_, queues) = sockets.split_once(&format!(":{portal:04X} 0100007F:{host:04X} 01 ")).unwrap();
    let unsent = u32::from_str_radix(&queues[..8], 16).unwrap();
    assert!((1..512 << 10).contains(&unsent), "{unsent} bytes");
}
