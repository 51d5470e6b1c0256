//! Asynchronous messages (RFC 7143 11.9), checked byte for byte.

use std::sync::Arc;

use lusd_block::lu::Unit;

use crate::connections::while_acknowledging;
use crate::gateway::{Gateway, HOST, OTHER_HOST, TARGET, limits, limits_with};
use crate::initiator::{Command, Initiator, Pdu, op};

/// Builds the expected header of an Asynchronous Message to `host`. `last` holds bytes 36 to 43, which are the event
/// code and its parameters.
fn header(host: &Initiator, stat_sn: u32, lun: u8, last: [u8; 8]) -> Vec<u8> {
    let mut bhs =
        vec![0x32, 0x80, 0, 0, 0, 0, 0, 0, 0, lun, 0, 0, 0, 0, 0, 0, 0xff, 0xff, 0xff, 0xff, 0, 0, 0, 0];
    for number in [stat_sn, host.cmd_sn, host.max_cmd_sn()] {
        bhs.extend(number.to_be_bytes());
    }
    bhs.extend(last);
    bhs.extend([0; 4]);
    bhs
}

/// Fixed-format UNIT ATTENTION sense data with its length prefix.
fn sense(asc: u8, ascq: u8) -> [u8; 20] {
    [0, 18, 0x70, 0, 6, 0, 0, 0, 0, 10, 0, 0, 0, 0, asc, ascq, 0, 0, 0, 0]
}

#[track_caller]
fn assert_scsi_event(host: &Initiator, received: &Pdu, stat_sn: u32, lun: u8, data: &[u8]) {
    let mut expected = header(host, stat_sn, lun, [0; 8]);
    expected[7] = data.len() as u8;
    assert_eq!((&received.header[..], &received.data[..]), (&expected[..], data));
}

/// Pings the target and returns the SCSI events that arrived before the reply.
fn events(host: &mut Initiator) -> Vec<Pdu> {
    host.assert_quiet();
    std::mem::take(&mut host.scsi_events)
}

fn resize(gateway: &Gateway, unit: &Arc<Unit>, size: u64) {
    if unit.scsi.set_capacity_bytes(size) {
        gateway.service.block.note_change();
    }
}

#[test]
fn lun_change_sends_an_async_event() {
    let (gateway, unit) = Gateway::with_ram(limits(), 2);
    let (mut host, mut other) = (gateway.session(), gateway.session_of(OTHER_HOST, ""));
    let mut discovery = gateway.connect();
    discovery.login(HOST, "", "").unwrap();
    let added = gateway.ram();
    // Add a LUN, remove it, replace the LU of LUN 0, and remove all LUNs.
    for luns in [&[(0, &unit), (1, &added)][..], &[(0, &unit)], &[(0, &added)], &[]] {
        gateway.publish_luns(luns);
        for session in [&mut host, &mut other] {
            let stat_sn = session.exp_stat_sn();
            let received = events(session);
            assert_eq!(received.len(), 1, "{received:?}");
            assert_scsi_event(session, &received[0], stat_sn, 0, &sense(0x3f, 0x0e));
        }
    }
    // Publishing the same empty LUN list again sends no event. The discovery session has received no event at all.
    gateway.publish_luns(&[]);
    assert!(events(&mut host).is_empty());
    assert_eq!(discovery.send_targets("All").len(), 2);
}

#[test]
fn lu_resize_sends_a_capacity_changed_async_event_and_raises_a_unit_attention() {
    const MIB: u64 = 1 << 20;
    let (gateway, unit) = Gateway::with_ram(limits(), 2);
    let second = gateway.ram();
    gateway.publish_luns(&[(0, &unit), (3, &second)]);
    let mut host = gateway.session();
    resize(&gateway, &second, 128 * MIB);
    let stat_sn = host.exp_stat_sn();
    let received = events(&mut host);
    assert_eq!(received.len(), 1, "{received:?}");
    assert_scsi_event(&host, &received[0], stat_sn, 3, &sense(0x2a, 0x09));
    // The unit attention is also raised, because the message may be lost with its connection.
    assert_eq!(host.fails(&Command::test_unit_ready().on(3)), (6, 0x2a, 0x09));
    host.run(&Command::test_unit_ready()).good();
    // A resize to the same size sends no event.
    resize(&gateway, &second, 128 * MIB);
    gateway.service.block.note_change();
    assert!(events(&mut host).is_empty());
    // Select descriptor-format sense data (D_SENSE). The next resize event must use that format.
    let mut list = [0; 16];
    list[4..10].copy_from_slice(&[0x0a, 10, 0x22 | 0x04, 0x10, 0, 0]);
    let select = Command { data: list.to_vec(), ..Command::new(&[0x15, 0x10, 0, 0, 16, 0]) };
    host.run(&select.all_immediate().on(3)).good();
    resize(&gateway, &second, 64 * MIB);
    let stat_sn = host.exp_stat_sn();
    let received = events(&mut host);
    assert_eq!(received.len(), 1, "{received:?}");
    assert_scsi_event(&host, &received[0], stat_sn, 3, &[0, 8, 0x72, 6, 0x2a, 0x09, 0, 0, 0, 0]);
}

#[test]
fn async_event_is_sent_on_only_one_connection_of_a_session() {
    let (gateway, unit) = Gateway::with_ram(limits_with(|iscsi| iscsi.max_connections = 3), 2);
    let mut a = gateway.session_of(HOST, "MaxConnections=3\0");
    let mut b = gateway.connect();
    (b.isid, b.tsih, b.cid, b.cmd_sn) = (a.isid, a.tsih, 1, a.cmd_sn);
    b.login(HOST, TARGET, "").unwrap();
    let added = gateway.ram();
    for luns in [&[(0, &unit), (1, &added)][..], &[(0, &unit)]] {
        gateway.publish_luns(luns);
        assert_eq!(events(&mut a).len() + events(&mut b).len(), 1);
    }
    resize(&gateway, &unit, 1 << 20);
    assert_eq!(events(&mut a).len() + events(&mut b).len(), 1);
    // Unit attentions that were cleared on one connection are not repeated on the other.
    while_acknowledging(&mut b, || a.clear_attentions(0));
    b.cmd_sn = a.cmd_sn;
    b.run(&Command::test_unit_ready()).good();
}

/// The message that announces a session drop carries the negotiated Time2Wait and a Time2Retain of 0.
#[test]
fn session_drop_is_announced_by_an_async_message() {
    let (gateway, _) = Gateway::with_ram(limits(), 2);
    let mut host = gateway.session_of(HOST, "DefaultTime2Wait=7\0DefaultTime2Retain=20\0");
    let stat_sn = host.exp_stat_sn();
    gateway.service.tasks.sessions.close_target(TARGET);
    let received = host.expect_pdu(op::ASYNC_MESSAGE);
    assert_eq!(received.header[..], header(&host, stat_sn, 0, [3, 0, 0, 0, 0, 7, 0, 0])[..]);
    assert!(received.data.is_empty());
    assert_eq!(host.end(), crate::initiator::Disconnect::Closed);
}
