//! Authentication to a monitor, with the user's key. The same exchange renews the tickets.

use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use bytes::BufMut;

use super::key::{Key, Usage};
use super::ticket::{Credential, Ticket, Tickets, put_client_name};
use super::{Method, Nonces};
use crate::encoding::Decoder;
use crate::msgr::{Authenticator, Error, Secrets, entity};

/// The first byte of a request for tickets, as opposed to an authorizer.
const AUTH_MODE_MONITOR: u8 = 10;
const GET_AUTH_SESSION_KEY: u16 = 0x0100;
/// Credentials without authentication never expire. They get Ceph's default lifetime, so callers need no special case.
const UNAUTHENTICATED_VALIDITY: Duration = Duration::from_secs(3600);

/// A client's global ID, and the ticket with which it may keep that ID in its next monitor session.
#[derive(Clone, PartialEq, Eq)]
pub struct Identity {
    global_id: u64,
    /// `None` without authentication.
    auth_ticket: Option<Ticket>,
}

impl Identity {
    /// Returns the number that the monitors gave this client.
    pub fn global_id(&self) -> u64 {
        self.global_id
    }
}

impl fmt::Debug for Identity {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Identity").field("global_id", &self.global_id).finish_non_exhaustive()
    }
}

pub(crate) struct Login {
    name: String,
    key: Option<Key>,
    /// The current method, then those that are left to try.
    methods: Vec<Method>,
    nonces: Nonces,
    /// The monitor keeps one challenge for the whole session, renewals included.
    server_challenge: Option<[u8; 8]>,
    identity: Option<Identity>,
    tickets: Option<(Tickets, Duration)>,
}

impl Login {
    pub(crate) fn new(
        name: String,
        key: Option<Key>,
        mut methods: Vec<Method>,
        previous: Option<Identity>,
        random: [u8; 32],
    ) -> Self {
        methods.retain(|&method| method == Method::None || key.is_some());
        let nonces = Nonces::new(random);
        Self { name, key, methods, nonces, server_challenge: None, identity: previous, tickets: None }
    }

    pub(crate) fn identity(&self) -> Option<&Identity> {
        self.identity.as_ref()
    }

    /// Returns the newest tickets and their lifetime from the time of issue.
    pub(crate) fn tickets(&self) -> Option<(Tickets, Duration)> {
        self.tickets.clone()
    }

    fn auth_ticket(&self) -> Option<&Ticket> {
        self.identity.as_ref()?.auth_ticket.as_ref()
    }

    /// Returns a request for an auth ticket and an OSD ticket, or `None` unless cephx is in use.
    pub(crate) fn ticket_request(&mut self) -> Option<Vec<u8>> {
        let (key, server_challenge) = (self.key.as_ref()?, self.server_challenge?);
        let client_challenge = self.nonces.next();
        let mut out = Vec::new();
        out.put_u16_le(GET_AUTH_SESSION_KEY);
        // Version 3 promises to show the old ticket whenever a global ID is reclaimed.
        out.put_u8(3);
        out.put_slice(&client_challenge);
        out.put_u64_le(key.proof(server_challenge, client_challenge));
        Ticket::encode(self.auth_ticket(), &mut out);
        out.put_u32_le((entity::AUTH | entity::OSD).into());
        Some(out)
    }

    /// Accepts the answer to [`Self::ticket_request`].
    pub(crate) fn ticket_reply(&mut self, global_id: u64, payload: &[u8]) -> Result<Secrets, Error> {
        let (Some(key), Some(_)) = (&self.key, self.server_challenge) else {
            return Err(Error::Protocol("tickets that were not requested"));
        };
        let mut input = Decoder::new(payload);
        let (request, status) = (input.u16()?, input.i32()?);
        if status != 0 {
            return Err(Error::Refused(status));
        }
        if request != GET_AUTH_SESSION_KEY {
            return Err(Error::Protocol("the answer to another cephx request"));
        }
        let auth_ticket = Ticket::find(&mut input, entity::AUTH, key, self.auth_ticket())?;
        let session_key = auth_ticket.session_key.clone();
        let connection_secret = match input.bytes()? {
            [] => Vec::new(),
            wrapped => {
                let sealed = Decoder::new(wrapped).bytes()?;
                let secret = session_key.open(Usage::ConnectionSecret, sealed, "connection secret")?;
                Decoder::new(&secret).bytes()?.to_vec()
            }
        };
        let osd_ticket = Ticket::find(&mut Decoder::new(input.bytes()?), entity::OSD, &session_key, None)?;
        let valid_for = osd_ticket.valid_for.min(auth_ticket.valid_for);
        let credential = Arc::new(Credential::Ticket(osd_ticket));
        self.tickets = Some((Tickets { global_id, credential }, valid_for));
        self.identity = Some(Identity { global_id, auth_ticket: Some(auth_ticket) });
        Ok(Secrets { session_key: Some(session_key), connection_secret })
    }
}

impl Authenticator for Login {
    fn request(&mut self) -> Result<(Method, Vec<u8>), Error> {
        let method = *self.methods.first().ok_or(Error::NoMethod)?;
        self.server_challenge = None;
        // With cephx, a monitor refuses a global ID that comes without its ticket.
        let reclaimed =
            self.identity().filter(|identity| method == Method::None || identity.auth_ticket.is_some());
        let mut out = vec![AUTH_MODE_MONITOR];
        put_client_name(&mut out, &self.name);
        out.put_u64_le(reclaimed.map_or(0, Identity::global_id));
        Ok((method, out))
    }

    fn fall_back(&mut self, allowed: &[u32]) -> bool {
        let refused = self.methods.first().copied();
        self.methods.retain(|&method| Some(method) != refused && allowed.contains(&(method as u32)));
        !self.methods.is_empty()
    }

    fn answer(&mut self, challenge: &[u8]) -> Result<Vec<u8>, Error> {
        if self.methods.first() != Some(&Method::Cephx) || self.server_challenge.is_some() {
            return Err(Error::Protocol("an unexpected challenge"));
        }
        let mut challenge = Decoder::new(challenge);
        let _version = challenge.u8()?;
        self.server_challenge = Some(challenge.array()?);
        self.ticket_request().ok_or(Error::NoMethod)
    }

    fn finish(&mut self, global_id: u64, payload: &[u8]) -> Result<Secrets, Error> {
        if self.methods.first() != Some(&Method::None) {
            return self.ticket_reply(global_id, payload);
        }
        self.tickets = Some((Tickets::unauthenticated(&self.name, global_id), UNAUTHENTICATED_VALIDITY));
        self.identity = Some(Identity { global_id, auth_ticket: None });
        Ok(Secrets::default())
    }
}
