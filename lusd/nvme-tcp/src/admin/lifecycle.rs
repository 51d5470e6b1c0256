//! Enabling, resetting and shutting down a controller through its property CC.

use lusd_nvme::{Features, Queue, Status, Transition};
use lusd_tasks::registry::Stop;
use tracing::info;

use super::{AdminQueue, Reply};
use crate::connection::track_login;

impl AdminQueue {
    pub(super) async fn set_property(
        &mut self,
        offset: u32,
        value: u64,
        proto: &mut Queue,
    ) -> Result<Reply, Status> {
        match self.properties.set(offset, value)? {
            None => {}
            Some(Transition::Enabled) => {
                if self.controller.end_reason().is_some() {
                    self.restart().await;
                }
                self.controller.apply_features(&self.features);
            }
            Some(Transition::Reset) => self.end_controller("reset by the host", proto).await,
            Some(Transition::Shutdown) => {
                self.end_controller("shut down by the host", proto).await;
                // After any other end the host keeps its namespaces, and reconnects.
                if let Some(tracked) = self.tracked_login.take() {
                    tracked.log_out();
                }
            }
        }
        Ok(Reply::Value(0))
    }

    /// Ends the controller, and drops its outstanding admin commands, whose identifiers the host may now reuse.
    async fn end_controller(&mut self, reason: &str, proto: &mut Queue) {
        self.event_request = None;
        self.size_waits.clear();
        proto.forget_admin_commands();
        let controller = &self.controller;
        if self.service.controllers.end(controller, reason.to_owned(), Stop::LoggedOut)
            && !controller.path.is_discovery()
        {
            info!(host = controller.path.host, controller = controller.id, reason, "NVMe controller ended");
        }
        controller.quiesced().await;
    }

    /// Continues with a new instance of the controller, so that no later ping vouches for a write from before the reset.
    async fn restart(&mut self) {
        let path = &self.controller.path;
        if self.tracked_login.is_none() && !path.is_discovery() {
            self.tracked_login = Some(track_login(&self.service, path).await);
        }
        self.controller = self.service.controllers.restart(&self.controller);
        self.features = Features::new(self.features.keep_alive_ms, self.service.limits.io_queues);
        self.closes_at = None;
    }
}
