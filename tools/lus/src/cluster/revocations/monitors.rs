//! Keeps a [`Note`] with the monitors, for a pool that does not accept it.
//!
//! The note is a key of the pool's application metadata, which every Ceph user can read, unlike a config-key. The value
//! names the map's pool. The monitors have no compare-and-set, so each note has a key of its own.

use std::collections::BTreeMap;

use lusd_ceph::Errno;
use serde_json::{Value, json};

use super::Note;
use crate::cli::error::{Failure, Result};
use crate::cluster::session::Session;

/// The application for a pool that has none.
const APPLICATION: &str = "rbd";
const KEY_PREFIX: &str = "lus_revoked_";
/// Each removal delays the change, so outdated notes stay until a pool has this many. Ceph allows 64 keys.
const KEPT_MAX: usize = 8;
/// The number of outdated notes that one write removes.
const REMOVED_MAX: usize = 2;

/// The metadata of one application of a pool.
type Metadata = BTreeMap<String, String>;

fn key(note: Note) -> String {
    format!("{KEY_PREFIX}{note}").replace(' ', "_")
}

fn notes_in(session: &Session, metadata: &Metadata) -> Vec<Note> {
    let own = metadata.iter().filter(|(_, map_pool)| *map_pool == session.lus_pool());
    own.filter_map(|(key, _)| Note::parse(key.strip_prefix(KEY_PREFIX)?.replace('_', " ").as_bytes()))
        .collect()
}

/// Returns the metadata by pool and application.
async fn read_metadata(session: &Session) -> Result<BTreeMap<String, BTreeMap<String, Metadata>>> {
    let command = json!({"prefix": "osd pool application get", "format": "json"}).to_string();
    let (reply, _) = session.cluster.mon_command(command).await?;
    serde_json::from_slice(&reply)
        .map_err(|error| Failure::new(Errno::EIO, format!("osd pool application get: {error}")))
}

/// Returns the notes of all pools.
///
/// # Errors
/// Any monitor error.
pub(crate) async fn read(session: &Session) -> Result<Vec<Note>> {
    let pools = read_metadata(session).await?;
    Ok(pools.values().flat_map(BTreeMap::values).flat_map(|metadata| notes_in(session, metadata)).collect())
}

/// Stores `note` for the pool whose current name is `pool`.
///
/// # Errors
/// Any monitor error, such as EACCES for a user that may not change pools.
pub(super) async fn write(session: &Session, pool: &str, note: Note) -> Result<()> {
    let first = read_metadata(session).await?.remove(pool).and_then(|mut all| all.pop_first());
    let has_application = first.is_some();
    let (application, metadata) = first.unwrap_or_else(|| (APPLICATION.to_owned(), Metadata::new()));
    let send = |verb: &str, mut command: Value| {
        command["prefix"] = format!("osd pool application {verb}").into();
        command["pool"] = pool.into();
        command["app"] = application.as_str().into();
        session.cluster.mon_command(command.to_string())
    };
    if !has_application {
        send("enable", json!({})).await?;
    }
    let stored = notes_in(session, &metadata);
    if stored.len() >= KEPT_MAX {
        let is_outdated = |old: &&Note| stored.iter().any(|it| it.follows(**old));
        for old in Vec::from_iter(stored.iter().filter(is_outdated).take(REMOVED_MAX)) {
            // If the keys run out, the next command fails and says so.
            let _ = send("rm", json!({"key": key(*old)})).await;
        }
    }
    send("set", json!({"key": key(note), "value": session.lus_pool()})).await?;
    Ok(())
}
