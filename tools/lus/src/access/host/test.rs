//! `lus host test`: watches a host on a scratch disk while that disk moves between the daemons, and a path fails.
//!
//! ```text
//!   scratch (create, map) ─► script (prompts, moves, failover) ─► grading ─► archive of `lus report` ─► scratch (remove)
//!                               └─ traffic ◄─ each daemon's record of the disk's commands
//! ```
//!
//! The disk is changed only through the code of `lus lu create|move|rm` and `lus lun map|unmap`.

mod commands;
mod grading;
mod host_commands;
mod scratch;
mod script;
mod traffic;

use std::path::PathBuf;
use std::time::Duration;

use clap::Args;
use lus_map::{Iqn, LuName};
use serde_json::json;

use self::grading::{Grades, Item};
use self::host_commands::System;
use self::scratch::{Scratch, Subject};
use self::script::Script;
use crate::cli::error::{Failure, Result};
use crate::cli::options::Global;
use crate::cli::output::{Reply, print_stderr};
use crate::cli::signal::Interrupts;
use crate::cli::size::Size;
use crate::cluster::session::Session;
use crate::status::report::{self, Execute, ReportFile};

pub(super) const EXAMPLES: &str = "\
Examples:
    lus host test iqn.2026-11.com.example:store iqn.1991-05.com.microsoft:sql1 --failover --restart
    lus host test iqn.2026-11.com.example:store iqn.1991-05.com.microsoft:sql1 --with-group
    lus host test iqn.2026-11.com.example:store iqn.1998-01.com.vmware:esx1 --require ats,unmap,xcopy
    lus host test iqn.2026-11.com.example:store iqn.1998-01.com.vmware:esx1 --cleanup

The command maps a new scratch disk to the host, and asks you to write to it. It moves that disk to each daemon, and \
silences the path in use. Then it writes an archive like that of lus report, removes the disk, and prints a result for each item.

A silent path also pauses the host's other disks of this target. If there are any, that step needs --failover.

It exits with 5 (EIO) if an item fails, and with 61 (ENODATA) if a required item was not seen. If standard input is empty, it \
asks nothing: it begins when the host writes, and ends when the host stops.

The command asks before it removes a disk that the host has used, also after an error or Ctrl-C. If nobody answers and the \
host still writes, the disk stays, as after a kill. --cleanup removes it, and so does the next test once the writes have stopped.";

/// The least default limit for a failover. Linux takes 10 s with the manual's settings, whatever `--max-pause` demands of moves.
const FAILOVER_MIN_S: u16 = 15;
/// The longest failover that can be waited for, in seconds. It is shorter than [`lus_map::host_test::SILENCE_MAX`].
const FAILOVER_MAX_S: u16 = 600;
/// The default limit for Windows, which may notice a silent path only by its disk timeout. With the manual's settings that
/// takes 65 s, 15 s for the initiator's own timeout, and 15 s of `LinkDownTime`.
const WINDOWS_FAILOVER_S: u16 = 100;

/// Arguments of `lus host test`.
#[derive(Debug, Args)]
pub(crate) struct TestArgs {
    /// Target IQN or subsystem NQN
    #[arg(value_name = "IQN")]
    target: Iqn,
    /// IQN or NQN of the host
    #[arg(value_name = "INITIATOR_IQN")]
    initiator: Iqn,
    /// Give the scratch disk the block sizes, vendor, product and layout of this logical unit [default: the host's first]
    #[arg(long, value_name = "LU")]
    like: Option<LuName>,
    /// Pool for the scratch disk [default: that of --like, else rbd]
    #[arg(long, value_name = "POOL")]
    pool: Option<String>,
    /// Size of the scratch disk
    #[arg(long, value_name = "SIZE", default_value = "10G")]
    size: Size,
    /// Optional items that must pass too, separated by commas
    #[arg(long, value_name = "ITEMS", value_enum, value_delimiter = ',')]
    require: Vec<Item>,
    /// After the moves, ask you to restart a daemon, if that is safe
    #[arg(long)]
    restart: bool,
    /// Test failover although the host's other disks of this target pause too, and require it to pass
    #[arg(long)]
    failover: bool,
    /// Map the scratch disk to the host's whole group, as for a cluster validation
    #[arg(long)]
    with_group: bool,
    /// Longest failover that passes [default: --max-pause, but at least 15, or 100 for an initiator name of Windows]
    #[arg(long, value_name = "SECONDS", value_parser = clap::value_parser!(u16).range(5..=i64::from(FAILOVER_MAX_S)))]
    max_failover: Option<u16>,
    /// Longest pause of I/O that passes
    #[arg(long, value_name = "SECONDS", default_value_t = 30, value_parser = clap::value_parser!(u16).range(1..))]
    max_pause: u16,
    /// Time that the host has to follow each move
    #[arg(long, value_name = "SECONDS", default_value_t = 60, value_parser = clap::value_parser!(u16).range(10..))]
    settle: u16,
    /// Time that the host has to begin writing
    #[arg(long, value_name = "SECONDS", default_value_t = 300, value_parser = clap::value_parser!(u16).range(1..))]
    wait: u16,
    /// Archive to create; it must not exist [default: lus-report-TIME.tar.gz]
    #[arg(long, value_name = "FILE")]
    report: Option<PathBuf>,
    /// Only remove the scratch disk that an earlier test of this host has left
    #[arg(long)]
    cleanup: bool,
}

fn seconds(number: u16) -> Duration {
    Duration::from_secs(number.into())
}

impl TestArgs {
    /// Runs the test in a session of its own.
    pub(crate) async fn run(&self, global: &Global, execute: Execute) -> Result<Reply> {
        let subject = Subject { target: self.target.clone(), host: self.initiator.clone() };
        if self.cleanup {
            let session = Session::open(global).await?;
            let removed = scratch::remove_leftover(&session, &subject, true).await;
            session.close().await;
            return Ok(Reply::done(
                removed?.unwrap_or_else(|| "no test of this host has left anything".into()),
            ));
        }
        let file = ReportFile::new(self.report.as_deref())?;
        file.check_writable()?;
        let session = Session::open(global).await?;
        let reply = Box::pin(self.test(&session, subject, &file, global, execute)).await;
        session.close().await;
        reply
    }

    fn failover_limit(&self) -> Duration {
        let least = if System::of(&self.initiator) == Some(System::Windows) {
            WINDOWS_FAILOVER_S
        } else {
            FAILOVER_MIN_S
        };
        seconds(self.max_failover.unwrap_or(self.max_pause.clamp(least, FAILOVER_MAX_S)))
    }

    async fn test(
        &self,
        session: &Session,
        subject: Subject,
        file: &ReportFile,
        global: &Global,
        execute: Execute,
    ) -> Result<Reply> {
        script::check_preconditions(session, &subject).await?;
        // From here on a signal only ends the script. The report, and creating and removing the disk, run to their end.
        let mut interrupts = Interrupts::catch();
        if let Some(message) = scratch::remove_leftover(session, &subject, false).await? {
            print_stderr(message);
        }
        let scratch = Scratch::create(session, subject, self).await?;
        let (evidence, is_released) = Script::new(session, &scratch.disk, self).run(&mut interrupts).await;
        let required: Vec<_> =
            self.require.iter().copied().chain(self.failover.then_some(Item::Failover)).collect();
        let grades = Grades::of(&evidence, &required, seconds(self.max_pause));
        let mut json = grades.json(&evidence);
        let note = match file.write(global, execute, report::TIMEOUT, Some(("host_test", &json))).await {
            Ok(archive) => {
                json["report"] = archive.into_json()["file"].take();
                format!("the report, for you to send in: {}", file.path().display())
            }
            Err(failure) => {
                json["report"] = json!(null);
                format!("no report was written: {}", failure.message)
            }
        };
        let left = if is_released {
            scratch.remove(session).await.err()
        } else {
            scratch.keep();
            None
        };
        json["disk_remains"] = json!(!is_released || left.is_some());
        let reply = Reply::data(grades.plain(), json).note(note);
        let failure = match (evidence.ended_early, left) {
            (Some(early), Some(left)) => {
                Some(Failure::new(early.errno, format!("{}; {}", early.message, left.message)))
            }
            (early, left) => early.or(left).or_else(|| grades.failure()),
        };
        Ok(match failure {
            Some(failure) => reply.with_failure(failure),
            None => reply,
        })
    }
}
