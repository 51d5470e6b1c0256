//! Keepalive (NOP-In) timers, and detection of stale commands that arrive after a receive gap.
//!
//! ```text
//!   host:    write ──╳ (cut off)       times out after 5 s, writes newer data on another path
//!   here:    ──── gap, longer than the stall bound ────┤ old write │ ... │ reply to the probe  │ new write
//!                                                      probe ─►  late: BUSY                     executed
//! ```
//!
//! If the silence was a [pause](super::pause) of the host rather than an outage, a write is not refused. It is executed
//! once the host has answered an R2T for it.

use std::time::{Duration, Instant};

use lusd_common::clock;
use lusd_iscsi::{Serial, TmfFunction, TmfRequest};
use lusd_tasks::task_set::{Event, Tasks};
use lusd_tcp::rx_age::Silence;
use lusd_tcp::socket::SocketSet;
use tracing::debug;

use super::end::End;
use super::pause::WATCH_INTERVAL;
use super::{Connection, TICK};

/// Extra time allowed for a NOP-In ping's round trip when the next ping is scheduled. Without this slack, every reply
/// would force the timer to be rescheduled.
const PING_REPLY_SLACK: Duration = Duration::from_millis(50);

/// A NOP-In ping sent when input resumes after a silence longer than the stall bound (the maximum age of a write).
/// Until the initiator answers, input is treated as possibly timed out by the initiator.
pub(super) struct Probe {
    sent: Instant,
    /// StatSN of the first status sent after this NOP-In. A PDU that acknowledges that status was sent after the
    /// silence on the connection ended, so it is not stale.
    stat_sn: Serial,
    /// Time at which the initiator's TCP stack was seen to have acknowledged the ping.
    acknowledged: Option<Instant>,
}

impl Connection {
    /// Runs expired timers.
    pub(super) fn poll_timers(&mut self) -> Result<(), End> {
        let now = clock::now();
        if self.may_pause() {
            self.watch_network(now);
        } else {
            self.stop_watching();
            if self.proto.needs_liveness_check(now) && self.has_acknowledged_all() {
                self.proto.confirm_alive();
            }
        }
        if self.has_held_tasks {
            self.expire_held_tasks(now)?;
        }
        self.proto.handle_timeout(now);
        Ok(())
    }

    /// Refuses the commands that the host has not confirmed within the stall bound.
    #[cold]
    fn expire_held_tasks(&mut self, now: Instant) -> Result<(), End> {
        let Some(since) = now.checked_sub(self.service.block().stall_bound) else { return Ok(()) };
        self.dispatch(Event::ExpireHeld { unconfirmed: self.proto.unconfirmed(since) }, now)?;
        self.has_held_tasks = self.probe.is_some() || !self.proto.unconfirmed(now).is_empty();
        Ok(())
    }

    /// Returns when to poll the timers next, given the time of the last poll. A busy connection polls every `TICK`. An
    /// idle one sleeps until its next keepalive is due; configuration changes wake it explicitly.
    pub(super) fn next_timer_poll(&self, last_poll: Instant) -> Instant {
        let soon = last_poll + TICK;
        match self.proto.next_timeout() {
            Some(at) if self.is_idle() => {
                let at = if self.watch.is_active {
                    at.min(last_poll + WATCH_INTERVAL)
                } else {
                    at + self.keepalive_delay(last_poll)
                };
                soon.max(self.shard.front_end::<SocketSet>().align_wakeup(at))
            }
            _ => soon,
        }
    }

    /// Returns true if the connection is waiting only for the host or for an explicit wakeup, and so needs no polling.
    fn is_idle(&self) -> bool {
        self.tasks.as_ref().is_some_and(|tasks| tasks.is_idle(&self.proto))
            && !self.has_output()
            && !self.proto.is_waiting()
            && self.probe.is_none()
            && !self.logout_asked
            // No wakeup is sent when memory becomes available, so a closed command window needs polling.
            && !self.window_closed
    }

    /// Returns the extra delay before the next NOP-In to an idle initiator. The delay is minimal if the initiator is
    /// unresponsive, is a peer daemon, or has a session that allows several connections.
    fn keepalive_delay(&self, last_poll: Instant) -> Duration {
        let limits = &self.service.limits;
        let idle = last_poll.saturating_duration_since(self.socket.arrivals.borrow().last_heard());
        let shares = self.tasks.as_ref().is_some_and(Tasks::shares_session);
        if idle > self.shard.service.stall_bound || shares || self.via.is_some() {
            PING_REPLY_SLACK
        } else {
            limits.idle_ping_delay.max(PING_REPLY_SLACK)
        }
    }

    pub(super) fn has_acknowledged_all(&self) -> bool {
        !self.has_output() && self.socket.stream.has_acknowledged_all()
    }

    /// Sends a probe (NOP-In) because input has resumed after a long silence. The new input, any commands that it
    /// completes and all later input count as late (possibly timed out by the initiator) until the initiator answers
    /// this probe. Replies to earlier pings prove nothing, since the network may have failed again.
    ///
    /// # Errors
    /// Resets the connection if its session has other connections, because late commands would block the commands on
    /// those connections.
    #[cold]
    pub(super) fn begin_probe(&mut self, silence: Silence) -> Result<(), End> {
        let now = clock::now();
        let is_pause = self.has_paused(now);
        self.stop_watching();
        let Some(tasks) = &self.tasks else {
            // No SCSI commands are executed before login or in a discovery session, so no probe is needed.
            self.socket.arrivals.borrow_mut().clear_gap(now);
            return Ok(());
        };
        let has_others = tasks.membership().is_some_and(|membership| !membership.others(None).is_empty());
        // After a short silence a probe only helps: a confirmed command has the whole stall bound ahead of it.
        if silence == Silence::Short && (has_others || !is_pause) {
            return Ok(());
        }
        if has_others {
            return Err(End::Reset(
                "the initiator was unresponsive for too long and may have timed out the commands now arriving",
            ));
        }
        if silence == Silence::Gap {
            self.dispatch(Event::ReceiveGap, now)?;
        }
        self.proto.probe();
        self.proto.require_confirmation(is_pause);
        self.has_held_tasks |= is_pause;
        self.probe = Some(Probe { sent: now, stat_sn: self.proto.next_stat_sn(), acknowledged: None });
        debug!(is_pause, "input resumed after a silence; writes are held after a pause, else refused");
        Ok(())
    }

    /// Ends the outstanding probe (the NOP-In sent after a long silence) if the initiator has answered. Called before
    /// each protocol event, to decide whether the event's PDU was sent after the probe.
    #[cold]
    pub(super) fn check_probe(&mut self, now: Instant) -> Result<(), End> {
        let is_answered = !self.proto.is_probing() || self.is_answered_by_tcp(now);
        if let Some(probe) = self.probe.take_if(|_| is_answered) {
            self.socket.arrivals.borrow_mut().clear_gap(probe.sent);
            self.watch.last_outage = None;
            self.proto.require_confirmation(false);
            self.dispatch(Event::HostAnswered, now)?;
        }
        Ok(())
    }

    /// Returns true if the task management function would abort other hosts' tasks and may be stale, because it arrived
    /// after a long silence and before the initiator answered a ping.
    pub(super) fn is_stale_tmf(&self, request: &TmfRequest) -> bool {
        use TmfFunction::{ClearTaskSet, LogicalUnitReset, TargetColdReset, TargetWarmReset};
        let ends_others =
            matches!(request.function, ClearTaskSet | LogicalUnitReset | TargetWarmReset | TargetColdReset);
        ends_others && self.socket.arrivals.borrow().is_in_gap()
    }

    /// Decides from TCP ACKs whether the probe (NOP-In) counts as answered, for initiators that have never answered a
    /// ping. A TCP ACK shows that the ping arrived, but older input may still be in transit. The initiator must
    /// therefore also acknowledge a later StatSN, or the stall bound (the maximum age of a write) must have passed
    /// since the ACK.
    fn is_answered_by_tcp(&mut self, now: Instant) -> bool {
        if self.proto.answers_pings() {
            return false;
        }
        let is_acknowledged = self.has_acknowledged_all();
        let Some(probe) = &mut self.probe else { return false };
        if is_acknowledged && probe.acknowledged.is_none() {
            probe.acknowledged = Some(now);
        }
        let Some(acknowledged) = probe.acknowledged else { return false };
        self.proto.is_acknowledged(probe.stat_sn.next())
            || now.saturating_duration_since(acknowledged) > self.service.block().stall_bound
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
    async fn connection_polls_its_timers_less_often_only_when_logged_in_with_no_ping_outstanding() {
        let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).await.unwrap();
        let _host = TcpStream::connect(listener.local_addr().unwrap()).await.unwrap();
        let (stream, peer) = listener.accept().await.unwrap();
        let block = BlockService::without_front_end(1);
        let tasks = TaskService::new(block.clone(), Arc::default(), Default::default(), open_peer_session);
        let service = IscsiService::new(tasks.clone(), Default::default());
        let shard = Shard::new(0, block, CompletionQueue::new().unwrap());
        let mut connection = Connection::new(shard, service, Stream::Tcp(stream), peer.ip(), None, None);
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
        connection.probe = Some(Probe { sent: now, stat_sn: Serial(0), acknowledged: None });
        assert!(!sleeps(&connection), "a ping is outstanding");
    }
}
