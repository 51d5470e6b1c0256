//! Judges the evidence of a test, and formats the result.

mod failover;
#[cfg(test)]
mod tests;

use std::time::Duration;

use clap::ValueEnum;
use lus_map::DaemonId;
use lus_map::host_test::CommandKind;
use lusd_ceph::Errno;
use serde::Serialize;
use serde_json::{Value, json};

use super::commands::{self, Outcome, Purpose};
use super::script::{Evidence, Move};
use crate::cli::error::Failure;
use crate::cli::output::{count, first_few, wrap};

/// The width of the plain output.
const WIDTH: usize = 80;
const SEND_REPORT: &str = "see lus health detail, and send the report in";
const KEEP_WRITING: &str = "repeat the test with a load that writes without a break";
const REPEAT: &str = "see lus events, and repeat the test";
const ADD_DAEMON: &str = "start a second daemon, and repeat the test";

/// The items that get a grade. Those that `--require` cannot name are always required.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, ValueEnum)]
#[serde(rename_all = "snake_case")]
pub(super) enum Item {
    #[value(skip)]
    Paths,
    #[value(skip)]
    OptimizedPath,
    #[value(skip)]
    LongestPause,
    Ats,
    Unmap,
    Xcopy,
    Reservations,
    #[value(skip)]
    RefusedCommands,
    Data,
    Failover,
}

impl Item {
    fn label(self) -> &'static str {
        match self {
            Self::Paths => "paths",
            Self::OptimizedPath => "optimized path",
            Self::LongestPause => "longest pause",
            Self::Ats => "ATS",
            Self::Unmap => "UNMAP",
            Self::Xcopy => "XCOPY",
            Self::Reservations => "reservations",
            Self::RefusedCommands => "refused commands",
            Self::Data => "data",
            Self::Failover => "failover",
        }
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize)]
#[serde(rename_all = "snake_case")]
enum Grade {
    Pass,
    Fail,
    /// The host has not done what the item needs.
    NotSeen,
    /// The item has no meaning for this host.
    NotApplicable,
}

/// A grade with its reason, and the remedy unless there is nothing to do.
#[derive(Debug, Serialize)]
struct Finding {
    #[serde(rename = "verdict")]
    grade: Grade,
    detail: String,
    remedy: Option<&'static str>,
}

impl Grade {
    fn because(self, detail: impl Into<String>) -> Finding {
        Finding { grade: self, detail: detail.into(), remedy: None }
    }

    fn with_remedy(self, detail: impl Into<String>, remedy: &'static str) -> Finding {
        Finding { remedy: Some(remedy), ..self.because(detail) }
    }

    fn label(self) -> &'static str {
        match self {
            Self::Pass => "pass",
            Self::Fail => "FAIL",
            Self::NotSeen => "not seen",
            Self::NotApplicable => "n/a",
        }
    }
}

#[derive(Debug, Serialize)]
struct GradedItem {
    item: Item,
    required: bool,
    #[serde(flatten)]
    finding: Finding,
}

/// The grades of all items.
#[derive(Debug)]
pub(super) struct Grades {
    items: Vec<GradedItem>,
    has_ended_early: bool,
}

impl Grades {
    pub(super) fn of(seen: &Evidence, required: &[Item], max_pause: Duration) -> Self {
        let findings = [
            (Item::Paths, paths(seen)),
            (Item::OptimizedPath, optimized_path(seen)),
            (Item::LongestPause, longest_pause(seen, max_pause)),
            (Item::Ats, ats(seen, required.contains(&Item::Ats))),
            (Item::Unmap, unmap(seen, required.contains(&Item::Unmap))),
            (Item::Xcopy, xcopy(seen, required.contains(&Item::Xcopy))),
            (Item::Reservations, reservations(seen, required.contains(&Item::Reservations))),
            (Item::RefusedCommands, refused_commands(seen)),
            (Item::Data, data(seen)),
            (Item::Failover, failover::judge(seen)),
        ];
        let graded = |(item, finding): (Item, Finding)| {
            let required = item.to_possible_value().is_none() || required.contains(&item);
            GradedItem { item, required, finding }
        };
        Self { items: findings.map(graded).into(), has_ended_early: seen.ended_early.is_some() }
    }

    /// The error with which the command ends, unless the host has passed.
    pub(super) fn failure(&self) -> Option<Failure> {
        let items = |is_wanted: fn(&GradedItem) -> bool| {
            let labels: Vec<_> =
                self.items.iter().filter(|it| is_wanted(it)).map(|it| it.item.label()).collect();
            (!labels.is_empty()).then(|| labels.join(", "))
        };
        if let Some(failed) = items(|it| it.finding.grade == Grade::Fail) {
            return Some(Failure::new(Errno::EIO, format!("the host has failed the test: {failed}")));
        }
        let unseen = items(|it| it.required && it.finding.grade == Grade::NotSeen)?;
        Some(Failure::new(Errno::ENODATA, format!("the test is incomplete; not seen: {unseen}")))
    }

    fn result(&self) -> &'static str {
        match self.failure() {
            None if self.has_ended_early => "incomplete",
            None => "pass",
            Some(failure) if failure.errno == Errno::ENODATA => "incomplete",
            Some(_) => "fail",
        }
    }

    pub(super) fn plain(&self) -> String {
        let mut text = String::new();
        for GradedItem { item, finding, .. } in &self.items {
            let head = format!("{:<18}{:<10}", item.label(), finding.grade.label());
            text += &wrap(&head, &finding.detail, WIDTH);
            if let Some(remedy) = finding.remedy {
                text += &wrap(&" ".repeat(head.len()), &format!("remedy: {remedy}"), WIDTH);
            }
        }
        let unseen = self.items.iter().filter(|it| it.finding.grade == Grade::NotSeen).count();
        let unproven =
            if unseen > 0 { format!(" ({} not seen)", count(unseen, "item")) } else { String::new() };
        text + &format!("\nresult: {}{unproven}\n", self.result())
    }

    pub(super) fn json(&self, seen: &Evidence) -> Value {
        let command = |(kind, count): (&CommandKind, &u64)| json!({"command": commands::name(*kind), "result": commands::result(*kind), "count": count});
        json!({
            "target": seen.disk.subject.target,
            "host": seen.disk.subject.host,
            "lu": seen.disk.name.to_string(),
            "lun": seen.disk.lun,
            "result": self.result(),
            "verdicts": self.items,
            "paths": seen.paths,
            "moves": seen.moves,
            "restarted": seen.restarted,
            "longest_pause_ms": seen.longest_pause_ms,
            "commands": seen.commands.iter().map(command).collect::<Value>(),
            "failover": seen.failover.as_ref().ok(),
            "group": seen.disk.group,
            "members": seen.members,
            "ended_early": seen.ended_early.as_ref().map(|failure| &failure.message),
        })
    }
}

impl Evidence {
    fn is_nvme(&self) -> bool {
        self.disk.subject.target.is_nqn()
    }

    fn has_one_daemon(&self) -> bool {
        self.paths.daemons.len() + self.paths.unreached.len() < 2
    }

    fn number(&self, is_wanted: impl Fn(CommandKind) -> bool) -> u64 {
        self.commands.iter().filter(|(kind, _)| is_wanted(**kind)).map(|(_, count)| count).sum()
    }

    /// Lists the commands that `is_wanted` selects. Returns `None` if there are none.
    fn list(&self, is_wanted: impl Fn(Purpose, Outcome) -> bool) -> Option<String> {
        let found = self
            .commands
            .iter()
            .filter(|(it, _)| is_wanted(commands::purpose(**it), commands::outcome(**it)));
        let found: Vec<_> = found
            .map(|(kind, count)| format!("{count} x {} ({})", commands::name(*kind), commands::result(*kind)))
            .collect();
        (!found.is_empty()).then(|| first_few(found.into_iter()))
    }
}

fn daemons<'a>(ids: impl IntoIterator<Item = &'a DaemonId>) -> String {
    ids.into_iter().map(|id| format!("lus.{id}")).collect::<Vec<_>>().join(", ")
}

fn paths(seen: &Evidence) -> Finding {
    let paths = &seen.paths;
    if paths.daemons.is_empty() && seen.ended_early.is_some() {
        return without_moves(seen);
    }
    if paths.daemons.is_empty() {
        let remedy = "connect the host; lus host ls --all shows why a login was refused";
        return Grade::Fail.with_remedy("the host is not connected", remedy);
    }
    let mut detail = format!("connected to {}", daemons(&paths.daemons));
    if !paths.floating_portals.is_empty() {
        detail += &format!(" through {}", count(paths.floating_portals.len(), "floating portal"));
    } else if !paths.unreached.is_empty() {
        detail += &format!(", but not to {}", daemons(&paths.unreached));
    }
    if paths.is_redundant {
        let exposed: Vec<_> =
            seen.members.iter().filter(|(_, it)| !it.is_redundant).map(|(name, _)| name.clone()).collect();
        if !exposed.is_empty() {
            let detail = format!(
                "{detail}; hosts of its group without a second path: {}",
                first_few(exposed.into_iter())
            );
            return Grade::Fail.with_remedy(detail, "connect each host of the group as its guide says");
        }
        return Grade::Pass.because(detail);
    }
    let remedy = match () {
        () if seen.has_one_daemon() => ADD_DAEMON,
        () if !paths.floating_portals.is_empty() => {
            "give a second daemon an interface in the portal's subnet"
        }
        () if seen.is_nvme() => "connect to every daemon; on Linux: systemctl start lus-nvme-connect",
        () => "log in to every daemon and use multipath, or use a floating portal",
    };
    Grade::Fail.with_remedy(detail + "; the host loses its disks if that daemon fails", remedy)
}

/// The finding for an item that needs moves under load, if there were none.
fn without_moves(seen: &Evidence) -> Finding {
    match seen.has_one_daemon() {
        _ if seen.ended_early.is_some() => Grade::NotSeen.with_remedy("the test has ended early", REPEAT),
        true => Grade::NotSeen.with_remedy("the disk has no daemon to move to", ADD_DAEMON),
        false => Grade::NotSeen.with_remedy("the host has not written steadily", KEEP_WRITING),
    }
}

fn optimized_path(seen: &Evidence) -> Finding {
    if seen.longest_pause_ms.is_none() {
        return without_moves(seen);
    }
    let judged: Vec<&Move> = seen.moves.iter().filter(|it| it.has_path).collect();
    if judged.iter().all(|it| it.to == judged[0].to) {
        return Grade::NotApplicable.because("the host reaches one daemon, which forwards I/O to the owner");
    }
    let remedy = match seen.is_nvme() {
        true => "use the multipath device, with ANA; on Linux, nvme_core.multipath must be Y",
        false => {
            "use the multipath device, with ALUA and automatic failback, as the host's guide in the manual says"
        }
    };
    if let Some((missed, io)) =
        judged.iter().find_map(|it| Some((it, it.io.filter(|io| !io.is_optimized())?)))
    {
        let (percent, seconds, to) =
            (100 * io.forwarded / (io.direct + io.forwarded), missed.seconds, &missed.to);
        let detail =
            format!("{seconds} s after the move to lus.{to}, {percent}% of the I/O went to other daemons");
        return Grade::Fail.with_remedy(detail, remedy);
    }
    if let Some(idle) = judged.iter().find(|it| it.io.is_none()) {
        return Grade::NotSeen
            .with_remedy(format!("almost no I/O after the move to lus.{}", idle.to), KEEP_WRITING);
    }
    // A host that changes its path after a fixed number of commands can be on the right one by chance.
    if !seen.is_nvme() && seen.number(commands::is_alua_query) == 0 {
        return Grade::Fail.with_remedy("the host has never asked which path is optimized", remedy);
    }
    let slowest = judged.iter().map(|it| it.seconds).max().unwrap_or_default();
    Grade::Pass.because(format!("I/O followed {} within {slowest} s each", count(judged.len(), "move")))
}

fn longest_pause(seen: &Evidence, max_pause: Duration) -> Finding {
    let Some(pause) = seen.longest_pause_ms.map(Duration::from_millis) else { return without_moves(seen) };
    let restart = seen.restarted.as_ref().map(|id| format!(" and a restart of lus.{id}")).unwrap_or_default();
    let detail = format!("{:.1} s in {}{restart}", pause.as_secs_f64(), count(seen.moves.len(), "move"));
    if pause > max_pause {
        let remedy =
            "if the load had no break, set the timeouts of the host's guide, and see lus health detail";
        return Grade::Fail.with_remedy(format!("{detail}; the limit is {} s", max_pause.as_secs()), remedy);
    }
    match seen.moves.iter().find(|it| it.io.is_none()) {
        Some(idle) => Grade::NotSeen
            .with_remedy(format!("almost no I/O after the move to lus.{}", idle.to), KEEP_WRITING),
        None => Grade::Pass.because(detail),
    }
}

/// Judges the commands of one purpose. `how` tells the user how to make the host send them.
fn feature(seen: &Evidence, wanted: Purpose, is_required: bool, how: &'static str) -> Finding {
    let has_failed = |purpose: Purpose, outcome: Outcome| purpose == wanted && outcome == Outcome::Error;
    if let Some(failed) = seen.list(has_failed) {
        return Grade::Fail.with_remedy(failed, SEND_REPORT);
    }
    let declined = seen.list(|purpose, outcome| purpose == wanted && outcome == Outcome::Unsupported);
    let declined = declined.map(|list| format!("; declined: {list}")).unwrap_or_default();
    match seen.number(|kind| commands::purpose(kind) == wanted && commands::outcome(kind) == Outcome::Good) {
        0 if is_required && !declined.is_empty() => {
            Grade::Fail.with_remedy(format!("no such command has succeeded{declined}"), how)
        }
        0 => Grade::NotSeen.with_remedy(format!("no such command has succeeded{declined}"), how),
        good => Grade::Pass.because(format!("{} succeeded{declined}", count(good as usize, "command"))),
    }
}

fn ats(seen: &Evidence, is_required: bool) -> Finding {
    feature(
        seen,
        Purpose::Ats,
        is_required,
        "only ESXi needs it: create a VMFS datastore, with HardwareAcceleratedLocking on",
    )
}

fn unmap(seen: &Evidence, is_required: bool) -> Finding {
    let how = "delete files, and run fstrim, Optimize-Volume -ReTrim or esxcli storage vmfs unmap";
    feature(seen, Purpose::Unmap, is_required, how)
}

fn xcopy(seen: &Evidence, is_required: bool) -> Finding {
    if seen.is_nvme() {
        return Grade::NotApplicable.because("NVMe has no XCOPY");
    }
    feature(
        seen,
        Purpose::Xcopy,
        is_required,
        "only ESXi needs it: clone a VM within the datastore, with HardwareAcceleratedMove on",
    )
}

fn reservations(seen: &Evidence, is_required: bool) -> Finding {
    // If no other host sees the disk, the host has locked one of its own paths out.
    if seen.members.is_empty()
        && let Some(conflicts) =
            seen.list(|purpose, outcome| purpose == Purpose::Io && outcome == Outcome::Conflict)
    {
        let remedy =
            "register the key on every path (Linux: mpathpersist), unless a validation provoked the conflict";
        return Grade::Fail.with_remedy(conflicts, remedy);
    }
    let how = "only clusters need them: register a key and reserve the disk, as with mpathpersist";
    let mut finding = feature(seen, Purpose::Reservation, is_required, how);
    if finding.grade == Grade::NotSeen && seen.number(commands::is_reservation_query) > 0 {
        finding.detail = "the host has only read the reservations".to_owned();
    }
    finding
}

fn refused_commands(seen: &Evidence) -> Finding {
    if let Some(errors) = seen.list(|_, outcome| outcome == Outcome::Error) {
        return Grade::Fail.with_remedy(errors, SEND_REPORT);
    }
    // A cluster validation aborts commands on purpose.
    if let Some(aborts) =
        seen.list(|purpose, outcome| purpose != Purpose::Other && outcome == Outcome::Aborted)
        && (seen.has_aborted_under_load || seen.members.is_empty())
    {
        return Grade::Fail
            .with_remedy(aborts, "raise the host's command timeout, and see lus health detail");
    }
    if seen.omitted_commands > 0 {
        let detail = format!("{} not recorded", count(seen.omitted_commands as usize, "command"));
        return Grade::NotSeen.with_remedy(detail, "repeat the test without tools that try every command");
    }
    if seen.number(commands::is_good_io) == 0 {
        return Grade::NotSeen.with_remedy("the host has sent no read or write", KEEP_WRITING);
    }
    let harmless = [
        (Outcome::Temporary, "for the host to retry"),
        (Outcome::Unsupported, "optional, so the host does without"),
    ];
    let harmless = harmless.into_iter().filter_map(|(wanted, what)| {
        seen.list(|_, outcome| outcome == wanted).map(|list| format!("{what}: {list}"))
    });
    Grade::Pass
        .because(harmless.reduce(|all, next| format!("{all}; {next}")).unwrap_or_else(|| "none".to_owned()))
}

fn data(seen: &Evidence) -> Finding {
    match seen.checksums_match {
        Some(true) => Grade::Pass.because("you have found equal checksums"),
        Some(false) => Grade::Fail.with_remedy(
            "you have found different checksums",
            "keep this host out of production, and send the report in",
        ),
        None => {
            Grade::NotSeen.with_remedy("the gateway cannot see lost data", "compare checksums on the host")
        }
    }
}
