//! Keeps a unit attention pending until a response has carried it. A command takes the attention before its response is
//! sent, so every path that drops a response must give the attention back.

use lusd_sam::{CommandResult, Transport};
use lusd_scsi::{Lun, SenseData, SenseKey, Status, UnitAttention, opcode};

use super::state::Tasks;
use super::task::{End, Task};

fn attention_in(sense: &[u8]) -> Option<UnitAttention> {
    let sense = SenseData::new(sense).filter(|sense| sense.has_key(SenseKey::UnitAttention))?;
    UnitAttention::ORDER.into_iter().find(|attention| sense.has_code(attention.code()))
}

/// Returns the part of an owner's response that may have a unit attention.
pub(super) fn sense_of<'a>(cdb: &[u8], answer: &'a CommandResult) -> &'a [u8] {
    let is_in_data = answer.status == Status::Good as u8 && opcode::is_request_sense(cdb);
    if is_in_data { &answer.data } else { &answer.sense }
}

impl Tasks {
    /// Gives back the unit attention of a response that the host will not get.
    #[cold]
    pub(super) fn restore_attention(&self, task: &Task, dropped: &End, proto: &mut impl Transport) {
        let Ok(slot) = self.slot(task) else { return };
        let attention = match dropped {
            End::Check(check) => UnitAttention::ORDER.into_iter().find(|kind| kind.code() == check.code),
            End::Good(data) if opcode::is_request_sense(&task.cdb) => attention_in(data),
            End::Relayed(answer) => attention_in(sense_of(&task.cdb, answer)),
            _ => None,
        };
        match (attention, dropped) {
            (Some(_), End::Relayed(answer)) if !self.nexus.profile().has_unit_attentions => {
                proto.report(task.wire_lun(), &answer.sense)
            }
            (Some(attention), _) => slot.nexus.restore(attention),
            (None, _) => {}
        }
    }

    /// Gives back the unit attentions of the responses that the transport has dropped.
    #[cold]
    pub(super) fn restore_dropped_attentions(&self, proto: &mut impl Transport) {
        while let Some((lun, sense)) = proto.take_dropped_sense() {
            let slot = Lun::from_wire(lun.to_be_bytes()).and_then(|lun| self.luns.get(lun));
            if let Some((slot, attention)) = slot.zip(attention_in(&sense)) {
                slot.nexus.restore(attention);
            }
        }
    }
}
