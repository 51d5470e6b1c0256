//! In-memory TCP connections. A link delays bytes, but never loses or reorders those of one connection.

use std::cell::{Cell, RefCell};
use std::collections::VecDeque;
use std::io::{self, IoSlice};
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::pin::Pin;
use std::rc::{Rc, Weak};
use std::task::{Context, Poll, Waker};
use std::time::Duration;

use bytes::{BufMut, Bytes};
use lusd_tcp::stream::{SimulatedStream, Stream};
use tokio::time::{Instant, Sleep, sleep};

pub(crate) const LATENCY: Duration = Duration::from_millis(1);
/// The size of a segment on a trickling link.
const TRICKLE_BYTES: usize = 500;

/// A fault of one direction of a link.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Impairment {
    /// All delayed bytes arrive at the end of this time.
    pub(crate) duration: Duration,
    /// Nothing arrives for this long at the start.
    pub(crate) silence: Duration,
    /// The latency of each segment.
    pub(crate) delay: Duration,
    /// The minimum interval between two segments.
    pub(crate) trickle: Duration,
    /// A proxy acknowledges the bytes that it delays.
    pub(crate) is_proxied: bool,
}

/// One direction of a network path, which any number of connections share.
#[derive(Debug, Default)]
pub(crate) struct Link(Cell<Option<(Instant, Impairment)>>);

impl Link {
    pub(crate) fn impair(&self, impairment: Impairment) {
        self.0.set(Some((Instant::now(), impairment)));
    }

    fn fault(&self) -> Option<(Instant, Impairment)> {
        self.0.get().filter(|(start, fault)| start.elapsed() < fault.duration)
    }

    /// Returns when a segment arrives that is sent at `sent`, behind one that arrives at `previous`.
    fn arrival(&self, sent: Instant, previous: Instant) -> Instant {
        let earliest = previous.max(sent + LATENCY);
        let Some((start, fault)) = self.fault() else { return earliest };
        let delayed = (start + fault.silence).max(sent + fault.delay).max(previous + fault.trickle);
        delayed.min(start + fault.duration).max(earliest)
    }
}

#[derive(Debug)]
struct Segment {
    sent: Instant,
    arrival: Instant,
    /// Empty for a FIN.
    data: Bytes,
}

/// One direction of a connection.
#[derive(Debug)]
struct Pipe {
    link: Rc<Link>,
    segments: RefCell<VecDeque<Segment>>,
    last_arrival: Cell<Instant>,
    /// The reader, while it waits for a segment to be sent.
    reader: RefCell<Option<Waker>>,
    /// The reader, while it waits for a segment to arrive.
    delayed_reader: RefCell<Option<Waker>>,
    /// True if all reads and writes of the sending end fail.
    is_broken: Cell<bool>,
}

impl Pipe {
    /// Sends a segment, and returns when it will arrive.
    fn push(&self, sent: Instant, data: Bytes) -> Instant {
        let arrival = self.link.arrival(sent, self.last_arrival.get());
        self.last_arrival.set(arrival);
        self.segments.borrow_mut().push_back(Segment { sent, arrival, data });
        if let Some(reader) = self.reader.take() {
            reader.wake();
        }
        arrival
    }
}

/// A set of a daemon's sockets: the input and the output of each.
#[derive(Default)]
pub(crate) struct Sockets(RefCell<Vec<[Weak<Pipe>; 2]>>);

impl Sockets {
    pub(super) fn add(&self, socket: Socket) -> Stream {
        self.0.borrow_mut().push([&socket.input, &socket.output].map(Rc::downgrade));
        Stream::Simulated(Box::new(socket))
    }

    /// Fails all further reads and writes of the daemon. The bytes in transit still arrive, and then a FIN if `sends_fin` is set.
    pub(crate) fn break_all(&self, sends_fin: bool) {
        for pipes in self.0.take() {
            let [Some(input), Some(output)] = pipes.map(|pipe| pipe.upgrade()) else { continue };
            output.is_broken.set(true);
            input.reader.take().into_iter().chain(input.delayed_reader.take()).for_each(Waker::wake);
            if sends_fin {
                output.push(Instant::now(), Bytes::new());
            }
        }
    }
}

/// One end of a connection. A closed end sends no RST, so the other end learns of the close only after all data.
#[derive(Debug)]
pub(crate) struct Socket {
    input: Rc<Pipe>,
    output: Rc<Pipe>,
    timer: RefCell<Pin<Box<Sleep>>>,
    acknowledged_at: Cell<Instant>,
    pub(crate) local_ip: IpAddr,
}

/// Returns both ends of a new connection. Each end sends on the link with its index.
pub(crate) fn connect(links: [Rc<Link>; 2]) -> [Socket; 2] {
    let now = Instant::now();
    let pipes = links.map(|link| {
        let (segments, reader, delayed_reader, is_broken) = Default::default();
        Rc::new(Pipe { link, segments, last_arrival: now.into(), reader, delayed_reader, is_broken })
    });
    [0, 1].map(|end| Socket {
        input: pipes[1 - end].clone(),
        output: pipes[end].clone(),
        timer: Box::pin(sleep(Duration::ZERO)).into(),
        acknowledged_at: now.into(),
        local_ip: Ipv4Addr::LOCALHOST.into(),
    })
}

impl Socket {
    fn check_intact(&self) -> io::Result<()> {
        if self.output.is_broken.get() { Err(io::ErrorKind::ConnectionReset.into()) } else { Ok(()) }
    }

    /// Sends `data`, and returns when its last byte will arrive.
    pub(crate) fn send(&self, mut data: Bytes) -> Instant {
        let trickles = self.output.link.fault().is_some_and(|(_, fault)| !fault.trickle.is_zero());
        while trickles && data.len() > TRICKLE_BYTES {
            self.send_segment(data.split_to(TRICKLE_BYTES));
        }
        self.send_segment(data)
    }

    /// Returns when the first segment of the next `send` will arrive.
    pub(crate) fn next_arrival(&self) -> Instant {
        self.output.link.arrival(Instant::now(), self.output.last_arrival.get())
    }

    fn send_segment(&self, data: Bytes) -> Instant {
        let (pipe, sent) = (&self.output, Instant::now());
        let arrival = pipe.push(sent, data);
        let is_proxied = |link: &Link| link.fault().is_some_and(|(_, fault)| fault.is_proxied);
        if !is_proxied(&pipe.link) && !is_proxied(&self.input.link) {
            self.acknowledged_at.set(self.input.link.arrival(arrival, sent));
        }
        arrival
    }

    /// Returns up to `limit` bytes that have arrived, with the time at which they were sent. No bytes mean EOF.
    pub(crate) fn receive(&self, limit: usize) -> Option<(Bytes, Instant)> {
        let mut segments = self.input.segments.borrow_mut();
        let first = segments.front_mut().filter(|segment| segment.arrival <= Instant::now())?;
        let (data, sent) = (first.data.split_to(limit.min(first.data.len())), first.sent);
        if first.data.is_empty() && !data.is_empty() {
            segments.pop_front();
        }
        Some((data, sent))
    }
}

impl SimulatedStream for Socket {
    fn local_addr(&self) -> SocketAddr {
        (self.local_ip, 3260).into()
    }

    fn peer_addr(&self) -> SocketAddr {
        (Ipv4Addr::LOCALHOST, 3260).into()
    }

    fn poll_readable(&self, cx: &mut Context<'_>) -> Poll<()> {
        if self.output.is_broken.get() {
            return Poll::Ready(());
        }
        let Some(arrival) = self.input.segments.borrow().front().map(|segment| segment.arrival) else {
            self.input.reader.replace(Some(cx.waker().clone()));
            return Poll::Pending;
        };
        if arrival <= Instant::now() {
            return Poll::Ready(());
        }
        self.input.delayed_reader.replace(Some(cx.waker().clone()));
        let mut timer = self.timer.borrow_mut();
        timer.as_mut().reset(arrival);
        timer.as_mut().poll(cx)
    }

    fn try_read_buf(&self, buf: &mut dyn BufMut) -> io::Result<usize> {
        self.check_intact()?;
        let (data, _) = self.receive(buf.remaining_mut()).ok_or(io::ErrorKind::WouldBlock)?;
        buf.put_slice(&data);
        Ok(data.len())
    }

    fn try_write_vectored(&self, slices: &[IoSlice<'_>]) -> io::Result<usize> {
        self.check_intact()?;
        let mut data = Vec::new();
        slices.iter().for_each(|slice| data.extend_from_slice(slice));
        let length = data.len();
        self.send(data.into());
        Ok(length)
    }

    fn shutdown_write(&self) {
        if !self.output.is_broken.get() {
            self.send_segment(Bytes::new());
        }
    }

    fn has_acknowledged_all(&self) -> bool {
        !self.output.is_broken.get() && self.acknowledged_at.get() <= Instant::now()
    }

    fn is_established(&self) -> bool {
        let is_fin = |it: &Segment| it.data.is_empty() && it.arrival <= Instant::now();
        !self.output.is_broken.get() && !self.input.segments.borrow().iter().any(is_fin)
    }
}

impl Drop for Socket {
    fn drop(&mut self) {
        self.shutdown_write();
    }
}
