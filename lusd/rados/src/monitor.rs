//! A session with one monitor: login, tickets, and subscriptions to the monitor map and the OSD map.
//!
//! The caller writes [`Session::output`] to the socket and passes what it reads to [`Session::receive`]. Timers and the
//! choice of a monitor are the caller's. Requests made before [`Event::Ready`] are sent when the handshake is complete.

mod messages;
#[cfg(test)]
mod tests;

use std::time::Duration;

use bytes::Bytes;

use crate::address::EntityAddress;
pub use crate::cephx::{Identity, Method};
use crate::cephx::{Key, Login, Tickets};
use crate::msgr::{
    Connection, Endpoints, Error, FRONT_BYTES_MAX, Incoming, Limits, Message, Mode, OwnAddresses, Sender,
    entity,
};

/// The parameters of a session.
#[derive(Clone)]
pub struct Params {
    /// The monitor's address, of the type msgr2 and with the nonce 0.
    pub peer: EntityAddress,
    /// The user, such as `client.lus.a`.
    pub name: String,
    /// The user's key. Without one, cephx is not tried.
    pub key: Option<Key>,
    /// The allowed methods, the preferred one first.
    pub methods: Vec<Method>,
    /// The allowed modes, the preferred one first.
    pub modes: Vec<Mode>,
    /// From the last session, to keep the global ID. A monitor answers an expired one with [`Error::Refused`]; the next
    /// attempt must then go without it.
    pub previous: Option<Identity>,
    /// The nonce of the client's address. The IP address is the one that the monitor sees.
    pub nonce: u32,
    /// Must be higher than that of each earlier connection with the same nonce.
    pub global_seq: u64,
    /// Fresh bytes from a cryptographic random number generator.
    pub random: [u8; 32],
}

/// Something that the monitor sent.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Event {
    /// The handshake is complete. [`Event::Tickets`] follows at once.
    Ready,
    /// Tickets from the login or from [`Session::renew_tickets`].
    Tickets {
        /// For sessions with OSDs.
        tickets: Tickets,
        /// The time until the first of the OSD ticket and the auth ticket expires.
        valid_for: Duration,
    },
    /// The current monitor map, and later each new one. An epoch can come twice.
    MonMap {
        /// The cluster's ID.
        fsid: [u8; 16],
        /// The monitor map's epoch.
        epoch: u32,
        /// Rises when the service keys are replaced, which voids all tickets. Zero if the cluster has no such epoch.
        auth_epoch: u32,
        /// The msgr2 addresses of all monitors.
        addresses: Vec<EntityAddress>,
    },
    /// Encoded OSD maps, each with its epoch, in ascending order. A monitor limits the size of one message: if the last
    /// epoch is below `newest`, the rest may have to be requested by [`Session::subscribe_osdmap`].
    Maps {
        /// The cluster's ID.
        fsid: [u8; 16],
        /// Whole maps.
        full: Vec<(u32, Bytes)>,
        /// Increments.
        increments: Vec<(u32, Bytes)>,
        /// The newest epoch that the monitor has.
        newest: u32,
    },
    /// The answer to [`Session::request_newest_epoch`].
    NewestEpoch {
        /// The number that the request returned.
        request: u64,
        /// The newest epoch of the OSD map.
        epoch: u32,
    },
    /// The answer to [`Session::keepalive`].
    KeepaliveAck,
}

/// Without authentication there is nothing to renew. A version request with this number stands in for the renewal, so
/// that the caller gets its event all the same.
const RENEWAL_REQUEST: u64 = 0;

/// The state of ticket renewal. Only one request may be in flight, because its answer is encrypted with the session key
/// of the ticket that it showed.
#[derive(Clone, Copy, PartialEq, Eq, Default)]
enum Renewal {
    #[default]
    Idle,
    InFlight,
    /// Another renewal was requested meanwhile. The tickets in flight may predate its reason.
    InFlightAndQueued,
}

/// The caller's requests.
#[derive(Default)]
struct Requests {
    /// The first epoch of a subscription that waits for the handshake.
    osdmap_start: Option<u32>,
    /// The number of the last request for the newest epoch.
    last_version_request: u64,
    renewal: Renewal,
}

/// The protocol state of one connection to a monitor.
pub struct Session {
    connection: Connection,
    login: Login,
    requests: Requests,
}

impl Session {
    /// Starts a session. Its first output is ready at once.
    pub fn new(params: Params) -> Self {
        let Params { peer, name, key, methods, modes, previous, nonce, global_seq, random } = params;
        let (peer_type, own) = (entity::MONITOR, OwnAddresses::Learned { nonce });
        let endpoints = Endpoints { peer, peer_type, peer_id: None, own, global_seq, modes };
        // Monitors send no bulk data today. The allowance lets a message of a future type be skipped.
        let limits = Limits { buffered_front_bytes: FRONT_BYTES_MAX, data_bytes: 1 << 20 };
        Self {
            connection: Connection::new(endpoints, limits),
            login: Login::new(name, key, methods, previous, random),
            requests: Requests::default(),
        }
    }

    /// Returns true from [`Event::Ready`] until an error.
    pub fn is_ready(&self) -> bool {
        self.mode().is_some()
    }

    /// Returns the negotiated mode while the session is ready.
    pub fn mode(&self) -> Option<Mode> {
        self.connection.mode()
    }

    /// Returns the value for [`Params::previous`] of the next session. It changes with each [`Event::Tickets`], and is
    /// still available after an error.
    pub fn identity(&self) -> Option<Identity> {
        self.login.identity().cloned()
    }

    /// Asks for each OSD map from `start_epoch` on, for as long as the session lasts. With 0, the first one is the newest
    /// full map. A later call replaces the subscription.
    pub fn subscribe_osdmap(&mut self, start_epoch: u32) {
        match self.connection.sender() {
            Some(sender) => messages::subscribe(sender, "osdmap", start_epoch),
            None => self.requests.osdmap_start = Some(start_epoch),
        }
    }

    /// Asks for the newest epoch of the OSD map. Returns the number that [`Event::NewestEpoch`] will have; numbers start
    /// at 1 in each session.
    pub fn request_newest_epoch(&mut self) -> u64 {
        self.requests.last_version_request += 1;
        if let Some(sender) = self.connection.sender() {
            messages::request_version(sender, self.requests.last_version_request);
        }
        self.requests.last_version_request
    }

    /// Asks for a new OSD ticket and a new auth ticket. During the handshake it does nothing: the login brings both.
    pub fn renew_tickets(&mut self) {
        if let Some(sender) = self.connection.sender() {
            self.requests.renew(&mut self.login, sender);
        }
    }

    /// Asks for an [`Event::KeepaliveAck`]. During the handshake it does nothing.
    pub fn keepalive(&mut self) {
        if let Some(sender) = self.connection.sender() {
            sender.keepalive();
        }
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
        self.connection.receive(input, &mut self.login, |login, sender, incoming| {
            let event = match incoming {
                Incoming::Ready => {
                    self.requests.send_waiting(sender);
                    on_event(Event::Ready);
                    tickets_event(login)
                }
                Incoming::Message(message) => self.requests.handle(&message, login, sender)?,
                Incoming::KeepaliveAck => Some(Event::KeepaliveAck),
            };
            event.into_iter().for_each(&mut on_event);
            Ok(())
        })
    }
}

fn tickets_event(login: &Login) -> Option<Event> {
    login.tickets().map(|(tickets, valid_for)| Event::Tickets { tickets, valid_for })
}

impl Requests {
    fn send_waiting(&mut self, sender: &mut Sender) {
        messages::subscribe(sender, "monmap", 0);
        if let Some(start) = self.osdmap_start.take() {
            messages::subscribe(sender, "osdmap", start);
        }
        (1..=self.last_version_request).for_each(|request| messages::request_version(sender, request));
    }

    fn renew(&mut self, login: &mut Login, sender: &mut Sender) {
        if self.renewal != Renewal::Idle {
            self.renewal = Renewal::InFlightAndQueued;
            return;
        }
        self.renewal = Renewal::InFlight;
        match login.ticket_request() {
            Some(request) => messages::request_tickets(sender, &request),
            None => messages::request_version(sender, RENEWAL_REQUEST),
        }
    }

    fn finish_renewal(&mut self, login: &mut Login, sender: &mut Sender) -> Option<Event> {
        if std::mem::take(&mut self.renewal) == Renewal::InFlightAndQueued {
            self.renew(login, sender);
        }
        tickets_event(login)
    }

    fn handle(
        &mut self,
        message: &Message<'_>,
        login: &mut Login,
        sender: &mut Sender,
    ) -> Result<Option<Event>, Error> {
        Ok(match message.kind {
            messages::MON_MAP => Some(messages::decode_monmap(message)?),
            messages::OSD_MAP => Some(messages::decode_maps(message)?),
            messages::VERSION_REPLY => match messages::decode_version(message)? {
                (RENEWAL_REQUEST, _) => self.finish_renewal(login, sender),
                (request, epoch) => Some(Event::NewestEpoch { request, epoch }),
            },
            messages::AUTH_REPLY => {
                let (global_id, payload) = messages::decode_auth_reply(message)?;
                if self.renewal == Renewal::Idle
                    || login.identity().map(Identity::global_id) != Some(global_id)
                {
                    return Err(Error::Protocol("tickets that were not requested"));
                }
                login.ticket_reply(global_id, payload)?;
                self.finish_renewal(login, sender)
            }
            _ => None,
        })
    }
}
