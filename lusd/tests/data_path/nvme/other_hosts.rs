//! Behaviour of SPDK, FreeBSD and boot firmware that Linux does not show.

use std::time::Duration;

use lus_load::nvme::connection::{Controller, Parameters};
use lus_load::nvme::field;
use lus_load::nvme::request::{Request, op};
use lusd_scsi::AccessState;
use lusd_tasks::forward::PARTITION_TIMEOUT;
use socket2::{SockFilter, SockRef};

use super::host::{Host, OPTIMIZED, read, read_until_closed, status, write};
use super::{FORWARDER, Fabric, HOST, OTHER_HOST, OWNER, parameters};
use crate::clock;
use crate::gateway::lun;
use crate::throttle::iops;

const CHANGED_NAMESPACES_LOG: u8 = 0x04;

fn blocks(host: &mut Host, nsid: u32) -> u64 {
    field(&host.admin(Request::identify(0, nsid)).data, 0, 8)
}

#[test]
fn idle_queue_can_close_and_its_id_can_be_used_again_at_once() {
    let fabric = Fabric::start();
    for daemon in [OWNER, FORWARDER] {
        let mut host = fabric.host(daemon);
        for round in 0..40 {
            host.good(write(0, &[round; 512]));
            let mut queue = host.controller.connect_queue(fabric.socket(daemon), 2, 8).unwrap();
            assert_eq!(queue.execute_ok(read(0, 1)).unwrap().data, [round; 512]);
        }
    }
}

#[test]
fn idle_queue_can_close_under_a_qos_limit() {
    let fabric = Fabric::start();
    fabric.cluster.units[OWNER].set_limits(iops(1000));
    let mut host = fabric.host(OWNER);
    for _ in 0..3 {
        let mut queue = host.controller.connect_queue(fabric.socket(OWNER), 2, 8).unwrap();
        queue.execute_ok(read(0, 1)).unwrap();
    }
    host.good(write(0, &[1; 512]));
}

#[test]
fn host_that_opens_queues_on_demand_gets_more_than_the_usual_limit() {
    let fabric = Fabric::start();
    let mut controller = Controller::connect(fabric.socket(FORWARDER), parameters(HOST)).unwrap();
    assert_eq!([4, 256, 1024].map(|wanted| controller.request_queues(wanted).unwrap()), [4, 8, 128]);
    let open = |id| controller.connect_queue(fabric.socket(FORWARDER), id, 8).unwrap();
    for queue in &mut Vec::from_iter((109..=128).map(open)) {
        queue.execute_ok(read(0, 1)).unwrap();
    }
}

#[test]
fn controller_serves_again_after_a_reset_and_its_earlier_write_cannot_follow() {
    const CC: u32 = 0x14;
    for daemon in [OWNER, FORWARDER] {
        let fabric = Fabric::start();
        let mut host = fabric.host(daemon);
        fabric.hang_write(&mut host);
        host.admin(Request::set_property(CC, 0x46_0000));
        read_until_closed(&host.io.stream);
        host.admin(Request::set_property(CC, 0x46_0001));
        host.controller.enable_events().unwrap();
        host.io = host.controller.connect_queue(fabric.socket(daemon), 1, 8).unwrap();
        fabric.assert_waits_for_hung_write(&mut host);
        clock::coarsely(|| clock::pass(Duration::from_secs(6)));
        assert_eq!(host.ana_state() == OPTIMIZED, daemon == OWNER);
        drop(host.controller);
        read_until_closed(&host.io.stream);
    }
}

#[test]
fn large_erases_clear_exactly_their_blocks_or_none() {
    const CAPACITY_BLOCKS: u64 = 64 << 11;
    let zero = |lba| Request::blocks(op::WRITE_ZEROES, 1, lba, 1 << 16);
    let deallocate = |lba: u64| {
        let range = (u128::from(lba) << 64 | 1 << 48).to_le_bytes();
        Request::new(op::DATASET_MANAGEMENT, 1).dword(10, 16).dword(11, 4).writing(range.repeat(17))
    };
    let fabric = Fabric::start();
    for daemon in [OWNER, FORWARDER] {
        let mut host = fabric.host(daemon);
        for erase in [zero, deallocate] {
            for lba in [6, 6 + (1 << 16)] {
                host.good(write(lba, &[1; 1024]));
            }
            for lba in [CAPACITY_BLOCKS - 0xffff, u64::MAX] {
                assert_eq!(host.run(erase(lba)).status, status::LBA_OUT_OF_RANGE);
            }
            host.good(erase(7));
            host.assert_reads(6, &[[1; 512], [0; 512]].concat());
            host.assert_reads(6 + (1 << 16), &[[0; 512], [1; 512]].concat());
        }
    }
}

#[test]
fn reused_namespace_id_appears_to_a_host_that_reads_only_the_changed_list() {
    let mut fabric = Fabric::start();
    let mut host = fabric.host(OWNER);
    host.good(write(0, &[1; 512]));
    fabric.namespaces.remove(0);
    fabric.publish(|_| {});
    for is_active in [false, true] {
        assert_eq!(field(&host.wait_for_event(CHANGED_NAMESPACES_LOG), 0, 4), 1);
        assert_eq!(blocks(&mut host, 1) > 0, is_active);
    }
    host.assert_reads(0, &[0; 512]);
}

#[test]
fn identify_of_an_unready_namespace_waits_and_then_reports_it_as_inactive() {
    let fabric = Fabric::start();
    fabric.publish(|target| {
        target.luns.remove(&lun(1));
        target.unready.insert(String::new(), [lun(1)].into());
    });
    let mut early = fabric.host(OWNER);
    assert_eq!(clock::coarsely(|| blocks(&mut early, 1)), 0);
    early.admin(Request::identify(3, 1));

    let mut late = fabric.other_host(OWNER);
    let id = late.controller.admin.queue.submit(Request::identify(0, 1));
    late.controller.keep_alive().unwrap();
    fabric.publish(|_| {});
    late.wait_for_event(CHANGED_NAMESPACES_LOG);
    assert!(field(&late.controller.admin.take_response(id).unwrap().data, 0, 8) > 0);
    early.wait_for_event(CHANGED_NAMESPACES_LOG);
    assert!(blocks(&mut early, 1) > 0);
}

#[test]
fn host_without_ana_loses_its_controller_instead_of_getting_a_path_error() {
    let fabric = Fabric::start();
    let mut host = fabric.host(OWNER);
    host.admin(Request::set_feature(0x0b, 1 << 8));
    let cluster = &fabric.cluster;
    drop(cluster.gateways[OWNER].runtime.block_on(cluster.units[OWNER].stop(AccessState::Standby)));
    cluster.report_partition(true);
    host.submit(write(0, &[1; 512]));
    clock::coarsely(|| clock::pass(2 * PARTITION_TIMEOUT));
    assert!(read_until_closed(&host.io.stream).is_empty());
}

#[test]
fn controller_without_keep_alive_does_not_expire() {
    let fabric = Fabric::start();
    let mut host = Host::connect(&fabric, OWNER, Parameters { kato: Duration::ZERO, ..parameters(HOST) });
    clock::coarsely(|| clock::pass(Duration::from_secs(125)));
    host.good(write(0, &[1; 512]));
}

/// TCP's probes use real time, so this test takes 15 s.
#[test]
fn controller_with_a_long_keep_alive_timeout_ends_once_its_host_is_dead() {
    /// The classic BPF instruction `ret #0`, which discards every packet.
    const DISCARD: SockFilter = SockFilter::new(0x06, 0, 0, 0);
    let fabric = Fabric::with_limits(|limits| limits.nvme.send_timeout = Duration::from_secs(1));
    let kato = Duration::from_millis(u32::MAX.into());
    let [dead, mut idle] =
        [HOST, OTHER_HOST].map(|host| Host::connect(&fabric, OWNER, Parameters { kato, ..parameters(host) }));
    // Only the admin queue dies, so that the I/O queue can show the end of the controller.
    SockRef::from(&dead.controller.admin.stream).attach_filter(&[DISCARD]).unwrap();
    let paused = clock::pause();
    read_until_closed(&dead.io.stream);
    drop(paused);
    idle.good(write(0, &[1; 512]));
}

#[test]
fn reservation_persistence_is_on_for_each_namespace() {
    const GET_FEATURES: u8 = 0x0a;
    let fabric = Fabric::start();
    let mut host = fabric.host(OWNER);
    assert_eq!(host.admin(Request::new(GET_FEATURES, 1).dword(10, 0x83)).result, 1);
    for (nsid, value, expected) in [(1, 1, 0), (u32::MAX, 1, 0), (1, 0, 0x10e), (3, 1, 0x002)] {
        let request = Request::set_feature(0x83, value).dword(1, nsid);
        assert_eq!(host.controller.admin.execute(request).unwrap().status, expected);
    }
}
