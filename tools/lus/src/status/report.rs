//! `lus report`: one archive with everything that a bug report needs.
//!
//! All sources are queried concurrently with one deadline, so a source that hangs costs only its own file. The archive
//! stays free of secrets because every source is listed here or in a submodule, and none of them prints one.

mod archive;
mod ceph;
mod daemons;

use std::path::{Path, PathBuf};
use std::pin::Pin;
use std::rc::Rc;
use std::time::Duration;

use clap::Args;
use lusd_ceph::{Cluster, Errno};
use serde_json::{Value, json};
use tokio::task::{JoinSet, LocalSet};
use tokio::time::{Instant, timeout_at};

use self::archive::Archive;
use crate::access::{auth, tls};
use crate::cli::container;
use crate::cli::error::{Failure, Result};
use crate::cli::options::{Global, reject_dash};
use crate::cli::output::{Reply, print_stderr};
use crate::cluster::session::Session;

const EXAMPLES: &str = "\
Examples:
    lus report
    lus report /tmp/esxi-rescan.tar.gz

The archive has the versions, the map, health, events and Ceph's status. From each daemon it has the options, the \
counters, and each host's login keys, ended sessions, failed logins and failed commands. It contains names and \
addresses, but no secrets and no disk data.

A daemon forgets its hosts' history when it restarts. Parts that cannot be collected are named on stderr and in \
report.json; the command still succeeds if it could connect to the cluster.";

/// The `lus` commands whose JSON output is included, by file name.
const COMMANDS: [(&str, &str); 12] = [
    ("status", "status"),
    ("health", "health detail"),
    ("map", "dump"),
    ("events", "events 10000"),
    ("daemons", "daemon ls"),
    ("upgrade", "upgrade status"),
    ("quorum", "quorum status"),
    ("portals", "portal ls"),
    ("paths", "host ls --all"),
    ("lus", "lu ls"),
    ("operations", "lu op ls"),
    ("schedules", "lu schedule ls"),
];

/// The default of `--timeout`.
pub(crate) const TIMEOUT: Duration = Duration::from_secs(30);

/// Executes a `lus` command line in a session.
pub(crate) type Execute = fn(Rc<Session>, &'static str) -> Pin<Box<dyn Future<Output = Result<Reply>>>>;

/// Arguments of `lus report`.
#[derive(Debug, Args)]
#[command(after_long_help = EXAMPLES)]
pub(crate) struct ReportArgs {
    /// Archive to create; it must not exist [default: lus-report-TIME.tar.gz]
    #[arg(value_name = "FILE")]
    file: Option<PathBuf>,
    /// How long to wait for the monitors, and then for all other sources
    #[arg(long, value_name = "SECONDS", default_value_t = TIMEOUT.as_secs(), value_parser = clap::value_parser!(u64).range(1..=3600))]
    timeout: u64,
}

impl ReportArgs {
    /// Collects the report and writes the archive, even if the cluster is unreachable.
    pub(crate) async fn run(&self, global: &Global, execute: Execute) -> Result<Reply> {
        let file = ReportFile::new(self.file.as_deref())?;
        file.write(global, execute, Duration::from_secs(self.timeout), None).await
    }
}

/// An archive that is yet to be written.
pub(crate) struct ReportFile {
    path: PathBuf,
    /// The folder into which the archive unpacks.
    name: String,
}

impl ReportFile {
    /// Checks `path`, or chooses one.
    pub(crate) fn new(path: Option<&Path>) -> Result<Self> {
        let name = format!("lus-report-{}", jiff::Timestamp::now().strftime("%Y%m%dT%H%M%SZ"));
        let path = path.map_or_else(|| format!("{name}.tar.gz").into(), Path::to_owned);
        reject_dash(&path, "the command prints the archive's name")?;
        if path.symlink_metadata().is_ok() {
            return Err(Failure::new(Errno::EEXIST, format!("{} exists; name another file", path.display())));
        }
        container::require_persistent(&path)?;
        Ok(Self { path, name })
    }

    /// Fails now if the archive could not be created, for a command that writes it much later.
    pub(crate) fn check_writable(&self) -> Result<()> {
        let created = std::fs::File::create_new(&self.path).and_then(|_| std::fs::remove_file(&self.path));
        created.map_err(|error| {
            let errno = error.raw_os_error().map_or(Errno::EIO, Errno::from_raw);
            Failure::new(errno, format!("cannot write {}: {error}; name another file", self.path.display()))
        })
    }

    pub(crate) fn path(&self) -> &Path {
        &self.path
    }

    /// Collects the report and writes the archive, with one more part if there is an `extra`.
    pub(crate) async fn write(
        &self,
        global: &Global,
        execute: Execute,
        timeout: Duration,
        extra: Option<(&str, &Value)>,
    ) -> Result<Reply> {
        print_stderr("collecting the report ...");
        let (Self { path, name }, now) = (self, jiff::Timestamp::now());
        let deadline = || Instant::now() + timeout;
        let mut archive = Archive::default();
        if let Some((name, json)) = extra {
            archive.add(name, json);
        }
        let failure = match within(deadline(), Session::open(global)).await {
            Ok(session) => {
                LocalSet::new().run_until(collect(session, execute, deadline(), &mut archive)).await;
                None
            }
            Err(failure) => {
                // Only the error number: the text may quote Ceph's configuration, which can contain a key.
                let error = std::io::Error::from_raw_os_error(failure.exit_code().into());
                archive.add_missing("cluster", format_args!("cannot connect, or open the LUS pool: {error}"));
                Some(failure)
            }
        };
        let (major, minor, patch) = Cluster::librados_version();
        let missing = archive.missing().clone();
        let summary = json!({
            "created": now.to_string(),
            "lus_version": env!("CARGO_PKG_VERSION"),
            "librados_version": format!("{major}.{minor}.{patch}"),
            "missing": missing,
        });
        archive.add("report", &summary);
        archive.write(path, name, now)?;
        let file = path.display().to_string();
        let mut reply = Reply::data(format!("{file}\n"), json!({"file": file, "missing": missing}));
        for (part, reason) in missing {
            reply = reply.note(format!("missing {part}: {reason}"));
        }
        Ok(match failure {
            Some(failure) => reply.with_failure(failure),
            None => reply,
        })
    }
}

async fn within<T>(deadline: Instant, work: impl Future<Output = Result<T>>) -> Result<T> {
    let timed_out = |_| Failure::new(Errno::ETIMEDOUT, "Ceph did not respond within --timeout");
    timeout_at(deadline, work).await.map_err(timed_out)?
}

async fn collect(session: Session, execute: Execute, deadline: Instant, archive: &mut Archive) {
    let session = Rc::new(session);
    let mut parts = JoinSet::new();
    for (name, line) in COMMANDS {
        let reply = within(deadline, execute(session.clone(), line));
        parts.spawn_local(async move { (name, reply.await.map(Reply::into_json)) });
    }
    parts.spawn_local({
        let session = session.clone();
        async move { ("chap", within(deadline, auth::list(&session, |_| true)).await.map(Reply::into_json)) }
    });
    parts.spawn_local({
        let session = session.clone();
        async move { ("tls", within(deadline, tls::list(&session, None)).await.map(Reply::into_json)) }
    });
    for (name, prefix, select) in ceph::COMMANDS {
        let session = session.clone();
        parts.spawn_local(async move {
            (name, within(deadline, ceph::query(&session, prefix)).await.map(select))
        });
    }
    daemons::collect(&session, deadline, archive).await;
    for (name, part) in parts.join_all().await {
        match part {
            Ok(json) => archive.add(name, &json),
            Err(failure) => archive.add_missing(name, failure),
        }
    }
    if let Some(session) = Rc::into_inner(session) {
        session.close().await;
    }
}
