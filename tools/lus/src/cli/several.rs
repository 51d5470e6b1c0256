//! Lets a command take several hosts or disks, by running it once for each.
//!
//! Invariants:
//! - Only a line that would otherwise be a syntax error is expanded.
//! - Nothing runs unless every name is valid. A disk's name has a pool, so a misplaced snapshot or size is not one.
//! - Nothing runs if the order of the words suggests [pairs].
//!
//! Each run is a process of its own, because a command keeps its signal handlers and exits at a timeout.

pub(crate) mod pairs;

use std::ffi::{OsStr, OsString};
use std::io::Write;
use std::path::PathBuf;
use std::process::{ExitCode, Stdio};

use clap::{Arg, ArgMatches, Command};
use lus_map::{Iqn, LuName};
use lusd_ceph::Errno;

use crate::access::auth::FILE_BYTES_MAX;
use crate::cli::error::Failure;
use crate::cli::output::{Format, Reply, first_few, print_stderr};
use crate::cli::spelling::{self, Line};
use crate::cli::text;
use crate::cli::usage::{UsageOutput, render_error};
use crate::cluster::unconfirmed::HAS_WAITED;

/// The commands that take several hosts as their argument `initiator`.
const OF_HOSTS: &[&str] = &[
    "host rm",
    "host limit",
    "host register-by-name",
    "host forget",
    "host allow",
    "host portals",
    "host auth set",
    "host auth rm",
    "host tls set",
    "host tls drop-old",
    "host tls rm",
];
/// The commands that take several disks as their argument `lu`. The commands of snapshots are not among them, because
/// only a disk group makes the snapshots of several disks consistent.
const OF_DISKS: &[&str] = &[
    "lu create",
    "lu add",
    "lu info",
    "lu move",
    "lu pin",
    "lu unpin",
    "lu release",
    "lu resume",
    "lu reacquire",
    "lu access",
    "lu limit",
    "lu detect-zeroes",
    "lu schedule add",
    "lu schedule rm",
    "lu flatten",
    "lu resync",
    "lu forget-names",
    "lu trash",
    "lu restore",
    "lu rm",
    "lun map",
    "lun unmap",
];
/// The commands whose last argument is optional, so that only the form of a word shows whether it is a name.
const WITH_OPTIONAL_END: [&str; 3] = ["host allow", "host portals", "lu pin"];
/// The commands in which `--host` can be repeated.
const WITH_HOST_OPTION: [&str; 2] = ["lun map", "lun unmap"];
/// The options whose value can belong to one disk only.
const FOR_ONE_DISK: [&str; 4] = ["--lun", "--wwn", "--serial", "--image"];
const PAIRS: &str = "the order of the words suggests pairs, but every host and option would apply to every name; use one \
                     command for each pair, or put all names first";
const SEVERAL_HELP: &str = "; you can give several";

/// The ID of the positional argument for which the command `path` takes several values.
fn repeatable_argument(path: &str) -> Option<&'static str> {
    OF_HOSTS.contains(&path).then_some("initiator").or(OF_DISKS.contains(&path).then_some("lu"))
}

/// Whether the command `path` takes several disks.
pub(super) fn takes_disks(path: &str) -> bool {
    OF_DISKS.contains(&path)
}

/// Says in the help of each such argument that it takes several values.
pub(crate) fn add_help(root: Command) -> Command {
    fn below(path: &str, command: Command) -> Command {
        let describe = |arg: Arg| {
            let suffix = match arg.get_id().as_str() {
                id if repeatable_argument(path) == Some(id) => SEVERAL_HELP,
                "host" if WITH_HOST_OPTION.contains(&path) => "; you can repeat the option",
                _ => return arg,
            };
            let help = format!("{}{suffix}", arg.get_help().map(ToString::to_string).unwrap_or_default());
            arg.help(help)
        };
        let descend = |inner: Command| below(format!("{path} {}", inner.get_name()).trim_start(), inner);
        command.mut_args(describe).mut_subcommands(descend)
    }
    below("", root)
}

/// Whether [`add_help`] has described the positional argument `arg`.
pub(crate) fn is_repeatable(arg: &Arg) -> bool {
    arg.get_help().is_some_and(|help| help.to_string().ends_with(SEVERAL_HELP))
}

/// The command lines that one line with several names stands for.
pub(crate) struct Lines {
    /// The names of each line, and its words, which begin with the program's name.
    each: Vec<(String, Vec<OsString>)>,
    path: String,
    /// The reason why the line cannot apply to several names.
    conflict: Option<String>,
    /// A host's name that may be meant as another target, and the words of a command that succeeds if it is one.
    doubt: Option<(String, Vec<OsString>)>,
}

fn parses<T: std::str::FromStr>(word: &OsStr) -> bool {
    word.to_str().is_some_and(|text| text.parse::<T>().is_ok())
}

/// Returns `None` unless the `typed` words have several names where the command takes them.
pub(crate) fn expand(root: &Command, typed: &[OsString]) -> Option<Lines> {
    let order = Line::split(root, typed)?.typed;
    let mut line = Line::split(root, &spelling::translate(root, typed.to_vec()))?;
    let path = line.path.join(" ");
    let first = line.position_of(repeatable_argument(&path)?)?;
    let hosts = if WITH_HOST_OPTION.contains(&path.as_str()) { take_hosts(&mut line) } else { Vec::new() };
    let surplus = match WITH_OPTIONAL_END.contains(&path.as_str()) {
        true => {
            let is_name = if takes_disks(&path) { parses::<LuName> } else { parses::<Iqn> };
            line.positional.iter().skip(first + 1).take_while(|word| is_name(word)).count()
        }
        false => line.positional.len().checked_sub(line.positionals_max())?,
    };
    if surplus == 0 && hosts.len() < 2 {
        return None;
    }
    let (before, rest) = line.positional.split_at(first);
    let (given, after) = rest.split_at(surplus + 1);
    let mut conflict = conflict(&line.other, given.len(), hosts.len());
    let (names, hosts) = (Vec::from_iter(distinct(given)), Vec::from_iter(distinct(&hosts)));
    if pairs::suggests_pairs(&order, &names, &hosts) {
        conflict = Some(PAIRS.to_owned());
    }
    let doubt = pairs::second_target(given).filter(|_| !takes_disks(&path)).map(|name| {
        let options = line.global.iter().filter_map(|(option, value)| Some([option.into(), value.clone()?]));
        let listing = ["lun".into(), "ls".into(), "--".into(), name.clone()];
        (name.to_string_lossy().into_owned(), options.flatten().chain(listing).collect())
    });
    let option = |name: &str, value: &OsStr| OsString::from_iter([OsStr::new(name), value]);
    let mut each = Vec::new();
    for name in names {
        for host in hosts.iter().map(Some).chain(hosts.is_empty().then_some(None)) {
            let (mut label, mut words) = (name.to_string_lossy().into_owned(), line.other.clone());
            if let Some(host) = host {
                label += &format!(" for {}", host.to_string_lossy());
                words.push(option("--host=", host));
            }
            if path == "lun map" && hosts.len() > 1 {
                words.extend(hosts.iter().map(|host| option("--shared-with=", host)));
            }
            words.extend([&["--".into()], before, std::slice::from_ref(name), after].concat());
            each.push((label, words));
        }
    }
    Some(Lines { each, path, conflict, doubt })
}

/// Iterates over `values` without repetitions, which would replace a secret that was just printed.
fn distinct<T: PartialEq>(values: &[T]) -> impl Iterator<Item = &T> {
    values.iter().enumerate().filter(|(at, value)| !values[..*at].contains(value)).map(|(_, value)| value)
}

/// Removes the values of `--host` from a line of `lus lun`, also those of `LU --host A B`.
fn take_hosts(line: &mut Line<'_>) -> Vec<OsString> {
    let mut hosts = Vec::new();
    let mut words = std::mem::take(&mut line.other).into_iter();
    while let Some(word) = words.next() {
        match word.to_str().and_then(|text| text.strip_prefix("--host=")) {
            Some(host) => hosts.push(host.into()),
            None if word == "--host" => hosts.extend(words.next()),
            None => line.other.push(word),
        }
    }
    let is_host = |word: &mut OsString| !parses::<LuName>(word) && parses::<Iqn>(word);
    let behind_disk = line.positionals_max();
    if !hosts.is_empty() && line.positional.len() > behind_disk {
        hosts.extend(line.positional.extract_if(behind_disk.., is_host));
    }
    hosts
}

fn conflict(options: &[OsString], names: usize, hosts: usize) -> Option<String> {
    let words = || options.iter().filter_map(|word| word.to_str());
    let has = |option: &&str| words().any(|word| word.split('=').next() == Some(option));
    if let Some(option) = FOR_ONE_DISK.into_iter().find(has).filter(|_| names > 1) {
        return Some(format!("{option} applies to one disk only"));
    }
    // The first run would take the disk from the other hosts, and NVMe hosts would delete their devices.
    (hosts > 1 && has(&"--replace"))
        .then(|| "--replace takes one host; put several into a group, and use --group".to_owned())
}

fn invalid(why: &str) -> UsageOutput {
    UsageOutput::Invalid(format!("Invalid command: {why}\nError EINVAL: invalid command\n"))
}

/// Returns `words` with stdin as their `--in-file`.
fn reading_stdin(words: &[OsString]) -> Vec<OsString> {
    let (mut kept, mut rest) = (Vec::new(), words.iter());
    while let Some(word) = rest.next().filter(|word| *word != "--") {
        match word.as_encoded_bytes() {
            b"-i" | b"--in-file" => drop(rest.next()),
            text if text.starts_with(b"-i") || text.starts_with(b"--in-file=") => {}
            _ => kept.push(word.clone()),
        }
    }
    kept.into_iter().chain(["--in-file=-".into(), "--".into()]).chain(rest.cloned()).collect()
}

impl Lines {
    /// Checks all lines before the first one runs. Returns the arguments of the last one's subcommand.
    fn check(&self, root: &Command) -> Result<ArgMatches, UsageOutput> {
        let (mut parser, mut matches) = (root.clone(), ArgMatches::default());
        for (_, words) in &self.each {
            matches = parser.try_get_matches_from_mut(words).map_err(|error| {
                let words = Vec::from_iter(words[1..].iter().map(|word| word.to_string_lossy().into_owned()));
                render_error(root, &words, &error)
            })?;
        }
        while let Some((_, inner)) = matches.remove_subcommand() {
            matches = inner;
        }
        self.conflict.as_ref().map_or(Ok(matches), |why| Err(invalid(why)))
    }

    /// Whether each line prints a key as text, without the name of its host in front of it.
    fn needs_headings(&self, matches: &ArgMatches) -> bool {
        let has = |id| matches.try_contains_id(id).unwrap_or_default();
        matches.get_one("format") == Some(&Format::Plain)
            && (self.path == "host tls set" || (has("chap_name") && !has("input")))
    }

    /// Runs the lines in order. A failure does not stop the others, so that a typo leaves no other host its access.
    ///
    /// # Errors
    /// The help, or the usage error of an invalid line. Nothing has run then.
    pub(crate) fn run(&self, root: &Command) -> Result<ExitCode, UsageOutput> {
        let matches = self.check(root)?;
        if let Some((name, _)) = self.doubt.as_ref().filter(|(_, words)| succeeds_silently(words)) {
            return Err(invalid(&pairs::target_among_hosts(name)));
        }
        // A pipe can be read only once.
        let pipe = matches.try_get_one::<PathBuf>("input").unwrap_or_default();
        let pipe = pipe.filter(|path| path.as_os_str() == "-" || !path.is_file());
        let input = match pipe.map(|path| text::read_file_or_stdin(path, FILE_BYTES_MAX)).transpose() {
            Ok(input) => input,
            Err(failure) => return Ok(fail(&failure)),
        };
        let (mut first_code, mut not_done, mut is_stopped) = (None, Vec::new(), false);
        let mut has_waited = false;
        for (label, words) in &self.each {
            if !is_stopped {
                if self.needs_headings(&matches) {
                    // The line itself fails if stdout is closed.
                    let _ = Reply::text(format!("# {label}\n")).print(Format::Plain);
                }
                let Err(code) = run_line(words, input.as_deref(), has_waited) else { continue };
                // The later hosts must not keep their access for a minute each.
                has_waited |= code == Errno::EAGAIN.raw();
                first_code.get_or_insert(code);
                is_stopped = [Errno::ETIMEDOUT, Errno::EINTR].iter().any(|errno| errno.raw() == code);
            }
            not_done.push(label.clone());
        }
        let Some(code) = first_code else { return Ok(ExitCode::SUCCESS) };
        let why = format!(
            "{} of {} not done: {}",
            not_done.len(),
            self.each.len(),
            first_few(not_done.iter().cloned())
        );
        Ok(fail(&Failure::new(Errno::from_raw(code), why)))
    }
}

fn fail(failure: &Failure) -> ExitCode {
    print_stderr(failure);
    ExitCode::from(failure.exit_code())
}

fn succeeds_silently(arguments: &[OsString]) -> bool {
    let output =
        std::env::current_exe().and_then(|lus| std::process::Command::new(lus).args(arguments).output());
    output.is_ok_and(|output| output.status.success())
}

/// Runs one line with this program, and gives it `input` as its `--in-file`. The error is its exit code.
fn run_line(words: &[OsString], input: Option<&[u8]>, has_waited: bool) -> Result<(), i32> {
    let status = std::env::current_exe().and_then(|lus| {
        let mut command = std::process::Command::new(lus);
        command.envs(has_waited.then_some((HAS_WAITED, "1")));
        let Some(input) = input else { return command.args(&words[1..]).status() };
        let mut child = command.args(&reading_stdin(words)[1..]).stdin(Stdio::piped()).spawn()?;
        // A line that fails before it reads reports that itself.
        let _ = child.stdin.take().map(|mut stdin| stdin.write_all(input));
        child.wait()
    });
    match status {
        Ok(status) if status.success() => Ok(()),
        Ok(status) => Err(status.code().unwrap_or(Errno::EINTR.raw())),
        Err(error) => {
            print_stderr(Failure::new(Errno::EIO, format!("cannot run lus: {error}")));
            Err(Errno::EIO.raw())
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::args::command;
    use crate::cli::usage::leaves;

    fn lines(root: &Command, line: &str) -> Option<Lines> {
        expand(root, &Vec::from_iter(["lus"].into_iter().chain(line.split(' ')).map(OsString::from)))
    }

    #[test]
    fn line_with_several_names_becomes_one_line_for_each() {
        let root = command();
        let of_both = [
            "lun map --host=iqn.a --shared-with=iqn.a --shared-with=iqn.b -- iqn.t p/a",
            "lun map --host=iqn.b --shared-with=iqn.a --shared-with=iqn.b -- iqn.t p/a",
        ];
        for (line, expected) in [
            (
                "host remove iqn.t iqn.a iqn.b iqn.a",
                ["host remove -- iqn.t iqn.a", "host remove -- iqn.t iqn.b"],
            ),
            ("-f json lu move p/a p/b c", ["-f json lu move -- p/a c", "-f json lu move -- p/b c"]),
            ("lu limit p/a --iops 5 p/b", ["lu limit --iops 5 -- p/a", "lu limit --iops 5 -- p/b"]),
            ("lun map iqn.t p/a --host iqn.a --host=iqn.b", of_both),
            ("lun map iqn.t p/a --host iqn.a iqn.b", of_both),
            ("lu pin p/a p/b", ["lu pin -- p/a", "lu pin -- p/b"]),
            ("lu pin p/a p/b c", ["lu pin -- p/a c", "lu pin -- p/b c"]),
            (
                "host allow iqn.t iqn.a iqn.b ::1 ::2",
                ["host allow -- iqn.t iqn.a ::1 ::2", "host allow -- iqn.t iqn.b ::1 ::2"],
            ),
            ("lu create --pool p --size 2M a b", ["lu create -- p/a 2M", "lu create -- p/b 2M"]),
            ("lu create -p p a b 2M", ["lu create -- p/a 2M", "lu create -- p/b 2M"]),
            ("lu move -p p a b c", ["lu move -- p/a c", "lu move -- p/b c"]),
            ("lu info -p p a q/b", ["lu info -- p/a", "lu info -- q/b"]),
        ] {
            let found = lines(&root, line).unwrap();
            assert_eq!(found.check(&root).err(), None, "{line}");
            assert_eq!(
                Vec::from_iter(found.each.iter().map(|(_, words)| words[1..].join(OsStr::new(" ")))),
                expected
            );
        }
    }

    #[test]
    fn line_with_one_name_is_left_alone() {
        let root = command();
        for line in [
            "lu rm p/a",
            "lu rm",
            "lu move p/a b",
            "lun map iqn.t p/a --host iqn.a",
            "lu rename p/a p/b p/c",
            "lu pin p/a b",
            "host allow iqn.t iqn.a ::1 ::2",
        ] {
            assert!(lines(&root, line).is_none(), "{line}");
        }
    }

    #[test]
    fn nothing_runs_if_a_name_is_invalid_or_an_option_is_for_one_name() {
        let root = command();
        for line in [
            "lu rm p/a monday --yes-i-really-mean-it",
            "lu rm -p p a monday --yes-i-really-mean-it",
            "lu remove -p p a monday",
            "lu add p/a p/b --serial x",
            "lun map iqn.t p/a p/b --lun=1",
            "lun map iqn.t p/a iqn.a",
            "lun map iqn.t p/a --host iqn.a iqn.b --replace",
            "lu create -p p a 1G b 2G",
            "lu access -p p a read-only b read-write",
            "lu move -p p a x b y",
        ] {
            assert!(
                matches!(lines(&root, line).unwrap().check(&root), Err(UsageOutput::Invalid(_))),
                "{line}"
            );
        }
    }

    #[test]
    fn line_is_refused_only_if_its_order_suggests_pairs() {
        let root = command();
        let refusal = |line| lines(&root, line).unwrap().check(&root).err();
        for line in [
            "lun map iqn.t p/a --host iqn.a p/b --host iqn.b",
            "lun map iqn.t --host=iqn.a p/a --host=iqn.b p/b",
            "lun map iqn.t p/a --host iqn.a p/b iqn.b",
            "lun map iqn.t p/a --host iqn.a --host iqn.b p/b",
            "lun map iqn.t --image p/a --host iqn.a p/b --host iqn.b",
            "lun map iqn.t p/a --host iqn.a iqn.u p/b",
            "lun map iqn.t p/a --group g p/b --read-only",
            "lun unmap iqn.t p/a p/c --host iqn.a p/b --host iqn.b",
            "lu limit p/a --iops 5 p/b --bandwidth 5M",
            "lu limit -p p a --iops 5 b --bandwidth 5M",
            "host auth set iqn.t iqn.a -i a.txt iqn.b --chap-name b",
        ] {
            assert_eq!(refusal(line), Some(invalid(PAIRS)), "{line}");
        }
        for line in [
            "lun map iqn.t p/a p/b --host iqn.a --host iqn.b",
            "lun map iqn.t p/a p/b --host iqn.a iqn.b --read-only",
            "lun map --host iqn.a --host iqn.b iqn.t p/a p/b",
            "lun map iqn.t --host iqn.a p/a --host iqn.b",
            "lun map iqn.t p/a --host iqn.a p/b",
            "lun map iqn.t p/a --host iqn.a p/b --host iqn.a",
            "lun map --read-only iqn.t p/a p/b --host iqn.a --host iqn.b",
            "lun map iqn.t p/a -f json p/b --host iqn.a --host iqn.b",
            "lu create --read-only p/a p/b --detect-zeroes 1G --block-size 512",
            "lu rm p/a --keep-image p/b --yes-i-really-mean-it",
        ] {
            assert_eq!(refusal(line), None, "{line}");
        }
    }

    #[test]
    fn each_listed_command_has_its_argument() {
        let root = command();
        let described = leaves(&root).into_iter().filter(|(_, it)| it.get_positionals().any(is_repeatable));
        assert_eq!(described.count(), OF_HOSTS.len() + OF_DISKS.len());
    }
}
