//! Hosts, the initiators that a target allows to log in: `lus host add|limit|tls|register-by-name|rename|rm`.

use super::group::QuarantineContext;
use super::known::replace;
use super::lun::lun_known;
use super::{Change, Draft, Refusal};
use crate::increment::Origin;
use crate::limits::{Limits, LimitsUpdate};
use crate::map::LusMap;
use crate::map::key::Key;
use crate::map::nvme::check_protocol;
use crate::model::lun_quarantine::{LunQuarantine, PLACEHOLDER_IQN};
use crate::model::{BASE_WRITER, Host, LunMapping};
use crate::value::id::Iqn;
use crate::value::visible::check_new_name;

/// Maximum number of hosts across all targets.
pub const HOSTS_MAX: usize = 65_536;

/// Lets `initiator` log in to `target`.
///
/// # Errors
/// [`Refusal::NoSuchTarget`], [`Refusal::Subsystem`], [`Refusal::TooMany`].
pub fn add(map: &LusMap, origin: &Origin, target: &Iqn, initiator: &Iqn) -> Result<Change, Refusal> {
    if map.target(target).is_none() {
        return Err(Refusal::NoSuchTarget(target.clone()));
    }
    check_protocol(target, initiator)?;
    if map.host(target, initiator).is_some() {
        return Ok(Change::Already {
            message: format!("host '{initiator}' already exists in target '{target}'"),
        });
    }
    check_new_name("host name", initiator.as_str())?;
    if map.hosts.len() >= HOSTS_MAX {
        return Err(Refusal::TooMany { what: "hosts", limit: HOSTS_MAX });
    }
    let mut draft = Draft::new(map, origin);
    draft.put(&Host {
        min_writer: BASE_WRITER,
        target: target.clone(),
        initiator: initiator.clone(),
        created: origin.when,
        limits: Limits::default(),
        group: None,
        portals: Vec::new(),
        portals_of_group: false,
        allow: Vec::new(),
        tls: false,
        register_by_name: false,
    });
    draft.finish(
        format!("host add {target} {initiator}"),
        format!("host '{initiator}' added to target '{target}'"),
    )
}

/// Sets the QoS limits of `initiator`. Each daemon enforces them separately.
///
/// # Errors
/// [`Refusal::NoSuchTarget`], [`Refusal::NoSuchHost`], [`Refusal::Invalid`]; for a read or write limit,
/// [`Refusal::FeatureNeedsUpgrade`] or [`Refusal::Upgrading`] while an older daemon may read the map.
pub fn limit(
    map: &LusMap,
    origin: &Origin,
    target: &Iqn,
    initiator: &Iqn,
    new: &LimitsUpdate,
) -> Result<Change, Refusal> {
    if map.target(target).is_none() {
        return Err(Refusal::NoSuchTarget(target.clone()));
    }
    let no_such = || Refusal::NoSuchHost { target: target.clone(), initiator: initiator.clone() };
    let host = map.host(target, initiator).ok_or_else(no_such)?;
    let limits = new.apply_to(host.limits)?;
    let mut host = Host { limits, ..host.clone() };
    host.update_min_writer();
    let mut draft = Draft::new(map, origin);
    draft.put(&host);
    draft.finish(
        format!("host limit {target} {initiator}: {limits}"),
        format!("limits of host '{initiator}' in target '{target}': {limits}"),
    )
}

/// Sets whether `initiator` must connect with TLS.
///
/// # Errors
/// [`Refusal::NoSuchTarget`], [`Refusal::NoSuchHost`]; [`Refusal::Invalid`] for an iSCSI target;
/// [`Refusal::FeatureNeedsUpgrade`] or [`Refusal::Upgrading`] while an older daemon may read the map.
pub fn require_tls(
    map: &LusMap,
    origin: &Origin,
    target: &Iqn,
    initiator: &Iqn,
    tls: bool,
) -> Result<Change, Refusal> {
    map.target(target).ok_or_else(|| Refusal::NoSuchTarget(target.clone()))?;
    if tls && !target.is_nqn() {
        let why =
            format!("{target} is not an NVMe subsystem; protect iSCSI with IPsec or an isolated network");
        return Err(Refusal::Invalid { what: "target for TLS", why });
    }
    let no_such = || Refusal::NoSuchHost { target: target.clone(), initiator: initiator.clone() };
    let host = map.host(target, initiator).ok_or_else(no_such)?;
    let (verb, rule) = if tls { ("set", "must use TLS") } else { ("rm", "connects in plain text") };
    let mut draft = Draft::new(map, origin);
    draft.put(&Host { tls, ..host.clone() });
    draft.finish(
        format!("host tls {verb} {target} {initiator}"),
        format!("host '{initiator}' of target '{target}' {rule}"),
    )
}

/// Sets whether the new SCSI registrations of `initiator` belong to its name.
///
/// # Errors
/// [`Refusal::NoSuchTarget`], [`Refusal::NoSuchHost`]; [`Refusal::Invalid`] for an NVMe subsystem;
/// [`Refusal::FeatureNeedsUpgrade`] or [`Refusal::Upgrading`] while an older daemon may read the map.
pub fn register_by_name(
    map: &LusMap,
    origin: &Origin,
    target: &Iqn,
    initiator: &Iqn,
    is_on: bool,
) -> Result<Change, Refusal> {
    map.target(target).ok_or_else(|| Refusal::NoSuchTarget(target.clone()))?;
    if is_on && target.is_nqn() {
        let why = format!("{target} is an NVMe subsystem, whose registrations always belong to a host");
        return Err(Refusal::Invalid { what: "target for registration by name", why });
    }
    let no_such = || Refusal::NoSuchHost { target: target.clone(), initiator: initiator.clone() };
    let mut host =
        Host { register_by_name: is_on, ..map.host(target, initiator).ok_or_else(no_such)?.clone() };
    host.update_min_writer();
    let (state, owner) = if is_on { ("on", "its name") } else { ("off", "one ISID each") };
    let mut draft = Draft::new(map, origin);
    draft.put(&host);
    draft.finish(
        format!("host register-by-name {target} {initiator} {state}"),
        format!("the registrations of host '{initiator}' in target '{target}' belong to {owner}"),
    )
}

/// Gives the host `old` the name `new`, with its rules, limits, group and LUNs. The old name is removed as by [`remove`].
///
/// # Errors
/// [`Refusal::NoSuchTarget`], [`Refusal::NoSuchHost`], [`Refusal::HostExists`], [`Refusal::Subsystem`],
/// [`Refusal::Invalid`], [`Refusal::TooMany`]; [`Refusal::LunQuarantined`] if `new` may have another disk under one of
/// the LUNs.
pub fn rename(
    map: &LusMap,
    origin: &Origin,
    target: &Iqn,
    (old, new): (&Iqn, &Iqn),
    quarantine: QuarantineContext<'_>,
) -> Result<Change, Refusal> {
    map.target(target).ok_or_else(|| Refusal::NoSuchTarget(target.clone()))?;
    let no_such = || Refusal::NoSuchHost { target: target.clone(), initiator: old.clone() };
    let host = map.host(target, old).ok_or_else(no_such)?;
    check_protocol(target, new)?;
    check_new_name("host name", new.as_str())?;
    if [old, new].iter().any(|name| name.as_str() == PLACEHOLDER_IQN) {
        let why = format!("{PLACEHOLDER_IQN} is the REST API's placeholder");
        return Err(Refusal::Invalid { what: "host name", why });
    }
    if map.host(target, new).is_some() {
        return Err(Refusal::HostExists { target: target.clone(), initiator: new.clone() });
    }
    let mut draft = Draft::new(map, origin);
    draft.remove(Key::Host(host.key()));
    draft.put(&Host { initiator: new.clone(), created: origin.when, ..host.clone() });
    let known = map.quarantined_luns(target).filter(|known| known.overlaps(Some(new)) && !quarantine.deleted);
    let known = Vec::from_iter(known);
    for mapping in map.luns(target).filter(|mapping| mapping.host.as_ref() == Some(old)) {
        for other in known.iter().filter(|known| known.lun == mapping.lun && known.lu != mapping.lu) {
            let status = map.quarantine_status_for(other, quarantine.logins, new);
            if status != LunQuarantine::Free {
                return Err(lun_known(other, &status));
            }
        }
        draft.remove(Key::Lun(mapping.key()));
        // The new name has not scanned a reused LUN through any portal.
        let scanned = mapping.scanned.as_ref().map(|_| Vec::new());
        replace(&mut draft, map, &LunMapping { host: Some(new.clone()), scanned, ..mapping.clone() });
    }
    draft.finish(
        format!("host rename {target} {old} {new}"),
        format!("host '{old}' of target '{target}' is now called '{new}'"),
    )
}

/// Removes `initiator` from `target` and from its group. `force` also removes the LUNs mapped individually to the host.
///
/// # Errors
/// [`Refusal::NoSuchTarget`], [`Refusal::NoSuchHost`]; without `force`, [`Refusal::HostInUse`].
pub fn remove(
    map: &LusMap,
    origin: &Origin,
    target: &Iqn,
    initiator: &Iqn,
    force: bool,
) -> Result<Change, Refusal> {
    if map.target(target).is_none() {
        return Err(Refusal::NoSuchTarget(target.clone()));
    }
    let Some(host) = map.host(target, initiator) else {
        return Err(Refusal::NoSuchHost { target: target.clone(), initiator: initiator.clone() });
    };
    let mut draft = Draft::new(map, origin);
    draft.remove(Key::Host(host.key()));
    let mut luns = 0;
    for mapping in map.luns(target).filter(|mapping| mapping.host.as_ref() == Some(initiator)) {
        draft.remove(Key::Lun(mapping.key()));
        luns += usize::from(mapping.group.is_none());
    }
    if !force && luns > 0 {
        return Err(Refusal::HostInUse { target: target.clone(), initiator: initiator.clone(), luns });
    }
    draft.finish(
        format!("host rm {target} {initiator}"),
        format!("host '{initiator}' removed from target '{target}'"),
    )
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::change::target;
    use crate::model::DaemonInstance;
    use crate::model::nvme::{NVME_TLS, TLS_WRITER};
    use crate::testing::{id, map_of, origin, then};

    #[test]
    fn tls_excludes_older_daemons_while_a_host_requires_it() {
        let [nqn, host]: [Iqn; 2] = ["nqn.s", "nqn.h"].map(|name| name.parse().unwrap());
        let map = then(&map_of(&["a"]), 0, |map, origin| target::create(map, origin, &nqn, false));
        let map = then(&map, 0, |map, origin| add(map, origin, &nqn, &host));
        let old = then(&map, 0, |map, origin| {
            let mut draft = Draft::new(map, origin);
            draft.put(&DaemonInstance { writer: TLS_WRITER - 1, ..map.daemon(&id("a")).unwrap().clone() });
            draft.finish(String::new(), String::new())
        });
        assert!(matches!(
            require_tls(&old, &origin(old.epoch(), old.modified()), &nqn, &host, true),
            Err(Refusal::FeatureNeedsUpgrade { .. })
        ));
        let required = then(&map, 0, |map, origin| require_tls(map, origin, &nqn, &host, true));
        let lifted = then(&required, 0, |map, origin| require_tls(map, origin, &nqn, &host, false));
        assert_eq!(
            [required, lifted].map(|map| map.meta().required_features.contains(NVME_TLS)),
            [true, false]
        );
    }
}
