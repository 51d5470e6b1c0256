//! Crash reports for panics and fatal signals, in the format of Ceph's daemons. `ceph-crash` posts them, and `ceph
//! crash ls` lists them.
//!
//! ```text
//!   /var/lib/ceph/crash/2026-12-24T04:05:06.789012Z_<uuid>/meta    JSON
//!                                                         /done    empty; marks the report as complete
//! ```
//!
//! A report contains the backtrace and the panic message, but no arguments, environment or log. Types that hold secrets
//! do not print them, so none can appear in the message.
//!
//! Writing the report, and even resolving the backtrace, can block on a hung disk. Crash handling therefore has a
//! deadline.

use std::backtrace::Backtrace;
use std::fs::{self, DirBuilder, File};
use std::io::{self, Write};
use std::os::unix::fs::DirBuilderExt;
use std::panic::PanicHookInfo;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::AtomicUsize;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::mpsc::{RecvTimeoutError, SyncSender, sync_channel};
use std::time::Duration;

use lusd_ceph::FatalSignal;
use serde_json::{Value, json};

use crate::config::Config;
use crate::log::Log;

pub(crate) mod evidence;
mod signal;

/// Maximum number of reports per process, in case it survives panics and keeps producing them.
const REPORTS_MAX: usize = 4;
/// Maximum number of backtrace frames in a report.
const FRAMES_MAX: usize = 100;
/// Maximum length of the panic message in a report, in characters.
const TEXT_MAX: usize = 1000;
/// Deadline for writing a crash report. It is short because the daemon's other threads keep running until the process
/// exits, which prevents failover of its LUs.
const REPORT_TIMEOUT: Duration = Duration::from_millis(1500);

/// Installs the handlers for panics and fatal signals. They flush the log, print to standard error and write a crash
/// report. The process exits even if one of these steps hangs.
pub fn install_handlers(log: Log, reports: Option<Reporter>) {
    let reports = reports.map(Arc::new);
    if let Err(error) = signal::watch(log.clone(), reports.clone()) {
        tracing::warn!(%error, "cannot install the fatal signal handler; such crashes will not be reported");
    }
    let print = std::panic::take_hook();
    std::panic::set_hook(Box::new(move |panic| {
        // A `std::bad_alloc` that unwinds into Rust ends in a panic.
        let lacks_memory = io::Error::last_os_error().kind() == io::ErrorKind::OutOfMemory;
        let _in_time = deadline();
        // Rust knows no name for the threads of Ceph's libraries.
        let (when, is_own) = (jiff::Timestamp::now(), std::thread::current().name().is_some());
        if !lacks_memory {
            evidence::collect(when, reports.as_ref().map(|reports| reports.uuid), is_own);
        }
        log.flush_pending();
        print(panic);
        if let Some(reports) = &reports {
            reports.report(panic, when);
        }
        evidence::await_commit();
        // The release profile aborts here anyway. The dev profile would unwind, leaving the daemon running without one
        // of its threads.
        std::process::abort();
    }));
}

/// Aborts the process after [`REPORT_TIMEOUT`], unless the returned guard is dropped first. The timer runs on its own
/// thread, because the panicking thread has to capture the backtrace itself.
fn deadline() -> SyncSender<()> {
    let (cancel, cancelled) = sync_channel(0);
    let wait = move || {
        if cancelled.recv_timeout(REPORT_TIMEOUT) == Err(RecvTimeoutError::Timeout) {
            FatalSignal::ABORT.terminate_process();
        }
    };
    // If no thread can be spawned, the report is written without a deadline.
    let _ = std::thread::Builder::new().name("lus-panic".to_owned()).spawn(wait);
    cancel
}

/// The message, source location and thread of a crash.
struct CrashInfo<'a> {
    when: jiff::Timestamp,
    text: String,
    at: (&'a str, u32),
    thread: &'a str,
}

/// Writes crash reports to the crash directory.
#[derive(Debug)]
pub struct Reporter {
    folder: PathBuf,
    entity: String,
    hostname: String,
    /// The second part of each report's ID. It is chosen in advance, because the map names the report too.
    uuid: uuid::Uuid,
    reports: AtomicUsize,
}

impl Reporter {
    /// Creates a reporter, or returns `None` if `crash_dir` is empty.
    pub fn new(config: &Config) -> Option<Self> {
        let folder = config.run.crash_dir.clone()?;
        let (entity, hostname) = (config.name.clone(), config.hostname.clone());
        let mut random = [0; 16];
        // The time alone still makes an ID unique.
        let _ = getrandom::fill(&mut random);
        let uuid = uuid::Builder::from_random_bytes(random).into_uuid();
        Some(Self { folder, entity, hostname, uuid, reports: AtomicUsize::new(0) })
    }

    /// Writes a report for a panic. This runs in the panic hook, so errors are only printed.
    pub fn report(&self, panic: &PanicHookInfo<'_>, when: jiff::Timestamp) {
        if self.reports.fetch_add(1, Relaxed) >= REPORTS_MAX {
            return;
        }
        let text = format!("panic: {}", panic.payload_as_str().unwrap_or("no text"));
        let at = panic.location().map_or(("?", 0), |at| (at.file(), at.line()));
        let thread = std::thread::current();
        let info = CrashInfo { when, text, at, thread: thread.name().unwrap_or("?") };
        self.write_or_warn(&info, &frames(&Backtrace::force_capture().to_string()));
    }

    fn write_or_warn(&self, info: &CrashInfo<'_>, frames: &[String]) {
        if let Err(error) = self.write(info, frames) {
            let _ =
                writeln!(io::stderr(), "cannot write a crash report to {}: {error}", self.folder.display());
        }
    }

    fn write(&self, info: &CrashInfo<'_>, frames: &[String]) -> io::Result<()> {
        let when = info.when.strftime("%Y-%m-%dT%H:%M:%S%.6fZ").to_string();
        let id = format!("{when}_{}", self.uuid);
        let meta = self.meta(&id, &when, info, frames);
        write_report(&self.folder.join(&id), &meta)
    }

    fn meta(&self, id: &str, when: &str, info: &CrashInfo<'_>, frames: &[String]) -> Value {
        let CrashInfo { text, at: (file, line), thread, .. } = info;
        let text: String = text.chars().take(TEXT_MAX).collect();
        let system = rustix::system::uname();
        // The manager parses this message (`sanitize_assert_msg`), and rejects the report unless it has Ceph's format.
        let message =
            format!("{file}: In function '?' thread {thread} time {when}\n{file}: {line}: {text}\n");
        json!({
            "crash_id": id,
            "timestamp": when,
            "process_name": "lusd",
            "entity_name": self.entity,
            "ceph_version": format!("lusd {}", env!("CARGO_PKG_VERSION")),
            "utsname_hostname": self.hostname,
            "utsname_sysname": system.sysname().to_string_lossy(),
            "utsname_release": system.release().to_string_lossy(),
            "utsname_machine": system.machine().to_string_lossy(),
            "assert_file": file,
            "assert_line": line,
            "assert_thread_name": thread,
            "assert_msg": message,
            "backtrace": frames,
        })
    }
}

/// Writes the report directory. `done` is created last, because a report without it counts as incomplete.
fn write_report(folder: &Path, meta: &Value) -> io::Result<()> {
    // The crash directory belongs to ceph-base, which a gateway may lack.
    DirBuilder::new().recursive(true).mode(0o700).create(folder)?;
    fs::write(folder.join("meta"), format!("{meta:#}\n"))?;
    File::create(folder.join("done")).map(drop)
}

/// Formats the frames below the panic machinery or the signal handler in Ceph's style: `(function) [location]`. The
/// manager groups similar crashes by the function names.
fn frames(backtrace: &str) -> Vec<String> {
    let mut frames: Vec<(&str, &str)> = Vec::new();
    for line in backtrace.lines().map(str::trim) {
        match (line.strip_prefix("at "), line.split_once(": ")) {
            (Some(place), _) => {
                if let Some(last) = frames.last_mut() {
                    last.1 = place;
                }
            }
            (None, Some((_, function))) => frames.push((function, "?")),
            (None, None) => {}
        }
    }
    let own = |(function, _): &(&str, &str)| {
        function.contains("core::panicking::") || function.contains("signal_hook_registry::")
    };
    let first = frames.iter().rposition(own).map_or(0, |last| last + 1);
    let frames = frames[first..].iter().take(FRAMES_MAX);
    frames.map(|(function, place)| format!("({function}) [{}]", place.replace(' ', "_"))).collect()
}

#[cfg(test)]
mod tests {
    use std::os::unix::process::ExitStatusExt;
    use std::process::{Command, Stdio};

    use super::*;

    /// Environment variable with the crash report directory of the child process.
    const FOLDER: &str = "LUSD_TEST_CRASH_DIR";
    /// Environment variable that makes the child process panic while its stderr is blocked.
    const BLOCKED_STDERR: &str = "LUSD_TEST_CRASH_UNHEARD";

    pub(crate) fn reporter(folder: &str) -> Reporter {
        let (entity, hostname) = ("client.lus.a".to_owned(), "gw1".to_owned());
        Reporter {
            folder: folder.into(),
            entity,
            hostname,
            uuid: uuid::Uuid::nil(),
            reports: AtomicUsize::new(0),
        }
    }

    #[test]
    fn backtrace_frames_use_cephs_format() {
        let backtrace = "   0: std::backtrace::Backtrace::force_capture\n             at /rustc/lib.rs:1:2\n   \
                         1: core::panicking::panic_fmt\n   2: <lusd::A as lusd::B>::c\n             at ./lusd/src/a b.rs:7:9\n   \
                         3: main\n";
        assert_eq!(frames(backtrace), ["(<lusd::A as lusd::B>::c) [./lusd/src/a_b.rs:7:9]", "(main) [?]"]);
        assert!(frames("disabled backtrace").is_empty());
    }

    /// Runs as the child process of `panics_write_a_bounded_number_of_crash_reports`, because the panic hook is
    /// process-wide.
    #[test]
    fn child_process_panics_repeatedly() {
        let Ok(folder) = std::env::var(FOLDER) else { return };
        let reporter = reporter(&folder);
        std::panic::set_hook(Box::new(move |panic| reporter.report(panic, jiff::Timestamp::now())));
        for n in 0..REPORTS_MAX + 2 {
            let _ = std::panic::catch_unwind(|| panic!("a test, {n}"));
        }
    }

    #[test]
    fn panics_write_a_bounded_number_of_crash_reports() {
        let folder = tempfile::tempdir().unwrap();
        let mut again = Command::new(std::env::current_exe().unwrap());
        again.args(["--exact", "crash::tests::child_process_panics_repeatedly"]);
        assert!(again.env(FOLDER, folder.path()).output().unwrap().status.success());
        let reports: Vec<PathBuf> =
            fs::read_dir(folder.path()).unwrap().map(|at| at.unwrap().path()).collect();
        assert_eq!(reports.len(), REPORTS_MAX, "the number of reports is capped");
        for report in reports {
            assert!(report.join("done").exists());
            let meta: Value = serde_json::from_slice(&fs::read(report.join("meta")).unwrap()).unwrap();
            assert_eq!(meta["crash_id"].as_str(), report.file_name().unwrap().to_str());
            assert_eq!(meta["entity_name"], "client.lus.a");
            assert!(meta["assert_msg"].as_str().unwrap().contains(": panic: a test, "), "{meta:#}");
            let frames = meta["backtrace"].as_array().unwrap();
            assert!(frames[0].as_str().unwrap().contains("child_process_panics_repeatedly"), "{meta:#}");
        }
    }

    /// Runs as the child process of `panic_aborts_even_if_stderr_is_blocked`. Does nothing when run directly.
    #[test]
    fn child_process_panics_with_blocked_stderr() {
        if std::env::var_os(BLOCKED_STDERR).is_some() {
            install_handlers(Log::open(None, false).unwrap(), None);
            panic!("{}", "more than a pipe takes".repeat(100_000));
        }
    }

    #[test]
    fn panic_aborts_even_if_stderr_is_blocked() {
        let mut again = Command::new(std::env::current_exe().unwrap());
        again
            .args(["--exact", "crash::tests::child_process_panics_with_blocked_stderr", "--nocapture"])
            .env(BLOCKED_STDERR, "1");
        let mut child = again.stdout(Stdio::null()).stderr(Stdio::piped()).spawn().unwrap();
        // Keep the pipe open and unread. Closing it would unblock the child.
        let pipe = child.stderr.take();
        let (ended, end) = sync_channel(1);
        std::thread::spawn(move || ended.send(child.wait()));
        let status = end.recv_timeout(20 * REPORT_TIMEOUT).expect("the child exits").unwrap();
        assert_eq!(status.signal(), Some(rustix::process::Signal::ABORT.as_raw()), "{status}");
        drop(pipe);
    }
}
