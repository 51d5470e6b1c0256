use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicBool, AtomicU32};

use lusd_rados::features::SUPPORTED;

use super::probe::Inconclusive;
use super::*;
use crate::service::Paths;

const CEPH_21: u64 = SUPPORTED | 1 << 52;
const CEPH_22: u64 = CEPH_21 | 1 << 53;

fn verdict(has_passed: bool) -> Verdict {
    Verdict { has_passed, detail: "seen".to_owned() }
}

/// Does what a shard does for a read, and returns the release.
fn read(service: &Service, features: u64) -> Arc<Release> {
    let client = &Client::new("10.0.0.1:0".parse().unwrap(), 1, None);
    let read = ObjectRead { client, min_epoch: 0, pool: 1, namespace: b"", name: b"x", offset: 0, len: 1 };
    let release = service.proofs.release(features, &read).unwrap();
    if !release.admits(service.paths()) {
        release.note_refusal(&read, clock::now());
    }
    release
}

/// Stored verdicts, and monitors that never answer a new client.
#[derive(Default)]
struct Fake {
    stored: Mutex<BTreeMap<u64, Verdict>>,
    is_store_hung: AtomicBool,
    connects: AtomicU32,
}

enum NoClient {}

impl TrialClient for NoClient {
    fn identity(&self) -> Arc<Client> {
        match *self {}
    }

    async fn read(&self, _: &Target) -> Result<(), String> {
        match *self {}
    }

    async fn blocklist(&self, _: Duration) -> Result<(), String> {
        match *self {}
    }

    async fn is_blocklisted(&self) -> Result<bool, String> {
        match *self {}
    }
}

impl Fake {
    async fn reach_store(&self) {
        if self.is_store_hung.load(Relaxed) {
            std::future::pending::<()>().await;
        }
    }
}

impl ProofBackend for Arc<Fake> {
    type Client = NoClient;

    async fn connect(&self) -> Result<NoClient, String> {
        self.connects.fetch_add(1, Relaxed);
        std::future::pending().await
    }

    async fn load(&self, features: u64) -> Result<Option<Verdict>, String> {
        self.reach_store().await;
        Ok(self.stored.lock().get(&features).cloned())
    }

    async fn store(&self, features: u64, verdict: &Verdict, _: bool) -> Result<(), String> {
        self.reach_store().await;
        self.stored.lock().insert(features, verdict.clone());
        Ok(())
    }
}

fn start() -> (Arc<Service>, Arc<Fake>) {
    let (service, fake) = (Service::new(true, 1, 1, 100), Arc::<Fake>::default());
    let shared = (service.clone(), fake.clone());
    tokio::spawn(async move { shared.0.run_proofs(shared.1).await });
    (service, fake)
}

/// Reads once a second, and returns whether the last read was admitted.
async fn read_for(seconds: u32, service: &Service, features: u64) -> bool {
    for _ in 0..seconds {
        read(service, features);
        tokio::time::sleep(Duration::from_secs(1)).await;
    }
    read(service, features).admits(service.paths())
}

#[test]
fn unknown_release_needs_a_pass_and_a_failure_stops_any_release() {
    let ceph_21 = Paths { ceph_21: true, ..Paths::default() };
    let admitted = |features, paths| {
        let release = read(&Service::new(true, 1, 1, 100), features);
        assert!(!release.admits(paths), "the stored verdict is unknown");
        [None, Some(verdict(true)), Some(verdict(false))].map(|stored| {
            release.adopt(stored);
            release.admits(paths)
        })
    };
    assert_eq!(admitted(SUPPORTED, Paths::default()), [true, true, false]);
    assert_eq!(admitted(CEPH_21, Paths::default()), [false, true, false]);
    assert_eq!(admitted(CEPH_21, ceph_21), [true, true, false]);
    assert_eq!(admitted(CEPH_22, ceph_21), [false, true, false]);
}

#[tokio::test(start_paused = true)]
async fn stored_verdict_saves_the_proof_counts_only_for_its_features_and_is_followed() {
    let (service, fake) = start();
    fake.stored.lock().insert(CEPH_21, verdict(true));
    assert!(read_for(1, &service, CEPH_21).await);
    assert!(read_for(1, &service, SUPPORTED).await);
    assert!(service.lasting_reasons().is_empty());
    assert_eq!(fake.connects.load(Relaxed), 0);

    fake.stored.lock().insert(CEPH_21, verdict(false));
    assert!(!read_for(61, &service, CEPH_21).await);
    assert_eq!(service.lasting_reasons()["osd_unsupported"], "The fence proof failed: seen.");
    assert_eq!(fake.connects.load(Relaxed), 0);

    fake.stored.lock().insert(CEPH_21, verdict(true));
    assert!(!read_for(1, &service, CEPH_22).await);
    assert_eq!(fake.connects.load(Relaxed), 1);
}

#[tokio::test(start_paused = true)]
async fn known_release_is_not_admitted_until_its_stored_verdict_has_been_read() {
    for stored in [None, Some(verdict(false))] {
        let (service, fake) = start();
        fake.stored.lock().extend(stored.clone().map(|verdict| (SUPPORTED, verdict)));
        fake.is_store_hung.store(true, Relaxed);
        for _ in 0..200 {
            assert!(!read_for(1, &service, SUPPORTED).await);
        }
        assert!(service.proof_obstacle().is_some_and(|it| it.is_fault && it.text.contains("cannot access")));
        fake.is_store_hung.store(false, Relaxed);
        assert_eq!(read_for(71, &service, SUPPORTED).await, stored.is_none());
        assert_eq!(service.proof_obstacle().is_none(), stored.is_none());
        assert_eq!(fake.connects.load(Relaxed), 0);
    }
}

#[tokio::test(start_paused = true)]
async fn failure_outlasts_the_loss_of_the_stored_verdicts() {
    let (service, fake) = start();
    fake.stored.lock().insert(SUPPORTED, verdict(false));
    assert!(!read_for(1, &service, SUPPORTED).await);
    fake.stored.lock().clear();
    for _ in 0..125 {
        assert!(!read_for(1, &service, SUPPORTED).await);
    }
    assert_eq!(fake.stored.lock()[&SUPPORTED], verdict(false));
}

#[tokio::test(start_paused = true)]
async fn hung_monitors_are_retried_with_a_backoff_and_reported_while_hosts_read() {
    let (service, fake) = start();
    assert!(!read_for(50, &service, CEPH_21).await);
    assert!(service.proof_obstacle().is_some_and(|it| !it.is_fault && it.text.contains("client: timed out")));
    assert!(!read_for(3600, &service, CEPH_21).await);
    assert!((10..20).contains(&fake.connects.load(Relaxed)));
    assert!(service.proof_obstacle().is_some_and(|it| it.is_fault));
    assert!(read_for(50, &service, SUPPORTED).await);
    tokio::time::sleep(Duration::from_secs(301)).await;
    assert!(service.proof_obstacle().is_none());
}

#[tokio::test(start_paused = true)]
async fn verdict_outlasts_a_hung_store_and_an_inconclusive_repetition() {
    let (service, fake) = start();
    fake.is_store_hung.store(true, Relaxed);
    read(&service, CEPH_21).finish(Ok(verdict(true)), false, clock::now());
    assert!(read_for(200, &service, CEPH_21).await);
    fake.is_store_hung.store(false, Relaxed);
    assert!(read_for(80, &service, CEPH_21).await);
    assert_eq!(fake.stored.lock()[&CEPH_21], verdict(true));
    assert_eq!(service.prove().await[0].result, "inconclusive");
    assert!(read_for(0, &service, CEPH_21).await);
}

#[tokio::test(start_paused = true)]
async fn inconclusive_proofs_blocklist_three_clients_and_then_one_a_day() {
    let service = Service::new(true, 1, 1, 100);
    read(&service, CEPH_21).adopt(None);
    let mut runs = 0;
    for _ in 0..60 * 60 {
        let release = read(&service, CEPH_21);
        if release.is_due(service.paths()) {
            runs += 1;
            let outcome = Inconclusive { error: String::new(), has_blocklisted: true };
            release.finish(Err(outcome), false, clock::now());
        }
        tokio::time::advance(Duration::from_secs(60)).await;
    }
    assert_eq!(runs, 3 + 2);
    assert!(service.proof_obstacle().is_some_and(|it| it.is_fault));
}
