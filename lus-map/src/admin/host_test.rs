//! The messages between `lus host test` and the daemons.

use std::collections::BTreeMap;
use std::time::Duration;

use serde::{Deserialize, Serialize};

/// Begins the image name of a scratch disk. Daemons record the commands for every LU that has such a name.
pub const IMAGE_PREFIX: &str = "lus-host-test-";
/// The number of random hexadecimal digits that follow [`IMAGE_PREFIX`].
pub const IMAGE_DIGITS: usize = 12;
/// A silence ends this long after the last request for it, as when `lus` has died.
pub const SILENCE_LEASE: Duration = Duration::from_secs(10);
/// No request extends a silence beyond this length.
pub const SILENCE_MAX: Duration = Duration::from_secs(660);
/// A silent connection at a floating portal is reset after this long, as the portal's next holder would do. The time
/// exceeds the 5 s for which a host must wait.
pub const FLOATING_SILENCE: Duration = Duration::from_secs(6);

/// Returns true if the LU called `name` is a scratch disk.
pub fn is_scratch_name(name: &str) -> bool {
    name.rsplit_once('/').is_some_and(|(_, image)| image.starts_with(IMAGE_PREFIX))
}

/// A SCSI command and its result. An NVMe command appears as the SCSI command that executes it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct CommandKind {
    /// The operation code.
    pub opcode: u8,
    /// The service action, or 0 if the operation code has none.
    pub action: u8,
    /// The status, or `None` if the host aborted the command.
    pub status: Option<u8>,
    /// The sense key, ASC and ASCQ of a CHECK CONDITION.
    pub sense: Option<[u8; 3]>,
}

/// The commands that hosts have sent to one daemon instance for one scratch disk. A forwarded command counts at the
/// daemon that the host is connected to. Times are milliseconds on a monotonic clock of that instance.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Observations {
    /// The time of this report.
    pub now_ms: u64,
    /// The number of commands of each kind, since the instance started.
    pub commands: Vec<(CommandKind, u64)>,
    /// The number of commands whose kind found no room in `commands`.
    pub omitted: u64,
    /// The first and last time of the latest periods in which reads or writes kept succeeding, oldest first.
    pub busy_ms: Vec<(u64, u64)>,
    /// The successful I/O of each host, by its name. Version 0.7 does not tell the hosts apart.
    #[serde(default)]
    pub hosts: Option<BTreeMap<String, HostIo>>,
    /// Whether the daemon knows [`SilenceRequest`]. Version 0.7 ignores it.
    #[serde(default)]
    pub can_silence: bool,
    /// The answer to a [`SilenceRequest`].
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub silence: Option<SilenceReport>,
}

/// The successful reads and writes of one host.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct HostIo {
    /// The number of reads and writes.
    pub total: u64,
    /// The number of writes.
    pub writes: u64,
}

/// Asks one daemon instance to stop answering a host, and all daemons to watch for that host's next write. A repeated
/// request renews the [lease](SILENCE_LEASE). Each scratch disk has at most one silence.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct SilenceRequest {
    /// The target's name. The host's sessions with other targets continue.
    pub target: String,
    /// The host's name.
    pub host: String,
    /// The ID of the daemon that must be silent.
    pub daemon: String,
    /// The epoch at which its instance started.
    pub up_from: u64,
    /// End the silence now.
    pub ends: bool,
}

/// One daemon's observations during a silence. Times are milliseconds since the daemon got the first request.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct SilenceReport {
    /// False once the silence has ended.
    pub is_active: bool,
    /// The time of this report.
    pub elapsed_ms: u64,
    /// The number of connections that were silenced at the beginning.
    pub connections: usize,
    /// The number of later logins that were left unanswered.
    pub logins: u32,
    /// When the host first closed a silent connection.
    pub closed_ms: Option<u64>,
    /// When the host's first write to the scratch disk succeeded on a connection that is not silent.
    pub first_write_ms: Option<u64>,
    /// Whether the host has logged in at a floating portal without reinstating a silenced session.
    pub has_new_nexus: bool,
}

#[cfg(test)]
mod tests {
    use super::is_scratch_name;

    #[test]
    fn only_the_image_name_makes_a_scratch_disk() {
        assert!(is_scratch_name("rbd/lus-host-test-1") && is_scratch_name("rbd/team/lus-host-test-1"));
        for name in ["lus-host-test-1/web", "rbd/my-lus-host-test-1", "ram:lus-host-test-1"] {
            assert!(!is_scratch_name(name), "{name}");
        }
    }
}
