//! A simulated host. It sends one command at a time, usually on the optimized path, and writes increasing numbers to
//! its own blocks. It occasionally reads or changes the reservations, and usually registers after a conflict.

mod single_path;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use lusd_scsi::AccessState;
use tokio::time::{Instant, sleep, timeout, timeout_at};

use self::single_path::SinglePath;
use crate::portals::Portal;
use crate::reservations::{NexusId, Out};
use crate::target::{Answer, Connection, Message, Op};
use crate::world::{Node, World};

/// Timeout for a login or an access state query.
const PATH_TIMEOUT: Duration = Duration::from_secs(2);
/// Hosts stop sending random reservation changes once this many went unanswered, because each of those multiplies the
/// orderings that the oracle must check.
const UNANSWERED_MAX: usize = 4;
/// The reservation changes to choose from. Duplicates add weight.
const CHANGES: [Out; 10] = [
    Out::Register,
    Out::Register,
    Out::Register,
    Out::Reserve,
    Out::Reserve,
    Out::Preempt,
    Out::PreemptAndAbort,
    Out::Release,
    Out::Unregister,
    Out::Clear,
];

struct Host {
    world: Arc<World>,
    lu: usize,
    index: usize,
    blocks: Vec<usize>,
    connections: BTreeMap<usize, Connection>,
    number: u64,
    tag: u64,
    path: usize,
    /// True if the last command on the current path was executed, so the host can keep using that path.
    path_works: bool,
    /// True if the last write got RESERVATION CONFLICT.
    had_conflict: bool,
    /// Set if the host uses a floating portal instead of `connections`.
    single_path: Option<SinglePath>,
}

/// Runs host number `index`, which sends random commands for `blocks` of `lu` forever. If `portal` is given, the host
/// connects only through that floating portal.
pub(crate) async fn run(
    world: Arc<World>,
    lu: usize,
    index: usize,
    blocks: Vec<usize>,
    portal: Option<Arc<Portal>>,
) {
    let (connections, path_works, had_conflict) = (BTreeMap::new(), false, false);
    let single_path = portal.map(|portal| SinglePath { portal, connection: None });
    let path = if single_path.is_some() { single_path::ISIDS.start } else { 0 };
    let mut host = Host {
        world,
        lu,
        index,
        blocks,
        connections,
        number: 0,
        tag: 0,
        path,
        path_works,
        had_conflict,
        single_path,
    };
    loop {
        sleep(host.world.sim.ms(10..=300)).await;
        match host.find_path().await {
            Some(path) => host.run_one_command(path).await,
            None => sleep(host.world.sim.ms(50..=300)).await,
        }
    }
}

impl Host {
    /// Selects a path, usually one whose daemon owns the LU.
    async fn find_path(&mut self) -> Option<usize> {
        if self.single_path.is_some() {
            return Some(self.connect_to_portal().await);
        }
        if self.path_works && self.connections.contains_key(&self.path) && !self.world.sim.chance(100) {
            return Some(self.path);
        }
        let nodes = self.world.nodes();
        for turn in 0..nodes.len() {
            let at = (self.path + turn) % nodes.len();
            if !self.connections.contains_key(&at) {
                match timeout(PATH_TIMEOUT, login(&nodes[at], &self.world, self.index)).await {
                    Ok(Some(connection)) => drop(self.connections.insert(at, connection)),
                    Ok(None) | Err(_) => continue,
                }
            }
            let answer = self.send_command(at, Op::Access, PATH_TIMEOUT).await;
            // Sometimes use a non-optimized path, to exercise forwarding.
            let use_any_path = answer.is_some() && self.world.sim.chance(200);
            if use_any_path || answer == Some(Answer::Access(AccessState::Serving)) {
                self.path = at;
                return Some(at);
            }
        }
        None
    }

    /// Sends a command and waits for its answer; without one the connection is closed.
    async fn send_command(&mut self, path: usize, op: Op, time_limit: Duration) -> Option<Answer> {
        self.tag += 1;
        let (tag, lu) = (self.tag, self.lu);
        if let Some(single_path) = &mut self.single_path {
            return single_path.send_command(tag, lu, op, time_limit).await;
        }
        let end = Instant::now() + time_limit;
        sleep(Duration::from_millis(1)).await;
        let connection = self.connections.get_mut(&path)?;
        let sent = connection.commands.try_send(Message::Command { tag, lu, op });
        let mut answer = None;
        while sent.is_ok() {
            match timeout_at(end, connection.answers.recv()).await {
                Ok(Some((_, Answer::Reset))) | Ok(None) => break,
                Ok(Some((of, found))) if of == tag => {
                    answer = Some(found);
                    break;
                }
                Ok(Some(_)) => {}
                Err(_) => break,
            }
        }
        if answer.is_none()
            && let Some(connection) = self.connections.remove(&path)
        {
            self.world.oracle.abandon(lu, op);
            // The close arrives after all commands that were already sent.
            let _ = connection.commands.try_send(Message::Close);
        }
        answer
    }

    /// Like [`Self::send_command`], but also records the command in the oracle's reservation history.
    async fn send_recorded(&mut self, path: usize, op: Op, time_limit: Duration) -> Option<Answer> {
        let nexus_id = NexusId { host: self.index, path };
        self.world.oracle.sent(self.lu, nexus_id, op);
        let answer = self.send_command(path, op, time_limit).await;
        self.world.oracle.answered(self.lu, nexus_id, op, answer);
        answer
    }

    /// Randomly decides whether the next command is a reservation command, and returns it.
    fn next_reservation_command(&mut self) -> Option<Op> {
        let World { sim, oracle, .. } = &*self.world;
        if std::mem::take(&mut self.had_conflict) && sim.chance(700) {
            Some(Op::Out(Out::Register))
        } else if sim.chance(80) && oracle.unanswered_changes(self.lu) < UNANSWERED_MAX {
            Some(Op::Out(CHANGES[sim.index(CHANGES.len())]))
        } else {
            sim.chance(60).then_some(Op::In)
        }
    }

    async fn run_one_command(&mut self, path: usize) {
        let sim = self.world.sim.clone();
        let block = self.blocks[sim.index(self.blocks.len())];
        let time_limit = sim.ms(5000..=6000);
        let lu = self.lu;
        if let Some(op) = self.next_reservation_command() {
            let answer = self.send_recorded(path, op, time_limit).await;
            self.path_works = answer.is_some_and(|answer| answer != Answer::NotReady);
            return;
        }
        if sim.chance(200) {
            let least = self.world.oracle.newest(lu, block);
            let answer = self.send_command(path, Op::Read { block }, time_limit).await;
            self.path_works = matches!(answer, Some(Answer::Data(_)));
            if let Some(Answer::Data(number)) = answer {
                self.world.oracle.check_read(lu, block, number, least);
            }
            return;
        }
        self.number += 1;
        if self.write(path, block, time_limit).await.is_some() {
            return;
        }
        if self.single_path.is_some() {
            self.repeat_write(block, time_limit).await;
        } else {
            self.path += 1;
        }
    }

    /// Writes the host's current sequence number to `block`, and reports the result to the oracle.
    async fn write(&mut self, path: usize, block: usize, time_limit: Duration) -> Option<Answer> {
        let (lu, number) = (self.lu, self.number);
        let answer =
            self.send_recorded(path, Op::Write { block, number, attempt: self.tag }, time_limit).await;
        self.had_conflict = answer == Some(Answer::Conflict);
        self.path_works = self.had_conflict || answer == Some(Answer::Good);
        match answer {
            Some(Answer::Good) => self.world.oracle.acked(&self.world.rados.state(), lu, block, number),
            Some(_) => {}
            None => self.world.sim.note(|| format!("host of lu{lu}: no answer to {number} from path {path}")),
        }
        answer
    }
}

/// Logs `host` in to the daemon on `node`. The login takes two round trips, and waits while the daemon is paused.
async fn login(node: &Arc<Node>, world: &World, host: usize) -> Option<Connection> {
    let daemon = node.daemon()?;
    for _ in 0..2 {
        daemon.process.wait_until_running().await;
        sleep(world.sim.ms(1..=3)).await;
    }
    daemon.process.wait_until_running().await;
    daemon.login(NexusId { host, path: node.index }, None).await
}
