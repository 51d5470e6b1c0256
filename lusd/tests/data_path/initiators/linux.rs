//! Linux: the kernel's initiator and its disk driver, dm-multipath, and QEMU's driver with libiscsi.

use lusd_scsi::{AccessState, PortGroup, PortGroups};

use super::wire::play;
use crate::atomic::command_16;
use crate::gateway::{Gateway, TARGET, limits};
use crate::initiator::{Command, Initiator, pattern};

const HOST: &str = "iqn.1993-08.org.debian:01:abcdef";
const KEYS: &str = "InitialR2T=No\0ImmediateData=Yes\0FirstBurstLength=262144\0MaxBurstLength=16776192\0\
                    MaxRecvDataSegmentLength=262144\0";

fn reads(cdb: &[u8], reads: u32) -> Command {
    Command { reads, ..Command::new(cdb) }
}

/// Asserts that `cdb`, with an expected transfer length of `wanted`, returns `data` and the right residual.
#[track_caller]
fn assert_returns(host: &mut Initiator, cdb: &[u8], wanted: u32, data: &[u8]) {
    let answer = host.run(&reads(cdb, wanted)).good();
    assert_eq!(answer.data, data, "{cdb:02x?}");
    assert_eq!((answer.underflow, answer.overflow), (wanted - data.len() as u32, 0), "{cdb:02x?}");
}

/// The command order and lengths of drivers/scsi/scsi_scan.c, scsi.c and sd.c (Linux 6.1): INQUIRY for 36 bytes and then in full, REPORT
/// LUNS for 511 LUNs, each VPD page's header and then the whole page, and finally the disk driver's commands.
#[test]
fn kernel_disk_probe_gets_the_expected_responses() {
    let (gateway, unit) = Gateway::with_ram(limits(), 1);
    let mut host = gateway.connect();
    host.login(HOST, TARGET, KEYS).unwrap();
    let identity = unit.scsi.identity();
    let mut standard = vec![0x00, 0x00, 0x06, 0x12, 91, 0x08, 0x10, 0x02];
    standard.extend_from_slice(b"CEPH    LUS             0001");
    assert_returns(&mut host, &[0x12, 0, 0, 0, 36, 0], 36, &standard);
    standard.resize(58, 0);
    standard.extend_from_slice(&[0x00, 0xa0, 0x09, 0x60, 0x04, 0x60, 0x04, 0xc0]);
    standard.resize(96, 0);
    assert_returns(&mut host, &[0x12, 0, 0, 0, 96, 0], 96, &standard);
    let luns = [0, 0, 0, 8, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0];
    assert_returns(&mut host, &[0xa0, 0, 0, 0, 0, 0, 0, 0, 0x10, 0, 0, 0], 4096, &luns);
    // Read the list of VPD pages, then each page's header, then the page at its reported length.
    let pages = [0x00, 0x80, 0x83, 0x86, 0x87, 0x88, 0x8f, 0xb0, 0xb1, 0xb2];
    assert_returns(&mut host, &[0x12, 1, 0, 0, 36, 0], 36, &[&[0, 0, 0, 10][..], &pages].concat());
    let serial = [&[0, 0x80, 0, 32][..], identity.serial().as_bytes()].concat();
    assert_returns(&mut host, &[0x12, 1, 0x80, 0, 4, 0], 4, &serial[..4]);
    assert_returns(&mut host, &[0x12, 1, 0x80, 0, 36, 0], 36, &serial);
    for page in [0x83, 0xb0, 0xb1, 0xb2] {
        let header = host.run(&reads(&[0x12, 1, page, 0, 4, 0], 4)).good().data;
        let len = 4 + u16::from_be_bytes([header[2], header[3]]);
        let [high, low] = len.to_be_bytes();
        let whole = host.run(&reads(&[0x12, 1, page, high, low, 0], len.into())).good();
        assert_eq!((whole.data.len(), whole.underflow), (usize::from(len), 0), "page {page:02x}");
        assert_eq!(whole.data[..4], header);
    }
    // An unsupported page (ATA Information) is refused without side effects.
    assert_eq!(host.fails(&reads(&[0x12, 1, 0x89, 2, 60, 0], 572)), (5, 0x24, 0x00));
    // TEST UNIT READY reports the new nexus's unit attention once.
    assert_eq!(host.fails(&Command::test_unit_ready()), (6, 0x29, 0x00));
    host.run(&Command::test_unit_ready()).good();
    // READ CAPACITY (16) must report 131,072 blocks of 512 bytes, thin provisioning (LBPME), and that unmapped blocks
    // read as zeroes (LBPRZ).
    let mut capacity = [0; 32];
    capacity[5..12].copy_from_slice(&[0x01, 0xff, 0xff, 0, 0, 0x02, 0x00]);
    capacity[14] = 0xc0;
    assert_returns(&mut host, &[0x9e, 0x10, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 32, 0, 0], 32, &capacity);
    // Read only the 4-byte MODE SENSE (6) header, which must show a writable disk that supports DPO and FUA.
    let header = host.run(&reads(&[0x1a, 0, 0x3f, 0, 4, 0], 4)).good().data;
    assert_eq!((header[1], header[2], header[3]), (0, 0x10, 8));
    // Read the caching page's header, then the page at its reported length.
    let header = host.run(&reads(&[0x1a, 0, 0x08, 0, 4, 0], 4)).good().data;
    let len = header[0] + 1;
    let caching = host.run(&reads(&[0x1a, 0, 0x08, 0, len, 0], len.into())).good();
    assert_eq!((caching.data.len(), caching.underflow), (usize::from(len), 0));
    let page = &caching.data[4 + 8..];
    assert_eq!((page[0] & 0x3f, page[2] & 0x05), (0x08, 0), "no write cache, and reads may be cached");
    check_supported_opcodes(&mut host);
}

/// Queries single opcodes with REPORT SUPPORTED OPERATION CODES, as Linux's `scsi_report_opcode` does. The SUPPORT
/// field is 3 for a supported opcode, and 1 for an unsupported one.
fn check_supported_opcodes(host: &mut Initiator) {
    for (opcode, supported) in [(0x12, 3), (0x93, 3), (0x41, 3), (0x42, 3), (0xa2, 1), (0xb5, 1), (0x85, 1)] {
        let data = host.run(&reads(&[0xa3, 0x0c, 1, opcode, 0, 0, 0, 0, 2, 0, 0, 0], 512)).good().data;
        assert_eq!(data[1] & 7, supported, "opcode {opcode:02x}");
        if supported == 3 {
            assert_eq!(data.len(), 4 + usize::from(data[3]));
            assert_eq!(data[4], opcode, "the usage map begins with the operation code");
        }
    }
    // Ask REPORT SUPPORTED OPERATION CODES about WRITE(32), which it reports as unsupported.
    let data = host.run(&reads(&[0xa3, 0x0c, 3, 0x7f, 0, 0x0b, 0, 0, 2, 0, 0, 0], 512)).good().data;
    assert_eq!(data, [0, 1, 0, 0]);
}

/// Sends open-iscsi's periodic ping (an immediate NOP-Out with a task tag, but no data or LUN), and then a ping with
/// data.
#[test]
fn nop_out_gets_a_nop_in_with_the_same_task_tag_and_data() {
    let (gateway, _) = Gateway::with_ram(limits(), 1);
    play(
        &gateway,
        r#"
        > 43 87 0000 00 000065  00023d000007 0000  00000000 0000 0000  00000001 00000000 00*16
            "InitiatorName=iqn.1993-08.org.debian:01:abcdef\0TargetName=iqn.2026-11.io.lus:disk\0SessionType=Normal\0" pad
        < 23 87 0000 00 000037  00023d000007 ....  00000000 00000000  S+0 00000001 00000080  0000 00*10
            "TargetPortalGroupTag=1\0MaxRecvDataSegmentLength=262144\0" pad
        > 40 80 0000 00 000000  00*8  00000011 ffffffff  00000001 S+1 00*16
        < 20 80 0000 00 000000  00*8  00000011 ffffffff  S+1 00000001 00000080 00*12
        > 40 80 0000 00 000005  00*8  00000012 ffffffff  00000001 S+2 00*16  "ping!" pad
        < 20 80 0000 00 000005  00*8  00000012 ffffffff  S+2 00000001 00000080 00*12  "ping!" pad
        > 46 80 0000 00 000000  00*8  00000013 0000 0000  00000001 S+3 00*16
        < 26 80 0000 00 000000  00*8  00000013 00000000  S+3 00000001 00000080  00000000 0000 0000 00000000
        closed
        "#,
    );
}

/// For `blkdiscard` and `mkfs`, Linux sends UNMAP, WRITE SAME (16) with the UNMAP bit, or WRITE SAME (10) of zeroes.
/// The choice depends on the disk's provisioning mode (drivers/scsi/sd.c).
#[test]
fn unmap_and_both_forms_of_write_same_zero_exactly_the_requested_blocks() {
    let (gateway, _) = Gateway::with_ram(limits(), 1);
    let mut host = gateway.session_of(HOST, KEYS);
    let data = pattern(1, 4096 * 512);
    let unmap = |lba: u64, blocks: u32| {
        let list = [&[0, 22, 0, 16, 0, 0, 0, 0][..], &lba.to_be_bytes(), &blocks.to_be_bytes(), &[0; 4]];
        Command { data: list.concat(), ..Command::new(&[0x42, 0, 0, 0, 0, 0, 0, 0, 24, 0]) }
    };
    let with_unmap = |lba: u64, blocks: u32| {
        let mut command = command_16(0x93, lba, blocks, vec![0; 512]);
        command.cdb[1] = 0x08;
        command
    };
    let zeroes = |lba: u64, blocks: u32| Command::write_same(lba as u32, blocks as u16, &[0; 512]);
    let modes: [&dyn Fn(u64, u32) -> Command; 3] = [&unmap, &with_unmap, &zeroes];
    for mode in modes {
        host.run(&Command::write(0, &data)).good();
        host.run(&mode(7, 3000).all_immediate()).good();
        let found = host.run(&Command::read(0, 4096)).good().data;
        let (from, to) = (7 * 512, 3007 * 512);
        assert!(found[from..to].iter().all(|byte| *byte == 0));
        assert!(found[..from] == data[..from] && found[to..] == data[to..], "adjacent blocks are unchanged");
    }
}

/// Two LUs of one target have different owners (github.com/ceph/ceph-iscsi-config/pull/54), so REPORT TARGET PORT GROUPS must describe the
/// addressed LU. Linux requests the extended header first (drivers/scsi/device_handler/scsi_dh_alua.c). The ids must match page 83h.
#[test]
fn alua_states_are_reported_per_lu() {
    let gateway = Gateway::start(limits(), 1);
    let (here, elsewhere) = (gateway.ram(), gateway.ram());
    let placed =
        |owner| PortGroups::new([1, 2].map(|tag| PortGroup::of_daemon(tag, true)).into(), 1, Some(owner));
    here.scsi.set_port_groups(placed(1));
    elsewhere.scsi.set_port_groups(placed(2));
    gateway.publish_luns(&[(0, &here), (1, &elsewhere)]);
    gateway.runtime.block_on(elsewhere.stop(AccessState::Standby)).expect("the LU was being served");
    let mut host = gateway.connect();
    host.login(HOST, TARGET, KEYS).unwrap();
    let group = |state: u8, tag: u8| [state, 0x8f, 0, tag, 0, 2, 0, 1, 0, 0, 0, tag];
    for (lun, states) in [(0, [0x00, 0x02]), (1, [0x02, 0x00])] {
        host.clear_attentions(lun);
        let report = reads(&[0xa3, 0x2a, 0, 0, 0, 0, 0, 0, 0, 128, 0, 0], 128).on(lun);
        let answer = host.run(&report).good().data;
        let wanted =
            [&[0, 0, 0, 28, 0x10, 60, 0, 0][..], &group(states[0], 1), &group(states[1], 2)].concat();
        assert_eq!(answer, wanted, "LUN {lun}");
        let names = host.run(&reads(&[0x12, 1, 0x83, 0, 255, 0], 255).on(lun)).good().data;
        let designators = [[0x51, 0x94, 0, 4, 0, 0, 0, 1], [0x51, 0x95, 0, 4, 0, 0, 0, 1]];
        for designator in designators {
            assert!(names.windows(8).any(|bytes| bytes == designator), "{designator:02x?} of LUN {lun}");
        }
        let standard = host.run(&reads(&[0x12, 0, 0, 0, 36, 0], 36).on(lun)).good().data;
        assert_eq!(standard[5] & 0x30, 0x10, "TPGS: implicit");
    }
    host.run(&Command::read(0, 8)).good();
    assert_eq!(host.fails(&Command::read(0, 8).on(1)), (2, 0x04, 0x0b));
}

/// No command on a standby path, supported or not, may transfer ownership to that path (github.com/open-iscsi/tcmu-runner/issues/355).
#[test]
fn no_scsi_command_makes_a_standby_daemon_take_over_the_lu() {
    let (gateway, unit) = Gateway::with_ram(limits(), 1);
    let mut host = gateway.session_of(HOST, KEYS);
    let epoch = unit.gate.epoch();
    gateway.runtime.block_on(unit.stop(AccessState::Standby)).expect("the LU was being served");
    for opcode in 0..=255 {
        // Skip READ CAPACITY (10) and (16), which wait up to 2 s for a standby daemon to re-read the image size.
        if matches!(opcode, 0x25 | 0x9e) {
            continue;
        }
        host.run(&Command::new(&[opcode]));
        // Send the same opcode again, now with a transfer length of one block and 512 bytes of immediate data.
        host.run(
            &Command { data: vec![0; 512], ..Command::new(&[opcode, 0, 0, 0, 0, 0, 0, 0, 1]) }
                .all_immediate(),
        );
        assert_eq!(
            (unit.scsi.access(), unit.gate.epoch()),
            (AccessState::Standby, epoch),
            "opcode {opcode:02x}"
        );
    }
    assert_eq!(host.fails(&Command::new(&[0x85])), (5, 0x20, 0x00));
    assert_eq!(host.fails(&Command::read(0, 8)), (2, 0x04, 0x0b));
    gateway.wait_memory_freed();
}

/// When QEMU opens a disk (block/iscsi.c), it reads the write protection with a 255-byte MODE SENSE (6), the capacity, and the provisioning
/// pages. It then relies on GET LBA STATUS for sparse copies.
#[test]
fn qemu_gets_valid_mode_sense_vpd_and_lba_status_data_when_it_opens_a_disk() {
    let (gateway, _) = Gateway::with_ram(limits(), 1);
    let mut host = gateway.connect();
    host.login("iqn.2008-11.org.linux-kvm:guest", TARGET, "SessionType=Normal\0HeaderDigest=None,CRC32C\0")
        .unwrap();
    host.clear_attentions(0);
    let modes = host.run(&reads(&[0x1a, 0x08, 0x3f, 0, 255, 0], 255)).good().data;
    assert_eq!((modes[2] & 0x80, usize::from(modes[0]) + 1), (0, modes.len()));
    for (page, len) in [(0x00, 255), (0xb0, 255), (0xb2, 255)] {
        let data = host.run(&reads(&[0x12, 1, page, 0, len, 0], len.into())).good().data;
        assert_eq!((data[1], 4 + usize::from(data[3])), (page, data.len()));
    }
    host.run(&Command::write(8192, &pattern(1, 512))).good();
    let status = |lba: u8| {
        let mut command = reads(&[0x9e, 0x12], 24);
        (command.cdb[8], command.cdb[13]) = (lba, 24);
        command
    };
    let data = host.run(&status(0)).good().data;
    // The 24-byte GET LBA STATUS response holds only the first of three descriptors, which reports the 8192 blocks
    // before the written one as deallocated.
    assert_eq!(data[..4], [0, 0, 0, 52]);
    assert_eq!(data[8..24], [0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0x20, 0, 1, 0, 0, 0]);
}
