//! Tests of changes to LUN mappings and host access while hosts are logged in.

use lusd_tasks::view::TargetView;

use crate::gateway::{Gateway, HOST, OTHER_HOST, TARGET, limits, lun};
use crate::initiator::{Command, pattern};

const REPORTED_LUNS_DATA_HAS_CHANGED: (u8, u8, u8) = (6, 0x3f, 0x0e);
const POWER_ON: (u8, u8, u8) = (6, 0x29, 0x00);
const NOT_SUPPORTED: (u8, u8, u8) = (5, 0x25, 0x00);

#[test]
fn lun_changes_raise_unit_attentions() {
    let (gateway, unit) = Gateway::with_ram(limits(), 1);
    let mut host = gateway.session();
    let ready = Command::test_unit_ready();
    assert_eq!(host.report_luns(), [0]);
    let added = gateway.ram();
    gateway.publish_luns(&[(0, &unit), (1, &added)]);
    assert_eq!(host.fails(&ready), REPORTED_LUNS_DATA_HAS_CHANGED);
    host.run(&ready).good();
    assert_eq!(host.report_luns(), [0, 1]);
    assert_eq!(host.fails(&ready.clone().on(1)), POWER_ON);
    host.run(&ready.clone().on(1)).good();
    host.run(&Command::write(0, &pattern(1, 512)).on(1)).good();

    gateway.publish_luns(&[(0, &unit)]);
    // REPORT LUNS clears the unit attention for the changed inventory.
    assert_eq!(host.report_luns(), [0]);
    host.run(&ready).good();
    assert_eq!(host.fails(&ready.clone().on(1)), NOT_SUPPORTED);

    // Publishing the same LUN mappings again raises no unit attention.
    gateway.publish_luns(&[(0, &unit)]);
    host.run(&ready).good();

    // Mapping a different LU to LUN 0 raises two unit attentions: POWER ON, then REPORTED LUNS DATA HAS CHANGED.
    host.run(&Command::write(0, &pattern(2, 512))).good();
    gateway.publish_luns(&[(0, &added)]);
    assert_eq!(host.fails(&ready), POWER_ON);
    assert_eq!(host.fails(&ready), REPORTED_LUNS_DATA_HAS_CHANGED);
    assert!(host.run(&Command::read(0, 1)).good().data == pattern(1, 512));
}

/// By the time that the write's data arrives, the unmapped disk may belong to another host, so the write must not
/// execute.
#[test]
fn write_is_refused_if_its_lun_is_unmapped_before_the_data_arrives() {
    let (gateway, unit) = Gateway::with_ram(limits(), 1);
    let mut host = gateway.session();
    host.answers_r2t = false;
    let tag = host.submit(&Command::write(0, &pattern(1, 4096)));
    host.ping();
    let r2t = host.r2ts.pop().expect("an R2T");
    gateway.publish_luns(&[]);
    host.answer_r2t(&r2t);
    assert_eq!(host.answer(tag).code(), NOT_SUPPORTED);
    gateway.publish_luns(&[(0, &unit)]);
    host.clear_attentions(0);
    assert!(host.run(&Command::read(0, 8)).good().data == [0; 4096]);
}

#[test]
fn read_only_mapping_affects_only_its_host() {
    const WRITE_PROTECTED: (u8, u8, u8) = (7, 0x27, 0x00);
    const MODE_PARAMETERS_CHANGED: (u8, u8, u8) = (6, 0x2a, 0x01);
    let gateway = Gateway::start(limits(), 2);
    let unit = gateway.ram();
    let show = |read_only: bool| {
        let own = || [(lun(0), unit.clone())].into();
        let target = TargetView {
            open: true,
            host_luns: [(HOST.to_owned(), own()), (OTHER_HOST.to_owned(), own())].into(),
            read_only: read_only.then(|| (HOST.to_owned(), [lun(0)].into())).into_iter().collect(),
            ..Default::default()
        };
        gateway.publish([(TARGET.to_owned(), target)].into());
    };
    show(true);
    let (mut host, mut other) = (gateway.session(), gateway.session_of(OTHER_HOST, ""));
    let write = Command::write(0, &pattern(1, 512));
    assert_eq!(host.fails(&write), WRITE_PROTECTED);
    other.run(&write).good();
    assert!(host.run(&Command::read(0, 1)).good().data == pattern(1, 512));
    show(false);
    assert_eq!(host.fails(&write), MODE_PARAMETERS_CHANGED);
    host.run(&write).good();
    // A write that was accepted before the mapping became read-only is also refused.
    host.answers_r2t = false;
    let late = host.submit(&Command::write(0, &pattern(2, 512)));
    host.ping();
    let r2t = host.r2ts.pop().expect("an R2T");
    show(true);
    host.ping();
    host.answer_r2t(&r2t);
    assert_eq!(host.answer(late).code(), WRITE_PROTECTED);
    host.clear_attentions(0);
    assert!(host.run(&Command::read(0, 1)).good().data == pattern(1, 512));
}

#[test]
fn host_specific_luns_extend_and_override_the_targets_shared_luns() {
    let gateway = Gateway::start(limits(), 2);
    let (common, own) = (gateway.ram(), gateway.ram());
    let target = TargetView {
        hosts: [HOST.to_owned(), OTHER_HOST.to_owned()].into(),
        luns: [(lun(0), common.clone()), (lun(1), common.clone())].into(),
        host_luns: [(HOST.to_owned(), [(lun(1), own.clone()), (lun(5), own.clone())].into())].into(),
        ..Default::default()
    };
    gateway.publish([(TARGET.to_owned(), target)].into());
    let (mut host, mut other) = (gateway.session(), gateway.session_of(OTHER_HOST, ""));
    assert_eq!((host.report_luns(), other.report_luns()), (vec![0, 1, 5], vec![0, 1]));
    host.run(&Command::write(0, &pattern(1, 512)).on(1)).good();
    assert!(host.run(&Command::read(0, 1).on(5)).good().data == pattern(1, 512), "LUNs 1 and 5 are one unit");
    assert!(
        other.run(&Command::read(0, 1).on(1)).good().data == [0; 512],
        "the other host sees the common LU as LUN 1"
    );
}

#[test]
fn removing_a_host_drops_its_session() {
    let gateway = Gateway::start(limits(), 2);
    let unit = gateway.ram();
    let publish = |hosts: &[&str]| {
        let hosts = hosts.iter().map(|host| (*host).to_owned()).collect();
        let target = TargetView { hosts, luns: [(lun(0), unit.clone())].into(), ..Default::default() };
        gateway.publish([(TARGET.to_owned(), target)].into());
    };
    publish(&[HOST, OTHER_HOST]);
    let (mut host, mut other) = (gateway.session(), gateway.session_of(OTHER_HOST, ""));
    publish(&[OTHER_HOST]);
    host.expect_session_drop();
    other.run(&Command::test_unit_ready()).good();
    gateway.publish(Default::default());
    // Removing the target drops the remaining session.
    other.expect_session_drop();
}

#[test]
fn reused_lun_is_served_only_at_a_portal_through_which_the_host_has_scanned_it() {
    const BUSY: u8 = 8;
    let (gateway, _old) = Gateway::with_ram(limits(), 1);
    let (mut host, units) = (gateway.session(), [gateway.ram(), gateway.ram()]);
    let show = |index: usize, portal| {
        let unit = &units[index];
        let reused = lusd_tasks::view::ReusedLun { lu: unit.id, scanned: vec![portal] };
        let target = TargetView {
            open: true,
            host_luns: [(HOST.to_owned(), [(lun(0), unit.clone())].into())].into(),
            reused: [(HOST.to_owned(), [(lun(0), reused)].into())].into(),
            ..Default::default()
        };
        gateway.publish([(TARGET.to_owned(), target)].into());
    };
    // Byte 1 has the SCSI-2 LUN field, as in the first scan of a Linux host.
    let inquiry = |bytes: u8| Command { reads: bytes.into(), ..Command::new(&[0x12, 0xc0, 0, 0, bytes]) };
    let (write, scans) = (Command::write(0, &pattern(1, 512)), &gateway.service.tasks.scans);
    show(0, [127, 0, 0, 9].into());
    assert_eq!(host.fails(&write), NOT_SUPPORTED);
    show(0, [127, 0, 0, 8].into());
    host.run(&inquiry(36)).good();
    assert!(scans.take().is_empty(), "smartctl's query of an old device that has sent I/O is no scan");
    show(1, [127, 0, 0, 9].into());
    host.run(&inquiry(254)).good();
    assert!(scans.take().is_empty(), "udev's query of an old device is no scan");
    assert_eq!(host.run(&inquiry(36)).status, BUSY);
    assert_eq!(host.fails(&write), NOT_SUPPORTED, "the scan is not recorded yet");
    show(1, scans.take().first().unwrap().portal);
    assert_eq!(host.run(&inquiry(36)).good().data[0], 0);
    host.clear_attentions(0);
    host.run(&write).good();
}

#[test]
fn mapped_lun_that_is_not_set_up_yet_is_listed_and_busy() {
    let (gateway, unit) = Gateway::with_ram(limits(), 1);
    let mut host = gateway.session();
    let unready = [(String::new(), [lun(0), lun(2)].into())].into();
    let target = TargetView { open: true, luns: [(lun(1), unit)].into(), unready, ..Default::default() };
    gateway.publish([(TARGET.to_owned(), target)].into());
    assert_eq!(host.report_luns(), [0, 1, 2]);
    for command in [Command::read(0, 1), Command { reads: 36, ..Command::new(&[0x12, 0, 0, 0, 36]) }] {
        assert_eq!(host.run(&command.on(2)).status, 8, "BUSY");
    }
    assert_eq!(host.fails(&Command::read(0, 1).on(3)), (5, 0x25, 0));
}
