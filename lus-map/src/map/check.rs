//! Invariants that every map must satisfy. The store refuses to commit a map that violates one.

use crate::map::features::DERIVED_FEATURES;
use crate::model::portal::FLOATING_PORTALS;
use std::collections::{BTreeMap, HashMap, HashSet};
use std::fmt;

use crate::map::LusMap;
use crate::model::key::HostKey;
use crate::model::{Backend, DaemonInstance, GroupLun, HOST_PORTALS};
use crate::value::id::{ClientAddr, DaemonId, Iqn, LuId, Lun};

/// An invariant of the map.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Invariant {
    /// Each host's target exists.
    HostHasTarget,
    /// Each LUN's target exists.
    LunHasTarget,
    /// Each LUN's logical unit exists.
    LunHasLu,
    /// The host of each per-host LUN exists in the target.
    LunHasHost,
    /// Each group's target exists.
    GroupHasTarget,
    /// The group of each host exists.
    HostHasGroup,
    /// Each host has exactly the LUNs of its own group, and none from another group.
    HostHasLunsOfGroup,
    /// While any host or group is restricted to certain portals, the map lists `HOST_PORTALS` among its required
    /// features, which keeps out older daemons that would ignore the restriction.
    PortalsAreRequired,
    /// No host sees two logical units under one number.
    LunOneLuPerNumber,
    /// No host sees a logical unit under two numbers.
    LunOneNumberPerLu,
    /// LU names are unique.
    LuNameUnique,
    /// No two LUs use the same image, even under different names.
    LuImageUnique,
    /// Explicitly assigned WWNs are unique.
    LuWwnUnique,
    /// LU serial numbers are unique.
    LuSerialUnique,
    /// The size of a `ram:` or `null:` LU is a non-zero multiple of its block size.
    LuSizeOfBlocks,
    /// Each LU that is assigned to a daemon exists.
    PlacementHasLu,
    /// Each daemon that an LU is assigned to exists.
    PlacementHasOwner,
    /// The map lists exactly one instance (run) of each daemon.
    DaemonOneInstance,
    /// Portal group tags are unique among daemons.
    DaemonTagUnique,
    /// Each RADOS client address is recorded only once.
    DaemonAddressOnce,
    /// Each daemon that an LU is pinned to exists.
    PlacementHasPin,
    /// The election term in the leader's entry equals the term in the map's metadata.
    LeaderOfTerm,
    /// No entity refers to an epoch later than the map's.
    NothingFromTheFuture,
    /// While a floating portal exists, the map requires the feature for it.
    FloatingPortalIsRequired,
    /// A floating portal shares its portal group tag with no other portal and no daemon.
    FloatingPortalTagUnique,
    /// While an address rule, a disk group, a schedule or a subsystem exists, the map requires the feature for it.
    FeatureIsRequired,
    /// Each member of a disk group exists, and belongs to no other group.
    DiskGroupHasMembers,
    /// While a disk group has an unfinished rollback, all of its members are released.
    RollbackReleasesMembers,
    /// The disk or group of each schedule exists.
    ScheduleHasScope,
    /// The map has no [`SubsystemConflict`](crate::SubsystemConflict).
    SubsystemRules,
}

impl Invariant {
    /// The invariant's name, as shown in messages.
    pub fn name(self) -> &'static str {
        match self {
            Self::HostHasTarget => "host-has-target",
            Self::LunHasTarget => "lun-has-target",
            Self::LunHasLu => "lun-has-lu",
            Self::LunHasHost => "lun-has-host",
            Self::GroupHasTarget => "group-has-target",
            Self::HostHasGroup => "host-has-group",
            Self::HostHasLunsOfGroup => "host-has-luns-of-group",
            Self::PortalsAreRequired => "portals-are-required",
            Self::LunOneLuPerNumber => "lun-one-lu-per-number",
            Self::LunOneNumberPerLu => "lun-one-number-per-lu",
            Self::LuNameUnique => "lu-name-unique",
            Self::LuImageUnique => "lu-image-unique",
            Self::LuWwnUnique => "lu-wwn-unique",
            Self::LuSerialUnique => "lu-serial-unique",
            Self::LuSizeOfBlocks => "lu-size-of-blocks",
            Self::PlacementHasLu => "placement-has-lu",
            Self::PlacementHasOwner => "placement-has-owner",
            Self::DaemonOneInstance => "daemon-one-instance",
            Self::DaemonTagUnique => "daemon-tag-unique",
            Self::DaemonAddressOnce => "daemon-address-once",
            Self::PlacementHasPin => "placement-has-pin",
            Self::LeaderOfTerm => "leader-of-term",
            Self::NothingFromTheFuture => "nothing-from-the-future",
            Self::FloatingPortalIsRequired => "floating-portal-is-required",
            Self::FloatingPortalTagUnique => "floating-portal-tag-unique",
            Self::FeatureIsRequired => "feature-is-required",
            Self::DiskGroupHasMembers => "disk-group-has-members",
            Self::RollbackReleasesMembers => "rollback-releases-members",
            Self::ScheduleHasScope => "schedule-has-scope",
            Self::SubsystemRules => "subsystem-rules",
        }
    }
}

impl fmt::Display for Invariant {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.name())
    }
}

/// A violated invariant and the entities involved.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{invariant}: {detail}")]
pub struct Violation {
    /// The violated invariant.
    pub invariant: Invariant,
    /// Description of the offending entities.
    pub detail: String,
}

/// Maximum number of violations reported for one map.
pub const VIOLATIONS_MAX: usize = 64;

/// Collects up to [`VIOLATIONS_MAX`] violations.
#[derive(Default)]
struct Findings(Vec<Violation>);

impl Findings {
    fn expect(&mut self, holds: bool, invariant: Invariant, detail: impl FnOnce() -> String) {
        if !holds && self.0.len() < VIOLATIONS_MAX {
            self.0.push(Violation { invariant, detail: detail() });
        }
    }
}

impl LusMap {
    /// Checks all invariants on every entity.
    ///
    /// # Errors
    /// The first [`VIOLATIONS_MAX`] violations.
    pub fn check(&self) -> Result<(), Vec<Violation>> {
        let mut findings = Findings::default();
        self.check_hosts(&mut findings);
        self.check_groups(&mut findings);
        self.check_luns(&mut findings);
        self.check_views(&mut findings);
        self.check_lus(&mut findings);
        self.check_placements(&mut findings);
        self.check_daemons(&mut findings);
        self.check_leader(&mut findings);
        self.check_floating_portals(&mut findings);
        self.check_derived_features(&mut findings);
        self.check_snapshot_scopes(&mut findings);
        if let Err(conflict) = self.check_subsystems() {
            findings.expect(false, Invariant::SubsystemRules, || conflict.to_string());
        }
        if findings.0.is_empty() { Ok(()) } else { Err(findings.0) }
    }

    fn check_hosts(&self, findings: &mut Findings) {
        for host in self.all_hosts() {
            findings.expect(self.target(&host.target).is_some(), Invariant::HostHasTarget, || {
                format!("host {} of target {}", host.initiator, host.target)
            });
        }
    }

    /// Checks the invariants of host groups. A group may list an LU that no longer exists, because an older version of
    /// LUS can remove the LU while the group is empty.
    fn check_groups(&self, findings: &mut Findings) {
        for group in self.all_groups() {
            findings.expect(self.target(&group.target).is_some(), Invariant::GroupHasTarget, || {
                format!("host group {} of target {}", group.name, group.target)
            });
        }
        let required = self.meta().required_features.contains(HOST_PORTALS);
        findings.expect(required || !self.binds_portals(), Invariant::PortalsAreRequired, || {
            "hosts are bound to portals".to_owned()
        });
        let mut given: HashMap<(&Iqn, &Iqn), Vec<GroupLun>> = HashMap::new();
        for mapping in self.all_luns().filter(|mapping| mapping.group.is_some()) {
            let Some(host) = &mapping.host else { continue };
            let it = GroupLun { lun: mapping.lun, lu: mapping.lu, read_only: mapping.read_only };
            let in_group = self.host(&mapping.target, host).is_some_and(|host| host.group == mapping.group);
            findings.expect(in_group, Invariant::HostHasLunsOfGroup, || {
                format!("LUN {} of host {host} in target {}", mapping.lun, mapping.target)
            });
            given.entry((&mapping.target, host)).or_default().push(it);
        }
        for host in self.all_hosts() {
            let Some(name) = &host.group else { continue };
            let what = || format!("host {} of target {}", host.initiator, host.target);
            let group = self.group(&host.target, name);
            findings.expect(group.is_some(), Invariant::HostHasGroup, what);
            let luns = group.into_iter().flat_map(|group| &group.luns);
            let luns = luns.filter(|it| self.lu(&it.lu).is_some()).copied();
            let given = given.get(&(&host.target, &host.initiator)).cloned().unwrap_or_default();
            findings.expect(luns.eq(given), Invariant::HostHasLunsOfGroup, what);
        }
    }

    fn check_luns(&self, findings: &mut Findings) {
        for mapping in self.all_luns() {
            let what = || format!("LUN {} of target {}", mapping.lun, mapping.target);
            findings.expect(self.target(&mapping.target).is_some(), Invariant::LunHasTarget, what);
            findings.expect(self.lu(&mapping.lu).is_some(), Invariant::LunHasLu, what);
            if let Some(host) = &mapping.host {
                let key = HostKey { target: mapping.target.clone(), initiator: host.clone() };
                findings.expect(self.hosts.get(&key).is_some(), Invariant::LunHasHost, what);
            }
        }
    }

    /// Checks that no host sees two LUs under one LUN of a target, or one LU under two LUNs. The keys already make LUNs
    /// unique within one scope (target-wide or per host), so number conflicts can only arise between scopes.
    fn check_views(&self, findings: &mut Findings) {
        let mut common_by_number: HashMap<(&Iqn, Lun), LuId> = HashMap::new();
        let mut by_lu: HashMap<(&Iqn, Option<&Iqn>, LuId), Lun> = HashMap::new();
        for mapping in self.all_luns() {
            if mapping.host.is_none() {
                common_by_number.insert((&mapping.target, mapping.lun), mapping.lu);
            }
            let scope = (&mapping.target, mapping.host.as_ref(), mapping.lu);
            findings.expect(by_lu.insert(scope, mapping.lun).is_none(), Invariant::LunOneNumberPerLu, || {
                format!("logical unit {} in target {}", mapping.lu, mapping.target)
            });
        }
        for mapping in self.all_luns() {
            let Some(host) = &mapping.host else { continue };
            let what = || format!("LUN {} of host {host} in target {}", mapping.lun, mapping.target);
            let number_free = !common_by_number.contains_key(&(&mapping.target, mapping.lun));
            findings.expect(number_free, Invariant::LunOneLuPerNumber, what);
            let unit_free = !by_lu.contains_key(&(&mapping.target, None, mapping.lu));
            findings.expect(unit_free, Invariant::LunOneNumberPerLu, what);
        }
    }

    fn check_lus(&self, findings: &mut Findings) {
        let (mut names, mut images) = (HashSet::new(), HashSet::new());
        let (mut wwns, mut serials) = (HashSet::new(), HashSet::new());
        for lu in self.lus() {
            let what = || format!("logical unit {} ({})", lu.id, lu.name());
            findings.expect(names.insert(lu.name()), Invariant::LuNameUnique, what);
            if let Backend::Rbd { image, image_id } = &lu.backend {
                let image = (image.pool(), image.namespace(), image_id);
                findings.expect(images.insert(image), Invariant::LuImageUnique, what);
            }
            for wwn in lu.assigned_wwns() {
                findings.expect(wwns.insert(wwn), Invariant::LuWwnUnique, what);
            }
            findings.expect(serials.insert(&lu.serial), Invariant::LuSerialUnique, what);
            let block_bytes = u64::from(lu.block_size.bytes());
            let size_good =
                lu.backend.size_bytes().is_none_or(|size| size > 0 && size.is_multiple_of(block_bytes));
            findings.expect(size_good, Invariant::LuSizeOfBlocks, what);
        }
    }

    fn check_placements(&self, findings: &mut Findings) {
        let known: HashSet<&DaemonId> = self.daemons().map(|daemon| &daemon.id).collect();
        for placement in self.placements() {
            let what = || format!("placement of {} on lus.{}", placement.lu, placement.owner);
            findings.expect(self.lu(&placement.lu).is_some(), Invariant::PlacementHasLu, what);
            findings.expect(known.contains(&placement.owner), Invariant::PlacementHasOwner, what);
            let pin_known = placement.pin.as_ref().is_none_or(|pin| known.contains(pin));
            findings.expect(pin_known, Invariant::PlacementHasPin, what);
            findings.expect(placement.since <= self.epoch(), Invariant::NothingFromTheFuture, what);
        }
    }

    fn check_floating_portals(&self, findings: &mut Findings) {
        let required = self.meta().required_features.contains(FLOATING_PORTALS);
        let mut tags: HashSet<_> = self.daemons().map(|daemon| daemon.portal_group_tag).collect();
        for portal in self.floating_portals() {
            let what = || format!("portal {}", portal.address);
            findings.expect(required, Invariant::FloatingPortalIsRequired, what);
            findings.expect(tags.insert(portal.portal_group_tag), Invariant::FloatingPortalTagUnique, what);
            findings.expect(portal.since <= self.epoch(), Invariant::NothingFromTheFuture, what);
        }
    }

    fn check_derived_features(&self, findings: &mut Findings) {
        let required = &self.meta().required_features;
        let mut absent: Vec<_> =
            DERIVED_FEATURES.iter().filter(|feature| !required.contains(feature.name)).collect();
        for (key, raw) in self.raw_entries() {
            if let Some(used) = absent.iter().position(|feature| (feature.is_used_by)(&key, raw)) {
                findings.expect(false, Invariant::FeatureIsRequired, || absent.remove(used).name.to_owned());
            }
        }
    }

    fn check_snapshot_scopes(&self, findings: &mut Findings) {
        let mut members = HashSet::new();
        for (group, id) in
            self.disk_groups().flat_map(|group| group.members.iter().map(move |id| (group, id)))
        {
            let (lu, what) = (self.lu(id), || format!("lu {id} in disk group {}", group.name));
            findings.expect(lu.is_some() && members.insert(id), Invariant::DiskGroupHasMembers, what);
            let is_safe = group.rollback.is_none() || lu.is_none_or(|lu| lu.released);
            findings.expect(is_safe, Invariant::RollbackReleasesMembers, what);
        }
        for schedule in self.schedules() {
            let exists = self.members_of(&schedule.scope).is_some();
            findings.expect(exists, Invariant::ScheduleHasScope, || schedule.to_string());
        }
    }

    fn check_leader(&self, findings: &mut Findings) {
        let Some(leader) = self.leader() else { return };
        let what = || leader.to_string();
        findings.expect(leader.term == self.meta().leader_term, Invariant::LeaderOfTerm, what);
        findings.expect(leader.up_from <= self.epoch(), Invariant::NothingFromTheFuture, what);
    }

    fn check_daemons(&self, findings: &mut Findings) {
        let mut tags: BTreeMap<u16, &DaemonId> = BTreeMap::new();
        let mut addresses: HashSet<&ClientAddr> = HashSet::new();
        let mut last: Option<&DaemonInstance> = None;
        for daemon in self.daemons() {
            let what = || daemon.key().to_string();
            findings.expect(last.is_none_or(|l| l.id != daemon.id), Invariant::DaemonOneInstance, what);
            let tag_owner = *tags.entry(daemon.portal_group_tag.get()).or_insert(&daemon.id);
            findings.expect(*tag_owner == daemon.id, Invariant::DaemonTagUnique, what);
            for addr in daemon.unfenced().chain(daemon.fenced.iter().map(|fenced| &fenced.addr)) {
                findings.expect(addresses.insert(addr), Invariant::DaemonAddressOnce, || {
                    format!("{} of {}", addr, daemon.key())
                });
            }
            let newest = daemon.state.down_at().unwrap_or(daemon.up_from).max(daemon.up_from);
            findings.expect(newest <= self.epoch(), Invariant::NothingFromTheFuture, what);
            last = Some(daemon);
        }
    }
}
