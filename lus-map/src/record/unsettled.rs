//! SCSI state, other than persistent reservations, that passes from one daemon to the next when an LU changes owner:
//! the RESERVE holder, pending unit attentions and mode bits.

use serde::Serialize;

use super::reservations::{NAME_BYTES_MAX, isid};
use crate::map::wire::pb;

/// Maximum number of I_T nexuses whose pending unit attentions are stored in an LU's record, which keeps the record
/// within its size limit. The unit attentions of further nexuses are dropped.
pub(super) const PENDING_ATTENTIONS_MAX: usize = 256;

/// An I_T nexus.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct Nexus {
    /// The initiator's iSCSI name.
    pub initiator: String,
    /// The initiator's session ID (ISID).
    #[serde(serialize_with = "isid")]
    pub isid: [u8; 6],
    /// The RELATIVE TARGET PORT IDENTIFIER, which is a daemon's portal group tag.
    pub target_port: u16,
}

/// The unit attentions that are pending for one I_T nexus.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct PendingUnitAttentions {
    /// The nexus that the unit attentions are for.
    pub nexus: Nexus,
    /// One entry per unit attention: the ADDITIONAL SENSE CODE in the high byte and its qualifier in the low byte.
    pub attentions: Vec<u16>,
}

/// SCSI state, other than persistent reservations, that the daemon that owns an LU passes to the next owner.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize)]
pub struct HandoverState {
    /// The I_T nexus that has reserved the LU with the RESERVE command, if any.
    pub reserved: Option<Nexus>,
    /// The unit attentions that were still pending when the previous owner released the LU.
    pub untold: Vec<PendingUnitAttentions>,
    /// The mode bits that hosts have set with MODE SELECT.
    pub mode: u32,
}

impl HandoverState {
    /// Whether there is no SCSI state to pass to the LU's next owner.
    pub fn is_empty(&self) -> bool {
        *self == Self::default()
    }

    /// Keeps the pending unit attentions of at most `PENDING_ATTENTIONS_MAX` nexuses, and drops the rest.
    pub(super) fn bounded(mut self) -> Self {
        self.untold.truncate(PENDING_ATTENTIONS_MAX);
        self
    }

    pub(super) fn encode(&self) -> (Option<pb::lu_record::Nexus>, Vec<pb::lu_record::Untold>) {
        let untold = |untold: &PendingUnitAttentions| pb::lu_record::Untold {
            nexus: Some(encode_nexus(&untold.nexus)),
            attentions: untold.attentions.iter().map(|code| u32::from(*code)).collect(),
        };
        (self.reserved.as_ref().map(encode_nexus), self.untold.iter().map(untold).collect())
    }

    pub(super) fn decode(
        reserved: Option<pb::lu_record::Nexus>,
        untold: Vec<pb::lu_record::Untold>,
        mode: u32,
    ) -> Result<Self, String> {
        if untold.len() > PENDING_ATTENTIONS_MAX {
            return Err(format!("unit attentions of {} nexuses", untold.len()));
        }
        let one = |stored: pb::lu_record::Untold| {
            let code = |code: u32| u16::try_from(code).map_err(|_| format!("unit attention {code:x}h"));
            let attentions = stored.attentions.into_iter().map(code).collect::<Result<_, _>>()?;
            Ok::<_, String>(PendingUnitAttentions {
                nexus: nexus(stored.nexus.ok_or("a unit attention without a nexus")?)?,
                attentions,
            })
        };
        Ok(Self {
            reserved: reserved.map(nexus).transpose()?,
            untold: untold.into_iter().map(one).collect::<Result<_, _>>()?,
            mode,
        })
    }
}

fn encode_nexus(nexus: &Nexus) -> pb::lu_record::Nexus {
    pb::lu_record::Nexus {
        initiator: nexus.initiator.clone(),
        isid: nexus.isid.to_vec(),
        target_port: nexus.target_port.into(),
    }
}

fn nexus(stored: pb::lu_record::Nexus) -> Result<Nexus, String> {
    if stored.initiator.is_empty() || stored.initiator.len() > NAME_BYTES_MAX {
        return Err("a nexus without a name, or with one that is too long".to_owned());
    }
    Ok(Nexus {
        initiator: stored.initiator,
        isid: stored.isid.try_into().map_err(|_| "an ISID that is not 6 bytes long".to_owned())?,
        target_port: u16::try_from(stored.target_port)
            .map_err(|_| format!("target port {}", stored.target_port))?,
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::record::{Holder, LuRecord, LuState};
    use crate::{Epoch, Fenced, LuId};

    const LU: LuId = LuId(uuid::Uuid::from_u128(7));

    fn holder(nonce: u32) -> Holder {
        let addr = format!("127.0.0.1:0/{nonce}").parse().unwrap();
        Holder { daemon: "a".parse().unwrap(), up_from: Epoch(3), addr }
    }

    fn nexus(target_port: u16) -> Nexus {
        Nexus { initiator: "iqn.2026-11.example:host".to_owned(), isid: [0, 2, 0x3d, 0, 0, 1], target_port }
    }

    fn unsettled(untold: usize) -> HandoverState {
        let untold = (0..untold).map(|port| PendingUnitAttentions {
            nexus: nexus(port as u16),
            attentions: vec![0x2a03, 0x2a09],
        });
        HandoverState { reserved: Some(nexus(9)), untold: untold.collect(), mode: 2 }
    }

    #[test]
    fn pending_unit_attentions_survive_a_handover_but_not_a_later_failover() {
        let (a, b) = (holder(1), holder(2));
        let record = LuRecord::new(LU).claim(&a).unwrap().set_handover_state(&a, Some(nexus(9)), 2).unwrap();
        assert_eq!(record.unsettled, unsettled(0));
        assert_eq!(record.min_writer, 1, "older versions may rewrite the record and drop this state");
        let left = record.release_with_state(&a, unsettled(2)).unwrap();
        let claimed = LuRecord::decode(&LU, &left.encode()).unwrap().claim(&b).unwrap();
        assert_eq!((&left.state, &claimed.unsettled), (&LuState::Released, &unsettled(2)));
        let fenced = Fenced { addr: b.addr, osd_epoch: 9 };
        assert_eq!(
            claimed.take_over(&a, &fenced).unwrap().unsettled,
            unsettled(0),
            "the previous holder has reported the unit attentions"
        );
        assert!(record.release_with_state(&holder(2), unsettled(2)).is_err());
    }

    #[test]
    fn pending_unit_attentions_are_capped_so_the_record_stays_decodable() {
        let name = "n".repeat(NAME_BYTES_MAX);
        let mut many = unsettled(PENDING_ATTENTIONS_MAX + 1);
        many.untold.iter_mut().for_each(|untold| untold.nexus.initiator.clone_from(&name));
        let left = LuRecord::new(LU).claim(&holder(1)).unwrap().release_with_state(&holder(1), many).unwrap();
        let read = LuRecord::decode(&LU, &left.encode()).unwrap();
        assert_eq!((read.unsettled.untold.len(), &read), (PENDING_ATTENTIONS_MAX, &left));
    }

    #[test]
    fn handover_state_with_a_bad_initiator_isid_port_or_unit_attention_does_not_decode() {
        let encode = |change: &dyn Fn(&mut pb::lu_record::Nexus)| {
            let (mut reserved, untold) = unsettled(1).encode();
            change(reserved.as_mut().unwrap());
            HandoverState::decode(reserved, untold, 2)
        };
        assert_eq!(encode(&|_| {}), Ok(unsettled(1)));
        assert!(encode(&|nexus| nexus.initiator.clear()).is_err());
        assert!(encode(&|nexus| nexus.isid.clear()).is_err());
        assert!(encode(&|nexus| nexus.target_port = 1 << 16).is_err());
        let untold = |nexus, attentions| {
            HandoverState::decode(None, vec![pb::lu_record::Untold { nexus, attentions }], 0)
        };
        assert!(untold(None, vec![]).is_err());
        assert!(untold(Some(encode_nexus(&nexus(1))), vec![1 << 16]).is_err());
    }
}
