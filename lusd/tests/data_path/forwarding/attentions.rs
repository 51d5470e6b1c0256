//! After an LU handover, each session gets exactly one unit attention, even if the forwarder and the new owner both
//! have one pending for that session. An abort loses none.

use std::sync::atomic::Ordering::SeqCst;

use super::{Cluster, DAEMONS, drain_sense_codes, write};
use crate::gateway::{HOST, OTHER_HOST, TARGET, limits, until};
use crate::initiator::{Command, pattern, tmf};

const STATE_CHANGED: (u8, u8, u8) = (6, 0x2a, 6);

#[test]
fn write_interrupted_by_a_handover_gets_one_unit_attention_and_its_retry_succeeds() {
    for at in 0..DAEMONS {
        let cluster = Cluster::start(&limits());
        let mut host = cluster.gateways[at].session();
        host.answers_r2t = false;
        for (from, to) in [(0, 1), (1, 0), (0, 1), (1, 2)] {
            let tag = host.submit(&Command::write(0, &pattern(1, 1024)));
            host.assert_quiet();
            cluster.hand_over(from, to);
            let r2t = host.r2ts.pop().expect("an R2T");
            host.answer_r2t(&r2t);
            assert_eq!(host.answer(tag).code(), STATE_CHANGED, "at {at}, from {from} to {to}");
            host.run(&write(0, 2)).good();
        }
    }
}

/// A handover's unit attention makes the host reread the ALUA states, so the forwarder must not report it while it
/// still has the old states.
#[test]
fn handover_unit_attention_waits_until_the_forwarder_has_the_new_alua_states() {
    let cluster = Cluster::start(&limits());
    let mut host = cluster.gateways[1].session();
    let stopped =
        cluster.gateways[0].runtime.block_on(cluster.units[0].stop(lusd_scsi::AccessState::Standby));
    cluster.units[2].serve(cluster.next_epoch(), stopped.unwrap());
    host.run(&write(0, 1)).good();
    assert!(host.run(&Command::read(0, 8)).good().data == pattern(1, 4096));
    cluster.place(2);
    assert_eq!(drain_sense_codes(&mut host), [STATE_CHANGED]);
}

#[test]
fn request_sense_returns_the_handover_unit_attention_only_once() {
    let cluster = Cluster::start(&limits());
    let mut host = cluster.gateways[1].session();
    cluster.hand_over(0, 2);
    for expected in [STATE_CHANGED, (0, 0, 0)] {
        let sense = host.run(&Command { reads: 18, ..Command::new(&[0x03, 0, 0, 0, 18]) }).good().data;
        assert_eq!((sense[2], sense[12], sense[13]), expected);
    }
}

#[test]
fn returning_lu_keeps_a_forwarded_hosts_unit_attention_only_if_no_other_owner_got_it() {
    for is_handed_over in [true, false] {
        let cluster = Cluster::start(&limits());
        let (mut host, lu) = (cluster.gateways[1].session(), &cluster.units[0].scsi);
        lu.raise(lusd_scsi::UnitAttention::RegistrationsPreempted, None);
        if is_handed_over {
            lu.take_handover_state();
        } else {
            lu.discard_handover_state();
        }
        lu.restore_handover_state(lusd_scsi::HandoverState::default());
        assert_eq!(drain_sense_codes(&mut host).contains(&(6, 0x2a, 5)), !is_handed_over);
    }
}

#[test]
fn only_one_of_several_commands_after_login_gets_the_power_on_unit_attention() {
    let cluster = Cluster::start(&limits());
    let mut host = cluster.gateways[1].connect();
    host.login(HOST, TARGET, "").expect("login");
    let answers = [(); 4].map(|()| host.submit(&Command::test_unit_ready())).map(|tag| host.answer(tag));
    let refused: Vec<_> =
        answers.iter().filter(|answer| answer.status != 0).map(|answer| answer.code()).collect();
    assert_eq!(refused, [(6, 0x29, 0)]);
}

#[test]
fn cold_reset_at_the_owner_gives_a_forwarded_host_the_power_on_unit_attention() {
    let cluster = Cluster::start(&limits());
    let mut host = cluster.gateways[1].session();
    let mut other = cluster.gateways[0].session_of(OTHER_HOST, "");
    assert_eq!(other.tmf(tmf::TARGET_COLD_RESET, 0), 0);
    assert_eq!(host.run(&Command::test_unit_ready()).code(), (6, 0x29, 0));
}

/// The write takes the unit attention when it arrives, but its response must wait for the unsolicited data.
#[test]
fn unit_attention_stays_pending_if_its_write_is_aborted_before_its_data() {
    for at in [0, 1] {
        let cluster = Cluster::start(&limits());
        let mut host = cluster.gateways[at].session_of(HOST, "InitialR2T=No\0");
        assert_eq!(cluster.gateways[0].session_of(OTHER_HOST, "").tmf(tmf::LOGICAL_UNIT_RESET, 0), 0);
        let partial = Command { immediate: 512, unsolicited: 3584, ..Command::write(0, &pattern(1, 4096)) };
        let tag = host.submit_without_unsolicited(&partial);
        host.assert_quiet();
        host.abort(0, tag);
        assert_eq!(drain_sense_codes(&mut host), [(6, 0x29, 3)], "at {at}");
    }
}

#[test]
fn unit_attention_stays_pending_if_the_owners_response_crosses_an_abort() {
    let request_sense = Command { reads: 18, ..Command::new(&[0x03, 0, 0, 0, 18]) };
    for command in [write(0, 1), request_sense] {
        let cluster = Cluster::start(&limits());
        let mut host = cluster.gateways[1].session();
        cluster.units[0].scsi.set_capacity_bytes(32 << 20);
        cluster.delay_forwarding(1, true);
        let tag = host.submit(&command);
        until("the command is on the link", || cluster.network.has_delayed.load(SeqCst));
        let abort = host.submit_tmf(tmf::ABORT_TASK, 0, tag);
        host.ping();
        cluster.delay_forwarding(1, false);
        assert_eq!(host.tmf_answer(abort), 0);
        assert!(host.is_outstanding(tag));
        assert_eq!(drain_sense_codes(&mut host), [(6, 0x2a, 9)], "CAPACITY DATA HAS CHANGED");
    }
}
