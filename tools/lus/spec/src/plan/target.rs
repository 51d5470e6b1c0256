//! Plans one target: its rules, hosts, host groups and LUNs.

use std::collections::{BTreeMap, HashMap, HashSet};

use lus_map::change::portals::RestrictionScope;
use lus_map::{GroupName, Iqn, LuName, Lun, Network, SubsystemIdentity};

use super::luns::{Luns, Members, Slot, Views};
use super::{Planner, Unit, changed};
use crate::model::{Host, Target};
use crate::step::{Action, Audience, Difference, Op, Step};
use crate::{Error, Line, Result};

/// The group of each host, and the line that asks for it.
type Membership = BTreeMap<Iqn, (Line, GroupName)>;

/// A target's hosts, groups and LUNs at one time.
struct Layout {
    group_of: Membership,
    members: Members,
    luns: Luns,
    views: Views,
}

/// The steps of a target that follow the revocations.
#[derive(Default)]
struct Steps {
    /// The unit that switches the target from the old configuration to the new one.
    switch: Unit,
    /// The LUNs that `switch` unmaps, and must map again for the hosts that keep them.
    moving: HashSet<(Lun, LuName)>,
    additions: Vec<Unit>,
}

fn members(group_of: &Membership) -> Members {
    let mut members = Members::new();
    group_of
        .iter()
        .for_each(|(host, (_, group))| members.entry(group.clone()).or_default().push(host.clone()));
    members
}

fn networks(networks: &[Network]) -> String {
    let list: Vec<String> = networks.iter().map(Network::to_string).collect();
    if list.is_empty() { "any".to_owned() } else { list.join(", ") }
}

fn lun_difference(action: Action, target: &Iqn, to: &Audience, lun: Lun, details: String) -> Difference {
    let whose = match to {
        Audience::All => String::new(),
        Audience::Group(name) => format!(" for group {name}"),
        Audience::Host(name) => format!(" for {name}"),
    };
    action.on("lun", format!("{lun}{whose} of {target}"), details)
}

impl Planner<'_> {
    pub(super) fn remove_target(&mut self, name: &Iqn) -> Result<()> {
        // Close the target first: on an open one, the removal of a host would lift that host's rules.
        self.plan.revocations.push(vec![Op::OpenTarget(name.clone(), false).at(0, None)]);
        let (luns, hosts, groups) = Default::default();
        let empty = Target {
            line: 0,
            name: name.clone(),
            open: None,
            serial: None,
            model: None,
            copy: None,
            allow: None,
            luns,
            hosts,
            groups,
        };
        let (old, new) = self.layouts(&empty)?;
        let mut steps = Steps::default();
        self.revoke(&empty, &old, &new, false, &mut steps);
        steps.switch.push(Op::RemoveTarget(name.clone()).at(0, Action::Remove.on("target", name, "")));
        self.plan.revocations.extend(steps.switch.into_iter().map(|step| vec![step]));
        Ok(())
    }

    /// Plans a target's revocations. Returns the unit that switches it, and the units that follow.
    pub(super) fn target(&mut self, target: &Target) -> Result<(Unit, Vec<Unit>)> {
        let (iqn, line, current) = (&target.name, target.line, self.map.target(&target.name));
        let (was_open, old_allow) = current.map_or((false, Vec::new()), |it| (it.open, it.allow.clone()));
        let (open, allow) = (self.wanted(&target.open, &was_open), self.wanted(&target.allow, &old_allow));
        let (old, new) = self.layouts(target)?;
        let mut steps = Steps::default();
        let change = |details| Action::Change.on("target", iqn, details);
        if current.is_none() {
            let create = Op::CreateTarget { iqn: iqn.clone(), open: false };
            steps.switch.push(create.at(line, Action::Add.on("target", iqn, "")));
        }
        steps.switch.extend(self.identity(target)?);
        let had_copy = current.is_some_and(|it| it.copy);
        let copy = self.wanted(&target.copy, &had_copy);
        if copy != had_copy {
            steps
                .switch
                .push(Op::OfferCopy(iqn.clone(), copy).at(line, change(changed("copy", had_copy, copy))));
        }
        if allow != old_allow {
            let details = changed("allow", networks(&old_allow), networks(&allow));
            steps.switch.push(Op::AllowTarget(iqn.clone(), allow).at(line, change(details)));
        }
        let set_open = Op::OpenTarget(iqn.clone(), open).at(line, change(changed("open", was_open, open)));
        if was_open && !open {
            steps.switch.push(set_open.clone());
        }
        self.revoke(target, &old, &new, was_open, &mut steps);
        self.groups(target, &mut steps);
        self.hosts(target, &old, &new, was_open, &mut steps);
        self.map_luns(iqn, &old, &new, &mut steps)?;
        // A target opens last, when the hosts that have rules of their own are in place.
        if open && !was_open {
            steps.additions.push(vec![set_open]);
        }
        Ok((steps.switch, steps.additions))
    }

    /// Plans the serial number and model of a subsystem. An omitted key keeps its value, even with `--prune`.
    fn identity(&self, target: &Target) -> Result<Option<Step>> {
        let Target { line, name, serial, model, .. } = target;
        let old = self
            .map
            .target(name)
            .map_or_else(|| SubsystemIdentity::default_for(name), |it| it.subsystem_identity());
        let new = old
            .with(serial.as_deref(), model.as_deref())
            .map_err(|bad| Error::invalid(*line, bad.to_string()))?;
        let difference =
            Action::Change.on("target", name, format!("serial {}, model {}", new.serial(), new.model()));
        Ok((new != old).then(|| Op::IdentifySubsystem(name.clone(), new).at(*line, difference)))
    }

    /// The target as it is, and as the spec describes it.
    fn layouts(&self, target: &Target) -> Result<(Layout, Layout)> {
        let hosts = self.map.hosts(&target.name);
        let group_of: Membership =
            hosts.filter_map(|it| Some((it.initiator.clone(), (0, it.group.clone()?)))).collect();
        let (old_members, luns) = (members(&group_of), self.current_luns(&target.name));
        let old = Layout { views: Views::of(&luns, &old_members), group_of, members: old_members, luns };
        let mut group_of = if self.prune { Membership::new() } else { old.group_of.clone() };
        let listed: HashSet<&Iqn> = target.hosts.iter().map(|host| &host.name).collect();
        for group in &target.groups {
            for (line, host) in &group.hosts {
                if !listed.contains(host) && (self.prune || self.map.host(&target.name, host).is_none()) {
                    return Err(Error::invalid(
                        *line,
                        format!("{host} is not listed under the target's 'hosts'"),
                    ));
                }
                group_of.insert(host.clone(), (*line, group.name.clone()));
            }
        }
        let members = members(&group_of);
        let luns = self.wanted_luns(target, &old.luns, &old.views, &members)?;
        Ok((old, Layout { views: Views::of(&luns, &members), group_of, members, luns }))
    }

    /// Plans the LUNs, memberships, hosts and groups that go away.
    fn revoke(&mut self, target: &Target, old: &Layout, new: &Layout, was_open: bool, steps: &mut Steps) {
        let (iqn, prune) = (&target.name, self.prune);
        let listed: HashSet<&Iqn> = target.hosts.iter().map(|host| &host.name).collect();
        let is_gone = |to: &Audience| matches!(to, Audience::Host(host) if prune && !listed.contains(host));
        let (map, disks) = (self.map, self.disks);
        // A running `lus host test` keeps its LUN, unless the spec removes its hosts or needs its number.
        let is_under_test = |to: &Audience, disk: &LuName, lun: Lun| {
            let stays = || match to {
                Audience::All => false,
                Audience::Host(host) => listed.contains(host),
                Audience::Group(name) => target.groups.iter().any(|group| group.name == *name),
            };
            let sharers = if iqn.is_nqn() { &Audience::All } else { to };
            disks.current(disk).is_some_and(|lu| map.is_scratch_disk(lu))
                && stays()
                && !disks.lists(disk)
                && !new.views.fate(sharers, &new.members, lun, disk).1
        };
        // A step joins the switch if a host keeps one of its LUNs. If one of its numbers goes to another disk, it must be
        // committed earlier instead, so that the quarantine can learn who saw the number.
        let mut place = |step: Step, to: &Audience, luns: Vec<(&LuName, &Slot)>| {
            let fates: Vec<_> =
                luns.iter().map(|(disk, it)| new.views.fate(to, &old.members, it.lun, disk)).collect();
            // In a subsystem, a number is also reused if other hosts get it.
            let goes_to_others = |(disk, it): &(&LuName, &Slot)| {
                iqn.is_nqn() && new.views.fate(&Audience::All, &old.members, it.lun, disk).1
            };
            let is_reused = fates.iter().any(|(_, is_reused)| *is_reused) || luns.iter().any(goes_to_others);
            self.plan.reuses_luns |= is_reused;
            if is_reused || is_gone(to) || !fates.iter().any(|(is_kept, _)| *is_kept) {
                return self.plan.revocations.push(vec![step]);
            }
            steps.moving.extend(luns.into_iter().map(|(disk, it)| (it.lun, disk.clone())));
            steps.switch.push(step);
        };
        for (host, (_, group)) in old.group_of.iter().filter(|_| prune) {
            if new.group_of.get(host).is_none_or(|(_, wanted)| wanted != group) {
                let difference =
                    Action::Change.on("host", format!("{host} of {iqn}"), format!("leaves group {group}"));
                let luns = old.luns.get(&Audience::Group(group.clone())).into_iter().flatten().collect();
                let step = Op::Leave(iqn.clone(), group.clone(), host.clone()).at(0, difference);
                place(step, &Audience::Host(host.clone()), luns);
            }
        }
        for (to, slots) in &old.luns {
            for (disk, slot) in slots {
                let difference =
                    match new.luns.get(to).and_then(|it| it.get(disk)).filter(|it| it.lun == slot.lun) {
                        Some(wanted) if wanted.read_only != slot.read_only => None,
                        None if prune && !is_under_test(to, disk, slot.lun) => {
                            Some(lun_difference(Action::Remove, iqn, to, slot.lun, disk.to_string()))
                        }
                        _ => continue,
                    };
                let op = Op::Unmap { target: iqn.clone(), to: to.clone(), lu: disk.clone(), lun: slot.lun };
                place(op.at(0, difference), to, vec![(disk, slot)]);
            }
        }
        for host in
            self.map.hosts(iqn).map(|host| &host.initiator).filter(|host| prune && !listed.contains(host))
        {
            let difference = Action::Remove.on("host", format!("{host} of {iqn}"), "");
            let step = Op::RemoveHost(iqn.clone(), host.clone()).at(0, difference);
            // On an open target, the removal of a host lifts its rules instead of locking it out.
            if was_open { steps.switch.push(step) } else { self.plan.revocations.push(vec![step]) }
        }
        let groups: HashSet<&GroupName> = target.groups.iter().map(|group| &group.name).collect();
        for gone in self.map.groups(iqn).filter(|group| prune && !groups.contains(&group.name)) {
            let difference = Action::Remove.on("host group", format!("{} of {iqn}", gone.name), "");
            steps.switch.push(Op::RemoveGroup(iqn.clone(), gone.name.clone()).at(0, difference));
        }
    }

    fn groups(&self, target: &Target, steps: &mut Steps) {
        let iqn = &target.name;
        for group in &target.groups {
            let (current, name) = (self.map.group(iqn, &group.name), format!("{} of {iqn}", group.name));
            if current.is_none() {
                let op = Op::CreateGroup(iqn.clone(), group.name.clone());
                steps.switch.push(op.at(group.line, Action::Add.on("host group", &name, "")));
            }
            let before = current.map(|it| it.portals.clone()).unwrap_or_default();
            let portals = self.wanted(&group.portals, &before);
            if portals != before {
                let details = changed("portals", networks(&before), networks(&portals));
                let op = Op::Bind(iqn.clone(), RestrictionScope::Group(group.name.clone()), portals);
                steps.switch.push(op.at(group.line, Action::Change.on("host group", &name, details)));
            }
        }
    }

    fn hosts(&self, target: &Target, old: &Layout, new: &Layout, was_open: bool, steps: &mut Steps) {
        let iqn = &target.name;
        let group_in =
            |layout: &'_ Layout, host: &Iqn| layout.group_of.get(host).map(|(_, group)| group.clone());
        let mut joins: HashMap<&Iqn, Step> = HashMap::new();
        for (host, (line, group)) in
            new.group_of.iter().filter(|(host, _)| group_in(old, host) != group_in(new, host))
        {
            let difference =
                Action::Change.on("host", format!("{host} of {iqn}"), format!("joins group {group}"));
            let step = Op::Join(iqn.clone(), group.clone(), host.clone()).at(*line, difference);
            match self.map.host(iqn, host) {
                Some(_) => steps.switch.push(step),
                None => drop(joins.insert(host, step)),
            }
        }
        for host in &target.hosts {
            let is_new = self.map.host(iqn, &host.name).is_none();
            let difference = Action::Add.on("host", format!("{} of {iqn}", host.name), "");
            let add = is_new.then(|| Op::AddHost(iqn.clone(), host.name.clone()).at(host.line, difference));
            let regroups = group_in(old, &host.name) != group_in(new, &host.name);
            let unit =
                add.into_iter().chain(joins.remove(&host.name)).chain(self.host_rules(iqn, host, regroups));
            // An open target admits a new host already, and its entry can only restrict it.
            if is_new && !was_open { steps.additions.push(unit.collect()) } else { steps.switch.extend(unit) }
        }
    }

    fn host_rules(&self, iqn: &Iqn, host: &Host, regroups: bool) -> Unit {
        let (current, name) = (self.map.host(iqn, &host.name), || host.name.clone());
        let (old_allow, old_portals, old_limits) =
            current.map(|it| (it.allow.clone(), it.portals.clone(), it.limits)).unwrap_or_default();
        let change = |details| Action::Change.on("host", format!("{} of {iqn}", host.name), details);
        let mut unit = Vec::new();
        let allow = self.wanted(&host.allow, &old_allow);
        if allow != old_allow {
            let details = changed("allow", networks(&old_allow), networks(&allow));
            unit.push(Op::AllowHost(iqn.clone(), name(), allow).at(host.line, change(details)));
        }
        // Like `chap`, an omitted `tls` keeps its value even with `--prune`.
        if let Some(tls) = host.tls.filter(|tls| *tls != current.is_some_and(|it| it.tls)) {
            unit.push(Op::HostTls(iqn.clone(), name(), tls).at(host.line, change(changed("tls", !tls, tls))));
        }
        let was_on = current.is_some_and(|it| it.register_by_name);
        if self.wanted(&host.register_by_name, &was_on) != was_on {
            let details = changed("register_by_name", was_on, !was_on);
            unit.push(Op::RegisterByName(iqn.clone(), name(), !was_on).at(host.line, change(details)));
        }
        // A host that leaves a group inherits the group's portals, and loses those when it joins another.
        let portals = self.wanted(&host.portals, &old_portals);
        let inherited =
            current.is_some_and(|it| it.portals_of_group || (it.group.is_some() && it.portals.is_empty()));
        if portals != old_portals || (regroups && inherited && (self.prune || host.portals.is_some())) {
            let details = changed("portals", networks(&old_portals), networks(&portals));
            let difference = (portals != old_portals).then(|| change(details));
            unit.push(
                Op::Bind(iqn.clone(), RestrictionScope::Host(name()), portals).at(host.line, difference),
            );
        }
        let limits = self.wanted(&host.limits, &old_limits);
        if limits != old_limits {
            let details = changed("limits", old_limits, limits);
            unit.push(Op::HostLimits(iqn.clone(), name(), limits).at(host.line, change(details)));
        }
        unit
    }

    fn map_luns(&self, iqn: &Iqn, old: &Layout, new: &Layout, steps: &mut Steps) -> Result<()> {
        for (to, slots) in &new.luns {
            let is_added_later = |host: &Iqn| {
                self.map.host(iqn, host).is_none() && !self.map.target(iqn).is_some_and(|target| target.open)
            };
            let mut slots: Vec<_> = slots.iter().collect();
            slots.sort_by_key(|(_, slot)| slot.lun);
            for (disk, &Slot { line, lun, read_only }) in slots {
                let (action, details) =
                    match old.luns.get(to).and_then(|it| it.get(disk)).filter(|it| it.lun == lun) {
                        Some(before) if before.read_only == read_only => continue,
                        Some(before) => (Action::Change, changed("read_only", before.read_only, read_only)),
                        None => {
                            (Action::Add, format!("{disk}{}", if read_only { ", read-only" } else { "" }))
                        }
                    };
                self.check_not_trashed(line, disk)?;
                let op = Op::Map { target: iqn.clone(), to: to.clone(), lu: disk.clone(), lun, read_only };
                let step = op.at(line, lun_difference(action, iqn, to, lun, details));
                let has_host = !matches!(to, Audience::Host(host) if is_added_later(host));
                match has_host && steps.moving.contains(&(lun, disk.clone())) {
                    true => steps.switch.push(step),
                    false => steps.additions.push(vec![step]),
                }
            }
        }
        Ok(())
    }
}
