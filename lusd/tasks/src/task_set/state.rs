//! The state of a connection's task set. Its methods are in the modules that the [parent](super) lists.

use std::cell::Cell;
use std::time::Instant;

use super::jobs::Jobs;
use super::luns::LunTable;
use super::management::Management;
use super::nexus::ItNexus;
use super::order::TaskOrder;
use super::qos::Qos;
use super::request_limit::RequestLimit;
use super::stats::Unsent;
use super::table::TaskTable;
use super::watches::Watches;
use super::window::CommandWindow;

/// The SCSI state of one connection: its LUNs and its outstanding tasks.
pub struct Tasks {
    pub(super) nexus: ItNexus,
    pub(super) luns: LunTable,
    pub(super) table: TaskTable,
    pub(super) qos: Qos,
    pub(super) window: CommandWindow,
    pub(super) order: TaskOrder,
    pub(super) jobs: Jobs,
    pub(super) management: Management,
    pub(super) watches: Watches,
    pub(super) request_limit: RequestLimit,
    pub(super) unsent: Unsent,
    /// No waiting change is late before this time, so commands need not look for one to keep their order with.
    pub(super) first_late: Cell<Instant>,
    /// When a lack of memory first paused reading, since the connection last caught up with its input.
    pub(super) paused_since: Option<Instant>,
    /// When the waiting tasks are next scanned.
    pub(super) next_scan: Instant,
    /// When the outstanding tasks are next searched for slow changes.
    pub(super) next_search: Instant,
    /// When the owners of forwarded changes are next told that the host still answers. `None` without forwarded tasks.
    pub(super) next_report: Option<Instant>,
}
