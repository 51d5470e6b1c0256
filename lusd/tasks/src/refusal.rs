//! The reasons for which the daemon refuses a valid command, with their statuses and counters.

use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::Relaxed;

use lusd_scsi::Status;

macro_rules! refusals {
    ($($variant:ident, $name:literal, $status:ident, $doc:literal;)*) => {
        /// The reason why a command was not executed.
        #[derive(Clone, Copy, Debug, PartialEq, Eq)]
        pub enum Refusal { $(#[doc = $doc] $variant,)* }

        impl Refusal {
            /// All reasons.
            pub const ALL: &[Self] = &[$(Self::$variant),*];

            /// Returns the reason's label in metrics, its SCSI status, and its description.
            pub const fn row(self) -> (&'static str, Status, &'static str) {
                match self { $(Self::$variant => ($name, Status::$status, $doc),)* }
            }
        }
    };
}

refusals! {
    Aborted, "aborted", TaskAborted, "A reset, a PREEMPT AND ABORT or a loss of access has ended the command";
    Backend, "backend", Busy, "Ceph has reported a temporary error";
    Blocked, "blocked", Busy, "The disk or the blocks were locked, and the command's forwarder runs an early build";
    Conflict, "conflict", ReservationConflict, "A reservation excludes the host";
    Late, "late", Busy, "The host may have given the command up, and the disk may have newer data";
    Memory, "memory", Busy, "There is no memory for the write's unsolicited data";
    MemoryBacklog, "memory_backlog", TaskSetFull, "The same, while the disk has other commands, or for a forwarder or an NVMe host";
    Moved, "moved", CheckCondition, "The command cannot follow its disk to another daemon";
    NoAnswer, "no_answer", Busy, "The host has not answered a ping";
    NoOwner, "no_owner", Busy, "The daemon has not set the disk up yet, or a forwarded NVMe command could not be completed";
    Qos, "qos", TaskSetFull, "A QoS limit has delayed the command, and its forwarder runs an early build";
    Remapped, "remapped", Busy, "The host may have sent the command before its LUN was mapped or became writable";
    ReservationQueue, "reservation_queue", Busy, "Ceph has refused to store the reservations, or too many reservation commands wait";
    Unscanned, "unscanned", Busy, "The host's scan of a reused LUN is being recorded";
    WindowShare, "window_share", TaskSetFull, "Throttled disks have used up their share of the command window";
}

/// The number of commands that this daemon has refused, by reason.
#[derive(Debug, Default)]
pub struct Refusals([AtomicU64; Refusal::ALL.len()]);

impl Refusals {
    pub(crate) fn record(&self, reason: Refusal) {
        self.0[reason as usize].fetch_add(1, Relaxed);
    }

    /// Returns the number of refusals for `reason`.
    pub fn count(&self, reason: Refusal) -> u64 {
        self.0[reason as usize].load(Relaxed)
    }
}
