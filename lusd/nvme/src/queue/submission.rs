//! Turns command capsules into events.

use lusd_sam::{Cdb, ScsiCommand, TaskAttribute, TaskInfo};

use super::table::{Slot, Stage, Transfer};
use super::{NamespaceLimits, Namespaces, Phase, Queue};
use crate::command::{Sqe, admin, fabrics};
use crate::config::ADMIN_IN_CAPSULE_BYTES;
use crate::copy::CopyCommand;
use crate::pdu::field;
use crate::translate::{self, Translation};
use crate::{Connect, ConnectError, Event, NSID_MAX, ProtocolError, Request, Status};

/// The bit in the result of Connect that makes the host authenticate (AUTHREQ.ATR).
const AUTHENTICATION_REQUIRED: u64 = 1 << 17;

impl Queue {
    fn is_io(&self, sqe: &Sqe) -> bool {
        self.phase == Phase::Connected && self.queue_id != 0 && sqe.fabrics_type().is_none()
    }

    /// Handles a command that is followed by `in_capsule` bytes of data.
    pub(super) fn submit(
        &mut self,
        sqe: &Sqe,
        in_capsule: u32,
        namespaces: Namespaces<'_>,
    ) -> Result<(), ProtocolError> {
        let is_io = self.is_io(sqe);
        if in_capsule > if is_io { self.config.in_capsule_bytes } else { ADMIN_IN_CAPSULE_BYTES } {
            return Err(ProtocolError::DataLimit);
        }
        if self.commands.len() >= usize::from(self.config.queue_entries) {
            return Err(ProtocolError::Sequence("more commands than the queue has entries"));
        }
        // The host could mistake an error status for the end of the earlier command, which may be a running write.
        if self.commands.contains(sqe.cid()) && !self.reuses_event_request_id(sqe) {
            return Err(ProtocolError::Field(field::CID));
        }
        self.head = self.head.map(|head| if head + 1 < self.entries { head + 1 } else { 0 });
        let slot = self.commands.insert(sqe, self.now);
        let sgl = sqe.check_sgl(in_capsule);
        if in_capsule > 0 {
            // No further PDU follows, even if the SGL is wrong.
            self.commands[slot].transfer = Transfer::Active(sqe.data_len());
            self.receiving = Some(slot);
        }
        let started = self.pair_fused(slot, sqe, is_io).and(sgl).and_then(|()| {
            if is_io { self.start_io(slot, sqe, namespaces) } else { self.start_request(slot, sqe) }
        });
        if let Err(status) = started {
            self.end(slot, status);
        }
        Ok(())
    }

    /// SPDK's host forgets its event request before a shutdown, and reuses the identifier to read and write CC.
    #[cold]
    fn reuses_event_request_id(&self, sqe: &Sqe) -> bool {
        let mut earlier = self.commands.iter().filter(|(_, entry)| entry.sqe.cid() == sqe.cid());
        matches!(sqe.fabrics_type(), Some(fabrics::PROPERTY_GET | fabrics::PROPERTY_SET))
            && earlier
                .all(|(_, entry)| entry.stage == Stage::Request && entry.sqe.opcode() == admin::ASYNC_EVENT)
    }

    fn start_io(&mut self, slot: Slot, sqe: &Sqe, namespaces: Namespaces<'_>) -> Result<(), Status> {
        if !(1..=NSID_MAX).contains(&sqe.nsid()) {
            return Err(Status::INVALID_NAMESPACE);
        }
        let limits = namespaces(sqe.nsid())?;
        if !self.reused_namespaces.is_empty() {
            self.reused_namespaces.remove(&sqe.nsid());
        }
        match translate::command(sqe, limits.block_bytes)? {
            _ if sqe.fuse() != 0 => self.gather(slot).map_err(|_| Status::ATOMIC_WRITE_UNIT_EXCEEDED)?,
            Translation::Scsi(cdb) => self.offer_task(slot, &cdb),
            Translation::Deallocate => self.gather(slot)?,
            Translation::WriteZeroes(extent) => self.begin_erase(slot, vec![extent]),
            Translation::Copy if self.allows_copy => {
                let copy = CopyCommand::new(sqe, limits, self.reused_namespaces.clone())?;
                self.commands[slot].copy = Some(Box::new(copy));
                self.gather(slot)?;
            }
            Translation::Copy => return Err(Status::INVALID_OPCODE),
            Translation::Nothing => self.end(slot, Status::SUCCESS),
        }
        Ok(())
    }

    /// Fails the I/O commands that are not tasks yet, and whose namespace is no longer active. Call this when the
    /// namespaces change, because the ID may mean another LU by the time that their data arrives.
    pub fn recheck_namespaces(&mut self, namespaces: impl Fn(u32) -> Result<NamespaceLimits, Status>) {
        for (_, entry) in self.commands.iter_mut() {
            if let Some(remainder) = &mut entry.remainder {
                remainder.failure = remainder.failure.or_else(|| namespaces(entry.sqe.nsid()).err());
            }
            if let Some(copy) = &mut entry.copy {
                copy.recheck(&namespaces);
                self.may_have_step = true;
            }
        }
        // Ending one half of a fused operation ends the other too, so each search starts again.
        loop {
            let failed = self
                .commands
                .iter()
                .filter(|(_, entry)| entry.stage == Stage::Gathering && self.is_io(&entry.sqe))
                .find_map(|(slot, entry)| Some((slot, namespaces(entry.sqe.nsid()).err()?)));
            let Some((slot, status)) = failed else { return };
            self.end(slot, status);
        }
    }

    fn start_request(&mut self, slot: Slot, sqe: &Sqe) -> Result<(), Status> {
        if !sqe.sends_data() || sqe.data_len() == 0 {
            return self.offer_request(slot);
        }
        // An unauthenticated host gets one buffer at a time.
        let is_second = self.commands.iter().any(|(other, entry)| {
            other != slot && entry.stage == Stage::Gathering && !self.is_io(&entry.sqe)
        });
        if is_second {
            return Err(Status::COMMAND_SEQUENCE_ERROR.retryable());
        }
        self.check_order(sqe)?;
        self.gather(slot)
    }

    /// Connect must be the first command, and succeeds only once.
    fn check_order(&self, sqe: &Sqe) -> Result<(), Status> {
        let is_connect = sqe.fabrics_type() == Some(fabrics::CONNECT);
        if is_connect == (self.phase == Phase::Initialized) {
            Ok(())
        } else {
            Err(Status::COMMAND_SEQUENCE_ERROR)
        }
    }

    /// Continues a command whose data has arrived in the queue's own buffer.
    pub(super) fn gathered(&mut self, slot: Slot) {
        let entry = &self.commands[slot];
        if entry.has_digest_error {
            self.end(slot, Status::TRANSIENT_TRANSPORT_ERROR);
        } else if entry.sqe.fuse() != 0 {
            self.offer_fused(slot);
        } else if entry.copy.is_some() {
            self.may_have_step = true;
        } else if self.is_io(&entry.sqe) {
            self.begin_erase(slot, translate::ranges(&entry.sqe, &entry.buf));
        } else if let Err(status) = self.offer_request(slot) {
            self.end(slot, status);
        }
    }

    /// Offers a task that transfers the host's buffer, or the data that the queue has made of it.
    pub(super) fn offer_task(&mut self, slot: Slot, cdb: &[u8; 16]) {
        let entry = &self.commands[slot];
        let (len, unsolicited_length) = match entry.transfer {
            Transfer::NotStarted => (entry.sqe.data_len(), 0),
            Transfer::Active(len) => (len, len),
            Transfer::Complete => (entry.buf.len() as u32, entry.buf.len() as u32),
        };
        self.offer(slot, cdb, entry.sqe.sends_data(), len, unsolicited_length);
    }

    #[inline]
    pub(super) fn offer(
        &mut self,
        slot: Slot,
        cdb: &[u8; 16],
        writes: bool,
        len: u32,
        unsolicited_length: u32,
    ) {
        let entry = &mut self.commands[slot];
        entry.stage = Stage::Task;
        let TaskInfo { tag, command_id, lun, command_sn, immediate, .. } = entry.info(slot);
        self.events.push_back(Event::Command(ScsiCommand {
            tag,
            command_id,
            lun,
            cdb: Cdb::from_parts(cdb, None),
            attribute: TaskAttribute::Simple,
            read: len > 0 && !writes,
            write: len > 0 && writes,
            expected_data_transfer_length: len,
            unsolicited_length,
            bidi_read_length: None,
            immediate,
            command_sn,
            note: None,
        }));
        self.offered = Some(slot);
        self.tasks_len += 1;
        self.serves_io = true;
    }

    fn offer_request(&mut self, slot: Slot) -> Result<(), Status> {
        self.check_order(&self.commands[slot].sqe)?;
        let entry = &mut self.commands[slot];
        entry.stage = Stage::Request;
        let data = std::mem::take(&mut entry.buf).freeze();
        if self.phase == Phase::Connected {
            let request = Request::parse(&entry.sqe, data, self.queue_id == 0)?;
            self.events.push_back(Event::Request { cid: entry.sqe.cid(), request });
            return Ok(());
        }
        self.offered = Some(slot);
        match Connect::parse(&entry.sqe, &data, &self.config) {
            Ok(connect) => {
                (self.queue_id, self.entries) = (connect.queue_id, connect.entries);
                self.head = (!connect.disables_flow_control).then_some(1);
                self.events.push_back(Event::Connect(Box::new(connect)));
            }
            Err(error) => self.reject_connect(error),
        }
        Ok(())
    }

    /// Answers [`Event::Connect`] with success.
    ///
    /// # Panics
    /// If no event waits for an answer.
    pub fn accept_connect(&mut self, controller_id: u16, needs_authentication: bool) {
        let slot = self.offered.take().expect("a Connect is waiting");
        let flags = if needs_authentication { AUTHENTICATION_REQUIRED } else { 0 };
        self.send_completion(slot, Status::SUCCESS, u64::from(controller_id) | flags);
        if !self.is_closed() {
            self.phase = Phase::Connected;
        }
    }

    /// Answers [`Event::Connect`] with an error. The queue stays open for another Connect.
    ///
    /// # Panics
    /// If no event waits for an answer.
    pub fn reject_connect(&mut self, error: ConnectError) {
        let slot = self.offered.take().expect("a Connect is waiting");
        let (status, result) = error.completion();
        self.send_completion(slot, status, result);
    }
}
