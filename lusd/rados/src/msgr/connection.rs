//! A connection: the handshake, then messages in both directions.

use bytes::BufMut;

use super::frame::tag;
use super::handshake::{Authenticator, Endpoints, Established, Handshake};
use super::reader::{Frame, Limits, Reader};
use super::writer::Writer;
use super::{Error, Message, Mode};
use crate::encoding::Decoder;

const HEADER_BYTES: usize = 41;

/// The constant header fields of an outgoing message.
#[derive(Clone, Copy)]
pub(crate) struct MessageType {
    pub(crate) kind: u16,
    pub(crate) version: u16,
    pub(crate) oldest_compatible: u16,
    pub(crate) priority: u16,
}

/// The events that a connection passes to its session.
pub(crate) enum Incoming<'a> {
    Ready,
    Message(Message<'a>),
    KeepaliveAck,
}

/// The sending half of an established connection.
#[derive(Default)]
pub(crate) struct Sender {
    writer: Writer,
    /// The sequence numbers of the last message in each direction.
    sent_seq: u64,
    received_seq: u64,
}

impl Sender {
    /// Queues a message whose front segment, of exactly `len` bytes, `front` appends.
    pub(crate) fn send_with(
        &mut self,
        of: MessageType,
        tid: u64,
        len: usize,
        front: impl FnOnce(&mut Vec<u8>),
    ) {
        /// The only flag of a header: the message is complete.
        const COMPLETE: u8 = 1;
        self.sent_seq += 1;
        let mut header = [0; HEADER_BYTES];
        let mut out = &mut header[..];
        out.put_u64_le(self.sent_seq);
        out.put_u64_le(tid);
        out.put_u16_le(of.kind);
        out.put_u16_le(of.priority);
        out.put_u16_le(of.version);
        // The padding and the alignment of the data segment.
        out.put_slice(&[0; 6]);
        out.put_u64_le(self.received_seq);
        out.put_u8(COMPLETE);
        out.put_u16_le(of.oldest_compatible);
        self.writer.frame(tag::MESSAGE, &header, len, front);
    }

    /// Queues a message without a transaction ID.
    pub(crate) fn send(&mut self, of: MessageType, front: &[u8]) {
        self.send_with(of, 0, front.len(), |out| out.put_slice(front));
    }

    pub(crate) fn keepalive(&mut self) {
        // The daemon only echoes the timestamp, so any value will do.
        self.writer.control(tag::KEEPALIVE, &[0; 8]);
    }

    /// Handles the frames that concern only the connection, and converts the others.
    fn accept<'a>(&mut self, frame: Frame<'a>) -> Result<Option<Incoming<'a>>, Error> {
        let mut header = Decoder::new(frame.first);
        match frame.tag {
            tag::MESSAGE => {
                let (seq, tid, kind) = (header.u64()?, header.u64()?, header.u16()?);
                let (_priority, version) = (header.u16()?, header.u16()?);
                let (_data_layout, _ack_seq, _flags) = (header.take(6)?, header.u64()?, header.u8()?);
                let oldest_compatible = header.u16()?;
                if seq <= self.received_seq {
                    return Err(Error::Protocol("repeated message sequence number"));
                }
                self.received_seq = seq;
                let (front, data) = (frame.front, frame.data);
                Ok(Some(Incoming::Message(Message { kind, version, oldest_compatible, tid, front, data })))
            }
            tag::KEEPALIVE => {
                self.writer.control(tag::KEEPALIVE_ACK, header.take(8)?);
                Ok(None)
            }
            tag::KEEPALIVE_ACK => Ok(Some(Incoming::KeepaliveAck)),
            tag::ACK => Ok(None),
            tag => Err(Error::UnexpectedFrame(tag)),
        }
    }
}

enum State {
    /// Boxed, so that an established connection does not keep the memory.
    Connecting(Box<Handshake>),
    Established(Established),
    Failed(Error),
}

pub(crate) struct Connection {
    state: State,
    limits: Limits,
    reader: Reader,
    sender: Sender,
}

impl Connection {
    /// Queues the banner.
    pub(crate) fn new(endpoints: Endpoints, limits: Limits) -> Self {
        let mut sender = Sender::default();
        let state = State::Connecting(Box::new(Handshake::start(endpoints, &mut sender.writer)));
        Self { state, limits, reader: Reader::default(), sender }
    }

    fn established(&self) -> Option<&Established> {
        if let State::Established(established) = &self.state { Some(established) } else { None }
    }

    pub(crate) fn mode(&self) -> Option<Mode> {
        self.established().map(|established| established.mode)
    }

    pub(crate) fn peer_features(&self) -> Option<u64> {
        self.established().map(|established| established.peer_features)
    }

    /// Returns `None` during the handshake and after an error.
    pub(crate) fn sender(&mut self) -> Option<&mut Sender> {
        self.established().is_some().then_some(&mut self.sender)
    }

    pub(crate) fn output(&self) -> &[u8] {
        self.sender.writer.output()
    }

    pub(crate) fn consume_output(&mut self, len: usize) {
        self.sender.writer.consume(len);
    }

    pub(crate) fn direct_buffer(&mut self) -> Option<(&mut Vec<u8>, usize)> {
        self.established()?;
        self.reader.direct_buffer()
    }

    /// Consumes all of `input`. After an error, every later call returns the same error.
    pub(crate) fn receive<A: Authenticator>(
        &mut self,
        input: &[u8],
        auth: &mut A,
        handle: impl FnMut(&mut A, &mut Sender, Incoming<'_>) -> Result<(), Error>,
    ) -> Result<(), Error> {
        self.advance(input, auth, handle).inspect_err(|&error| {
            (self.state, self.reader) = (State::Failed(error), Reader::default());
        })
    }

    fn advance<A: Authenticator>(
        &mut self,
        mut input: &[u8],
        auth: &mut A,
        mut handle: impl FnMut(&mut A, &mut Sender, Incoming<'_>) -> Result<(), Error>,
    ) -> Result<(), Error> {
        match &mut self.state {
            State::Failed(error) => return Err(*error),
            State::Connecting(handshake) => {
                let outcome =
                    handshake.receive(&mut input, &mut self.reader, &mut self.sender.writer, auth)?;
                let Some(established) = outcome else { return Ok(()) };
                self.state = State::Established(established);
                handle(auth, &mut self.sender, Incoming::Ready)?;
            }
            State::Established(_) => {}
        }
        while let Some(frame) = self.reader.read(&mut input, Some(self.limits))? {
            if let Some(incoming) = self.sender.accept(frame)? {
                handle(auth, &mut self.sender, incoming)?;
            }
        }
        Ok(())
    }
}

#[cfg(test)]
impl Connection {
    /// Skips the handshake, and returns the daemon's end.
    pub(crate) fn establish(&mut self, mode: Mode) -> super::testing::Daemon {
        let daemon;
        self.sender = Sender::default();
        (daemon, self.reader.cipher, self.sender.writer.cipher) = super::testing::Daemon::new(mode);
        self.state = State::Established(Established { mode, peer_features: crate::features::SUPPORTED });
        daemon
    }

    /// Returns the capacity of all buffers.
    pub(crate) fn buffer_bytes(&self) -> usize {
        self.reader.capacity() + self.sender.writer.capacity()
    }
}
