//! Builds the SCSI device that initiators see from an LU's map entry and image geometry.

use lus_map::{Backend, BlockSize, Lu};
use lusd_ceph::Image;
use lusd_scsi::{
    AccessState, Identity, IdentityError, Limits, LogicalUnit, LogicalUnitConfig, LogicalUnitError, Naa,
};

/// Size and layout of an LU's backing store.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Geometry {
    /// Size in bytes.
    pub size: u64,
    /// Bytes stored contiguously in one RADOS object: the object size, or the stripe unit of a striped image.
    pub object_size: u64,
    /// ID of the pool that holds the image's data. `None` for a `ram:` or `null:` LU, or if not yet known.
    pub data_pool: Option<i64>,
    /// The write rate that RBD QoS allows, in bytes per second, if limited.
    pub rate_limit: Option<u64>,
    /// See [`Limits::journal_entry_bytes`].
    pub journal_entry_bytes: Option<u64>,
}

/// Assumed number of commands that an initiator keeps in flight per LU (the Linux default).
const QUEUE_DEPTH: u64 = 32;
/// Time in seconds within which a full queue should complete: half of a typical initiator's command timeout.
const QUEUE_TIME_S: u64 = 15;

/// Placeholder geometry of an image whose header has not been read yet. Initiators see no medium and ask again once the
/// size is known.
const UNKNOWN_GEOMETRY: Geometry =
    Geometry { size: 0, object_size: 4 << 20, data_pool: None, rate_limit: None, journal_entry_bytes: None };

impl Geometry {
    /// Returns the geometry of an open image.
    pub fn of_image(image: &Image, journal_entry_bytes: Option<u64>) -> Self {
        Self {
            size: image.size(),
            object_size: image.layout().contiguous(),
            data_pool: image.data_pool_id(),
            rate_limit: image.rate_limit(),
            journal_entry_bytes,
        }
    }

    /// Returns the per-command limits reported to initiators. Under an RBD rate limit they are reduced so that a full
    /// queue completes within `QUEUE_TIME_S`.
    pub fn limits(&self) -> Limits {
        let limits = Limits {
            object_bytes: self.object_size,
            journal_entry_bytes: self.journal_entry_bytes,
            ..Limits::default()
        };
        let Some(rate) = self.rate_limit else { return limits };
        let share = rate.saturating_mul(QUEUE_TIME_S) / QUEUE_DEPTH;
        let bound = |most: u64, unit: u64| (share / unit * unit).clamp(unit.min(most), most);
        Limits {
            unmap_bytes_max: bound(limits.unmap_bytes_max, self.object_size),
            write_same_bytes_max: bound(limits.write_same_bytes_max, limits.optimal_granularity_bytes),
            ..limits
        }
    }

    /// Derives the geometry from the LU's map entry alone, for a `ram:` or `null:` LU or an image whose header has not
    /// been read yet.
    pub fn of_map(lu: &Lu) -> Self {
        Self { size: lu.backend.size_bytes().unwrap_or(0), ..UNKNOWN_GEOMETRY }
    }
}

/// Builds the identity that INQUIRY reports for `lu`.
///
/// # Errors
/// Fails if a string does not fit its field, which the map's validation prevents.
pub fn identity(lu: &Lu) -> Result<Identity, IdentityError> {
    let identity = Identity::new(*lu.id.0.as_bytes())
        .with_vendor(&lu.vendor)?
        .with_product(&lu.product)?
        .with_serial(&lu.serial)?;
    let identity = match &lu.designators {
        Some(designators) => {
            let second = designators.second_wwn().map(|wwn| Naa::parse(wwn.as_str())).transpose()?;
            identity.with_former_designators(designators.t10_id(), second)?
        }
        None => identity,
    };
    Ok(match &lu.wwn {
        Some(wwn) => identity.with_naa(Naa::parse(wwn.as_str())?),
        None => identity,
    })
}

/// The reason why an LU cannot be presented to initiators.
#[derive(Debug, thiserror::Error)]
pub enum DescribeError {
    /// The vendor, product, serial number or WWN is invalid.
    #[error("identity: {0}")]
    Identity(#[from] IdentityError),
    /// The size or the limits are invalid.
    #[error(transparent)]
    Unit(#[from] LogicalUnitError),
}

/// Builds the SCSI device for `lu` in state `access`. For an RBD image, initiators get a soft threshold unit attention
/// when the pool's free space drops to `soft_threshold_percent`; 0 disables the unit attention.
///
/// # Errors
/// [`DescribeError`].
pub fn logical_unit(
    lu: &Lu,
    geometry: Geometry,
    soft_threshold_percent: u8,
    access: AccessState,
) -> Result<LogicalUnit, DescribeError> {
    let mut config = LogicalUnitConfig::new(identity(lu)?, geometry.size);
    config.read_only = lu.read_only;
    config.thin = matches!(lu.backend, Backend::Rbd { .. } | Backend::Ram { .. });
    config.soft_threshold_percent =
        matches!(lu.backend, Backend::Rbd { .. }).then_some(soft_threshold_percent);
    config.block_size = match lu.block_size {
        BlockSize::B512 => lusd_scsi::BlockSize::B512,
        BlockSize::B4096 => lusd_scsi::BlockSize::B4096,
    };
    config.physical_block_exponent = lu.physical_block_size.exponent(lu.block_size).unwrap_or(0);
    config.limits = geometry.limits();
    Ok(LogicalUnit::new(config, access)?)
}

#[cfg(test)]
pub(crate) mod tests {
    use lus_map::{LuId, PhysicalBlockSize, Timestamp};

    use super::*;

    pub(crate) fn lu() -> Lu {
        Lu {
            min_writer: 1,
            id: LuId(uuid::Uuid::from_u128(7)),
            backend: Backend::Null { name: "x".parse().unwrap(), size_bytes: 10 << 20 },
            block_size: BlockSize::B512,
            physical_block_size: PhysicalBlockSize::default(),
            wwn: None,
            designators: None,
            serial: "0123".to_owned(),
            vendor: "CEPH".to_owned(),
            product: "LUS".to_owned(),
            read_only: false,
            created: Timestamp(0),
            pool_id: None,
            former_names: Vec::new(),
            trashed: None,
            migration: None,
            operations: Vec::new(),
            suspect: false,
            detect_zeroes: false,
            location: None,
            uuid: None,
            released: false,
            limits: lus_map::Limits::default(),
        }
    }

    #[test]
    fn scsi_lu_takes_its_serial_wwn_and_sizes_from_the_map_and_the_image_geometry() {
        let lu = lu();
        let unit = logical_unit(&lu, Geometry::of_map(&lu), 20, AccessState::Standby).unwrap();
        assert_eq!((unit.capacity_bytes(), unit.blocks(), unit.is_thin()), (10 << 20, 20480, false));
        assert_eq!((unit.identity().serial(), unit.physical_block_exponent()), ("0123", 3));
        assert_eq!(unit.soft_threshold_percent(), None, "there is no pool");
        let lu = Lu { block_size: BlockSize::B4096, wwn: Some("500a0b1234567890".parse().unwrap()), ..lu };
        let geometry =
            Geometry { size: 1 << 20, object_size: 8 << 20, data_pool: Some(3), ..UNKNOWN_GEOMETRY };
        let unit = logical_unit(&lu, geometry, 20, AccessState::Transitioning).unwrap();
        assert_eq!((unit.physical_block_exponent(), unit.limits().object_bytes), (0, 8 << 20));
        assert_eq!(unit.identity().naa().to_string(), "500a0b1234567890");
    }

    #[test]
    fn rate_limited_image_has_lower_unmap_and_write_same_limits() {
        let of = |rate_limit| Geometry { rate_limit, ..UNKNOWN_GEOMETRY }.limits();
        let usual = Limits::default();
        assert_eq!(of(None), usual);
        assert_eq!(of(Some(100 << 30)), usual);
        let slow = of(Some(50 << 20));
        assert_eq!((slow.unmap_bytes_max, slow.write_same_bytes_max), (20 << 20, usual.write_same_bytes_max));
        let slowest = of(Some(1));
        assert_eq!((slowest.unmap_bytes_max, slowest.write_same_bytes_max), (4 << 20, 64 << 10));
    }

    #[test]
    fn physical_block_exponent_matches_the_configured_size() {
        for (block_size, bytes, exponent) in [
            (BlockSize::B512, 512, 0),
            (BlockSize::B512, 65536, 7),
            (BlockSize::B4096, 4096, 0),
            (BlockSize::B4096, 16384, 2),
        ] {
            let physical_block_size = PhysicalBlockSize::new(bytes).unwrap();
            let lu = Lu { block_size, physical_block_size, ..lu() };
            let unit = logical_unit(&lu, Geometry::of_map(&lu), 20, AccessState::Serving).unwrap();
            assert_eq!(unit.physical_block_exponent(), exponent);
        }
    }

    #[test]
    fn overlong_vendor_is_rejected() {
        let lu = Lu { vendor: "LONGER THAN 8".to_owned(), ..lu() };
        assert!(matches!(identity(&lu), Err(IdentityError::TooLong { .. })));
    }
}
