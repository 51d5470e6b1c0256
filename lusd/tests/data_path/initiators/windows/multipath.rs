//! Windows with a path to each of three daemons.

use std::sync::Arc;

use lusd_scsi::{PortGroup, PortGroups, UnitAttention};

use super::drivers::Windows;
use crate::forwarding::Cluster;
use crate::gateway::{HOST, OTHER_HOST, limits, until};
use crate::initiator::{Command, pattern, tmf};
use crate::reservations::{PREEMPT, REGISTRANTS_ONLY, RESERVE, conflicts, pr_out, read_keys};

fn write(seed: u32) -> Command {
    Command::write(0, &pattern(seed, 4096)).all_immediate()
}

#[test]
fn space_warning_passes_path_checks_and_reservation_commands_and_reaches_the_next_write() {
    let cluster = Cluster::start(&limits());
    let mut host = Windows::connect(HOST, &cluster.gateways);
    host.register(1);
    for unit in &cluster.units {
        unit.scsi.raise(UnitAttention::ThinProvisioningSoftThresholdReached, None);
    }
    host.check_paths();
    host.register(2);
    host.reserve(&pr_out(RESERVE, REGISTRANTS_ONLY, 2, 0));
    host.reserve(&read_keys());
    for path in [0, 0, 1, 1, 2, 2] {
        host.io(path, &write(1)).good();
        assert_eq!(host.space_warnings, path + 1);
    }
}

#[test]
fn paths_stay_claimed_and_follow_the_owner_with_any_number_of_port_groups() {
    for are_paths_floating in [false, true] {
        let cluster = Cluster::start(&limits());
        let mut host = Windows::connect(HOST, &cluster.gateways);
        let mut owner = 0;
        for (daemons, portals) in [(21, 0), (0, 31), (29, 0), (253, 64), (0, 21), (30, 0), (0, 0)] {
            let next = (owner + 1) % 3;
            cluster.hand_over(owner, next);
            owner = next;
            // The host's own ports come last, so that a report that is merely cut short lacks them.
            let used = (1..=3)
                .map(|tag| PortGroup { is_floating: are_paths_floating, ..PortGroup::of_daemon(tag, true) });
            let floating = (0..portals).map(|n| PortGroup {
                tag: 0x1000 + n,
                up: true,
                daemon: 1 + n % 3,
                is_floating: true,
            });
            let others = (0..daemons).map(|n| PortGroup::of_daemon(4 + n, true));
            let groups: Arc<[_]> = others.chain(floating).chain(used).collect();
            for (unit, own) in cluster.units.iter().zip(1..) {
                unit.scsi.set_port_groups(
                    PortGroups::new(groups.clone(), own, Some(owner as u16 + 1)).forwarding(),
                );
            }
            host.io((owner + 2) % 3, &write(1)).good();
            assert!(
                are_paths_floating || host.optimized_paths() == [owner],
                "the old path names the new one"
            );
            host.check_paths();
            assert_eq!(host.optimized_paths(), [owner], "{daemons} more daemons, {portals} portals");
            assert_eq!(host.groups.len() == groups.len(), groups.len() <= 24);
        }
    }
}

#[test]
fn write_that_another_hosts_reset_aborts_is_retried_without_a_timeout() {
    for function in [tmf::LOGICAL_UNIT_RESET, tmf::TARGET_WARM_RESET] {
        let cluster = Cluster::start(&limits());
        let [mut host, mut other] = [HOST, OTHER_HOST].map(|name| Windows::connect(name, &cluster.gateways));
        for (seed, (path, reset_path)) in (1..).zip([(0, 0), (0, 1), (1, 0), (1, 1), (1, 2)]) {
            host.io(path, &write(0)).good();
            cluster.hang.begin(0..4096);
            let tag = host.paths[path].submit(&write(seed));
            until("the write hangs", || cluster.hang.count() == 1);
            other.check_paths();
            assert_eq!(other.paths[reset_path].tmf(function, 0), 0);
            cluster.end_hang(0);
            host.finish_io(path, &write(seed), tag).good();
            assert!(other.io(reset_path, &Command::read(0, 8)).good().data == pattern(seed, 4096));
        }
    }
}

#[test]
fn cluster_node_takes_a_disk_over_after_a_move_and_a_reset() {
    let cluster = Cluster::start(&limits());
    let [mut host, mut other] = [HOST, OTHER_HOST].map(|name| Windows::connect(name, &cluster.gateways));
    cluster.hand_over(0, 1);
    host.register(1);
    host.reserve(&pr_out(RESERVE, REGISTRANTS_ONLY, 1, 0));
    assert_eq!(other.paths[0].tmf(tmf::LOGICAL_UNIT_RESET, 0), 0);
    other.register(2);
    other.reserve(&pr_out(PREEMPT, REGISTRANTS_ONLY, 2, 1));
    for path in 0..3 {
        assert!(conflicts(&host.io(path, &write(1))));
        other.io(path, &write(2)).good();
    }
    host.check_paths();
    host.register(1);
    host.io(0, &write(1)).good();
}
