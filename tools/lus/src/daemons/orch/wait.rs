//! Paces a polling loop: its interval, its progress messages and its timeout.

use std::time::Duration;

use lusd_ceph::Errno;
use tokio::time::{Instant, sleep};

use crate::cli::error::{Failure, Result};

const POLL: Duration = Duration::from_secs(2);
const FIRST_NOTICE: Duration = Duration::from_secs(5);
const NOTICE_INTERVAL: Duration = Duration::from_secs(30);

/// One wait for a condition.
pub(super) struct Wait {
    begun: Instant,
    timeout: Duration,
    next_notice: Duration,
}

impl Wait {
    pub(super) fn new(timeout: Duration) -> Self {
        Self { begun: Instant::now(), timeout, next_notice: FIRST_NOTICE }
    }

    /// Sleeps until the next poll. `what` completes "waiting for".
    ///
    /// # Errors
    /// ETIMEDOUT after the timeout.
    pub(super) async fn pause(&mut self, what: &str, report: impl Fn(&str)) -> Result<()> {
        let waited = self.begun.elapsed();
        if waited >= self.timeout {
            let message = format!("timed out after {} s waiting for {what}", waited.as_secs());
            return Err(Failure::new(Errno::ETIMEDOUT, message));
        }
        if waited >= self.next_notice {
            report(&format!("    waiting for {what}"));
            self.next_notice = waited + NOTICE_INTERVAL;
        }
        sleep(POLL).await;
        Ok(())
    }

    /// Awaits `work`, with the progress messages and the timeout of [`pause`](Self::pause).
    pub(super) async fn during<T>(
        &mut self,
        work: impl Future<Output = T>,
        what: &str,
        report: impl Fn(&str),
    ) -> Result<T> {
        let mut work = std::pin::pin!(work);
        loop {
            tokio::select! {
                biased;
                done = &mut work => return Ok(done),
                paused = self.pause(what, &report) => paused?,
            }
        }
    }
}
