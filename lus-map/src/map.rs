//! The complete map at one epoch, shared as `Arc<LusMap>`. The submodules encode and query it, and the logins,
//! sessions and snapshots that are stored beside it.

pub(crate) mod apply;
pub mod begun_luns;
pub(crate) mod check;
mod crash;
pub(crate) mod diff;
mod disk_group;
pub(crate) mod dump;
pub mod ended_luns;
pub mod events;
pub(crate) mod features;
pub mod increment;
pub(crate) mod key;
pub(crate) mod location;
pub mod logins;
pub(crate) mod lun_quarantine;
pub(crate) mod nvme;
pub mod operation;
pub(crate) mod placement;
mod portal;
mod schedule;
pub mod sessions;
pub mod snapshot_hold;
pub mod snapshot_set;
pub(crate) mod table;
pub(crate) mod wire;

use crate::model::crash::CrashState;
use crate::model::disk_group::DiskGroup;
use crate::model::flag::Flag;
use crate::model::portal::{FloatingPortal, PortalKey};
use crate::model::schedule::{Schedule, ScheduleKey};
use std::sync::Arc;

use serde::ser::{Serialize, SerializeStruct, Serializer};
use uuid::Uuid;

use crate::map::key::Key;
use crate::map::table::Table;
use crate::map::wire::{Corrupt, ENTITY_BYTES_MAX, Entity, LoadError, Stored, stored};
use crate::model::key::{GroupKey, HostKey, InstanceKey, LunKey};
use crate::model::{
    DaemonInstance, Host, HostGroup, Leader, Lu, LunMapping, Meta, Placement, Target, WRITER,
};
use crate::value::id::{DaemonId, Epoch, GroupName, Iqn, LuId, LuName, Lun};
use crate::value::time::Timestamp;

/// The cluster's state at one epoch. The map is immutable: [`apply`](LusMap::apply) returns the next one, which shares
/// all unchanged data with this one.
#[derive(Debug, Clone)]
pub struct LusMap {
    pub(crate) epoch: Epoch,
    pub(crate) modified: Timestamp,
    pub(crate) meta: Arc<Stored<Meta>>,
    pub(crate) daemons: Table<InstanceKey, Stored<DaemonInstance>>,
    pub(crate) targets: Table<Iqn, Stored<Target>>,
    pub(crate) hosts: Table<HostKey, Stored<Host>>,
    pub(crate) groups: Table<GroupKey, Stored<HostGroup>>,
    pub(crate) luns: Table<LunKey, Stored<LunMapping>>,
    pub(crate) lus: Table<LuId, Stored<Lu>>,
    pub(crate) placements: Table<LuId, Stored<Placement>>,
    pub(crate) portals: Table<PortalKey, Stored<FloatingPortal>>,
    pub(crate) schedules: Table<ScheduleKey, Stored<Schedule>>,
    pub(crate) disk_groups: Table<GroupName, Stored<DiskGroup>>,
    pub(crate) leader: Option<Arc<Stored<Leader>>>,
    pub(crate) crashes: Option<Arc<Stored<CrashState>>>,
    /// The stored bytes of map entries whose kind only a newer version of LUS knows.
    pub(crate) others: Table<Arc<str>, Vec<u8>>,
}

impl LusMap {
    /// Decodes the map of `epoch` from its omap entries, which must not include increments. `modified` is the timestamp
    /// of the increment that produced `epoch`.
    ///
    /// # Errors
    /// [`LoadError::Corrupt`] for the first bad key; [`LoadError::UnknownFeatures`] if the map requires features that
    /// this version lacks.
    pub fn decode<'a>(
        epoch: Epoch,
        modified: Timestamp,
        entries: impl IntoIterator<Item = (&'a str, &'a [u8])>,
    ) -> Result<Self, LoadError> {
        let mut meta = None;
        let mut rest = Vec::new();
        for (text, raw) in entries {
            match text.parse::<Key>().map_err(Corrupt::from)? {
                Key::Meta => meta = Some(stored(&Key::Meta, raw)?),
                key => rest.push((key, raw)),
            }
        }
        let mut map = Self::bare(epoch, modified, Arc::new(meta.ok_or(Corrupt::MissingMeta)?));
        map.require_features()?;
        for (key, raw) in rest {
            map.set(&key, Some(raw))?;
        }
        Ok(map)
    }

    /// Creates a map that contains only `meta`.
    pub(crate) fn bare(epoch: Epoch, modified: Timestamp, meta: Arc<Stored<Meta>>) -> Self {
        Self {
            epoch,
            modified,
            meta,
            daemons: Table::default(),
            targets: Table::default(),
            hosts: Table::default(),
            groups: Table::default(),
            luns: Table::default(),
            lus: Table::default(),
            placements: Table::default(),
            portals: Table::default(),
            schedules: Table::default(),
            disk_groups: Table::default(),
            leader: None,
            crashes: None,
            others: Table::default(),
        }
    }

    pub(crate) fn require_features(&self) -> Result<(), LoadError> {
        match self.meta.unknown_features() {
            unknown if unknown.is_empty() => Ok(()),
            unknown => Err(LoadError::UnknownFeatures(unknown)),
        }
    }

    /// The map's epoch.
    pub fn epoch(&self) -> Epoch {
        self.epoch
    }

    /// The timestamp of the change that produced this epoch.
    pub fn modified(&self) -> Timestamp {
        self.modified
    }

    /// The map-wide metadata.
    pub fn meta(&self) -> &Meta {
        &self.meta
    }

    /// Whether a flag is set.
    pub fn is_set(&self, flag: Flag) -> bool {
        self.meta.flags.contains(flag.as_str())
    }

    /// The Ceph cluster that the map belongs to.
    pub fn fsid(&self) -> Uuid {
        self.meta.fsid
    }

    /// The daemon that most recently became the cluster's leader, unless it resigned. That daemon may no longer be up.
    pub fn leader(&self) -> Option<&Leader> {
        self.leader.as_ref().map(|leader| &***leader)
    }

    /// All daemon instances (an instance is one run of a daemon), sorted by daemon ID.
    pub fn daemons(&self) -> impl Iterator<Item = &DaemonInstance> {
        self.daemons.iter().map(|(_, daemon)| &***daemon)
    }

    /// The latest instance (run) of daemon `id`.
    pub fn daemon(&self, id: &DaemonId) -> Option<&DaemonInstance> {
        self.instances(id).last()
    }

    /// The instances (runs) of daemon `id`, oldest first. Normally at most one, because a starting daemon removes its
    /// older instances from the map.
    pub fn instances<'a, 'k>(
        &'a self,
        id: &'k DaemonId,
    ) -> impl Iterator<Item = &'a DaemonInstance> + use<'a, 'k> {
        self.daemons
            .iter_from(move |key| key.id < *id)
            .take_while(move |(key, _)| key.id == *id)
            .map(|(_, daemon)| &***daemon)
    }

    /// The instance (run) of daemon `id` that registered in the map at epoch `up_from`. `None` means that the instance
    /// was superseded or removed, and must stop running.
    pub fn instance(&self, id: &DaemonId, up_from: Epoch) -> Option<&DaemonInstance> {
        self.daemons.get(&InstanceKey { id: id.clone(), up_from }).map(|daemon| &***daemon)
    }

    /// All targets, sorted by name.
    pub fn targets(&self) -> impl Iterator<Item = &Target> {
        self.targets.iter().map(|(_, target)| &***target)
    }

    /// Looks up a target by name.
    pub fn target(&self, iqn: &Iqn) -> Option<&Target> {
        self.targets.get(iqn).map(|target| &***target)
    }

    /// The hosts of all targets.
    pub fn all_hosts(&self) -> impl Iterator<Item = &Host> {
        self.hosts.iter().map(|(_, host)| &***host)
    }

    /// The hosts of `target`.
    pub fn hosts<'a, 'k>(&'a self, target: &'k Iqn) -> impl Iterator<Item = &'a Host> + use<'a, 'k> {
        self.hosts
            .iter_from(move |key| key.target < *target)
            .take_while(move |(key, _)| key.target == *target)
            .map(|(_, host)| &***host)
    }

    /// Looks up a host of `target`.
    pub fn host(&self, target: &Iqn, initiator: &Iqn) -> Option<&Host> {
        let key = HostKey { target: target.clone(), initiator: initiator.clone() };
        self.hosts.get(&key).map(|host| &***host)
    }

    /// The host groups of all targets.
    pub fn all_groups(&self) -> impl Iterator<Item = &HostGroup> {
        self.groups.iter().map(|(_, group)| &***group)
    }

    /// The host groups of `target`.
    pub fn groups<'a, 'k>(&'a self, target: &'k Iqn) -> impl Iterator<Item = &'a HostGroup> + use<'a, 'k> {
        self.groups
            .iter_from(move |key| key.target < *target)
            .take_while(move |(key, _)| key.target == *target)
            .map(|(_, group)| &***group)
    }

    /// Looks up a host group of `target`.
    pub fn group(&self, target: &Iqn, name: &GroupName) -> Option<&HostGroup> {
        let key = GroupKey { target: target.clone(), name: name.clone() };
        self.groups.get(&key).map(|group| &***group)
    }

    /// The members of a host group.
    pub fn members<'a, 'k>(
        &'a self,
        target: &'k Iqn,
        name: &'k GroupName,
    ) -> impl Iterator<Item = &'a Host> + use<'a, 'k> {
        self.hosts(target).filter(move |host| host.group.as_ref() == Some(name))
    }

    /// The LUN mappings of all targets, excluding unmapped LUNs whose number is still reserved (quarantined).
    pub fn all_luns(&self) -> impl Iterator<Item = &LunMapping> {
        self.luns.iter().map(|(_, mapping)| &***mapping).filter(|mapping| mapping.gone.is_none())
    }

    /// The LUN mappings of `target`, both target-wide and per host, sorted by LUN. Excludes unmapped LUNs whose number
    /// is still reserved (quarantined).
    pub fn luns<'a, 'k>(&'a self, target: &'k Iqn) -> impl Iterator<Item = &'a LunMapping> + use<'a, 'k> {
        self.lun_entries(target).filter(|mapping| mapping.gone.is_none())
    }

    /// All LUN entries of `target`, sorted by LUN, including unmapped LUNs whose number is still reserved
    /// (quarantined).
    pub(crate) fn lun_entries<'a, 'k>(
        &'a self,
        target: &'k Iqn,
    ) -> impl Iterator<Item = &'a LunMapping> + use<'a, 'k> {
        self.luns
            .iter_from(move |key| key.target < *target)
            .take_while(move |(key, _)| key.target == *target)
            .map(|(_, mapping)| &***mapping)
    }

    /// The LUNs of `target` that are visible to `initiator`, sorted by LUN: the target-wide ones and those mapped to
    /// this initiator. Use [`admits`](Self::admits) to check whether the initiator may log in.
    pub fn view<'a, 'k>(
        &'a self,
        target: &'k Iqn,
        initiator: &'k Iqn,
    ) -> impl Iterator<Item = (Lun, &'a Lu)> + use<'a, 'k> {
        self.luns(target)
            .filter(move |mapping| mapping.host.as_ref().is_none_or(|host| host == initiator))
            .filter_map(|mapping| Some((mapping.lun, self.lu(&mapping.lu)?)))
    }

    /// Whether `initiator` may log in to `target`: the target admits all initiators, or lists this one as a host.
    pub fn admits(&self, target: &Iqn, initiator: &Iqn) -> bool {
        self.target(target).is_some_and(|t| t.open || self.host(target, initiator).is_some())
    }

    /// All LUs, sorted by ID.
    pub fn lus(&self) -> impl Iterator<Item = &Lu> {
        self.lus.iter().map(|(_, lu)| &***lu)
    }

    /// Looks up an LU by ID.
    pub fn lu(&self, id: &LuId) -> Option<&Lu> {
        self.lus.get(id).map(|lu| &***lu)
    }

    /// Looks up an LU by its current name, falling back to former names. This is a linear scan.
    ///
    /// The map does not know the images that are no LUs. Before a command accepts a former name from a user, it must
    /// check that no such image has the name.
    pub fn lu_named(&self, name: &LuName) -> Option<&Lu> {
        self.lu_by_current_name(name).or_else(|| {
            // Several LUs share a former name only if an earlier release has renamed them. It means none of them.
            let mut renamed = self.lus().filter(|lu| lu.former_names.contains(name));
            renamed.next().filter(|_| renamed.next().is_none())
        })
    }

    /// Looks up an LU by its current name only.
    pub fn lu_by_current_name(&self, name: &LuName) -> Option<&Lu> {
        self.lus().find(|lu| lu.backend.is_named(name))
    }

    /// All placements (assignments of an LU to a daemon), sorted by LU ID.
    pub fn placements(&self) -> impl Iterator<Item = &Placement> {
        self.placements.iter().map(|(_, placement)| &***placement)
    }

    /// The assignment of an LU to a daemon, or `None` if no daemon has been available for the LU.
    pub fn placement(&self, lu: &LuId) -> Option<&Placement> {
        self.placements.get(lu).map(|placement| &***placement)
    }

    /// Number of entries in the map, including those of kinds that this version does not know.
    pub fn entities(&self) -> usize {
        1 + self.daemons.len()
            + self.targets.len()
            + self.hosts.len()
            + self.groups.len()
            + self.luns.len()
            + self.lus.len()
            + self.placements.len()
            + self.portals.len()
            + self.schedules.len()
            + self.disk_groups.len()
            + usize::from(self.leader.is_some())
            + usize::from(self.crashes.is_some())
            + self.others.len()
    }

    /// All keys of the map with their stored bytes, grouped by entity kind and sorted within each kind.
    pub fn raw_entries(&self) -> impl Iterator<Item = (Key, &[u8])> {
        fn of<'a, K: Ord + Clone + 'a, T: 'a>(
            table: &'a Table<K, Stored<T>>,
            key: fn(K) -> Key,
        ) -> impl Iterator<Item = (Key, &'a [u8])> {
            table.iter().map(move |(k, entity)| (key(k.clone()), entity.raw()))
        }
        std::iter::once((Key::Meta, self.meta.raw()))
            .chain(of(&self.daemons, Key::Daemon))
            .chain(of(&self.targets, Key::Target))
            .chain(of(&self.hosts, Key::Host))
            .chain(of(&self.luns, Key::Lun))
            .chain(of(&self.lus, Key::Lu))
            .chain(of(&self.placements, Key::Placement))
            .chain(self.leader.iter().map(|leader| (Key::Leader, leader.raw())))
            .chain(of(&self.groups, Key::Group))
            .chain(of(&self.portals, Key::Portal))
            .chain(of(&self.schedules, Key::Schedule))
            .chain(of(&self.disk_groups, Key::DiskGroup))
            .chain(self.crashes.iter().map(|state| (Key::Suspensions, state.raw())))
            .chain(self.others.iter().map(|(k, raw)| (Key::Other(k.clone()), raw.as_slice())))
    }

    /// The bytes under `key`, exactly as stored.
    pub fn raw(&self, key: &Key) -> Option<&[u8]> {
        match key {
            Key::Meta => Some(self.meta.raw()),
            Key::Daemon(key) => self.daemons.get(key).map(|entity| entity.raw()),
            Key::Target(key) => self.targets.get(key).map(|entity| entity.raw()),
            Key::Host(key) => self.hosts.get(key).map(|entity| entity.raw()),
            Key::Lun(key) => self.luns.get(key).map(|entity| entity.raw()),
            Key::Lu(key) => self.lus.get(key).map(|entity| entity.raw()),
            Key::Placement(key) => self.placements.get(key).map(|entity| entity.raw()),
            Key::Leader => self.leader.as_ref().map(|entity| entity.raw()),
            Key::Group(key) => self.groups.get(key).map(|entity| entity.raw()),
            Key::Portal(key) => self.portals.get(key).map(|entity| entity.raw()),
            Key::Schedule(key) => self.schedules.get(key).map(|entity| entity.raw()),
            Key::DiskGroup(key) => self.disk_groups.get(key).map(|entity| entity.raw()),
            Key::Suspensions => self.crashes.as_ref().map(|entity| entity.raw()),
            Key::Other(key) => self.others.get(key).map(|raw| raw.as_slice()),
        }
    }

    /// The writer level (map format version) that a program must support to change `key`: the higher of the entry's
    /// `min_writer` and the whole map's.
    pub fn min_writer(&self, key: &Key) -> u32 {
        let of_entity = match key {
            Key::Meta => 0,
            Key::Daemon(key) => self.daemons.get(key).map_or(0, |entity| entity.min_writer),
            Key::Target(key) => self.targets.get(key).map_or(0, |entity| entity.min_writer),
            Key::Host(key) => self.hosts.get(key).map_or(0, |entity| entity.min_writer),
            Key::Lun(key) => self.luns.get(key).map_or(0, |entity| entity.min_writer),
            Key::Lu(key) => self.lus.get(key).map_or(0, |entity| entity.min_writer),
            Key::Placement(key) => self.placements.get(key).map_or(0, |entity| entity.min_writer),
            Key::Leader => self.leader.as_ref().map_or(0, |entity| entity.min_writer),
            Key::Group(key) => self.groups.get(key).map_or(0, |entity| entity.min_writer),
            Key::Portal(key) => self.portals.get(key).map_or(0, |entity| entity.min_writer),
            Key::Schedule(key) => self.schedules.get(key).map_or(0, |entity| entity.min_writer),
            Key::DiskGroup(key) => self.disk_groups.get(key).map_or(0, |entity| entity.min_writer),
            Key::Suspensions => self.crashes.as_ref().map_or(0, |entity| entity.min_writer),
            // A key of an unknown kind was written by a newer version of LUS, so only a newer version may change it.
            Key::Other(_) => WRITER + 1,
        };
        of_entity.max(self.meta.min_writer)
    }

    /// Stores `raw` under `key`, or removes the key if `raw` is `None`.
    pub(crate) fn set(&mut self, key: &Key, raw: Option<&[u8]>) -> Result<(), Corrupt> {
        match key {
            Key::Meta => self.meta = Arc::new(stored(key, raw.ok_or(Corrupt::MissingMeta)?)?),
            Key::Daemon(k) => put(&mut self.daemons, key, k, raw)?,
            Key::Target(k) => put(&mut self.targets, key, k, raw)?,
            Key::Host(k) => put(&mut self.hosts, key, k, raw)?,
            Key::Lun(k) => put(&mut self.luns, key, k, raw)?,
            Key::Lu(k) => put(&mut self.lus, key, k, raw)?,
            Key::Placement(k) => put(&mut self.placements, key, k, raw)?,
            Key::Leader => self.leader = raw.map(|raw| stored(key, raw)).transpose()?.map(Arc::new),
            Key::Group(k) => put(&mut self.groups, key, k, raw)?,
            Key::Portal(k) => put(&mut self.portals, key, k, raw)?,
            Key::Schedule(k) => put(&mut self.schedules, key, k, raw)?,
            Key::DiskGroup(k) => put(&mut self.disk_groups, key, k, raw)?,
            Key::Suspensions => self.crashes = raw.map(|raw| stored(key, raw)).transpose()?.map(Arc::new),
            Key::Other(k) => match raw {
                Some(raw) if raw.len() > ENTITY_BYTES_MAX => {
                    let why = format!("{} bytes exceed the limit of {ENTITY_BYTES_MAX}", raw.len());
                    return Err(Corrupt::Undecodable { key: key.to_string(), why });
                }
                Some(raw) => drop(self.others.insert(k.clone(), Arc::new(raw.to_vec()))),
                None => drop(self.others.remove(k)),
            },
        }
        Ok(())
    }
}

fn put<K: Ord + Clone, T: Entity>(
    table: &mut Table<K, Stored<T>>,
    key: &Key,
    k: &K,
    raw: Option<&[u8]>,
) -> Result<(), Corrupt> {
    match raw {
        Some(raw) => drop(table.insert(k.clone(), Arc::new(stored(key, raw)?))),
        None => drop(table.remove(k)),
    }
    Ok(())
}

/// Two maps are equal if their epochs, modification times and all stored bytes match.
impl PartialEq for LusMap {
    fn eq(&self, other: &Self) -> bool {
        self.epoch == other.epoch
            && self.modified == other.modified
            && self.entities() == other.entities()
            && self.raw_entries().eq(other.raw_entries())
    }
}

impl Eq for LusMap {}

/// Serializes the values of a table as a JSON array.
struct Values<'a, K, V>(&'a Table<K, V>);

impl<K: Ord + Clone, V: Serialize> Serialize for Values<'_, K, V> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_seq(self.0.iter().map(|(_, value)| &**value))
    }
}

/// Serializes the items of an iterator as a JSON array.
struct Each<F>(F);

impl<F: Fn() -> I, I: Iterator<Item: Serialize>> Serialize for Each<F> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_seq((self.0)())
    }
}

/// JSON output for `-f json`: the map-wide fields, then one array per entity kind.
impl Serialize for LusMap {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let mut view = serializer.serialize_struct("LusMap", 21)?;
        view.serialize_field("epoch", &self.epoch)?;
        view.serialize_field("fsid", &self.meta.fsid)?;
        view.serialize_field("created", &self.meta.created)?;
        view.serialize_field("modified", &self.modified)?;
        view.serialize_field("min_writer", &self.meta.min_writer)?;
        view.serialize_field("required_features", &self.meta.required_features)?;
        view.serialize_field("leader_term", &self.meta.leader_term)?;
        view.serialize_field("raft_incarnation", &self.meta.raft_incarnation)?;
        view.serialize_field("flags", &self.meta.flags)?;
        view.serialize_field("leader", &self.leader())?;
        view.serialize_field("daemons", &Values(&self.daemons))?;
        view.serialize_field("targets", &Values(&self.targets))?;
        view.serialize_field("hosts", &Values(&self.hosts))?;
        view.serialize_field("luns", &Each(|| self.all_luns()))?;
        view.serialize_field("lus", &Values(&self.lus))?;
        view.serialize_field("placements", &Values(&self.placements))?;
        view.serialize_field("known_luns", &Each(|| self.all_quarantined_luns()))?;
        view.serialize_field("host_groups", &Values(&self.groups))?;
        view.serialize_field("floating_portals", &Values(&self.portals))?;
        view.serialize_field("disk_groups", &Values(&self.disk_groups))?;
        view.serialize_field("schedules", &Values(&self.schedules))?;
        if !self.meta.pool_locations.is_empty() {
            view.serialize_field("pool_locations", &self.meta.pool_locations)?;
        }
        view.end()
    }
}
