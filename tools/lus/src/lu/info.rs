//! `lus lu ls` and `lus lu info`.

use std::collections::HashMap;
use std::fmt::Write;

use lus_map::{Backend, ImageSpec, Location, Lu, LuId, LuName, LuRecord, LunMapping, LusMap, command};
use lusd_ceph::{Features, Layout, MirrorState};
use lusd_scsi::{BlockSize, Limits};
use serde_json::{Value, json};

use super::disk::no_such_lu;
use super::step::step;
use super::{family, takeover};
use crate::cli::error::Result;
use crate::cli::limits;
use crate::cli::output::Reply;
use crate::cli::size::Size;
use crate::cli::table::{Align, Column, table, table_with_optional};
use crate::cluster::facts::Facts;
use crate::cluster::image;
use crate::cluster::pool_timeout::PoolTimeout;
use crate::cluster::session::Session;
use crate::cluster::state::{Lock, State};
use crate::cluster::survey::Survey;

const COLUMNS: [Column; 6] = [
    ("NAME", Align::Left),
    ("SIZE", Align::Right),
    ("BLOCK", Align::Right),
    ("OWNER", Align::Left),
    ("STATE", Align::Left),
    ("LUNS", Align::Right),
];

/// Lists the LUs of `pool`, or all, with their states.
///
/// # Errors
/// ENOENT for a missing pool; errors from reading the map and the LUs' ownership records.
pub(super) async fn list(session: &Session, pool: Option<&str>) -> Result<Reply> {
    let map = session.map_if_any().await?;
    let is_listed = |lu: &Lu| pool.is_none() || lu.backend.pool() == pool;
    if let Some(pool) = pool
        && !map.as_ref().is_some_and(|map| map.lus().any(is_listed))
    {
        // A mistyped pool must not look like an empty one.
        session.cluster.pool(pool, None).await?;
    }
    let Some(map) = map else {
        return Ok(Reply::data(table(&COLUMNS, []), json!([])));
    };
    let survey = Survey::take(session, &map, None).await?;
    let listed = Vec::from_iter(survey.lus().filter(|(lu, _)| is_listed(lu)));
    let mut units = Vec::from_iter(listed.iter().map(|(lu, facts)| (*lu, facts)));
    units.sort_by_cached_key(|(lu, _)| lu.name());
    Ok(list_reply(&survey.map, &units))
}

fn list_reply(map: &LusMap, units: &[(&Lu, &Facts)]) -> Reply {
    let mut luns: HashMap<LuId, usize> = HashMap::new();
    for mapping in map.all_luns() {
        *luns.entry(mapping.lu).or_default() += 1;
    }
    let luns = |lu: &Lu| luns.get(&lu.id).copied().unwrap_or(0);
    let any = units.iter().any(|(lu, _)| !lu.limits.is_none());
    let rows = units.iter().map(|(lu, facts)| {
        let row = [
            lu.name().to_string(),
            facts.size.map_or_else(|| "-".to_owned(), |bytes| Size(bytes).to_string()),
            lu.block_size.bytes().to_string(),
            map.placement(&lu.id)
                .map_or_else(|| "-".to_owned(), |placement| format!("lus.{}", placement.owner)),
            facts.state.to_string(),
            luns(lu).to_string(),
        ];
        row.into_iter().chain(limits::cell(lu.limits, any)).collect()
    });
    let json: Vec<Value> = units
        .iter()
        .map(|(lu, facts)| {
            json!({
                "name": lu.name(),
                "id": lu.id,
                "size_bytes": facts.size,
                "block_size": lu.block_size,
                "owner": map.placement(&lu.id).map(|placement| &placement.owner),
                "state": facts.state,
                "luns": luns(lu),
                "limits": lu.limits,
                "detect_zeroes": lu.detect_zeroes,
                "location": map.location_of(lu),
            })
        })
        .collect();
    let locations = units.iter().map(|(lu, _)| Location::join(map.location_of(lu))).collect();
    Reply::data(table_with_optional(&limits::columns(&COLUMNS, any), rows, "LOCATION", locations), json)
}

/// The result of inspecting an LU's image.
#[derive(Debug)]
enum ImageStatus {
    /// The LU has no image (`ram:` or `null:`).
    None,
    /// The image cannot be opened.
    Missing { why: String },
    /// The image's pool did not respond.
    Unresponsive,
    /// The image was opened and has these properties.
    Opened { size: u64, layout: Layout, features: Features, mirror: MirrorState, storage: Storage },
}

/// An image's data pool, parent, journal and encryption.
#[derive(Debug, Default)]
struct Storage {
    /// The name of the image's separate data pool, if it has one.
    data_pool: Option<String>,
    /// The parent snapshot, if the image is a clone.
    parent: Option<String>,
    /// See [`Limits::journal_entry_bytes`].
    journal_entry_bytes: Option<u64>,
    /// Whether the image begins with a LUKS header. `None` if its data pool did not respond.
    encrypted: Option<bool>,
}

/// Timeout for reading the first bytes of an image to detect encryption.
const READ_TIMEOUT: std::time::Duration = std::time::Duration::from_millis(700);

/// Everything that `lus lu info` shows about one LU.
#[derive(Debug)]
struct LuInfo<'a> {
    map: &'a LusMap,
    lu: &'a Lu,
    state: State,
    record: Option<LuRecord>,
    image_status: ImageStatus,
    locks: Vec<Lock>,
    /// A description of what must happen next before the owner daemon serves the LU. `None` if it already does.
    step: Option<String>,
    /// The health problems that daemons report for the LU.
    troubles: Vec<String>,
}

/// Shows the details of one LU.
///
/// # Errors
/// ENOENT; errors from reading the LU's ownership record.
pub(super) async fn info(session: &Session, name: &LuName) -> Result<Reply> {
    let map = session.map_if_any().await?;
    let found = map.as_ref().and_then(|map| Some((map, map.lu_named(name)?)));
    let (map, lu) = found.ok_or_else(|| no_such_lu(name))?;
    let (timeout, ids) = (PoolTimeout::default(), [lu.id]);
    let (inspected, survey) =
        tokio::join!(timeout.wait(inspect(session, lu)), Survey::take(session, map, Some(&ids)));
    let (image_status, survey) = (inspected.unwrap_or(ImageStatus::Unresponsive), survey?);
    let (lu, Facts { state, record, locks, .. }) = survey.lu(&lu.id).ok_or_else(|| no_such_lu(name))?;
    let (map, reports) = (&*survey.map, &survey.reports);
    let state = match image_status {
        ImageStatus::Unresponsive => state.with_unresponsive_pool(),
        _ => state,
    };
    let fenced = match locks.iter().find(|lock| lock.is_foreign()) {
        Some(lock) => takeover::is_fenced(session, lock).await,
        None => false,
    };
    let known = matches!(image_status, ImageStatus::Opened { .. }).then_some(locks.as_slice());
    let step = match (&image_status, &lu.backend) {
        (ImageStatus::Opened { mirror: MirrorState::NonPrimary, .. }, Backend::Rbd { image, .. })
            if !lu.released =>
        {
            Some(format!("waits for its image to be primary here: {}", command!("lus map promote {}", image)))
        }
        _ if state == State::Missing => Some("its image is gone; see: lus health detail".to_owned()),
        _ => step(map, lu, record.as_ref(), known, fenced),
    };
    let troubles =
        reports.for_lu(lu.id).map(|(daemon, reported)| format!("(lus.{daemon}) {}", reported.text));
    let unit = LuInfo { map, lu, state, record, image_status, locks, step, troubles: troubles.collect() };
    Ok(Reply::data(unit.plain(), unit.json()))
}

/// Reads the properties of an LU's image. A failure to open the image is part of the result.
async fn inspect(session: &Session, lu: &Lu) -> ImageStatus {
    let Backend::Rbd { image: spec, image_id } = &lu.backend else { return ImageStatus::None };
    let seen = async {
        let pool = image::pool_of(&session.cluster, lu, spec).await?;
        let header = image::chain(&pool, spec, image_id).await?.header;
        let image = image::open_read_only_by_id(&pool, spec, image_id).await?;
        let data_pool = image::data_pool(&pool, &header).await?;
        let storage = Storage {
            data_pool: header.data_pool_id.map(|_| data_pool.name().to_owned()),
            parent: family::parent_name(session, &header).await?,
            journal_entry_bytes: image.journal_entry_bytes(&pool).await?,
            encrypted: tokio::time::timeout(READ_TIMEOUT, image::is_encrypted(&image))
                .await
                .ok()
                .and_then(Result::ok),
        };
        let is_reading = storage.encrypted.is_none();
        let image_status = ImageStatus::Opened {
            size: image.size(),
            layout: image.layout(),
            features: image.features().await?,
            mirror: image.mirror_state().await?,
            storage,
        };
        // If the read timed out it is still in flight, and closing would wait for it.
        if !is_reading {
            image.close().await?;
        }
        Ok::<_, crate::cli::error::Failure>(image_status)
    };
    seen.await.unwrap_or_else(|failure| ImageStatus::Missing { why: failure.message })
}

impl LuInfo<'_> {
    fn size(&self) -> Option<u64> {
        match &self.image_status {
            ImageStatus::None => self.lu.backend.size_bytes(),
            ImageStatus::Missing { .. } | ImageStatus::Unresponsive => None,
            ImageStatus::Opened { size, .. } => Some(*size),
        }
    }

    /// The size of the aligned pages that a crash cannot tear, which is 0 if it can tear a block. `None` if it is unknown.
    fn atomic_size(&self) -> Option<u64> {
        let limits = match &self.image_status {
            ImageStatus::None => Limits::default(),
            ImageStatus::Missing { .. } | ImageStatus::Unresponsive => return None,
            ImageStatus::Opened { layout, storage, .. } => Limits {
                object_bytes: layout.contiguous(),
                journal_entry_bytes: storage.journal_entry_bytes,
                ..Limits::default()
            },
        };
        Some(limits.atomic_unit_bytes(match self.lu.block_size {
            lus_map::BlockSize::B512 => BlockSize::B512,
            lus_map::BlockSize::B4096 => BlockSize::B4096,
        }))
    }

    /// The world wide name as hosts see it.
    fn wwn(&self) -> String {
        super::former::wwn_of(&self.lu.id, self.lu.wwn.as_ref())
    }

    fn luns(&self) -> impl Iterator<Item = &LunMapping> {
        self.map.all_luns().filter(|mapping| mapping.lu == self.lu.id)
    }

    /// Describes the LU's backend, for example `image rbd/web1, id 10f3a`.
    fn backend(&self) -> String {
        match (&self.lu.backend, &self.image_status) {
            (Backend::Ram { .. }, _) => "memory of the daemon, volatile".to_owned(),
            (Backend::Null { .. }, _) => "none, for measuring".to_owned(),
            (Backend::Rbd { image, image_id }, ImageStatus::Missing { why }) => {
                format!("image {image}, id {image_id}: {why}")
            }
            (Backend::Rbd { image, image_id }, ImageStatus::Unresponsive) => {
                format!("image {image}, id {image_id}: {}", unresponsive_message(image))
            }
            (Backend::Rbd { image, image_id }, _) => format!("image {image}, id {image_id}"),
        }
    }

    fn owner(&self) -> String {
        let Some(placement) = self.map.placement(&self.lu.id) else { return "none".to_owned() };
        let daemon = self.map.daemon(&placement.owner);
        let state = daemon.map_or_else(|| "unknown".to_owned(), |daemon| daemon.state.to_string());
        format!("lus.{} ({state}), since epoch {}, {}", placement.owner, placement.since, placement.reason)
    }

    fn plain(&self) -> String {
        let lu = self.lu;
        let mut text = format!("logical unit '{}':\n", lu.name());
        let mut line = |key: &str, value: &str| {
            let _ = writeln!(text, "    {:<13}{value}", format!("{key}:"));
        };
        line("id", &lu.id.to_string());
        lu.former_names.iter().for_each(|name| line("former name", &name.to_string()));
        line(
            "size",
            &self
                .size()
                .map_or_else(|| "unknown".to_owned(), |bytes| format!("{} ({bytes} bytes)", Size(bytes))),
        );
        line(
            "block size",
            &format!("{}, physical: {}", lu.block_size.bytes(), lu.physical_block_size.bytes()),
        );
        match self.atomic_size() {
            None => line("atomic size", "unknown"),
            Some(0) => line("atomic size", "none; a crash can tear a block"),
            Some(bytes) => line("atomic size", &bytes.to_string()),
        }
        line("access", if lu.read_only { "read-only" } else { "read-write" });
        line("limits", &lu.limits.to_string());
        if lu.detect_zeroes {
            line("zeroes", "detected");
        }
        line("wwn", &format!("naa.{}", self.wwn()));
        line("serial", &lu.serial);
        if lu.uuid.is_some() || self.luns().any(|mapping| mapping.target.is_nqn()) {
            line("uuid", &lu.namespace_uuid().to_string());
        }
        line("vendor", &format!("{}, product: {}", lu.vendor, lu.product));
        line("created", &lu.created.to_string());
        line("backend", &self.backend());
        if let ImageStatus::Opened { layout, features, mirror, storage, .. } = &self.image_status {
            line("objects", &Size(layout.object_size).to_string());
            line("features", &features.to_string());
            line("data pool", storage.data_pool.as_deref().unwrap_or("none"));
            line("parent", storage.parent.as_deref().unwrap_or("none"));
            line("mirroring", mirror_word(*mirror));
            line("encryption", encryption_word(storage.encrypted));
        }
        if let Some(migration) = &lu.migration {
            let state = if migration.abort.is_some() { ", being aborted" } else { "" };
            line("migration", &format!("from {} to {}{state}", migration.from, migration.to));
        }
        for running in &lu.operations {
            line("operation", &format!("{}, since {}", running.command, running.since));
        }
        line("owner", &self.owner());
        if let Some(pin) = self.map.placement(&lu.id).and_then(|placement| placement.pin.as_ref()) {
            line("pin", &format!("lus.{pin}"));
        }
        if let Some(location) = self.map.location_of(lu) {
            let source = if lu.location.is_some() { "" } else { ", from its pool" };
            line("location", &format!("{location}{source}"));
        }
        line("state", &self.state.to_string());
        if let Some(step) = &self.step {
            line("step", step);
        }
        self.troubles.iter().for_each(|trouble| line("trouble", trouble));
        match &self.record {
            Some(record) => line("record", &format!("{}, epoch {}", record.state, record.lu_epoch)),
            None => line("record", "none"),
        }
        if let Some(record) = &self.record {
            super::reservation::lines(&record.reservations).for_each(|(key, value)| line(key, &value));
        }
        if matches!(lu.backend, Backend::Rbd { .. }) {
            match self.locks.as_slice() {
                [] if matches!(self.image_status, ImageStatus::Unresponsive) => line("lock", "unknown"),
                [] => line("lock", "not held"),
                locks => locks.iter().for_each(|lock| line("lock", &lock.to_string())),
            }
        }
        for mapping in self.luns() {
            let host =
                mapping.host.as_ref().map_or_else(|| "every host".to_owned(), |host| format!("host {host}"));
            let access = if mapping.read_only { ", read-only" } else { "" };
            line("mapped", &format!("LUN {} of target {}, {host}{access}", mapping.lun, mapping.target));
        }
        text
    }

    fn json(&self) -> Value {
        let lu = self.lu;
        let luns: Vec<Value> = self
            .luns()
            .map(|mapping| {
                let read_only = mapping.read_only;
                json!({"target": mapping.target, "lun": mapping.lun, "host": mapping.host, "read_only": read_only})
            })
            .collect();
        let mut json = json!({
            "name": lu.name(),
            "former_names": lu.former_names,
            "id": lu.id,
            "size_bytes": self.size(),
            "block_size": lu.block_size,
            "physical_block_size": lu.physical_block_size,
            "atomic_size": self.atomic_size(),
            "read_only": lu.read_only,
            "limits": lu.limits,
            "detect_zeroes": lu.detect_zeroes,
            "wwn": self.wwn(),
            "serial": lu.serial,
            "uuid": lu.namespace_uuid(),
            "vendor": lu.vendor,
            "product": lu.product,
            "created": lu.created,
            "backend": lu.backend,
            "migration": lu.migration,
            "operations": lu.operations,
            "placement": self.map.placement(&lu.id),
            "location": self.map.location_of(lu),
            "state": self.state,
            "step": self.step,
            "troubles": self.troubles,
            "record": self.record,
            "lockers": self.locks,
            "luns": luns,
        });
        json["image"] = match &self.image_status {
            ImageStatus::None => Value::Null,
            ImageStatus::Missing { why } => json!({"error": why}),
            ImageStatus::Unresponsive => match &lu.backend {
                Backend::Rbd { image, .. } => json!({"error": unresponsive_message(image)}),
                Backend::Ram { .. } | Backend::Null { .. } => Value::Null,
            },
            ImageStatus::Opened { layout, features, mirror, storage, .. } => json!({
                "object_size": layout.object_size,
                "stripe_unit": layout.stripe_unit,
                "stripe_count": layout.stripe_count,
                "features": features.names().collect::<Vec<_>>(),
                "mirroring": mirror_word(*mirror),
                "data_pool": storage.data_pool,
                "parent": storage.parent,
                "encryption": encryption_word(storage.encrypted),
            }),
        };
        json
    }
}

fn unresponsive_message(image: &ImageSpec) -> String {
    format!("pool '{}' does not answer", image.pool())
}

fn encryption_word(encrypted: Option<bool>) -> &'static str {
    encrypted.map_or("unknown", |encrypted| if encrypted { "luks" } else { "none" })
}

fn mirror_word(mirror: MirrorState) -> &'static str {
    match mirror {
        MirrorState::Disabled => "disabled",
        MirrorState::Disabling => "disabling",
        MirrorState::Primary => "primary",
        MirrorState::NonPrimary => "non-primary",
    }
}
