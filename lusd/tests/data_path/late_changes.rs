//! The rule against stale writes, at the owner and through a forwarder. A host that is merely late must be served, but a
//! change that its host has given up must never follow a newer command.

use std::time::Duration;

use socket2::{SockFilter, SockRef};

use lusd_block::memory::ConnectionMemory;

use crate::clock::{coarsely, pass};
use crate::forwarding::Cluster;
use crate::gateway::{Gateway, HOST, OTHER_HOST, TARGET, until};
use crate::initiator::{Command, Initiator, pattern, tmf};
use crate::relay::Relay;
use crate::reservations::conflicts;
use crate::stale::{BUSY, MOMENT, SILENCE, limits_with_pings, session_over};

const NOP_TIMEOUT: Duration = Duration::from_secs(10);
const RESERVE_6: [u8; 1] = [0x16];

/// Runs `test` on two new clusters whose ping timeout is `nop_timeout`: first with the daemon that owns the disk, and
/// then with a forwarder.
fn on_both_paths(nop_timeout: Duration, test: impl Fn(&Gateway)) {
    for at in [0, 1] {
        let cluster = Cluster::start(&limits_with_pings(nop_timeout));
        pass(MOMENT);
        coarsely(|| test(&cluster.gateways[at]));
    }
}

/// Returns three writes of the first 4 KiB, with none, some and all of the data sent as immediate data.
fn writes(seed: u32) -> [Command; 3] {
    [0, 512, 4096]
        .map(|immediate| Command::write(0, &pattern(seed + immediate as u32, 4096)).immediate(immediate))
}

fn stored(gateway: &Gateway) -> Vec<u8> {
    let mut other = gateway.session_of(OTHER_HOST, "");
    let data = other.run(&Command::read(0, 8)).good().data;
    other.logout();
    data
}

fn wait_closed(gateway: &Gateway) {
    coarsely(|| until("the connection is closed", || gateway.service.tasks.sessions.connections() == 0));
}

/// Makes the host's TCP drop every incoming segment.
fn lose_segments(host: &Initiator) {
    const BPF_RET_K: u16 = 0x06;
    SockRef::from(&host.stream).attach_filter(&[SockFilter::new(BPF_RET_K, 0, 0, 0)]).unwrap();
}

#[test]
fn writes_after_an_idle_period_succeed_whether_the_host_answers_pings_late_or_never() {
    on_both_paths(NOP_TIMEOUT, |gateway| {
        for (seed, kept_pings) in [(1, None), (2, Some(Vec::new()))] {
            pass(MOMENT);
            let mut host = gateway.session_of(OTHER_HOST, "InitialR2T=No\0");
            host.kept_pings = kept_pings;
            let unsolicited =
                Command { unsolicited: 3584, ..Command::write(0, &pattern(9, 4096)).immediate(512) };
            for write in writes(seed).into_iter().chain([unsolicited]) {
                pass(SILENCE);
                host.run(&write).good();
                assert!(host.run(&Command::read(0, 8)).good().data == write.data);
            }
        }
    });
}

#[test]
fn commands_do_not_get_busy_if_host_idle_time_and_gate_wait_are_each_below_the_stall_bound() {
    let (gateway, unit) = Gateway::with_ram(limits_with_pings(NOP_TIMEOUT), 1);
    pass(MOMENT);
    let mut host = gateway.session();
    let barrier = gateway.runtime.block_on(unit.gate.quiesce()).unwrap();
    pass(Duration::from_millis(2800));
    let tags = [host.submit(&writes(1)[2]), host.submit(&Command::read(8, 8))];
    host.assert_quiet();
    pass(Duration::from_secs(1));
    drop(barrier);
    for tag in tags {
        host.answer(tag).good();
    }
}

/// libiscsi times a command out without an abort, and keeps answering pings. VirtualBox notices a refusal only by its
/// sense data.
#[test]
fn delayed_changes_are_refused_with_sense_data_if_their_host_has_used_another_session() {
    on_both_paths(NOP_TIMEOUT, |gateway| {
        let relay = Relay::before(gateway.address);
        let mut host = session_over(&relay, "");
        relay.cut();
        let zero_without_data = Command::new(&[0x93, 0x01, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 8]);
        let ([.., write], [.., newer]) = (writes(1), writes(2));
        let old = [write, zero_without_data, Command::new(&RESERVE_6)].map(|change| host.submit(&change));
        pass(SILENCE);
        gateway.session().run(&newer).good();
        relay.restore();
        for tag in old {
            let answer = host.answer(tag);
            assert_eq!((answer.status, answer.sense.is_empty()), (BUSY, false));
        }
        assert!(stored(gateway) == newer.data);
        host.run(&writes(3)[2]).good();
        gateway.wait_memory_freed();
    });
}

#[test]
fn late_write_with_immediate_data_gets_no_r2t() {
    on_both_paths(NOP_TIMEOUT, |gateway| {
        let mut host = gateway.session();
        host.answers_r2t = false;
        stored(gateway);
        pass(SILENCE);
        host.run(&writes(1)[2]).good();
        assert!(host.r2ts.is_empty());
    });
}

#[test]
fn read_does_not_overtake_a_held_write_of_its_session_on_the_same_blocks() {
    on_both_paths(NOP_TIMEOUT, |gateway| {
        let mut host = gateway.session();
        stored(gateway);
        pass(SILENCE);
        let [.., write] = writes(1);
        let tags = [host.submit(&write), host.submit(&Command::read(0, 8))];
        host.answer(tags[0]).good();
        assert!(host.answer(tags[1]).good().data == write.data);
    });
}

#[test]
fn late_write_that_runs_locks_its_blocks_at_once() {
    let (gateway, hanging) = Gateway::with_hanging(limits_with_pings(NOP_TIMEOUT), 2);
    pass(MOMENT);
    let mut host = gateway.session();
    pass(SILENCE);
    let mut other = gateway.session_of(OTHER_HOST, "");
    let old = hanging.write(&mut host, 8);
    hanging.assert_range_locked(&mut other, 8);
    host.answer(old).good();
}

/// The host confirms a write, times it out, and writes newer data before the network delivers the confirmation.
#[test]
fn confirmed_write_gets_busy_only_if_its_own_host_has_written_through_another_session_since_the_r2t() {
    on_both_paths(NOP_TIMEOUT, |gateway| {
        let mut host = gateway.session();
        host.answers_r2t = false;
        for (writer, status) in [(HOST, BUSY), (OTHER_HOST, 0)] {
            let ([old, ..], [.., newer]) = (writes(1), writes(2));
            pass(SILENCE);
            let tag = host.submit(&old);
            // The R2T precedes the reply to this ping.
            host.ping();
            let mut second = gateway.session_of(writer, "");
            second.run(&newer).good();
            second.logout();
            let r2t = host.r2ts.remove(0);
            host.answer_r2t(&r2t);
            assert_eq!(host.answer(tag).status, status);
            assert!(stored(gateway) == if status == BUSY { newer.data } else { old.data });
        }
    });
}

#[test]
fn abort_task_cancels_a_write_and_a_reserve_6_sent_after_a_long_idle_period() {
    on_both_paths(NOP_TIMEOUT, |gateway| {
        let mut host = gateway.session();
        stored(gateway);
        pass(SILENCE);
        let tags = [host.submit(&writes(1)[2]), host.submit(&Command::new(&RESERVE_6))];
        // The target checks with a ping that the host still wants these commands. Abort both commands before
        // answering.
        host.kept_pings = Some(Vec::new());
        pass(MOMENT);
        for abort in tags.map(|tag| host.submit_tmf(tmf::ABORT_TASK, 0, tag)) {
            assert_eq!(host.tmf_answer(abort), 0);
        }
        host.assert_stays_quiet();
        assert!(stored(gateway) == [0; 4096]);
    });
}

#[test]
fn late_reserve_6_of_a_shared_disk_succeeds_only_if_the_host_answers_a_ping() {
    on_both_paths(NOP_TIMEOUT, |gateway| {
        let (mut host, mut other) = (gateway.session(), gateway.session_of(OTHER_HOST, ""));
        for (kept_pings, status) in [(Some(Vec::new()), BUSY), (None, 0)] {
            host.kept_pings = kept_pings;
            stored(gateway);
            pass(SILENCE);
            assert_eq!(host.run(&Command::new(&RESERVE_6)).status, status);
            assert_eq!(conflicts(&other.run(&Command::read(0, 8))), status == 0);
        }
    });
}

#[test]
fn idle_connection_stays_open_without_ping_replies_until_tcp_stops_responding() {
    let (gateway, _) = Gateway::with_ram(limits_with_pings(NOP_TIMEOUT), 1);
    pass(MOMENT);
    let mut host = gateway.session();
    pass(SILENCE);
    host.assert_stays_quiet();
    host.kept_pings = Some(Vec::new());
    coarsely(|| pass(3 * NOP_TIMEOUT));
    host.run(&writes(1)[2]).good();
    assert!(host.kept_pings.take().unwrap().len() <= 2, "pings do not pile up in the host's socket");
    lose_segments(&host);
    wait_closed(&gateway);
}

#[test]
fn target_closes_the_connection_if_a_host_sends_a_write_and_then_answers_no_r2t_or_ping() {
    let (gateway, _) = Gateway::with_ram(limits_with_pings(NOP_TIMEOUT), 1);
    pass(MOMENT);
    let mut host = gateway.session();
    pass(SILENCE);
    host.assert_stays_quiet();
    host.submit(&writes(1)[0]);
    wait_closed(&gateway);
}

#[test]
fn host_that_is_cut_off_loses_its_session_and_its_reserve_6() {
    let (gateway, _) = Gateway::with_ram(limits_with_pings(NOP_TIMEOUT), 1);
    pass(MOMENT);
    let mut host = gateway.session();
    host.run(&Command::new(&RESERVE_6)).good();
    lose_segments(&host);
    wait_closed(&gateway);
    until("the reservation is released", || {
        let mut other = gateway.connect();
        other.login(OTHER_HOST, TARGET, "").expect("login");
        // Try the read up to twice, because a new session's first command fails with the POWER ON unit attention.
        (0..2).any(|_| other.run(&Command::read(0, 8)).status == 0)
    });
}

/// A synchronous libiscsi call may answer an old ping just before it sends its command.
#[test]
fn write_after_an_idle_period_succeeds_if_the_host_answers_pings_only_when_it_sends_a_command() {
    on_both_paths(NOP_TIMEOUT, |gateway| {
        let mut host = gateway.session();
        for _ in 0..4 {
            let ping = host.receive().expect("a ping");
            host.answer_ping(&ping);
            host.run(&Command::read(0, 8)).good();
        }
        pass(SILENCE);
        host.run(&writes(1)[2]).good();
    });
}

/// The host gives the first write up without an abort, while that write waits for its buffer with all of its data.
#[test]
fn newer_write_does_not_overtake_a_late_one_that_waits_for_memory() {
    const LEN: usize = 128 << 10;
    let (gateway, _) = Gateway::with_ram(
        crate::waiting::real_limits().with(|limits| {
            limits.buffers.total = 8 << 20;
            limits.buffers.reserves_credit = false;
        }),
        1,
    );
    crate::clock::pass(MOMENT);
    let mut host = gateway.session_of(HOST, "FirstBurstLength=131072\0");
    let share = || ConnectionMemory::new(gateway.service.tasks.memory.clone(), usize::MAX).of(None).clone();
    let mut held = Vec::from_iter(std::iter::from_fn(|| share().try_charge(LEN)));
    held.extend(share().try_reserve(0));
    let old = host.submit(&Command::write(0, &vec![1; LEN]).all_immediate());
    crate::waiting::stay(&mut host, 6);
    let newer = host.submit(&Command::write(0, &[2; 512]).all_immediate());
    host.assert_stays_quiet();
    drop(held);
    assert_eq!([old, newer].map(|tag| host.answer(tag).status), [0; 2]);
    assert!(host.run(&Command::read(0, 1)).good().data == [2; 512]);
}
