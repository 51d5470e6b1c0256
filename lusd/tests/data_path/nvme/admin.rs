//! Access control, discovery and events.

use std::time::Duration;

use lus_load::nvme::connection::{ADMIN_DEPTH, ANY_CONTROLLER, Controller, Parameters};
use lus_load::nvme::field;
use lus_load::nvme::request::{Request, op};

use super::host::{ANA_LOG, NON_OPTIMIZED, OPTIMIZED, read, read_until_closed, status, write};
use super::{FORWARDER, Fabric, HOST, OTHER_HOST, OWNER, SUBSYSTEM, parameters};
use crate::gateway::{self, lun};

const CHANGED_NAMESPACES_LOG: u8 = 0x04;
const DISCOVERY_LOG: u8 = 0x70;

#[test]
fn connect_is_refused_for_a_wrong_host_or_subsystem() {
    let fabric = Fabric::start();
    for (parameters, expected) in [
        (parameters(&HOST.to_lowercase()), status::INVALID_HOST),
        (Parameters { subsystem: SUBSYSTEM.to_lowercase(), ..parameters(HOST) }, status::INVALID_PARAMETERS),
    ] {
        let response = fabric.open(OWNER).execute(parameters.connect(ANY_CONTROLLER, 0, ADMIN_DEPTH));
        assert_eq!(response.unwrap().status, expected, "{parameters:?}");
    }
}

#[test]
fn refused_io_queue_does_not_disturb_the_controller_that_it_names() {
    let fabric = Fabric::start();
    let mut host = fabric.host(OWNER);
    let id = host.controller.id;
    for case @ (name, controller, queue, depth) in [
        (OTHER_HOST, id, 2, 31),
        (HOST, id + 1, 2, 31),
        (HOST, id, 1, 31),
        (HOST, id, 3, 31),
        (HOST, id, 2, 0),
        (HOST, id, 2, u16::MAX),
    ] {
        let response = fabric.open(OWNER).execute(parameters(name).connect(controller, queue, depth));
        assert_ne!(response.unwrap().status, 0, "{case:?}");
    }
    host.serve_for(Duration::from_millis(100));
    host.good(write(0, &[1; 512]));
}

#[test]
fn admin_commands_need_an_enabled_controller() {
    let fabric = Fabric::start();
    let mut admin = fabric.open(OWNER);
    admin.execute_ok(parameters(HOST).connect(ANY_CONTROLLER, 0, ADMIN_DEPTH)).unwrap();
    assert_eq!(admin.execute(Request::identify(1, 0)).unwrap().status, status::SEQUENCE_ERROR);
}

#[test]
fn second_event_request_is_refused() {
    let fabric = Fabric::start();
    let response = fabric.host(OWNER).controller.admin.execute(Request::new(op::ASYNC_EVENT_REQUEST, 0));
    assert_eq!(response.unwrap().status, status::EVENT_LIMIT);
}

#[test]
fn each_protocol_reaches_only_its_own_open_targets() {
    let fabric = Fabric::start();
    fabric.publish(|target| target.open = true);
    let owner = &fabric.cluster.gateways[OWNER];
    assert!(owner.connect().login(gateway::HOST, SUBSYSTEM, "").is_err());
    owner.publish_luns(&[(1, &fabric.cluster.units[OWNER])]);
    let parameters = Parameters { subsystem: gateway::TARGET.to_owned(), ..parameters(HOST) };
    assert!(Controller::connect(fabric.socket(OWNER), parameters).is_err());
}

#[test]
fn discovery_lists_every_portal_but_only_to_allowed_hosts() {
    let fabric = Fabric::start();
    let ports = |host| {
        let subsystem = "nqn.2014-08.org.nvmexpress.discovery".to_owned();
        let parameters = Parameters { subsystem, kato: Duration::ZERO, ..parameters(host) };
        let mut controller = Controller::connect(fabric.socket(FORWARDER), parameters).unwrap();
        let log = controller.admin.execute_ok(Request::get_log(DISCOVERY_LOG, 16 << 10)).unwrap().data;
        let entries = log.chunks(1024).filter(|entry| entry[256..].starts_with(SUBSYSTEM.as_bytes()));
        let port =
            |entry: &[u8]| String::from_utf8_lossy(&entry[32..64]).trim_matches([' ', '\0']).parse().unwrap();
        entries.map(port).collect::<std::collections::BTreeSet<u16>>()
    };
    assert_eq!(ports(HOST), fabric.portals.iter().map(|portal| portal.port()).collect());
    assert!(ports("nqn.2026-11.io.lus:stranger").is_empty());
}

#[test]
fn discovery_log_ends_with_its_own_entry_which_offers_a_persistent_connection() {
    let fabric = Fabric::start();
    for host in [HOST, "nqn.2026-11.io.lus:stranger"] {
        let subsystem = "nqn.2014-08.org.nvmexpress.discovery".to_owned();
        let parameters = Parameters { subsystem: subsystem.clone(), ..parameters(host) };
        let mut controller = Controller::connect(fabric.socket(FORWARDER), parameters).unwrap();
        let log = controller.admin.execute_ok(Request::get_log(DISCOVERY_LOG, 16 << 10)).unwrap().data;
        let own = log.chunks(1024).nth(log[8].into()).unwrap();
        let text = |field: &[u8]| String::from_utf8_lossy(field).trim_matches([' ', '\0']).to_owned();
        // SUBTYPE 3 is the current discovery subsystem. EFLAGS has DUPRETINFO and EPCSD.
        assert_eq!((own[2], own[10], text(&own[256..512])), (3, 3, subsystem));
        assert_eq!(text(&own[32..64]), fabric.portals[FORWARDER].port().to_string());
    }
}

#[test]
fn move_changes_the_ana_states_and_both_paths_keep_working() {
    let mut fabric = Fabric::start();
    let (mut first, mut second) = (fabric.host(OWNER), fabric.host(FORWARDER));
    assert_ne!(first.controller.id, second.controller.id);
    assert_eq!((first.ana_state(), second.ana_state()), (OPTIMIZED, NON_OPTIMIZED));
    fabric.move_to(FORWARDER);
    for (host, state) in [(&mut first, NON_OPTIMIZED), (&mut second, OPTIMIZED)] {
        host.wait_for_event(ANA_LOG);
        assert_eq!(host.ana_state(), state);
        host.good(write(0, &[state; 512]));
    }
    first.assert_reads(0, &[OPTIMIZED; 512]);
}

#[test]
fn removed_and_added_namespaces_are_reported_by_events_and_fail_no_other_io() {
    for daemon in [OWNER, FORWARDER] {
        let fabric = Fabric::start();
        let mut host = fabric.host(daemon);
        host.good(write(0, &[1; 512]));
        for is_mapped in [false, true] {
            fabric.publish(|target| target.luns.retain(|id, _| is_mapped || *id != lun(2)));
            assert_eq!(field(&host.wait_for_event(CHANGED_NAMESPACES_LOG), 0, 8), 2);
            assert_eq!(field(&host.admin(Request::identify(2, 0)).data, 4, 4) == 2, is_mapped);
            assert_eq!(field(&host.admin(Request::identify(0, 2)).data, 0, 8) > 0, is_mapped);
            host.good(write(0, &[1; 512]));
            assert_eq!(host.run(read(0, 1).dword(1, 2)).status == 0, is_mapped);
        }
    }
}

#[test]
fn namespace_of_unknown_size_is_not_reported_as_removed() {
    const NAMESPACE_NOT_READY: u16 = 0x82;
    let fabric = Fabric::start();
    let disk = &fabric.namespaces[1].1[OWNER].scsi;
    let size = disk.capacity_bytes();
    disk.set_capacity_bytes(0);
    let mut host = fabric.host(OWNER);
    // Linux reads the descriptors first.
    host.admin(Request::identify(3, 2));
    assert_eq!(host.controller.admin.execute(Request::identify(0, 2)).unwrap().status, NAMESPACE_NOT_READY);
    assert_eq!(field(&host.admin(Request::identify(2, 0)).data, 4, 4), 2);
    disk.set_capacity_bytes(size);
    fabric.publish(|_| {});
    host.wait_for_event(CHANGED_NAMESPACES_LOG);
    assert_eq!(field(&host.admin(Request::identify(0, 2)).data, 0, 8), disk.blocks());
}

#[test]
fn write_does_not_reach_another_disk_that_has_taken_over_the_namespace_id() {
    let mut fabric = Fabric::start();
    let mut host = fabric.host(OWNER);
    host.admin(Request::identify(0, 1));
    host.good(write(0, &[1; 512]));
    fabric.namespaces.remove(0);
    fabric.publish(|_| {});
    assert_eq!(host.run(write(0, &[1; 512])).status, status::INVALID_NAMESPACE);
    fabric.other_host(OWNER).assert_reads(0, &[0; 512]);
}

#[test]
fn removed_host_loses_its_controller() {
    let fabric = Fabric::start();
    let (removed, mut other) = (fabric.host(OWNER), fabric.other_host(OWNER));
    fabric.publish(|target| target.hosts.retain(|name| name != HOST));
    read_until_closed(&removed.io.stream);
    other.good(write(0, &[1; 512]));
}
