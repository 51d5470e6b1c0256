//! The RADOS clients through which this daemon opens images. Each LU always uses the same client, so fencing a client
//! affects only the LUs on it. An LU whose image may hang a client gets a [dedicated](DataClients::dedicate)
//! one, and [large images](DataClients::assign_large) share clients only with each other.
//!
//! Invariant: a client's address is recorded in the map before the client opens any image read-write.

use std::collections::{BTreeMap, BTreeSet, HashMap, HashSet};
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use lus_map::{ClientAddr, Epoch, InstanceKey, LuId, change};
use lus_map_store::{MapStore, StoreError};
use parking_lot::{Mutex, MutexGuard};
use tokio::sync::{Notify, OnceCell};
use tokio::time::Instant;
use tracing::{info, warn};

use super::fencer::{FenceError, Fencer};
use super::{Rados, RadosClient};

/// Why one of this daemon's RADOS clients could not be replaced by a new one.
#[derive(Debug, thiserror::Error)]
pub enum ClientError {
    /// The new client cannot connect.
    #[error(transparent)]
    Ceph(#[from] lusd_ceph::Error),
    /// The new client's address is not valid for the map.
    #[error(transparent)]
    Address(#[from] lus_map::InvalidName),
    /// The new client's address cannot be recorded in the map.
    #[error(transparent)]
    Store(#[from] StoreError),
    /// The old client cannot be fenced.
    #[error(transparent)]
    Fence(#[from] FenceError),
}

/// A shared handle to a RADOS client.
pub type DataClient = Arc<dyn RadosClient>;

struct Slot {
    current: Mutex<DataClient>,
    /// Notified when the RADOS client in this slot is replaced. The waiting LU tasks are woken in FIFO order.
    replaced: Notify,
    replacing: tokio::sync::Mutex<()>,
}

impl Slot {
    fn new(client: DataClient) -> Arc<Self> {
        Arc::new(Self {
            current: Mutex::new(client),
            replaced: Notify::new(),
            replacing: tokio::sync::Mutex::default(),
        })
    }

    fn lock(&self) -> MutexGuard<'_, DataClient> {
        self.current.lock()
    }

    fn current(&self) -> DataClient {
        self.lock().clone()
    }
}

/// Tracks the RADOS client of an LU across replacements.
pub struct ClientWatch {
    slot: Arc<Slot>,
    seen: ClientAddr,
}

impl ClientWatch {
    /// Returns the LU's current RADOS client, and remembers it so that `changed` waits for the next replacement.
    pub fn current(&mut self) -> DataClient {
        let current = self.slot.current();
        self.seen.clone_from(current.addr());
        current
    }

    /// Returns the address of the RADOS client that `current` or `changed` last observed.
    pub fn seen(&self) -> &ClientAddr {
        &self.seen
    }

    /// Waits until the LU's RADOS client has been replaced since this handle last observed it. Cancel-safe.
    pub async fn changed(&mut self) {
        loop {
            let mut replaced = pin!(self.slot.replaced.notified());
            replaced.as_mut().enable();
            let current = self.slot.current();
            if *current.addr() != self.seen {
                self.seen.clone_from(current.addr());
                return;
            }
            replaced.await;
        }
    }
}

/// The daemon's RADOS clients for image I/O, and the assignment of LUs to them.
pub struct DataClients {
    rados: Arc<dyn Rados>,
    instance: InstanceKey,
    store: MapStore,
    fencer: Arc<Fencer>,
    slots: Vec<Arc<Slot>>,
    /// The counterpart of each slot for large images, connected on demand.
    large_slots: Vec<OnceCell<Arc<Slot>>>,
    large: Mutex<HashSet<LuId>>,
    dedicated: Mutex<BTreeMap<LuId, Arc<Slot>>>,
    /// The LUs whose images have opened in their dedicated clients.
    opened: Mutex<HashSet<LuId>>,
    /// The LUs whose images librbd is opening or locking, with the client and the time of the call.
    opening: Mutex<HashMap<LuId, (ClientAddr, Instant)>>,
    /// The shared clients that were reported as blocklisted and await their replacement.
    fenced: Mutex<BTreeSet<ClientAddr>>,
    fence_reported: Notify,
}

/// A guard that records that librbd is opening or locking an LU's image, until the guard is dropped.
pub struct Opening<'a> {
    clients: &'a DataClients,
    lu: LuId,
}

impl Drop for Opening<'_> {
    fn drop(&mut self) {
        locked(&self.clients.opening).remove(&self.lu);
    }
}

fn locked<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock()
}

impl DataClients {
    /// Creates the set from RADOS clients whose addresses the map already lists for the daemon `instance`.
    ///
    /// # Panics
    /// Panics if `clients` is empty.
    pub fn new(
        rados: Arc<dyn Rados>,
        instance: InstanceKey,
        store: MapStore,
        fencer: Arc<Fencer>,
        clients: Vec<DataClient>,
    ) -> Self {
        assert!(!clients.is_empty(), "at least one client for images");
        let slot = |client: DataClient| {
            fencer.protect(client.addr().clone());
            Slot::new(client)
        };
        let large_slots = clients.iter().map(|_| OnceCell::new()).collect();
        let slots = clients.into_iter().map(slot).collect();
        Self {
            rados,
            instance,
            store,
            fencer,
            slots,
            large_slots,
            large: Mutex::default(),
            dedicated: Mutex::default(),
            opened: Mutex::default(),
            opening: Mutex::default(),
            fenced: Mutex::default(),
            fence_reported: Notify::new(),
        }
    }

    fn index(&self, lu: &LuId) -> usize {
        (lu.0.as_u128() % self.slots.len() as u128) as usize
    }

    fn slot(&self, lu: &LuId) -> Arc<Slot> {
        let at = self.index(lu);
        let large = self.large_slots[at].get().filter(|_| locked(&self.large).contains(lu));
        locked(&self.dedicated).get(lu).or(large).unwrap_or(&self.slots[at]).clone()
    }

    fn shared_slots(&self) -> Vec<&Arc<Slot>> {
        self.slots.iter().chain(self.large_slots.iter().filter_map(OnceCell::get)).collect()
    }

    /// Assigns `lu` to a client for large images until the daemon restarts. For each snapshot, librbd walks the whole
    /// object map on the thread that completes the I/O of all images of the client.
    ///
    /// # Errors
    /// [`ClientError`]. The LU then keeps its client.
    pub async fn assign_large(&self, lu: &LuId) -> Result<(), ClientError> {
        let connect = || async { self.connect().await.map(Slot::new) };
        self.large_slots[self.index(lu)].get_or_try_init(connect).await?;
        locked(&self.large).insert(*lu);
        Ok(())
    }

    /// Whether `addr` is one of the current clients for large images.
    pub fn is_for_large_images(&self, addr: &ClientAddr) -> bool {
        let dedicated = locked(&self.dedicated).clone();
        let dedicated =
            dedicated.iter().filter(|(lu, _)| locked(&self.large).contains(lu)).map(|(_, slot)| slot);
        self.large_slots
            .iter()
            .filter_map(OnceCell::get)
            .chain(dedicated)
            .any(|slot| slot.lock().addr() == addr)
    }

    /// Gives `lu` a dedicated RADOS client until the daemon restarts, unless it has one. The watchdog ignores that
    /// client until [`set_opened`](Self::set_opened).
    ///
    /// # Errors
    /// [`ClientError`].
    pub async fn dedicate(&self, lu: &LuId) -> Result<(), ClientError> {
        locked(&self.opened).remove(lu);
        if !self.has_dedicated(lu) {
            let slot = Slot::new(self.connect().await?);
            locked(&self.dedicated).insert(*lu, slot);
        }
        Ok(())
    }

    /// Notes that the image of `lu` has opened in its dedicated client, so that a later hang is no longer expected.
    pub fn set_opened(&self, lu: &LuId) {
        locked(&self.opened).insert(*lu);
    }

    /// Whether `lu` has a RADOS client that it shares with no other LU.
    pub fn has_dedicated(&self, lu: &LuId) -> bool {
        locked(&self.dedicated).contains_key(lu)
    }

    /// Notes that librbd is opening or locking the image of `lu` in `client`.
    pub fn opening(&self, lu: &LuId, client: &ClientAddr) -> Opening<'_> {
        locked(&self.opening).insert(*lu, (client.clone(), Instant::now()));
        Opening { clients: self, lu: *lu }
    }

    /// Returns how long librbd has been opening or locking the image of `lu`, if such a call is in progress.
    pub fn opening_for(&self, lu: &LuId) -> Option<Duration> {
        locked(&self.opening).get(lu).map(|(_, since)| since.elapsed())
    }

    /// Returns the LUs whose images librbd is currently opening or locking in `client`.
    pub fn opening_in(&self, client: &ClientAddr) -> Vec<LuId> {
        locked(&self.opening).iter().filter(|(_, (addr, _))| addr == client).map(|(lu, _)| *lu).collect()
    }

    /// Connects a new RADOS client and records its address in the map.
    async fn connect(&self) -> Result<DataClient, ClientError> {
        let client = self.rados.connect().await?;
        let (id, up_from): (_, Epoch) = (&self.instance.id, self.instance.up_from);
        let addrs = [client.addr().clone()];
        // Mark the client as in use before recording it in the map: this daemon fences each of its recorded clients
        // that is not in use.
        self.fencer.protect(client.addr().clone());
        let recorded = self
            .store
            .update(|map, origin| change::daemon::add_data_addrs(map, origin, (id, up_from), &addrs))
            .await;
        if let Err(error) = recorded {
            self.fencer.unprotect(client.addr());
            return Err(error.into());
        }
        Ok(client)
    }

    /// Returns a handle that gives the current RADOS client of `lu`, even after that client is replaced.
    pub fn watch(&self, lu: &LuId) -> ClientWatch {
        let slot = self.slot(lu);
        let seen = slot.lock().addr().clone();
        ClientWatch { slot, seen }
    }

    /// Returns the RADOS clients that LUs currently share. Clients dedicated to a single LU are not included.
    pub fn current(&self) -> Vec<DataClient> {
        self.shared_slots().into_iter().map(|slot| slot.current()).collect()
    }

    /// Returns the RADOS clients that must not hang: the shared ones, and the dedicated ones whose images have opened.
    pub fn watched(&self) -> Vec<DataClient> {
        let dedicated = locked(&self.dedicated).clone();
        let opened = dedicated.iter().filter(|(lu, _)| locked(&self.opened).contains(lu));
        self.current().into_iter().chain(opened.map(|(_, slot)| slot.current())).collect()
    }

    /// Replaces the RADOS client of `lu`, whose address is `dead`: connects a new client, records it in the map, and
    /// fences the old one so that none of its I/O can take effect. Does nothing if that client was already replaced.
    ///
    /// # Errors
    /// [`ClientError`]. The old client then either stays in use or is fenced later by [`fences`](crate::map::fences).
    pub async fn replace(&self, lu: &LuId, dead: &ClientAddr) -> Result<(), ClientError> {
        self.replace_in(&self.slot(lu), dead).await
    }

    /// Has [`replace_fenced`](Self::replace_fenced) replace the shared client `addr`, which is blocklisted.
    pub fn report_fenced(&self, addr: &ClientAddr) {
        locked(&self.fenced).insert(addr.clone());
        self.fence_reported.notify_one();
    }

    /// Replaces each client that is reported as blocklisted, until the future is dropped.
    ///
    /// No LU notices the fence of a client without open images, as after a handover in which the lock was released too
    /// slowly. That client would fail every probe, and delay the next takeover.
    pub async fn replace_fenced(self: Arc<Self>) {
        loop {
            self.fence_reported.notified().await;
            let fenced = std::mem::take(&mut *locked(&self.fenced));
            for slot in self.shared_slots() {
                let addr = slot.lock().addr().clone();
                if fenced.contains(&addr)
                    && let Err(error) = self.replace_in(slot, &addr).await
                {
                    warn!(%error, client = %addr, "cannot replace the RADOS client yet");
                }
            }
        }
    }

    async fn replace_in(&self, slot: &Slot, dead: &ClientAddr) -> Result<(), ClientError> {
        let _guard = slot.replacing.lock().await;
        if slot.lock().addr() != dead {
            return Ok(());
        }
        let client = self.connect().await?;
        info!(old = %dead, new = %client.addr(), "replaced the RADOS client for images");
        self.fencer.unprotect(dead);
        *slot.lock() = client;
        slot.replaced.notify_waiters();
        // The other LUs that used the old client notice the replacement by themselves. Blocklisting the old client
        // guarantees that they can no longer write through it.
        let fenced = self.fencer.fence(dead).await?;
        let gone = [fenced.addr];
        let noted = self
            .store
            .update(|map, origin| change::daemon::fenced(map, origin, &gone, fenced.osd_epoch))
            .await;
        if let Err(error) = noted {
            warn!(%error, client = %dead, "cannot record the fence in the map yet");
        }
        Ok(())
    }

    /// Shuts down all clients. Each shutdown completes once that client's last image is closed.
    pub async fn shutdown(self) {
        let dedicated = self.dedicated.into_inner();
        let large: Vec<_> = self.large_slots.into_iter().filter_map(OnceCell::into_inner).collect();
        for slot in self.slots.into_iter().chain(large).chain(dedicated.into_values()) {
            let client = slot.current();
            drop(slot);
            client.shutdown().await;
        }
    }
}
