//! The [watches](Watch) of a connection's waiting changes.

use std::sync::Arc;

use lusd_block::stale::Watch;
use lusd_sam::TaskTag;

/// The watches of ended tasks are removed lazily.
#[derive(Default)]
pub(super) struct Watches(pub(super) Vec<(TaskTag, Arc<Watch>)>);

impl Watches {
    pub(super) fn of(&self, tag: TaskTag) -> Option<&Watch> {
        self.0.iter().find(|(other, _)| *other == tag).map(|(_, watch)| &**watch)
    }
}
