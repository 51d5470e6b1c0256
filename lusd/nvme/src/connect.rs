//! The Connect command (NVMe over Fabrics 1.1, 3.3).

use crate::command::Sqe;
use crate::wire::{array_at, u16_at};
use crate::{Config, Status};

/// The well-known name of the discovery subsystem.
pub const DISCOVERY_NQN: &str = "nqn.2014-08.org.nvmexpress.discovery";
/// Maximum length of an NQN in bytes.
const NQN_BYTES_MAX: usize = 223;

// Offsets in the command.
const RECFMT: usize = 40;
const QID: usize = 42;
const SQSIZE: usize = 44;
const CATTR: usize = 46;
const KATO: usize = 48;
// Offsets in its data.
const HOSTID: usize = 0;
const CNTLID: usize = 16;
const SUBNQN: usize = 256;
const HOSTNQN: usize = 512;
const DATA_LEN: usize = 1024;

/// A host's request to create a queue.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Connect {
    /// 0 for the admin queue, which creates a controller.
    pub queue_id: u16,
    /// Size of the submission queue.
    pub entries: u16,
    /// The keep-alive timeout (KATO); 0 for none. Only valid for the admin queue.
    pub keep_alive_ms: u32,
    /// The controller that an I/O queue joins. FFFFh asks for a new one.
    pub controller_id: u16,
    /// The host identifier, to which reservations belong.
    pub host_id: [u8; 16],
    /// The subsystem's NQN.
    pub subsystem: String,
    /// The host's NQN.
    pub host: String,
    /// The host needs no submission queue head in completions.
    pub disables_flow_control: bool,
}

impl Connect {
    pub(crate) fn parse(sqe: &Sqe, data: &[u8], config: &Config) -> Result<Self, ConnectError> {
        if u16_at(&sqe.0, RECFMT) != 0 {
            return Err(ConnectError::Format);
        }
        if data.len() != DATA_LEN {
            return Err(ConnectError::Other(Status::SGL_LENGTH_INVALID));
        }
        let last_entry = u16_at(&sqe.0, SQSIZE);
        if !(1..config.queue_entries).contains(&last_entry) {
            return Err(ConnectError::QueueSize);
        }
        Ok(Self {
            queue_id: u16_at(&sqe.0, QID),
            entries: last_entry + 1,
            keep_alive_ms: sqe.dword(KATO / 4),
            controller_id: u16_at(data, CNTLID),
            host_id: array_at(data, HOSTID),
            subsystem: nqn(&data[SUBNQN..]).ok_or(ConnectError::Subsystem)?,
            host: nqn(&data[HOSTNQN..]).ok_or(ConnectError::HostName)?,
            disables_flow_control: sqe.0[CATTR] & 4 != 0,
        })
    }
}

/// Reads a NUL-terminated NQN. Control characters are rejected, because names appear in logs and listings.
fn nqn(field: &[u8]) -> Option<String> {
    let name = std::ffi::CStr::from_bytes_until_nul(&field[..=NQN_BYTES_MAX]).ok()?.to_str().ok()?;
    (name.starts_with("nqn.") && !name.contains(|c: char| c.is_control() || c.is_whitespace()))
        .then(|| name.to_owned())
}

/// Why a Connect fails. Linux stops reconnecting after a status with Do Not Retry.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ConnectError {
    /// The record format is unknown.
    Format,
    /// A temporary condition. The host may retry.
    Busy,
    /// The host has no access to the subsystem.
    Host,
    /// The subsystem does not exist.
    Subsystem,
    /// The host NQN is malformed, or differs from the controller's.
    HostName,
    /// The host identifier differs from the controller's.
    HostId,
    /// The controller does not exist. The host may retry, since its controller may just have ended.
    ControllerId,
    /// The queue was not granted, or exists already.
    QueueId,
    /// The queue size is out of range.
    QueueSize,
    /// Any other status.
    Other(Status),
}

impl ConnectError {
    /// Returns the status, and the result that points to the invalid parameter.
    pub(crate) fn completion(self) -> (Status, u64) {
        const IN_DATA: usize = 1 << 16;
        const INVALID: Status = Status::CONNECT_INVALID_PARAMETERS;
        let (status, parameter) = match self {
            Self::Format => (Status::CONNECT_FORMAT, 0),
            Self::Busy => (Status::CONTROLLER_BUSY, 0),
            Self::Host => (Status::CONNECT_INVALID_HOST, 0),
            Self::Subsystem => (INVALID, IN_DATA | SUBNQN),
            Self::HostName => (INVALID, IN_DATA | HOSTNQN),
            Self::HostId => (INVALID, IN_DATA | HOSTID),
            Self::ControllerId => (INVALID.retryable(), IN_DATA | CNTLID),
            Self::QueueId => (INVALID, QID),
            Self::QueueSize => (INVALID, SQSIZE),
            Self::Other(status) => (status, 0),
        };
        (status, parameter as u64)
    }
}
