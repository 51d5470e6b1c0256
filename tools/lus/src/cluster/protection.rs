//! Names the protections that a change of the map ends: [restrictions of access](lus_map::access), and snapshot schedules.

use std::collections::BTreeSet;
use std::fmt::Display;
use std::mem::discriminant;

use lus_map::access::Ended;
use lus_map::{LusMap, SnapshotScope, command};

use crate::cli::output::first_few;

/// Lists `widenings` below `heading`, one in each line. The list is never cut, because the user confirms all of it.
pub(crate) fn list(heading: &str, widenings: impl IntoIterator<Item = impl Display>) -> Option<String> {
    let lines = String::from_iter(widenings.into_iter().map(|it| format!("\n    {it}")));
    (!lines.is_empty()).then(|| format!("{heading}:{lines}"))
}

/// Like [`list`], for the `ended` restrictions that widen access.
pub(crate) fn list_ended<'a>(heading: &str, ended: impl IntoIterator<Item = &'a Ended>) -> Option<String> {
    list(heading, ended.into_iter().filter(|it| it.widens()).map(|it| format!("ends {it}")))
}

/// Names the restrictions that return with their host or disk.
pub(crate) fn kept<'a>(returned: impl IntoIterator<Item = &'a Ended>) -> Option<String> {
    let names = Vec::from_iter(returned.into_iter().map(ToString::to_string));
    (!names.is_empty()).then(|| format!("this keeps {}", first_few(names.into_iter())))
}

/// The lines with the commands that forget the remembered restrictions among `ended`. Empty if none of those widens access.
pub(crate) fn commands_to_forget(ended: &[Ended]) -> String {
    let forget = |Ended { entry, .. }: &Ended| {
        let options = [
            entry.target().map(|target| command!(" --target {}", target)),
            entry.host().map(|host| command!(" --host {}", host)),
            entry.disk().map(|disk| command!(" --lu {}", disk.name)),
        ];
        format!("lus restriction rm{}", String::from_iter(options.into_iter().flatten()))
    };
    let commands = BTreeSet::from_iter(ended.iter().filter(|it| it.is_return && it.widens()).map(forget));
    list("\nto forget the remembered restrictions, run", commands).unwrap_or_default()
}

/// Describes the restrictions `ended`, and the schedules that `before` has and `after` lacks. Long lists are cut for
/// each kind separately.
pub(crate) fn warning(ended: &[Ended], before: &LusMap, after: &LusMap) -> Option<String> {
    let kind = |it: &Ended| (discriminant(&it.entry), discriminant(&it.restriction));
    let (mut kinds, mut lost) = (Vec::new(), Vec::new());
    for first in ended {
        if !kinds.contains(&kind(first)) {
            kinds.push(kind(first));
            lost.push(BTreeSet::from_iter(
                ended.iter().filter(|it| kind(it) == kind(first)).map(Ended::to_string),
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
