//! Plans disks, disk groups and schedules.

use std::collections::{HashMap, HashSet};

use lus_map::change::location::LocationScope;
use lus_map::change::lu::{AddLu, DiskSettings};
use lus_map::{BlockSize, Limits, Lu, LuId, LuName, LusMap, Refusal, ScheduleKey, SnapshotScope, command};

use super::{NewDisk, Planner, Unit, changed, daemon};
use crate::model::{Disk, Scheduled, Spec, State};
use crate::step::{Action, Op};
use crate::{Error, Line, Result, exact_size, wwn_of};

/// A disk of the spec, and its counterpart in the map.
#[derive(Debug, Clone, Copy)]
pub enum Match<'a> {
    /// The disk is in the map, possibly under a newer name.
    Existing(&'a Disk, &'a Lu),
    /// The disk is not in the map.
    New(&'a Disk),
}

/// The disks of a spec, matched with the LUs of the map.
#[derive(Debug)]
pub struct Disks<'a> {
    /// One entry for each disk of the spec, in order.
    pub matches: Vec<Match<'a>>,
    /// The current name for each name in the spec's `disks`.
    listed: HashMap<&'a LuName, LuName>,
    /// The LUs of the map by current name, and by former name where that is free.
    named: HashMap<LuName, &'a Lu>,
    /// The LUs that the spec lists.
    kept: HashSet<LuId>,
    /// The former names whose entries have no identity, and so may also ask for a new disk, by current name.
    ambiguous: HashMap<LuName, &'a Disk>,
}

impl<'a> Disks<'a> {
    /// Matches by id, by current name, and then by former name. A spec that predates a rename or a migration thus still
    /// means the same disk, and neither creates an empty image under the old name nor prunes the real one.
    ///
    /// # Errors
    /// An entry has another identity than its LU.
    pub fn new(spec: &'a Spec, map: &'a LusMap) -> Result<Self> {
        // As in `LusMap::lu_named`, a former name of several LUs means none of them.
        let mut former: HashMap<&LuName, Option<&Lu>> = HashMap::new();
        for lu in map.lus() {
            for name in &lu.former_names {
                former.entry(name).and_modify(|holder| *holder = None).or_insert(Some(lu));
            }
        }
        let former = former.into_iter().filter_map(|(name, lu)| Some((name.clone(), lu?)));
        let named: HashMap<LuName, &Lu> = former.chain(map.lus().map(|lu| (lu.name(), lu))).collect();
        let by_id = |disk: &Disk| disk.id.and_then(|id| map.lu(&id));
        let exact =
            |disk: &Disk| by_id(disk).or(named.get(&disk.name).copied().filter(|lu| lu.name() == disk.name));
        let claimed: HashSet<LuId> = spec.disks.iter().filter_map(exact).map(|lu| lu.id).collect();
        let identified: HashSet<LuId> = spec.disks.iter().filter_map(|disk| disk.id).collect();
        let (mut matches, mut listed, mut kept) = (Vec::new(), HashMap::new(), HashSet::new());
        for disk in &spec.disks {
            let renamed =
                named.get(&disk.name).copied().filter(|lu| disk.id.is_none() && !claimed.contains(&lu.id));
            let lu = exact(disk).or(renamed);
            if let Some(lu) = lu {
                // Disks that have swapped names have lost their former names, but their IDs leave no doubt.
                if !named.get(&disk.name).is_some_and(|holder| identified.contains(&holder.id)) {
                    check_name(disk, lu)?;
                }
                check_identity(disk, lu)?;
                if !kept.insert(lu.id) {
                    return Err(Error::invalid(
                        disk.line,
                        format!("{} is listed under two names", lu.name()),
                    ));
                }
            }
            matches.push(lu.map_or(Match::New(disk), |lu| Match::Existing(disk, lu)));
            listed.insert(&disk.name, lu.map_or_else(|| disk.name.clone(), Lu::name));
        }
        let anonymous = spec.disks.iter().filter(|disk| disk.id.is_none() && disk.wwn.is_none());
        let renamed = anonymous.filter(|disk| listed[&disk.name] != disk.name);
        let ambiguous = renamed.map(|disk| (listed[&disk.name].clone(), disk)).collect();
        Ok(Self { matches, listed, named, kept, ambiguous })
    }

    /// Checks that the spec may change the disk `current`, or give hosts access to it.
    ///
    /// # Errors
    /// The spec knows that disk only by a former name.
    pub fn check_changeable(&self, current: &LuName) -> Result<()> {
        let Some(disk) = self.ambiguous.get(current) else { return Ok(()) };
        let why = format!(
            "{} is a former name of {current}, so it is unclear which disk this file changes; for the renamed disk, \
             write {current} in this file; to get a new disk, first run: {}",
            disk.name,
            command!("lus lu forget-names {}", current)
        );
        Err(Error::invalid(disk.line, why))
    }

    /// [`check_changeable`](Self::check_changeable) for each disk of `op`, unless that only ends access.
    pub(super) fn check_step(&self, map: &LusMap, op: &Op) -> Result<()> {
        match op {
            _ if self.ambiguous.is_empty() || op.grants_nothing(map) => Ok(()),
            Op::DiskAccess(name, false)
            | Op::DiskLimits(name, _)
            | Op::DetectZeroes(name, _)
            | Op::Pin(name, _)
            | Op::Locate(LocationScope::Lu(name), _)
            | Op::AddSchedule(Scheduled::Disk(name), ..)
            | Op::Map { lu: name, .. } => self.check_changeable(name),
            Op::RemoveSchedule(SnapshotScope::Lu(id), _) => {
                map.lu(id).map_or(Ok(()), |lu| self.check_changeable(&lu.name()))
            }
            Op::JoinDiskGroup(_, names) | Op::LeaveDiskGroup(_, names) => {
                names.iter().try_for_each(|name| self.check_changeable(name))
            }
            _ => Ok(()),
        }
    }

    /// Whether the spec has an entry for the disk or image `name`.
    pub fn lists(&self, name: &LuName) -> bool {
        self.listed.contains_key(name) || self.current(name).is_some_and(|lu| self.kept.contains(&lu.id))
    }

    /// The LU that has `name` as its current name.
    pub fn current(&self, name: &LuName) -> Option<&'a Lu> {
        self.named.get(name).copied().filter(|lu| lu.backend.is_named(name))
    }
}

fn check_name(disk: &Disk, lu: &Lu) -> Result<()> {
    let name = lu.name();
    if name != disk.name && !lu.former_names.contains(&disk.name) {
        let rename = command!("lus lu rename {} {}", name, disk.name);
        let why = format!(
            "this id belongs to {name}; write that name, omit id and wwn for a new disk, or run: {rename}"
        );
        return Err(Error::invalid(disk.line, why));
    }
    Ok(())
}

fn check_identity(disk: &Disk, lu: &Lu) -> Result<()> {
    let name = lu.name();
    let designators = |it: &lus_map::Designators| match it.second_wwn() {
        Some(wwn) => format!("{}, {wwn}", it.t10_id()),
        None => it.t10_id().to_owned(),
    };
    let values = [
        (
            "t10_id and second_wwn",
            disk.designators.as_ref().map(designators),
            lu.designators.as_ref().map(designators).unwrap_or_default(),
        ),
        ("id", disk.id.map(|id| id.to_string()), lu.id.to_string()),
        ("wwn", disk.wwn.as_ref().map(ToString::to_string), wwn_of(&lu.id, lu.wwn.as_ref())),
        ("uuid", disk.uuid.map(|uuid| uuid.to_string()), lu.namespace_uuid().to_string()),
        ("serial", disk.serial.clone(), lu.serial.clone()),
        ("vendor", disk.vendor.clone(), lu.vendor.clone()),
        ("product", disk.product.clone(), lu.product.clone()),
        ("block_size", disk.block_size.map(|it| it.bytes().to_string()), lu.block_size.bytes().to_string()),
        (
            "physical_block_size",
            disk.physical_block_size.map(|it| it.bytes().to_string()),
            lu.physical_block_size.bytes().to_string(),
        ),
    ];
    match values.into_iter().find(|(_, wanted, is)| wanted.as_ref().is_some_and(|wanted| wanted != is)) {
        Some((key, _, is)) => Err(Error::invalid(
            disk.line,
            format!("{name} has the {key} '{is}', and a disk's identity cannot change"),
        )),
        None => Ok(()),
    }
}

impl Disk {
    /// The size to which the disk must grow from `current` bytes, if any.
    ///
    /// # Errors
    /// The spec's size is smaller, or not a whole number of blocks.
    pub fn growth(&self, block_size: BlockSize, current: u64) -> Result<Option<u64>> {
        let Some(size) = self.size.filter(|size| *size != current) else { return Ok(None) };
        if size < current {
            let (name, is) = (&self.name, exact_size(current));
            let why =
                format!("{name} has {is}, and apply never shrinks a disk; correct its size in the file");
            return Err(Error::invalid(self.line, why));
        }
        match size.is_multiple_of(block_size.bytes().into()) {
            true => Ok(Some(size)),
            false => Err(Error::invalid(
                self.line,
                format!("size: not a multiple of {} bytes", block_size.bytes()),
            )),
        }
    }
}

impl Planner<'_> {
    /// The current name of the disk that the spec calls `name`.
    pub(super) fn resolve(&self, line: Line, name: &LuName) -> Result<LuName> {
        let why = match (self.disks.listed.get(name), self.disks.named.get(name)) {
            (Some(current), _) => return Ok(current.clone()),
            (None, Some(lu)) if lu.name() != *name => {
                format!("{name} is now called {}; use that name", lu.name())
            }
            (None, Some(lu)) if !self.prune || self.disks.kept.contains(&lu.id) => return Ok(lu.name()),
            (None, Some(_)) => format!("{name} is not listed under 'disks', so --prune would remove it"),
            (None, None) => format!("no such disk {name}; list it under 'disks'"),
        };
        Err(Error::invalid(line, why))
    }

    /// Plans new and changed disks. Returns the units that make a disk writable, which must come after the targets.
    pub(super) fn disks(&mut self, new: &[Option<NewDisk>]) -> Result<Vec<Unit>> {
        // The map compares only explicit WWNs, not those derived from ids.
        let mut wwns: HashMap<String, LuName> =
            self.map.lus().map(|lu| (wwn_of(&lu.id, lu.wwn.as_ref()), lu.name())).collect();
        let (mut new, mut writable) = (new.iter(), Vec::new());
        for found in &self.disks.matches {
            let unit = match *found {
                Match::Existing(disk, lu) => self.change_disk(disk, lu, &mut writable)?,
                Match::New(disk) => {
                    let Some(Some(new)) = new.next() else {
                        self.skipped.insert(disk.name.clone());
                        continue;
                    };
                    let wwn = wwn_of(&new.request.id, new.request.stored_wwn().as_ref());
                    if let Some(holder) = wwns.insert(wwn.clone(), disk.name.clone()) {
                        return Err(Error::invalid(disk.line, format!("the WWN {wwn} belongs to {holder}")));
                    }
                    self.add_disk(disk, new)
                }
            };
            self.plan.changes.push(unit);
        }
        Ok(writable)
    }

    /// The settings that the entry `disk` asks for. The file's own schedules come in a later step.
    fn wanted_settings(&self, disk: &Disk, current: &DiskSettings) -> DiskSettings {
        DiskSettings {
            read_only: self.wanted(&disk.read_only, &current.read_only),
            limits: self.wanted(&disk.limits, &current.limits),
            detect_zeroes: self.wanted(&disk.detect_zeroes, &current.detect_zeroes),
            schedules: self.wanted(&None, &current.schedules),
            location: self.wanted(&disk.location, &current.location),
            pin: self.wanted(&disk.pin, &current.pin),
        }
    }

    fn add_disk(&mut self, disk: &Disk, new: &NewDisk) -> Unit {
        let name = || disk.name.clone();
        let DiskSettings { read_only, limits, detect_zeroes, schedules, location, pin } =
            self.wanted_settings(disk, &new.request.settings);
        let pin = self.known_daemon(disk.line, pin);
        let details = [
            Some(new.details.clone()),
            read_only.then(|| "read-only".to_owned()),
            detect_zeroes.then(|| "detects zeroes".to_owned()),
            (!limits.is_none()).then(|| limits.to_string()),
            location.as_ref().map(|location| format!("at {location}")),
            pin.as_ref().map(|id| format!("pinned to lus.{id}")),
            (disk.state == State::Released).then(|| "released".to_owned()),
        ];
        let details = details.into_iter().flatten().collect::<Vec<_>>().join(", ");
        // The limits are a step of their own, because only that request checks their range.
        let settings = DiskSettings { read_only, detect_zeroes, ..DiskSettings::default() };
        let add = Op::AddDisk(Box::new(AddLu { settings, ..new.request.clone() }));
        let more = [
            (limits != Limits::default()).then(|| Op::DiskLimits(name(), limits)),
            location.is_some().then(|| Op::Locate(LocationScope::Lu(name()), location)),
            pin.is_some().then(|| Op::Pin(name(), pin)),
            (disk.state == State::Released).then(|| Op::ReleaseDisk(name())),
            matches!(disk.state, State::Trashed { .. }).then(|| Op::TrashDisk(name())),
        ];
        let schedules =
            schedules.iter().map(|(every, keep)| Op::AddSchedule(Scheduled::Disk(name()), *every, *keep));
        let more = schedules.chain(more.into_iter().flatten()).map(|op| op.at(disk.line, None));
        [add.at(disk.line, Action::Add.on("disk", name(), details))].into_iter().chain(more).collect()
    }

    fn change_disk(&mut self, disk: &Disk, lu: &Lu, writable: &mut Vec<Unit>) -> Result<Unit> {
        let (name, line, mut unit) = (lu.name(), disk.line, Vec::new());
        if name != disk.name {
            self.plan.notes.push(format!("line {line}: {} is now called {name}", disk.name));
        }
        if lu.trashed.is_some() && !matches!(disk.state, State::Trashed { .. }) {
            self.plan.notes.push(format!("line {line}: {name} stays in the trash"));
        }
        let step = |op: Op, details: String| op.at(line, Action::Change.on("disk", &name, details));
        if let Some(current) = lu.backend.size_bytes()
            && let Some(size) = disk.growth(lu.block_size, current)?
        {
            let details = changed("size", exact_size(current), exact_size(size));
            unit.push(step(Op::ResizeVolatile(name.clone(), size), details));
        }
        let current = DiskSettings::of(self.map, lu);
        let DiskSettings { read_only, limits, detect_zeroes, schedules: _, location, pin } =
            self.wanted_settings(disk, &current);
        let access =
            step(Op::DiskAccess(name.clone(), read_only), changed("read_only", lu.read_only, read_only));
        match (lu.read_only, read_only) {
            (false, true) => unit.push(access),
            (true, false) => writable.push(vec![access]),
            _ => {}
        }
        if limits != lu.limits {
            unit.push(step(Op::DiskLimits(name.clone(), limits), changed("limits", lu.limits, limits)));
        }
        if detect_zeroes != lu.detect_zeroes {
            let details = changed("detect_zeroes", lu.detect_zeroes, detect_zeroes);
            unit.push(step(Op::DetectZeroes(name.clone(), detect_zeroes), details));
        }
        unit.extend(self.locate(
            line,
            LocationScope::Lu(name.clone()),
            &Some(location),
            lu.location.as_ref(),
        ));
        let pin = self.known_daemon(line, pin);
        if pin != current.pin {
            let details = changed("pin", daemon(&current.pin), daemon(&pin));
            unit.push(step(Op::Pin(name.clone(), pin), details));
        }
        Ok(unit)
    }

    /// Fails for a disk in the trash, which no host could use.
    pub(super) fn check_not_trashed(&self, line: Line, name: &LuName) -> Result<()> {
        match self.disks.current(name).is_some_and(|lu| lu.trashed.is_some()) {
            true => Err(Error::refused(line, Refusal::InTrash(name.clone()))),
            false => Ok(()),
        }
    }

    pub(super) fn disk_groups(&mut self, spec: &Spec) -> Result<()> {
        let list = |names: &[LuName]| names.iter().map(ToString::to_string).collect::<Vec<_>>().join(", ");
        let (mut leaves, mut joins) = (Vec::new(), Vec::new());
        for group in &spec.disk_groups {
            let wanted: Vec<LuName> =
                group.disks.iter().map(|(line, name)| self.resolve(*line, name)).collect::<Result<_>>()?;
            let current = self.map.disk_group(&group.name);
            let members = current.iter().flat_map(|it| &it.members).filter_map(|id| self.map.lu(id));
            let members: Vec<LuName> = members.map(Lu::name).collect();
            let extra: Vec<_> =
                members.iter().filter(|name| self.prune && !wanted.contains(name)).cloned().collect();
            let missing: Vec<_> = wanted.into_iter().filter(|name| !members.contains(name)).collect();
            if !extra.is_empty() {
                let difference =
                    Action::Change.on("disk group", &group.name, format!("without {}", list(&extra)));
                leaves.push(Op::LeaveDiskGroup(group.name.clone(), extra).at(group.line, difference));
            }
            if current.is_none() || !missing.is_empty() {
                let difference = match current {
                    Some(_) => {
                        Action::Change.on("disk group", &group.name, format!("with {}", list(&missing)))
                    }
                    None => Action::Add.on("disk group", &group.name, list(&missing)),
                };
                joins.push(Op::JoinDiskGroup(group.name.clone(), missing).at(group.line, difference));
            }
        }
        let listed: HashSet<_> = spec.disk_groups.iter().map(|group| &group.name).collect();
        for gone in self.map.disk_groups().filter(|group| self.prune && !listed.contains(&group.name)) {
            leaves.push(
                Op::RemoveDiskGroup(gone.name.clone()).at(0, Action::Remove.on("disk group", &gone.name, "")),
            );
        }
        let (removed, added) = self.schedules(spec, &listed)?;
        // Members change in one unit, so that a scheduled snapshot covers either the old or the new members.
        let (changing, new): (Vec<_>, Vec<_>) = joins
            .into_iter()
            .partition(|step| step.difference.as_ref().is_some_and(|it| it.action == Action::Change));
        self.plan.changes.extend(removed);
        self.plan.changes.push(leaves.into_iter().chain(changing).collect());
        self.plan.changes.extend(new.into_iter().map(|step| vec![step]).chain(added));
        Ok(())
    }

    /// Returns the units that remove schedules, and those that add or change one.
    fn schedules(
        &self,
        spec: &Spec,
        groups: &HashSet<&lus_map::GroupName>,
    ) -> Result<(Vec<Unit>, Vec<Unit>)> {
        let (mut added, mut kept) = (Vec::new(), HashSet::new());
        for schedule in &spec.schedules {
            let (of, scope, owner) = match &schedule.of {
                Scheduled::Group(name) if self.prune && !groups.contains(name) => {
                    return Err(Error::invalid(
                        schedule.line,
                        format!("{name} is not listed under 'disk_groups'"),
                    ));
                }
                Scheduled::Group(name) => (
                    schedule.of.clone(),
                    Some(SnapshotScope::Group(name.clone())),
                    format!("disk group {name}"),
                ),
                Scheduled::Disk(name) if self.skipped.contains(name) => continue,
                Scheduled::Disk(name) => {
                    let name = self.resolve(schedule.line, name)?;
                    let scope = self.disks.current(&name).map(|lu| SnapshotScope::Lu(lu.id));
                    (Scheduled::Disk(name.clone()), scope, format!("logical unit {name}"))
                }
            };
            let key = scope.map(|scope| ScheduleKey { scope, every: schedule.every });
            let name = format!("every {} of {owner}", schedule.every);
            let difference = match key.as_ref().and_then(|key| self.map.schedule(key)) {
                Some(current) if current.keep == schedule.keep => None,
                Some(current) => {
                    Some(Action::Change.on("schedule", name, changed("keep", current.keep, schedule.keep)))
                }
                None => Some(Action::Add.on("schedule", name, format!("keep {}", schedule.keep))),
            };
            let op = Op::AddSchedule(of, schedule.every, schedule.keep);
            added.extend(difference.map(|difference| vec![op.at(schedule.line, difference)]));
            kept.extend(key);
        }
        let gone = self.map.schedules().filter(|it| self.prune && !kept.contains(&it.key())).map(|it| {
            let name = format!("every {} of {}", it.every, self.map.describe_scope(&it.scope));
            vec![
                Op::RemoveSchedule(it.scope.clone(), it.every).at(0, Action::Remove.on("schedule", name, "")),
            ]
        });
        Ok((gone.collect(), added))
    }

    /// Plans the removal of the disks that the spec does not list. A disk in the trash stays, so that it can be restored.
    /// A scratch disk stays until `lus host test` removes it with its image.
    pub(super) fn remove_disks(&mut self) {
        let is_gone = |lu: &&Lu| {
            self.prune
                && lu.trashed.is_none()
                && !self.disks.kept.contains(&lu.id)
                && !self.map.is_scratch_disk(lu)
        };
        let mut gone: Vec<LuName> = self.map.lus().filter(is_gone).map(Lu::name).collect();
        gone.sort();
        for name in gone {
            let details = if matches!(name, LuName::Rbd(_)) { "its image is kept" } else { "" };
            self.plan
                .changes
                .push(vec![Op::RemoveDisk(name.clone()).at(0, Action::Remove.on("disk", name, details))]);
        }
    }
}
