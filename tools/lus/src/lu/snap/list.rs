//! `lus lu snap ls`: the snapshots of one LU, or of all.

use std::collections::BTreeMap;
use std::time::Duration;

use lus_map::{LuName, Timestamp};
use lusd_ceph::{Errno, ImageSnapshot, SnapshotKind};
use serde_json::{Value, json};
use tokio::time::timeout;

use crate::cli::error::{Failure, Result};
use crate::cli::output::{Reply, first_few};
use crate::cli::size::Size;
use crate::cli::table::{Align, Column, table};
use crate::cluster::session::Session;
use crate::lu::disk::Disk;

const COLUMNS: [Column; 4] =
    [("NAME", Align::Left), ("SIZE", Align::Right), ("CREATED", Align::Left), ("PROTECTED", Align::Left)];
/// After an image has taken this long, the listing of all LUs skips the rest of its pool.
const IMAGE_TIMEOUT: Duration = Duration::from_secs(10);

pub(super) async fn of_disk(session: &Session, name: &LuName) -> Result<Reply> {
    let snapshots = Disk::find(session, name).await?.snapshots().await?;
    Ok(Reply::data(table(&COLUMNS, snapshots.iter().map(cells)), Vec::from_iter(snapshots.iter().map(entry))))
}

/// Lists the snapshots of every image that can be read. The reply fails for the others.
pub(super) async fn of_all(session: &Session) -> Result<Reply> {
    let map = session.map_if_any().await?;
    let (mut rows, mut entries, mut failures) = (Vec::new(), Vec::new(), Vec::new());
    let mut hung_pools = BTreeMap::new();
    for lu in map.iter().flat_map(|map| map.lus()) {
        let (Some(map), Some(pool), name) = (&map, lu.backend.pool(), lu.name()) else { continue };
        let read = async {
            let disk = Disk::of(session, map.clone(), lu.clone()).await?;
            // Reading the header is much cheaper than opening the image.
            let listed = disk.pool.snapshot_entries(&disk.image_id).await?;
            if listed.iter().any(|it| it.kind == SnapshotKind::User) {
                disk.snapshots().await
            } else {
                Ok(Vec::new())
            }
        };
        let read = if hung_pools.contains_key(pool) { None } else { timeout(IMAGE_TIMEOUT, read).await.ok() };
        match read {
            Some(Ok(snapshots)) => {
                for snapshot in &snapshots {
                    rows.push([vec![name.to_string()], cells(snapshot)].concat());
                    let mut entry = entry(snapshot);
                    entry["lu"] = json!(name);
                    entries.push(entry);
                }
            }
            Some(Err(failure)) => failures.push((failure.errno, format!("{name} ({})", failure.message))),
            None => *hung_pools.entry(pool).or_insert(0) += 1,
        }
    }
    let hung =
        hung_pools.iter().map(|(pool, disks)| format!("{disks} of pool '{pool}', which does not answer"));
    failures.extend(hung.map(|text| (Errno::ETIMEDOUT, text)));
    let columns = Vec::from_iter([("LU", Align::Left)].into_iter().chain(COLUMNS));
    let reply = Reply::data(table(&columns, rows), entries);
    let Some(&(errno, _)) = failures.first() else { return Ok(reply) };
    let missing = first_few(failures.into_iter().map(|(_, text)| text));
    Ok(reply.with_failure(Failure::new(errno, format!("these disks are not listed: {missing}"))))
}

fn cells(snapshot: &ImageSnapshot) -> Vec<String> {
    let protected = if snapshot.protected { "yes" } else { "-" };
    let created = Timestamp(snapshot.created_us).to_string();
    vec![snapshot.name.clone(), Size(snapshot.size).to_string(), created, protected.to_owned()]
}

fn entry(snapshot: &ImageSnapshot) -> Value {
    json!({
        "name": snapshot.name,
        "size_bytes": snapshot.size,
        "created": Timestamp(snapshot.created_us),
        "protected": snapshot.protected,
    })
}
