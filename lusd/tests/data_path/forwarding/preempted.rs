//! A host is preempted while writes of it are on their way through another daemon.

use std::sync::atomic::Ordering::SeqCst;

use super::{Cluster, news, write};
use crate::gateway::{Gateway, OTHER_HOST, limits, until};
use crate::initiator::{Command, Initiator, pattern};
use crate::reservations::{
    PREEMPT, PREEMPT_AND_ABORT, REGISTER, REGISTRANTS_ONLY, RESERVE, conflicts, keys, out,
};

/// More than there are unit attentions to stop them.
const WRITES: u32 = 6;
/// The daemon by which they come.
const FORWARDER: usize = 1;

/// Where they are when their host is preempted.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Held {
    /// The forwarder waits for their data.
    ForData,
    /// It has all of them, and looks for the owner.
    ForTheOwner,
    /// It has sent them.
    OnTheLink,
    /// The owner has them, and has not begun.
    AtTheGate,
}

/// A host that has the disk, with key 1 on a path to each daemon, and its rival with key 2 at daemon `at`.
fn rivals(cluster: &Cluster, at: usize) -> (Vec<Initiator>, Initiator) {
    let mut paths: Vec<_> = cluster.gateways.iter().map(Gateway::session).collect();
    for path in &mut paths {
        path.run(&out(REGISTER, 0, 0, 1)).good();
    }
    paths[0].run(&out(RESERVE, REGISTRANTS_ONLY, 1, 0)).good();
    let mut rival = cluster.gateways[at].session_of(OTHER_HOST, "");
    rival.run(&out(REGISTER, 0, 0, 2)).good();
    (paths, rival)
}

/// Holds writes of `host`, does `meanwhile`, and lets them go on; gives their tags.
fn hold(cluster: &Cluster, host: &mut Initiator, held: Held, meanwhile: impl FnOnce()) -> Vec<u32> {
    let (owner, ring) = (&cluster.gateways[0], &cluster.ring);
    let submit = |host: &mut Initiator, immediate: usize| {
        let tags: Vec<u32> =
            (0..WRITES).map(|i| host.submit(&write(i * 8, i).immediate(immediate))).collect();
        host.stays_quiet();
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
            ring.down[0].store(true, SeqCst);
            let are_direct =
                || owner.service.tasks.sessions.list().iter().all(|seated| seated.nexus.via.is_none());
            until("the others have left the owner", are_direct);
            let tags = submit(host, 4096);
            meanwhile();
            ring.down[0].store(false, SeqCst);
            tags
        }
        Held::OnTheLink => {
            ring.keeps[FORWARDER].store(true, SeqCst);
            let tags = submit(host, 4096);
            until("they are sent", || ring.has_kept.load(SeqCst));
            meanwhile();
            ring.keeps[FORWARDER].store(false, SeqCst);
            tags
        }
        Held::AtTheGate => {
            let barrier = owner.runtime.block_on(cluster.units[0].gate.barrier()).unwrap();
            let tags = submit(host, 4096);
            // It comes to the owner behind them.
            host.run(&Command::test_unit_ready()).good();
            meanwhile();
            drop(barrier);
            owner.service.tasks.sessions.wake_all();
            tags
        }
    }
}

fn never_land(held: Held) {
    // The rival comes by a third daemon, where that reaches the owner.
    let at = if held == Held::ForTheOwner { 0 } else { 2 };
    for service in [PREEMPT, PREEMPT_AND_ABORT] {
        let cluster = Cluster::start(&limits());
        let (mut paths, mut rival) = rivals(&cluster, at);
        let host = &mut paths[FORWARDER];
        let tags = hold(&cluster, host, held, || {
            rival.run(&out(service, REGISTRANTS_ONLY, 2, 1)).good();
        });
        if (held, service) == (Held::AtTheGate, PREEMPT_AND_ABORT) {
            // What is aborted has no answer (TAS=0).
            assert_eq!(news(host), [(6, 0x2a, 5)], "REGISTRATIONS PREEMPTED");
            for tag in tags {
                assert_eq!(host.abort(0, tag), 0);
            }
        } else {
            let answers: Vec<_> = tags.into_iter().map(|tag| host.answer(tag)).collect();
            assert!(answers.iter().all(|answer| conflicts(answer) || answer.code().0 == 6), "{answers:?}");
            assert!(answers.iter().any(conflicts), "{answers:?}");
        }
        for path in &mut paths {
            news(path);
            assert!(conflicts(&path.run(&write(0, 1))), "service action {service}");
        }
        assert_eq!(keys(&mut rival).1, [2]);
        let data = rival.run(&Command::read(0, WRITES as u16 * 8)).good().data;
        assert!(data.iter().all(|byte| *byte == 0), "a write has landed after service action {service}");
        cluster.gateways[FORWARDER].memory_is_back();
    }
}

#[test]
fn writes_whose_data_is_not_complete_never_land() {
    never_land(Held::ForData);
}

#[test]
fn writes_that_wait_at_the_forwarder_never_land() {
    never_land(Held::ForTheOwner);
}

#[test]
fn writes_on_the_link_never_land() {
    never_land(Held::OnTheLink);
}

#[test]
fn writes_that_wait_at_the_owner_never_land() {
    never_land(Held::AtTheGate);
}

/// It is not their being held that keeps them out.
#[test]
fn the_same_writes_land_where_nobody_preempts() {
    for held in [Held::ForData, Held::ForTheOwner, Held::OnTheLink, Held::AtTheGate] {
        let cluster = Cluster::start(&limits());
        let (mut paths, mut rival) = rivals(&cluster, 0);
        let host = &mut paths[FORWARDER];
        for (tag, i) in hold(&cluster, host, held, || {}).into_iter().zip(0..) {
            host.answer(tag).good();
            assert!(rival.run(&Command::read(i * 8, 8)).good().data == pattern(i, 4096), "{held:?}");
        }
    }
}

/// Nobody can take it back from RADOS. It keeps its blocks, and lands before anything that the rival does with them.
#[test]
fn a_write_that_was_begun_never_lands_on_the_data_of_the_rival() {
    for service in [PREEMPT, PREEMPT_AND_ABORT] {
        let cluster = Cluster::start(&limits());
        let (mut paths, mut rival) = rivals(&cluster, 2);
        cluster.hang.begin(0..8 * 512);
        paths[FORWARDER].submit(&write(0, 1));
        until("it hangs", || cluster.hang.count() == 1);
        rival.run(&out(service, REGISTRANTS_ONLY, 2, 1)).good();
        let newer = rival.submit(&write(0, 2));
        rival.run(&write(8, 3)).good();
        rival.stays_quiet();
        assert_eq!(cluster.hang.count(), 1, "the newer one waits");
        cluster.end_hang(0);
        rival.answer(newer).good();
        assert!(rival.run(&Command::read(0, 8)).good().data == pattern(2, 4096), "service action {service}");
    }
}
