//! Backup and restore of the whole map as a JSON file. The CHAP secrets go into a separate file.
//!
//! ```text
//!   LusMap ─► Backup ─► JSON, checksum ─► Backup ─► restored() ─► LusMap, at an epoch above all earlier ones
//! ```
//!
//! The stored bytes of every entity are preserved exactly, even for entity kinds that this version does not know.
//! `lus-map/README.md` describes the format.

mod restore;

use std::collections::BTreeMap;

use base64::Engine;
use base64::engine::general_purpose::STANDARD as BASE64;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use xxhash_rust::xxh3::Xxh3;

pub use restore::{EPOCHS_SKIPPED, RestoreDestination, RestoreError};

use crate::access::Remembered;
use crate::map::LusMap;
use crate::map::wire::{Corrupt, LoadError};
use crate::secrets::{Secrets, Subject};
use crate::value::id::Epoch;
use crate::value::time::Timestamp;

/// Value of the `format` field in a map backup file.
const MAP_FORMAT: &str = "lus-map-backup";
/// Value of the `format` field in a secrets backup file.
const SECRETS_FORMAT: &str = "lus-secrets-backup";
/// Format version written to both backup files, and the newest version that can be read.
const VERSION: u64 = 1;
/// Maximum size of a backup file in bytes. A map with 100,000 entities takes about 50 MiB.
pub const BACKUP_BYTES_MAX: usize = 256 << 20;

/// Why a backup file is unusable. The error messages call the file "it", so the caller must print the file name first.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum BackupError {
    /// The file is empty.
    #[error("it is empty")]
    Empty,
    /// The file exceeds [`BACKUP_BYTES_MAX`].
    #[error("it is larger than {} MiB, the maximum size of a backup", BACKUP_BYTES_MAX >> 20)]
    TooLong,
    /// The file is truncated.
    #[error("it is truncated")]
    Truncated,
    /// The file is not valid JSON, or does not have the expected structure.
    #[error("it is not a valid LUS map backup: {0}")]
    Malformed(String),
    /// The `format` field names a different kind of file.
    #[error("it is a {found}, not a {wanted}")]
    WrongFormat {
        /// The format found in the file.
        found: String,
        /// The expected format.
        wanted: &'static str,
    },
    /// The file uses a newer format version.
    #[error(
        "it has format version {0}, but this version of LUS supports up to {VERSION}; use a newer version"
    )]
    Newer(u64),
    /// The content does not match the checksum.
    #[error("it was modified or damaged: checksum mismatch")]
    Checksum,
    /// The file's entries do not decode into a map, or the map requires a newer version of LUS.
    #[error("{0}")]
    Map(LoadError),
    /// The secrets cannot be decoded.
    #[error("its secrets cannot be read: {0}")]
    Secrets(Corrupt),
    /// The secrets file belongs to a different map backup.
    #[error("it belongs to another backup of the map")]
    OtherBackup,
}

/// A saved copy of the map.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Backup {
    map: LusMap,
    secrets: usize,
    subjects: Option<Vec<Subject>>,
    mirror_ids: MirrorIds,
    remembered: Remembered,
    removed_pools: Option<RemovedPools>,
}

/// How many pools a cluster has ever removed. A removed pool takes its [notes](crate::begun_luns) with it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct RemovedPools {
    /// The number of removed pools.
    pub count: u64,
    /// The ID that the map's pool has at that time.
    pub map_pool: i64,
}

impl RemovedPools {
    /// The number of pools that were removed since `earlier`, besides the map's pool of that time. Without `earlier`, all count.
    /// `exists` tells whether the cluster still has a pool.
    pub fn since(self, earlier: Option<Self>, exists: impl Fn(i64) -> bool) -> u64 {
        let known = earlier.map_or(0, |it| it.count.saturating_add(u64::from(!exists(it.map_pool))));
        self.count.saturating_sub(known)
    }
}

/// Has its own checksum, like [`MirrorContent`].
#[derive(Debug, PartialEq, Serialize, Deserialize)]
struct RemovedPoolsContent {
    #[serde(flatten)]
    pools: RemovedPools,
    checksum: String,
}

impl RemovedPoolsContent {
    fn new(pools: RemovedPools) -> Self {
        Self {
            pools,
            checksum: Checksum::default().number(pools.count).part(&pools.map_pool.to_le_bytes()).hex(),
        }
    }
}

/// The global mirror IDs of the mirrored images, by LU ID.
pub type MirrorIds = BTreeMap<String, String>;

/// Has its own checksum, because older versions ignore this part of the file.
#[derive(Debug, PartialEq, Serialize, Deserialize)]
struct MirrorContent {
    ids: MirrorIds,
    checksum: String,
}

impl MirrorContent {
    fn new(ids: &MirrorIds) -> Option<Self> {
        let sum =
            ids.iter().fold(Checksum::default(), |sum, (lu, id)| sum.part(lu.as_bytes()).part(id.as_bytes()));
        (!ids.is_empty()).then(|| Self { ids: ids.clone(), checksum: sum.hex() })
    }
}

/// The subjects that have a secret: `discovery`, `TARGET` or `TARGET HOST`. Has its own checksum, like [`MirrorContent`].
#[derive(Debug, PartialEq, Serialize, Deserialize)]
struct SubjectsContent {
    names: Vec<String>,
    checksum: String,
}

impl SubjectsContent {
    fn new(subjects: &[Subject]) -> Self {
        let names: Vec<String> = subjects.iter().map(Subject::to_words).collect();
        let checksum = names.iter().fold(Checksum::default(), |sum, name| sum.part(name.as_bytes())).hex();
        Self { names, checksum }
    }

    fn parse(&self) -> Result<Vec<Subject>, BackupError> {
        let subjects: Vec<Subject> = self.names.iter().filter_map(|name| Subject::from_words(name)).collect();
        if Self::new(&subjects) == *self { Ok(subjects) } else { Err(BackupError::Checksum) }
    }
}

/// The remembered restrictions in base64. Has its own checksum, like [`MirrorContent`].
#[derive(Debug, Serialize, Deserialize)]
struct RememberedContent {
    entries: String,
    checksum: String,
}

impl RememberedContent {
    fn new(remembered: &Remembered) -> Option<Self> {
        let raw = remembered.iter().next().map(|_| remembered.encode())?;
        Some(Self { entries: BASE64.encode(&raw), checksum: Checksum::default().part(&raw).hex() })
    }

    fn parse(&self) -> Result<Remembered, BackupError> {
        let raw = bytes_of(&self.entries)?;
        if Checksum::default().part(&raw).hex() != self.checksum {
            return Err(BackupError::Checksum);
        }
        Remembered::decode(0, &raw).map_err(|corrupt| BackupError::Map(corrupt.into()))
    }
}

/// JSON layout shared by the map file and the secrets file.
#[derive(Debug, Serialize, Deserialize)]
struct File<C> {
    format: String,
    version: u64,
    #[serde(flatten)]
    content: C,
    checksum: String,
}

#[derive(Debug, Serialize, Deserialize)]
struct MapContent {
    fsid: String,
    epoch: u64,
    modified_us: u64,
    /// Human-readable form of `modified_us`.
    modified: String,
    secrets: usize,
    /// The stored bytes of each map entry in base64, by key.
    entities: BTreeMap<String, String>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    mirror: Option<MirrorContent>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    subjects: Option<SubjectsContent>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    remembered: Option<RememberedContent>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    removed_pools: Option<RemovedPoolsContent>,
}

#[derive(Debug, Serialize, Deserialize)]
struct SecretsContent {
    /// Checksum of the map file that these secrets belong to.
    map: String,
    secrets: String,
}

/// The header fields that every format version has.
#[derive(Debug, Deserialize)]
struct Head {
    format: String,
    version: u64,
}

/// Checksum over length-prefixed fields, so that the file's whitespace and line endings do not affect it.
#[derive(Default)]
struct Checksum(Xxh3);

impl Checksum {
    fn part(mut self, bytes: &[u8]) -> Self {
        self.0.update(&(bytes.len() as u64).to_le_bytes());
        self.0.update(bytes);
        self
    }

    fn number(self, number: u64) -> Self {
        self.part(&number.to_le_bytes())
    }

    fn hex(self) -> String {
        format!("{:032x}", self.0.digest128())
    }
}

impl MapContent {
    fn checksum(&self, version: u64) -> String {
        let sum = Checksum::default()
            .part(MAP_FORMAT.as_bytes())
            .number(version)
            .part(self.fsid.as_bytes())
            .number(self.epoch)
            .number(self.modified_us)
            .part(self.modified.as_bytes())
            .number(self.secrets as u64);
        let part =
            |sum: Checksum, (key, value): (&String, &String)| sum.part(key.as_bytes()).part(value.as_bytes());
        self.entities.iter().fold(sum, part).hex()
    }
}

impl SecretsContent {
    fn checksum(&self, version: u64) -> String {
        Checksum::default()
            .part(SECRETS_FORMAT.as_bytes())
            .number(version)
            .part(self.map.as_bytes())
            .part(self.secrets.as_bytes())
            .hex()
    }
}

fn write<C: Serialize>(format: &str, content: C, checksum: String) -> String {
    let file = File { format: format.to_owned(), version: VERSION, content, checksum };
    // Serialization cannot fail: the content has only strings and numbers.
    serde_json::to_string_pretty(&file).unwrap_or_default() + "\n"
}

fn parse<T: DeserializeOwned>(text: &str) -> Result<T, BackupError> {
    serde_json::from_str(text).map_err(|error| match error.is_eof() {
        true => BackupError::Truncated,
        false => BackupError::Malformed(error.to_string()),
    })
}

fn read<C: DeserializeOwned>(bytes: &[u8], wanted: &'static str) -> Result<File<C>, BackupError> {
    if bytes.len() > BACKUP_BYTES_MAX {
        return Err(BackupError::TooLong);
    }
    let text = std::str::from_utf8(bytes).map_err(|error| match error.error_len() {
        None => BackupError::Truncated,
        Some(_) => BackupError::Malformed("it is not valid UTF-8".to_owned()),
    })?;
    // Some editors prepend a byte order mark.
    let text = text.trim_start_matches('\u{feff}');
    if text.trim().is_empty() {
        return Err(BackupError::Empty);
    }
    let head: Head = parse(text)?;
    if head.format != wanted {
        let found = if [MAP_FORMAT, SECRETS_FORMAT].contains(&&*head.format) {
            head.format
        } else {
            "file of another kind".into()
        };
        return Err(BackupError::WrongFormat { found, wanted });
    }
    if head.version > VERSION {
        return Err(BackupError::Newer(head.version));
    }
    parse(text)
}

fn bytes_of(text: &str) -> Result<Vec<u8>, BackupError> {
    BASE64.decode(text).map_err(|error| BackupError::Malformed(error.to_string()))
}

impl Backup {
    /// Creates a backup of `map`. `secrets` is the number of targets and hosts that have CHAP secrets.
    pub fn new(map: LusMap, secrets: usize) -> Self {
        Self {
            map,
            secrets,
            subjects: None,
            mirror_ids: MirrorIds::new(),
            remembered: Remembered::default(),
            removed_pools: None,
        }
    }

    /// Creates a backup of `map` that names the subjects of `secrets`, for a restore without the secrets file.
    pub fn with_subjects(map: LusMap, secrets: &Secrets) -> Self {
        let subjects: Vec<Subject> = secrets.iter().map(|(subject, _)| subject.clone()).collect();
        Self { secrets: secrets.count(), subjects: Some(subjects), ..Self::new(map, 0) }
    }

    /// The subjects that had secrets. Older backups have only their [number](Self::secrets).
    pub fn subjects(&self) -> Option<&[Subject]> {
        self.subjects.as_deref()
    }

    /// Adds the IDs by which another site recognizes the mirrored images.
    #[must_use]
    pub fn with_mirror_ids(self, mirror_ids: MirrorIds) -> Self {
        Self { mirror_ids, ..self }
    }

    /// The IDs of the mirrored images. Backups from before version 0.4 have none.
    pub fn mirror_ids(&self) -> &MirrorIds {
        &self.mirror_ids
    }

    /// Adds the restrictions of the hosts and disks that are removed at present.
    #[must_use]
    pub fn with_remembered(self, remembered: Remembered) -> Self {
        Self { remembered, ..self }
    }

    /// The remembered restrictions. Backups from before version 0.8 have none.
    pub fn remembered(&self) -> &Remembered {
        &self.remembered
    }

    /// Adds the number of pools that the cluster has removed so far.
    #[must_use]
    pub fn with_removed_pools(self, pools: RemovedPools) -> Self {
        Self { removed_pools: Some(pools), ..self }
    }

    /// The pools that were removed before the backup. Backups from before version 1.0.0-rc.2 do not say.
    pub fn removed_pools(&self) -> Option<RemovedPools> {
        self.removed_pools
    }

    /// The saved map.
    pub fn map(&self) -> &LusMap {
        &self.map
    }

    /// Number of targets and hosts that had secrets, plus the hosts with TLS keys. The secrets themselves are in a separate file.
    pub fn secrets(&self) -> usize {
        self.secrets
    }

    fn content(&self) -> MapContent {
        let entities = self.map.raw_entries().map(|(key, raw)| (key.to_string(), BASE64.encode(raw)));
        MapContent {
            fsid: self.map.fsid().to_string(),
            epoch: self.map.epoch().0,
            modified_us: self.map.modified().0,
            modified: self.map.modified().to_string(),
            secrets: self.secrets,
            entities: entities.collect(),
            mirror: MirrorContent::new(&self.mirror_ids),
            subjects: self.subjects().map(SubjectsContent::new),
            remembered: RememberedContent::new(&self.remembered),
            removed_pools: self.removed_pools.map(RemovedPoolsContent::new),
        }
    }

    /// Serializes the map backup file.
    pub fn to_text(&self) -> String {
        let content = self.content();
        let checksum = content.checksum(VERSION);
        write(MAP_FORMAT, content, checksum)
    }

    /// Parses and verifies a map backup file.
    ///
    /// # Errors
    /// [`BackupError`] if the file is unusable.
    pub fn from_bytes(bytes: &[u8]) -> Result<Self, BackupError> {
        let file: File<MapContent> = read(bytes, MAP_FORMAT)?;
        let content = file.content;
        let mirror_ids = content.mirror.as_ref().map(|it| it.ids.clone()).unwrap_or_default();
        let removed_pools = content.removed_pools.as_ref().map(|it| it.pools);
        if content.checksum(file.version) != file.checksum
            || content.removed_pools != removed_pools.map(RemovedPoolsContent::new)
            || content.mirror != MirrorContent::new(&mirror_ids)
        {
            return Err(BackupError::Checksum);
        }
        let subjects = content.subjects.as_ref().map(SubjectsContent::parse).transpose()?;
        let remembered =
            content.remembered.as_ref().map(RememberedContent::parse).transpose()?.unwrap_or_default();
        let decoded = content.entities.iter().map(|(key, value)| Ok((key.as_str(), bytes_of(value)?)));
        let entities: Vec<(&str, Vec<u8>)> = decoded.collect::<Result<_, BackupError>>()?;
        let entries = entities.iter().map(|(key, raw)| (*key, raw.as_slice()));
        let map = LusMap::decode(Epoch(content.epoch), Timestamp(content.modified_us), entries);
        Ok(Self {
            map: map.map_err(BackupError::Map)?,
            secrets: content.secrets,
            subjects,
            mirror_ids,
            remembered,
            removed_pools,
        })
    }

    /// Serializes the secrets file. The caller must make the file readable only by its owner.
    pub fn secrets_to_text(&self, secrets: &Secrets) -> String {
        let content = SecretsContent {
            map: self.content().checksum(VERSION),
            secrets: BASE64.encode(secrets.encode()),
        };
        let checksum = content.checksum(VERSION);
        write(SECRETS_FORMAT, content, checksum)
    }

    /// Parses a secrets file and verifies that it belongs to this backup.
    ///
    /// # Errors
    /// [`BackupError`] if the file is unusable. The error never contains a secret.
    pub fn secrets_from_bytes(&self, bytes: &[u8]) -> Result<Secrets, BackupError> {
        let file: File<SecretsContent> = read(bytes, SECRETS_FORMAT)?;
        if file.content.checksum(file.version) != file.checksum {
            return Err(BackupError::Checksum);
        }
        if file.content.map != self.content().checksum(VERSION) {
            return Err(BackupError::OtherBackup);
        }
        Secrets::decode(&bytes_of(&file.content.secrets)?).map_err(BackupError::Secrets)
    }
}
