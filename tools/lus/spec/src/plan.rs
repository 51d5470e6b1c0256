//! Compares a spec with the map, and orders the steps that make them match.
//!
//! A plan that fits into one commit is atomic. A larger one is cut between *units*, which are ordered like this:
//!
//! 1. Revocations: LUNs, hosts, targets and portals that go away. Access only shrinks.
//! 2. The locations of pools, new disks, and disks that become read-only.
//! 3. One unit for each target, with all changes to its existing hosts, rules and LUNs. Before that unit the target
//!    admits no more than the old configuration, and after it no more than the new one. A LUN that a host keeps is
//!    never absent, even if it moves between the host, its group and the target.
//! 4. Additions: new hosts, each together with its rules, and new LUNs. Access only grows.
//! 5. Disks that become writable, disk groups, schedules, and the removal of disks.

mod disks;
mod locations;
mod luns;
mod target;

use std::collections::HashSet;
use std::num::NonZeroU16;

use lus_map::change::floating::AddPortal;
use lus_map::change::location::LocationScope;
use lus_map::change::lu::AddLu;
use lus_map::{DaemonId, LuName, LusMap};

pub use self::disks::{Disks, Match};
use crate::model::Spec;
use crate::step::{Action, Op, Step};
use crate::{Line, Result};

/// The default port of a floating portal.
const ISCSI_PORT: NonZeroU16 = NonZeroU16::new(3260).expect("it is not zero");

/// Steps that must be committed together.
pub type Unit = Vec<Step>;

/// The changes to the map that make it match a spec.
#[derive(Debug, Default)]
pub struct Plan {
    /// The units that only take access away. They come first.
    pub revocations: Vec<Unit>,
    /// All other units.
    pub changes: Vec<Unit>,
    /// Whether a LUN number that `revocations` unmaps goes to another disk in `changes`.
    pub reuses_luns: bool,
    /// Messages about parts of the spec that are not applied.
    pub notes: Vec<String>,
}

impl Plan {
    /// All steps, in order.
    pub fn steps(&self) -> impl Iterator<Item = &Step> {
        self.revocations.iter().chain(&self.changes).flatten()
    }
}

/// A disk that is not in the map yet.
#[derive(Debug, Clone)]
pub struct NewDisk {
    /// The request that adds the disk.
    pub request: AddLu,
    /// A description of its storage for the user, such as `new image of 10G`.
    pub details: String,
}

struct Planner<'a> {
    map: &'a LusMap,
    disks: &'a Disks<'a>,
    prune: bool,
    /// The new disks that are not added, because their images have left the trash.
    skipped: HashSet<LuName>,
    plan: Plan,
}

/// Plans the changes. `new` has an entry for each [`Match::New`] of `disks`, in order. `None` skips that disk.
///
/// # Errors
/// The spec contradicts the map in a way that is evident without running the steps.
pub fn plan(
    spec: &Spec,
    map: &LusMap,
    disks: &Disks<'_>,
    new: &[Option<NewDisk>],
    prune: bool,
) -> Result<Plan> {
    let mut planner = Planner { map, disks, prune, skipped: HashSet::new(), plan: Plan::default() };
    let listed: HashSet<_> = spec.targets.iter().map(|target| &target.name).collect();
    for gone in map.targets().filter(|target| prune && !listed.contains(&target.iqn)) {
        planner.remove_target(&gone.iqn)?;
    }
    let portals = planner.portals(spec);
    planner.pools(spec);
    let writable = planner.disks(new)?;
    let (mut switches, mut additions) = (Vec::new(), Vec::new());
    for target in &spec.targets {
        let (switch, more) = planner.target(target)?;
        switches.push(switch);
        additions.extend(more);
    }
    // A new portal must not expose a target whose rules are yet to be narrowed.
    if !portals.is_empty() {
        switches = vec![portals.into_iter().chain(switches.into_iter().flatten()).collect()];
    }
    planner.plan.changes.extend(switches.into_iter().chain(additions).chain(writable));
    planner.disk_groups(spec)?;
    planner.remove_disks();
    planner.plan.steps().try_for_each(|step| disks.check_step(map, &step.op))?;
    Ok(planner.plan)
}

impl Planner<'_> {
    /// The value that a key asks for: the given one, or else the current one, or with `--prune` the default.
    fn wanted<T: Clone + Default>(&self, given: &Option<T>, current: &T) -> T {
        given.clone().unwrap_or_else(|| if self.prune { T::default() } else { current.clone() })
    }

    /// Drops a preference for a daemon while the map has no daemons, so that a spec can be applied before they start.
    fn known_daemon(&mut self, line: Line, daemon: Option<DaemonId>) -> Option<DaemonId> {
        let Some(id) = daemon.as_ref().filter(|_| self.map.daemons().next().is_none()) else { return daemon };
        self.plan
            .notes
            .push(format!("line {line}: lus.{id} has not started yet; apply again afterwards to prefer it"));
        None
    }

    /// Plans the removal of portals, and returns the steps that add or change one.
    fn portals(&mut self, spec: &Spec) -> Unit {
        let (mut steps, mut kept) = (Vec::new(), HashSet::new());
        for portal in &spec.portals {
            let (address, current) = (portal.address, self.map.floating_portal(portal.address.ip()));
            let port =
                portal.port.or(current.filter(|_| !self.prune).map(|it| it.port)).unwrap_or(ISCSI_PORT);
            let current = current.filter(|it| (it.address, it.port) == (address, port));
            let before = current.and_then(|it| it.prefer.clone());
            let prefer = self.known_daemon(portal.line, self.wanted(&portal.prefer, &before));
            let difference = match current {
                Some(_) => {
                    Action::Change.on("portal", address, changed("prefer", daemon(&before), daemon(&prefer)))
                }
                None => Action::Add.on("portal", address, format!("port {port}")),
            };
            kept.extend(current.map(|it| it.ip()));
            if current.is_none() || prefer != before {
                steps.push(Op::AddPortal(AddPortal { address, port, prefer }).at(portal.line, difference));
            }
            let (scope, before) =
                (LocationScope::Portal(address.ip()), current.and_then(|it| it.location.as_ref()));
            steps.extend(self.locate(portal.line, scope, &portal.location, before));
        }
        for gone in self.map.floating_portals().filter(|it| self.prune && !kept.contains(&it.ip())) {
            let difference = Action::Remove.on("portal", gone.address, "");
            self.plan.revocations.push(vec![Op::RemovePortal(gone.ip()).at(0, difference)]);
        }
        steps
    }
}

fn changed(key: &str, before: impl std::fmt::Display, after: impl std::fmt::Display) -> String {
    format!("{key} {before} -> {after}")
}

fn daemon(id: &Option<DaemonId>) -> String {
    id.as_ref().map_or("none".to_owned(), |id| format!("lus.{id}"))
}
