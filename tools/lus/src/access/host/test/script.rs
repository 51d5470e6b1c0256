//! The steps of a test: the prompts, the moves, and the polling of the daemons meanwhile.

mod failover;
mod release;

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::io::{self, BufRead, IsTerminal, Read};
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use lus_map::host_test::{CommandKind, SilenceRequest};
use lus_map::request::Request;
use lus_map::{DaemonId, DaemonInstance, Iqn, LuId, LusMap, Refusal, change, command};
use lusd_ceph::Errno;
use serde::Serialize;
use tokio::sync::mpsc;
use tokio::time::{Instant, sleep, timeout};

use self::failover::Silence;
pub(super) use self::failover::{Failover, Tested, Untested};
pub(super) use self::release::is_in_use;
use super::scratch::{Disk, Subject, gone};
use super::traffic::{Sample, Split, Traffic};
use super::{TestArgs, commands, seconds};
use crate::access::target::no_such_target;
use crate::cli::error::{Failure, Result};
use crate::cli::output::print_stderr;
use crate::cli::signal::Interrupts;
use crate::cluster::daemons;
use crate::cluster::session::Session;
use crate::cluster::state::State;
use crate::daemons::daemon::stop;

/// Interval between requests for the daemons' records.
const POLL: Duration = Duration::from_secs(1);
/// How long the daemons have to answer. A later report makes up for a missing one.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(2);
/// Interval between progress messages.
const NOTICE_INTERVAL: Duration = Duration::from_secs(10);
/// How long a daemon has to take the disk, or to come back from its restart.
const DAEMON_TIMEOUT: Duration = Duration::from_secs(120);
/// The load has begun when this many of the last [`RECENT_POLLS`] have found new writes.
const STEADY_POLLS: usize = 3;
const RECENT_POLLS: usize = 5;
/// Lines from a terminal are discarded before a prompt, until none has arrived for this long.
const TYPE_AHEAD: Duration = Duration::from_millis(200);
/// Maximum length of an answer in bytes.
const ANSWER_BYTES_MAX: u64 = 1024;

/// The facts that a test has collected.
#[derive(Debug)]
pub(super) struct Evidence {
    pub(super) disk: Disk,
    pub(super) paths: Paths,
    pub(super) moves: Vec<Move>,
    /// `None` if the disk has not moved under load.
    pub(super) longest_pause_ms: Option<u64>,
    pub(super) restarted: Option<DaemonId>,
    pub(super) commands: BTreeMap<CommandKind, u64>,
    pub(super) omitted_commands: u64,
    /// The user's answer, if any.
    pub(super) checksums_match: Option<bool>,
    pub(super) failover: Tested<Failover>,
    /// The paths of the other hosts that have the disk.
    pub(super) members: BTreeMap<String, Paths>,
    /// Whether a host has aborted I/O before the last prompt.
    pub(super) has_aborted_under_load: bool,
    /// The error or signal that has cut the test short.
    pub(super) ended_early: Option<Failure>,
}

impl Evidence {
    pub(super) fn new(disk: Disk) -> Self {
        Self {
            disk,
            paths: Paths::default(),
            moves: Vec::new(),
            longest_pause_ms: None,
            restarted: None,
            commands: BTreeMap::new(),
            omitted_commands: 0,
            checksums_match: None,
            failover: Err(Untested::Disturbed),
            members: BTreeMap::new(),
            has_aborted_under_load: false,
            ended_early: None,
        }
    }
}

/// The sessions or controllers of the host.
#[derive(Debug, Default, Serialize)]
pub(super) struct Paths {
    /// The daemons that they end at.
    pub(super) daemons: BTreeSet<DaemonId>,
    pub(super) floating_portals: BTreeSet<IpAddr>,
    /// The daemons that can own disks, and that the host has no path to.
    pub(super) unreached: BTreeSet<DaemonId>,
    /// Whether a path remains if any one daemon fails.
    pub(super) is_redundant: bool,
}

/// The host's reaction to one move of the disk.
#[derive(Debug, Serialize)]
pub(super) struct Move {
    pub(super) to: DaemonId,
    pub(super) has_path: bool,
    /// The last reads and writes with this owner. `None` if there were too few.
    pub(super) io: Option<Split>,
    /// The time from the move to the end of `io`.
    pub(super) seconds: u64,
}

/// Fails, before anything is created, if the test could not work.
pub(super) async fn check_preconditions(session: &Session, Subject { target, host }: &Subject) -> Result<()> {
    let map = session.map().await?;
    map.target(target).ok_or_else(|| no_such_target(target))?;
    if map.host(target, host).is_none() {
        let mut failure =
            Failure::from(Refusal::NoSuchHost { target: target.clone(), initiator: host.clone() });
        failure.message += &format!("; add it with: {}", command!("lus host add {} {}", target, host));
        return Err(failure);
    }
    if !map.daemons().any(DaemonInstance::is_eligible) {
        return Err(Failure::new(Errno::EHOSTDOWN, "no daemon is up and in"));
    }
    let replies = daemons::broadcast(session, &request(LuId(uuid::Uuid::nil()), None)).await?;
    let has_answered =
        |daemon: &&DaemonInstance| replies.responses.iter().any(|it| it.is_from(&daemon.key()));
    match map.daemons().filter(|daemon| daemon.state.is_up()).find(|daemon| !has_answered(daemon)) {
        Some(daemon) => Err(Failure::new(
            Errno::EAGAIN,
            format!("lus.{} does not answer, or is older than 0.7", daemon.id),
        )),
        None => Ok(()),
    }
}

fn interrupted() -> Failure {
    Failure::new(Errno::EINTR, "the test was interrupted")
}

fn request(lu: LuId, silence: Option<SilenceRequest>) -> Request {
    Request::ScratchDisk { lu: lu.to_string(), silence }
}

/// Returns the lines of standard input. The thread blocks in a read that cannot be cancelled, until the process exits.
fn read_answers() -> mpsc::Receiver<String> {
    let (sender, receiver) = mpsc::channel(1);
    std::thread::spawn(move || {
        let mut line = Vec::new();
        while io::stdin().lock().take(ANSWER_BYTES_MAX).read_until(b'\n', &mut line).is_ok_and(|len| len > 0)
            && sender.blocking_send(String::from_utf8_lossy(&line).trim().to_lowercase()).is_ok()
        {
            line.clear();
        }
    });
    receiver
}

/// A running test.
pub(super) struct Script<'a> {
    session: &'a Session,
    disk: &'a Disk,
    args: &'a TestArgs,
    answers: mpsc::Receiver<String>,
    start: Instant,
    last_notice: Instant,
    traffic: Traffic,
    /// The state at the last poll.
    sample: Sample,
    /// The number of the host's successful writes at each of the last polls.
    writes: VecDeque<u64>,
    /// The number of commands that have changed the disk, and the last poll that has found more.
    changes: u64,
    last_change: Option<Instant>,
    /// True if no write of the host has succeeded since a path fell silent.
    is_stalled: bool,
    /// The daemons that have been up during the test, and whether all of them have answered the last poll.
    daemons: BTreeSet<DaemonId>,
    has_all_reports: bool,
    is_mapped: bool,
    /// True if a daemon that cannot silence a path has answered the last poll.
    has_old_daemon: bool,
    silence: Option<Silence>,
    seen: Evidence,
}

impl<'a> Script<'a> {
    pub(super) fn new(session: &'a Session, disk: &'a Disk, args: &'a TestArgs) -> Self {
        let (start, traffic, sample) = (Instant::now(), Traffic::default(), Sample::default());
        let (answers, writes) = (read_answers(), VecDeque::new());
        Self {
            session,
            disk,
            args,
            answers,
            start,
            last_notice: start,
            traffic,
            sample,
            writes,
            changes: 0,
            last_change: None,
            is_stalled: false,
            daemons: BTreeSet::new(),
            has_all_reports: false,
            is_mapped: true,
            has_old_daemon: false,
            silence: None,
            seen: Evidence::new(disk.clone()),
        }
    }

    /// Returns the evidence, however the test ends, and whether the disk may be removed.
    pub(super) async fn run(mut self, interrupts: &mut Interrupts) -> (Evidence, bool) {
        self.seen.ended_early = tokio::select! {
            biased;
            () = interrupts.next() => Some(interrupted()),
            result = self.steps() => result.err(),
        };
        self.end_silence().await;
        self.seen.has_aborted_under_load = self.traffic.commands().into_keys().any(commands::is_aborted_io);
        let is_released = self.release(interrupts).await;
        (
            Evidence {
                commands: self.traffic.commands(),
                omitted_commands: self.traffic.omitted(),
                ..self.seen
            },
            is_released,
        )
    }

    async fn steps(&mut self) -> Result<()> {
        let has_load = self.wait_for_load().await?;
        self.note_paths().await?;
        let daemons = if has_load { self.itinerary().await? } else { Vec::new() };
        let [_, .., last] = &daemons[..] else {
            self.seen.failover = Err(if has_load { Untested::OnePath } else { Untested::NoLoad });
            return Ok(());
        };
        let from_ms = self.sample.at_ms;
        for (number, daemon) in (1..).zip(&daemons) {
            print_stderr(format_args!("move {number} of {}: to lus.{daemon} ...", daemons.len()));
            let moved = self.move_to(daemon, self.seen.paths.daemons.contains(daemon)).await?;
            self.seen.moves.push(moved);
        }
        if self.args.restart && self.offer_restart(last).await? {
            print_stderr(format_args!("moving back to lus.{last} ..."));
            // A floating portal stays with its new holder for a while.
            let has_path =
                self.seen.paths.daemons.contains(last) && self.seen.paths.floating_portals.is_empty();
            let moved = self.move_to(last, has_path).await?;
            self.seen.moves.push(moved);
            self.seen.restarted = Some(last.clone());
        }
        self.seen.longest_pause_ms = Some(self.traffic.longest_pause_ms(from_ms, self.sample.at_ms));
        self.note_paths().await?;
        self.seen.failover = self.try_failover().await?;
        Ok(())
    }

    /// Fetches the daemons' records, and returns the current map.
    async fn poll(&mut self) -> Result<Arc<LusMap>> {
        let sent_ms = self.start.elapsed().as_millis() as u64;
        let request = request(self.disk.id, self.silence.as_ref().map(|it| it.request.clone()));
        self.has_old_daemon = false;
        self.has_all_reports = false;
        let mut answered = BTreeSet::<String>::new();
        for response in self.session.store().request(&request, RESPONSE_TIMEOUT).await? {
            if let Some(report) = response.scratch_disk {
                answered.insert(response.daemon.clone());
                self.has_old_daemon |= !report.can_silence;
                if let (Some(silence), Some(report)) = (&mut self.silence, report.silence) {
                    silence.add(&response.daemon, sent_ms, report);
                }
                self.traffic.add(response.daemon, response.up_from, sent_ms, report);
            }
        }
        let host = self.disk.subject.host.as_str();
        self.sample = self.traffic.sample(host, sent_ms);
        let writes = self.traffic.writes_of(host);
        let has_written = self.writes.front().is_some_and(|before| writes > *before);
        self.writes.push_front(writes);
        self.writes.truncate(RECENT_POLLS + 1);
        let changes = self.traffic.commands().into_iter().filter(|(kind, _)| commands::is_good_change(*kind));
        let changes: u64 = changes.map(|(_, count)| count).sum();
        if changes > std::mem::replace(&mut self.changes, changes) {
            self.last_change = Some(Instant::now());
            // In a group, the change may be another member's.
            self.is_stalled &= self.disk.group.is_some() && !has_written;
        }
        // During a silence, the counters may still grow by writes from before it.
        if let Some(silence) = &self.silence {
            self.is_stalled = !silence.has_write();
        }
        let map = self.session.map().await?;
        self.daemons.extend(map.daemons().filter(|it| it.state.is_up()).map(|it| it.id.clone()));
        self.has_all_reports = self.daemons.iter().all(|id| answered.contains(id.as_str()));
        self.is_mapped = map.luns(&self.disk.subject.target).any(|it| it.lu == self.disk.id);
        if self.is_mapped { Ok(map) } else { Err(gone(&self.disk.name)) }
    }

    /// Polls after a pause, and says from time to time that the test is waiting for `what`.
    async fn wait(&mut self, what: &str) -> Result<Arc<LusMap>> {
        sleep(POLL).await;
        let map = self.poll().await?;
        if self.last_notice.elapsed() >= NOTICE_INTERVAL {
            self.last_notice = Instant::now();
            print_stderr(format_args!(
                "  waiting for {what}; {} reads and writes so far",
                self.sample.total()
            ));
        }
        Ok(map)
    }

    /// Polls until the user answers. Returns `None` at the end of the input, or if the disk is gone.
    async fn ask(&mut self, prompt: &str) -> Option<String> {
        // A key that was pressed during the moves must not remove a disk that the host still uses.
        while io::stdin().is_terminal()
            && matches!(timeout(TYPE_AHEAD, self.answers.recv()).await, Ok(Some(_)))
        {}
        print_stderr(prompt);
        loop {
            let answer = timeout(POLL, self.answers.recv()).await;
            // Any other error must not end a prompt that protects the host.
            if self.poll().await.is_err() && !self.is_mapped {
                self.seen.ended_early.get_or_insert_with(|| gone(&self.disk.name));
                return None;
            }
            if let Ok(answer) = answer {
                self.last_notice = Instant::now();
                return answer;
            }
        }
    }

    fn polls_with_writes(&self) -> usize {
        self.writes.iter().zip(self.writes.iter().skip(1)).filter(|(later, earlier)| later > earlier).count()
    }

    /// Returns false if the host does not begin to write in time.
    async fn wait_for_load(&mut self) -> Result<bool> {
        let (map, Disk { name, lun, id, subject, wwn, .. }) = (self.poll().await?, self.disk);
        let (lu, size) = (map.lu(id).ok_or_else(|| gone(name))?, self.args.size);
        let identity = match subject.target.is_nqn() {
            true => format!("namespace {lun}, {size}, UUID {}", lu.namespace_uuid()),
            false => format!("LUN {lun}, {size}, WWN {wwn}\n  serial number {}", lu.serial),
        };
        let notice = if self.lacks_consent(&map) {
            "Failover will not be tested: the host has other disks here. See --failover.\n\n"
        } else {
            ""
        };
        let host = &subject.host;
        self.ask(&format!(
            "created the scratch disk {name}:\n  {identity}\n\n{notice}\
             On the host {host}:\n  \
             1. Rescan, and format that disk and no other.\n  \
             2. Copy some files to it, and note their checksums.\n  \
             3. Start a load that writes to it without a break.\n\
             Press Enter when the load runs."
        ))
        .await;
        let deadline = Instant::now() + seconds(self.args.wait);
        while self.polls_with_writes() < STEADY_POLLS {
            if Instant::now() >= deadline {
                return Ok(false);
            }
            self.wait("steady writes of this host").await?;
        }
        Ok(true)
    }

    /// The daemons that can own the disk. The current owner is last, so that each one takes the disk over.
    async fn itinerary(&mut self) -> Result<Vec<DaemonId>> {
        let map = self.poll().await?;
        let mut daemons: Vec<_> =
            map.daemons().filter(|it| it.is_eligible()).map(|it| it.id.clone()).collect();
        daemons.sort_by_key(|daemon| self.owner(&map) == Some(daemon));
        Ok(daemons)
    }

    fn owner<'m>(&self, map: &'m LusMap) -> Option<&'m DaemonId> {
        map.placement(&self.disk.id).map(|placement| &placement.owner)
    }

    /// Moves the disk, and watches until the host's I/O takes the best path that the host has.
    async fn move_to(&mut self, to: &DaemonId, has_path: bool) -> Result<Move> {
        let (session, Disk { name, id, .. }) = (self.session, self.disk);
        let begun = Instant::now();
        self.last_notice = begun;
        session.change(|map, origin| change::lu::move_to(map, origin, name, to)).await?;
        loop {
            let (map, record) = (self.wait("the handover").await?, session.record(id).await?);
            let state = State::of(&map, map.lu(id).ok_or_else(|| gone(name))?, record.as_ref());
            if state == State::Serving && self.owner(&map) == Some(to) {
                break;
            }
            if begun.elapsed() >= DAEMON_TIMEOUT {
                let why = format!("lus.{to} has not taken the scratch disk; see lus health detail");
                return Err(Failure::new(Errno::EBUSY, why));
            }
        }
        let (deadline, mut samples) = (Instant::now() + seconds(self.args.settle), vec![self.sample.clone()]);
        let io = loop {
            let map = self.wait(if has_path { "I/O on the optimized path" } else { "I/O" }).await?;
            if self.owner(&map) != Some(to) {
                let why = format!("the scratch disk has left lus.{to}; see lus events, and repeat the test");
                return Err(Failure::new(Errno::EAGAIN, why));
            }
            samples.push(self.sample.clone());
            let io = Split::latest(&samples, to.as_str());
            if io.is_some_and(|io| !has_path || io.is_optimized()) || Instant::now() >= deadline {
                break io;
            }
        };
        print_stderr(match io {
            Some(Split { direct, forwarded }) => {
                format!(
                    "  the last reads and writes: {direct} to lus.{to}, {forwarded} through other daemons"
                )
            }
            None => "  the host has sent almost no I/O".to_owned(),
        });
        Ok(Move { to: to.clone(), has_path, io, seconds: begun.elapsed().as_secs() })
    }

    /// Lets the user restart `daemon`, unless that would stall any host. Returns true if a new instance is up.
    async fn offer_restart(&mut self, daemon: &DaemonId) -> Result<bool> {
        if stop::run(self.session, std::slice::from_ref(daemon), false).await?.into_result().is_err() {
            let why = command!("lus daemon ok-to-stop {}", daemon);
            print_stderr(format_args!("skipping the restart, which could stall hosts; see: {why}"));
            return Ok(false);
        }
        let before = self.poll().await?.daemon(daemon).map(DaemonInstance::key);
        let restart = command!("systemctl restart ceph-lus@{}", daemon);
        let prompt = format!(
            "\nlus.{daemon} is ok to stop. Restart it on its node, for example with:\n  {restart}\n\
             Its other disks move too. Press Enter afterwards, or now to skip this step."
        );
        self.ask(&prompt).await;
        let deadline = Instant::now() + DAEMON_TIMEOUT;
        loop {
            match self.wait("the daemon to start").await?.daemon(daemon).filter(|it| it.is_eligible()) {
                Some(now) => return Ok(Some(now.key()) != before),
                None if Instant::now() < deadline => {}
                None => {
                    return Err(Failure::new(Errno::EHOSTDOWN, format!("lus.{daemon} has not come back")));
                }
            }
        }
    }

    async fn note_paths(&mut self) -> Result<()> {
        let (map, Disk { subject, group, .. }) = (self.session.map().await?, self.disk);
        self.seen.paths = self.paths().await?;
        for member in group
            .iter()
            .flat_map(|group| map.members(&subject.target, group))
            .filter(|it| it.initiator != subject.host)
        {
            let paths = self.paths_of(&member.initiator).await?;
            self.seen.members.insert(member.initiator.to_string(), paths);
        }
        Ok(())
    }

    async fn paths(&self) -> Result<Paths> {
        self.paths_of(&self.disk.subject.host).await
    }

    async fn paths_of(&self, host: &Iqn) -> Result<Paths> {
        let target = &self.disk.subject.target;
        let logins = self.session.logins_and_sessions(std::slice::from_ref(target)).await?;
        let map = self.session.map().await?;
        let found = logins.paths(&map, target).remove(host.as_str()).unwrap_or_default();
        let daemons: BTreeSet<DaemonId> = found.all_daemons(&map).into_iter().cloned().collect();
        let unreached = map.daemons().filter(|it| it.is_eligible() && !daemons.contains(&it.id));
        Ok(Paths {
            is_redundant: !daemons.is_empty()
                && daemons.iter().all(|failed| found.survives(&map, |daemon| daemon.id != *failed)),
            unreached: unreached.map(|it| it.id.clone()).collect(),
            floating_portals: found.floating.clone(),
            daemons,
        })
    }
}
