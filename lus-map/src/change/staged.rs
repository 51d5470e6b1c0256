//! Evaluates thousands of requests in sequence, in time linear in their number.
//!
//! A request that adds an LU or maps a LUN scans the map for conflicts, so [`together`](super::together) needs quadratic
//! time for a large configuration. [`Staged`] keeps indexes, and evaluates the unchanged request against a view of the map
//! that has only the LUs and LUNs in the request's [`Scope`]. The store still checks all invariants on the whole map.

mod group_edit;

use std::collections::{BTreeSet, HashMap};

use self::group_edit::GroupEdit;
use super::group::GROUP_LUNS_MAX;
use super::lu::{AddLu, LUS_MAX};
use super::lun::LUNS_MAX;
use super::{Change, Draft, Refusal};
use crate::increment::{KeyChange, Origin};
use crate::map::LusMap;
use crate::map::key::Key;
use crate::map::table::Table;
use crate::map::wire::Entity;
use crate::model::key::{HostKey, LunKey};
use crate::model::{Backend, HostGroup};
use crate::value::id::{GroupName, Iqn, LuId, LuName, Lun, Wwn};

/// The LUs and LUNs that a request reads or changes.
#[derive(Debug, Clone, Copy)]
pub enum Scope<'a> {
    /// Anything in the map.
    All,
    /// The LUs that could conflict with a new LU.
    NewLu(&'a AddLu),
    /// Some LUs, and all their LUNs.
    Lus(&'a [LuName]),
    /// An LU and a LUN number, as one host of the target sees them, or as all hosts do.
    Lun(&'a Iqn, Option<&'a Iqn>, &'a LuName, Lun),
    /// An LU and a LUN number, as the members of a host group see them.
    GroupLun(&'a Iqn, &'a GroupName, &'a LuName, Lun),
    /// The LUNs of a host group, as a host that joins or leaves it sees them.
    Member(&'a Iqn, &'a GroupName, &'a Iqn),
    /// One host of a target and its LUNs, without its group.
    Host(&'a Iqn, &'a Iqn),
}

/// A property that no two LUs share.
#[derive(PartialEq, Eq, Hash)]
enum Unique {
    Name(LuName),
    ImageId(String, String, String),
    Wwn(Wwn),
    Serial(String),
}

fn uniques(backend: &Backend, wwn: Option<&Wwn>, serial: String) -> impl Iterator<Item = Unique> + use<> {
    let image = match backend {
        Backend::Rbd { image, image_id } => {
            Some(Unique::ImageId(image.pool().to_owned(), image.namespace().to_owned(), image_id.clone()))
        }
        Backend::Ram { .. } | Backend::Null { .. } => None,
    };
    let wwn = wwn.cloned().map(Unique::Wwn);
    [Unique::Name(backend.name()), Unique::Serial(serial)].into_iter().chain(image).chain(wwn)
}

/// A map with requests applied to it that are not committed yet. The indexes only grow: a stale entry merely puts an
/// unrelated LU or LUN into a view.
pub struct Staged<'a> {
    base: &'a LusMap,
    origin: &'a Origin,
    next: LusMap,
    changed: BTreeSet<Key>,
    lus: HashMap<Unique, LuId>,
    /// The LUN entries of each LU, by host.
    luns: HashMap<LuId, HashMap<Option<Iqn>, BTreeSet<LunKey>>>,
    members: HashMap<(Iqn, GroupName), BTreeSet<Iqn>>,
    host_luns: HashMap<HostKey, BTreeSet<LunKey>>,
    /// The group of the latest requests, if those had the scope [`Scope::GroupLun`]. Its entry in `next` is outdated.
    edit: Option<GroupEdit>,
}

impl<'a> Staged<'a> {
    /// Starts a change of `map`.
    pub fn new(map: &'a LusMap, origin: &'a Origin) -> Self {
        let (changed, lus, luns, members, host_luns, edit) = Default::default();
        let mut staged =
            Self { base: map, origin, next: map.clone(), changed, lus, luns, members, host_luns, edit };
        map.raw_entries().for_each(|(key, _)| staged.index(&key));
        staged
    }

    /// The map with the requests so far applied. Its epoch is not advanced.
    pub fn into_map(mut self) -> LusMap {
        self.end_edit();
        self.next
    }

    /// Makes `edit` the group that `scope` maps or unmaps a LUN for, if any.
    fn prepare_edit(&mut self, scope: Scope<'_>) {
        let Scope::GroupLun(target, name, ..) = scope else { return self.end_edit() };
        if self.edit.as_ref().is_none_or(|edit| (&edit.header.target, &edit.header.name) != (target, name)) {
            self.end_edit();
            self.edit = self.next.group(target, name).map(GroupEdit::new);
        }
    }

    /// Writes the edited group back to the map, if a request has changed it.
    fn end_edit(&mut self) {
        let Some(group) = self.edit.take().map(GroupEdit::into_group) else { return };
        if self.next.group(&group.target, &group.name) != Some(&group) {
            self.next.set(&group.omap_key(), Some(&group.to_bytes())).expect("an encoded group can be read");
        }
    }

    /// Applies the change of one key. Returns the size in bytes that the key adds to a commit.
    fn apply(&mut self, change: &KeyChange) -> Result<usize, Refusal> {
        let mut omitted = 0;
        if let (Key::Group(_), Some(edit)) = (&change.key, &mut self.edit) {
            let luns = |raw: &Option<Vec<u8>>| {
                HostGroup::from_bytes(raw.as_deref().unwrap_or_default()).expect("the group stays").luns
            };
            let before = edit.lun_count();
            edit.replace(&luns(&change.old), &luns(&change.new));
            if edit.lun_count() > GROUP_LUNS_MAX.max(before) {
                return Err(Refusal::TooMany { what: "LUNs of a host group", limit: GROUP_LUNS_MAX });
            }
            omitted = edit.omitted_bytes();
        } else {
            self.next.set(&change.key, change.new.as_deref()).expect("what an intent writes can be read");
            self.index(&change.key);
        }
        self.changed.insert(change.key.clone());
        // A commit stores the key and the new value twice: in the map and in its history.
        let size = |raw: &Option<Vec<u8>>| raw.as_ref().map_or(0, |raw| raw.len() + omitted);
        Ok(size(&change.old) + 2 * (size(&change.new) + change.key.to_string().len()))
    }

    fn index(&mut self, key: &Key) {
        match key {
            Key::Lu(id) => {
                let Some(lu) = self.next.lu(id) else { return };
                self.lus.extend(uniques(&lu.backend, lu.wwn.as_ref(), lu.serial.clone()).map(|it| (it, *id)));
            }
            Key::Lun(key) => {
                let Some(mapping) = self.next.luns.get(key) else { return };
                self.luns
                    .entry(mapping.lu)
                    .or_default()
                    .entry(key.host.clone())
                    .or_default()
                    .insert(key.clone());
                if let Some(initiator) = key.host.clone() {
                    let host = HostKey { target: key.target.clone(), initiator };
                    self.host_luns.entry(host).or_default().insert(key.clone());
                }
            }
            Key::Host(key) => {
                let Some(group) = self.next.hosts.get(key).and_then(|host| host.group.clone()) else {
                    return;
                };
                self.members.entry((key.target.clone(), group)).or_default().insert(key.initiator.clone());
            }
            _ => {}
        }
    }

    /// Applies one request. Returns the size in bytes that each changed key adds to a commit.
    ///
    /// # Errors
    /// The request's own refusal; [`Refusal::TooMany`].
    pub fn stage(
        &mut self,
        scope: Scope<'_>,
        intent: impl FnOnce(&LusMap, &Origin) -> Result<Change, Refusal>,
    ) -> Result<Vec<(Key, usize)>, Refusal> {
        self.prepare_edit(scope);
        let view = self.view(scope);
        if view.is_none() {
            self.end_edit();
        }
        let change = intent(view.as_ref().unwrap_or(&self.next), self.origin)?;
        let Change::Make { increment, .. } = change else { return Ok(Vec::new()) };
        // A view cannot tell which features the whole map needs. `finish` derives them.
        let is_whole = view.is_none();
        drop(view);
        let (lus, luns) = (self.next.lus.len(), self.next.luns.len());
        let mut sizes = Vec::new();
        for change in increment.changes.into_iter().filter(|change| is_whole || change.key != Key::Meta) {
            let bytes = self.apply(&change)?;
            sizes.push((change.key, bytes));
        }
        if self.next.lus.len() > LUS_MAX.max(lus) {
            return Err(Refusal::TooMany { what: "logical units", limit: LUS_MAX });
        }
        if self.next.luns.len() > LUNS_MAX.max(luns) {
            return Err(Refusal::TooMany { what: "LUNs", limit: LUNS_MAX });
        }
        Ok(sizes)
    }

    /// Builds one change from all requests. `why` goes into the map history.
    ///
    /// # Errors
    /// As [`together`](super::together).
    pub fn finish(mut self, why: &str) -> Result<Change, Refusal> {
        self.end_edit();
        let mut draft = Draft::new(self.base, self.origin);
        let raw = |key: &Key| self.next.raw(key).map(<[u8]>::to_vec);
        draft.changes = self.changed.iter().map(|key| (key.clone(), raw(key))).collect();
        draft.finish(why.to_owned(), why.to_owned())
    }

    /// The part of the map that is in `scope`, or `None` for the whole map. A request for an unknown name gets the whole
    /// map, because the name may be a former one.
    fn view(&self, scope: Scope<'_>) -> Option<LusMap> {
        let id_of = |name: &LuName| self.lus.get(&Unique::Name(name.clone())).copied();
        let mut view = self.next.clone();
        let (mut lus, luns): (Vec<LuId>, Vec<LunKey>) = match scope {
            Scope::All => return None,
            Scope::NewLu(new) => {
                let serial = new.serial.clone().unwrap_or_else(|| new.id.0.simple().to_string());
                let same = uniques(&new.backend, new.stored_wwn().as_ref(), serial)
                    .filter_map(|it| self.lus.get(&it));
                (same.copied().chain([new.id]).collect(), Vec::new())
            }
            Scope::Lus(names) => {
                let lus: Vec<LuId> = names.iter().map(id_of).collect::<Option<_>>()?;
                let luns = lus.iter().filter_map(|id| self.luns.get(id)).flat_map(HashMap::values);
                let luns = luns.flatten().cloned().collect();
                (lus, luns)
            }
            Scope::Lun(target, host, name, lun) => {
                let lu = id_of(name)?;
                (vec![lu], self.visible(target, host.map(|host| vec![host]).as_deref(), lu, lun))
            }
            Scope::GroupLun(target, group, name, lun) => {
                let lu = id_of(name)?;
                let members = self.members.get(&(target.clone(), group.clone()));
                let members: Vec<&Iqn> = members.into_iter().flatten().collect();
                let hosts =
                    members.iter().filter_map(|host| self.next.host(target, host)).map(|host| host.key());
                view.hosts =
                    hosts.filter_map(|key| Some((key.clone(), self.next.hosts.get(&key)?.clone()))).collect();
                let excerpt = self.edit.as_ref()?.excerpt(lu, lun);
                view.groups = Table::default();
                view.set(&excerpt.omap_key(), Some(&excerpt.to_bytes())).ok()?;
                let lus = excerpt.luns.iter().map(|it| it.lu).chain([lu]).collect();
                (lus, self.visible(target, Some(&members), lu, lun))
            }
            Scope::Member(target, group, host) => {
                let luns = &self.next.group(target, group)?.luns;
                let visible = luns.iter().flat_map(|it| self.visible(target, Some(&[host]), it.lu, it.lun));
                (luns.iter().map(|it| it.lu).collect(), visible.collect())
            }
            Scope::Host(target, host) => {
                let key = HostKey { target: target.clone(), initiator: host.clone() };
                view.hosts = Table::from_iter([(key.clone(), self.next.hosts.get(&key)?.clone())]);
                // The removal of an address rule searches the whole view for another one.
                (view.groups, view.placements, view.schedules, view.disk_groups) = Default::default();
                (Vec::new(), self.host_luns.get(&key).into_iter().flatten().cloned().collect())
            }
        };
        if let Scope::Lun(target, None, _, lun) = scope {
            let of_groups = self.next.groups(target).flat_map(|group| &group.luns);
            lus.extend(of_groups.filter(|other| other.lun == lun).map(|other| other.lu));
        }
        view.luns = luns
            .into_iter()
            .filter_map(|key| Some((key.clone(), self.next.luns.get(&key)?.clone())))
            .collect();
        lus.extend(view.luns.iter().map(|(_, mapping)| mapping.lu));
        view.lus = lus.into_iter().filter_map(|id| Some((id, self.next.lus.get(&id)?.clone()))).collect();
        Some(view)
    }

    /// The LUN entries of `target` that have the LU `lu` or the number `lun`, and apply to one of `hosts`. `None` stands
    /// for all hosts.
    fn visible(&self, target: &Iqn, hosts: Option<&[&Iqn]>, lu: LuId, lun: Lun) -> Vec<LunKey> {
        let key = |host: Option<Iqn>| LunKey { target: target.clone(), lun, host };
        let of_lu = self.luns.get(&lu);
        let Some(hosts) = hosts else {
            let first = key(None);
            let numbered = self.next.luns.iter_from(|key| *key < first).map(|(key, _)| key);
            let numbered = numbered.take_while(|key| key.target == *target && key.lun == lun);
            return numbered.chain(of_lu.into_iter().flat_map(HashMap::values).flatten()).cloned().collect();
        };
        let scopes = hosts.iter().map(|host| Some((*host).clone())).chain([None]);
        let entries = |host: Option<Iqn>| {
            of_lu.and_then(|of_lu| of_lu.get(&host)).into_iter().flatten().cloned().chain([key(host)])
        };
        scopes.flat_map(entries).collect()
    }
}
