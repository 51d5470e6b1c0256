//! Progress lines on stderr. Unlike a progress bar, they are also useful in a log.

use std::time::{Duration, Instant};

use crate::cli::output::print_stderr;

/// Minimum time between two lines. Shorter work prints nothing.
const INTERVAL: Duration = Duration::from_secs(1);

/// Counts the finished items of one phase.
pub(super) struct Progress {
    what: &'static str,
    done: usize,
    total: usize,
    printed: Instant,
}

impl Progress {
    pub(super) fn new(what: &'static str, total: usize) -> Self {
        Self { what, done: 0, total, printed: Instant::now() }
    }

    pub(super) fn advance(&mut self, items: usize) {
        self.done += items;
        if self.printed.elapsed() >= INTERVAL {
            print_stderr(format_args!("{}: {} of {}", self.what, self.done, self.total));
            self.printed = Instant::now();
        }
    }
}
