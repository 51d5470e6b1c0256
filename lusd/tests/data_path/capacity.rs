//! READ CAPACITY on a daemon that does not own the LU. The command triggers a refresh of the cached image size.

use lusd_block::lu::Unit;
use lusd_scsi::AccessState;

use crate::clock;
use crate::gateway::{Gateway, OTHER_HOST, limits};
use crate::initiator::{Command, Initiator};

const MIB: u64 = 1 << 20;

fn read_capacity_16() -> Command {
    let mut cdb = [0; 16];
    (cdb[0], cdb[1], cdb[13]) = (0x9e, 0x10, 32);
    Command { cdb, reads: 32, ..Command::test_unit_ready() }
}

fn read_capacity_10() -> Command {
    Command { reads: 8, ..Command::new(&[0x25]) }
}

#[track_caller]
fn size(host: &mut Initiator, tag: u32) -> u64 {
    let data = host.answer(tag).good().data;
    let (last, block) = match data.len() {
        8 => (u64::from(u32::from_be_bytes(data[..4].try_into().unwrap())), &data[4..8]),
        _ => (u64::from_be_bytes(data[..8].try_into().unwrap()), &data[8..12]),
    };
    (last + 1) * u64::from(u32::from_be_bytes(block.try_into().unwrap()))
}

/// Waits until `unit` requests a size refresh, then sets its size to `bytes`, as the control plane would.
fn complete_size_refresh(gateway: &Gateway, unit: &Unit, bytes: u64) {
    gateway.runtime.block_on(unit.size_refresh_requested());
    unit.scsi.set_capacity_bytes(bytes);
    unit.record_size_refresh(clock::now(), true);
    gateway.service.tasks.sessions.wake_all();
}

#[test]
fn read_capacity_on_a_daemon_that_does_not_own_the_lu_waits_for_the_image_size_to_be_reread() {
    let (gateway, unit) = Gateway::with_ram(limits(), 2);
    let (mut host, mut other) = (gateway.session(), gateway.session_of(OTHER_HOST, ""));
    // While this daemon owns the LU, it knows the size and answers READ CAPACITY without a refresh.
    let ask = host.submit(&read_capacity_16());
    assert_eq!(size(&mut host, ask), 64 * MIB);
    gateway.runtime.block_on(unit.stop(AccessState::Standby)).expect("the LU was being served");

    let ask = host.submit(&read_capacity_16());
    host.assert_quiet();
    // Commands that do not need the size are not delayed.
    let inquiry = Command { reads: 36, ..Command::new(&[0x12, 0, 0, 0, 36]) };
    assert_eq!(host.run(&inquiry).good().data.len(), 36);
    host.assert_quiet();
    complete_size_refresh(&gateway, &unit, 128 * MIB);
    // The refresh found a new size, so each session first gets the unit attention CAPACITY DATA HAS CHANGED.
    let changed = (6, 0x2a, 0x09);
    assert_eq!(host.answer(ask).code(), changed);
    let (ask, short) = (host.submit(&read_capacity_16()), host.submit(&read_capacity_10()));
    assert_eq!(
        (size(&mut host, ask), size(&mut host, short)),
        (128 * MIB, 128 * MIB),
        "a recent size needs no refresh"
    );
    assert_eq!(other.fails(&read_capacity_16()), changed);
}

#[test]
fn read_capacity_returns_the_cached_size_if_the_refresh_times_out_or_fails() {
    let (gateway, unit) = Gateway::with_ram(limits(), 1);
    let mut host = gateway.session();
    gateway.runtime.block_on(unit.stop(AccessState::Standby)).expect("the LU was being served");
    // READ CAPACITY asks the control plane to reread the image size. This test has no control plane, so the request
    // times out.
    let ask = host.submit(&read_capacity_10());
    assert_eq!(size(&mut host, ask), 64 * MIB);
    // When a size refresh fails, READ CAPACITY returns the cached size. The next READ CAPACITY requests a new refresh.
    for ask in [read_capacity_10(), read_capacity_16()] {
        let ask = host.submit(&ask);
        host.assert_quiet();
        gateway.runtime.block_on(unit.size_refresh_requested());
        unit.record_size_refresh(clock::now(), false);
        gateway.service.tasks.sessions.wake_all();
        assert_eq!(size(&mut host, ask), 64 * MIB);
    }
}

#[test]
fn read_capacity_waiting_for_a_refresh_can_be_aborted() {
    let (gateway, unit) = Gateway::with_ram(limits(), 1);
    let mut host = gateway.session();
    gateway.runtime.block_on(unit.stop(AccessState::Standby)).expect("the LU was being served");
    let aborted = host.submit(&read_capacity_16());
    assert_eq!(host.abort(0, aborted), 0);
    let reset = host.submit(&read_capacity_16());
    assert_eq!(host.tmf(crate::initiator::tmf::ABORT_TASK_SET, 0), 0);
    complete_size_refresh(&gateway, &unit, 64 * MIB);
    host.assert_quiet();
    assert_ne!(reset, aborted);
}
