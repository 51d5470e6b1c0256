//! Helpers that run and observe `lusd` in the Ceph cluster from `tools/vstart env`. Each test has its own LUS map.

use std::fs::File;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, ExitStatus, Stdio};
use std::sync::atomic::{AtomicU32, Ordering::SeqCst};
use std::time::{Duration, Instant};

use lus_map::change::lu::AddLu;
use lus_map::{Backend, ImageSpec, LuId, LuRecord, LuState, change};
use lus_map_store::{MapStore, RecordStore};
use lusd_ceph::{Cluster, ClusterOptions, CreateOptions, Features, Image, OpenMode, Pool};

/// A timeout that only guards against a hung test.
const TEST_TIMEOUT: Duration = Duration::from_secs(120);
const IMAGE_BYTES: u64 = 16 << 20;

static NEXT: AtomicU32 = AtomicU32::new(0);

/// Polls `condition` every 200 ms until it is true. Panics after `TEST_TIMEOUT`, with `what` in the message.
pub(crate) async fn until(what: &str, condition: impl Fn() -> bool) {
    let end = Instant::now() + TEST_TIMEOUT;
    while !condition() {
        assert!(Instant::now() < end, "timed out waiting until {what}");
        tokio::time::sleep(Duration::from_millis(200)).await;
    }
}

/// Runs `ceph` and returns what it prints.
pub(crate) fn ceph(args: &[&str]) -> String {
    let output =
        Command::new("ceph").args(args).stderr(Stdio::inherit()).output().expect("the program 'ceph'");
    assert!(output.status.success(), "ceph {args:?}");
    String::from_utf8(output.stdout).expect("text")
}

/// Reserves a port of the loopback. A daemon can bind it too, because this socket does not listen.
fn reserve_port() -> tokio::net::TcpSocket {
    let reserved = tokio::net::TcpSocket::new_v4().expect("a socket");
    reserved.set_reuseaddr(true).expect("SO_REUSEADDR");
    reserved.bind(([127, 0, 0, 1], 0).into()).expect("a free port");
    reserved
}

/// A cluster connection, a private pool for the map, and a temporary directory.
pub(crate) struct Fixture {
    pub(crate) pool: String,
    pub(crate) cluster: Cluster,
    pub(crate) images: Pool,
    pub(crate) store: MapStore,
    pub(crate) records: RecordStore,
    pub(crate) dir: tempfile::TempDir,
    /// Reserves the ports of the default portal and of a second one.
    reserved: [tokio::net::TcpSocket; 2],
}

impl Fixture {
    pub(crate) async fn new() -> Self {
        assert!(
            std::env::var_os("CEPH_CONF").is_some(),
            "no cluster: run eval \"$(tools/vstart env)\" first"
        );
        let n = NEXT.fetch_add(1, SeqCst);
        let pool = format!("lus-test-{}-{n}", std::process::id());
        ceph(&["osd", "pool", "create", &pool, "1"]);
        ceph(&["osd", "pool", "application", "enable", &pool, "lus"]);
        let cluster = Cluster::connect(ClusterOptions::from_env().for_images()).await.expect("the cluster");
        let map_pool = cluster.pool(&pool, None).await.expect("the map's pool");
        let images = cluster.pool("rbd", None).await.expect("pool rbd");
        let store = MapStore::open(&map_pool);
        let records = RecordStore::new(store.objects());
        let reserved = [reserve_port(), reserve_port()];
        Self { pool, cluster, images, store, records, dir: tempfile::tempdir().expect("a folder"), reserved }
    }

    /// The default portal of this test's daemons.
    pub(crate) fn portal(&self) -> std::net::SocketAddr {
        self.reserved[0].local_addr().expect("the reserved port")
    }

    /// The option for a daemon that runs beside the one with the default portal.
    pub(crate) fn second_portal_option(&self) -> String {
        format!("--lus-portal={}", self.reserved[1].local_addr().expect("the reserved port"))
    }

    /// Creates the Ceph user for daemon `id`, with the given monitor caps.
    pub(crate) fn user(&self, id: &str, mon: &str) {
        let osd = format!("profile rbd pool=rbd, allow rwx pool={}", self.pool);
        let keyring = self.keyring(id).display().to_string();
        let entity = self.entity(id);
        ceph(&["auth", "get-or-create", &entity, "mon", mon, "osd", &osd, "-o", &keyring]);
    }

    fn entity(&self, id: &str) -> String {
        format!("client.lus.{}", self.daemon(id))
    }

    /// A daemon id that is unique to this test.
    pub(crate) fn daemon(&self, id: &str) -> String {
        format!("{id}{}", self.pool.replace("lus-test", ""))
    }

    fn keyring(&self, id: &str) -> PathBuf {
        self.dir.path().join(format!("{id}.keyring"))
    }

    /// Starts `lusd` as daemon `id`, with the additional command-line arguments `more`.
    pub(crate) fn start(&self, id: &str, more: &[&str]) -> Daemon {
        self.start_with(id, more, &[])
    }

    /// Starts `lusd` with additional environment variables.
    pub(crate) fn start_with(&self, id: &str, more: &[&str], environment: &[(&str, &Path)]) -> Daemon {
        let n = NEXT.fetch_add(1, SeqCst);
        let log = self.dir.path().join(format!("{id}.{n}.log"));
        let err = File::create(&log).expect("a log");
        let child = Command::new(env!("CARGO_BIN_EXE_lusd"))
            .args(["-d", "-n", &self.entity(id), "--lus-pool", &self.pool, "--lus-log", "info"])
            .arg("--keyring")
            .arg(self.keyring(id))
            .arg(format!("--lus-portal={}", self.portal()))
            .args(more)
            .env_remove("CEPH_ARGS")
            .envs(environment.iter().copied())
            .stdout(Stdio::null())
            .stderr(err)
            .spawn()
            .expect("lusd");
        Daemon { child, log }
    }

    /// Creates an image and adds it to the map as an LU.
    pub(crate) async fn image(&self, name: &str) -> LuId {
        let name = format!("{name}{}", self.pool);
        let options = CreateOptions { features: Some(Features::EXCLUSIVE_LOCK), ..CreateOptions::default() };
        self.images.create_image(&name, IMAGE_BYTES, options).await.expect("an image");
        let image = self.open(&name, OpenMode::ReadOnly).await;
        let id = LuId(uuid::Uuid::new_v4());
        let backend = Backend::Rbd {
            image: ImageSpec::new("rbd", "", &name).expect("a name"),
            image_id: image.id().to_owned(),
        };
        image.close().await.expect("closed");
        let ask = AddLu::new(id, backend);
        self.store.latest_or_create().await.expect("a map");
        self.store.update(|map, origin| change::lu::add(map, origin, &ask)).await.expect("an LU");
        id
    }

    pub(crate) async fn open(&self, name: &str, mode: OpenMode) -> Image {
        Image::open(&self.images, name, mode).await.expect("the image")
    }

    pub(crate) fn image_name(&self, name: &str) -> String {
        format!("{name}{}", self.pool)
    }

    pub(crate) async fn record(&self, lu: &LuId) -> Option<LuRecord> {
        self.records.read(lu).await.expect("a readable record")
    }

    /// Waits until the LU's record satisfies `wanted`.
    pub(crate) async fn until(&self, lu: &LuId, what: &str, wanted: impl Fn(&LuRecord) -> bool) -> LuRecord {
        let end = Instant::now() + TEST_TIMEOUT;
        loop {
            let record = self.record(lu).await;
            match record {
                Some(record) if wanted(&record) => return record,
                record => assert!(Instant::now() < end, "{what}: {record:?}"),
            }
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    }

    /// Waits until the client at `addr` holds the image's lock, or until the lock is free if `addr` is `None`.
    pub(crate) async fn until_locked(&self, name: &str, addr: Option<&str>) {
        let image = self.open(&self.image_name(name), OpenMode::ReadOnly).await;
        let header = image.header_object();
        image.close().await.expect("closed");
        let end = Instant::now() + TEST_TIMEOUT;
        loop {
            let lockers = self.images.list_lockers(&header, "rbd_lock").await.expect("lockers");
            let found = lockers.first().and_then(|locker| locker.addr).map(|addr| addr.to_string());
            if found.as_deref() == addr {
                return;
            }
            assert!(Instant::now() < end, "lock of {name}: {found:?}, not {addr:?}");
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    }

    /// Removes the images and the pool after a successful test.
    pub(crate) async fn remove(self, images: &[&str]) {
        for name in images {
            self.images.remove_image(&self.image_name(name), |_, _| {}).await.expect("removed");
        }
        ceph(&["osd", "pool", "rm", &self.pool, &self.pool, "--yes-i-really-really-mean-it"]);
    }
}

/// The address of the RADOS client that serves the LU, according to its record.
pub(crate) fn served_by(record: &LuRecord) -> Option<String> {
    match &record.state {
        LuState::Serving { holder } => Some(holder.addr.to_string()),
        _ => None,
    }
}

/// A running `lusd`, which is killed on drop.
pub(crate) struct Daemon {
    child: Child,
    log: PathBuf,
}

impl Daemon {
    pub(crate) fn log(&self) -> String {
        std::fs::read_to_string(&self.log).unwrap_or_default()
    }

    /// Waits until the log contains `text`.
    pub(crate) async fn until_log(&mut self, text: &str) {
        self.until_logs(text, 1).await;
    }

    /// Waits until the log contains `text` at least `count` times.
    pub(crate) async fn until_logs(&mut self, text: &str, count: usize) {
        let end = Instant::now() + TEST_TIMEOUT;
        while self.log().matches(text).count() < count {
            let ended = self.child.try_wait().expect("a child");
            assert!(ended.is_none() && Instant::now() < end, "no '{text}' ({ended:?}):\n{}", self.log());
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    }

    pub(crate) fn signal(&self, signal: rustix::process::Signal) {
        let pid = rustix::process::Pid::from_child(&self.child);
        rustix::process::kill_process(pid, signal).expect("a living process");
    }

    /// Stops the daemon with SIGTERM and expects exit status 0. Waits for "ready" first, because SIGTERM during startup
    /// makes the daemon fail even if it already serves LUs.
    pub(crate) async fn stop(mut self) {
        self.until_log(" ready\n").await;
        self.signal(rustix::process::Signal::TERM);
        let (status, log) = self.ended().await;
        assert!(status.success(), "{status}:\n{log}");
    }

    /// Waits for the daemon to exit. Returns its status and its log.
    pub(crate) async fn ended(self) -> (ExitStatus, String) {
        self.ended_within(TEST_TIMEOUT).await
    }

    /// Waits up to `time` for the daemon to exit.
    pub(crate) async fn ended_within(mut self, time: Duration) -> (ExitStatus, String) {
        let end = Instant::now() + time;
        loop {
            if let Some(status) = self.child.try_wait().expect("a child") {
                return (status, self.log());
            }
            assert!(Instant::now() < end, "the daemon did not exit:\n{}", self.log());
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    }
}

impl Drop for Daemon {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}
