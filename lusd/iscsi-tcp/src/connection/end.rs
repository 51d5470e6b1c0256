//! Connection teardown: graceful close, TCP reset or a move to another shard.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use lusd_block::stale::limits::INITIATOR_TIMEOUT_MIN;
use lusd_common::clock;
use lusd_iscsi::{AsyncEvent, CloseReason};
use lusd_tasks::registry::{ConnectionHandle, Stop};
use lusd_tasks::task_set::{Disconnect, Event, Tasks};
use socket2::SockRef;

use super::Connection;

/// Timeout for flushing queued output during a graceful close.
const FLUSH_TIMEOUT: Duration = Duration::from_secs(5);

/// How long to wait for the peer to close its side after we have shut down ours.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(1);

/// Delay before the TCP reset of a connection at a floating portal. The portal may be moving, and a host that was reset
/// at once would reconnect before the next holder has the address. That holder resets the connection when it is ready.
const FLOATING_RESET_DELAY: Duration = Duration::from_millis(300);

/// The reason for the reset of a connection that takes no output.
pub(super) const SEND_TIMEOUT: &str = "send timed out: the peer is not reading responses";

/// Why a connection ended.
#[derive(Debug, thiserror::Error)]
pub(super) enum End {
    #[error("closed by the peer")]
    Eof,
    #[error("{0}")]
    Io(#[from] io::Error),
    #[error("{0:?}")]
    Protocol(CloseReason),
    #[error("closed by the administrator, a target cold reset or daemon shutdown")]
    CloseRequested,
    #[error("logged out by another connection of its session")]
    LoggedOut,
    /// The connection was evicted because too many logins are pending. Closed with a TCP reset, so that the socket does
    /// not linger.
    #[error("too many pending logins; evicted as the oldest")]
    Evicted,
    /// The connection continues on the given shard.
    #[error("moved to its session's shard {0}")]
    MoveToShard(usize),
    /// Outstanding commands must not get a response. Closed with a TCP reset rather than a FIN, so that the initiator
    /// does not see a clean shutdown.
    #[error("reset: {0}")]
    Reset(&'static str),
}

impl From<Disconnect> for End {
    fn from(over: Disconnect) -> Self {
        match over {
            Disconnect::NoAccess => Self::CloseRequested,
            Disconnect::Lost => Self::Reset("a logical unit was lost with commands in flight"),
        }
    }
}

impl End {
    /// Returns true if the connection has been silent for a while, as opposed to being closed or reset by the host.
    fn is_timeout(&self) -> bool {
        match self {
            Self::Protocol(reason) => matches!(reason, CloseReason::NopTimeout | CloseReason::DataOutTimeout),
            Self::Io(error) => {
                matches!(error.kind(), io::ErrorKind::TimedOut | io::ErrorKind::HostUnreachable)
            }
            Self::Reset(reason) => *reason == SEND_TIMEOUT,
            _ => false,
        }
    }
}

impl Connection {
    /// Asks the session's other connections, or only connection `cid`, to close. Returns their handles.
    ///
    /// # Errors
    /// Fails if another connection has already logged this one out. If two connections log each other out, only the
    /// first succeeds.
    pub(super) fn close_others(&self, cid: Option<u16>) -> Result<Vec<Arc<ConnectionHandle>>, End> {
        if self.handle.stop() == Stop::LoggedOut {
            return Err(End::LoggedOut);
        }
        let membership = self.tasks.as_ref().and_then(Tasks::membership);
        let others = membership.map(|membership| membership.others(cid)).unwrap_or_default();
        for other in &others {
            other.request_stop(Stop::LoggedOut);
        }
        Ok(others)
    }

    /// Aborts the connection's commands: local in-flight operations are left to finish in the background, without a
    /// response, and forwarded commands are awaited until the peer daemon has completed or aborted them. Must finish
    /// before the host can see the connection close.
    pub(super) async fn abort_tasks(&mut self) {
        if let Some(tasks) = &mut self.tasks {
            tasks.orphan_all(&self.shard, &self.inbox);
            tasks.cancel_forwarded().await;
        }
    }

    /// Flushes queued output, with a timeout.
    pub(super) async fn flush(&mut self) {
        let flushed = tokio::time::timeout(FLUSH_TIMEOUT, async {
            while self.has_output() {
                if self.write().is_err() || (self.has_output() && self.stream.writable().await.is_err()) {
                    return;
                }
            }
        });
        let _ = flushed.await;
    }

    /// Returns true if the initiator has neither closed the connection nor been idle long enough to have timed it out.
    fn is_in_use(&self) -> bool {
        clock::since(self.proto.last_received()) < INITIATOR_TIMEOUT_MIN && self.stream.is_established()
    }

    /// Tears down the connection and removes it from its session.
    pub(super) async fn end(mut self, end: &End) {
        if let (End::Reset(_), Some(nexus)) = (end, &self.nexus)
            && self.is_in_use()
        {
            self.service.tasks.sessions.note_reset_in_use(&self.handle, nexus);
        }
        if let Some(membership) = self.tasks.as_ref().and_then(Tasks::membership).filter(|_| end.is_timeout())
        {
            membership.session.note_timeout(self.address.to_canonical(), clock::now());
        }
        if matches!(end, End::CloseRequested | End::LoggedOut) {
            self.finish_gracefully(end).await;
        }
        self.abort_tasks().await;
        if let (End::Reset(_) | End::Evicted, Some(socket)) = (end, self.stream.tcp()) {
            // A zero linger time makes `close` send a TCP reset.
            let _ = SockRef::from(socket).set_linger(Some(Duration::ZERO));
        }
        self.inbox.close();
        self.proto.close();
        self.end_history(end);
        // If the host's port has moved, its own session has ended too, and with it any RESERVE reservation.
        let has_moved = self.port.is_some_and(|port| self.service.tasks.sessions.ports.is_superseded(port));
        let is_cut_off = self.via.is_some()
            && !has_moved
            && !matches!(end, End::Protocol(CloseReason::Logout) | End::LoggedOut | End::CloseRequested);
        if let Some(tasks) = &mut self.tasks {
            if is_cut_off {
                tasks.mark_peer_disconnected();
            }
            tasks.record_sent(&self.service.tasks, 0, 0);
            tasks.close();
        }
        if !matches!(end, End::Reset(_) | End::Evicted | End::Eof | End::Io(_)) {
            self.close_gracefully().await;
        }
        self.kept = None;
        if let (End::Reset(_), Some(silenced)) = (end, self.handle.silenced()) {
            lusd_tcp::silence::hold(self.stream, silenced);
        } else if matches!(end, End::Reset(_)) && self.is_floating() && self.via.is_none() {
            let socket = self.stream;
            tokio::task::spawn_local(async move {
                tokio::time::sleep(FLOATING_RESET_DELAY).await;
                drop(socket);
            });
        } else {
            drop(self.stream);
        }
        if let Some(membership) = self.tasks.as_ref().and_then(Tasks::membership) {
            // Wake the session's other connections: in CmdSN order, they may be waiting for a command that this
            // connection never delivered.
            membership.wake_others();
        }
        self.service.tasks.sessions.socket_closed();
        // A logout that the daemon requested is not voluntary: the host will reconnect and still has its LUNs cached.
        let voluntary =
            !self.logout_asked && matches!(end, End::Protocol(CloseReason::Logout) | End::LoggedOut);
        if let Some(visit) = self.tracked_login.take().filter(|_| voluntary) {
            visit.log_out();
        }
        if let Some(membership) = self.tasks.as_ref().and_then(Tasks::membership) {
            Self::leave_session(&self.shard, membership);
        }
        self.service.tasks.sessions.unregister(&self.handle, self.nexus.as_ref());
    }

    /// Shuts down the write side and discards remaining input. Closing a socket with unread data sends a TCP reset,
    /// which could make the peer lose the last responses.
    async fn close_gracefully(&mut self) {
        let drained = async {
            let stream = &self.stream;
            stream.shutdown_write()?;
            let mut sink = [0; 16 << 10];
            loop {
                stream.readable().await?;
                match stream.try_read_buf(&mut &mut sink[..]) {
                    Ok(0) => return io::Result::Ok(()),
                    // Yield, so that a peer that keeps sending cannot starve the shard.
                    Ok(_) => tokio::task::yield_now().await,
                    Err(err) if err.kind() == io::ErrorKind::WouldBlock => {}
                    Err(err) => return Err(err),
                }
            }
        };
        let _ = tokio::time::timeout(DRAIN_TIMEOUT, drained).await;
    }

    /// Waits for in-flight commands and sends their responses.
    async fn drain(&mut self) {
        while self.dispatch(Event::Closing, clock::now()).is_ok() && self.write().is_ok() {
            let is_at_work = self.tasks.as_ref().is_some_and(Tasks::is_executing);
            // Stop early if a new login reinstates the session.
            if !is_at_work || self.handle.stop() == Stop::Reset {
                return;
            }
            self.notify.notified().await;
        }
    }

    /// Finishes a graceful close. If the target initiated the close, first completes in-flight commands and announces
    /// the session drop (RFC 7143 11.9.1), so that the initiator need not wait for a timeout.
    async fn finish_gracefully(&mut self, end: &End) {
        let is_asked = matches!(end, End::CloseRequested);
        if is_asked {
            let _ = tokio::time::timeout(FLUSH_TIMEOUT, self.drain()).await;
        }
        self.abort_tasks().await;
        if is_asked {
            self.proto.send_async(AsyncEvent::SessionDrop);
        }
        self.flush().await;
    }
}
