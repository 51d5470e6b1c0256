//! COMPARE AND WRITE, ORWRITE and WRITE ATOMIC, alone and with concurrent I/O.

use lusd_block::lu::Unit;

use crate::clock;
use crate::forwarding::Cluster;
use crate::gateway::{Gateway, HOST, OTHER_HOST, limits, until};
use crate::initiator::{Command, Initiator, pattern, tmf};

pub(crate) const MISCOMPARE: (u8, u8, u8) = (0x0e, 0x1d, 0x00);
const INVALID_FIELD_IN_CDB: (u8, u8, u8) = (5, 0x24, 0x00);

pub(crate) fn command_16(opcode: u8, lba: u64, blocks: u32, data: Vec<u8>) -> Command {
    let mut command = Command { data, ..Command::new(&[opcode]) };
    command.cdb[2..10].copy_from_slice(&lba.to_be_bytes());
    command.cdb[10..14].copy_from_slice(&blocks.to_be_bytes());
    command
}

pub(crate) fn compare_and_write(lba: u64, old: &[u8], new: &[u8]) -> Command {
    command_16(0x89, lba, (old.len() / 512) as u32, [old, new].concat())
}

fn orwrite(lba: u64, data: &[u8]) -> Command {
    command_16(0x8b, lba, (data.len() / 512) as u32, data.to_vec())
}

fn write_atomic(lba: u64, data: &[u8]) -> Command {
    command_16(0x9c, lba, (data.len() / 512) as u32, data.to_vec())
}

#[test]
fn compare_and_write_writes_only_if_the_data_matches() {
    let (gateway, _) = Gateway::with_ram(limits(), 1);
    let mut host = gateway.session();
    let (old, new) = (pattern(1, 2048), pattern(2, 2048));
    host.run(&Command::write(10, &old)).good();
    let answer = host.run(&compare_and_write(10, &old, &new)).good();
    assert_eq!((answer.underflow, answer.overflow), (0, 0));
    assert!(host.run(&Command::read(9, 6)).good().data == [&[0; 512][..], &new, &[0; 512]].concat());
    // A miscompare reports the offset of the first differing byte in INFORMATION, and writes nothing.
    let mut wrong = new.clone();
    wrong[1500] ^= 1;
    wrong[1700] ^= 1;
    for command in [compare_and_write(10, &wrong, &old), compare_and_write(10, &wrong, &old).all_immediate()]
    {
        let answer = host.run(&command);
        assert_eq!(answer.code(), MISCOMPARE);
        assert_eq!(
            answer.sense[..7],
            [0xf0, 0, 0x0e, 0, 0, 1500u16.to_be_bytes()[0], 1500u16.to_be_bytes()[1]]
        );
    }
    assert!(host.run(&Command::read(10, 4)).good().data == new);
    gateway.wait_memory_freed();
}

#[test]
fn compare_and_write_across_two_objects_is_refused_on_every_path() {
    let cluster = Cluster::start(&limits());
    for gateway in &cluster.gateways[..2] {
        let mut host = gateway.session();
        assert_eq!(host.fails(&compare_and_write(8191, &[0; 1024], &[1; 1024])), INVALID_FIELD_IN_CDB);
        assert!(host.run(&Command::read(8191, 2)).good().data == [0; 1024]);
        for lba in [8192 - 128, 8192] {
            host.run(&compare_and_write(lba, &vec![0; 64 << 10], &vec![0; 64 << 10])).good();
        }
    }
}

#[test]
fn compare_and_write_rejects_a_wrong_data_length() {
    let (gateway, _) = Gateway::with_ram(limits(), 1);
    let mut host = gateway.session();
    for len in [512, 1024, 1536, 2560, 4096] {
        for immediate in [0, len] {
            let command = command_16(0x89, 0, 2, vec![0; len]).immediate(immediate);
            assert_eq!(host.fails(&command), INVALID_FIELD_IN_CDB, "{len} bytes for two blocks");
        }
    }
    assert_eq!(
        host.fails(&command_16(0x89, 0, 0, vec![0; 1024])),
        INVALID_FIELD_IN_CDB,
        "data for no blocks"
    );
    assert_eq!(host.fails(&command_16(0x89, 0, 2, vec![])), INVALID_FIELD_IN_CDB, "no data");
    host.run(&command_16(0x89, 0, 0, vec![])).good();
    assert!(host.run(&Command::read(0, 8)).good().data == [0; 4096]);
    gateway.wait_memory_freed();
}

/// Hosts on two shards increment a shared counter with read and COMPARE AND WRITE.
#[test]
fn concurrent_compare_and_write_loses_no_update() {
    const HOSTS: u64 = 4;
    const STEPS: u64 = 50;
    let (gateway, unit) = Gateway::with_ram(limits(), 2);
    let block = |count: u64| {
        let mut block = vec![0; 512];
        block[..8].copy_from_slice(&count.to_be_bytes());
        block
    };
    std::thread::scope(|scope| {
        for i in 0..HOSTS {
            let mut host = gateway.session_of(&format!("{HOST}{i}"), "");
            clock::spawn_scoped(scope, move || {
                for _ in 0..STEPS {
                    loop {
                        let found = host.run(&Command::read(5, 1)).good().data;
                        let count = u64::from_be_bytes(found[..8].try_into().unwrap());
                        let answer = host.run(&compare_and_write(5, &found, &block(count + 1)));
                        if answer.status == 0 {
                            break;
                        }
                        assert_eq!(answer.code(), MISCOMPARE);
                    }
                    let mut bit = vec![0; 512];
                    bit[i as usize] = 1 << i;
                    host.run(&orwrite(6, &bit)).good();
                }
            });
        }
    });
    let mut host = gateway.session();
    assert!(host.run(&Command::read(5, 1)).good().data == block(HOSTS * STEPS));
    assert_eq!(host.run(&Command::read(6, 1)).good().data[..5], [1, 2, 4, 8, 0]);
    assert_eq!(unit.gate.in_flight(), 0);
}

#[test]
fn write_atomic_that_a_journal_would_split_is_refused_on_every_path() {
    let cluster = Cluster::start(&limits());
    let scsi = &cluster.units[0].scsi;
    let set_journal = |journal_entry_bytes| {
        scsi.set_limits(lusd_scsi::Limits { journal_entry_bytes, ..scsi.limits() }).unwrap();
    };
    for gateway in &cluster.gateways[..2] {
        let mut host = gateway.session();
        set_journal(None);
        host.run(&write_atomic(0, &vec![1; 128 << 10])).good();
        set_journal(Some(64 << 10));
        assert_eq!(host.fails(&write_atomic(0, &vec![2; 80 << 10])), INVALID_FIELD_IN_CDB);
        assert!(host.run(&Command::read(0, 256)).good().data == vec![1; 128 << 10]);
        host.run(&write_atomic(0, &vec![3; 64 << 10])).good();
    }
}

/// The WRITE ATOMIC is larger than one back end operation. Another host must still read all of its data or none.
#[test]
fn concurrent_read_never_sees_a_partial_atomic_write() {
    const BYTES: usize = 3 << 20;
    let (gateway, _) = Gateway::with_ram(limits(), 2);
    let (mut writer, mut reader) = (gateway.session(), gateway.session_of(OTHER_HOST, ""));
    let values = [vec![0xaa; BYTES], vec![0x55; BYTES]];
    writer.run(&write_atomic(0, &values[0])).good();
    std::thread::scope(|scope| {
        let values = &values;
        let writing = clock::spawn_scoped(scope, move || {
            for i in 1..=12 {
                writer.run(&write_atomic(0, &values[i % 2])).good();
            }
        });
        while !writing.is_finished() {
            let found = reader.run(&Command::read(0, (BYTES / 512) as u16)).good().data;
            assert!(values.contains(&found), "torn read");
        }
    });
    assert_eq!(
        reader.fails(&write_atomic(8192 - 32, &[0; 32 << 10])),
        INVALID_FIELD_IN_CDB,
        "the write spans two objects"
    );
}

/// Takes a gate permit to simulate an earlier operation in flight, then submits `command`, which must wait for that
/// operation. Returns the permit and the command's task tag.
fn submit_blocked(
    gateway: &Gateway,
    unit: &Unit,
    host: &mut Initiator,
    command: &Command,
) -> (lusd_block::gate::Permit, u32) {
    let permit = unit.gate.enter(1).unwrap();
    let tag = host.submit(command);
    until("the command has entered the gate", || unit.gate.in_flight() == 2);
    let _ = gateway;
    (permit, tag)
}

#[test]
fn compare_and_write_delays_only_overlapping_commands() {
    let (gateway, unit) = Gateway::with_ram(limits(), 2);
    let (mut host, mut other) = (gateway.session(), gateway.session_of(OTHER_HOST, ""));
    let (zeroes, new) = (vec![0; 1024], pattern(3, 1024));
    let (permit, atomic) =
        submit_blocked(&gateway, &unit, &mut host, &compare_and_write(8, &zeroes, &new).all_immediate());
    // Writes to adjacent blocks proceed. Overlapping commands wait for the COMPARE AND WRITE.
    let beside = pattern(4, 512);
    other.run(&Command::write(7, &beside)).good();
    other.run(&Command::write(10, &beside)).good();
    let overlapping = other.submit(&Command::read(9, 2));
    let same = other.submit(&compare_and_write(8, &zeroes, &zeroes).all_immediate());
    other.assert_stays_quiet();
    host.assert_quiet();
    unit.gate.leave(permit);
    host.answer(atomic).good();
    assert!(other.answer(overlapping).good().data == [&new[512..], &beside].concat());
    assert_eq!(other.answer(same).code(), MISCOMPARE, "the later command sees the new data");
    until("no operation is in flight", || unit.gate.in_flight() == 0);
}

#[test]
fn lu_reset_aborts_a_waiting_compare_and_write() {
    let (gateway, unit) = Gateway::with_ram(limits(), 2);
    let mut host = gateway.session();
    let (zeroes, new) = (vec![0; 512], pattern(3, 512));
    let (permit, _) =
        submit_blocked(&gateway, &unit, &mut host, &compare_and_write(8, &zeroes, &new).all_immediate());
    let before = unit.barriers.last();
    let reset = host.submit_tmf(tmf::LOGICAL_UNIT_RESET, 0, 0xffff_ffff);
    until("the reset has begun", || unit.barriers.last() > before);
    unit.gate.leave(permit);
    assert_eq!(host.tmf_answer(reset), 0);
    host.clear_attentions(0);
    assert!(host.run(&Command::read(8, 1)).good().data == zeroes);
    gateway.wait_memory_freed();
}

#[test]
fn disconnect_aborts_a_waiting_compare_and_write() {
    let (gateway, unit) = Gateway::with_ram(limits(), 2);
    let mut host = gateway.session();
    let (zeroes, new) = (vec![0; 512], pattern(3, 512));
    let (permit, _) =
        submit_blocked(&gateway, &unit, &mut host, &compare_and_write(8, &zeroes, &new).all_immediate());
    drop(host);
    until("the command has left the gate", || unit.gate.in_flight() == 1);
    unit.gate.leave(permit);
    assert!(gateway.session().run(&Command::read(8, 1)).good().data == zeroes);
    gateway.wait_memory_freed();
}
