//! The mappings that the trash takes from a disk. They are kept in its image, so that a restore brings them back.

use lus_map::change::group::{self, MapGroupLun, QuarantineContext};
use lus_map::change::lun::{self, MapLun};
use lus_map::{Change, Iqn, Logins, Lu, LuId, LuName, LusMap, Origin, Refusal, Timestamp, command};
use lusd_ceph::{Errno, Pool};
use serde::{Deserialize, Serialize};

use crate::cli::error::{Failure, Result};

/// The image metadata key that holds a [`Stored`] as JSON.
const KEY: &str = "lus_trashed_mappings";

#[derive(Serialize, Deserialize)]
struct Stored {
    /// The LU's ID. Copies and clones inherit the metadata.
    lu: String,
    /// The creation time of the map. A restored map has another one, and may have given the disk mappings that ended since.
    map: u64,
    mappings: Vec<Mapping>,
}

/// One mapping for all hosts, a group or a host.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Mapping {
    target: String,
    host: Option<String>,
    group: Option<String>,
    /// The creation time of the host, the group, or else the target. A later one of the same name gets nothing.
    created: u64,
    lun: u16,
    read_only: bool,
}

/// Lists the mappings of the LU `id`.
pub(super) fn of(map: &LusMap, id: LuId) -> Vec<Mapping> {
    let own = map.all_luns().filter(|it| it.lu == id && it.group.is_none()).filter_map(|it| {
        let created = match &it.host {
            Some(host) => map.host(&it.target, host)?.created,
            None => map.target(&it.target)?.created,
        };
        Some(Mapping {
            target: it.target.to_string(),
            host: it.host.as_ref().map(Iqn::to_string),
            group: None,
            created: created.0,
            lun: it.lun.number(),
            read_only: it.read_only,
        })
    });
    let of_groups = map.all_groups().filter_map(|group| {
        let found = group.luns.iter().find(|it| it.lu == id)?;
        Some(Mapping {
            target: group.target.to_string(),
            host: None,
            group: Some(group.name.to_string()),
            created: group.created.0,
            lun: found.lun.number(),
            read_only: found.read_only,
        })
    });
    own.chain(of_groups).collect()
}

/// Replaces the mappings that the image keeps for `lu` of `map`.
pub(super) async fn store(
    pool: &Pool,
    image_id: &str,
    (map, lu): (&LusMap, &Lu),
    mappings: &[Mapping],
) -> Result<()> {
    let stored = Stored { lu: lu.id.to_string(), map: map.meta().created.0, mappings: mappings.to_vec() };
    let text = (!mappings.is_empty()).then(|| serde_json::json!(stored).to_string());
    Ok(pool.set_image_metadata(image_id, KEY, text.as_deref()).await?)
}

/// Reads the mappings that the image keeps for `lu`. Also returns whether they are from `map`, and not from before its restore.
pub(super) async fn read(
    pool: &Pool,
    image_id: &str,
    (map, lu): (&LusMap, &Lu),
) -> Result<(Vec<Mapping>, bool)> {
    let header = pool.image_header(image_id, &[KEY]).await?;
    let Some(text) = header.metadata.get(KEY) else { return Ok((Vec::new(), true)) };
    let stored: Stored = serde_json::from_str(text).map_err(|error| {
        let restore = command!("lus lu restore {} --unmapped", lu.name());
        Failure::new(
            Errno::EIO,
            format!("the image's key {KEY} is damaged: {error}; to ignore it: {restore}"),
        )
    })?;
    let mappings = if stored.lu == lu.id.to_string() { stored.mappings } else { Vec::new() };
    Ok((mappings, stored.map == map.meta().created.0))
}

impl Mapping {
    pub(super) fn target(&self) -> Option<Iqn> {
        self.target.parse().ok()
    }

    /// Maps `lu` again. Returns `None` if the target, group or host has been removed since.
    pub(super) fn restore(
        &self,
        map: &LusMap,
        origin: &Origin,
        lu: &LuName,
        logins: &Logins,
    ) -> Option<std::result::Result<Change, Refusal>> {
        let (target, lu, read_only) = (self.target()?, lu.clone(), self.read_only);
        let lun = Some(self.lun.to_string().parse().ok()?);
        let is_same = |created: Timestamp| created.0 == self.created;
        if let Some(group) = &self.group {
            let group =
                map.group(&target, &group.parse().ok()?).filter(|it| is_same(it.created))?.name.clone();
            let request = MapGroupLun { target, group, lu, lun, read_only };
            return Some(group::map_lun(map, origin, &request, QuarantineContext { logins, deleted: false }));
        }
        let (host, created) = match &self.host {
            Some(host) => {
                map.host(&target, &host.parse().ok()?).map(|it| (Some(it.initiator.clone()), it.created))?
            }
            None => (None, map.target(&target)?.created),
        };
        let request = MapLun { target, lu, lun, host, deleted: false, read_only };
        is_same(created).then(|| lun::map(map, origin, &request, logins))
    }

    /// Describes the mapping, as in `read-only LUN 7 of host H in target T`.
    pub(super) fn describe(&self) -> String {
        let audience = match (&self.group, &self.host) {
            (Some(group), _) => format!("host group {group}"),
            (None, Some(host)) => format!("host {host}"),
            (None, None) => "all hosts".to_owned(),
        };
        let mode = if self.read_only { "read-only " } else { "" };
        format!("{mode}LUN {} of {audience} in target {}", self.lun, self.target)
    }
}
