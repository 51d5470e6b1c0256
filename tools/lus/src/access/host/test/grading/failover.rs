//! Judges the host's reaction to a silent path.

use super::super::script::{Evidence, Untested};
use super::{Finding, Grade, KEEP_WRITING, REPEAT};

/// The rules against stale writes assume that an iSCSI host waits 5 s. Its oldest command is a little older than the
/// silence, and half a second is within the rules' margin.
const RETRY_MIN_MS: u64 = 4500;
const SET_TIMEOUTS: &str = "if the load had no break, set the path failover timeouts of the host's guide";

fn seconds(ms: u64) -> String {
    format!("{:.1} s", ms as f64 / 1000.0)
}

fn untested(why: Untested) -> Finding {
    let (reason, remedy) = match why {
        Untested::OtherDisks => (
            "it would pause the host's other disks of this target",
            "repeat the test with --failover when they may pause",
        ),
        Untested::OldDaemon => ("a daemon is too old", "upgrade all daemons, and repeat the test"),
        Untested::NoLoad => ("the host has not written steadily", KEEP_WRITING),
        Untested::OnePath => ("the host has no other path", "correct the paths, and repeat the test"),
        Untested::SpreadLoad => {
            ("the host does not keep to the optimized path", "correct that, and repeat the test")
        }
        Untested::Disturbed => ("the step has not run to its end", REPEAT),
    };
    Grade::NotSeen.with_remedy(format!("failover was not tested: {reason}"), remedy)
}

pub(super) fn judge(seen: &Evidence) -> Finding {
    let failover = match &seen.failover {
        Ok(failover) => failover,
        Err(why) => return untested(*why),
    };
    let gave_up = match failover.gave_up_ms {
        Some(ms) => format!("gave up after {}", seconds(ms)),
        None if seen.paths.floating_portals.is_empty() => "kept the connection".to_owned(),
        None => "waited for the floating portal's reset".to_owned(),
    };
    let (start, limit) =
        (format!("lus.{} fell silent; the host {gave_up}", failover.silenced), failover.limit_ms / 1000);
    let (Some(resumed_ms), Some(through)) = (failover.resumed_ms, &failover.resumed_through) else {
        return Grade::Fail.with_remedy(format!("{start}, and wrote nothing for {limit} s"), SET_TIMEOUTS);
    };
    let resumed = match failover.reinstated && !seen.paths.floating_portals.is_empty() {
        true => "logged in again at the floating portal".to_owned(),
        false => format!("wrote through lus.{through}"),
    };
    let detail = format!("{start}, and {resumed} after {}", seconds(resumed_ms));
    if resumed_ms > failover.limit_ms {
        return Grade::Fail.with_remedy(format!("{detail}; the limit is {limit} s"), SET_TIMEOUTS);
    }
    // The writer role protects an NVMe host at any speed.
    if resumed_ms < RETRY_MIN_MS && !failover.reinstated && !seen.is_nvme() {
        let remedy = "raise the host's path failover and command timeouts to 5 s or more";
        return Grade::Fail
            .with_remedy(format!("{detail}; before 5 s, an old write can overwrite newer data"), remedy);
    }
    Grade::Pass.because(if failover.reconnected {
        detail
    } else {
        format!("{detail}; it has not reconnected yet")
    })
}
