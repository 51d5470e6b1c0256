//! A session with one OSD, for reading objects.
//!
//! The caller writes [`Session::output`] to the socket and passes what it reads to [`Session::receive`]. The session
//! keeps no record of requests: matching replies, timeouts and retries are the caller's.

mod messages;
mod sparse;
#[cfg(test)]
mod tests;

use bytes::Bytes;

pub use self::sparse::SparseData;
use crate::address::EntityAddress;
use crate::cephx::{Authorizer, Tickets};
use crate::msgr::{
    Connection, DATA_BYTES_MAX, Endpoints, Error, Incoming, Limits, Mode, OwnAddresses, entity,
};
use crate::pg::{OsdId, PgId};

/// The result of a read that the OSD redirected to another pool: `-EXDEV`. The OSD's own result is `-ENOENT`, which
/// would be mistaken for an absent object.
pub const REDIRECTED: i32 = -18;

/// The longest object name or namespace. Ceph's default limits are 2,048 and 256 bytes.
pub const NAME_BYTES_MAX: usize = 2048;

/// The longest front segment that is buffered. It fits a backoff, which names two objects. Longer ones are OSD maps, and
/// are discarded as they arrive, so that a new epoch does not cost a map's memory for each OSD.
const BUFFERED_FRONT_BYTES_MAX: usize = 16 << 10;

/// The parameters of a session.
#[derive(Clone)]
pub struct Params {
    /// The OSD's msgr2 address, exactly as the OSD map has it.
    pub peer: EntityAddress,
    /// The OSD's number. Another OSD at that address is an error.
    pub osd: OsdId,
    /// The client's addresses, which are sent unchanged. The OSD compares the first with its blocklist, and keeps one
    /// connection for each pair.
    pub own_addresses: [EntityAddress; 2],
    /// Must be higher than that of each earlier connection with the same `own_addresses`.
    pub global_seq: u64,
    /// The allowed modes, the preferred one first.
    pub modes: Vec<Mode>,
    /// From a monitor session.
    pub tickets: Tickets,
    /// Fresh bytes from a cryptographic random number generator.
    pub random: [u8; 32],
}

/// A read of an object, at its primary OSD.
#[derive(Clone, Copy, Debug)]
pub struct Read<'a> {
    /// Identifies the reply.
    pub tid: u64,
    /// The epoch of the OSD map that placed the object.
    pub epoch: u32,
    /// The object's PG, after the reduction by `pg_num`.
    pub pg: PgId,
    /// The primary's shard, if the pool is erasure-coded.
    pub shard: Option<i8>,
    /// The full hash of the object's name.
    pub hash: u32,
    /// The object's namespace.
    pub namespace: &'a [u8],
    /// The object's name.
    pub object: &'a [u8],
    /// The first byte to read.
    pub offset: u64,
    /// The number of bytes, from 1 to [`DATA_BYTES_MAX`].
    pub len: u32,
}

/// Something that the OSD sent.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Event {
    /// The handshake is complete, and reads can be sent.
    Ready,
    /// The answer to a read.
    Reply {
        /// From the request.
        tid: u64,
        /// Zero, or a negative Linux errno. See also [`REDIRECTED`].
        result: i32,
        /// The epoch of the OSD's map.
        epoch: u32,
        /// Empty after an error, and short if the object ends early. The caller must check that it is not longer than
        /// the request, which the session does not remember.
        data: Bytes,
    },
    /// The answer to a sparse read that succeeded. One that failed gets an [`Event::Reply`].
    SparseReply {
        /// From the request.
        tid: u64,
        /// The epoch of the OSD's map.
        epoch: u32,
        /// The extents and their data.
        data: SparseData,
    },
    /// The OSD drops requests for some or all objects of a PG, or accepts them again. The session has acknowledged it.
    Backoff {
        /// The PG.
        pg: PgId,
        /// True when the backoff begins, false when it ends.
        blocked: bool,
        /// Pairs the beginning with the end. One PG can have several backoffs at once.
        id: u64,
    },
    /// The OSD sent OSD maps, because a request had an old epoch. The maps are discarded.
    Map {
        /// The OSD's newest epoch, unless the message was too long to be decoded.
        newest: Option<u32>,
    },
}

/// The protocol state of one connection to an OSD. When idle it holds under 8 KiB.
pub struct Session {
    connection: Connection,
    authorizer: Authorizer,
}

impl Session {
    /// Starts a session. Its first output is ready at once.
    pub fn new(params: Params) -> Self {
        let Params { peer, osd, own_addresses, global_seq, modes, tickets, random } = params;
        let (peer_type, peer_id, own) = (entity::OSD, Some(osd.into()), OwnAddresses::Given(own_addresses));
        let limits = Limits { buffered_front_bytes: BUFFERED_FRONT_BYTES_MAX, data_bytes: DATA_BYTES_MAX };
        let connection =
            Connection::new(Endpoints { peer, peer_type, peer_id, own, global_seq, modes }, limits);
        Self { connection, authorizer: Authorizer::new(tickets, random) }
    }

    /// Returns true from [`Event::Ready`] until an error.
    pub fn is_ready(&self) -> bool {
        self.mode().is_some()
    }

    /// Returns the negotiated mode while the session is ready.
    pub fn mode(&self) -> Option<Mode> {
        self.connection.mode()
    }

    /// Returns the OSD's feature bits while the session is ready.
    pub fn peer_features(&self) -> Option<u64> {
        self.connection.peer_features()
    }

    /// Appends a request to the output. Returns false, and appends nothing, if the session is not ready or if a length
    /// is out of range. An OSD would take a length of zero for the whole object.
    pub fn send_read(&mut self, read: &Read<'_>) -> bool {
        self.send(read, false)
    }

    /// Like [`Self::send_read`], but the OSD leaves the object's holes out of its reply.
    pub fn send_sparse_read(&mut self, read: &Read<'_>) -> bool {
        self.send(read, true)
    }

    fn send(&mut self, read: &Read<'_>, is_sparse: bool) -> bool {
        let in_range = (1..=DATA_BYTES_MAX).contains(&(read.len as usize))
            && read.object.len().max(read.namespace.len()) <= NAME_BYTES_MAX;
        let Some(sender) = self.connection.sender().filter(|_| in_range) else { return false };
        messages::send_read(sender, read, is_sparse);
        true
    }

    /// Returns the bytes that wait for the socket. [`Self::receive`] can add to them.
    pub fn output(&self) -> &[u8] {
        self.connection.output()
    }

    /// Removes the first `len` bytes of the output, after the socket took them.
    pub fn consume_output(&mut self, len: usize) {
        self.connection.consume_output(len);
    }

    /// Consumes all of `input`, and keeps only an incomplete frame. Events before an error are valid.
    pub fn receive(&mut self, input: &[u8], mut on_event: impl FnMut(Event)) -> Result<(), Error> {
        self.connection.receive(input, &mut self.authorizer, |_, sender, incoming| {
            match incoming {
                Incoming::Ready => on_event(Event::Ready),
                Incoming::Message(message) => match message.kind {
                    messages::REPLY => on_event(messages::decode_reply(message)?),
                    messages::BACKOFF => on_event(messages::accept_backoff(sender, &message)?),
                    messages::OSD_MAP => {
                        on_event(Event::Map { newest: messages::decode_newest_epoch(&message).ok() })
                    }
                    _ => {}
                },
                Incoming::KeepaliveAck => {}
            }
            Ok(())
        })
    }

    /// Returns the buffer of the reply in progress and the number of bytes that it lacks, if the socket's next bytes
    /// belong there. The buffer has that much spare capacity. The caller may append up to that many bytes, and must then
    /// call [`Self::receive`] with the bytes that followed, even if there are none.
    pub fn direct_buffer(&mut self) -> Option<(&mut Vec<u8>, usize)> {
        self.connection.direct_buffer()
    }
}
