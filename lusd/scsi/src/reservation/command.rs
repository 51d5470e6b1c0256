//! Parses reservation CDBs and parameter lists into a [`ReserveRequest`] (SPC-4 6.16, SPC-2 7.21 to 7.24).

use super::action::Action;
use super::nvme::{self, NvmeRegister};
use super::{ReservationType, ReserveRequest, transport_id};
use crate::cdb::Cdb;
use crate::plan::{NextStep, ParametersKind, Plan, Unit};
use crate::sense::{CheckCondition, Fault};

/// Length of a parameter list without TransportIDs.
const BASIC_BYTES: usize = 24;
/// Maximum parameter list length. Large enough for more TransportIDs than can be registered.
const LIST_BYTES_MAX: u32 = 256 << 10;

/// SERVICE ACTION of PERSISTENT RESERVE OUT.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Service {
    Register,
    Reserve,
    Release,
    Clear,
    Preempt,
    PreemptAndAbort,
    RegisterAndIgnoreExistingKey,
    RegisterAndMove,
}

/// A PERSISTENT RESERVE OUT command that is waiting for its parameter list.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct PrOut {
    service: Service,
    /// SCOPE and TYPE, or `None` if they are invalid.
    kind: Option<ReservationType>,
    length: usize,
    /// Byte 2 of the CDB, if the command is from an NVMe host.
    nvme: Option<u8>,
}

fn pr_out(cdb: &Cdb, unit: Unit<'_>, service: Service) -> Result<Plan, CheckCondition> {
    const LU_SCOPE: u8 = 0;
    let length = cdb.u32(5);
    let has_more = matches!(service, Service::Register | Service::RegisterAndMove);
    let nvme = unit.nexus.is_nvme().then(|| cdb.u8(2));
    let fits = match nvme {
        Some(_) => matches!(length, 8 | 16),
        None => length as usize == BASIC_BYTES || (has_more && length as usize > BASIC_BYTES),
    };
    if !fits || length > LIST_BYTES_MAX {
        return Err(Fault::ParameterListLength.into());
    }
    let (scope, code) = (cdb.u8(2) >> 4, cdb.u8(2) & 0x0f);
    let kind = if scope == LU_SCOPE { ReservationType::from_code(code) } else { None };
    let list = PrOut { service, kind, length: length as usize, nvme };
    Ok(Plan::parameters(ParametersKind::PrOut(list), u64::from(length)))
}

pub(crate) fn register(cdb: &Cdb, unit: Unit<'_>) -> Result<Plan, CheckCondition> {
    pr_out(cdb, unit, Service::Register)
}

pub(crate) fn reserve(cdb: &Cdb, unit: Unit<'_>) -> Result<Plan, CheckCondition> {
    pr_out(cdb, unit, Service::Reserve)
}

pub(crate) fn release(cdb: &Cdb, unit: Unit<'_>) -> Result<Plan, CheckCondition> {
    pr_out(cdb, unit, Service::Release)
}

pub(crate) fn clear(cdb: &Cdb, unit: Unit<'_>) -> Result<Plan, CheckCondition> {
    pr_out(cdb, unit, Service::Clear)
}

pub(crate) fn preempt(cdb: &Cdb, unit: Unit<'_>) -> Result<Plan, CheckCondition> {
    pr_out(cdb, unit, Service::Preempt)
}

pub(crate) fn preempt_and_abort(cdb: &Cdb, unit: Unit<'_>) -> Result<Plan, CheckCondition> {
    pr_out(cdb, unit, Service::PreemptAndAbort)
}

pub(crate) fn register_and_ignore_existing_key(cdb: &Cdb, unit: Unit<'_>) -> Result<Plan, CheckCondition> {
    pr_out(cdb, unit, Service::RegisterAndIgnoreExistingKey)
}

pub(crate) fn register_and_move(cdb: &Cdb, unit: Unit<'_>) -> Result<Plan, CheckCondition> {
    pr_out(cdb, unit, Service::RegisterAndMove)
}

/// Reserves the whole logical unit for the nexus. The command table rejects extent and third-party reservations.
pub(crate) fn reserve_6(_cdb: &Cdb, _unit: Unit<'_>) -> Result<Plan, CheckCondition> {
    Ok(Plan::reserve(ReserveRequest::Reserve))
}

pub(crate) fn reserve_10(_cdb: &Cdb, _unit: Unit<'_>) -> Result<Plan, CheckCondition> {
    Ok(Plan::reserve(ReserveRequest::Reserve))
}

pub(crate) fn release_6(_cdb: &Cdb, _unit: Unit<'_>) -> Result<Plan, CheckCondition> {
    Ok(Plan::reserve(ReserveRequest::Release))
}

pub(crate) fn release_10(_cdb: &Cdb, _unit: Unit<'_>) -> Result<Plan, CheckCondition> {
    Ok(Plan::reserve(ReserveRequest::Release))
}

impl PrOut {
    /// Parses the parameter list into a request. Changes no state.
    pub(crate) fn finish(self, data: &[u8]) -> Result<NextStep, CheckCondition> {
        let list = data.get(..self.length).ok_or(Fault::ParameterListLength)?;
        if let Some(fields) = self.nvme {
            let (key, new_key) = nvme::keys(list);
            return Ok(NextStep::Reserve(match self.of_registrant(key, new_key) {
                Some(action) => ReserveRequest::Persistent(action),
                None => ReserveRequest::NvmeRegister(NvmeRegister::parse(fields, key, new_key)?),
            }));
        }
        let (basic, more) = list.split_first_chunk::<BASIC_BYTES>().ok_or(Fault::ParameterListLength)?;
        let action = match self.service {
            Service::RegisterAndMove => parse_move(basic, more)?,
            _ => self.basic(basic, more)?,
        };
        Ok(NextStep::Reserve(ReserveRequest::Persistent(action)))
    }

    /// Parses the basic parameter list (SPC-4 6.16.3).
    fn basic(self, list: &[u8; BASIC_BYTES], more: &[u8]) -> Result<Action, CheckCondition> {
        const FLAGS_AT: usize = 20;
        const SPEC_I_PT: u8 = 0x08;
        const SPEC_I_PT_BIT: u8 = 3;
        const ALL_TG_PT: u8 = 0x04;
        const APTPL: u8 = 0x01;
        let (key, new_key) = keys(list);
        let flag = |mask| list[FLAGS_AT] & mask != 0;
        let also = match (flag(SPEC_I_PT), self.service) {
            (true, Service::Register) => Some(transport_ids(more)?),
            (true, _) => {
                return Err(CheckCondition::invalid_parameter(FLAGS_AT as u16, Some(SPEC_I_PT_BIT)));
            }
            (false, _) if !more.is_empty() => return Err(Fault::ParameterListLength.into()),
            (false, _) => None,
        };
        Ok(self.of_registrant(key, new_key).unwrap_or(Action::Register {
            key: (self.service == Service::Register).then_some(key),
            new_key,
            also,
            all_target_ports: flag(ALL_TG_PT),
            aptpl: flag(APTPL),
        }))
    }

    /// Returns the action, unless the service action is one of those that register.
    fn of_registrant(self, key: u64, new_key: u64) -> Option<Action> {
        let kind = self.kind;
        Some(match self.service {
            Service::Reserve => Action::Reserve { key, kind },
            Service::Release => Action::Release { key, kind },
            Service::Clear => Action::Clear { key },
            Service::Preempt => Action::Preempt { key, victim: new_key, kind, abort: false },
            Service::PreemptAndAbort => Action::Preempt { key, victim: new_key, kind, abort: true },
            Service::Register | Service::RegisterAndIgnoreExistingKey | Service::RegisterAndMove => {
                return None;
            }
        })
    }
}

/// Returns the RESERVATION KEY and SERVICE ACTION RESERVATION KEY fields of a parameter list.
fn keys(list: &[u8; BASIC_BYTES]) -> (u64, u64) {
    let key = |at: usize| list[at..at + 8].iter().fold(0, |key, byte| key << 8 | u64::from(*byte));
    (key(0), key(8))
}

/// Parses TRANSPORTID PARAMETER DATA LENGTH and the TransportIDs that follow the basic list.
fn transport_ids(more: &[u8]) -> Result<Vec<super::TransportId>, CheckCondition> {
    let (length, rest) = more.split_first_chunk::<4>().ok_or(Fault::ParameterListLength)?;
    let length = u32::from_be_bytes(*length) as usize;
    let mut rest = rest.get(..length).ok_or(Fault::ParameterListLength)?;
    let mut ids = Vec::new();
    let mut at = BASIC_BYTES + 4;
    while !rest.is_empty() {
        let wrong = CheckCondition::invalid_parameter(u16::try_from(at).unwrap_or(u16::MAX), None);
        let (id, len) = transport_id::decode(rest).ok_or(wrong)?;
        ids.push(id);
        at += len;
        rest = &rest[len..];
    }
    Ok(ids)
}

/// Parses the parameter list of REGISTER AND MOVE (SPC-4 6.16.4).
fn parse_move(list: &[u8; BASIC_BYTES], more: &[u8]) -> Result<Action, CheckCondition> {
    const FLAGS_AT: usize = 17;
    const UNREG: u8 = 0x02;
    const APTPL: u8 = 0x01;
    const TRANSPORT_ID_AT: u16 = BASIC_BYTES as u16;
    let (key, new_key) = keys(list);
    let length = u32::from_be_bytes([list[20], list[21], list[22], list[23]]) as usize;
    let id = more.get(..length).ok_or(Fault::ParameterListLength)?;
    let wrong = CheckCondition::invalid_parameter(TRANSPORT_ID_AT, None);
    let (to, len) = transport_id::decode(id).ok_or(wrong)?;
    if len != length {
        return Err(wrong);
    }
    Ok(Action::Move {
        key,
        new_key,
        to,
        target_port: u16::from_be_bytes([list[18], list[19]]),
        unregister: list[FLAGS_AT] & UNREG != 0,
        aptpl: list[FLAGS_AT] & APTPL != 0,
    })
}
