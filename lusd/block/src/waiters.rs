//! Tells the control plane that hosts are waiting for an LU's next owner, so that it opens that LU first.

use std::pin::pin;
use std::time::{Duration, Instant};

use lusd_common::clock;
use parking_lot::Mutex;
use tokio::sync::Notify;

/// How long a report counts. A waiting command repeats its report several times a second.
const REPORT_LIFETIME: Duration = Duration::from_secs(2);

/// The most important kind of command that waits for an LU.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Urgency {
    /// No command.
    Idle,
    /// TEST UNIT READY, which a multipath host also sends to all its idle disks.
    PathCheck,
    /// Any other command.
    Io,
}

/// The recent reports of commands that wait for one LU's owner. Commands for an LU with a known owner do not use it.
#[derive(Debug, Default)]
pub struct OwnerWaiters {
    highest: Mutex<Option<(Urgency, Instant)>>,
    reported: Notify,
}

fn current(report: Option<(Urgency, Instant)>) -> Urgency {
    report.filter(|(_, at)| clock::since(*at) < REPORT_LIFETIME).map_or(Urgency::Idle, |(urgency, _)| urgency)
}

impl OwnerWaiters {
    /// Reports that a command is waiting now.
    pub fn report(&self, urgency: Urgency) {
        let mut highest = self.highest.lock();
        if urgency >= current(*highest) {
            *highest = Some((urgency, clock::now()));
            drop(highest);
            self.reported.notify_waiters();
        }
    }

    /// Returns the highest urgency among the recent reports.
    pub fn urgency(&self) -> Urgency {
        current(*self.highest.lock())
    }

    /// Waits until the urgency is higher than `known`. Cancel-safe.
    pub async fn until_above(&self, known: Urgency) {
        loop {
            let mut reported = pin!(self.reported.notified());
            reported.as_mut().enable();
            if self.urgency() > known {
                return;
            }
            reported.await;
        }
    }
}
