//! The requests that belong to no SCSI command. All but `SendTargets` are immediate, and so use up no CmdSN.

use super::pdu::{NO_TAG, Pdu, field};

// Opcodes, with the immediate bit where the initiator sets it.
const NOP_OUT: u8 = 0x40;
pub(super) const COMMAND: u8 = 0x01;
const TASK_MANAGEMENT: u8 = 0x42;
const LOGIN: u8 = 0x43;
const TEXT: u8 = 0x04;
pub(super) const DATA_OUT: u8 = 0x05;
const LOGOUT: u8 = 0x46;

pub(super) const FINAL: u8 = 0x80;
/// The flags of a login that goes from the operational stage to the full feature phase.
pub const TO_FULL_FEATURE_PHASE: u8 = 0x87;

/// Codes of the task management functions (RFC 7143 11.5.1; from `QUERY_TASK` on, RFC 7144).
#[expect(missing_docs, reason = "the names are the standard's")]
pub mod tmf {
    pub const ABORT_TASK: u8 = 1;
    pub const ABORT_TASK_SET: u8 = 2;
    pub const CLEAR_TASK_SET: u8 = 4;
    pub const LOGICAL_UNIT_RESET: u8 = 5;
    pub const TARGET_WARM_RESET: u8 = 6;
    pub const TARGET_COLD_RESET: u8 = 7;
    pub const TASK_REASSIGN: u8 = 8;
    pub const QUERY_TASK: u8 = 9;
    pub const QUERY_TASK_SET: u8 = 10;
    pub const I_T_NEXUS_RESET: u8 = 11;
    pub const QUERY_ASYNCHRONOUS_EVENT: u8 = 12;
}

impl Pdu {
    /// Sets the sequence numbers of any request. A Data-Out has no CmdSN.
    #[inline]
    pub fn numbered(self, cmd_sn: u32, exp_stat_sn: u32) -> Self {
        let cmd_sn = if self.opcode() == DATA_OUT { 0 } else { cmd_sn };
        self.put_u32(field::CMD_SN, cmd_sn).put_u32(field::EXP_STAT_SN, exp_stat_sn)
    }
}

/// A Login Request. `tsih` is 0 for a new session.
pub fn login(flags: u8, isid: [u8; 6], tsih: u16, cid: u16, keys: &str) -> Pdu {
    let pdu = Pdu::new(LOGIN, flags).put(field::ISID, &isid).put(field::TSIH, &tsih.to_be_bytes());
    pdu.put(field::CID, &cid.to_be_bytes()).with(keys.as_bytes())
}

/// A Text Request with `SendTargets=value`.
pub fn send_targets(tag: u32, value: &str) -> Pdu {
    let pdu = Pdu::new(TEXT, FINAL).put_u32(field::TASK_TAG, tag).put_u32(field::TRANSFER_TAG, NO_TAG);
    pdu.with(format!("SendTargets={value}\0").as_bytes())
}

/// A Logout Request that closes the session.
pub fn logout(tag: u32) -> Pdu {
    Pdu::new(LOGOUT, FINAL).put_u32(field::TASK_TAG, tag)
}

/// A NOP-Out that asks for a reply.
pub fn ping(tag: u32) -> Pdu {
    Pdu::new(NOP_OUT, FINAL).put_u32(field::TASK_TAG, tag).put_u32(field::TRANSFER_TAG, NO_TAG)
}

/// The reply to a ping of the target (RFC 7143 11.18).
pub fn ping_reply(nop_in: &Pdu) -> Pdu {
    let pdu = ping(NO_TAG).put(field::LUN, &nop_in.header[field::LUN..][..8]);
    pdu.put_u32(field::TRANSFER_TAG, nop_in.u32_at(field::TRANSFER_TAG))
}

/// A request for one of the functions in [`tmf`].
pub fn task_management(tag: u32, function: u8, lun: u16, referenced_tag: u32, ref_cmd_sn: u32) -> Pdu {
    let pdu = Pdu::new(TASK_MANAGEMENT, FINAL | function).lun(lun).put_u32(field::TASK_TAG, tag);
    pdu.put_u32(field::REFERENCED_TAG, referenced_tag).put_u32(field::REF_CMD_SN, ref_cmd_sn)
}
