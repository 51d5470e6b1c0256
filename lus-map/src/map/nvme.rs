//! The rules that NVMe subsystems must follow in addition to those of iSCSI targets.

use std::collections::{BTreeMap, BTreeSet, HashMap};

use uuid::Uuid;

use crate::map::LusMap;
use crate::model::nvme::NAMESPACES_MAX;
use crate::model::{Lu, Target};
use crate::value::id::{Iqn, LuId, LuName, Lun};

/// A violated rule for subsystems.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum SubsystemConflict {
    /// A host's name belongs to the other protocol.
    #[error(
        "host {host} cannot use target {target}: an NVMe subsystem needs the host's NQN (/etc/nvme/hostnqn), and an \
         iSCSI target its iSCSI name"
    )]
    HostProtocol {
        /// The target.
        target: Iqn,
        /// The host.
        host: Iqn,
    },
    /// A subsystem has LUN 0.
    #[error("subsystem {0} cannot have LUN 0: its LUNs are namespace IDs, which start at 1")]
    ZeroId(Iqn),
    /// A subsystem has too many namespaces.
    #[error("too many namespaces in subsystem {0}: the limit is {NAMESPACES_MAX}")]
    TooMany(Iqn),
    /// One namespace ID means two LUs.
    #[error(
        "LUN {1} of subsystem {0} cannot be both {2} and {3}: a namespace ID means the same disk for all hosts"
    )]
    TwoLus(Iqn, Lun, String, String),
    /// One LU has two namespace IDs.
    #[error(
        "logical unit {1} cannot be both LUN {2} and LUN {3} of subsystem {0}: a disk has the same namespace ID for all hosts"
    )]
    TwoIds(Iqn, LuName, Lun, Lun),
    /// One LU is mapped by both protocols, whose reservations name hosts differently.
    #[error(
        "logical unit {0} cannot be mapped by both iSCSI ({1}) and NVMe ({2}); unmount and unmap it first"
    )]
    TwoProtocols(LuName, Iqn, Iqn),
    /// A host sees one LU in two subsystems.
    #[error(
        "{0} would see logical unit {1} in both {2} and {3}, and would ignore one of the two; unmount and unmap it first"
    )]
    TwoSubsystems(String, LuName, Iqn, Iqn),
    /// Two LUs have one namespace UUID.
    #[error("logical units {1} and {2} cannot both have the UUID {0}")]
    SharedUuid(Uuid, String, String),
}

/// Checks that a target and a host use the same protocol.
pub(crate) fn check_protocol(target: &Iqn, host: &Iqn) -> Result<(), SubsystemConflict> {
    if target.is_nqn() == host.is_nqn() {
        return Ok(());
    }
    Err(SubsystemConflict::HostProtocol { target: target.clone(), host: host.clone() })
}

impl LusMap {
    /// The targets that are NVMe subsystems.
    pub fn subsystems(&self) -> impl Iterator<Item = &Target> {
        // NQNs sort after all iSCSI names.
        self.targets.iter_from(|name| !name.is_nqn()).map(|(_, target)| &***target)
    }

    /// Whether any target is an NVMe subsystem.
    pub fn has_subsystems(&self) -> bool {
        self.subsystems().next().is_some()
    }

    /// The LUNs of `target` for any host or group, including groups without members. A LUN can occur more than once.
    pub(crate) fn numbered_lus<'a>(&'a self, target: &'a Iqn) -> impl Iterator<Item = (Lun, &'a Lu)> {
        let of_groups = self.groups(target).flat_map(|group| &group.luns).map(|it| (it.lun, it.lu));
        let all = self.luns(target).map(|it| (it.lun, it.lu)).chain(of_groups);
        all.filter_map(|(lun, id)| Some((lun, self.lu(&id)?)))
    }

    /// Checks the rules for subsystems.
    ///
    /// # Errors
    /// The first violation.
    pub fn check_subsystems(&self) -> Result<(), SubsystemConflict> {
        if !self.has_subsystems() {
            return Ok(());
        }
        let mut subsystems_of: BTreeMap<LuId, Vec<&Iqn>> = BTreeMap::new();
        let mut by_uuid = HashMap::new();
        for subsystem in self.subsystems() {
            for lu in self.namespaces(&subsystem.iqn)?.into_values() {
                subsystems_of.entry(lu.id).or_default().push(&subsystem.iqn);
                if let Some(other) = by_uuid.insert(lu.namespace_uuid(), lu) {
                    check_distinct_uuids(lu, other)?;
                }
            }
        }
        for target in self.targets().filter(|target| !target.iqn.is_nqn() && !subsystems_of.is_empty()) {
            for (_, lu) in self.numbered_lus(&target.iqn) {
                if let Some(subsystems) = subsystems_of.get(&lu.id) {
                    return Err(SubsystemConflict::TwoProtocols(
                        lu.name(),
                        target.iqn.clone(),
                        subsystems[0].clone(),
                    ));
                }
            }
        }
        let shared = subsystems_of.iter().filter(|(_, subsystems)| subsystems.len() > 1);
        self.check_shared_lus(&shared.map(|(id, _)| *id).collect())
    }

    /// The LUs of `subsystem` by namespace ID. Fails unless IDs and LUs correspond one to one.
    fn namespaces<'a>(&'a self, subsystem: &'a Iqn) -> Result<BTreeMap<Lun, &'a Lu>, SubsystemConflict> {
        let (mut lus, mut ids) = (BTreeMap::new(), HashMap::new());
        for (lun, lu) in self.numbered_lus(subsystem) {
            if lun.number() == 0 {
                return Err(SubsystemConflict::ZeroId(subsystem.clone()));
            }
            if let Some(other) = lus.insert(lun, lu).filter(|other| other.id != lu.id) {
                return Err(SubsystemConflict::TwoLus(
                    subsystem.clone(),
                    lun,
                    other.name().to_string(),
                    lu.name().to_string(),
                ));
            }
            if let Some(other) = ids.insert(lu.id, lun).filter(|other| *other != lun) {
                return Err(SubsystemConflict::TwoIds(subsystem.clone(), lu.name(), other, lun));
            }
        }
        if lus.len() > NAMESPACES_MAX as usize {
            return Err(SubsystemConflict::TooMany(subsystem.clone()));
        }
        Ok(lus)
    }

    /// Checks that no host sees one of the LUs `shared` in two subsystems.
    fn check_shared_lus(&self, shared: &BTreeSet<LuId>) -> Result<(), SubsystemConflict> {
        // For each LU, the subsystem in which each host sees it. `None` stands for any host.
        let mut seen: HashMap<LuId, BTreeMap<Option<&Iqn>, &Iqn>> = HashMap::new();
        for Target { iqn: name, open, .. } in self.subsystems() {
            for mapping in self.luns(name).filter(|mapping| shared.contains(&mapping.lu)) {
                let Some(lu) = self.lu(&mapping.lu) else { continue };
                let hosts = match &mapping.host {
                    None if !open => self.hosts(name).map(|host| Some(&host.initiator)).collect(),
                    host => vec![host.as_ref()],
                };
                let seen = seen.entry(lu.id).or_default();
                for host in hosts {
                    let earlier = match host {
                        Some(_) => seen.get_key_value(&host).or_else(|| seen.get_key_value(&None)),
                        None => seen.first_key_value(),
                    };
                    if let Some((&other_host, &other)) = earlier.filter(|(_, other)| **other != name) {
                        let who = host
                            .or(other_host)
                            .map_or_else(|| "every host".to_owned(), |host| format!("host {host}"));
                        return Err(SubsystemConflict::TwoSubsystems(
                            who,
                            lu.name(),
                            other.clone(),
                            name.clone(),
                        ));
                    }
                    seen.insert(host, name);
                }
            }
        }
        Ok(())
    }
}

/// Checks that `lu` and `other` are the same LU, or have different namespace UUIDs.
pub(crate) fn check_distinct_uuids(lu: &Lu, other: &Lu) -> Result<(), SubsystemConflict> {
    if lu.namespace_uuid() != other.namespace_uuid() || lu.id == other.id {
        return Ok(());
    }
    Err(SubsystemConflict::SharedUuid(lu.namespace_uuid(), other.name().to_string(), lu.name().to_string()))
}
