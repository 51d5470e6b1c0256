//! Names the protections that a change of the map ends: [restrictions of access](lus_map::access), and snapshot schedules.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Display;
use std::mem::discriminant;

use lus_map::access::Ended;
use lus_map::{Iqn, LusMap, SnapshotScope, command};

use crate::cli::output::first_few;

/// Maximum number of commands that one piece of advice lists.
const COMMANDS_MAX: usize = 32;

/// Lists `widenings` below `heading`, one in each line. The list is never cut, because the user confirms all of it.
pub(crate) fn list(heading: &str, widenings: impl IntoIterator<Item = impl Display>) -> Option<String> {
    let lines = String::from_iter(widenings.into_iter().map(|it| format!("\n    {it}")));
    (!lines.is_empty()).then(|| format!("{heading}:{lines}"))
}

/// Like [`list`], for the `ended` restrictions that widen access.
pub(crate) fn list_ended<'a>(heading: &str, ended: impl IntoIterator<Item = &'a Ended>) -> Option<String> {
    list(heading, ended.into_iter().filter(|it| it.widens()).map(|it| format!("ends {it}")))
}

/// Names the restrictions that return with their host or disk, and says how to lift those that come from another target.
pub(crate) fn kept<'a>(returned: impl IntoIterator<Item = &'a Ended>, map: &LusMap) -> Option<String> {
    let returned = Vec::from_iter(returned);
    let guessed = returned.iter().filter(|it| it.crosses_targets());
    let undo = commands(
        "this counts as a rename of the target; if the two targets are unrelated, run",
        guessed.filter_map(|it| it.command_to_lift(map)).collect(),
    );
    let names = returned.iter().map(ToString::to_string);
    (!returned.is_empty()).then(|| format!("this keeps {}{undo}", first_few(names)))
}

/// Says that the target `new` has taken over the remembered restrictions of the removed target `old`.
pub(crate) fn inherited((old, new): &(Iqn, Iqn)) -> String {
    format!(
        "target '{new}' counts as the new name of '{old}', so its other hosts and disks get their restrictions back \
         if they return here; if the two targets are unrelated: {}",
        command!("lus restriction rm --target {}", new)
    )
}

/// The lines with the commands that set the `ended` restrictions of other targets, as far as `map` can take them.
pub(crate) fn commands_to_set<'a>(ended: impl IntoIterator<Item = &'a Ended>, map: &LusMap) -> String {
    // A command replaces a rule. The host's own rule comes after its target's, and so stays.
    let foreign = ended.into_iter().filter(|it| it.crosses_targets() && !it.is_covered);
    let rules = BTreeMap::from_iter(
        foreign.filter_map(|it| Some((it.command_to_lift(map), it.command_to_set(map)?))),
    );
    commands("if the restrictions of the other target should apply, run", rules.into_values().collect())
}

/// The lines with the commands that resolve a refusal for the `ended` restrictions of other targets.
pub(crate) fn ways_out(ended: &[Ended], map: &LusMap) -> String {
    let foreign = || ended.iter().filter(|it| it.widens() && it.crosses_targets());
    let removed = foreign().filter_map(|it| it.entry.target()).filter(|target| map.target(target).is_none());
    let forget = removed.map(|target| command!("lus restriction rm --target {}", target));
    commands_to_set(foreign(), map) + &commands("if the removed target is unrelated, run", forget.collect())
}

/// Like [`list`], but begins on a new line, is cut, and is empty without any command.
fn commands(heading: &str, commands: BTreeSet<String>) -> String {
    let more = commands.len().saturating_sub(COMMANDS_MAX);
    let more = (more > 0).then(|| format!("# and {more} more of this kind"));
    list(&format!("\n{heading}"), commands.into_iter().take(COMMANDS_MAX).chain(more)).unwrap_or_default()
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
    (!lost.is_empty()).then(|| format!("this ends {}{}", lost.join(", "), commands_to_set(ended, after)))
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
