//! Repeats a snapshot that an owner has refused for a cause that can pass.

use std::fmt::Display;
use std::time::Duration;

use tokio::time::{Instant, sleep};

use crate::cli::output::print_stderr;

/// How long new attempts begin. The owner itself can wait for half a minute in each.
const TIMEOUT: Duration = Duration::from_secs(120);
const PAUSE: Duration = Duration::from_secs(2);

/// The time that a command has left for its attempts.
pub(in crate::lu) struct Patience {
    deadline: Instant,
}

impl Patience {
    pub(in crate::lu) fn new() -> Self {
        Self { deadline: Instant::now() + TIMEOUT }
    }

    /// Reports `cause`, and pauses before the next attempt. Returns false if no time is left for one.
    pub(in crate::lu) async fn wait(&self, cause: impl Display) -> bool {
        let left = self.deadline.saturating_duration_since(Instant::now());
        if left < PAUSE {
            return false;
        }
        print_stderr(format_args!("retrying for up to {} s: {cause}", left.as_secs()));
        sleep(PAUSE).await;
        true
    }
}
