//! The state of an LU's live migration.

use serde::Serialize;

use crate::value::id::{ClientAddr, ImageSpec, LuName};
use crate::value::time::Timestamp;

/// The destination image of a migration that is being aborted. The image is removed once the writes that it received
/// have been copied back to the source image.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct Abort {
    /// The ID of the destination image's pool.
    pub pool_id: u64,
    /// The destination image's ID.
    pub image_id: String,
}

/// A live migration of an LU's data to another image.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct Migration {
    /// The destination image.
    pub to: ImageSpec,
    /// The destination's data pool, if it uses a separate one.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub data_pool: Option<String>,
    /// When the migration took the LU out of service and began to make hosts wait. `None` while hosts are not made to
    /// wait.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub held: Option<Timestamp>,
    /// The source image.
    pub from: ImageSpec,
    /// The source image's ID.
    pub from_id: String,
    /// The ID of the source image's pool, if known.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub from_pool_id: Option<u64>,
    /// The RADOS client of the `lus` command that runs, or last ran, the migration. A command that resumes the
    /// migration fences (blocklists) this client first.
    pub by: ClientAddr,
    /// Set once an abort of the migration has begun. After that, the migration can no longer be completed.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub abort: Option<Abort>,
}

impl Migration {
    /// The command line that starts or resumes this migration for the LU named `lu`.
    pub fn command(&self, lu: &LuName) -> String {
        match &self.data_pool {
            _ if self.abort.is_some() => {
                crate::command!("lus lu migrate {} --abort --yes-i-really-mean-it", lu)
            }
            _ if *lu == LuName::Rbd(self.to.clone()) => {
                crate::command!("lus lu migrate {} {}", lu, self.to.pool())
            }
            Some(pool) => crate::command!("lus lu migrate {} {} --data-pool {}", lu, self.to, pool),
            None => crate::command!("lus lu migrate {} {}", lu, self.to),
        }
    }
}
