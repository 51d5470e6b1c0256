//! Tests of rollouts, in which `lus orch` adds, upgrades and removes gateways one at a time. The tests use a simulated
//! cephadm and tokio's paused clock.

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use lusd_ceph::Errno;
use tokio::time::{Instant, sleep};

use super::plan::{Action, Daemon, Journal, State, Step};
use super::rollout::{Platform, Rollout};
use super::service::Container;
use super::wait::Wait;
use crate::cli::error::{Failure, Result};

/// The time that the simulated cephadm takes to act on a request, and also the time that a daemon takes to start.
const DELAY: Duration = Duration::from_secs(7);
/// Container images that fail: with "missing" the container cannot be created, with "hangs" the daemon never registers,
/// and with "crashes" the daemon restarts every 15 s.
const BAD_IMAGES: [&str; 3] = ["missing", "hangs", "crashes"];

struct Gateway {
    image: String,
    serial: usize,
    started: Instant,
}

impl Gateway {
    fn serves(&self) -> bool {
        !BAD_IMAGES.contains(&self.image.as_str()) && self.started.elapsed() >= DELAY
    }
}

#[derive(Default)]
struct Model {
    /// The state that cephadm stores: the service specification, and its cached status of each daemon.
    cephadm: State,
    scheduled: BTreeSet<String>,
    /// The hosts on which cephadm fails to carry out a redeployment, which then stays scheduled.
    stuck: BTreeSet<String>,
    due: Option<Instant>,
    gateways: BTreeMap<String, Gateway>,
    /// The hosts whose daemon is up in the LUS map but misses all probes, until it is deployed again.
    silent: BTreeSet<String>,
    keys: BTreeSet<String>,
    /// For each host, whether its daemon was created with the init container that makes a symlink to its keyring.
    links: BTreeMap<String, bool>,
    journal: Journal,
    owner: usize,
    /// Each deployment, as "HOST IMAGE".
    log: Vec<String>,
    /// The number of times that stopping a gateway left no gateway serving.
    outages: usize,
}

impl Model {
    /// One pass of cephadm's main loop, if it is due.
    fn advance(&mut self) {
        if self.due.take_if(|due| *due <= Instant::now()).is_none() {
            return;
        }
        let served = self.gateways.values().any(Gateway::serves);
        let scheduled = &self.scheduled - &self.stuck;
        self.scheduled.retain(|host| self.stuck.contains(host));
        self.gateways.retain(|host, _| self.cephadm.placement.contains(host) && !scheduled.contains(host));
        self.cephadm.daemons.retain(|host, _| self.cephadm.placement.contains(host));
        self.outages += usize::from(served && !self.gateways.values().any(Gateway::serves));
        for host in &self.cephadm.placement {
            self.gateways.entry(host.clone()).or_insert_with(|| {
                assert!(self.keys.contains(host), "{host} has no key");
                let container = self.cephadm.container.as_ref().unwrap();
                if !self.cephadm.daemons.contains_key(host) {
                    self.links.insert(host.clone(), container.has_key_link());
                }
                assert!(self.links[host] || !container.has_key_link(), "{host} has no link");
                let image = container.image.clone();
                self.silent.remove(host);
                self.log.push(format!("{host} {image}"));
                Gateway { image, serial: self.log.len(), started: Instant::now() }
            });
            let deployed = Some(self.gateways[host].serial.to_string());
            let cached = self.cephadm.daemons.entry(host.clone()).or_default();
            if cached.deployed != deployed {
                *cached = Daemon { deployed, ..Daemon::default() };
            }
        }
    }

    fn wake(&mut self) {
        self.due.get_or_insert(Instant::now() + DELAY);
    }
}

/// The [`Platform`] for one run of `lus orch` against the [`Model`]. After `calls` calls to the model, further calls
/// fail as if the process had been killed. Calls to `observe` are not counted.
struct Command<'a> {
    model: &'a RefCell<Model>,
    id: usize,
    calls: Cell<usize>,
}

impl<'a> Command<'a> {
    fn new(model: &'a RefCell<Model>, calls: usize) -> Self {
        model.borrow_mut().owner += 1;
        Self { model, id: model.borrow().owner, calls: Cell::new(calls) }
    }

    fn rollout(&self) -> Rollout<'_, Self> {
        let journal = serde_json::from_value(serde_json::json!(self.model.borrow().journal)).unwrap();
        Rollout { platform: self, journal, timeout: Duration::from_secs(60), may_interrupt: false }
    }

    fn call<T>(&self, effect: impl FnOnce(&mut Model) -> T) -> Result<T> {
        self.calls
            .set(self.calls.get().checked_sub(1).ok_or_else(|| Failure::new(Errno::ESHUTDOWN, "killed"))?);
        let mut model = self.model.borrow_mut();
        model.advance();
        Ok(effect(&mut model))
    }
}

impl Platform for Command<'_> {
    async fn observe(&self) -> Result<State> {
        // Add back the call that `self.call` deducts, so that the command is never interrupted here. Observing changes
        // nothing, so such interruptions would only add redundant test cases.
        self.calls.set(self.calls.get().saturating_add(1));
        self.call(|model| {
            let mut state = model.cephadm.clone();
            for (host, daemon) in &mut state.daemons {
                let gateway = &model.gateways[host];
                let restarts = (gateway.image == "crashes").then(|| gateway.started.elapsed().as_secs() / 15);
                daemon.up_from = restarts.or(gateway.serves().then_some(gateway.serial as u64));
                daemon.up_from.take_if(|_| model.silent.contains(host));
                daemon.is_scheduled = model.scheduled.contains(host);
                daemon.is_leader = host == "a";
            }
            state
        })
    }

    async fn refresh(&self, host: &str) -> Result<()> {
        sleep(Duration::from_secs(1)).await;
        self.call(|model| {
            if let Some(gateway) = model.gateways.get(host) {
                let (image, deployed) = (Some(gateway.image.clone()), Some(gateway.serial.to_string()));
                let daemon =
                    Daemon { image, deployed, has_failed: gateway.image == "missing", ..Daemon::default() };
                model.cephadm.daemons.insert(host.to_owned(), daemon);
            }
        })
    }

    async fn save(&self, journal: &Journal) -> Result<()> {
        if self.model.borrow().owner != self.id {
            return Err(Failure::new(Errno::ECANCELED, "taken over"));
        }
        self.call(|model| model.journal.clone_from(journal))
    }

    async fn enroll(&self, host: &str) -> Result<()> {
        self.call(|model| model.keys.extend([host.to_owned()]))
    }

    async fn require_redundant(&self, _: &str) -> Result<()> {
        self.call(|_| ())
    }

    async fn forget(&self, host: &str) -> Result<bool> {
        self.call(|model| {
            assert!(!model.gateways.contains_key(host), "{host} still needs its key");
            model.keys.remove(host);
            true
        })
    }

    async fn place(&self, hosts: &BTreeSet<String>, container: &Container) -> Result<()> {
        self.call(|model| {
            assert_eq!(model.owner, self.id);
            model.cephadm.placement.clone_from(hosts);
            model.cephadm.container = (!hosts.is_empty()).then(|| container.clone());
            model.wake();
        })
    }

    async fn redeploy(&self, host: &str) -> Result<()> {
        self.call(|model| {
            assert_eq!(model.owner, self.id);
            model.scheduled.insert(host.to_owned());
            model.wake();
        })
    }

    async fn recreate(&self, host: &str) -> Result<()> {
        self.call(|model| {
            assert_eq!(model.owner, self.id);
            let served = model.gateways.remove(host).unwrap().serves();
            model.outages += usize::from(served && !model.gateways.values().any(Gateway::serves));
            model.cephadm.daemons.remove(host);
            model.wake();
        })
    }

    async fn obstacle(&self, host: &str, _: bool) -> Result<Option<String>> {
        self.call(|model| {
            let is_last = model.gateways.iter().all(|(other, gateway)| gateway.serves() == (other == host));
            let are_all_silent = model.gateways.keys().eq(&model.silent);
            (is_last || are_all_silent).then(|| "no other daemon".to_owned())
        })
    }

    fn report(&self, _: &str) {}
}

fn names(hosts: &str) -> Vec<String> {
    hosts.split_whitespace().map(str::to_owned).collect()
}

/// Returns the settings of a container that runs `image` and mounts only its own daemon's keyring. The image name
/// "shared" omits this keyring isolation, as `lus orch spec` does.
fn container(image: &str) -> Container {
    let mut container = serde_json::from_value::<Container>(serde_json::json!({"image": image})).unwrap();
    if image != "shared" {
        container.isolate_key("F", "ceph");
    }
    container
}

async fn apply(model: &RefCell<Model>, hosts: &str, image: &str) -> Result<Vec<Step>> {
    Command::new(model, usize::MAX).rollout().apply(&names(hosts), &container(image)).await
}

/// Returns a model cluster in which each of the space-separated `hosts` runs a gateway from the container image "old".
async fn cluster(hosts: &str) -> RefCell<Model> {
    let model = RefCell::default();
    apply(&model, hosts, "old").await.unwrap();
    model
}

fn assert_runs(model: &RefCell<Model>, hosts: &str, image: &str) {
    let model = model.borrow();
    assert!(model.gateways.keys().eq(&names(hosts)), "{:?}", model.log);
    assert!(
        model.gateways.values().all(|gateway| gateway.image == image && gateway.serves()),
        "{:?}",
        model.log
    );
    assert!(model.cephadm.placement.iter().eq(&names(hosts)));
    assert_eq!(model.cephadm.container, Some(container(image)));
    assert!(model.scheduled.is_empty() && model.journal.pending.is_none());
    assert_eq!(model.outages, 0, "{:?}", model.log);
}

#[tokio::test(start_paused = true)]
async fn rollout_adds_gateways_then_upgrades_with_the_leader_last_then_removes_gateways() {
    let model = cluster("a b c").await;
    let steps = apply(&model, "a b d", "new").await.unwrap();
    let steps: Vec<_> = steps.iter().map(|step| (step.action, step.host.as_str())).collect();
    assert_eq!(
        steps,
        [(Action::Add, "d"), (Action::Upgrade, "b"), (Action::Upgrade, "a"), (Action::Remove, "c")]
    );
    assert_runs(&model, "a b d", "new");
    assert!(apply(&model, "d a b", "new").await.unwrap().is_empty());
}

#[tokio::test(start_paused = true)]
async fn bad_container_image_is_tried_on_only_one_node_and_then_rolled_back() {
    for image in BAD_IMAGES {
        let model = cluster("a b").await;
        assert!(apply(&model, "a b", image).await.unwrap_err().message.contains("old was restored"));
        assert_runs(&model, "a b", "old");
        assert!(apply(&model, "a c", image).await.unwrap_err().message.contains("new gateway was removed"));
        assert_runs(&model, "a b", "old");
        assert_eq!(model.borrow().log[2..].join(", "), format!("b {image}, b old, c {image}"));
    }
}

#[tokio::test(start_paused = true)]
async fn redeployment_that_cephadm_keeps_retrying_is_reported_and_stays_in_the_journal() {
    let model = cluster("a b").await;
    model.borrow_mut().stuck.extend(names("b"));
    for _ in 0..2 {
        let begun = Instant::now();
        let message = apply(&model, "a b", "new").await.unwrap_err().message;
        assert!(message.contains("on b;") && message.contains("with old without ok-to-stop"), "{message}");
        assert!(begun.elapsed() < Duration::from_secs(120), "the command has waited twice");
        assert!(model.borrow().journal.pending.is_some());
        assert_eq!(model.borrow().cephadm.container, Some(container("old")));
    }
    model.borrow_mut().stuck.clear();
    apply(&model, "a b", "new").await.unwrap();
    assert_runs(&model, "a b", "new");
}

#[tokio::test(start_paused = true)]
async fn gateway_that_cephadm_cannot_redeploy_can_be_replaced() {
    for image in ["old", "new"] {
        let model = cluster("a b").await;
        model.borrow_mut().stuck.extend(names("b"));
        apply(&model, "a b", "new").await.unwrap_err();
        apply(&model, "a c", image).await.unwrap();
        // cephadm keeps the request for a daemon that it has removed.
        assert!(model.borrow_mut().scheduled.remove("b"));
        assert_runs(&model, "a c", image);
    }
}

#[tokio::test(start_paused = true)]
async fn unfinished_rollback_keeps_the_admins_edits_unless_there_are_newer_ones() {
    let (model, edited) = (cluster("a b").await, container("old").upgraded("old", "edited"));
    model.borrow_mut().cephadm.container = Some(edited.clone());
    model.borrow_mut().stuck.extend(names("b"));
    apply(&model, "a b", "new").await.unwrap_err();
    let (model, newer) = (model.borrow(), container("old").upgraded("old", "newer"));
    let current = model.cephadm.container.as_ref().unwrap();
    assert_ne!(*current, edited);
    assert_eq!(*model.journal.edited(current), edited);
    assert_eq!(*model.journal.edited(&newer), newer);
}

#[tokio::test(start_paused = true)]
async fn rollback_without_a_journal_restores_the_running_container_image_not_the_one_in_the_spec() {
    let model = cluster("a b").await;
    model.borrow_mut().journal = Journal::default();
    model.borrow_mut().cephadm.container = Some(container("missing"));
    apply(&model, "a b", "missing").await.unwrap_err();
    assert_runs(&model, "a b", "old");
}

#[tokio::test(start_paused = true)]
async fn rollback_of_a_failed_upgrade_keeps_the_admins_edits_to_the_cephadm_service_spec() {
    let (model, edited) = (cluster("a b").await, container("old").upgraded("old", "edited"));
    model.borrow_mut().cephadm.container = Some(edited.clone());
    apply(&model, "a b", "missing").await.unwrap_err();
    assert_eq!(model.borrow().cephadm.container, Some(edited));
}

#[tokio::test(start_paused = true)]
async fn service_removal_deletes_a_preexisting_ceph_user_only_if_a_gateway_container_has_used_it() {
    for (image, stays) in [("missing", true), ("new", false)] {
        let model = cluster("").await;
        model.borrow_mut().journal.borrowed.extend(names("a"));
        assert_eq!(apply(&model, "a", image).await.is_err(), stays);
        Command::new(&model, usize::MAX).rollout().remove_all().await.unwrap();
        assert_eq!(model.borrow().keys.contains("a"), stays);
    }
}

#[tokio::test(start_paused = true)]
async fn upgrading_the_sole_gateway_fails_with_ebusy_unless_the_outage_is_confirmed() {
    let model = cluster("a").await;
    assert_eq!(apply(&model, "a", "new").await.unwrap_err().errno, Errno::EBUSY);
    assert_runs(&model, "a", "old");
    let command = Command::new(&model, usize::MAX);
    Rollout { may_interrupt: true, ..command.rollout() }.apply(&names("a"), &container("new")).await.unwrap();
    assert_eq!(model.borrow().log, ["a old", "a new"]);
}

#[tokio::test(start_paused = true)]
async fn unresponsive_gateways_skip_ok_to_stop_only_if_their_containers_failed_or_the_admin_confirms() {
    for (image, may_interrupt, is_repaired) in
        [("old", false, false), ("old", true, true), ("missing", false, true)]
    {
        let model = cluster("a b").await;
        model.borrow_mut().silent.extend(names("a b"));
        for gateway in model.borrow_mut().gateways.values_mut() {
            image.clone_into(&mut gateway.image);
        }
        let command = Command::new(&model, usize::MAX);
        let ended =
            Rollout { may_interrupt, ..command.rollout() }.apply(&names("a b"), &container("old")).await;
        assert_eq!(ended.err().map(|failure| failure.errno), (!is_repaired).then_some(Errno::EBUSY));
        assert_eq!(model.borrow().log.len(), if is_repaired { 4 } else { 2 });
    }
}

#[tokio::test(start_paused = true)]
async fn unanswered_request_shows_progress_and_times_out() {
    let notices = Cell::new(0);
    let mut wait = Wait::new(Duration::from_secs(60));
    let ended =
        wait.during(std::future::pending::<()>(), "an answer", |_| notices.set(notices.get() + 1)).await;
    assert_eq!((ended.unwrap_err().errno, notices.get()), (Errno::ETIMEDOUT, 2));
}

#[tokio::test(start_paused = true)]
async fn rollout_avoids_an_outage_by_waiting_for_a_gateway_restart_already_scheduled_in_cephadm() {
    let model = cluster("a b").await;
    Command::new(&model, 1).redeploy("a").await.unwrap();
    apply(&model, "a b", "new").await.unwrap();
    assert_runs(&model, "a b", "new");
}

#[tokio::test(start_paused = true)]
async fn rollout_interrupted_at_any_step_can_be_repeated_or_replaced_by_another_without_an_outage() {
    let requests = [("a b", "new"), ("a c", "new"), ("a b", "old"), ("a b", "missing"), ("c", "hangs")];
    for initial in [("", "old"), ("a b", "old"), ("a b", "shared")] {
        for (first, second) in
            requests.iter().flat_map(|first| requests[..3].iter().map(move |second| (first, second)))
        {
            for calls in 0..usize::MAX {
                let model = RefCell::default();
                apply(&model, initial.0, initial.1).await.unwrap();
                let ended =
                    Command::new(&model, calls).rollout().apply(&names(first.0), &container(first.1)).await;
                apply(&model, second.0, second.1).await.unwrap();
                assert_runs(&model, second.0, second.1);
                let model = model.into_inner();
                assert!(model.keys.iter().eq(&names(second.0)));
                let distinct = model.log.iter().collect::<BTreeSet<_>>().len();
                assert!(
                    first != second || distinct == model.log.len(),
                    "a needless restart: {:?}",
                    model.log
                );
                if !ended.is_err_and(|failure| failure.errno == Errno::ESHUTDOWN) {
                    break;
                }
            }
        }
    }
}

#[tokio::test(start_paused = true)]
async fn rollout_superseded_by_a_newer_one_fails_with_ecanceled_and_makes_no_further_changes() {
    for seconds in 1..40 {
        let model = cluster("a b").await;
        let (first, second) = tokio::join!(apply(&model, "a b", "new"), async {
            sleep(Duration::from_secs(seconds)).await;
            apply(&model, "a b", "newer").await
        });
        assert_eq!(first.unwrap_err().errno, Errno::ECANCELED);
        second.unwrap();
        assert_runs(&model, "a b", "newer");
    }
}

#[tokio::test(start_paused = true)]
async fn removing_all_gateways_can_be_interrupted_at_any_step_and_finishes_when_run_again() {
    for calls in 0..usize::MAX {
        let model = cluster("a b").await;
        model.borrow_mut().journal = Journal::default();
        let ended = Command::new(&model, calls).rollout().remove_all().await;
        Command::new(&model, usize::MAX).rollout().remove_all().await.unwrap();
        let model = model.into_inner();
        assert!(model.gateways.is_empty() && model.keys.is_empty() && model.journal.members.is_empty());
        if ended.is_ok() {
            break;
        }
    }
}
