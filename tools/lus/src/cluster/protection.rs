//! Names the protections that a change of the map ends: the restrictions among its
//! [widenings](crate::access::widening), and snapshot schedules.

use std::collections::BTreeSet;
use std::mem::discriminant;

use lus_map::{LusMap, Secrets, SnapshotScope};

use crate::access::effective::Access;
use crate::access::widening::{Widening, widenings};
use crate::cli::output::first_few;

/// The restrictions of access that `before` has and `after` lacks. The `secrets` show the TLS requirement of a host
/// whose entry was lost.
pub(crate) fn ended(before: &LusMap, after: &LusMap, secrets: Option<&Secrets>) -> Vec<Widening> {
    let mut found = widenings(&Access::new(before, secrets), &Access::new(after, secrets));
    found.retain(Widening::ends_protection);
    found
}

/// Describes the restrictions `ended`, and the schedules that `before` has and `after` lacks. Long lists are cut for
/// each kind separately.
pub(crate) fn warning(ended: &[Widening], before: &LusMap, after: &LusMap) -> Option<String> {
    let kind = |it: &Widening| (discriminant(it), it.gain().map(discriminant));
    let (mut kinds, mut lost) = (Vec::new(), Vec::new());
    for first in ended {
        if !kinds.contains(&kind(first)) {
            kinds.push(kind(first));
            lost.push(BTreeSet::from_iter(
                ended.iter().filter(|it| kind(it) == kind(first)).map(Widening::object),
            ));
        }
    }
    lost.push(schedules(before, after));
    let lost =
        Vec::from_iter(lost.into_iter().filter(|it| !it.is_empty()).map(|it| first_few(it.into_iter())));
    (!lost.is_empty()).then(|| format!("this ends {}", lost.join(", ")))
}

fn schedules(before: &LusMap, after: &LusMap) -> BTreeSet<String> {
    let mut lost = BTreeSet::new();
    for old in before.schedules() {
        let schedule =
            || format!("the {} snapshot schedule of {}", old.every, before.describe_scope(&old.scope));
        if after.schedules_of(&old.scope).all(|new| new.every != old.every) {
            lost.insert(schedule());
        } else if let SnapshotScope::Group(_) = old.scope {
            let [was, is] = [before, after].map(|map| map.members_of(&old.scope).unwrap_or_default());
            let left = was.iter().filter(|lu| !is.contains(lu));
            lost.extend(left.map(|lu| format!("{} for {}", schedule(), before.lu_name(lu))));
        }
    }
    lost
}
