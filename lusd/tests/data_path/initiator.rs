//! A scripted iSCSI initiator on a blocking socket. The protocol is that of `lus-load`, which checks the target's PDUs.

use std::collections::HashMap;
use std::io::{self, Read, Write};
use std::net::{SocketAddr, TcpStream};
use std::ops::Range;

use anyhow::ensure;
use bytes::BytesMut;
pub(crate) use command::Command;
use lus_load::iscsi::pdu::{NO_TAG, field, sense};
pub(crate) use lus_load::iscsi::pdu::{Pdu, op};
use lus_load::iscsi::request;
pub(crate) use lus_load::iscsi::request::tmf;
use lus_load::iscsi::task::{self, Residual, Task};

use crate::gateway::TEST_TIMEOUT;

// The paths are explicit because the `hostile` test includes this file from another folder.
#[path = "initiator/command.rs"]
mod command;
#[path = "initiator/login.rs"]
mod login;
#[path = "initiator/management.rs"]
mod management;

/// How a connection ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Disconnect {
    /// The target closed the connection normally (TCP FIN).
    Closed,
    /// The target reset the connection (TCP RST).
    Reset,
}

/// The response to a SCSI command.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Answer {
    pub status: u8,
    pub sense: Vec<u8>,
    pub data: Vec<u8>,
    pub underflow: u32,
    pub overflow: u32,
}

impl Answer {
    /// Sense key, ASC and ASCQ of fixed format sense data.
    pub(crate) fn code(&self) -> (u8, u8, u8) {
        assert_eq!((self.status, self.sense[0] & 0x7f), (0x02, 0x70), "{self:?}");
        (self.sense[2] & 0x0f, self.sense[12], self.sense[13])
    }

    #[track_caller]
    pub(crate) fn good(self) -> Self {
        assert_eq!(self.status, 0, "{self:?}");
        self
    }
}

pub(crate) struct Initiator {
    pub stream: TcpStream,
    received: BytesMut,
    pub isid: [u8; 6],
    /// The session handle, or 0 for a new session.
    pub tsih: u16,
    pub cid: u16,
    pub cmd_sn: u32,
    exp_stat_sn: Option<u32>,
    max_cmd_sn: u32,
    next_tag: u32,
    /// The negotiated MaxBurstLength.
    pub max_burst: u32,
    /// The commands without a status, by task tag.
    tasks: HashMap<u32, Task>,
    answers: HashMap<u32, Answer>,
    /// Whether R2Ts are answered automatically. If not, they are collected in `r2ts`.
    pub answers_r2t: bool,
    pub r2ts: Vec<Pdu>,
    /// Whether the target's pings are answered automatically.
    pub answers_pings: bool,
    /// If set, the target's pings are collected here and not answered.
    pub kept_pings: Option<Vec<Pdu>>,
    /// Asynchronous messages with SCSI events, in order of arrival.
    pub scsi_events: Vec<Pdu>,
}

impl Initiator {
    pub(crate) fn connect(address: SocketAddr) -> Self {
        let stream = TcpStream::connect(address).unwrap();
        stream.set_nodelay(true).unwrap();
        Self::over(stream)
    }

    pub(crate) fn over(stream: TcpStream) -> Self {
        // Use a long real-time timeout: a response can take many virtual seconds, which pass slowly on a busy machine.
        stream.set_read_timeout(Some(5 * TEST_TIMEOUT)).unwrap();
        stream.set_write_timeout(Some(TEST_TIMEOUT)).unwrap();
        // The ephemeral TCP port is unique enough to serve as the ISID.
        let [high, low] = stream.local_addr().unwrap().port().to_be_bytes();
        Self {
            stream,
            received: BytesMut::new(),
            isid: [0x80, 0, 0, 0, high, low],
            tsih: 0,
            cid: 0,
            cmd_sn: 0x1000,
            exp_stat_sn: None,
            max_cmd_sn: 0,
            next_tag: 1,
            max_burst: 262_144,
            tasks: HashMap::new(),
            answers: HashMap::new(),
            answers_r2t: true,
            r2ts: Vec::new(),
            answers_pings: true,
            kept_pings: None,
            scsi_events: Vec::new(),
        }
    }

    /// Shrinks the socket's receive buffer to about 4 KiB.
    pub(crate) fn shrink_receive_buffer(&self) {
        socket2::SockRef::from(&self.stream).set_recv_buffer_size(4096).unwrap();
    }

    /// Allocates a new task tag.
    pub(crate) fn tag(&mut self) -> u32 {
        self.next_tag += 1;
        self.next_tag
    }

    // ---- PDUs

    pub(crate) fn send_bytes(&mut self, bytes: &[u8]) -> io::Result<()> {
        self.stream.write_all(bytes)
    }

    pub(crate) fn send(&mut self, pdu: &Pdu) {
        self.send_bytes(&pdu.encode()).unwrap();
    }

    /// Sends a request with the current sequence numbers.
    fn send_numbered(&mut self, pdu: Pdu) {
        self.send(&pdu.numbered(self.cmd_sn, self.exp_stat_sn()));
    }

    /// The next PDU, or how the connection ended.
    pub(crate) fn receive(&mut self) -> Result<Pdu, Disconnect> {
        loop {
            if let Some(pdu) = Pdu::decode(&mut self.received) {
                self.check(&pdu).unwrap_or_else(|err| panic!("{err}: {pdu:?}"));
                return Ok(pdu);
            }
            self.fill(self.received.len() + 1)?;
        }
    }

    fn fill(&mut self, len: usize) -> Result<(), Disconnect> {
        let mut chunk = vec![0; 64 << 10];
        while self.received.len() < len {
            match self.stream.read(&mut chunk) {
                Ok(0) => {
                    assert!(self.received.is_empty(), "closed in the middle of a PDU");
                    return Err(Disconnect::Closed);
                }
                Ok(n) => self.received.extend_from_slice(&chunk[..n]),
                Err(err) if err.kind() == io::ErrorKind::ConnectionReset => return Err(Disconnect::Reset),
                // A broken pipe also means a reset: the kernel has already reported ECONNRESET to an earlier write.
                Err(err) if err.kind() == io::ErrorKind::BrokenPipe => return Err(Disconnect::Reset),
                Err(err) if err.kind() == io::ErrorKind::Interrupted => {}
                Err(err) => panic!("cannot read from the target: {err}"),
            }
        }
        Ok(())
    }

    /// Checks the sequence numbers of a PDU, and the range of an R2T.
    fn check(&mut self, pdu: &Pdu) -> anyhow::Result<()> {
        if pdu.has_status() {
            self.exp_stat_sn = Some(pdu.next_stat_sn(self.exp_stat_sn)?);
        }
        let max_cmd_sn = pdu.u32_at(field::MAX_CMD_SN);
        ensure!(max_cmd_sn >= self.max_cmd_sn, "MaxCmdSN has decreased");
        self.max_cmd_sn = max_cmd_sn;
        ensure!(pdu.u32_at(field::EXP_CMD_SN) <= self.cmd_sn, "ExpCmdSN is above the next CmdSN");
        match self.tasks.get_mut(&pdu.tag()) {
            Some(task) if pdu.opcode() == op::R2T => task.handle_r2t(pdu, self.max_burst),
            _ => Ok(()),
        }
    }

    /// The StatSN expected in the target's next response, or 0 before the first response.
    pub(crate) fn exp_stat_sn(&self) -> u32 {
        self.exp_stat_sn.unwrap_or(0)
    }

    /// The most recent MaxCmdSN from the target, which is the upper end of the command window.
    pub(crate) fn max_cmd_sn(&self) -> u32 {
        self.max_cmd_sn
    }

    /// Reads to the end of the connection; there must be no PDU before it.
    #[track_caller]
    pub(crate) fn end(&mut self) -> Disconnect {
        match self.receive() {
            Ok(pdu) => panic!("{pdu:?} instead of the end"),
            Err(gone) => gone,
        }
    }

    /// Expects the asynchronous message that drops the session (RFC 7143 11.9.1), followed by a FIN.
    #[track_caller]
    pub(crate) fn expect_session_drop(&mut self) {
        const ALL_CONNECTIONS_OF_THE_SESSION: u8 = 3;
        let message = self.expect_pdu(op::ASYNC_MESSAGE);
        assert_eq!(message.header[36], ALL_CONNECTIONS_OF_THE_SESSION, "{message:?}");
        assert_eq!(self.end(), Disconnect::Closed);
    }

    /// Discards the buffered input and reads more, without parsing it.
    pub(crate) fn discard_input(&mut self) -> Result<(), Disconnect> {
        self.received.clear();
        self.fill(1)
    }

    /// Discards all input until the connection is closed or reset.
    pub(crate) fn discard_to_the_end(mut self) {
        while self.discard_input().is_ok() {}
    }

    /// A second handle to the same socket.
    pub(crate) fn try_clone(&self) -> Self {
        Self { cmd_sn: self.cmd_sn, ..Self::over(self.stream.try_clone().unwrap()) }
    }

    /// Sends a FIN.
    pub(crate) fn finish(&mut self) {
        // The target may have closed by now.
        let _ = self.stream.shutdown(std::net::Shutdown::Write);
    }

    // ---- commands

    /// Sends a command with its immediate and unsolicited data; returns its task tag.
    pub(crate) fn submit(&mut self, command: &Command) -> u32 {
        crate::clock::count_request();
        let tag = self.submit_without_unsolicited(command);
        if command.unsolicited > 0 {
            self.send_unsolicited(tag, command);
        }
        tag
    }

    /// Sends the unsolicited data that [`Initiator::submit_without_unsolicited`] omitted.
    pub(crate) fn send_unsolicited(&mut self, tag: u32, command: &Command) {
        self.send_data(tag, NO_TAG, command.unsolicited_range());
    }

    /// Sends a command with its immediate data; returns its task tag.
    pub(crate) fn submit_without_unsolicited(&mut self, command: &Command) -> u32 {
        let tag = self.tag();
        let task = command.task(tag);
        self.send_numbered(task.request(command.attribute, &command.unsolicited_range()));
        self.cmd_sn += 1;
        self.tasks.insert(tag, task);
        tag
    }

    /// Returns true until the status of the command `tag` has been received.
    pub(crate) fn is_outstanding(&self, tag: u32) -> bool {
        self.tasks.contains_key(&tag)
    }

    /// Sends a part of the data of write `tag` as one sequence of Data-Out PDUs.
    fn send_data(&mut self, tag: u32, target_transfer_tag: u32, range: Range<usize>) {
        /// The most data bytes in one Data-Out PDU. Deliberately not a multiple of the block size.
        const STEP: usize = 20_004;
        let task = self.tasks.get(&tag).unwrap_or_else(|| panic!("no write {tag}"));
        for pdu in Vec::from_iter(task.data_out(target_transfer_tag, range, STEP)) {
            self.send_numbered(pdu);
        }
    }

    pub(crate) fn answer_r2t(&mut self, r2t: &Pdu) {
        self.send_data(r2t.tag(), r2t.u32_at(field::TRANSFER_TAG), task::requested(r2t));
    }

    /// Replies to a NOP-In, which also acknowledges the responses received so far.
    pub(crate) fn answer_ping(&mut self, ping: &Pdu) {
        self.send_numbered(request::ping_reply(ping));
    }

    /// Handles the PDUs of SCSI commands, SCSI events and pings. Returns any other PDU.
    fn take(&mut self, pdu: Pdu) -> Option<Pdu> {
        match pdu.opcode() {
            op::R2T if self.answers_r2t => self.answer_r2t(&pdu),
            op::R2T => self.r2ts.push(pdu),
            op::NOP_IN if pdu.is_ping() && self.kept_pings.is_some() => {
                self.kept_pings.as_mut().unwrap().push(pdu);
            }
            op::NOP_IN if self.answers_pings && pdu.is_ping() => self.answer_ping(&pdu),
            // This only announces that the command window has opened.
            op::NOP_IN if !pdu.is_ping() && pdu.tag() == NO_TAG => {}
            op::ASYNC_MESSAGE if pdu.header[36] == 0 => self.scsi_events.push(pdu),
            op::DATA_IN => {
                // A command that the test has sent as a raw PDU has no task yet.
                let raw = || Command { reads: u32::MAX, ..Command::new(&[]) }.task(pdu.tag());
                let task = self.tasks.entry(pdu.tag()).or_insert_with(raw);
                task.handle_data_in(&pdu).unwrap_or_else(|err| panic!("{err}: {pdu:?}"));
                if pdu.has_status() {
                    self.complete(&pdu, &[]);
                }
            }
            op::SCSI_RESPONSE => self.complete(&pdu, sense(&pdu.data).expect("complete sense data")),
            _ => return Some(pdu),
        }
        None
    }

    fn complete(&mut self, pdu: &Pdu, sense: &[u8]) {
        let (status, residual) = task::status(pdu).unwrap_or_else(|err| panic!("{err}: {pdu:?}"));
        let underflow = if let Residual::Underflow(count) = residual { count } else { 0 };
        let overflow = if let Residual::Overflow(count) = residual { count } else { 0 };
        let data = self.tasks.remove(&pdu.tag()).map(|task| task.data).unwrap_or_default();
        let answer = Answer { status, sense: sense.to_vec(), data, underflow, overflow };
        assert!(self.answers.insert(pdu.tag(), answer).is_none(), "two answers to one command");
    }

    /// Processes incoming PDUs until the command with task tag `tag` completes, and returns its response.
    #[track_caller]
    pub(crate) fn answer(&mut self, tag: u32) -> Answer {
        loop {
            if let Some(answer) = self.answers.remove(&tag) {
                return answer;
            }
            let pdu = self.receive().expect("an answer");
            if let Some(other) = self.take(pdu) {
                panic!("{other:?} instead of an answer");
            }
        }
    }

    /// Reads until any command completes, and returns its tag and response.
    pub(crate) fn any_answer(&mut self) -> (u32, Answer) {
        loop {
            if let Some(tag) = self.answers.keys().next().copied() {
                return (tag, self.answers.remove(&tag).unwrap());
            }
            let pdu = self.receive().expect("an answer");
            match self.take(pdu) {
                // This NOP-In only reopens the command window.
                Some(pdu) if pdu.opcode() == op::NOP_IN && !pdu.is_ping() => {}
                Some(other) => panic!("{other:?} instead of an answer"),
                None => {}
            }
        }
    }

    #[track_caller]
    pub(crate) fn run(&mut self, command: &Command) -> Answer {
        let tag = self.submit(command);
        self.answer(tag)
    }

    /// Pings the target, so that it has processed all earlier PDUs, and asserts that no command has completed.
    #[track_caller]
    pub(crate) fn assert_quiet(&mut self) {
        self.ping();
        assert!(self.answers.is_empty(), "answered: {:?}", self.answers);
    }

    /// Pings the target four times, and asserts that no command completes. The repetition gives the shard's other async
    /// tasks time to run.
    #[track_caller]
    pub(crate) fn assert_stays_quiet(&mut self) {
        for _ in 0..4 {
            self.assert_quiet();
        }
    }

    #[track_caller]
    pub(crate) fn ping(&mut self) {
        crate::clock::count_request();
        let tag = self.tag();
        self.send_numbered(request::ping(tag));
        let answer = self.expect_pdu(op::NOP_IN);
        assert_eq!(answer.tag(), tag);
    }

    /// Whether the target still answers a ping. Discards any other pending PDUs.
    pub(crate) fn is_alive(&mut self) -> bool {
        let tag = self.tag();
        // Ignore a send error, because the read below also detects a closed connection.
        let _ = self.send_bytes(&request::ping(tag).numbered(self.cmd_sn, self.exp_stat_sn()).encode());
        loop {
            match self.receive() {
                Ok(pdu) if pdu.opcode() == op::NOP_IN && pdu.tag() == tag => return true,
                Ok(_) => {}
                Err(_) => return false,
            }
        }
    }

    /// Returns the next PDU that does not belong to a SCSI command, and asserts its opcode.
    #[track_caller]
    pub(crate) fn expect_pdu(&mut self, opcode: u8) -> Pdu {
        loop {
            let pdu = self.receive().expect("a PDU");
            if let Some(pdu) = self.take(pdu) {
                assert_eq!(pdu.opcode(), opcode, "{pdu:?}");
                return pdu;
            }
        }
    }

    pub(crate) fn report_luns(&mut self) -> Vec<u16> {
        let answer =
            self.run(&Command { reads: 1024, ..Command::new(&[0xa0, 0, 0, 0, 0, 0, 0, 0, 4, 0]) }).good();
        let len = u32::from_be_bytes(answer.data[..4].try_into().unwrap()) as usize;
        answer.data[8..8 + len].chunks(8).map(|lun| u16::from_be_bytes([lun[0], lun[1]])).collect()
    }

    /// Clears the pending unit attentions with TEST UNIT READY.
    pub(crate) fn clear_attentions(&mut self, lun: u16) {
        const UNIT_ATTENTION: u8 = 6;
        loop {
            let answer = self.run(&Command::test_unit_ready().on(lun));
            if answer.status != 0x02 || answer.code().0 != UNIT_ATTENTION {
                return;
            }
        }
    }

    /// Runs a command that must fail, and returns its sense key, ASC and ASCQ.
    #[track_caller]
    pub(crate) fn fails(&mut self, command: &Command) -> (u8, u8, u8) {
        self.run(command).code()
    }
}

/// Deterministic test data that varies with the offset and the seed.
pub(crate) fn pattern(seed: u32, len: usize) -> Vec<u8> {
    let mut data = vec![0; len];
    let (bytes, key) = (data.as_mut_slice(), seed.rotate_left(13));
    // Without optimization, an iterator takes several times as long.
    let mut at = 0;
    while at < len {
        bytes[at] = ((at as u32 ^ key).wrapping_mul(0x9e37_79b9) >> 24) as u8;
        at += 1;
    }
    data
}
