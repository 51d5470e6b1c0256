//! Lets a command take several hosts or disks, by running it once for each.
//!
//! Invariants:
//! - Only a line that would otherwise be a syntax error is expanded.
//! - Nothing runs unless every name is valid. A disk's name has a pool, so a misplaced snapshot or size is not one.
//!
//! Each run is a process of its own, because a command keeps its signal handlers and exits at a timeout.

use std::ffi::{OsStr, OsString};
use std::process::ExitCode;

use clap::{Arg, Command};
use lusd_ceph::Errno;

use crate::cli::error::Failure;
use crate::cli::output::{first_few, print_stderr};
use crate::cli::spelling::Line;
use crate::cli::usage::{UsageOutput, render_error};

/// The commands that take several hosts as their argument `initiator`.
const OF_HOSTS: &[&str] = &[
    "host rm",
    "host limit",
    "host forget",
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
    "lu forget-names",
    "lu trash",
    "lu restore",
    "lu rm",
    "lun map",
    "lun unmap",
];
/// The commands in which `--host` can be repeated.
const WITH_HOST_OPTION: [&str; 2] = ["lun map", "lun unmap"];
/// The options whose value can belong to one disk only.
const FOR_ONE_DISK: [&str; 4] = ["--lun", "--wwn", "--serial", "--image"];
const SEVERAL_HELP: &str = "; you can give several";

/// The ID of the positional argument for which the command `path` takes several values.
fn repeatable_argument(path: &str) -> Option<&'static str> {
    OF_HOSTS.contains(&path).then_some("initiator").or(OF_DISKS.contains(&path).then_some("lu"))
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
    /// The reason why an option cannot apply to several names.
    conflict: Option<String>,
}

/// Returns `None` unless `words` have several names where the command takes them.
pub(crate) fn expand(root: &Command, words: &[OsString]) -> Option<Lines> {
    let mut line = Line::split(root, words)?;
    let path = line.path.join(" ");
    let first = line.position_of(repeatable_argument(&path)?)?;
    let hosts = if WITH_HOST_OPTION.contains(&path.as_str()) { take_hosts(&mut line) } else { Vec::new() };
    let surplus = line.positional.len().checked_sub(line.positionals_max())?;
    if surplus == 0 && hosts.len() < 2 {
        return None;
    }
    let (before, rest) = line.positional.split_at(first);
    let (names, after) = rest.split_at(surplus + 1);
    let conflict = conflict(&line.other, names.len(), hosts.len());
    let hosts = if hosts.is_empty() { vec![None] } else { hosts.iter().map(Some).collect() };
    let mut each = Vec::new();
    for name in distinct(names) {
        for host in distinct(&hosts) {
            let (mut label, mut words) = (name.to_string_lossy().into_owned(), line.other.clone());
            if let Some(host) = host {
                label += &format!(" for {}", host.to_string_lossy());
                words.push(OsString::from_iter([OsStr::new("--host="), host]));
            }
            words.extend([&["--".into()], before, std::slice::from_ref(name), after].concat());
            each.push((label, words));
        }
    }
    Some(Lines { each, conflict })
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
    let is_host = |word: &mut OsString| {
        word.to_str().is_some_and(|text| {
            text.parse::<lus_map::LuName>().is_err() && text.parse::<lus_map::Iqn>().is_ok()
        })
    };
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
    if hosts > 1 && has(&"--replace") {
        return Some("--replace takes one host; put several into a group, and use --group".to_owned());
    }
    words()
        .any(|word| matches!(word, "-" | "-i-") || word.ends_with("=-"))
        .then(|| "stdin can be read for one name only; use a file".to_owned())
}

impl Lines {
    /// Checks all lines before the first one runs.
    fn check(&self, root: &Command) -> Result<(), UsageOutput> {
        let mut parser = root.clone();
        for (_, words) in &self.each {
            if let Err(error) = parser.try_get_matches_from_mut(words) {
                let words = Vec::from_iter(words[1..].iter().map(|word| word.to_string_lossy().into_owned()));
                return Err(render_error(root, &words, &error));
            }
        }
        self.conflict.as_ref().map_or(Ok(()), |why| {
            Err(UsageOutput::Invalid(format!("Invalid command: {why}\nError EINVAL: invalid command\n")))
        })
    }

    /// Runs the lines in order. A failure does not stop the others, so that a typo leaves no other host its access.
    ///
    /// # Errors
    /// The help, or the usage error of an invalid line. Nothing has run then.
    pub(crate) fn run(&self, root: &Command) -> Result<ExitCode, UsageOutput> {
        self.check(root)?;
        let (mut first_code, mut not_done, mut is_stopped) = (None, Vec::new(), false);
        for (label, words) in &self.each {
            if !is_stopped {
                let Err(code) = run_line(words) else { continue };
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
        let failure = Failure::new(Errno::from_raw(code), why);
        print_stderr(&failure);
        Ok(ExitCode::from(failure.exit_code()))
    }
}

/// Runs one line with this program. The error is its exit code.
fn run_line(words: &[OsString]) -> Result<(), i32> {
    let status =
        std::env::current_exe().and_then(|lus| std::process::Command::new(lus).args(&words[1..]).status());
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
        let of_both = ["lun map --host=iqn.a -- iqn.t p/a", "lun map --host=iqn.b -- iqn.t p/a"];
        for (line, expected) in [
            (
                "host remove iqn.t iqn.a iqn.b iqn.a",
                ["host remove -- iqn.t iqn.a", "host remove -- iqn.t iqn.b"],
            ),
            ("-f json lu move p/a p/b c", ["-f json lu move -- p/a c", "-f json lu move -- p/b c"]),
            ("lu limit p/a --iops 5 p/b", ["lu limit --iops 5 -- p/a", "lu limit --iops 5 -- p/b"]),
            ("lun map iqn.t p/a --host iqn.a --host=iqn.b", of_both),
            ("lun map iqn.t p/a --host iqn.a iqn.b", of_both),
        ] {
            let found = lines(&root, line).unwrap();
            assert_eq!(found.check(&root), Ok(()), "{line}");
            assert_eq!(
                Vec::from_iter(found.each.iter().map(|(_, words)| words[1..].join(OsStr::new(" ")))),
                expected
            );
        }
    }

    #[test]
    fn line_with_one_name_is_left_alone() {
        let root = command();
        for line in
            ["lu rm p/a", "lu rm", "lu move p/a b", "lun map iqn.t p/a --host iqn.a", "lu rename p/a p/b p/c"]
        {
            assert!(lines(&root, line).is_none(), "{line}");
        }
    }

    #[test]
    fn nothing_runs_if_a_name_is_invalid_or_an_option_is_for_one_name() {
        let root = command();
        for line in [
            "lu rm p/a monday --yes-i-really-mean-it",
            "lu add p/a p/b --serial x",
            "lun map iqn.t p/a p/b --lun=1",
            "lun map iqn.t p/a iqn.a",
            "lun map iqn.t p/a --host iqn.a iqn.b --replace",
            "host auth set iqn.t iqn.a iqn.b -i -",
        ] {
            assert!(
                matches!(lines(&root, line).unwrap().check(&root), Err(UsageOutput::Invalid(_))),
                "{line}"
            );
        }
    }

    #[test]
    fn each_listed_command_has_its_argument() {
        let root = command();
        let described = leaves(&root).into_iter().filter(|(_, it)| it.get_positionals().any(is_repeatable));
        assert_eq!(described.count(), OF_HOSTS.len() + OF_DISKS.len());
    }
}
