//! The record that an LU keeps of a running [operation](crate::operation).

use serde::Serialize;

use crate::value::id::{ClientAddr, LuId};
use crate::value::time::Timestamp;

/// Writer level (map format version) needed to modify an LU that has a running operation or an aborted migration.
/// Daemons at this level also recognize the image lock of a `lus` command, reopen clones and answer
/// [requests](crate::request).
pub const OPERATION_WRITER: u32 = 7;

/// Maximum number of concurrent administrative operations on one LU.
pub const RUNNING_MAX: usize = 64;

/// Maximum number of ancestor LUs (the clone's parent chain) that the map lists for a running operation.
pub const ANCESTORS_MAX: usize = 256;

/// Maximum length in bytes of the command line that the map stores to resume a running operation.
pub const COMMAND_BYTES_MAX: usize = 8192;

/// An administrative operation in progress, as recorded in the LU's map entry.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct RunningOperation {
    /// The [`Operation::name`](crate::operation::Operation::name). A newer version may write names that this version does not know.
    pub operation: String,
    /// The command line that resumes the operation.
    pub command: String,
    /// The RADOS client that performs the operation. Blocklisting this client stops the `lus` command.
    pub by: ClientAddr,
    /// When the operation started.
    pub since: Timestamp,
    /// The LUs whose images are ancestors of this LU's image.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub ancestors: Vec<LuId>,
}
