//! The byte stream of a connection: a TCP socket with or without encryption, or an in-memory stream in the simulation.

use std::cell::RefCell;
use std::io::{self, IoSlice};
use std::net::{Shutdown, SocketAddr};
#[cfg(feature = "simulation")]
use std::task::{Context, Poll};

use bytes::BufMut;
use lusd_common::peer_socket::PeerSocket;
use socket2::SockRef;
use tokio::net::TcpStream;

use crate::{sealed, tcp_info, tls};

/// A non-blocking byte stream. Methods behave and fail like those of [`TcpStream`] with the same name.
#[derive(Debug)]
pub enum Stream {
    /// A socket, and its TLS session if it has one.
    Tcp(TcpStream, Option<Box<RefCell<tls::Session>>>),
    /// An encrypted socket to another daemon.
    Sealed(TcpStream, Box<RefCell<sealed::Session>>),
    /// One end of a simulated connection.
    #[cfg(feature = "simulation")]
    Simulated(Box<dyn SimulatedStream>),
}

/// One end of a simulated connection, with an unlimited send buffer. Dropping it closes the connection.
#[cfg(feature = "simulation")]
#[expect(missing_docs, reason = "see the methods of `Stream`")]
pub trait SimulatedStream: std::fmt::Debug {
    fn local_addr(&self) -> SocketAddr;
    fn peer_addr(&self) -> SocketAddr;
    fn poll_readable(&self, cx: &mut Context<'_>) -> Poll<()>;
    fn try_read_buf(&self, buf: &mut dyn BufMut) -> io::Result<usize>;
    fn try_write_vectored(&self, slices: &[IoSlice<'_>]) -> io::Result<usize>;
    fn shutdown_write(&self);
    fn has_acknowledged_all(&self) -> bool;
    fn is_established(&self) -> bool;
}

/// Evaluates the first expression for a socket, and the second for a simulated stream.
macro_rules! either {
    ($self:ident, $stream:pat => $tcp:expr, $simulated:expr) => {
        match $self {
            Stream::Tcp($stream, _) | Stream::Sealed($stream, _) => $tcp,
            #[cfg(feature = "simulation")]
            Stream::Simulated($stream) => $simulated,
        }
    };
}

impl Stream {
    /// Registers a socket with the runtime of the calling thread.
    pub fn from_std(stream: std::net::TcpStream) -> io::Result<Self> {
        stream.set_nonblocking(true)?;
        TcpStream::from_std(stream).map(|socket| Self::Tcp(socket, None))
    }

    /// Like [`from_std`](Self::from_std), for a socket that may be encrypted.
    pub fn from_peer(PeerSocket { stream, cipher }: PeerSocket) -> io::Result<Self> {
        let Some(cipher) = cipher else { return Self::from_std(stream) };
        stream.set_nonblocking(true)?;
        Ok(Self::Sealed(TcpStream::from_std(stream)?, Box::new(sealed::Session::new(cipher).into())))
    }

    /// Sets the TLS session through which all further data passes, and returns the previous one.
    pub fn replace_tls(&mut self, session: Option<tls::Session>) -> Option<tls::Session> {
        match self {
            Self::Tcp(_, tls) => {
                std::mem::replace(tls, session.map(|it| Box::new(it.into()))).map(|it| it.into_inner())
            }
            Self::Sealed(..) => None,
            #[cfg(feature = "simulation")]
            Self::Simulated(_) => None,
        }
    }

    /// Returns the identity of the key that the peer has proved, if the stream is encrypted.
    pub fn tls_identity(&self) -> Option<String> {
        let Self::Tcp(_, Some(tls)) = self else { return None };
        Some(tls.borrow().identity().to_owned())
    }

    /// Returns the pre-shared key that the peer has proved, if the stream is encrypted.
    pub fn tls_psk(&self) -> Option<[u8; 32]> {
        let Self::Tcp(_, Some(tls)) = self else { return None };
        Some(tls.borrow().psk())
    }

    /// Deregisters the socket, so that another thread can take it. A TLS session must be moved separately. An encrypted
    /// socket to another daemon cannot move.
    pub fn into_std(self) -> io::Result<std::net::TcpStream> {
        let Self::Tcp(socket, _) = self else { return Err(io::ErrorKind::Unsupported.into()) };
        socket.into_std()
    }

    /// Returns the socket, unless the stream is simulated.
    pub fn tcp(&self) -> Option<&TcpStream> {
        either!(self, _stream => Some(_stream), None)
    }

    /// Returns the address of this end.
    pub fn local_addr(&self) -> io::Result<SocketAddr> {
        either!(self, stream => stream.local_addr(), Ok(stream.local_addr()))
    }

    /// Returns the address of the other end.
    pub fn peer_addr(&self) -> io::Result<SocketAddr> {
        either!(self, stream => stream.peer_addr(), Ok(stream.peer_addr()))
    }

    /// Waits until a read may succeed.
    #[inline]
    pub async fn readable(&self) -> io::Result<()> {
        match self {
            Self::Tcp(_, Some(tls)) if tls.borrow().has_input() => return Ok(()),
            Self::Sealed(_, session) if session.borrow().is_damaged() => return std::future::pending().await,
            Self::Sealed(_, session) if session.borrow().has_input() => return Ok(()),
            _ => {}
        }
        either!(self, stream => stream.readable().await, std::future::poll_fn(|cx| stream.poll_readable(cx).map(Ok)).await)
    }

    /// Waits until a write may succeed.
    #[inline]
    pub async fn writable(&self) -> io::Result<()> {
        either!(self, _stream => _stream.writable().await, Ok(()))
    }

    /// Appends available input to `buf`. Fails with `Interrupted` if TLS has consumed input that yields no data yet.
    #[inline]
    pub fn try_read_buf(&self, buf: &mut impl BufMut) -> io::Result<usize> {
        if let Self::Tcp(socket, Some(tls)) = self {
            return tls.borrow_mut().read(socket, buf);
        }
        if let Self::Sealed(socket, session) = self {
            return session.borrow_mut().read(socket, buf);
        }
        either!(self, stream => stream.try_read_buf(buf), stream.try_read_buf(buf))
    }

    /// Writes as much as the send buffer takes. With encryption, the call after `WouldBlock` must begin with the same data.
    #[inline]
    pub fn try_write_vectored(&self, slices: &[IoSlice<'_>]) -> io::Result<usize> {
        if let Self::Tcp(socket, Some(tls)) = self {
            return tls.borrow_mut().write(socket, slices);
        }
        if let Self::Sealed(socket, session) = self {
            return session.borrow_mut().write(socket, slices);
        }
        either!(self, stream => stream.try_write_vectored(slices), stream.try_write_vectored(slices))
    }

    /// Sends a FIN after the data that was written.
    pub fn shutdown_write(&self) -> io::Result<()> {
        if let Self::Tcp(socket, Some(tls)) = self {
            tls.borrow_mut().close(socket);
        }
        either!(self, stream => SockRef::from(stream).shutdown(Shutdown::Write), {
            stream.shutdown_write();
            Ok(())
        })
    }

    /// See [`tcp_info::has_acknowledged_all`]. An error counts as false.
    pub fn has_acknowledged_all(&self) -> bool {
        either!(self, stream => tcp_info::has_acknowledged_all(stream).unwrap_or(false), stream.has_acknowledged_all())
    }

    /// See [`tcp_info::is_established`]. An error counts as false.
    pub fn is_established(&self) -> bool {
        either!(self, stream => tcp_info::is_established(stream).unwrap_or(false), stream.is_established())
    }
}
