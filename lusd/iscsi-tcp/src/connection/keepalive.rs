//! Keepalive (NOP-In) timers.
//!
//! Firmware and synchronous programs read their socket only during a command, and leave pings unanswered. A host therefore
//! keeps an idle connection for as long as its TCP responds. Safety does not depend on the length of a silence.

use std::time::{Duration, Instant};

use lus_map::{Code, HealthSubject};
use lusd_common::clock;
use lusd_tasks::task_set::Tasks;

use super::{Connection, TICK};
use crate::shard_state::ShardState;

/// Extra time allowed for a NOP-In ping's round trip when the next ping is scheduled. Without this slack, every reply
/// would force the timer to be rescheduled.
const PING_REPLY_SLACK: Duration = Duration::from_millis(50);
/// How long health reports a connection that has timed out beside others of its session.
const FAILED_CONNECTION_EXPIRY: Duration = Duration::from_secs(600);

impl Connection {
    /// Runs expired timers.
    pub(super) fn poll_timers(&mut self) {
        let now = clock::now();
        if self.via.is_none()
            && self.proto.is_ping_overdue(now)
            && !self.has_output()
            && self.stream.has_acknowledged_all()
        {
            self.proto.extend_ping(now);
        }
        self.proto.handle_timeout(now);
        self.report_failed_sibling();
    }

    /// Raises a health check if another connection of the session has timed out, and the host still uses this one.
    fn report_failed_sibling(&self) {
        let Some((tasks, nexus)) = self.tasks.as_ref().zip(self.nexus.as_ref()) else { return };
        let heard = self.proto.last_received();
        let Some(address) = tasks.membership().and_then(|it| it.session.take_timeout(heard)) else { return };
        let (host, target) = (&nexus.initiator, nexus.target.as_deref().unwrap_or_default());
        let about = HealthSubject::Host {
            initiator: host.clone(),
            target: nexus.target.clone(),
            key: address.to_string(),
        };
        let text = format!(
            "the connection of {host} from {address} to {target} timed out, and delayed the other connections of its session"
        );
        self.shard.service.health_checks.raise_for(
            FAILED_CONNECTION_EXPIRY,
            Code::HostConnection,
            about,
            text,
        );
    }

    /// Returns when to poll the timers next, given the time of the last poll. A busy connection polls every `TICK`. An
    /// idle one sleeps until its next keepalive is due; configuration changes wake it explicitly.
    pub(super) fn next_timer_poll(&self, last_poll: Instant) -> Instant {
        let soon = last_poll + TICK;
        match self.proto.next_timeout() {
            Some(at) if self.is_idle() => {
                let at = at + self.keepalive_delay(last_poll);
                soon.max(self.shard.front_end::<ShardState>().align_wakeup(at))
            }
            _ => soon,
        }
    }

    /// Returns true if the connection is waiting only for the host or for an explicit wakeup, and so needs no polling.
    fn is_idle(&self) -> bool {
        self.tasks.as_ref().is_some_and(|tasks| tasks.is_idle(&self.proto))
            && !self.has_output()
            && !self.proto.is_waiting()
            && !self.logout_asked
            // No wakeup is sent when memory becomes available, so a closed command window needs polling.
            && !self.window_closed
    }

    /// Returns the extra delay before the next NOP-In to an idle initiator. The delay is minimal if the initiator is
    /// unresponsive, is a peer daemon, or has a session that allows several connections.
    fn keepalive_delay(&self, last_poll: Instant) -> Duration {
        let limits = &self.service.limits;
        let idle = last_poll.saturating_duration_since(self.proto.last_received());
        let shares = self.tasks.as_ref().is_some_and(Tasks::shares_session);
        if idle > self.shard.service.stall_bound || shares || self.via.is_some() {
            PING_REPLY_SLACK
        } else {
            limits.idle_ping_delay.max(PING_REPLY_SLACK)
        }
    }
}

#[cfg(test)]
mod tests {
    use lusd_tasks::registry::PortEpoch;
    use std::net::Ipv4Addr;
    use std::sync::Arc;

    use lusd_block::service::BlockService;
    use lusd_block::shard::Shard;
    use lusd_completion::CompletionQueue;
    use lusd_scsi::{InitiatorPort, TaskManagementFunctions};
    use lusd_tasks::service::TaskService;
    use lusd_tasks::task_set::{ConnectionInfo, Tasks};
    use lusd_tcp::stream::Stream;
    use tokio::net::{TcpListener, TcpStream};

    use super::*;
    use crate::service::{IscsiService, open_peer_session};

    #[tokio::test]
    async fn connection_polls_its_timers_less_often_only_when_logged_in_and_idle() {
        let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).await.unwrap();
        let _host = TcpStream::connect(listener.local_addr().unwrap()).await.unwrap();
        let (stream, peer) = listener.accept().await.unwrap();
        let block = BlockService::without_front_end(1);
        let tasks = TaskService::new(block.clone(), Arc::default(), Default::default(), open_peer_session);
        let service = IscsiService::new(tasks.clone(), Default::default());
        let shard = Shard::new(0, block, CompletionQueue::new().unwrap());
        let mut connection =
            Connection::new(shard, service, Stream::Tcp(stream, None), peer.ip(), None, None);
        let now = Instant::now();
        let sleeps = |connection: &Connection| connection.next_timer_poll(now) > now + TICK;
        assert!(!sleeps(&connection), "a login is in progress");
        let info = ConnectionInfo {
            port: PortEpoch { tag: 1, epoch: Default::default(), is_floating: false },
            initiator: InitiatorPort { name: "iqn.a:host".to_owned(), isid: [0; 6] },
            target: "iqn.a:disks".to_owned(),
            task_management: TaskManagementFunctions::RFC_7143,
            membership: None,
            via: None,
            local_address: None,
            source_address: None,
        };
        connection.tasks = Some(Tasks::new(&tasks, info));
        assert!(sleeps(&connection));
        connection.logout_asked = true;
        assert!(!sleeps(&connection), "a logout is expected");
    }
}
