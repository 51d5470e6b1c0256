//! `lusd-portal-helper`, the only LUS process with CAP_NET_ADMIN and CAP_NET_RAW. It adds the addresses of floating
//! portals to the node's interfaces, and announces them.
//!
//! ```text
//!   lusd (no privileges) ── SOCK_SEQPACKET on the helper's stdin, JSON ──► helper ─┬─ netlink: add and remove addresses
//!                                                                                  └─ raw sockets: ARP, NDP, tickle ACKs
//! ```
//!
//! `lusd` sends only addresses from the LUS map. Whatever it sends, the helper keeps these rules:
//! * It adds an address only right after a probe, and only to an Ethernet interface that already has another address
//!   in the same subnet.
//! * It never changes or removes an address that it did not add, and sends packets only from addresses that it added.
//! * It removes an address when `lusd` exits or fails to renew it for [`protocol::LEASE`]. The kernel removes it
//!   after that time even if the helper is killed.
#![forbid(unsafe_code)]

mod addresses;
mod claims;
mod connections;
pub mod interfaces;
mod kernel;
mod neighbours;
mod netlink;
pub mod packets;
pub mod protocol;

use self::connections::KeptSockets;
use std::io::{self, ErrorKind, Write};
use std::os::fd::AsFd;
use std::os::unix::net::UnixDatagram;
use std::process::ExitCode;
use std::sync::Arc;
use std::time::{Duration, Instant};

use nix::sys::signal::{SigSet, Signal};
use nix::unistd::{Gid, Uid};
use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::thread::{CapabilitySet, CapabilitySets};

use self::addresses::Addresses;
use self::kernel::Kernel;
use self::neighbours::Announcer;
use self::netlink::AddressEvents;
use self::protocol::{Envelope, MESSAGE_BYTES_MAX, Reply, Request, STARTUP_ID};

/// The capabilities that the helper needs.
pub const CAPABILITIES: CapabilitySet = CapabilitySet::NET_ADMIN.union(CapabilitySet::NET_RAW);
/// How often expired leases are looked for while the helper has addresses.
const EXPIRY_INTERVAL: Duration = Duration::from_millis(100);
/// How often the helper looks for the next holder's announcement while connections wait for it.
const HANDOVER_INTERVAL: Duration = Duration::from_millis(10);
/// How long such connections may delay the helper's exit.
const EXIT_WAIT: Duration = Duration::from_millis(500);
/// Maximum number of probes that run at the same time, each on its own thread.
const PROBES_MAX: usize = 128;

/// Runs the helper until `lusd` closes the socket. The arguments are the user and group to switch to, as numbers, or
/// `-` for no change.
pub fn main() -> ExitCode {
    let id = |index: usize| std::env::args().nth(index).and_then(|text| text.parse().ok());
    let socket = io::stdin().as_fd().try_clone_to_owned().map(UnixDatagram::from);
    let Some(socket) = socket.ok().filter(|socket| socket.local_addr().is_ok()) else {
        let _ = writeln!(io::stderr(), "lusd-portal-helper: lusd starts this program; do not run it by hand");
        return ExitCode::FAILURE;
    };
    // A service manager sends SIGTERM to all processes of the daemon, which needs its addresses until it has stopped.
    let _ = SigSet::from_iter([Signal::SIGTERM, Signal::SIGINT, Signal::SIGHUP]).thread_block();
    if let Err(error) = drop_privileges(id(1).map(Uid::from_raw), id(2).map(Gid::from_raw)) {
        reply(
            &socket,
            STARTUP_ID,
            Err(io::Error::other(format!("lusd-portal-helper cannot set its privileges: {error}"))),
        );
        return ExitCode::FAILURE;
    }
    serve(&Arc::new(socket));
    ExitCode::SUCCESS
}

/// Switches to the daemon's user and group, and keeps only [`CAPABILITIES`].
fn drop_privileges(user: Option<Uid>, group: Option<Gid>) -> io::Result<()> {
    rustix::thread::set_keep_capabilities(true)?;
    if let Some(group) = group.filter(|group| *group != Gid::effective()) {
        nix::unistd::setgroups(&[group])?;
        nix::unistd::setgid(group)?;
    }
    if let Some(user) = user.filter(|user| *user != Uid::effective()) {
        nix::unistd::setuid(user)?;
    }
    let sets = CapabilitySets {
        effective: CAPABILITIES,
        permitted: CAPABILITIES,
        inheritable: CapabilitySet::empty(),
    };
    rustix::thread::set_capabilities(None, sets)?;
    Ok(rustix::thread::set_no_new_privs(true)?)
}

/// Waits until one of `files` is ready, or until `timeout` has passed.
fn wait(files: &mut [PollFd<'_>], timeout: Option<Duration>) {
    let _ = poll(files, timeout.and_then(|timeout| Timespec::try_from(timeout).ok()).as_ref());
}

/// Answers requests until the socket is closed, and then removes all addresses.
fn serve(socket: &Arc<UnixDatagram>) {
    // Declared first, so that it is dropped last: the hosts' connections must close only after their addresses are gone.
    let mut kept = KeptSockets::new();
    let (mut addresses, mut buffer) = (Addresses::new(Kernel::default()), vec![0; MESSAGE_BYTES_MAX]);
    let mut announcer = Announcer::default();
    // The lease must expire even if lusd has stopped reading replies.
    let _ = socket.set_write_timeout(Some(EXPIRY_INTERVAL));
    // Without notifications, the next renewal finds the same problems.
    let events = AddressEvents::subscribe().ok();
    let mut files = vec![PollFd::new(&**socket, PollFlags::IN)];
    files.extend(events.iter().map(|events| PollFd::new(&events.0, PollFlags::IN)));
    loop {
        let handovers = addresses.network.handovers();
        let timeout = if kept.finish_closing(&handovers, Instant::now()) {
            Some(HANDOVER_INTERVAL)
        } else {
            (!addresses.is_empty() || !handovers.is_empty()).then_some(EXPIRY_INTERVAL)
        };
        wait(&mut files, timeout);
        // If the node's own address was removed, Linux may have promoted a portal, and uses it for new connections.
        if events.as_ref().is_some_and(AddressEvents::take_removals) {
            addresses.network.discard_scan();
            addresses.remove_broken();
        }
        let received = connections::receive(socket, &mut buffer);
        addresses.expire(Instant::now());
        match received {
            Ok((0, _)) => break,
            Ok((len, attached)) => match protocol::decode(&buffer[..len]) {
                Some(Envelope { id, body: Request::KeepSocket }) => kept.keep(id, attached),
                Some(Envelope { body: Request::CloseSocket(id), .. }) => kept.close(id, Instant::now()),
                Some(Envelope { body: Request::Reset, .. }) => {
                    addresses.clear();
                    kept.close_all(Instant::now());
                }
                Some(Envelope { id, body }) => handle(socket, &mut addresses, &mut announcer, id, body),
                None => {}
            },
            Err(error) if matches!(error.kind(), ErrorKind::WouldBlock | ErrorKind::Interrupted) => {}
            // lusd has exited without reading a reply. Its last requests are still queued.
            Err(error) if error.kind() == ErrorKind::ConnectionReset => {}
            Err(_) => break,
        }
    }
    // A restart waits for the helper, so only a move that lusd has begun may delay the exit. A crash does not.
    let moving = addresses.network.handovers();
    addresses.clear();
    kept.clear();
    let until = Instant::now() + EXIT_WAIT;
    while Instant::now() < until {
        let mut handovers = addresses.network.handovers();
        handovers.retain(|ip, _| moving.contains_key(ip));
        if !kept.finish_closing(&handovers, until) {
            break;
        }
        wait(&mut [], Some(HANDOVER_INTERVAL));
    }
}

fn handle(
    socket: &Arc<UnixDatagram>,
    addresses: &mut Addresses<Kernel>,
    announcer: &mut Announcer,
    id: u64,
    request: Request,
) {
    let done = match request {
        // `serve` handles these, and they get no reply.
        Request::Reset | Request::KeepSocket | Request::CloseSocket(_) => return,
        Request::Add(address) if !addresses.is_probed(address.addr(), Instant::now()) => {
            return reply(socket, id, Ok(Reply::ProbeAgain));
        }
        Request::Add(address) => addresses.add(address, Instant::now()),
        Request::Renew(ip) => return reply(socket, id, addresses.renew(ip, Instant::now())),
        Request::Remove(ip) => addresses.remove(ip),
        Request::NoSuccessor(ip) => {
            addresses.network.cancel_handover(ip);
            Ok(())
        }
        Request::Announce(ip) => addresses.binding(ip).and_then(|binding| {
            // Hosts on this node are about to reconnect, and the kernel may have added its own route only now.
            let _ = binding.set_route();
            announcer.announce(&binding.interface, ip)
        }),
        Request::Tickle { portal, peers } => {
            addresses.binding(portal.ip()).and_then(|_| neighbours::tickle(portal, &peers))
        }
        Request::Probe { .. } if Arc::strong_count(socket) > PROBES_MAX => {
            Err(io::Error::other("too many probes"))
        }
        Request::Probe { address, wait_ms } => {
            addresses.note_probe(address.addr(), Instant::now());
            let (socket, held) =
                (socket.clone(), addresses.binding(address.addr()).ok().map(|it| it.interface));
            let probe = move || {
                let mut opened = None;
                let user =
                    neighbours::probe(address, held, Duration::from_millis(wait_ms.into()), &mut opened);
                reply(&socket, id, user.map(|user| user.map_or(Reply::Done, Reply::InUse)));
            };
            match std::thread::Builder::new().spawn(probe) {
                Ok(_) => return,
                Err(error) => Err(error),
            }
        }
    };
    reply(socket, id, done.map(|()| Reply::Done));
}

fn reply(socket: &UnixDatagram, id: u64, result: io::Result<Reply>) {
    let body = result.unwrap_or_else(|error| Reply::Failed(error.to_string()));
    // If lusd has exited, the next read notices that.
    let _ = socket.send(&protocol::encode(&Envelope { id, body }));
}
