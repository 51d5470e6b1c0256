//! An admin queue: properties, features, the keep-alive timer, events and pings. Admin commands are answered from the
//! view, and are never forwarded.

mod discovery;
mod lifecycle;
mod namespaces;
mod pages;

use std::sync::Arc;
use std::sync::atomic::Ordering::SeqCst;
use std::time::{Duration, Instant};

use lus_map::{Code, HealthSubject, LuId};
use lusd_common::clock;
use lusd_nvme::reservation::Notifications;
use lusd_nvme::{Features, Notice, Properties, Queue, Request, Status, feature};
use lusd_tasks::login_tracker::TrackedLogin;
use lusd_tasks::registry::Stop;
use tracing::warn;

use self::discovery::DiscoveryLog;
use self::namespaces::{Namespaces, PathState};
use self::pages::SizeWait;
use crate::connection::End;
use crate::controller::{AbortRequest, Controller};
use crate::service::NvmeService;

/// Added to the keep-alive timeout, for hosts that send Keep Alive only once per timeout.
const KEEP_ALIVE_GRACE: Duration = Duration::from_secs(1);
/// A host sets a shorter timeout to leave a dead daemon sooner. Enforcing it would only punish a busy host.
const KEEP_ALIVE_MIN: Duration = Duration::from_secs(5);
/// The lifetime of a discovery controller without keep-alive.
const DISCOVERY_TIMEOUT: Duration = Duration::from_secs(120);
/// Interval of the checks that a Keep Alive triggers, for an I/O controller without keep-alive.
const CHECK_INTERVAL: Duration = Duration::from_secs(3);
/// How long the admin queue outlives its controller, so that the host can complete a shutdown or a reset.
const SHUTDOWN_LINGER: Duration = Duration::from_secs(5);
/// How long a stopping daemon reports its paths as inaccessible before it closes them.
const LEAVE_NOTICE: Duration = Duration::from_millis(1500);
/// The shorter time that remains once the host has read that state.
const LEAVE_AFTER_READ: Duration = Duration::from_millis(200);
/// Interval at which an Identify that waits for an image's size is polled.
const SIZE_POLL_INTERVAL: Duration = Duration::from_millis(5);
/// How long the health check for a host that ignores pings outlasts the evidence.
const NO_EVENTS_EXPIRY: Duration = Duration::from_secs(60);
/// The result of an Abort that has not aborted its command.
const NOT_ABORTED: u64 = 1;

/// The answer to an admin command that has not failed.
enum Reply {
    Value(u64),
    Data(Vec<u8>),
    /// The command stays outstanding.
    Later,
}

/// The authenticated admin queue of an I/O controller or a discovery controller.
pub(crate) struct AdminQueue {
    service: Arc<NvmeService>,
    controller: Arc<Controller>,
    properties: Properties,
    features: Features,
    /// Empty for a discovery controller.
    namespaces: Namespaces,
    /// Empty for an I/O controller.
    discovery: DiscoveryLog,
    /// The generation of the view that was loaded last.
    generation: Option<u64>,
    /// The outstanding Asynchronous Event Request.
    event_request: Option<u16>,
    size_waits: Vec<SizeWait>,
    tracked_login: Option<TrackedLogin>,
    closes_at: Option<Instant>,
}

impl AdminQueue {
    pub(crate) fn new(
        service: Arc<NvmeService>,
        controller: Arc<Controller>,
        keep_alive_ms: u32,
        tracked_login: Option<TrackedLogin>,
    ) -> Self {
        controller.keep_alive(clock::now());
        Self {
            properties: Properties::new(&service.limits.protocol),
            features: Features::new(keep_alive_ms, service.limits.io_queues),
            namespaces: Namespaces::default(),
            discovery: DiscoveryLog::default(),
            generation: None,
            event_request: None,
            size_waits: Vec::new(),
            closes_at: None,
            tracked_login,
            service,
            controller,
        }
    }

    pub(crate) fn controller(&self) -> &Arc<Controller> {
        &self.controller
    }

    /// True for an I/O controller whose host has disabled keep-alive. TCP's probes then detect a dead host.
    fn lacks_keep_alive(&self) -> bool {
        self.features.keep_alive_ms == 0 && !self.controller.path.is_discovery()
    }

    fn keep_alive(&mut self, now: Instant) {
        self.controller.keep_alive(now);
        self.check_pings();
        if let Some(router) = self.service.tasks.peer_router() {
            self.namespaces.check_partitions(&*router, now);
        }
    }

    fn keep_alive_deadline(&self) -> Instant {
        let timeout = match self.features.keep_alive_ms {
            0 if self.lacks_keep_alive() => CHECK_INTERVAL,
            0 => DISCOVERY_TIMEOUT,
            ms => Duration::from_millis(ms.into()).max(KEEP_ALIVE_MIN) + KEEP_ALIVE_GRACE,
        };
        self.controller.kept_alive() + timeout
    }

    pub(crate) fn next_wakeup(&self, now: Instant) -> Instant {
        let deadline = self.closes_at.unwrap_or_else(|| self.keep_alive_deadline());
        let deadline = self.discovery.next_expiry().map_or(deadline, |expiry| expiry.min(deadline));
        if self.size_waits.is_empty() { deadline } else { deadline.min(now + SIZE_POLL_INTERVAL) }
    }

    /// Returns the ID and the LU of each active namespace.
    pub(crate) fn namespace_lus(&self) -> Vec<(u32, LuId)> {
        let ids = self.controller.bound_namespaces().into_iter();
        ids.filter_map(|nsid| Some((nsid, self.namespaces.get(nsid)?.unit.id))).collect()
    }

    fn close_by(&mut self, time: Instant) {
        self.closes_at = Some(self.closes_at.map_or(time, |earlier| earlier.min(time)));
    }

    /// Follows changes of the view and of the controller.
    pub(crate) fn begin_round(&mut self, now: Instant) -> Result<(), End> {
        if self.controller.end_reason().is_some() {
            self.close_by(now + SHUTDOWN_LINGER);
        }
        let state = if self.controller.admin.stop() == Stop::Logout {
            self.close_by(now + LEAVE_NOTICE);
            PathState::Leaving
        } else if self.controller.is_preferred.load(SeqCst) {
            PathState::Preferred
        } else {
            PathState::Spare
        };
        let generation = self.service.tasks.block.generation();
        let loaded = self.generation.replace(generation);
        if !self.controller.path.is_discovery() {
            self.namespaces.set_path_state(state);
            if loaded != Some(generation) {
                self.namespaces
                    .load(&self.service.tasks.view(), &self.controller)
                    .map_err(|_| End::NoAccess)?;
            }
        } else if loaded != Some(generation) || self.discovery.next_expiry().is_some_and(|time| now >= time) {
            self.discovery.load(generation, &self.controller.path, &self.service, now);
        }
        if loaded.is_none() {
            self.namespaces.forget_changes();
            self.discovery.needs_notice = false;
        }
        Ok(())
    }

    /// Checks the timers and completes outstanding commands, after all input has been read.
    pub(crate) fn finish_round(&mut self, proto: &mut Queue, now: Instant) -> Result<(), End> {
        match self.closes_at {
            Some(time) if now >= time => return Err(End::CloseRequested),
            None if now >= self.keep_alive_deadline() => {
                if !self.lacks_keep_alive() {
                    return Err(End::Reset("the keep-alive timer expired"));
                }
                self.keep_alive(now);
            }
            _ => {}
        }
        // A reset or a shutdown has dropped the outstanding commands.
        if !self.properties.is_ready() {
            return Ok(());
        }
        for (cid, aborted) in self.controller.take_finished_aborts() {
            proto.complete(cid, Ok(if aborted { 0 } else { NOT_ABORTED }));
        }
        self.complete_size_waits(proto, now);
        if let Some(cid) = self.event_request
            && self.controller.end_reason().is_none()
            && let Some(event) = self.take_event()
        {
            // Every event is a ping, which the host's next Asynchronous Event Request answers.
            self.event_request = None;
            self.controller.writes.ping_sent();
            proto.complete(cid, Ok(event));
        }
        Ok(())
    }

    /// Returns the result for an Asynchronous Event Request, if an event is due.
    fn take_event(&mut self) -> Option<u64> {
        let has_reservation_notice = self.controller.reservation_notices.lock().take_event();
        if has_reservation_notice {
            Some(Notifications::EVENT)
        } else {
            self.take_notice().map(Notice::result)
        }
    }

    fn take_notice(&mut self) -> Option<Notice> {
        let pending = [
            (Notice::AnaChange, &mut self.namespaces.needs_ana_notice),
            (Notice::NamespaceChanged, &mut self.namespaces.needs_notice),
            (Notice::DiscoveryChanged, &mut self.discovery.needs_notice),
        ];
        for (notice, is_pending) in pending {
            if self.features.allows(notice) && std::mem::take(is_pending) {
                return Some(notice);
            }
        }
        // A ping ignores the host's event mask only if the host could not write otherwise.
        self.controller
            .writes
            .wants_ping(self.features.allows(Notice::AnaChange))
            .then_some(Notice::AnaChange)
    }

    pub(crate) async fn execute(
        &mut self,
        cid: u16,
        request: Request,
        proto: &mut Queue,
        now: Instant,
    ) -> Result<(), End> {
        let reply = match request {
            Request::PropertyGet { offset, wide } => self.properties.get(offset, wide).map(Reply::Value),
            Request::PropertySet { offset, value } => self.set_property(offset, value, proto).await,
            // A host that is disconnecting sends no Keep Alive, so this one has missed the controller's end.
            Request::KeepAlive if self.controller.end_reason().is_some() => return Err(End::WithController),
            _ if !self.properties.is_ready() => Err(Status::COMMAND_SEQUENCE_ERROR),
            Request::KeepAlive => {
                self.keep_alive(now);
                Ok(Reply::Value(0))
            }
            Request::AsyncEvent if self.event_request.is_some() => Err(Status::ASYNC_EVENT_LIMIT),
            Request::AsyncEvent => {
                self.event_request = Some(cid);
                self.controller.writes.ping_answered();
                Ok(Reply::Later)
            }
            Request::Identify { cns, nsid, csi, .. } => self.identify(cid, cns, nsid, csi, now),
            Request::GetLogPage(request) => {
                // Anyone can pipeline requests for a discovery log of megabytes, which must not stall the shard.
                tokio::task::yield_now().await;
                if request.id == Notice::AnaChange.log_id() && self.namespaces.is_leaving() {
                    self.close_by(now + LEAVE_AFTER_READ);
                }
                self.log_page(&request).map(Reply::Data)
            }
            Request::GetFeatures { id: feature::HOST_ID, .. } => {
                Ok(Reply::Data(self.controller.path.host_id.into()))
            }
            Request::GetFeatures { id: Notifications::MASK_FEATURE, select: 0, nsid, .. } => {
                self.reservation_mask(nsid, None)
            }
            Request::SetFeatures { id: Notifications::MASK_FEATURE, save: false, nsid, value } => {
                self.reservation_mask(nsid, Some(value))
            }
            Request::GetFeatures { id: feature::RESERVATION_PERSISTENCE, nsid, .. }
            | Request::SetFeatures { id: feature::RESERVATION_PERSISTENCE, nsid, .. }
                if nsid != u32::MAX && self.namespaces.get(nsid).is_none() =>
            {
                Err(Status::INVALID_FIELD)
            }
            Request::GetFeatures { id: feature::HOST_BEHAVIOR, select: select @ 0..=2, .. } => {
                Ok(Reply::Data(self.features.host_behavior(select)))
            }
            Request::SetHostBehavior { save, data } => {
                self.features.set_host_behavior(save, &data).map(Reply::Value)
            }
            Request::GetFeatures { id, select, .. } => self.features.get(id, select).map(Reply::Value),
            Request::SetFeatures { id, save, value, .. } => self.set_feature(id, save, value, now),
            Request::Abort { queue_id, cid: aborted } => {
                let is_passed =
                    self.controller.request_abort(AbortRequest { admin_cid: cid, queue_id, cid: aborted });
                Ok(if is_passed { Reply::Later } else { Reply::Value(NOT_ABORTED) })
            }
            Request::AuthenticationSend { .. } | Request::AuthenticationReceive { .. } => {
                Err(Status::INVALID_OPCODE)
            }
        };
        match reply {
            Ok(Reply::Value(value)) => proto.complete(cid, Ok(value)),
            Ok(Reply::Data(data)) => proto.complete_with_data(cid, data),
            Ok(Reply::Later) => {}
            Err(status) => proto.complete(cid, Err(status)),
        }
        Ok(())
    }

    /// Reads or sets a namespace's Reservation Notification Mask. Setting also works for all namespaces at once.
    fn reservation_mask(&self, nsid: u32, new: Option<u32>) -> Result<Reply, Status> {
        if self.namespaces.get(nsid).is_none() && (nsid != u32::MAX || new.is_none()) {
            return Err(Status::INVALID_FIELD);
        }
        let mut notices = self.controller.reservation_notices.lock();
        if let Some(mask) = new {
            notices.set_mask(nsid, mask);
        }
        Ok(Reply::Value(notices.mask(nsid).into()))
    }

    fn set_feature(&mut self, id: u8, save: bool, value: u32, now: Instant) -> Result<Reply, Status> {
        match id {
            feature::KEEP_ALIVE_TIMER if value == 0 => return Err(Status::INVALID_FIELD),
            feature::KEEP_ALIVE_TIMER => self.controller.keep_alive(now),
            feature::NUMBER_OF_QUEUES if self.controller.queue_count() > 0 => {
                return Err(Status::COMMAND_SEQUENCE_ERROR);
            }
            _ => {}
        }
        let result = self.features.set(id, save, value)?;
        self.controller.apply_features(&self.features);
        Ok(Reply::Value(result))
    }

    /// Reports a host that sends Keep Alive but does not answer pings, so that its writes fail.
    fn check_pings(&self) {
        let (block, path) = (&self.service.tasks.block, &self.controller.path);
        let about = || HealthSubject::Host {
            initiator: path.host.clone(),
            target: Some(path.subsystem.clone()),
            key: path.portal.to_string(),
        };
        if self.controller.writes.unanswered_for().is_none_or(|time| time <= block.stall_bound) {
            block.health_checks.clear(Code::NvmeHostNoEvents, &about());
            return;
        }
        let text = format!(
            "{} sends no Asynchronous Event Request to {}, so its writes are refused",
            path.host, path.subsystem
        );
        if block.health_checks.raise_for(NO_EVENTS_EXPIRY, Code::NvmeHostNoEvents, about(), &text) {
            warn!("{text}");
        }
    }
}
