//! The `--if-exists` flag of every `rm` and `unmap` command, which makes removing a missing object succeed.

use clap::{Arg, ArgAction, ArgMatches, Command};

use crate::cli::error::{Kind, Result};
use crate::cli::output::Reply;

const FLAG: &str = "if-exists";

/// Adds `--if-exists` to every `rm` and `unmap` subcommand below `command`.
pub(crate) fn add_flag(command: Command) -> Command {
    if !matches!(command.get_name(), "rm" | "unmap") {
        return command.mut_subcommands(add_flag);
    }
    let help = "Succeed instead of failing with ENOENT if there is nothing to remove";
    command.arg(Arg::new(FLAG).long(FLAG).action(ArgAction::SetTrue).help(help))
}

/// Whether `--if-exists` was passed to the subcommand.
pub(crate) fn is_given(matches: &ArgMatches) -> bool {
    match matches.subcommand() {
        Some((_, verb)) => is_given(verb),
        None => matches.try_get_one(FLAG).is_ok_and(|given| given == Some(&true)),
    }
}

/// Implements `--if-exists`: succeeds if the item to remove, such as a target or LU, does not exist. Other causes of
/// ENOENT, such as a missing LUS map, stay failures.
pub(crate) fn ignore_missing(done: Result<Reply>) -> Result<Reply> {
    done.or_else(|failure| match failure.kind {
        Kind::Absent => Ok(Reply::done(format!("{}: nothing to do", failure.message))),
        Kind::Other | Kind::Unclaimed | Kind::Resized | Kind::NoSuchImage => Err(failure),
    })
}
