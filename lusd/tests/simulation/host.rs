//! A host: one write or read at a time on blocks of its own, each write a newer number, mostly on the path that says that it is optimized.
//! Now and then it reads or changes the reservations. Where it is shut out it registers.

mod single_path;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use lusd_scsi::AccessState;
use tokio::time::{Instant, sleep, timeout, timeout_at};

use self::single_path::SinglePath;
use crate::pause;
use crate::portals::Portal;
use crate::reservations::{Out, Who};
use crate::target::{Answer, Ask, Connection, Message};
use crate::world::{Site, World};

/// How long it waits for the answer to a login, or to a question about paths.
const PATH_TIMEOUT: Duration = Duration::from_secs(2);
/// With so many changes of reservations that were never answered it sends only those that it needs: each makes the oracle slower.
const UNKNOWN_MAX: usize = 4;
/// The changes that it draws from.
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
    /// The last command on this path was answered.
    settled: bool,
    /// Its last write met a reservation.
    shut_out: bool,
    /// Set if the host uses a floating portal instead of `connections`.
    single_path: Option<SinglePath>,
    /// How many of a thousand writes follow a pause.
    pauses: u32,
}

/// Runs for as long as the simulation does. With a `portal`, that is the host's only path.
pub(crate) async fn run(
    world: Arc<World>,
    lu: usize,
    index: usize,
    blocks: Vec<usize>,
    portal: Option<Arc<Portal>>,
    pauses: u32,
) {
    let (connections, settled, shut_out) = (BTreeMap::new(), false, false);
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
        settled,
        shut_out,
        single_path,
        pauses,
    };
    loop {
        sleep(host.world.sim.ms(10..=300)).await;
        match host.find_path().await {
            Some(path) => host.does_io(path).await,
            None => sleep(host.world.sim.ms(50..=300)).await,
        }
    }
}

impl Host {
    /// A path whose daemon says that it serves the LU.
    async fn find_path(&mut self) -> Option<usize> {
        if self.single_path.is_some() {
            return Some(self.connect_to_portal().await);
        }
        if self.settled && self.connections.contains_key(&self.path) && !self.world.sim.chance(100) {
            return Some(self.path);
        }
        let sites = self.world.sites();
        for turn in 0..sites.len() {
            let at = (self.path + turn) % sites.len();
            if !self.connections.contains_key(&at) {
                match timeout(PATH_TIMEOUT, login(&sites[at], &self.world, self.index)).await {
                    Ok(Some(connection)) => drop(self.connections.insert(at, connection)),
                    Ok(None) | Err(_) => continue,
                }
            }
            let answer = self.ask(at, Ask::Access, PATH_TIMEOUT).await;
            // Every path serves.
            let detours = answer.is_some() && self.world.sim.chance(200);
            if detours || answer == Some(Answer::Access(AccessState::Serving)) {
                self.path = at;
                return Some(at);
            }
        }
        None
    }

    /// Sends a command and waits for its answer; without one the connection is closed.
    async fn ask(&mut self, path: usize, ask: Ask, patience: Duration) -> Option<Answer> {
        self.tag += 1;
        let (tag, lu) = (self.tag, self.lu);
        if let Some(single_path) = &mut self.single_path {
            return single_path.ask(tag, lu, ask, patience).await;
        }
        let sim = &self.world.sim;
        let pauses = matches!(ask, Ask::Write { .. }) && sim.chance(self.pauses);
        if pauses {
            sleep(sim.ms(3000..=5000)).await;
        }
        let end = Instant::now() + patience;
        sleep(Duration::from_millis(1)).await;
        let connection = self.connections.get_mut(&path)?;
        let sent = if pauses {
            pause::send(sim, connection, (tag, lu, ask), patience);
            Ok(())
        } else {
            connection.commands.try_send(Message::Command { tag, lu, ask })
        };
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
            && !pauses
        {
            // Behind all that was sent before.
            let _ = connection.commands.try_send(Message::Close);
        }
        answer
    }

    /// The same for a command whose answer depends on the reservations.
    async fn ask_on_record(&mut self, path: usize, ask: Ask, patience: Duration) -> Option<Answer> {
        let who = Who { host: self.index, path };
        self.world.oracle.sent(self.lu, who, ask);
        let answer = self.ask(path, ask, patience).await;
        self.world.oracle.answered(self.lu, who, ask, answer);
        answer
    }

    /// A command about reservations, if it is time for one.
    fn about_reservations(&mut self) -> Option<Ask> {
        let World { sim, oracle, .. } = &*self.world;
        if std::mem::take(&mut self.shut_out) && sim.chance(700) {
            Some(Ask::Out(Out::Register))
        } else if sim.chance(80) && oracle.unknown_changes(self.lu) < UNKNOWN_MAX {
            Some(Ask::Out(CHANGES[sim.index(CHANGES.len())]))
        } else {
            sim.chance(60).then_some(Ask::In)
        }
    }

    async fn does_io(&mut self, path: usize) {
        let sim = self.world.sim.clone();
        let block = self.blocks[sim.index(self.blocks.len())];
        let patience = sim.ms(5000..=6000);
        let lu = self.lu;
        if let Some(ask) = self.about_reservations() {
            let answer = self.ask_on_record(path, ask, patience).await;
            self.settled = answer.is_some_and(|answer| answer != Answer::NotReady);
            return;
        }
        if sim.chance(200) {
            let least = self.world.oracle.newest(lu, block);
            let answer = self.ask(path, Ask::Read { block }, patience).await;
            self.settled = matches!(answer, Some(Answer::Data(_)));
            if let Some(Answer::Data(number)) = answer {
                self.world.oracle.was_read(lu, block, number, least);
            }
            return;
        }
        self.number += 1;
        if self.write(path, block, patience).await.is_some() {
            return;
        }
        if self.single_path.is_some() {
            self.repeat_write(block, patience).await;
        } else {
            self.path += 1;
        }
    }

    /// Writes the current number to `block`, and reports the result to the oracle.
    async fn write(&mut self, path: usize, block: usize, patience: Duration) -> Option<Answer> {
        let (lu, number) = (self.lu, self.number);
        let answer = self.ask_on_record(path, Ask::Write { block, number }, patience).await;
        self.shut_out = answer == Some(Answer::Conflict);
        self.settled = self.shut_out || answer == Some(Answer::Good);
        match answer {
            Some(Answer::Good) => self.world.oracle.acked(&self.world.rados.state(), lu, block, number),
            Some(_) => {}
            None => self.world.sim.note(|| format!("host of lu{lu}: no answer to {number} from path {path}")),
        }
        answer
    }
}

/// A login is answered by a process that runs, after some messages.
async fn login(site: &Arc<Site>, world: &World, host: usize) -> Option<Connection> {
    let daemon = site.daemon()?;
    for _ in 0..2 {
        daemon.process.runs().await;
        sleep(world.sim.ms(1..=3)).await;
    }
    daemon.process.runs().await;
    daemon.login(Who { host, path: site.index }, None).await
}
