//! Changes wait while their pool is full, and cause no path error.

use std::time::Duration;

use super::host::{Host, deallocate, write};
use super::{FORWARDER, Fabric, OWNER};
use crate::clock::coarsely;

const CAPACITY_EXCEEDED: u16 = 0x081;

fn stay(host: &mut Host, seconds: u64) {
    coarsely(|| host.serve_for(Duration::from_secs(seconds)));
}

#[test]
fn writes_outwait_a_full_pool_and_a_move_while_reads_and_trims_pass() {
    for (daemon, next_owner) in [(OWNER, 2), (FORWARDER, 2), (FORWARDER, FORWARDER)] {
        let mut fabric = Fabric::start();
        let mut host = fabric.host(daemon);
        host.good(write(0, &[9; 8192]));
        let in_flight = fabric.hang_write(&mut host);
        fabric.cluster.hang.begin(0..0);
        stay(&mut host, 4);
        fabric.cluster.hang.fill(false);
        fabric.cluster.hang.refuse_hung();
        let waiting = host.submit(write(8, &[1; 512]));
        stay(&mut host, 5);
        host.good(deallocate(9, 1));
        host.assert_reads(7, &[[9; 512], [9; 512], [0; 512]].concat());
        fabric.move_to(next_owner);
        stay(&mut host, 4);
        fabric.cluster.hang.make_room();
        let statuses = [in_flight, waiting].map(|id| host.wait(id).status);
        assert_eq!(statuses, [0; 2], "at daemon {daemon}, moved to {next_owner}");
        host.assert_reads(7, &[[0xaa; 512], [1; 512]].concat());
    }
}

#[test]
fn write_fails_at_the_limit_and_one_of_a_lost_controller_never_lands() {
    for daemon in [OWNER, FORWARDER] {
        let fabric = Fabric::start();
        let mut lost = fabric.host(daemon);
        lost.good(write(0, &[9; 512]));
        fabric.cluster.hang.fill(false);
        lost.submit(write(0, &[1; 512]));
        stay(&mut lost, 4);
        // The controller stays connected, but its host has moved on.
        let mut host = fabric.host(2);
        let repeated = host.submit(write(0, &[2; 512]));
        stay(&mut host, 4);
        fabric.cluster.hang.make_room();
        assert_eq!(host.wait(repeated).status, 0);
        stay(&mut host, 1);
        host.assert_reads(0, &[2; 512]);

        fabric.cluster.gateways[OWNER].service.block.full_pool_wait.set(Duration::from_secs(4));
        fabric.cluster.hang.fill(false);
        assert_eq!(coarsely(|| host.run(write(0, &[3; 512]))).status, CAPACITY_EXCEEDED);
    }
}
