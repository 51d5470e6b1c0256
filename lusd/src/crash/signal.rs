//! Writes a crash report on a fatal signal, as for a panic. The process still terminates with that signal.
//!
//! ```text
//!   crashed thread ── wake the guard ── print to stderr ── report with backtrace ── flush the log ──► exit
//!   guard thread ──────────── report timeout ── wake the fallback thread ── fallback timeout ───────► exit
//!   fallback thread ─────────────────────────── report without backtrace ───────────────────────────► exit
//! ```
//!
//! The first thread to finish terminates the process. The guard and fallback threads are spawned at startup, because a
//! crash may leave no memory for new threads. A stack overflow leaves no stack for the handler, and produces only a
//! core dump.

use std::backtrace::Backtrace;
use std::io::{self, Write};
use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::{Arc, OnceLock};
use std::thread::{self, Thread};
use std::time::{Duration, Instant};

use lusd_ceph::{FatalSignal, on_fatal_signal};
use rustix::thread::{Pid, gettid};

use super::{CrashInfo, REPORT_TIMEOUT, Reporter, evidence, frames};
use crate::log::Log;

/// How long the fallback thread may take to write a crash report without a backtrace, after the crashed thread has
/// timed out.
const FALLBACK_TIMEOUT: Duration = Duration::from_secs(1);

/// The first crash of the process. Later crashes are not reported.
#[derive(Debug)]
struct Crash {
    signal: &'static FatalSignal,
    thread: Pid,
    when: jiff::Timestamp,
}

#[derive(Debug, Default)]
struct Shared {
    crash: OnceLock<Crash>,
    late: AtomicBool,
    reported: AtomicBool,
}

/// Installs the fatal signal handler and spawns two threads for it: one enforces the crash report's deadline, and one
/// writes a report without a backtrace if the crashed thread hangs.
///
/// # Errors
/// If a thread cannot be spawned or the handler cannot be installed.
pub(super) fn watch(log: Log, reports: Option<Arc<Reporter>>) -> io::Result<()> {
    watch_for(REPORT_TIMEOUT, FALLBACK_TIMEOUT, log, reports)
}

fn watch_for(
    report_timeout: Duration,
    fallback_timeout: Duration,
    log: Log,
    reports: Option<Arc<Reporter>>,
) -> io::Result<()> {
    let shared = Arc::<Shared>::default();
    let spawn = |name: &str, run: Box<dyn FnOnce() + Send>| -> io::Result<Thread> {
        Ok(thread::Builder::new().name(name.to_owned()).spawn(run)?.thread().clone())
    };
    let (for_fallback, instead) = (shared.clone(), reports.clone());
    let fallback = spawn("lus-crash", Box::new(move || for_fallback.run_fallback(instead.as_deref())))?;
    let of_guard = shared.clone();
    let guard = spawn(
        "lus-crash-end",
        Box::new(move || of_guard.guard(report_timeout, &fallback, fallback_timeout)),
    )?;
    on_fatal_signal(move |signal, is_fault| {
        shared.handle_signal(signal, is_fault, &guard, &log, reports.as_deref())
    })
}

impl Shared {
    /// Handles a fatal signal on the thread that crashed.
    fn handle_signal(
        &self,
        signal: &'static FatalSignal,
        is_fault: bool,
        guard: &Thread,
        log: &Log,
        reports: Option<&Reporter>,
    ) {
        // The crash may have left the heap locked. So do not allocate before waking the guard thread, which ends the
        // process if the crash report hangs.
        let when = jiff::Timestamp::now();
        let crash = Crash { signal, thread: gettid(), when };
        match self.crash.get() {
            // This thread crashed again while reporting its first crash.
            Some(first) if first.thread == crash.thread => return,
            _ if self.crash.set(crash).is_ok() => guard.unpark(),
            // Another thread is about to end the process.
            _ => loop {
                thread::park();
            },
        }
        // If the signal results from a panic, the panic hook has already written a report.
        if !thread::panicking() {
            if is_fault {
                evidence::collect(when, reports.map(|reports| reports.uuid), false);
            }
            self.write_report(reports, true);
        }
        self.reported.store(true, Relaxed);
        evidence::await_commit();
        log.flush_pending();
    }

    fn write_report(&self, reports: Option<&Reporter>, on_crashed_thread: bool) {
        let Some(Crash { signal, thread, when }) = self.crash.get() else { return };
        // The same wording as in Ceph's daemons.
        let text = format!("*** Caught signal ({}) **", signal.name);
        // Read the name from /proc: Rust does not know the names of threads created by Ceph's libraries.
        let name = std::fs::read_to_string(format!("/proc/self/task/{thread}/comm")).unwrap_or_default();
        if on_crashed_thread {
            // librados can make stderr non-blocking, and `eprintln!` would then panic.
            let _ = writeln!(io::stderr(), "{text}\n in thread_name:{}", name.trim());
        }
        if let Some(reports) = reports {
            let frames =
                if on_crashed_thread { frames(&Backtrace::force_capture().to_string()) } else { Vec::new() };
            // Unlike a panic, a signal has no source location.
            reports.write_or_warn(
                &CrashInfo { when: *when, text, at: ("lusd", 0), thread: name.trim() },
                &frames,
            );
        }
    }

    fn guard(&self, report_timeout: Duration, fallback: &Thread, fallback_timeout: Duration) {
        let signal = loop {
            match self.crash.get() {
                Some(crash) => break crash.signal,
                None => thread::park(),
            }
        };
        park_for(report_timeout);
        self.late.store(true, Relaxed);
        fallback.unpark();
        park_for(fallback_timeout);
        signal.terminate_process()
    }

    fn run_fallback(&self, reports: Option<&Reporter>) {
        while !self.late.load(Relaxed) {
            thread::park();
        }
        if !self.reported.load(Relaxed) {
            self.write_report(reports, false);
        }
        if let Some(crash) = self.crash.get() {
            crash.signal.terminate_process()
        }
    }
}

fn park_for(time: Duration) {
    let end = Instant::now() + time;
    while let Some(left) = end.checked_duration_since(Instant::now()).filter(|left| !left.is_zero()) {
        thread::park_timeout(left);
    }
}

#[cfg(test)]
mod tests {
    use std::io::Read;
    use std::os::unix::process::ExitStatusExt;
    use std::path::Path;
    use std::process::{Command, ExitStatus, Stdio};

    use rustix::process::{Signal, kill_process};
    use serde_json::Value;

    use super::*;

    /// Environment variables for the child process: its crash report directory and the signal to raise.
    const FOLDER: &str = "LUSD_TEST_SIGNAL_DIR";
    const SIGNAL: &str = "LUSD_TEST_SIGNAL";
    /// A timeout that is long enough for an overloaded machine.
    const TEST_TIMEOUT: Duration = Duration::from_secs(60);

    /// Runs as the child process of this module's other tests. Installs the crash handlers, then aborts or sends itself
    /// the signal in `LUSD_TEST_SIGNAL`. Does nothing when run directly.
    #[test]
    fn child_process_raises_a_fatal_signal() {
        let (Ok(folder), Ok(signal)) = (std::env::var(FOLDER), std::env::var(SIGNAL)) else { return };
        let (log, reports) = (Log::open(None, false).unwrap(), crate::crash::tests::reporter(&folder));
        let report_timeout = if signal == "unheard" { REPORT_TIMEOUT } else { TEST_TIMEOUT };
        watch_for(report_timeout, TEST_TIMEOUT, log, Some(Arc::new(reports))).unwrap();
        if ["abort", "unheard"].contains(&signal.as_str()) {
            std::process::abort();
        }
        let signal = Signal::from_named_raw(signal.parse().unwrap()).unwrap();
        kill_process(rustix::process::getpid(), signal).unwrap();
        // Wait for the process to die, because another thread may be handling the signal.
        park_for(TEST_TIMEOUT);
    }

    fn crash(folder: &Path, signal: &str, stderr: Stdio) -> ExitStatus {
        let mut again = Command::new(std::env::current_exe().unwrap());
        again.args(["--exact", "crash::signal::tests::child_process_raises_a_fatal_signal", "--nocapture"]);
        again.env(FOLDER, folder).env(SIGNAL, signal).stdout(Stdio::null()).stderr(stderr);
        again.status().unwrap()
    }

    fn report(folder: &Path) -> Value {
        let reports: Vec<_> = std::fs::read_dir(folder).unwrap().map(|at| at.unwrap().path()).collect();
        assert_eq!(reports.len(), 1);
        assert!(reports[0].join("done").exists());
        serde_json::from_slice(&std::fs::read(reports[0].join("meta")).unwrap()).unwrap()
    }

    #[test]
    fn fatal_signals_write_a_report_and_kill_the_process() {
        let named = [
            (Signal::SEGV, "Segmentation fault"),
            (Signal::BUS, "Bus error"),
            (Signal::ILL, "Illegal instruction"),
            (Signal::FPE, "Floating point exception"),
            (Signal::ABORT, "Aborted"),
        ];
        for (signal, name) in named {
            let folder = tempfile::tempdir().unwrap();
            let status = crash(folder.path(), &signal.as_raw().to_string(), Stdio::null());
            assert_eq!(status.signal(), Some(signal.as_raw()), "{status}");
            let meta = report(folder.path());
            let text = meta["assert_msg"].as_str().unwrap();
            assert!(text.ends_with(&format!(": *** Caught signal ({name}) **\n")), "{meta:#}");
        }
    }

    #[test]
    fn abort_report_has_the_callers_backtrace() {
        let folder = tempfile::tempdir().unwrap();
        crash(folder.path(), "abort", Stdio::null());
        let frames = report(folder.path())["backtrace"].to_string();
        assert!(
            frames.contains("child_process_raises_a_fatal_signal") && !frames.contains("signal_hook"),
            "{frames}"
        );
    }

    #[test]
    fn abort_kills_the_process_even_if_stderr_is_blocked() {
        let folder = tempfile::tempdir().unwrap();
        // The child's stderr is a full pipe that is not being read.
        let (mut reader, mut writer) = std::io::pipe().unwrap();
        rustix::fs::fcntl_setfl(&writer, rustix::fs::OFlags::NONBLOCK).unwrap();
        while writer.write(&[0; 4096]).is_ok() {}
        rustix::fs::fcntl_setfl(&writer, rustix::fs::OFlags::empty()).unwrap();
        let begun = Instant::now();
        let status = crash(folder.path(), "unheard", writer.into());
        assert_eq!(status.signal(), Some(Signal::ABORT.as_raw()), "{status}");
        assert!(begun.elapsed() >= REPORT_TIMEOUT);
        assert_eq!(report(folder.path())["backtrace"], serde_json::json!([]));
        assert!(reader.read(&mut [0]).is_ok());
    }
}
