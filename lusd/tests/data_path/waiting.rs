//! Routine events, stalls and QoS limits only delay a command, at the owner and through a forwarder.

use std::time::Duration;

use lusd::data_path::Limits;
use lusd_block::stale::limits::STALL_BOUND;
use lusd_scsi::{AccessState, BlockSize};

use crate::atomic::compare_and_write;
use crate::clock::{self, coarsely, pass};
use crate::forwarding::Cluster;
use crate::gateway::{HOST, OTHER_HOST, limits_with};
use crate::initiator::{Command, Initiator, pattern};
use crate::reservations::{REGISTER, pr_out};
use crate::stale::BUSY;
use crate::throttle::{bandwidth, iops};

const SECOND: Duration = Duration::from_secs(1);
const STATE_CHANGED: (u8, u8, u8) = (6, 0x2a, 6);

/// Returns the limits of a real daemon's stall bound and pings.
pub(crate) fn real_limits() -> Limits {
    Limits { stall_bound: STALL_BOUND, ..limits_with(|config| config.nop_interval = SECOND) }
}

fn on_both_paths(test: impl Fn(&Cluster, Initiator)) {
    for at in [0, 1] {
        let cluster = Cluster::start(&real_limits());
        pass(SECOND / 10);
        let mut host = cluster.gateways[at].session();
        host.clear_attentions(0);
        test(&cluster, host);
    }
}

fn write(block: u32) -> Command {
    Command::write(block, &pattern(block, 512)).all_immediate()
}

/// Lets `seconds` pass while the host answers pings.
pub(crate) fn stay(host: &mut Initiator, seconds: u32) {
    for _ in 0..2 * seconds {
        coarsely(|| pass(SECOND / 2));
        host.ping();
    }
}

#[test]
fn commands_that_wait_at_the_gate_follow_their_disk_to_its_next_owner() {
    on_both_paths(|cluster, mut host| {
        let barrier = cluster.gateways[0].runtime.block_on(cluster.units[0].gate.quiesce());
        let tags: Vec<_> = (0..64).map(|block| host.submit(&write(block))).collect();
        host.assert_stays_quiet();
        cluster.hand_over(0, 2);
        drop(barrier);
        let answers: Vec<_> = tags.into_iter().map(|tag| host.answer(tag)).collect();
        let failed: Vec<_> = answers.iter().filter(|it| it.status != 0).map(|it| it.code()).collect();
        assert!(failed.is_empty() || failed == [STATE_CHANGED], "{failed:?}");
        host.clear_attentions(0);
        for (_, block) in answers.iter().zip(0..).filter(|(answer, _)| answer.status == 0) {
            assert!(host.run(&Command::read(block, 1)).good().data == write(block).data);
        }
    });
}

#[test]
fn write_that_became_late_before_a_move_gets_a_unit_attention() {
    on_both_paths(|cluster, mut host| {
        let barrier = cluster.gateways[0].runtime.block_on(cluster.units[0].gate.quiesce());
        let tags = [0, 1, 2].map(|block| host.submit(&write(block)));
        stay(&mut host, 5);
        cluster.hand_over(0, 2);
        drop(barrier);
        assert_eq!(tags.map(|tag| host.answer(tag).code()), [STATE_CHANGED; 3]);
        assert!(host.run(&Command::read(0, 3)).good().data == [0; 1536]);
        host.run(&write(0)).good();
    });
}

#[test]
fn commands_wait_at_the_gate_without_a_limit() {
    on_both_paths(|cluster, mut host| {
        let barrier = cluster.gateways[0].runtime.block_on(cluster.units[0].gate.quiesce());
        let commands = [write(1), Command::read(2, 1), compare_and_write(3, &[0; 512], &[1; 512])];
        let tags = commands.map(|command| host.submit(&command));
        stay(&mut host, 30);
        drop(barrier);
        assert_eq!(tags.map(|tag| host.answer(tag).status), [0; 3]);
    });
}

/// The writes of the first round hang in the back end. Those of the second arrive when the disk is known to hang, and
/// overlap them.
#[test]
fn session_with_one_lun_gets_no_refusal_while_its_disk_hangs() {
    on_both_paths(|cluster, mut host| {
        cluster.hang.begin(0..u64::MAX);
        let mut tags = vec![host.submit(&write(0))];
        stay(&mut host, 5);
        let data = vec![7; 512 << 10];
        tags.push(host.submit(&compare_and_write(1 << 16, &[0; 512], &[1; 512])));
        tags.extend((0..126).map(|i| host.submit(&Command::write(i % 63 * 1024, &data).immediate(64 << 10))));
        stay(&mut host, 30);
        host.assert_quiet();
        cluster.end_hang(0);
        tags.into_iter().for_each(|tag| drop(host.answer(tag).good()));
        assert!(host.run(&Command::read(0, 1024)).good().data == data);
    });
}

#[test]
fn commands_that_wait_for_an_owner_are_repeated_if_the_daemon_replaces_the_disks_state() {
    let cluster = Cluster::start(&real_limits());
    let gateway = &cluster.gateways[1];
    let mut host = gateway.session();
    drop(cluster.gateways[0].runtime.block_on(cluster.units[0].stop(AccessState::Standby)));
    let tags = [Command::read(0, 1), write(1)].map(|command| host.submit(&command));
    host.assert_stays_quiet();
    let replacement = gateway.unit_of(cluster.units[1].id, 1 << 20, BlockSize::B512, AccessState::Standby);
    gateway.publish_luns(&[(0, &replacement)]);
    assert_eq!(tags.map(|tag| host.answer(tag).code()), [STATE_CHANGED; 2]);
}

#[test]
fn changed_limits_of_a_disk_are_announced_and_end_no_waiting_command() {
    on_both_paths(|cluster, mut host| {
        let barrier = cluster.gateways[0].runtime.block_on(cluster.units[0].gate.quiesce());
        let tags = [Command::read(0, 1), write(1)].map(|command| host.submit(&command));
        pass(SECOND / 10);
        let limits = lusd_scsi::Limits { object_bytes: 1 << 20, ..Default::default() };
        cluster.units.iter().for_each(|unit| assert_eq!(unit.scsi.set_limits(limits), Ok(true)));
        drop(barrier);
        assert_eq!(tags.map(|tag| host.answer(tag).status), [0; 2]);
        assert_eq!(host.fails(&Command::test_unit_ready()), (6, 0x3f, 3), "INQUIRY DATA HAS CHANGED");
        let page = host.run(&Command { reads: 64, ..Command::new(&[0x12, 1, 0xb0, 0, 64]) }).good().data;
        assert_eq!(page[12..16], 2048u32.to_be_bytes(), "OPTIMAL TRANSFER LENGTH");
    });
}

#[test]
fn throttled_write_is_refused_only_if_its_hosts_other_path_has_used_its_blocks() {
    on_both_paths(|cluster, mut host| {
        let mut second_path = cluster.gateways[2].session_of(HOST, "");
        second_path.clear_attentions(0);
        cluster.units.iter().for_each(|unit| unit.set_limits(iops(10)));
        let tags: Vec<_> = (0..64).map(|block| host.submit(&write(block))).collect();
        stay(&mut host, 1);
        second_path.run(&Command::write(63, &[7; 512])).good();
        let statuses: Vec<_> = tags.into_iter().map(|tag| host.answer(tag).status).collect();
        assert_eq!(statuses, [&[0; 63][..], &[BUSY]].concat());
        assert!(host.run(&Command::read(63, 1)).good().data == [7; 512]);
    });
}

#[test]
fn heartbeats_and_aborts_pass_a_queue_of_large_writes_which_all_succeed() {
    on_both_paths(|cluster, mut host| {
        let mut others = [0, 2].map(|at| cluster.gateways[at].session_of(&format!("{OTHER_HOST}{at}"), ""));
        others.iter_mut().for_each(|other| other.clear_attentions(0));
        cluster.units.iter().for_each(|unit| unit.set_limits(bandwidth(8 << 20)));
        let data = vec![9; 1 << 20];
        let mut tags: Vec<_> = (1..64).map(|mib| host.submit(&Command::write(mib << 11, &data))).collect();
        assert_eq!(host.abort(0, tags.pop().unwrap()), 0);
        for tags in tags.chunks(8) {
            for (sender, block) in others.iter_mut().chain([&mut host]).zip(0..) {
                let begun = clock::now();
                sender.run(&compare_and_write(block, &[0; 512], &[0; 512])).good();
                assert!(clock::since(begun) < SECOND / 4, "heartbeat {block}: {:?}", clock::since(begun));
            }
            tags.iter().for_each(|tag| drop(host.answer(*tag).good()));
        }
        let stored = host.run(&Command::read((63 << 11) - 1, 2)).good().data;
        assert!(stored == [[9; 512], [0; 512]].concat());
    });
}

#[test]
fn late_throttled_writes_survive_other_users_and_delay_no_heartbeat_or_reservation() {
    on_both_paths(|cluster, mut host| {
        let [mut second_path, mut other] =
            [HOST, OTHER_HOST].map(|name| cluster.gateways[2].session_of(name, ""));
        cluster.units.iter().for_each(|unit| unit.set_limits(iops(10)));
        let mut tags: Vec<_> = (0..64).map(|block| host.submit(&write(block))).collect();
        stay(&mut host, 1);
        second_path.run(&Command::read(100, 1)).good();
        other.run(&Command::read(0, 64)).good();
        stay(&mut host, 3);
        let begun = clock::now();
        tags.push(host.submit(&Command::write_same(200, 8, &[1; 512])));
        host.run(&pr_out(REGISTER, 0, 0, 1)).good();
        host.run(&compare_and_write(300, &[0; 512], &[1; 512])).good();
        assert!(clock::since(begun) < SECOND / 2, "{:?}", clock::since(begun));
        tags.into_iter().for_each(|tag| drop(host.answer(tag).good()));
    });
}

#[test]
fn write_same_whose_data_arrives_after_a_move_follows_its_disk() {
    let cluster = Cluster::start(&real_limits());
    let mut host = cluster.gateways[0].session();
    host.answers_r2t = false;
    let tag = host.submit(&Command::write_same(0, 8, &[1; 512]).immediate(0));
    host.ping();
    cluster.hand_over(0, 2);
    host.clear_attentions(0);
    let r2t = host.r2ts.pop().expect("an R2T");
    host.answer_r2t(&r2t);
    host.answer(tag).good();
    assert!(host.run(&Command::read(0, 8)).good().data == [1; 4096]);
}
