//! NOP-Out and NOP-In pings in both directions (RFC 7143 11.18, 11.19).

use super::{Connection, Current, Sink};
use crate::bhs::{Bhs, RESERVED_TAG};
use crate::error::ProtocolError;
use crate::pdu::{NopIn, NopOut};

impl Connection {
    pub(super) fn handle_nop_out(&mut self, bhs: &Bhs) -> Result<(), ProtocolError> {
        let pdu = NopOut::parse(bhs);
        if pdu.initiator_task_tag == RESERVED_TAG {
            if !pdu.immediate {
                return Err(ProtocolError::NotImmediate);
            }
            // This NOP-Out either replies to our ping (which other traffic may already have satisfied) or only updates
            // ExpStatSN.
            if pdu.target_transfer_tag != RESERVED_TAG {
                // The initiator has read every status before the ping, even if its ExpStatSN is wrong. That of libiscsi can
                // be one too high.
                if let Some(stat_sn) = self.timers.answered(pdu.target_transfer_tag)
                    && !self.is_acknowledged(stat_sn)
                {
                    self.exp_stat_sn = stat_sn;
                }
                self.acknowledgements.ping_answered(pdu.target_transfer_tag);
            }
            return Ok(());
        }
        self.check_tag(pdu.initiator_task_tag)?;
        self.current = Current::NopOut(pdu);
        self.sink = Sink::Gather;
        Ok(())
    }

    /// Echoes an initiator's ping. The data is truncated to the initiator's MaxRecvDataSegmentLength.
    pub(super) fn end_nop_out(&mut self, pdu: &NopOut) {
        let mut data = self.gathered.split().freeze();
        data.truncate(self.params.max_send_data_segment_length as usize);
        let sns = self.advance_sns();
        let nop_in = NopIn {
            lun: pdu.lun,
            initiator_task_tag: pdu.initiator_task_tag,
            target_transfer_tag: RESERVED_TAG,
            sns,
        };
        self.out.push_own(nop_in.to_bhs(), data);
    }

    /// Sends an unsolicited NOP-In. With a valid target transfer tag the initiator must reply. With the reserved tag
    /// the PDU only reports the current sequence numbers.
    pub(super) fn send_nop_in(&mut self, target_transfer_tag: u32) {
        let sns = self.current_sns();
        let nop_in = NopIn { lun: 0, initiator_task_tag: RESERVED_TAG, target_transfer_tag, sns };
        self.out.push(nop_in.to_bhs(), &[]);
    }
}
