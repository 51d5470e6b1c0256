//! Reservations of NVMe hosts, which follow SCSI's rules except for registration and the layout of their data.
//!
//! The NVMe front end sends its commands as PERSISTENT RESERVE OUT and IN (`lusd_nvme::reservation`), so that they can be
//! forwarded. For an NVMe host's nexus, those commands differ as follows:
//!
//! | command | difference |
//! |---|---|
//! | all service actions of OUT | The parameter list is NVMe's: one or two little-endian keys |
//! | REGISTER | Byte 2 of the CDB holds RREGA (bits 2 to 0), IEKEY (bit 3) and CPTPL (bits 7 and 6) |
//! | READ FULL STATUS | Returns the extended Reservation Status structure |

use super::action::{Action, NEW_KEY, Refusal};
use super::{InitiatorPort, Nexus, ReservationType, Reservations};
use crate::port::TARGET_NAME_BYTES_MAX;
use crate::sense::CheckCondition;

/// ISID of every NVMe registrant. Its type is reserved in iSCSI (RFC 7143 11.12.5).
const ISID: [u8; 6] = [0xc1, 0, 0, 0, 0, 0];
/// Separates the NQN from the host identifier in a registrant's name. No iSCSI name contains a comma.
const SEPARATOR: &str = ",h,0x";
/// Size of the header of a Reservation Status structure, and of each of its entries.
const STATUS_ENTRY_BYTES: usize = 64;
/// CNTLID of a registrant that is not tied to one controller, as in the dynamic controller model.
const DYNAMIC_CONTROLLER: u16 = 0xffff;

impl InitiatorPort {
    /// The registrant that stands for an NVMe host on all its controllers and queues.
    ///
    /// NVMe identifies a registrant by its host identifier alone. The NQN is included because only the NQN is
    /// authenticated: a host cannot act for another one by copying its identifier. An NQN is cut to 186 bytes, so that
    /// the name fits wherever an iSCSI name does.
    pub fn nvme_host(host_nqn: &str, host_id: [u8; 16]) -> InitiatorPort {
        let suffix = format!("{SEPARATOR}{:032x}", u128::from_be_bytes(host_id));
        let nqn = &host_nqn[..host_nqn.floor_char_boundary(TARGET_NAME_BYTES_MAX - suffix.len())];
        InitiatorPort { name: format!("{nqn}{suffix}"), isid: ISID }
    }

    /// The host identifier, if this port stands for an NVMe host.
    pub fn nvme_host_id(&self) -> Option<[u8; 16]> {
        let (_, digits) = self.name.rsplit_once(SEPARATOR).filter(|_| self.isid == ISID)?;
        u128::from_str_radix(digits, 16).ok().map(u128::to_be_bytes)
    }
}

/// Reservation Register Action (RREGA).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum RegisterAction {
    Register,
    Unregister,
    Replace,
}

/// An NVMe Reservation Register command.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct NvmeRegister {
    action: RegisterAction,
    /// CRKEY, or `None` if IEKEY is set.
    key: Option<u64>,
    new_key: u64,
    /// The new Persist Through Power Loss state, if the command changes it.
    persist: Option<bool>,
}

impl NvmeRegister {
    /// Parses byte 2 of the CDB.
    pub(super) fn parse(fields: u8, key: u64, new_key: u64) -> Result<Self, CheckCondition> {
        const IEKEY: u8 = 0x08;
        let action = match fields & 0x07 {
            0 => RegisterAction::Register,
            1 => RegisterAction::Unregister,
            2 => RegisterAction::Replace,
            _ => return Err(CheckCondition::invalid_field(2, Some(2))),
        };
        let persist = match fields >> 6 {
            0 => None,
            1 => return Err(CheckCondition::invalid_field(2, Some(7))),
            cptpl => Some(cptpl == 3),
        };
        Ok(Self { action, key: (fields & IEKEY == 0).then_some(key), new_key, persist })
    }

    /// Returns the SCSI action that has this command's effect on `state`.
    ///
    /// A replacement by the key 0 unregisters, because Linux sends that for `IOC_PR_REGISTER` without a new key.
    pub(super) fn action(self, state: &Reservations, from: &Nexus) -> Result<Action, Refusal> {
        let registered = state.registration(from).map(|own| own.key);
        let (key, new_key) = match (self.action, registered) {
            (RegisterAction::Unregister, None) => return Err(Refusal::Conflict),
            (RegisterAction::Replace, None) if self.key.is_some() => return Err(Refusal::Conflict),
            (RegisterAction::Register, Some(own)) if own != self.new_key => return Err(Refusal::Conflict),
            (_, None) if self.new_key == 0 => return Err(NEW_KEY.into()),
            (RegisterAction::Register, _) => (None, self.new_key),
            (RegisterAction::Unregister, _) => (self.key, 0),
            (RegisterAction::Replace, _) => (self.key, self.new_key),
        };
        let aptpl = self.persist.unwrap_or(state.aptpl);
        Ok(Action::Register { key, new_key, also: None, all_target_ports: true, aptpl })
    }
}

/// Returns the two keys of a command's data. Reservation Release has no second key, which is then 0.
pub(super) fn keys(data: &[u8]) -> (u64, u64) {
    let key = |index: usize| data.as_chunks::<8>().0.get(index).copied().map_or(0, u64::from_le_bytes);
    (key(0), key(1))
}

/// Encodes the extended Reservation Status structure. A registration that remains from an iSCSI mapping has the host
/// identifier 0; its key is listed, so that an NVMe host can preempt it.
pub(super) fn status(state: &Reservations) -> Vec<u8> {
    // NVMe numbers the types from 1 to 6, in SCSI's order.
    let rtype = (1..).zip(ReservationType::ALL).find(|(_, kind)| Some(*kind) == state.kind);
    let mut data = vec![0; STATUS_ENTRY_BYTES];
    data[..4].copy_from_slice(&state.generation.to_le_bytes());
    data[4] = rtype.map_or(0, |(rtype, _)| rtype);
    // The cast cannot overflow: there are at most REGISTRATIONS_MAX registrations.
    data[5..7].copy_from_slice(&(state.registrations.len() as u16).to_le_bytes());
    data[9] = state.aptpl.into();
    for own in &state.registrations {
        let mut entry = [0; STATUS_ENTRY_BYTES];
        entry[..2].copy_from_slice(&DYNAMIC_CONTROLLER.to_le_bytes());
        entry[2] = state.holds(own).into();
        entry[8..16].copy_from_slice(&own.key.to_le_bytes());
        entry[16..32].copy_from_slice(&own.initiator.nvme_host_id().unwrap_or_default());
        data.extend_from_slice(&entry);
    }
    data
}
