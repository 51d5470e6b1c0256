//! `lus`, the admin command.
//!
//! ```text
//!   arguments ─► subcommand ─► session ─► map, records, images (RADOS)
//!       │            ├─► Reply: data on stdout, messages on stderr
//!       │            └─► Failure: `Error E...: ...`, exit code = errno
//!       └─► usage: a syntax error in Ceph's format
//! ```
//!
//! All commands work directly on RADOS, so they need no running daemon. A command changes the LUS map (the gateway
//! configuration) through an "intent": a function that computes the change from the current map. If another writer
//! commits first, the intent runs again on the new map.
#![forbid(unsafe_code)]

mod access;
mod api;
mod args;
mod cli;
mod cluster;
mod config;
mod daemons;
mod docs;
mod lu;
mod status;
#[cfg(test)]
mod testing;

use std::ffi::OsString;
use std::process::ExitCode;
use std::rc::Rc;

use clap::{FromArgMatches, Parser};
use lusd_ceph::{Cluster, Errno};
use serde_json::{Value, json};

use crate::access::host::HostCommand;
use crate::access::impact::{self, ConnectedHosts};
use crate::args::{Cli, Command};
use crate::cli::error::{Failure, Kind, Result};
use crate::cli::options::Global;
use crate::cli::output::{self, Reply};
use crate::cli::{if_exists, redact, several, spelling, terminal, timeout, usage};
use crate::cluster::session::Session;
use crate::config::map::MapCommand;
use crate::config::spec;
use crate::daemons::init;

fn main() -> ExitCode {
    let given: Vec<OsString> = std::env::args_os().map(strip_cr).collect();
    let root = args::command();
    terminal::fit_output();
    if let Some(lines) = several::expand(&root, &given) {
        return lines.run(&root).unwrap_or_else(print_usage);
    }
    let given = spelling::translate(&root, given);
    let words: Vec<String> = given.iter().skip(1).map(|word| word.to_string_lossy().into_owned()).collect();
    let parsed = root
        .clone()
        .try_get_matches_from(given)
        .and_then(|matches| Ok((Cli::from_arg_matches(&matches)?, matches)));
    let (mut cli, matches) = match parsed {
        Ok(parsed) => parsed,
        Err(error) => return print_usage(usage::render_error(&root, &words, &error)),
    };
    let done = run(&mut cli);
    let done = if if_exists::is_given(&matches) { if_exists::ignore_missing(done) } else { done };
    let done = done.and_then(|reply| {
        let printed = reply.print(cli.global.format);
        printed.map_err(|error| Failure::new(Errno::EIO, format!("stdout: {error}")))?;
        reply.into_result()
    });
    let code = match done {
        Ok(()) => 0,
        Err(failure) => {
            if let Some(hint) = usage::hint(&root, &words) {
                output::print_stderr(hint);
            }
            output::print_stderr(&failure);
            failure.exit_code()
        }
    };
    // Output is complete. Exit without the normal cleanup, which would hang if a RADOS request to an unresponsive pool
    // is still in flight.
    lusd_ceph::exit_immediately(code)
}

/// Strips a trailing carriage return, which a script with Windows line endings leaves on the last argument.
fn strip_cr(word: OsString) -> OsString {
    match word.to_str().and_then(|text| text.strip_suffix('\r')) {
        Some(text) => text.into(),
        None => word,
    }
}

/// Prints the requested help or the usage error, and returns the exit code.
fn print_usage(answer: usage::UsageOutput) -> ExitCode {
    match answer {
        usage::UsageOutput::Help(text) => match Reply::text(text).print(output::Format::Plain) {
            Ok(()) => ExitCode::SUCCESS,
            Err(_) => ExitCode::FAILURE,
        },
        usage::UsageOutput::Invalid(text) => {
            eprint!("{}", redact::without_keys(&text));
            ExitCode::from(Failure::invalid("").exit_code())
        }
    }
}

/// The versions of this program and of librados, as text and as JSON.
fn version() -> (String, Value) {
    let (major, minor, patch) = Cluster::librados_version();
    let (version, librados) = (env!("CARGO_PKG_VERSION"), format!("{major}.{minor}.{patch}"));
    (
        format!("lus version {version} (librados {librados})\n"),
        json!({"version": version, "librados": librados}),
    )
}

fn version_reply() -> Reply {
    let (text, json) = version();
    Reply::data(text, json)
}

fn run(cli: &mut Cli) -> Result<Reply> {
    if cli.global.version {
        return Ok(Reply::text(version().0));
    }
    let command = match (&mut cli.command, cli.global.status) {
        (Some(Command::Completion(args)), _) => return Ok(args.run(args::command())),
        (Some(Command::Version), _) => return Ok(version_reply()),
        (Some(Command::Schema), _) => return Ok(spec::schema()),
        (Some(Command::Man(args)), _) => return args.run(args::command()),
        (Some(command), false) => Some(command),
        (Some(_), true) => return Err(Failure::invalid("-s cannot be combined with a command")),
        (None, true) => None,
        (None, false) => return Ok(Reply::text(args::command().render_long_help().to_string())),
    };
    let runtime = tokio::runtime::Builder::new_multi_thread()
        .worker_threads(1)
        .enable_all()
        .build()
        .map_err(|error| Failure::new(Errno::EIO, format!("cannot start: {error}")))?;
    let reply = runtime.block_on(with_session(&cli.global, command));
    runtime.shutdown_background();
    reply
}

async fn with_session(global: &Global, mut given: Option<&mut Command>) -> Result<Reply> {
    let command = given.as_deref();
    timeout::enforce(global, command);
    if let Some(Command::Init(args)) = command {
        return init::run(global, args).await;
    }
    if let Some(Command::Orch(command)) = command {
        return Box::pin(command.run(global)).await;
    }
    if let Some(Command::Report(args)) = command {
        return args.run(global, |session, line| Box::pin(execute_line(session, line))).await;
    }
    if let Some(Command::Host(HostCommand::Test(args))) = command {
        return Box::pin(args.run(global, |session, line| Box::pin(execute_line(session, line)))).await;
    }
    let session = Session::open(global).await?;
    if let Some(Command::Api(args)) = command {
        return args.run(session).await;
    }
    let named = match &mut given {
        Some(command) => lu::update_names(&session, command).await,
        None => Ok(()),
    };
    let command = given.as_deref();
    if let Err(failure) = impact::check_revocable(&session, command).await {
        session.close().await;
        return Err(failure);
    }
    let is_restore = matches!(command, Some(Command::Map(MapCommand::Restore(_)))) && !global.require_ack;
    let was_lost = is_restore && !session.map().await.is_ok_and(|map| map.daemons().next().is_some());
    let connected = ConnectedHosts::before(&session, command).await;
    let mut reply = match named {
        Ok(()) => execute(&session, command, global.format).await,
        Err(failure) => Err(failure),
    };
    // With `--if-exists`, an absent object counts as removed.
    let has_ended = reply.as_ref().err().is_none_or(|failure| failure.kind == Kind::Absent);
    if has_ended && global.require_ack && session.unconfirmed_warning().is_none() {
        if let Err(failure) = session.confirm_everything().await {
            reply = with_failure(reply, failure);
        }
    } else if has_ended && command.is_some_and(impact::asserts_revocation) {
        session.confirm_earlier_changes().await;
    }
    if let Some(connected) = connected {
        reply = connected.report(&session, reply).await;
    }
    if let Some(failure) = session.unconfirmed_failure() {
        // The restore of a lost map precedes the start of the daemons that it lists, and no daemon serves a disabled map.
        let is_recovery = was_lost
            || (!global.require_ack && session.map().await.is_ok_and(|map| !map.meta().is_enabled()));
        reply = match has_ended && !is_recovery {
            true => with_failure(reply, failure),
            false => {
                let warning = failure.message;
                reply.inspect_err(|_| output::print_stderr(&warning)).map(|reply| reply.note(warning))
            }
        };
    }
    session.close().await;
    reply
}

/// Fails after the command's output, which may have a generated secret. `--if-exists` does not hide this failure.
fn with_failure(reply: Result<Reply>, failure: Failure) -> Result<Reply> {
    if_exists::ignore_missing(reply).map(|reply| reply.with_failure(failure))
}

/// Executes one of the command lines whose output `lus report` collects.
async fn execute_line(session: Rc<Session>, line: &str) -> Result<Reply> {
    let words = std::iter::once("lus").chain(line.split(' '));
    let cli = Cli::try_parse_from(words).map_err(|error| Failure::invalid(error.to_string()))?;
    execute(&session, cli.command.as_ref(), output::Format::Json).await
}

async fn execute(session: &Session, command: Option<&Command>, format: output::Format) -> Result<Reply> {
    match command {
        None | Some(Command::Status(_)) => status::run(session).await,
        Some(Command::Health(args)) => args.run(session).await,
        Some(Command::Dump(args)) => args.run(session).await,
        Some(Command::Events(args)) => args.run(session, format).await,
        Some(Command::Top(args)) => args.run(session, format).await,
        Some(Command::Set(args)) => args.run(session).await,
        Some(Command::Unset(args)) => args.run(session).await,
        Some(Command::Daemon(command)) => command.run(session).await,
        Some(Command::Quorum(command)) => command.run(session).await,
        Some(Command::Location(command)) => command.run(session).await,
        Some(Command::Portal(command)) => command.run(session).await,
        Some(Command::Target(command)) => command.run(session).await,
        Some(Command::Lu(command)) => command.run(session).await,
        Some(Command::Host(command)) => command.run(session).await,
        Some(Command::Lun(command)) => command.run(session).await,
        Some(Command::Map(command)) => command.run(session).await,
        Some(Command::Restriction(command)) => command.run(session).await,
        Some(Command::Schema) => Ok(spec::schema()),
        Some(Command::Export) => spec::export(session).await,
        Some(Command::Apply(args)) => args.run(session).await,
        Some(Command::Import(args)) => args.run(session).await,
        Some(Command::Upgrade(command)) => command.run(session).await,
        Some(Command::Discovery(command)) => command.run(session).await,
        // `with_session` handles these: `api` takes ownership of the session, and the others open their own.
        Some(Command::Init(_) | Command::Orch(_) | Command::Report(_) | Command::Api(_)) => {
            Ok(Reply::default())
        }
        Some(Command::Completion(args)) => Ok(args.run(args::command())),
        Some(Command::Version) => Ok(version_reply()),
        Some(Command::Man(args)) => args.run(args::command()),
    }
}
