//! Reservations between hosts: conflicts, unit attentions, and the effect on commands in flight.

use lusd_scsi::AccessState;

use crate::gateway::{Gateway, HOST, OTHER_HOST, TARGET, TEST_TIMEOUT, limits, until};
use crate::initiator::{Answer, Command, Disconnect, Initiator, Pdu, pattern, tmf};
use crate::management::{TASK_ABORTED, clear_tas, select_no_tas};

const CONFLICT: u8 = 0x18;
pub(crate) const REGISTER: u8 = 0;
pub(crate) const RESERVE: u8 = 1;
pub(crate) const RELEASE: u8 = 2;
pub(crate) const CLEAR: u8 = 3;
pub(crate) const PREEMPT: u8 = 4;
pub(crate) const PREEMPT_AND_ABORT: u8 = 5;

const WRITE_EXCLUSIVE: u8 = 1;
pub(crate) const EXCLUSIVE_ACCESS: u8 = 3;
pub(crate) const REGISTRANTS_ONLY: u8 = 5;

/// Builds a PERSISTENT RESERVE OUT with service action `service` and reservation type `kind`. `key` is the sender's
/// current key, and `new_key` is the key to register or preempt.
pub(crate) fn pr_out(service: u8, kind: u8, key: u64, new_key: u64) -> Command {
    let mut data = [&key.to_be_bytes()[..], &new_key.to_be_bytes()].concat();
    data.resize(24, 0);
    Command { data, ..Command::new(&[0x5f, service, kind, 0, 0, 0, 0, 0, 24, 0]) }
}

pub(crate) fn read_keys() -> Command {
    Command { reads: 256, ..Command::new(&[0x5e, 0, 0, 0, 0, 0, 0, 1, 0, 0]) }
}

/// Sends READ KEYS, and returns the reservation generation counter and the registered keys.
pub(crate) fn keys(host: &mut Initiator) -> (u32, Vec<u64>) {
    let data = host.run(&read_keys()).good().data;
    let keys = data[8..].chunks_exact(8).map(|key| u64::from_be_bytes(key.try_into().unwrap()));
    (u32::from_be_bytes(data[..4].try_into().unwrap()), keys.collect())
}

pub(crate) fn conflicts(answer: &Answer) -> bool {
    answer.status == CONFLICT && !answer.sense.is_empty()
}

fn write(lba: u32) -> Command {
    Command::write(lba, &pattern(lba, 4096)).all_immediate()
}

/// Two hosts that are registered with keys 1 and 2.
fn two_registered_hosts(gateway: &Gateway) -> (Initiator, Initiator) {
    let (mut host, mut other) = (gateway.session(), gateway.session_of(OTHER_HOST, ""));
    host.run(&pr_out(REGISTER, 0, 0, 1)).good();
    other.run(&pr_out(REGISTER, 0, 0, 2)).good();
    (host, other)
}

/// Submits a command without its data, and returns the R2T.
pub(crate) fn submit_until_r2t(host: &mut Initiator, command: &Command) -> Pdu {
    host.answers_r2t = false;
    host.submit(command);
    host.ping();
    host.r2ts.pop().expect("an R2T")
}

#[test]
fn a_reservation_keeps_others_from_writing_until_it_is_released() {
    let (gateway, _) = Gateway::with_ram(limits(), 2);
    let (mut host, mut other) = two_registered_hosts(&gateway);
    let mut stranger = gateway.session_of("iqn.2026-11.io.lus:stranger", "");
    assert_eq!(keys(&mut stranger), (2, vec![1, 2]));
    host.run(&pr_out(RESERVE, REGISTRANTS_ONLY, 1, 0)).good();
    assert!(conflicts(&stranger.run(&write(0))));
    assert!(conflicts(&stranger.run(&pr_out(RESERVE, REGISTRANTS_ONLY, 1, 0))));
    stranger.run(&Command::read(0, 8)).good();
    other.run(&write(8)).good();
    host.run(&write(16)).good();
    host.run(&pr_out(RELEASE, REGISTRANTS_ONLY, 1, 0)).good();
    assert_eq!(other.fails(&Command::test_unit_ready()), (6, 0x2a, 0x04));
    stranger.run(&write(0)).good();
    host.run(&pr_out(RESERVE, EXCLUSIVE_ACCESS, 1, 0)).good();
    for initiator in [&mut other, &mut stranger] {
        assert!(conflicts(&initiator.run(&Command::read(0, 8))));
        initiator.run(&Command::test_unit_ready()).good();
    }
    other.run(&pr_out(CLEAR, 0, 2, 0)).good();
    assert_eq!(host.fails(&Command::test_unit_ready()), (6, 0x2a, 0x03));
    assert_eq!(keys(&mut host), (3, vec![]));
    stranger.run(&write(0)).good();
}

#[test]
fn write_conflicts_with_a_reservation_made_while_it_waited_for_data() {
    let (gateway, _) = Gateway::with_ram(limits(), 2);
    let (mut host, mut other) = two_registered_hosts(&gateway);
    let r2t = submit_until_r2t(&mut other, &Command::write(0, &pattern(1, 4096)));
    host.run(&pr_out(RESERVE, WRITE_EXCLUSIVE, 1, 0)).good();
    other.answer_r2t(&r2t);
    assert!(conflicts(&other.answer(r2t.tag())));
    assert!(host.run(&Command::read(0, 8)).good().data == [0; 4096]);
    gateway.wait_memory_freed();
}

/// Stalls the processing of reservation commands by blocking the thread of `gateway.runtime`. Send a message on the
/// returned channel to unblock the thread.
pub(crate) fn block_reservation_task(gateway: &Gateway) -> std::sync::mpsc::SyncSender<()> {
    let (resume, busy) = std::sync::mpsc::sync_channel(1);
    let (began, is_busy) = std::sync::mpsc::sync_channel(1);
    gateway.runtime.spawn(async move {
        began.send(()).unwrap();
        busy.recv()
    });
    // Wait until the spawned task occupies the thread. Until then, a reservation command could still be processed.
    is_busy.recv_timeout(TEST_TIMEOUT).expect("the blocking task starts");
    resume
}

/// One host reserves the LU while another host's write hangs in the back end. That write later completes with GOOD, but
/// must not overwrite the reserving host's newer data.
#[test]
fn host_can_reserve_an_lu_while_another_hosts_write_hangs_in_the_back_end() {
    for spc2 in [false, true] {
        let (gateway, hanging) = Gateway::with_hanging(limits(), 2);
        let (mut host, mut other) = (gateway.session(), gateway.session_of(OTHER_HOST, ""));
        let task = hanging.write(&mut other, 8);
        if spc2 {
            host.run(&Command::new(&[0x16])).good();
        } else {
            host.run(&pr_out(REGISTER, 0, 0, 1)).good();
            host.run(&pr_out(RESERVE, WRITE_EXCLUSIVE, 1, 0)).good();
        }
        assert!(conflicts(&other.run(&write(64))));
        hanging.assert_range_locked(&mut host, 8);
        other.answer(task).good();
        gateway.wait_memory_freed();
    }
}

#[test]
fn preempt_and_abort_aborts_the_preempted_hosts_commands() {
    let (gateway, _) = Gateway::with_ram(limits(), 2);
    let (mut host, mut other) = two_registered_hosts(&gateway);
    clear_tas(&mut host, &mut [&mut other]);
    other.run(&pr_out(RESERVE, WRITE_EXCLUSIVE, 2, 0)).good();
    other.answers_r2t = false;
    other.submit(&Command::write(0, &pattern(1, 4096)));
    other.submit(&Command { data: vec![0; 24], ..Command::new(&[0x42, 0, 0, 0, 0, 0, 0, 0, 24, 0]) });
    other.ping();
    let r2ts: Vec<_> = other.r2ts.drain(..).collect();
    assert_eq!(r2ts.len(), 2);
    host.run(&pr_out(PREEMPT_AND_ABORT, WRITE_EXCLUSIVE, 1, 2)).good();
    for r2t in &r2ts {
        other.answer_r2t(r2t);
    }
    // The aborted WRITE and UNMAP get no response, because the TAS (task aborted status) bit is clear. The preempting
    // host now holds the reservation.
    other.assert_stays_quiet();
    assert_eq!(other.fails(&Command::test_unit_ready()), (6, 0x2a, 0x05));
    assert!(conflicts(&other.run(&write(8))));
    assert!(host.run(&Command::read(0, 8)).good().data == [0; 4096]);
    host.run(&write(16)).good();
    assert_eq!(keys(&mut host), (3, vec![1]));
    gateway.wait_memory_freed();
}

/// With the TAS (task aborted status) bit set, commands aborted by PREEMPT AND ABORT get the status TASK ABORTED
/// instead of no response (SPC-4 5.13.11.2.6).
#[test]
fn with_tas_preempt_and_abort_returns_task_aborted() {
    let (gateway, hanging) = Gateway::with_hanging(limits(), 2);
    let (mut host, mut other) = two_registered_hosts(&gateway);
    let hangs = hanging.write(&mut other, 8);
    let write = submit_until_r2t(&mut other, &Command::write(0, &pattern(1, 4096)));
    host.run(&pr_out(PREEMPT_AND_ABORT, 0, 1, 2)).good();
    assert_eq!(other.answer(hangs).status, TASK_ABORTED, "the status does not wait for RADOS");
    hanging.end();
    other.answer_r2t(&write);
    assert_eq!(other.answer(write.tag()).status, TASK_ABORTED);
    assert_eq!(other.fails(&Command::test_unit_ready()), (6, 0x2a, 0x05));
    assert_eq!(keys(&mut host), (3, vec![1]));
    gateway.wait_memory_freed();
}

#[test]
fn preempt_without_abort_lets_pending_commands_complete() {
    let (gateway, _) = Gateway::with_ram(limits(), 2);
    let (mut host, mut other) = two_registered_hosts(&gateway);
    let r2t = submit_until_r2t(&mut other, &Command::write(0, &pattern(1, 4096)));
    host.run(&pr_out(PREEMPT, 0, 1, 2)).good();
    other.answer_r2t(&r2t);
    other.answer(r2t.tag()).good();
    assert_eq!(other.fails(&Command::test_unit_ready()), (6, 0x2a, 0x05));
    assert_eq!(keys(&mut host), (3, vec![1]));
}

#[test]
fn persistent_reservation_survives_logout_and_applies_only_to_the_same_isid() {
    let (gateway, _) = Gateway::with_ram(limits(), 2);
    let (mut host, mut other) = two_registered_hosts(&gateway);
    host.run(&pr_out(RESERVE, EXCLUSIVE_ACCESS, 1, 0)).good();
    let isid = host.isid;
    host.logout();
    assert!(conflicts(&other.run(&Command::read(0, 8))), "the reservation survives the logout");
    // A session of the same host with another ISID is a different initiator port, so it does not hold the reservation.
    let mut elsewhere = gateway.session();
    assert!(conflicts(&elsewhere.run(&Command::read(0, 8))));
    assert!(conflicts(&elsewhere.run(&pr_out(RELEASE, EXCLUSIVE_ACCESS, 1, 0))));
    let mut again = gateway.connect();
    again.isid = isid;
    again.login(HOST, TARGET, "").unwrap();
    again.clear_attentions(0);
    again.run(&write(0)).good();
    again.run(&pr_out(RELEASE, EXCLUSIVE_ACCESS, 1, 0)).good();
    other.run(&Command::read(0, 8)).good();
}

#[test]
fn reserve_6_is_released_by_logout_disconnect_and_resets_but_persistent_keys_remain() {
    let (gateway, _) = Gateway::with_ram(limits(), 2);
    let (mut host, mut other) = (gateway.session(), gateway.session_of(OTHER_HOST, ""));
    let reserve = Command::new(&[0x16]);
    let release = Command::new(&[0x17]);
    host.run(&reserve).good();
    assert!(conflicts(&other.run(&reserve)) && conflicts(&other.run(&Command::test_unit_ready())));
    other.run(&release).good();
    assert!(conflicts(&other.run(&Command::test_unit_ready())));
    host.run(&release).good();
    other.run(&reserve).good();
    assert!(conflicts(&host.run(&Command::read(0, 8))));
    other.logout();
    host.run(&Command::read(0, 8)).good();
    for function in [tmf::LOGICAL_UNIT_RESET, tmf::TARGET_WARM_RESET] {
        let mut third = gateway.session_of(OTHER_HOST, "");
        third.run(&reserve).good();
        assert_eq!(host.tmf(function, 0), 0);
        host.clear_attentions(0);
        host.run(&write(0)).good();
    }
    // I_T NEXUS RESET releases a RESERVE (6) reservation. The session stays logged in, and persistent reservations
    // remain.
    let mut third = gateway.session_of(OTHER_HOST, "iSCSIProtocolLevel=2\0");
    third.run(&reserve).good();
    assert!(conflicts(&host.run(&write(0))));
    assert_eq!(third.tmf(tmf::I_T_NEXUS_RESET, 0), 0);
    host.run(&write(0)).good();
    assert_eq!(third.fails(&Command::test_unit_ready()), (6, 0x29, 0x07));
    // I_T NEXUS RESET also cancels a RESERVE (6) that is still queued.
    let resume = block_reservation_task(&gateway);
    third.submit(&reserve);
    third.assert_quiet();
    assert_eq!(third.tmf(tmf::I_T_NEXUS_RESET, 0), 0);
    resume.send(()).unwrap();
    host.run(&pr_out(REGISTER, 0, 0, 0)).good();
    host.run(&write(0)).good();
    third.clear_attentions(0);
    third.run(&pr_out(REGISTER, 0, 0, 9)).good();
    third.run(&pr_out(RESERVE, EXCLUSIVE_ACCESS, 9, 0)).good();
    assert_eq!(third.tmf(tmf::I_T_NEXUS_RESET, 0), 0);
    assert!(conflicts(&host.run(&write(0))));
    third.clear_attentions(0);
    third.run(&pr_out(CLEAR, 0, 9, 0)).good();
    host.clear_attentions(0);
    // A lost connection releases the reservation.
    let mut broken = gateway.session_of(OTHER_HOST, "");
    broken.run(&reserve).good();
    broken.finish();
    assert_eq!(broken.end(), Disconnect::Closed);
    until("the nexus is lost", || !conflicts(&host_reads(&gateway)));
    // Registrations survive a reset.
    host.run(&pr_out(REGISTER, 0, 0, 7)).good();
    assert_eq!(host.tmf(tmf::LOGICAL_UNIT_RESET, 0), 0);
    host.clear_attentions(0);
    assert_eq!(keys(&mut host), (3, vec![7]));
}

fn host_reads(gateway: &Gateway) -> Answer {
    gateway.session().run(&Command::read(0, 8))
}

#[test]
fn queued_reservation_command_is_dropped_when_its_session_ends() {
    let (gateway, _) = Gateway::with_ram(limits(), 2);
    let (mut host, mut other) = two_registered_hosts(&gateway);
    let resume = block_reservation_task(&gateway);
    let reserve = host.submit(&pr_out(RESERVE, WRITE_EXCLUSIVE, 1, 0));
    host.assert_stays_quiet();
    other.submit(&Command { immediate: 24, ..pr_out(CLEAR, 0, 2, 0) });
    other.ping();
    let sessions = gateway.service.tasks.sessions.connections();
    drop(other);
    until("the session is gone", || gateway.service.tasks.sessions.connections() < sessions);
    resume.send(()).unwrap();
    host.answer(reserve).good();
    assert_eq!(keys(&mut host), (2, vec![1, 2]));
}

/// A daemon may have lost ownership of the LU without knowing it, so its cached reservations may be stale. READ KEYS
/// responses and RESERVATION CONFLICT statuses must therefore wait for the task that processes the LU's reservations.
#[test]
fn read_keys_and_conflict_responses_are_delayed_while_the_reservation_thread_is_blocked() {
    let (gateway, _) = Gateway::with_ram(limits(), 2);
    let (mut host, mut other) = two_registered_hosts(&gateway);
    host.run(&pr_out(RESERVE, WRITE_EXCLUSIVE, 1, 0)).good();
    let resume = block_reservation_task(&gateway);
    let (report, refused) = (other.submit(&read_keys()), other.submit(&write(0)));
    other.assert_stays_quiet();
    host.run(&write(0)).good();
    resume.send(()).unwrap();
    assert_eq!(other.answer(report).good().data.len(), 24);
    assert!(conflicts(&other.answer(refused)));
    gateway.wait_memory_freed();
}

#[test]
fn mode_select_and_resets_complete_only_after_the_reservation_task_has_stored_them() {
    let (gateway, _) = Gateway::with_ram(limits(), 2);
    let mut host = gateway.session();
    let resume = block_reservation_task(&gateway);
    let select = host.submit(&select_no_tas());
    host.assert_stays_quiet();
    resume.send(()).unwrap();
    host.answer(select).good();
    for function in [tmf::LOGICAL_UNIT_RESET, tmf::TARGET_WARM_RESET] {
        let resume = block_reservation_task(&gateway);
        let reset = host.submit_tmf(function, 0, u32::MAX);
        host.assert_stays_quiet();
        resume.send(()).unwrap();
        assert_eq!(host.tmf_answer(reset), 0);
    }
}

#[test]
fn reservation_commands_fail_on_a_standby_lu() {
    let (gateway, unit) = Gateway::with_ram(limits(), 2);
    let (mut host, mut other) = two_registered_hosts(&gateway);
    let r2t = submit_until_r2t(&mut host, &pr_out(RESERVE, WRITE_EXCLUSIVE, 1, 0));
    gateway.runtime.block_on(unit.stop(AccessState::Standby));
    host.answer_r2t(&r2t);
    assert_eq!(host.answer(r2t.tag()).code(), (2, 0x04, 0x0a));
    let standby = (2, 0x04, 0x0b);
    assert_eq!(
        other.fails(&Command { reads: 8, ..Command::new(&[0x5e, 0, 0, 0, 0, 0, 0, 0, 8, 0]) }),
        standby
    );
    assert_eq!(other.fails(&pr_out(REGISTER, 0, 2, 0)), standby);
}
