//! Changes the gateways one at a time.
//!
//! ```text
//! ok-to-stop ─► journal: pending ─► apply the specification ─► redeploy ─► up? ─► journal: deployed
//!                                                                          └─ no ─► journal: undoing ─► restore
//! ```
//!
//! cephadm only schedules work. Every request is therefore preceded by a write of the journal, from which the next
//! command finishes or undoes it. That write also fails if another command has taken over.

use std::collections::BTreeSet;
use std::time::Duration;

use lus_map::command;
use lus_map::ok_to_stop::RECONNECT_GRACE;
use lusd_ceph::Errno;
use tokio::time::Instant;

use super::plan::{self, Action, Deployment, Journal, Pending, State, Step};
use super::service::{self, Container};
use super::wait::Wait;
use crate::cli::error::{Failure, Result};

/// How long a new daemon must run without a restart to count as up. The first daemon of an upgrade must run for
/// `RECONNECT_GRACE`, for which the next one has to wait anyway.
const STABLE: Duration = Duration::from_secs(5);
/// A new daemon that restarts more often than this has failed.
const RESTARTS_MAX: usize = 1;
/// How often cephadm is asked to examine a host whose daemon is not up yet. It would do so every 10 minutes.
const REFRESH_INTERVAL: Duration = Duration::from_secs(15);

/// The cluster, as far as a rollout needs it.
pub(super) trait Platform {
    /// Reads the state. cephadm's part comes from its cache.
    async fn observe(&self) -> Result<State>;
    /// Has cephadm examine `host`, and waits for that. Whatever cephadm was doing at the call has then ended.
    async fn refresh(&self, host: &str) -> Result<()>;
    /// Stores the journal. Fails if another command has taken over.
    async fn save(&self, journal: &Journal) -> Result<()>;
    /// Creates the host's user, and delivers its keyring.
    async fn enroll(&self, host: &str) -> Result<()>;
    /// Removes the host's keyring, its user, and its daemon's entry in the LUS map. Returns false if that has to wait
    /// until the host is reachable.
    async fn forget(&self, host: &str) -> Result<bool>;
    /// Fails if initiators would lose their last path without the host's daemon.
    async fn require_redundant(&self, host: &str) -> Result<()>;
    /// Sets the specification, or removes the service if `hosts` is empty. cephadm then adds and removes daemons, but
    /// restarts none.
    async fn place(&self, hosts: &BTreeSet<String>, container: &Container) -> Result<()>;
    /// Schedules the redeployment of a daemon with the specification that is current by then.
    async fn redeploy(&self, host: &str) -> Result<()>;
    /// Removes a daemon now. cephadm then creates it again, which unlike a redeployment runs the init containers.
    async fn recreate(&self, host: &str) -> Result<()>;
    /// Why the host's daemon must not stop now. `may_stall` accepts that hosts wait for it.
    async fn obstacle(&self, host: &str, may_stall: bool) -> Result<Option<String>>;
    /// Shows progress.
    fn report(&self, line: &str);
}

/// One run of `lus orch apply` or `lus orch rm`.
pub(super) struct Rollout<'a, P> {
    pub(super) platform: &'a P,
    pub(super) journal: Journal,
    /// The limit for each wait.
    pub(super) timeout: Duration,
    /// Whether the only gateway or an unresponsive one may be restarted, and an initiator's last gateway removed.
    pub(super) may_interrupt: bool,
}

impl<P: Platform> Rollout<'_, P> {
    /// Runs `container` on exactly `hosts`. Returns the steps that this took.
    pub(super) async fn apply(&mut self, hosts: &[String], container: &Container) -> Result<Vec<Step>> {
        let mut done = Vec::from_iter(self.resume(hosts).await?);
        let state = self.settled().await?;
        self.journal.adopt(&state);
        let steps = plan::steps(&state, &self.journal, hosts, container);
        for step in &steps {
            self.platform.report(&format!("plan: {step}"));
        }
        self.journal.members.extend(hosts.iter().cloned());
        for host in hosts {
            self.save().await?;
            self.platform.enroll(host).await?;
        }
        for (index, step) in steps.iter().enumerate() {
            self.platform.report(&format!("[{}/{}] {step}", index + 1, steps.len()));
            match step.action {
                Action::Remove => self.remove(&step.host, container).await?,
                Action::Add | Action::Repair | Action::Upgrade => {
                    self.deploy(&step.host, container).await.map_err(|failure| self.explain(failure))?
                }
            }
        }
        if steps.is_empty() && !state.specifies(hosts, container) {
            self.platform.report(plan::SPECIFICATION_STEP);
            self.place(&hosts.iter().cloned().collect(), container).await?;
        }
        done.extend(steps);
        Ok(done)
    }

    /// Tells the user if a failure has left a deployment half done.
    fn explain(&self, mut failure: Failure) -> Failure {
        if self.journal.pending.is_some() && failure.errno != Errno::ECANCELED {
            failure.message += "; the deployment is neither finished nor rolled back, so remove the cause and repeat the command";
        }
        failure
    }

    /// Removes the service with all its daemons, users and keyrings.
    pub(super) async fn remove_all(&mut self) -> Result<()> {
        let state = self.platform.observe().await?;
        self.journal.adopt(&state);
        self.journal.pending = None;
        if let Some(container) = &state.container {
            self.place(&BTreeSet::new(), container).await?;
        }
        self.await_state("cephadm to remove the service", |state| {
            state.container.is_none() && state.daemons.is_empty()
        })
        .await?;
        for host in self.journal.members.clone() {
            self.forget(&host).await?;
        }
        self.save().await
    }

    /// Finishes or undoes the deployment of an interrupted command. Returns its step if it has succeeded.
    async fn resume(&mut self, hosts: &[String]) -> Result<Option<Step>> {
        let Some(pending) = self.journal.pending.clone() else { return Ok(None) };
        let host = pending.host.clone();
        self.platform.report(&format!("{host}: continuing an interrupted deployment"));
        self.platform.refresh(&host).await?;
        let state = self.platform.observe().await?;
        let is_gone = !state.placement.contains(&host) && !state.daemons.contains_key(&host);
        // A redeployment that cephadm keeps retrying must not prevent the removal of that gateway.
        if is_gone || (!hosts.contains(&host) && is_scheduled(&state, &host)) {
            self.journal.pending = None;
            return Ok(None);
        }
        let action = if self.journal.deployments.contains_key(&host) { Action::Upgrade } else { Action::Add };
        // If somebody has changed the specification since, it is unknown what the daemon runs.
        let is_ours = state.container.as_ref().is_some_and(|current| current.runs_like(&pending.container));
        let has_waited = is_ours && !pending.is_undoing && has_begun(&state, &pending);
        if has_waited {
            match self.confirm(&host, &pending.container, &pending.deployed, &state).await? {
                Ok(()) => return Ok(Some(Step { action, host })),
                Err(why) => self.platform.report(&format!("{host}: {why}")),
            }
        }
        let outcome = self.undo(pending, has_waited).await?;
        self.platform.report(&format!("{host}: {outcome}"));
        Ok(None)
    }

    /// Reads the state after cephadm has carried out earlier removals and updated its cache.
    async fn settled(&self) -> Result<State> {
        let state = self.platform.observe().await?;
        for host in state.daemons.keys().chain(&state.placement).collect::<BTreeSet<_>>() {
            self.platform.refresh(host).await?;
        }
        // A placement by label or count lists no hosts.
        let stays = |state: &State, host: &String| {
            state.container.is_some() && (state.placement.is_empty() || state.placement.contains(host))
        };
        self.await_state("cephadm to finish an earlier removal", |state| {
            state.daemons.keys().all(|host| stays(state, host))
        })
        .await
    }

    async fn deploy(&mut self, host: &str, container: &Container) -> Result<()> {
        let state = self.await_ok_to_stop(host, self.may_interrupt).await?;
        let daemon = state.daemons.get(host);
        let pending = Pending {
            host: host.to_owned(),
            container: container.clone(),
            previous: state.container.clone(),
            deployed: daemon.and_then(|daemon| daemon.deployed.clone()),
            is_undoing: false,
        };
        self.journal.pending = Some(pending.clone());
        self.place(&state.daemons.keys().cloned().chain([host.to_owned()]).collect(), container).await?;
        if let Some(daemon) = daemon {
            // A daemon may be down because it lacks the link.
            let known = self.journal.deployments.get(host).filter(|_| daemon.up_from.is_some());
            let needs_link =
                container.has_key_link() && !known.is_some_and(|known| known.container.has_key_link());
            self.save().await?;
            match needs_link {
                true => self.platform.recreate(host).await?,
                false => self.platform.redeploy(host).await?,
            }
        }
        let Err(why) = self.confirm(host, container, &pending.deployed, &state).await? else { return Ok(()) };
        self.platform.report(&format!("{host}: {why}; rolling back"));
        let outcome = self.undo(pending, true).await?;
        let logs =
            command!("journalctl -u {}", format!("ceph-*@container.lus.{}.service", service::id(host)?));
        let message = format!(
            "{} did not come up on {host}: {why}; {outcome}; for the cause, see ceph log last cephadm, and on that node: {logs}",
            container.image
        );
        Err(Failure::new(Errno::EIO, message))
    }

    /// Waits until the deployment that follows `replaced` is up, and records it. The inner error says why it is not.
    /// `before` has the errors that precede the request.
    async fn confirm(
        &mut self,
        host: &str,
        container: &Container,
        replaced: &Option<String>,
        before: &State,
    ) -> Result<std::result::Result<(), String>> {
        let (mut refreshed, mut up) = (None::<Instant>, None::<(u64, Instant)>);
        let known = &self.journal.deployments;
        let is_unproven =
            !known.is_empty() && !known.values().any(|known| known.container.runs_like(container));
        let stable = if is_unproven { RECONNECT_GRACE } else { STABLE };
        let (mut wait, mut starts) = (Wait::new(self.timeout + stable), BTreeSet::new());
        let deployed = loop {
            let state = self.platform.observe().await?;
            if let Some(error) =
                state.errors.difference(&before.errors).find(|error| error.contains(&format!(" on {host}:")))
            {
                return Ok(Err(format!("cephadm reports: {error}")));
            }
            let idle = state.daemons.get(host).filter(|daemon| !daemon.is_scheduled);
            // The LUS map alone could show a restart of the old container.
            let new = idle.filter(|daemon| daemon.deployed.is_some() && daemon.deployed != *replaced);
            up = new
                .and_then(|daemon| daemon.up_from)
                .map(|epoch| up.filter(|(seen, _)| *seen == epoch).unwrap_or((epoch, Instant::now())));
            starts.extend(up.map(|(epoch, _)| epoch));
            if starts.len() > 1 + RESTARTS_MAX {
                return Ok(Err("the daemon keeps restarting".to_owned()));
            }
            match (new, up) {
                (Some(daemon), Some((_, since))) if since.elapsed() >= stable => {
                    break daemon.deployed.clone();
                }
                (Some(daemon), None) if daemon.has_failed => {
                    return Ok(Err(
                        "the container does not start, or the host cannot get the image".to_owned()
                    ));
                }
                (_, None)
                    if idle.is_some() && refreshed.is_none_or(|at| at.elapsed() >= REFRESH_INTERVAL) =>
                {
                    self.platform.refresh(host).await?;
                    refreshed = Some(Instant::now());
                    continue;
                }
                _ => {}
            }
            let what = if new.is_some() {
                "the daemon to be up and stable"
            } else {
                "cephadm to deploy the daemon (see: ceph log last cephadm)"
            };
            if let Err(late) = wait.pause(what, |line| self.platform.report(line)).await {
                return Ok(Err(late.message));
            }
        };
        self.journal
            .deployments
            .insert(host.to_owned(), Deployment { container: container.clone(), deployed });
        self.journal.borrowed.remove(host);
        self.journal.pending = None;
        self.save().await?;
        self.platform.report(&format!("{host}: up with {}", container.image));
        Ok(Ok(()))
    }

    /// Returns a host to its state before `pending`, and describes the outcome. `has_waited` means that this
    /// command has already given cephadm its time for the request.
    async fn undo(&mut self, pending: Pending, has_waited: bool) -> Result<String> {
        self.journal.pending = Some(Pending { is_undoing: true, ..pending.clone() });
        let outcome = match self.journal.deployments.get(&pending.host).cloned() {
            Some(Deployment { container: good, .. }) => {
                let outcome = self.restore(&pending, &good, has_waited).await?;
                self.keep_edits(&pending, &good).await?;
                outcome
            }
            None => {
                let container = pending.previous.as_ref().unwrap_or(&pending.container);
                self.withdraw(&pending.host, container, true).await?;
                "the new gateway was removed".to_owned()
            }
        };
        self.journal.pending = None;
        self.save().await?;
        Ok(outcome)
    }

    /// After a rollback to `good`, puts the administrator's newer edits back into the specification.
    async fn keep_edits(&self, pending: &Pending, good: &Container) -> Result<()> {
        let state = self.platform.observe().await?;
        let is_idle = state.daemons.get(&pending.host).is_some_and(|daemon| !daemon.is_scheduled);
        match pending.previous.as_ref().map(|previous| previous.with_image(&good.image)) {
            Some(edited) if is_idle && edited != *good && edited.has_key_link() == good.has_key_link() => {
                self.place(&state.daemons.into_keys().collect(), &edited).await
            }
            _ => Ok(()),
        }
    }

    async fn restore(&mut self, pending: &Pending, good: &Container, has_waited: bool) -> Result<String> {
        let host = &pending.host;
        let hosts = self.platform.observe().await?.daemons.into_keys().chain([host.clone()]).collect();
        self.place(&hosts, good).await?;
        // cephadm drops a request that arrives while it is redeploying the same daemon.
        self.platform.refresh(host).await?;
        let state = self.platform.observe().await?;
        if !has_begun(&state, pending) {
            return Ok("the gateway was not changed".to_owned());
        }
        if has_waited {
            require_unscheduled(&state, host, good)?;
        }
        if good.runs_like(&pending.container) {
            return Ok("there is no other image to restore".to_owned());
        }
        let state = self.await_ok_to_stop(host, true).await?;
        let daemon = state.daemons.get(host).cloned().unwrap_or_default();
        if state.daemons.contains_key(host) && !daemon.is_scheduled {
            self.save().await?;
            self.platform.redeploy(host).await?;
        }
        Ok(match self.confirm(host, good, &daemon.deployed, &state).await? {
            Ok(()) => format!("{} was restored", good.image),
            Err(why) => {
                require_unscheduled(&self.platform.observe().await?, host, good)?;
                format!("restoring {} failed too: {why}", good.image)
            }
        })
    }

    async fn remove(&mut self, host: &str, container: &Container) -> Result<()> {
        if !self.may_interrupt && self.journal.deployments.contains_key(host) {
            self.platform.require_redundant(host).await?;
        }
        self.withdraw(host, container, self.may_interrupt).await?;
        self.forget(host).await
    }

    /// Takes a host out of the placement, and waits until its daemon is gone.
    async fn withdraw(&self, host: &str, container: &Container, may_interrupt: bool) -> Result<()> {
        let state = self.await_ok_to_stop(host, may_interrupt).await?;
        let others: BTreeSet<String> = state.daemons.into_keys().filter(|other| other != host).collect();
        self.place(&others, container).await?;
        // cephadm does not list a daemon that it is still creating.
        self.platform.refresh(host).await?;
        self.await_state("cephadm to remove the daemon", |state| !state.daemons.contains_key(host))
            .await
            .map(drop)
    }

    async fn forget(&mut self, host: &str) -> Result<()> {
        self.save().await?;
        if self.journal.borrowed.remove(host) || self.platform.forget(host).await? {
            self.journal.members.remove(host);
        }
        self.journal.deployments.remove(host);
        self.save().await
    }

    /// Waits until the host's daemon, if it has one, may stop. Returns the state at that time.
    async fn await_ok_to_stop(&self, host: &str, may_interrupt: bool) -> Result<State> {
        let mut wait = Wait::new(self.timeout);
        loop {
            let state = self.platform.observe().await?;
            let Some(daemon) = state.daemons.get(host) else { return Ok(state) };
            let is_alone = state.daemons.len() == 1;
            let busy = state
                .daemons
                .iter()
                .find(|(other, its)| *other != host && its.is_scheduled && its.up_from.is_some());
            let obstacle = match busy.filter(|_| daemon.up_from.is_some()) {
                Some((other, _)) => {
                    Some(format!("cephadm is about to restart or stop the gateway on {other}"))
                }
                None if is_alone && may_interrupt => None,
                // The last daemon stays up in the map when it dies. Silence alone does not prove that it has.
                None if daemon.up_from.is_none() && (daemon.has_failed || may_interrupt) => None,
                None => self.platform.obstacle(host, may_interrupt).await?,
            };
            let Some(mut obstacle) = obstacle else { return Ok(state) };
            if is_alone && daemon.up_from.is_some() {
                let remedy =
                    "add a second gateway, or pass --yes-i-really-mean-it to interrupt the hosts' I/O";
                return Err(Failure::new(Errno::EBUSY, format!("{obstacle}; {remedy}")));
            }
            if daemon.up_from.is_none() {
                obstacle += "; the daemon does not answer, and --yes-i-really-mean-it stops it anyway";
            }
            let paused =
                wait.pause(&format!("ok-to-stop: {obstacle}"), |line| self.platform.report(line)).await;
            paused.map_err(|late| Failure::new(Errno::EBUSY, late.message))?;
        }
    }

    async fn await_state(&self, what: &str, is_reached: impl Fn(&State) -> bool) -> Result<State> {
        let mut wait = Wait::new(self.timeout);
        loop {
            let state = self.platform.observe().await?;
            if is_reached(&state) {
                return Ok(state);
            }
            wait.pause(what, |line| self.platform.report(line)).await?;
        }
    }

    async fn place(&self, hosts: &BTreeSet<String>, container: &Container) -> Result<()> {
        self.save().await?;
        self.platform.place(hosts, container).await
    }

    async fn save(&self) -> Result<()> {
        self.platform.save(&self.journal).await
    }
}

/// Whether cephadm has received the request for `pending`.
fn has_begun(state: &State, pending: &Pending) -> bool {
    match state.daemons.get(&pending.host) {
        Some(daemon) => daemon.is_scheduled || daemon.deployed != pending.deployed,
        None => state.placement.contains(&pending.host),
    }
}

fn is_scheduled(state: &State, host: &str) -> bool {
    state.daemons.get(host).is_some_and(|daemon| daemon.is_scheduled)
}

/// Fails if cephadm still has a request for the host's daemon. It reports no error for a redeployment that fails before
/// the container is started, as on a full disk. It retries instead, and no command cancels that.
fn require_unscheduled(state: &State, host: &str, specified: &Container) -> Result<()> {
    if !is_scheduled(state, host) {
        return Ok(());
    }
    let message = format!(
        "cephadm has not redeployed the gateway on {host}; for the cause, see ceph log last cephadm; cephadm keeps \
         trying, and will restart that gateway with {} without ok-to-stop, so keep the other gateways running",
        specified.image
    );
    Err(Failure::new(Errno::EIO, message))
}
