//! NVMe subsystems. A subsystem is a [`Target`] with an NQN, and its LUNs are its namespace IDs.

use std::ops::RangeInclusive;

use serde::Serialize;
use uuid::Uuid;
use xxhash_rust::xxh3::xxh3_64;

use crate::model::{Lu, Target};
use crate::value::designators::is_scsi_text;
pub use crate::value::id::is_nqn;
use crate::value::id::{InvalidName, Iqn, LUN_MAX};

/// Required feature while a subsystem exists.
pub(crate) const NVME: &str = "nvme";
/// The lowest writer level that supports subsystems.
pub(crate) const NVME_WRITER: u32 = 8;
/// Required feature while a host must use TLS. Older daemons would admit that host in plain text.
pub(crate) const NVME_TLS: &str = "nvme-tls";
/// The lowest writer level that supports TLS.
pub(crate) const TLS_WRITER: u32 = 11;
/// The lowest writer level that supports the Copy setting of a subsystem.
pub(crate) const COPY_WRITER: u32 = 12;
/// The well-known name of the discovery subsystem.
pub const DISCOVERY_NQN: &str = "nqn.2014-08.org.nvmexpress.discovery";
/// The highest namespace ID.
pub const NSID_MAX: u32 = LUN_MAX as u32;
/// Maximum number of namespaces in a subsystem (MNAN). Hosts size the ANA log by this number.
pub const NAMESPACES_MAX: u32 = 1024;
/// The highest slot. A daemon's slot is its portal group tag, and also the ID of its ANA group.
pub const SLOT_MAX: u16 = 256;
/// Number of controller IDs of each slot. IDs from FFF0h are reserved.
const CONTROLLERS_PER_SLOT: u16 = 255;
/// Length of the field SN of Identify Controller in bytes.
pub const SERIAL_BYTES_MAX: usize = 20;
/// Length of the field MN of Identify Controller in bytes.
pub const MODEL_BYTES_MAX: usize = 40;
/// The model of a subsystem that was created without one.
pub const MODEL_DEFAULT: &str = "Ceph LUS";

/// The controller IDs that the daemon in `slot` may use in each subsystem. The ranges of two slots are disjoint.
pub fn controller_ids(slot: u16) -> RangeInclusive<u16> {
    let last = slot.clamp(1, SLOT_MAX) * CONTROLLERS_PER_SLOT;
    last - CONTROLLERS_PER_SLOT + 1..=last
}

/// The serial number and model of a subsystem. udev's links in `/dev/disk/by-id` contain both.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct SubsystemIdentity {
    serial: String,
    model: String,
}

impl SubsystemIdentity {
    /// Validates a serial number and a model.
    ///
    /// # Errors
    /// A value is empty, too long, or not printable ASCII.
    pub fn new(serial: &str, model: &str) -> Result<Self, InvalidName> {
        if !is_scsi_text(serial, SERIAL_BYTES_MAX) {
            return Err(InvalidName::new("serial", serial, "expected 1 to 20 printable ASCII characters"));
        }
        if !is_scsi_text(model, MODEL_BYTES_MAX) {
            return Err(InvalidName::new("model", model, "expected 1 to 40 printable ASCII characters"));
        }
        Ok(Self { serial: serial.to_owned(), model: model.to_owned() })
    }

    /// The default identity. The name alone determines it, so a subsystem that is created again keeps its links.
    pub fn default_for(nqn: &Iqn) -> Self {
        Self {
            serial: format!("LUS{:016X}", xxh3_64(nqn.as_str().as_bytes())),
            model: MODEL_DEFAULT.to_owned(),
        }
    }

    /// Returns this identity with the given values replaced.
    ///
    /// # Errors
    /// As [`new`](Self::new).
    pub fn with(&self, serial: Option<&str>, model: Option<&str>) -> Result<Self, InvalidName> {
        Self::new(serial.unwrap_or(&self.serial), model.unwrap_or(&self.model))
    }

    /// The serial number.
    pub fn serial(&self) -> &str {
        &self.serial
    }

    /// The model number.
    pub fn model(&self) -> &str {
        &self.model
    }
}

impl Target {
    /// The serial number and model that the controllers of this subsystem report.
    pub fn subsystem_identity(&self) -> SubsystemIdentity {
        self.identity.clone().unwrap_or_else(|| SubsystemIdentity::default_for(&self.iqn))
    }
}

impl Lu {
    /// The UUID and NGUID that the LU has as a namespace.
    pub fn namespace_uuid(&self) -> Uuid {
        self.uuid.unwrap_or(self.id.0)
    }
}
