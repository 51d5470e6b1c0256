//! Checks an import against the targets and secrets that exist already.

use lus_map::{Credentials, Iqn, LuName, LusMap, Network, Secrets, Subject, command};
use lusd_ceph::Errno;

use super::joined;
use super::plan::{Plan, auth_command};
use crate::error::{Failure, Result};

/// Keeps the address rule of each existing target, and reports it if it is narrower than the file's.
///
/// # Errors
/// A target would expose the imported disks to an address that the file does not allow. Replacing the target's rule
/// instead would close the sessions of its current hosts.
pub(super) fn keep_address_rules(plan: &mut Plan, map: &LusMap) -> Result<()> {
    for target in map.targets() {
        let (iqn, kept, listed) = (&target.iqn, &target.allow, plan.allowed(&target.iqn).to_vec());
        if !plan.targets.contains_key(iqn) || *kept == listed {
            continue;
        }
        let allow = match listed.is_empty() {
            true => command!("lus target allow {} --off", iqn),
            false => format!("{} {}", command!("lus target allow {}", iqn), joined(&listed, " ")),
        };
        let is_listed = |network: &Network| listed.is_empty() || listed.iter().any(|it| it.covers(network));
        if kept.is_empty() || !kept.iter().all(is_listed) {
            let why = format!(
                "target '{iqn}' already exists, and accepts logins from addresses that the file does not allow; to use \
                 the rule from the file, run {allow}, then import again"
            );
            return Err(Failure::new(Errno::EEXIST, why));
        }
        let why = format!("the existing rule stays: {} only; to use the file's: {allow}", joined(kept, ", "));
        plan.change(format!("address rule of target '{iqn}'"), why);
        plan.allow.insert(iqn.clone(), kept.clone());
    }
    Ok(())
}

/// Reports each host that the import adds to an existing target. An administrator may have removed it on purpose.
pub(super) fn report_new_hosts(plan: &mut Plan, map: &LusMap) {
    let is_new =
        |(target, host): &&(Iqn, Iqn)| map.target(target).is_some() && map.host(target, host).is_none();
    for (target, host) in Vec::from_iter(plan.hosts.iter().filter(is_new).cloned()) {
        let remove = command!("lus host rm {} {}", target, host);
        let why = format!("the import adds it to the existing target; to remove it: {remove}");
        plan.change(format!("host '{host}' of target '{target}'"), why);
    }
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
        None => (String::new(), "it"),
    };
    let why = format!(
        "{subject} already has a different secret; to use the one from the file, write {secrets} to FILE and run: \
         {} {name}{mutual} -i FILE; then import again",
        auth_command(subject, "set")
    );
    Failure::new(Errno::EEXIST, why)
}

/// Fails if a tgt import would show a disk to a host that the file does not give it to, or lock out a target's hosts.
/// tgt shows every LUN of a target to every host that it admits, so two configurations that share a target would see
/// each other's disks.
pub(super) fn check(plan: &Plan, map: &LusMap, secrets: Option<&Secrets>) -> Result<()> {
    let conflict = |iqn| Some((iqn, conflict(plan, map, secrets, iqn)?));
    match plan.targets.keys().filter(|iqn| map.target(iqn).is_some()).find_map(conflict) {
        None => Ok(()),
        Some((iqn, why)) => Err(Failure::new(
            Errno::EEXIST,
            format!(
                "target '{iqn}' already exists, and {why}; give the target another name in the file, or make the two match"
            ),
        )),
    }
}

fn conflict(plan: &Plan, map: &LusMap, secrets: Option<&Secrets>, iqn: &Iqn) -> Option<String> {
    let listed = plan.luns.iter().filter(|((target, _, _), _)| target == iqn);
    let listed: Vec<LuName> = listed.map(|(_, image)| LuName::Rbd(image.clone())).collect();
    let common = map.luns(iqn).filter(|mapping| mapping.host.is_none());
    let mapped: Vec<LuName> = common.filter_map(|mapping| Some(map.lu(&mapping.lu)?.name())).collect();
    let is_open = plan.targets[iqn];
    let other_host =
        map.hosts(iqn).find(|host| !is_open && !plan.hosts.contains(&(iqn.clone(), host.initiator.clone())));
    if let (Some(host), Some(disk)) = (other_host, listed.iter().find(|disk| !mapped.contains(disk))) {
        return Some(format!("its host {} would see {disk}", host.initiator));
    }
    let new_host = plan.hosts.iter().find(|(target, host)| target == iqn && map.host(iqn, host).is_none());
    if let (Some((_, host)), Some(disk)) = (new_host, mapped.iter().find(|disk| !listed.contains(disk))) {
        return Some(format!("the new host {host} would see its disk {disk}"));
    }
    // An import writes its secrets first, so a target that an earlier run created has its secret.
    let subject = Subject::Target(iqn.clone());
    let adds_chap =
        plan.chap.contains_key(&subject) && secrets.is_none_or(|secrets| secrets.chap(&subject).is_none());
    (adds_chap && map.luns(iqn).next().is_some())
        .then(|| "the file would require CHAP of its current hosts".to_owned())
}
