//! Changes that only NVMe needs: the identity of subsystems and namespaces, the Copy setting, and the check of their rules.

use uuid::Uuid;

use super::features::require_writer;
use super::{Change, Draft, Refusal};
use crate::increment::Origin;
use crate::map::LusMap;
use crate::map::key::Key;
use crate::map::nvme::check_distinct_uuids;
use crate::model::nvme::{COPY_WRITER, SubsystemIdentity};
use crate::model::{BASE_WRITER, GROUP_WRITER, Target};
use crate::value::id::{Iqn, LuName};

/// Sets the serial number and model of a subsystem.
///
/// # Errors
/// [`Refusal::NoSuchTarget`]; [`Refusal::Invalid`] for an iSCSI target, or if hosts may use the current identity.
pub fn set_identity(
    map: &LusMap,
    origin: &Origin,
    nqn: &Iqn,
    identity: &SubsystemIdentity,
) -> Result<Change, Refusal> {
    let target = map.target(nqn).ok_or_else(|| Refusal::NoSuchTarget(nqn.clone()))?;
    let invalid = |why| Err(Refusal::Invalid { what: "serial or model", why });
    if !nqn.is_nqn() {
        return invalid(format!("{nqn} is not an NVMe subsystem"));
    }
    let describe = |it: &SubsystemIdentity| {
        format!("subsystem '{nqn}' has serial '{}' and model '{}'", it.serial(), it.model())
    };
    let current = target.subsystem_identity();
    if current != *identity && map.luns(nqn).next().is_some() {
        return invalid(format!("{}, which cannot change while it has LUNs", describe(&current)));
    }
    let mut draft = Draft::new(map, origin);
    let stored = (*identity != SubsystemIdentity::default_for(nqn)).then(|| identity.clone());
    draft.put(&Target { identity: stored, ..target.clone() });
    draft.finish(describe(identity), describe(identity))
}

/// Enables or disables the Copy command in a subsystem.
///
/// # Errors
/// [`Refusal::NoSuchTarget`]; [`Refusal::Invalid`] for an iSCSI target; [`Refusal::FeatureNeedsUpgrade`] or
/// [`Refusal::Upgrading`] while the map has an older daemon, whose paths would reject the command.
pub fn set_copy(map: &LusMap, origin: &Origin, nqn: &Iqn, copy: bool) -> Result<Change, Refusal> {
    let target = map.target(nqn).ok_or_else(|| Refusal::NoSuchTarget(nqn.clone()))?;
    if !nqn.is_nqn() {
        let why = format!("{nqn} is not an NVMe subsystem; iSCSI targets always offer EXTENDED COPY");
        return Err(Refusal::Invalid { what: "target for NVMe Copy", why });
    }
    let state = if copy { "on" } else { "off" };
    let message = format!("NVMe Copy is {state} in subsystem '{nqn}'");
    if target.copy == copy {
        return Ok(Change::Already { message });
    }
    let min_writer = if copy {
        require_writer(map, COPY_WRITER, "NVMe Copy commands", "0.7")?;
        COPY_WRITER
    } else if map.groups(nqn).next().is_some() {
        GROUP_WRITER
    } else {
        BASE_WRITER
    };
    let mut draft = Draft::new(map, origin);
    draft.put(&Target { min_writer, copy, ..target.clone() });
    draft.finish(format!("target copy {nqn} {state}"), message)
}

/// Sets the UUID that an LU has as a namespace.
///
/// # Errors
/// [`Refusal::NoSuchLu`]; [`Refusal::Subsystem`] if another LU has the UUID; [`Refusal::Invalid`] for the nil UUID;
/// [`Refusal::LuDiffers`] if the LU is mapped in a subsystem with another UUID.
pub fn set_uuid(map: &LusMap, origin: &Origin, name: &LuName, uuid: Uuid) -> Result<Change, Refusal> {
    let lu = map.lu_named(name).ok_or_else(|| Refusal::NoSuchLu(name.clone()))?;
    validate_uuid(uuid)?;
    if lu.namespace_uuid() != uuid && map.all_luns().any(|it| it.lu == lu.id && it.target.is_nqn()) {
        return Err(Refusal::LuDiffers { lu: name.clone(), what: "UUID" });
    }
    let lu = lu.edited(|lu| lu.uuid = (uuid != lu.id.0).then_some(uuid));
    map.lus().try_for_each(|other| check_distinct_uuids(&lu, other))?;
    let mut draft = Draft::new(map, origin);
    draft.put(&lu);
    let message = format!("logical unit '{name}' has UUID {uuid}");
    draft.finish(message.clone(), message)
}

/// Rejects the nil UUID, which hosts read as "no identifier".
pub(super) fn validate_uuid(uuid: Uuid) -> Result<(), Refusal> {
    match uuid.is_nil() {
        true => Err(Refusal::Invalid { what: "UUID", why: "it must not be zero".to_owned() }),
        false => Ok(()),
    }
}

impl Draft<'_> {
    /// Checks the rules for subsystems on the resulting map, if this change can give a host a disk.
    pub(super) fn check_subsystems(&self) -> Result<(), Refusal> {
        let has_subsystems = self.map.has_subsystems();
        let is_relevant =
            |key: &Key| key.is_nvme() || (has_subsystems && matches!(key, Key::Lun(_) | Key::Group(_)));
        if !self.changes.iter().any(|(key, new)| new.is_some() && is_relevant(key)) {
            return Ok(());
        }
        let mut next = self.map.clone();
        for (key, new) in &self.changes {
            next.set(key, new.as_deref())
                .map_err(|error| Refusal::Invalid { what: "change", why: error.to_string() })?;
        }
        Ok(next.check_subsystems()?)
    }
}
