//! A malformed PDU ends its own controller with a termination request, and no other controller.

use std::io::{Read, Write};
use std::net::TcpStream;

use lus_load::nvme::connection::{Controller, Parameters};
use lus_load::nvme::field;
use lus_load::nvme::queue::{ic_request, pdu};
use lus_load::nvme::request::{Request, op};
use lus_load::wire::Digests;

use super::host::{Host, read_until_closed, write};
use super::{Fabric, HOST, OWNER, parameters};

// Fatal error statuses.
const INVALID_HEADER_FIELD: u64 = 1;
const SEQUENCE_ERROR: u64 = 2;
const HEADER_DIGEST_ERROR: u64 = 3;
const OUT_OF_RANGE: u64 = 4;
const UNSUPPORTED_PARAMETER: u64 = 6;

/// Sends `bytes`, and returns the status and the information field of the termination request.
#[track_caller]
fn termination(mut stream: &TcpStream, bytes: &[u8]) -> (u64, u64) {
    stream.write_all(bytes).unwrap();
    let reply = read_until_closed(stream);
    assert_eq!(reply.first(), Some(&pdu::C2H_TERM_REQ), "{reply:02x?}");
    assert_eq!(field(&reply, 4, 4), reply.len() as u64);
    assert!(reply.len() > 24 && bytes.starts_with(&reply[24..]), "the request quotes the faulty header");
    (field(&reply, 8, 2), field(&reply, 10, 4))
}

/// Returns a command's id and its capsule, without sending it.
fn capsule(host: &mut Host, request: Request) -> (u16, Vec<u8>) {
    let (id, mut bytes) = (host.io.queue.submit(request), Vec::new());
    host.io.queue.output.write_with(|slices| bytes.write_vectored(slices)).unwrap();
    (id, bytes)
}

#[test]
fn connection_must_begin_with_one_valid_icreq() {
    let (fabric, valid) = (Fabric::start(), ic_request(Digests::default()));
    for (offset, status) in [(0, INVALID_HEADER_FIELD), (2, INVALID_HEADER_FIELD), (8, UNSUPPORTED_PARAMETER)]
    {
        let mut request = valid;
        request[offset] = 0x40;
        assert_eq!(termination(&fabric.socket(OWNER), &request), (status, offset as u64));
    }
    assert_eq!(termination(&fabric.open(OWNER).stream, &valid).0, SEQUENCE_ERROR);
    let (_, command) = capsule(&mut fabric.host(OWNER), write(0, &[1; 512]));
    assert_eq!(termination(&fabric.socket(OWNER), &command).0, SEQUENCE_ERROR);
}

#[test]
fn wrong_header_field_is_named_and_ends_only_its_own_controller() {
    let fabric = Fabric::start();
    let mut other = fabric.host(OWNER);
    for (offset, value) in [(0, &[0x40][..]), (2, &[24]), (3, &[8]), (4, &[8, 0, 0, 0])] {
        let mut host = fabric.host(OWNER);
        let (_, mut bytes) = capsule(&mut host, write(0, &[1; 512]));
        bytes[offset..offset + value.len()].copy_from_slice(value);
        assert_eq!(termination(&host.io.stream, &bytes), (INVALID_HEADER_FIELD, offset as u64));
        read_until_closed(&host.controller.admin.stream);
        other.assert_reads(0, &[0; 512]);
    }
}

/// SPDK's host does so when it shuts a controller down.
#[test]
fn only_property_commands_may_reuse_the_id_of_the_event_request() {
    let fabric = Fabric::start();
    let mut admin = Controller::connect(fabric.socket(OWNER), parameters(HOST)).unwrap().admin;
    let id = admin.queue.submit(Request::new(op::ASYNC_EVENT_REQUEST, 0));
    admin.flush().unwrap();
    let with_that_id = |mut request: Request| {
        request.entry[2..4].copy_from_slice(&id.to_le_bytes());
        [&[pdu::CAPSULE_CMD, 0, 72, 0, 72, 0, 0, 0][..], &request.entry].concat()
    };
    for _ in 0..2 {
        let mut reply = [0; 24];
        admin.stream.write_all(&with_that_id(Request::get_property(0x14, 4))).unwrap();
        admin.stream.read_exact(&mut reply).unwrap();
        assert_eq!((reply[0], field(&reply, 8, 4)), (pdu::CAPSULE_RESP, 0x0046_0001));
    }
    let keep_alive = with_that_id(Request::new(op::KEEP_ALIVE, 0));
    assert_eq!(termination(&admin.stream, &keep_alive), (INVALID_HEADER_FIELD, 10));
}

#[test]
fn oversized_capsule_is_refused_before_its_data_arrives() {
    let fabric = Fabric::start();
    let mut host = fabric.host(OWNER);
    let (_, mut bytes) = capsule(&mut host, write(0, &[1; 512]));
    bytes[7] = 0x7f;
    termination(&fabric.open(OWNER).stream, &bytes);
    termination(&host.io.stream, &bytes);
}

#[test]
fn wrong_data_digest_fails_the_command_and_wrong_header_digest_ends_the_controller() {
    let (fabric, digests) = (Fabric::start(), Digests { header: true, data: true });
    let mut host = Host::connect(&fabric, OWNER, Parameters { digests, ..parameters(HOST) });
    let (id, mut bytes) = capsule(&mut host, write(0, &[1; 512]));
    bytes[100] ^= 1;
    host.io.stream.write_all(&bytes).unwrap();
    let response = host.wait(id);
    assert!(response.status != 0 && !response.do_not_retry, "{response:x?}");
    host.assert_reads(0, &[0; 512]);
    bytes[48] ^= 1;
    assert_eq!(termination(&host.io.stream, &bytes).0, HEADER_DIGEST_ERROR);
}

#[test]
fn data_beyond_the_r2t_ends_the_controller() {
    let fabric = Fabric::start();
    let mut host = fabric.host(OWNER);
    host.good(write(0, &[1; 1024]));
    host.io.queue.in_capsule_len = 0;
    host.submit(write(0, &[2; 512]));
    // H2CData has the layout of the R2T that it answers.
    let mut bytes = vec![2; 24 + 1024];
    host.io.stream.read_exact(&mut bytes[..24]).unwrap();
    assert_eq!(bytes[0], pdu::R2T);
    bytes[..4].copy_from_slice(&[pdu::H2C_DATA, 4, 24, 24]);
    bytes[4..8].copy_from_slice(&1048u32.to_le_bytes());
    bytes[16..20].copy_from_slice(&1024u32.to_le_bytes());
    assert_eq!(termination(&host.io.stream, &bytes).0, OUT_OF_RANGE);
    fabric.host(OWNER).assert_reads(0, &[1; 1024]);
}
