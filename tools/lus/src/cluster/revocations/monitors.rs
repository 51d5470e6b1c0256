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

const APPLICATION: &str = "rbd";
const KEY_PREFIX: &str = "lus_revoked_";
/// Each removal delays the change, so outdated notes stay until a pool has this many. Ceph allows 64 keys.
const KEPT_MAX: usize = 8;

fn key(note: Note) -> String {
    format!("{KEY_PREFIX}{note}").replace(' ', "_")
}

/// Returns each note with the name of its pool.
///
/// # Errors
/// Any monitor error.
pub(crate) async fn read(session: &Session) -> Result<Vec<(String, Note)>> {
    type Pools = BTreeMap<String, BTreeMap<String, BTreeMap<String, String>>>;
    let command = json!({"prefix": "osd pool application get", "format": "json"}).to_string();
    let (reply, _) = session.cluster.mon_command(command).await?;
    let pools: Pools = serde_json::from_slice(&reply)
        .map_err(|error| Failure::new(Errno::EIO, format!("osd pool application get: {error}")))?;
    let mut notes = Vec::new();
    for (pool, applications) in &pools {
        let entries = applications.get(APPLICATION).into_iter().flatten();
        let own = entries.filter(|(_, map_pool)| *map_pool == session.lus_pool());
        let found = own
            .filter_map(|(key, _)| Note::parse(key.strip_prefix(KEY_PREFIX)?.replace('_', " ").as_bytes()));
        notes.extend(found.map(|note| (pool.clone(), note)));
    }
    Ok(notes)
}

/// Stores `note` for the pool whose current name is `pool`.
///
/// # Errors
/// Any monitor error, such as EACCES for a user that may not change pools.
pub(super) async fn write(session: &Session, pool: &str, note: Note) -> Result<()> {
    let send = |verb: &str, mut command: Value| {
        command["prefix"] = format!("osd pool application {verb}").into();
        command["pool"] = pool.into();
        command["app"] = APPLICATION.into();
        session.cluster.mon_command(command.to_string())
    };
    let entry = json!({"key": key(note), "value": session.lus_pool()});
    match send("set", entry.clone()).await {
        // Nobody has run `rbd pool init`.
        Err(error) if error.is_not_found() => {
            send("enable", json!({})).await?;
            send("set", entry).await?
        }
        done => done?,
    };
    let mut outdated = read(session).await?;
    outdated.retain(|(its_pool, old)| its_pool == pool && note.replaces(*old));
    if outdated.len() >= KEPT_MAX {
        for (_, old) in outdated {
            send("rm", json!({"key": key(old)})).await?;
        }
    }
    Ok(())
}
