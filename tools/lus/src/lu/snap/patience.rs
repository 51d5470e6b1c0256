//! Repeats a snapshot that has failed for a cause that can pass.

use std::fmt::Display;
use std::time::Duration;

use tokio::time::{Instant, sleep};

use crate::cli::output::print_stderr;

/// How long new attempts begin. The owner itself can wait for half a minute in each.
const TIMEOUT: Duration = Duration::from_secs(120);
/// The pause doubles after each attempt, because an attempt can hold the hosts' I/O.
const PAUSE_MIN: Duration = Duration::from_secs(1);
const PAUSE_MAX: Duration = Duration::from_secs(16);

/// The time that a command has left for its attempts.
pub(in crate::lu) struct Patience {
    deadline: Instant,
    pause: Duration,
}

impl Patience {
    pub(in crate::lu) fn new() -> Self {
        Self { deadline: Instant::now() + TIMEOUT, pause: PAUSE_MIN }
    }

    /// Reports `cause`, and pauses before the next attempt. Returns false if no time is left for one.
    pub(in crate::lu) async fn wait(&mut self, cause: impl Display) -> bool {
        let left = self.deadline.saturating_duration_since(Instant::now());
        if left < PAUSE_MIN {
            return false;
        }
        print_stderr(format_args!("retrying for up to {} s: {cause}", left.as_secs()));
        sleep(self.pause.min(left)).await;
        self.pause = PAUSE_MAX.min(2 * self.pause);
        true
    }
}
