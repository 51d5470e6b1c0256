//! A connection to a daemon's task layer: a host's I/O queue, or a session between two daemons.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::net::Ipv4Addr;
use std::rc::Rc;
use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use lus_map::Epoch;
use lusd_block::memory::ConnectionMemory;
use lusd_block::shard::inbox::Inbox;
use lusd_block::stale::limits::PEER_RELEASE_TIMEOUT;
use lusd_common::clock;
use lusd_sam::{
    Command, CommandResult, DataOut, Residual, Response, ScsiCommand, Serial, TaskInfo, TaskTag, TmfFunction,
    TmfResponse, Transport,
};
use lusd_scsi::{InitiatorPort, TaskManagementFunctions};
use lusd_tasks::controller::Origin;
use lusd_tasks::forward::{ForwardingPeer, PeerFuture, PeerSession, Reply};
use lusd_tasks::registry::{Closing, ConnectionHandle, ConnectionId, Nexus, PortEpoch, Stop};
use lusd_tasks::session::Session;
use lusd_tasks::task_set::{ConnectionInfo, Disconnect, Event, TaskContext, Tasks};
use tokio::sync::oneshot;
use tokio::time::timeout;

use super::cluster::{Daemon, SUBSYSTEM};
use super::wire::Wire;

/// The interval at which a connection retries its waiting commands.
const TICK: Duration = Duration::from_millis(250);

pub(super) struct Login {
    pub(super) initiator: InitiatorPort,
    pub(super) origin: Origin,
    pub(super) via: Option<ForwardingPeer>,
    pub(super) shard: usize,
}

pub(super) struct Connection {
    pub(super) to_target: Wire,
    pub(super) to_initiator: Wire,
    pub(super) handle: Arc<ConnectionHandle>,
    /// Commands that have arrived at the target, with their IDs and the times at which they were sent.
    received: Rc<RefCell<Vec<(u64, Command, Instant)>>>,
    /// The commands that the initiator waits for.
    pending: RefCell<BTreeMap<u64, oneshot::Sender<Reply>>>,
    next_id: Cell<u64>,
    is_abandoned: Cell<bool>,
}

impl Connection {
    pub(super) fn open(daemon: &Rc<Daemon>, login: Login) -> Rc<Self> {
        let connection = Rc::new(Self {
            to_target: Wire::new(),
            to_initiator: Wire::new(),
            handle: daemon.service.sessions.register(Arc::default(), Ipv4Addr::LOCALHOST.into()),
            received: Rc::default(),
            pending: RefCell::default(),
            next_id: Cell::new(0),
            is_abandoned: Cell::new(false),
        });
        daemon.connections.add(&connection.handle);
        tokio::task::spawn_local(connection.clone().serve(daemon.clone(), login));
        connection
    }

    /// Closes only the initiator's side. The target learns nothing, and still receives the commands in transit.
    pub(super) fn abandon(&self) {
        self.is_abandoned.set(true);
        self.pending.take();
    }

    async fn serve(self: Rc<Self>, daemon: Rc<Daemon>, Login { initiator, origin, via, shard }: Login) {
        let (service, handle) = (&*daemon.service, &self.handle);
        let nexus = Nexus {
            initiator: initiator.name.clone(),
            isid: initiator.isid,
            target: Some(SUBSYSTEM.into()),
            via: via.as_ref().map(|via| via.group_tag),
            floating: None,
        };
        let id = ConnectionId { session_id: 1, connection_id: 0, shard };
        // A dead daemon's login must not end its earlier session.
        if handle.stop() == Stop::No {
            Closing(service.sessions.start_session(nexus.clone(), handle, id)).wait().await;
        }
        let memory = ConnectionMemory::new(service.memory_for(via.as_ref()), service.buffers.connection);
        let info = ConnectionInfo {
            initiator,
            target: SUBSYSTEM.into(),
            port: PortEpoch { tag: 1, epoch: Epoch(1), is_floating: false },
            task_management: TaskManagementFunctions::RFC_7143,
            membership: Some(Session::new(1, 1).enter(0, handle)),
            via,
            local_address: None,
            source_address: None,
        };
        let mut tasks = Tasks::with_origin(service, info, origin);
        let (shard, inbox) = (&*daemon.shards[shard], &Inbox::new(handle.notify.clone()));
        let mut target = Target { connection: self.clone(), commands: BTreeMap::new(), data: Vec::new() };
        while handle.stop() == Stop::No && !service.block.is_isolated() {
            let (now, proto) = (clock::now(), &mut target);
            let mut cx = TaskContext { shard, service, inbox, memory: &memory, proto, now, since: now };
            if self.round(&mut tasks, &mut cx).is_err() {
                break;
            }
            if tasks.is_idle(&target) {
                handle.notify.notified().await;
            } else {
                let _ = timeout(TICK, handle.notify.notified()).await;
            }
        }
        tasks.orphan_all(shard, inbox);
        tasks.cancel_forwarded().await;
        inbox.close();
        service.sessions.unregister(handle, Some(&nexus));
        self.abandon();
    }

    fn round(&self, tasks: &mut Tasks, cx: &mut TaskContext<'_, Target>) -> Result<(), Disconnect> {
        tasks.handle(Event::Woken, cx)?;
        for (id, command, sent) in self.received.take() {
            // A peer daemon acknowledges the owner's pings, so the owner notices a delay on their link.
            cx.since = if command.note.is_some() { sent } else { cx.now };
            let command = cx.proto.receive(id, command);
            tasks.handle(Event::Command(command), cx)?;
            while let Some(data) = cx.proto.data.pop() {
                tasks.handle(data, cx)?;
            }
        }
        tasks.handle(Event::AllRead, cx).map(drop)
    }
}

impl PeerSession for Connection {
    fn is_closed(&self) -> bool {
        self.is_abandoned.get()
    }

    fn submit(&self, command: Command) -> (u64, oneshot::Receiver<Reply>) {
        let (id, (reply, replied)) = (self.next_id.replace(self.next_id.get() + 1), oneshot::channel());
        if !self.is_closed() {
            self.pending.borrow_mut().insert(id, reply);
            let (received, notify) = (self.received.clone(), self.handle.notify.clone());
            let sent = clock::now();
            self.to_target.send(move || {
                received.borrow_mut().push((id, command, sent));
                notify.notify_one();
            });
        }
        (id, replied)
    }

    /// Closes the whole session: only a closing queue aborts commands here.
    fn abort(&self, _: u64, _: u64) -> PeerFuture<'_, ()> {
        self.close();
        Box::pin(async move {
            let _ = timeout(PEER_RELEASE_TIMEOUT, self.handle.gone()).await;
        })
    }

    fn send_tmf(&self, _: TmfFunction, _: u64) -> PeerFuture<'_, bool> {
        unreachable!("NVMe resets no LU")
    }

    fn close(&self) {
        let handle = self.handle.clone();
        if !self.is_closed() {
            self.to_target.send(move || handle.request_stop(Stop::Reset));
        }
    }
}

/// The target's side of a connection. All data arrives with its command.
struct Target {
    connection: Rc<Connection>,
    /// The outstanding commands with their data, by the slots of their tags.
    commands: BTreeMap<usize, (TaskInfo, Bytes)>,
    /// The Data-Out events that are due.
    data: Vec<Event>,
}

impl Target {
    fn receive(&mut self, id: u64, command: Command) -> ScsiCommand {
        let Command { lun, cdb, attribute, reads, write_data, note } = command;
        let slot = (0..).find(|slot| !self.commands.contains_key(slot)).unwrap();
        let (command_id, writes) = (id as u32, write_data.len() as u32);
        let (tag, command_sn) = (TaskTag::new(slot as u32, command_id), Serial(command_id));
        let info = TaskInfo { tag, command_id, lun, command_sn, immediate: false, receiving: false };
        self.commands.insert(slot, (info, write_data));
        ScsiCommand {
            tag,
            command_id,
            lun,
            cdb,
            attribute,
            read: reads > 0,
            write: writes > 0,
            expected_data_transfer_length: reads + writes,
            unsolicited_length: writes,
            bidi_read_length: None,
            immediate: false,
            command_sn,
            note,
        }
    }
}

impl Transport for Target {
    fn accept(&mut self, tag: TaskTag, data_out: DataOut) {
        if let DataOut::Receive { mut buf, .. } = data_out {
            buf.extend_from_slice(&self.commands[&tag.slot()].1);
            self.data.push(Event::DataOut { tag, data: buf });
        }
    }

    fn accept_whole(&mut self, tag: TaskTag, _: u32) -> Option<&[u8]> {
        Some(&self.commands[&tag.slot()].1)
    }

    fn solicit(&mut self, _: TaskTag) {
        unreachable!("memory is never short")
    }

    fn cancel_data_out(&mut self, _: TaskTag) -> bool {
        false
    }

    fn respond(&mut self, tag: TaskTag, Response { status, sense, data_in, .. }: Response<'_>) {
        let (info, _) = self.commands.remove(&tag.slot()).expect("a task ends once");
        let sense = Bytes::copy_from_slice(sense);
        let result = CommandResult { status, sense, data: data_in, residual: Residual::None };
        let connection = self.connection.clone();
        self.connection.to_initiator.send(move || {
            if let Some(reply) = connection.pending.borrow_mut().remove(&u64::from(info.command_id)) {
                let _ = reply.send(Reply::Response(result));
            }
        });
    }

    fn abandon(&mut self, _: TaskTag) {
        panic!("an NVMe command ended without a status");
    }

    fn task(&self, tag: TaskTag) -> Option<TaskInfo> {
        self.tasks().find(|task| task.tag == tag)
    }

    fn tasks(&self) -> impl Iterator<Item = TaskInfo> {
        self.commands.values().map(|(info, _)| *info)
    }

    fn tasks_len(&self) -> usize {
        self.commands.len()
    }

    fn command_window(&self) -> u32 {
        128
    }

    fn report(&mut self, _: u64, _: &[u8]) {}

    fn tmf_response_with(&mut self, _: u32, _: TmfResponse, _: [u8; 3]) {
        unreachable!("nobody sends a task management function")
    }
}
