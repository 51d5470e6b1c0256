//! Tells the scratch disks of `lus host test` from the configuration.

use std::collections::BTreeSet;

use super::host_test::{IMAGE_DIGITS, IMAGE_PREFIX};
use crate::change::{self, Change};
use crate::increment::Origin;
use crate::map::LusMap;
use crate::map::key::Key;
use crate::model::schedule::SnapshotScope;
use crate::model::{Backend, Lu};

impl LusMap {
    /// Returns true if `lu` has a name that `lus host test` generates, and has not been put to another use: at most one
    /// host or host group has it, and it has no disk group or schedule.
    pub fn is_scratch_disk(&self, lu: &Lu) -> bool {
        let Backend::Rbd { image, .. } = &lu.backend else { return false };
        let is_random =
            |digits: &str| digits.len() == IMAGE_DIGITS && digits.bytes().all(|it| it.is_ascii_hexdigit());
        if !image.image().strip_prefix(IMAGE_PREFIX).is_some_and(is_random) {
            return false;
        }
        let mappings = || self.all_luns().filter(|it| it.lu == lu.id);
        let users: BTreeSet<_> =
            mappings().map(|it| (&it.target, it.group.as_ref().ok_or(&it.host))).collect();
        users.len() <= 1
            && mappings().all(|it| it.host.is_some())
            && self.disk_groups().all(|it| !it.members.contains(&lu.id))
            && self.schedules().all(|it| it.scope != SnapshotScope::Lu(lu.id))
    }

    /// Returns this epoch without its scratch disks and their LUNs, for a backup or an export. A disk that could not be
    /// removed, as during a migration, stays.
    #[must_use]
    pub fn without_scratch_disks(&self) -> Self {
        let origin = Origin::new(uuid::Uuid::nil(), self.modified(), "");
        let mut map = self.clone();
        for lu in self.lus().filter(|lu| self.is_scratch_disk(lu)) {
            let Ok(Change::Make { increment, .. }) = change::lu::remove(&map, &origin, &lu.name(), true)
            else {
                continue;
            };
            for change in increment.changes {
                // The quarantine of a LUN would name an epoch that does not exist yet.
                let new = change.new.as_deref().filter(|_| !matches!(change.key, Key::Lun(_)));
                map.set(&change.key, new).expect("a change writes only entries that decode");
            }
        }
        map
    }
}
