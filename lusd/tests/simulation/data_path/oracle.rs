//! The promises, checked against the log and the steps that the disks executed.
//!
//! Once a barrier is reported complete, no command that it ends starts a step, and no later command or snapshot misses
//! a step that had started.
//!
//! | barrier | ends the commands | that a daemon had accepted before |
//! |---|---|---|
//! | reset | of all hosts | the reset was sent |
//! | PREEMPT AND ABORT | of the preempted sessions | it was sent |
//! | revocation | of its host that write to the LU | the map changed; for NVMe, all daemons confirmed the change |
//! | another disk at a LUN or namespace ID | for the previous disk | any time |
//! | move of a floating portal | of the portal's earlier sessions | any time |
//!
//! An iSCSI command counts as accepted once the daemon has acknowledged it with ExpCmdSN, and an NVMe command once it has
//! reached the daemon's socket. Until then it may count as new. While a revocation or a reservation lasts, no step that it
//! excludes starts, however new its command is.

use std::collections::BTreeMap;
use std::ops::Range;
use std::time::Duration;

use bytes::Buf;

use super::cluster::{HOSTS, Revocation};
use super::disk::{Disk, EXTENT_BYTES, EXTENTS, Step};
use super::history::{self, Entry, Outcome};
use super::log::{Barrier, End, Event, Io, Log, Sent, Snapshot};
use super::{Protocol, TIMEOUT_MIN};
use crate::oracle::{Kind, Violation};

struct Oracle<'a> {
    commands: &'a [Sent],
    barriers: &'a [Barrier],
    snapshots: &'a [Snapshot],
    disks: &'a [Disk],
    found: Vec<Violation>,
}

/// Returns all violations.
pub(crate) fn check(protocol: Protocol, log: &Log, disks: &[Disk]) -> Vec<Violation> {
    let (commands, barriers, snapshots) =
        (&log.commands.borrow(), &log.barriers.borrow(), &log.snapshots.borrow());
    let mut oracle = Oracle { commands, barriers, snapshots, disks, found: Vec::new() };
    let by_number: BTreeMap<_, _> = commands.iter().map(|command| (command.number, command)).collect();
    for (lu, disk) in disks.iter().enumerate() {
        disk.steps.iter().for_each(|step| oracle.check_step(lu, step, by_number[&step.number]));
        // The history assumes the contract of an iSCSI host for the commands that fail.
        if protocol == Protocol::Iscsi {
            oracle.check_history(lu);
        }
    }
    commands.iter().for_each(|command| oracle.check_read(command));
    barriers.iter().for_each(|barrier| oracle.check_reset_is_reported(barrier));
    commands.iter().filter(|command| command.end == End::Silent).for_each(|it| oracle.check_silence(it));
    oracle.found
}

impl Barrier {
    /// Returns true if `step` of `command`, on `lu`, must not start after this barrier.
    fn ends(&self, command: &Sent, lu: usize, step: &Step) -> bool {
        let (is_on_lu, is_write) = (self.lus.contains(&lu), !step.written.is_empty());
        // An abort of a copy ends its writes to other LUs too.
        let is_aborted = (is_on_lu || is_write && self.lus.contains(&command.lu))
            && command.accepted.min(step.started) < self.begun;
        match &self.event {
            Event::Reset { by, read_only, .. } => {
                is_aborted && (*by == command.session || *read_only != Some(lu))
            }
            Event::PreemptAndAbort { sessions, .. } => is_aborted && sessions.contains(&command.session),
            Event::Reservation { host } => {
                is_on_lu && is_write && command.host == *host && step.started < self.lifted
            }
            Event::Revocation { host, how } => {
                let is_ended = is_write && command.accepted < self.begun;
                let is_excluded =
                    step.started < self.lifted && (is_write || !matches!(how, Revocation::ReadOnly { .. }));
                is_on_lu && command.host == *host && (is_ended || is_excluded)
            }
            Event::Remap => is_on_lu && command.number < self.number,
            Event::Renumbering { lun } => is_on_lu && command.lun == *lun && command.issued < self.begun,
            Event::PortalMove { session } => is_on_lu && command.session == *session,
        }
    }

    /// Returns true if the barrier may have aborted `command` without a status.
    fn may_silence(&self, command: &Sent) -> bool {
        let has_met =
            command.arrived <= self.completed.unwrap_or(Duration::MAX) && command.ended >= self.begun;
        let is_silenced = match self.event {
            // On one connection, the commands behind a reset are new.
            Event::Reset { by, has_several_connections, .. } if by == command.session => {
                command.number < self.number || has_several_connections && has_met
            }
            Event::Reset { .. } => self.is_silent && has_met,
            Event::PreemptAndAbort { host, .. } => self.is_silent && has_met && host == command.host,
            _ => false,
        };
        is_silenced && command.ended >= self.begun && self.lus.iter().any(|lu| command.uses(*lu))
    }
}

impl Oracle<'_> {
    fn report(&mut self, kind: Kind, at: Duration, detail: String) {
        self.found.push(Violation { kind, at, detail });
    }

    fn check_step(&mut self, lu: usize, step: &Step, command: &Sent) {
        let name = || format!("#{} ({:?})", command.number, command.io);
        if !command.uses(lu) {
            let detail = format!("{} was sent for disk {}, and lands on disk {lu}", name(), command.lu);
            return self.report(Kind::Barrier, step.started, detail);
        }
        let is_over = match command.end {
            End::Silent | End::SessionLost | End::NvmeError(_) => false,
            // A copy that fails does not wait for its reads, and discards their data.
            _ if command.is_copy() && !command.end.is_good() && step.written.is_empty() => false,
            End::Good(_) | End::TaskAborted => step.started > command.ended,
            _ => step.started > command.ended || !command.is_copy(),
        };
        if is_over {
            self.report(Kind::History, step.started, format!("{} starts despite {:?}", name(), command.end));
        }
        for barrier in self.barriers.iter().filter(|barrier| barrier.ends(command, lu, step)) {
            let Some(completed) = barrier.completed else { continue };
            let after = || format!("{:?} on {:?}, complete at {completed:?}", barrier.event, barrier.lus);
            // A copy locks the blocks of another LU before it asks this one's owner, whose answer takes time.
            let started = if barrier.lus.contains(&lu) { step.started } else { step.prepared };
            if started > completed {
                self.report(
                    Kind::Barrier,
                    step.started,
                    format!("{} starts on disk {lu} after {}", name(), after()),
                );
            } else if let Some(later) = self.use_within(lu, &step.written, completed..step.landed) {
                self.report(
                    Kind::Barrier,
                    step.landed,
                    format!("{later} misses {} after {}", name(), after()),
                );
            }
        }
    }

    /// Names a command or snapshot on any of `extents` that began within `time`, and also succeeded or landed within it.
    fn use_within(&self, lu: usize, extents: &Range<usize>, time: Range<Duration>) -> Option<String> {
        if extents.is_empty() || time.is_empty() {
            return None;
        }
        let (disk, overlaps) =
            (&self.disks[lu], |other: &Range<usize>| other.clone().any(|it| extents.contains(&it)));
        let has_succeeded = |it: &Sent| {
            it.end.is_good()
                && time.contains(&it.ended)
                && it.blocks().is_some_and(|(on, other)| on == lu && overlaps(&other))
        };
        let has_landed = |number| {
            disk.steps
                .iter()
                .any(|it| it.number == number && overlaps(&it.written) && time.contains(&it.landed))
        };
        let mut later = self.commands.iter().filter(|it| time.contains(&it.issued));
        if let Some(command) = later.find(|it| has_succeeded(it) || has_landed(it.number)) {
            return Some(format!("#{}", command.number));
        }
        let snapshots = self.snapshots.iter().filter(|it| it.lu == lu && time.contains(&it.issued));
        let taken = snapshots.map(|it| &it.ended).chain(&disk.quiesced).find(|at| time.contains(at))?;
        Some(format!("the snapshot at {taken:?}"))
    }

    /// Returns true if the host has deleted the device through which it sent a command.
    fn crosses_remap(&self, command: &Sent) -> bool {
        self.barriers
            .iter()
            .any(|it| it.event == Event::Remap && (command.issued..=command.ended).contains(&it.begun))
    }

    /// A read returns data that its extents held while the read was outstanding.
    fn check_read(&mut self, read: &Sent) {
        let (Io::Read(extents), End::Good(data)) = (&read.io, &read.end) else { return };
        for (extent, mut data) in extents.clone().zip(data.chunks(data.len() / extents.len())) {
            let (number, lu, disk) = (data.get_u64(), data.get_u64() as usize, &self.disks[read.lu]);
            let before = disk.changes(extent).rfind(|it| it.landed < read.issued).map_or(0, |it| it.number);
            let mut meanwhile =
                disk.changes(extent).filter(|it| (read.issued..=read.ended).contains(&it.landed));
            let is_held = lu == read.lu && (number == before || meanwhile.any(|it| it.number == number));
            if !is_held && !self.crosses_remap(read) {
                self.report(
                    Kind::StaleRead,
                    read.ended,
                    format!("#{} returns #{number} of disk {lu}", read.number),
                );
            }
        }
    }

    /// Each session that is older than a reset gets ASC 29h before a later command succeeds.
    fn check_reset_is_reported(&mut self, reset: &Barrier) {
        let (Event::Reset { read_only, .. }, Some(completed)) = (&reset.event, reset.completed) else {
            return;
        };
        let is_later =
            |it: &&Sent| it.issued >= completed && it.session < reset.number && reset.lus.contains(&it.lu);
        for command in
            self.commands.iter().filter(is_later).filter(|it| it.end.is_good() && *read_only != Some(it.lu))
        {
            let is_told = self.commands.iter().any(|told| {
                (told.session, told.lu) == (command.session, command.lu)
                    && matches!(told.end, End::UnitAttention(0x29, _))
                    && (reset.begun..=command.ended).contains(&told.ended)
            });
            let has_reset_itself = self.barriers.iter().any(|own| {
                matches!(own.event, Event::Reset { by, .. } if by == command.session)
                    && own.lus.contains(&command.lu)
                    && own.completed.is_none_or(|completed| completed >= reset.begun)
                    && own.number < command.number
            });
            if !is_told && !has_reset_itself {
                let detail = format!(
                    "#{} succeeds, but its session has not heard of the reset at {completed:?}",
                    command.number
                );
                return self.report(Kind::UnreportedReset, command.ended, detail);
            }
        }
    }

    fn check_silence(&mut self, command: &Sent) {
        if !self.barriers.iter().any(|barrier| barrier.may_silence(command)) {
            self.report(
                Kind::MissingStatus,
                command.issued,
                format!("#{} ({:?}) gets no status", command.number, command.io),
            );
        }
    }

    /// Some order of the writes explains all reads and snapshots.
    fn check_history(&mut self, lu: usize) {
        let commands = self.commands.iter().filter_map(|command| {
            let (_, extents) = command.blocks().filter(|(on, _)| *on == lu)?;
            let outcome = match &command.end {
                End::Good(_) if command.is_read() && self.crosses_remap(command) => return None,
                End::Good(data) if command.is_read() => {
                    Outcome::Read(data.chunks(EXTENT_BYTES).map(|mut it| it.get_u64()).collect())
                }
                End::Good(_) => Outcome::Written,
                _ => Outcome::Abandoned,
            };
            let ended =
                command.ended + if command.end == End::SessionLost { TIMEOUT_MIN } else { Duration::ZERO };
            Some(entry(command.number, command.host, extents, outcome, command.issued..ended))
        });
        let snapshots = self.snapshots.iter().filter(|snapshot| snapshot.lu == lu);
        let snapshots = snapshots.map(|it| {
            entry(it.number, HOSTS, 0..EXTENTS, Outcome::Read(it.contents.into()), it.issued..it.ended)
        });
        if let Err(why) = history::check(&commands.chain(snapshots).collect::<Vec<_>>()) {
            let end = self.commands.last().map_or(Duration::ZERO, |last| last.ended);
            self.report(Kind::History, end, format!("disk {lu}, {why}"));
        }
    }
}

fn entry(number: u64, host: usize, extents: Range<usize>, outcome: Outcome, time: Range<Duration>) -> Entry {
    let (issued, ended) = (time.start, time.end);
    Entry {
        number,
        host,
        session: 0,
        is_ordered: false,
        extents,
        outcome,
        issued,
        ended,
        ended_for_others: ended,
    }
}

#[test]
fn change_that_started_before_a_barrier_must_precede_later_commands_and_snapshots() {
    let secs = Duration::from_secs;
    let sent = |host: usize, io, issued, responded: Option<u64>| Sent {
        number: host as u64 + 1,
        host,
        session: 0,
        lun: 0,
        lu: 0,
        io,
        issued,
        arrived: issued,
        accepted: issued,
        end: responded.map_or(End::SessionLost, |_| End::Good(vec![0; 512].into())),
        ended: secs(responded.unwrap_or(20)),
    };
    let is_valid = |arrived, started, read: Option<u64>, snapshot: Option<u64>| {
        let (log, mut disk, started) = (Log::default(), Disk::default(), secs(started));
        log.commands.replace(vec![
            sent(0, Io::Write(0..1), secs(arrived), None),
            sent(1, Io::Read(0..1), secs(5), read),
        ]);
        let barrier =
            log.begin(Event::Revocation { host: 0, how: Revocation::HostRemoved }, vec![0], secs(2));
        log.complete(barrier, secs(4));
        log.lift(barrier, secs(6));
        disk.steps.push(Step { number: 1, written: 0..1, prepared: started, started, landed: secs(9) });
        disk.quiesced.extend(snapshot.map(secs));
        check(Protocol::Nvme, &log, &[disk]).is_empty()
    };
    assert!(is_valid(1, 3, None, Some(10)));
    assert!(!is_valid(1, 3, None, Some(8)) && !is_valid(1, 3, Some(8), None));
    assert!(!is_valid(1, 7, None, None), "the barrier has ended the change");
    assert!(is_valid(3, 7, Some(8), Some(8)), "the change is newer than the barrier");
    assert!(!is_valid(3, 5, None, None), "the host has no access yet");
}
