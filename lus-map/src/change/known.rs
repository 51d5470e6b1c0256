//! Changes to the LUN quarantine, which reserves unmapped LUN numbers while hosts may have them cached. Frees the
//! numbers that no host has cached any more, and reserves those that an older version of LUS unmapped.

use super::{Change, Draft, Refusal};
use crate::increment::{CHANGES_MAX, Origin};
use crate::logins::Logins;
use crate::map::LusMap;
use crate::map::key::Key;
use crate::model::LunMapping;
use crate::model::lun_quarantine::LunQuarantine;

/// Frees the reserved (quarantined) LUN numbers that, according to `logins`, no host has cached any more. Frees as many
/// as fit into one map change.
///
/// # Errors
/// [`Refusal::TooOld`].
pub fn release(map: &LusMap, origin: &Origin, logins: &Logins) -> Result<Change, Refusal> {
    let mut draft = Draft::new(map, origin);
    let free = map.all_quarantined_luns().filter(|mapping| {
        !mapping.is_held() && map.quarantine_status(mapping, logins) == LunQuarantine::Free
    });
    free.take(CHANGES_MAX).for_each(|mapping| draft.purge_lun(mapping.key()));
    let what = numbers(draft.len());
    draft.finish(format!("lun release of {what}"), format!("released {what} that no host has cached"))
}

/// Reserves (quarantines) the numbers of the unmapped LUNs in `taken`, which hosts may still have cached. Needed
/// because older versions of LUS unmap without reserving the number.
///
/// # Errors
/// [`Refusal::TooOld`].
pub fn keep(map: &LusMap, origin: &Origin, taken: &[LunMapping]) -> Result<Change, Refusal> {
    let mut draft = Draft::new(map, origin);
    let empty = taken.iter().filter(|mapping| map.luns.get(&mapping.key()).is_none());
    empty
        .take(CHANGES_MAX)
        .filter_map(|mapping| mapping.to_quarantined(map))
        .for_each(|mapping| draft.put(&mapping));
    let what = numbers(draft.len());
    draft.finish(format!("lun keep of {what}"), format!("reserved {what} that hosts may have cached"))
}

fn numbers(count: usize) -> String {
    if count == 1 { "1 LUN".to_owned() } else { format!("{count} LUNs") }
}

/// Stores `mapping`, and removes the quarantine entries that reserved its LUN number for the same hosts. The caller has
/// checked that the number is free for those hosts.
pub(super) fn replace(draft: &mut Draft<'_>, map: &LusMap, mapping: &LunMapping) {
    // A mapping for a single host overwrites only that host's entry. A reservation that applies to all hosts stays.
    if mapping.host.is_none() {
        let known = map.quarantined_luns(&mapping.target).filter(|known| known.lun == mapping.lun);
        known.for_each(|known| draft.purge_lun(known.key()));
    }
    draft.put(mapping);
    debug_assert!(
        map.luns.get(&mapping.key()).is_none_or(|known| known.gone.is_some()),
        "{}",
        Key::Lun(mapping.key())
    );
}
