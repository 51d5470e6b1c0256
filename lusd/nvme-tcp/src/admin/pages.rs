//! Identify and Get Log Page.

use std::time::{Duration, Instant};

use lus_map::nvme::NAMESPACES_MAX;
use lusd_nvme::identify::{self, cns};
use lusd_nvme::log::{self, LogRequest};
use lusd_nvme::reservation::Notifications;
use lusd_nvme::{NSID_MAX, Queue, Status};

use super::namespaces::UNREADY_GROUP;
use super::{AdminQueue, Reply};

/// Hosts get its first 8 bytes, which are `1.0.0-rc` for each candidate of that release.
const FIRMWARE: &str = env!("CARGO_PKG_VERSION");
/// The serial number and model of a discovery controller.
const DISCOVERY_IDENTITY: (&str, &str) = ("discovery", "LUS");
/// How long Identify waits for an image's size to be read again, before it returns the last known size.
const SIZE_REFRESH_TIMEOUT: Duration = Duration::from_secs(2);
/// The bit of the ANA log's specific field that omits the namespaces (RGO).
const RETURN_GROUPS_ONLY: u8 = 1;

/// An Identify that waits for an image's size: for the first reading, or at a forwarder for a `refresh`, so that all paths
/// report the same size after a resize.
pub(super) struct SizeWait {
    cid: u16,
    nsid: u32,
    refresh: Option<u64>,
    deadline: Instant,
}

impl AdminQueue {
    pub(super) fn identify(
        &mut self,
        cid: u16,
        cns: u8,
        nsid: u32,
        csi: u8,
        now: Instant,
    ) -> Result<Reply, Status> {
        let data = match cns {
            cns::CONTROLLER => self.identify_controller()?,
            _ if self.controller.path.is_discovery() => return Err(Status::INVALID_FIELD),
            cns::NAMESPACE | cns::DESCRIPTORS | cns::COMMAND_SET_NAMESPACE
                if !(1..=NSID_MAX).contains(&nsid) =>
            {
                return Err(Status::INVALID_NAMESPACE);
            }
            cns::NAMESPACE => {
                let refresh = self.namespaces.get(nsid).and_then(|it| it.unit.request_size_refresh(now));
                let wait = match self.namespaces.first_size_deadline(nsid) {
                    Some(deadline) => Some(SizeWait { cid, nsid, refresh: None, deadline }),
                    None => {
                        refresh.map(|_| SizeWait { cid, nsid, refresh, deadline: now + SIZE_REFRESH_TIMEOUT })
                    }
                };
                if let Some(wait) = wait {
                    self.size_waits.push(wait);
                    return Ok(Reply::Later);
                }
                self.namespaces.identify(nsid)?
            }
            cns::DESCRIPTORS => self.namespaces.descriptors(nsid)?,
            cns::ACTIVE_NAMESPACES if nsid >= u32::MAX - 1 => return Err(Status::INVALID_NAMESPACE),
            cns::ACTIVE_NAMESPACES => {
                if nsid == 0 {
                    self.namespaces.begin_scan(&self.service.tasks.view(), &self.controller);
                }
                self.namespaces.list(nsid, &self.controller)
            }
            cns::COMMAND_SET_NAMESPACE if csi == 0 => Vec::new(),
            cns::COMMAND_SET_CONTROLLER if csi == 0 => {
                identify::command_set_controller(self.namespaces.describe_all())
            }
            _ => return Err(Status::INVALID_FIELD),
        };
        Ok(Reply::Data(data))
    }

    fn has_copy(&self) -> bool {
        self.controller
            .path
            .authorize(&self.service.tasks.view())
            .is_ok_and(|(_, subsystem)| subsystem.has_copy)
    }

    fn identify_controller(&self) -> Result<Vec<u8>, Status> {
        let (view, path) = (self.service.tasks.view(), &self.controller.path);
        let (serial, model) = if path.is_discovery() {
            DISCOVERY_IDENTITY
        } else {
            let (_, subsystem) = path.authorize(&view).map_err(|_| Status::INTERNAL)?;
            (subsystem.serial.as_str(), subsystem.model.as_str())
        };
        let controller = identify::Controller {
            id: self.controller.id,
            subsystem: &path.subsystem,
            serial,
            model,
            firmware: FIRMWARE,
            ana_groups: UNREADY_GROUP.into(),
            namespaces_max: NAMESPACES_MAX,
            has_copy: self.has_copy(),
        };
        Ok(controller.encode(&self.service.limits.protocol))
    }

    pub(super) fn complete_size_waits(&mut self, proto: &mut Queue, now: Instant) {
        for wait in std::mem::take(&mut self.size_waits) {
            let has_size = match wait.refresh {
                Some(refresh) => {
                    self.namespaces.get(wait.nsid).is_none_or(|it| it.unit.is_size_refreshed(refresh))
                }
                None => self.namespaces.first_size_deadline(wait.nsid).is_none(),
            };
            if has_size || now >= wait.deadline {
                match self.namespaces.identify(wait.nsid) {
                    Ok(data) => proto.complete_with_data(wait.cid, data),
                    Err(status) => proto.complete(wait.cid, Err(status)),
                }
            } else {
                self.size_waits.push(wait);
            }
        }
    }

    pub(super) fn log_page(&mut self, request: &LogRequest) -> Result<Vec<u8>, Status> {
        let is_discovery = self.controller.path.is_discovery();
        let page = match request.id {
            log::id::DISCOVERY if is_discovery => self.discovery.encode(self.controller.path.portal),
            _ if is_discovery => return Err(Status::INVALID_LOG_PAGE),
            Notifications::LOG => self.controller.reservation_notices.lock().read(request.retain_event),
            log::id::ERROR => log::error(),
            log::id::SMART => log::smart(),
            log::id::FIRMWARE => log::firmware(FIRMWARE),
            log::id::EFFECTS => log::effects(self.has_copy()),
            log::id::ANA => self.namespaces.ana_log(request.specific & RETURN_GROUPS_ONLY != 0),
            log::id::CHANGED_NAMESPACES => self.namespaces.changed_log(
                request.retain_event,
                &self.service.tasks.view(),
                &self.controller,
            ),
            _ => return Err(Status::INVALID_LOG_PAGE),
        };
        request.window(page)
    }
}
