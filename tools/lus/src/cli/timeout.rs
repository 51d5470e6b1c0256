//! `--ceph-timeout`: ends a command whose request to Ceph is neither answered nor makes progress.
//!
//! The process exits as if it were killed, which every command survives. An error returned to the command could instead
//! make it undo a step, or report that nothing has changed, while the request can still take effect.

use std::time::Duration;

use lusd_ceph::Errno;

use crate::args::Command;
use crate::cli::error::Failure;
use crate::cli::options::Global;
use crate::cli::output::print_stderr;

/// The default limit. Peering after the loss of an OSD, and the election of a monitor, end well within it.
const DEFAULT: Duration = Duration::from_secs(120);
/// Interval at which the pending requests are checked.
const POLL: Duration = Duration::from_secs(1);

/// The limit for `command`, if it has one.
fn limit(global: &Global, command: Option<&Command>) -> Option<Duration> {
    let has_default = match command {
        // These run until they are stopped, and must outlast an outage.
        Some(Command::Api(_)) => false,
        Some(Command::Top(args)) => args.once,
        Some(Command::Events(args)) => !args.follow,
        // The report has `--timeout`, after which it still writes its archive.
        Some(Command::Report(_)) => false,
        _ => true,
    };
    let given = global.ceph_timeout.map(|seconds| Duration::from_secs(seconds.into()));
    given.or(has_default.then_some(DEFAULT)).filter(|limit| !limit.is_zero())
}

/// Starts the task that enforces the limit.
pub(crate) fn enforce(global: &Global, command: Option<&Command>) {
    let Some(limit) = limit(global, command) else { return };
    tokio::spawn(async move {
        let failure = until_exceeded(limit, lusd_ceph::longest_wait).await;
        print_stderr(&failure);
        lusd_ceph::exit_immediately(failure.exit_code())
    });
}

/// Counts polls as well as time, so that a process that was suspended first gets to read its answers.
async fn until_exceeded(
    limit: Duration,
    longest_wait: impl Fn() -> Option<(&'static str, Duration)>,
) -> Failure {
    let mut observed = Duration::ZERO;
    loop {
        tokio::time::sleep(POLL).await;
        let (op, wait) = longest_wait().unwrap_or_default();
        observed = wait.min(observed + POLL);
        if observed >= limit {
            let why = format!(
                "Ceph has not answered for {} s ({op}); see ceph -s. If the command changes something, the outcome is \
                 unknown: repeat it when Ceph answers. --ceph-timeout sets the limit",
                limit.as_secs()
            );
            return Failure::new(Errno::ETIMEDOUT, why);
        }
    }
}

#[cfg(test)]
mod tests {
    use clap::Parser;
    use tokio::time::{Instant, timeout};

    use super::*;
    use crate::args::Cli;

    #[test]
    fn only_commands_that_end_by_themselves_have_a_default_limit() {
        for (line, expected) in [
            ("lus health", Some(120)),
            ("lus -s", Some(120)),
            ("lus top --once", Some(120)),
            ("lus top", None),
            ("lus events --follow", None),
            ("lus events --follow --ceph-timeout 5", Some(5)),
            ("lus --ceph-timeout 0 health", None),
        ] {
            let cli = Cli::parse_from(line.split(' '));
            assert_eq!(limit(&cli.global, cli.command.as_ref()).map(|it| it.as_secs()), expected, "{line}");
        }
    }

    #[tokio::test(start_paused = true)]
    async fn hung_request_ends_the_command_and_a_suspension_does_not() {
        let start = Instant::now();
        let hung = until_exceeded(DEFAULT, || Some(("read", start.elapsed()))).await;
        assert_eq!((hung.errno, start.elapsed()), (Errno::ETIMEDOUT, DEFAULT));
        let resumed = Instant::now();
        let answered_soon = || (resumed.elapsed() < 3 * POLL).then_some(("read", 9 * DEFAULT));
        assert!(timeout(9 * DEFAULT, until_exceeded(DEFAULT, answered_soon)).await.is_err());
    }
}
