//! The grace period of a host that loses its access while it is connected.

use std::time::Duration;

use lus_load::nvme::connection::{ADMIN_DEPTH, ANY_CONTROLLER};
use lusd_tasks::view::TargetView;

use super::host::{read, read_until_closed, status};
use super::{Fabric, HOST, OTHER_HOST, OWNER, parameters};
use crate::clock;
use crate::gateway::lun;

pub(super) fn connect_status(fabric: &Fabric, host: &str) -> u16 {
    fabric.open(OWNER).execute(parameters(host).connect(ANY_CONTROLLER, 0, ADMIN_DEPTH)).unwrap().status
}

fn cut_off(change: fn(&mut TargetView)) -> Fabric {
    let fabric = Fabric::start();
    let host = fabric.host(OWNER);
    fabric.publish(change);
    read_until_closed(&host.controller.admin.stream);
    fabric
}

#[test]
fn host_that_is_cut_off_is_told_to_retry_for_a_minute() {
    let fabric = cut_off(|target| target.hosts.clear());
    assert_eq!(connect_status(&fabric, OTHER_HOST), status::INVALID_HOST, "it was not connected");
    clock::coarsely(|| clock::pass(Duration::from_secs(60)));
    assert_eq!(connect_status(&fabric, HOST), status::CONTROLLER_BUSY);
    clock::coarsely(|| clock::pass(Duration::from_secs(11)));
    assert_eq!(connect_status(&fabric, HOST), status::INVALID_HOST);
}

#[test]
fn host_that_is_cut_off_returns_only_to_all_its_namespaces() {
    let fabric = cut_off(|target| target.allow = vec!["127.9.9.9".parse().unwrap()]);
    assert_eq!(connect_status(&fabric, HOST), status::CONTROLLER_BUSY);
    fabric.publish(|target| drop(target.luns.remove(&lun(2))));
    assert_eq!(connect_status(&fabric, HOST), status::CONTROLLER_BUSY);
    fabric.publish(|target| {
        let other = target.luns.remove(&lun(1)).unwrap();
        target.luns.insert(lun(2), other);
    });
    assert_eq!(connect_status(&fabric, HOST), status::INVALID_HOST, "queued writes would reach another disk");
    fabric.publish(|_| {});
    fabric.host(OWNER).good(read(0, 1));
}

#[test]
fn host_that_is_cut_off_returns_without_a_namespace_after_the_grace_period() {
    let fabric = cut_off(|target| target.hosts.clear());
    fabric.publish(|target| drop(target.luns.remove(&lun(2))));
    clock::coarsely(|| clock::pass(Duration::from_secs(71)));
    fabric.host(OWNER).good(read(0, 1));
}
