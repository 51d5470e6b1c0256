//! The access, paths and disks that connected hosts lose between two maps.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::net::{IpAddr, SocketAddr};

use lus_map::sessions::LiveHost;
use lus_map::{Iqn, LuId, Lun, LunMapping, LusMap, Network};

use crate::cli::output::first_few;

/// Maximum number of losses that are listed.
const NOTES_MAX: usize = 32;

const NVME_ACCESS_ADVICE: &str =
    "an NVMe host keeps its paths and mounts if its access is restored within a minute";
const NVME_REMOVAL_ADVICE: &str = "an NVMe host that is added again within a minute, with its disks, resumes its \
    queued writes; keys and address rules do not return with it, and a rejected key breaks its mounts";
const TLS_ADVICE: &str = "such a host keeps its mounts if it connects with TLS within a minute";
const NVME_DISK_ADVICE: &str = "an NVMe host deletes the device of a lost disk at once; if the disk is still mounted, \
    the host must unmount it, even if you map it again";

/// Returns a line for each loss, and advice. With `only`, the losses of other LUs, and of access, are omitted. Unless
/// `is_enforced`, the lines do not claim that the access has ended.
pub(super) fn describe(
    before: &LusMap,
    after: &LusMap,
    connected: &[LiveHost],
    only: Option<LuId>,
    is_enforced: bool,
) -> Vec<String> {
    let when = if is_enforced { "" } else { ", once all daemons have the change" };
    let mut targets: BTreeMap<&Iqn, BTreeMap<&str, Vec<&LiveHost>>> = BTreeMap::new();
    for live in connected {
        targets.entry(&live.target).or_default().entry(&live.initiator).or_default().push(live);
    }
    let (mut notes, mut advice) = (Vec::new(), BTreeSet::new());
    for (target, hosts) in targets {
        let disks = DiskChanges::new(before, after, target, only);
        for (host, sessions) in hosts {
            let Some(old) = Rules::of(before, target, host) else { continue };
            let mut note = |loss: Option<String>, for_nvme: Option<&'static str>| {
                let Some(loss) = loss else { return };
                notes.push(format!("connected host {host} of target {target} {loss}{when}"));
                advice.extend(for_nvme.filter(|_| target.is_nqn()));
            };
            let new = Rules::of(after, target, host);
            if only.is_none() {
                match new.as_ref().map(|new| (old.tls, new.tls)) {
                    Some((false, true)) => {
                        note(Some("loses any path without TLS".to_owned()), Some(TLS_ADVICE))
                    }
                    Some((true, false)) => {
                        note(Some("must reconnect without --tls once its keys are removed".to_owned()), None)
                    }
                    _ => {}
                }
                match &new {
                    Some(new) => note(old.lost_paths(new, before, &sessions), Some(NVME_ACCESS_ADVICE)),
                    None => note(Some("loses its access".to_owned()), Some(NVME_REMOVAL_ADVICE)),
                }
            }
            if new.is_some() {
                let (lost, protected) = disks.of(host);
                note(listing("loses", lost), Some(NVME_DISK_ADVICE));
                note(listing("can no longer write to", protected), None);
            }
        }
    }
    if notes.len() > NOTES_MAX {
        let more = notes.split_off(NOTES_MAX).len();
        notes.push(format!("{more} more losses of connected hosts are not listed"));
    }
    notes.into_iter().chain(advice.into_iter().map(str::to_owned)).collect()
}

fn listing(verb: &str, names: BTreeSet<String>) -> Option<String> {
    (!names.is_empty()).then(|| format!("{verb} {}", first_few(names.into_iter())))
}

/// The restrictions on an admitted host. An empty list permits all addresses.
struct Rules<'a> {
    /// The address rules of the target and of the host.
    sources: [&'a [Network]; 2],
    portals: &'a [Network],
    tls: bool,
}

fn permits(rule: &[Network], address: IpAddr) -> bool {
    rule.is_empty() || rule.iter().any(|network| network.contains(address))
}

impl<'a> Rules<'a> {
    /// Returns `None` if the target does not admit the host.
    fn of(map: &'a LusMap, target: &Iqn, host: &str) -> Option<Self> {
        let found = map.target(target)?;
        match host.parse().ok().and_then(|name| map.host(target, &name)) {
            Some(host) => Some(Self {
                sources: [&found.allow, &host.allow],
                portals: map.portals_of(host),
                tls: host.tls,
            }),
            None => found.open.then_some(Self { sources: [&found.allow, &[]], portals: &[], tls: false }),
        }
    }

    fn lost_paths(&self, new: &Self, map: &LusMap, sessions: &[&LiveHost]) -> Option<String> {
        let mut lost = BTreeSet::new();
        for live in sessions {
            for (old, new) in
                self.sources.into_iter().zip(new.sources).filter(|(old, new)| old != new && !new.is_empty())
            {
                let refused = live.sources.iter().filter(|ip| permits(old, **ip) && !permits(new, **ip));
                lost.extend(refused.map(|ip| format!("from {ip}")));
                lost.extend(live.sources.is_empty().then(|| "from outside the new address rule".to_owned()));
            }
            // The record does not say which of a daemon's own portals a session uses.
            let daemon = map.daemon(&live.daemon.id).filter(|_| live.has_own_portal);
            let own = daemon.into_iter().flat_map(|it| it.portals_for(&live.target)).map(SocketAddr::ip);
            let portals = own.chain(live.floating.iter().copied());
            let refused = portals.filter(|ip| permits(self.portals, *ip) && !permits(new.portals, *ip));
            lost.extend(refused.map(|ip| format!("to {ip}")));
        }
        listing("loses any path", lost)
    }
}

/// The mappings of one target that have changed. The host `None` stands for all hosts.
struct DiskChanges<'a> {
    before: &'a LusMap,
    /// The old mappings, by host.
    changed: HashMap<Option<&'a str>, Vec<&'a LunMapping>>,
    /// Whether each mapping of the new map is writable.
    after: HashMap<(Option<&'a str>, Lun, LuId), bool>,
}

fn is_writable(map: &LusMap, mapping: &LunMapping) -> bool {
    !mapping.read_only && map.lu(&mapping.lu).is_some_and(|lu| !lu.read_only)
}

impl<'a> DiskChanges<'a> {
    fn new(before: &'a LusMap, after: &'a LusMap, target: &Iqn, only: Option<LuId>) -> Self {
        let key = |it: &'a LunMapping| (it.host.as_ref().map(Iqn::as_str), it.lun, it.lu);
        let luns = |map: &'a LusMap| map.luns(target).filter(|it| only.is_none_or(|lu| lu == it.lu));
        let after: HashMap<_, _> = luns(after).map(|it| (key(it), is_writable(after, it))).collect();
        let mut changed: HashMap<_, Vec<_>> = HashMap::new();
        for old in luns(before).filter(|it| after.get(&key(it)) != Some(&is_writable(before, it))) {
            changed.entry(key(old).0).or_default().push(old);
        }
        Self { before, changed, after }
    }

    /// Returns the disks that `host` loses, and those that become read-only for it.
    fn of(&self, host: &'a str) -> (BTreeSet<String>, BTreeSet<String>) {
        let (scopes, mut lost, mut protected) = ([None, Some(host)], BTreeSet::new(), BTreeSet::new());
        for old in scopes.iter().filter_map(|scope| self.changed.get(scope)).flatten() {
            let names = match scopes.iter().find_map(|scope| self.after.get(&(*scope, old.lun, old.lu))) {
                None => &mut lost,
                Some(false) if is_writable(self.before, old) => &mut protected,
                Some(_) => continue,
            };
            names.extend(self.before.lu(&old.lu).map(|lu| format!("{} (LUN {})", lu.name(), old.lun)));
        }
        (lost, protected)
    }
}
