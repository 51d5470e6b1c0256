//! Health checks for the LUs' images: their locks, their pools and their mirroring.

use crate::advice::printable;
use crate::command;
use crate::health::code::Code;
use crate::health::{
    CopyLag, Detail, HealthCheck, LuStatus, MissingCopy, Observations, Resync, SERVE_GRACE, Startup, Subject,
};
use crate::map::LusMap;
use crate::value::id::{LuId, LuName};
use crate::value::time::Timestamp;

/// Builds the health check for `code`, with one line for each LU for which `describe` returns a message.
fn per_lu(
    code: Code,
    map: &LusMap,
    seen: &Observations,
    describe: impl Fn(&LuName, &LuStatus) -> Option<String>,
) -> Option<HealthCheck> {
    let detail = seen.lus.iter().filter_map(|status| {
        Some(Detail::new(Subject::Lu(status.id), describe(&map.lu(&status.id)?.name(), status)?))
    });
    HealthCheck::from_details(code, detail.collect())
}

/// Reports images that are locked by a client outside LUS. Skips the locks of rbd-mirror, which must not be fenced.
pub(super) fn foreign_holder(map: &LusMap, seen: &Observations) -> Option<HealthCheck> {
    let detail = seen.lus.iter().filter(|status| !status.is_non_primary).filter_map(|status| {
        let (lock, name) = (status.foreign_lock.as_ref()?, map.lu(&status.id)?.name());
        let remedy = command!("lus lu takeover {}", name);
        let text = format!(
            "{name} is locked by {}; let that client close the image; if it was killed in a flatten, lus lu flatten completes \
             that after the takeover; to take it over: {remedy}", lock.description);
        Some(Detail::new(Subject::Lu(status.id), text).with_occurrence(&lock.client))
    });
    HealthCheck::from_details(Code::ForeignHolder, detail.collect())
}

/// Reports images that are non-primary RBD mirror copies, unless a daemon already reports a problem with the LU.
pub(super) fn non_primary(map: &LusMap, seen: &Observations) -> Option<HealthCheck> {
    per_lu(Code::ImageChanged, map, seen, |name, status| {
        (status.is_non_primary && seen.daemons.for_lu(status.id).next().is_none()).then(|| {
            let remedy = command!("lus map promote {}", name);
            format!("{name}: its image is a non-primary mirror copy; promote it with: {remedy}")
        })
    })
}

/// Reports LUs that their owner is still opening. If the owner has not recorded itself as the LU's holder within
/// `SERVE_GRACE`, the LU is reported as not served instead.
pub(super) fn starting(map: &LusMap, seen: &Observations, now: Timestamp) -> Option<HealthCheck> {
    per_lu(Code::LuStarting, map, seen, |name, status| {
        if status.foreign_lock.is_some() || map.lu(&status.id)?.released {
            return None;
        }
        let placement = map.placement(&status.id)?;
        let owner = map.daemon(&placement.owner).filter(|owner| owner.state.is_up())?;
        let fresh = |since: Timestamp| since.distance(now) < SERVE_GRACE;
        match &status.startup {
            Startup::Opening => Some(format!("{name} is opening")),
            Startup::Unclaimed(state) => {
                (fresh(placement.moved) || fresh(owner.registered)).then(|| format!("{name} is {state}"))
            }
            Startup::Inactive => None,
        }
    })
}

pub(super) fn missing(map: &LusMap, seen: &Observations) -> Option<HealthCheck> {
    per_lu(Code::ImageMissing, map, seen, |name, status| {
        // Skip a disabled map: it was restored from another cluster, and `lus map enable` has yet to find its images.
        (map.meta().is_enabled() && !status.is_readable && status.unresponsive_pool.is_none())
            .then(|| format!("{name}: its image cannot be read"))
    })
}

/// Reports LUs whose pool did not respond, unless a daemon already reports that the LU's I/O is stalled.
pub(super) fn unresponsive_pool(map: &LusMap, seen: &Observations) -> Option<HealthCheck> {
    per_lu(Code::LuSilent, map, seen, |name, status| {
        let pool = status.unresponsive_pool.as_ref().filter(|_| !seen.daemons.is_stalled(status.id))?;
        Some(format!("{name}: pool '{pool}' does not answer for its image"))
    })
}

pub(super) fn primary_twice(map: &LusMap, lus: &[LuId]) -> Option<HealthCheck> {
    sorted(Code::ImageTwice, map, lus, |name| {
        format!(
            "{name}: its image is primary here and at another site; unless the disk has just moved, stop lusd at the \
             site whose data is older, and go on by doc/site.md"
        )
    })
}

pub(super) fn mirrored_clones(map: &LusMap, lus: &[LuId]) -> Option<HealthCheck> {
    sorted(Code::MirrorClone, map, lus, |name| {
        let remedy = command!("lus lu flatten {} --yes-i-really-mean-it", name);
        format!(
            "{name} is a clone, so its copy at the other site may be incomplete; if the disk was promoted here, the other \
             site has the only good image, so save that first, because the next command deletes it; to send a full copy: {remedy}"
        )
    })
}

pub(super) fn resyncs(map: &LusMap, resyncs: &[Resync]) -> Option<HealthCheck> {
    let mut detail = Vec::from_iter(resyncs.iter().filter_map(|resync| {
        let (name, cause) = (map.lu(&resync.lu)?.name(), printable(&resync.cause));
        let replace = command!("lus lu resync {} --yes-i-really-mean-it", name);
        let clear = command!("rbd image-meta remove {} lus_resync", name);
        let text = match (resync.is_copy, resync.is_primary) {
            (false, true) if resync.has_journal => format!(
                "its copy at the other site may have wrong data after {cause}; resync it there with rbd, and only then run: {clear}"
            ),
            (false, true) => format!(
                "its copy at the other site may have wrong data after {cause}; a resync erases that copy, so save it first \
                 if this disk was promoted as mixed; to replace it: {replace}"
            ),
            (true, false) => format!(
                "it may have wrong data, because it was copied after {cause} at the other site; follow lus health detail there"
            ),
            (true, true) => format!(
                "it may have wrong data, because it was copied after {cause} at the other site; a resync erases the only good \
                 image, which is there, so first save that with rbd export; check or restore this disk, and only then run: {clear}"
            ),
            (false, false) => format!(
                "the other site's image may have wrong data after {cause}; a resync erases the only good image, which is \
                 here, so first save that with rbd export; then follow lus health detail there"
            ),
        };
        Some(Detail::new(Subject::Lu(resync.lu), format!("{name}: {text}")))
    }));
    detail.sort_unstable_by(|one, other| one.text.cmp(&other.text));
    HealthCheck::from_details(Code::MirrorResync, detail)
}

pub(super) fn unprotected(map: &LusMap, lus: &[(LuId, MissingCopy)]) -> Option<HealthCheck> {
    let mut detail = Vec::from_iter(lus.iter().filter_map(|(id, why)| {
        let name = map.lu(id)?.name();
        let (status, snapshot) = (command!("rbd mirror image status {}", name), command!("rbd mirror image snapshot {}", name));
        let text = match why {
            MissingCopy::Dropped => format!(
                "a command has not started its new copy; to give that up: {}; if no command is running: {}",
                command!("rbd image-meta remove {} lus_new_copy", name),
                command!("lus lu resync {}", name)
            ),
            MissingCopy::NoPeer => format!("no other site copies it; add a peer by doc/site.md, and then run: {snapshot}"),
            MissingCopy::NoReport => format!("no other site reports a copy; start its rbd-mirror, and then see: {status}"),
            MissingCopy::FullCopy => format!(
                "the other site is making a full copy, which can lose data if it began before removed snapshots were trimmed \
                 (see doc/site.md); to see its progress: {status}"
            ),
            MissingCopy::OneTransfer => format!(
                "the other site has not yet received a full copy and one more transfer; if {status} shows split-brain, \
                 save the image there, wait until ceph osd pool ls detail shows no removed_snaps_queue here, and resync it \
                 there, which erases it; when it shows up+replaying, run: {snapshot}"
            ),
        };
        Some(Detail::new(Subject::Lu(*id), format!("{name}: {text}")))
    }));
    detail.sort_unstable_by(|one, other| one.text.cmp(&other.text));
    HealthCheck::from_details(Code::MirrorNoCopy, detail)
}

pub(super) fn behind(map: &LusMap, lus: &[(LuId, CopyLag)]) -> Option<HealthCheck> {
    let mut detail = Vec::from_iter(lus.iter().filter_map(|(id, lag)| {
        let name = map.lu(id)?.name();
        let (status, snapshot) = (command!("rbd mirror image status {}", name), command!("rbd mirror image snapshot {}", name));
        let text = match lag {
            CopyLag::NoSnapshot(time) => {
                format!("its last mirror snapshot is from {time}; repair their schedule, or run: {snapshot}")
            }
            CopyLag::NoTransfer(time) => {
                format!("another site has received nothing newer than {time}; check its rbd-mirror, and see: {status}")
            }
            CopyLag::NoReplay => format!("no other site replays its journal; check rbd-mirror there, and see: {status}"),
        };
        Some(Detail::new(Subject::Lu(*id), format!("{name}: {text}")))
    }));
    detail.sort_unstable_by(|one, other| one.text.cmp(&other.text));
    HealthCheck::from_details(Code::MirrorBehind, detail)
}

pub(super) fn unverified(map: &LusMap, lus: &[LuId]) -> Option<HealthCheck> {
    sorted(Code::MirrorUnchecked, map, lus, |name| {
        format!(
            "{name} was promoted without lus map promote; if that was forced, it may mix the data of two points in time, so \
             check it before you resync the other site; then run: {}",
            command!("rbd image-meta remove {} lus_unverified", name)
        )
    })
}

/// Builds a check with one line for each of `lus`, in alphabetical order.
fn sorted(code: Code, map: &LusMap, lus: &[LuId], describe: fn(&LuName) -> String) -> Option<HealthCheck> {
    let lus = lus.iter().filter_map(|id| map.lu(id));
    let mut detail: Vec<Detail> =
        lus.map(|lu| Detail::new(Subject::Lu(lu.id), describe(&lu.name()))).collect();
    detail.sort_unstable_by(|one, other| one.text.cmp(&other.text));
    HealthCheck::from_details(code, detail)
}
