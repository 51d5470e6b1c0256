//! LU changes: `lus lu create|add|access|limit|rm`, and resizing of `ram:` and `null:` LUs.

mod image;
mod names;
mod place;

pub use image::{
    FoundImage, abandon_migration, check_not_migrating, expire_migration_hold, finish_migration, migrate,
    reacquire, record_names, release, resume_during_migration, revert_to_source,
};
pub use names::{end_former_name, forget_names};
pub use place::{move_to, pin, unpin};

mod settings;
mod zeroes;

pub use self::settings::DiskSettings;
pub use self::zeroes::set_detect_zeroes;
use uuid::Uuid;

use super::placement::place;
use super::{Change, Draft, Refusal};
use crate::increment::Origin;
use crate::limits::LimitsUpdate;
use crate::map::LusMap;
use crate::map::key::Key;
use crate::map::nvme::check_distinct_uuids;
use crate::model::schedule::SnapshotScope;
use crate::model::{
    BASE_WRITER, Backend, BlockSize, HostGroup, Lu, PRODUCT_BYTES_MAX, PRODUCT_DEFAULT, PhysicalBlockSize,
    PlacementReason, SERIAL_BYTES_MAX, VENDOR_BYTES_MAX, VENDOR_DEFAULT,
};
use crate::value::designators::{Designators, is_scsi_text};
use crate::value::id::{LuId, LuName, Wwn};

/// Maximum number of LUs in the map: five times the number that LUS's performance goals cover.
pub const LUS_MAX: usize = 50_000;

/// Arguments of `lus lu add`. The image must already exist.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct AddLu {
    /// A fresh id from [`LuId::from_random`], or that of a removed LU.
    pub id: LuId,
    /// The LU's backing store.
    pub backend: Backend,
    /// The logical block size.
    pub block_size: BlockSize,
    /// The physical block size. Defaults to [`PhysicalBlockSize::default`].
    pub physical_block_size: Option<PhysicalBlockSize>,
    /// The world wide name. By default it is derived from `id`.
    pub wwn: Option<Wwn>,
    /// The other designators that the disk had on its former target.
    pub designators: Option<Designators>,
    /// The UUID as an NVMe namespace. Defaults to `id`.
    pub uuid: Option<Uuid>,
    /// The serial number. Defaults to the 32 hex digits of `id`.
    pub serial: Option<String>,
    /// T10 vendor identification. Defaults to [`VENDOR_DEFAULT`].
    pub vendor: Option<String>,
    /// Product identification. Defaults to [`PRODUCT_DEFAULT`].
    pub product: Option<String>,
    /// The ID of the image's pool, if known.
    pub pool_id: Option<u64>,
    /// The LU's settings.
    pub settings: DiskSettings,
}

impl AddLu {
    /// Creates a request for a read-write LU with 512-byte blocks and defaults for everything else.
    pub fn new(id: LuId, backend: Backend) -> Self {
        Self {
            id,
            backend,
            block_size: BlockSize::B512,
            physical_block_size: None,
            wwn: None,
            designators: None,
            uuid: None,
            serial: None,
            vendor: None,
            product: None,
            pool_id: None,
            settings: DiskSettings::default(),
        }
    }

    /// The WWN that the map stores for the new LU: the given one, or else the default of its id.
    pub fn stored_wwn(&self) -> Option<Wwn> {
        self.wwn.clone().or_else(|| self.id.default_wwn())
    }

    /// Names the first property of `lu` that differs from this request. Properties that the request leaves unset match
    /// anything.
    fn differs(&self, lu: &Lu) -> Option<&'static str> {
        let other = |wanted: &Option<String>, is: &str| wanted.as_deref().is_some_and(|wanted| wanted != is);
        if self.backend != lu.backend {
            return Some(if self.backend.size_bytes().is_some() { "size" } else { "image id" });
        }
        if self.block_size != lu.block_size {
            return Some("block size");
        }
        if self.physical_block_size.is_some_and(|wanted| wanted != lu.physical_block_size) {
            return Some("physical block size");
        }
        if self.wwn.is_some() && self.wwn != lu.wwn {
            return Some("WWN");
        }
        if self.designators.is_some() && self.designators != lu.designators {
            return Some("set of designators");
        }
        if self.uuid.is_some_and(|uuid| uuid != lu.namespace_uuid()) {
            return Some("UUID");
        }
        if other(&self.serial, &lu.serial) {
            return Some("serial");
        }
        if other(&self.vendor, &lu.vendor) {
            return Some("vendor");
        }
        if other(&self.product, &lu.product) {
            return Some("product");
        }
        self.settings.differs(lu)
    }
}

/// Adds an LU and assigns it to a daemon, if one is up.
///
/// # Errors
/// [`Refusal::LuDiffers`] if an LU of this name exists with other properties, [`Refusal::InTrash`],
/// [`Refusal::ImageTaken`], [`Refusal::WwnTaken`], [`Refusal::SerialTaken`], [`Refusal::IdTaken`],
/// [`Refusal::Invalid`], [`Refusal::TooMany`].
pub fn add(map: &LusMap, origin: &Origin, request: &AddLu) -> Result<Change, Refusal> {
    let name = request.backend.name();
    if let Some(lu) = map.lu_by_current_name(&name) {
        not_in_trash(lu)?;
        return match request.differs(lu) {
            Some(what) => Err(Refusal::LuDiffers { lu: name, what }),
            None => Ok(Change::Already { message: format!("logical unit '{name}' already exists") }),
        };
    }
    request
        .settings
        .applied_after(map, origin, &name, request.id, &|map, origin| insert(map, origin, request))
}

fn insert(map: &LusMap, origin: &Origin, request: &AddLu) -> Result<Change, Refusal> {
    let name = request.backend.name();
    let physical_block_size = request.physical_block_size.unwrap_or_default();
    // `DiskSettings::applied_after` sets the others.
    let DiskSettings { read_only, limits, detect_zeroes, schedules: _, location: _, pin: _ } =
        request.settings;
    let mut lu = Lu {
        min_writer: BASE_WRITER,
        id: request.id,
        backend: request.backend.clone(),
        block_size: request.block_size,
        physical_block_size,
        wwn: request.stored_wwn(),
        designators: request.designators.clone(),
        uuid: request.uuid.filter(|uuid| *uuid != request.id.0),
        serial: request.serial.clone().unwrap_or_else(|| request.id.0.simple().to_string()),
        vendor: request.vendor.clone().unwrap_or_else(|| VENDOR_DEFAULT.to_owned()),
        product: request.product.clone().unwrap_or_else(|| PRODUCT_DEFAULT.to_owned()),
        read_only,
        created: origin.when,
        pool_id: request.pool_id,
        former_names: Vec::new(),
        released: false,
        limits,
        trashed: None,
        migration: None,
        operations: Vec::new(),
        suspect: false,
        location: None,
        detect_zeroes,
    };
    lu.min_writer = lu.required_writer();
    validate(&lu)?;
    check_unique(map, &lu)?;
    if map.lus.len() >= LUS_MAX {
        return Err(Refusal::TooMany { what: "logical units", limit: LUS_MAX });
    }
    let mut draft = Draft::new(map, origin);
    draft.put(&lu);
    if let Some(owner) = map.choose_owner(&lu) {
        place(&mut draft, lu.id, owner, PlacementReason::Created);
    }
    draft.finish(format!("lu add {name}"), format!("logical unit '{name}' added"))
}

/// Checks that an LU is not in the trash, where it keeps its name but is not served.
///
/// # Errors
/// [`Refusal::InTrash`].
pub fn not_in_trash(lu: &Lu) -> Result<(), Refusal> {
    if lu.trashed.is_some() { Err(Refusal::InTrash(lu.name())) } else { Ok(()) }
}

/// Validates the LU's identification strings and sizes.
fn validate(lu: &Lu) -> Result<(), Refusal> {
    for (what, text, bytes_max) in [
        ("serial", &lu.serial, SERIAL_BYTES_MAX),
        ("vendor", &lu.vendor, VENDOR_BYTES_MAX),
        ("product", &lu.product, PRODUCT_BYTES_MAX),
    ] {
        if !is_scsi_text(text, bytes_max) {
            return Err(Refusal::Invalid {
                what,
                why: format!("1 to {bytes_max} printable ASCII characters"),
            });
        }
    }
    if lu.physical_block_size.exponent(lu.block_size).is_none() {
        let why = format!("{} is smaller than the logical block size", lu.physical_block_size.bytes());
        return Err(Refusal::Invalid { what: "physical block size", why });
    }
    zeroes::validate(lu)?;
    lu.uuid.map_or(Ok(()), super::nvme::validate_uuid)?;
    validate_size(&lu.backend, lu.block_size)
}

fn validate_size(backend: &Backend, block_size: BlockSize) -> Result<(), Refusal> {
    match backend.size_bytes() {
        Some(0) => Err(Refusal::Invalid { what: "size", why: "it must be above 0".to_owned() }),
        Some(size) if !size.is_multiple_of(u64::from(block_size.bytes())) => {
            let why = format!("{size} is not a multiple of the block size {}", block_size.bytes());
            Err(Refusal::Invalid { what: "size", why })
        }
        _ => Ok(()),
    }
}

/// Checks that no other LU has the same ID, image, WWN or serial number.
fn check_unique(map: &LusMap, lu: &Lu) -> Result<(), Refusal> {
    if map.lu(&lu.id).is_some() {
        return Err(Refusal::IdTaken(lu.id));
    }
    for other in map.lus() {
        if same_image(&lu.backend, &other.backend) {
            return Err(Refusal::ImageTaken { lu: lu.name(), holder: other.name() });
        }
        if let Some(wwn) = lu.assigned_wwns().find(|wwn| other.assigned_wwns().any(|taken| taken == *wwn)) {
            return Err(Refusal::WwnTaken { wwn: wwn.clone(), holder: other.name() });
        }
        if lu.uuid.is_some() || other.uuid.is_some() {
            check_distinct_uuids(lu, other)?;
        }
        if lu.serial == other.serial {
            return Err(Refusal::SerialTaken { serial: lu.serial.clone(), holder: other.name() });
        }
    }
    Ok(())
}

/// Whether two backends refer to the same image. Compares image IDs, which survive a rename.
fn same_image(a: &Backend, b: &Backend) -> bool {
    match (a, b) {
        (Backend::Rbd { image: a, image_id: a_id }, Backend::Rbd { image: b, image_id: b_id }) => {
            a.pool() == b.pool() && a.namespace() == b.namespace() && a_id == b_id
        }
        _ => false,
    }
}

/// Removes an LU and its assignment to a daemon, but not its image. `force` also removes its LUN mappings. `name` must
/// be the LU's current name, not one from before a rename.
///
/// # Errors
/// [`Refusal::NoSuchLu`], [`Refusal::Migrating`], [`Refusal::InDiskGroup`]; without `force`, [`Refusal::LuInUse`].
pub fn remove(map: &LusMap, origin: &Origin, name: &LuName, force: bool) -> Result<Change, Refusal> {
    let (lu, mut draft) = unmapped(map, origin, name, force)?;
    image::check_not_migrating(lu)?;
    draft.remove(Key::Lu(lu.id));
    draft.remove(Key::Placement(lu.id));
    super::schedule::remove_all(&mut draft, &SnapshotScope::Lu(lu.id));
    draft.finish(format!("lu rm {name}"), format!("logical unit '{name}' removed"))
}

/// Stops serving (releases) an RBD-backed LU so that its image can be deleted. The caller then calls [`remove`].
/// `force` also removes the LU's LUN mappings.
///
/// # Errors
/// As [`remove`]; [`Refusal::Invalid`] if the LU has no image.
pub fn retire(map: &LusMap, origin: &Origin, name: &LuName, force: bool) -> Result<Change, Refusal> {
    let (lu, mut draft) = unmapped(map, origin, name, force)?;
    draft.put(&image::released(lu)?);
    draft.finish(
        format!("lu rm {name}: released to remove its image"),
        format!("logical unit '{name}' is being removed"),
    )
}

/// Stops serving (releases) an RBD-backed LU and marks it as trashed, so that its image can be moved to the RBD trash.
/// `force` also removes the LU's LUN mappings.
///
/// # Errors
/// As [`retire`].
pub fn trash(map: &LusMap, origin: &Origin, name: &LuName, force: bool) -> Result<Change, Refusal> {
    let (lu, mut draft) = unmapped(map, origin, name, force)?;
    let trashed = Some(lu.trashed.unwrap_or(origin.when));
    draft.put(&Lu { trashed, ..image::released(lu)? });
    draft.finish(format!("lu trash {name}"), format!("logical unit '{name}' is in the trash"))
}

/// Looks up the LU and starts a map change that removes all of its LUN mappings. Without `force`, fails if there are
/// any.
fn unmapped<'a>(
    map: &'a LusMap,
    origin: &'a Origin,
    name: &LuName,
    force: bool,
) -> Result<(&'a Lu, Draft<'a>), Refusal> {
    let lu = map.lu_by_current_name(name).ok_or_else(|| Refusal::NoSuchLu(name.clone()))?;
    super::disk_group::check_not_member(map, lu)?;
    let mappings = || map.all_luns().filter(|mapping| mapping.lu == lu.id);
    if let Some(first) = mappings().next().filter(|_| !force) {
        let luns = mappings().count();
        return Err(Refusal::LuInUse { lu: name.clone(), luns, target: first.target.clone() });
    }
    let groups = || map.all_groups().filter(|group| group.luns.iter().any(|it| it.lu == lu.id));
    // Without `force`, no host has a mapping at this point, but a host group without members may still list the LU.
    if let Some(first) = groups().next().filter(|_| !force) {
        let luns = groups().count();
        return Err(Refusal::LuInUse { lu: name.clone(), luns, target: first.target.clone() });
    }
    let mut draft = Draft::new(map, origin);
    for group in groups() {
        let luns = group.luns.iter().filter(|it| it.lu != lu.id).copied().collect();
        draft.put(&HostGroup { luns, ..group.clone() });
    }
    mappings().for_each(|mapping| draft.remove(Key::Lun(mapping.key())));
    Ok((lu, draft))
}

/// Sets an LU read-only or read-write.
///
/// # Errors
/// [`Refusal::NoSuchLu`].
pub fn set_read_only(
    map: &LusMap,
    origin: &Origin,
    name: &LuName,
    read_only: bool,
) -> Result<Change, Refusal> {
    let found = map.lu_named(name).ok_or_else(|| Refusal::NoSuchLu(name.clone()))?;
    let access = if read_only { "read-only" } else { "read-write" };
    let mut draft = Draft::new(map, origin);
    draft.put(&Lu { read_only, ..found.clone() });
    draft.finish(format!("lu access {name} {access}"), format!("logical unit '{name}' is {access}"))
}

/// Sets the QoS limits of an LU, which apply to all hosts combined.
///
/// # Errors
/// [`Refusal::NoSuchLu`], [`Refusal::Invalid`]; for a read or write limit, [`Refusal::FeatureNeedsUpgrade`] or
/// [`Refusal::Upgrading`] while an older daemon may read the map.
pub fn limit(map: &LusMap, origin: &Origin, name: &LuName, new: &LimitsUpdate) -> Result<Change, Refusal> {
    let found = map.lu_named(name).ok_or_else(|| Refusal::NoSuchLu(name.clone()))?;
    let limits = new.apply_to(found.limits)?;
    let lu = found.edited(|lu| lu.limits = limits);
    let mut draft = Draft::new(map, origin);
    draft.put(&lu);
    draft.finish(format!("lu limit {name}: {limits}"), format!("limits of logical unit '{name}': {limits}"))
}

/// Resizes a `ram:` or `null:` LU to `bytes`. An RBD-backed LU is resized through its image instead.
///
/// # Errors
/// [`Refusal::NoSuchLu`], [`Refusal::SizeOfImage`], [`Refusal::Invalid`].
pub fn resize_volatile(map: &LusMap, origin: &Origin, name: &LuName, bytes: u64) -> Result<Change, Refusal> {
    let found = map.lu_named(name).ok_or_else(|| Refusal::NoSuchLu(name.clone()))?;
    let mut lu = found.clone();
    match &mut lu.backend {
        Backend::Rbd { .. } => return Err(Refusal::SizeOfImage(name.clone())),
        Backend::Ram { size_bytes, .. } | Backend::Null { size_bytes, .. } => *size_bytes = bytes,
    }
    validate_size(&lu.backend, lu.block_size)?;
    let mut draft = Draft::new(map, origin);
    draft.put(&lu);
    draft.finish(
        format!("lu resize {name} {bytes}"),
        format!("logical unit '{name}' resized to {bytes} bytes"),
    )
}
