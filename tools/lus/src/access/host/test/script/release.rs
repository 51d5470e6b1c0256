//! The last step, which also follows an error or a signal: the host must stop using the scratch disk.

use std::io::{self, IsTerminal};
use std::time::Duration;

use lus_map::LuId;
use lusd_ceph::Errno;
use tokio::time::{Instant, sleep, timeout};

use super::super::{commands, host_commands, seconds};
use super::{POLL, RESPONSE_TIMEOUT, Script, TYPE_AHEAD, interrupted, request};
use crate::cli::error::{Failure, Result};
use crate::cli::output::print_stderr;
use crate::cli::signal::Interrupts;
use crate::cluster::session::Session;

/// A disk that has not changed for this long counts as unused. The heartbeat of VMFS comes every 3 s.
const QUIET: Duration = Duration::from_secs(5);
/// Maximum number of lines that are read from a pipe before the last prompt. The output of `yes` never ends.
const EARLY_LINES_MAX: usize = 1000;

fn yes_or_no(answer: &str) -> Option<bool> {
    match answer {
        "y" | "yes" => Some(true),
        "n" | "no" => Some(false),
        _ => None,
    }
}

/// Returns true if a host still writes to the disk of an earlier test.
pub(crate) async fn is_in_use(session: &Session, lu: LuId) -> Result<bool> {
    let before = changes(session, lu).await?;
    if before > 0 {
        sleep(QUIET).await;
    }
    Ok(changes(session, lu).await? > before)
}

async fn changes(session: &Session, lu: LuId) -> Result<u64> {
    let responses = session.store().request(&request(lu, None), RESPONSE_TIMEOUT).await?;
    let map = session.map().await?;
    for daemon in map.daemons().filter(|it| it.state.is_up()) {
        if !responses.iter().any(|it| it.is_from(&daemon.key())) {
            let why =
                format!("lus.{} does not answer, so the disk of an earlier test may be in use", daemon.id);
            return Err(Failure::new(Errno::EAGAIN, why));
        }
    }
    let all = responses.into_iter().filter_map(|it| it.scratch_disk).flat_map(|it| it.commands);
    Ok(all.filter(|(kind, _)| commands::is_good_change(*kind)).map(|(_, count)| count).sum())
}

impl Script<'_> {
    /// Returns true if the disk may be removed: the user has answered, or nobody answers and the host does not write.
    pub(super) async fn release(&mut self, interrupts: &mut Interrupts) -> bool {
        let is_unseen =
            self.poll().await.is_ok() && self.has_all_reports && self.traffic.commands().is_empty();
        if is_unseen || !self.is_mapped {
            return true;
        }
        let is_interrupted = self.seen.ended_early == Some(interrupted());
        if let Some(failure) = &self.seen.ended_early {
            print_stderr(format_args!("\nthe test ends early: {}", failure.message));
        }
        // A program that sends a signal gives no further answer.
        if !is_interrupted || io::stdin().is_terminal() {
            tokio::select! {
                biased;
                () = interrupts.next() => {}
                is_released = self.ask_to_unmount() => return is_released,
            }
            self.seen.ended_early.get_or_insert_with(interrupted);
        }
        self.falls_quiet(QUIET + 2 * POLL).await
    }

    async fn ask_to_unmount(&mut self) -> bool {
        let (hosts, validate) = match self.disk.group {
            Some(_) => ("the hosts", ", validate the cluster"),
            None => ("the host", ""),
        };
        let mut prompt = format!(
            "\nOn {hosts}:\n  \
             4. Stop the load.\n  \
             5. Try what else {hosts} will do: trim, clone a VM{validate}.\n  \
             6. Mount the disk anew, and compare the checksums.\n  \
             7. Unmount the disk. It is removed after your answer.\n{}\
             Do the checksums match? Answer yes or no, or just press Enter.",
            host_commands::detach(self.disk)
        );
        // A pipe may come from a script or, through `kubectl exec -i`, from a keyboard. An early yes or no is deliberate.
        let early = self.early_lines().await;
        if let Some(answer) = early.iter().find_map(|line| yes_or_no(line)) {
            print_stderr(&prompt);
            self.seen.checksums_match = Some(answer);
            return true;
        }
        // An early Enter is no answer. A script that has sent one must not wait for ever.
        let mut limit = (!early.is_empty()).then_some(seconds(self.args.settle) + QUIET);
        loop {
            let asked = match limit.take() {
                Some(limit) => timeout(limit, self.ask(&prompt)).await,
                None => Ok(self.ask(&prompt).await),
            };
            let Ok(answer) = asked else { return false };
            let Some(answer) = answer else { break };
            self.seen.checksums_match = yes_or_no(&answer);
            if answer.is_empty() || self.seen.checksums_match.is_some() {
                return true;
            }
            prompt = "Answer yes or no, or just press Enter.".to_owned();
        }
        self.falls_quiet(seconds(self.args.settle)).await
    }

    /// Takes the lines that already wait in a pipe or file.
    async fn early_lines(&mut self) -> Vec<String> {
        let mut lines = Vec::new();
        while !io::stdin().is_terminal() && lines.len() < EARLY_LINES_MAX {
            match timeout(TYPE_AHEAD, self.answers.recv()).await {
                Ok(Some(line)) => lines.push(line),
                _ => break,
            }
        }
        lines
    }

    /// A host that waits for a path has not finished, and a daemon without a report may get writes.
    fn may_be_writing(&self) -> bool {
        self.is_stalled || !self.has_all_reports || self.last_change.is_some_and(|at| at.elapsed() < QUIET)
    }

    /// Returns true if the host stops writing within `limit`.
    async fn falls_quiet(&mut self, limit: Duration) -> bool {
        let deadline = Instant::now() + limit;
        while self.is_mapped && self.may_be_writing() {
            if Instant::now() >= deadline || self.wait("the load to stop").await.is_err() {
                return !self.is_mapped;
            }
        }
        true
    }
}
