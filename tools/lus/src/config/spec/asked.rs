//! Decides whether a spec asks for the end of a restriction. It does so with a value, but not by omitting one.

use std::collections::{HashMap, HashSet};

use lus_map::access::{Ended, Entry, Restriction};
use lus_map::{Iqn, LuName, LusMap, Subject};
use lus_spec::model::{Host, Mapping, Spec, Target};

/// A spec that turns the map `before` into `after`.
pub(super) struct Asked<'a> {
    spec: &'a Spec,
    before: &'a LusMap,
    after: &'a LusMap,
    hosts: HashMap<(&'a Iqn, &'a Iqn), &'a Host>,
    without_key: HashSet<&'a Subject>,
}

impl<'a> Asked<'a> {
    pub(super) fn new(spec: &'a Spec, before: &'a LusMap, after: &'a LusMap) -> Self {
        let hosts = spec.targets.iter().flat_map(|of| of.hosts.iter().map(|it| ((&of.name, &it.name), it)));
        let without_key = spec
            .auth
            .iter()
            .filter(|auth| auth.chap.is_none() && !auth.is_doubtful)
            .map(|it| &it.subject)
            .collect();
        Self { spec, before, after, hosts: hosts.collect(), without_key }
    }

    pub(super) fn includes(&self, ended: &Ended) -> bool {
        let Entry::Disk(disk) = &ended.successor else {
            let listed = self.spec.targets.iter().find(|it| Some(&it.name) == ended.successor.target());
            return listed.is_some_and(|target| self.in_target(target, ended));
        };
        let entry = self.spec.disks.iter().find(|it| it.id == Some(disk.id) || self.is_disk(&it.name, ended));
        entry.is_some_and(|it| match ended.restriction {
            Restriction::ReadOnly => it.read_only == Some(false),
            Restriction::Limits(_) => it.limits.is_some(),
            _ => false,
        })
    }

    fn is_disk(&self, name: &LuName, ended: &Ended) -> bool {
        let lu = ended.successor.disk().and_then(|it| self.after.lu(&it.id));
        lu.is_some_and(|lu| lu.backend.is_named(name) || lu.former_names.contains(name))
    }

    fn in_target(&self, target: &Target, ended: &Ended) -> bool {
        let (iqn, host) = (&target.name, ended.successor.host());
        let was_targets = matches!(ended.entry, Entry::Target(_));
        let entry = host.and_then(|host| self.hosts.get(&(iqn, host)).copied());
        let group = || {
            let name = self.after.host(iqn, host?)?.group.as_ref()?;
            target.groups.iter().find(|it| it.name == *name)
        };
        match ended.restriction {
            Restriction::HostList => target.open == Some(true),
            Restriction::Sources(_) => {
                entry.is_some_and(|it| it.allow.is_some()) || (was_targets && target.allow.is_some())
            }
            Restriction::Tls => entry.is_some_and(|it| it.tls == Some(false)),
            Restriction::RegisterByName => entry.is_some_and(|it| it.register_by_name.is_some()),
            Restriction::Limits(_) => entry.is_some_and(|it| it.limits.is_some()),
            Restriction::Key => {
                host.is_some_and(|host| self.without_key.contains(&Subject::Host(iqn.clone(), host.clone())))
                    || (was_targets && self.without_key.contains(&Subject::Target(iqn.clone())))
            }
            Restriction::Portals(_) => {
                let old = host.and_then(|host| self.before.host(iqn, host));
                let had_own = old.is_some_and(|it| !it.portals.is_empty() && !it.portals_of_group);
                // An empty list only ends the host's own rule, and not that of its group.
                entry
                    .and_then(|it| it.portals.as_ref())
                    .is_some_and(|it| had_own || ended.is_return || !it.is_empty())
                    || (!had_own && group().is_some_and(|it| it.portals.is_some()))
            }
            Restriction::ReadOnly => {
                let asks = |luns: &[Mapping]| {
                    luns.iter().any(|it| it.read_only == Some(false) && self.is_disk(&it.disk, ended))
                };
                asks(&target.luns)
                    || entry.is_some_and(|it| asks(&it.luns))
                    || group().is_some_and(|it| asks(&it.luns))
            }
        }
    }
}
