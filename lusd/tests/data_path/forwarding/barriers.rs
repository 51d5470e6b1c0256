//! Barriers against commands that wait, at the owner and at a forwarder. The simulations cover their combinations.

use std::sync::Arc;
use std::sync::atomic::Ordering::SeqCst;

use lusd_block::lu::Unit;
use lusd_block::stale::limits::PEER_RELEASE_TIMEOUT;
use lusd_scsi::AccessState;
use lusd_tasks::refusal::Refusal;

use super::{Cluster, drain_sense_codes, fail_over_after, write};
use crate::clock;
use crate::copy::copy;
use crate::gateway::{HOST, OTHER_HOST, limits, until};
use crate::initiator::{Command, Initiator, op, pattern, tmf};
use crate::management::{REJECTED, TASK_ABORTED};
use crate::reservations::{
    PREEMPT_AND_ABORT, REGISTER, REGISTRANTS_ONLY, RESERVE, block_reservation_task, conflicts, keys, pr_out,
    submit_until_r2t,
};

const WRITES: u32 = 4;
/// The owner's path, and a forwarder's.
const PATHS: [usize; 2] = [0, 1];

/// Submits writes, and sends their data only after `meanwhile`. Asserts that all fail and none lands.
#[track_caller]
fn assert_waiting_writes_end(
    cluster: &Cluster,
    host: &mut Initiator,
    meanwhile: impl FnOnce(&mut Initiator),
) {
    host.answers_r2t = false;
    let tags: Vec<u32> = (0..WRITES).map(|i| host.submit(&write(i * 8, i + 1).immediate(512))).collect();
    host.assert_stays_quiet();
    let r2ts = std::mem::take(&mut host.r2ts);
    host.answers_r2t = true;
    meanwhile(host);
    for r2t in &r2ts {
        // A write that has its status already needs no data.
        if host.is_outstanding(r2t.tag()) {
            host.answer_r2t(r2t);
        }
    }
    for tag in tags {
        assert_ne!(host.answer(tag).status, 0);
    }
    let mut reader = cluster.gateways[2].session_of("iqn.2026-11.io.lus:reader", "");
    assert!(reader.run(&Command::read(0, WRITES as u16 * 8)).good().data.iter().all(|byte| *byte == 0));
    drain_sense_codes(host);
    host.run(&write(0, 9)).good();
}

/// Changes the disk's restrictions at each daemon, and waits until its connections enforce them. No command
/// arrives at the time of the change.
fn restrict(cluster: &Cluster, read_only: bool, is_withdrawn: bool) {
    clock::pass(clock::STEP);
    for (unit, gateway) in cluster.units.iter().zip(&cluster.gateways) {
        assert!(unit.restrict(read_only, is_withdrawn));
        gateway.service.block.note_change();
        gateway.runtime.block_on(gateway.service.tasks.until_view_enforced());
    }
    clock::pass(clock::STEP);
}

#[test]
fn preempt_and_abort_ends_waiting_writes_although_their_host_registers_again() {
    for path in PATHS {
        let cluster = Cluster::start(&limits());
        let (mut host, mut rival) =
            (cluster.gateways[path].session(), cluster.gateways[0].session_of(OTHER_HOST, ""));
        host.run(&pr_out(REGISTER, 0, 0, 1)).good();
        host.run(&pr_out(RESERVE, REGISTRANTS_ONLY, 1, 0)).good();
        rival.run(&pr_out(REGISTER, 0, 0, 2)).good();
        assert_waiting_writes_end(&cluster, &mut host, |host| {
            rival.run(&pr_out(PREEMPT_AND_ABORT, REGISTRANTS_ONLY, 2, 1)).good();
            assert_eq!(drain_sense_codes(host), [(6, 0x2a, 5)]);
            host.run(&pr_out(REGISTER, 0, 0, 1)).good();
        });
        assert_eq!(cluster.gateways[0].service.tasks.refusals.count(Refusal::Aborted), u64::from(WRITES));
    }
}

#[test]
fn reset_ends_waiting_writes_and_is_reported_once() {
    for path in PATHS {
        let cluster = Cluster::start(&limits());
        let (mut host, mut rival) =
            (cluster.gateways[path].session(), cluster.gateways[2].session_of(OTHER_HOST, ""));
        assert_waiting_writes_end(&cluster, &mut host, |host| {
            assert_eq!(rival.tmf(tmf::LOGICAL_UNIT_RESET, 0), 0);
            assert_eq!(drain_sense_codes(host), [(6, 0x29, 3)]);
        });
    }
}

#[test]
fn waiting_writes_end_if_their_disk_was_read_only_or_out_of_service_meanwhile() {
    for (path, is_withdrawn) in PATHS.into_iter().flat_map(|path| [(path, false), (path, true)]) {
        let cluster = Cluster::start(&limits());
        let mut host = cluster.gateways[path].session();
        assert_waiting_writes_end(&cluster, &mut host, |_| {
            for is_on in [true, false] {
                restrict(&cluster, is_on && !is_withdrawn, is_on && is_withdrawn);
            }
        });
    }
}

#[test]
fn writes_that_reach_a_forwarder_without_access_get_busy_when_it_is_back() {
    for is_withdrawn in [false, true] {
        let cluster = Cluster::start(&limits());
        let mut host = cluster.gateways[1].session();
        restrict(&cluster, !is_withdrawn, is_withdrawn);
        assert_waiting_writes_end(&cluster, &mut host, |_| restrict(&cluster, false, false));
        assert_eq!(cluster.gateways[1].service.tasks.refusals.count(Refusal::Remapped), u64::from(WRITES));
    }
}

#[test]
fn copy_that_reaches_a_forwarder_without_access_does_not_start_when_it_is_back() {
    let cluster = Cluster::start(&limits());
    let mut host = cluster.gateways[1].session();
    host.run(&write(0, 1)).good();
    restrict(&cluster, true, false);
    let command = copy(&[&cluster.units[1], &cluster.units[1]], &[(8, 0, 8)]).immediate(0);
    let r2t = submit_until_r2t(&mut host, &command);
    restrict(&cluster, false, false);
    drain_sense_codes(&mut host);
    host.answer_r2t(&r2t);
    assert_ne!(host.answer(r2t.tag()).status, 0);
    assert_eq!(host.run(&Command::read(8, 8)).good().data, [0; 4096]);
    host.answers_r2t = true;
    host.run(&command).good();
}

#[test]
fn commands_directly_behind_a_reset_follow_it_and_get_a_status() {
    for path in PATHS {
        let cluster = Cluster::start(&limits());
        let mut host = cluster.gateways[path].session();
        let reset = host.submit_tmf(tmf::LOGICAL_UNIT_RESET, 0, u32::MAX);
        let tags: Vec<u32> = (0..WRITES).map(|i| host.submit(&write(i * 8, i))).collect();
        let response = host.expect_pdu(op::TASK_MANAGEMENT_RESPONSE);
        assert_eq!((response.tag(), response.header[2]), (reset, 0));
        let answers: Vec<_> = tags.into_iter().map(|tag| host.answer(tag)).collect();
        assert_eq!(answers[0].code(), (6, 0x29, 3), "{answers:?}");
        assert!(answers[1..].iter().all(|answer| [0, TASK_ABORTED].contains(&answer.status)), "{answers:?}");
    }
}

#[test]
fn target_reset_and_its_aborts_reach_an_owner_with_more_disks_than_it_accepts_functions() {
    let mut cluster = Cluster::start(&limits());
    (0..48).for_each(|_| drop(cluster.add_disk(0)));
    let mut host = cluster.gateways[1].session();
    cluster.hang.begin(0..u64::MAX);
    (0..48).for_each(|i| _ = host.submit(&Command::write(i * 8, &pattern(i, 4096)).all_immediate()));
    host.assert_stays_quiet();
    assert_eq!(host.tmf(tmf::TARGET_WARM_RESET, 0), 0);
    assert_eq!(host.fails(&Command::test_unit_ready().on(48)), (6, 0x29, 3));
    cluster.end_hang(0);
}

#[test]
fn reset_that_the_owner_cannot_store_completes_and_is_reported_after_a_handover() {
    for path in PATHS {
        let cluster = Cluster::start(&limits());
        let (mut host, mut rival) =
            (cluster.gateways[2].session(), cluster.gateways[path].session_of(OTHER_HOST, ""));
        let resume = block_reservation_task(&cluster.gateways[0]);
        assert_eq!(clock::coarsely(|| rival.tmf(tmf::LOGICAL_UNIT_RESET, 0)), 0);
        let known = |at: usize| cluster.units[at].barriers.report().last_reset;
        assert!(known(0) > 0 && [known(1), known(2)] == [known(0); 2]);
        resume.send(()).unwrap();
        cluster.hand_over(0, 1);
        let codes = drain_sense_codes(&mut host);
        assert!(codes.contains(&(6, 0x29, 3)), "{codes:?}");
    }
}

#[test]
fn reset_that_the_owner_can_neither_store_nor_announce_is_rejected_and_not_repeated() {
    let cluster = Cluster::start(&limits());
    cluster.delay_forwarding(0, true);
    let mut host = cluster.gateways[1].session();
    let (resume, before) = (block_reservation_task(&cluster.gateways[0]), cluster.units[0].barriers.last());
    assert_eq!(clock::coarsely(|| host.tmf(tmf::LOGICAL_UNIT_RESET, 0)), REJECTED);
    cluster.delay_forwarding(0, false);
    resume.send(()).unwrap();
    assert_eq!(cluster.units[0].barriers.last(), before.max(1 << 32) + 1);
}

#[test]
fn reset_that_releases_a_reserve_needs_the_record() {
    let cluster = Cluster::start(&limits());
    let mut host = cluster.gateways[0].session();
    host.run(&Command::new(&[0x16])).good();
    let resume = block_reservation_task(&cluster.gateways[0]);
    assert_eq!(clock::coarsely(|| host.tmf(tmf::LOGICAL_UNIT_RESET, 0)), REJECTED);
    resume.send(()).unwrap();
}

#[test]
fn reset_that_a_new_owner_delays_completes_after_a_second_failover() {
    let cluster = Cluster::start(&limits());
    let mut host = cluster.gateways[1].session();
    cluster.units[0].barriers.note_owner_change();
    let reset = host.submit_tmf(tmf::LOGICAL_UNIT_RESET, 0, u32::MAX);
    clock::coarsely(|| clock::pass(PEER_RELEASE_TIMEOUT * 3 / 4));
    cluster.network.down[0].store(true, SeqCst);
    fail_over_after(&cluster, || clock::coarsely(|| clock::pass(PEER_RELEASE_TIMEOUT / 2)));
    assert_eq!(host.tmf_answer(reset), 0);
    assert!(cluster.units[2].barriers.report().last_reset > 0);
}

#[test]
fn other_path_sees_that_a_preempted_key_is_gone_only_when_the_barrier_is_complete() {
    for repeats in [false, true] {
        let cluster = Cluster::start(&limits());
        let mut victim = cluster.gateways[0].session();
        let [mut first, mut second] = PATHS.map(|path| cluster.gateways[path].session_of(OTHER_HOST, ""));
        for (host, key) in [(&mut victim, 1), (&mut first, 2), (&mut second, 2)] {
            host.run(&pr_out(REGISTER, 0, 0, key)).good();
        }
        let (moved, preempt) =
            (clock::now(), pr_out(PREEMPT_AND_ABORT, REGISTRANTS_ONLY, 2, 1).all_immediate());
        cluster.units[0].barriers.note_owner_change();
        assert_eq!(keys(&mut second).1.len(), 3);
        assert!(clock::since(moved) < PEER_RELEASE_TIMEOUT / 4, "a move alone delays no report");
        let tag = first.submit(&preempt);
        until("the key is removed", || cluster.units[0].scsi.reservations().registrations.len() == 2);
        if repeats {
            assert!(conflicts(&clock::coarsely(|| second.run(&preempt))));
        } else {
            assert_eq!(clock::coarsely(|| keys(&mut second)).1, [2, 2]);
        }
        assert!(clock::since(moved) >= PEER_RELEASE_TIMEOUT, "repeats: {repeats}");
        first.answer(tag).good();
    }
}

#[test]
fn manual_lists_each_reason_for_a_refusal() {
    let page = include_str!("../../../../doc/troubleshooting.md");
    for (name, _, description) in Refusal::ALL.iter().map(|reason| reason.row()) {
        let row = page.lines().find(|line| line.starts_with(&format!("| `{name}` |")));
        assert!(row.is_some_and(|row| row.contains(description)), "{name}: {description}");
    }
}

/// Changes the write protection of a disk at some daemons.
fn protect(cluster: &Cluster, units: &[Arc<Unit>], daemons: &[usize], is_read_only: bool) {
    clock::pass(clock::STEP);
    for &at in daemons {
        let gateway = &cluster.gateways[at];
        units[at].restrict(is_read_only, false);
        gateway.service.block.note_change();
        gateway.runtime.block_on(gateway.service.tasks.until_view_enforced());
    }
    clock::pass(clock::STEP);
}

#[test]
fn change_that_reaches_a_forwarder_without_access_fails_although_the_owner_sees_it_back_first() {
    // The change writes to disk 1. `Some` is the disk that a copy is sent to.
    for sent_to in [None, Some(0), Some(1)] {
        for daemons in [&[0, 2][..], &[0, 1, 2]] {
            let mut cluster = Cluster::start(&limits());
            let second = cluster.add_disk(0);
            let mut host = cluster.gateways[1].session();
            host.run(&write(0, 1)).good();
            protect(&cluster, &second, &[0, 1, 2], true);
            let copied = |lun| copy(&[&cluster.units[1], &second[1]], &[(8, 0, 8)]).on(lun);
            let command = sent_to.map_or_else(|| write(8, 1).on(1), copied).immediate(0);
            let r2t = submit_until_r2t(&mut host, &command);
            protect(&cluster, &second, daemons, false);
            cluster.gateways[1].service.tasks.sessions.wake_all();
            host.clear_attentions(0);
            host.clear_attentions(1);
            host.answer_r2t(&r2t);
            assert_ne!(host.answer(r2t.tag()).status, 0, "{sent_to:?} {daemons:?}");
            assert!(host.run(&Command::read(8, 8).on(1)).good().data == [0; 4096]);
            protect(&cluster, &second, &[1], false);
            host.answers_r2t = true;
            host.clear_attentions(1);
            host.run(&command).good();
        }
    }
}

#[test]
fn copy_that_starts_while_its_remote_destination_is_read_only_does_not_write_when_access_is_back() {
    let mut cluster = Cluster::start(&limits());
    let second = cluster.add_disk(1);
    let mut host = cluster.gateways[0].session();
    host.run(&write(0, 1)).good();
    protect(&cluster, &second, &[0, 1, 2], true);
    let held = cluster.gateways[0].runtime.block_on(cluster.units[0].gate.quiesce());
    let tag = host.submit(&copy(&[&cluster.units[0], &second[0]], &[(8, 0, 8)]));
    host.ping();
    protect(&cluster, &second, &[0, 1, 2], false);
    drop(held);
    assert_ne!(host.answer(tag).status, 0);
    host.clear_attentions(1);
    assert!(host.run(&Command::read(8, 8).on(1)).good().data == [0; 4096]);
}

#[test]
fn i_t_nexus_reset_releases_a_reserve_at_its_owner_and_is_reported_once() {
    for path in PATHS {
        let mut cluster = Cluster::start(&limits());
        let unserved = cluster.add_disk(2);
        let mut host = cluster.gateways[path].session_of(HOST, "iSCSIProtocolLevel=2\0");
        let mut rival = cluster.gateways[2].session_of(OTHER_HOST, "");
        // A disk without an owner must not fail the function.
        drop(cluster.gateways[2].runtime.block_on(unserved[2].stop(AccessState::Standby)));
        for next_owner in [None, Some(2)] {
            host.run(&Command::new(&[0x16])).good();
            if let Some(next) = next_owner {
                cluster.units[next].scsi.restore_handover_state(cluster.units[0].scsi.take_handover_state());
                cluster.hand_over(0, next);
                while !conflicts(&rival.run(&Command::test_unit_ready())) {}
            }
            assert!(conflicts(&rival.run(&write(0, 1))));
            assert_eq!(host.tmf(tmf::I_T_NEXUS_RESET, 0), 0);
            rival.run(&write(0, 1)).good();
            let codes = drain_sense_codes(&mut host);
            assert_eq!(codes.iter().filter(|code| code.1 == 0x29).collect::<Vec<_>>(), [&(6, 0x29, 7)]);
        }
    }
}
