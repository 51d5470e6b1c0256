//! Keeps a copy of the socket of each connection at a floating portal. The helper never reads or writes these sockets.
//!
//! If `lusd` is killed, its connections therefore stay open until their address is gone, and the hosts get no reset from
//! this node. The portal's next holder resets them when it is ready. A host that reconnected earlier would be refused or
//! get no answer, which costs open-iscsi 2 to 3 s.
//!
//! After a planned move, the helper also resets the connections itself, once the next holder has announced the address.
//! These resets have valid sequence numbers, so they pass a stateful firewall that drops the next holder's tickles.
//! The helper also resets them when `lusd` restarts in place, because the next holder may not know all connections.

use std::collections::HashMap;
use std::io::{self, IoSliceMut};
use std::mem::MaybeUninit;
use std::net::IpAddr;
use std::os::unix::net::UnixDatagram;
use std::time::{Duration, Instant};

use rustix::net::{RecvAncillaryBuffer, RecvAncillaryMessage, RecvFlags, recvmsg};
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
use socket2::Socket;

use crate::kernel::Handover;

/// The number of file descriptors that stay free for the helper's own sockets.
const RESERVED_FILES: u64 = 384;
/// Maximum number of sockets that are kept.
const KEPT_MAX: u64 = 65_536;
/// How long a connection that `lusd` has aborted waits for the removal of its address, because `lusd` ends a moving
/// portal's sessions first. `lusd` itself delays such a reset for 300 ms.
const REMOVAL_WAIT: Duration = Duration::from_millis(250);

/// Receives one message, and the socket that is attached to it. Never blocks.
pub(crate) fn receive(socket: &UnixDatagram, buffer: &mut [u8]) -> io::Result<(usize, Option<Socket>)> {
    let mut space = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(1))];
    let mut control = RecvAncillaryBuffer::new(&mut space);
    let message = recvmsg(socket, &mut [IoSliceMut::new(buffer)], &mut control, RecvFlags::DONTWAIT)?;
    let attached = control.drain().find_map(|control| match control {
        RecvAncillaryMessage::ScmRights(mut files) => files.next(),
        _ => None,
    });
    Ok((message.bytes, attached.map(Socket::from)))
}

/// A connection that `lusd` has closed.
struct Closing {
    socket: Socket,
    portal: IpAddr,
    /// When the socket is closed, unless its portal is moving.
    due: Instant,
}

/// The sockets that the helper keeps, by the numbers that `lusd` has given them.
pub(crate) struct KeptSockets {
    sockets: HashMap<u64, Socket>,
    closing: Vec<Closing>,
    max: u64,
}

impl KeptSockets {
    /// Creates an empty set, and raises the limit on open files as far as that is allowed.
    pub(crate) fn new() -> Self {
        let hard = getrlimit(Resource::Nofile).maximum;
        let _ = setrlimit(Resource::Nofile, Rlimit { current: hard, maximum: hard });
        let limit = getrlimit(Resource::Nofile).current.unwrap_or(u64::MAX);
        Self {
            sockets: HashMap::new(),
            closing: Vec::new(),
            max: limit.saturating_sub(RESERVED_FILES).min(KEPT_MAX),
        }
    }

    /// Keeps `socket`, unless the limit is reached. That only makes its host wait longer after a crash.
    pub(crate) fn keep(&mut self, id: u64, socket: Option<Socket>) {
        if let Some(socket) = socket.filter(|_| ((self.sockets.len() + self.closing.len()) as u64) < self.max)
        {
            self.sockets.insert(id, socket);
        }
    }

    /// Hands a socket over to [`finish_closing`](Self::finish_closing).
    pub(crate) fn close(&mut self, id: u64, now: Instant) {
        let Some(socket) = self.sockets.remove(&id) else { return };
        let Some(local) = socket.local_addr().ok().and_then(|local| local.as_socket()) else { return };
        let is_aborted = socket.linger().is_ok_and(|linger| linger == Some(Duration::ZERO));
        let due = if is_aborted { now + REMOVAL_WAIT } else { now };
        self.closing.push(Closing { socket, portal: local.ip(), due });
    }

    /// Like [`close`](Self::close) for every socket.
    pub(crate) fn close_all(&mut self, now: Instant) {
        for id in Vec::from_iter(self.sockets.keys().copied()) {
            self.close(id, now);
        }
    }

    /// Closes the sockets that need not wait any longer. Returns true if others still wait.
    pub(crate) fn finish_closing(&mut self, handovers: &HashMap<IpAddr, Handover>, now: Instant) -> bool {
        self.closing.retain(|Closing { socket, portal, due }| match handovers.get(portal) {
            None => now < *due,
            Some(Handover::Pending) => true,
            Some(Handover::Done) => {
                // Otherwise IPv4 sends nothing from an address that the node does not have. IPv6 does not check that.
                let _ = socket.set_ip_transparent_v4(true);
                let _ = socket.set_linger(Some(Duration::ZERO));
                false
            }
        });
        !self.closing.is_empty()
    }

    /// Closes the sockets that `lusd` has left open.
    pub(crate) fn clear(&mut self) {
        self.sockets.clear();
    }
}
