//! Simulates a write that arrives after its connection was silent (decision 9). This module models the host, the
//! network, and the daemon's rule for such writes in `lusd_iscsi_tcp::connection::keepalive`.
//!
//! The simulated host behaves as badly as possible: it abandons a write without an abort, keeps the connection, and may
//! still answer pings on it.

use std::time::Duration;

use lusd_block::service::STALL_BOUND;
use tokio::sync::oneshot;
use tokio::time::{Instant, sleep, timeout};

use crate::rules::Rule;
use crate::sim::{Case, Sim};
use crate::target::{Connection, Message, Op};

/// A host's answer to the ping and the R2T that follow a silence.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Reply {
    /// The host sends no PDU, although its TCP stack acknowledges the daemon's.
    Nothing,
    Ping,
    DataOut,
}

/// The reason why a host sent nothing for a while, as far as the daemon can tell.
#[derive(Clone, Copy, Debug)]
enum Cause {
    /// The host's TCP did not respond.
    Outage,
    /// TCP responded, but the host is known to answer pings between commands.
    EventDrivenHost,
    Pause,
}

/// A period without input from a host: its cause, and the channels for asking the host to confirm its next write.
pub(crate) struct Silence {
    cause: Cause,
    challenge: oneshot::Sender<()>,
    reply: oneshot::Receiver<Reply>,
}

impl Silence {
    /// Delays a write until the host confirms that it still wants it. Returns the last time at which the host was known
    /// to be waiting for the write, or `None` if the write must get BUSY.
    pub(crate) async fn confirm(self, sim: &Sim) -> Option<Instant> {
        let is_held = match self.cause {
            Cause::Outage => sim.is_disabled(Rule::OutageRefused),
            Cause::EventDrivenHost => sim.is_disabled(Rule::EventDrivenRefused),
            Cause::Pause => true,
        };
        if !is_held {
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

/// Sends a write that ends a host's silence, with random network delays. If the daemon asks, the host confirms the
/// write only within `time_limit`.
pub(crate) fn send(sim: &Sim, connection: &Connection, command: (u64, usize, Op), time_limit: Duration) {
    let (cause, delay, reply_delay) = match sim.index(5) {
        // A network outage delays the write by 3 to 7 s, and the host's confirmation by up to 2.9 s.
        0 => (Cause::Outage, sim.ms(3000..=7000), sim.ms(0..=2900)),
        // The network drops only large segments, so the write arrives after the host has given up on it.
        1 => (Cause::Pause, time_limit + sim.ms(0..=3000), sim.ms(0..=2)),
        // The network passes TCP acknowledgements but delays all data. Only an event-driven host is simulated here,
        // because for other hosts this case is a known limitation (decision 9).
        2 => (Cause::EventDrivenHost, sim.ms(3000..=7000), sim.ms(0..=2900)),
        // The write arrives at once, but the host takes up to 8 s to reply to the daemon's R2T.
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
