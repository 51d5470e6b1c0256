//! The Ceph operations that LU ownership needs besides the map and the LUs' ownership records: RADOS clients, fencing,
//! images and their locks.
//!
//! The [`librbd`] module implements these traits with librados and librbd, and the simulation
//! (`lusd/tests/simulation`) with a simulated RADOS. Reads and writes bypass the traits and go directly to the image's
//! [`Backend`].

pub mod clients;
pub mod fencer;
pub(crate) mod hung_io;
pub mod images;
mod journal;
pub mod librbd;
pub(crate) mod lock;
mod pool_access;
pub mod pool_usage;
pub mod probe;
pub mod single_flight;

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use lus_map::{ClientAddr, Lu, Migration};
use lus_map_store::Boxed;
use lusd_block::backend::Backend;
use lusd_ceph::{Cluster, Error, OwnerNote, OwnerNotes};
use lusd_scsi::Operation;
use tokio::task::JoinHandle;

use self::clients::{ClientError, DataClient};
use self::images::ImageUnavailable;
use crate::describe::Geometry;
use crate::owner::steps::{ImageFacts, LockHolder};
use crate::watchdog::cpu_waits::CpuWaits;

/// A factory for RADOS clients.
pub trait Rados: Send + Sync + 'static {
    /// Connects a new client for image I/O.
    fn connect(&self) -> Boxed<'_, Result<DataClient, ClientError>>;

    /// Spawns a task of the control plane. The simulation overrides this so that it can stop and kill a process.
    fn spawn(&self, task: Boxed<'static, ()>) -> JoinHandle<()> {
        tokio::spawn(task)
    }

    /// Returns how long each thread of the process has waited for a CPU. The simulation overrides this.
    fn cpu_waits(&self) -> CpuWaits {
        CpuWaits::read()
    }

    /// Returns the epoch of the newest OSD map if it can be had without a monitor command, which Ceph would add to its
    /// audit log.
    fn unaudited_osdmap_epoch(&self) -> Boxed<'static, Option<u64>> {
        Box::pin(async { None })
    }
}

/// An entry of the OSD blocklist.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct BlocklistExpiry {
    /// The entry's expiry time.
    pub until: String,
    /// True if the entry lasts for years, as those made by LUS do. Other tools default to one hour.
    pub for_good: bool,
}

/// The response of RADOS to [`RadosClient::ping`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum PingReply {
    /// Success, or an error that leaves the client usable.
    Answered,
    /// The client is blocklisted.
    Fenced,
}

/// A RADOS client: either an image client or the control client for the map, records and fencing.
pub trait RadosClient: Send + Sync + 'static {
    /// Returns the client's address in the form used by the map.
    fn addr(&self) -> &ClientAddr;

    /// The librados client, used to [test access](crate::rados::probe) to images and pools. The simulation has none.
    fn cluster(&self) -> Option<&Cluster> {
        None
    }

    /// Stats the map object in `pool` to check that RADOS responds. An error counts as a response.
    fn ping(&self, pool: &str) -> Boxed<'static, PingReply>;

    /// Completes once the client's callback thread has run. No OSD is involved, so a backlog there does not delay it.
    fn ping_callbacks(&self, pool: &str) -> Boxed<'static, ()>;

    /// A counter that grows while OSDs execute this client's operations.
    fn replies(&self) -> u64;

    /// Waits until this client has the newest OSD map.
    fn wait_for_latest_osdmap(&self) -> Boxed<'_, Result<(), Error>>;

    /// The epoch of the newest OSD map.
    fn osdmap_epoch(&self) -> Boxed<'_, Result<u64, Error>>;

    /// Adds `client` to the blocklist. On return, this client has the resulting OSD map. An existing entry keeps its
    /// expiry.
    fn blocklist_add<'a>(
        &'a self,
        client: &'a lusd_ceph::ClientAddr,
        expire: Duration,
    ) -> Boxed<'a, Result<(), Error>>;

    /// Returns the blocklist entries by client address.
    fn blocklist(&self) -> Boxed<'_, Result<HashMap<ClientAddr, BlocklistExpiry>, Error>>;

    /// Reads the geometry of an LU's image without opening it, so other clients are unaffected.
    fn read_geometry(&self, lu: &Arc<Lu>) -> Boxed<'static, Result<Geometry, Error>>;

    /// Completes once the pools to which an LU migrates have answered. An error counts as an answer.
    fn ping_destination<'a>(&'a self, migration: &'a Migration) -> Boxed<'a, ()>;

    /// Lists the holders of the exclusive lock of an LU's image without opening it.
    fn lockers<'a>(&'a self, lu: &'a Lu) -> Boxed<'a, Result<Vec<LockHolder>, Error>>;

    /// Opens an LU's image read-write.
    fn open<'a>(&'a self, lu: &'a Lu) -> Boxed<'a, Result<Result<Opened, ImageUnavailable>, Error>>;

    /// Shuts the client down once all other references to it are dropped.
    fn shutdown(self: Arc<Self>) -> Boxed<'static, ()>;
}

/// A newly opened image and its properties.
pub struct Opened {
    /// The open image.
    pub image: Box<dyn OpenImage>,
    /// The properties that decide whether the image can be served.
    pub facts: ImageFacts,
}

/// An image that is open read-write. Dropping it closes it in the background.
pub trait OpenImage: Send + Sync + 'static {
    /// Returns a handle to the header object, which stays usable after the image is closed.
    fn header(&self) -> Arc<dyn Header>;

    /// Makes librbd re-read the header, unless it is unchanged since before the open or the last call. Also reads the
    /// settings of the journal, for [`Self::geometry`].
    fn refresh(&self) -> Boxed<'_, Result<(), Error>>;

    /// Acquires the exclusive lock. Fails with EROFS if its holder refuses to release it, and with EINVAL once the
    /// watch of an unresponsive holder has expired.
    fn lock_acquire(&self) -> Boxed<'_, Result<(), Error>>;

    /// Asks the OSD whether this handle holds the exclusive lock. The future keeps the image open. A denial can be
    /// wrong after an outage, so an owner uses `lock::is_held`.
    fn is_lock_owner(&self) -> Boxed<'static, Result<bool, Error>>;

    /// Releases the exclusive lock once no I/O is in flight.
    fn lock_release(&self) -> Boxed<'_, Result<(), Error>>;

    /// Closes the image. Waits for in-flight I/O and for all its backends to be dropped.
    fn close(self: Box<Self>) -> Boxed<'static, Result<(), Error>>;

    /// Returns the image's size and layout.
    fn geometry(&self) -> Geometry;

    /// Returns the failure state left by an interrupted SANITIZE or FORMAT UNIT, if any.
    fn interrupted_erase(&self) -> Boxed<'_, Operation>;

    /// Subscribes to future changes of the image header.
    fn updates(&self) -> Box<dyn Updates>;

    /// Returns the backend for reads and writes on this image.
    fn backend(&self) -> Box<dyn Backend>;

    /// Returns a handle to the image's snapshots, which keeps the image open. The simulation has no snapshots.
    /// `control` is the daemon's control client.
    fn snapshots(&self, _control: &dyn RadosClient) -> Option<Box<dyn ImageSnapshots>> {
        None
    }
}

/// The snapshots of an image whose exclusive lock this daemon holds.
pub trait ImageSnapshots: Send + Sync + 'static {
    /// Creates a snapshot.
    fn create<'a>(&'a self, name: &'a str) -> Boxed<'a, Result<(), Error>>;

    /// Records for the image's mirrors that a group's snapshot was taken within its hold.
    fn record_held<'a>(&'a self, name: &'a str) -> Boxed<'a, Result<(), Error>>;

    /// Returns whether a write that is submitted once a snapshot is listed stays out of it, although `create` still runs.
    fn is_fixed_once_listed(&self) -> bool;

    /// Returns whether the image's header lists a snapshot. Works while librbd's threads are busy.
    fn is_listed<'a>(&'a self, name: &'a str) -> Boxed<'a, Result<bool, Error>>;

    /// Returns whether a snapshot has clones or is protected, or `None` if it does not exist.
    fn is_in_use<'a>(&'a self, name: &'a str) -> Boxed<'a, Result<Option<bool>, Error>>;

    /// Looks for clients that may be reading a snapshot. Returns the addresses of the image's watchers, and whether a
    /// client outside LUS has read the image recently.
    fn readers<'a>(&'a self, name: &'a str) -> Boxed<'a, Result<(Vec<String>, bool), Error>>;

    /// Removes a snapshot if it exists, and finishes the removals that a failover has interrupted. Returns the reason if
    /// the snapshot must stay for rbd-mirror.
    fn remove<'a>(&'a self, name: &'a str) -> Boxed<'a, Result<Option<lusd_safeguards::MirrorWait>, Error>>;

    /// Returns the reason if a snapshot must stay for rbd-mirror.
    fn mirror_wait<'a>(
        &'a self,
        name: &'a str,
    ) -> Boxed<'a, Result<Option<lusd_safeguards::MirrorWait>, Error>>;

    /// Returns a task that stamps the snapshots of a mirrored image, and calls `on_unsafe_journal` with a description if the
    /// image's journal can tear a sector. The task keeps the image open.
    fn watch_mirror(&self, _on_unsafe_journal: Box<dyn FnOnce(String) + Send>) -> Option<Boxed<'static, ()>> {
        None
    }

    /// Tells after each snapshot by any client why this daemon has refused it.
    fn refusals(&self) -> Option<tokio::sync::watch::Receiver<Option<lusd_ceph::SnapshotRefusal>>>;

    /// Asks the OSD whether this daemon still holds the exclusive lock.
    fn is_lock_owner(&self) -> Boxed<'_, Result<bool, Error>>;
}

/// An image's header object, which carries its lock and watches.
pub trait Header: Send + Sync + 'static {
    /// Lists the holders of the exclusive lock.
    fn lockers(&self) -> Boxed<'_, Result<Vec<LockHolder>, Error>>;

    /// Lists the addresses of the clients that have the image open, in RADOS's format.
    fn watchers(&self) -> Boxed<'_, Result<Vec<String>, Error>>;

    /// Asks the holder of the exclusive lock to release it. Returns false if it refuses or does not answer.
    fn request_lock(&self) -> Boxed<'_, Result<bool, Error>>;

    /// Breaks a lock without fencing its holder.
    fn break_lock<'a>(&'a self, locker: &'a LockHolder) -> Boxed<'a, Result<(), Error>>;

    /// Returns whether the image still has the feature exclusive-lock.
    fn has_lock_feature(&self) -> Boxed<'_, Result<bool, Error>> {
        Box::pin(std::future::ready(Ok(true)))
    }

    /// Reads the notes that owners have left in the header.
    fn notes(&self) -> Boxed<'_, Result<OwnerNotes, Error>>;

    /// Sets a note.
    fn set_note<'a>(&'a self, note: OwnerNote, value: &'a str) -> Boxed<'a, Result<(), Error>>;

    /// Removes a note if it still has `value`.
    fn remove_note<'a>(&'a self, note: OwnerNote, value: &'a str) -> Boxed<'a, Result<(), Error>>;

    /// Repairs the object map if a rollback may have been interrupted. Returns the number of objects that it lacked.
    fn repair_rollback(&self) -> Boxed<'_, Result<u64, Error>> {
        Box::pin(std::future::ready(Ok(0)))
    }

    /// Repairs the object map if the image has been flattened. Returns the number of objects that it lacked.
    fn repair_flatten(&self) -> Boxed<'_, Result<u64, Error>> {
        Box::pin(std::future::ready(Ok(0)))
    }

    /// Creates the objects of a clone that its object map lists although their copy-up was interrupted.
    fn finish_copy_ups(&self) -> Boxed<'_, Result<(), Error>> {
        Box::pin(std::future::ready(Ok(())))
    }

    /// Returns the ids of the image's ancestors at the time it was opened.
    fn ancestors(&self) -> Vec<String> {
        Vec::new()
    }

    /// Returns a key that images share if they are in one pool, and were opened with the same chain of parents.
    fn lineage(&self) -> String {
        String::new()
    }

    /// Checks whether the image's parents, pools or options have changed since it was opened. Returns `None` if no
    /// check is needed: the image depends on no other image or pool, and its header has not changed.
    fn inspect(&self, _header_changed: bool) -> Option<Boxed<'static, Result<Inspection, Error>>> {
        None
    }
}

/// The result of [`Header::inspect`].
#[derive(Debug)]
pub struct Inspection {
    /// True if the image must be reopened, because its chain of parents has changed, or because a parent, pool or feature that it
    /// depends on is gone.
    pub is_stale: bool,
    /// True if the image should be reopened because its watch was lost. It is safe meanwhile, but slower.
    pub has_lost_watch: bool,
    /// True if the image is still a clone, that is, it has not been flattened.
    pub has_parent: bool,
    /// The error for an unsafe librbd option set on the image, which would keep the image from being opened again.
    pub unsafe_option: Option<Error>,
}

/// A subscription to changes of an image's header.
pub trait Updates: Send {
    /// Waits for the next change and returns the image size, or `None` once the image is closed. Cancel-safe.
    fn next(&mut self) -> Boxed<'_, Option<u64>>;
}
