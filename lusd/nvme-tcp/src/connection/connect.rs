//! Connect and authentication. A queue affects its controller, and other controllers, only once it is authenticated.

use std::hash::{BuildHasher, BuildHasherDefault, DefaultHasher};
use std::sync::Arc;
use std::time::Duration;

use lusd_common::clock;
use lusd_nvme::Connect;
use lusd_tasks::login_tracker::TrackedLogin;
use lusd_tasks::registry::{ConnectionId, Stop};
use tracing::{info, warn};

use super::{Connection, End, Role};
use crate::access::{Path, Refusal};
use crate::admin::AdminQueue;
use crate::authentication::{Completion, QueueAuthentication};
use crate::controller::Controller;
use crate::io_queue::IoQueue;
use crate::service::NvmeService;

/// How long a refused connection stays open. If it closed at once, Linux could report that instead of the cause.
const REFUSED_LINGER: Duration = Duration::from_secs(2);
/// How long a Connect waits for the end of the queue that has its ID. It can overtake that queue's FIN.
const QUEUE_CLOSE_TIMEOUT: Duration = Duration::from_secs(1);

/// The result of an accepted Connect.
pub(super) struct Login {
    path: Path,
    pub(super) queue_id: u16,
    keep_alive_ms: u32,
    pub(super) controller: Arc<Controller>,
    pub(super) authentication: QueueAuthentication,
}

impl Connection {
    pub(super) async fn connect(&mut self, connect: Box<Connect>) -> Result<(), End> {
        if !matches!(self.role, Role::Connecting { .. }) {
            return Err(End::Refused);
        }
        // Only a socket can move to another shard.
        if connect.queue_id != 0 && self.place.is_none() && self.stream.tcp().is_some() {
            let place = self.service.io_queues.claim();
            if place.shard != self.shard.index {
                return Err(End::MoveToShard(place, connect));
            }
            self.place = Some(place);
        }
        let path = Path {
            host: connect.host.clone(),
            host_id: connect.host_id,
            address: self.address,
            subsystem: connect.subsystem.clone(),
            portal: self.portal,
            is_encrypted: self.stream.tls_identity().is_some(),
        };
        if let Err(refusal) = self.admit(&path, &connect).await {
            path.report(&refusal, &self.service);
            self.proto.reject_connect(self.service.grace_periods.error(&path, &refusal, clock::now()));
            self.role = Role::Refused { until: clock::now() + REFUSED_LINGER };
        }
        self.begin_role()
    }

    async fn admit(&mut self, path: &Path, connect: &Connect) -> Result<(), Refusal> {
        let (service, view) = (&self.service, self.service.tasks.view());
        let Connect { queue_id, keep_alive_ms, .. } = *connect;
        if service.tasks.block.is_isolated() {
            return Err(Refusal::Unavailable);
        }
        self.check_tls_identity(path)?;
        if !path.is_discovery() {
            let (target, _) = path.authorize(&view)?;
            if queue_id == 0 && target.withholds(&path.host) {
                return Err(Refusal::Unavailable);
            }
            service.grace_periods.try_end(path, target, clock::now())?;
        }
        let authentication = QueueAuthentication::begin(
            &service.authenticator,
            &path.subsystem,
            &path.host,
            path.address,
            clock::now(),
        )
        .map_err(|_| Refusal::RateLimited)?;
        let controller = match queue_id {
            0 => service.controllers.create(path, &self.handle, &view)?,
            _ => service.controllers.find(path, connect.controller_id).ok_or(Refusal::NoController)?,
        };
        let (id, is_authenticated) = (controller.id, authentication.is_authenticated());
        let login = self.login.insert(Box::new(Login {
            path: path.clone(),
            queue_id,
            keep_alive_ms,
            controller,
            authentication,
        }));
        if !path.is_discovery()
            && service.tasks.sessions.is_full(&login.controller.nexus(), service.limits.sessions)
        {
            return Err(Refusal::Sessions(service.limits.sessions));
        }
        if is_authenticated {
            self.role = self.establish().await?;
        }
        self.proto.accept_connect(id, !is_authenticated);
        Ok(())
    }

    /// Reports a host that leaves when asked to authenticate, as Linux does if it has no key.
    pub(super) fn report_missing_key(&self) {
        if let (Role::Connecting { .. }, Some(login)) = (&self.role, &self.login) {
            let cause = "the host left without authenticating: connect with --dhchap-secret".to_owned();
            login.path.report(&Refusal::Authentication(cause), &self.service);
        }
    }

    /// Completes an authentication command, and acts on the verdict if it was the last.
    pub(super) async fn authenticate(&mut self, completion: Completion) -> Result<(), End> {
        let Completion { cid, result, verdict } = completion;
        match result {
            Ok(data) if !data.is_empty() => self.proto.complete_with_data(cid, data),
            other => self.proto.complete(cid, other.map(|_| 0)),
        }
        if let (Some(Ok(())), Some(login)) = (&verdict, &self.login) {
            self.handle.keys.lock().auth = login.authentication.key();
        }
        let is_connecting = matches!(self.role, Role::Connecting { .. });
        let role = match verdict {
            Some(Ok(())) if is_connecting => self.establish().await,
            Some(Err(cause)) => Err(Refusal::Authentication(cause)),
            _ => return Ok(()),
        };
        if let (Err(refusal), Some(login)) = (&role, &self.login) {
            login.path.report(refusal, &self.service);
        }
        self.role = match role {
            Ok(role) => role,
            Err(Refusal::Authentication(_)) if is_connecting => {
                Role::Refused { until: clock::now() + REFUSED_LINGER }
            }
            Err(_) => return Err(End::Refused),
        };
        Ok(())
    }

    /// Loads the view for a new role, before the commands that follow Connect in the same round.
    fn begin_role(&mut self) -> Result<(), End> {
        match &mut self.role {
            Role::Io(io) => Ok(io.begin_round(&mut self.proto, clock::now())?),
            Role::Admin(admin) => admin.begin_round(clock::now()),
            Role::Connecting { .. } | Role::Refused { .. } => Ok(()),
        }
    }

    /// Adds an authenticated queue to its controller and to the session registry, and returns its role.
    async fn establish(&self) -> Result<Role, Refusal> {
        let Login { path, queue_id, keep_alive_ms, controller, .. } =
            self.login.as_deref().ok_or(Refusal::NoController)?;
        let (service, sessions) = (&self.service, &self.service.tasks.sessions);
        let admin = |tracked| {
            Role::Admin(Box::new(AdminQueue::new(
                service.clone(),
                controller.clone(),
                *keep_alive_ms,
                tracked,
            )))
        };
        if path.is_discovery() {
            // A discovery controller counts as a pending login until it closes.
            return Ok(admin(None));
        }
        let check_keys = || {
            if sessions.is_login_outdated(&controller.nexus(), &self.handle) {
                warn!(host = path.host, "NVMe connection ended: {}", Refusal::KeyChanged);
                self.handle.request_stop(Stop::Reset);
            }
        };
        let seat =
            |session_id| ConnectionId { session_id, connection_id: *queue_id, shard: self.shard.index };
        if *queue_id != 0 {
            let session_id = *controller.session_id.get().ok_or(Refusal::NoController)?;
            if let Some(earlier) = controller.queue(*queue_id) {
                let _ = tokio::time::timeout(QUEUE_CLOSE_TIMEOUT, earlier.gone()).await;
            }
            controller.add_queue(*queue_id, &self.handle)?;
            if let Some(socket) = self.stream.tcp() {
                lusd_tcp::send_limit::lift(socket);
            }
            sessions.end_login(&self.handle);
            // The session is missing only if the controller has just ended, which stops this queue too.
            let _ = sessions.join(&controller.nexus(), &self.handle, seat(session_id));
            check_keys();
            let io = IoQueue::new(
                *queue_id,
                path,
                controller.clone(),
                &self.handle,
                self.shard.clone(),
                service.tasks.clone(),
            );
            return Ok(Role::Io(Box::new(io)));
        }
        let session_id = sessions.next_session_id();
        service.controllers.establish(controller, session_id)?;
        sessions.end_login(&self.handle);
        sessions.start_session(controller.nexus(), &self.handle, seat(session_id));
        check_keys();
        service.login_failures.forget(path.attempt(), clock::now());
        info!(
            host = path.host,
            subsystem = path.subsystem,
            controller = controller.id,
            tsih = session_id,
            keep_alive_ms,
            "NVMe controller created"
        );
        Ok(admin(Some(track_login(service, path).await)))
    }
}

/// Records the host in RADOS before it can see any namespace, so that the IDs that it caches are not reused.
pub(crate) async fn track_login(service: &NvmeService, path: &Path) -> TrackedLogin {
    // A reconnect gets a new controller ID, so the path identifies the lost session that it replaces.
    let [session @ .., _, _] = BuildHasherDefault::<DefaultHasher>::new().hash_one(path).to_le_bytes();
    let tracked = service.tasks.login_tracker.enter(&path.subsystem, &path.host, session);
    if !tracked.wait_recorded().await {
        warn!(
            host = path.host,
            "the host's login is not recorded in RADOS yet; namespace IDs are not reused until it is"
        );
    }
    tracked
}
