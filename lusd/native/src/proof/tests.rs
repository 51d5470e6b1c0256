use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicBool, AtomicU32};

use lusd_rados::address::AddressType;
use tokio::time::sleep;

use super::probe::Inconclusive;
use super::*;

const SECOND: Duration = Duration::from_secs(1);
const HOUR_S: u32 = 3600;

/// Monitors that know the OSDs' versions.
#[derive(Default)]
struct Monitors {
    upgraded: Mutex<Vec<OsdId>>,
    is_failing: AtomicBool,
}

enum NoClient {}

impl TrialClient for NoClient {
    fn identity(&self) -> Arc<Client> {
        match *self {}
    }

    async fn version(&self, _: OsdId) -> Result<String, String> {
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

impl ProofBackend for Monitors {
    type Client = NoClient;

    async fn connect(&self) -> Result<NoClient, String> {
        unreachable!("the test ends the proofs itself")
    }

    async fn first_target(&self) -> Result<Target, String> {
        unreachable!("there is no OSD map")
    }

    async fn version(&self, osd: OsdId) -> Result<String, String> {
        let version = if self.upgraded.lock().contains(&osd) { "new" } else { "old" };
        if self.is_failing.load(Relaxed) { Err("no quorum".to_owned()) } else { Ok(version.to_owned()) }
    }
}

#[derive(Clone, Copy)]
enum Outcome {
    Pass,
    Failure,
    Timeout,
    TimeoutAfterBlocklisting,
}

struct Daemon {
    service: Arc<Service>,
    monitors: Arc<Monitors>,
    proofs: AtomicU32,
}

impl Daemon {
    fn start() -> Self {
        let (service, monitors) = (Service::new(true, 1, 1, 100), Arc::<Monitors>::default());
        let shared = (service.clone(), monitors.clone());
        tokio::spawn(async move { shared.0.look_up(&*shared.1).await });
        Self { service, monitors, proofs: AtomicU32::new(0) }
    }

    /// Does what a new connection does for a read from the process `start` of an OSD.
    fn read(&self, (osd, start): (OsdId, u32)) -> Result<(), Reason> {
        let client = &Client::new("10.0.0.1:0".parse().unwrap(), 1, None);
        let read =
            ObjectRead { client, min_epoch: 0, pool: 1, namespace: b"", name: b"x", offset: 0, len: 1 };
        let address = EntityAddress { kind: AddressType::MSGR2, nonce: start, socket: None };
        self.service.proofs.release(osd, address, &read)?.admit(&read, clock::now())
    }

    /// Reads once a second, and ends each proof that is due with `outcome`. Returns the number of these proofs.
    async fn read_for(&self, seconds: u32, osd: (OsdId, u32), outcome: Outcome) -> u32 {
        for _ in 0..seconds {
            let _ = self.read(osd);
            sleep(SECOND).await;
            for release in self.service.releases().iter().filter(|it| it.begin(false).is_some()) {
                let verdict = |has_passed| Ok(Verdict { has_passed, detail: "seen".to_owned() });
                let timeout =
                    |has_blocklisted| Err(Inconclusive { error: "timed out".to_owned(), has_blocklisted });
                let result = match outcome {
                    Outcome::Pass => verdict(true),
                    Outcome::Failure => verdict(false),
                    Outcome::Timeout => timeout(false),
                    Outcome::TimeoutAfterBlocklisting => timeout(true),
                };
                release.finish(result, clock::now());
                self.proofs.fetch_add(1, Relaxed);
            }
        }
        self.proofs.swap(0, Relaxed)
    }

    fn is_faulty(&self) -> Option<bool> {
        self.service.proof_obstacle().map(|it| it.is_fault)
    }
}

#[tokio::test(start_paused = true)]
async fn each_version_needs_one_proof_whose_wait_is_no_obstacle() {
    let daemon = Daemon::start();
    for _ in 0..100 {
        assert_eq!((daemon.read((0, 1)), daemon.is_faulty()), (Err(Reason::NotConnected), None));
        sleep(SECOND).await;
    }
    assert_eq!(daemon.read_for(1, (0, 1), Outcome::Pass).await, 1);
    assert_eq!(daemon.read_for(HOUR_S, (1, 1), Outcome::Pass).await, 0);
    assert_eq!([(0, 1), (1, 1)].map(|osd| daemon.read(osd)), [Ok(()); 2]);

    daemon.monitors.upgraded.lock().push(1);
    assert_eq!(daemon.read((1, 2)), Err(Reason::NotConnected));
    assert_eq!(daemon.read_for(5, (1, 2), Outcome::Failure).await, 1);
    assert_eq!([(0, 1), (1, 2)].map(|osd| daemon.read(osd)), [Ok(()), Err(Reason::OsdUnsupported)]);
    assert_eq!(daemon.service.lasting_reasons()["osd_unsupported"], "The fence proof failed: seen.");
}

#[tokio::test(start_paused = true)]
async fn daily_proof_can_reverse_each_verdict() {
    let daemon = Daemon::start();
    assert_eq!(daemon.read_for(23 * HOUR_S, (0, 1), Outcome::Pass).await, 1);
    assert_eq!(daemon.read_for(2 * HOUR_S, (0, 1), Outcome::Failure).await, 1);
    assert_eq!((daemon.read((0, 1)), daemon.is_faulty()), (Err(Reason::OsdUnsupported), Some(true)));
    assert_eq!(daemon.read_for(24 * HOUR_S, (0, 1), Outcome::Pass).await, 1);
    assert_eq!((daemon.read((0, 1)), daemon.is_faulty()), (Ok(()), None));
}

#[tokio::test(start_paused = true)]
async fn restarts_repeat_the_proof_at_most_every_ten_minutes_and_once_after_the_last() {
    let (daemon, mut proofs) = (Daemon::start(), 0);
    for start in 0..55 {
        proofs += daemon.read_for(60, (0, start), Outcome::Pass).await;
        assert_eq!(daemon.read((0, start)), Ok(()));
    }
    assert_eq!((proofs, daemon.read_for(HOUR_S, (0, 54), Outcome::Pass).await), (6, 1));
}

#[tokio::test(start_paused = true)]
async fn inconclusive_repetition_keeps_the_pass_and_raises_nothing() {
    let daemon = Daemon::start();
    daemon.read_for(23 * HOUR_S, (0, 1), Outcome::Pass).await;
    assert!(daemon.read_for(2 * HOUR_S, (0, 1), Outcome::Timeout).await > 5);
    assert_eq!((daemon.read((0, 1)), daemon.is_faulty()), (Ok(()), None));
}

#[tokio::test(start_paused = true)]
async fn inconclusive_first_proof_is_retried_with_a_backoff_and_reported_while_hosts_read() {
    let daemon = Daemon::start();
    daemon.read_for(30, (0, 1), Outcome::Timeout).await;
    assert_eq!((daemon.read((0, 1)), daemon.is_faulty()), (Err(Reason::OsdUnsupported), Some(false)));
    assert!((10..20).contains(&daemon.read_for(HOUR_S, (0, 1), Outcome::Timeout).await));
    assert_eq!(daemon.is_faulty(), Some(true));
    sleep(301 * SECOND).await;
    assert_eq!(daemon.is_faulty(), None);
}

#[tokio::test(start_paused = true)]
async fn inconclusive_proofs_blocklist_three_clients_and_then_one_an_hour() {
    let daemon = Daemon::start();
    assert_eq!(daemon.read_for(5 * HOUR_S / 2, (0, 1), Outcome::TimeoutAfterBlocklisting).await, 3 + 2);
    assert_eq!(daemon.is_faulty(), Some(true));
}

#[tokio::test(start_paused = true)]
async fn restarted_osd_gets_no_read_until_its_version_is_known() {
    let daemon = Daemon::start();
    daemon.read_for(1, (0, 1), Outcome::Pass).await;
    daemon.monitors.is_failing.store(true, Relaxed);
    daemon.read_for(20, (0, 2), Outcome::Pass).await;
    assert_eq!(daemon.read((0, 2)), Err(Reason::OsdUnreachable));
    daemon.monitors.is_failing.store(false, Relaxed);
    sleep(2 * LOOKUP_RETRY).await;
    assert_eq!(daemon.read((0, 2)), Ok(()));
}
