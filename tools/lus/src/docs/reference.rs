//! Generates doc/cli.md and the other reference pages from the code, and tests that they are up to date.

use std::fmt::Write;
use std::path::PathBuf;

use clap::{Arg, ArgAction, Command};

use lus_map::operation::{Operation, State};
use lus_map::{Code, Severity};
use serde_json::{Map, Value, json};

use crate::args::command;
use crate::cli::usage;

/// If this environment variable is set, the tests rewrite the files instead of comparing them.
const BLESS: &str = "LUS_BLESS";

const HEAD: &str = "\
<!-- Written by `LUS_BLESS=1 cargo test -p lus reference`, from the command itself. -->

# The lus command

";

const CONVENTIONS: &str = "\
## Output and exit codes

| | |
|---|---|
| stdout | data: plain text, `-f json` on one line, `-f json-pretty` indented |
| stderr | messages such as `target 'iqn...' created`, and errors |
| success | exit code 0, also when a command that creates or sets something is repeated: `target 'iqn...' already exists` |
| already created | creating a snapshot that exists, or a disk or clone that has been written to, fails with EEXIST; with `--if-not-exists` it succeeds, and the JSON has `\"existed\": true`; with `--fail-if-exists` every repetition fails |
| already removed | a second `rm` or `unmap` fails with ENOENT; with `--if-exists` it succeeds |
| failure | `Error ENOENT: no such target iqn...`; the exit code is the error number, here 2 |
| bad syntax | `Invalid command: ...`, the command's usage, `Error EINVAL: invalid command`; exit code 22 |
| dangerous change | a command that destroys more than it names says what would be lost, and requires `--yes-i-really-mean-it` (EBUSY, EPERM): a disk's data, all its snapshots, a secret, a connected host's disk or last path, or another client's lock. A command that names the disk whose access ends, or the one snapshot or secret to remove, does not ask |

Exit codes that scripts may need to distinguish:

| code | name | when |
|---|---|---|
| 1 | EPERM | `--yes-i-really-mean-it` is missing, and the command would destroy data, blocklist a client or forget a client that is not fenced yet; or the map was written by a newer version of LUS |
| 2 | ENOENT | no such target, host, logical unit, daemon, image, pool or epoch; or the LUS pool does not exist |
| 4 | EINTR | a migration, a snapshot rollback or a host test was interrupted; after an interrupted rollback, the disk is not served |
| 5 | EIO | Ceph or a stored object gave an unexpected result, or the output could not be written; a host has failed `lus host test` |
| 11 | EAGAIN | a concurrent change interfered, or a group snapshot could not be taken in time: repeat the command; a daemon has not acknowledged that access has ended: repeat `lus status --require-ack` |
| 13 | EACCES | this client or the daemons lack the required cephx capabilities |
| 16 | EBUSY | [another operation](operations.md#commands-that-overlap) conflicts with the command; the disk is mapped, pinned or locked by another client; the target, host or group to remove is in use; a connected host would be cut off; a host writes to the disk to roll back; the daemon is still up, or no other daemon can take over its disks; an upgrade is in progress |
| 17 | EEXIST | the object exists, and has older data or different settings, or `--fail-if-exists` was given; the LUN, WWN or serial number is already in use |
| 21 | EISDIR | the file to write is a directory |
| 22 | EINVAL | bad syntax or an invalid value |
| 28 | ENOSPC | the pool has too little free space for a migration, a flatten, a rollback or new images |
| 30 | EROFS | the image is a non-primary mirror copy |
| 39 | ENOTEMPTY | the image has snapshots and was not removed |
| 61 | ENODATA | `lus host test` has not seen a required item |
| 95 | ENOTSUP | a daemon cannot take part in a migration: it is too old, or has no address for links |
| 108 | ESHUTDOWN | the RADOS client of the command was fenced or blocklisted |
| 110 | ETIMEDOUT | the operation timed out; if the command was making a change, the change may or may not have been applied |
| 112 | EHOSTDOWN | the destination daemon is not up, is out, or cannot activate the floating portal |
| 125 | ECANCELED | the command stalled, and meanwhile another `lus` command took over or abandoned its operation |

Other errors of Ceph and of the operating system keep their own numbers.

Each change atomically creates the next epoch of the LUS map, so concurrent commands all take effect, one after another. A command
that revokes access or changes a secret waits until the daemons enforce the change, and until the commands that had started have completed.
Daemons that have stopped or are fenced are not waited for. If another daemon has not acknowledged the change after 60 s, or no daemon has
been reachable for 10 s, the command names it and exits with 11. The change stays. A command that moves
logical units or marks daemons in or out returns once the map is updated; the daemons complete the work in the background.

In a terminal that is too narrow for a listing, times are shortened and rows continue on further lines. A file or a pipe always gets one line for each row.

A command ends with ETIMEDOUT if Ceph neither answers a request nor reports progress for 120 s. The request may still take effect,
so treat the command as interrupted, and repeat it. Long work, such as a migration, continues while it makes progress. `lus api`, `lus top` and
`lus events --follow` wait for Ceph to return. `--ceph-timeout` or `LUS_CEPH_TIMEOUT` sets the limit for any command.

The cluster, client name and key are found as for `ceph`: from options, then `CEPH_ARGS` and `CEPH_CONF`, then
/etc/ceph. The map is in pool `.lus`, unless `--lus-pool` or `LUS_POOL` names another pool.

";

/// The section of doc/cli.md on output and exit codes.
pub(crate) fn conventions() -> &'static str {
    CONVENTIONS
}

/// Generates the content of doc/cli.md.
fn reference() -> String {
    let mut root = command();
    root.build();
    let mut text = HEAD.to_owned();
    text += &introduction(&root);
    text += CONVENTIONS;
    text += "## Commands\n\n```\n";
    for (path, command) in usage::leaves(&root) {
        let _ = writeln!(text, "lus {}", usage::usage(&path, command));
    }
    text += "```\n\n## Global options\n\n";
    text += &arguments(root.get_arguments());
    for (path, command) in usage::leaves(&root) {
        let about = command.get_about().map(ToString::to_string).unwrap_or_default();
        let _ = write!(text, "\n## lus {path}\n\n{about}.\n\n    lus {}\n", usage::usage(&path, command));
        for part in [
            arguments(command.get_arguments().filter(|arg| !arg.is_global_set())),
            command.get_after_long_help().map(|help| markdown(&help.to_string())).unwrap_or_default(),
        ] {
            if !part.is_empty() {
                text.push('\n');
                text += &part;
            }
        }
    }
    text.truncate(text.trim_end().len());
    text + "\n"
}

/// The introduction of doc/cli.md, taken from the top-level help.
fn introduction(root: &Command) -> String {
    let about = root.get_long_about().map(ToString::to_string).unwrap_or_default();
    let examples = root.get_after_long_help().map(ToString::to_string).unwrap_or_default();
    format!("{}\n{}\n", markdown(&about), markdown(&examples))
}

/// Converts help text to Markdown. Indented lines become code blocks.
fn markdown(help: &str) -> String {
    let mut text = String::new();
    let mut after_block = true;
    for line in help.trim_end().lines() {
        let in_block = line.starts_with("    ");
        if in_block && !after_block && !text.ends_with("\n\n") {
            text.push('\n');
        }
        after_block = in_block;
        text += line;
        text.push('\n');
    }
    text
}

fn arguments<'a>(arguments: impl Iterator<Item = &'a Arg>) -> String {
    let mut rows = String::new();
    for arg in arguments.filter(|arg| !matches!(arg.get_id().as_str(), "help")) {
        let mut names: Vec<String> = arg.get_short().map(|short| format!("-{short}")).into_iter().collect();
        names.extend(
            arg.get_long_and_visible_aliases().unwrap_or_default().iter().map(|long| format!("--{long}")),
        );
        if arg.is_positional() {
            names.push(format!("<{}>", arg.get_id()));
        }
        let takes_value = !arg.is_positional() && !matches!(arg.get_action(), ArgAction::SetTrue);
        let value = arg.get_value_names().filter(|_| takes_value).map(|names| format!(" {}", names[0]));
        let values: Vec<String> =
            arg.get_possible_values().iter().map(|value| format!("`{}`", value.get_name())).collect();
        let mut help = arg.get_help().map(ToString::to_string).unwrap_or_default();
        if takes_value && !values.is_empty() && !arg.is_hide_possible_values_set() {
            let _ = write!(help, ": {}", values.join(", "));
        }
        if let [default] = arg.get_default_values()
            && takes_value
        {
            let _ = write!(help, " [default: {}]", default.to_string_lossy());
        }
        let _ = writeln!(rows, "| `{}{}` | {help} |", names.join("`, `"), value.unwrap_or_default());
    }
    match rows.is_empty() {
        true => rows,
        false => format!("| | |\n|---|---|\n{rows}"),
    }
}

/// Generates doc/health.md from the table of health codes.
fn health() -> String {
    let mut text = HEALTH_HEAD.to_owned();
    for code in Code::ALL {
        let severity = match code.severity() {
            Severity::Warn => "warning",
            Severity::Err => "error",
        };
        let _ = writeln!(
            text,
            "\n## {code}\n\n* Severity: {severity}.\n* Cause: {}.\n* Remedy: {}.",
            mark_commands(code.cause()),
            mark_commands(code.remedy())
        );
    }
    text
}

/// Formats the commands in a sentence as Markdown code. A command continues with subcommands, options and placeholders.
fn mark_commands(sentence: &str) -> String {
    /// The words of Ceph's commands, and literal arguments of `lus`.
    const LITERALS: &str = "blocklist config crash detail health image info ls nofailover osd pool remove rm";
    let (root, mut marked, mut rest) = (command(), Vec::new(), sentence.split(' ').peekable());
    while let Some(first) = rest.next() {
        let (mut words, mut level, mut punctuation) =
            (vec![first], Some(&root).filter(|_| first == "lus"), "");
        while let Some(next) = rest.peek().filter(|_| ["lus", "ceph", "rbd"].contains(&first)) {
            let word = next.trim_end_matches([',', ';', ':', '.', ')']);
            let subcommand = level.and_then(|it| it.find_subcommand(word));
            let is_argument =
                word.starts_with('-') || word.chars().all(|it| it.is_ascii_uppercase() || it == '/');
            if subcommand.is_none() && !is_argument && !LITERALS.split(' ').any(|it| it == word) {
                break;
            }
            (level, punctuation) = (subcommand, &next[word.len()..]);
            words.push(word);
            rest.next();
            if !punctuation.is_empty() {
                break;
            }
        }
        marked.push(if words.len() > 1 {
            format!("`{}`{punctuation}", words.join(" "))
        } else {
            first.to_owned()
        });
    }
    marked.join(" ")
}

#[test]
fn commands_in_a_remedy_are_formatted_as_code() {
    assert_eq!(
        mark_commands(
            "a lus command died: run lus daemon auth ID -o - and lus lu rm LU, or ceph health detail for more"
        ),
        "a lus command died: run `lus daemon auth ID -o -` and `lus lu rm LU`, or `ceph health detail` for more"
    );
}

const HEALTH_HEAD: &str = "\
<!-- Written by `LUS_BLESS=1 cargo test -p lus reference`, from the table in lus-map/src/health/code.rs. -->

# Health

`lus health` prints the health status on one line. `lus health detail` adds a line for each problem, with its cause. `lus lu info LU` shows the problems of
one logical unit.

    HEALTH_OK      all logical units are served and all daemons respond
    HEALTH_WARN    something needs attention; under some warnings, such as LUS_LU_RELEASED, hosts may have to wait
    HEALTH_ERR     host I/O is blocked, or data is at risk

Each section below gives the default severity of its check. `LUS_DAEMON_DOWN` is an error when no daemon is up.

Daemons report their own health checks through the Ceph manager every few seconds. Without a manager, `lus health` shows only the checks derived from the map and the images.
Scripts can read `lus health detail -f json`. `lus health mute` [silences a known problem](monitoring.md#mute-a-check).
";

/// Generates codes.json, the health check summaries that the mgr module uses to aggregate the daemons' reports.
fn codes() -> String {
    let row = |code: &Code| {
        let summary = |count| code.summary(count).replace("1000", "{}");
        (code.name().to_owned(), json!({"one": summary(1), "many": summary(1000)}))
    };
    let codes: Map<String, Value> = Code::ALL.iter().map(row).collect();
    format!("{:#}\n", Value::from(codes))
}

#[test]
fn reference_is_current() {
    let pages = [
        ("doc/cli.md", reference()),
        ("doc/health.md", health()),
        ("tools/mgr/lus/codes.json", codes()),
        ("doc/spec.schema.json", format!("{:#}\n", lus_spec::schema())),
    ];
    for (page, wanted) in pages {
        let path = PathBuf::from(env!("CARGO_MANIFEST_DIR")).join("../..").join(page);
        if std::env::var_os(BLESS).is_some() {
            std::fs::write(&path, wanted).unwrap();
            continue;
        }
        let found = std::fs::read_to_string(&path).unwrap_or_default();
        assert!(
            found == wanted,
            "{page} is out of date; regenerate it: LUS_BLESS=1 cargo test -p lus reference"
        );
    }
}

/// Generates the table in lus-map/README.md that shows which LU operations may run at the same time.
fn operations() -> String {
    let cell = |items: Vec<String>| if items.is_empty() { "-".to_owned() } else { items.join(", ") };
    let state = |state: &State| match state {
        State::GroupRollingBack => "in a group rollback".to_owned(),
        State::Released => "released".to_owned(),
        State::Trashed => "in the trash".to_owned(),
        State::Migrating => "migrating".to_owned(),
        State::Switching => "switching images".to_owned(),
        State::RbdMigration => "in an `rbd migration`".to_owned(),
        State::Busy(operation) => format!("running `{operation}`"),
    };
    let mut text = "| `lus lu ...` | may start while the disk runs | not while the disk is | not while a parent is | not while a clone is |\n\
                    |---|---|---|---|---|\n"
        .to_owned();
    for operation in Operation::ALL {
        let rule = operation.rule();
        let beside = cell(rule.concurrent.iter().map(|other| format!("`{other}`")).collect());
        let [disk, parent, clone] = [rule.disk, rule.ancestors, rule.descendants]
            .map(|states| cell(states.iter().map(state).collect()));
        let _ = writeln!(text, "| `{operation}` | {beside} | {disk} | {parent} | {clone} |");
    }
    text
}

#[test]
fn the_table_of_operations_is_current() {
    const START: &str = "<!-- operations -->\n";
    const END: &str = "<!-- /operations -->";
    let path = PathBuf::from(env!("CARGO_MANIFEST_DIR")).join("../../lus-map/README.md");
    let found = std::fs::read_to_string(&path).unwrap();
    let (before, rest) = found.split_once(START).expect("lus-map/README.md has the start marker");
    let (_, after) = rest.split_once(END).expect("lus-map/README.md has the end marker");
    let wanted = format!("{before}{START}\n{}\n{END}{after}", operations());
    if std::env::var_os(BLESS).is_some() {
        return std::fs::write(&path, wanted).unwrap();
    }
    assert!(
        found == wanted,
        "the table in lus-map/README.md differs from Operation::rule; regenerate it: LUS_BLESS=1 cargo test -p lus reference"
    );
}
