//! Receives a command's data, from its capsule or in reply to an R2T.

use bytes::BytesMut;
use lusd_sam::DataOutFailure;

use super::Queue;
use super::table::{Slot, Stage, Transfer};
use crate::config::GATHER_BYTES_MAX;
use crate::pdu::field;
use crate::{Event, ProtocolError, Status, TRANSFER_BYTES_MAX};

impl Queue {
    /// Receives a command's data into a buffer of the queue.
    pub(super) fn gather(&mut self, slot: Slot) -> Result<(), Status> {
        let entry = &mut self.commands[slot];
        if entry.sqe.data_len() > GATHER_BYTES_MAX {
            return Err(Status::INVALID_FIELD);
        }
        entry.buf = BytesMut::with_capacity(entry.sqe.data_len() as usize);
        self.request_data(slot);
        Ok(())
    }

    /// Sends an R2T if the host waits for one, or delivers data that has arrived already.
    pub(super) fn request_data(&mut self, slot: Slot) {
        if self.is_closed() {
            return;
        }
        let entry = &mut self.commands[slot];
        match entry.transfer {
            Transfer::NotStarted if entry.sqe.sends_data() && entry.sqe.data_len() > 0 => {
                entry.transfer = Transfer::Active(0);
                lusd_sam::buffer::grow(&mut entry.buf, entry.sqe.data_len() as usize);
                self.out.r2t(entry.sqe.cid(), slot as u16, entry.sqe.data_len());
            }
            Transfer::Active(_) => {}
            Transfer::NotStarted | Transfer::Complete => self.deliver_data(slot),
        }
    }

    /// Checks the header of an H2CData PDU against its R2T.
    pub(super) fn begin_data(
        &mut self,
        cid: u16,
        transfer_tag: u16,
        offset: u32,
        len: u32,
    ) -> Result<(), ProtocolError> {
        let slot = Slot::from(transfer_tag);
        let entry = self.commands.get_mut(slot).ok_or(ProtocolError::Field(field::TTAG))?;
        if entry.sqe.cid() != cid {
            return Err(ProtocolError::Field(field::CCCID));
        }
        let Transfer::Active(received) = entry.transfer else {
            return Err(ProtocolError::Sequence("data without an R2T"));
        };
        if len > TRANSFER_BYTES_MAX {
            return Err(ProtocolError::DataLimit);
        }
        if offset != received || len > entry.sqe.data_len() - received {
            return Err(ProtocolError::DataOutOfRange);
        }
        entry.transfer = Transfer::Active(received + len);
        self.receiving = Some(slot);
        Ok(())
    }

    /// Consumes buffered data of the current PDU. Returns false if more input is needed.
    pub(super) fn receive_data(&mut self, slot: Slot) -> bool {
        let entry = &mut self.commands[slot];
        let data = self.framer.take_data();
        if entry.keeps_data() {
            entry.buf.extend_from_slice(data);
        }
        let Some(is_intact) = self.framer.end_data() else { return false };
        entry.has_digest_error |= !is_intact;
        self.receiving = None;
        if entry.transfer == Transfer::Active(entry.sqe.data_len()) {
            entry.transfer = Transfer::Complete;
            self.deliver_data(slot);
        }
        true
    }

    fn deliver_data(&mut self, slot: Slot) {
        let entry = &mut self.commands[slot];
        match entry.stage {
            Stage::Receiving { wanted, held: false } => {
                entry.stage = Stage::Task;
                let (tag, mut data) = (entry.info(slot).tag, std::mem::take(&mut entry.buf));
                data.truncate(wanted as usize);
                self.events.push_back(if entry.has_digest_error {
                    Event::DataOutFailed { tag, condition: DataOutFailure::ProtocolServiceCrcError }
                } else {
                    Event::DataOut { tag, data }
                });
            }
            Stage::Gathering => self.gathered(slot),
            Stage::Ended { status, due } => self.complete_when(slot, status, due),
            Stage::Receiving { held: true, .. } | Stage::Task | Stage::Request | Stage::Fused => {}
        }
    }
}
