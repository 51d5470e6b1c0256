//! The effective access: which host reaches which disk, from where, to read or write, with which key, and whether
//! encrypted. It is a pure function of the map and the secrets.
//!
//! A released or trashed disk counts as reachable, because its mappings apply again when it returns.

use std::collections::{BTreeMap, BTreeSet};

use lus_map::tls::TlsKey;
use lus_map::{Chap, HostKey, Iqn, LuId, LusMap, Network, Secrets, Subject};

/// The disks of some mappings, and whether one of the mappings allows writes.
type Disks = BTreeMap<LuId, bool>;

static NO_DISKS: Disks = Disks::new();

/// The access that a map and its secrets give.
pub(crate) struct Access<'a> {
    pub(super) map: &'a LusMap,
    secrets: Option<&'a Secrets>,
    /// By target and host. The host `None` has the mappings for all hosts.
    disks: BTreeMap<(&'a Iqn, Option<&'a Iqn>), Disks>,
}

/// The access of one host to one target. An empty list of networks allows all addresses.
pub(super) struct Grant<'a> {
    /// The disks of all hosts of the target.
    pub(super) shared: &'a Disks,
    pub(super) own: &'a Disks,
    /// The host's address rule, which applies in addition to the target's.
    pub(super) sources: &'a [Network],
    pub(super) portals: &'a [Network],
    pub(super) requires_tls: bool,
}

/// The stored keys of one host of a target. They can outlast the host's entry in the map.
#[derive(Default)]
pub(super) struct Keys<'a> {
    /// The CHAP secret or DH-HMAC-CHAP key that a login needs: the host's, or else the target's.
    pub(super) chap: Option<&'a Chap>,
    pub(super) tls: &'a [TlsKey],
}

impl<'a> Access<'a> {
    /// Without `secrets`, no host has a key.
    pub(crate) fn new(map: &'a LusMap, secrets: Option<&'a Secrets>) -> Self {
        let mut disks = BTreeMap::<_, Disks>::new();
        for mapping in map.all_luns() {
            let audience = disks.entry((&mapping.target, mapping.host.as_ref())).or_default();
            *audience.entry(mapping.lu).or_default() |= !mapping.read_only;
        }
        Self { map, secrets, disks }
    }

    /// The hosts that have an entry, a mapping or a key, each after its target. All other hosts have the access of `None`.
    pub(super) fn named_hosts(&self) -> BTreeSet<(&'a Iqn, Option<&'a Iqn>)> {
        let mut hosts = BTreeSet::from_iter(self.map.targets().map(|it| (&it.iqn, None)));
        hosts.extend(self.map.all_hosts().map(|it| (&it.target, Some(&it.initiator))));
        hosts.extend(self.disks.keys().copied());
        if let Some(secrets) = self.secrets {
            hosts.extend(secrets.tls_hosts().map(|(it, _)| (&it.target, Some(&it.initiator))));
            hosts.extend(secrets.iter().filter_map(|(subject, _)| match subject {
                Subject::Host(target, host) => Some((target, Some(host))),
                Subject::Target(_) | Subject::Discovery => None,
            }));
        }
        hosts
    }

    /// Returns `None` if `target` does not admit `host`. The host `None` stands for any unlisted host.
    pub(super) fn grant<'s>(&'s self, target: &'s Iqn, host: Option<&'s Iqn>) -> Option<Grant<'s>> {
        let entry = host.and_then(|host| self.map.host(target, host));
        if !self.map.target(target)?.open && entry.is_none() {
            return None;
        }
        let disks = |host: Option<&'s Iqn>| self.disks.get(&(target, host)).unwrap_or(&NO_DISKS);
        Some(Grant {
            shared: disks(None),
            own: if host.is_some() { disks(host) } else { &NO_DISKS },
            sources: entry.map_or(&[], |it| &it.allow),
            portals: entry.map_or(&[], |it| self.map.portals_of(it)),
            requires_tls: entry.is_some_and(|it| it.tls),
        })
    }

    pub(super) fn keys(&self, target: &Iqn, host: Option<&Iqn>) -> Keys<'a> {
        let Some(secrets) = self.secrets else { return Keys::default() };
        let key = host.map(|host| HostKey { target: target.clone(), initiator: host.clone() });
        Keys {
            chap: secrets.at_login(Some(target), host),
            tls: key.map_or(&[], |key| secrets.tls_keys(&key)),
        }
    }
}

impl Grant<'_> {
    /// Whether the host's mappings of `lu` allow writes, or `None` if it has none.
    pub(super) fn may_write(&self, lu: &LuId) -> Option<bool> {
        self.shared.get(lu).max(self.own.get(lu)).copied()
    }
}
