//! The failover step: the daemon that carries the host's I/O stops answering that host.

use std::collections::{BTreeMap, BTreeSet};

use lus_map::host_test::{SILENCE_LEASE, SilenceReport, SilenceRequest};
use lus_map::{DaemonId, DaemonInstance, LusMap};
use serde::Serialize;
use tokio::time::Instant;

use super::super::seconds;
use super::{STEADY_POLLS, Script};
use crate::cli::error::Result;
use crate::cli::output::print_stderr;

/// A result of the step, or the reason for its absence.
pub(crate) type Tested<T> = std::result::Result<T, Untested>;

/// Why the step has no result.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Untested {
    /// The host has other disks on the path, and the user has not agreed.
    OtherDisks,
    OldDaemon,
    NoLoad,
    OnePath,
    /// The host uses several paths at once, so a write elsewhere would prove nothing.
    SpreadLoad,
    /// The test or the silence has ended early, or a daemon has failed meanwhile.
    Disturbed,
}

/// The host's reaction to a silent path. Times are milliseconds since the path fell silent.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub(crate) struct Failover {
    pub(crate) silenced: DaemonId,
    pub(crate) limit_ms: u64,
    /// When the host closed a silent connection.
    pub(crate) gave_up_ms: Option<u64>,
    /// When its next write succeeded, and through which daemon.
    pub(crate) resumed_ms: Option<u64>,
    pub(crate) resumed_through: Option<String>,
    /// Whether that write came after a login with the same ISID at the same portal, which is safe at any time.
    pub(crate) reinstated: bool,
    /// Whether the host had its path again after the silence.
    pub(crate) reconnected: bool,
}

/// A silence in progress. Each poll renews it.
pub(super) struct Silence {
    pub(super) request: SilenceRequest,
    /// By daemon: the best lower bound of the test's time at which it got the first request, and its latest report.
    reports: BTreeMap<String, (u64, SilenceReport)>,
}

impl Silence {
    /// Adds a report that was requested at `sent_ms`.
    pub(super) fn add(&mut self, daemon: &str, sent_ms: u64, report: SilenceReport) {
        let entry = self.reports.entry(daemon.to_owned()).or_default();
        *entry = (entry.0.max(sent_ms.saturating_sub(report.elapsed_ms)), report);
    }

    /// Returns true if a write of the host has succeeded during the silence.
    pub(super) fn has_write(&self) -> bool {
        self.reports.values().any(|(_, it)| it.first_write_ms.is_some())
    }

    /// Returns `None` while the result is open.
    fn result(&self, silenced: &DaemonId, limit_ms: u64) -> Option<Tested<Failover>> {
        let (zero_ms, silent) = self.reports.get(silenced.as_str())?;
        if silent.connections == 0 || self.reports.values().any(|(_, it)| !it.is_active) {
            return Some(Err(Untested::Disturbed));
        }
        let writes = self.reports.iter().filter_map(|(daemon, (began_ms, it))| {
            Some(((began_ms + it.first_write_ms?).saturating_sub(*zero_ms), daemon.clone()))
        });
        let (resumed_ms, resumed_through) = writes.min().unzip();
        // The silent daemon must have outlived the write, or its death may have warned the host.
        (silent.elapsed_ms >= resumed_ms.unwrap_or(limit_ms)).then(|| {
            Ok(Failover {
                silenced: silenced.clone(),
                limit_ms,
                gave_up_ms: silent.closed_ms,
                reinstated: resumed_through.as_deref() == Some(silenced.as_str()) && !silent.has_new_nexus,
                resumed_ms,
                resumed_through,
                reconnected: false,
            })
        })
    }
}

fn eligible_instances(map: &LusMap) -> BTreeSet<(DaemonId, u64)> {
    let key = |it: &DaemonInstance| (it.id.clone(), it.up_from.0);
    map.daemons().filter(|it| it.is_eligible()).map(key).collect()
}

impl Script<'_> {
    /// Returns true if the step would pause other disks against the user's will.
    pub(super) fn lacks_consent(&self, map: &LusMap) -> bool {
        let subject = &self.disk.subject;
        !self.args.failover && map.view(&subject.target, &subject.host).any(|(_, lu)| lu.id != self.disk.id)
    }

    pub(super) async fn try_failover(&mut self) -> Result<Tested<Failover>> {
        let daemon = match self.path_in_use().await? {
            Ok(daemon) => daemon,
            Err(untested) => return Ok(Err(untested)),
        };
        let (map, subject, limit) = (self.poll().await?, &self.disk.subject, self.args.failover_limit());
        let Some(instance) = map.daemon(&daemon) else { return Ok(Err(Untested::Disturbed)) };
        if self.lacks_consent(&map) {
            return Ok(Err(Untested::OtherDisks));
        }
        print_stderr(format_args!(
            "failover: lus.{daemon} stops answering this host, for at most {} s ...",
            limit.as_secs()
        ));
        let request = SilenceRequest {
            target: subject.target.to_string(),
            host: subject.host.to_string(),
            daemon: daemon.to_string(),
            up_from: instance.up_from.0,
            ends: false,
        };
        self.silence = Some(Silence { request, reports: BTreeMap::new() });
        self.is_stalled = true;
        let deadline = Instant::now() + limit + SILENCE_LEASE;
        let eligible = eligible_instances(&map);
        let mut result = loop {
            let map = self.wait("the host to leave the silent path").await?;
            // The silent path may now be the host's last one.
            let has_lost_daemon = !eligible.is_subset(&eligible_instances(&map));
            match self.silence.as_ref().and_then(|it| it.result(&daemon, limit.as_millis() as u64)) {
                None | Some(Ok(Failover { resumed_ms: None, .. })) if has_lost_daemon => {
                    break Err(Untested::Disturbed);
                }
                Some(result) => break result,
                None if self.lacks_consent(&map) => break Err(Untested::OtherDisks),
                None if Instant::now() >= deadline => break Err(Untested::Disturbed),
                None => {}
            }
        };
        // A signal or an error during the next wait must not discard the result.
        self.seen.failover.clone_from(&result);
        self.end_silence().await;
        if let Ok(failover) = &mut result {
            let deadline = Instant::now() + seconds(self.args.settle);
            while !failover.reconnected && Instant::now() < deadline {
                self.wait("the host to reconnect").await?;
                failover.reconnected = self.paths().await?.daemons.contains(&daemon);
            }
        }
        Ok(result)
    }

    /// Returns the one daemon that gets the host's I/O, if the step can run.
    async fn path_in_use(&mut self) -> Result<Tested<DaemonId>> {
        let (map, paths) = (self.poll().await?, self.paths().await?);
        let eligible = paths.daemons.iter().filter(|id| map.daemon(id).is_some_and(|it| it.is_eligible()));
        let daemon = match eligible.max_by_key(|id| self.owner(&map) == Some(*id)) {
            _ if self.lacks_consent(&map) => return Ok(Err(Untested::OtherDisks)),
            _ if self.has_old_daemon => return Ok(Err(Untested::OldDaemon)),
            Some(daemon) if paths.is_redundant => daemon,
            _ => return Ok(Err(Untested::OnePath)),
        };
        if paths.daemons.len() > 1 {
            let io = match self.seen.moves.last() {
                Some(last) if last.to == *daemon && last.has_path => last.io,
                _ => self.move_to(daemon, true).await?.io,
            };
            if io.is_some_and(|io| !io.is_optimized()) {
                return Ok(Err(Untested::SpreadLoad));
            }
        }
        Ok(if self.polls_with_writes() < STEADY_POLLS { Err(Untested::NoLoad) } else { Ok(daemon.clone()) })
    }

    /// Ends the silence, if there is one. If the request is lost, the lease ends it.
    pub(super) async fn end_silence(&mut self) {
        if let Some(silence) = &mut self.silence {
            silence.request.ends = true;
            let _ = self.poll().await;
            self.silence = None;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn result_uses_the_silent_daemons_clock_and_needs_an_unbroken_silence() {
        let (target, host, daemon) = Default::default();
        let request = SilenceRequest { target, host, daemon, up_from: 1, ends: false };
        let (mut silence, a) = (Silence { request, reports: BTreeMap::new() }, "a".parse().unwrap());
        let at = |elapsed_ms| SilenceReport {
            is_active: true,
            elapsed_ms,
            connections: 1,
            ..SilenceReport::default()
        };
        silence.add("a", 52_000, at(2000));
        assert_eq!(silence.result(&a, 30_000), None);
        assert_eq!(silence.result(&a, 2000).unwrap().unwrap().resumed_ms, None);
        assert!(!silence.has_write());
        // lus.b has missed the requests of the first 3 s.
        silence.add("b", 57_000, SilenceReport { first_write_ms: Some(3500), ..at(4000) });
        assert_eq!(silence.result(&a, 30_000), None, "lus.a may have died");
        assert!(silence.has_write());
        silence.add("a", 58_000, at(8000));
        let failover = silence.result(&a, 30_000).unwrap().unwrap();
        assert_eq!((failover.resumed_ms, failover.reinstated), (Some(6500), false));
        silence.add("a", 70_000, SilenceReport { is_active: false, ..at(20_000) });
        assert_eq!(silence.result(&a, 30_000), Some(Err(Untested::Disturbed)));
    }
}
