//! `--if-exists`, which every `rm` and `unmap` takes: it is no error if the object is gone already.

use clap::{Arg, ArgAction, ArgMatches, Command};

use crate::error::{Kind, Result};
use crate::output::Reply;

const FLAG: &str = "if-exists";

/// Adds the flag to each verb below `command` that removes something.
pub(crate) fn offer(command: Command) -> Command {
    if !matches!(command.get_name(), "rm" | "unmap") {
        return command.mut_subcommands(offer);
    }
    let help = "Succeed if it does not exist, instead of failing with ENOENT";
    command.arg(Arg::new(FLAG).long(FLAG).action(ArgAction::SetTrue).help(help))
}

/// Whether the verb was given the flag.
pub(crate) fn is_given(matches: &ArgMatches) -> bool {
    match matches.subcommand() {
        Some((_, verb)) => is_given(verb),
        None => matches.try_get_one(FLAG).is_ok_and(|given| given == Some(&true)),
    }
}

/// Turns the failure for a missing object into a success. Other causes of ENOENT, such as a lost map, stay failures.
pub(crate) fn forgive(done: Result<Reply>) -> Result<Reply> {
    done.or_else(|failure| match failure.kind {
        Kind::Absent => Ok(Reply::done(format!("{}: nothing to do", failure.message))),
        Kind::Other | Kind::Unclaimed => Err(failure),
    })
}
