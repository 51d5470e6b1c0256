//! LUN quarantine: numbers that are unmapped but that hosts may still have cached.
//!
//! A host keeps a disk under its LUN across lost connections and new logins, until it logs out explicitly. If another
//! LU appeared under that LUN, the host would write the old disk's data to it. Unmapping therefore leaves a quarantine
//! entry behind, and [`Logins`](crate::Logins) determines which hosts may still use the number.

use serde::Serialize;
use uuid::Uuid;

use crate::model::LunMapping;
use crate::value::id::{DaemonId, Epoch, Iqn};

/// Writer level (map format version) needed to modify the entry that reserves an unmapped LUN's number. Older versions
/// would reuse the number.
pub(crate) const QUARANTINE_WRITER: u32 = 3;
/// Writer level of a mapping that has [`LunMapping::scanned`].
pub(crate) const REUSE_WRITER: u32 = 9;
/// Required feature while a mapping has [`LunMapping::scanned`]. Older daemons would serve it without a scan.
pub(crate) const REUSED_LUNS: &str = "reused-luns";
/// Maximum number of addresses in [`LunMapping::scanned`]. Far more than the paths of a real host.
pub(crate) const SCANNED_MAX: usize = 1024;
/// The dummy host that holds the LUNs which the REST API has added to a target, until real hosts get them.
pub const PLACEHOLDER_IQN: &str = "iqn.2026-11.io.lus:nobody";

/// The details of an unmapped LUN whose number is reserved (quarantined) because hosts may still have it cached.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct Unmapped {
    /// The LU's name when it was unmapped. The LU may no longer exist.
    pub was: String,
    /// The epoch in which the LUN was unmapped.
    pub since: Epoch,
    /// Whether the number stays reserved until a mapping names it, and every host that is logged in counts as having it
    /// cached. Set if a restore has withheld the mapping, or if its image lacks [the note](crate::ended_luns) of its end.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub held: bool,
}

/// Whether an unmapped LUN number can be reused, or must stay reserved because hosts may still have it cached.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum LunQuarantine {
    /// No host has the number cached, so it can be reused.
    Free,
    /// These hosts may have the LUN number cached. The list of logins is limited in size; an empty name stands for all
    /// hosts that did not fit.
    Hosts(Vec<String>),
    /// These daemons have not yet reported which hosts are logged in, so some host may still have the LUN number
    /// cached.
    Unreported(Vec<DaemonId>),
}

impl LunMapping {
    /// Whether this entry is a [held](Unmapped::held) number.
    pub fn is_held(&self) -> bool {
        self.gone.as_ref().is_some_and(|gone| gone.held)
    }

    /// An LU ID that matches no LU. Read-only and unmapped LUNs store it in place of the real ID, so that older
    /// versions of LUS do not serve them. The value differs for each pair of LU and LUN.
    pub(crate) fn placeholder_lu_id(&self) -> Uuid {
        Uuid::from_u128(!self.lu.0.as_u128() ^ u128::from(self.lun.number()))
    }

    /// Whether some host would see both this mapping and a mapping made for `host` (`None` for all hosts).
    pub(crate) fn overlaps(&self, host: Option<&Iqn>) -> bool {
        match (&self.host, host) {
            (Some(one), Some(other)) => one == other,
            _ => true,
        }
    }
}
