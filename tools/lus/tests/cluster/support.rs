//! Shared test helpers: a private map pool for each test, and functions that run commands and check their output.
#![allow(dead_code, unreachable_pub)]

use std::process::{Command, Stdio};
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;

use lus_map::change::daemon::{Register, register};
use lus_map::change::leader;
use lus_map::{ClientAddr, DaemonId, Epoch, InstanceKey};
use lus_map_store::{MapStore, MapWatch, RecordStore, SecretStore, SecretWatch, WatchOptions};
use lusd_ceph::{Cluster, ClusterOptions, Image, OpenMode, Pool};
use parking_lot::Mutex;
use serde_json::{Value, json};

/// The pool for test images.
pub const IMAGES: &str = "rbd";
/// Lets a restore after a loss pass, although other tests have removed their pools since its backup.
pub const OTHER_POOLS: &str = "--confirm data-loss,wider-access";

/// Timeout for shutting down a test's RADOS client.
const SHUTDOWN_WAIT: Duration = Duration::from_secs(10);

/// The exit code and output of a command.
#[derive(Debug, PartialEq, Eq)]
pub struct CommandOutput {
    pub code: i32,
    pub stdout: String,
    pub stderr: String,
}

impl CommandOutput {
    /// Asserts success and returns stdout.
    #[track_caller]
    pub fn data(&self) -> &str {
        assert_eq!(self.code, 0, "{self:?}");
        &self.stdout
    }

    /// Asserts success with empty stdout, and returns the message on stderr.
    #[track_caller]
    pub fn message(&self) -> &str {
        assert_eq!((self.code, self.stdout.as_str()), (0, ""), "{self:?}");
        self.stderr.trim_end()
    }

    /// Asserts exit code `code` with empty stdout, and returns the error on stderr.
    #[track_caller]
    pub fn failure(&self, code: i32) -> &str {
        assert_eq!((self.code, self.stdout.as_str()), (code, ""), "{self:?}");
        self.stderr.trim_end()
    }

    /// Asserts that the command has made its change, which a daemon has not confirmed. Returns the messages.
    #[track_caller]
    pub fn unconfirmed(&self) -> &str {
        assert!(self.code == 11 && self.stderr.contains("did not acknowledge it yet"), "{self:?}");
        self.stderr.trim_end()
    }

    /// Asserts success and parses stdout as JSON.
    #[track_caller]
    pub fn json(&self) -> Value {
        serde_json::from_str(self.data()).unwrap_or_else(|error| panic!("{error}: {self:?}"))
    }
}

/// A cluster connection with a private map pool.
pub struct Fixture {
    pub runtime: tokio::runtime::Runtime,
    cluster: Option<Cluster>,
    pub map_pool: String,
    /// The watches through which a registered daemon confirms changes.
    watches: Mutex<Vec<(MapWatch, SecretWatch)>>,
}

impl Fixture {
    /// Connects to the cluster, and creates this test's private pool for the LUS map.
    pub fn new() -> Self {
        let fixture = Self::without_pool();
        fixture.mon(json!({"prefix": "osd pool create", "pool": fixture.map_pool, "pg_num": 1, "size": 1, "yes_i_really_mean_it": true}));
        fixture.mon(json!({"prefix": "osd pool application enable", "pool": fixture.map_pool, "app": "lus"}));
        fixture
    }

    /// Connects to the cluster, and picks a name for the LUS map's pool without creating it.
    pub fn without_pool() -> Self {
        assert!(
            std::env::var_os("CEPH_CONF").is_some(),
            "these tests need a cluster: tools/vstart up --lusds 0, then eval \"$(tools/vstart env)\""
        );
        let runtime =
            tokio::runtime::Builder::new_multi_thread().worker_threads(1).enable_all().build().unwrap();
        let cluster = runtime
            .block_on(Cluster::connect(ClusterOptions::from_env().for_images()))
            .expect("connect to the cluster that CEPH_CONF and CEPH_ARGS name");
        Self { runtime, cluster: Some(cluster), map_pool: unique("map"), watches: Mutex::default() }
    }

    /// The RADOS client with which the test accesses the cluster directly, without running `lus`.
    pub fn cluster(&self) -> &Cluster {
        self.cluster.as_ref().expect("the client exists until drop")
    }

    /// Sends a command to the monitors.
    pub fn mon(&self, command: Value) -> Vec<u8> {
        self.runtime
            .block_on(self.cluster().mon_command(command.to_string()))
            .expect("the monitor command succeeds")
            .0
    }

    /// Runs `lus` with the whitespace-separated arguments in `line`.
    pub fn lus(&self, line: &str) -> CommandOutput {
        run(Command::new(env!("CARGO_BIN_EXE_lus"))
            .args(["--lus-pool", &self.map_pool])
            .args(line.split_whitespace()))
    }

    /// Opens the map store with the test's own client.
    pub fn store(&self) -> MapStore {
        let pool =
            self.runtime.block_on(self.cluster().pool(&self.map_pool, None)).expect("open the map's pool");
        MapStore::open(&pool)
    }

    /// Opens the LU record store with the test's own client.
    pub fn records(&self) -> RecordStore {
        RecordStore::new(self.store().objects())
    }

    /// Opens the pool for test images.
    pub fn images(&self) -> Pool {
        self.runtime.block_on(self.cluster().pool(IMAGES, None)).expect("open the pool of the images")
    }

    /// Registers daemon `id` in the map, with `control` and `data` as the addresses of its RADOS clients. Returns its
    /// ID and the map epoch in which it came up.
    pub fn register(&self, id: &str, control: &str, data: &[ClientAddr]) -> (DaemonId, Epoch) {
        let id: DaemonId = id.parse().unwrap();
        let request = Register {
            id: id.clone(),
            portals: vec!["192.0.2.1:3260".parse().unwrap()],
            hostname: "test".into(),
            version: "0.0.0".into(),
            control_addr: control.parse().unwrap(),
            data_addrs: data.to_vec(),
            peer: None,
        };
        let store = self.store();
        self.runtime.block_on(async {
            store.latest_or_create().await.unwrap();
            // As a daemon does. Secrets that are missing after its registration count as lost.
            let secrets =
                self.cluster().pool(&self.map_pool, Some(lus_map::secrets::SECRETS_NAMESPACE)).await.unwrap();
            SecretStore::open(&secrets).read_or_create([1; 32]).await.unwrap();
            let updated = store.update(|map, origin| register(map, origin, &request)).await.unwrap();
            (id.clone(), updated.map.daemon(&id).unwrap().up_from)
        })
    }
}

impl Fixture {
    /// Lets a registered daemon confirm every change of the map and of the secrets.
    pub fn confirm_as(&self, (id, up_from): &(DaemonId, Epoch)) {
        let name = Some(InstanceKey { id: id.clone(), up_from: *up_from });
        let store = self.store();
        let watches = self.runtime.block_on(async {
            let map = MapWatch::start(store, WatchOptions { name, ..WatchOptions::default() }).await.unwrap();
            map.applied(Epoch(u64::MAX));
            let pool =
                self.cluster().pool(&self.map_pool, Some(lus_map::secrets::SECRETS_NAMESPACE)).await.unwrap();
            (map, SecretWatch::start(SecretStore::open(&pool), [1; 32], drop).await.unwrap())
        });
        self.watches.lock().push(watches);
    }

    /// Records a daemon instance as the leader.
    pub fn lead(&self, (id, up_from): &(DaemonId, Epoch)) {
        let me = InstanceKey { id: id.clone(), up_from: *up_from };
        let store = self.store();
        self.runtime
            .block_on(store.update(|map, origin| leader::take(map, origin, &me)))
            .expect("a daemon that is up can become leader");
    }
}

impl Drop for Fixture {
    fn drop(&mut self) {
        self.watches.get_mut().clear();
        // Try to delete the test's pool. If the cluster forbids that, the pool remains until the cluster is destroyed.
        let pool = &self.map_pool;
        let delete = json!({"prefix": "osd pool delete", "pool": pool, "pool2": pool, "yes_i_really_really_mean_it": true});
        let Some(cluster) = self.cluster.take() else { return };
        self.runtime.block_on(async {
            let _ = cluster.mon_command(delete.to_string()).await;
            // The process must not exit while librados threads run. The wait is bounded because a failed test may still
            // hold handles.
            let _ = tokio::time::timeout(SHUTDOWN_WAIT, cluster.shutdown()).await;
        });
    }
}

/// A RADOS client that holds an image's lock, standing in for a daemon or a foreign client.
pub struct LockHolder {
    pub cluster: Cluster,
    pub image: Image,
    pub addr: ClientAddr,
}

/// Opens an image through a client of its own and takes its lock.
pub fn lock_image(f: &Fixture, image: &str) -> LockHolder {
    f.runtime.block_on(async {
        let cluster = Cluster::connect(ClusterOptions::from_env().for_images()).await.unwrap();
        let addr = cluster.address().to_string().parse().unwrap();
        let pool = cluster.pool(IMAGES, None).await.unwrap();
        let name = image.rsplit('/').next().unwrap();
        let image = Image::open(&pool, name, OpenMode::ReadWrite).await.unwrap();
        image.lock_acquire().await.unwrap();
        LockHolder { cluster, image, addr }
    })
}

/// Closes the image and shuts down its client, which may have been fenced.
pub fn close_holder(f: &Fixture, lock_holder: LockHolder) {
    let LockHolder { cluster, image, .. } = lock_holder;
    f.runtime.block_on(async {
        let _ = image.close().await;
        cluster.shutdown().await;
    });
}

/// A name that no other test and no other run uses.
pub fn unique(kind: &str) -> String {
    static COUNT: AtomicU32 = AtomicU32::new(0);
    format!("lus-cli-{kind}-{}-{}", std::process::id(), COUNT.fetch_add(1, Ordering::Relaxed))
}

/// Runs a command to completion and captures its output.
pub fn run(command: &mut Command) -> CommandOutput {
    let output = command.stdin(Stdio::null()).output().expect("the program starts");
    CommandOutput {
        code: output.status.code().expect("the program is not killed"),
        stdout: String::from_utf8(output.stdout).unwrap(),
        stderr: String::from_utf8(output.stderr).unwrap(),
    }
}

/// Runs `rbd` with the whitespace-separated arguments in `line`, asserts success, and returns stdout.
#[track_caller]
pub fn rbd(line: &str) -> String {
    let result = run(Command::new("rbd").args(line.split_whitespace()));
    assert_eq!(result.code, 0, "rbd {line}: {result:?}");
    result.stdout
}
