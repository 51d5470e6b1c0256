//! Counts the reads that were native, and the reasons why the others were not.

use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::Relaxed;

macro_rules! reasons {
    ($($reason:ident $name:literal $text:literal,)+) => {
        /// The reason why librbd served a read.
        #[derive(Clone, Copy, PartialEq, Eq, Debug)]
        pub enum Reason {
            $(#[doc = $text] $reason,)+
        }

        impl Reason {
            /// All reasons.
            pub const ALL: &[Self] = &[$(Self::$reason),+];

            /// Returns a sentence that explains the reason.
            pub(crate) fn description(self) -> &'static str {
                match self {
                    $(Self::$reason => $text,)+
                }
            }

            /// Returns the name under which the admin socket and the metrics show the reason.
            pub fn name(self) -> &'static str {
                match self {
                    $(Self::$reason => $name,)+
                }
            }
        }
    };
}

reasons! {
    Disabled "disabled" "The option `lus_native_io` is `off`.",
    ImageCheck "image_check" "The image was opened or its header changed, and it has not been checked yet.",
    ImageError "image_error" "The image's header or object map could not be read.",
    ImageUnsupported "image_unsupported" "The image has a feature or a layout that native reads do not support.",
    ImageQos "image_qos" "The image has an RBD QoS limit, which only librbd enforces.",
    NotInOneObject "not_in_one_object" "The read crosses an object boundary or the end of the image.",
    ObjectNotFound "object_not_found" "The OSD replied that the object does not exist.",
    ObjectShort "object_short" "The OSD replied that the object ends before the read does.",
    ObjectAbsent "object_absent" "The object map does not list the object, or an earlier read found that this part does not exist.",
    RecentWrite "recent_write" "The range may have been written under a newer OSD map.",
    AccessTime "access_time" "Not used. The counter remains for the scripts that read it.",
    NoMap "no_map" "The daemon has no monitor session.",
    OldMap "old_map" "A monitor or an OSD has named a newer OSD map than the shard has.",
    ClockSkew "clock_skew" "Ceph reports MON_CLOCK_SKEW, or did so within the last minute.",
    Paused "paused" "The cluster has the `pause` flag.",
    PoolUnsupported "pool_unsupported" "The pool has a type, a flag or a CRUSH rule that native reads do not support.",
    NoPrimary "no_primary" "The PG has no primary OSD with a msgr2 address.",
    NotConnected "not_connected" "The connection to the OSD is being opened, or its first fence proof is running.",
    OsdUnreachable "osd_unreachable" "The connection to the OSD has failed, and is not established again yet.",
    OsdUnsupported "osd_unsupported" "The OSD's release lacks a passed fence proof.",
    Limit "limit" "The shard has its maximum of connections, or the connection its maximum of reads in flight.",
    PgSuspended "pg_suspended" "A read of the PG was lost or failed, and no later one has succeeded.",
    PgChanged "pg_changed" "A new OSD map changed the PG while the read was in flight.",
    Backoff "backoff" "The OSD sent a backoff for the PG.",
    ConnectionLost "connection_lost" "The connection ended while the read was in flight.",
    Timeout "timeout" "The read was overdue, and librbd repeated it to test whether it was lost.",
    Fenced "fenced" "The OSD replied that the data client is blocklisted.",
    OsdError "osd_error" "The OSD replied with another error.",
}

const REASONS: usize = Reason::ALL.len();

/// The counters of one shard. Only that shard's thread writes them, so an increment needs no atomic addition.
#[derive(Debug, Default)]
#[repr(align(128))]
pub(crate) struct ShardCounters {
    native: AtomicU64,
    librbd: [AtomicU64; REASONS],
    connections: AtomicU64,
}

fn add(counter: &AtomicU64, count: u64) {
    counter.store(counter.load(Relaxed) + count, Relaxed);
}

impl ShardCounters {
    pub(crate) fn count_native(&self, reads: usize) {
        add(&self.native, reads as u64);
    }

    pub(crate) fn count_librbd(&self, reason: Reason) {
        add(&self.librbd[reason as usize], 1);
    }

    pub(crate) fn set_connections(&self, count: usize) {
        self.connections.store(count as u64, Relaxed);
    }
}

/// The counters of all shards, added up.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Counts {
    /// Reads that an OSD answered natively.
    pub native: u64,
    /// Reads that librbd served, for each reason.
    pub librbd: Vec<(Reason, u64)>,
    /// Established connections to OSDs.
    pub connections: u64,
}

impl Counts {
    pub(crate) fn of(shards: &[ShardCounters]) -> Self {
        let sum = |counter: &dyn Fn(&ShardCounters) -> &AtomicU64| -> u64 {
            shards.iter().map(|shard| counter(shard).load(Relaxed)).sum()
        };
        Self {
            native: sum(&|shard| &shard.native),
            librbd: Reason::ALL.iter().map(|&it| (it, sum(&|shard| &shard.librbd[it as usize]))).collect(),
            connections: sum(&|shard| &shard.connections),
        }
    }
}
