//! The host's side of one NVMe/TCP queue. Performs no I/O. Any protocol violation by the controller is an error.

use anyhow::{Context, bail, ensure};
use bytes::Bytes;
use lusd_iscsi::digest::{self, Crc};

use super::request::{Request, op};
use super::{field, put};
use crate::wire::{Digests, Input, Output};

/// PDU types.
#[expect(missing_docs, reason = "the names are the specification's")]
pub mod pdu {
    pub const IC_REQ: u8 = 0;
    pub const IC_RESP: u8 = 1;
    pub const C2H_TERM_REQ: u8 = 3;
    pub const CAPSULE_CMD: u8 = 4;
    pub const CAPSULE_RESP: u8 = 5;
    pub const H2C_DATA: u8 = 6;
    pub const C2H_DATA: u8 = 7;
    pub const R2T: u8 = 9;
}

// Flags of the common header.
const HEADER_DIGEST: u8 = 1;
const DATA_DIGEST: u8 = 2;
const LAST_PDU: u8 = 4;
const SUCCESS: u8 = 8;

// SGL descriptor types.
const SGL_IN_CAPSULE: u8 = 0x01;
const SGL_TRANSPORT: u8 = 0x5a;

/// The length of ICReq and ICResp, in bytes.
pub const IC_LEN: usize = 128;
/// The header length of H2CData, and of every PDU that a controller sends after ICResp, in bytes.
const HEADER_LEN: usize = 24;
const DIGEST_LEN: usize = 4;
/// A command id holds the slot index in this many low bits, and a counter in the others.
const SLOT_BITS: u32 = 10;

/// A completed command.
#[derive(Clone, Debug, Default)]
pub struct Response {
    /// The command id.
    pub id: u16,
    /// The status code type in the high byte, and the status code in the low byte.
    pub status: u16,
    /// The Do Not Retry bit.
    pub do_not_retry: bool,
    /// Dwords 0 and 1 of the completion.
    pub result: u64,
    /// The data read, if the request set `keeps_data`.
    pub data: Vec<u8>,
}

#[derive(Debug)]
struct Task {
    id: u16,
    request: Request,
    sent: usize,
    received: usize,
    data: Vec<u8>,
}

/// The C2HData PDU whose data is being received.
#[derive(Debug)]
struct IncomingData {
    id: u16,
    left: usize,
    crc: Crc,
    completes: bool,
}

/// A submission queue and its completion queue.
#[derive(Debug)]
pub struct Queue {
    digests: Digests,
    max_h2c_data: usize,
    tasks: Vec<Option<Task>>,
    free: Vec<u16>,
    count: u16,
    incoming: Option<IncomingData>,
    /// Data up to this length is sent in the command capsule.
    pub in_capsule_len: usize,
    /// PDUs queued for sending.
    pub output: Output,
    /// Completed commands, in completion order.
    pub responses: Vec<Response>,
}

/// Builds the ICReq, which opens a connection.
#[must_use]
pub fn ic_request(digests: Digests) -> [u8; IC_LEN] {
    let mut request = [0; IC_LEN];
    put(&mut request, 0, &[pdu::IC_REQ, 0, IC_LEN as u8, 0, IC_LEN as u8]);
    request[11] = digest_flags(digests, true);
    request
}

fn digest_flags(digests: Digests, has_data: bool) -> u8 {
    (if digests.header { HEADER_DIGEST } else { 0 }) | if digests.data && has_data { DATA_DIGEST } else { 0 }
}

/// Returns the index, below the queue's depth, of a command in flight.
pub(super) fn slot(id: u16) -> usize {
    usize::from(id) % (1 << SLOT_BITS)
}

impl Queue {
    /// Creates a queue for `depth` commands from the controller's ICResp.
    ///
    /// # Errors
    /// Fails if the ICResp is malformed, refuses a digest, or asks for padding.
    pub fn new(response: &[u8; IC_LEN], digests: Digests, depth: u16) -> anyhow::Result<Self> {
        ensure!(depth < 1 << SLOT_BITS, "a queue depth of {depth} is too large");
        let mut expected = ic_request(digests);
        expected[0] = pdu::IC_RESP;
        ensure!(response[..12] == expected[..12], "unexpected ICResp: {:02x?}", &response[..12]);
        let max_h2c_data = field(response, 12, 4) as usize;
        ensure!(max_h2c_data >= 4096, "MAXH2CDATA is only {max_h2c_data}");
        Ok(Self {
            digests,
            max_h2c_data,
            tasks: (0..depth).map(|_| None).collect(),
            free: (0..depth).rev().collect(),
            count: 0,
            incoming: None,
            in_capsule_len: 0,
            output: Output::default(),
            responses: Vec::new(),
        })
    }

    /// Returns the number of commands in flight.
    #[must_use]
    pub fn in_flight(&self) -> usize {
        self.tasks.len() - self.free.len()
    }

    /// Returns true if the queue has room for another command.
    #[must_use]
    pub fn can_submit(&self) -> bool {
        !self.free.is_empty()
    }

    /// Queues a command, and returns its id.
    ///
    /// # Panics
    /// If the queue is full.
    pub fn submit(&mut self, request: Request) -> u16 {
        let id = self.count << SLOT_BITS | self.free.pop().expect("the queue is full");
        self.count = self.count.wrapping_add(1);
        let len = request.write_data.len();
        let sent = if len <= self.in_capsule_len || request.entry[0] == op::FABRICS { len } else { 0 };
        let mut header = [0; 72];
        let entry = &mut header[8..];
        entry.copy_from_slice(&request.entry);
        put(entry, 2, &id.to_le_bytes());
        put(entry, 32, &request.read_len.max(len as u32).to_le_bytes());
        entry[39] = if sent > 0 { SGL_IN_CAPSULE } else { SGL_TRANSPORT };
        self.send(pdu::CAPSULE_CMD, 0, &mut header, &request.write_data.slice(..sent));
        self.tasks[slot(id)] = Some(Task { id, request, sent, received: 0, data: Vec::new() });
        id
    }

    /// Fills in the common header, and queues the PDU with its digests.
    pub fn send(&mut self, pdu_type: u8, flags: u8, header: &mut [u8], data: &Bytes) {
        let flags = flags | digest_flags(self.digests, !data.is_empty());
        let offset = header.len() + if self.digests.header { DIGEST_LEN } else { 0 };
        let len = offset + data.len() + if flags & DATA_DIGEST != 0 { DIGEST_LEN } else { 0 };
        let common = [pdu_type, flags, header.len() as u8, if data.is_empty() { 0 } else { offset as u8 }];
        put(header, 0, &common);
        put(header, 4, &(len as u32).to_le_bytes());
        self.output.push_small(header);
        if self.digests.header {
            self.output.push_small(&digest::of(header));
        }
        self.output.push_data(data);
        if flags & DATA_DIGEST != 0 {
            self.output.push_small(&digest::of(data));
        }
    }

    /// Processes all buffered `input`: appends to `responses`, and answers R2Ts in `output`.
    ///
    /// # Errors
    /// Fails on a protocol violation or a termination request.
    pub fn handle_input(&mut self, input: &mut Input) -> anyhow::Result<()> {
        loop {
            let used = match self.incoming.take() {
                Some(incoming) => self.handle_data(incoming, input.unread())?,
                None => self.handle_header(input.unread())?,
            };
            if used == 0 {
                return Ok(());
            }
            input.consume(used);
        }
    }

    fn task(&mut self, id: u16) -> anyhow::Result<&mut Task> {
        let task = self.tasks.get_mut(slot(id)).and_then(Option::as_mut).filter(|task| task.id == id);
        task.with_context(|| format!("command id {id:#x} is not in use"))
    }

    /// Returns the number of bytes used, which is 0 if the header is incomplete.
    fn handle_header(&mut self, bytes: &[u8]) -> anyhow::Result<usize> {
        let Some(header) = bytes.get(..HEADER_LEN) else { return Ok(0) };
        let (pdu_type, flags) = (header[0], header[1]);
        ensure!(
            pdu_type != pdu::C2H_TERM_REQ,
            "termination request with status {} and information {:#x}",
            field(header, 8, 2),
            field(header, 10, 4)
        );
        let used = HEADER_LEN + if self.digests.header { DIGEST_LEN } else { 0 };
        let Some(sent_digest) = bytes.get(HEADER_LEN..used) else { return Ok(0) };
        ensure!(!self.digests.header || sent_digest == digest::of(header), "a header digest is wrong");
        let (id, offset, len) =
            (field(header, 8, 2) as u16, field(header, 12, 4) as usize, field(header, 16, 4) as usize);
        let has_data = pdu_type == pdu::C2H_DATA;
        let payload = if has_data { len + usize::from(self.digests.data) * DIGEST_LEN } else { 0 };
        ensure!(
            flags & (HEADER_DIGEST | DATA_DIGEST) == digest_flags(self.digests, has_data)
                && usize::from(header[2]) == HEADER_LEN
                && usize::from(header[3]) == if has_data { used } else { 0 }
                && field(header, 4, 4) as usize == used + payload,
            "malformed PDU: {header:02x?}"
        );
        match pdu_type {
            pdu::CAPSULE_RESP => {
                self.complete(field(header, 20, 2) as u16, field(header, 22, 2) as u16, field(header, 8, 8))?;
            }
            pdu::C2H_DATA => {
                let task = self.task(id)?;
                let (end, expected) = (offset + len, task.request.read_len as usize);
                let is_last = flags & LAST_PDU != 0;
                ensure!(
                    offset == task.received && len > 0 && end <= expected && is_last == (end == expected),
                    "unexpected C2HData for a read of {expected} bytes: {header:02x?}"
                );
                task.received = end;
                self.incoming =
                    Some(IncomingData { id, left: len, crc: Crc::new(), completes: flags & SUCCESS != 0 });
            }
            pdu::R2T => self.answer_r2t(id, field(header, 10, 2) as u16, offset, len)?,
            _ => bail!("unexpected PDU: {header:02x?}"),
        }
        Ok(used)
    }

    /// Returns the number of bytes used.
    fn handle_data(&mut self, mut incoming: IncomingData, bytes: &[u8]) -> anyhow::Result<usize> {
        let (data, rest) = bytes.split_at(incoming.left.min(bytes.len()));
        incoming.left -= data.len();
        let task = self.task(incoming.id)?;
        if task.request.keeps_data {
            task.data.extend_from_slice(data);
        }
        let mut digest_len = 0;
        if self.digests.data {
            (incoming.crc, digest_len) = (incoming.crc.append(data), DIGEST_LEN);
        }
        if incoming.left > 0 || rest.len() < digest_len {
            self.incoming = Some(incoming);
            return Ok(data.len());
        }
        ensure!(digest_len == 0 || rest[..digest_len] == incoming.crc.to_wire(), "a data digest is wrong");
        if incoming.completes {
            self.complete(incoming.id, 0, 0)?;
        }
        Ok(data.len() + digest_len)
    }

    fn answer_r2t(&mut self, id: u16, transfer_tag: u16, offset: usize, len: usize) -> anyhow::Result<()> {
        let (task, end) = (self.task(id)?, offset + len);
        let data = task.request.write_data.clone();
        ensure!(
            offset == task.sent && len > 0 && end <= data.len(),
            "invalid R2T for {len} bytes from byte {offset}"
        );
        task.sent = end;
        for start in (offset..end).step_by(self.max_h2c_data) {
            let part = data.slice(start..end.min(start + self.max_h2c_data));
            let mut header = [0; HEADER_LEN];
            put(&mut header, 8, &id.to_le_bytes());
            put(&mut header, 10, &transfer_tag.to_le_bytes());
            put(&mut header, 12, &(start as u32).to_le_bytes());
            put(&mut header, 16, &(part.len() as u32).to_le_bytes());
            self.send(
                pdu::H2C_DATA,
                if start + part.len() == end { LAST_PDU } else { 0 },
                &mut header,
                &part,
            );
        }
        Ok(())
    }

    fn complete(&mut self, id: u16, status_field: u16, result: u64) -> anyhow::Result<()> {
        let (task, status) = (self.task(id)?, status_field >> 1 & 0x7ff);
        let expected = (task.request.write_data.len(), task.request.read_len as usize);
        ensure!(
            status != 0 || (task.sent, task.received) == expected,
            "success before all data was transferred"
        );
        let data = std::mem::take(&mut task.data);
        self.tasks[slot(id)] = None;
        self.free.push(slot(id) as u16);
        self.responses.push(Response { id, status, do_not_retry: status_field >> 15 != 0, result, data });
        Ok(())
    }
}
