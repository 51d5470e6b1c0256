//! Sockets that track the age of their input. Each shard polls the queue lengths of all its sockets together, so an
//! idle connection need not wake up to prove that its next input is fresh.

use std::cell::RefCell;
use std::io;
use std::rc::{Rc, Weak};
use std::time::{Duration, Instant};

use lusd_block::shard::FrontEndState;
use lusd_common::clock;

use crate::rx_age::RxAgeTracker;
use crate::stream::Stream;

/// A connection's socket, together with the age tracker for its input.
#[derive(Debug)]
pub struct TimedSocket {
    /// The underlying TCP stream.
    pub stream: Stream,
    /// Tracks the age of the input received on `stream`.
    pub arrivals: RefCell<RxAgeTracker>,
}

impl TimedSocket {
    /// Wraps the socket of a connection that starts at `now`. Input older than `bound` is stale.
    pub fn new(stream: Stream, now: Instant, bound: Duration) -> Rc<Self> {
        Rc::new(Self { stream, arrivals: RefCell::new(RxAgeTracker::new(now, bound)) })
    }

    /// Samples how much input has arrived so far, unless the last sample is recent. The samples bound the age of unread
    /// input; see [`RxAgeTracker::mark_if_due`].
    ///
    /// # Errors
    /// Fails if the socket's queue length cannot be read.
    #[inline]
    pub fn mark_if_due(&self, now: Instant) -> io::Result<()> {
        self.arrivals.borrow_mut().mark_if_due(now, || self.stream.queued_bytes())
    }

    /// Returns true if unprocessed input may be older than the stall bound, so that the initiator may have timed it
    /// out. See [`RxAgeTracker::is_stale`].
    ///
    /// # Errors
    /// Fails if the socket's queue length cannot be read.
    #[inline]
    pub fn is_stale(&self, now: Instant) -> io::Result<bool> {
        self.arrivals.borrow_mut().is_stale(now, || self.stream.queued_bytes())
    }
}

/// Idle connections wake at multiples of this many milliseconds, so that one wakeup of the shard's thread serves many
/// of them.
const WAKE_INTERVAL_MS: u64 = 50;

/// The sockets of all connections on a shard.
#[derive(Debug)]
pub struct SocketSet {
    created: Instant,
    sockets: RefCell<Vec<Weak<TimedSocket>>>,
}

impl Default for SocketSet {
    fn default() -> Self {
        Self { created: clock::now(), sockets: RefCell::default() }
    }
}

impl FrontEndState for SocketSet {
    fn tick(&self, now: Instant) {
        self.mark_all(now);
    }
}

impl SocketSet {
    /// Rounds the deadline `at` up to the next wakeup time shared by the shard's connections.
    pub fn align_wakeup(&self, at: Instant) -> Instant {
        let since = at.saturating_duration_since(self.created);
        let ms = since.as_secs() * 1000 + u64::from(since.subsec_millis());
        self.created + Duration::from_millis((ms + 1).next_multiple_of(WAKE_INTERVAL_MS))
    }

    /// Registers the socket of a new connection.
    pub fn add(&self, socket: &Rc<TimedSocket>) {
        self.sockets.borrow_mut().push(Rc::downgrade(socket));
    }

    /// Samples the queue length of every socket whose sample is due, to track the age of its input. Also removes the
    /// sockets of closed connections.
    fn mark_all(&self, now: Instant) {
        self.sockets.borrow_mut().retain(|socket| {
            let Some(socket) = socket.upgrade() else { return false };
            // Ignore socket errors: the connection will see them itself.
            let _ = socket.mark_if_due(now);
            true
        });
    }
}

#[cfg(test)]
mod tests {
    use std::net::Ipv4Addr;

    use tokio::io::AsyncWriteExt;
    use tokio::net::{TcpListener, TcpStream};

    use super::*;

    #[tokio::test]
    async fn age_of_unread_input_is_measured_from_the_last_poll_that_found_the_socket_empty() {
        let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).await.unwrap();
        let mut host = TcpStream::connect(listener.local_addr().unwrap()).await.unwrap();
        let (begun, socket_set) = (Instant::now(), SocketSet::default());
        let at = |seconds: u64| begun + Duration::from_secs(seconds);
        let socket =
            TimedSocket::new(Stream::Tcp(listener.accept().await.unwrap().0), begun, Duration::from_secs(3));
        socket_set.add(&socket);
        (1..=10).for_each(|second| socket_set.mark_all(at(second)));
        host.write_all(&[0; 48]).await.unwrap();
        socket.stream.readable().await.unwrap();
        assert!(!socket.is_stale(at(12)).unwrap());
        assert!(socket.is_stale(at(14)).unwrap(), "the input is unread past the bound");
        drop(socket);
        socket_set.mark_all(at(15));
        assert!(socket_set.sockets.borrow().is_empty());
    }

    #[test]
    fn nearby_wakeup_times_of_idle_connections_round_up_to_the_same_instant() {
        let socket_set = SocketSet::default();
        let at = |ms: u64| socket_set.align_wakeup(socket_set.created + Duration::from_millis(ms));
        assert_eq!(at(1001), at(1049));
        assert!(at(1049) < at(1050) && at(1050) > socket_set.created + Duration::from_millis(1050));
    }
}
