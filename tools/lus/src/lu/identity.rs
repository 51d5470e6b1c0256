//! The options that decide how hosts identify a new LU.

use clap::Args;
use clap::builder::{PossibleValuesParser, TypedValueParser};
use lus_map::change::lu::{AddLu, DiskSettings};
use lus_map::{Backend, BlockSize, Lu, LuId, PhysicalBlockSize, Wwn};
use uuid::Uuid;

use super::former;

/// The identity and properties that a new LU presents to hosts.
#[derive(Debug, Clone, Default, Args)]
pub(crate) struct Identity {
    /// Logical block size in bytes [default: 512]
    #[arg(long, value_name = "BYTES", value_parser = block_size())]
    pub(super) block_size: Option<BlockSize>,
    /// Physical block size in bytes, reported to hosts for I/O alignment; at least the logical block size [default:
    /// 4096]
    #[arg(long, value_name = "BYTES", value_parser = physical_block_size())]
    pub(super) physical_block_size: Option<PhysicalBlockSize>,
    /// World wide name (WWN): 16 or 32 hex digits, starting with 2, 3, 5 or 6 (the NAA type) [default: generated from
    /// the logical unit's UUID]
    #[arg(long, value_name = "HEX")]
    pub(super) wwn: Option<Wwn>,
    /// SCSI serial number [default: the logical unit's UUID]
    #[arg(long, value_name = "TEXT")]
    pub(super) serial: Option<String>,
    /// SCSI vendor string, up to 8 characters [default: CEPH]
    #[arg(long, value_name = "TEXT")]
    pub(super) vendor: Option<String>,
    /// SCSI product string, up to 16 characters [default: LUS]
    #[arg(long, value_name = "TEXT")]
    pub(super) product: Option<String>,
    /// Make the logical unit read-only (write-protected)
    #[arg(long)]
    pub(super) read_only: bool,
    /// Keep unallocated space unallocated when a host writes zeroes to it; see `lus lu detect-zeroes`
    #[arg(long)]
    pub(super) detect_zeroes: bool,
    /// The id to reuse if a removed LU is being added again.
    #[arg(skip)]
    pub(super) id: Option<LuId>,
    /// The settings that the LU inherits, or had before its removal. The flags above add to them.
    #[arg(skip)]
    pub(super) settings: DiskSettings,
    /// The additional designators to restore if a removed LU is being added again.
    #[arg(skip)]
    pub(super) designators: Option<lus_map::Designators>,
    /// The namespace UUID to restore if a removed LU is being added again.
    #[arg(skip)]
    pub(super) uuid: Option<Uuid>,
}

fn block_size() -> impl TypedValueParser<Value = BlockSize> {
    PossibleValuesParser::new(["512", "4096"]).map(|text| match text.as_str() {
        "4096" => BlockSize::B4096,
        _ => BlockSize::B512,
    })
}

/// Parses a physical block size: 512, or one of the allocation unit sizes that OSDs commonly use.
fn physical_block_size() -> impl TypedValueParser<Value = PhysicalBlockSize> {
    PossibleValuesParser::new(["512", "4096", "16384", "65536"])
        .map(|text| text.parse().ok().and_then(PhysicalBlockSize::new).unwrap_or_default())
}

impl Identity {
    pub(super) fn block_size(&self) -> BlockSize {
        self.block_size.unwrap_or(BlockSize::B512)
    }

    /// Fills in unset block sizes, vendor and product from `lu`. The WWN and serial must be unique and are never
    /// copied.
    pub(super) fn or_like(self, lu: &Lu) -> Self {
        Self {
            block_size: self.block_size.or(Some(lu.block_size)),
            physical_block_size: self.physical_block_size.or(Some(lu.physical_block_size)),
            vendor: self.vendor.or_else(|| Some(lu.vendor.clone())),
            product: self.product.or_else(|| Some(lu.product.clone())),
            ..self
        }
    }

    /// Creates the identity of a disk that hosts already know by this WWN and serial.
    pub(crate) fn known(wwn: Wwn, serial: Option<String>) -> Self {
        Self { wwn: Some(wwn), serial, ..Self::default() }
    }

    /// Builds the request to add an LU with this identity on `backend`.
    pub(super) fn add_request(&self, backend: Backend) -> AddLu {
        let id = self.id.unwrap_or_else(|| LuId::from_random(Uuid::new_v4()));
        // The NAA 3 name of an older LU is not stored, so that the LU returns exactly as it was.
        let is_implied = |wwn: &Wwn| id.default_wwn().is_none() && wwn.as_str() == former::wwn_of(&id, None);
        let mut settings = self.settings.clone();
        settings.read_only |= self.read_only;
        settings.detect_zeroes |= self.detect_zeroes;
        AddLu {
            block_size: self.block_size(),
            physical_block_size: Some(self.physical_block_size.unwrap_or_default()),
            wwn: self.wwn.clone().filter(|wwn| !is_implied(wwn)),
            settings,
            designators: self.designators.clone(),
            uuid: self.uuid,
            serial: self.serial.clone(),
            vendor: self.vendor.clone(),
            product: self.product.clone(),
            ..AddLu::new(id, backend)
        }
    }
}
