//! The LUNs of one target, before and after an apply. Chooses the numbers that the spec omits.

use std::collections::{BTreeMap, BTreeSet, HashMap, HashSet};

use lus_map::{GroupName, Iqn, LuId, LuName, Lun, Refusal};

use super::Planner;
use crate::model::{Mapping, Target};
use crate::step::Audience;
use crate::{Error, Line, Result};

/// A LUN, without its audience and its disk.
#[derive(Debug, Clone, Copy)]
pub(super) struct Slot {
    pub(super) line: Line,
    pub(super) lun: Lun,
    pub(super) read_only: bool,
}

/// LUNs by audience and disk.
pub(super) type Luns = BTreeMap<Audience, BTreeMap<LuName, Slot>>;

/// The members of each host group.
pub(super) type Members = HashMap<GroupName, Vec<Iqn>>;

/// LUN numbers by host, with groups resolved to their members.
#[derive(Default)]
pub(super) struct Views {
    /// The disk under each number, by audience. A group's LUNs are also listed for each member.
    disks: HashMap<(Audience, Lun), LuName>,
    /// The number of each disk, by audience.
    numbers: HashMap<(Audience, LuName), Lun>,
    /// The disks that anybody sees under each number.
    any_disk: HashMap<Lun, HashSet<LuName>>,
    /// A number under which somebody sees each disk.
    any_number: HashMap<LuName, Lun>,
}

/// `audience` and, for a group, each of its members.
fn expand(audience: &Audience, members: &Members) -> Vec<Audience> {
    let hosts = if let Audience::Group(name) = audience { members.get(name) } else { None };
    [audience.clone()].into_iter().chain(hosts.into_iter().flatten().cloned().map(Audience::Host)).collect()
}

impl Views {
    pub(super) fn of(luns: &Luns, members: &Members) -> Self {
        let mut views = Self::default();
        for (audience, slots) in luns {
            let viewers = expand(audience, members);
            slots.iter().for_each(|(disk, slot)| views.insert(&viewers, slot.lun, disk));
        }
        views
    }

    fn insert(&mut self, viewers: &[Audience], lun: Lun, disk: &LuName) {
        for viewer in viewers {
            self.disks.insert((viewer.clone(), lun), disk.clone());
            self.numbers.insert((viewer.clone(), disk.clone()), lun);
        }
        self.any_disk.entry(lun).or_default().insert(disk.clone());
        self.any_number.insert(disk.clone(), lun);
    }

    /// The disks that one of `viewers` sees under `lun`.
    fn under<'a>(&'a self, viewers: &'a [Audience], lun: Lun) -> impl Iterator<Item = &'a LuName> {
        let all = self.any_disk.get(&lun).filter(|_| viewers == [Audience::All]).into_iter().flatten();
        all.chain(
            viewers.iter().chain([&Audience::All]).filter_map(move |it| self.disks.get(&(it.clone(), lun))),
        )
    }

    /// A number under which one of `viewers` sees `disk`.
    fn number(&self, viewers: &[Audience], disk: &LuName) -> Option<Lun> {
        let mut own = viewers.iter().chain([&Audience::All]);
        let own = own.find_map(|it| self.numbers.get(&(it.clone(), disk.clone())));
        own.or(self.any_number.get(disk).filter(|_| viewers == [Audience::All])).copied()
    }

    /// Whether one of the hosts of `audience` sees `disk` under `lun`, and whether one sees another disk there.
    pub(super) fn fate(
        &self,
        audience: &Audience,
        members: &Members,
        lun: Lun,
        disk: &LuName,
    ) -> (bool, bool) {
        let viewers = expand(audience, members);
        (self.under(&viewers, lun).any(|it| it == disk), self.under(&viewers, lun).any(|it| it != disk))
    }
}

impl Planner<'_> {
    /// The LUNs that the map has for `target`.
    pub(super) fn current_luns(&self, target: &Iqn) -> Luns {
        let mut luns = Luns::new();
        let mut add = |audience, lu: &LuId, lun, read_only| {
            let slot = self.map.lu(lu).map(|lu| (lu.name(), Slot { line: 0, lun, read_only }));
            luns.entry(audience).or_default().extend(slot);
        };
        for it in self.map.luns(target).filter(|mapping| mapping.group.is_none()) {
            add(it.host.clone().map_or(Audience::All, Audience::Host), &it.lu, it.lun, it.read_only);
        }
        for group in self.map.groups(target) {
            group
                .luns
                .iter()
                .for_each(|it| add(Audience::Group(group.name.clone()), &it.lu, it.lun, it.read_only));
        }
        luns
    }

    /// The LUNs that `target` lists. `before` is `current` by host, and `members` are the groups' future members.
    pub(super) fn wanted_luns(
        &self,
        target: &Target,
        current: &Luns,
        before: &Views,
        members: &Members,
    ) -> Result<Luns> {
        let groups = target.groups.iter().map(|it| (Audience::Group(it.name.clone()), &it.luns));
        let hosts = target.hosts.iter().map(|it| (Audience::Host(it.name.clone()), &it.luns));
        let mut entries: Vec<(Audience, &Mapping, LuName)> = Vec::new();
        for (audience, mappings) in [(Audience::All, &target.luns)].into_iter().chain(groups).chain(hosts) {
            for mapping in mappings {
                let disk = self.resolve(mapping.line, &mapping.disk)?;
                let is_new = current.get(&audience).is_none_or(|slots| !slots.contains_key(&disk));
                if is_new && disk != mapping.disk && self.disks.current(&mapping.disk).is_some() {
                    let why = format!(
                        "the disk that this file calls {} is now {disk}, and another disk has its name; write the \
                         current names, or export the file again",
                        mapping.disk
                    );
                    return Err(Error::invalid(mapping.line, why));
                }
                entries.push((audience.clone(), mapping, disk));
            }
        }
        let mut reserved = Views::default();
        for it in self.map.quarantined_luns(&target.name) {
            // A removed disk is represented by a name that no disk can have in this plan.
            let disk =
                self.map.lu(&it.lu).map(|lu| lu.name()).or_else(|| format!("null:{}", it.lu).parse().ok());
            let audience = it.host.clone().map_or(Audience::All, Audience::Host);
            disk.iter().for_each(|disk| reserved.insert(std::slice::from_ref(&audience), it.lun, disk));
        }
        // The hosts that must agree on a number. A namespace ID is the same for all hosts, and starts at 1.
        let is_subsystem = target.name.is_nqn();
        let sharing =
            |audience: &Audience| expand(if is_subsystem { &Audience::All } else { audience }, members);
        // Given numbers come first, then those that disks keep, so that a chosen number takes neither.
        let rank = |(audience, mapping, disk): &(Audience, &Mapping, LuName)| {
            (mapping.lun.is_none(), before.number(&sharing(audience), disk).is_none())
        };
        entries.sort_by_cached_key(rank);
        let (mut wanted, mut after, mut next_free) = (Luns::new(), Views::default(), HashMap::new());
        // Among this many numbers, one is free for each entry.
        let needed = entries.len() + before.any_disk.len() + reserved.any_disk.len();
        let mut common: BTreeSet<u16> = (u16::from(is_subsystem)..=lus_map::LUN_MAX).take(needed).collect();
        let staying =
            self.map.hosts(&target.name).filter_map(|host| Some((&host.initiator, host.group.as_ref()?)));
        let joining = members.iter().flat_map(|(group, hosts)| hosts.iter().map(move |host| (host, group)));
        let group_of: HashMap<&Iqn, &GroupName> = staying.chain(joining).collect();
        for (audience, mapping, disk) in entries {
            let viewers = expand(&audience, members);
            let has =
                |audience: &Audience| current.get(audience).is_some_and(|slots| slots.contains_key(&disk));
            // A group without members can list a disk that all hosts see. Keep such a state, but do not create it.
            if matches!(audience, Audience::Group(_)) && has(&Audience::All) {
                if has(&audience) && wanted.get(&Audience::All).is_some_and(|slots| slots.contains_key(&disk))
                {
                    let slot = Slot { line: mapping.line, ..current[&audience][&disk] };
                    wanted.entry(audience).or_default().insert(disk, slot);
                    continue;
                }
                if !self.prune {
                    let why = format!("all hosts of this target have {disk}; changing that needs --prune");
                    return Err(Error::invalid(mapping.line, why));
                }
            }
            if let Some(lun) = after.number(&viewers, &disk) {
                let why = format!("the file already maps {disk} to one of these hosts, as LUN {lun}");
                return Err(Error::invalid(mapping.line, why));
            }
            // Without --prune a group keeps its members and its LUNs.
            if let (Audience::Host(host), false) = (&audience, self.prune)
                && let Some(group) = group_of.get(host).map(|group| (*group).clone())
                && current.get(&Audience::Group(group.clone())).is_some_and(|slots| slots.contains_key(&disk))
            {
                let why =
                    format!("this host has {disk} through the group {group}; changing that needs --prune");
                return Err(Error::invalid(mapping.line, why));
            }
            let sharers = sharing(&audience);
            let is_unused = |lun: &Lun| after.under(&sharers, *lun).next().is_none();
            let is_free = |lun: &Lun| {
                is_unused(lun)
                    && before
                        .under(&sharers, *lun)
                        .chain(reserved.under(&sharers, *lun))
                        .all(|it| *it == disk)
            };
            let previous =
                after.number(&sharers, &disk).or_else(|| before.number(&sharers, &disk).filter(is_unused));
            let previous = previous.or_else(|| reserved.number(&sharers, &disk).filter(is_free));
            let lun = mapping.lun.or(previous).or_else(|| {
                let from = next_free.get(&audience).copied().unwrap_or(0);
                let lun = common.range(from..).filter_map(|number| Lun::new(*number)).find(is_free)?;
                next_free.insert(audience.clone(), lun.number());
                Some(lun)
            });
            let lun =
                lun.ok_or_else(|| Error::refused(mapping.line, Refusal::NoFreeLun(target.name.clone())))?;
            if let Some(other) = after.under(&viewers, lun).next() {
                let why = format!("the file already maps {other} to one of these hosts as LUN {lun}");
                return Err(Error::invalid(mapping.line, why));
            }
            let was_read_only =
                current.get(&audience).and_then(|it| it.get(&disk)).is_some_and(|it| it.read_only);
            let read_only = self.wanted(&mapping.read_only, &was_read_only);
            after.insert(&viewers, lun, &disk);
            if sharers == [Audience::All] {
                common.remove(&lun.number());
            }
            wanted.entry(audience).or_default().insert(disk, Slot { line: mapping.line, lun, read_only });
        }
        Ok(wanted)
    }
}
