//! The last step, which also follows an error or a signal: the host must stop using the scratch disk.

use std::io::{self, IsTerminal};
use std::time::Duration;

use lus_map::LuId;
use tokio::time::{Instant, sleep};

use super::super::{commands, host_commands, seconds};
use super::{POLL, RESPONSE_TIMEOUT, Script, interrupted, request};
use crate::cli::error::Result;
use crate::cli::output::print_stderr;
use crate::cli::signal::Interrupts;
use crate::cluster::session::Session;

/// A disk that has not changed for this long counts as unused. The heartbeat of VMFS comes every 3 s.
const QUIET: Duration = Duration::from_secs(5);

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
    let all = responses.into_iter().filter_map(|it| it.scratch_disk).flat_map(|it| it.commands);
    Ok(all.filter(|(kind, _)| commands::is_good_change(*kind)).map(|(_, count)| count).sum())
}

impl Script<'_> {
    /// Returns true if the disk may be removed: the user has answered, or nobody answers and the host does not write.
    pub(super) async fn release(&mut self, interrupts: &mut Interrupts) -> bool {
        let is_unseen = self.poll().await.is_ok() && self.traffic.commands().is_empty();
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
        while let Some(answer) = self.ask(&prompt).await {
            self.seen.checksums_match = match answer.as_str() {
                "y" | "yes" => Some(true),
                "n" | "no" => Some(false),
                "" => None,
                _ => {
                    prompt = "Answer yes or no, or just press Enter.".to_owned();
                    continue;
                }
            };
            return true;
        }
        self.falls_quiet(seconds(self.args.settle)).await
    }

    /// Returns true if the host stops writing within `limit`.
    async fn falls_quiet(&mut self, limit: Duration) -> bool {
        let deadline = Instant::now() + limit;
        while self.is_mapped && self.last_change.is_some_and(|at| at.elapsed() < QUIET) {
            if Instant::now() >= deadline || self.wait("the load to stop").await.is_err() {
                return !self.is_mapped;
            }
        }
        true
    }
}
