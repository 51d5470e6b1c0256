//! Encoding and decoding of map entities. `proto/lus_map.proto` defines the stored format and the writer levels.
//!
//! [`Stored`] keeps the original bytes next to the decoded value. An unchanged entity is written back as those bytes,
//! which preserves fields added by a newer version.

mod daemon;

use std::collections::BTreeSet;
use std::num::NonZeroU64;
use std::ops::Deref;
use std::str::FromStr;

use prost::Message;
use serde::{Serialize, Serializer};
use uuid::Uuid;

use crate::limits::Limits;
use crate::map::key::{InvalidKey, Key, MAP_OBJECT};
use crate::model::key::InstanceKey;
use crate::model::location::POOL_LOCATIONS_MAX;
use crate::model::lun_quarantine::{REUSE_WRITER, SCANNED_MAX, Unmapped};
use crate::model::nvme::SubsystemIdentity;
use crate::model::operation::{ANCESTORS_MAX, COMMAND_BYTES_MAX, RunningOperation};
use crate::model::{
    ALLOWED_MAX, Abort, Backend, BlockSize, GroupLun, Host, HostGroup, Leader, Lu, LunMapping, Meta,
    Migration, NETWORKS_MAX, PRODUCT_BYTES_MAX, PhysicalBlockSize, Placement, PlacementReason, REFUSED_MAX,
    SERIAL_BYTES_MAX, Target, VENDOR_BYTES_MAX, is_line_text,
};
use crate::value::designators::{Designators, is_scsi_text};
use crate::value::id::{
    ClientAddr, DaemonId, Epoch, GroupName, ImageSpec, Iqn, LuId, LuName, Lun, VolatileName,
};
use crate::value::network::Network;
use crate::value::time::Timestamp;

/// The generated protobuf types. Only encoding and decoding code uses them.
pub(crate) mod pb {
    #![allow(missing_docs, unreachable_pub, clippy::all, clippy::pedantic)]
    include!(concat!(env!("OUT_DIR"), "/lus.map.v1.rs"));
}

/// Maximum size of a stored map entry in bytes. The largest real one, a daemon with the maximum number of RADOS client
/// addresses, is about 100 KiB.
pub const ENTITY_BYTES_MAX: usize = 256 * 1024;
/// Maximum length of a feature or flag name in bytes.
const WORD_BYTES_MAX: usize = 64;
/// Maximum number of required features in the map, and also of cluster flags.
const WORDS_MAX: usize = 256;
/// Maximum length of an RBD image ID in bytes. librbd generates 12 to 24 hex digits.
const IMAGE_ID_BYTES_MAX: usize = 64;

/// A defect in stored data. Each variant identifies the affected key.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum Corrupt {
    /// The map object has no `epoch` xattr.
    #[error("xattr 'epoch' is missing")]
    MissingEpoch,
    /// The `epoch` xattr is not a positive decimal number.
    #[error("xattr 'epoch' is not a decimal number above 0: '{0}'")]
    BadEpoch(String),
    /// The `meta` key is missing.
    #[error("key 'meta' is missing")]
    MissingMeta,
    /// A key has a known kind but is malformed.
    #[error(transparent)]
    BadKey(#[from] InvalidKey),
    /// A value cannot be decoded.
    #[error("key '{key}' cannot be decoded: {why}")]
    Undecodable {
        /// The key of the value.
        key: String,
        /// The first defect found.
        why: String,
    },
    /// A value is stored under the wrong key.
    #[error("key '{key}' holds a value that belongs to key '{holds}'")]
    WrongKey {
        /// The key under which the value was found.
        key: String,
        /// The key that the value belongs under.
        holds: String,
    },
    /// An increment (the change from one epoch to the next) is missing from the map's history.
    #[error("key '{key}' is missing although the map's epoch is {epoch}")]
    IncrementGap {
        /// The key of the missing increment.
        key: String,
        /// The epoch of the map.
        epoch: Epoch,
    },
}

/// Why a map could not be loaded.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum LoadError {
    /// The stored data is corrupt.
    #[error("object '{MAP_OBJECT}' is corrupt: {0}")]
    Corrupt(#[from] Corrupt),
    /// The map requires features that this version of LUS does not support.
    #[error("object '{MAP_OBJECT}' requires features that this version does not have: {}", .0.join(", "))]
    UnknownFeatures(Vec<String>),
}

/// A value that is stored in the map under its own key.
pub(crate) trait Entity: Sized {
    /// The key, derived from the value's own fields.
    fn omap_key(&self) -> Key;
    /// Serializes the value for storage.
    fn to_bytes(&self) -> Vec<u8>;
    /// Decodes and validates a stored value. The error describes the defect.
    fn from_bytes(raw: &[u8]) -> Result<Self, String>;
}

/// A decoded entity together with the bytes that it was decoded from.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Stored<T> {
    value: T,
    raw: Box<[u8]>,
}

impl<T> Stored<T> {
    /// The bytes as stored in RADOS.
    pub fn raw(&self) -> &[u8] {
        &self.raw
    }
}

impl<T> Deref for Stored<T> {
    type Target = T;

    fn deref(&self) -> &T {
        &self.value
    }
}

impl<T: Serialize> Serialize for Stored<T> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        self.value.serialize(serializer)
    }
}

/// Decodes the entity stored under `key`, and checks that it belongs there.
pub(crate) fn stored<T: Entity>(key: &Key, raw: &[u8]) -> Result<Stored<T>, Corrupt> {
    let undecodable = |why| Corrupt::Undecodable { key: key.to_string(), why };
    if raw.len() > ENTITY_BYTES_MAX {
        return Err(undecodable(format!("{} bytes exceed the limit of {ENTITY_BYTES_MAX}", raw.len())));
    }
    let value = T::from_bytes(raw).map_err(undecodable)?;
    let holds = value.omap_key();
    if holds != *key {
        return Err(Corrupt::WrongKey { key: key.to_string(), holds: holds.to_string() });
    }
    Ok(Stored { value, raw: raw.into() })
}

/// Decodes a protobuf message, converting the error to a string.
pub(crate) fn message<M: Message + Default>(raw: &[u8]) -> Result<M, String> {
    M::decode(raw).map_err(|error| error.to_string())
}

/// Parses a stored name, accepting only its canonical spelling.
pub(crate) fn name<T: FromStr<Err = crate::InvalidName> + ToString>(text: &str) -> Result<T, String> {
    let name: T = text.parse().map_err(|error: crate::InvalidName| error.to_string())?;
    if name.to_string() == text { Ok(name) } else { Err(format!("'{text}' is not in its canonical form")) }
}

/// Parses a 16-byte UUID.
pub(crate) fn uuid(bytes: &[u8]) -> Result<Uuid, String> {
    Uuid::from_slice(bytes).map_err(|_| format!("an id of {} bytes, expected 16", bytes.len()))
}

fn words(words: Vec<String>) -> Result<BTreeSet<String>, String> {
    if words.len() > WORDS_MAX || words.iter().any(|word| word.len() > WORD_BYTES_MAX || !is_line_text(word))
    {
        return Err("too many or too long features or flags".to_owned());
    }
    Ok(words.into_iter().collect())
}

fn addrs(texts: &[String]) -> Result<Vec<ClientAddr>, String> {
    texts.iter().map(|text| name(text)).collect()
}

pub(crate) fn texts<T: ToString>(values: &[T]) -> Vec<String> {
    values.iter().map(T::to_string).collect()
}

pub(crate) fn bounded(what: &str, len: usize, max: usize) -> Result<(), String> {
    if len > max { Err(format!("{len} {what} exceed the limit of {max}")) } else { Ok(()) }
}

impl Entity for Meta {
    fn omap_key(&self) -> Key {
        Key::Meta
    }

    fn to_bytes(&self) -> Vec<u8> {
        pb::Meta {
            min_writer: self.min_writer,
            fsid: self.fsid.as_bytes().to_vec(),
            created_us: self.created.0,
            required_features: self.required_features.iter().cloned().collect(),
            leader_term: self.leader_term,
            raft_incarnation: self.raft_incarnation,
            lost_before_us: self.lost_before.0,
            flags: self.flags.iter().cloned().collect(),
            pool_locations: self
                .pool_locations
                .iter()
                .map(|(pool, at)| pb::meta::PoolLocation { pool: pool.clone(), location: at.to_string() })
                .collect(),
        }
        .encode_to_vec()
    }

    fn from_bytes(raw: &[u8]) -> Result<Self, String> {
        let meta: pb::Meta = message(raw)?;
        bounded("pools with a location", meta.pool_locations.len(), POOL_LOCATIONS_MAX)?;
        let pools = meta.pool_locations.into_iter().map(|it| match is_line_text(&it.pool) {
            true => Ok((it.pool, name(&it.location)?)),
            false => Err("a pool name is too long or unprintable".to_owned()),
        });
        Ok(Self {
            min_writer: meta.min_writer,
            fsid: uuid(&meta.fsid)?,
            created: Timestamp(meta.created_us),
            required_features: words(meta.required_features)?,
            leader_term: meta.leader_term,
            raft_incarnation: meta.raft_incarnation,
            lost_before: Timestamp(meta.lost_before_us),
            flags: words(meta.flags)?,
            pool_locations: pools.collect::<Result<_, String>>()?,
        })
    }
}

impl Entity for Leader {
    fn omap_key(&self) -> Key {
        Key::Leader
    }

    fn to_bytes(&self) -> Vec<u8> {
        pb::Leader {
            min_writer: self.min_writer,
            daemon: self.daemon.to_string(),
            up_from: self.up_from.0,
            term: self.term,
            taken_us: self.taken.0,
        }
        .encode_to_vec()
    }

    fn from_bytes(raw: &[u8]) -> Result<Self, String> {
        let leader: pb::Leader = message(raw)?;
        Ok(Self {
            min_writer: leader.min_writer,
            daemon: name(&leader.daemon)?,
            up_from: Epoch(leader.up_from),
            term: leader.term,
            taken: Timestamp(leader.taken_us),
        })
    }
}

impl Entity for Target {
    fn omap_key(&self) -> Key {
        Key::Target(self.iqn.clone())
    }

    fn to_bytes(&self) -> Vec<u8> {
        pb::Target {
            min_writer: self.min_writer,
            iqn: self.iqn.to_string(),
            open: self.open,
            created_us: self.created.0,
            allow: texts(&self.allow),
            serial: self.identity.as_ref().map_or("", SubsystemIdentity::serial).to_owned(),
            model: self.identity.as_ref().map_or("", SubsystemIdentity::model).to_owned(),
            copy: self.copy,
        }
        .encode_to_vec()
    }

    fn from_bytes(raw: &[u8]) -> Result<Self, String> {
        let target: pb::Target = message(raw)?;
        let identity =
            (!target.serial.is_empty()).then(|| SubsystemIdentity::new(&target.serial, &target.model));
        Ok(Self {
            min_writer: target.min_writer,
            iqn: name(&target.iqn)?,
            open: target.open,
            created: Timestamp(target.created_us),
            allow: networks(&target.allow, ALLOWED_MAX)?,
            identity: identity.transpose().map_err(|bad| bad.to_string())?,
            copy: target.copy,
        })
    }
}

impl Entity for Host {
    fn omap_key(&self) -> Key {
        Key::Host(self.key())
    }

    fn to_bytes(&self) -> Vec<u8> {
        pb::Host {
            min_writer: self.min_writer,
            target: self.target.to_string(),
            initiator: self.initiator.to_string(),
            created_us: self.created.0,
            limits: encode_limits(self.limits),
            group: group_text(self.group.as_ref()),
            portals: texts(&self.portals),
            portals_of_group: self.portals_of_group,
            tls: self.tls,
            register_by_name: self.register_by_name,
            allow: texts(&self.allow),
        }
        .encode_to_vec()
    }

    fn from_bytes(raw: &[u8]) -> Result<Self, String> {
        let host: pb::Host = message(raw)?;
        Ok(Self {
            min_writer: host.min_writer,
            target: name(&host.target)?,
            initiator: name(&host.initiator)?,
            created: Timestamp(host.created_us),
            limits: limits(host.limits),
            group: group(&host.group)?,
            portals: networks(&host.portals, NETWORKS_MAX)?,
            portals_of_group: host.portals_of_group,
            tls: host.tls,
            register_by_name: host.register_by_name,
            allow: networks(&host.allow, ALLOWED_MAX)?,
        })
    }
}

/// Encodes an optional group name. `None` becomes the empty string.
fn group_text(group: Option<&GroupName>) -> String {
    group.map(GroupName::to_string).unwrap_or_default()
}

pub(crate) fn networks(texts: &[String], max: usize) -> Result<Vec<Network>, String> {
    bounded("networks", texts.len(), max)?;
    texts.iter().map(|text| name(text)).collect()
}

fn group(text: &str) -> Result<Option<GroupName>, String> {
    Some(text).filter(|text| !text.is_empty()).map(name).transpose()
}

impl Entity for HostGroup {
    fn omap_key(&self) -> Key {
        Key::Group(self.key())
    }

    fn to_bytes(&self) -> Vec<u8> {
        let lun = |it: &GroupLun| pb::host_group::Lun {
            lun: u32::from(it.lun.number()),
            lu: it.lu.0.as_bytes().to_vec(),
            read_only: it.read_only,
        };
        pb::HostGroup {
            min_writer: self.min_writer,
            target: self.target.to_string(),
            name: self.name.to_string(),
            created_us: self.created.0,
            luns: self.luns.iter().map(lun).collect(),
            portals: texts(&self.portals),
        }
        .encode_to_vec()
    }

    fn from_bytes(raw: &[u8]) -> Result<Self, String> {
        let group: pb::HostGroup = message(raw)?;
        let lun = |it: &pb::host_group::Lun| {
            let (lun, lu) = (lun(it.lun)?, LuId(uuid(&it.lu)?));
            Ok(GroupLun { lun, lu, read_only: it.read_only })
        };
        let luns: Vec<GroupLun> = group.luns.iter().map(lun).collect::<Result<_, String>>()?;
        if !luns.is_sorted_by(|one, next| one.lun < next.lun) {
            return Err("its LUNs are out of order".to_owned());
        }
        Ok(Self {
            min_writer: group.min_writer,
            target: name(&group.target)?,
            name: name(&group.name)?,
            created: Timestamp(group.created_us),
            luns,
            portals: networks(&group.portals, NETWORKS_MAX)?,
        })
    }
}

fn lun(number: u32) -> Result<Lun, String> {
    Ok(u16::try_from(number).ok().and_then(Lun::new).ok_or("the LUN is above 16383")?)
}

impl Entity for LunMapping {
    fn omap_key(&self) -> Key {
        Key::Lun(self.key())
    }

    fn to_bytes(&self) -> Vec<u8> {
        pb::LunMapping {
            min_writer: self.min_writer.max(if self.scanned.is_some() { REUSE_WRITER } else { 0 }),
            scanned: self.scanned.as_ref().map(|portals| pb::lun_mapping::Scanned {
                portals: portals.iter().map(ToString::to_string).collect(),
            }),
            target: self.target.to_string(),
            lun: u32::from(self.lun.number()),
            host: self.host.as_ref().map(Iqn::to_string).unwrap_or_default(),
            lu: match (&self.gone, self.read_only) {
                (None, false) => self.lu.0.as_bytes().to_vec(),
                _ => self.placeholder_lu_id().as_bytes().to_vec(),
            },
            created_us: self.created.0,
            read_only_lu: if self.read_only { self.lu.0.as_bytes().to_vec() } else { Vec::new() },
            group: group_text(self.group.as_ref()),
            gone: self.gone.as_ref().map(|gone| pb::lun_mapping::Gone {
                lu: self.lu.0.as_bytes().to_vec(),
                name: gone.was.clone(),
                since: gone.since.0,
                held: gone.held,
            }),
        }
        .encode_to_vec()
    }

    fn from_bytes(raw: &[u8]) -> Result<Self, String> {
        let mapping: pb::LunMapping = message(raw)?;
        let host = Some(mapping.host.as_str()).filter(|text| !text.is_empty());
        let read_only = !mapping.read_only_lu.is_empty();
        let lu = match &mapping.gone {
            Some(gone) => &gone.lu,
            None if read_only => &mapping.read_only_lu,
            None => &mapping.lu,
        };
        let lu = LuId(uuid(lu)?);
        if mapping.gone.as_ref().is_some_and(|gone| !is_line_text(&gone.name)) {
            return Err("the name of the unit is too long or unprintable".to_owned());
        }
        Ok(Self {
            min_writer: mapping.min_writer,
            target: name(&mapping.target)?,
            lun: lun(mapping.lun)?,
            host: host.map(name).transpose()?,
            lu,
            created: Timestamp(mapping.created_us),
            read_only,
            group: group(&mapping.group)?,
            gone: mapping.gone.map(|gone| Unmapped {
                was: gone.name,
                since: Epoch(gone.since),
                held: gone.held,
            }),
            // An address that is skipped only hides the LUN at that portal.
            scanned: mapping
                .scanned
                .map(|it| it.portals.iter().take(SCANNED_MAX).filter_map(|ip| ip.parse().ok()).collect()),
        })
    }
}

impl Entity for Lu {
    fn omap_key(&self) -> Key {
        Key::Lu(self.id)
    }

    fn to_bytes(&self) -> Vec<u8> {
        let volatile =
            |name: &VolatileName, size_bytes| pb::lu::Volatile { name: name.to_string(), size_bytes };
        let backend = match &self.backend {
            Backend::Rbd { image, image_id } => pb::lu::Backend::Rbd(encode_image(image, image_id)),
            Backend::Ram { name, size_bytes } => pb::lu::Backend::Ram(volatile(name, *size_bytes)),
            Backend::Null { name, size_bytes } => pb::lu::Backend::Null(volatile(name, *size_bytes)),
        };
        pb::Lu {
            min_writer: self.min_writer,
            id: self.id.0.as_bytes().to_vec(),
            backend: Some(backend),
            block_size: self.block_size.bytes(),
            physical_block_size: physical_block_bytes(self.physical_block_size),
            wwn: self.wwn.as_ref().map(ToString::to_string).unwrap_or_default(),
            designators: self.designators.as_ref().map(|designators| pb::lu::Designators {
                t10_id: designators.t10_id().to_owned(),
                second_wwn: designators.second_wwn().map(ToString::to_string).unwrap_or_default(),
            }),
            serial: self.serial.clone(),
            vendor: self.vendor.clone(),
            product: self.product.clone(),
            read_only: self.read_only,
            created_us: self.created.0,
            pool_id: self.pool_id.unwrap_or(0),
            former_names: self.former_names.iter().map(ToString::to_string).collect(),
            released: self.released,
            limits: encode_limits(self.limits),
            trashed_us: self.trashed.map_or(0, |at| at.0),
            migration: self.migration.as_ref().map(|migration| pb::lu::Migration {
                to: migration.to.to_string(),
                data_pool: migration.data_pool.clone().unwrap_or_default(),
                held_us: migration.held.map_or(0, |at| at.0),
                from: Some(encode_image(&migration.from, &migration.from_id)),
                by: migration.by.to_string(),
                from_pool_id: migration.from_pool_id.unwrap_or(0),
                abort_image_id: migration
                    .abort
                    .as_ref()
                    .map(|abort| abort.image_id.clone())
                    .unwrap_or_default(),
                abort_pool_id: migration.abort.as_ref().map_or(0, |abort| abort.pool_id),
            }),
            operations: self.operations.iter().map(encode_running).collect(),
            suspect: self.suspect,
            detect_zeroes: self.detect_zeroes,
            location: self.location.as_ref().map(ToString::to_string).unwrap_or_default(),
            uuid: self.uuid.map(|uuid| uuid.as_bytes().to_vec()).unwrap_or_default(),
        }
        .encode_to_vec()
    }

    fn from_bytes(raw: &[u8]) -> Result<Self, String> {
        let lu: pb::Lu = message(raw)?;
        let wwn = Some(lu.wwn.as_str()).filter(|text| !text.is_empty());
        if !is_scsi_text(&lu.serial, SERIAL_BYTES_MAX)
            || !is_scsi_text(&lu.vendor, VENDOR_BYTES_MAX)
            || !is_scsi_text(&lu.product, PRODUCT_BYTES_MAX)
        {
            return Err("serial, vendor or product is empty, too long or unprintable".to_owned());
        }
        let block_size = BlockSize::new(lu.block_size).ok_or("the block size is neither 512 nor 4096")?;
        let physical_block_size = match lu.physical_block_size {
            0 => PhysicalBlockSize::default(),
            bytes => PhysicalBlockSize::new(bytes)
                .filter(|size| size.exponent(block_size).is_some())
                .ok_or("the physical block size is not a power of two, or out of range")?,
        };
        Ok(Self {
            min_writer: lu.min_writer,
            id: LuId(uuid(&lu.id)?),
            backend: backend(lu.backend.ok_or("it has no backend that this version knows")?)?,
            block_size,
            physical_block_size,
            wwn: wwn.map(name).transpose()?,
            designators: lu.designators.as_ref().map(designators).transpose()?,
            serial: lu.serial,
            vendor: lu.vendor,
            product: lu.product,
            read_only: lu.read_only,
            created: Timestamp(lu.created_us),
            pool_id: Some(lu.pool_id).filter(|id| *id != 0),
            former_names: lu.former_names.iter().map(|text| name(text)).collect::<Result<_, _>>()?,
            released: lu.released,
            limits: limits(lu.limits),
            trashed: Some(Timestamp(lu.trashed_us)).filter(|at| at.0 != 0),
            migration: lu.migration.map(migration).transpose()?,
            operations: lu.operations.into_iter().map(running).collect::<Result<_, _>>()?,
            suspect: lu.suspect,
            detect_zeroes: lu.detect_zeroes,
            location: (!lu.location.is_empty()).then(|| name(&lu.location)).transpose()?,
            uuid: (!lu.uuid.is_empty()).then(|| uuid(&lu.uuid)).transpose()?,
        })
    }
}

fn designators(stored: &pb::lu::Designators) -> Result<Designators, String> {
    let second_wwn = Some(stored.second_wwn.as_str()).filter(|text| !text.is_empty());
    Designators::new(&stored.t10_id, second_wwn.map(name).transpose()?).map_err(|bad| bad.to_string())
}

/// Encodes QoS limits. Returns `None` if there are none, so that the field is omitted and the encoding matches that of
/// older versions of LUS.
pub(crate) fn encode_limits(limits: Limits) -> Option<pb::Limits> {
    let number = |limit: Option<NonZeroU64>| limit.map_or(0, NonZeroU64::get);
    (!limits.is_none()).then(|| pb::Limits {
        iops: number(limits.iops),
        bandwidth: number(limits.bandwidth),
        read_iops: number(limits.read_iops),
        write_iops: number(limits.write_iops),
        read_bandwidth: number(limits.read_bandwidth),
        write_bandwidth: number(limits.write_bandwidth),
        burst_s: limits.burst_s,
    })
}

pub(crate) fn limits(limits: Option<pb::Limits>) -> Limits {
    let stored = limits.unwrap_or_default();
    let limits = Limits {
        iops: NonZeroU64::new(stored.iops),
        bandwidth: NonZeroU64::new(stored.bandwidth),
        read_iops: NonZeroU64::new(stored.read_iops),
        write_iops: NonZeroU64::new(stored.write_iops),
        read_bandwidth: NonZeroU64::new(stored.read_bandwidth),
        write_bandwidth: NonZeroU64::new(stored.write_bandwidth),
        burst_s: stored.burst_s,
    };
    if limits.is_none() { Limits::default() } else { limits }
}

fn migration(migration: pb::lu::Migration) -> Result<Migration, String> {
    let LuName::Rbd(to) = name(&migration.to)? else {
        return Err("the migration destination is not an RBD image".to_owned());
    };
    let data_pool = Some(migration.data_pool).filter(|pool| !pool.is_empty() && is_line_text(pool));
    let held = Some(Timestamp(migration.held_us)).filter(|at| at.0 != 0);
    let (from, from_id) = image(migration.from.unwrap_or_default())?;
    let from_pool_id = Some(migration.from_pool_id).filter(|id| *id != 0);
    let abort = match migration.abort_image_id {
        image_id if image_id.is_empty() => None,
        image_id if is_line_text(&image_id) => Some(Abort { pool_id: migration.abort_pool_id, image_id }),
        _ => return Err("the image id of an abort is too long or unprintable".to_owned()),
    };
    Ok(Migration { to, data_pool, held, from, from_id, from_pool_id, by: name(&migration.by)?, abort })
}

fn encode_running(running: &RunningOperation) -> pb::lu::Running {
    pb::lu::Running {
        operation: running.operation.clone(),
        command: running.command.clone(),
        by: running.by.to_string(),
        since_us: running.since.0,
        ancestors: running.ancestors.iter().map(|id| id.0.as_bytes().to_vec()).collect(),
    }
}

fn running(running: pb::lu::Running) -> Result<RunningOperation, String> {
    let pb::lu::Running { operation, command, by, since_us, ancestors } = running;
    let is_command = command.len() <= COMMAND_BYTES_MAX && !command.chars().any(char::is_control);
    if !is_line_text(&operation) || !is_command || ancestors.len() > ANCESTORS_MAX {
        return Err("the record of an operation is too long or unprintable".to_owned());
    }
    let ancestors = ancestors.iter().map(|id| uuid(id).map(LuId)).collect::<Result<_, _>>()?;
    Ok(RunningOperation { operation, command, by: name(&by)?, since: Timestamp(since_us), ancestors })
}

/// Encodes the physical block size. The default is stored as 0.
fn physical_block_bytes(size: PhysicalBlockSize) -> u32 {
    if size == PhysicalBlockSize::default() { 0 } else { size.bytes() }
}

fn encode_image(image: &ImageSpec, image_id: &str) -> pb::lu::Rbd {
    pb::lu::Rbd {
        pool: image.pool().to_owned(),
        namespace: image.namespace().to_owned(),
        image: image.image().to_owned(),
        image_id: image_id.to_owned(),
    }
}

fn image(rbd: pb::lu::Rbd) -> Result<(ImageSpec, String), String> {
    if rbd.image_id.is_empty() || rbd.image_id.len() > IMAGE_ID_BYTES_MAX || !is_line_text(&rbd.image_id) {
        return Err("the image id is empty, too long or unprintable".to_owned());
    }
    let image = ImageSpec::new(&rbd.pool, &rbd.namespace, &rbd.image).map_err(|error| error.to_string())?;
    Ok((image, rbd.image_id))
}

fn backend(backend: pb::lu::Backend) -> Result<Backend, String> {
    match backend {
        pb::lu::Backend::Rbd(rbd) => {
            let (image, image_id) = image(rbd)?;
            Ok(Backend::Rbd { image, image_id })
        }
        pb::lu::Backend::Ram(ram) => Ok(Backend::Ram { name: name(&ram.name)?, size_bytes: ram.size_bytes }),
        pb::lu::Backend::Null(null) => {
            Ok(Backend::Null { name: name(&null.name)?, size_bytes: null.size_bytes })
        }
    }
}

impl Entity for Placement {
    fn omap_key(&self) -> Key {
        Key::Placement(self.lu)
    }

    fn to_bytes(&self) -> Vec<u8> {
        let reason = encode_reason(self.reason);
        pb::Placement {
            min_writer: self.min_writer,
            lu: self.lu.0.as_bytes().to_vec(),
            owner: self.owner.to_string(),
            since: self.since.0,
            reason,
            pinned: self.pin.is_some(),
            pin: self.pin.as_ref().map(ToString::to_string).unwrap_or_default(),
            moved_us: self.moved.0,
            refused: self.refused.iter().map(encode_instance).collect(),
        }
        .encode_to_vec()
    }

    fn from_bytes(raw: &[u8]) -> Result<Self, String> {
        let placement: pb::Placement = message(raw)?;
        let reason = decode_reason(placement.reason);
        let owner: DaemonId = name(&placement.owner)?;
        let pin = match placement.pin.as_str() {
            // The first LUS release's format has only the `pinned` flag and does not name the daemon that the LU is
            // pinned to, so assume the LU's owner. That release never set the flag.
            "" => placement.pinned.then(|| owner.clone()),
            pin => Some(name(pin)?),
        };
        Ok(Self {
            min_writer: placement.min_writer,
            lu: LuId(uuid(&placement.lu)?),
            owner,
            since: Epoch(placement.since),
            reason,
            pinned: pin.is_some(),
            pin,
            moved: Timestamp(placement.moved_us),
            refused: placement
                .refused
                .iter()
                .take(REFUSED_MAX)
                .map(decode_instance)
                .collect::<Result<_, _>>()?,
        })
    }
}

pub(crate) fn encode_reason(reason: PlacementReason) -> i32 {
    match reason {
        PlacementReason::Created => pb::placement::Reason::Created.into(),
        PlacementReason::Registered => pb::placement::Reason::Registered.into(),
        PlacementReason::Moved => pb::placement::Reason::Moved.into(),
        PlacementReason::Pinned => pb::placement::Reason::Pinned.into(),
        PlacementReason::Drained => pb::placement::Reason::Drained.into(),
        PlacementReason::Failover => pb::placement::Reason::Failover.into(),
        PlacementReason::Rebalanced => pb::placement::Reason::Rebalanced.into(),
        PlacementReason::Refused => pb::placement::Reason::Refused.into(),
        PlacementReason::Other(number) => number,
    }
}

/// The placement reason is only informational, so an unknown value is not an error.
pub(crate) fn decode_reason(number: i32) -> PlacementReason {
    match pb::placement::Reason::try_from(number) {
        Ok(pb::placement::Reason::Created) => PlacementReason::Created,
        Ok(pb::placement::Reason::Registered) => PlacementReason::Registered,
        Ok(pb::placement::Reason::Moved) => PlacementReason::Moved,
        Ok(pb::placement::Reason::Pinned) => PlacementReason::Pinned,
        Ok(pb::placement::Reason::Drained) => PlacementReason::Drained,
        Ok(pb::placement::Reason::Failover) => PlacementReason::Failover,
        Ok(pb::placement::Reason::Rebalanced) => PlacementReason::Rebalanced,
        Ok(pb::placement::Reason::Refused) => PlacementReason::Refused,
        Ok(pb::placement::Reason::Unspecified) | Err(_) => PlacementReason::Other(number),
    }
}

pub(crate) fn encode_instance(key: &InstanceKey) -> pb::placement::Start {
    pb::placement::Start { daemon: key.id.to_string(), up_from: key.up_from.0 }
}

pub(crate) fn decode_instance(start: &pb::placement::Start) -> Result<InstanceKey, String> {
    Ok(InstanceKey { id: name(&start.daemon)?, up_from: Epoch(start.up_from) })
}
