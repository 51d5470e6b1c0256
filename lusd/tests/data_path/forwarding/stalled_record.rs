//! Commands that need the LU's record wait while it hangs, at the owner and through a forwarder.

use std::sync::atomic::Ordering::SeqCst;
use std::time::Duration;

use super::{Cluster, write};
use crate::clock;
use crate::gateway::{HOST, OTHER_HOST, limits};
use crate::initiator::Initiator;
use crate::management::select_no_tas;
use crate::reservations::{
    REGISTER, REGISTRANTS_ONLY, RESERVE, block_reservation_task, keys, pr_out, read_keys,
};
use crate::stale::BUSY;
use crate::waiting::{real_limits, stay};

/// Returns a session at daemon `at` that holds the reservation with the key 1.
fn holder(cluster: &Cluster, at: usize) -> Initiator {
    let mut host = cluster.gateways[at].session();
    host.run(&pr_out(REGISTER, 0, 0, 1)).good();
    host.run(&pr_out(RESERVE, REGISTRANTS_ONLY, 1, 0)).good();
    host
}

/// With `limits`, only the waiting commands cause pings.
#[test]
fn reservation_commands_and_mode_select_wait_and_keep_their_order() {
    for (at, limits) in [(0, limits()), (1, limits()), (1, real_limits())] {
        let cluster = Cluster::start(&limits);
        let (mut host, mut second_path) = (holder(&cluster, at), cluster.gateways[2].session());
        let resume = block_reservation_task(&cluster.gateways[0]);
        let commands = [
            read_keys(),
            pr_out(RESERVE, REGISTRANTS_ONLY, 1, 0),
            pr_out(REGISTER, 0, 1, 1),
            pr_out(REGISTER, 0, 1, 2),
        ];
        let tags = commands.map(|command| host.submit(&command));
        stay(&mut host, 1);
        let report = second_path.submit(&read_keys());
        stay(&mut host, 1);
        let select = host.submit(&select_no_tas());
        stay(&mut host, 30);
        resume.send(()).unwrap();
        assert_eq!(tags.map(|tag| host.answer(tag).status), [0; 4], "at daemon {at}");
        host.answer(select).good();
        assert_eq!(second_path.answer(report).good().data[8..], 2u64.to_be_bytes());
    }
}

#[test]
fn silent_host_can_repeat_its_reservation_but_not_change_it_after_another_session_has_written() {
    for (at, writer) in [(0, HOST), (0, OTHER_HOST), (1, HOST), (1, OTHER_HOST)] {
        let cluster = Cluster::start(&real_limits());
        let (mut host, mut other) = (holder(&cluster, at), cluster.gateways[0].session_of(writer, ""));
        other.run(&pr_out(REGISTER, 0, 0, 7)).good();
        let resume = block_reservation_task(&cluster.gateways[0]);
        let commands =
            [pr_out(RESERVE, REGISTRANTS_ONLY, 1, 0), pr_out(REGISTER, 0, 1, 1), pr_out(REGISTER, 0, 1, 2)];
        let tags = commands.map(|command| host.submit(&command.all_immediate()));
        stay(&mut other, 5);
        other.run(&write(0, 1)).good();
        resume.send(()).unwrap();
        assert_eq!(keys(&mut other).1, [1, 7], "at daemon {at}");
        assert_eq!(tags.map(|tag| host.answer(tag).status), [0, 0, BUSY], "at daemon {at}");
    }
}

#[test]
fn aborted_reservation_change_never_starts_even_if_its_forwarder_is_cut_off() {
    for (at, is_cut) in [(0, false), (1, false), (1, true)] {
        let cluster = Cluster::start(&real_limits());
        let (mut other, mut host) = (cluster.gateways[0].session_of(OTHER_HOST, ""), holder(&cluster, at));
        let resume = block_reservation_task(&cluster.gateways[0]);
        let tag = host.submit(&pr_out(REGISTER, 0, 1, 2));
        stay(&mut host, 5);
        cluster.network.cut.store(is_cut, SeqCst);
        assert_eq!(clock::coarsely(|| host.abort(0, tag)), 0);
        clock::pass(clock::STEP);
        resume.send(()).unwrap();
        clock::pass(Duration::from_millis(100));
        assert_eq!(keys(&mut other).1, [1], "at daemon {at}");
        cluster.network.cut.store(false, SeqCst);
    }
}
