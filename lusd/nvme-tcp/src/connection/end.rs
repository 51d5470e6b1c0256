//! Connection teardown. The end of one queue ends its controller, and no socket closes before the writes of all its
//! queues are orphans. The exception is an idle I/O queue that its host closes, since no command can follow its FIN.

use std::io;
use std::time::Duration;

use lusd_block::shard::balance::ShardClaim;
use lusd_common::clock;
use lusd_common::log::REPEATING;
use lusd_nvme::{CloseReason, Connect};
use lusd_tasks::registry::Stop;
use lusd_tasks::task_set::{Disconnect, Event};
use socket2::SockRef;
use tokio::time::timeout;
use tracing::{debug, info, warn};

use super::{Accepted, Connection, Role};
use crate::controller::Controller;

/// How long a graceful close waits for commands in flight. The host's further commands wait meanwhile.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(1);
/// Timeout for sending the last output, and for the host to close its side.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(1);

/// Why a connection ended.
#[derive(Debug, thiserror::Error)]
pub(crate) enum End {
    #[error("closed by the host")]
    Eof,
    #[error("{0}")]
    Io(#[from] io::Error),
    #[error("{0}")]
    Protocol(CloseReason),
    #[error("closed by the administrator or daemon shutdown")]
    CloseRequested,
    #[error("the host no longer has access")]
    NoAccess,
    #[error("the host was refused")]
    Refused,
    #[error("its controller has ended")]
    WithController,
    #[error("too many pending logins; evicted as the oldest")]
    Evicted,
    #[error("moved to shard {}", .0.shard)]
    MoveToShard(ShardClaim, Box<Connect>),
    /// The connection is closed with a TCP reset, and pending output is dropped.
    #[error("reset: {0}")]
    Reset(&'static str),
}

impl From<Disconnect> for End {
    fn from(disconnect: Disconnect) -> Self {
        match disconnect {
            Disconnect::NoAccess => Self::NoAccess,
            Disconnect::Lost => Self::Reset("a logical unit was lost with commands in flight"),
        }
    }
}

impl End {
    /// Returns the request for the controller's other queues.
    fn stop(&self) -> Stop {
        match self {
            Self::CloseRequested | Self::NoAccess => Stop::Close,
            Self::Reset(_) | Self::Evicted => Stop::Reset,
            _ => Stop::LoggedOut,
        }
    }

    fn is_by_host(&self) -> bool {
        matches!(self, Self::Eof | Self::Io(_))
    }
}

impl Connection {
    pub(super) async fn end(mut self, end: End) {
        if end.is_by_host() {
            self.report_missing_key();
        }
        let login = self.login.take();
        let is_member = matches!(self.role, Role::Admin(_) | Role::Io(_));
        let controller = login.as_ref().map(|login| &*login.controller);
        let controller = controller.filter(|controller| is_member && !controller.path.is_discovery());
        match (controller, &end) {
            (Some(controller), _) => match &mut self.role {
                Role::Io(io) if matches!(end, End::Eof) && io.is_idle(&self.proto) => io.leave().await,
                _ => self.end_controller(controller, &end).await,
            },
            (None, End::Protocol(_) | End::Reset(_)) => {
                warn!(name: REPEATING, reason = %end, "connection ended")
            }
            (None, _) => debug!(reason = %end, "connection ended"),
        }
        if end.stop() == Stop::Reset {
            // A zero linger time makes `close` send a TCP reset.
            let _ = self.stream.tcp().map(|socket| SockRef::from(socket).set_linger(Some(Duration::ZERO)));
        } else if !end.is_by_host() && !matches!(end, End::MoveToShard(..)) {
            let _ = timeout(CLOSE_TIMEOUT, self.close_gracefully()).await;
        }
        let Self { service, mut stream, mut proto, handle, role, .. } = self;
        let tls = stream.replace_tls(None);
        if let (End::Reset(_), Some(silenced)) = (&end, handle.silenced()) {
            lusd_tcp::silence::hold(stream, silenced);
            proto.close();
        } else if let (End::MoveToShard(place, connect), Ok(stream)) = (end, stream.into_std()) {
            // The other shard counts the pending login again.
            service.tasks.sessions.end_login(&handle);
            let shard = place.shard;
            let moved =
                Accepted { service: service.clone(), stream, moved: Some((proto, connect, place)), tls };
            service.tasks.block.send_to_shard(shard, Box::new(moved));
        } else {
            proto.close();
        }
        drop(role);
        service.tasks.sessions.socket_closed();
        service.tasks.sessions.unregister(&handle, controller.map(Controller::nexus).as_ref());
        if let Some(login) = login.filter(|login| login.queue_id == 0) {
            service.controllers.remove(&login.controller);
        }
    }

    async fn end_controller(&mut self, controller: &Controller, end: &End) {
        if let Role::Admin(admin) = &self.role
            && controller.path.authorize(&self.service.tasks.view()).is_err()
        {
            self.service.grace_periods.begin(&controller.path, admin.namespace_lus(), clock::now());
        }
        if self.service.controllers.end(controller, end.to_string(), end.stop()) {
            let (host, id) = (&controller.path.host, controller.id);
            match end {
                End::Eof | End::CloseRequested | End::NoAccess => {
                    info!(host, controller = id, reason = %end, "NVMe controller ended")
                }
                _ => warn!(host, controller = id, reason = %end, "NVMe controller ended"),
            }
            // A host that disconnects closes its I/O queues first, and still needs the admin queue for the shutdown.
            if !end.is_by_host() {
                controller.admin.request_stop(end.stop());
            }
        }
        if end.stop() == Stop::Close {
            let _ = timeout(DRAIN_TIMEOUT, self.drain()).await;
        }
        if let Role::Io(io) = &mut self.role {
            io.quiesce().await;
        }
        controller.quiesced().await;
    }

    /// Waits for the commands in flight, and sends their responses.
    async fn drain(&mut self) {
        while let Role::Io(io) = &mut self.role
            && io.handle(Event::Closing, &mut self.proto, clock::now()).is_ok()
        {
            if !io.tasks.is_executing() || self.write().is_err() || self.handle.stop() == Stop::Reset {
                return;
            }
            self.handle.notify.notified().await;
        }
    }

    /// Sends the remaining output, and discards input until the host closes. Closing a socket with unread data sends a
    /// TCP reset, which could make the host lose a termination request.
    async fn close_gracefully(&mut self) -> Result<(), End> {
        while self.proto.output_len() > 0 {
            self.stream.writable().await?;
            self.write()?;
        }
        self.stream.shutdown_write()?;
        let Some(socket) = self.stream.tcp() else { return Ok(()) };
        let mut sink = vec![0; 16 << 10];
        loop {
            socket.readable().await?;
            match socket.try_read(&mut sink) {
                Ok(0) => return Ok(()),
                Err(error) if error.kind() != io::ErrorKind::WouldBlock => return Err(error.into()),
                _ => tokio::task::yield_now().await,
            }
        }
    }
}
