//! Checks an import against the targets, disks and secrets that exist already.
//!
//! Invariant: an import gives a host no disk that the file does not give it. Access that exists already stays, and is
//! reported where it differs from the file's.

#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet, HashMap};

use lus_map::secrets::TlsChange;
use lus_map::{
    Credentials, HostKey, Iqn, Lu, LuName, Lun, LunMapping, LusMap, Network, Secrets, Subject, Target, Wwn,
    command,
};
use lusd_ceph::Errno;

use super::joined;
use super::plan::{Plan, auth_command};
use crate::cli::error::{Failure, Result};

/// A key of [`Plan::luns`].
type LunKey = (Iqn, Option<Iqn>, Lun);

/// Skips the disks that were renamed or migrated after an earlier import. Another image may have the old name by now.
pub(super) fn skip_renamed(plan: &mut Plan, map: &LusMap) {
    let holders: HashMap<&Wwn, &Lu> = map.lus().filter_map(|lu| Some((lu.wwn.as_ref()?, lu))).collect();
    let renamed = plan.disks.iter().filter_map(|(image, disk)| {
        let (name, holder) = (LuName::Rbd(image.clone()), holders.get(&disk.wwn)?);
        let why = format!("the file is out of date: the disk with this WWN is now {}", holder.name());
        let was_its_name = || holder.former_names.contains(&name) || map.lu_by_current_name(&name).is_some();
        (holder.name() != name && was_its_name()).then(|| (image.clone(), why))
    });
    plan.remove_disks(renamed.collect());
}

/// Fits the plan to the targets that exist, and notes each difference from the file.
///
/// # Errors
/// EEXIST if a host or an address would gain a disk that the file does not give it.
pub(super) fn merge(plan: &mut Plan, map: &LusMap) -> Result<()> {
    let mut listed: BTreeMap<Iqn, (BTreeSet<Iqn>, Vec<LunKey>)> = BTreeMap::new();
    for (target, host) in &plan.hosts {
        listed.entry(target.clone()).or_default().0.insert(host.clone());
    }
    for key in plan.luns.keys() {
        listed.entry(key.0.clone()).or_default().1.push(key.clone());
    }
    for target in map.targets() {
        if plan.targets.contains_key(&target.iqn) {
            let (hosts, luns) = listed.remove(&target.iqn).unwrap_or_default();
            let mut merge = Merge { plan, map, target, hosts };
            merge.check_mapped_luns()?;
            let adds_luns = merge.check_listed_luns(luns)?;
            let adds_hosts = merge.report_hosts();
            merge.keep_address_rule(adds_luns || adds_hosts)?;
        }
    }
    skip_differing_groups(plan, map);
    Ok(())
}

/// Returns the TLS keys to store. A host that has keys keeps them, because the old gateway's may have been dropped.
pub(super) fn missing_tls_keys(
    plan: &mut Plan,
    map: &LusMap,
    secrets: Option<&Secrets>,
) -> Vec<(HostKey, TlsChange)> {
    let mut missing = Vec::new();
    for ((target, initiator), key) in plan.tls.clone() {
        let what = format!("TLS of host '{initiator}' of target '{target}'");
        if map.host(&target, &initiator).is_some_and(|host| !host.tls) {
            plan.change(&what, "the existing host can no longer connect in plain text");
        }
        let host = HostKey { target, initiator };
        match (key, secrets.map_or(&[][..], |secrets| secrets.tls_keys(&host))) {
            (Some(key), []) => missing.push((host, TlsChange::Add(key))),
            (Some(key), stored) if stored.contains(&key) => {}
            (None, []) => {}
            _ => plan.change(&what, "the host keeps the keys that it has in LUS"),
        }
    }
    missing
}

/// The import into one existing target.
struct Merge<'a> {
    plan: &'a mut Plan,
    map: &'a LusMap,
    target: &'a Target,
    /// The target's hosts in the file.
    hosts: BTreeSet<Iqn>,
}

impl Merge<'_> {
    /// Whether the file has the disk of `mapping` under `key`.
    fn has_disk(&self, key: &LunKey, mapping: &LunMapping) -> bool {
        let disks = self.plan.luns.get(key).zip(self.map.lu(&mapping.lu));
        disks.is_some_and(|(image, lu)| lu.name() == LuName::Rbd(image.clone()))
    }

    /// Whether the file gives `host`, or all hosts, the access of `mapping`.
    fn grants(&self, host: Option<&Iqn>, mapping: &LunMapping) -> bool {
        [None, host].into_iter().any(|host| {
            let key = (mapping.target.clone(), host.cloned(), mapping.lun);
            self.has_disk(&key, mapping) && (mapping.read_only || !self.plan.read_only_luns.contains(&key))
        })
    }

    /// Reports the target's LUNs that go beyond the file, and fails if a new host would get one.
    fn check_mapped_luns(&mut self) -> Result<()> {
        let (map, iqn) = (self.map, &self.target.iqn);
        let admitted: Vec<&Iqn> = self.hosts.iter().filter(|host| !map.admits(iqn, host)).collect();
        for mapping in map.luns(iqn) {
            if self.grants(mapping.host.as_ref(), mapping) {
                continue;
            }
            let disk = map.lu_name(&mapping.lu);
            if mapping.host.is_none()
                && let Some(host) = admitted.iter().find(|host| !self.grants(Some(host), mapping))
            {
                return Err(conflict(iqn, &format!("the new host {host} would see its disk {disk}")));
            }
            let option = match (&mapping.group, &mapping.host) {
                (Some(group), _) => command!(" --group {}", group),
                (None, Some(host)) => command!(" --host {}", host),
                (None, None) => String::new(),
            };
            let unmap = command!("lus lun unmap {} {}", iqn, disk);
            self.plan.change(
                lun_name(iqn, mapping.host.as_ref(), mapping.lun),
                format!("it stays, and gives more access than the file; to undo that, run {unmap}{option}, then import again"),
            );
        }
        Ok(())
    }

    /// Reports the LUNs that the file adds, which an administrator may have unmapped on purpose. Fails if a host that is
    /// not in the file would get one. Returns whether there are any.
    fn check_listed_luns(&mut self, listed: Vec<LunKey>) -> Result<bool> {
        let (map, iqn) = (self.map, &self.target.iqn);
        let mapped: BTreeMap<_, _> = map.luns(iqn).map(|it| ((it.host.clone(), it.lun), it)).collect();
        let is_open = self.plan.targets[iqn];
        let other_host = map.hosts(iqn).find(|host| !is_open && !self.hosts.contains(&host.initiator));
        let mut adds = false;
        for key in listed {
            let (_, host, lun) = &key;
            let exists = |host| mapped.get(&(host, *lun)).is_some_and(|mapping| self.has_disk(&key, mapping));
            if exists(host.clone()) {
                continue;
            }
            // A host cannot have its own mapping beside a target-wide one, which has been reported.
            if exists(None) {
                self.plan.luns.remove(&key);
                continue;
            }
            let image = &self.plan.luns[&key];
            if let (None, Some(other)) = (host, other_host) {
                return Err(conflict(iqn, &format!("its host {} would see {image}", other.initiator)));
            }
            let why = format!("the import adds {image} to the existing target");
            self.plan.change(lun_name(iqn, host.as_ref(), *lun), why);
            adds = true;
        }
        Ok(adds)
    }

    /// Reports the hosts that only the file or only the target has, and those with restrictions. Returns whether the file
    /// adds any.
    fn report_hosts(&mut self) -> bool {
        let (map, iqn) = (self.map, &self.target.iqn);
        let existing = map.hosts(iqn).map(|host| &host.initiator);
        for host in self.hosts.iter().chain(existing.filter(|host| !self.hosts.contains(host))) {
            let remove = command!("lus host rm {} {}", iqn, host);
            let why = match map.host(iqn, host) {
                None => format!("the import adds it to the existing target; to remove it: {remove}"),
                Some(_) if !self.hosts.contains(host) => {
                    format!("it is not in the file, and stays; to remove it: {remove}")
                }
                Some(kept) if kept.allow.is_empty() && kept.portals.is_empty() => continue,
                Some(_) => "it stays restricted to its addresses or portals".to_owned(),
            };
            self.plan.change(format!("host '{host}' of target '{iqn}'"), why);
        }
        self.hosts.iter().any(|host| map.host(iqn, host).is_none())
    }

    /// Keeps the target's address rule, because replacing it would close the sessions of its current hosts. If the import
    /// `adds` hosts or LUNs, the rule must be at least as narrow as the file's.
    fn keep_address_rule(&mut self, adds: bool) -> Result<()> {
        let (iqn, kept) = (&self.target.iqn, &self.target.allow);
        let listed = self.plan.allowed(iqn);
        if kept == listed {
            return Ok(());
        }
        let allow = match listed.is_empty() {
            true => command!("lus target allow {} --off", iqn),
            false => format!("{} {}", command!("lus target allow {}", iqn), joined(listed, " ")),
        };
        let is_listed = |network: &Network| listed.is_empty() || listed.iter().any(|it| it.covers(network));
        if adds && (kept.is_empty() || !kept.iter().all(is_listed)) {
            let why = format!(
                "target '{iqn}' already exists, and accepts logins from addresses that the file does not allow; to use \
                 the rule from the file, run {allow}, then import again"
            );
            return Err(Failure::new(Errno::EEXIST, why));
        }
        let rule = if kept.is_empty() {
            self.plan.allow.remove(iqn);
            "any address".to_owned()
        } else {
            self.plan.allow.insert(iqn.clone(), kept.clone());
            format!("{} only", joined(kept, ", "))
        };
        let why = format!("the existing rule stays: {rule}; to use the file's: {allow}");
        self.plan.change(format!("address rule of target '{iqn}'"), why);
        Ok(())
    }
}

fn lun_name(target: &Iqn, host: Option<&Iqn>, lun: Lun) -> String {
    let whose = host.map_or("all hosts".to_owned(), |host| format!("host '{host}'"));
    format!("LUN {lun} of target '{target}' for {whose}")
}

fn conflict(target: &Iqn, why: &str) -> Failure {
    let remedy = "give the target another name in the file, or make the two match";
    Failure::new(Errno::EEXIST, format!("target '{target}' already exists, and {why}; {remedy}"))
}

/// Skips each host group whose merge with the existing group of its name would give a member a disk that the file does
/// not give it.
fn skip_differing_groups(plan: &mut Plan, map: &LusMap) {
    let mut members: BTreeMap<_, BTreeSet<Iqn>> = BTreeMap::new();
    for host in map.all_hosts() {
        members.entry((&host.target, host.group.as_ref())).or_default().insert(host.initiator.clone());
    }
    for group in map.all_groups() {
        let key = (group.target.clone(), group.name.clone());
        let Some(listed) = plan.groups.get(&key) else { continue };
        let hosts = members.remove(&(&group.target, Some(&group.name))).unwrap_or_default();
        let disks: BTreeSet<String> = group.luns.iter().map(|it| map.lu_name(&it.lu)).collect();
        let listed_disks: BTreeSet<String> = listed.luns.values().map(ToString::to_string).collect();
        if (!listed.hosts.is_subset(&hosts) && !disks.is_subset(&listed_disks))
            || (!hosts.is_subset(&listed.hosts) && !listed_disks.is_subset(&disks))
        {
            plan.groups.remove(&key);
            plan.skip(
                format!("host group '{}' of target '{}'", group.name, group.target),
                "a group of that name has other hosts and disks; each host of the file gets its own mappings instead",
            );
        }
    }
}

/// Reports the stored secrets that the file does not have, and the file's secrets that existing hosts will need.
pub(super) fn report_secrets(plan: &mut Plan, map: &LusMap, secrets: Option<&Secrets>) {
    for (subject, _) in secrets.into_iter().flat_map(Secrets::iter) {
        let applies = match subject {
            Subject::Discovery => true,
            Subject::Target(target) | Subject::Host(target, _) => plan.targets.contains_key(target),
        };
        if applies && !plan.chap.contains_key(subject) {
            let remove = auth_command(subject, "rm");
            let why = format!("its secret stays, although the file requires none; to remove it: {remove}");
            plan.change(format!("CHAP of {subject}"), why);
        }
    }
    let exists = |subject: &&Subject| match subject {
        Subject::Discovery => map.targets().next().is_some(),
        Subject::Target(target) => map.target(target).is_some(),
        Subject::Host(target, host) => map.admits(target, host),
    };
    for subject in Vec::from_iter(new_secrets(plan, secrets).filter(exists).cloned()) {
        let remove = auth_command(&subject, "rm");
        let why = format!("hosts that use LUS already will need the file's secret; to remove it: {remove}");
        plan.change(format!("CHAP of {subject}"), why);
    }
}

/// An import writes its secrets first, so these do not belong to an object that an interrupted run created.
fn new_secrets<'a>(plan: &'a Plan, secrets: Option<&'a Secrets>) -> impl Iterator<Item = &'a Subject> {
    plan.chap.keys().filter(move |subject| secrets.is_none_or(|secrets| secrets.chap(subject).is_none()))
}

/// Fails if the import would require CHAP on a target that is in use without it.
pub(super) fn check_no_lockout(plan: &Plan, map: &LusMap, secrets: Option<&Secrets>) -> Result<()> {
    new_secrets(plan, secrets).try_for_each(|subject| match subject {
        Subject::Target(target) if map.luns(target).next().is_some() => {
            Err(conflict(target, "the file would require CHAP of its current hosts"))
        }
        _ => Ok(()),
    })
}

/// The error for a subject whose stored credentials differ from the file's. It advises replacing them: after their
/// removal, hosts could log in without CHAP until the next import.
pub(super) fn different_secret(
    subject: &Subject,
    initiator: &Credentials,
    target: Option<&Credentials>,
) -> Failure {
    let name = command!("--chap-name={}", initiator.name());
    let (mutual, secrets) = match target {
        Some(own) => (command!(" --mutual --mutual-name={}", own.name()), "it and the target's own secret"),
        None => (" --no-mutual".to_owned(), "it"),
    };
    let why = format!(
        "{subject} already has a different secret; to use the one from the file, write {secrets} to FILE and run: \
         {} {name}{mutual} -i FILE; then import again",
        auth_command(subject, "set")
    );
    Failure::new(Errno::EEXIST, why)
}
