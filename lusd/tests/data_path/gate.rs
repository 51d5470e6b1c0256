//! Commands at an LU's gate during a barrier, a release and a loss of ownership.

use lusd_block::gate::LuEpoch;
use lusd_scsi::{AccessState, PortGroup, PortGroups};

use crate::gateway::{Gateway, OTHER_HOST, limits};
use crate::initiator::{Command, Disconnect, pattern};

#[test]
fn barrier_blocks_io_until_it_is_released() {
    let (gateway, unit) = Gateway::with_ram(limits(), 2);
    let (mut host, mut other) = (gateway.session(), gateway.session_of(OTHER_HOST, ""));
    let barrier = gateway.runtime.block_on(unit.gate.quiesce()).unwrap();
    let data = pattern(1, 4096);
    let write = host.submit(&Command::write(0, &data).immediate(512));
    let read = host.submit(&Command::read(8, 1));
    let theirs = other.submit(&Command::read(8, 1));
    host.assert_quiet();
    other.assert_quiet();
    // Commands that do not access the medium are not blocked.
    let inquiry = Command { reads: 36, ..Command::new(&[0x12, 0, 0, 0, 36]) };
    assert_eq!(host.run(&inquiry).good().data.len(), 36);
    drop(barrier);
    gateway.service.tasks.sessions.wake_all();
    host.answer(write).good();
    host.answer(read).good();
    other.answer(theirs).good();
    assert!(other.run(&Command::read(0, 8)).good().data == data);
    assert_eq!(unit.gate.in_flight(), 0);
}

#[test]
fn read_blocked_by_a_barrier_completes_after_the_barrier_ends_without_an_explicit_wakeup() {
    let (gateway, unit) = Gateway::with_ram(limits(), 1);
    let mut host = gateway.session();
    let barrier = gateway.runtime.block_on(unit.gate.quiesce()).unwrap();
    let read = host.submit(&Command::read(8, 1));
    host.assert_quiet();
    drop(barrier);
    host.answer(read).good();
}

#[test]
fn barrier_waits_for_operations_in_flight() {
    let (gateway, unit) = Gateway::with_ram(limits(), 2);
    let mut host = gateway.session();
    // The permit simulates an operation in flight in librbd.
    let permit = unit.gate.enter(1).unwrap();
    let other = unit.clone();
    let taken = gateway.runtime.spawn(async move { other.gate.quiesce().await.is_some() });
    crate::gateway::until("the barrier blocks new operations", || {
        let entered = unit.gate.enter(0);
        entered.map(|permit| unit.gate.leave(permit)).is_err()
    });
    let read = host.submit(&Command::read(8, 1));
    host.assert_quiet();
    assert!(!taken.is_finished());
    unit.gate.leave(permit);
    assert!(gateway.runtime.block_on(taken).unwrap());
    host.answer(read).good();
}

#[test]
fn io_gets_alua_transitioning_from_when_the_daemon_releases_the_lu_until_it_serves_it_again() {
    let (gateway, unit) = Gateway::with_ram(limits(), 1);
    let mut host = gateway.session();
    let data = pattern(1, 4096);
    host.run(&Command::write(0, &data)).good();
    host.answers_r2t = false;
    let late = host.submit(&Command::write(8, &data));
    host.ping();
    let r2t = host.r2ts.pop().expect("an R2T");

    // Block a write with a barrier while the daemon stops serving the LU. The write never reaches the back end, so the
    // host gets NOT READY.
    let barrier = gateway.runtime.block_on(unit.gate.quiesce()).unwrap();
    let parked = host.submit(&Command::write(16, &data).all_immediate());
    host.assert_quiet();
    let backend =
        gateway.runtime.block_on(unit.stop(AccessState::Transitioning)).expect("the LU was being served");
    drop(barrier);
    gateway.service.tasks.sessions.wake_all();
    let transition = (2, 0x04, 0x0a);
    assert_eq!(host.answer(parked).code(), transition);
    assert_eq!(host.fails(&Command::read(0, 8)), transition);
    assert_eq!(host.fails(&Command::write(0, &pattern(2, 4096)).all_immediate()), transition);
    assert_eq!(host.fails(&Command::test_unit_ready()), transition);
    host.answer_r2t(&r2t);
    assert_eq!(host.answer(late).code(), transition);
    assert_eq!(host.report_luns(), [0]);

    unit.serve(LuEpoch(2), backend);
    host.answers_r2t = true;
    assert!(host.run(&Command::read(0, 8)).good().data == data);
    assert!(host.run(&Command::read(8, 16)).good().data == [0; 8192], "nothing that failed was written");
}

/// Commands are waiting at the gate when the map assigns their LU to another daemon. The old owner reports itself as
/// active until it releases the LU, and then fails those commands.
#[test]
fn on_handover_one_waiting_command_per_session_gets_a_unit_attention_and_the_rest_get_not_ready() {
    const GROUP: u16 = 1;
    const OTHER_GROUP: u16 = 2;
    let placed = |owner| {
        let groups = [GROUP, OTHER_GROUP].map(|tag| PortGroup::of_daemon(tag, true));
        PortGroups::new(groups.into(), GROUP, Some(owner))
    };
    let gateway = Gateway::start(limits(), 2);
    let unit = gateway.ram();
    unit.scsi.set_port_groups(placed(GROUP));
    gateway.publish_luns(&[(0, &unit)]);
    let (mut host, mut other) = (gateway.session(), gateway.session_of(OTHER_HOST, ""));
    let data = pattern(1, 4096);

    let barrier = gateway.runtime.block_on(unit.gate.quiesce()).unwrap();
    let waiting: Vec<_> =
        (0..4).map(|i| host.submit(&Command::write(i * 8, &data).all_immediate())).collect();
    let theirs = other.submit(&Command::read(0, 8));
    host.assert_quiet();
    unit.scsi.set_port_groups(placed(OTHER_GROUP));
    let report = Command { reads: 255, ..Command::new(&[0xa3, 0x0a, 0, 0, 0, 0, 0, 0, 0, 255, 0, 0]) };
    assert_eq!(host.run(&report).good().data, groups(0, 2), "the old owner is still active");
    host.assert_quiet();
    gateway.runtime.block_on(unit.stop(AccessState::Standby)).expect("the LU was being served");
    drop(barrier);
    gateway.service.tasks.sessions.wake_all();

    let (changed, moving, standby) = ((6, 0x2a, 0x06), (2, 0x04, 0x0a), (2, 0x04, 0x0b));
    let mut codes: Vec<_> = waiting.into_iter().map(|tag| host.answer(tag).code()).collect();
    codes.sort_unstable();
    assert_eq!(codes, [moving, moving, moving, changed]);
    assert_eq!(other.answer(theirs).code(), changed, "each nexus gets the unit attention");
    assert_eq!(host.run(&report).good().data, groups(2, 0));
    // New commands fail immediately with NOT READY, TARGET PORT IN STANDBY STATE.
    assert_eq!(host.fails(&Command::read(0, 8)), standby);
    assert_eq!(other.fails(&Command::write(0, &data).all_immediate()), standby);
    assert_eq!(unit.gate.in_flight(), 0);

    fn groups(own: u8, others: u8) -> Vec<u8> {
        let header = [0, 0, 0, 24];
        let group = |state, tag| [state, 0x8f, 0, tag, 0, 2, 0, 1, 0, 0, 0, tag];
        [&header[..], &group(own, GROUP as u8), &group(others, OTHER_GROUP as u8)].concat()
    }
}

/// Operations are in flight when another thread marks the LU as lost.
#[test]
fn losing_an_lu_with_a_command_in_flight_resets_the_session() {
    const COMMANDS: usize = 16;
    let (gateway, hanging) = Gateway::with_hanging(limits(), 2);
    let (mut host, mut other) = (gateway.session(), gateway.session_of(OTHER_HOST, ""));
    hanging.begin_everywhere();
    for i in 0..COMMANDS {
        host.submit(&Command::write(i as u32 * 8, &pattern(i as u32, 4096)).all_immediate());
    }
    hanging.wait_hung(COMMANDS);
    hanging.unit.lost(LuEpoch(1), false);
    hanging.end();
    assert_eq!(host.receive().err(), Some(Disconnect::Reset));
    // A session without commands in flight is not reset.
    assert_eq!(other.fails(&Command::read(0, 1)), (2, 0x04, 0x0a));
    assert!(hanging.unit.was_lost(LuEpoch(1)));
    assert_eq!(gateway.session().fails(&Command::read(0, 1)), (2, 0x04, 0x0a));
}
