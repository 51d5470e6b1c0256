//! PERSISTENT RESERVE IN (SPC-4 6.15). ADDITIONAL LENGTH gives the full length, even if the allocation length truncates
//! the data.

use bytes::Bytes;

use super::{ReservationType, Reservations, ReserveRequest, nvme, transport_id};
use crate::cdb::Cdb;
use crate::plan::{Plan, Unit};
use crate::sense::CheckCondition;

/// Size of the header: PRGENERATION and ADDITIONAL LENGTH.
const HEADER_BYTES: usize = 8;

/// A parsed PERSISTENT RESERVE IN command.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Report {
    service: Service,
    allocation_length: u16,
}

/// SERVICE ACTION of PERSISTENT RESERVE IN.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Service {
    Keys,
    Reservation,
    Capabilities,
    FullStatus,
    /// READ FULL STATUS from an NVMe host.
    NvmeStatus,
}

impl Report {
    /// Builds the data-in for `state`, truncated to the allocation length.
    pub(super) fn encode(self, state: &Reservations) -> Bytes {
        let mut data = match self.service {
            Service::Keys => keys(state),
            Service::Reservation => reservation(state),
            Service::Capabilities => capabilities(state),
            Service::FullStatus => full_status(state),
            Service::NvmeStatus => nvme::status(state),
        };
        data.truncate(self.allocation_length.into());
        data.into()
    }
}

fn plan_report(cdb: &Cdb, service: Service) -> Result<Plan, CheckCondition> {
    Ok(Plan::reserve(ReserveRequest::Report(Report { service, allocation_length: cdb.u16(7) })))
}

pub(crate) fn read_keys(cdb: &Cdb, _unit: Unit<'_>) -> Result<Plan, CheckCondition> {
    plan_report(cdb, Service::Keys)
}

pub(crate) fn read_reservation(cdb: &Cdb, _unit: Unit<'_>) -> Result<Plan, CheckCondition> {
    plan_report(cdb, Service::Reservation)
}

pub(crate) fn report_capabilities(cdb: &Cdb, _unit: Unit<'_>) -> Result<Plan, CheckCondition> {
    plan_report(cdb, Service::Capabilities)
}

pub(crate) fn read_full_status(cdb: &Cdb, unit: Unit<'_>) -> Result<Plan, CheckCondition> {
    plan_report(cdb, if unit.nexus.is_nvme() { Service::NvmeStatus } else { Service::FullStatus })
}

/// Prefixes `list` with PRGENERATION and ADDITIONAL LENGTH.
fn with_header(state: &Reservations, list: &[u8]) -> Vec<u8> {
    let mut data = Vec::with_capacity(HEADER_BYTES + list.len());
    data.extend_from_slice(&state.generation.to_be_bytes());
    // The cast cannot overflow: there are at most REGISTRATIONS_MAX descriptors of at most 268 bytes.
    data.extend_from_slice(&(list.len() as u32).to_be_bytes());
    data.extend_from_slice(list);
    data
}

/// READ KEYS parameter data (SPC-4 6.15.2).
fn keys(state: &Reservations) -> Vec<u8> {
    let keys: Vec<u8> = state.registrations.iter().flat_map(|own| own.key.to_be_bytes()).collect();
    with_header(state, &keys)
}

/// READ RESERVATION parameter data (SPC-4 6.15.3). The scope is LU_SCOPE (0h). The key is zero for All Registrants
/// types.
fn reservation(state: &Reservations) -> Vec<u8> {
    const DESCRIPTOR_BYTES: usize = 16;
    const SCOPE_AND_TYPE_AT: usize = 13;
    let Some(kind) = state.kind else { return with_header(state, &[]) };
    let key = state.registrations.iter().find(|own| own.holder).map_or(0, |own| own.key);
    let mut descriptor = [0; DESCRIPTOR_BYTES];
    descriptor[..8].copy_from_slice(&key.to_be_bytes());
    descriptor[SCOPE_AND_TYPE_AT] = kind.code();
    with_header(state, &descriptor)
}

/// REPORT CAPABILITIES parameter data (SPC-4 6.15.4).
fn capabilities(state: &Reservations) -> Vec<u8> {
    const LENGTH: u8 = 8;
    /// Advertises compatible RESERVE and RELEASE handling (SPC-4 5.13.3), SPEC_I_PT, ALL_TG_PT and APTPL.
    const CRH_SIP_C_ATP_C_PTPL_C: u8 = 0x10 | 0x08 | 0x04 | 0x01;
    const TMV: u8 = 0x80;
    /// ALLOW COMMANDS field, which tells hosts which commands are allowed under another nexus's reservation. The value
    /// 100b matches the command table's rules for TEST UNIT READY, RECEIVE COPY RESULTS, MODE SENSE and similar
    /// commands.
    const ALLOW_COMMANDS: u8 = 0b100 << 4;
    const PTPL_A: u8 = 0x01;
    let aptpl = if state.aptpl { PTPL_A } else { 0 };
    let [first, second] = type_mask();
    vec![0, LENGTH, CRH_SIP_C_ATP_C_PTPL_C, TMV | ALLOW_COMMANDS | aptpl, first, second, 0, 0]
}

/// Builds the PERSISTENT RESERVATION TYPE MASK, with a bit set for each supported type: type 1 is bit 1 of the first
/// byte, and type 8 is bit 0 of the second.
fn type_mask() -> [u8; 2] {
    let mut mask = [0; 2];
    for kind in ReservationType::ALL {
        mask[usize::from(kind.code() / 8)] |= 1 << (kind.code() % 8);
    }
    mask
}

/// READ FULL STATUS parameter data (SPC-4 6.15.5).
fn full_status(state: &Reservations) -> Vec<u8> {
    const ALL_TG_PT: u8 = 0x02;
    const R_HOLDER: u8 = 0x01;
    let mut list = Vec::new();
    for own in &state.registrations {
        let holds = state.holds(own);
        let kind = state.kind.filter(|_| holds).map_or(0, ReservationType::code);
        let all = own.target_port.is_none();
        let flags = if all { ALL_TG_PT } else { 0 } | if holds { R_HOLDER } else { 0 };
        let id = transport_id::encode(&own.initiator);
        list.extend_from_slice(&own.key.to_be_bytes());
        list.extend_from_slice(&[0, 0, 0, 0, flags, kind, 0, 0, 0, 0]);
        list.extend_from_slice(&own.target_port.unwrap_or(0).to_be_bytes());
        list.extend_from_slice(&(id.len() as u32).to_be_bytes());
        list.extend_from_slice(&id);
    }
    with_header(state, &list)
}
