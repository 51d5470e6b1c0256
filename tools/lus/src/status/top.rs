//! `lus top`: live IOPS, throughput and latency by host and LU.
//!
//! Each daemon responds to a notify on the map object with its busiest host/LU pairs. A response covers the time since
//! the previous query, so the first sample may need two queries.

use std::collections::BTreeMap;
use std::io::{self, IsTerminal};
use std::ops::AddAssign;
use std::time::Duration;

use clap::{Args, ValueEnum};
use lus_map::LusMap;
use lus_map::activity::{Load, LoadReport, ThreadLoad};
use lus_map_store::ActivityReplies;
use lusd_ceph::Errno;
use serde_json::{Value, json};

use crate::cli::error::{Failure, Result};
use crate::cli::output::{Format, Reply, count, wrap};
use crate::cli::size::Size;
use crate::cli::table::{Align, Column, unfitted, widest};
use crate::cli::terminal;
use crate::cluster::session::Session;

const EXAMPLES: &str = "\
Examples:
    lus top                                 one row per host and disk, busiest first, until you press q
    lus top --by lu --sort bytes            one row per disk, sorted by throughput
    lus top --by host --once -f json        a single sample, for scripts

The columns cover the commands completed since the previous sample:

    QD       average queue depth (the default sort order)
    READ/S   reads per second; likewise WRITE/S, and OTHER/S for discards, flushes and other commands (shown if nonzero)
    R MS     average read latency in milliseconds, from command to response; W MS is the same for writes
    RADOS    share of the total latency spent in RADOS. The rest is spent in the daemon, waiting for write data from the host,
             for buffer space, for overlapping I/O or for QoS limits
    FAIL/S   failed commands per second (shown if nonzero)

Each daemon reports its 100 busiest host/disk pairs and sums up the rest in a row labeled (others). A narrow terminal \
gets shorter names and fewer columns. If a thread of a daemon is at least 90% busy, a line above the table names it, and the \
option that adds such threads.";

/// Maximum width of a name in the table. Longer names are truncated at the start.
const NAME_CHARS: usize = 28;
/// In a narrow terminal, names are first truncated to this width.
const NARROW_NAME_CHARS: usize = 16;
/// The columns that are then omitted, in this order, until the table fits.
const OPTIONAL_COLUMNS: [&str; 6] = ["RADOS", "DAEMON", "OTHER/S", "QD", "READ", "WRITTEN"];
/// ANSI sequence that clears the terminal and moves the cursor to the top.
const CLEAR: &str = "\x1b[H\x1b[2J";
/// Label of the row that sums up the less busy host/LU pairs, which daemons do not report individually.
const OTHERS: &str = "(others)";

/// A thread that is this busy limits its daemon.
const SATURATED_PERCENT: u8 = 90;

/// Arguments of `lus top`.
#[derive(Debug, Args)]
#[command(after_long_help = EXAMPLES)]
pub(crate) struct TopArgs {
    /// Print one sample and exit
    #[arg(long)]
    pub(crate) once: bool,
    /// Show one row per host/disk pair, per host, per logical unit or per daemon
    #[arg(long, value_name = "WHAT", value_enum, default_value_t)]
    by: By,
    /// Sort the rows by total command time (queue depth), IOPS, throughput or latency
    #[arg(long, value_name = "ORDER", value_enum, default_value_t)]
    sort: Sort,
    /// Maximum number of rows; the rest are summed up in one row (JSON output has all rows)
    #[arg(long, value_name = "NUMBER", default_value_t = 18, value_parser = clap::value_parser!(u16).range(1..))]
    rows: u16,
    /// Seconds between samples
    #[arg(long, value_name = "SECONDS", default_value_t = 2, value_parser = clap::value_parser!(u16).range(1..=30))]
    interval: u16,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, ValueEnum)]
enum By {
    /// One row per host and logical unit
    #[default]
    Pair,
    /// One row per host
    Host,
    /// One row per logical unit
    Lu,
    /// One row per daemon
    Daemon,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, ValueEnum)]
enum Sort {
    /// Summed latency of all commands per second (the average queue depth)
    #[default]
    Time,
    /// Commands per second
    Iops,
    /// Bytes per second
    Bytes,
    /// Average command latency
    Latency,
}

/// I/O statistics as per-second rates.
#[derive(Debug, Clone, Copy, Default, PartialEq)]
struct Rates {
    reads: f64,
    writes: f64,
    others: f64,
    failed: f64,
    read_bytes: f64,
    written_bytes: f64,
    /// Seconds of read latency accumulated per second, which equals the average number of reads in flight. The next
    /// three fields give the same for writes, other commands and time spent in RADOS.
    read_s: f64,
    write_s: f64,
    other_s: f64,
    rados_s: f64,
}

impl Rates {
    /// Converts counters collected over `ms` milliseconds into rates.
    fn of(load: &Load, ms: u64) -> Self {
        let per_second = |n: u64| n as f64 * 1000.0 / ms.max(1) as f64;
        let seconds = |us: u64| per_second(us) / 1e6;
        Self {
            reads: per_second(load.reads),
            writes: per_second(load.writes),
            others: per_second(load.others),
            failed: per_second(load.failed),
            read_bytes: per_second(load.read_bytes),
            written_bytes: per_second(load.written_bytes),
            read_s: seconds(load.read_us),
            write_s: seconds(load.write_us),
            other_s: seconds(load.other_us),
            rados_s: seconds(load.rados_us),
        }
    }

    /// Successful commands per second.
    fn commands(&self) -> f64 {
        self.reads + self.writes + self.others
    }

    /// The average queue depth, which equals the summed command latency per second.
    fn depth(&self) -> f64 {
        self.read_s + self.write_s + self.other_s
    }

    fn order(&self, sort: Sort) -> f64 {
        match sort {
            Sort::Time => self.depth(),
            Sort::Iops => self.commands(),
            Sort::Bytes => self.read_bytes + self.written_bytes,
            Sort::Latency => average(self.depth(), self.commands()),
        }
    }

    /// The fraction of command latency spent in RADOS. Capped at 1, because a daemon does not sample its counters
    /// atomically, so the RADOS time can exceed the total.
    fn in_rados(&self) -> f64 {
        average(self.rados_s, self.depth()).min(1.0)
    }

    fn json(&self) -> Value {
        let round = |n: f64| (n * 1000.0).round() / 1000.0;
        json!({
            "reads_per_s": round(self.reads),
            "writes_per_s": round(self.writes),
            "others_per_s": round(self.others),
            "failed_per_s": round(self.failed),
            "read_bytes_per_s": round(self.read_bytes),
            "written_bytes_per_s": round(self.written_bytes),
            "read_ms": round(1000.0 * average(self.read_s, self.reads)),
            "write_ms": round(1000.0 * average(self.write_s, self.writes)),
            "queue_depth": round(self.depth()),
            "rados_share": round(self.in_rados()),
        })
    }
}

impl AddAssign<&Self> for Rates {
    fn add_assign(&mut self, other: &Self) {
        self.reads += other.reads;
        self.writes += other.writes;
        self.others += other.others;
        self.failed += other.failed;
        self.read_bytes += other.read_bytes;
        self.written_bytes += other.written_bytes;
        self.read_s += other.read_s;
        self.write_s += other.write_s;
        self.other_s += other.other_s;
        self.rados_s += other.rados_s;
    }
}

fn average(sum: f64, number: f64) -> f64 {
    if number > 0.0 { sum / number } else { 0.0 }
}

impl TopArgs {
    /// Prints the statistics. Without `--once`, repeats until the user quits or stdout is closed.
    pub(crate) async fn run(&self, session: &Session, format: Format) -> Result<Reply> {
        tokio::select! {
            shown = self.show_samples(session, format) => shown,
            () = terminal::until_quit(), if !self.once => Ok(Reply::default()),
        }
    }

    async fn show_samples(&self, session: &Session, format: Format) -> Result<Reply> {
        let mut all = query_daemons(session).await?;
        if all.daemons.iter().any(|busy| busy.ms == 0) {
            tokio::time::sleep(self.interval()).await;
            all = query_daemons(session).await?;
        }
        let clears = format == Format::Plain && io::stdout().is_terminal();
        loop {
            let shown = self.show(&all);
            if self.once {
                return Ok(shown.reply());
            }
            let is_open = shown
                .reply()
                .with_prefix(if clears { CLEAR } else { "" })
                .print_to_reader(format)
                .map_err(|error| Failure::new(Errno::EIO, format!("stdout: {error}")))?;
            if !is_open {
                return Ok(Reply::default());
            }
            tokio::time::sleep(self.interval()).await;
            all = query_daemons(session).await?;
        }
    }

    fn interval(&self) -> Duration {
        Duration::from_secs(self.interval.into())
    }

    fn show(&self, all: &ActivityReplies) -> Sample {
        let mut lines: BTreeMap<Key, Rates> = BTreeMap::new();
        let mut total = Rates::default();
        for busy in &all.daemons {
            for (host, lu, load) in rows(busy) {
                let rates = Rates::of(load, busy.ms);
                total += &rates;
                *lines.entry(self.by.key(host, lu, &busy.daemon)).or_default() += &rates;
            }
        }
        let mut lines: Vec<(Key, Rates)> = lines.into_iter().collect();
        lines.sort_by(|(_, a), (_, b)| b.order(self.sort).total_cmp(&a.order(self.sort)));
        Sample {
            by: self.by,
            rows: self.rows.into(),
            lines,
            total,
            daemons: all.daemons.iter().map(|busy| busy.daemon.clone()).collect(),
            threads: all
                .daemons
                .iter()
                .flat_map(|busy| busy.threads.iter().map(|thread| (busy.daemon.clone(), thread.clone())))
                .collect(),
            older: all.unsupported,
            unresponsive: all.missing,
        }
    }
}

/// Queries the daemons for their I/O statistics and fills in the current LU names.
async fn query_daemons(session: &Session) -> Result<ActivityReplies> {
    let map = session.map().await?;
    let mut all = session.store().query_activity().await?;
    update_lu_names(&mut all, &map);
    Ok(all)
}

fn update_lu_names(all: &mut ActivityReplies, map: &LusMap) {
    for row in all.daemons.iter_mut().flat_map(|busy| &mut busy.rows) {
        if let Some(lu) = row.id.parse().ok().and_then(|id| map.lu(&id)) {
            row.lu = lu.name().to_string();
        }
    }
}

/// The host/LU pairs that a daemon reported with their I/O counters, followed by an `(others)` entry that sums up any
/// unreported pairs.
fn rows(busy: &LoadReport) -> impl Iterator<Item = (&str, &str, &Load)> {
    let rest = (busy.more > 0).then_some((OTHERS, OTHERS, &busy.rest));
    busy.rows.iter().map(|row| (row.host.as_str(), row.lu.as_str(), &row.load)).chain(rest)
}

/// The host, LU and daemon that identify a row of `lus top`. An element is `None` if `--by` does not group by it.
type Key = [Option<String>; 3];

impl By {
    fn key(self, host: &str, lu: &str, daemon: &str) -> Key {
        let wanted = match self {
            Self::Pair => [true, true, true],
            Self::Host => [true, false, false],
            Self::Lu => [false, true, false],
            Self::Daemon => [false, false, true],
        };
        let mut names = [host, lu, daemon].map(|name| Some(name.to_owned()));
        names.iter_mut().zip(wanted).filter(|(_, wanted)| !wanted).for_each(|(name, _)| *name = None);
        names
    }

    fn columns(self, total: &Rates) -> Vec<Column> {
        let names = [("HOST", Align::Left), ("LU", Align::Left), ("DAEMON", Align::Left)];
        let part = self.key("", "", "");
        let names = names.into_iter().zip(part).filter_map(|(column, part)| part.map(|_| column));
        names.chain(numbers(total, total).map(|(heading, _)| (heading, Align::Right))).collect()
    }
}

struct Sample {
    by: By,
    /// Maximum number of rows in the plain output.
    rows: usize,
    lines: Vec<(Key, Rates)>,
    total: Rates,
    daemons: Vec<String>,
    /// The busiest thread of each kind, with its daemon.
    threads: Vec<(String, ThreadLoad)>,
    /// Number of daemons whose LUS version is too old to report I/O statistics.
    older: usize,
    /// Number of daemons that did not respond.
    unresponsive: usize,
}

impl Sample {
    fn reply(&self) -> Reply {
        Reply::data(self.plain(terminal::width().unwrap_or(usize::MAX)), self.json())
    }

    fn plain(&self, width: usize) -> String {
        let total = &self.total;
        let mut text = format!(
            "{}: {} commands/s, {}/s read, {}/s written, {} in flight",
            count(self.daemons.len(), "daemon"),
            number(total.commands()),
            bytes(total.read_bytes),
            bytes(total.written_bytes),
            number(total.depth()),
        );
        if self.unresponsive > 0 {
            text += &format!("; {} did not answer", self.unresponsive);
        }
        if self.older > 0 {
            text += &format!("; {} too old to report", self.older);
        }
        let mut table = self.table(NAME_CHARS, &[]);
        for omitted in 0..=OPTIONAL_COLUMNS.len() {
            if widest(&table) > width {
                table = self.table(NARROW_NAME_CHARS, &OPTIONAL_COLUMNS[..omitted]);
            }
        }
        let saturated = self.threads.iter().filter(|(_, thread)| thread.percent >= SATURATED_PERCENT);
        let lines =
            [text].into_iter().chain(saturated.map(|(daemon, thread)| describe_saturated(daemon, thread)));
        format!("{}\n{table}", String::from_iter(lines.map(|line| wrap("", &line, width))))
    }

    fn table(&self, name_chars: usize, omitted: &[&str]) -> String {
        let total = &self.total;
        let (lines, rest) = self.lines.split_at(self.rows.min(self.lines.len()));
        let cells = |key: &Key, rates| {
            let names = key.iter().flatten().map(|name| truncate_start(name, name_chars));
            names.chain(numbers(rates, total).map(|(_, cell)| cell)).collect()
        };
        let mut rows: Vec<Vec<String>> = lines.iter().map(|(key, rates)| cells(key, rates)).collect();
        if !rest.is_empty() {
            let mut sum = Rates::default();
            rest.iter().for_each(|(_, rates)| sum += rates);
            let mut key = self.by.key("", "", "");
            if let Some(first) = key.iter_mut().flatten().next() {
                *first = format!("({} more)", rest.len());
            }
            rows.push(cells(&key, &sum));
        }
        let mut columns = self.by.columns(total);
        // The first column names the row, so it always stays.
        for at in (1..columns.len()).rev() {
            if omitted.contains(&columns[at].0) {
                columns.remove(at);
                rows.iter_mut().for_each(|row| drop(row.remove(at)));
            }
        }
        unfitted(&columns, rows)
    }

    fn json(&self) -> Value {
        let rows = self.lines.iter().map(|([host, lu, daemon], rates)| {
            let mut row = json!({});
            for (name, value) in [("host", host), ("lu", lu), ("daemon", daemon)] {
                if let Some(value) = value {
                    row[name] = value.as_str().into();
                }
            }
            if let (Value::Object(row), Value::Object(rates)) = (&mut row, rates.json()) {
                row.extend(rates);
            }
            row
        });
        json!({
            "daemons": self.daemons,
            "num_silent": self.unresponsive,
            "num_older": self.older,
            "total": self.total.json(),
            "rows": rows.collect::<Vec<_>>(),
            "threads": Value::from_iter(self.threads.iter().map(|(daemon, thread)| {
                json!({"daemon": daemon, "kind": thread.kind, "cpu_percent": thread.percent})
            })),
        })
    }
}

fn describe_saturated(daemon: &str, ThreadLoad { kind, percent }: &ThreadLoad) -> String {
    let (thread, remedy) = match kind.as_str() {
        "shard" => {
            ("a shard".to_owned(), "raise lus_shards, or spread one busy session over more paths or queues")
        }
        kind => (
            format!("a {kind} thread of librados"),
            "raise lus_data_clients, or for a single busy disk set both it and a higher lus_data_client_threads",
        ),
    };
    format!("lus.{daemon}: {thread} is {percent}% busy; {remedy}")
}

/// The numeric cells of a row, with their headings. Rarely used columns appear only if their total is nonzero, so that
/// the table fits a terminal.
fn numbers(rates: &Rates, total: &Rates) -> impl Iterator<Item = (&'static str, String)> {
    let ms = |sum, n| if n > 0.0 { number(1000.0 * average(sum, n)) } else { "-".to_owned() };
    let rados =
        if rates.depth() > 0.0 { format!("{:.0}%", 100.0 * rates.in_rados()) } else { "-".to_owned() };
    let columns = [
        ("QD", true, number(rates.depth())),
        ("READ/S", true, number(rates.reads)),
        ("WRITE/S", true, number(rates.writes)),
        ("OTHER/S", total.others > 0.0, number(rates.others)),
        ("FAIL/S", total.failed > 0.0, number(rates.failed)),
        ("READ", true, bytes(rates.read_bytes)),
        ("WRITTEN", true, bytes(rates.written_bytes)),
        ("R MS", true, ms(rates.read_s, rates.reads)),
        ("W MS", true, ms(rates.write_s, rates.writes)),
        ("RADOS", true, rados),
    ];
    columns.into_iter().filter(|(_, is_shown, _)| *is_shown).map(|(heading, _, cell)| (heading, cell))
}

/// Truncates a long name at the start, because IQNs such as `iqn.1994-05.com.redhat:web1` differ at the end.
fn truncate_start(name: &str, max: usize) -> String {
    let chars = name.chars().count();
    if chars <= max {
        return name.to_owned();
    }
    let end: String = name.chars().skip(chars - max + 2).collect();
    format!("..{end}")
}

/// Formats a number compactly: `0`, `0.25`, `7.5`, `123`, `45k`.
fn number(n: f64) -> String {
    match n {
        n if n < 0.005 => "0".to_owned(),
        n if n < 1.0 => format!("{n:.2}"),
        n if n < 10.0 => format!("{n:.1}"),
        n if n < 10_000.0 => format!("{n:.0}"),
        n => format!("{:.0}k", n / 1000.0),
    }
}

fn bytes(n: f64) -> String {
    if n < 1.0 { "0".to_owned() } else { Size(n as u64).to_string() }
}

#[cfg(test)]
mod tests {
    use lus_map::activity::Row;

    use super::*;
    use crate::testing::{empty, lu_id, with_lu};

    fn args(by: By, sort: Sort) -> TopArgs {
        TopArgs { once: true, by, sort, rows: 2, interval: 2 }
    }

    fn row(host: &str, lu: &str, is_open: u64, read_us: u64) -> Row {
        let load = Load {
            reads: is_open,
            read_bytes: 4096 * is_open,
            read_us,
            rados_us: read_us / 2,
            ..Load::default()
        };
        Row { host: host.to_owned(), lu: lu.to_owned(), load, ..Row::default() }
    }

    fn sample_replies() -> ActivityReplies {
        let a = vec![row("iqn.x:web", "rbd/a", 200, 400_000), row("iqn.x:db", "rbd/b", 2000, 200_000)];
        let rest = Load { writes: 4, ..Load::default() };
        let a = LoadReport { daemon: "a".into(), ms: 2000, rows: a, more: 7, rest, ..LoadReport::default() };
        let b = LoadReport {
            daemon: "b".into(),
            ms: 1000,
            rows: vec![row("iqn.x:db", "rbd/c", 1, 0)],
            ..a.clone()
        };
        let b = LoadReport { more: 0, rest: Load::default(), ..b };
        ActivityReplies { daemons: vec![a, b], unsupported: 0, missing: 1 }
    }

    #[test]
    fn top_prints_totals_and_the_busiest_host_lu_pairs_and_sums_the_rest_in_one_row() {
        assert_eq!(
            args(By::Pair, Sort::Time).show(&sample_replies()).plain(usize::MAX),
            "2 daemons: 1103 commands/s, 4.3 MiB/s read, 0/s written, 0.30 in flight; 1 did not answer\n\n\
             HOST       LU     DAEMON    QD  READ/S  WRITE/S     READ  WRITTEN  R MS  W MS  RADOS\n\
             iqn.x:web  rbd/a  a       0.20     100        0  400 KiB        0   2.0     -    50%\n\
             iqn.x:db   rbd/b  a       0.10    1000        0  3.9 MiB        0  0.10     -    50%\n\
             (2 more)                     0     1.0      2.0    4 KiB        0     0     0      -\n"
        );
    }

    #[test]
    fn top_names_each_saturated_thread_and_its_option() {
        let mut all = sample_replies();
        let thread = |(kind, percent): (&str, u8)| ThreadLoad { kind: kind.to_owned(), percent };
        all.daemons[1].threads = [("shard", 90), ("messenger", 97), ("callback", 89)].map(thread).into();
        let sample = args(By::Pair, Sort::Time).show(&all);
        let text = sample.plain(usize::MAX);
        assert!(text.contains("\nlus.b: a shard is 90% busy; raise lus_shards"), "{text}");
        assert!(text.contains("messenger thread of librados is 97% busy; raise lus_data_clients"), "{text}");
        assert!(!text.contains("callback"), "{text}");
        assert_eq!(
            sample.json()["threads"][2],
            json!({"daemon": "b", "kind": "callback", "cpu_percent": 89})
        );
    }

    #[test]
    fn every_view_fits_80_columns_with_long_names_and_all_counters() {
        let mut all = sample_replies();
        let mut busy =
            row("iqn.1994-05.com.redhat:web1", "fast-pool/a-disk-with-a-long-name", 9_000_000, 7_000_000);
        (busy.load.others, busy.load.failed, busy.load.writes, busy.load.written_bytes) = (9, 9, 9, 1 << 31);
        all.daemons[0].rows.push(busy);
        for (by, first) in [(By::Pair, "HOST"), (By::Host, "HOST"), (By::Lu, "LU"), (By::Daemon, "DAEMON")] {
            let text = args(by, Sort::Time).show(&all).plain(80);
            assert!(
                widest(&text) <= 80 && text.contains(&format!("\n{first} ")) && text.contains("FAIL/S"),
                "{text}"
            );
        }
    }

    #[test]
    fn rows_are_grouped_and_sorted_as_requested() {
        let names = |by, sort| {
            let json = args(by, sort).show(&sample_replies()).json();
            let rows = json["rows"].as_array().unwrap().clone();
            rows.iter()
                .map(|row| row.as_object().unwrap().values().next().unwrap().clone())
                .collect::<Vec<_>>()
        };
        assert_eq!(names(By::Host, Sort::Time), ["iqn.x:web", "iqn.x:db", OTHERS]);
        assert_eq!(names(By::Host, Sort::Iops), ["iqn.x:db", "iqn.x:web", OTHERS]);
        assert_eq!(names(By::Lu, Sort::Bytes)[..2], ["rbd/b", "rbd/a"]);
        assert_eq!(names(By::Daemon, Sort::Latency), ["a", "b"]);
        let json = args(By::Host, Sort::Iops).show(&sample_replies()).json();
        assert_eq!((&json["rows"][0]["reads_per_s"], &json["num_silent"]), (&json!(1001.0), &json!(1)));
        assert_eq!(json["rows"][1]["read_ms"], json!(2.0));
    }

    #[test]
    fn top_replaces_the_lu_name_that_a_daemon_reported_with_its_name_in_the_map() {
        let map = with_lu(&empty(), 1);
        let mut all = sample_replies();
        all.daemons[0].rows[0].id = lu_id(1).to_string();
        update_lu_names(&mut all, &map);
        let names: Vec<&str> = all.daemons[0].rows.iter().map(|row| row.lu.as_str()).collect();
        assert_eq!(names, ["rbd/1", "rbd/b"]);
    }

    #[test]
    fn long_names_are_shortened_by_dropping_their_beginning() {
        let name = format!("iqn.1994-05.com.redhat:{}", "x".repeat(40));
        assert_eq!(truncate_start(&name, NAME_CHARS).len(), NAME_CHARS);
        assert_eq!(truncate_start("iqn.x:web", NAME_CHARS), "iqn.x:web");
    }
}
