//! A host without multipath, such as QEMU, that reaches its LU through one floating portal.
//!
//! When its connection is reset, it logs in again and repeats its outstanding write at once, often under a new ISID. It
//! then writes newer data to the same block, so that the oracle detects a late first copy.

use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use tokio::time::{Instant, sleep, timeout};

use super::{Host, PATH_TIMEOUT};
use crate::daemon::Daemon;
use crate::portals::Portal;
use crate::reservations::NexusId;
use crate::sim::{Case, lock};
use crate::target::{Answer, Connection, Message, Op};

/// The values of [`NexusId::path`] that stand for the host's ISIDs. Each one is a separate I_T nexus with its own
/// registration. Multipath hosts use the lower values.
pub(super) const ISIDS: Range<usize> = 16..32;
/// How long a daemon delays the TCP reset of a connection at a floating portal.
const RESET_DELAY: Duration = Duration::from_millis(300);
/// How long a daemon keeps a connection that its host has dropped without the daemon's knowledge.
const ABANDONED_TIMEOUT: Duration = Duration::from_secs(10);
/// Delay before a failed login is retried. Real initiators wait much longer.
const LOGIN_RETRY: Duration = Duration::from_millis(50);

/// The state of a single-path host.
pub(super) struct SinglePath {
    pub(super) portal: Arc<Portal>,
    /// The connection, and the daemon at its other end.
    pub(super) connection: Option<(Connection, Arc<Daemon>)>,
}

impl SinglePath {
    /// Sends a command and waits for its answer. Without an answer the connection is dropped.
    pub(super) async fn send_command(
        &mut self,
        tag: u64,
        lu: usize,
        op: Op,
        time_limit: Duration,
    ) -> Option<Answer> {
        let (mut connection, daemon) = self.connection.take()?;
        let exchange = async {
            sleep(Duration::from_millis(1)).await;
            // Deliver the command only when the connected daemon has the portal's address, as TCP retransmission would.
            self.portal.wait_for(|at| Arc::ptr_eq(at, &daemon)).await;
            let _ = connection.commands.try_send(Message::Command { tag, lu, op });
            match connection.answers.recv().await {
                Some((_, Answer::Reset)) | None => {}
                Some((_, answer)) => return Some(answer),
            }
            // The daemon sends the reset only after it has closed the session.
            while !connection.session.is_closed() && !daemon.process.is_dead() {
                sleep(Duration::from_millis(20)).await;
            }
            sleep(RESET_DELAY).await;
            None
        };
        let answer = tokio::select! {
            biased;
            _ = self.portal.wait_for(|at| !Arc::ptr_eq(at, &daemon)) => {
                // The portal has moved, so the host sees a reset. Keep the connection open for a while, so that the
                // portal's old holder can still read the commands that it has received.
                tokio::spawn(async move {
                    sleep(ABANDONED_TIMEOUT).await;
                    drop(connection);
                });
                return None;
            }
            answer = timeout(time_limit, exchange) => answer.ok().flatten(),
        };
        let Some(answer) = answer else {
            daemon.oracle.abandon(lu, op);
            return None;
        };
        if answer != Answer::NotReady {
            *lock(&self.portal.last_used) = Instant::now();
        }
        self.connection = Some((connection, daemon));
        Some(answer)
    }
}

impl Host {
    /// Logs in through the floating portal, unless the host is connected. Returns the path, which stands for the ISID.
    pub(super) async fn connect_to_portal(&mut self) -> usize {
        let (sim, single) = (&self.world.sim, self.single_path.as_mut().expect("a single-path host"));
        if single.connection.is_none() && sim.chance(600) {
            self.path = if ISIDS.contains(&(self.path + 1)) { self.path + 1 } else { ISIDS.start };
        }
        while single.connection.is_none() {
            let daemon = single.portal.wait_for(|_| true).await;
            let login = async {
                sleep(sim.ms(2..=6)).await;
                daemon.process.wait_until_running().await;
                let port = daemon.service.view().port_at(single.portal.socket())?;
                daemon.login(NexusId { host: self.index, path: self.path }, Some(port)).await
            };
            let connection = tokio::select! {
                biased;
                _ = single.portal.wait_for(|at| !Arc::ptr_eq(at, &daemon)) => continue,
                connection = timeout(PATH_TIMEOUT, login) => connection.ok().flatten(),
            };
            match connection {
                Some(connection) => single.connection = Some((connection, daemon)),
                None => sleep(LOGIN_RETRY).await,
            }
        }
        self.path
    }

    /// Repeats the last write, which got no answer, until it gets one. Then writes newer data to the same block.
    pub(super) async fn repeat_write(&mut self, block: usize, time_limit: Duration) {
        loop {
            let path = self.connect_to_portal().await;
            let (world, lu, number) = (self.world.clone(), self.lu, self.number);
            world.sim.note(|| format!("host of lu{lu} repeats {number} on path {path}"));
            world.sim.count(Case::WriteRepeated);
            world.oracle.repeats(lu, block, number);
            if self.write(path, block, time_limit).await.is_some() {
                self.number += 1;
                if self.write(path, block, time_limit).await.is_some() {
                    return;
                }
            }
        }
    }
}
