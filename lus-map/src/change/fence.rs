//! Map changes that record fencing: a RADOS client, possibly not a daemon's, was blocklisted, or was blocklisted again
//! after its blocklist entry disappeared. A client outside LUS is only asked for the lock, which is recorded too.

use std::collections::BTreeSet;

use super::daemon::{current, trim_fenced};
use crate::change::{Change, Draft, Refusal, truncate};
use crate::increment::{Increment, Origin};
use crate::map::LusMap;
use crate::map::events::{STORED_FENCE_PREFIX, STORED_LOCK_PREFIX};
use crate::model::Fenced;
use crate::model::key::InstanceKey;
use crate::value::id::{ClientAddr, LuId};

/// Adds a history entry saying that a RADOS client was blocklisted, and why. Only the map's epoch changes.
///
/// # Errors
/// Never fails. The `Result` with [`Refusal`] is the common signature of change functions.
pub fn note(map: &LusMap, origin: &Origin, addr: &ClientAddr, reason: &str) -> Result<Change, Refusal> {
    let why = format!("{STORED_FENCE_PREFIX}{addr}: {reason}");
    Ok(history_entry(map, origin, why, format!("recorded that {addr} is fenced")))
}

/// Adds a history entry saying how the owner of `lu` got the image's lock. Only the map's epoch changes.
///
/// # Errors
/// Never fails.
pub fn note_lock(map: &LusMap, origin: &Origin, lu: &LuId, reason: &str) -> Result<Change, Refusal> {
    Ok(history_entry(map, origin, format!("{STORED_LOCK_PREFIX}{lu}: {reason}"), reason.to_owned()))
}

fn history_entry(map: &LusMap, origin: &Origin, mut why: String, message: String) -> Change {
    truncate(&mut why);
    let mut origin = origin.clone();
    truncate(&mut origin.who);
    Change::Make {
        increment: Increment { epoch: map.epoch().next(), why, origin, changes: Vec::new() },
        message,
    }
}

/// Records that the daemon instance `by` fenced (blocklisted) a RADOS client for `reason`. The fence is stored in the
/// map entry of the client's daemon, or in that of `by` if the client belongs to no daemon. Recording the same fence
/// again is a no-op.
///
/// # Errors
/// [`Refusal::Superseded`] if `by` is no longer in the map and the client belongs to no daemon.
pub fn record(
    map: &LusMap,
    origin: &Origin,
    fenced: &Fenced,
    by: &InstanceKey,
    reason: &str,
) -> Result<Change, Refusal> {
    let addr = &fenced.addr;
    let message = format!("recorded that {addr} is fenced");
    if map.fenced_at(addr).is_some() {
        return Ok(Change::Already { message });
    }
    let mut draft = Draft::new(map, origin);
    let holder = map.daemons().find(|daemon| daemon.unfenced().any(|known| known == addr));
    let mut instance = match holder {
        Some(holder) => holder.clone(),
        None => current(map, &by.id, by.up_from)?.clone(),
    };
    instance.mark_fenced(std::slice::from_ref(addr), fenced.osd_epoch);
    if holder.is_none() {
        instance.fenced.push(fenced.clone());
        trim_fenced(&mut instance.fenced);
    }
    draft.put(&instance);
    draft.finish(format!("{STORED_FENCE_PREFIX}{addr}: {reason}"), message)
}

/// Records that the fenced clients `addrs` had disappeared from the OSD blocklist, and were blocklisted again at
/// `osd_epoch`.
///
/// # Errors
/// [`Refusal::TooOld`].
pub fn reinstate(
    map: &LusMap,
    origin: &Origin,
    addrs: &[ClientAddr],
    osd_epoch: u64,
) -> Result<Change, Refusal> {
    let back: BTreeSet<&ClientAddr> = addrs.iter().collect();
    let is_back = |fenced: &Fenced| fenced.osd_epoch < osd_epoch && back.contains(&fenced.addr);
    let mut draft = Draft::new(map, origin);
    let mut count = 0;
    for daemon in map.daemons().filter(|daemon| daemon.fenced.iter().any(is_back)) {
        let mut instance = daemon.clone();
        for fenced in instance.fenced.iter_mut().filter(|fenced| is_back(fenced)) {
            fenced.osd_epoch = osd_epoch;
            count += 1;
        }
        draft.put(&instance);
    }
    let message = format!("{count} fences restored");
    if count == 0 {
        return Ok(Change::Already { message });
    }
    draft.finish(format!("{message}: they were missing from the blocklist"), message)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::events::{EventKind, Subject, events};
    use crate::testing::{START, addr, map_of, origin, start, then, without};
    use crate::value::id::Epoch;

    fn apply_change(map: &LusMap, change: Change) -> Option<(LusMap, Vec<(Subject, String)>)> {
        let Change::Make { increment, .. } = change else { return None };
        let logged = events([&increment]).unwrap();
        assert!(logged.iter().all(|event| event.kind == EventKind::Fence), "{logged:?}");
        let logged = logged.into_iter().map(|event| (event.subject, event.reason)).collect();
        Some((map.apply(&increment).unwrap(), logged))
    }

    #[test]
    fn fence_of_a_daemons_or_a_foreign_rados_client_is_recorded_and_a_repeat_changes_nothing() {
        let map = map_of(&["a", "b"]);
        let origin = origin(Epoch(9), START);
        let me = start(&map, "a");
        for client in [addr("b"), "10.9.9.9:0/7".parse().unwrap()] {
            let fenced = Fenced { addr: client.clone(), osd_epoch: 5 };
            let record_fence = |map: &LusMap| record(map, &origin, &fenced, &me, "does not let go").unwrap();
            let (after, logged) = apply_change(&map, record_fence(&map)).unwrap();
            assert_eq!(logged, [(Subject::Client(client.clone()), "does not let go".to_owned())]);
            assert_eq!(after.fenced_at(&client), Some(5));
            assert!(!after.daemons().any(|daemon| daemon.unfenced().any(|known| *known == client)));
            assert!(apply_change(&after, record_fence(&after)).is_none(), "a repeated fence changes nothing");
        }
    }

    #[test]
    fn blocklisting_a_fenced_client_again_records_the_newer_osd_epoch() {
        let map = crate::testing::led_by(&map_of(&["a", "b"]), "a");
        let client = addr("b");
        let map = without(&map, "b");
        let map = then(&map, 0, |map, origin| {
            crate::change::daemon::fenced(map, origin, std::slice::from_ref(&client), 5)
        });
        let origin = origin(Epoch(99), START);
        let reinstate_fence =
            |map: &LusMap| reinstate(map, &origin, std::slice::from_ref(&client), 8).unwrap();
        let (after, logged) = apply_change(&map, reinstate_fence(&map)).unwrap();
        assert_eq!(after.fenced_at(&client), Some(8));
        assert!(logged[0].1.contains("restored"), "{logged:?}");
        assert!(apply_change(&after, reinstate_fence(&after)).is_none());
    }
}
