//! The task that moves bytes between an OSD's socket and its [`Connection`].

use std::cell::RefCell;
use std::future::poll_fn;
use std::io::{self, ErrorKind};
use std::net::SocketAddr;
use std::pin::{Pin, pin};
use std::rc::Rc;
use std::task::{Context, Poll, ready};

use bytes::{BufMut, Bytes};
use lusd_rados::osd::{Event, Session};
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, ReadBuf};
use tokio::net::TcpStream;

use super::Driver;
use super::connection::Connection;

/// The rest of a reply is received directly into the read's buffer if at least this many bytes are missing. For fewer,
/// a copy costs less than the extra system call.
const DIRECT_MIN_BYTES: usize = 16 << 10;
/// After a large reply only this many bytes are staged, because the next reply is probably large too.
const AFTER_LARGE_BYTES: usize = 1 << 10;
/// A reply with at least this many bytes of data is large.
const LARGE_BYTES: usize = 64 << 10;
/// The number of replies for which a connection keeps room between batches.
const BATCH_KEPT: usize = 32;

/// Connects to the OSD and serves the connection. The task is aborted when the connection is closed.
pub(super) async fn run(driver: Rc<Driver>, connection: Rc<RefCell<Connection>>, peer: SocketAddr) {
    let serve = async {
        let stream = TcpStream::connect(peer).await?;
        stream.set_nodelay(true)?;
        let mut socket = Socket { stream, events: Vec::new(), done: Vec::new(), expects_large: false };
        poll_fn(|cx| socket.poll(cx, &driver, &connection)).await
    };
    if let Err(error) = serve.await {
        connection.borrow_mut().fail(&driver, &error);
    }
}

struct Socket {
    stream: TcpStream,
    events: Vec<Event>,
    done: Vec<(u64, Bytes)>,
    expects_large: bool,
}

impl Socket {
    /// Sends and receives until the socket would block. Returns `Ok` if the connection has been closed.
    fn poll(
        &mut self,
        cx: &mut Context<'_>,
        driver: &Driver,
        shared: &RefCell<Connection>,
    ) -> Poll<io::Result<()>> {
        loop {
            let mut connection = shared.borrow_mut();
            let Some(session) = connection.session() else { return Poll::Ready(Ok(())) };
            self.send(cx, session)?;
            if self.poll_receive(cx, session, &mut driver.staging.borrow_mut())?.is_pending() {
                connection.waker.get_or_insert_with(|| cx.waker().clone());
                return Poll::Pending;
            }
            connection.handle(driver, &mut self.events, &mut self.done);
            let is_closed = connection.session().is_none();
            // A completion may submit another read on this connection, or open it again with another socket.
            drop(connection);
            if let Some((_, data)) = self.done.last() {
                self.expects_large = data.len() >= LARGE_BYTES;
                driver.counters().count_native(self.done.len());
                driver.shard.complete_reads(self.done.drain(..));
            }
            if is_closed {
                return Poll::Ready(Ok(()));
            }
            self.events.shrink_to(BATCH_KEPT);
            self.done.shrink_to(BATCH_KEPT);
        }
    }

    fn send(&mut self, cx: &mut Context<'_>, session: &mut Session) -> io::Result<()> {
        while !session.output().is_empty() {
            match Pin::new(&mut self.stream).poll_write(cx, session.output())? {
                Poll::Ready(0) => return Err(ErrorKind::WriteZero.into()),
                Poll::Ready(sent) => session.consume_output(sent),
                Poll::Pending => break,
            }
        }
        Ok(())
    }

    /// Reads from the socket once, and collects the events of that input.
    fn poll_receive(
        &mut self,
        cx: &mut Context<'_>,
        session: &mut Session,
        staging: &mut [u8],
    ) -> Poll<io::Result<()>> {
        let limit = if self.expects_large { AFTER_LARGE_BYTES } else { staging.len() };
        let mut staged = ReadBuf::new(&mut staging[..limit]);
        let received = match session.direct_buffer() {
            Some((buffer, missing)) if missing >= DIRECT_MIN_BYTES || self.expects_large => {
                ready!(pin!(self.stream.read_buf(&mut buffer.limit(missing))).poll(cx))?
            }
            _ => {
                ready!(Pin::new(&mut self.stream).poll_read(cx, &mut staged))?;
                staged.filled().len()
            }
        };
        if received == 0 {
            return Poll::Ready(Err(io::Error::new(
                ErrorKind::UnexpectedEof,
                "the OSD closed the connection",
            )));
        }
        Poll::Ready(
            session.receive(staged.filled(), |event| self.events.push(event)).map_err(io::Error::other),
        )
    }
}
