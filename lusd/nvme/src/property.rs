//! The properties of a controller, which replace the registers of PCIe (NVMe 1.4, 3.1).

use crate::config::VERSION;
use crate::{Config, Status};

const CAP: u32 = 0x00;
const VS: u32 = 0x08;
const CC: u32 = 0x14;
const CSTS: u32 = 0x1c;

/// CAP without the queue size: contiguous queues, a timeout of 7.5 s, the NVM command set, and pages of 4 KiB.
const CAPABILITIES: u64 = (1 << 16) | (15 << 24) | (1 << 37);
const CC_ENABLE: u32 = 1;
/// The command set, page size and arbitration fields of CC. Only 0 is supported for each.
const CC_SELECTIONS: u32 = 0x3ff0;
const CC_SHUTDOWN: u32 = 3 << 14;
const CSTS_READY: u32 = 1;
const CSTS_SHUTDOWN_COMPLETE: u32 = 2 << 2;

/// A change of the controller's state that the host has asked for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Transition {
    /// The controller now accepts admin commands and I/O queues.
    Enabled,
    /// The host has given up all commands. The I/O queues must end.
    Reset,
    /// Like `Reset`, before the host disconnects.
    Shutdown,
}

/// The state behind Property Get and Property Set.
#[derive(Clone, Debug)]
pub struct Properties {
    queue_entries: u16,
    configuration: u32,
    status: u32,
}

impl Properties {
    /// Creates the properties of a disabled controller.
    #[must_use]
    pub fn new(config: &Config) -> Self {
        Self { queue_entries: config.queue_entries, configuration: 0, status: 0 }
    }

    /// True if the controller is enabled and not shut down.
    #[must_use]
    pub fn is_ready(&self) -> bool {
        self.status == CSTS_READY
    }

    /// Executes Property Get. A `wide` property has 8 bytes.
    pub fn get(&self, offset: u32, wide: bool) -> Result<u64, Status> {
        match (offset, wide) {
            (CAP, true) => Ok(CAPABILITIES | u64::from(self.queue_entries - 1)),
            (VS, false) => Ok(VERSION.into()),
            (CC, false) => Ok(self.configuration.into()),
            (CSTS, false) => Ok(self.status.into()),
            _ => Err(Status::INVALID_FIELD),
        }
    }

    /// Executes Property Set.
    pub fn set(&mut self, offset: u32, value: u64) -> Result<Option<Transition>, Status> {
        let new = value as u32;
        if offset != CC || new & CC_SELECTIONS != 0 {
            return Err(Status::INVALID_FIELD);
        }
        let old = std::mem::replace(&mut self.configuration, new);
        let (status, transition) = match (old & CC_ENABLE != 0, new & CC_ENABLE != 0) {
            (_, is_enabled) if new & CC_SHUTDOWN != 0 && old & CC_SHUTDOWN == 0 => {
                (u32::from(is_enabled) | CSTS_SHUTDOWN_COMPLETE, Transition::Shutdown)
            }
            (true, false) => (0, Transition::Reset),
            (false, true) => (CSTS_READY, Transition::Enabled),
            _ => return Ok(None),
        };
        self.status = status;
        Ok(Some(transition))
    }
}
