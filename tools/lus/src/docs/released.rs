//! Compatibility tests: every command, option and exit code in the CLI reference of a released version must still
//! exist.

use std::collections::BTreeSet;
use std::path::PathBuf;

use clap::{ArgAction, Command};

use crate::args::command;

/// A sample value for each placeholder in a usage line.
const SAMPLES: &[(&str, &str)] = &[
    ("address", "192.0.2.1"),
    ("address:port", "192.0.2.1:5000"),
    ("code", "LUS_LU_RELEASED"),
    ("count", "3"),
    ("daemons", "a"),
    ("id", "a"),
    ("interval", "1h"),
    ("kind", "failover"),
    ("location", "datacenter=east"),
    ("lus", "rbd/x"),
    ("path=pool/image", "/srv/x.img=rbd/x"),
    ("folder", "man"),
    ("group", "esx"),
    ("hosts", "iqn.1994-05.com.redhat:web1"),
    ("image", "lus:latest"),
    ("networks", "192.0.2.0/24"),
    ("new", "rbd/y"),
    ("new_name", "iqn.1994-05.com.redhat:web2"),
    ("pool", "ssd"),
    ("pool/image", "ssd/x"),
    ("snapshot", "monday"),
    ("source", "rbd/x@monday"),
    ("tag", "tape"),
    ("to", "ssd"),
    ("ttl", "1h"),
    ("chap", "abcdefgh"),
    ("daemon", "a"),
    ("epoch", "7"),
    ("file", "secrets"),
    ("hex", "3000000000000001"),
    ("initiator", "iqn.1994-05.com.redhat:web1"),
    ("initiator_iqn", "iqn.1994-05.com.redhat:web1"),
    ("lu", "rbd/x"),
    ("n", "3"),
    ("name", "abcdefgh"),
    ("number", "5"),
    ("seconds", "30"),
    ("size", "16M"),
    ("target", "iqn.2026-11.com.example:store"),
    ("text", "GOLD"),
    ("detail", "detail"),
    ("iqn", "iqn.2026-11.com.example:store"),
];

/// Usage fragments whose optional arguments have a constraint that the usage line does not show, such as mutual
/// exclusion. Each comes with its valid forms.
const ALTERNATIVES: &[(&str, &[&str])] = &[
    ("[<target>] [--all]", &["<target> [--all]", "--all"]),
    ("[<networks>...] [--off]", &["<networks>...", "--off"]),
    ("[--host <initiator_iqn>] [--group <group>]", &["[--host <initiator_iqn>]", "[--group <group>]"]),
    ("[<lu>] [--group <group>]", &["<lu>", "--group <group>"]),
    ("[<lu>...] [--group <group>]", &["<lu>...", "--group <group>"]),
    ("[<to>] [--data-pool <pool>] [--abort]", &["<to> [--data-pool <pool>]", "--abort"]),
    ("portal add <address>", &["portal add 192.0.2.1/24", "portal add 2001:db8::1/64"]),
    ("group clone <source> <new>", &["group clone db@monday test", "group clone db@1 db2"]),
    (
        "[--mutual] [--mutual-name <name>] [--no-mutual]",
        &["[--mutual] [--mutual-name <name>]", "[--no-mutual]"],
    ),
    (
        "[--lu <lu>] [--pool <pool>] [--portal <address>]",
        &["--lu <lu>", "--pool <pool>", "--portal <address>"],
    ),
    ("[--fs-type ext4|xfs] [--shared]", &["[--fs-type ext4|xfs]", "[--shared]"]),
    (
        "[--target <iqn>] [--host <initiator_iqn>] [--lu <lu>] [--all]",
        &["--target <iqn> [--host <initiator_iqn>] [--lu <lu>]", "--all"],
    ),
];

/// Expands a usage line into its valid forms if it contains a fragment from [`ALTERNATIVES`]. Otherwise returns the
/// line unchanged.
fn variants(form: &str) -> Vec<String> {
    match ALTERNATIVES.iter().find(|(parts, _)| form.contains(parts)) {
        Some((parts, ways)) => ways.iter().map(|way| form.replace(parts, way)).collect(),
        None => vec![form.to_owned()],
    }
}

/// The cli.md of each released version, with its commit id.
fn references() -> Vec<(String, String)> {
    let root = PathBuf::from(env!("CARGO_MANIFEST_DIR")).join("../../qa/released");
    let folders = std::fs::read_dir(&root).unwrap().map(|entry| entry.unwrap().path());
    let read = |path: PathBuf| {
        let commit = path.file_name().unwrap().to_string_lossy().into_owned();
        Some((commit, std::fs::read_to_string(path.join("cli.md")).ok()?))
    };
    folders.filter_map(read).collect()
}

/// The lines of `text` between the lines `begin` and `end`.
fn between<'a>(text: &'a str, begin: &str, end: &str) -> Vec<&'a str> {
    let lines = text.lines().skip_while(|line| *line != begin).skip(1);
    lines.take_while(|line| *line != end).collect()
}

/// Turns a usage line into arguments. Placeholders get sample values, and `choice` selects among alternatives such as
/// `512|4096`.
fn sample_args(form: &str, choice: usize) -> Vec<String> {
    let value = |word: &str| match word.strip_prefix('<').and_then(|word| word.strip_suffix('>')) {
        Some(name) => {
            let sample = SAMPLES.iter().find(|(placeholder, _)| *placeholder == name);
            sample.unwrap_or_else(|| panic!("no sample for <{name}>")).1.to_owned()
        }
        None => {
            let choices: Vec<&str> = word.split('|').collect();
            choices[choice % choices.len()].to_owned()
        }
    };
    form.split_whitespace().map(|word| value(word.trim_matches(['[', ']', '.']))).collect()
}

/// Removes the optional, bracketed parts from a usage line.
fn required(form: &str) -> String {
    let (mut depth, mut kept) = (0, String::new());
    for c in form.chars() {
        match c {
            '[' => depth += 1,
            ']' => depth -= 1,
            c if depth == 0 => kept.push(c),
            _ => {}
        }
    }
    kept
}

#[test]
fn released_command_lines_still_parse() {
    // Most lines are in every release, and building the command tree for each of them is slow.
    let mut parsed = BTreeSet::new();
    for (commit, reference) in references() {
        let forms =
            between(&between(&reference, "## Commands", "## Global options").join("\n"), "```", "```")
                .into_iter()
                .flat_map(variants)
                .collect::<Vec<_>>();
        assert!(forms.len() > 30, "{commit}: {} commands", forms.len());
        for form in forms {
            let short = required(&form);
            for choice in 0..5 {
                for words in [sample_args(&form, choice), sample_args(&short, choice)] {
                    if parsed.insert(words.clone())
                        && let Err(error) = command().try_get_matches_from(&words)
                    {
                        panic!("{commit}: `{}` is not taken any more: {error}", words.join(" "));
                    }
                }
            }
        }
    }
}

/// Parses a row of an options table, such as `-c`, `--conf FILE`. Returns the option's names and whether it takes a
/// value.
fn option_row(line: &str) -> Option<(Vec<String>, bool)> {
    let names = line.strip_prefix("| `-").map(|_| line.split(" | ").next().unwrap())?;
    let names: Vec<&str> =
        names.trim_start_matches("| ").split(", ").map(|name| name.trim_matches('`')).collect();
    let takes_value = names.last()?.contains(' ');
    Some((names.iter().map(|name| name.split(' ').next().unwrap().to_owned()).collect(), takes_value))
}

fn has(command: &Command, name: &str, takes_value: bool) -> bool {
    command.get_arguments().any(|arg| {
        let longs = arg.get_long_and_visible_aliases().unwrap_or_default();
        let named = longs.iter().any(|long| format!("--{long}") == name)
            || arg.get_short().is_some_and(|short| format!("-{short}") == name);
        named && takes_value == !matches!(arg.get_action(), ArgAction::SetTrue)
    })
}

#[test]
fn released_options_still_exist() {
    for (commit, reference) in references() {
        let mut root = command();
        root.build();
        let (mut at, mut seen) = (&root, 0);
        for line in reference.lines() {
            if let Some(path) = line.strip_prefix("## lus ") {
                at = path.split(' ').fold(&root, |at, word| {
                    at.find_subcommand(word)
                        .unwrap_or_else(|| panic!("{commit}: there is no `lus {path}` any more"))
                });
            }
            let Some((names, takes_value)) = option_row(line) else { continue };
            for name in names {
                assert!(has(at, &name, takes_value), "{commit}: {} {name}: not as it was", at.get_name());
                seen += 1;
            }
        }
        assert!(seen > 40, "{commit}: {seen} options");
    }
}

#[test]
fn released_exit_codes_are_unchanged() {
    let today = crate::docs::reference::conventions();
    for (commit, reference) in references() {
        let codes: Vec<&str> = between(&reference, "| code | name | when |", "")
            .into_iter()
            .filter(|line| line.contains(" | E"))
            .collect();
        assert!(codes.len() >= 10, "{commit}: {} codes", codes.len());
        for code in codes {
            let start = code.rsplit_once(" | ").unwrap().0;
            assert!(today.contains(&format!("\n{start} | ")), "{commit}: {start}: not as it was");
        }
    }
}
