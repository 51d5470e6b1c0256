//! One daemon's login recording and LUN quarantine, with an in-memory store and a paused clock.

use lus_map::change::daemon::Register;
use lus_map::change::lu::{self, AddLu};
use lus_map::change::lun::{self, MapLun, UnmapLun};
use lus_map::change::{host, target};
use lus_map::{Backend, Increment, KeyChange, LuId, Lun};
use lus_map_store::memory::{Memory, WriteFault};
use lus_map_store::{MapWatch, WatchOptions};
use lusd_ceph::Errno;
use tokio::task::JoinHandle;
use uuid::Uuid;

use super::*;

const TARGET: &str = "iqn.2026-11.io.lus:t";
const HOST: &str = "iqn.1993-08.org.debian:01:h";

struct Fixture {
    memory: Memory,
    store: MapStore,
    follow: MapWatch,
    epoch: watch::Sender<Epoch>,
    tracker: Arc<LoginTracker>,
    recorder: JoinHandle<()>,
    _leads: watch::Sender<Option<u64>>,
}

impl Fixture {
    /// Starts a login recorder for a target that admits all hosts. `null:a` is LUN 0, and `null:b` is unmapped.
    async fn new(had_earlier_instance: bool) -> Self {
        let memory = Memory::default();
        let fsid = "19870b3c-8b62-466d-9486-786ae60cd7f7";
        let store = MapStore::with_objects(Arc::new(memory.clone()), "client.test", fsid);
        store.create().await.unwrap();
        let request = Register {
            id: "x".parse().unwrap(),
            portals: Vec::new(),
            hostname: String::new(),
            version: String::new(),
            control_addr: "127.0.0.1:0/1".parse().unwrap(),
            data_addrs: Vec::new(),
            peer: None,
        };
        let me = store
            .update(|map, origin| lus_map::change::daemon::register(map, origin, &request))
            .await
            .unwrap();
        let me = me.map.daemon(&request.id).unwrap().key();
        store
            .update(|map, origin| target::create(map, origin, &TARGET.parse().unwrap(), true))
            .await
            .unwrap();
        for (n, name) in ["a", "b"].into_iter().enumerate() {
            let backend = Backend::Null { name: name.parse().unwrap(), size_bytes: 4096 };
            let request = AddLu::new(LuId(Uuid::from_u128(n as u128 + 1)), backend);
            store.update(|map, origin| lu::add(map, origin, &request)).await.unwrap();
        }
        let follow = MapWatch::start(store.clone(), WatchOptions::default()).await.unwrap();
        let epoch = watch::Sender::new(follow.maps().borrow().epoch());
        let (leads_sender, leads) = watch::channel(Some(1));
        let tracker = Arc::new(LoginTracker::default());
        let recorder =
            LoginRecorder::new(me, tracker.clone(), store.clone(), follow.maps(), epoch.subscribe(), leads);
        let recorder = tokio::spawn(recorder.run(had_earlier_instance));
        let fixture = Self { memory, store, follow, epoch, tracker, recorder, _leads: leads_sender };
        assert_eq!(fixture.map("null:a").await, Ok(0));
        fixture
    }

    /// Waits until the map watch delivers the newest epoch, then tells the login recorder that the daemon has applied
    /// that epoch.
    async fn follow(&self) {
        let newest = self.store.latest().await.unwrap().epoch();
        self.follow.maps().wait_for(|map| map.epoch() >= newest).await.unwrap();
        self.epoch.send_replace(newest);
    }

    async fn map(&self, lu: &str) -> Result<u16, String> {
        let request = MapLun {
            target: TARGET.parse().unwrap(),
            lu: lu.parse().unwrap(),
            lun: None,
            host: None,
            deleted: false,
            read_only: false,
        };
        let logins =
            LoginStore::new(self.store.objects()).read(std::slice::from_ref(&request.target)).await.unwrap();
        let mapped = self.store.update(|map, origin| lun::map(map, origin, &request, &logins)).await;
        let mapped = mapped.map_err(|error| error.to_string())?;
        self.follow().await;
        let id = mapped.map.lu_named(&request.lu).unwrap().id;
        Ok(mapped.map.luns(&request.target).find(|mapping| mapping.lu == id).unwrap().lun.number())
    }

    async fn unmap(&self, lu: &str) {
        let request =
            UnmapLun { target: TARGET.parse().unwrap(), lu: lu.parse().unwrap(), lun: None, host: None };
        self.store.update(|map, origin| lun::unmap(map, origin, &request)).await.unwrap();
        self.follow().await;
    }

    async fn quarantined(&self) -> usize {
        self.store.latest().await.unwrap().all_quarantined_luns().count()
    }
}

impl Drop for Fixture {
    fn drop(&mut self) {
        self.recorder.abort();
    }
}

async fn seconds(seconds: u64) {
    tokio::time::sleep(Duration::from_secs(seconds)).await;
}

#[tokio::test(start_paused = true)]
async fn unmapped_lun_is_reusable_after_its_host_logs_out() {
    let fixture = Fixture::new(false).await;
    let login = fixture.tracker.enter(TARGET, HOST, [1; 6]);
    assert!(login.wait_recorded().await);
    // The connection drops without a logout. The host may still have the device, so its LUN stays quarantined.
    drop(login);
    fixture.unmap("null:a").await;
    seconds(60).await;
    assert_eq!(fixture.quarantined().await, 1);
    assert_eq!(fixture.map("null:b").await, Ok(1));
    fixture.tracker.enter(TARGET, HOST, [1; 6]).log_out();
    seconds(2).await;
    assert_eq!(fixture.quarantined().await, 0);
    // With no host logged in, the LUN can be reused immediately.
    fixture.unmap("null:b").await;
    seconds(1).await;
    assert_eq!(fixture.map("null:a").await, Ok(0));
}

#[tokio::test(start_paused = true)]
async fn last_logout_time_is_stored_only_while_the_host_is_configured_on_the_target() {
    let fixture = Fixture::new(false).await;
    let (target, host): (Iqn, Iqn) = (TARGET.parse().unwrap(), HOST.parse().unwrap());
    fixture.store.update(|map, origin| host::add(map, origin, &target, &host)).await.unwrap();
    fixture.follow().await;
    for name in [HOST, "a stranger"] {
        let login = fixture.tracker.enter(TARGET, name, [1; 6]);
        assert!(login.wait_recorded().await);
        login.log_out();
    }
    seconds(1).await;
    let logins = LoginStore::new(fixture.store.objects());
    let has_logout = async || {
        let logins = logins.read_with_logouts(std::slice::from_ref(&target)).await.unwrap();
        assert_eq!(logins.for_target(&target).count(), 0);
        [HOST, "a stranger"].map(|name| logins.last_logout(&target, name).is_some())
    };
    assert_eq!(has_logout().await, [true, false]);
    fixture.store.update(|map, origin| host::remove(map, origin, &target, &host, false)).await.unwrap();
    fixture.follow().await;
    seconds(1).await;
    assert_eq!(has_logout().await, [false, false]);
}

#[tokio::test(start_paused = true)]
async fn login_waits_only_for_the_logout_of_its_own_host() {
    const READ: Duration = Duration::from_millis(100);
    let fixture = Fixture::new(false).await;
    seconds(1).await;
    fixture.memory.delay_reads(READ);
    let log_in = async |host: &str| {
        let (started, login) = (Instant::now(), fixture.tracker.enter(TARGET, host, [1; 6]));
        assert!(login.wait_recorded().await);
        (login, started.elapsed())
    };
    for host in ["a", "b", "c", "d", "e"] {
        let (login, waited) = log_in(host).await;
        assert!(waited < READ * 3 / 2, "{host} has waited for {waited:?}");
        login.log_out();
        tokio::time::sleep(READ / 10).await;
    }
    let _again = log_in("e").await;
    seconds(1).await;
    let target = TARGET.parse().unwrap();
    let logins = LoginStore::new(fixture.store.objects()).read(std::slice::from_ref(&target)).await.unwrap();
    assert_eq!(Vec::from_iter(logins.for_target(&target).map(|login| login.initiator.as_str())), ["e"]);
}

#[tokio::test(start_paused = true)]
async fn failed_write_of_a_login_is_retried_so_the_hosts_unmapped_lun_is_not_reused() {
    let fixture = Fixture::new(false).await;
    seconds(1).await;
    fixture.memory.fail_writes([WriteFault::Fails(Errno::EIO); 3]);
    let login = fixture.tracker.enter(TARGET, HOST, [1; 6]);
    assert!(!login.wait_recorded().await, "the login goes on");
    assert!(login.wait_recorded().await || login.wait_recorded().await || login.wait_recorded().await);
    fixture.unmap("null:a").await;
    assert_eq!(fixture.map("null:b").await, Ok(1));
}

#[tokio::test(start_paused = true)]
async fn unmapped_lun_stays_quarantined_for_a_minute_after_an_upgrade_even_with_no_recorded_login() {
    let fixture = Fixture::new(true).await;
    fixture.unmap("null:a").await;
    seconds(50).await;
    assert_eq!(fixture.quarantined().await, 1);
    seconds(20).await;
    assert_eq!(fixture.quarantined().await, 0);
}

#[tokio::test(start_paused = true)]
async fn lun_that_an_older_lus_version_unmaps_is_not_reused_while_a_host_is_logged_in() {
    let fixture = Fixture::new(false).await;
    let login = fixture.tracker.enter(TARGET, HOST, [1; 6]);
    assert!(login.wait_recorded().await);
    let map = fixture.store.latest().await.unwrap();
    let (key, old) = map.raw_entries().find(|(key, _)| matches!(key, lus_map::Key::Lun(_))).unwrap();
    let change = KeyChange { key, old: Some(old.to_vec()), new: None };
    let increment = Increment {
        epoch: map.epoch().next(),
        why: "lun unmap".into(),
        origin: fixture.store.origin(),
        changes: vec![change],
    };
    fixture.store.commit(&map, &increment).await.unwrap();
    fixture.follow().await;
    seconds(1).await;
    assert_eq!(fixture.quarantined().await, 1);
    assert_eq!(fixture.map("null:b").await, Ok(1));
    assert_eq!(fixture.store.latest().await.unwrap().next_lun(&TARGET.parse().unwrap()), Lun::new(2));
}

#[tokio::test(start_paused = true)]
async fn logout_at_a_floating_portals_new_holder_ends_the_lun_quarantine() {
    let fixture = Fixture::new(false).await;
    let portal = "2001:db8::10".parse().unwrap();
    let login = fixture.tracker.enter_at((TARGET.to_owned(), HOST.to_owned(), Some(portal)), [1; 6]);
    assert!(login.wait_recorded().await);
    fixture.tracker.hand_over_portal(portal);
    drop(login);
    fixture.unmap("null:a").await;
    seconds(20).await;
    assert_eq!(fixture.quarantined().await, 1, "the host is still logged in");
    // Remove the login, as the portal's new holder would when the host logs out there.
    let (store, target) = (LoginStore::new(fixture.store.objects()), TARGET.parse().unwrap());
    store.remove_login(&target, HOST, [&portal_id(portal)]).await.unwrap();
    seconds(20).await;
    assert_eq!(fixture.quarantined().await, 0);
}

#[tokio::test(start_paused = true)]
async fn forgotten_host_reserves_no_lun_unless_it_connects_again() {
    for returns in [false, true] {
        let fixture = Fixture::new(false).await;
        let connect_and_die = async || fixture.tracker.enter(TARGET, HOST, [1; 6]).wait_recorded().await;
        assert!(connect_and_die().await);
        let logins = LoginStore::new(fixture.store.objects());
        logins.remove_login(&TARGET.parse().unwrap(), HOST, [&"x".parse().unwrap()]).await.unwrap();
        assert!(!returns || connect_and_die().await);
        fixture.unmap("null:a").await;
        seconds(60).await;
        assert_eq!(fixture.quarantined().await, usize::from(returns));
    }
}

#[tokio::test(start_paused = true)]
async fn logout_also_ends_the_logins_at_removed_daemons_and_portals() {
    let fixture = Fixture::new(false).await;
    let old = ["removed".parse().unwrap(), portal_id([127, 0, 0, 9].into())].map(|daemon| Login {
        target: TARGET.parse().unwrap(),
        initiator: HOST.to_owned(),
        daemon,
        since: Epoch(1),
        when: fixture.store.origin().when,
    });
    LoginStore::new(fixture.store.objects()).add_logins(&old).await.unwrap();
    fixture.unmap("null:a").await;
    seconds(60).await;
    assert_eq!(fixture.quarantined().await, 1);
    fixture.tracker.enter(TARGET, HOST, [1; 6]).log_out();
    seconds(2).await;
    assert_eq!(fixture.quarantined().await, 0);
}
