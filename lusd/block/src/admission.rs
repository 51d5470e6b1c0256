//! Decides whether a command gets buffer memory, waits for it, or is refused. See
//! doc/internals/decisions/0021-one-rule-for-waiting.md.
//!
//! Memory is limited for each Ceph pool, because a hung pool may hold on to its buffers for hours. A pool's limits are
//! sixteenths of the memory that the other pools leave, so some memory remains however many pools hang:
//!
//! | request | of the connection's limit | the pool's total stays within | and |
//! |---|---|---|---|
//! | a small buffer | all | 14 | |
//! | backlog | all, in addition | 13 | the pool's backlog within 11 |
//! | a large buffer | three quarters | 12 | twice the connection's buffers would fit too |
//! | backlog of a deep queue for a stalled disk | all, in addition | 10 | the pool's backlog within 9 |
//! | a further small buffer for a disk that is not ready | three quarters | 10 | |
//! | a further large buffer for such a disk | a quarter | | the pool's buffers within 2 |
//!
//! *Backlog* is the unsolicited data of writes that wait for their buffer. Buffers always get 2 sixteenths, so that the
//! backlog can drain. Stalled disks get no buffer once their pool's buffers, with those that hang, have half.
//!
//! The backlog of an iSCSI host has separate memory, which its [`credit`] reserves. The table applies to it only if the
//! daemon has more sessions than that memory can honour, and they have filled it.

pub mod credit;

/// A buffer up to this size is small. Heartbeats and the commands of a quiet host must not wait behind large transfers.
pub const SMALL_BYTES: usize = 64 << 10;
/// A connection's queue is deep once its backlog exceeds its memory limit divided by this number.
const DEEP_QUEUE_DIVISOR: usize = 32;
/// The sixteenths of a pool's memory that large buffers may fill.
const LARGE_BUFFER_SIXTEENTHS: usize = 12;

/// A large buffer must leave room for this multiple of its connection's buffers. Scarce memory is thus shared evenly, and
/// does not stay with the connections that came first.
const MARGIN_FACTOR: usize = 2;

/// The state of a command's disk.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Disk {
    /// Nothing is known to delay the disk's commands.
    Ready,
    /// The disk's QoS limits delay the command, or may delay it at the owner.
    Throttled,
    /// The disk's owner is not known, or forwarded commands stand still. An ordinary failover looks like this.
    Unserved,
    /// The disk's I/O hangs in Ceph, or one of the connection's commands for it has waited for the stall bound.
    Stalled,
}

/// The memory that a command needs.
#[derive(Clone, Copy, Debug)]
pub enum Need {
    /// A buffer for the command's data.
    Buffer {
        /// The size of the buffer.
        bytes: usize,
        /// The buffers that the connection's older commands hold for the same disk. Ignored if the disk is ready.
        held: usize,
    },
    /// Memory for unsolicited data, which is already on its way. With 0 bytes, asks whether a command may keep its backlog.
    Backlog {
        /// The size of the data.
        bytes: usize,
        /// True if the connection may stop reading its socket without delaying another disk or an older command.
        may_pause: bool,
    },
}

/// The memory that one connection and its daemon use for one Ceph pool, in bytes.
#[derive(Clone, Copy, Debug, Default)]
pub struct Usage {
    /// The connection's limit, `lus_connection_memory`.
    pub connection_limit: usize,
    /// The connection's buffers, without those that hang.
    pub connection_buffers: usize,
    /// The connection's backlog.
    pub connection_backlog: usize,
    /// The daemon's memory that neither other pools nor hung operations hold.
    pub available: usize,
    /// The buffers of all connections, without those that hang.
    pub buffers: usize,
    /// The backlog of all connections.
    pub backlog: usize,
    /// The buffers of commands that hang, in Ceph or behind another command.
    pub hung: usize,
}

impl Usage {
    #[inline]
    fn sixteenths(&self, count: usize) -> usize {
        self.available / 16 * count + self.available % 16 * count / 16
    }

    /// Returns true if the pool's total, with `bytes` more, stays within `count` sixteenths.
    #[inline]
    fn total_fits(&self, bytes: usize, count: usize) -> bool {
        self.buffers + self.backlog + bytes <= self.sixteenths(count)
    }

    /// Returns true if a hung buffer of `bytes` may stop counting against its connection and its pool.
    pub fn may_set_aside(&self, bytes: usize, connection_hung: usize) -> bool {
        connection_hung + bytes <= self.connection_limit && self.may_hang(bytes)
    }

    /// Returns true if `bytes` more may hang: the pool's hung buffers then have at most half of what other pools leave.
    #[inline]
    fn may_hang(&self, bytes: usize) -> bool {
        self.hung + bytes <= (self.available + self.hung) / 2
    }

    /// Returns true if the pool has hung buffers, and so many buffers in all that its stalled disks get no large ones.
    pub fn is_exhausted_by_hang(&self) -> bool {
        self.hung > 0 && !self.may_hang(self.buffers + lusd_scsi::MAX_TRANSFER_BYTES as usize)
    }

    /// Returns true if the pool has no memory left for large buffers.
    #[inline]
    pub fn is_tight(&self) -> bool {
        !self.total_fits(0, LARGE_BUFFER_SIXTEENTHS)
    }

    /// Returns true if the sixteenth that large buffers leave to backlog is too small for a copy with chunks of `bytes`. The
    /// copy's writes then get their backlog beyond the limits, and its reads wait instead.
    #[inline]
    pub fn is_small_for_copy(&self, bytes: usize) -> bool {
        self.sixteenths(1) < 2 * bytes
    }

    /// Returns true if a copy must not read `bytes` until some backlog has drained.
    pub fn delays_copy_read(&self, bytes: usize) -> bool {
        self.is_small_for_copy(bytes) && (self.available == 0 || self.backlog > 0 && self.is_tight())
    }

    /// Returns true if the connection has a deep queue of writes that wait for their buffers.
    #[inline]
    pub fn has_deep_queue(&self) -> bool {
        self.connection_backlog > self.connection_limit / DEEP_QUEUE_DIVISOR
    }
}

/// The decision about a request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Verdict {
    /// The command gets the memory now.
    Grant,
    /// The command asks again later.
    Wait,
    /// The command ends without being executed.
    Refuse,
}

/// Grants, delays or refuses a request. The time for which the command has waited is deliberately not an argument.
#[inline(always)]
pub fn decide(need: Need, disk: Disk, usage: &Usage) -> Verdict {
    let limit = usage.connection_limit;
    match need {
        Need::Buffer { bytes, held } => {
            let (own, buffers) = (usage.connection_buffers + bytes, usage.buffers + bytes);
            let is_guaranteed = || buffers <= usage.sixteenths(2);
            let with_margin = bytes + MARGIN_FACTOR * usage.connection_buffers;
            // A disk's first buffer is granted as for a ready one. Its command finds the owner, or the end of the delay.
            let fits = match (disk != Disk::Ready && held > 0, bytes <= SMALL_BYTES) {
                (false, true) => own <= limit && (usage.total_fits(bytes, 14) || is_guaranteed()),
                (false, false) => {
                    own <= limit / 4 * 3
                        && (usage.total_fits(with_margin, LARGE_BUFFER_SIXTEENTHS) || is_guaranteed())
                }
                (true, true) => own <= limit / 4 * 3 && usage.total_fits(bytes, 10),
                (true, false) => own <= limit / 4 * 3 && held < limit / 4 && is_guaranteed(),
            };
            if fits && (disk != Disk::Stalled || usage.may_hang(buffers)) {
                Verdict::Grant
            } else {
                Verdict::Wait
            }
        }
        Need::Backlog { bytes, may_pause } => {
            let own = usage.connection_backlog + bytes;
            let yields = disk == Disk::Stalled && own > limit / DEEP_QUEUE_DIVISOR;
            let (backlog, total) = if yields { (9, 10) } else { (11, 13) };
            if own <= limit
                && usage.backlog + bytes <= usage.sixteenths(backlog)
                && usage.total_fits(bytes, total)
            {
                Verdict::Grant
            } else if may_pause && disk == Disk::Ready {
                Verdict::Wait
            } else {
                Verdict::Refuse
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::Disk::{Ready, Stalled, Throttled, Unserved};
    use super::Verdict::{Grant, Refuse, Wait};
    use super::*;

    const MIB: usize = 1 << 20;
    const BURST: usize = 256 << 10;
    const DISKS: [Disk; 4] = [Ready, Throttled, Unserved, Stalled];

    /// Returns the default limits with the given use, in MiB: the connection's buffers and backlog, and the pool's.
    fn usage([connection_buffers, connection_backlog, buffers, backlog, hung]: [usize; 5]) -> Usage {
        Usage {
            connection_limit: 32 * MIB,
            connection_buffers: connection_buffers * MIB,
            connection_backlog: connection_backlog * MIB,
            available: (1024 - hung) * MIB,
            buffers: buffers * MIB,
            backlog: backlog * MIB,
            hung: hung * MIB,
        }
    }

    #[test]
    fn verdict_follows_from_the_request_the_disk_and_the_usage() {
        let large = |held| Need::Buffer { bytes: MIB, held: held * MIB };
        let small = |held| Need::Buffer { bytes: 4096, held: held * MIB };
        let backlog = |may_pause| Need::Backlog { bytes: BURST, may_pause };
        for (need, used, expected) in [
            (large(7), [7, 0, 7, 0, 0], [Grant; 4]),
            (large(8), [8, 0, 8, 0, 0], [Grant, Wait, Wait, Wait]),
            (large(0), [24, 0, 24, 0, 0], [Wait; 4]),
            (small(0), [24, 0, 24, 0, 0], [Grant; 4]),
            (large(1), [1, 0, 128, 0, 0], [Grant, Wait, Wait, Wait]),
            (large(0), [0, 0, 128, 0, 0], [Grant; 4]),
            (large(0), [8, 0, 752, 0, 0], [Wait; 4]),
            (large(0), [7, 0, 752, 0, 0], [Grant, Grant, Grant, Wait]),
            (large(0), [0, 0, 128, 640, 0], [Wait; 4]),
            (large(0), [0, 0, 10, 640, 0], [Grant; 4]),
            (small(0), [0, 0, 192, 640, 0], [Grant; 4]),
            (small(1), [1, 0, 192, 640, 0], [Grant, Wait, Wait, Wait]),
            (small(0), [0, 0, 256, 640, 0], [Wait; 4]),
            (small(0), [0, 0, 0, 0, 512], [Grant, Grant, Grant, Wait]),
            (backlog(false), [0, 31, 0, 575, 0], [Grant; 4]),
            (backlog(false), [0, 31, 0, 576, 0], [Grant, Grant, Grant, Refuse]),
            (backlog(false), [0, 0, 0, 576, 0], [Grant; 4]),
            (backlog(false), [0, 0, 0, 704, 0], [Refuse; 4]),
            (backlog(true), [0, 0, 768, 64, 0], [Wait, Refuse, Refuse, Refuse]),
            (backlog(true), [0, 32, 0, 32, 0], [Wait, Refuse, Refuse, Refuse]),
        ] {
            assert_eq!(DISKS.map(|disk| decide(need, disk, &usage(used))), expected, "{need:?} at {used:?}");
        }
    }

    /// Each connection takes all the buffers and backlog that it gets, and never returns them.
    #[test]
    fn large_commands_of_any_disks_leave_memory_for_a_small_one() {
        for (first, later) in DISKS.into_iter().flat_map(|first| DISKS.map(|later| (first, later))) {
            let mut used = usage([0; 5]);
            for connection in 0..256 {
                let disk = if connection < 32 { first } else { later };
                (used.connection_buffers, used.connection_backlog) = (0, 0);
                while decide(Need::Buffer { bytes: MIB, held: used.connection_buffers }, disk, &used) == Grant
                {
                    used.connection_buffers += MIB;
                    used.buffers += MIB;
                }
                while decide(Need::Backlog { bytes: BURST, may_pause: false }, disk, &used) == Grant {
                    used.connection_backlog += BURST;
                    used.backlog += BURST;
                }
            }
            (used.connection_buffers, used.connection_backlog) = (0, 0);
            let small = Need::Buffer { bytes: SMALL_BYTES, held: 0 };
            assert_eq!(decide(small, Ready, &used), Grant, "after {first:?} and {later:?}: {used:?}");
        }
    }
}
