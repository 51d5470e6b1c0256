//! Simulates a write that arrives after its host has sent nothing for several seconds (decision 9). This module models
//! the host, the network, and the daemon's rule for such writes in `lusd_iscsi_tcp::connection::keepalive`.
//!
//! The simulated host behaves as badly as possible: it abandons a write without an abort, keeps the connection, and may
//! still answer pings on it.

use std::time::Duration;

use lusd_block::lu::Unit;
use lusd_block::service::STALL_BOUND;
use tokio::sync::oneshot;
use tokio::time::{Instant, sleep, timeout};

use crate::rules::Rule;
use crate::sim::{Case, Sim, lock};
use crate::target::{Connection, Message, Op, Session};

/// A host's answer to the ping and the R2T that follow a silence.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Reply {
    /// The host sends no PDU, although its TCP stack acknowledges the daemon's.
    Nothing,
    Ping,
    DataOut,
}

/// The daemon's diagnosis of why it received no PDU from a host for several seconds.
#[derive(Clone, Copy, Debug)]
enum Cause {
    /// The host's TCP did not respond, or the host normally answers pings while idle.
    Outage,
    Pause,
}

/// A period in which a daemon received nothing from a host. Holds the cause, and the channels through which the daemon
/// asks the host to confirm the write that ended the period.
pub(crate) struct Silence {
    cause: Cause,
    challenge: oneshot::Sender<()>,
    reply: oneshot::Receiver<Reply>,
}

impl Silence {
    /// Decides whether the write that ended this silence may execute. If the host merely paused, asks it to confirm the
    /// write, and returns the time of that request once it does. Returns `None` if the write must get BUSY.
    pub(crate) async fn confirm(self, sim: &Sim) -> Option<Instant> {
        if !matches!(self.cause, Cause::Pause) {
            return None;
        }
        let asked = Instant::now();
        self.challenge.send(()).ok()?;
        let is_confirmed = match timeout(STALL_BOUND, self.reply).await.ok()?.ok()? {
            Reply::Nothing => sim.is_disabled(Rule::TcpAckIsNoProof),
            Reply::Ping => sim.is_disabled(Rule::PingIsNoProof),
            Reply::DataOut => true,
        };
        sim.count(if is_confirmed { Case::WriteConfirmed } else { Case::WriteUnconfirmed });
        (is_confirmed && asked.elapsed() <= STALL_BOUND).then_some(asked)
    }
}

impl Session {
    /// Enters a write into the LU's write history. Returns true if the write is a confirmed one that must get BUSY.
    pub(crate) fn record_write(&self, unit: &Unit, sent_at: Instant, is_confirmed: bool) -> bool {
        let (history, now, mut writes) = (&unit.write_history, Instant::now().into_std(), lock(&self.writes));
        let own =
            writes.entry(unit.id).or_insert_with(|| history.register(&self.nexus_id.host.to_string(), now));
        own.record(now);
        is_confirmed && history.is_overtaken(own, sent_at.into_std())
    }
}

/// Sends a write that ends a host's silence, with random network delays. If the daemon asks, the host confirms the
/// write only within `time_limit`.
pub(crate) fn send(sim: &Sim, connection: &Connection, command: (u64, usize, Op), time_limit: Duration) {
    let (cause, delay, reply_delay) = match sim.index(5) {
        // A network outage delays the write by 3 to 7 s, and the host's confirmation by up to 2.9 s.
        0 => (Cause::Outage, sim.ms(3000..=7000), sim.ms(0..=2900)),
        // The write arrives after the host has given up on it, but the daemon sees no outage. This models a network
        // that drops only large segments.
        1 => (Cause::Pause, time_limit + sim.ms(0..=3000), sim.ms(0..=2)),
        // The network passes TCP acknowledgements but delays all data. The host may confirm just before its timeout.
        2 => (Cause::Pause, sim.ms(3000..=7000), sim.ms(0..=2900)),
        // The write arrives at once, but the host's reply to the daemon's R2T is delayed by up to 8 s.
        3 => (Cause::Pause, Duration::ZERO, sim.ms(0..=8000)),
        _ => (Cause::Pause, Duration::ZERO, sim.ms(0..=2)),
    };
    let after_timeout = if sim.chance(500) { Reply::Ping } else { Reply::Nothing };
    let (commands, end) = (connection.commands.clone(), Instant::now() + time_limit);
    let ((challenge, challenged), (replies, reply)) = (oneshot::channel(), oneshot::channel());
    tokio::spawn(async move {
        sleep(delay).await;
        let _ = commands.try_send(Message::AfterSilence(command, Silence { cause, challenge, reply }));
        if challenged.await.is_ok() {
            let reply = if Instant::now() < end { Reply::DataOut } else { after_timeout };
            sleep(reply_delay).await;
            let _ = replies.send(reply);
            // Keep the connection open while the daemon acts on the reply.
            sleep(STALL_BOUND).await;
        }
    });
}
