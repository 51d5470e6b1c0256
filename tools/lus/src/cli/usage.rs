//! Formats clap's syntax errors like `ceph`: `Invalid command: ...`, the command's signature, `Error EINVAL: invalid
//! command`.

use clap::error::{ContextKind, ContextValue, Error, ErrorKind};
use clap::{Arg, ArgAction, Command};

/// Maximum number of suggestions for an unknown command.
const SUGGESTIONS_MAX: usize = 3;

/// The text to print when clap does not return parsed arguments.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum UsageOutput {
    /// Requested help or version text. Printed to stdout with exit code 0.
    Help(String),
    /// A usage error. Printed to stderr with exit code EINVAL.
    Invalid(String),
}

/// Converts a clap `error` into help text or a Ceph-style usage error. `words` are the arguments after the program
/// name.
pub(crate) fn render_error(root: &Command, words: &[String], error: &Error) -> UsageOutput {
    let mut root = root.clone();
    root.build();
    let named = match_command(&root, words);
    let hint = super::spelling::hint(&named.path, words).map(|hint| format!("{hint}\n")).unwrap_or_default();
    let problem = match error.kind() {
        ErrorKind::DisplayHelp | ErrorKind::DisplayVersion => {
            return UsageOutput::Help(error.render().to_string());
        }
        _ if named.is_incomplete() => {
            return UsageOutput::Invalid(hint + &no_such_command(&root, &named, words));
        }
        kind => problem(kind, named.command, error),
    };
    let signature = match named.path.is_empty() {
        true => String::new(),
        false => signature(&named.path, named.command) + "\n",
    };
    UsageOutput::Invalid(format!(
        "Invalid command: {problem}\n{signature}{hint}Error EINVAL: invalid command\n"
    ))
}

/// Returns advice for a command that was parsed and has failed, if one of its words may have been meant otherwise.
pub(crate) fn hint(root: &Command, words: &[String]) -> Option<&'static str> {
    super::spelling::hint(&match_command(root, words).path, words)
}

/// The deepest subcommand that the leading arguments select.
struct MatchedCommand<'a> {
    path: String,
    command: &'a Command,
    /// Whether the next argument matches none of the command's subcommands.
    unknown: bool,
}

impl MatchedCommand<'_> {
    /// Whether a required subcommand is missing, or the first word is not a known command.
    fn is_incomplete(&self) -> bool {
        if self.path.is_empty() { self.unknown } else { self.command.is_subcommand_required_set() }
    }
}

fn match_command<'a>(root: &'a Command, words: &[String]) -> MatchedCommand<'a> {
    let mut named = MatchedCommand { path: String::new(), command: root, unknown: false };
    for word in plain_words(root, words) {
        match named.command.find_subcommand(&word) {
            Some(command) => {
                named.command = command;
                named.path = format!("{} {}", named.path, command.get_name()).trim_start().to_owned();
            }
            None => {
                named.unknown = true;
                break;
            }
        }
    }
    named
}

/// The positional arguments: `words` without options and without the values of global options.
fn plain_words(root: &Command, words: &[String]) -> Vec<String> {
    let takes_value = |word: &str| {
        !word.contains('=')
            && root.get_arguments().any(|arg| {
                let long = arg.get_long_and_visible_aliases().unwrap_or_default();
                let named = long.iter().any(|long| word.strip_prefix("--") == Some(long))
                    || arg.get_short().is_some_and(|short| word == format!("-{short}"));
                named && arg.get_action().takes_values()
            })
    };
    let mut plain = Vec::new();
    let mut words = words.iter();
    while let Some(word) = words.next() {
        match word.starts_with('-') && word.len() > 1 {
            true if takes_value(word) => drop(words.next()),
            true => {}
            false => plain.push(word.clone()),
        }
    }
    plain
}

/// Describes the error for the `Invalid command: ` line.
fn problem(kind: ErrorKind, command: &Command, error: &Error) -> String {
    let text = |kind| match error.get(kind) {
        Some(ContextValue::String(text)) => text.clone(),
        Some(ContextValue::Strings(texts)) => texts.join(", "),
        _ => String::new(),
    };
    let invalid_arg = text(ContextKind::InvalidArg);
    match kind {
        ErrorKind::MissingRequiredArgument => {
            let first = invalid_arg.split(", ").next().unwrap_or_default();
            let arg =
                command.get_arguments().find(|arg| format_arg(arg) == first || arg.to_string() == first);
            let parameter =
                arg.map_or(first.to_owned(), |arg| format!("{}({})", arg.get_id(), value_form(arg)));
            format!("missing required parameter {parameter}")
        }
        // `spelling` accepts the option in every other case.
        ErrorKind::UnknownArgument
            if invalid_arg == "--pool"
                && command.get_positionals().next().is_some_and(|arg| arg.get_id() == "lu") =>
        {
            "--pool needs one image name without a slash; omit it if the name has the form POOL/IMAGE"
                .to_owned()
        }
        ErrorKind::UnknownArgument => format!("unused arguments: ['{invalid_arg}']"),
        ErrorKind::InvalidValue => match error.get(ContextKind::ValidValue) {
            Some(ContextValue::Strings(valid)) if !text(ContextKind::InvalidValue).is_empty() => {
                format!("{} not in {}", text(ContextKind::InvalidValue), valid.join("|"))
            }
            _ => format!("a value is required for '{invalid_arg}'"),
        },
        ErrorKind::ValueValidation => match std::error::Error::source(error) {
            Some(source) => source.to_string(),
            None => format!("invalid value '{}' for '{invalid_arg}'", text(ContextKind::InvalidValue)),
        },
        ErrorKind::ArgumentConflict => match text(ContextKind::PriorArg) {
            prior if prior.is_empty() || prior == invalid_arg => {
                format!("'{invalid_arg}' is given more than once")
            }
            prior => format!("'{invalid_arg}' cannot be used with '{prior}'"),
        },
        _ => {
            let rendered = error.render().to_string();
            rendered.lines().next().unwrap_or_default().trim_start_matches("error: ").to_owned()
        }
    }
}

/// Formats the `no valid command found; 3 closest matches:` error. If the words only lack a subcommand, it lists the
/// subcommands of `path`. Otherwise it suggests the commands whose names are near the words, if there are any.
fn no_such_command(root: &Command, named: &MatchedCommand<'_>, words: &[String]) -> String {
    let (words, prefix) = (plain_words(root, words), format!("{} ", named.path));
    let mut ranked: Vec<(usize, String)> = leaves(root)
        .into_iter()
        .filter(|(leaf, _)| leaf.starts_with(prefix.trim_start()))
        .filter_map(|(leaf, command)| {
            // The commands of rbd have no noun: `lus snap create` means `lus lu snap create`.
            let without_noun = || distance(&words, leaf.strip_prefix("lu ")?).filter(|edits| *edits == 0);
            let distance =
                distance(&words, &leaf).or_else(|| without_noun().filter(|_| named.path.is_empty()))?;
            Some((distance, usage(&leaf, command)))
        })
        .collect();
    ranked.sort_by_key(|(distance, _)| *distance);
    ranked.truncate(if named.unknown { SUGGESTIONS_MAX } else { usize::MAX });
    let lines: String = ranked.iter().map(|(_, usage)| format!("\n{usage}")).collect();
    let found = match ranked.len() {
        0 => format!("see lus {}--help", prefix.trim_start()),
        number => format!("{number} closest matches:{lines}"),
    };
    format!("no valid command found; {found}\nError EINVAL: invalid command\n")
}

/// How much the typed `words` differ from the command name `path`: the sum of the edit distances of the words. Prefixes
/// and synonyms are near. Returns `None` if some word has more wrong letters than one, or one in three.
fn distance(words: &[String], path: &str) -> Option<usize> {
    let pairs = words.iter().zip(path.split(' '));
    pairs
        .map(|(word, wanted)| match wanted.starts_with(word.as_str()) || is_synonym(word, wanted) {
            true => Some(usize::from(word != wanted)),
            false => {
                Some(typos(word, wanted)).filter(|edits| *edits <= (wanted.len() / 3).max(1)).map(|it| it + 1)
            }
        })
        .sum()
}

fn is_synonym(word: &str, wanted: &str) -> bool {
    matches!(
        (word, wanted),
        ("list", "ls")
            | ("delete" | "remove", "rm")
            | ("show", "info")
            | ("disk" | "image", "lu")
            | ("gateway", "daemon")
    )
}

/// Like [`edits`], but two swapped letters count as one.
fn typos(word: &str, wanted: &str) -> usize {
    let is_swap = |at: usize| {
        let mut letters = word.as_bytes().to_vec();
        letters.swap(at - 1, at);
        letters == wanted.as_bytes()
    };
    if (1..word.len()).any(is_swap) { 1 } else { edits(word, wanted) }
}

/// The Levenshtein distance.
fn edits(a: &str, b: &str) -> usize {
    let b: Vec<char> = b.chars().collect();
    let mut row: Vec<usize> = (0..=b.len()).collect();
    for (i, x) in a.chars().enumerate() {
        let mut diagonal = row[0];
        row[0] = i + 1;
        for (j, y) in b.iter().enumerate() {
            let substituted = diagonal + usize::from(x != *y);
            diagonal = row[j + 1];
            row[j + 1] = substituted.min(row[j] + 1).min(diagonal + 1);
        }
    }
    row[b.len()]
}

/// All runnable commands with their paths, in help order.
pub(crate) fn leaves(root: &Command) -> Vec<(String, &Command)> {
    fn walk<'a>(path: &str, command: &'a Command, found: &mut Vec<(String, &'a Command)>) {
        for sub in command.get_subcommands().filter(|sub| sub.get_name() != "help" && !sub.is_hide_set()) {
            let path = format!("{path} {}", sub.get_name()).trim_start().to_owned();
            if !sub.is_subcommand_required_set() {
                found.push((path.clone(), sub));
            }
            walk(&path, sub, found);
        }
    }
    let mut found = Vec::new();
    walk("", root, &mut found);
    found
}

/// Formats a command's usage and summary, such as `lu create <lu>... <size> [--block-size 512|4096] :  create ...`.
fn signature(path: &str, command: &Command) -> String {
    let about = command.get_about().map(ToString::to_string).unwrap_or_default();
    let mut letters = about.trim_end_matches('.').chars();
    let first = letters.next().map(|letter| letter.to_ascii_lowercase());
    format!("{} :  {}{}", usage(path, command), first.map(String::from).unwrap_or_default(), letters.as_str())
}

/// Formats a command's usage line, such as `lu create <lu>... <size> [--block-size 512|4096]`.
pub(crate) fn usage(path: &str, command: &Command) -> String {
    let mut text = path.to_owned();
    let own = |arg: &&Arg| !arg.is_global_set() && !matches!(arg.get_id().as_str(), "help" | "version");
    let (positional, options): (Vec<&Arg>, Vec<&Arg>) =
        command.get_arguments().filter(own).partition(|arg| arg.is_positional());
    for arg in positional {
        text += " ";
        text += &format_arg(arg);
    }
    for arg in options.into_iter().filter(|arg| !arg.is_hide_set()) {
        text += " ";
        text += &format_arg(arg);
    }
    text
}

/// Formats one argument for a usage line: `<size>`, `[<epoch>]`, `<hosts>...`, `noout|nomove`, `[--open]`, `[--lun
/// <N>]`, `[--block-size 512|4096]`.
fn format_arg(arg: &Arg) -> String {
    let text = match (arg.get_long(), arg.get_action()) {
        (None, _) if arg.get_possible_values().is_empty() => {
            let several = arg.get_num_args().is_some_and(|number| number.max_values() > 1)
                || super::several::is_repeatable(arg);
            format!("<{}>{}", arg.get_id(), if several { "..." } else { "" })
        }
        (None, _) => value_form(arg),
        (Some(long), ArgAction::SetTrue) => format!("--{long}"),
        (Some(long), _) => match arg.get_possible_values() {
            values if values.is_empty() => format!("--{long} <{}>", value_form(arg).to_lowercase()),
            _ => format!("--{long} {}", value_form(arg)),
        },
    };
    if arg.is_required_set() { text } else { format!("[{text}]") }
}

/// The placeholder for an argument's value: its possible values if it has a fixed set, otherwise its value name.
fn value_form(arg: &Arg) -> String {
    let values: Vec<String> =
        arg.get_possible_values().iter().map(|value| value.get_name().to_owned()).collect();
    match (values.is_empty(), arg.get_value_names()) {
        (false, _) => values.join("|"),
        (true, Some([name, ..])) => name.to_string(),
        (true, _) => arg.get_id().to_string(),
    }
}

#[cfg(test)]
mod tests {
    use clap::FromArgMatches;

    use super::*;
    use crate::args::{Cli, command};

    fn usage_output(line: &str) -> UsageOutput {
        let words: Vec<String> = line.split_whitespace().map(str::to_owned).collect();
        let root = command();
        let matches =
            root.clone().try_get_matches_from(std::iter::once("lus".to_owned()).chain(words.clone()));
        match matches.and_then(|matches| Cli::from_arg_matches(&matches)) {
            Ok(cli) => panic!("it parses: {cli:?}"),
            Err(error) => render_error(&root, &words, &error),
        }
    }

    fn invalid(line: &str) -> String {
        match usage_output(line) {
            UsageOutput::Invalid(text) => text,
            UsageOutput::Help(text) => panic!("unexpected help output: {text}"),
        }
    }

    const CREATE: &str = "target create <target> [--open] [--serial <text>] [--model <text>] [--fail-if-exists] :  create an iSCSI target or an NVMe subsystem\nError EINVAL: invalid command\n";

    #[test]
    fn syntax_errors_show_the_problem_and_the_usage() {
        for (line, problem) in [
            ("target create", "missing required parameter target(IQN)"),
            (
                "target create foo",
                "invalid iSCSI name 'foo': it must begin with iqn., eui. or naa. (or nqn. for NVMe)",
            ),
            ("target create iqn.2026-11.x:y z", "unused arguments: ['z']"),
            ("target create iqn.2026-11.x:y --frob", "unused arguments: ['--frob']"),
            ("target create iqn.2026-11.x:y --open --open", "'--open' is given more than once"),
            ("target create iqn.2026-11.x:y -f yaml", "yaml not in plain|json|json-pretty"),
            ("-f yaml target create iqn.2026-11.x:y", "yaml not in plain|json|json-pretty"),
            ("target create iqn.2026-11.x:y -f", "a value is required for '--format <FORMAT>'"),
            (
                "target create iqn.2026-11.x:y --name a --id b",
                "'--name <NAME>' cannot be used with '--id <ID>'",
            ),
        ] {
            assert_eq!(invalid(line), format!("Invalid command: {problem}\n{CREATE}"), "{line}");
        }
        assert_eq!(
            invalid("lu create rbd/x 10X --wwn 1"),
            "Invalid command: invalid size '10X': the units are B, K, M, G, T, P and E, or KiB and so on: powers of 1024, as for rbd\n\
             lu create <lu>... <size> [--block-size 512|4096] [--physical-block-size 512|4096|16384|65536] [--wwn <hex>] \
             [--serial <text>] [--vendor <text>] [--product <text>] [--read-only] [--detect-zeroes] [--object-size <size>] [--data-pool <pool>] [--like <lu>] [--fail-if-exists] [--if-not-exists] :  \
             create an RBD image and add it as a logical unit\nError EINVAL: invalid command\n"
        );
        assert_eq!(
            invalid("dump x"),
            "Invalid command: invalid epoch 'x': expected a whole number\ndump [<epoch>] :  print the LUS map (the gateway configuration), at the current or an earlier epoch\n\
             Error EINVAL: invalid command\n"
        );
        assert_eq!(
            invalid("--frob"),
            "Invalid command: unused arguments: ['--frob']\nError EINVAL: invalid command\n"
        );
    }

    #[test]
    fn unknown_command_lists_the_closest_matches() {
        let targets = "no valid command found; 9 closest matches:\n\
                       target create <target> [--open] [--serial <text>] [--model <text>] [--fail-if-exists]\n\
                       target ls\n\
                       target info <target>\n\
                       target rm <target> [--yes-i-really-mean-it] [--if-exists]\n\
                       target allow <target> [<networks>...] [--off] [--yes-i-really-mean-it]\n\
                       target copy <target> on|off\n\
                       target auth set <target> [--chap-name <name>] [--in-file <file>] [--mutual] [--mutual-name <name>] [--no-mutual] [--yes-i-really-mean-it]\n\
                       target auth rm <target> [--if-exists]\n\
                       target auth ls\n\
                       Error EINVAL: invalid command\n";
        assert_eq!(invalid("target"), targets);
        assert_eq!(invalid("-f json --id admin target"), targets);
        for (line, start) in [
            ("target lss", "1 closest matches:\ntarget ls\nError"),
            ("tagret create iqn.2026-11.x:y", "1 closest matches:\ntarget create "),
            ("lus ls", "2 closest matches:\nlu ls [<pool>] [--long]\nlun ls "),
            ("disk list", "1 closest matches:\nlu ls "),
            ("snap create rbd/a@s", "1 closest matches:\nlu snap create "),
            ("resize rbd/a", "1 closest matches:\nlu resize "),
            ("lu snap craete", "1 closest matches:\nlu snap create "),
            ("hots add", "1 closest matches:\nhost add "),
            ("hos", "3 closest matches:\nhost add "),
            ("doctor", "see lus --help\n"),
            ("target frobnicate", "see lus target --help\n"),
        ] {
            let text = invalid(line);
            assert!(text.starts_with(&format!("no valid command found; {start}")), "{line}: {text}");
        }
    }

    #[test]
    fn help_requests_are_not_errors() {
        for line in ["--help", "-h", "lu --help", "lu create --help", "help", "help lu create"] {
            assert!(matches!(usage_output(line), UsageOutput::Help(_)), "{line}");
        }
    }

    #[test]
    fn every_command_is_listed_in_help_and_every_command_and_argument_has_a_description() {
        let mut root = command();
        root.build();
        for (path, command) in leaves(&root) {
            let line = format!("{} --help", path.rsplit_once(' ').map_or("", |(above, _)| above));
            let UsageOutput::Help(help) = usage_output(&line) else { panic!("{line}") };
            assert!(help.contains(command.get_name()), "{path}");
            assert!(command.get_about().is_some(), "{path}");
            for arg in command.get_arguments() {
                assert!(arg.get_help().is_some(), "{path} {}", arg.get_id());
            }
        }
    }

    #[test]
    fn edit_distance_counts_inserted_deleted_and_replaced_characters() {
        assert_eq!(
            [edits("", ""), edits("ls", "lss"), edits("tagret", "target"), edits("abc", "")],
            [0, 1, 2, 3]
        );
    }
}
