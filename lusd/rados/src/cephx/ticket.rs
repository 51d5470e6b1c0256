//! Tickets, as monitors issue them.

use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use bytes::BufMut;

use super::key::{Key, Usage};
use crate::encoding::{DecodeError, Decoder, put_bytes};
use crate::msgr::{Error, entity};

/// The right to use one service.
#[derive(Clone, PartialEq, Eq)]
pub(super) struct Ticket {
    /// Shared with the service, which finds its copy in `blob`.
    pub(super) session_key: Key,
    /// Names the service's rotating key that encrypts `blob`.
    secret_id: u64,
    blob: Vec<u8>,
    pub(super) valid_for: Duration,
}

impl Ticket {
    /// Returns the ticket for `service` from a monitor's list. `key` decrypts the session keys. `previous` is the ticket
    /// that the client showed, whose session key encrypts its successor.
    pub(super) fn find(
        input: &mut Decoder<'_>,
        service: u8,
        key: &Key,
        previous: Option<&Self>,
    ) -> Result<Self, Error> {
        let _version = input.u8()?;
        let mut found = None;
        for _ in 0..input.count()? {
            let (id, ticket) = (input.u32()?, Self::decode(input, key, previous)?);
            if id == u32::from(service) {
                found = Some(ticket);
            }
        }
        found.ok_or(Error::Protocol("the monitor did not issue a requested ticket"))
    }

    fn decode(input: &mut Decoder<'_>, key: &Key, previous: Option<&Self>) -> Result<Self, Error> {
        let _version = input.u8()?;
        let grant = key.open(Usage::SessionKey, input.bytes()?, "session key")?;
        let mut grant = Decoder::new(&grant);
        let _version = grant.u8()?;
        let session_key = Key::decode(&mut grant).map_err(|_| DecodeError::Invalid("session key"))?;
        let valid_for = Duration::from_secs(grant.u32()?.into()) + Duration::from_nanos(grant.u32()?.into());

        let decrypted;
        let mut ticket = Decoder::new(if input.bool()? {
            let previous = previous.ok_or(Error::Protocol("an encrypted ticket without a previous one"))?;
            decrypted = previous.session_key.open(Usage::Ticket, input.bytes()?, "ticket")?;
            Decoder::new(&decrypted).bytes()?
        } else {
            input.bytes()?
        });
        let (_version, secret_id, blob) = (ticket.u8()?, ticket.u64()?, ticket.bytes()?.to_vec());
        Ok(Self { session_key, secret_id, blob, valid_for })
    }

    /// Appends the part that the client shows to the service, or an empty one.
    pub(super) fn encode(ticket: Option<&Self>, out: &mut Vec<u8>) {
        out.put_u8(1);
        out.put_u64_le(ticket.map_or(0, |ticket| ticket.secret_id));
        put_bytes(out, ticket.map_or(&[], |ticket| &ticket.blob));
    }
}

/// Appends the name of a client, with or without the prefix `client.`, as Ceph's `EntityName`.
pub(super) fn put_client_name(out: &mut Vec<u8>, name: &str) {
    out.put_u32_le(entity::CLIENT.into());
    put_bytes(out, name.strip_prefix("client.").unwrap_or(name).as_bytes());
}

/// The credential that a client shows to an OSD.
#[derive(PartialEq, Eq)]
pub(super) enum Credential {
    /// The user's name, in a cluster without authentication.
    Name(String),
    Ticket(Ticket),
}

/// All that a client needs to authenticate to OSDs. Cloning is cheap.
#[derive(Clone, PartialEq, Eq)]
pub struct Tickets {
    pub(super) global_id: u64,
    pub(super) credential: Arc<Credential>,
}

impl Tickets {
    /// Returns the credentials of the user `name` in a cluster without authentication.
    pub fn unauthenticated(name: &str, global_id: u64) -> Self {
        Self { global_id, credential: Arc::new(Credential::Name(name.to_owned())) }
    }

    /// Returns the number that the monitors gave this client, as in `client.4711`.
    pub fn global_id(&self) -> u64 {
        self.global_id
    }
}

impl fmt::Debug for Tickets {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut fields = f.debug_struct("Tickets");
        fields.field("global_id", &self.global_id);
        if let Credential::Ticket(ticket) = &*self.credential {
            fields.field("session_key", &ticket.session_key);
        }
        fields.finish_non_exhaustive()
    }
}
