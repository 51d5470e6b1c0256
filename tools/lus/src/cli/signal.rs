//! Ends a command on a signal, but not in the middle of a step during which hosts wait.

use std::sync::Arc;
use std::time::Duration;

use lusd_ceph::Errno;
use tokio::signal::unix::{SignalKind, signal};
use tokio::sync::Mutex;
use tokio::task::JoinSet;
use tokio::time::timeout;

use crate::cli::error::Failure;
use crate::cli::output::print_stderr;

/// Maximum time for which `exit_on_signal` delays the exit while the command is in a critical section, such as a pause
/// of host I/O.
const SIGNAL_DEFER_MAX: Duration = Duration::from_secs(15);

/// Installs handlers that print `failure` and exit the process on SIGINT, SIGTERM or SIGHUP. Dropping the returned
/// `JoinSet` stops them. While the `failure` mutex is locked, the exit is deferred for up to `SIGNAL_DEFER_MAX`.
pub(crate) fn exit_on_signal(failure: &Arc<Mutex<Failure>>) -> JoinSet<()> {
    let mut waiting = JoinSet::new();
    for kind in [SignalKind::interrupt(), SignalKind::terminate(), SignalKind::hangup()] {
        let Ok(mut signals) = signal(kind) else { continue };
        let failure = failure.clone();
        waiting.spawn(async move {
            signals.recv().await;
            let failure = match timeout(SIGNAL_DEFER_MAX, failure.lock()).await {
                Ok(failure) => failure.clone(),
                Err(_) => Failure::new(Errno::EINTR, "interrupted while hosts wait: repeat the command"),
            };
            print_stderr(format_args!("\n{failure}"));
            lusd_ceph::exit_immediately(failure.exit_code())
        });
    }
    waiting
}
