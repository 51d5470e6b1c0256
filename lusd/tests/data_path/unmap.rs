//! UNMAP with many ranges, while its discards are in flight.

use crate::atomic::compare_and_write;
use crate::gateway::{Gateway, OTHER_HOST, limits};
use crate::initiator::{Command, pattern};

/// The blocks of a range of 64 KiB, for which the allocated extents are queried.
const RANGE_BLOCKS: u32 = 128;

/// An UNMAP of `count` ranges of 64 KiB, with as much between them.
pub(crate) fn unmap(count: u16) -> Command {
    let mut list = [(6 + 16 * count).to_be_bytes(), (16 * count).to_be_bytes(), [0; 2], [0; 2]].concat();
    for index in 0..u32::from(count) {
        list.extend(u64::from(2 * index * RANGE_BLOCKS).to_be_bytes());
        list.extend([RANGE_BLOCKS.to_be_bytes(), [0; 4]].concat());
    }
    let mut command = Command { data: list, ..Command::new(&[0x42]) };
    command.cdb[7..9].copy_from_slice(&(8 + 16 * count).to_be_bytes());
    command.all_immediate()
}

#[test]
fn unmap_has_all_its_ranges_in_flight_and_ends_after_the_last() {
    let (gateway, disk) = Gateway::with_hanging(limits(), 1);
    let mut host = gateway.session();
    let mut data = pattern(1, 40 * 2 * RANGE_BLOCKS as usize * 512);
    host.run(&Command::write(0, &data)).good();
    disk.begin_everywhere();
    let tag = host.submit(&unmap(40));
    host.assert_stays_quiet();
    disk.wait_hung(40);
    disk.end();
    host.answer(tag).good();
    data.chunks_mut(RANGE_BLOCKS as usize * 512).step_by(2).for_each(|range| range.fill(0));
    assert!(host.run(&Command::read(0, (data.len() / 512) as u16)).good().data == data);
}

#[test]
fn compare_and_write_waits_for_an_unmap_only_on_its_blocks() {
    let (gateway, disk) = Gateway::with_hanging(limits(), 2);
    let (mut host, mut other) = (gateway.session(), gateway.session_of(OTHER_HOST, ""));
    let (zeroes, old, new) = ([0; 512], pattern(1, 512), pattern(2, 512));
    host.run(&Command::write(0, &old)).good();
    disk.begin(0);
    let tag = host.submit(&unmap(2));
    host.assert_quiet();
    disk.wait_hung(1);
    // Any operation locks its ranges once it is old, so the time shows whether the UNMAP has done so from its start.
    let begun = crate::clock::now();
    other.run(&compare_and_write(RANGE_BLOCKS.into(), &zeroes, &new).all_immediate()).good();
    assert!(crate::clock::since(begun) < lusd_block::stale::limits::RANGE_LOCK_AFTER / 2);
    let inside = other.submit(&compare_and_write(0, &zeroes, &new).all_immediate());
    other.assert_stays_quiet();
    disk.end();
    host.answer(tag).good();
    other.answer(inside).good();
    assert!(host.run(&Command::read(0, 1)).good().data == new);
}
