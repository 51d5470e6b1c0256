//! Reads and lists the state of mirrored images, for `lus map promote` and `lus map enable`.

use lus_map::change::lu::FoundImage;
use lus_map::{ImageSpec, LuId, LusMap, Timestamp};
use lusd_ceph::Pool;
use lusd_safeguards::{CopyState, DataState, MirroredImage};
use serde_json::json;

use super::groups;
use crate::cli::error::Failure;
use crate::cli::output::Reply;
use crate::cli::table::{Align, table};
use crate::cluster::image;
use crate::cluster::session::Session;
use crate::config::progress::Progress;

/// An image that may be mirrored.
#[derive(Clone)]
pub(super) struct Candidate {
    pub(super) name: ImageSpec,
    pub(super) pool_id: u64,
    pub(super) image_id: String,
    /// `None` if no disk of the map has the image.
    pub(super) lu: Option<LuId>,
}

impl From<&FoundImage> for Candidate {
    fn from(found: &FoundImage) -> Self {
        let FoundImage { lu, image_id, image, pool_id } = found.clone();
        Self { name: image, pool_id, image_id, lu: Some(lu) }
    }
}

/// A mirrored image, which is or may become a disk.
pub(super) struct MirroredDisk {
    pub(super) name: ImageSpec,
    pub(super) pool: Pool,
    pub(super) image_id: String,
    pub(super) lu: Option<LuId>,
    pub(super) image: MirroredImage,
}

/// Reads the mirrored ones among `images`, in the order of their names. Also returns the errors of those that cannot be read.
pub(super) async fn inspect(session: &Session, images: &[Candidate]) -> (Vec<MirroredDisk>, Vec<Failure>) {
    let (mut disks, mut failures) = (Vec::new(), Vec::new());
    let mut progress = Progress::new("checking disks", images.len());
    for found in images {
        let read = async {
            let pool = image::pool_by_id_or_name(&session.cluster, Some(found.pool_id), &found.name).await?;
            let image = MirroredImage::read(&pool, &found.image_id).await?;
            let (name, image_id) = (found.name.clone(), found.image_id.clone());
            Ok::<_, Failure>(image.map(|image| MirroredDisk { name, pool, image_id, lu: found.lu, image }))
        };
        match read.await {
            Ok(disk) => disks.extend(disk),
            Err(failure) => {
                failures.push(Failure::new(failure.errno, format!("{}: {}", found.name, failure.message)))
            }
        }
        progress.advance(1);
    }
    disks.sort_by_cached_key(|disk| disk.name.to_string());
    (disks, failures)
}

/// Shows each disk's role, and the state and time of its data. For a copy, that is the data after its promotion.
/// With `has_all_disks`, it also shows the disk groups.
pub(super) fn listing(map: &LusMap, disks: &[MirroredDisk], has_all_disks: bool) -> Reply {
    let (mut rows, mut in_map, mut others) = (Vec::new(), Vec::new(), Vec::new());
    for disk in disks {
        let (is_primary, data) = match disk.image.state() {
            CopyState::Incomplete => (false, None),
            CopyState::Copy { data, .. } => (false, Some(data)),
            CopyState::Primary { data, .. } => (true, Some(data)),
        };
        let (state, time) =
            (data.map_or("none", DataState::name), data.and_then(DataState::time_us).map(Timestamp));
        let defect = disk.image.defect();
        let state = if defect.is_some() { DataState::Mixed.name() } else { state };
        let until = match (data, time) {
            (_, Some(time)) => time.to_string(),
            (Some(DataState::Complete | DataState::LikelyComplete), _) => "the demotion".to_owned(),
            (None | Some(DataState::Mixed), _) => "-".to_owned(),
            (Some(_), None) if disk.image.has_journal() => "the last journal entry that arrived".to_owned(),
            (Some(_), None) => "unknown".to_owned(),
        };
        let role = if is_primary { "primary" } else { "copy" };
        rows.push(vec![disk.name.to_string(), role.to_owned(), state.to_owned(), until]);
        let list = if disk.lu.is_some() { &mut in_map } else { &mut others };
        list.push(json!({
            "name": disk.name.to_string(),
            "primary": is_primary,
            "data": state,
            "time": time,
            "defect": defect,
        }));
    }
    let columns = ["NAME", "ROLE", "DATA", "HAS ALL WRITES UNTIL"].map(|heading| (heading, Align::Left));
    let groups = if has_all_disks { groups::recovery_points(map, disks) } else { Vec::new() };
    let reply = Reply::data(
        table(&columns, rows),
        json!({"disks": in_map, "other_images": others, "groups": groups}),
    );
    groups.iter().map(ToString::to_string).fold(reply, Reply::note)
}
