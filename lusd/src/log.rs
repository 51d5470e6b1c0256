//! Logging, in tracing's text format or in Ceph's, to stderr or to a file. The file is reopened on SIGHUP, and also
//! when it has been renamed, because logrotate does not signal lusd.
//!
//! Logging never blocks. If the log cannot be written (full or hung disk, missing directory), lines are dropped and
//! counted.
//!
//! Lines are rate-limited per call site, so that remote clients cannot flood the log. Only the number of suppressed
//! lines is logged. Events that one host keeps repeating are logged once a minute, with a count.

use std::collections::HashMap;
use std::fmt::{self, Write as _};
use std::io::{self, Write};
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::Relaxed;
use std::time::{Duration, Instant};

use anyhow::Context as _;
use arc_swap::ArcSwap;
use jiff::Zoned;
use parking_lot::{Mutex, MutexGuard};
use tracing::callsite::{Identifier, rebuild_interest_cache};
use tracing::field::{Field, Visit};
use tracing::level_filters::LevelFilter;
use tracing::span::{Attributes, Id, Record};
use tracing::subscriber::Interest;
use tracing::{Event, Level, Metadata, Subscriber};
use tracing_subscriber::EnvFilter;
use tracing_subscriber::filter::ParseError;
use tracing_subscriber::fmt::format::Writer;
use tracing_subscriber::fmt::{FmtContext, FormatEvent, FormatFields, FormattedFields, MakeWriter};
use tracing_subscriber::layer::{Context, Layer, SubscriberExt};
use tracing_subscriber::registry::LookupSpan;
use tracing_subscriber::util::SubscriberInitExt;

use self::repeats::Repeats;
use self::writer::LogWriter;
use crate::config::Run;

mod aliases;
mod repeats;
mod writer;

/// How long to wait for the log to be flushed before the process exits.
const FLUSH_TIMEOUT: Duration = Duration::from_millis(500);

/// Maximum number of lines per call site between two calls of [`Log::report_suppressed`], which runs once a second. A
/// thousand hosts reconnecting at once slightly exceed this; a flood exceeds it by far.
const LINES_MAX: u32 = 500;

/// Handle to the log output. Clones write to the same destination.
#[derive(Clone)]
pub struct Log {
    writer: LogWriter,
    /// Line counts per call site for the current rate limit interval.
    callsites: Arc<Mutex<HashMap<Identifier, CallsiteCounts>>>,
    repeats: Repeats,
    filter: Filter,
}

/// The log filter. It can be replaced at runtime, and is read without a lock.
#[derive(Clone, Default)]
struct Filter {
    current: Arc<ArcSwap<EnvFilter>>,
    /// Whether a directive names a span. Otherwise the filter need not follow the spans that each I/O enters.
    follows_spans: Arc<AtomicBool>,
}

impl<S: Subscriber> Layer<S> for Filter {
    fn register_callsite(&self, meta: &'static Metadata<'static>) -> Interest {
        Layer::<S>::register_callsite(&**self.current.load(), meta)
    }

    fn enabled(&self, meta: &Metadata<'_>, context: Context<'_, S>) -> bool {
        self.current.load().enabled(meta, context)
    }

    fn max_level_hint(&self) -> Option<LevelFilter> {
        self.current.load().max_level_hint()
    }

    fn on_new_span(&self, attributes: &Attributes<'_>, id: &Id, context: Context<'_, S>) {
        self.current.load().on_new_span(attributes, id, context);
    }

    fn on_record(&self, id: &Id, values: &Record<'_>, context: Context<'_, S>) {
        self.current.load().on_record(id, values, context);
    }

    fn on_enter(&self, id: &Id, context: Context<'_, S>) {
        if self.follows_spans.load(Relaxed) {
            self.current.load().on_enter(id, context);
        }
    }

    fn on_exit(&self, id: &Id, context: Context<'_, S>) {
        if self.follows_spans.load(Relaxed) {
            self.current.load().on_exit(id, context);
        }
    }

    fn on_close(&self, id: Id, context: Context<'_, S>) {
        self.current.load().on_close(id, context);
    }
}

/// The rate limit state of one call site.
#[derive(Default)]
struct CallsiteCounts {
    written: u32,
    left_out: u64,
    /// The call site's file and line, set when its first line is suppressed.
    place: String,
}

impl Log {
    /// Opens a log that writes to `path`, or to standard error. If `allow_missing` is set, a file that cannot be opened
    /// is not an error, and is retried later.
    ///
    /// # Errors
    /// If the file cannot be opened and `allow_missing` is not set, or the writer thread cannot be spawned.
    pub fn open(path: Option<PathBuf>, allow_missing: bool) -> io::Result<Self> {
        Ok(Self {
            writer: LogWriter::start(path, allow_missing)?,
            callsites: Arc::default(),
            repeats: Repeats::default(),
            filter: Filter::default(),
        })
    }

    /// Replaces the log filter. `directives` has the syntax of `lus_log`.
    ///
    /// # Errors
    /// If `directives` is malformed. The filter is then unchanged.
    pub fn set_filter(&self, directives: &str) -> Result<(), ParseError> {
        let directives = aliases::expand(directives);
        self.filter.current.store(Arc::new(EnvFilter::try_new(&directives)?));
        self.filter.follows_spans.store(directives.contains('['), Relaxed);
        rebuild_interest_cache();
        Ok(())
    }

    /// Returns the reason why the log cannot be written, or `None` if it is working.
    pub fn fault(&self) -> Option<String> {
        self.writer.fault(Instant::now())
    }

    /// Asks the writer thread to reopen the log file.
    pub fn reopen(&self) {
        self.writer.reopen();
    }

    /// Waits briefly for queued lines to be written. Call this before the process exits.
    pub fn flush_pending(&self) {
        self.writer.flush_pending(FLUSH_TIMEOUT);
    }

    fn callsites(&self) -> MutexGuard<'_, HashMap<Identifier, CallsiteCounts>> {
        self.callsites.lock()
    }

    /// Logs how many lines each call site had suppressed since the last call, and resets the rate limits. Call this
    /// once a second.
    pub fn report_suppressed(&self) {
        self.repeats.report(Instant::now());
        let kinds = std::mem::take(&mut *self.callsites());
        for CallsiteCounts { left_out, place, .. } in kinds.into_values().filter(|kind| kind.left_out > 0) {
            tracing::warn!(left_out, %place, "log messages suppressed by the rate limit");
        }
    }

    /// Returns whether the rate limit allows a line from this call site. Errors are exempt, as are debug and trace
    /// lines, which must be enabled explicitly.
    fn admits(&self, meta: &Metadata<'_>) -> bool {
        if !matches!(*meta.level(), Level::WARN | Level::INFO) {
            return true;
        }
        let mut kinds = self.callsites();
        let kind = kinds.entry(meta.callsite()).or_default();
        if kind.written < LINES_MAX {
            kind.written += 1;
            return true;
        }
        if kind.left_out == 0 {
            kind.place = format!("{}:{}", meta.file().unwrap_or("-"), meta.line().unwrap_or(0));
        }
        kind.left_out += 1;
        false
    }
}

/// The writer for one log line. Holds `None` if the line is suppressed.
pub struct Line(Option<Log>);

impl Write for Line {
    fn write(&mut self, line: &[u8]) -> io::Result<usize> {
        // Never return an error: nothing could be done about it, and printing it could terminate the process.
        if let Some(log) = &self.0 {
            log.writer.write(line);
        }
        Ok(line.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

impl<'a> MakeWriter<'a> for Log {
    type Writer = Line;

    fn make_writer(&'a self) -> Line {
        Line(Some(self.clone()))
    }

    fn make_writer_for(&'a self, meta: &Metadata<'_>) -> Line {
        Line(self.admits(meta).then(|| self.clone()))
    }
}

/// Ceph's log line: `2026-11-21T01:34:06.792+0000 1f2a  0 lusd::app(lu{lu=rbd/x}) text field=value`.
///
/// Levels: error -1, warn 0, info 1, debug 10, trace 20, as Ceph's daemons use them.
#[derive(Clone, Copy, Debug, Default)]
pub struct CephFormat;

/// Maps a tracing level to Ceph's numeric log level.
fn ceph_level(level: &Level) -> i32 {
    match *level {
        Level::ERROR => -1,
        Level::WARN => 0,
        Level::INFO => 1,
        Level::DEBUG => 10,
        Level::TRACE => 20,
    }
}

/// Collects an event's message and its other fields separately.
#[derive(Default)]
struct CephFields {
    message: String,
    fields: String,
}

impl Visit for CephFields {
    fn record_debug(&mut self, field: &Field, value: &dyn fmt::Debug) {
        // Writing to a String cannot fail.
        let _ = if field.name() == "message" {
            write!(self.message, "{value:?}")
        } else {
            write!(self.fields, " {}={value:?}", field.name())
        };
    }
}

impl<S, N> FormatEvent<S, N> for CephFormat
where
    S: Subscriber + for<'a> LookupSpan<'a>,
    N: for<'a> FormatFields<'a> + 'static,
{
    fn format_event(
        &self,
        ctx: &FmtContext<'_, S, N>,
        mut writer: Writer<'_>,
        event: &Event<'_>,
    ) -> fmt::Result {
        let thread = rustix::thread::gettid().as_raw_nonzero();
        let meta = event.metadata();
        write!(
            writer,
            "{} {thread:x} {:2} {}",
            stamp(&Zoned::now()),
            ceph_level(meta.level()),
            meta.target()
        )?;
        if let Some(scope) = ctx.event_scope() {
            writer.write_char('(')?;
            for (n, span) in scope.from_root().enumerate() {
                let extensions = span.extensions();
                let fields =
                    extensions.get::<FormattedFields<N>>().map_or("", |fields| fields.fields.as_str());
                write!(writer, "{}{}{{{fields}}}", if n == 0 { "" } else { " " }, span.name())?;
            }
            writer.write_char(')')?;
        }
        let mut fields = CephFields::default();
        event.record(&mut fields);
        // Escape newlines, so that each event takes exactly one log line.
        writeln!(writer, " {}{}", fields.message.replace('\n', "\\n"), fields.fields.replace('\n', "\\n"))
    }
}

/// Formats a timestamp as Ceph does: local time with milliseconds, and a numeric offset without a colon.
fn stamp(now: &Zoned) -> String {
    now.strftime("%Y-%m-%dT%H:%M:%S%.3f%z").to_string()
}

/// Opens the configured log. Failure to open the default log file is never fatal.
fn open(run: &Run, allow_missing: bool) -> anyhow::Result<Log> {
    let path = run.log_file.clone().unwrap_or_default();
    Log::open(run.log_file.clone(), allow_missing || !run.log_file_given)
        .with_context(|| format!("cannot open log file {}", path.display()))
}

/// Starts logging as configured, and returns the log handle. If `allow_missing` is set, an explicitly configured file
/// that cannot be opened is not an error, and is retried later.
///
/// # Errors
/// If the file cannot be opened, the filter is malformed, or logging was already started.
pub fn start(run: &Run, allow_missing: bool) -> anyhow::Result<Log> {
    let log = open(run, allow_missing)?;
    log.set_filter(&run.log_filter).context("lus_log")?;
    let (to_file, trouble) = (run.log_file.is_some(), log.fault());
    let lines = tracing_subscriber::fmt::layer().with_writer(log.clone()).with_ansi(false);
    let started = if run.log_ceph {
        let lines = lines.event_format(CephFormat);
        tracing_subscriber::registry()
            .with(lines)
            .with(log.repeats.clone())
            .with(log.filter.clone())
            .try_init()
    } else {
        let terminal = (!to_file || trouble.is_some()) && io::IsTerminal::is_terminal(&io::stderr());
        let lines = lines.with_timer(Clock).with_ansi(terminal);
        tracing_subscriber::registry()
            .with(lines)
            .with(log.repeats.clone())
            .with(log.filter.clone())
            .try_init()
    };
    started.map_err(|error| anyhow::anyhow!("cannot start logging: {error}"))?;
    if let Some(trouble) = trouble {
        tracing::warn!(trouble, "logging to stderr until the log file can be opened");
    }
    Ok(log)
}

/// Makes tracing's text format use Ceph's timestamp format.
struct Clock;

impl tracing_subscriber::fmt::time::FormatTime for Clock {
    fn format_time(&self, writer: &mut Writer<'_>) -> fmt::Result {
        writer.write_str(&stamp(&Zoned::now()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn log_filter_can_be_changed_at_runtime() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("log");
        let log = Log::open(Some(path.clone()), false).unwrap();
        let lines = tracing_subscriber::fmt::layer().with_writer(log.clone()).with_ansi(false);
        let subscriber = tracing_subscriber::registry().with(lines).with(log.filter.clone());
        tracing::subscriber::with_default(subscriber, || {
            for (filter, logged) in [("warn", 0), ("info", 1), ("warn,lusd::observe=info", 2), ("error", 2)] {
                log.set_filter(filter).unwrap();
                tracing::info!("a line");
                log.flush_pending();
                assert_eq!(std::fs::read_to_string(&path).unwrap().lines().count(), logged, "{filter}");
            }
            assert!(log.set_filter("a=b=c").is_err());
            log.set_filter("error,[chosen]=info").unwrap();
            tracing::info_span!("chosen").in_scope(|| tracing::info!("inside"));
            tracing::info!("outside");
            log.flush_pending();
            let text = std::fs::read_to_string(&path).unwrap();
            assert!(text.contains("inside") && !text.contains("outside"), "{text}");
        });
    }

    #[test]
    fn unopenable_log_file_is_fatal_only_if_set_explicitly() {
        let dir = tempfile::tempdir().unwrap();
        let usual = Run { log_file: Some(dir.path().join("no/such")), ..Run::default() };
        let trouble = open(&usual, false).unwrap().fault().unwrap();
        assert!(trouble.contains("/no/such cannot be written: "), "{trouble}");
        let asked_for = Run { log_file_given: true, ..usual };
        assert!(open(&asked_for, false).is_err());
    }

    #[test]
    fn log_lines_use_cephs_format() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("log");
        let log = Log::open(Some(path.clone()), false).unwrap();
        let subscriber = tracing_subscriber::fmt()
            .with_writer(log.clone())
            .with_ansi(false)
            .event_format(CephFormat)
            .finish();
        tracing::subscriber::with_default(subscriber, || {
            tracing::info!("no span");
            let _lu = tracing::info_span!("lu", lu = "rbd/x", epoch = 3).entered();
            tracing::error!(holder = %"10.0.0.1:0/7", "two\nlines");
        });
        log.flush_pending();
        let text = std::fs::read_to_string(&path).unwrap();
        let lines: Vec<_> = text.lines().collect();
        assert_eq!(lines.len(), 2, "{text}");
        let (stamp, rest) = lines[0].split_once(' ').unwrap();
        let form: String = stamp.chars().map(|c| if c.is_ascii_digit() { '0' } else { c }).collect();
        assert!(
            ["0000-00-00T00:00:00.000+0000", "0000-00-00T00:00:00.000-0000"].contains(&form.as_str()),
            "{stamp}"
        );
        let (thread, rest) = rest.split_once(' ').unwrap();
        assert!(u64::from_str_radix(thread, 16).is_ok());
        assert_eq!(rest, " 1 lusd::log::tests no span");
        assert!(
            lines[1]
                .ends_with("-1 lusd::log::tests(lu{lu=\"rbd/x\" epoch=3}) two\\nlines holder=10.0.0.1:0/7"),
            "{}",
            lines[1]
        );
    }

    #[test]
    fn repeated_lines_are_rate_limited_and_counted() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("log");
        let log = Log::open(Some(path.clone()), false).unwrap();
        let subscriber = tracing_subscriber::fmt().with_writer(log.clone()).with_ansi(false).finish();
        let lines = |of: &str| {
            log.flush_pending();
            let text = std::fs::read_to_string(&path).unwrap();
            text.lines().filter(|line| line.contains(of)).map(str::to_owned).collect::<Vec<_>>()
        };
        tracing::subscriber::with_default(subscriber, || {
            let flood = |count| (0..count).for_each(|i| tracing::info!(i, "login refused"));
            flood(LINES_MAX + 7);
            tracing::info!("something else");
            assert_eq!(lines("login refused").len(), LINES_MAX as usize);
            assert_eq!(lines("something else").len(), 1);
            (0..=LINES_MAX).for_each(|_| tracing::error!("trouble"));
            assert_eq!(lines("trouble").len(), LINES_MAX as usize + 1, "errors are never suppressed");
            log.report_suppressed();
            let logged = lines("left_out=7");
            assert!(logged.len() == 1 && logged[0].contains("log.rs:"), "{logged:?}");
            flood(3);
            log.report_suppressed();
            assert_eq!(lines("login refused").len(), LINES_MAX as usize + 3);
            assert_eq!(lines("left_out=").len(), 1, "no further lines were suppressed");
        });
    }
}
