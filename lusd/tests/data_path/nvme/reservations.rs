//! Reservations. `qa/checks/import-nvmeof` covers their storage in RADOS across a move and a failover.

use lus_load::nvme::field;
use lus_load::nvme::request::Request;

use super::host::{Host, deallocate, read, write};
use super::{FORWARDER, Fabric, OWNER};
use crate::reservations::block_reservation_task;

const INVALID_FIELD: u16 = 0x002;
const HOST_ID_INCONSISTENT: u16 = 0x018;
const CONFLICT: u16 = 0x083;
const NOTIFICATION_LOG: u8 = 0x80;

/// Fields of dword 10.
const UNREGISTER: u32 = 1;
const REPLACE: u32 = 2;
pub(super) const PREEMPT_AND_ABORT: u32 = 2;
const CLEAR: u32 = 1;
const IGNORE_KEY: u32 = 8;
const PERSIST: u32 = 3 << 30;
pub(super) const WRITE_EXCLUSIVE: u32 = 1 << 8;

fn command(opcode: u8, fields: u32, keys: &[u64]) -> Request {
    Request::new(opcode, 1)
        .dword(10, fields)
        .writing(Vec::from_iter(keys.iter().flat_map(|key| key.to_le_bytes())))
}

pub(super) fn register(fields: u32, key: u64, new_key: u64) -> Request {
    command(0x0d, fields, &[key, new_key])
}

pub(super) fn acquire(fields: u32, key: u64, victim: u64) -> Request {
    command(0x11, fields, &[key, victim])
}

fn release(fields: u32, key: u64) -> Request {
    command(0x15, fields, &[key])
}

fn report(bytes: u32) -> Request {
    Request::new(0x0e, 1).dword(10, bytes / 4 - 1).dword(11, 1).reading(bytes)
}

/// Each registrant's key, and whether it holds the reservation.
fn registrants(host: &mut Host) -> Vec<(u64, bool)> {
    let data = host.good(report(4096));
    let entries = data[64..].chunks(64).take(field(&data, 5, 2) as usize);
    entries.map(|entry| (field(entry, 8, 8), entry[2] == 1)).collect()
}

/// Whether the host can read, and whether it can write.
fn access(host: &mut Host) -> [bool; 2] {
    let statuses =
        [read(0, 1), write(0, &[1; 512]), deallocate(8, 8)].map(|request| host.run(request).status);
    assert!(statuses.iter().all(|status| [0, CONFLICT].contains(status)), "{statuses:x?}");
    assert_eq!(statuses[1], statuses[2]);
    [statuses[0] == 0, statuses[1] == 0]
}

#[test]
fn each_type_restricts_other_hosts_on_every_path() {
    let fabric = Fabric::start();
    let mut holder = [OWNER, FORWARDER].map(|daemon| fabric.host(daemon));
    let mut other = [OWNER, FORWARDER].map(|daemon| fabric.other_host(daemon));
    holder[1].good(register(0, 0, 0xa));
    for rtype in 1..=6 {
        let (allows_reads, admits_registrants) = (rtype % 2 == 1, rtype > 2);
        holder[0].good(acquire(rtype << 8, 0xa, 0));
        assert_eq!(holder.each_mut().map(access), [[true, true]; 2], "type {rtype}");
        assert_eq!(other.each_mut().map(access), [[allows_reads, false]; 2], "type {rtype}");
        other[0].good(register(0, 0, 0xb));
        let expected = [allows_reads || admits_registrants, admits_registrants];
        assert_eq!(other.each_mut().map(access), [expected; 2], "type {rtype}");
        assert_eq!(u32::from(other[1].good(report(8))[4]), rtype);
        assert_eq!(registrants(&mut other[1]), [(0xa, true), (0xb, rtype > 4)]);
        holder[1].good(release(rtype << 8, 0xa));
        other[1].good(register(UNREGISTER, 0xb, 0));
    }
}

#[test]
fn registration_follows_the_rules_of_nvme() {
    let fabric = Fabric::start();
    let mut host = fabric.host(FORWARDER);
    let steps = [
        (register(UNREGISTER | IGNORE_KEY, 0, 0), CONFLICT, None),
        (register(REPLACE, 0, 1), CONFLICT, None),
        (register(0, 0, 0), INVALID_FIELD, None),
        (register(3, 0, 1), INVALID_FIELD, None),
        (register(PERSIST, 9, 1), 0, Some(1)),
        (register(0, 0, 1), 0, Some(1)),
        (register(0, 1, 2), CONFLICT, Some(1)),
        (register(REPLACE, 9, 2), CONFLICT, Some(1)),
        (register(REPLACE | IGNORE_KEY, 9, 2), 0, Some(2)),
        (acquire(7 << 8, 2, 0), INVALID_FIELD, Some(2)),
        (acquire(WRITE_EXCLUSIVE | IGNORE_KEY, 2, 0), INVALID_FIELD, Some(2)),
        (report(4096).dword(11, 0), HOST_ID_INCONSISTENT, Some(2)),
        (register(UNREGISTER, 9, 0), CONFLICT, Some(2)),
        (register(REPLACE, 2, 0), 0, None),
        (register(REPLACE | IGNORE_KEY, 0, 3), 0, Some(3)),
    ];
    for (step, (request, status, key)) in steps.into_iter().enumerate() {
        let outcome = (host.run(request).status, registrants(&mut host).first().map(|own| own.0));
        assert_eq!(outcome, (status, key), "step {step}");
    }
    let data = host.good(report(128 << 10));
    assert_eq!((data.len(), field(&data, 0, 4), data[9]), (128 << 10, 5, 1), "length, generation and PTPLS");
}

#[test]
fn preempted_host_is_notified_and_its_write_in_flight_cannot_overtake_the_new_holder() {
    for daemon in [OWNER, FORWARDER] {
        let fabric = Fabric::start();
        let (mut victim, mut winner) = (fabric.host(daemon), fabric.other_host(FORWARDER));
        victim.good(register(0, 0, 0xa));
        victim.good(acquire(WRITE_EXCLUSIVE, 0xa, 0));
        winner.good(register(0, 0, 0xb));
        let hung = fabric.hang_write(&mut victim);
        winner.good(acquire(WRITE_EXCLUSIVE | PREEMPT_AND_ABORT, 0xb, 0xa));
        fabric.assert_waits_for_hung_write(&mut winner);
        assert_ne!(victim.wait(hung).status, 0, "the aborted write completes with an error");
        assert_eq!([access(&mut victim), access(&mut winner)], [[true, false], [true, true]]);
        let page = victim.wait_for_event(NOTIFICATION_LOG);
        assert_eq!(
            (field(&page, 0, 8), page[8], field(&page, 12, 4)),
            (1, 1, 1),
            "count, type and namespace"
        );
    }
}

#[test]
fn mask_suppresses_a_notification() {
    let fabric = Fabric::start();
    let (mut host, mut other) = (fabric.host(OWNER), fabric.other_host(OWNER));
    for (mask, expected) in [(1 << 3, 0), (1 << 2, 3)] {
        host.admin(Request::set_feature(0x82, mask).dword(1, 1));
        host.good(register(0, 0, 0xa));
        other.good(register(0, 0, 0xb));
        // Linux 6.1 sends a second key, which Reservation Release does not have.
        other.good(command(0x15, CLEAR, &[0xb, 0]));
        host.io.execute_ok(read(0, 1)).unwrap();
        assert_eq!(host.admin(Request::get_log(NOTIFICATION_LOG, 64)).data[8], expected);
    }
}

#[test]
fn reservation_commands_wait_while_the_record_hangs() {
    for daemon in [OWNER, FORWARDER] {
        let fabric = Fabric::start();
        let (mut host, mut other) = (fabric.host(daemon), fabric.other_host(OWNER));
        host.good(register(0, 0, 0xa));
        host.good(acquire(WRITE_EXCLUSIVE, 0xa, 0));
        let resume = block_reservation_task(&fabric.cluster.gateways[OWNER]);
        let commands = [
            report(4096),
            acquire(WRITE_EXCLUSIVE, 0xa, 0),
            register(0, 0, 0xa),
            register(REPLACE, 0xa, 0xb),
        ];
        let ids = commands.map(|command| host.submit(command));
        host.stay(30);
        other.good(read(0, 1));
        resume.send(()).unwrap();
        assert_eq!(ids.map(|id| host.wait(id).status), [0; 4], "at daemon {daemon}");
        assert_eq!(registrants(&mut other), [(0xb, true)]);
    }
}

#[test]
fn reservation_change_of_a_silent_host_starts_after_a_stall_only_when_the_host_answers() {
    for daemon in [OWNER, FORWARDER] {
        let fabric = Fabric::start();
        let (mut host, mut other) = (fabric.host(daemon), fabric.other_host(OWNER));
        host.good(register(0, 0, 0xa));
        let resume = block_reservation_task(&fabric.cluster.gateways[OWNER]);
        let id = host.submit(acquire(WRITE_EXCLUSIVE, 0xa, 0));
        other.stay(5);
        other.good(write(0, &[1; 512]));
        resume.send(()).unwrap();
        other.stay(1);
        assert_eq!(registrants(&mut other), [(0xa, false)]);
        assert_eq!(host.wait(id).status, 0, "at daemon {daemon}");
        assert_eq!(registrants(&mut other), [(0xa, true)]);
    }
}
