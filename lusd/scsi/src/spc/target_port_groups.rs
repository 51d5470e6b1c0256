//! REPORT TARGET PORT GROUPS (SPC-4 6.37). SET TARGET PORT GROUPS is not supported, because ALUA is implicit only.

use crate::alua::PortGroupState;
use crate::plan::{Plan, Request};
use crate::sense::{CheckCondition, Fault};

/// PARAMETER DATA FORMAT 001b (extended header) in byte 1 of the CDB. The command table rejects the field's other bits.
pub(crate) const EXTENDED_HEADER: u8 = 0x20;

/// The supported access states: T_SUP, U_SUP, S_SUP, AN_SUP and AO_SUP.
const SUPPORTED_STATES: u8 = 0x80 | 0x08 | 0x04 | 0x02 | 0x01;
/// STATUS CODE of a target port group descriptor: the state was changed by the target (implicit ALUA), not by a host.
const IMPLICIT: u8 = 0x02;
/// IMPLICIT TRANSITION TIME in seconds: how long a host should wait for an ALUA transition to finish. Linux fails the
/// path after this time. A daemon needs about 10 s to take over an LU, or longer if RADOS stalls.
const IMPLICIT_TRANSITION_TIME_S: u8 = 60;

pub(crate) fn report_target_port_groups(request: &Request<'_>) -> Result<Plan, CheckCondition> {
    const RETURN_DATA_LENGTH_BYTES: usize = 4;
    /// FORMAT TYPE 001b, shifted into position.
    const FORMAT_EXTENDED: u8 = 0x10;
    let (cdb, unit) = (&request.cdb, request.unit.ok_or(Fault::LogicalUnitNotSupported)?);
    let mut data = vec![0; RETURN_DATA_LENGTH_BYTES];
    if cdb.flag(1, EXTENDED_HEADER) {
        data.extend_from_slice(&[FORMAT_EXTENDED, IMPLICIT_TRANSITION_TIME_S, 0, 0]);
    }
    for (tag, state) in unit.lu.port_groups_reported_at(request.context.port.target_port_group) {
        push(&mut data, tag, state);
    }
    // The cast cannot overflow: the number of reported groups is limited.
    let length = (data.len() - RETURN_DATA_LENGTH_BYTES) as u32;
    data[..RETURN_DATA_LENGTH_BYTES].copy_from_slice(&length.to_be_bytes());
    Ok(Plan::reply(data, cdb.u32(6)))
}

/// Target port group descriptor with its one target port.
fn push(data: &mut Vec<u8>, tag: u16, state: PortGroupState) {
    const TARGET_PORT_COUNT: u8 = 1;
    let [high, low] = tag.to_be_bytes();
    data.extend_from_slice(&[state as u8, SUPPORTED_STATES, high, low, 0, IMPLICIT, 0, TARGET_PORT_COUNT]);
    data.extend_from_slice(&[0, 0, high, low]);
}
