//! A fault or a change that concerns one namespace or one path stays there.

use std::time::Duration;

use lus_load::nvme::request::{Request, op};
use lusd_scsi::AccessState;
use lusd_tasks::forward::PARTITION_TIMEOUT;

use super::host::{ANA_LOG, NON_OPTIMIZED, OPTIMIZED, deallocate, read, status, write};
use super::{FORWARDER, Fabric, OWNER};
use crate::clock;

const INACCESSIBLE: u8 = 3;

/// Gives the ID 1 to the disk that was namespace 2.
fn replace_first_namespace(fabric: &mut Fabric) {
    fabric.namespaces.remove(0);
    fabric.publish(|_| {});
}

#[test]
fn path_is_inaccessible_while_its_daemon_is_partitioned_from_the_owner() {
    let fabric = Fabric::start();
    let (mut direct, mut host) = (fabric.host(OWNER), fabric.host(FORWARDER));
    fabric.cluster.report_partition(true);
    host.controller.keep_alive().unwrap();
    direct.controller.keep_alive().unwrap();
    assert_eq!(host.ana_state(), NON_OPTIMIZED, "the start of a failover looks like a partition");
    clock::coarsely(|| clock::pass(PARTITION_TIMEOUT + Duration::from_secs(1)));
    for (is_partitioned, state) in [(true, INACCESSIBLE), (false, NON_OPTIMIZED)] {
        fabric.cluster.report_partition(is_partitioned);
        host.controller.keep_alive().unwrap();
        direct.controller.keep_alive().unwrap();
        assert_eq!((host.ana_state(), direct.ana_state()), (state, OPTIMIZED));
        host.wait_for_event(ANA_LOG);
    }
}

#[test]
fn deallocate_whose_ranges_arrive_late_does_not_reach_the_next_disk_with_its_id() {
    let mut fabric = Fabric::start();
    let mut host = fabric.host(OWNER);
    host.good(write(0, &[1; 4096]).dword(1, 2));
    host.io.queue.in_capsule_len = 0;
    let id = host.submit(deallocate(0, 8));
    host.io.stream.peek(&mut [0]).expect("an R2T");
    replace_first_namespace(&mut fabric);
    clock::pass(5 * clock::STEP);
    let response = host.wait(id);
    fabric.other_host(OWNER).assert_reads(0, &[1; 4096]);
    assert_eq!(response.status, status::INVALID_NAMESPACE);
}

#[test]
fn write_that_waits_for_memory_does_not_reach_the_next_disk_with_its_id() {
    let mut fabric = Fabric::with_limits(|limits| limits.buffers.connection = 16 << 10);
    let mut host = fabric.host(OWNER);
    host.good(write(0, &[1; 512]));
    fabric.cluster.hang.begin(0..4096);
    let ids: Vec<_> = (0..8).map(|_| host.submit(write(0, &[2; 4096]))).collect();
    host.serve_for(Duration::from_millis(100));
    assert!((1..ids.len()).contains(&fabric.cluster.hang.count()), "no write waits for memory");
    replace_first_namespace(&mut fabric);
    fabric.cluster.end_hang(OWNER);
    for id in ids {
        host.wait(id);
    }
    fabric.other_host(OWNER).assert_reads(0, &[0; 4096]);
}

#[test]
fn many_hung_writes_all_time_out_and_leave_the_other_namespace_usable() {
    let fabric = Fabric::start();
    let (mut host, begun) = (fabric.host(FORWARDER), clock::now());
    host.good(write(0, &[1; 512]));
    fabric.cluster.hang.begin(0..1 << 20);
    let ids: Vec<_> = (0..126).map(|lba| host.submit(write(lba, &[2; 512]))).collect();
    let healthy = || Request::blocks(op::WRITE, 2, 0, 1).writing(vec![3; 512]);
    host.good(healthy());
    for id in ids {
        host.assert_path_error(id);
    }
    assert!(clock::since(begun).as_secs() < 30);
    host.good(healthy());
    fabric.cluster.end_hang(OWNER);
}

#[test]
fn hung_writes_give_up_half_of_a_full_queue_only_if_another_namespace_needs_it() {
    for (daemon, namespaces, seconds, freed) in [(OWNER, 2, 7, 63), (FORWARDER, 2, 15, 63), (OWNER, 1, 15, 0)]
    {
        let mut fabric = Fabric::start();
        fabric.namespaces.truncate(namespaces);
        fabric.publish(|_| {});
        let mut host = fabric.host(daemon);
        host.good(write(0, &[1; 512]));
        fabric.cluster.hang.begin(0..1 << 20);
        for lba in 0..127 {
            host.submit(write(lba, &[2; 512]));
        }
        clock::coarsely(|| host.serve_for(Duration::from_secs(seconds)));
        let failed = host.io.queue.responses.iter().filter(|response| response.status >> 8 == 3);
        assert_eq!(failed.count(), freed, "daemon {daemon} with {namespaces} namespaces");
        fabric.cluster.end_hang(OWNER);
    }
}

#[test]
fn queues_for_a_namespace_without_an_owner_leave_memory_for_another_namespace() {
    const BLOCKS: u32 = 256;
    let fabric = Fabric::with_limits(|limits| {
        limits.buffers.connection = 2 << 20;
        limits.buffers.total = 8 << 20;
    });
    let mut hosts = [(); 14].map(|()| fabric.host(FORWARDER));
    let cluster = &fabric.cluster;
    cluster.gateways[OWNER].runtime.block_on(cluster.units[OWNER].stop(AccessState::Standby));
    for host in &mut hosts {
        for _ in 0..8 {
            host.submit(read(0, BLOCKS));
        }
        host.serve_for(2 * clock::STEP);
    }
    let (mut other, begun) = (fabric.other_host(FORWARDER), clock::now());
    other.good(read(0, BLOCKS).dword(1, 2));
    assert!(clock::since(begun) < Duration::from_secs(1), "{:?}", clock::since(begun));
    assert!(hosts.iter().all(|host| host.io.queue.responses.is_empty()));
}
