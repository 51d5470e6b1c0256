//! The limits and delays of a queue.

use std::time::Duration;

/// Maximum data length of one command in bytes (MDTS), and of one H2CData PDU.
pub const TRANSFER_BYTES_MAX: u32 = 1 << 20;
/// A command that its host repeats gets a path error after this long. At 30 s Linux would give up the whole controller,
/// and with it the namespaces whose pools work.
pub const COMMAND_TIMEOUT: Duration = Duration::from_secs(24);
/// The highest namespace id. A namespace id is a LUN, and flat space addressing has 14 bits.
pub const NSID_MAX: u32 = 16383;
/// Maximum bytes of one command's data in a buffer of the queue itself: Connect data, an authentication message, a list
/// of ranges, or one half of a fused operation. All other buffers come from the task layer, which accounts for them.
pub(crate) const GATHER_BYTES_MAX: u32 = 4096;
/// Bytes of in-capsule data that NVMe/TCP allows for admin and Fabrics commands.
pub(crate) const ADMIN_IN_CAPSULE_BYTES: u32 = 8192;
/// The version that controllers report: 1.4.0.
pub(crate) const VERSION: u32 = 0x0001_0400;

/// Settings that all queues of a controller share.
#[derive(Clone, Copy, Debug)]
pub struct Config {
    /// Size to which the receive buffer of a busy I/O queue grows.
    pub staging_bytes: usize,
    /// Input processing pauses while this many bytes of output, not counting read data, are unsent.
    pub output_bytes_high: usize,
    /// Maximum number of outstanding commands. At least 32, the smallest admin queue.
    pub queue_entries: u16,
    /// The largest write that a host may send without waiting for an R2T. A multiple of 16.
    pub in_capsule_bytes: u32,
    /// Minimum time from the arrival of a command to a path error. Linux repeats such a command without a pause.
    pub path_error_delay: Duration,
    /// Replaces `path_error_delay` for TASK SET FULL. The delay grows while the refusals last.
    pub queue_full_delay: Duration,
}

impl Default for Config {
    fn default() -> Self {
        Self {
            staging_bytes: 64 << 10,
            output_bytes_high: 64 << 10,
            queue_entries: 128,
            in_capsule_bytes: 128 << 10,
            path_error_delay: Duration::from_millis(100),
            queue_full_delay: Duration::from_secs(1),
        }
    }
}
