//! The log writer thread. All disk access for the log happens here, so a hung disk blocks no other thread.
//!
//! ```text
//!   logging threads ─ line (counted if dropped) ─► queue ─► writer thread ─► file or standard error
//! ```

use std::fs::{File, OpenOptions};
use std::io::{self, Write};
use std::os::unix::fs::{MetadataExt, OpenOptionsExt};
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::mpsc::{Receiver, RecvTimeoutError, SyncSender, sync_channel};
use std::time::{Duration, Instant};

use lusd_common::blocking::Blocking;
use parking_lot::{Mutex, MutexGuard};

/// Capacity of the line queue. Further lines are dropped and counted.
pub(super) const WAITING_MAX: usize = 8192;
/// How often to check whether the log file has been renamed.
const RENAME_CHECK: Duration = Duration::from_secs(1);
/// A log write that takes this long is reported as hung.
const HANG_THRESHOLD: Duration = Duration::from_secs(3);
/// How often a flush retries while the queue is full.
const QUEUE_POLL_INTERVAL: Duration = Duration::from_millis(5);

enum WriterRequest {
    /// Write a line. `missed` is the number of lines dropped before it because the queue was full.
    Line { missed: u64, line: Vec<u8> },
    /// Reopen the log file.
    Reopen,
    /// Acknowledge once all earlier requests have been processed.
    Flush(SyncSender<()>),
}

/// The writer thread's status, shared with the log handles.
#[derive(Default)]
struct State {
    /// When the thread began its current operation, or `None` if it is idle.
    busy: Option<Instant>,
    /// The reason why the log cannot be written, if any.
    why: Option<String>,
}

struct Shared {
    place: String,
    state: Mutex<State>,
    /// Number of lines dropped since the last one that was queued.
    missed: AtomicU64,
}

impl Shared {
    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock()
    }
}

/// Handle to the writer thread, which exits when the last clone is dropped.
#[derive(Clone)]
pub(super) struct LogWriter {
    shared: Arc<Shared>,
    orders: SyncSender<WriterRequest>,
}

fn open(path: &PathBuf) -> io::Result<File> {
    OpenOptions::new().create(true).append(true).mode(0o640).open(path)
}

impl LogWriter {
    /// Starts a thread that writes to `path`, or to standard error.
    ///
    /// # Errors
    /// If the file cannot be opened and `allow_missing` is not set, or the thread cannot be spawned.
    pub(super) fn start(path: Option<PathBuf>, allow_missing: bool) -> io::Result<Self> {
        let place = path.as_ref().map_or("standard error".into(), |path| path.to_string_lossy()).into_owned();
        let shared =
            Arc::new(Shared { place, state: Mutex::new(State::default()), missed: AtomicU64::new(0) });
        let mut thread = Thread { shared: shared.clone(), path, file: None, missing: 0, failed: None };
        if let Err(error) = thread.reopen()
            && !allow_missing
        {
            return Err(error);
        }
        let (orders, receiver) = sync_channel(WAITING_MAX);
        std::thread::Builder::new().name("lus-log".into()).spawn(move || thread.run(&receiver))?;
        Ok(Self { shared, orders })
    }

    /// Queues `line`, or drops and counts it if the queue is full.
    pub(super) fn write(&self, line: &[u8]) {
        let missed = self.shared.missed.swap(0, Relaxed);
        if self.orders.try_send(WriterRequest::Line { missed, line: line.to_vec() }).is_err() {
            self.shared.missed.fetch_add(missed + 1, Relaxed);
        }
    }

    /// Asks the thread to reopen the log file.
    pub(super) fn reopen(&self) {
        // A full queue means that the disk is hung. The periodic rename check reopens the file once it recovers.
        let _ = self.orders.try_send(WriterRequest::Reopen);
    }

    /// Returns the reason why the log cannot be written, or `None` if it is working.
    pub(super) fn fault(&self, now: Instant) -> Option<String> {
        let state = self.shared.state();
        let hangs = state.busy.is_some_and(|since| now.saturating_duration_since(since) >= HANG_THRESHOLD);
        if hangs {
            return Some(format!(
                "writes to {} are blocked: the underlying storage is not responding",
                self.shared.place
            ));
        }
        state.why.clone()
    }

    /// Waits until all queued lines are written, for at most `within`.
    pub(super) fn flush_pending(&self, within: Duration) {
        let end = Instant::now() + within;
        let (ack, acked) = sync_channel(1);
        while self.orders.try_send(WriterRequest::Flush(ack.clone())).is_err() {
            if Instant::now() >= end {
                return;
            }
            // Sleep before retrying. The flush request was not queued, so this receive can only time out.
            let _ = acked.recv_timeout(QUEUE_POLL_INTERVAL);
        }
        let _ = acked.recv_timeout(end.saturating_duration_since(Instant::now()));
    }
}

struct Thread {
    shared: Arc<Shared>,
    path: Option<PathBuf>,
    file: Option<File>,
    /// Number of lines lost since the last successful write.
    missing: u64,
    /// The error from the last attempt to reopen the file.
    failed: Option<String>,
}

impl Thread {
    fn run(mut self, orders: &Receiver<WriterRequest>) {
        let mut check_at = Instant::now() + RENAME_CHECK;
        loop {
            let order = match orders.recv_timeout(check_at.saturating_duration_since(Instant::now())) {
                Ok(order) => Some(order),
                Err(RecvTimeoutError::Timeout) => None,
                Err(RecvTimeoutError::Disconnected) => return,
            };
            let now = Instant::now();
            self.shared.state().busy = Some(now);
            match order {
                Some(WriterRequest::Line { missed, line }) => self.write(missed, &line),
                Some(WriterRequest::Reopen) => self.renew(true),
                // The requester may have timed out.
                Some(WriterRequest::Flush(ack)) => drop(ack.try_send(())),
                None => {}
            }
            if now >= check_at {
                self.missing += self.shared.missed.swap(0, Relaxed);
                self.report_missing();
                self.renew(false);
                check_at = Instant::now() + RENAME_CHECK;
            }
            self.shared.state().busy = None;
        }
    }

    fn record_error(&self, error: &io::Error) {
        self.shared.state().why = Some(format!("{} cannot be written: {error}", self.shared.place));
    }

    fn put(&mut self, line: &[u8]) -> io::Result<()> {
        let put = match &mut self.file {
            Some(file) => file.write_all(line),
            None => Blocking(io::stderr()).write_all(line),
        };
        put.inspect_err(|error| self.record_error(error))
    }

    fn write(&mut self, missed: u64, line: &[u8]) {
        self.missing += missed;
        self.report_missing();
        if self.put(line).is_err() {
            self.missing += 1;
        }
    }

    /// Writes a notice with the number of lost lines, once the log is writable again.
    fn report_missing(&mut self) {
        if self.missing == 0 {
            return;
        }
        let why = self.shared.state().why.clone().unwrap_or_else(|| "too many waited".into());
        if self.put(format!("{} lines are missing here: {why}\n", self.missing).as_bytes()).is_ok() {
            self.missing = 0;
            self.shared.state().why = None;
        }
    }

    /// Reopens the log file. On failure, the old file stays in use.
    fn reopen(&mut self) -> io::Result<()> {
        if let Some(path) = &self.path {
            self.file = Some(open(path).inspect_err(|error| self.record_error(error))?);
            // If lines were lost, keep the error until a write succeeds.
            if self.missing == 0 {
                self.shared.state().why = None;
            }
        }
        Ok(())
    }

    fn is_renamed(&self) -> bool {
        let Some(path) = &self.path else { return false };
        let place = |found: std::fs::Metadata| (found.dev(), found.ino());
        let named = std::fs::metadata(path).ok().map(place);
        let ours = self.file.as_ref().and_then(|file| file.metadata().ok()).map(place);
        named.is_none() || named != ours
    }

    /// Reopens the log file if `asked` is set, or if the path no longer refers to the open file.
    fn renew(&mut self, asked: bool) {
        if !asked && !self.is_renamed() {
            return;
        }
        let failed = self.reopen().err().map(|error| error.to_string());
        match &failed {
            None => tracing::info!("log file reopened"),
            // This warning goes to the old file, the only destination available.
            Some(error) if failed != self.failed => tracing::warn!(error, "cannot reopen the log file"),
            Some(_) => {}
        }
        self.failed = failed;
    }
}

#[cfg(test)]
mod tests {
    use std::io::BufRead;
    use std::path::Path;

    use super::*;

    const TEST_TIMEOUT: Duration = Duration::from_secs(60);

    #[expect(clippy::disallowed_methods, reason = "it is a test's own thread")]
    fn until(what: &str, mut done: impl FnMut() -> bool) {
        let end = Instant::now() + TEST_TIMEOUT;
        while !done() {
            assert!(Instant::now() < end, "{what}");
            std::thread::sleep(QUEUE_POLL_INTERVAL);
        }
    }

    #[test]
    fn log_states_how_many_lines_were_lost_once_its_file_is_writable_again() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("folder/log");
        std::fs::create_dir(path.parent().unwrap()).unwrap();
        std::os::unix::fs::symlink(Path::new("/dev/full"), &path).unwrap();
        let log = LogWriter::start(Some(path.clone()), false).unwrap();
        assert_eq!(log.fault(Instant::now()), None);
        (0..3).for_each(|_| log.write(b"lost\n"));
        log.flush_pending(TEST_TIMEOUT);
        assert!(log.fault(Instant::now()).unwrap().contains("No space left"));
        std::fs::remove_dir_all(path.parent().unwrap()).unwrap();
        until("the missing directory is reported", || {
            log.fault(Instant::now()).unwrap().contains("No such file")
        });
        std::fs::create_dir(path.parent().unwrap()).unwrap();
        until("the log is reopened", || log.fault(Instant::now()).is_none());
        log.write(b"there\n");
        log.flush_pending(TEST_TIMEOUT);
        let text = std::fs::read_to_string(&path).unwrap();
        assert!(text.starts_with("3 lines are missing here: ") && text.ends_with("\nthere\n"), "{text}");
    }

    #[test]
    fn blocked_log_file_does_not_block_callers() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("log");
        // An unread FIFO accepts some lines and then blocks the writer.
        assert!(std::process::Command::new("mkfifo").arg(&path).status().unwrap().success());
        let reader = OpenOptions::new().read(true).write(true).open(&path).unwrap();
        let log = LogWriter::start(Some(path), false).unwrap();
        let line = [&[b'x'; 1023][..], b"\n"].concat();
        let sent = WAITING_MAX + 1000;
        // Nothing reads the FIFO yet, so this loop would hang if `write` waited for the log file.
        (0..sent).for_each(|_| log.write(&line));
        log.flush_pending(Duration::from_millis(20));
        assert!(log.fault(Instant::now() + HANG_THRESHOLD).unwrap().contains("are blocked"));
        let (mut written, mut missing) = (0, 0);
        for line in io::BufReader::new(reader).lines().map(Result::unwrap) {
            match line.strip_suffix(" lines are missing here: too many waited") {
                Some(count) => missing += count.parse::<usize>().unwrap(),
                None => written += 1,
            }
            if missing + written == sent {
                break;
            }
        }
        assert!(missing > 0);
        until("the fault is cleared", || log.fault(Instant::now() + HANG_THRESHOLD).is_none());
    }

    #[test]
    fn rotated_log_file_is_reopened() {
        let dir = tempfile::tempdir().unwrap();
        let (path, rotated) = (dir.path().join("log"), dir.path().join("log.1"));
        let log = LogWriter::start(Some(path.clone()), false).unwrap();
        log.write(b"1\n");
        log.flush_pending(TEST_TIMEOUT);
        std::fs::rename(&path, &rotated).unwrap();
        until("a new log file is created", || path.exists());
        log.write(b"2\n");
        log.flush_pending(TEST_TIMEOUT);
        assert_eq!(std::fs::read(&path).unwrap(), b"2\n");
        assert_eq!(std::fs::read(&rotated).unwrap(), b"1\n");
        std::fs::remove_file(&path).unwrap();
        log.reopen();
        log.write(b"3\n");
        log.flush_pending(TEST_TIMEOUT);
        assert_eq!(std::fs::read(&path).unwrap(), b"3\n");
        assert!(LogWriter::start(Some(dir.path().join("no/such")), false).is_err());
        assert!(
            LogWriter::start(Some(dir.path().join("no/such")), true).unwrap().fault(Instant::now()).is_some()
        );
    }
}
