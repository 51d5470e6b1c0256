//! A host's end of one NVMe/TCP queue. The protocol is that of `lus-load`, which checks the controller's PDUs.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::future::poll_fn;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use lus_load::nvme::queue::{self as protocol, IC_LEN, Response};
use lus_load::nvme::request::Request;
use lus_load::wire::{Digests, Input};
use lusd_tcp::stream::SimulatedStream;
use tokio::sync::oneshot;
use tokio::task::spawn_local;
use tokio::time::Instant;

use crate::data_path::cluster::Cluster;
use crate::data_path::network::{Link, Socket};
use crate::sim::{Sim, report};

pub(super) const DEPTH: u16 = 127;
/// The limit for data in a command capsule, as the daemon announces it.
pub(super) const IN_CAPSULE_BYTES: usize = 128 << 10;

pub(super) struct Queue {
    pub(super) to_target: Rc<Link>,
    pub(super) to_host: Rc<Link>,
    /// When the newest command reaches the daemon.
    pub(super) last_arrival: Cell<Duration>,
    sim: Arc<Sim>,
    socket: Socket,
    protocol: RefCell<protocol::Queue>,
    /// The namespace ID of each command that the host waits for, by command ID.
    pending: RefCell<BTreeMap<u16, (u32, oneshot::Sender<Response>)>>,
    has_ended: Cell<bool>,
}

impl Queue {
    /// Connects to a shard of a daemon, and exchanges ICReq and ICResp.
    pub(super) async fn open(cluster: &Cluster, daemon: usize, shard: usize) -> Option<Rc<Self>> {
        let [to_target, to_host] = <[Rc<Link>; 2]>::default();
        let socket = cluster.connect_nvme(daemon, shard, [to_target.clone(), to_host.clone()])?;
        socket.send(Bytes::copy_from_slice(&protocol::ic_request(Digests::default())));
        let response = receive(&socket, IC_LEN).await;
        let mut protocol = protocol::Queue::new(response.first_chunk()?, Digests::default(), DEPTH).unwrap();
        protocol.in_capsule_len = IN_CAPSULE_BYTES;
        let queue = Rc::new(Self {
            to_target,
            to_host,
            last_arrival: Cell::default(),
            sim: cluster.sim.clone(),
            socket,
            protocol: protocol.into(),
            pending: RefCell::default(),
            has_ended: Cell::new(false),
        });
        spawn_local(queue.clone().read());
        Some(queue)
    }

    /// Sends a command at once. The receiver fails if the queue is full or ends.
    pub(super) fn submit(&self, request: Request) -> oneshot::Receiver<Response> {
        let (response, receiver) = oneshot::channel();
        if !self.has_ended() && self.protocol.borrow().can_submit() {
            let nsid = lus_load::nvme::field(&request.entry, 4, 4) as u32;
            self.pending.borrow_mut().insert(self.protocol.borrow_mut().submit(request), (nsid, response));
            let arrival = self.flush().expect("the command is queued");
            self.last_arrival.set(self.sim.now() + (arrival - Instant::now()));
        }
        receiver
    }

    /// Returns the response to a command if that succeeds.
    pub(super) async fn execute(&self, request: Request) -> Option<Response> {
        self.submit(request).await.ok().filter(|response| response.status == 0)
    }

    /// Makes the data of larger writes wait for an R2T.
    pub(super) fn set_in_capsule_bytes(&self, bytes: usize) {
        self.protocol.borrow_mut().in_capsule_len = bytes;
    }

    /// Returns true if a command is outstanding whose namespace ID satisfies `is_wanted`.
    pub(super) fn is_waiting(&self, is_wanted: impl Fn(u32) -> bool) -> bool {
        self.pending.borrow().values().any(|(nsid, _)| is_wanted(*nsid))
    }

    /// Stops using the queue without telling the target. The bytes that were sent still arrive.
    pub(super) fn give_up(&self) {
        self.has_ended.set(true);
        self.pending.take();
    }

    pub(super) fn close(&self) {
        self.socket.shutdown_write();
        self.give_up();
    }

    pub(super) fn has_ended(&self) -> bool {
        self.has_ended.get()
    }

    /// Sends the queued PDUs, and returns when they will have arrived.
    fn flush(&self) -> Option<Instant> {
        let (output, mut bytes) = (&mut self.protocol.borrow_mut().output, Vec::new());
        while !output.is_empty() {
            output.write_with(|slices| std::io::Write::write_vectored(&mut bytes, slices)).unwrap();
        }
        (!bytes.is_empty()).then(|| self.socket.send(bytes.into()))
    }

    async fn read(self: Rc<Self>) {
        let mut input = Input::default();
        loop {
            let bytes = receive(&self.socket, input.spare_capacity().len()).await;
            if self.has_ended() {
                return;
            } else if bytes.is_empty() {
                return self.close();
            }
            input.spare_capacity()[..bytes.len()].copy_from_slice(&bytes);
            input.received(bytes.len());
            if let Err(error) = self.protocol.borrow_mut().handle_input(&mut input) {
                report!(self.sim, Protocol, "{error}");
                return self.close();
            }
            self.flush();
            for response in std::mem::take(&mut self.protocol.borrow_mut().responses) {
                let (_, receiver) = self.pending.borrow_mut().remove(&response.id).expect("it is pending");
                let _ = receiver.send(response);
            }
        }
    }
}

/// Waits for up to `limit` bytes. No bytes mean EOF.
async fn receive(socket: &Socket, limit: usize) -> Bytes {
    loop {
        if let Some((bytes, _)) = socket.receive(limit) {
            return bytes;
        }
        poll_fn(|cx| socket.poll_readable(cx)).await;
    }
}
