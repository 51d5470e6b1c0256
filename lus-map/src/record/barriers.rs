//! The resets and preemptions of an LU, which its next owner must still enforce against older commands.

use crate::map::wire::pb;

/// Maximum number of barriers in a record.
pub const BARRIERS_MAX: usize = 256;

/// The I_T nexuses whose commands a PREEMPT AND ABORT has ended.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Preempted {
    /// The 64-bit FNV-1a hash of the initiator's name and ISID.
    pub initiator: u64,
    /// The RELATIVE TARGET PORT IDENTIFIER, or `None` for all target ports.
    pub target_port: Option<u16>,
}

/// A reset, or a PREEMPT AND ABORT of one registration.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Barrier {
    /// The barrier's number. Numbers increase, also from one owner to the next.
    pub number: u64,
    /// `None` if the barrier has ended the commands of all hosts.
    pub preempted: Option<Preempted>,
}

/// The barriers of an LU. Programs before 0.7 drop them when they write the record.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Barriers {
    /// The number of the last reset, or 0.
    pub last_reset: u64,
    /// The number of the last barrier that is too old for `recent`, or 0.
    pub last_expired: u64,
    /// The barriers of the last minutes, oldest first.
    pub recent: Vec<Barrier>,
}

impl Barriers {
    pub(super) fn encode(&self) -> Option<pb::lu_record::Barriers> {
        let barrier = |&Barrier { number, preempted }| pb::lu_record::Barrier {
            number,
            initiator: preempted.map(|preempted| preempted.initiator),
            target_port: preempted.and_then(|preempted| preempted.target_port).map_or(0, u32::from),
        };
        (*self != Self::default()).then(|| pb::lu_record::Barriers {
            last_reset: self.last_reset,
            last_expired: self.last_expired,
            recent: self.recent.iter().map(barrier).collect(),
        })
    }

    pub(super) fn decode(stored: Option<pb::lu_record::Barriers>) -> Result<Self, String> {
        let pb::lu_record::Barriers { last_reset, last_expired, recent } = stored.unwrap_or_default();
        if recent.len() > BARRIERS_MAX {
            return Err(format!("{} barriers", recent.len()));
        }
        let barrier = |pb::lu_record::Barrier { number, initiator, target_port }| {
            let port = u16::try_from(target_port).map_err(|_| format!("target port {target_port}"))?;
            let target_port = Some(port).filter(|port| *port != 0);
            Ok(Barrier { number, preempted: initiator.map(|initiator| Preempted { initiator, target_port }) })
        };
        let recent = recent.into_iter().map(barrier).collect::<Result<_, String>>()?;
        Ok(Self { last_reset, last_expired, recent })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{LuId, LuRecord};

    #[test]
    fn barriers_survive_encoding_and_too_many_are_rejected() {
        let lu = LuId(uuid::Uuid::from_u128(7));
        let preempted = |initiator, target_port| Some(Preempted { initiator, target_port });
        let recent = [None, preempted(0, None), preempted(u64::MAX, Some(3))];
        let recent = recent.into_iter().zip(5..).map(|(preempted, number)| Barrier { number, preempted });
        let barriers = Barriers { last_reset: 5, last_expired: 4, recent: recent.collect() };
        let mut record = LuRecord { barriers, ..LuRecord::new(lu) };
        assert_eq!(LuRecord::decode(&lu, &record.encode()).unwrap(), record);
        record.barriers.recent.resize(BARRIERS_MAX + 1, Barrier { number: 9, preempted: None });
        assert!(LuRecord::decode(&lu, &record.encode()).is_err());
    }
}
