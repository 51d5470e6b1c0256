//! Routine events and QoS limits cause no path error.

use std::time::Duration;

use super::host::{read, write};
use super::{FORWARDER, Fabric, OWNER};
use crate::clock;
use crate::throttle::{iops, write_iops};

#[test]
fn throttled_commands_succeed_although_their_disk_moves_after_seconds() {
    for (daemon, next_owner) in [(OWNER, 2), (FORWARDER, 2), (FORWARDER, FORWARDER)] {
        let mut fabric = Fabric::start();
        let mut host = fabric.host(daemon);
        host.good(read(0, 1).dword(1, 2));
        fabric.cluster.units.iter().for_each(|unit| unit.set_limits(iops(20)));
        let request = |lba: u64| if lba.is_multiple_of(2) { write(lba, &[1; 512]) } else { read(lba, 1) };
        let ids: Vec<_> = (0..120).map(|lba| host.submit(request(lba))).collect();
        host.serve_for(Duration::from_secs(4));
        fabric.move_to(next_owner);
        for id in ids {
            assert_eq!(host.wait(id).status, 0, "at daemon {daemon}, moved to {next_owner}");
        }
        host.assert_reads(0, &[[1; 512], [0; 512]].concat().repeat(60));
    }
}

#[test]
fn write_limit_delays_no_read_of_the_same_host_or_of_another() {
    for daemon in [OWNER, FORWARDER] {
        let fabric = Fabric::start();
        let (mut host, mut other) = (fabric.host(daemon), fabric.other_host(daemon));
        host.good(write(0, &[1; 512]));
        other.good(read(0, 1));
        fabric.cluster.units.iter().for_each(|unit| unit.set_limits(write_iops(20)));
        let begun = clock::now();
        let ids: Vec<_> = (1..=60).map(|lba| host.submit(write(lba, &[1; 512]))).collect();
        for _ in 0..40 {
            host.good(read(100, 8));
            other.good(read(100, 8));
        }
        assert!(clock::since(begun) < Duration::from_secs(1), "at daemon {daemon}");
        for id in ids {
            assert_eq!(host.wait(id).status, 0, "at daemon {daemon}");
        }
        assert!(clock::since(begun) > Duration::from_millis(2800), "at daemon {daemon}");
    }
}

#[test]
fn full_queue_waits_at_the_owners_gate_although_another_namespace_is_idle() {
    let fabric = Fabric::start();
    let mut host = fabric.host(OWNER);
    host.good(write(0, &[1; 512]));
    let cluster = &fabric.cluster;
    let barrier = cluster.gateways[OWNER].runtime.block_on(cluster.units[OWNER].gate.quiesce());
    let ids: Vec<_> = (0..127).map(|lba| host.submit(write(lba, &[2; 512]))).collect();
    clock::coarsely(|| host.serve_for(Duration::from_secs(13)));
    drop(barrier);
    cluster.gateways[OWNER].service.tasks.sessions.wake_all();
    for id in ids {
        assert_eq!(host.wait(id).status, 0);
    }
}

#[test]
fn commands_for_a_controllers_only_namespace_wait_without_a_limit() {
    for daemon in [OWNER, FORWARDER] {
        let mut fabric = Fabric::start();
        fabric.namespaces.truncate(1);
        fabric.publish(|_| {});
        let mut host = fabric.host(daemon);
        let ids = [fabric.hang_write(&mut host), host.submit(write(100, &[2; 512]))];
        host.stay(30);
        fabric.cluster.end_hang(OWNER);
        assert_eq!(ids.map(|id| host.wait(id).status), [0; 2], "at daemon {daemon}");
    }
}
