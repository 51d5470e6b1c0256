//! A host is preempted while its writes are being forwarded.

use std::sync::atomic::Ordering::SeqCst;

use super::{Cluster, drain_sense_codes, write};
use crate::gateway::{Gateway, OTHER_HOST, limits, until};
use crate::initiator::{Command, Initiator, pattern};
use crate::management::TASK_ABORTED;
use crate::reservations::{
    PREEMPT, PREEMPT_AND_ABORT, REGISTER, REGISTRANTS_ONLY, RESERVE, conflicts, keys, pr_out,
};

/// The number of writes that [`hold`] delays. Each pending unit attention fails one write, so there must be enough
/// writes left over for some to get RESERVATION CONFLICT.
const WRITES: u32 = 6;
/// The daemon that forwards the writes.
const FORWARDER: usize = 1;

/// Where the writes are waiting when their host is preempted.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Held {
    /// The forwarder is waiting for Data-Out.
    ForData,
    /// The forwarder has the data and is looking up the owner.
    ForTheOwner,
    /// The writes are on the link to the owner.
    OnTheLink,
    /// The owner has received the writes, but a barrier at the LU's gate keeps them from the back end.
    AtTheGate,
}

/// Registers one host with key 1 through every daemon and lets it reserve the LU. Registers a second host with key 2
/// through daemon `at`. Returns the first host's sessions and the second host's session.
fn rivals(cluster: &Cluster, at: usize) -> (Vec<Initiator>, Initiator) {
    let mut paths: Vec<_> = cluster.gateways.iter().map(Gateway::session).collect();
    for path in &mut paths {
        path.run(&pr_out(REGISTER, 0, 0, 1)).good();
    }
    paths[0].run(&pr_out(RESERVE, REGISTRANTS_ONLY, 1, 0)).good();
    let mut rival = cluster.gateways[at].session_of(OTHER_HOST, "");
    rival.run(&pr_out(REGISTER, 0, 0, 2)).good();
    (paths, rival)
}

/// Submits writes and delays them at the forwarding stage `held` while `meanwhile` runs. Returns their task tags.
fn hold(cluster: &Cluster, host: &mut Initiator, held: Held, meanwhile: impl FnOnce()) -> Vec<u32> {
    let (owner, network) = (&cluster.gateways[0], &cluster.network);
    let submit = |host: &mut Initiator, immediate: usize| {
        let tags: Vec<u32> =
            (0..WRITES).map(|i| host.submit(&write(i * 8, i).immediate(immediate))).collect();
        host.assert_stays_quiet();
        tags
    };
    match held {
        Held::ForData => {
            host.answers_r2t = false;
            let tags = submit(host, 512);
            let r2ts = std::mem::take(&mut host.r2ts);
            assert_eq!(r2ts.len(), tags.len());
            meanwhile();
            r2ts.iter().for_each(|r2t| host.answer_r2t(r2t));
            tags
        }
        Held::ForTheOwner => {
            network.down[0].store(true, SeqCst);
            let are_direct =
                || owner.service.tasks.sessions.list().iter().all(|listed| listed.nexus.via.is_none());
            until("the owner has no peer sessions", are_direct);
            let tags = submit(host, 4096);
            meanwhile();
            network.down[0].store(false, SeqCst);
            tags
        }
        Held::OnTheLink => {
            network.delayed[FORWARDER].store(true, SeqCst);
            let tags = submit(host, 4096);
            until("the writes are on the link", || network.has_delayed.load(SeqCst));
            meanwhile();
            network.delayed[FORWARDER].store(false, SeqCst);
            tags
        }
        Held::AtTheGate => {
            let barrier = owner.runtime.block_on(cluster.units[0].gate.quiesce()).unwrap();
            let tags = submit(host, 4096);
            // This command follows the writes, so its response proves that the owner has them.
            host.run(&Command::test_unit_ready()).good();
            meanwhile();
            drop(barrier);
            owner.service.tasks.sessions.wake_all();
            tags
        }
    }
}

fn assert_preempt_discards_writes(held: Held) {
    // The preempting host logs in to daemon 2, or directly to the owner if forwarders cannot reach the owner.
    let at = if held == Held::ForTheOwner { 0 } else { 2 };
    for service in [PREEMPT, PREEMPT_AND_ABORT] {
        let cluster = Cluster::start(&limits());
        let (mut paths, mut rival) = rivals(&cluster, at);
        let host = &mut paths[FORWARDER];
        let tags = hold(&cluster, host, held, || {
            rival.run(&pr_out(service, REGISTRANTS_ONLY, 2, 1)).good();
        });
        if (held, service) == (Held::AtTheGate, PREEMPT_AND_ABORT) {
            assert_eq!(drain_sense_codes(host), [(6, 0x2a, 5)], "REGISTRATIONS PREEMPTED");
            for tag in tags {
                assert_eq!(host.answer(tag).status, TASK_ABORTED);
            }
        } else {
            let answers: Vec<_> = tags.into_iter().map(|tag| host.answer(tag)).collect();
            assert!(answers.iter().all(|answer| conflicts(answer) || answer.code().0 == 6), "{answers:?}");
            assert!(answers.iter().any(conflicts), "{answers:?}");
        }
        for path in &mut paths {
            drain_sense_codes(path);
            assert!(conflicts(&path.run(&write(0, 1))), "service action {service}");
        }
        assert_eq!(keys(&mut rival).1, [2]);
        let data = rival.run(&Command::read(0, WRITES as u16 * 8)).good().data;
        assert!(data.iter().all(|byte| *byte == 0), "a write has landed after service action {service}");
        cluster.gateways[FORWARDER].wait_memory_freed();
    }
}

#[test]
fn preempt_discards_writes_for_which_the_forwarder_awaits_data_out() {
    assert_preempt_discards_writes(Held::ForData);
}

#[test]
fn preempt_discards_writes_for_which_the_forwarder_is_looking_up_the_owner() {
    assert_preempt_discards_writes(Held::ForTheOwner);
}

#[test]
fn preempt_discards_writes_in_transit_from_the_forwarder_to_the_owner() {
    assert_preempt_discards_writes(Held::OnTheLink);
}

#[test]
fn preempt_discards_forwarded_writes_waiting_at_the_owners_gate() {
    assert_preempt_discards_writes(Held::AtTheGate);
}

/// Control case: the delay alone does not make the writes fail.
#[test]
fn writes_delayed_at_any_stage_of_forwarding_succeed_if_their_host_is_not_preempted() {
    for held in [Held::ForData, Held::ForTheOwner, Held::OnTheLink, Held::AtTheGate] {
        let cluster = Cluster::start(&limits());
        let (mut paths, mut rival) = rivals(&cluster, 0);
        let host = &mut paths[FORWARDER];
        let mut expects_attention = held == Held::ForTheOwner;
        for (tag, i) in hold(&cluster, host, held, || {}).into_iter().zip(0..) {
            let answer = host.answer(tag);
            if answer.status != 0 && std::mem::take(&mut expects_attention) {
                assert_eq!(answer.code(), (6, 0x29, 0), "the lost peer session may have missed events");
                continue;
            }
            answer.good();
            assert!(rival.run(&Command::read(i * 8, 8)).good().data == pattern(i, 4096), "{held:?}");
        }
        assert!(!expects_attention);
    }
}

/// A write in RADOS cannot be cancelled. Its blocks stay locked, so the preempting host's I/O to them waits for it.
#[test]
fn preempted_hosts_write_in_flight_cannot_overwrite_the_preempting_hosts_data() {
    for service in [PREEMPT, PREEMPT_AND_ABORT] {
        let cluster = Cluster::start(&limits());
        let (mut paths, mut rival) = rivals(&cluster, 2);
        cluster.hang.begin(0..8 * 512);
        paths[FORWARDER].submit(&write(0, 1));
        until("the write hangs", || cluster.hang.count() == 1);
        rival.run(&pr_out(service, REGISTRANTS_ONLY, 2, 1)).good();
        let newer = rival.submit(&write(0, 2));
        rival.run(&write(8, 3)).good();
        rival.assert_stays_quiet();
        assert_eq!(cluster.hang.count(), 1, "the newer write waits");
        cluster.end_hang(0);
        rival.answer(newer).good();
        assert!(rival.run(&Command::read(0, 8)).good().data == pattern(2, 4096), "service action {service}");
    }
}
