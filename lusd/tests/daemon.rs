//! The daemon's control plane against a real cluster: LU ownership, and the state left by a shutdown, a crash or fencing.
#![forbid(unsafe_code)]

mod support;

use std::time::Duration;

use lus_map::change::lu::move_to;
use lus_map::{DaemonId, Epoch, Lu, LuState};
use lusd_ceph::{Cluster, ClusterOptions, Image, OpenMode, WatchEvent, WriteOp};
use rustix::process::Signal;
use support::{Daemon, Fixture, ceph, served_by, until};

const MON_CAPS: &str = "profile rbd, allow r";
/// Time within which a foreground daemon exits if the monitors refuse its key.
const REFUSED_MAX: Duration = Duration::from_secs(90);

#[tokio::test(flavor = "multi_thread")]
async fn clean_shutdown_releases_the_lu_without_blocklisting_the_daemons_rados_client() {
    let fixture = Fixture::new().await;
    fixture.user("a", MON_CAPS);
    let lu = fixture.image("x").await;
    let mut daemon = fixture.start("a", &[]);
    daemon.until_log("ready").await;
    let id: DaemonId = fixture.daemon("a").parse().unwrap();
    let instance = fixture.store.latest().await.unwrap().daemon(&id).unwrap().clone();
    let record = fixture.until(&lu, "served", |record| served_by(record).is_some()).await;
    let client = served_by(&record).unwrap();
    assert_eq!(instance.data_addrs.iter().map(ToString::to_string).collect::<Vec<_>>(), [client.as_str()]);
    fixture.until_locked("x", Some(&client)).await;
    daemon.until_log("serving").await;
    // The daemon appears in Ceph's service map only some seconds after it reports to the manager, so poll for it.
    let listed = || ceph(&["service", "dump", "-f", "json"]).contains(&fixture.daemon("a"));
    until("the daemon is in the service map", listed).await;

    daemon.signal(Signal::TERM);
    let (status, log) = daemon.ended().await;
    assert_eq!(status.code(), Some(0), "{log}");
    assert!(!log.contains("timed out shutting down the RADOS control client"), "{log}");
    assert_eq!(fixture.record(&lu).await.unwrap().state, LuState::Released);
    fixture.until_locked("x", None).await;
    let instance = fixture.store.latest().await.unwrap().daemon(&id).unwrap().clone();
    assert!(!instance.state.is_up() && instance.unfenced().next().is_none(), "{instance:?}");
    assert!(
        !ceph(&["osd", "blocklist", "ls"]).contains(&client),
        "a clean shutdown must not blocklist the client"
    );
    fixture.remove(&["x"]).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn restart_after_kill_fences_the_old_client_before_serving() {
    let fixture = Fixture::new().await;
    fixture.user("a", MON_CAPS);
    let lu = fixture.image("x").await;
    let mut daemon = fixture.start("a", &[]);
    daemon.until_log("serving").await;
    let old = served_by(&fixture.record(&lu).await.unwrap()).unwrap();
    daemon.signal(Signal::KILL);
    daemon.ended().await;

    let mut daemon = fixture.start("a", &[]);
    daemon.until_log("serving").await;
    let record = fixture.record(&lu).await.unwrap();
    assert_eq!(record.lu_epoch, Epoch(2));
    let new = served_by(&record).unwrap();
    assert_ne!(new, old);
    fixture.until_locked("x", Some(&new)).await;
    let listed = ceph(&["osd", "blocklist", "ls"]);
    let entry = listed.lines().find(|line| line.starts_with(&old)).expect("the old client is fenced");
    let year = |text: &str| text.split([' ', '-']).nth(1).and_then(|year| year.parse::<i32>().ok()).unwrap();
    assert!(year(entry) >= i32::from(jiff::Zoned::now().year()) + 9, "{entry}");
    daemon.stop().await;
    fixture.remove(&["x"]).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn daemon_whose_rados_client_is_blocklisted_serves_its_lu_again_through_a_new_client() {
    let fixture = Fixture::new().await;
    fixture.user("a", MON_CAPS);
    let lu = fixture.image("x").await;
    let mut daemon = fixture.start("a", &[]);
    daemon.until_log("serving").await;
    let old = served_by(&fixture.record(&lu).await.unwrap()).unwrap();
    ceph(&["osd", "blocklist", "add", &old, "600"]);
    let again = |record: &lus_map::LuRecord| {
        record.lu_epoch > Epoch(1) && served_by(record).is_some_and(|new| new != old)
    };
    let record = fixture.until(&lu, "served again", again).await;
    fixture.until_locked("x", served_by(&record).as_deref()).await;
    daemon.until_log("serving epoch=2").await;
    daemon.until_log("was already blocklisted with a short expiry").await;
    daemon.stop().await;
    fixture.remove(&["x"]).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn daemon_serving_no_lu_replaces_its_blocklisted_rados_client_without_restarting() {
    let fixture = Fixture::new().await;
    fixture.user("a", MON_CAPS);
    let mut daemon = fixture.start("a", &[]);
    daemon.until_log("ready").await;
    let id: DaemonId = fixture.daemon("a").parse().unwrap();
    let old = fixture.store.latest().await.unwrap().daemon(&id).unwrap().clone();
    let fenced = old.data_addrs.first().unwrap();
    ceph(&["osd", "blocklist", "add", fenced.as_str(), "600"]);
    daemon.until_log("replaced the RADOS client for images").await;
    let new = fixture.store.latest().await.unwrap().daemon(&id).unwrap().clone();
    assert_eq!(new.up_from, old.up_from, "the daemon has not restarted");
    assert!(new.data_addrs.iter().any(|addr| !old.data_addrs.contains(addr)), "{new:?}");
    daemon.stop().await;
    fixture.remove(&[]).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn daemon_waits_for_a_non_lus_client_to_release_the_image_lock() {
    let fixture = Fixture::new().await;
    fixture.user("a", MON_CAPS);
    fixture.image("x").await;
    let foreign = fixture.open(&fixture.image_name("x"), OpenMode::ReadWrite).await;
    foreign.lock_acquire().await.unwrap();
    let address = fixture.cluster.address().to_string();
    let mut daemon = fixture.start("a", &[]);
    daemon.until_log(&format!("foreign lock holder {address}")).await;
    assert!(foreign.is_lock_owner().await.unwrap());
    assert!(!daemon.log().contains("serving"));
    foreign.lock_release().await.unwrap();
    foreign.close().await.unwrap();
    daemon.until_log("serving").await;
    daemon.stop().await;
    fixture.remove(&["x"]).await;
}

/// librbd breaks the lock of a holder without a watch, unless the monitors reject its command for the blocklist.
#[tokio::test(flavor = "multi_thread")]
async fn daemon_does_not_evict_a_client_that_agrees_to_release_the_lock_and_then_stops_responding() {
    let fixture = Fixture::new().await;
    fixture.user("a", MON_CAPS);
    fixture.image("x").await;
    let mut daemon = fixture.start("a", &[]);
    daemon.until_log("serving").await;
    daemon.stop().await;

    let holder = Cluster::connect(ClusterOptions::from_env().for_images()).await.unwrap();
    let holders_pool = holder.pool("rbd", None).await.unwrap();
    let image = Image::open(&holders_pool, &fixture.image_name("x"), OpenMode::ReadWrite).await.unwrap();
    image.lock_acquire().await.unwrap();
    let (address, header) = (holder.address().to_string(), image.header_object());
    // This ends the holder's watch at once, and another watch agrees in its place.
    ceph(&["osd", "blocklist", "add", &address, "600"]);
    let pool = fixture.cluster.pool("rbd", None).await.unwrap();
    let mut watch = pool.watch(&header, Duration::from_secs(30)).await.unwrap();
    let mut daemon = fixture.start("a", &[]);
    while let WatchEvent::Notify(notify) = watch.next().await {
        const REQUEST_LOCK: u8 = 2;
        if notify.payload().get(6) == Some(&REQUEST_LOCK) {
            notify.ack(&[1, 1, 4, 0, 0, 0, 0, 0, 0, 0]).unwrap();
            break;
        }
    }
    watch.close().await.unwrap();
    daemon.until_log("has agreed to release").await;
    daemon.until_log(&format!("foreign lock holder {address}")).await;
    fixture.until_locked("x", Some(&address)).await;

    let locker = pool.list_lockers(&header, "rbd_lock").await.unwrap().remove(0);
    pool.break_lock(&header, "rbd_lock", &locker.client, &locker.cookie).await.unwrap();
    daemon.until_log("serving").await;
    daemon.stop().await;
    let _ = image.close().await;
    fixture.remove(&["x"]).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn daemon_without_blocklist_caps_does_not_start() {
    let fixture = Fixture::new().await;
    fixture.user("a", "allow r");
    let (status, log) = fixture.start("a", &[]).ended().await;
    assert_eq!(status.code(), Some(13), "{log}");
    assert!(log.contains(&format!("lus --lus-pool {} daemon auth a", fixture.pool)), "{log}");
    let map = fixture.store.latest().await.unwrap();
    assert_eq!(map.daemons().count(), 0, "the daemon must not register");
    fixture.remove(&[]).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn second_daemon_with_the_same_id_takes_over_the_lu_and_the_first_one_exits() {
    let fixture = Fixture::new().await;
    fixture.user("a", MON_CAPS);
    let lu = fixture.image("x").await;
    let mut older = fixture.start("a", &[&fixture.second_portal_option()]);
    older.until_log("serving").await;
    let mut newer = fixture.start("a", &[]);
    newer.until_log("serving").await;
    let (status, log) = older.ended().await;
    assert!(status.code() == Some(17) && log.contains("is superseded"), "{log}");
    assert_eq!(fixture.record(&lu).await.unwrap().lu_epoch, Epoch(2));
    newer.stop().await;
    fixture.remove(&["x"]).await;
}

/// Starts two daemons and waits until they are ready. Also returns their ids.
async fn two_daemons(fixture: &Fixture) -> (Vec<DaemonId>, Vec<Daemon>) {
    let ids: Vec<DaemonId> = ["a", "b"].map(|id| fixture.daemon(id).parse().unwrap()).to_vec();
    let mut daemons = Vec::new();
    let second_portal = fixture.second_portal_option();
    for (id, options) in [("a", &[][..]), ("b", &[second_portal.as_str()])] {
        fixture.user(id, MON_CAPS);
        let mut daemon = fixture.start(id, options);
        daemon.until_log("ready").await;
        daemons.push(daemon);
    }
    (ids, daemons)
}

/// Waits until the map shows an instance of daemon `id` that came up after epoch `before`.
async fn next_instance(fixture: &Fixture, daemon: &Daemon, id: &DaemonId, before: Epoch) -> Epoch {
    let found = || async {
        let map = fixture.store.latest().await.unwrap();
        map.daemon(id)
            .filter(|daemon| daemon.state.is_up() && daemon.up_from > before)
            .map(|daemon| daemon.up_from)
    };
    for _ in 0..1000 {
        if let Some(up_from) = found().await {
            return up_from;
        }
        tokio::time::sleep(std::time::Duration::from_millis(20)).await;
    }
    panic!("no later start of lus.{id}:\n{}", daemon.log());
}

#[tokio::test(flavor = "multi_thread")]
async fn paused_owner_is_fenced_and_loses_its_lu_then_restarts_itself_when_resumed() {
    let fixture = Fixture::new().await;
    let lu = fixture.image("x").await;
    let (ids, mut daemons) = two_daemons(&fixture).await;
    let record = fixture.until(&lu, "served", |record| served_by(record).is_some()).await;
    let old = record.state.holder().unwrap().clone();
    let owner = ids.iter().position(|id| *id == old.daemon).unwrap();
    daemons[owner].signal(Signal::STOP);
    let taken = fixture
        .until(&lu, "taken over", |record| {
            record.state.holder().is_some_and(|holder| holder.daemon != old.daemon)
        })
        .await;
    assert!(taken.lu_epoch > record.lu_epoch);
    fixture.until_locked("x", served_by(&taken).as_deref()).await;
    assert!(ceph(&["osd", "blocklist", "ls"]).contains(old.addr.as_str()), "fenced first");
    daemons[owner].signal(Signal::CONT);
    daemons[owner].until_log("restarting in place").await;
    next_instance(&fixture, &daemons[owner], &ids[owner], old.up_from).await;
    daemons[owner].until_logs("lusd::app: ready", 2).await;
    for daemon in &daemons {
        daemon.signal(Signal::TERM);
    }
    for daemon in daemons {
        let (status, log) = daemon.ended().await;
        assert!(status.success(), "{log}");
    }
    fixture.remove(&["x"]).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn lu_is_handed_over_without_fencing_when_an_admin_moves_it_or_its_owner_shuts_down() {
    let fixture = Fixture::new().await;
    let lu = fixture.image("x").await;
    let (ids, mut daemons) = two_daemons(&fixture).await;
    let holder = |record: &lus_map::LuRecord| record.state.holder().map(|holder| holder.daemon.clone());
    let record = fixture.until(&lu, "served", |record| served_by(record).is_some()).await;
    let from = ids.iter().position(|id| Some(id) == holder(&record).as_ref()).unwrap();
    let to = 1 - from;
    fixture
        .store
        .update(|map, origin| move_to(map, origin, &map.lu(&lu).unwrap().name(), &ids[to]))
        .await
        .unwrap();
    let moved = fixture.until(&lu, "moved", |record| holder(record).as_ref() == Some(&ids[to])).await;
    assert_eq!(moved.lu_epoch.0, record.lu_epoch.0 + 1);
    daemons[from].until_log("moved to=").await;
    fixture.until_locked("x", served_by(&moved).as_deref()).await;
    // When the new owner shuts down, it hands the LU back.
    let ending = daemons.remove(to);
    ending.signal(Signal::TERM);
    let (status, log) = ending.ended().await;
    assert!(status.success() && log.contains("all logical units handed over"), "{log}");
    let back = fixture.until(&lu, "back", |record| holder(record).as_ref() == Some(&ids[from])).await;
    fixture.until_locked("x", served_by(&back).as_deref()).await;
    let clients = [&record, &moved, &back].map(|record| served_by(record).unwrap());
    let listed = ceph(&["osd", "blocklist", "ls"]);
    assert!(clients.iter().all(|client| !listed.contains(client.as_str())), "{listed}");
    let last = daemons.remove(0);
    last.stop().await;
    fixture.remove(&["x"]).await;
}

/// Drains the notifications that the daemon has sent to the service manager.
fn notifications(socket: &std::os::unix::net::UnixDatagram) -> String {
    let mut text = [0; 4096];
    let messages = std::iter::from_fn(|| socket.recv(&mut text).ok().map(|len| text[..len].to_vec()));
    String::from_utf8(messages.collect::<Vec<_>>().join(&b'\n')).unwrap()
}

#[tokio::test(flavor = "multi_thread")]
async fn foreground_daemon_retries_until_the_monitors_respond_but_gives_up_on_a_wrong_key() {
    let fixture = Fixture::new().await;
    fixture.user("a", MON_CAPS);
    let right = std::fs::read_to_string(std::env::var("CEPH_CONF").unwrap()).unwrap();
    // A fake monitor that accepts connections and never responds.
    let silent = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    let conf = fixture.dir.path().join("ceph.conf");
    std::fs::write(&conf, format!("[global]\nmon_host = {}\n", silent.local_addr().unwrap())).unwrap();
    let socket = fixture.dir.path().join("notify");
    let manager = std::os::unix::net::UnixDatagram::bind(&socket).unwrap();
    manager.set_nonblocking(true).unwrap();
    let short = "--client_mount_timeout=1";
    let (status, log) = fixture.start_with("a", &[short], &[("CEPH_CONF", &conf)]).ended().await;
    assert_eq!(status.code(), Some(110), "without -f, the start must fail with ETIMEDOUT: {log}");

    let mut waiting = fixture.start_with("a", &["-f", short], &[("CEPH_CONF", &conf)]);
    waiting.until_log("cannot start yet").await;
    waiting.signal(Signal::TERM);
    assert!(waiting.ended().await.0.success(), "a waiting daemon exits cleanly on SIGTERM");

    let mut daemon =
        fixture.start_with("a", &["-f", short], &[("CEPH_CONF", &conf), ("NOTIFY_SOCKET", &socket)]);
    daemon.until_log("cannot start yet").await;
    let messages = notifications(&manager);
    assert!(
        messages.contains("EXTEND_TIMEOUT_USEC=") && messages.contains("STATUS=cannot start yet"),
        "{messages}"
    );
    assert!(!messages.contains("READY=1"), "{messages}");
    std::fs::write(&conf, right).unwrap();
    daemon.until_log("ready").await;
    until("the service manager is notified", || notifications(&manager).contains("READY=1\nSTATUS=up")).await;

    // Connect to the iSCSI port twice, without and with data. The daemon must log only the connection that sent data.
    for words in [&b""[..], b"GET / HTTP/1.1\r\n\r\n0123456789012345678901234567890123456789"] {
        let mut probe = std::net::TcpStream::connect(fixture.portal()).unwrap();
        std::io::Write::write_all(&mut probe, words).unwrap();
        drop(probe);
    }
    daemon.until_log("connection ended").await;
    assert_eq!(daemon.log().matches("connection ended").count(), 1, "{}", daemon.log());
    daemon.stop().await;

    let key = fixture.dir.path().join("wrong.keyring");
    let wrong = "AQBrj0BpAAAAABAAxZLmoJ1dpvTSIXpIQuTWAw==";
    std::fs::write(&key, format!("[client.lus.{}]\nkey = {wrong}\n", fixture.daemon("a"))).unwrap();
    let key = format!("--keyring={}", key.display());
    let (status, log) = fixture.start("a", &["-f", &key]).ended_within(REFUSED_MAX).await;
    assert!(status.code().is_some_and(|code| code != 0), "a wrong key must eventually fail the start: {log}");
    assert!(
        log.contains("cannot start yet"),
        "a refused key is retried first, since the monitors may lack a quorum: {log}"
    );
    fixture.remove(&[]).await;
}

/// A new owner must reread the image header, because the previous owner may have died after changing the header but
/// before notifying its watchers.
#[tokio::test(flavor = "multi_thread")]
async fn image_refresh_finds_a_resize_made_without_notify_and_sends_no_notify_for_an_unchanged_header() {
    const GROWN: u64 = 1 << 30;
    let fixture = Fixture::new().await;
    let id = fixture.image("x").await;
    let map = fixture.store.latest().await.unwrap();
    let client = lusd_control::rados::librbd::client(fixture.cluster.clone()).unwrap();
    let image = client.open(map.lu(&id).unwrap()).await.unwrap().unwrap().image;
    let header =
        Image::header_object_of(&fixture.images.image_id(&fixture.image_name("x")).await.unwrap().unwrap());

    let mut other = fixture.images.watch(&header, Duration::from_secs(30)).await.unwrap();
    image.refresh().await.unwrap();
    let notification = tokio::time::timeout(Duration::from_millis(200), other.next()).await;
    assert!(notification.is_err(), "an unchanged header must not cause a notification");
    other.close().await.unwrap();

    let grow = WriteOp::new().omap_set([("size", GROWN.to_le_bytes().to_vec())]);
    fixture.images.write(&header, grow).await.unwrap();
    assert_ne!(image.geometry().size, GROWN);
    image.refresh().await.unwrap();
    until("the image has the new size", || image.geometry().size == GROWN).await;
    image.close().await.unwrap();
    fixture.remove(&["x"]).await;
}

/// A standby daemon opens an image long before it takes the lock, with which librbd opens the journal.
#[tokio::test(flavor = "multi_thread")]
async fn image_refresh_finds_a_journal_that_was_enabled_after_the_open() {
    let fixture = Fixture::new().await;
    let id = fixture.image("x").await;
    let map = fixture.store.latest().await.unwrap();
    let (client, lu) =
        (lusd_control::rados::librbd::client(fixture.cluster.clone()).unwrap(), map.lu(&id).unwrap());
    let image = client.open(lu).await.unwrap().unwrap().image;
    image.refresh().await.unwrap();
    assert_eq!(image.geometry().journal_entry_bytes, None);

    let name = format!("rbd/{}", fixture.image_name("x"));
    let rbd =
        |words: &[&str]| assert!(std::process::Command::new("rbd").args(words).status().unwrap().success());
    rbd(&["feature", "enable", &name, "journaling"]);
    image.refresh().await.unwrap();
    assert_eq!(image.geometry().journal_entry_bytes, Some(64 << 10));

    rbd(&["config", "image", "set", &name, "rbd_journal_max_payload_bytes", "8236"]);
    image.refresh().await.unwrap();
    assert_eq!(image.geometry().journal_entry_bytes, Some(8192));
    let unopened = client.read_geometry(&std::sync::Arc::new(Lu::clone(lu))).await.unwrap();
    assert_eq!(unopened.journal_entry_bytes, Some(8192));
    image.close().await.unwrap();
    fixture.remove(&["x"]).await;
}
