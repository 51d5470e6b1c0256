//! Keeps the sizes of other daemons' namespaces current. Linux stops using a path whose namespace has another size than
//! the disk, until an event on that path makes it look again.

use std::sync::Arc;

use lus_map::LuId;
use lusd_tasks::service::TaskService;
use tokio::sync::broadcast::Receiver;
use tokio::sync::broadcast::error::RecvError;

/// Has the size of each namespace read again when its owner announces a resize.
pub(crate) async fn follow(mut resizes: Receiver<LuId>, service: Arc<TaskService>) {
    loop {
        let resized = match resizes.recv().await {
            Ok(lu) => Some(lu),
            // Announcements were lost, so any namespace may have changed.
            Err(RecvError::Lagged(_)) => None,
            Err(RecvError::Closed) => return,
        };
        for target in service.view().targets.values().filter(|target| target.subsystem.is_some()) {
            let units = target.host_luns.values().chain([&target.luns]).flat_map(|luns| luns.values());
            units
                .filter(|unit| resized.is_none_or(|lu| lu == unit.id))
                .for_each(|unit| unit.invalidate_size());
        }
    }
}
