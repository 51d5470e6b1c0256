//! `lus host test`: watches a host on a scratch disk while that disk moves between the daemons.
//!
//! ```text
//!   scratch (create, map) ─► script (prompts, moves) ─► scratch (remove) ─► verdict ─► archive of `lus report`
//!                               └─ traffic ◄─ each daemon's record of the disk's commands
//! ```
//!
//! The disk is changed only through the code of `lus lu create|move|rm` and `lus lun map|unmap`.

mod commands;
mod scratch;
mod script;
mod traffic;
mod verdict;

use std::path::PathBuf;
use std::time::Duration;

use clap::Args;
use lus_map::{Iqn, LuName};
use lusd_ceph::Errno;
use serde_json::json;

use self::scratch::{Scratch, Subject};
use self::script::{Evidence, Script};
use self::verdict::{Item, Verdicts};
use crate::cli::error::{Failure, Result};
use crate::cli::options::Global;
use crate::cli::output::{Reply, print_stderr};
use crate::cli::signal::Interrupts;
use crate::cli::size::Size;
use crate::cluster::session::Session;
use crate::status::report::{self, Execute, ReportFile};

pub(super) const EXAMPLES: &str = "\
Examples:
    lus host test iqn.2026-11.com.example:store iqn.1991-05.com.microsoft:sql1 --restart
    lus host test iqn.2026-11.com.example:store iqn.1998-01.com.vmware:esx1 --require ats,unmap,xcopy
    lus host test iqn.2026-11.com.example:store iqn.1998-01.com.vmware:esx1 --cleanup

The command maps a new scratch disk to the host, and asks you to write to it. It moves that disk to each daemon, removes it, \
prints a result for each item, and writes an archive like that of lus report. Other disks and hosts are not affected.

It exits with 5 (EIO) if an item fails, and with 61 (ENODATA) if a required item was not seen. If standard input is empty, it \
asks nothing: it begins when the host writes, and ends when the host stops.

Ctrl-C removes the scratch disk. After a kill, the next test of that host removes it, and so does --cleanup.";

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
    /// Only remove the scratch disk that a killed test of this host has left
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
            let removed = scratch::remove_leftover(&session, &subject).await;
            session.close().await;
            return Ok(Reply::done(
                removed?.unwrap_or_else(|| "no test of this host has left anything".into()),
            ));
        }
        let file = ReportFile::new(self.report.as_deref())?;
        let session = Session::open(global).await?;
        let observed = self.observe(&session, subject).await;
        session.close().await;
        let (evidence, removal, mut interrupts) = observed?;
        let verdicts = Verdicts::of(&evidence, &self.require, seconds(self.max_pause));
        let mut json = verdicts.json(&evidence);
        let written = tokio::select! {
            biased;
            () = interrupts.next() => Err(Failure::new(Errno::EINTR, "interrupted")),
            written = file.write(global, execute, report::TIMEOUT, Some(("host_test", &json))) => written,
        };
        let note = match written {
            Ok(archive) => {
                json["report"] = archive.into_json()["file"].take();
                format!("the report, for you to send in: {}", file.path().display())
            }
            Err(failure) => {
                json["report"] = json!(null);
                format!("no report was written: {}", failure.message)
            }
        };
        let reply = Reply::data(verdicts.plain(), json).note(note);
        Ok(match removal.err().or_else(|| verdicts.failure()) {
            Some(failure) => reply.with_failure(failure),
            None => reply,
        })
    }

    /// Creates the scratch disk, watches the host, and removes the disk. Returns the result of that removal too.
    async fn observe(
        &self,
        session: &Session,
        subject: Subject,
    ) -> Result<(Evidence, Result<()>, Interrupts)> {
        script::check_preconditions(session, &subject).await?;
        // From here on a signal only ends the script. Creating and removing the disk run to their end.
        let mut interrupts = Interrupts::catch();
        if let Some(message) = scratch::remove_leftover(session, &subject).await? {
            print_stderr(message);
        }
        let scratch = Scratch::create(session, subject, self).await?;
        let evidence = tokio::select! {
            biased;
            () = interrupts.next() => Err(Failure::new(Errno::EINTR, "the test was interrupted")),
            evidence = Script::new(session, &scratch.disk, self).run() => evidence,
        };
        let removal = scratch.remove(session).await;
        match (evidence, removal) {
            (Ok(evidence), removal) => Ok((evidence, removal, interrupts)),
            (Err(failure), Ok(())) => Err(failure),
            (Err(failure), Err(left)) => {
                Err(Failure::new(failure.errno, format!("{}; {}", failure.message, left.message)))
            }
        }
    }
}
