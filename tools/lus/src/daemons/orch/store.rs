//! Keeps the [`Journal`] in the LUS pool, and lets one command at a time change the service.
//!
//! The object names its owner, which answers notifies for as long as it runs. A command takes over from an owner that
//! does not answer. Every write is a compare-and-set on the owner, so a command that was only paused stops at its next step.

use std::time::Duration;

use lusd_ceph::{Errno, Pool, ReadOp, Watch, WatchEvent, WriteOp};
use tokio::task::JoinSet;

use super::plan::Journal;
use crate::cli::error::{Failure, Result};
use crate::cluster::session::Session;

const OBJECT: &str = "lus_orch";
/// The attribute with the owner's RADOS address.
const OWNER: &str = "owner";
/// A host takes about 1 KiB.
const JOURNAL_BYTES_MAX: usize = 1 << 20;
const WATCH_TIMEOUT: Duration = Duration::from_secs(30);
const REWATCH_PAUSE: Duration = Duration::from_secs(1);
/// How long the owner has to answer.
const PROBE_TIMEOUT: Duration = Duration::from_secs(10);

/// The right to change the service.
pub(super) struct Store {
    pool: Pool,
    owner: String,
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
                Ok(_) => return Ok(Self { pool, owner, _responder: responder }),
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
        if data.len() > JOURNAL_BYTES_MAX {
            return Err(Failure::invalid(
                "the specification is too large: all gateways together may take 1 MiB",
            ));
        }
        match self
            .pool
            .write(OBJECT, WriteOp::new().cmpxattr_eq(OWNER, self.owner.clone()).write_full(data))
            .await
        {
            Ok(_) => Ok(()),
            Err(error) if error.is_compare_mismatch() => Err(Failure::new(
                Errno::ECANCELED,
                "this command was presumed dead, and another lus orch command has taken over",
            )),
            Err(error) => Err(error.into()),
        }
    }
}

/// Reads the journal, which is empty before the first command.
pub(super) async fn load(session: &Session) -> Result<Journal> {
    let pool = session.cluster.pool(session.lus_pool(), None).await?;
    match pool.read(OBJECT, ReadOp::new().read(0, JOURNAL_BYTES_MAX)).await {
        Ok(found) if found.data.is_empty() => Ok(Journal::default()),
        Ok(found) => serde_json::from_slice(&found.data).map_err(|error| {
            let remove = lus_map::command!("rados -p {} rm {}", pool.name(), OBJECT);
            Failure::new(
                Errno::EIO,
                format!("cannot decode {OBJECT}: {error}; to adopt the service anew: {remove}"),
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
