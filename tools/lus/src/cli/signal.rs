//! Ends a command on a signal, but not in the middle of a step during which hosts wait, or before it has cleaned up.

use std::future::poll_fn;
use std::sync::Arc;
use std::task::Poll;
use std::time::Duration;

use lusd_ceph::Errno;
use tokio::signal::unix::{Signal, SignalKind, signal};
use tokio::sync::Mutex;
use tokio::task::JoinSet;
use tokio::time::timeout;

use crate::cli::error::Failure;
use crate::cli::output::print_stderr;

/// Maximum time for which `exit_on_signal` delays the exit while the command is in a critical section, such as a pause
/// of host I/O.
const SIGNAL_DEFER_MAX: Duration = Duration::from_secs(15);

fn termination_signals() -> impl Iterator<Item = Signal> {
    let kinds = [SignalKind::interrupt(), SignalKind::terminate(), SignalKind::hangup()];
    kinds.into_iter().filter_map(|kind| signal(kind).ok())
}

/// SIGINT, SIGTERM and SIGHUP, for a command that handles them itself.
pub(crate) struct Interrupts(Vec<Signal>);

impl Interrupts {
    /// Keeps these signals from ending the process, from now on.
    pub(crate) fn catch() -> Self {
        Self(termination_signals().collect())
    }

    /// Waits for a signal. One that has arrived earlier counts.
    pub(crate) async fn next(&mut self) {
        poll_fn(|cx| match self.0.iter_mut().any(|signal| signal.poll_recv(cx).is_ready()) {
            true => Poll::Ready(()),
            false => Poll::Pending,
        })
        .await;
    }
}

/// Installs handlers that print `failure` and exit the process on SIGINT, SIGTERM or SIGHUP. Dropping the returned
/// `JoinSet` stops them. While the `failure` mutex is locked, the exit is deferred for up to `SIGNAL_DEFER_MAX`.
pub(crate) fn exit_on_signal(failure: &Arc<Mutex<Failure>>) -> JoinSet<()> {
    let mut waiting = JoinSet::new();
    for mut signals in termination_signals() {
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
