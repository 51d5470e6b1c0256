//! The fixture `Gateway`, which runs a daemon's data path inside the test process, and helpers for its LUs and limits.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::SeqCst;
use std::sync::{Arc, Once};
use std::time::{Duration, Instant};

use lusd::data_path::{DataPath, Limits};
use lusd_block::backend::null::Null;
use lusd_block::backend::ram::{Hang, RamStore};
use lusd_block::backend::{self, Backend};
use lusd_block::gate::LuEpoch;
use lusd_block::lu::Unit;
use lusd_block::reserve;
use lusd_block::shard::ShardHandle;
use lusd_scsi::{AccessState, BlockSize, Identity, LogicalUnit, LogicalUnitConfig, Lun};
use lusd_tasks::view::{LunTable, Portal, TargetView, View};
use lusd_tcp::listener::Bound;
use tokio::runtime::Handle;
use tokio::sync::{oneshot, watch};

use crate::clock::{self, Handoff};
use crate::initiator::{Command, Initiator, pattern};

pub(crate) const TARGET: &str = "iqn.2026-11.io.lus:disk";
pub(crate) const HOST: &str = "iqn.2026-11.io.lus:host";
pub(crate) const OTHER_HOST: &str = "iqn.2026-11.io.lus:other";

/// A limit in real time that only guards against a hang.
pub(crate) const TEST_TIMEOUT: Duration = Duration::from_secs(120);

/// The longest real time between two polls of [`until`].
const POLL_INTERVAL_MAX: Duration = Duration::from_millis(50);

/// Polls `condition` until it is true, at least after each advance of the virtual clock. The condition must stay true once
/// it holds. Panics after `TEST_TIMEOUT` of real time, with `what` in the message.
#[track_caller]
pub(crate) fn until(what: &str, condition: impl Fn() -> bool) {
    let (start, mut interval) = (Instant::now(), Duration::from_millis(1));
    while !condition() {
        assert!(start.elapsed() < TEST_TIMEOUT, "timed out waiting until {what}");
        // The virtual clock advances only if this thread sleeps through a whole scan of the test's threads.
        clock::pass_with_timeout(clock::STEP, interval);
        interval = POLL_INTERVAL_MAX.min(2 * interval);
    }
}

/// The real stall bound, with iSCSI timeouts so long that none expires during a test.
pub(crate) fn limits() -> Limits {
    limits_with(|_| {})
}

pub(crate) fn limits_with(change: impl FnOnce(&mut lusd_iscsi::Config)) -> Limits {
    let hour = Duration::from_secs(3600);
    let mut iscsi = lusd_iscsi::Config {
        nop_interval: hour,
        nop_timeout: hour,
        data_out_timeout: hour,
        login_timeout: TEST_TIMEOUT,
        ..Default::default()
    };
    change(&mut iscsi);
    Limits::default().with(|limits| {
        limits.iscsi.protocol = Arc::new(iscsi);
        limits.iscsi.send_timeout = hour;
    })
}

pub(crate) fn lun(number: u16) -> Lun {
    Lun::new(number).expect("a small number")
}

/// Set when a shard thread panics, so that the test fails. Such a panic would otherwise only be logged.
static SHARD_PANICKED: AtomicBool = AtomicBool::new(false);

fn record_shard_panics() {
    static ONCE: Once = Once::new();
    ONCE.call_once(|| {
        let before = std::panic::take_hook();
        std::panic::set_hook(Box::new(move |info| {
            if std::thread::current().name().is_some_and(|name| name.starts_with("lus-shard")) {
                SHARD_PANICKED.store(true, SeqCst);
            }
            before(info);
        }));
    });
}

/// A `ram:` unit whose writes can be made to hang, as they can in RADOS.
pub(crate) struct Hanging {
    pub unit: Arc<Unit>,
    hang: Arc<Hang>,
}

impl Hanging {
    /// From now on, writes to the 8 blocks at `lba` hang.
    pub(crate) fn begin(&self, lba: u64) {
        self.hang.begin(lba * 512..(lba + 8) * 512);
    }

    /// From now on, all writes hang.
    pub(crate) fn begin_everywhere(&self) {
        self.hang.begin(0..u64::MAX);
    }

    /// From now on, a write to the 8 blocks at `lba` blocks the submitting thread.
    pub(crate) fn stall(&self, lba: u64) {
        self.hang.stall(lba * 512..(lba + 8) * 512);
    }

    /// Waits until `count` operations hang.
    #[track_caller]
    pub(crate) fn wait_hung(&self, count: usize) {
        until("the write hangs", || self.hang.count() == count);
    }

    /// Submits a write of 8 blocks that hangs, and returns its task tag.
    #[track_caller]
    pub(crate) fn write(&self, host: &mut Initiator, lba: u32) -> u32 {
        self.begin(lba.into());
        let tag = host.submit(&Command::write(lba, &pattern(lba, 4096)).all_immediate());
        host.assert_quiet();
        self.wait_hung(1);
        tag
    }

    /// Asserts that I/O from `host` to the 8 blocks at `lba` waits for the hung write there, while a write to other
    /// blocks does not. Then completes the hung write, and asserts that the blocks hold the newer data.
    #[track_caller]
    pub(crate) fn assert_range_locked(&self, host: &mut Initiator, lba: u32) {
        let newer = pattern(lba + 1, 4096);
        let write = host.submit(&Command::write(lba, &newer).all_immediate());
        host.assert_stays_quiet();
        let read = host.submit(&Command::read(lba + 7, 1));
        host.assert_stays_quiet();
        host.run(&Command::write(lba + 8, &newer).all_immediate()).good();
        self.end();
        host.answer(write).good();
        host.answer(read).good();
        assert!(host.run(&Command::read(lba, 8)).good().data == newer, "the orphan overwrote newer data");
    }

    /// Applies and completes the hung writes.
    pub(crate) fn end(&self) {
        let backend = self.unit.backend();
        let Some(store) = backend.as_deref().and_then(|backend| RamStore::of(&**backend)) else {
            panic!("the LU is not served from RAM")
        };
        self.hang.end(store);
    }
}

/// A daemon's data path with its accept loop.
pub(crate) struct Gateway {
    pub service: DataPath,
    pub address: SocketAddr,
    pub runtime: Handle,
    shards: Option<Arc<Vec<ShardHandle>>>,
    stop: watch::Sender<bool>,
    accepting: Vec<tokio::task::JoinHandle<()>>,
    _running: oneshot::Sender<()>,
}

/// Starts a tokio runtime on a new thread that uses the test's virtual clock. The runtime runs the accept loop and the
/// LUs' SCSI reservation tasks until the returned sender is dropped.
fn control_runtime() -> (Handle, oneshot::Sender<()>) {
    let (handoff, (running, ended)) = (Handoff::new(), oneshot::channel());
    let (started, handle) = std::sync::mpsc::sync_channel(1);
    std::thread::spawn(move || {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
        handoff.join_with(&runtime);
        started.send(runtime.handle().clone()).unwrap();
        let _ = runtime.block_on(ended);
    });
    (handle.recv().unwrap(), running)
}

impl Gateway {
    /// Starts a gateway on a free port, without any targets.
    pub(crate) fn start(limits: Limits, shards: usize) -> Self {
        record_shard_panics();
        let (runtime, running) = control_runtime();
        let service = DataPath::new(limits, shards);
        let start = |index| {
            let handoff = Handoff::new();
            ShardHandle::start_with(index, service.block.clone(), |runtime| handoff.join_with(runtime))
                .unwrap()
        };
        let handles = Arc::new((0..shards).map(start).collect::<Vec<_>>());
        let (stop, stopped) = watch::channel(false);
        let guard = runtime.enter();
        let listeners = Bound::bind(&["127.0.0.1:0".parse().unwrap()]).unwrap().listen().unwrap();
        let address = listeners.addresses()[0];
        let accepting = tokio::spawn(listeners.run(service.iscsi.clone(), handles.clone(), stopped));
        drop(guard);
        Self {
            service,
            address,
            runtime,
            shards: Some(handles),
            stop,
            accepting: vec![accepting],
            _running: running,
        }
    }

    /// Opens an NVMe/TCP portal on a free port.
    pub(crate) fn listen_for_nvme(&mut self) -> SocketAddr {
        let _guard = self.runtime.enter();
        let listeners = Bound::bind(&["127.0.0.1:0".parse().unwrap()]).unwrap().listen().unwrap();
        let (address, shards) = (listeners.addresses()[0], self.shards.clone().unwrap());
        self.accepting.push(tokio::spawn(listeners.run(
            self.service.nvme.clone(),
            shards,
            self.stop.subscribe(),
        )));
        address
    }

    /// Starts a gateway with one target that any host may access. Also returns its LUN 0, a 64 MiB LU in RAM.
    pub(crate) fn with_ram(limits: Limits, shards: usize) -> (Self, Arc<Unit>) {
        let gateway = Self::start(limits, shards);
        let unit = gateway.ram();
        gateway.publish_luns(&[(0, &unit)]);
        (gateway, unit)
    }

    pub(crate) fn ram(&self) -> Arc<Unit> {
        const CAPACITY: u64 = 64 << 20;
        self.unit(CAPACITY, BlockSize::B512, RamStore::new(CAPACITY))
    }

    /// Like [`Gateway::with_ram`], but also returns a handle that can make the LU's writes hang.
    pub(crate) fn with_hanging(limits: Limits, shards: usize) -> (Self, Hanging) {
        const CAPACITY: u64 = 64 << 20;
        let (gateway, hang) = (Self::start(limits, shards), Arc::<Hang>::default());
        let store = RamStore::hanging(CAPACITY, &hang);
        let unit = gateway.unit(CAPACITY, BlockSize::B512, store);
        gateway.publish_luns(&[(0, &unit)]);
        (gateway, Hanging { unit, hang })
    }

    pub(crate) fn null(&self) -> Arc<Unit> {
        self.unit(1 << 40, BlockSize::B512, Null)
    }

    pub(crate) fn unit(&self, capacity: u64, block_size: BlockSize, backend: impl Backend) -> Arc<Unit> {
        let id = lus_map::LuId(uuid::Uuid::new_v4());
        let unit = self.unit_of(id, capacity, block_size, AccessState::BecomingReady);
        unit.serve(LuEpoch(1), backend::shared(backend));
        unit
    }

    /// Creates an LU in the state `access`. The LU has no back end until the caller calls [`Unit::serve`].
    pub(crate) fn unit_of(
        &self,
        id: lus_map::LuId,
        capacity: u64,
        block_size: BlockSize,
        access: AccessState,
    ) -> Arc<Unit> {
        let config = LogicalUnitConfig {
            block_size,
            physical_block_exponent: 0,
            ..LogicalUnitConfig::new(Identity::new(*id.0.as_bytes()), capacity)
        };
        let scsi = LogicalUnit::new(config, access).unwrap();
        let unit = Unit::new(id, "ram:test".to_owned(), scsi, self.service.block.shards);
        self.runtime.spawn(reserve::serve_volatile(unit.clone(), self.service.block.clone()));
        unit
    }

    /// Makes [`TARGET`] the gateway's only target, open to any host, with the (LUN, LU) mappings in `luns`.
    pub(crate) fn publish_luns(&self, luns: &[(u16, &Arc<Unit>)]) {
        let luns: LunTable = luns.iter().map(|(number, unit)| (lun(*number), Arc::clone(unit))).collect();
        self.publish([(TARGET.to_owned(), TargetView { open: true, luns, ..Default::default() })].into());
    }

    pub(crate) fn publish(&self, targets: BTreeMap<String, TargetView>) {
        self.publish_as(1, targets);
    }

    /// Publishes `targets` with the given target portal group tag.
    pub(crate) fn publish_as(&self, group_tag: u16, targets: BTreeMap<String, TargetView>) {
        let portals = vec![Portal { address: self.address, group_tag }];
        self.service.tasks.publish(View { group_tag, targets, portals, ..View::default() });
    }

    /// Opens a connection without logging in. Connections are assigned to shards round-robin.
    pub(crate) fn connect(&self) -> Initiator {
        Initiator::connect(self.address)
    }

    /// A normal session of [`HOST`] with [`TARGET`], with the initial unit attentions cleared.
    pub(crate) fn session(&self) -> Initiator {
        self.session_of(HOST, "")
    }

    pub(crate) fn session_of(&self, host: &str, keys: &str) -> Initiator {
        let mut initiator = self.connect();
        initiator.login(host, TARGET, keys).expect("login");
        for lun in initiator.report_luns() {
            initiator.clear_attentions(lun);
        }
        initiator
    }

    /// Waits until all data buffers are freed.
    #[track_caller]
    pub(crate) fn wait_memory_freed(&self) {
        until("all data buffers are freed", || self.service.tasks.memory.used() == 0);
    }
}

impl Drop for Gateway {
    /// Shuts down as the daemon does, and checks for leaked connections and memory.
    fn drop(&mut self) {
        if std::thread::panicking() {
            return;
        }
        self.stop.send_replace(true);
        for accepting in self.accepting.drain(..) {
            self.runtime.block_on(accepting).unwrap();
        }
        self.service.tasks.sessions.close_all();
        let shards = Arc::into_inner(self.shards.take().unwrap()).expect("the accept loop has ended");
        shards.into_iter().for_each(ShardHandle::join);
        assert!(!SHARD_PANICKED.load(SeqCst), "a shard panicked");
        assert_eq!(self.service.tasks.sessions.connections(), 0);
        assert_eq!(self.service.tasks.memory.used(), 0, "data buffers leaked");
        assert_eq!(self.service.tasks.peer_memory.used(), 0, "peer data buffers leaked");
    }
}
