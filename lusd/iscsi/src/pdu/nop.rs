//! NOP-Out and NOP-In (RFC 7143 11.18, 11.19).

use lusd_sam::Serial;

use super::{TargetSns, cmd_sn, exp_stat_sn, put_request};
use crate::bhs::{Bhs, FINAL, Opcode, field};

/// NOP-Out.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct NopOut {
    /// Deliver outside of CmdSN order.
    pub immediate: bool,
    /// The LUN copied from the NOP-In being answered, or 0.
    pub lun: u64,
    /// Initiator task tag, or the reserved tag if no reply is requested.
    pub initiator_task_tag: u32,
    /// Target transfer tag of the NOP-In being answered, or the reserved tag if this PDU is not a reply.
    pub target_transfer_tag: u32,
    /// CmdSN.
    pub cmd_sn: Serial,
    /// ExpStatSN.
    pub exp_stat_sn: Serial,
}

impl NopOut {
    /// Parses a NOP-Out header. Cannot fail.
    #[must_use]
    pub fn parse(bhs: &Bhs) -> Self {
        Self {
            immediate: bhs.immediate(),
            lun: bhs.lun(),
            initiator_task_tag: bhs.initiator_task_tag(),
            target_transfer_tag: bhs.u32_at(field::TARGET_TRANSFER_TAG),
            cmd_sn: cmd_sn(bhs),
            exp_stat_sn: exp_stat_sn(bhs),
        }
    }

    /// Encodes the PDU header. The caller must set the data segment length.
    #[must_use]
    pub fn to_bhs(&self) -> Bhs {
        let mut bhs = Bhs::new(Opcode::NopOut, FINAL);
        bhs.set_lun(self.lun);
        bhs.put_u32(field::INITIATOR_TASK_TAG, self.initiator_task_tag);
        bhs.put_u32(field::TARGET_TRANSFER_TAG, self.target_transfer_tag);
        put_request(&mut bhs, self.immediate, self.cmd_sn, self.exp_stat_sn);
        bhs
    }
}

/// NOP-In.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct NopIn {
    /// The LUN, which the initiator echoes in its reply.
    pub lun: u64,
    /// Initiator task tag of the NOP-Out being answered, or the reserved tag if this PDU is not a reply.
    pub initiator_task_tag: u32,
    /// Target transfer tag, or the reserved tag if no reply is requested.
    pub target_transfer_tag: u32,
    /// StatSN (consumed only if this PDU is a reply), ExpCmdSN and MaxCmdSN.
    pub sns: TargetSns,
}

impl NopIn {
    /// Parses a NOP-In header. Cannot fail.
    #[must_use]
    pub fn parse(bhs: &Bhs) -> Self {
        Self {
            lun: bhs.lun(),
            initiator_task_tag: bhs.initiator_task_tag(),
            target_transfer_tag: bhs.u32_at(field::TARGET_TRANSFER_TAG),
            sns: TargetSns::parse(bhs),
        }
    }

    /// Encodes the PDU header. The caller must set the data segment length.
    #[must_use]
    pub fn to_bhs(&self) -> Bhs {
        let mut bhs = Bhs::new(Opcode::NopIn, FINAL);
        bhs.set_lun(self.lun);
        bhs.put_u32(field::INITIATOR_TASK_TAG, self.initiator_task_tag);
        bhs.put_u32(field::TARGET_TRANSFER_TAG, self.target_transfer_tag);
        self.sns.put(&mut bhs);
        bhs
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    proptest! {
        #[test]
        fn nop_out_and_nop_in_round_trip((immediate, lun, initiator_task_tag, target_transfer_tag, a, b) in any::<(bool, u64, u32, u32, u32, u32)>()) {
            let out = NopOut { immediate, lun, initiator_task_tag, target_transfer_tag, cmd_sn: Serial(a), exp_stat_sn: Serial(b) };
            prop_assert_eq!(NopOut::parse(&out.to_bhs()), out);
            let sns = TargetSns { stat_sn: Serial(a), exp_cmd_sn: Serial(b), max_cmd_sn: Serial(a ^ b) };
            let back = NopIn { lun, initiator_task_tag, target_transfer_tag, sns };
            prop_assert_eq!(NopIn::parse(&back.to_bhs()), back);
        }
    }
}
