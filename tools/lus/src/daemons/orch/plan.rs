//! Decides what `lus orch apply` does, without I/O.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

use serde::{Deserialize, Serialize};

use super::service::Container;

/// The service as cephadm and the LUS map show it.
#[derive(Debug, Clone, Default)]
pub(super) struct State {
    /// The container of the current specification. `None` if there is no service.
    pub(super) container: Option<Container>,
    /// The hosts that the specification lists by name.
    pub(super) placement: BTreeSet<String>,
    /// cephadm's daemons, by host.
    pub(super) daemons: BTreeMap<String, Daemon>,
    /// cephadm's recent errors for the service. Each has a timestamp, so a repeated error is a new entry.
    pub(super) errors: BTreeSet<String>,
}

impl State {
    /// Whether the specification has `container`, and lists exactly `hosts` by name.
    pub(super) fn specifies(&self, hosts: &[String], container: &Container) -> bool {
        self.container.as_ref() == Some(container) && self.placement == hosts.iter().cloned().collect()
    }
}

/// Describes a change of the specification that affects no running daemon.
pub(super) const SPECIFICATION_STEP: &str = "update the service specification, without a restart";

/// One of cephadm's daemons.
#[derive(Debug, Clone, Default)]
pub(super) struct Daemon {
    pub(super) image: Option<String>,
    /// The time of the last deployment, which cephadm records once it has tried to start the container.
    pub(super) deployed: Option<String>,
    /// cephadm is about to restart, stop or redeploy the daemon, or is doing so.
    pub(super) is_scheduled: bool,
    /// The container has exited or could not be created.
    pub(super) has_failed: bool,
    /// The epoch at which the daemon started, if it is up in the LUS map and responds.
    pub(super) up_from: Option<u64>,
    pub(super) is_leader: bool,
    pub(super) peer_port: Option<u16>,
}

/// The state that `lus orch` keeps between commands. cephadm does not record which specification a daemon runs.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct Journal {
    /// The hosts whose users and keyrings belong to the service.
    pub(super) members: BTreeSet<String>,
    /// The members whose user existed before, and has not been used by a container. It may be a packaged daemon's.
    pub(super) borrowed: BTreeSet<String>,
    /// The last deployment on each host that is not known to have failed.
    pub(super) deployments: BTreeMap<String, Deployment>,
    /// The deployment in progress.
    pub(super) pending: Option<Pending>,
    /// The managers that have yet to be redeployed with the manager module.
    pub(super) stale_managers: BTreeSet<String>,
}

/// The container that a daemon runs in, for as long as [`Daemon::deployed`] stays the same.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(super) struct Deployment {
    pub(super) container: Container,
    pub(super) deployed: Option<String>,
}

/// A deployment that may have been requested from cephadm.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(super) struct Pending {
    pub(super) host: String,
    pub(super) container: Container,
    /// The container of the specification before the request. `None` if there was no service.
    pub(super) previous: Option<Container>,
    /// [`Daemon::deployed`] before the request.
    pub(super) deployed: Option<String>,
    /// The deployment has failed, and is being undone.
    pub(super) is_undoing: bool,
}

impl Journal {
    /// The container that has the administrator's edits. During a rollback, the specification `current` lacks them.
    pub(super) fn edited<'a>(&'a self, current: &'a Container) -> &'a Container {
        let is_rolled_back = |pending: &&Pending| {
            let good = self.deployments.get(&pending.host);
            pending.is_undoing && good.is_some_and(|good| good.container == *current)
        };
        self.pending
            .as_ref()
            .filter(is_rolled_back)
            .and_then(|pending| pending.previous.as_ref())
            .unwrap_or(current)
    }

    /// Takes in the daemons that were deployed by other means, such as `lus orch spec`.
    pub(super) fn adopt(&mut self, state: &State) {
        self.members.extend(state.daemons.keys().chain(&state.placement).cloned());
        self.deployments.retain(|host, _| state.daemons.contains_key(host));
        let Some(current) = &state.container else { return };
        for (host, daemon) in &state.daemons {
            // A daemon that is down keeps its last good deployment, which a rollback needs.
            let is_known = |known: &Deployment| known.deployed == daemon.deployed || daemon.up_from.is_none();
            if !self.deployments.get(host).is_some_and(is_known) {
                let mut container = current.with_image(daemon.image.as_ref().unwrap_or(&current.image));
                container.match_peer_port(daemon.peer_port);
                self.deployments
                    .insert(host.clone(), Deployment { container, deployed: daemon.deployed.clone() });
            }
        }
    }
}

/// The action on a host, in the order of execution: capacity is added before any daemon stops.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize)]
#[serde(rename_all = "lowercase")]
pub(super) enum Action {
    Repair,
    Add,
    Upgrade,
    Remove,
}

/// One change of one host.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub(super) struct Step {
    pub(super) action: Action,
    pub(super) host: String,
}

impl fmt::Display for Step {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let what = match self.action {
            Action::Repair => "redeploy the gateway, which is down or does not answer",
            Action::Add => "add a gateway",
            Action::Upgrade => "upgrade the gateway",
            Action::Remove => "remove the gateway, its user and its keyring",
        };
        write!(f, "{}: {what}", self.host)
    }
}

/// The steps that lead to `container` on exactly `hosts`. The leader is upgraded last.
pub(super) fn steps(state: &State, journal: &Journal, hosts: &[String], container: &Container) -> Vec<Step> {
    let needed = |host: &String| {
        let is_current =
            journal.deployments.get(host).is_some_and(|known| known.container.runs_like(container));
        let action = match state.daemons.get(host) {
            None => Action::Add,
            Some(daemon) if daemon.up_from.is_none() => Action::Repair,
            Some(_) if is_current => return None,
            Some(_) => Action::Upgrade,
        };
        Some(Step { action, host: host.clone() })
    };
    let surplus = journal.members.iter().filter(|host| !hosts.contains(host));
    let removals = surplus.map(|host| Step { action: Action::Remove, host: host.clone() });
    let mut steps: Vec<Step> = hosts.iter().filter_map(needed).chain(removals).collect();
    steps.sort_by_key(|step| {
        let daemon = state.daemons.get(&step.host);
        // No other gateway may stop while cephadm keeps retrying a redeployment, so that gateway is removed first.
        let blocks_upgrades =
            step.action == Action::Remove && daemon.is_some_and(|daemon| daemon.is_scheduled);
        let stage = if blocks_upgrades { Action::Add } else { step.action };
        (stage, step.action, daemon.is_some_and(|daemon| daemon.is_leader))
    });
    steps
}
