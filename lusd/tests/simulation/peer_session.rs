//! A [`PeerSession`] over the simulated network, in place of the iSCSI session in `lusd_iscsi_tcp::peer_session`.
//!
//! It keeps the same contract. A command is reported as lost only after the owner has reset the connection, or has been
//! silent for [`PEER_RELEASE_TIMEOUT`].

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::rc::Rc;
use std::sync::{Arc, Weak};
use std::time::Duration;

use lus_map::InstanceKey;
use lusd_block::stale::limits::PEER_RELEASE_TIMEOUT;
use lusd_sam::{Command, TmfFunction};
use lusd_tasks::forward::{ForwardHeader, IsNeeded, PeerFuture, PeerLogin, PeerSession, Reply, SharedRouter};
use lusd_tasks::registry::PortEpoch;
use tokio::sync::{Notify, mpsc, oneshot};
use tokio::time::{Instant, MissedTickBehavior, interval, sleep, timeout};

use crate::daemon::Daemon;
use crate::forward::{decode_command, encode_result};
use crate::reservations::NexusId;
use crate::target::{Answer, Connection, Message, Op, Session};
use crate::world::World;

/// How often a forwarder checks that the owner is alive.
const TICK: Duration = Duration::from_millis(250);
/// An idle peer session is closed after this time. The timeout is much shorter than in production, because an open
/// session wakes every [`TICK`] and so slows the simulation down.
const IDLE_TIMEOUT: Duration = Duration::from_secs(1);
/// The number of messages that can be in transit in one direction.
const IN_TRANSIT_MAX: usize = 64;

/// The forwarding end of a session.
#[derive(Clone)]
struct Origin {
    daemon: Weak<Daemon>,
    shard: usize,
    nexus_id: NexusId,
}

thread_local! {
    /// The forwarding daemon, shard and I_T nexus of each host session, by initiator name. The forwarder calls [`open`]
    /// through a function pointer, which cannot capture them. A thread runs one simulation at a time, and each run
    /// overwrites the entries that it uses.
    static ORIGINS: RefCell<BTreeMap<String, Origin>> = const { RefCell::new(BTreeMap::new()) };
}

/// Stores the daemon and shard of a host's session for [`open`], and returns the initiator name that is their key.
pub(crate) fn register_origin(daemon: &Arc<Daemon>, session: &Session) -> String {
    let (shard, nexus_id) = (session.shard.index, session.nexus_id);
    let name = format!("{nexus_id:?} on shard {shard} of {}", daemon.me);
    let origin = Origin { daemon: Arc::downgrade(daemon), shard, nexus_id };
    ORIGINS.with_borrow_mut(|origins| origins.insert(name.clone(), origin));
    name
}

/// Opens a peer session with the daemon `to`. The peer session's task runs on the same shard as the host's session.
pub(crate) fn open(_: SharedRouter, to: InstanceKey, login: PeerLogin, _: IsNeeded) -> Rc<dyn PeerSession> {
    let Origin { daemon, shard, nexus_id } = ORIGINS.with_borrow(|origins| origins[&login.initiator].clone());
    let daemon = daemon.upgrade().expect("the network keeps every instance");
    let session = Rc::<SimPeerSession>::default();
    let (driven, from) = (session.clone(), daemon.clone());
    daemon.process.spawn(daemon.shards[shard].thread.gate(async move {
        let connect = Peer::connect(from, &to, nexus_id, login.floating);
        if let Ok(Some(peer)) = timeout(PEER_RELEASE_TIMEOUT / 4, connect).await {
            driven.run(peer).await;
        }
        driven.finish();
    }));
    session
}

/// The forwarder's end of a connection to the daemon that it takes for the LU's owner.
struct Peer {
    world: Arc<World>,
    from: Arc<Daemon>,
    owner: Arc<Daemon>,
    commands: mpsc::Sender<Message>,
    answers: mpsc::Receiver<(u64, Answer)>,
}

impl Peer {
    /// Connects and logs in. Never completes if the network drops the connection attempt.
    async fn connect(
        from: Arc<Daemon>,
        to: &InstanceKey,
        nexus_id: NexusId,
        floating: Option<PortEpoch>,
    ) -> Option<Self> {
        let world = from.world.upgrade()?;
        sleep(world.sim.ms(1..=3)).await;
        let owner = world.network.instance(to)?;
        let (here, there) = (from.node.index, owner.node.index);
        if !world.network.connects(here, there) {
            std::future::pending::<()>().await;
        }
        let Connection { commands: received, answers: sent, .. } = owner.login(nexus_id, floating).await?;
        let (commands, outgoing) = mpsc::channel(IN_TRANSIT_MAX);
        let (incoming, answers) = mpsc::channel(IN_TRANSIT_MAX);
        // Deliver messages in tasks outside both processes, because a kernel keeps sending for a paused or dead
        // process.
        tokio::spawn(deliver(world.clone(), (here, there), outgoing, received));
        tokio::spawn(deliver(world.clone(), (there, here), sent, incoming));
        Some(Self { world, from, owner, commands, answers })
    }
}

/// Returns true if the pings of `daemon` reach the machine `at`.
fn is_heard(world: &World, daemon: &Daemon, at: usize) -> bool {
    daemon.process.is_running() && world.network.carries(daemon.node.index, at)
}

/// Carries one direction of a connection, in order. Messages wait for as long as the network is cut.
async fn deliver<T>(
    world: Arc<World>,
    (from, to): (usize, usize),
    mut sent: mpsc::Receiver<T>,
    received: mpsc::Sender<T>,
) {
    while let Some(message) = sent.recv().await {
        sleep(world.sim.ms(1..=3)).await;
        while !world.network.carries(from, to) {
            sleep(TICK).await;
        }
        if received.send(message).await.is_err() {
            return;
        }
    }
}

#[derive(Default)]
struct SimPeerSession {
    /// The commands that are not sent yet, by id.
    queued: RefCell<BTreeMap<u64, (Command, oneshot::Sender<Reply>)>>,
    /// The reply channels of the commands that were sent, by id.
    sent: RefCell<BTreeMap<u64, oneshot::Sender<Reply>>>,
    next_id: Cell<u64>,
    closed: Cell<bool>,
    wake: Notify,
    finished: Notify,
}

impl SimPeerSession {
    /// Runs until the owner closes the connection or goes silent, or the session is idle.
    async fn run(&self, mut peer: Peer) {
        let mut tick = interval(TICK);
        tick.set_missed_tick_behavior(MissedTickBehavior::Delay);
        let (mut heard, mut busy, mut close_sent) = (Instant::now(), Instant::now(), false);
        loop {
            if !self.closed.get() {
                self.send_queued(&peer);
            } else if !close_sent {
                close_sent = peer.commands.try_send(Message::Close).is_ok();
            }
            if !self.sent.borrow().is_empty() {
                busy = Instant::now();
            } else if busy.elapsed() > IDLE_TIMEOUT {
                return;
            }
            tokio::select! {
                biased;
                answer = peer.answers.recv() => match answer {
                    None | Some((_, Answer::Reset)) => return,
                    Some((id, answer)) => if let Some(reply) = self.sent.borrow_mut().remove(&id) {
                        let _ = reply.send(Reply::Response(encode_result(answer)));
                    },
                },
                () = self.wake.notified() => {}
                _ = tick.tick() => {
                    if is_heard(&peer.world, &peer.owner, peer.from.node.index) {
                        heard = Instant::now();
                    } else if heard.elapsed() > PEER_RELEASE_TIMEOUT {
                        return;
                    }
                }
            }
        }
    }

    fn send_queued(&self, peer: &Peer) {
        // Skip commands whose submitter no longer waits.
        for (tag, (command, reply)) in
            self.queued.take().into_iter().filter(|(_, (_, reply))| !reply.is_closed())
        {
            let header = ForwardHeader::from_note(command.note.as_deref().expect("a forward header"));
            let op = decode_command(&command);
            if matches!(op, Op::Write { .. }) {
                peer.from.node.reached("forward");
            }
            match peer.commands.try_send(Message::Forwarded { tag, header, op }) {
                Ok(()) => drop(self.sent.borrow_mut().insert(tag, reply)),
                Err(_) => drop(reply.send(Reply::Unsent)),
            }
        }
    }

    /// Fails the commands that are left when the connection has ended.
    fn finish(&self) {
        self.closed.set(true);
        self.sent.take().into_values().for_each(|reply| drop(reply.send(Reply::Lost)));
        self.queued.take().into_values().for_each(|(_, reply)| drop(reply.send(Reply::Unsent)));
        self.finished.notify_waiters();
    }
}

impl PeerSession for SimPeerSession {
    fn is_closed(&self) -> bool {
        self.closed.get()
    }

    fn submit(&self, command: Command) -> (u64, oneshot::Receiver<Reply>) {
        let id = self.next_id.replace(self.next_id.get() + 1);
        let (reply, replied) = oneshot::channel();
        if self.closed.get() {
            let _ = reply.send(Reply::Unsent);
        } else {
            self.queued.borrow_mut().insert(id, (command, reply));
            self.wake.notify_one();
        }
        (id, replied)
    }

    /// A simulated host aborts a command only by ending its session, so this closes the peer session too.
    fn abort(&self, id: u64, _: u64) -> PeerFuture<'_, ()> {
        Box::pin(async move {
            self.close();
            if self.sent.borrow().contains_key(&id) {
                self.finished.notified().await;
            }
        })
    }

    fn send_tmf(&self, _: TmfFunction, _: u64) -> PeerFuture<'_, bool> {
        unreachable!("simulated hosts send no task management functions")
    }

    fn close(&self) {
        self.closed.set(true);
        self.wake.notify_one();
    }
}
