//! Reads an image's header object directly, without opening the image.
//!
//! One read replaces the dozen that `rbd_open` needs, and cannot hang inside librbd. The encodings are those of
//! `cls_rbd` for image format 2.

use std::collections::BTreeMap;
use std::hash::{DefaultHasher, Hash, Hasher};

use bytes::Bytes;

use crate::{Error, Features, Image, Layout, Migration, Pool, ReadOp, Result, WriteOp};

/// Prefix of the omap keys that hold image metadata.
const METADATA_PREFIX: &str = "metadata_";
/// Prefix of the omap keys that hold snapshots.
pub(crate) const SNAPSHOT_PREFIX: &str = "snapshot_";
/// Prefix of the metadata keys that override librbd's options.
pub(crate) const OPTION_PREFIX: &str = "conf_";
/// The omap keys that are read for an [`ImageHeader`], in addition to metadata.
const KEYS: [&str; 12] = [
    "size",
    "order",
    "features",
    "stripe_unit",
    "stripe_count",
    "object_prefix",
    "data_pool_id",
    "parent",
    "migration",
    "snap_seq",
    "flags",
    "op_features",
];
/// First version of a snapshot's encoding that has no embedded parent (Ceph 14).
pub(crate) const SNAPSHOT_VERSION: u8 = 8;
/// `RBD_FLAG_OBJECT_MAP_INVALID`.
const OBJECT_MAP_INVALID: u64 = 1;

/// The fields of an image's header.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ImageHeader {
    /// The RADOS version of the header object. Header changes increase it; watches do not.
    pub version: u64,
    /// A hash of the fields that librbd keeps in memory. Unlike the version, it does not change with the lock, the
    /// timestamps or other metadata than options. It is valid only within one process.
    pub fingerprint: u64,
    /// Size in bytes.
    pub size: u64,
    /// Object size and striping.
    pub layout: Layout,
    /// The enabled features.
    pub features: Features,
    /// The name prefix of the image's data objects.
    pub object_prefix: String,
    /// The id of the separate data pool, if the image has one.
    pub data_pool_id: Option<i64>,
    /// The parent that the image or one of its snapshots reads from.
    pub parent: Option<ParentLink>,
    /// The number of leading bytes of the current data that may come from the parent.
    pub overlap: u64,
    /// The live migration that the image is part of.
    pub migration: Option<Migration>,
    /// The image metadata that the caller asked for, plus the image's overrides of the [librbd options that LUS
    /// checks](crate::ImageOptions). Missing keys are left out.
    pub metadata: BTreeMap<String, String>,
}

/// The link from a clone to its parent snapshot.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ParentLink {
    /// The parent's pool.
    pub pool_id: i64,
    /// The parent's namespace.
    pub namespace: String,
    /// The parent's image id.
    pub image_id: String,
    /// The id of the parent's snapshot.
    pub snapshot_id: u64,
    /// Whether the image's current data reads from the parent. False after a flatten without deep-flatten, when only
    /// older snapshots still do.
    pub used_by_head: bool,
}

/// The origin of a snapshot.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum SnapshotKind {
    /// `rbd snap create`.
    #[default]
    User,
    /// `rbd group snap create`.
    Group,
    /// A removed snapshot that still has clones. librbd deletes it when the last clone detaches.
    Trashed,
    /// Snapshot-based mirroring.
    Mirror,
    /// A kind or an encoding that this version does not know.
    Unknown,
}

/// The role of a mirror snapshot.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct MirrorSnapshot {
    /// Whether the image was the primary when the snapshot was taken.
    pub is_primary: bool,
    /// Whether the snapshot marks a demotion, here or at the site from which it was copied.
    pub is_demotion: bool,
    /// For a copy, whether rbd-mirror has transferred all data.
    pub is_complete: bool,
    /// For a copy, the ID of the snapshot at the primary site. A forced promotion adds an *orphan*, which has none.
    pub source_id: Option<u64>,
}

/// A snapshot's entry in the header.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct SnapshotEntry {
    /// The snapshot's ID.
    pub id: u64,
    /// The snapshot's name.
    pub name: String,
    /// The snapshot's origin.
    pub kind: SnapshotKind,
    /// Whether the snapshot may read from the image's parent.
    pub uses_parent: bool,
    /// Whether the snapshot has clones or is protected. True if the header does not say.
    pub is_in_use: bool,
    /// Whether the snapshot is protected. True if the header does not say.
    pub is_protected: bool,
    /// False if the snapshot's object map is marked as invalid, or the header does not say.
    pub has_valid_object_map: bool,
    /// For a mirror snapshot, the UUIDs of the peers that still need it.
    pub mirror_peers: Vec<String>,
    /// Set for a mirror snapshot.
    pub mirror: Option<MirrorSnapshot>,
    /// The creation time at this site in microseconds since the Unix epoch, or 0 if the header does not say.
    pub created_us: u64,
}

/// A cursor over Ceph's little-endian encoding.
pub(crate) struct Decoder<'a>(pub(crate) &'a [u8]);

impl<'a> Decoder<'a> {
    pub(crate) fn bytes(&mut self, len: usize) -> Option<&'a [u8]> {
        self.0.split_off(..len)
    }

    pub(crate) fn array<const N: usize>(&mut self) -> Option<[u8; N]> {
        self.bytes(N)?.try_into().ok()
    }

    pub(crate) fn byte(&mut self) -> Option<u8> {
        self.array().map(u8::from_le_bytes)
    }

    pub(crate) fn u64(&mut self) -> Option<u64> {
        self.array().map(u64::from_le_bytes)
    }

    /// Reads a `utime_t`, and returns microseconds.
    pub(crate) fn time_us(&mut self) -> Option<u64> {
        let (seconds, nanoseconds) = (u32::from_le_bytes(self.array()?), u32::from_le_bytes(self.array()?));
        Some(u64::from(seconds) * 1_000_000 + u64::from(nanoseconds / 1000))
    }

    pub(crate) fn sized(&mut self) -> Option<&'a [u8]> {
        let len = u32::from_le_bytes(self.array()?);
        self.bytes(usize::try_from(len).ok()?)
    }

    pub(crate) fn string(&mut self) -> Option<String> {
        Some(String::from_utf8_lossy(self.sized()?).into_owned())
    }

    /// Reads a versioned structure and returns its version, its compat version and a decoder for its body.
    pub(crate) fn versioned(&mut self) -> Option<(u8, u8, Self)> {
        Some((self.byte()?, self.byte()?, Self(self.sized()?)))
    }
}

impl ParentLink {
    /// Also returns the overlap.
    fn decode(raw: &[u8]) -> Option<(Self, u64)> {
        let (version, _, mut body) = Decoder(raw).versioned()?;
        let pool_id = i64::from_le_bytes(body.array()?);
        let namespace = if version >= 2 { body.string()? } else { String::new() };
        let (image_id, snapshot_id) = (body.string()?, body.u64()?);
        // Since version 2, a flag says whether the image's current data (the head) has a parent overlap.
        let used_by_head = version < 2 || body.byte()? != 0;
        let overlap = if used_by_head { body.u64()? } else { 0 };
        Some((Self { pool_id, namespace, image_id, snapshot_id, used_by_head }, overlap))
    }
}

impl SnapshotEntry {
    /// Returns the snapshots since the image's last promotion. librbd counts only these against a peer's limit.
    pub fn since_promotion(entries: &[Self]) -> &[Self] {
        let is_own = |entry: &&Self| entry.mirror.is_none_or(|it| it.is_primary && !it.is_demotion);
        &entries[entries.len() - entries.iter().rev().take_while(is_own).count()..]
    }

    /// Whether this is the user snapshot `name`.
    pub fn is_named(&self, name: &str) -> bool {
        self.name == name && matches!(self.kind, SnapshotKind::User | SnapshotKind::Unknown)
    }

    /// Whether the snapshot's removal was interrupted, or is still running. librbd moves a snapshot to the image's
    /// trash first, and leaves it there if the client dies.
    pub fn is_half_removed(&self) -> bool {
        self.kind == SnapshotKind::Trashed && !self.is_in_use
    }

    pub(crate) fn decode(raw: &[u8]) -> Option<Self> {
        let (_, compatible, mut body) = Decoder(raw).versioned()?;
        let (id, name) = (body.u64()?, body.string()?);
        if compatible < SNAPSHOT_VERSION {
            return Some(Self {
                id,
                name,
                kind: SnapshotKind::Unknown,
                uses_parent: true,
                is_in_use: true,
                is_protected: true,
                ..Self::default()
            });
        }
        let (_size, protection, flags) = (body.u64()?, body.byte()?, body.u64()?);
        let (_, _, mut namespace) = body.versioned()?;
        let kind = match u32::from_le_bytes(namespace.array()?) {
            0 => SnapshotKind::User,
            1 => SnapshotKind::Group,
            2 => SnapshotKind::Trashed,
            3 => SnapshotKind::Mirror,
            _ => SnapshotKind::Unknown,
        };
        let (mut mirror_peers, mut mirror) = (Vec::new(), None);
        if kind == SnapshotKind::Mirror {
            let (state, complete) = (namespace.byte()?, namespace.byte()?);
            for _ in 0..u32::from_le_bytes(namespace.array()?) {
                mirror_peers.push(namespace.string()?);
            }
            let (source_site, source_id) = (namespace.sized()?, namespace.u64()?);
            // The states are primary, primary and demoted, non-primary, and non-primary and demoted.
            mirror = Some(MirrorSnapshot {
                is_primary: state < 2,
                is_demotion: state % 2 == 1,
                is_complete: complete != 0,
                source_id: (state >= 2 && !source_site.is_empty()).then_some(source_id),
            });
        }
        let (created_us, children) = (body.time_us()?, u32::from_le_bytes(body.array()?));
        Some(Self {
            id,
            name,
            kind,
            uses_parent: body.byte()? != 0,
            is_in_use: protection != 0 || children > 0,
            is_protected: protection != 0,
            has_valid_object_map: flags & OBJECT_MAP_INVALID == 0,
            mirror_peers,
            mirror,
            created_us,
        })
    }
}

impl ImageHeader {
    fn decode(version: u64, omap: &BTreeMap<String, Bytes>) -> Option<Self> {
        let field = |key: &str| omap.get(key).map(|raw| Decoder(raw));
        let number = |key: &str| field(key)?.u64();
        let object_size = 1u64.checked_shl(field("order")?.byte()?.into())?;
        let layout = Layout {
            object_size,
            stripe_unit: number("stripe_unit").filter(|unit| *unit > 0).unwrap_or(object_size),
            stripe_count: number("stripe_count").unwrap_or(1).max(1),
        };
        let (parent, overlap) = match omap.get("parent") {
            Some(raw) => Some(ParentLink::decode(raw)?).filter(|(parent, _)| parent.pool_id >= 0).unzip(),
            None => (None, None),
        };
        let migration = match omap.get("migration") {
            Some(raw) => Some(Migration::decode(raw)?),
            None => None,
        };
        let mut hasher = DefaultHasher::new();
        let is_option =
            |key: &str| key.strip_prefix(METADATA_PREFIX).is_some_and(|it| it.starts_with(OPTION_PREFIX));
        for entry in omap.iter().filter(|(key, _)| KEYS.contains(&key.as_str()) || is_option(key)) {
            entry.hash(&mut hasher);
        }
        Some(Self {
            version,
            fingerprint: hasher.finish(),
            size: number("size")?,
            layout,
            features: Features(number("features")?),
            object_prefix: field("object_prefix")?.string()?,
            data_pool_id: number("data_pool_id").and_then(|id| i64::try_from(id).ok()),
            parent,
            overlap: overlap.unwrap_or(0),
            migration,
            metadata: metadata_of(omap),
        })
    }

    /// The parent that the image's current data reads from.
    pub fn head_parent(&self) -> Option<&ParentLink> {
        self.parent.as_ref().filter(|parent| parent.used_by_head)
    }
}

fn metadata_of(omap: &BTreeMap<String, Bytes>) -> BTreeMap<String, String> {
    let entry = |(key, value): (&String, &Bytes)| {
        Some((key.strip_prefix(METADATA_PREFIX)?.to_owned(), String::from_utf8_lossy(value).into_owned()))
    };
    omap.iter().filter_map(entry).collect()
}

impl Pool {
    /// Reads the header of an image, with the given metadata keys.
    ///
    /// # Errors
    /// ENOENT for a missing image; [`Error::Malformed`] for an unknown encoding.
    pub async fn image_header(&self, image_id: &str, metadata: &[&str]) -> Result<ImageHeader> {
        Ok(self.read_header(image_id, metadata, None).await?.0)
    }

    /// Returns the ID of the newest snapshot that an image has ever had: 0 if it has had none, and `u64::MAX` if the header
    /// does not say.
    ///
    /// # Errors
    /// ENOENT for a missing image.
    pub async fn snapshot_sequence(&self, image_id: &str) -> Result<u64> {
        const KEY: &str = "snap_seq";
        let op = ReadOp::new().omap_vals_by_keys([KEY]);
        let reply = self.read(&Image::header_object_of(image_id), op).await?;
        Ok(reply.omap.get(KEY).and_then(|raw| Decoder(raw).u64()).unwrap_or(u64::MAX))
    }

    /// Returns when an image was created at this site, in microseconds since the Unix epoch.
    ///
    /// # Errors
    /// ENOENT for a missing image.
    pub async fn image_created_us(&self, image_id: &str) -> Result<Option<u64>> {
        const KEY: &str = "create_timestamp";
        let reply =
            self.read(&Image::header_object_of(image_id), ReadOp::new().omap_vals_by_keys([KEY])).await?;
        Ok(reply.omap.get(KEY).and_then(|raw| Decoder(raw).time_us()))
    }

    /// Reads the header of an image and the entry of one snapshot, in one operation.
    pub(crate) async fn read_header(
        &self,
        image_id: &str,
        metadata: &[&str],
        snapshot_id: Option<u64>,
    ) -> Result<(ImageHeader, Option<SnapshotEntry>)> {
        let object = Image::header_object_of(image_id);
        let snapshot_key = snapshot_id.map(|id| format!("{SNAPSHOT_PREFIX}{id:016x}"));
        let options = crate::rbd::image_options::checked().map(|name| format!("{OPTION_PREFIX}{name}"));
        let metadata = metadata.iter().map(|key| (*key).to_owned()).chain(options);
        let keys = KEYS.map(str::to_owned).into_iter().chain(snapshot_key.clone());
        let keys = keys.chain(metadata.map(|key| format!("{METADATA_PREFIX}{key}")));
        let reply = self.read(&object, ReadOp::new().omap_vals_by_keys(keys)).await?;
        let malformed = || Error::Malformed { object: object.clone(), what: "image header" };
        let header = ImageHeader::decode(reply.version, &reply.omap).ok_or_else(malformed)?;
        let snapshot = snapshot_key.and_then(|key| reply.omap.get(&key));
        Ok((header, snapshot.map(|raw| SnapshotEntry::decode(raw).ok_or_else(malformed)).transpose()?))
    }

    /// Reads the header entry of one snapshot. Returns `None` if the snapshot does not exist.
    ///
    /// # Errors
    /// As [`image_header`](Self::image_header).
    pub async fn snapshot_entry(&self, image_id: &str, snapshot_id: u64) -> Result<Option<SnapshotEntry>> {
        Ok(self.read_header(image_id, &[], Some(snapshot_id)).await?.1)
    }

    /// Lists all snapshots of an image, oldest first, including group, mirror and trashed snapshots.
    ///
    /// # Errors
    /// As [`image_header`](Self::image_header).
    pub async fn snapshot_entries(&self, image_id: &str) -> Result<Vec<SnapshotEntry>> {
        let object = Image::header_object_of(image_id);
        let read = self.snapshot(&object, SNAPSHOT_PREFIX).await?;
        let malformed = || Error::Malformed { object: object.clone(), what: "snapshot" };
        read.omap.values().map(|raw| SnapshotEntry::decode(raw).ok_or_else(malformed)).collect()
    }

    /// Sets or removes a metadata key in an image's header, without taking the exclusive lock.
    /// Clients that have the image open are not notified, so this must not be used for librbd's options.
    ///
    /// # Errors
    /// ENOENT for a missing image.
    pub async fn set_image_metadata(&self, image_id: &str, key: &str, value: Option<&str>) -> Result<()> {
        let (key, op) = (format!("{METADATA_PREFIX}{key}"), WriteOp::new().assert_exists());
        let op = match value {
            Some(value) => op.omap_set([(key, value.to_owned())]),
            None => op.omap_rm_keys([key]),
        };
        self.write(&Image::header_object_of(image_id), op).await.map(drop)
    }

    /// Replaces the metadata of image `image_id` with that of another image. No client may have `image_id` open.
    ///
    /// # Errors
    /// ENOENT if one of the images is missing.
    pub async fn copy_image_metadata(&self, image_id: &str, from: &Pool, from_id: &str) -> Result<()> {
        let object = Image::header_object_of(image_id);
        let new = from.snapshot(&Image::header_object_of(from_id), METADATA_PREFIX).await?.omap;
        let old = self.snapshot(&object, METADATA_PREFIX).await?.omap;
        let removed: Vec<String> = old.into_keys().filter(|key| !new.contains_key(key)).collect();
        self.write(&object, WriteOp::new().assert_exists().omap_rm_keys(removed).omap_set(new))
            .await
            .map(drop)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn sized(body: &[u8]) -> Vec<u8> {
        [&(body.len() as u32).to_le_bytes()[..], body].concat()
    }

    fn versioned(version: u8, parts: &[&[u8]]) -> Vec<u8> {
        [&[version, version][..], &sized(&parts.concat())].concat()
    }

    #[test]
    fn clone_parent_link_decodes_from_encoding_versions_1_and_2_unless_truncated() {
        let (pool, snapshot, overlap) = (7i64.to_le_bytes(), 4u64.to_le_bytes(), 4096u64.to_le_bytes());
        let link = |namespace: &str, used_by_head| ParentLink {
            pool_id: 7,
            namespace: namespace.into(),
            image_id: "12ab".into(),
            snapshot_id: 4,
            used_by_head,
        };
        let old = versioned(1, &[&pool, &sized(b"12ab"), &snapshot, &overlap]);
        let new = versioned(2, &[&pool, &sized(b"blue"), &sized(b"12ab"), &snapshot, &[1], &overlap]);
        let flattened = versioned(2, &[&pool, &sized(b"blue"), &sized(b"12ab"), &snapshot, &[0]]);
        assert_eq!(ParentLink::decode(&old), Some((link("", true), 4096)));
        assert_eq!(ParentLink::decode(&new), Some((link("blue", true), 4096)));
        assert_eq!(ParentLink::decode(&flattened), Some((link("blue", false), 0)));
        for len in 0..new.len() {
            assert_eq!(ParentLink::decode(&new[..len]), None, "{len}");
        }
    }

    #[test]
    fn snapshot_entry_is_decoded_unless_truncated() {
        let entry = |kind: u32, overlap: &[u8]| {
            let namespace = versioned(
                1,
                &[&kind.to_le_bytes(), &[3, 0, 1, 0, 0, 0], &sized(b"peer"), &sized(b"site"), &[7; 8]],
            );
            versioned(8, &[&[0; 8], &sized(b"monday"), &[0; 17], &namespace, &[0; 12], overlap])
        };
        let read = |raw: &[u8]| SnapshotEntry::decode(raw).map(|it| (it.name, it.kind, it.uses_parent));
        assert_eq!(read(&entry(0, &[0])), Some(("monday".into(), SnapshotKind::User, false)));
        assert_eq!(read(&entry(2, &[1; 9])), Some(("monday".into(), SnapshotKind::Trashed, true)));
        assert_eq!(read(&entry(9, &[0])), Some(("monday".into(), SnapshotKind::Unknown, false)));
        let raw = entry(3, &[0]);
        assert_eq!(SnapshotEntry::decode(&raw).unwrap().mirror_peers, ["peer"]);
        let source_id = Some(u64::from_le_bytes([7; 8]));
        let mirror = MirrorSnapshot { is_primary: false, is_demotion: true, is_complete: false, source_id };
        assert_eq!(SnapshotEntry::decode(&raw).unwrap().mirror, Some(mirror));
        for len in 0..raw.len() {
            assert_eq!(read(&raw[..len]), None, "{len}");
        }
    }
}
