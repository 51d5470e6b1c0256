//! NVMe/TCP. The fixture `Fabric` is three daemons with one subsystem, and the host is that of `lus-load`.

mod access;
mod admin;
mod authentication;
mod bounds;
mod commands;
mod containment;
mod controller;
mod copy;
mod full_pool;
mod host;
mod malformed;
mod other_hosts;
mod reservations;
mod silence;
mod stale;
mod tls;
mod tunnel;
mod waiting;

use std::net::{SocketAddr, TcpStream};
use std::sync::Arc;
use std::time::Duration;

use lus_load::nvme::connection::{ADMIN_DEPTH, Connection, Parameters};
use lus_load::wire::Digests;
use lus_map::tls::Psk;
use lusd::data_path::Limits;
use lusd_block::lu::Unit;
use lusd_block::stale::limits::STALL_BOUND;
use lusd_tasks::view::{NamespaceView, Portal, SubsystemView, TargetView, View};

use self::host::{Host, write};
use crate::clock;
use crate::forwarding::Cluster;
use crate::gateway::{TEST_TIMEOUT, limits, lun};

const SUBSYSTEM: &str = "nqn.2026-11.io.lus:Disks";
const HOST: &str = "nqn.2026-11.io.lus:Host";
const OTHER_HOST: &str = "nqn.2026-11.io.lus:other";

/// The daemon that owns namespace 1 at the start, and one that forwards to it.
const OWNER: usize = 0;
const FORWARDER: usize = 1;

/// Parameters without digests, and with a keep-alive timeout that outlasts a test.
fn parameters(host: &str) -> Parameters {
    Parameters {
        host: host.to_owned(),
        subsystem: SUBSYSTEM.to_owned(),
        digests: Digests::default(),
        kato: Duration::from_secs(120),
    }
}

struct Fabric {
    cluster: Cluster,
    portals: Vec<SocketAddr>,
    /// For each namespace from id 1, its owner and its LU at each daemon.
    namespaces: Vec<(usize, Vec<Arc<Unit>>)>,
    /// If set, new connections use TLS with this key.
    psk: Option<Psk>,
    /// Whether the subsystem that is published next offers Copy.
    has_copy: bool,
}

impl Fabric {
    fn start() -> Self {
        Self::with_limits(|_| {})
    }

    /// Starts the daemons with two namespaces, of which the first can hang.
    fn with_limits(change: impl FnOnce(&mut Limits)) -> Self {
        let mut cluster = Cluster::start(&Limits { stall_bound: STALL_BOUND, ..limits() }.with(change));
        let portals = cluster.gateways.iter_mut().map(|gateway| gateway.listen_for_nvme()).collect();
        let namespaces = vec![(OWNER, cluster.units.clone()), (OWNER, cluster.add_disk(OWNER))];
        let fabric = Self { cluster, portals, namespaces, psk: None, has_copy: false };
        fabric.publish(|_| {});
        // A controller that is as old as the LUs' ownership needs a ping for its first write, and a younger one does
        // not. Without this step, chance would decide which one a test gets.
        clock::pass(clock::STEP);
        fabric
    }

    /// Publishes the subsystem for [`HOST`] and [`OTHER_HOST`] at every daemon, as modified by `change`.
    fn publish(&self, change: impl Fn(&mut TargetView)) {
        for (daemon, gateway) in self.cluster.gateways.iter().enumerate() {
            let mut target =
                TargetView { hosts: [HOST, OTHER_HOST].map(str::to_owned).into(), ..TargetView::default() };
            let mut subsystem = SubsystemView { has_copy: self.has_copy, ..SubsystemView::default() };
            for ((owner, units), id) in self.namespaces.iter().zip(1..) {
                let namespace =
                    NamespaceView { uuid: *units[daemon].id.0.as_bytes(), ana_group: *owner as u16 + 1 };
                subsystem.namespaces.insert(lun(id), namespace);
                target.luns.insert(lun(id), units[daemon].clone());
            }
            target.subsystem = Some(subsystem);
            change(&mut target);
            gateway.service.tasks.publish(View {
                group_tag: daemon as u16 + 1,
                targets: [(SUBSYSTEM.to_owned(), target)].into(),
                nvme_portals: self
                    .portals
                    .iter()
                    .zip(1..)
                    .map(|(&address, group_tag)| Portal { address, group_tag })
                    .collect(),
                ..View::default()
            });
        }
    }

    /// Hands namespace 1 over to another daemon.
    fn move_to(&mut self, daemon: usize) {
        self.cluster.hand_over(std::mem::replace(&mut self.namespaces[0].0, daemon), daemon);
        self.publish(|_| {});
    }

    fn socket(&self, daemon: usize) -> TcpStream {
        let stream = self.plain_socket(daemon);
        match &self.psk {
            Some(psk) => tunnel::open(tunnel::handshake(stream, psk).unwrap()),
            None => stream,
        }
    }

    fn plain_socket(&self, daemon: usize) -> TcpStream {
        let stream = TcpStream::connect(self.portals[daemon]).unwrap();
        stream.set_nodelay(true).unwrap();
        stream.set_read_timeout(Some(TEST_TIMEOUT)).unwrap();
        stream.set_write_timeout(Some(TEST_TIMEOUT)).unwrap();
        stream
    }

    /// Opens a connection that has not sent a Connect yet.
    fn open(&self, daemon: usize) -> Connection {
        Connection::open(self.socket(daemon), Digests::default(), ADMIN_DEPTH).unwrap()
    }

    /// Connects a controller of [`HOST`].
    fn host(&self, daemon: usize) -> Host {
        Host::connect(self, daemon, parameters(HOST))
    }

    fn other_host(&self, daemon: usize) -> Host {
        Host::connect(self, daemon, parameters(OTHER_HOST))
    }

    /// Submits a write to block 0 that hangs in the back end, and returns its command id.
    fn hang_write(&self, host: &mut Host) -> u16 {
        self.cluster.hang.begin(0..4096);
        let id = host.submit(write(0, &[0xaa; 4096]));
        host.serve_until("the write hangs", |_| self.cluster.hang.count() == 1);
        id
    }

    /// Asserts that a write of `host` is kept from the back end until the hung write ends, and that its data remains.
    #[track_caller]
    fn assert_waits_for_hung_write(&self, host: &mut Host) {
        let id = host.submit(write(0, &[0xbb; 4096]));
        host.serve_for(Duration::from_millis(300));
        assert_eq!(self.cluster.hang.count(), 1, "both writes are in flight");
        self.cluster.end_hang(OWNER);
        assert_eq!(host.wait(id).status, 0);
        host.assert_reads(0, &[0xbb; 4096]);
    }
}
