//! Get Features and Set Features (NVMe 1.4, 5.21), and the notices that a host can enable.

use crate::{Status, log};

const ARBITRATION: u8 = 0x01;
const POWER_MANAGEMENT: u8 = 0x02;
const TEMPERATURE_THRESHOLD: u8 = 0x04;
const ERROR_RECOVERY: u8 = 0x05;
const VOLATILE_WRITE_CACHE: u8 = 0x06;
/// Number of Queues.
pub const NUMBER_OF_QUEUES: u8 = 0x07;
const WRITE_ATOMICITY: u8 = 0x0a;
/// Asynchronous Event Configuration.
pub const EVENT_CONFIGURATION: u8 = 0x0b;
/// Keep Alive Timer.
pub const KEEP_ALIVE_TIMER: u8 = 0x0f;
/// Host Behavior Support, whose value is a data structure. See [`Features::host_behavior`].
pub const HOST_BEHAVIOR: u8 = 0x16;
/// Host Identifier. The caller answers Get Features, whose data is the identifier from Connect.
pub const HOST_ID: u8 = 0x81;
/// Reservation Persistence, which is always on. The caller checks the namespace.
pub const RESERVATION_PERSISTENCE: u8 = 0x83;

/// A host that asks for this many queues opens them on demand and cannot share them, like SPDK and firmware built on it.
/// Linux asks for one per CPU, opens all that it gets, and shares them if they are fewer.
const ON_DEMAND_REQUEST: u16 = 1024;
/// The number of queues that such a host gets.
const ON_DEMAND_QUEUES: u16 = 128;
/// The Arbitration feature without a limit on bursts.
const NO_BURST_LIMIT: u32 = 7;
/// The bit of Error Recovery that makes reads of deallocated blocks fail (DULBE), which is not supported.
const DEALLOCATED_ERROR: u32 = 1 << 16;

/// Bytes of the Host Behavior Support data structure, and of its defined fields.
const HOST_BEHAVIOR_LEN: usize = 512;
const HOST_BEHAVIOR_FIELDS_LEN: usize = 6;

/// An asynchronous event of the type Notice.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Notice {
    /// A namespace was added, removed or resized.
    NamespaceChanged,
    /// The ANA log has changed.
    AnaChange,
    /// The discovery log has changed.
    DiscoveryChanged,
}

impl Notice {
    /// The log page that describes the event.
    #[must_use]
    pub const fn log_id(self) -> u8 {
        match self {
            Self::NamespaceChanged => log::id::CHANGED_NAMESPACES,
            Self::AnaChange => log::id::ANA,
            Self::DiscoveryChanged => log::id::DISCOVERY,
        }
    }

    /// The result of the Asynchronous Event Request that reports the event.
    #[must_use]
    pub const fn result(self) -> u64 {
        const NOTICE: u8 = 2;
        let information = match self {
            Self::NamespaceChanged => 0x00,
            Self::AnaChange => 0x03,
            Self::DiscoveryChanged => 0xf0,
        };
        u32::from_le_bytes([NOTICE, information, self.log_id(), 0]) as u64
    }

    /// The event's bit in OAES and in the Asynchronous Event Configuration.
    pub(crate) const fn mask(self) -> u32 {
        match self {
            Self::NamespaceChanged => 1 << 8,
            Self::AnaChange => 1 << 11,
            Self::DiscoveryChanged => 1 << 31,
        }
    }
}

/// The features of one controller. None of them can be saved.
#[derive(Clone, Debug)]
pub struct Features {
    /// The keep-alive timeout; 0 for none.
    pub keep_alive_ms: u32,
    /// Number of I/O queues that the host may create.
    pub io_queues: u16,
    /// The Asynchronous Event Configuration.
    pub event_mask: u32,
    // These four are hints, which only Get Features reads.
    arbitration: u32,
    error_recovery: u32,
    write_atomicity: u32,
    host_behavior: [u8; HOST_BEHAVIOR_FIELDS_LEN],
    initial_keep_alive_ms: u32,
    io_queues_max: u16,
}

impl Features {
    /// Creates the features of a new controller.
    #[must_use]
    pub fn new(keep_alive_ms: u32, io_queues_max: u16) -> Self {
        Self {
            keep_alive_ms,
            io_queues: io_queues_max,
            event_mask: 0,
            arbitration: NO_BURST_LIMIT,
            error_recovery: 0,
            write_atomicity: 0,
            host_behavior: [0; HOST_BEHAVIOR_FIELDS_LEN],
            initial_keep_alive_ms: keep_alive_ms,
            io_queues_max,
        }
    }

    /// True if the host has enabled the notice.
    #[must_use]
    pub fn allows(&self, notice: Notice) -> bool {
        self.event_mask & notice.mask() != 0
    }

    /// Executes Get Features. `select` asks for the current (0), default (1) or saved (2) value, or the capabilities (3).
    pub fn get(&self, id: u8, select: u8) -> Result<u64, Status> {
        const CHANGEABLE: u64 = 1 << 2;
        const PER_NAMESPACE: u64 = 1 << 1;
        let (value, capabilities) = match id {
            // Submission queues and completion queues, each counted from 0.
            NUMBER_OF_QUEUES => (u32::from(self.io_queues.saturating_sub(1)) * 0x1_0001, CHANGEABLE),
            EVENT_CONFIGURATION => (self.event_mask, CHANGEABLE),
            KEEP_ALIVE_TIMER => (self.keep_alive_ms, CHANGEABLE),
            ARBITRATION => (self.arbitration, CHANGEABLE),
            ERROR_RECOVERY => (self.error_recovery, CHANGEABLE),
            WRITE_ATOMICITY => (self.write_atomicity, CHANGEABLE),
            HOST_BEHAVIOR => (0, CHANGEABLE),
            RESERVATION_PERSISTENCE => (1, PER_NAMESPACE),
            POWER_MANAGEMENT | TEMPERATURE_THRESHOLD | VOLATILE_WRITE_CACHE => (0, 0),
            _ => return Err(Status::INVALID_FIELD),
        };
        match select {
            0 => Ok(value.into()),
            1 | 2 => Self::new(self.initial_keep_alive_ms, self.io_queues_max).get(id, 0),
            3 => Ok(capabilities),
            _ => Err(Status::INVALID_FIELD),
        }
    }

    /// Returns the data of Get Features for Host Behavior Support, if `select` asks for a value.
    #[must_use]
    pub fn host_behavior(&self, select: u8) -> Vec<u8> {
        if select == 0 { self.host_behavior.into() } else { Vec::new() }
    }

    /// Executes Set Features for Host Behavior Support. A host enables the format 2 of Copy with it. Some hosts do not, so
    /// that format works in any case.
    pub fn set_host_behavior(&mut self, save: bool, data: &[u8]) -> Result<u64, Status> {
        if save {
            return Err(Status::FEATURE_NOT_SAVEABLE);
        }
        let fields = data.first_chunk().filter(|_| data.len() >= HOST_BEHAVIOR_LEN);
        self.host_behavior = *fields.ok_or(Status::SGL_LENGTH_INVALID)?;
        Ok(0)
    }

    /// Executes Set Features. The keep-alive timer cannot be turned off.
    pub fn set(&mut self, id: u8, save: bool, value: u32) -> Result<u64, Status> {
        if id == HOST_ID {
            return Err(Status::COMMAND_SEQUENCE_ERROR);
        }
        let current = self.get(id, 0)?;
        match id {
            _ if save && id != RESERVATION_PERSISTENCE => return Err(Status::FEATURE_NOT_SAVEABLE),
            NUMBER_OF_QUEUES => {
                let wanted = (value as u16).max((value >> 16) as u16).checked_add(1);
                self.io_queues = match wanted.ok_or(Status::INVALID_FIELD)? {
                    ON_DEMAND_REQUEST.. => ON_DEMAND_QUEUES,
                    wanted => wanted.min(self.io_queues_max),
                };
                return self.get(id, 0);
            }
            ARBITRATION => self.arbitration = value,
            ERROR_RECOVERY if value & DEALLOCATED_ERROR != 0 => return Err(Status::INVALID_FIELD),
            ERROR_RECOVERY => self.error_recovery = value,
            WRITE_ATOMICITY => self.write_atomicity = value,
            // There is no sensor and no cache, but hosts set these without checking.
            TEMPERATURE_THRESHOLD | VOLATILE_WRITE_CACHE => {}
            EVENT_CONFIGURATION => self.event_mask = value,
            KEEP_ALIVE_TIMER if value == 0 => return Err(Status::KEEP_ALIVE_INVALID),
            KEEP_ALIVE_TIMER => self.keep_alive_ms = value,
            _ if current != u64::from(value) => return Err(Status::FEATURE_NOT_CHANGEABLE),
            _ => {}
        }
        Ok(0)
    }
}
