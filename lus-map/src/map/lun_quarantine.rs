//! Puts LUNs into [quarantine](crate::model::lun_quarantine), and decides when they are free again.

use crate::logins::Logins;
use crate::map::LusMap;
use crate::model::LunMapping;
use crate::model::lun_quarantine::{LunQuarantine, QUARANTINE_WRITER, Unmapped};
use crate::value::id::{DaemonId, Iqn, LuId, Lun};

impl LunMapping {
    /// Returns the quarantine entry that replaces this mapping when it is unmapped, and keeps its number from being
    /// reused. Returns `None` if the map has no daemons, because then no host can have seen the LUN.
    pub(crate) fn to_quarantined(&self, map: &LusMap) -> Option<Self> {
        if self.gone.is_some() {
            return Some(self.clone());
        }
        map.daemons().next().map(|_| self.to_unmapped(map, false))
    }

    /// Returns the entry that replaces this mapping, and [holds](Unmapped::held) its number.
    pub(crate) fn to_held(&self, map: &LusMap) -> Self {
        self.to_unmapped(map, true)
    }

    fn to_unmapped(&self, map: &LusMap, held: bool) -> Self {
        let was = map.lu(&self.lu).map_or_else(|| self.lu.to_string(), |lu| short(lu.name().to_string()));
        let gone = Some(Unmapped { was, since: map.epoch().next(), held });
        Self {
            min_writer: QUARANTINE_WRITER,
            gone,
            read_only: false,
            group: None,
            // Under a reused number the host may have any of several disks, so no LU may return to it unchecked.
            lu: if self.scanned.is_some() { LuId(uuid::Uuid::nil()) } else { self.lu },
            scanned: None,
            ..self.clone()
        }
    }
}

/// Truncates a name to `TEXT_BYTES_MAX` bytes, at a character boundary.
fn short(mut name: String) -> String {
    let mut end = name.len().min(crate::model::TEXT_BYTES_MAX);
    while !name.is_char_boundary(end) {
        end -= 1;
    }
    name.truncate(end);
    name
}

impl LusMap {
    /// The unmapped LUNs of `target` whose numbers are still reserved (quarantined) because hosts may have them cached.
    pub fn quarantined_luns<'a, 'k>(
        &'a self,
        target: &'k Iqn,
    ) -> impl Iterator<Item = &'a LunMapping> + use<'a, 'k> {
        self.lun_entries(target).filter(|mapping| mapping.gone.is_some())
    }

    /// The unmapped LUNs whose numbers are still reserved (quarantined), across all targets, including removed ones.
    pub fn all_quarantined_luns(&self) -> impl Iterator<Item = &LunMapping> {
        self.luns.iter().map(|(_, mapping)| &***mapping).filter(|mapping| mapping.gone.is_some())
    }

    /// The lowest LUN of `target` that is neither mapped for any host nor still reserved (quarantined) after an unmap,
    /// if there is one.
    pub fn next_lun(&self, target: &Iqn) -> Option<Lun> {
        lowest_free(target, self.lun_entries(target).map(|mapping| mapping.lun))
    }

    /// Determines from `logins` which hosts may still have the unmapped LUN `mapping` cached.
    pub fn quarantine_status(&self, mapping: &LunMapping, logins: &Logins) -> LunQuarantine {
        self.quarantine_status_in_scope(mapping, logins, mapping.host.as_ref())
    }

    /// Determines whether `host` may still have the unmapped LUN `mapping` cached. `mapping` must have been either
    /// target-wide or specific to `host`.
    pub(crate) fn quarantine_status_for(
        &self,
        mapping: &LunMapping,
        logins: &Logins,
        host: &Iqn,
    ) -> LunQuarantine {
        self.quarantine_status_in_scope(mapping, logins, Some(host))
    }

    fn quarantine_status_in_scope(
        &self,
        mapping: &LunMapping,
        logins: &Logins,
        host: Option<&Iqn>,
    ) -> LunQuarantine {
        let Some(gone) = &mapping.gone else { return LunQuarantine::Free };
        let sees = |name: &str| name.is_empty() || host.is_none_or(|one| one.as_str() == name);
        let know = logins
            .for_target(&mapping.target)
            .filter(|login| (gone.held || login.since < gone.since) && sees(&login.initiator));
        let mut hosts: Vec<String> = know.map(|login| login.initiator.clone()).collect();
        hosts.dedup();
        if !hosts.is_empty() {
            return LunQuarantine::Hosts(hosts);
        }
        let up = self.daemons().filter(|daemon| daemon.state.is_up());
        let unreported = up.filter(|daemon| logins.watermark(&daemon.key()) < Some(gone.since));
        let unreported: Vec<DaemonId> = unreported.map(|daemon| daemon.id.clone()).collect();
        if unreported.is_empty() { LunQuarantine::Free } else { LunQuarantine::Unreported(unreported) }
    }
}

/// Returns the lowest LUN that is not in `taken`, which must be sorted and may contain duplicates.
pub(crate) fn lowest_free(target: &Iqn, taken: impl Iterator<Item = Lun>) -> Option<Lun> {
    // Namespace IDs start at 1.
    let mut free = u16::from(target.is_nqn());
    for lun in taken {
        if lun.number() == free {
            free += 1;
        } else if lun.number() > free {
            break;
        }
    }
    Lun::new(free)
}
