//! The effective access: which host reaches which disk, and under which restrictions.
//!
//! ```text
//!   host ─► target ─► host entry ─► mapping ─► disk       each of the four is an Entry with Rules
//!
//!   old rules that the new ones do not enforce ─► widenings ─► named, confirmed or reinstated
//!   new rules that the old ones did not enforce ─► revoked_lus ─► confirmed by the daemons
//!   the rules of a removed entry ─► Remembered ─► count as old rules when it returns under the same name
//! ```
//!
//! A released or trashed disk counts as reachable, because its mappings apply again when it returns.

mod entry;
mod hidden;
pub mod obsolescence;
mod reinstate;
mod remembered;
mod revocation;
mod routes;
mod rules;
#[cfg(test)]
mod tests;
mod widening;

use std::collections::{BTreeMap, BTreeSet};

pub use self::entry::{Disk, Entry};
pub use self::hidden::{hidden_disk_settings, hidden_settings};
pub use self::reinstate::{Reinstatement, is_returning_limit, reinstate, returning_key, with_limits};
pub use self::remembered::{REMEMBERED_BYTES_MAX, REMEMBERED_MAX, REMEMBERED_OBJECT, Remembered, Removal};
pub use self::revocation::{DiskLoss, narrowed_lus, revoked_lus};
pub use self::rules::{Restriction, Rules};
pub use self::widening::{Ended, Widening, ended, widenings};
use crate::map::LusMap;
use crate::model::LunMapping;
use crate::model::lun_quarantine::PLACEHOLDER_IQN;
use crate::secrets::{Secrets, Subject};
use crate::value::id::{Iqn, LuId};

/// A target and one of its hosts. The host `None` stands for all hosts, or for one that has no entry of its own.
type Audience<'a> = (&'a Iqn, Option<&'a Iqn>);

/// The access that a map and its secrets give.
#[derive(Debug)]
pub struct Access<'a> {
    map: &'a LusMap,
    secrets: Option<&'a Secrets>,
    mappings: BTreeMap<Audience<'a>, BTreeMap<LuId, &'a LunMapping>>,
}

/// The REST API's placeholder only reserves LUNs, and no daemon admits its name.
fn is_real(host: Option<&Iqn>) -> bool {
    host.is_none_or(|host| host.as_str() != PLACEHOLDER_IQN)
}

impl<'a> Access<'a> {
    /// Without `secrets`, no host has a key.
    pub fn new(map: &'a LusMap, secrets: Option<&'a Secrets>) -> Self {
        let mut mappings = BTreeMap::<_, BTreeMap<_, _>>::new();
        for mapping in map.all_luns().filter(|it| is_real(it.host.as_ref())) {
            mappings.entry((&mapping.target, mapping.host.as_ref())).or_default().insert(mapping.lu, mapping);
        }
        Self { map, secrets, mappings }
    }

    /// The rules of `target` and those of `host` itself, or `None` if the target does not admit the host.
    pub fn login_rules(&self, target: &Iqn, host: Option<&Iqn>) -> Option<[Rules; 2]> {
        let of_target = self.target_rules(target).filter(|_| self.admits((target, host)))?;
        Some([of_target, host.and_then(|host| self.host_rules(target, host)).unwrap_or_default()])
    }

    /// The rules of `entry`, or `None` if it does not exist.
    pub fn rules(&self, entry: &Entry) -> Option<Rules> {
        match entry {
            Entry::Target(target) => self.target_rules(target),
            Entry::Host(target, host) => self.host_rules(target, host),
            Entry::Mapping(target, host, disk) => {
                self.mapping((target, host.as_ref()), disk.id).map(Rules::of_mapping)
            }
            Entry::Disk(disk) => self.map.lu(&disk.id).map(Rules::of_disk),
        }
    }

    /// Whether `entry` is in effect. An interrupted command or a restore can leave a [`Removal`] for such an entry.
    pub fn has(&self, entry: &Entry) -> bool {
        let is_admitted =
            entry.target().zip(entry.host()).is_none_or(|(target, host)| self.map.admits(target, host));
        is_admitted && self.rules(entry).is_some()
    }

    fn target_rules(&self, target: &Iqn) -> Option<Rules> {
        let key = self.has_key(&Subject::Target(target.clone()));
        self.map.target(target).map(|it| Rules { key, ..Rules::of_target(it) })
    }

    fn host_rules(&self, target: &Iqn, host: &Iqn) -> Option<Rules> {
        let key = self.has_key(&Subject::Host(target.clone(), host.clone()));
        Rules::of_host(self.map, target, host).map(|rules| Rules { key, ..rules })
    }

    fn has_key(&self, subject: &Subject) -> bool {
        self.secrets.is_some_and(|it| it.chap(subject).is_some())
    }

    fn admits(&self, (target, host): Audience<'_>) -> bool {
        host.map_or_else(
            || self.map.target(target).is_some_and(|it| it.open),
            |it| self.map.admits(target, it),
        )
    }

    /// Each target with `None`, and with each host that has an entry or a key.
    fn audiences(&self) -> BTreeSet<Audience<'a>> {
        let mut all = BTreeSet::from_iter(self.map.targets().map(|it| (&it.iqn, None)));
        all.extend(self.map.all_hosts().map(|it| (&it.target, Some(&it.initiator))));
        all.extend(self.secrets.into_iter().flat_map(Secrets::iter).filter_map(
            |(subject, _)| match subject {
                Subject::Host(target, host) => Some((target, Some(host))),
                Subject::Target(_) | Subject::Discovery => None,
            },
        ));
        all.retain(|(_, host)| is_real(*host));
        all
    }

    /// The mappings for all hosts and those for the host itself, whether or not it is admitted.
    fn tables<'s>(
        &'s self,
        (target, host): Audience<'s>,
    ) -> impl Iterator<Item = &'s BTreeMap<LuId, &'a LunMapping>> {
        let mappings: &'s BTreeMap<Audience<'s>, _> = &self.mappings;
        [Some(None), host.map(Some)]
            .into_iter()
            .flatten()
            .filter_map(move |host| mappings.get(&(target, host)))
    }

    fn view<'s>(&'s self, audience: Audience<'s>) -> impl Iterator<Item = &'a LunMapping> {
        self.tables(audience).flat_map(BTreeMap::values).copied()
    }

    fn mapping(&self, audience: Audience<'_>, lu: LuId) -> Option<&'a LunMapping> {
        self.tables(audience).find_map(|it| it.get(&lu)).copied()
    }

    fn reaches(&self, audience: Audience<'_>, lu: LuId) -> bool {
        self.mapping(audience, lu).is_some() && self.admits(audience)
    }

    /// Whether no host reaches a disk through `target`.
    fn is_unused(&self, target: &Iqn) -> bool {
        let hosts = self.map.hosts(target).map(|host| Some(&host.initiator)).filter(|host| is_real(*host));
        let mut admitted = hosts.chain([None]).filter(|host| self.admits((target, *host)));
        admitted.all(|host| self.view((target, host)).next().is_none())
    }

    fn all_mappings(&self) -> impl Iterator<Item = &'a LunMapping> {
        self.mappings.values().flat_map(BTreeMap::values).copied()
    }
}
