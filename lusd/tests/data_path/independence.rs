//! What a command must not wait for, and what it must not reach.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use lusd_block::backend::ram::RamStore;
use lusd_block::backend::{Backend, BackendFuture, Primitive, Submitted};
use lusd_block::qos::Throttle;
use lusd_block::shard::ShardContext;
use lusd_scsi::{BlockSize, PortGroup, PortGroups};
use lusd_tasks::view::TargetView;
use tokio::sync::Notify;

use crate::clock;
use crate::forwarding::Cluster;
use crate::gateway::{Gateway, HOST, OTHER_HOST, TARGET, lun, until};
use crate::initiator::{Command, pattern, tmf};
use crate::reservations::{REGISTER, pr_out, read_keys};
use crate::throttle::iops;
use crate::waiting::real_limits;

fn write(seed: u32) -> Command {
    Command::write(0, &pattern(seed, 4096)).all_immediate()
}

/// Publishes the first disk at every daemon, with the view as modified by `change`.
fn publish(cluster: &Cluster, change: impl Fn(&mut TargetView)) {
    for ((gateway, unit), tag) in cluster.gateways.iter().zip(&cluster.units).zip(1..) {
        let mut view =
            TargetView { open: true, luns: [(lun(0), unit.clone())].into(), ..TargetView::default() };
        change(&mut view);
        gateway.publish_as(tag, [(TARGET.to_owned(), view)].into());
    }
}

/// A store in which each read hangs until it is notified.
struct HungReads(RamStore, Arc<Notify>);

impl Backend for HungReads {
    fn submit(&self, shard: &ShardContext, op: Primitive, token: u64) -> Submitted {
        let Primitive::Read { len, .. } = op else { return self.0.submit(shard, op, token) };
        let (shard, resume) = (shard.clone(), self.1.clone());
        tokio::task::spawn_local(async move {
            resume.notified().await;
            shard.complete_reads(vec![(token, Bytes::from(vec![0; len]))].drain(..));
        });
        Submitted::Pending
    }

    fn extents(&self, offset: u64, len: u64) -> BackendFuture<Vec<(u64, u64)>> {
        Backend::extents(&self.0, offset, len)
    }
}

#[test]
fn hung_read_delays_no_write_of_its_blocks_even_after_an_abort_or_a_reset() {
    let (gateway, resume) = (Gateway::start(real_limits(), 2), Arc::<Notify>::default());
    let unit = gateway.unit(1 << 20, BlockSize::B512, HungReads(RamStore::new(1 << 20), resume.clone()));
    gateway.publish_luns(&[(0, &unit)]);
    let (mut reader, mut writer) = (gateway.session(), gateway.session_of(OTHER_HOST, ""));
    let reads = [(); 2].map(|()| reader.submit(&Command::read(0, 8)));
    until("the reads hang", || unit.gate.in_flight() == 2);
    // A write would have locked its blocks by now.
    for _ in 0..4 {
        clock::pass(Duration::from_millis(500));
        reader.ping();
        writer.ping();
    }
    writer.run(&write(1)).good();
    assert_eq!(reader.abort(0, reads[0]), 0);
    writer.run(&write(2)).good();
    assert_eq!(writer.tmf(tmf::LOGICAL_UNIT_RESET, 0), 0);
    writer.clear_attentions(0);
    writer.run(&write(3)).good();
    assert_eq!(unit.gate.in_flight(), 2);
    resume.notify_waiters();
}

#[test]
fn path_checks_and_reservations_pass_throttled_reads_on_both_paths() {
    for (at, limits_host) in [(0, false), (0, true), (1, false), (1, true)] {
        let cluster = Cluster::start(&real_limits());
        if limits_host {
            let throttle = || Arc::new(Throttle::new(iops(1)).unwrap());
            publish(&cluster, |view| view.throttles = [(HOST.to_owned(), throttle())].into());
        } else {
            cluster.units.iter().for_each(|unit| unit.set_limits(iops(1)));
        }
        let mut host = cluster.gateways[at].session();
        let reads = [(); 4].map(|()| host.submit(&Command::read(0, 8)));
        let begun = clock::now();
        for command in [Command::test_unit_ready(), pr_out(REGISTER, 0, 0, 1), read_keys()] {
            host.run(&command).good();
        }
        assert!(clock::since(begun) < Duration::from_secs(1), "at {at}: {:?}", clock::since(begun));
        clock::coarsely(|| reads.map(|read| host.answer(read).good()));
        assert!(clock::since(begun) > Duration::from_secs(2), "the reads were not throttled");
    }
}

#[test]
fn forwarded_write_does_not_reach_the_disk_that_has_its_lun_at_the_owner() {
    let mut cluster = Cluster::start(&real_limits());
    let second = cluster.add_disk(0);
    let mut host = cluster.gateways[1].session();
    host.run(&write(1)).good();
    cluster.gateways[0].publish_luns(&[(0, &second[0]), (1, &cluster.units[0])]);
    host.submit(&write(2));
    crate::waiting::stay(&mut host, 4);
    let mut other = cluster.gateways[0].session_of(OTHER_HOST, "");
    assert!(other.run(&Command::read(0, 8)).good().data == [0; 4096]);
}

#[test]
fn daemon_that_does_not_own_the_disk_forwards_no_command_of_another_daemon() {
    let cluster = Cluster::start(&real_limits());
    let mut host = cluster.gateways[1].session();
    host.run(&write(1)).good();
    cluster.hand_over(0, 2);
    // The forwarder still takes daemon 0 for the owner.
    host.clear_attentions(0);
    host.run(&write(2)).good();
    let forwarded = |at: usize| cluster.gateways[at].service.block.stats.forwarded();
    assert!(forwarded(0) == 0 && forwarded(1) > 0);
}

#[test]
fn reset_from_a_read_only_host_aborts_its_own_commands() {
    for (at, function) in
        [0, 1].into_iter().flat_map(|at| [tmf::LOGICAL_UNIT_RESET, tmf::TARGET_WARM_RESET].map(|it| (at, it)))
    {
        let cluster = Cluster::start(&real_limits());
        publish(&cluster, |view| view.read_only = [(String::new(), [lun(0)].into())].into());
        let mut reader = cluster.gateways[at].session();
        let barrier = cluster.gateways[0].runtime.block_on(cluster.units[0].gate.quiesce());
        reader.submit(&Command::read(0, 8));
        reader.assert_stays_quiet();
        assert_eq!(reader.tmf(function, 0), 0);
        drop(barrier);
        reader.assert_stays_quiet();
    }
}

#[test]
fn disk_does_not_stop_when_a_host_sends_start_stop_unit() {
    const STOP_UNIT: [u8; 6] = [0x1b, 0, 0, 0, 0, 0];
    for at in [0, 1] {
        let cluster = Cluster::start(&real_limits());
        publish(&cluster, |view| view.read_only = [(String::new(), [lun(0)].into())].into());
        let mut host = cluster.gateways[at].session();
        for command in [Command::new(&STOP_UNIT), Command::test_unit_ready(), Command::read(0, 8)] {
            host.run(&command).good();
        }
    }
}

#[test]
fn shortened_report_lists_only_port_groups_of_the_paths_own_kind() {
    const FIRST_OTHER_TAG: u16 = 100;
    let report = Command { reads: 4096, ..Command::new(&[0xa3, 0x0a, 0, 0, 0, 0, 0, 0, 0x10, 0, 0, 0]) };
    for is_floating in [false, true] {
        let (gateway, unit) = Gateway::with_ram(real_limits(), 1);
        // The groups of the other kind are optimized, and so would be preferred.
        let own_kind = (1..=20).map(|tag| PortGroup { is_floating, ..PortGroup::of_daemon(tag, true) });
        let other_kind = (FIRST_OTHER_TAG..FIRST_OTHER_TAG + 20).map(|tag| PortGroup {
            tag,
            up: true,
            daemon: 1,
            is_floating: !is_floating,
        });
        unit.scsi
            .set_port_groups(PortGroups::new(own_kind.chain(other_kind).collect(), 1, Some(1)).forwarding());
        let data = gateway.session().run(&report).good().data;
        let tags: Vec<_> =
            data[4..].chunks(12).map(|group| u16::from_be_bytes([group[2], group[3]])).collect();
        assert_eq!(tags, Vec::from_iter(1..=8));
    }
}
