//! Recognizes a line that pairs each name with a host, an option or a target. Several names get everything on their line,
//! so such a line would give more than was meant.

use std::collections::BTreeSet;
use std::ffi::{OsStr, OsString};

use crate::cli::spelling::Word;

/// The options that only confirm or tolerate something. Nobody means them for one name.
const UNPAIRED: [&str; 4] = ["--yes-i-really-mean-it", "--if-exists", "--fail-if-exists", "--if-not-exists"];

/// Whether the order of the `typed` words gives `names` different options. `hosts` are the values of `--host`, which may
/// also stand alone.
pub(super) fn suggests_pairs(typed: &[Word], names: &[&OsString], hosts: &[&OsString]) -> bool {
    // `--pool` has completed the names.
    let is_name = |word: &OsStr| {
        let image = [b"/", word.as_encoded_bytes()].concat();
        names.iter().any(|name| *name == word || name.as_encoded_bytes().ends_with(&image))
    };
    // A name is `None`, and an option is its words.
    let items = typed.iter().filter_map(|word| match word {
        Word::Positional(word) if is_name(word) => Some(None),
        Word::Positional(word) if hosts.contains(&word) => Some(Some(("--host", Some(word)))),
        Word::Option(name, value) if !UNPAIRED.contains(&name.as_str()) => {
            Some(Some((name.as_str(), value.as_ref())))
        }
        Word::Positional(_) | Word::Option(..) => None,
    });
    let items = Vec::from_iter(items);
    let runs = Vec::from_iter(items.chunk_by(|one, next| one.is_some() == next.is_some()));
    let options = BTreeSet::from_iter(runs.iter().filter(|run| run[0].is_some()));
    let are_names_apart = runs.iter().filter(|run| run[0].is_none()).count() > 1;
    let is_host = |item: &&Option<(&str, _)>| item.is_none_or(|(option, _)| option == "--host");
    let mut kinds = Vec::from_iter(items.iter().filter(is_host).map(Option::is_some));
    kinds.dedup();
    let are_hosts_mixed_in = hosts.len() > 1 && kinds.len() > 2;
    names.len() > 1 && ((are_names_apart && options.len() > 1) || are_hosts_mixed_in)
}

/// The name among `hosts` that would be the second target of a line `TARGET HOST TARGET HOST`.
pub(crate) fn second_target<T>(hosts: &[T]) -> Option<&T> {
    hosts.get(1).filter(|_| hosts.len() > 2)
}

/// The reason to refuse a line in which `name` is a target.
pub(crate) fn target_among_hosts(name: impl std::fmt::Display) -> String {
    format!("'{name}' is a target, but all names after the first are hosts; use one command for each target")
}
