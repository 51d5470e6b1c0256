//! The access, paths and disks that connected hosts lose between two maps.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};

use lus_map::access::{Access, DiskLoss, Rules};
use lus_map::sessions::LiveHost;
use lus_map::{Iqn, LuId, LunMapping, LusMap, Network};

use crate::cli::output::first_few;

/// Maximum number of losses that are listed.
const NOTES_MAX: usize = 32;

const NVME_ACCESS_ADVICE: &str =
    "an NVMe host keeps its paths and mounts if its access is restored within a minute";
const NVME_REMOVAL_ADVICE: &str = "an NVMe host that is added again within a minute, with its disks, resumes its \
    queued writes; its keys do not return with it, and a rejected key breaks its mounts";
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
    let (mut notes, mut advice) = (Vec::new(), BTreeSet::new());
    let (old_access, new_access) = (Access::new(before, None), Access::new(after, None));
    for (target, hosts) in by_host(connected) {
        for (host, sessions) in hosts {
            let name: Option<Iqn> = host.parse().ok();
            let Some(old) = old_access.login_rules(target, name.as_ref()) else { continue };
            let mut note = |loss: Option<String>, for_nvme: Option<&'static str>| {
                let Some(loss) = loss else { return };
                notes.push(format!("connected host {host} of target {target} {loss}{when}"));
                advice.extend(for_nvme.filter(|_| target.is_nqn()));
            };
            let new = new_access.login_rules(target, name.as_ref());
            if only.is_none() {
                match new.as_ref().map(|[_, new]| (old[1].tls, new.tls)) {
                    Some((false, true)) => {
                        note(Some("loses any path without TLS".to_owned()), Some(TLS_ADVICE))
                    }
                    Some((true, false)) => {
                        note(Some("must reconnect without --tls once its keys are removed".to_owned()), None)
                    }
                    _ => {}
                }
                match &new {
                    Some(new) => note(lost_paths(&old, new, before, &sessions), Some(NVME_ACCESS_ADVICE)),
                    None => note(Some("loses its access".to_owned()), Some(NVME_REMOVAL_ADVICE)),
                }
            }
            if new.is_some() {
                let lost = old_access.lost_disks(&new_access, target, name.as_ref());
                let [lost, protected] = [DiskLoss::All, DiskLoss::Writes].map(|kind| {
                    let luns =
                        lost.iter().filter(|(it, loss)| *loss == kind && only.is_none_or(|lu| lu == it.lu));
                    luns.map(|(it, _)| disk(before, it)).collect()
                });
                note(listing("loses", lost), Some(NVME_DISK_ADVICE));
                note(listing("can no longer write to", protected), None);
            }
        }
    }
    limited(notes).into_iter().chain(advice.into_iter().map(str::to_owned)).collect()
}

/// Describes each connected host that loses a disk, or its number.
pub(super) fn without_disks(before: &LusMap, after: &LusMap, connected: &[LiveHost]) -> Vec<String> {
    let (old, new) = (Access::new(before, None), Access::new(after, None));
    each_host(connected, |target, host, _| {
        let lost = old.lost_disks(&new, target, host).into_iter().filter(|(_, loss)| *loss == DiskLoss::All);
        listing("would lose", lost.map(|(it, _)| disk(before, it)).collect())
    })
}

/// Describes each connected host that has disks and stays admitted, but not on any of its connections.
pub(super) fn without_paths(before: &LusMap, after: &LusMap, connected: &[LiveHost]) -> Vec<String> {
    let (old, new) = (Access::new(before, None), Access::new(after, None));
    each_host(connected, |target, host, sessions| {
        let (old, new) = (old.login_rules(target, host)?, new.login_rules(target, host)?);
        let keeps_source = |live: &LiveHost| {
            old.iter().zip(&new).all(|(old, new)| new.sources.is_empty() || old.sources == new.sources)
                || live.sources.iter().any(|ip| new.iter().all(|rules| permits(&rules.sources, *ip)))
        };
        let keeps_portal = |live: &LiveHost| {
            new[1].portals.is_empty()
                || old[1].portals == new[1].portals
                || portals(before, live).any(|ip| permits(&new[1].portals, ip))
        };
        if (old[1].tls || !new[1].tls) && sessions.iter().any(|live| keeps_source(live) && keeps_portal(live))
        {
            return None;
        }
        let seen = after.luns(target).filter(|it| it.host.is_none() || it.host.as_ref() == host);
        listing("would lose its last path to", seen.map(|it| disk(after, it)).collect())
    })
}

/// Cuts a list of losses to [`NOTES_MAX`].
pub(super) fn limited(mut notes: Vec<String>) -> Vec<String> {
    if notes.len() > NOTES_MAX {
        let more = notes.split_off(NOTES_MAX).len();
        notes.push(format!("{more} more losses of connected hosts are not listed"));
    }
    notes
}

fn by_host(connected: &[LiveHost]) -> BTreeMap<&Iqn, BTreeMap<&str, Vec<&LiveHost>>> {
    let mut targets: BTreeMap<&Iqn, BTreeMap<&str, Vec<&LiveHost>>> = BTreeMap::new();
    for live in connected {
        targets.entry(&live.target).or_default().entry(&live.initiator).or_default().push(live);
    }
    targets
}

/// Returns a line for each host that has a `loss`. That function gets the target, the host's name if it is valid, and its
/// sessions.
fn each_host(
    connected: &[LiveHost],
    loss: impl Fn(&Iqn, Option<&Iqn>, &[&LiveHost]) -> Option<String>,
) -> Vec<String> {
    let mut lines = Vec::new();
    for (target, hosts) in by_host(connected) {
        for (host, sessions) in hosts {
            let loss = loss(target, host.parse().ok().as_ref(), &sessions);
            lines.extend(loss.map(|loss| format!("host {host} is connected to target {target}, and {loss}")));
        }
    }
    lines
}

fn disk(map: &LusMap, mapping: &LunMapping) -> String {
    format!("{} (LUN {})", map.lu_name(&mapping.lu), mapping.lun)
}

/// The portals that the sessions may use. The record does not say which of a daemon's own portals those are.
fn portals<'a>(map: &'a LusMap, live: &'a LiveHost) -> impl Iterator<Item = IpAddr> + 'a {
    let daemon = map.daemon(&live.daemon.id).filter(|_| live.has_own_portal);
    let own = daemon.into_iter().flat_map(|it| it.portals_for(&live.target)).map(SocketAddr::ip);
    own.chain(live.floating.iter().copied())
}

fn listing(verb: &str, names: BTreeSet<String>) -> Option<String> {
    (!names.is_empty()).then(|| format!("{verb} {}", first_few(names.into_iter())))
}

fn permits(rule: &[Network], address: IpAddr) -> bool {
    rule.is_empty() || rule.iter().any(|network| network.contains(address))
}

/// Takes the rules of the target and of the host.
fn lost_paths(old: &[Rules; 2], new: &[Rules; 2], map: &LusMap, sessions: &[&LiveHost]) -> Option<String> {
    let mut lost = BTreeSet::new();
    for live in sessions {
        for (old, new) in old
            .iter()
            .zip(new)
            .map(|(old, new)| (&old.sources, &new.sources))
            .filter(|(old, new)| old != new && !new.is_empty())
        {
            let refused = live.sources.iter().filter(|ip| permits(old, **ip) && !permits(new, **ip));
            lost.extend(refused.map(|ip| format!("from {ip}")));
            lost.extend(live.sources.is_empty().then(|| "from outside the new address rule".to_owned()));
        }
        let refused =
            portals(map, live).filter(|ip| permits(&old[1].portals, *ip) && !permits(&new[1].portals, *ip));
        lost.extend(refused.map(|ip| format!("to {ip}")));
    }
    listing("loses any path", lost)
}
