//! Checks a whole plan against the map, and cuts it into batches that each fit into one commit.

use std::collections::HashMap;

use lus_map::change::staged::Staged;
use lus_map::increment::{CHANGES_MAX, INCREMENT_BYTES_MAX};
use lus_map::{Change, Epoch, LoginWatermark, Logins, LusMap, Origin, Refusal, SubsystemConflict};

use crate::plan::Plan;
use crate::{Error, Line, Op, Result, Step};

/// Maximum number of keys in a batch. The rest is room for the map's metadata.
const KEYS_MAX: usize = CHANGES_MAX - 4;
/// Maximum estimated size of a batch in bytes. The rest is room for the encoding.
const BYTES_MAX: usize = INCREMENT_BYTES_MAX / 2;

/// The steps of one commit.
#[derive(Debug, Default)]
pub struct Batch {
    /// The steps, in order.
    pub steps: Vec<Step>,
    /// Whether the daemons must first report the hosts that saw the LUNs which the earlier batches unmapped.
    pub awaits_logins: bool,
}

impl Batch {
    /// Builds the batch's change of `map`.
    ///
    /// # Errors
    /// The refusal of the first step that `map` rejects.
    pub fn change(
        &self,
        map: &LusMap,
        origin: &Origin,
        logins: &Logins,
        why: &str,
    ) -> std::result::Result<Change, Refusal> {
        let mut staged = Staged::new(map, origin);
        for Step { op, .. } in &self.steps {
            staged.stage(op.scope(), |map, origin| op.change(map, origin, logins))?;
        }
        staged.finish(why)
    }
}

/// Runs all steps of `plan` on a copy of `map`. Returns the batches, and the map that results.
///
/// # Errors
/// The first step that is refused, or steps that must be atomic and do not fit into one commit.
pub fn check(plan: &Plan, map: &LusMap, origin: &Origin, logins: &Logins) -> Result<(Vec<Batch>, LusMap)> {
    check_as_reported(plan, map, origin, &with_all_reports(map, logins))
}

/// Like [`check`], but a LUN number stays reserved unless `logins` has the report of every daemon already.
///
/// # Errors
/// As [`check`].
pub fn check_as_reported(
    plan: &Plan,
    map: &LusMap,
    origin: &Origin,
    logins: &Logins,
) -> Result<(Vec<Batch>, LusMap)> {
    cut(plan, map, origin, logins, KEYS_MAX)
}

/// Assumes that the daemons' reports, for which the real run waits, name no further host.
pub(crate) fn with_all_reports(map: &LusMap, logins: &Logins) -> Logins {
    let mut logins = logins.clone();
    map.daemons().for_each(|daemon| {
        logins.set_watermark(LoginWatermark { daemon: daemon.key(), epoch: Epoch(u64::MAX) })
    });
    logins
}

/// Like [`check_as_reported`], but starts a new batch where the current one would exceed `keys_wanted` keys.
pub(crate) fn cut(
    plan: &Plan,
    map: &LusMap,
    origin: &Origin,
    logins: &Logins,
    keys_wanted: usize,
) -> Result<(Vec<Batch>, LusMap)> {
    let mut staged = Staged::new(map, origin);
    // The size of each key in the current batch. A key that many units change, such as a host group, counts once.
    let (mut batches, mut keys, mut bytes) = (Vec::<Batch>::new(), HashMap::new(), 0);
    for (index, unit) in
        plan.revocations.iter().chain(&plan.changes).enumerate().filter(|(_, unit)| !unit.is_empty())
    {
        let mut sizes = HashMap::new();
        for Step { line, op, .. } in unit {
            let changed = staged.stage(op.scope(), |map, origin| op.change(map, origin, logins));
            sizes.extend(changed.map_err(|refusal| Error::refused(*line, refusal))?);
        }
        let size: usize = sizes.values().sum();
        if sizes.len() > KEYS_MAX || size > BYTES_MAX {
            let why = format!(
                "the changes to existing hosts and LUNs must take effect together, but their {} map entries do not \
                 fit into one commit; apply them in several steps",
                sizes.len()
            );
            return Err(Error::invalid(
                unit.iter().map(|step| step.line).find(|line| *line > 0).unwrap_or(0),
                why,
            ));
        }
        let is_after_wait = batches.last().is_some_and(|batch| batch.awaits_logins);
        let awaits_logins = plan.reuses_luns && index >= plan.revocations.len();
        for (key, size) in &sizes {
            let counted: &mut usize = keys.entry(key.clone()).or_default();
            bytes += size.saturating_sub(*counted);
            *counted = *size.max(counted);
        }
        if batches.is_empty()
            || awaits_logins != is_after_wait
            || keys.len() > keys_wanted
            || bytes > BYTES_MAX
        {
            batches.push(Batch { steps: Vec::new(), awaits_logins });
            (keys, bytes) = (sizes, size);
        }
        batches.last_mut().expect("a batch was just started").steps.extend(unit.iter().cloned());
    }
    // A step sees only a part of the map, but the rules for subsystems span hosts and targets.
    let after = staged.into_map();
    after.check_subsystems().map_err(|conflict| Error::refused(line_of(plan, &conflict), conflict.into()))?;
    Ok((batches, after))
}

/// The line of the last step that has a part in `conflict`.
fn line_of(plan: &Plan, conflict: &SubsystemConflict) -> Line {
    use SubsystemConflict::{SharedUuid, TooMany, TwoIds, TwoLus, TwoProtocols, TwoSubsystems};
    let has_part = |step: &&Step| match (&step.op, conflict) {
        (Op::Map { target, .. }, TooMany(subsystem)) => target == subsystem,
        (Op::Map { target, lun, .. }, TwoLus(subsystem, id, ..)) => (target, lun) == (subsystem, id),
        (Op::Map { lu, .. }, TwoIds(_, name, ..) | TwoProtocols(name, ..) | TwoSubsystems(_, name, ..)) => {
            lu == name
        }
        (Op::Map { lu, .. }, SharedUuid(_, one, other)) => [one, other].contains(&&lu.to_string()),
        (Op::Join(target, ..), TwoSubsystems(_, _, one, other)) => [one, other].contains(&target),
        _ => false,
    };
    plan.steps().filter(has_part).last().map_or(0, |step| step.line)
}
