//! A controller through unusual states of its daemon and its namespaces.

use std::time::Duration;

use lus_load::nvme::field;
use lus_load::nvme::request::Request;
use lus_map::Epoch;
use lusd_tasks::view::View;

use super::host::{OPTIMIZED, read, read_until_closed, write};
use super::{Fabric, OWNER};
use crate::clock;
use crate::gateway::lun;

const CHANGED_NAMESPACES_LOG: u8 = 0x04;
const INACCESSIBLE: u8 = 3;

#[test]
fn namespace_whose_image_is_not_read_yet_is_listed_but_inaccessible() {
    let fabric = Fabric::start();
    fabric.publish(|target| {
        target.luns.remove(&lun(1));
        target.unready.insert(String::new(), [lun(1)].into());
    });
    let mut host = fabric.host(OWNER);
    assert_eq!(field(&host.admin(Request::identify(2, 0)).data, 0, 4), 1);
    assert_eq!(host.ana_state(), INACCESSIBLE);
    let id = host.submit(read(0, 1));
    host.assert_path_error(id);
    fabric.publish(|_| {});
    host.wait_for_event(CHANGED_NAMESPACES_LOG);
    assert_eq!(host.ana_state(), OPTIMIZED);
    host.good(read(0, 1));
}

#[test]
fn reused_namespace_id_appears_after_a_scan_without_it() {
    let mut fabric = Fabric::start();
    let mut host = fabric.host(OWNER);
    host.good(write(0, &[1; 512]));
    fabric.namespaces.remove(0);
    fabric.publish(|_| {});
    for first_id in [0, 1] {
        host.wait_for_event(CHANGED_NAMESPACES_LOG);
        assert_eq!(field(&host.admin(Request::identify(2, 0)).data, 0, 4), first_id);
    }
    host.assert_reads(0, &[0; 512]);
}

#[test]
fn stalled_shard_ends_the_controller_and_its_unread_write_is_not_executed() {
    let fabric = Fabric::start();
    let mut host = fabric.host(OWNER);
    host.good(write(8, &[1; 512]));
    fabric.cluster.hang.stall(0..4096);
    host.submit(write(0, &[2; 4096]));
    host.serve_until("the shard stalls", |_| fabric.cluster.hang.count() == 1);
    host.submit(write(8, &[2; 512]));
    clock::pass(Duration::from_secs(5));
    fabric.cluster.end_hang(OWNER);
    read_until_closed(&host.controller.admin.stream);
    fabric.other_host(OWNER).assert_reads(8, &[1; 512]);
}

#[test]
fn daemon_in_the_slot_of_a_removed_one_begins_with_other_controller_ids() {
    let [old, new] = [5, 6].map(|epoch| {
        let fabric = Fabric::start();
        let tasks = &fabric.cluster.gateways[OWNER].service.tasks;
        let targets = tasks.view().targets.clone();
        tasks.publish(View { group_tag: 1, up_from: Epoch(epoch), targets, ..View::default() });
        [(); 4].map(|()| fabric.host(OWNER).controller.id)
    });
    assert!(new.iter().all(|id| !old.contains(id) && *id <= 255), "{old:?}, then {new:?}");
}
