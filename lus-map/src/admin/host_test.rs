//! The commands that a daemon has seen on a scratch disk of `lus host test`.

use serde::{Deserialize, Serialize};

/// Begins the image name of a scratch disk. Daemons record the commands for every LU that has such a name.
pub const IMAGE_PREFIX: &str = "lus-host-test-";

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
