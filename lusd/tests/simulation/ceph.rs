//! Implements the Ceph interfaces of `lusd_control::owner` (clients, fencing, images) on the simulated RADOS. Important
//! calls have a named step before and after them, at which a fault can crash or pause the daemon.
//!
//! If a run disables a safety rule for fences, locks or addresses, this module imitates a daemon without that rule.

use std::collections::HashMap;
use std::future::Future;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::SeqCst;
use std::time::Duration;

use lus_map::{ClientAddr, Lu, MAP_OBJECT};
use lus_map_store::Boxed;
use lusd_block::backend::Backend;
use lusd_block::backend::null::Null;
use lusd_ceph::{Errno, Error, OwnerNote, OwnerNotes};
use lusd_control::describe::Geometry;
use lusd_control::owner::steps::{ImageFacts, LockHolder};
use lusd_control::rados::clients::{ClientError, DataClient};
use lusd_control::rados::images::ImageUnavailable;
use lusd_control::rados::{BlocklistExpiry, Header, OpenImage, Opened, PingReply, RadosClient, Updates};
use lusd_control::watchdog::cpu_waits::CpuWaits;
use lusd_scsi::Operation;
use tokio::sync::Notify;
use tokio::task::JoinHandle;
use tokio::time::sleep;

use crate::image::{Image, Locker, header};
use crate::objects::error;
use crate::oracle::Oracle;
use crate::process::Process;
use crate::rados::{Client, Rados, Reply};
use crate::rules::Rule;
use crate::world::{Node, lu_index};

/// The blocklist expiry if [`Rule::LongExpiry`] is disabled. This is Ceph's default.
const EXPIRE_SHORT: Duration = Duration::from_secs(3600);

const GEOMETRY: Geometry = Geometry {
    size: 1 << 30,
    object_size: 4 << 20,
    data_pool: None,
    rate_limit: None,
    journal_entry_bytes: None,
};
/// The LU whose image has so many objects that daemons open it in a client for large images.
pub(crate) const LARGE_LU: usize = 2;

fn geometry(lu: usize) -> Geometry {
    if lu == LARGE_LU { Geometry { size: 64 << 40, ..GEOMETRY } } else { GEOMETRY }
}

/// One daemon process's handle to the simulated RADOS.
#[derive(Clone)]
pub(crate) struct SimRados {
    pub(crate) rados: Arc<Rados>,
    pub(crate) oracle: Arc<Oracle>,
    pub(crate) node: Arc<Node>,
    pub(crate) process: Arc<Process>,
}

impl SimRados {
    pub(crate) fn client(&self, client: Client) -> DataClient {
        let addr = client.addr.parse().expect("an address");
        Arc::new(SimClient { env: self.clone(), client, addr })
    }

    fn is_disabled(&self, rule: Rule) -> bool {
        self.rados.sim.is_disabled(rule)
    }

    async fn reach_step(&self, step: &'static str) {
        self.process.wait_until_running().await;
        self.rados.sim.note(|| format!("{}: {step}", self.process.name));
        if self.node.reached(step) {
            self.process.wait_until_running().await;
        }
    }

    /// Runs `op` between two fault injection steps, named `before` and `after`, at which the daemon may be crashed or
    /// paused.
    async fn step<T>(
        &self,
        [before, after]: [&'static str; 2],
        op: impl Future<Output = Reply<T>>,
    ) -> Result<T, Error> {
        self.reach_step(before).await;
        let reply = op.await;
        self.reach_step(after).await;
        reply.map_err(|errno| error(before, "image", errno))
    }

    /// Runs `op` without fault injection steps.
    async fn query<T>(&self, op: impl Future<Output = Reply<T>>) -> Result<T, Error> {
        self.process.wait_until_running().await;
        let reply = op.await;
        self.process.wait_until_running().await;
        reply.map_err(|errno| error("ask", "image", errno))
    }
}

impl lusd_control::rados::Rados for SimRados {
    fn connect(&self) -> Boxed<'_, Result<DataClient, ClientError>> {
        Box::pin(async {
            self.reach_step("connect").await;
            let client = self.rados.client(&self.process, &self.node.ip);
            sleep(self.rados.sim.ms(10..=40)).await;
            self.reach_step("connected").await;
            Ok(self.client(client))
        })
    }

    fn spawn(&self, task: Boxed<'static, ()>) -> JoinHandle<()> {
        self.process.run(task)
    }

    fn cpu_waits(&self) -> CpuWaits {
        let is_starved = self.process.machine.is_starved.load(SeqCst);
        is_starved.then(|| (0, self.rados.sim.now())).into_iter().collect()
    }
}

struct SimClient {
    env: SimRados,
    client: Client,
    addr: ClientAddr,
}

impl SimClient {
    /// Returns the address to blocklist when the daemon fences `addr`: normally `addr` itself. If the run disables a
    /// safety rule for fencing, the result may be the current lock holder's address, or `None` to skip the fence.
    fn fence_target(&self, addr: &str) -> Option<String> {
        let env = &self.env;
        if env.is_disabled(Rule::FenceFirst) {
            let mut state = env.rados.state();
            for (lu, locker) in state.locks_of(addr) {
                env.oracle.lock_broken(&state, lu, &locker);
                state.images[lu].lock = None;
            }
        }
        let own = || addr.starts_with(&format!("{}:", env.node.ip));
        let named = env.oracle.held_by(addr);
        let is_skipped = env.is_disabled(Rule::Fence)
            || env.is_disabled(Rule::FenceBeforeRemoval) && own()
            || env.is_disabled(Rule::FenceIfUnlocked)
                && !named.is_empty()
                && env.rados.state().locks_of(addr).is_empty();
        let holder = named.into_iter().find_map(|lu| env.rados.state().images[lu].lock.clone());
        match holder {
            _ if is_skipped => None,
            Some(holder) if env.is_disabled(Rule::FenceRecordedHolder) => Some(holder.addr),
            _ => Some(addr.to_owned()),
        }
    }
}

impl RadosClient for SimClient {
    fn addr(&self) -> &ClientAddr {
        &self.addr
    }

    fn ping(&self, _: &str) -> Boxed<'static, PingReply> {
        let stat = self.client.submit(MAP_OBJECT, |_| Ok(()));
        Box::pin(async {
            if stat.await == Err(Errno::ESHUTDOWN) { PingReply::Fenced } else { PingReply::Answered }
        })
    }

    fn ping_callbacks(&self, _: &str) -> Boxed<'static, ()> {
        let callbacks = self.env.rados.state().callbacks(&self.client.addr);
        Box::pin(async move { callbacks.pass().await })
    }

    fn replies(&self) -> u64 {
        self.env.rados.state().replies(&self.client.addr)
    }

    fn wait_for_latest_osdmap(&self) -> Boxed<'_, Result<(), Error>> {
        Box::pin(self.env.step(["osdmap", "osdmap seen"], async {
            if !self.env.is_disabled(Rule::MapAwaited) {
                self.client.wait_for_latest_osdmap().await;
            }
            Ok(())
        }))
    }

    fn osdmap_epoch(&self) -> Boxed<'_, Result<u64, Error>> {
        Box::pin(self.env.query(async { Ok(self.client.osd_epoch().await) }))
    }

    fn blocklist_add<'a>(
        &'a self,
        client: &'a lusd_ceph::ClientAddr,
        expire: Duration,
    ) -> Boxed<'a, Result<(), Error>> {
        let expire = if self.env.is_disabled(Rule::LongExpiry) { EXPIRE_SHORT } else { expire };
        Box::pin(self.env.step(["fence", "fenced"], async move {
            if let Some(addr) = self.fence_target(&client.to_string()) {
                self.client.blocklist_add(&addr, expire).await;
            }
            Ok(())
        }))
    }

    fn blocklist(&self) -> Boxed<'_, Result<HashMap<ClientAddr, BlocklistExpiry>, Error>> {
        Box::pin(async {
            let mut listed = self.env.query(async { Ok(self.client.blocklist().await) }).await?;
            let mut fake_entry = |addr: &str| {
                let addr = addr.parse().expect("an address");
                listed.insert(addr, BlocklistExpiry { until: String::new(), for_good: true });
            };
            if self.env.is_disabled(Rule::FenceReleasingOwner) {
                self.env.oracle.live_data_clients().iter().for_each(|addr| fake_entry(addr.as_str()));
            }
            if self.env.is_disabled(Rule::ForeignLeftAlone) {
                self.env.oracle.foreign().iter().for_each(|addr| fake_entry(addr));
            }
            Ok(listed)
        })
    }

    fn read_geometry(&self, lu: &Arc<Lu>) -> Boxed<'static, Result<Geometry, Error>> {
        let (env, client, lu) = (self.env.clone(), self.client.clone(), lu_index(&lu.id));
        Box::pin(async move { env.query(client.submit(header(lu), move |_| Ok(geometry(lu)))).await })
    }

    fn ping_destination<'a>(&'a self, _: &'a lus_map::Migration) -> Boxed<'a, ()> {
        Box::pin(async {
            while self.env.rados.state().is_destination_stalled {
                sleep(Duration::from_millis(100)).await;
            }
        })
    }

    fn lockers<'a>(&'a self, lu: &'a Lu) -> Boxed<'a, Result<Vec<LockHolder>, Error>> {
        let lu = lu_index(&lu.id);
        Box::pin(async move {
            let lock = self.client.submit(header(lu), move |state| Ok(state.images[lu].lock.clone()));
            Ok(self.env.query(lock).await?.map(lock_holder).into_iter().collect())
        })
    }

    fn open<'a>(&'a self, lu: &'a Lu) -> Boxed<'a, Result<Result<Opened, ImageUnavailable>, Error>> {
        Box::pin(async {
            if self.env.rados.state().hung_opens.contains(&*self.client.addr) {
                std::future::pending::<()>().await;
            }
            if let Some(daemon) = self.env.node.daemon() {
                crate::crashes::reach(&daemon, &self.client, crate::crashes::Call::Open, lu_index(&lu.id))
                    .await;
            }
            let open = Image::open(&self.client, &self.env.oracle, lu_index(&lu.id));
            let image = self.env.step(["open", "opened"], open).await?;
            let facts = ImageFacts { exclusive_lock: true, non_primary: false, same_image: true };
            let image = Box::new(SimImage { env: self.env.clone(), image, closed: AtomicBool::new(false) });
            Ok(Ok(Opened { image, facts }))
        })
    }

    fn shutdown(self: Arc<Self>) -> Boxed<'static, ()> {
        Box::pin(async move { self.client.shutdown().await })
    }
}

struct SimImage {
    env: SimRados,
    image: Arc<Image>,
    closed: AtomicBool,
}

impl Drop for SimImage {
    fn drop(&mut self) {
        // If a live process drops the image without closing it, close it in a background task.
        if !self.closed.load(SeqCst) && !self.env.process.is_dead() {
            drop(self.env.process.run(Box::pin(self.image.clone().close())));
        }
    }
}

impl OpenImage for SimImage {
    fn header(&self) -> Arc<dyn Header> {
        Arc::new(SimHeader { env: self.env.clone(), image: self.image.clone() })
    }

    fn refresh(&self) -> Boxed<'_, Result<(), Error>> {
        // A simulated image has no metadata that could change.
        Box::pin(std::future::ready(Ok(())))
    }

    fn lock_acquire(&self) -> Boxed<'_, Result<(), Error>> {
        Box::pin(self.env.step(["acquire", "acquired"], self.image.lock_acquire()))
    }

    fn is_lock_owner(&self) -> Boxed<'static, Result<bool, Error>> {
        let (env, image) = (self.env.clone(), self.image.clone());
        Box::pin(async move {
            let verifies = !env.is_disabled(Rule::OwnershipChecked);
            let owner = async { if verifies { image.is_lock_owner().await } else { Ok(true) } };
            env.step(["owner?", "owner"], owner).await
        })
    }

    fn lock_release(&self) -> Boxed<'_, Result<(), Error>> {
        Box::pin(self.env.step(["unlock", "unlocked"], self.image.lock_release()))
    }

    fn close(self: Box<Self>) -> Boxed<'static, Result<(), Error>> {
        self.closed.store(true, SeqCst);
        let (env, image) = (self.env.clone(), self.image.clone());
        Box::pin(async move {
            let close = async {
                image.close().await;
                Ok(())
            };
            env.step(["close", "closed"], close).await
        })
    }

    fn geometry(&self) -> Geometry {
        geometry(self.image.lu)
    }

    fn interrupted_erase(&self) -> Boxed<'_, Operation> {
        Box::pin(std::future::ready(Operation::None))
    }

    fn updates(&self) -> Box<dyn Updates> {
        Box::new(SimUpdates(self.image.updates.clone(), self.geometry().size))
    }

    /// Makes the simulated target send the LU's I/O directly to this image. That I/O bypasses `Backend`, so the
    /// returned `Null` back end is only a placeholder.
    fn backend(&self) -> Box<dyn Backend> {
        if let Some(daemon) = self.env.node.daemon() {
            daemon.served_images[self.image.lu].put(self.image.clone());
        }
        self.env.oracle.serves_through(&self.image);
        Box::new(Null)
    }
}

struct SimUpdates(Arc<Notify>, u64);

impl Updates for SimUpdates {
    fn next(&mut self) -> Boxed<'_, Option<u64>> {
        Box::pin(async {
            self.0.notified().await;
            Some(self.1)
        })
    }
}

fn lock_holder(locker: Locker) -> LockHolder {
    LockHolder { client: locker.client, cookie: locker.cookie, addr: locker.addr.parse().ok() }
}

struct SimHeader {
    env: SimRados,
    image: Arc<Image>,
}

impl Header for SimHeader {
    fn ancestors(&self) -> Vec<String> {
        Vec::from_iter(self.env.rados.state().images[self.image.lu].is_clone.then(|| "parent".to_owned()))
    }

    fn lockers(&self) -> Boxed<'_, Result<Vec<LockHolder>, Error>> {
        Box::pin(async {
            Ok(self.env.query(self.image.list_lockers()).await?.map(lock_holder).into_iter().collect())
        })
    }

    fn watchers(&self) -> Boxed<'_, Result<Vec<String>, Error>> {
        Box::pin(self.env.query(self.image.list_watchers()))
    }

    fn notes(&self) -> Boxed<'_, Result<OwnerNotes, Error>> {
        Box::pin(std::future::ready(Ok(self.env.rados.state().images[self.image.lu].notes.clone())))
    }

    fn set_note<'a>(&'a self, note: OwnerNote, value: &'a str) -> Boxed<'a, Result<(), Error>> {
        Box::pin(self.env.query(self.image.set_note(note, value.to_owned())))
    }

    fn remove_note<'a>(&'a self, note: OwnerNote, value: &'a str) -> Boxed<'a, Result<(), Error>> {
        self.env.rados.state().images[self.image.lu].notes.0.retain(|it| it.0 != note || it.1 != value);
        Box::pin(std::future::ready(Ok(())))
    }

    fn repair_rollback(&self) -> Boxed<'_, Result<u64, Error>> {
        let objects = std::mem::take(&mut self.env.rados.state().images[self.image.lu].unlisted_objects);
        Box::pin(std::future::ready(Ok(objects)))
    }

    fn request_lock(&self) -> Boxed<'_, Result<bool, Error>> {
        Box::pin(self.env.query(self.image.request_lock()))
    }

    fn break_lock<'a>(&'a self, locker: &'a LockHolder) -> Boxed<'a, Result<(), Error>> {
        Box::pin(self.env.step(["break", "broken"], async {
            let addr = locker.addr.as_ref().ok_or(Errno::ENOENT)?.to_string();
            let found = Locker { client: locker.client.clone(), cookie: locker.cookie.clone(), addr };
            self.image.break_lock(&found).await
        }))
    }
}
