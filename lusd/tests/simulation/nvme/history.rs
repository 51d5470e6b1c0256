//! The commands that hosts sent, the responses that they saw, and the barriers. The check compares them with the disks' logs.

use std::time::Duration;

use lus_load::nvme::field;
use lus_load::nvme::queue::Response;

use super::command::{Command, Op, status};
use super::disk::{Disk, Landing};

/// One transmission of a command. Its number is its position in [`History::attempts`], plus 1.
#[derive(Debug)]
pub(super) struct Attempt {
    pub(super) host: usize,
    pub(super) nsid: u32,
    pub(super) command: Command,
    pub(super) sent: Duration,
    /// When the command reached the socket of a daemon.
    pub(super) arrived: Duration,
    pub(super) response: Option<(Duration, Response)>,
}

impl Attempt {
    fn succeeded_at(&self) -> Option<Duration> {
        self.response.as_ref().filter(|(_, response)| response.status == status::SUCCESS).map(|(at, _)| *at)
    }
}

/// The commands that a barrier ends.
#[derive(Clone, Copy, Debug)]
pub(super) enum Scope {
    /// Those of a host that had reached any daemon before a time, for one disk or for all.
    Host { host: usize, disk: Option<usize>, arrived_before: Duration },
    /// Those that any host sent for the disk that a namespace ID had, even if they are still in the network.
    Namespace { nsid: u32, disk: usize },
}

#[derive(Clone, Debug)]
pub(super) struct Barrier {
    pub(super) name: String,
    pub(super) scope: Scope,
    /// When the barrier was reported complete.
    pub(super) completed: Duration,
    /// Until this time, the host lacks access, so even its newer commands must not change the disk.
    pub(super) denied_until: Duration,
}

impl Barrier {
    fn ends(&self, attempt: &Attempt) -> bool {
        match self.scope {
            Scope::Host { arrived_before, .. } => self.concerns(attempt) && attempt.arrived < arrived_before,
            Scope::Namespace { .. } => self.concerns(attempt) && attempt.sent < self.completed,
        }
    }

    fn concerns(&self, Attempt { host: sender, nsid: addressed, command, .. }: &Attempt) -> bool {
        match self.scope {
            Scope::Host { host, disk, .. } => *sender == host && disk.is_none_or(|disk| disk == command.disk),
            Scope::Namespace { nsid, disk } => (*addressed, command.disk) == (nsid, disk),
        }
    }
}

#[derive(Default)]
pub(super) struct History {
    pub(super) attempts: Vec<Attempt>,
    pub(super) barriers: Vec<Barrier>,
}

impl History {
    /// Returns the first broken promise on the disk with the number `index`.
    pub(super) fn check(&self, index: usize, disk: &Disk) -> Result<(), String> {
        for landing in &disk.log {
            let (number, attempt) = (landing.number, &self.attempts[landing.number as usize - 1]);
            if attempt.command.disk != index {
                return Err(format!(
                    "#{number} was sent for disk {}, but changed disk {index}",
                    attempt.command.disk
                ));
            }
            for barrier in self.barriers.iter().filter(|barrier| landing.landed > barrier.completed) {
                self.check_barrier(barrier, attempt, landing, disk).map_err(|fault| {
                    format!("{} completed at {:?}, but #{number} {fault}", barrier.name, barrier.completed)
                })?;
            }
        }
        let is_read = |it: &&Attempt| it.command.op == Op::Read && it.command.disk == index;
        self.attempts.iter().filter(is_read).try_for_each(|read| check_read(read, disk))
    }

    /// Checks a change that landed after `barrier` was complete.
    fn check_barrier(
        &self,
        barrier: &Barrier,
        attempt: &Attempt,
        landing: &Landing,
        disk: &Disk,
    ) -> Result<(), String> {
        let Landing { place, started, landed, .. } = *landing;
        let is_denied = barrier.concerns(attempt) && started < barrier.denied_until;
        if started > barrier.completed && (barrier.ends(attempt) || is_denied) {
            return Err(format!(
                "({:?}, arrived at {:?}) started at {started:?}",
                attempt.command.op, attempt.arrived
            ));
        }
        if !barrier.ends(attempt) {
            return Ok(());
        }
        if let Some(taken) = disk.snapshots.iter().find(|taken| (barrier.completed..landed).contains(taken)) {
            return Err(format!("landed at {landed:?}, after the snapshot at {taken:?}"));
        }
        let has_overtaken = |later: &&Attempt| {
            let landed_first =
                || disk.log.iter().any(|it| it.number == later.command.number && it.landed < landed);
            (later.command.disk, later.command.place()) == (attempt.command.disk, place)
                && later.sent >= barrier.completed
                && (later.succeeded_at().is_some_and(|at| at < landed) || landed_first())
        };
        match self.attempts.iter().find(has_overtaken) {
            Some(later) => Err(format!("landed at {landed:?}, after the later {:?}", later.command)),
            None => Ok(()),
        }
    }
}

/// Checks that a read returns data that its extent held while the read was outstanding.
fn check_read(read: &Attempt, disk: &Disk) -> Result<(), String> {
    let Some((ended, response)) = read.response.as_ref().filter(|_| read.succeeded_at().is_some()) else {
        return Ok(());
    };
    let [index, number] = [0, 8].map(|offset| field(&response.data, offset, 8).swap_bytes());
    let changes = || disk.log.iter().filter(|it| it.place == read.command.place());
    let before = changes().rfind(|it| it.landed < read.sent).map_or(0, |it| it.number);
    let is_held = number == before
        || changes().any(|it| it.number == number && (read.sent..=*ended).contains(&it.landed));
    if is_held && index as usize == read.command.disk {
        Ok(())
    } else {
        Err(format!("{:?} returned #{number} of disk {index}", read.command))
    }
}

#[test]
fn change_that_started_before_a_barrier_must_precede_later_commands_and_snapshots() {
    let secs = Duration::from_secs;
    let attempt = |host, number, op, sent, responded: Option<u64>| Attempt {
        host,
        nsid: 1,
        command: Command { op, disk: 0, extent: 0, number },
        sent: secs(sent),
        arrived: secs(sent),
        response: responded.map(|at| (secs(at), Response { data: vec![0; 512], ..Response::default() })),
    };
    let is_valid = |arrived, started, read: Option<u64>, snapshot: Option<u64>| {
        let scope = Scope::Host { host: 0, disk: None, arrived_before: secs(2) };
        let history = History {
            attempts: vec![attempt(0, 1, Op::Write(1), arrived, None), attempt(1, 2, Op::Read, 5, read)],
            barriers: vec![Barrier { name: String::new(), scope, completed: secs(4), denied_until: secs(6) }],
        };
        let mut disk = Disk::default();
        let place = history.attempts[0].command.place();
        disk.log.push(Landing { place, number: 1, started: secs(started), landed: secs(9) });
        disk.snapshots.extend(snapshot.map(secs));
        history.check(0, &disk).is_ok()
    };
    assert!(is_valid(1, 3, None, Some(10)));
    assert!(!is_valid(1, 3, None, Some(8)) && !is_valid(1, 3, Some(8), None));
    assert!(!is_valid(1, 7, None, None), "the barrier has ended the change");
    assert!(is_valid(3, 7, Some(8), Some(8)), "the change is newer than the barrier");
    assert!(!is_valid(3, 5, None, None), "the host has no access yet");
}
