//! Tests of hosts that read their socket only during a command, such as firmware and programs on libiscsi's synchronous
//! API. Their commands must succeed after an idle period, but writes that they have abandoned must never reach the
//! disk.

use std::time::Duration;

use socket2::{SockFilter, SockRef};

use crate::clock::{coarsely, pass};
use crate::forwarding::Cluster;
use crate::gateway::{Gateway, HOST, OTHER_HOST, TARGET, until};
use crate::initiator::{Command, Initiator, pattern, tmf};
use crate::relay::Relay;
use crate::reservations::conflicts;
use crate::stale::{BUSY, SILENCE, answer_idle_pings, limits_with_pings, session_over};

const NOP_TIMEOUT: Duration = Duration::from_secs(10);
const RESERVE_6: [u8; 1] = [0x16];

/// Runs `test` on two new clusters whose ping timeout is `nop_timeout`: first with the daemon that owns the disk, and
/// then with a forwarder.
fn on_both_paths(nop_timeout: Duration, test: impl Fn(&Gateway)) {
    for at in [0, 1] {
        coarsely(|| test(&Cluster::start(&limits_with_pings(nop_timeout)).gateways[at]));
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
    let mut host = gateway.session();
    let barrier = gateway.runtime.block_on(unit.gate.barrier()).unwrap();
    pass(Duration::from_millis(2800));
    let tags = [host.submit(&writes(1)[2]), host.submit(&Command::read(8, 8))];
    host.assert_quiet();
    pass(Duration::from_secs(1));
    drop(barrier);
    for tag in tags {
        host.answer(tag).good();
    }
}

/// A ping reply does not prove that the host still wants its write: libiscsi times a command out without an abort, and
/// keeps answering pings.
#[test]
fn delayed_write_gets_busy_if_the_host_answers_pings_but_not_its_r2t() {
    on_both_paths(NOP_TIMEOUT, |gateway| {
        let relay = Relay::before(gateway.address);
        let mut host = session_over(&relay, "");
        relay.cut();
        let zero_without_data = Command::new(&[0x93, 0x01, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 8]);
        let old: Vec<_> =
            writes(1).iter().chain([&zero_without_data]).map(|write| host.submit(write)).collect();
        pass(SILENCE);
        host.answers_r2t = false;
        let [.., newer] = writes(2);
        gateway.session().run(&newer).good();
        relay.restore();
        for tag in old {
            assert_eq!(host.answer(tag).status, BUSY);
        }
        assert_eq!(host.r2ts.len(), 3, "each write with data was held");
        assert!(stored(gateway) == newer.data);
        gateway.wait_memory_freed();
    });
}

/// The host confirms a write, times it out, and writes newer data before the network delivers the confirmation.
#[test]
fn confirmed_write_gets_busy_only_if_its_own_host_has_written_through_another_session_since_the_r2t() {
    on_both_paths(NOP_TIMEOUT, |gateway| {
        let mut host = gateway.session();
        host.answers_r2t = false;
        for (writer, status) in [(HOST, BUSY), (OTHER_HOST, 0)] {
            let ([.., old], [.., newer]) = (writes(1), writes(2));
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
        pass(SILENCE);
        let tags = [host.submit(&writes(1)[2]), host.submit(&Command::new(&RESERVE_6))];
        // The target checks with an R2T and a ping that the host still wants these commands. Abort both commands before
        // answering.
        for abort in tags.map(|tag| host.submit_tmf(tmf::ABORT_TASK, 0, tag)) {
            assert_eq!(host.tmf_answer(abort), 0);
        }
        host.assert_stays_quiet();
        assert!(stored(gateway) == [0; 4096]);
    });
}

#[test]
fn reserve_6_after_an_idle_period_succeeds_only_if_the_host_answers_a_ping() {
    on_both_paths(NOP_TIMEOUT, |gateway| {
        let (mut host, mut other) = (gateway.session(), gateway.session_of(OTHER_HOST, ""));
        for (kept_pings, status) in [(Some(Vec::new()), BUSY), (None, 0)] {
            host.kept_pings = kept_pings;
            pass(SILENCE);
            assert_eq!(host.run(&Command::new(&RESERVE_6)).status, status);
            assert_eq!(conflicts(&other.run(&Command::read(0, 8))), status == 0);
        }
    });
}

/// After a network outage, even an answered R2T does not make a write safe: the host may be about to time the write
/// out.
#[test]
fn writes_get_busy_after_packet_loss_longer_than_the_stall_bound_but_reads_succeed() {
    on_both_paths(Duration::from_secs(3600), |gateway| {
        let mut host = gateway.session();
        host.kept_pings = Some(Vec::new());
        lose_segments(&host);
        pass(SILENCE);
        SockRef::from(&host.stream).detach_filter().unwrap();
        // Wait for the target's retransmitted ping, so that TCP has recovered before the host sends its writes.
        host.stream.peek(&mut [0]).unwrap();
        let read = host.submit(&Command::read(0, 8));
        for tag in writes(1).map(|write| host.submit(&write)) {
            assert_eq!(host.answer(tag).status, BUSY);
        }
        host.answer(read).good();
        pass(SILENCE);
        assert_eq!(
            host.run(&writes(2)[2]).status,
            BUSY,
            "the rest of the old input may arrive after another silence"
        );
        assert!(stored(gateway) == [0; 4096]);
    });
}

#[test]
fn idle_connection_stays_open_without_ping_replies_until_tcp_stops_responding() {
    let (gateway, _) = Gateway::with_ram(limits_with_pings(NOP_TIMEOUT), 1);
    let mut host = gateway.session();
    pass(SILENCE);
    host.assert_stays_quiet();
    host.kept_pings = Some(Vec::new());
    coarsely(|| pass(3 * NOP_TIMEOUT));
    host.run(&writes(1)[2]).good();
    assert_eq!(host.kept_pings.take().unwrap().len(), 2, "pings do not pile up in the host's socket");
    // Cut the network after the host's TCP has acknowledged the last ping, so that only TCP keepalive can detect the
    // cut.
    pass(SILENCE);
    lose_segments(&host);
    wait_closed(&gateway);
}

#[test]
fn target_closes_the_connection_if_a_host_sends_a_write_and_then_answers_no_r2t_or_ping() {
    let (gateway, _) = Gateway::with_ram(limits_with_pings(NOP_TIMEOUT), 1);
    let mut host = gateway.session();
    pass(SILENCE);
    host.assert_stays_quiet();
    host.submit(&writes(1)[0]);
    wait_closed(&gateway);
}

#[test]
fn host_that_stops_answering_idle_pings_loses_its_session_and_its_reserve_6() {
    let (gateway, _) = Gateway::with_ram(limits_with_pings(NOP_TIMEOUT), 1);
    let mut host = gateway.session();
    host.run(&Command::new(&RESERVE_6)).good();
    answer_idle_pings(&mut host);
    wait_closed(&gateway);
    until("the reservation is released", || {
        let mut other = gateway.connect();
        other.login(OTHER_HOST, TARGET, "").expect("login");
        // Try the read up to twice, because a new session's first command fails with the POWER ON unit attention.
        (0..2).any(|_| other.run(&Command::read(0, 8)).status == 0)
    });
}

/// A synchronous libiscsi call may answer an old ping just before it sends its command. The target must not conclude
/// that this host answers pings while idle.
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

/// Once a host has had several commands in flight at once, the target assumes that the host also reads its socket while
/// idle. If that host later leaves pings unanswered, the target therefore assumes a network outage.
#[test]
fn write_after_a_long_silence_gets_busy_if_the_host_has_sent_concurrent_commands_before() {
    let (gateway, unit) = Gateway::with_ram(limits_with_pings(NOP_TIMEOUT), 1);
    let mut host = gateway.session();
    let barrier = gateway.runtime.block_on(unit.gate.barrier()).unwrap();
    let tags = [0, 8].map(|lba| host.submit(&Command::read(lba, 8)));
    pass(Duration::from_millis(600));
    drop(barrier);
    for tag in tags {
        host.answer(tag).good();
    }
    coarsely(|| pass(SILENCE));
    assert_eq!(host.run(&writes(1)[2]).status, BUSY);
}
