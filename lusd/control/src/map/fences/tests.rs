use std::collections::BTreeSet;
use std::sync::Mutex;

use lus_map::change::daemon::Register;
use lus_map_store::memory::Memory;
use lus_map_store::{MapWatch, WatchOptions};

use super::*;

const FSID: &str = "00000000-0000-0000-0000-000000000007";

/// A fake monitor whose blocklist can be cleared, and which can refuse to add entries.
#[derive(Default)]
struct Mon {
    epoch: u64,
    listed: BTreeSet<ClientAddr>,
    refuses: bool,
    list_calls: u32,
}

#[derive(Clone, Default)]
struct Mons(Arc<Mutex<Mon>>);

impl Blocklist for Mons {
    fn epoch(&self) -> Boxed<Result<u64, FenceError>> {
        let epoch = self.0.lock().unwrap().epoch;
        Box::pin(async move { Ok(epoch) })
    }

    fn check_fences(&self, addrs: BTreeSet<ClientAddr>) -> Boxed<Result<FenceStatus, FenceError>> {
        let mut mon = self.0.lock().unwrap();
        mon.list_calls += 1;
        let missing = addrs.into_iter().filter(|addr| !mon.listed.contains(addr)).collect();
        Box::pin(async move { Ok(FenceStatus { missing, short: Vec::new() }) })
    }

    fn fence_again(&self, addrs: Vec<ClientAddr>) -> Boxed<Result<Vec<Fenced>, FenceError>> {
        let mut mon = self.0.lock().unwrap();
        if mon.refuses {
            return Box::pin(async { Err(lusd_ceph::Error::InvalidArgument { what: "no answer" }.into()) });
        }
        mon.epoch += 1;
        mon.listed.extend(addrs.iter().cloned());
        let osd_epoch = mon.epoch;
        Box::pin(async move { Ok(addrs.into_iter().map(|addr| Fenced { addr, osd_epoch }).collect()) })
    }

    fn uses(&self, addr: &ClientAddr) -> bool {
        !addr.as_str().ends_with("/99")
    }
}

fn addr(text: &str) -> ClientAddr {
    text.parse().unwrap()
}

/// Registers a daemon and starts its `FenceMonitor` task, with the daemon as leader. Its RADOS client `10.0.0.1:0/99`
/// is retired: still listed in the map, but no longer in use.
async fn start(mons: &Mons) -> (MapStore, Arc<HealthChecks>) {
    let store = MapStore::with_objects(Arc::new(Memory::default()), "client.test", FSID);
    store.create().await.unwrap();
    let request = Register {
        id: "a".parse().unwrap(),
        portals: vec![],
        hostname: "h".to_owned(),
        version: "1".to_owned(),
        control_addr: addr("10.0.0.1:0/1"),
        data_addrs: vec![addr("10.0.0.1:0/2"), addr("10.0.0.1:0/99")],
        peer: None,
    };
    let updated = store.update(|map, origin| daemon::register(map, origin, &request)).await.unwrap();
    let follow = MapWatch::start(store.clone(), WatchOptions::default()).await.unwrap();
    let monitor = FenceMonitor {
        me: updated.map.daemon(&request.id).unwrap().key(),
        store: store.clone(),
        maps: follow.maps(),
        leads: watch::channel(Some(1)).1,
        blocklist: Arc::new(mons.clone()),
        unaudited_epoch: Box::new(|| Box::pin(async { None })),
        health_checks: Arc::default(),
    };
    let health_checks = monitor.health_checks.clone();
    tokio::spawn(async move {
        let _follow = follow;
        monitor.run().await;
    });
    (store, health_checks)
}

#[tokio::test(start_paused = true)]
async fn fencing_a_retired_client_is_retried_if_the_monitors_refuse_or_the_blocklist_is_cleared() {
    let mons = Mons::default();
    mons.0.lock().unwrap().refuses = true;
    let (store, health_checks) = start(&mons).await;
    let unused = addr("10.0.0.1:0/99");
    let reported =
        || health_checks.report().troubles.into_iter().map(|trouble| trouble.text).collect::<String>();
    tokio::time::sleep(Duration::from_secs(7)).await;
    assert_eq!(store.latest().await.unwrap().fenced_at(&unused), None);
    assert!(
        reported().starts_with("clients that this daemon no longer uses cannot be fenced"),
        "{}",
        reported()
    );

    mons.0.lock().unwrap().refuses = false;
    tokio::time::sleep(Duration::from_secs(5)).await;
    let map = store.latest().await.unwrap();
    assert_eq!(map.fenced_at(&unused), Some(1));
    assert_eq!(
        mons.0.lock().unwrap().listed.iter().collect::<Vec<_>>(),
        [&unused],
        "clients in use are not fenced"
    );
    assert_eq!(reported(), "", "it is fenced");

    let clear = |mons: &Mons| {
        let mut mon = mons.0.lock().unwrap();
        mon.listed.clear();
        mon.epoch = 50;
    };
    clear(&mons);
    tokio::time::sleep(Duration::from_secs(5)).await;
    assert!(mons.0.lock().unwrap().listed.contains(&unused));
    let again = store.latest().await.unwrap();
    assert_eq!(again.fenced_at(&unused), Some(51));
    assert_eq!(newest_fence(&again), 51);
    assert!(
        reported().contains("1 clients were no longer on the blocklist, such as 10.0.0.1:0/99"),
        "{}",
        reported()
    );
    assert_eq!(again.epoch().0, map.epoch().0 + 1, "a single map change");

    let list_calls = mons.0.lock().unwrap().list_calls;
    tokio::time::sleep(Duration::from_secs(60)).await;
    let more = mons.0.lock().unwrap().list_calls - list_calls;
    assert!(more <= 1, "the blocklist is read only after a change: {more}");
    tokio::time::sleep(MISSING_REPORT_DURATION).await;
    assert_eq!(reported(), "");
}
