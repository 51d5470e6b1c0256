//! The real cluster behind a rollout: cephadm, the LUS map and the cephx users.

use std::collections::BTreeSet;
use std::path::Path;

use lus_map::caps::PoolNamespace;
use lus_map::ok_to_stop::{Obstacle, RECONNECT_GRACE, hosts_losing_all_paths};
use lus_map::{DaemonId, Iqn, change, command};
use lusd_ceph::Errno;
use serde_json::json;

use super::cephadm::Cephadm;
use super::plan::{Journal, State};
use super::rollout::Platform;
use super::service::{self, Container, SERVICE};
use super::store::Store;
use crate::cli::error::{Failure, Kind, Result};
use crate::cli::output::{first_few, print_stderr};
use crate::cluster::caps::user;
use crate::cluster::session::Session;
use crate::daemons::daemon::{auth, stop};

/// A cluster whose service this command may change.
pub(super) struct LiveCluster<'a> {
    pub(super) session: &'a Session,
    pub(super) cephadm: &'a Cephadm<'a>,
    pub(super) store: Store,
    /// The pools that the daemons get access to, as for `lus daemon auth`.
    pub(super) pools: &'a [PoolNamespace],
    /// Hosts to remove that are offline or in maintenance. They are left out of the state, and so of the placement.
    pub(super) unreachable: BTreeSet<String>,
}

/// Adds the LUS map's part to cephadm's state.
pub(super) async fn with_liveness(session: &Session, mut state: State) -> Result<State> {
    let Some(map) = session.map_if_any().await? else { return Ok(state) };
    let silent = session.unresponsive_daemons(&map).await?;
    for (host, daemon) in &mut state.daemons {
        let id = service::id(host)?;
        let up = map.daemon(&id).filter(|found| found.state.is_up());
        // A daemon that is merely slow misses a probe now and then.
        if up.is_some() && silent.named.contains(&id) && !is_running(session, &id).await? {
            continue;
        }
        daemon.peer_port = map.daemon(&id).and_then(|found| found.peer).map(|peer| peer.port());
        daemon.up_from = up.map(|found| found.up_from.0);
        daemon.is_leader =
            up.zip(map.leader()).is_some_and(|(found, leader)| leader.instance() == found.key());
    }
    Ok(state)
}

/// Whether a daemon is up and responds. The last daemon stays up in the map when it dies.
pub(super) async fn is_running(session: &Session, id: &DaemonId) -> Result<bool> {
    /// Each probe waits for a second at most.
    const PROBES: usize = 5;
    for _ in 0..PROBES {
        let map = session.map_if_any().await?;
        let Some(map) = map.filter(|map| map.daemon(id).is_some_and(|daemon| daemon.state.is_up())) else {
            break;
        };
        if !session.unresponsive_daemons(&map).await?.named.contains(id) {
            return Ok(true);
        }
    }
    Ok(false)
}

/// Fails if initiators would lose their last path without the daemons `ids`.
pub(super) async fn require_redundant(session: &Session, ids: &[DaemonId]) -> Result<()> {
    let map = session.map().await?;
    let targets: Vec<Iqn> = map.targets().map(|target| target.iqn.clone()).collect();
    let (logins, silent) =
        (session.logins_and_sessions(&targets).await?, session.unresponsive_daemons(&map).await?);
    let stranded = hosts_losing_all_paths(&map, &logins, ids, &silent);
    if stranded.is_empty() {
        return Ok(());
    }
    let (daemons, hosts) =
        (first_few(ids.iter().map(|id| format!("lus.{id}"))), first_few(stranded.into_iter()));
    let remedy = "list all gateways that should stay, or pass --yes-i-really-mean-it, which also allows \
                  restarting the only gateway, and stopping one that does not answer";
    Err(Failure::new(
        Errno::EBUSY,
        format!("removing {daemons} would take the last path of {hosts}; {remedy}"),
    ))
}

/// Describes how [`Platform::enroll`] would change the existing user of a host's daemon, if it would.
pub(super) async fn caps_change(
    session: &Session,
    host: &str,
    pools: &[PoolNamespace],
) -> Result<Option<String>> {
    let id = service::id(host)?;
    let Some(found) = user(session, &id).await? else { return Ok(None) };
    let is_complete = auth::required_caps(session, pools, &found.caps).await? == found.caps;
    Ok((!is_complete).then(|| format!("{host}: add the missing caps to client.lus.{id}")))
}

impl LiveCluster<'_> {
    /// Creates the user of a new daemon with the OSD caps of a deployed one, if there is any.
    async fn inherit_pools(&self, id: &DaemonId) -> Result<()> {
        for peer in service::ids(self.cephadm.state().await?.daemons.keys())? {
            let Some(osd) = user(self.session, &peer).await?.and_then(|mut user| user.caps.remove("osd"))
            else {
                continue;
            };
            let entity = format!("client.lus.{id}");
            self.report(&format!("{entity} gets the pools of client.lus.{peer}"));
            let create = json!({"prefix": "auth get-or-create", "entity": entity, "caps": ["osd", osd]});
            return self.cephadm.execute(create).await;
        }
        Ok(())
    }
}

impl Platform for LiveCluster<'_> {
    async fn observe(&self) -> Result<State> {
        let mut state = self.cephadm.state().await?;
        state.daemons.retain(|host, _| !self.unreachable.contains(host));
        state.placement.retain(|host| !self.unreachable.contains(host));
        with_liveness(self.session, state).await
    }

    async fn refresh(&self, host: &str) -> Result<()> {
        if self.unreachable.contains(host) { Ok(()) } else { self.cephadm.refresh(host).await }
    }

    async fn save(&self, journal: &Journal) -> Result<()> {
        self.store.save(journal).await
    }

    async fn enroll(&self, host: &str) -> Result<()> {
        let id = service::id(host)?;
        if user(self.session, &id).await?.is_none() {
            self.inherit_pools(&id).await?;
        } else if let Some(change) = caps_change(self.session, host, self.pools).await? {
            self.report(&change);
        }
        // With "-", the keyring goes into the reply, which is dropped.
        auth::run(self.session, &id, self.pools, Some(Path::new("-"))).await?;
        self.cephadm.set_keyring(host, true).await
    }

    async fn require_redundant(&self, host: &str) -> Result<()> {
        require_redundant(self.session, &[service::id(host)?]).await
    }

    async fn forget(&self, host: &str) -> Result<bool> {
        if self.unreachable.contains(host) {
            self.report(&format!("{host}: cephadm removes the gateway when the node is back; then repeat this command for its user"));
            return Ok(false);
        }
        let id = service::id(host)?;
        if is_running(self.session, &id).await? {
            self.report(&format!("{host}: lus.{id} runs outside cephadm, and keeps its user and keyring"));
            return Ok(true);
        }
        self.cephadm.set_keyring(host, false).await?;
        if user(self.session, &id).await?.is_some() {
            self.cephadm.execute(json!({"prefix": "auth rm", "entity": format!("client.lus.{id}")})).await?;
        }
        // The entry of a daemon that crashed stays, because it lists the clients that still have to be fenced.
        match self.session.change(|map, origin| change::daemon::rm(map, origin, &id, false)).await {
            Err(failure) if failure.kind != Kind::Absent => {
                let remove = command!("lus daemon rm {}", id);
                self.report(&format!(
                    "{host}: lus.{id} stays in the LUS map, because {remove} fails: {}",
                    failure.message
                ));
            }
            _ => self.report(&format!("{host}: removed lus.{id} and its user")),
        }
        Ok(true)
    }

    async fn place(&self, hosts: &BTreeSet<String>, container: &Container) -> Result<()> {
        if hosts.is_empty() {
            return self.cephadm.execute(json!({"prefix": "orch rm", "service_name": SERVICE})).await;
        }
        self.cephadm.await_purge().await?;
        let deployed = self.cephadm.managed_specification(SERVICE).await?;
        let hosts: Vec<String> = hosts.iter().cloned().collect();
        self.cephadm.apply(&service::specification(deployed, &hosts, container)).await
    }

    async fn redeploy(&self, host: &str) -> Result<()> {
        let name = format!("{SERVICE}.{}", service::id(host)?);
        self.cephadm.execute(json!({"prefix": "orch daemon redeploy", "name": name})).await
    }

    async fn recreate(&self, host: &str) -> Result<()> {
        let name = format!("{SERVICE}.{}", service::id(host)?);
        match self.cephadm.execute(json!({"prefix": "orch daemon rm", "names": [name]})).await {
            // The command is sent again after a failover of the manager.
            Err(failure) if failure.message.contains("Unable to find daemon") => Ok(()),
            removed => removed,
        }
    }

    async fn obstacle(&self, host: &str, may_stall: bool) -> Result<Option<String>> {
        let id = service::id(host)?;
        let (map, now) = (self.session.map().await?, self.session.now());
        // A daemon that misses probes may still serve its hosts, so only the map counts.
        if !map.daemon(&id).is_some_and(|daemon| daemon.state.is_up()) {
            return Ok(None);
        }
        // ok-to-stop is content with one settled daemon, but a host may have paths only to this daemon and the one
        // that was restarted before it.
        let mut others = map.daemons().filter(|daemon| daemon.id != id && daemon.state.is_up());
        let recent = others.find(|daemon| daemon.registered.distance(now) < RECONNECT_GRACE);
        if let Some(recent) = recent.filter(|_| map.lus().any(|lu| !lu.released)) {
            return Ok(Some(Obstacle::RecentlyStarted(recent.id.clone()).to_string()));
        }
        let verdict = stop::run(self.session, std::slice::from_ref(&id), may_stall).await?;
        let notes = verdict.joined_notes();
        match verdict.into_result() {
            Ok(()) => {
                self.report(&format!("{host}: {notes}"));
                Ok(None)
            }
            Err(refusal) if refusal.errno == Errno::EBUSY => Ok(Some(refusal.message)),
            Err(failure) => Err(failure),
        }
    }

    fn report(&self, line: &str) {
        print_stderr(line);
    }
}
