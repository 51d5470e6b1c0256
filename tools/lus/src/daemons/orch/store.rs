//! Stores the [`Journal`], and lets one command at a time change the service.
//!
//! An object in the LUS pool names the running command, which answers notifies. A command takes over from an owner that
//! does not answer. Every write of the journal checks the owner, so a command that was only paused stops at its next step.
//!
//! The journal is in the monitors' config-key store, because cephadm runs the containers in it, and every gateway can
//! write the pool. The store's default limit of 64 KiB is enough for about 50 gateways.

use std::cell::RefCell;
use std::time::Duration;

use lusd_ceph::{Errno, Pool, ReadOp, Watch, WatchEvent, WriteOp};
use serde_json::json;
use tokio::task::JoinSet;

use super::plan::Journal;
use crate::cli::error::{Failure, Result};
use crate::cluster::session::Session;

const OBJECT: &str = "lus_orch";
/// The attribute with the owner's RADOS address.
const OWNER: &str = "owner";
const JOURNAL_KEY: &str = "lus/orch";
const WATCH_TIMEOUT: Duration = Duration::from_secs(30);
const REWATCH_PAUSE: Duration = Duration::from_secs(1);
/// How long the owner has to answer.
const PROBE_TIMEOUT: Duration = Duration::from_secs(10);

/// The right to change the service.
pub(super) struct Store {
    pool: Pool,
    owner: String,
    /// The journal as this command last wrote it.
    saved: RefCell<Vec<u8>>,
    _responder: JoinSet<()>,
}

impl Store {
    /// Becomes the owner.
    ///
    /// # Errors
    /// EBUSY if another command is running.
    pub(super) async fn lock(session: &Session) -> Result<Self> {
        let pool = session.cluster.pool(session.lus_pool(), None).await?;
        let owner = session.cluster.address().to_string();
        pool.write(OBJECT, WriteOp::new().create(false)).await?;
        let mut responder = JoinSet::new();
        responder.spawn(respond(pool.clone(), pool.watch(OBJECT, WATCH_TIMEOUT).await?, owner.clone()));
        loop {
            let found = pool.read(OBJECT, ReadOp::new().xattrs()).await?;
            if let Some(other) = found.xattrs.get(OWNER) {
                let probe = pool.notify(OBJECT, Vec::new(), PROBE_TIMEOUT).await?;
                if probe.acks.iter().any(|ack| ack.payload == *other) {
                    let other = String::from_utf8_lossy(other);
                    return Err(Failure::new(
                        Errno::EBUSY,
                        format!("another lus orch command is running, at {other}"),
                    ));
                }
            }
            let take = WriteOp::new().assert_version(found.version).setxattr(OWNER, owner.clone());
            match pool.write(OBJECT, take).await {
                Ok(_) => return Ok(Self { pool, owner, saved: RefCell::default(), _responder: responder }),
                Err(error) if error.is_version_mismatch() => {}
                Err(error) => return Err(error.into()),
            }
        }
    }

    /// Writes the journal.
    ///
    /// # Errors
    /// ECANCELED if another command has taken over.
    pub(super) async fn save(&self, journal: &Journal) -> Result<()> {
        let data = serde_json::to_vec(journal).expect("a journal has only string keys");
        let lock = self.pool.read(OBJECT, ReadOp::new().xattrs()).await?;
        if lock.xattrs.get(OWNER).is_none_or(|owner| *owner != self.owner) {
            let why = "this command was presumed dead, and another lus orch command has taken over";
            return Err(Failure::new(Errno::ECANCELED, why));
        }
        let is_saved = *self.saved.borrow() == data;
        if !is_saved {
            let prefix = if journal.members.is_empty() { "config-key rm" } else { "config-key set" };
            let command = json!({"prefix": prefix, "key": JOURNAL_KEY}).to_string();
            self.pool.cluster().mon_command_with_input(command, data.clone()).await?;
            self.saved.replace(data);
        }
        Ok(())
    }
}

/// Reads the journal, which is empty before the first command.
pub(super) async fn load(session: &Session) -> Result<Journal> {
    match session
        .cluster
        .mon_command(json!({"prefix": "config-key get", "key": JOURNAL_KEY}).to_string())
        .await
    {
        Ok((data, _)) => serde_json::from_slice(&data).map_err(|error| {
            let remove = lus_map::command!("ceph config-key rm {}", JOURNAL_KEY);
            Failure::new(
                Errno::EIO,
                format!("cannot decode the journal: {error}; to adopt the service anew: {remove}"),
            )
        }),
        Err(error) if error.is_not_found() => Ok(Journal::default()),
        Err(error) => Err(error.into()),
    }
}

async fn respond(pool: Pool, mut watch: Watch, owner: String) {
    loop {
        match watch.next().await {
            WatchEvent::Notify(probe) => drop(probe.ack(owner.as_bytes())),
            WatchEvent::Lost(_) => {}
            WatchEvent::Error(_) => {
                watch = loop {
                    tokio::time::sleep(REWATCH_PAUSE).await;
                    if let Ok(watch) = pool.watch(OBJECT, WATCH_TIMEOUT).await {
                        break watch;
                    }
                };
            }
        }
    }
}
