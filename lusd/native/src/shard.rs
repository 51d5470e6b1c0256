//! The driver of one shard: routes each read to a connection, and follows the OSD map and the clock.

mod connection;
mod in_flight;
mod routes;
mod socket;
mod suspensions;
mod ticker;

use std::cell::{Cell, RefCell};
use std::collections::HashMap;
use std::collections::hash_map::Entry;
use std::rc::Rc;
use std::sync::Arc;

use lusd_block::shard::ShardContext;
use lusd_common::clock;
use lusd_rados::address::EntityAddress;
use lusd_rados::osd;
use lusd_rados::osdmap::Location;
use lusd_rados::pg::OsdId;
use tokio::sync::watch;

use self::connection::Connection;
use self::routes::Routes;
use self::ticker::Ticker;
use crate::counters::{Reason, ShardCounters};
use crate::service::{ClusterView, ObjectRead, Request, Service};

/// Size of the receive buffer that all connections of a shard share.
const STAGING_BYTES: usize = 128 << 10;
/// The shard's index forms the top bits of its transaction IDs, because all shards share one global ID.
const TID_SHARD_SHIFT: u32 = 56;

/// The data client's address, and the OSD.
type ConnectionKey = (EntityAddress, OsdId);

/// Returns an object's PG, its acting primary and the primary's shard, as a shard with this view would.
pub(crate) fn locate(
    view: Arc<ClusterView>,
    read: &ObjectRead<'_>,
    service: &Service,
) -> Result<(Location, (OsdId, Option<i8>)), Reason> {
    Routes::new(view).locate(read, service)
}

/// The native reads of one shard.
pub(crate) struct Driver {
    service: Arc<Service>,
    shard: ShardContext,
    /// `None` until the first monitor session works.
    routes: RefCell<Option<Routes>>,
    /// The newest epoch that an OSD has mentioned.
    osd_epoch: Cell<u32>,
    connections: RefCell<HashMap<ConnectionKey, Rc<RefCell<Connection>>>>,
    staging: RefCell<Box<[u8]>>,
    last_tid: Cell<u64>,
}

impl Driver {
    /// Creates the driver and starts its task on the calling shard.
    pub(crate) fn start(service: Arc<Service>, shard: ShardContext) -> Rc<Self> {
        let mut views = service.view.subscribe();
        let routes = views.borrow_and_update().clone().map(Routes::new);
        let driver = Rc::new(Self {
            last_tid: ((shard.index as u64) << TID_SHARD_SHIFT).into(),
            service,
            shard,
            routes: RefCell::new(routes),
            osd_epoch: Cell::new(0),
            connections: RefCell::default(),
            staging: RefCell::new(vec![0; STAGING_BYTES].into()),
        });
        tokio::task::spawn_local(driver.clone().run(views));
        driver
    }

    /// Sends a read, or returns the reason why it cannot be sent now.
    pub(crate) fn read(self: &Rc<Self>, read: &ObjectRead<'_>, request: Request) -> Result<(), Reason> {
        let mut routes = self.routes.borrow_mut();
        let routes = routes.as_mut().filter(|_| self.service.has_map()).ok_or(Reason::NoMap)?;
        self.service.clocks.check()?;
        if routes.epoch() < read.min_epoch.max(self.osd_epoch.get()) {
            return Err(Reason::OldMap);
        }
        let (location, (primary, shard)) = routes.locate(read, &self.service)?;
        let mut connections = self.connections.borrow_mut();
        let is_full = connections.len() >= self.service.connections_per_shard;
        let connection = match connections.entry((read.client.address, primary)) {
            Entry::Occupied(entry) => entry.into_mut(),
            Entry::Vacant(_) if is_full => return Err(Reason::Limit),
            Entry::Vacant(entry) => {
                let address = routes.view.map.osd_address(primary).ok_or(Reason::NoPrimary)?;
                entry.insert(Rc::new(RefCell::new(Connection::new(read.client, primary, address))))
            }
        };
        Connection::open_if_due(connection, self, &routes.view);
        self.last_tid.set(self.last_tid.get() + 1);
        let op = osd::Read {
            tid: self.last_tid.get(),
            epoch: routes.epoch(),
            pg: location.pg,
            shard,
            hash: location.hash,
            namespace: read.namespace,
            object: read.name,
            offset: read.offset,
            len: read.len,
        };
        connection.borrow_mut().send(&self.service, read, &op, request)
    }

    async fn run(self: Rc<Self>, mut views: watch::Receiver<Option<Arc<ClusterView>>>) {
        let mut ticker = Ticker::new();
        loop {
            tokio::select! {
                Ok(()) = views.changed() => {
                    let view = views.borrow_and_update().clone();
                    self.change_view(view);
                }
                () = ticker.tick() => self.tick(),
            }
        }
    }

    /// Switches to a new view. An OSD silently drops reads that the new map sends elsewhere, so those go to librbd.
    fn change_view(&self, view: Option<Arc<ClusterView>>) {
        // Without a monitor session the reads in flight stay valid, and so does the map that they were sent with.
        let Some(view) = view else { return };
        let Some(old) = self.routes.replace(Some(Routes::new(view.clone()))) else { return };
        self.connections.borrow_mut().retain(|_, connection| {
            let mut connection = connection.borrow_mut();
            if !connection.fits(&view) {
                connection.close(self, Reason::PgChanged);
                return false;
            }
            connection.follow_map(self, &old.view.map, &view.map);
            true
        });
    }

    fn tick(&self) {
        let now = clock::now();
        let mut established = 0;
        self.connections.borrow_mut().retain(|_, connection| {
            let mut connection = connection.borrow_mut();
            let is_enabled = self.service.is_enabled();
            if !is_enabled || connection.is_unused(now) {
                connection.close(self, if is_enabled { Reason::ConnectionLost } else { Reason::Disabled });
                return false;
            }
            connection.check_timeouts(self, now);
            established += usize::from(connection.is_established());
            true
        });
        self.counters().set_connections(established);
    }

    fn counters(&self) -> &ShardCounters {
        &self.service.counters[self.shard.index]
    }

    /// Hands a read that was sent natively to librbd.
    fn fall_back(&self, request: &Request, reason: Reason) {
        self.counters().count_librbd(reason);
        request.requester.fall_back(&self.shard.queue, request, reason);
    }

    /// Stops native reads until this shard's map is as new as an OSD's.
    fn note_osd_epoch(&self, epoch: u32) {
        self.osd_epoch.set(self.osd_epoch.get().max(epoch));
    }
}
