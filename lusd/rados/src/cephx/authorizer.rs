//! Authentication to an OSD, with a ticket.

use bytes::BufMut;

use super::key::Usage;
use super::ticket::{Credential, Ticket, Tickets, put_client_name};
use super::{Method, Nonces};
use crate::encoding::{Decoder, put_bytes};
use crate::msgr::{Authenticator, Error, Secrets, entity};

pub(crate) struct Authorizer {
    tickets: Tickets,
    nonces: Nonces,
    /// The OSD proves that it can read the ticket by returning this number plus one.
    nonce: u64,
}

impl Authorizer {
    pub(crate) fn new(tickets: Tickets, random: [u8; 32]) -> Self {
        let mut nonces = Nonces::new(random);
        Self { tickets, nonce: u64::from_le_bytes(nonces.next()), nonces }
    }

    fn encode(&mut self, challenge: Option<u64>) -> (Method, Vec<u8>) {
        let mut out = vec![1];
        match &*self.tickets.credential {
            Credential::Name(name) => {
                put_client_name(&mut out, name);
                out.put_u64_le(self.tickets.global_id);
                (Method::None, out)
            }
            Credential::Ticket(ticket) => {
                out.put_u64_le(self.tickets.global_id);
                out.put_u32_le(entity::OSD.into());
                Ticket::encode(Some(ticket), &mut out);
                let mut proof = vec![2];
                proof.put_u64_le(self.nonce);
                proof.put_u8(challenge.is_some().into());
                proof.put_u64_le(challenge.map_or(0, |challenge| challenge.wrapping_add(1)));
                put_bytes(&mut out, &ticket.session_key.seal(Usage::Authorizer, self.nonces.next(), &proof));
                (Method::Cephx, out)
            }
        }
    }
}

impl Authenticator for Authorizer {
    fn request(&mut self) -> Result<(Method, Vec<u8>), Error> {
        Ok(self.encode(None))
    }

    fn fall_back(&mut self, _allowed: &[u32]) -> bool {
        false
    }

    fn answer(&mut self, challenge: &[u8]) -> Result<Vec<u8>, Error> {
        let Credential::Ticket(ticket) = &*self.tickets.credential else {
            return Err(Error::Protocol("a challenge without cephx"));
        };
        let challenge = ticket.session_key.open(Usage::Challenge, challenge, "challenge")?;
        let mut challenge = Decoder::new(&challenge);
        let _version = challenge.u8()?;
        Ok(self.encode(Some(challenge.u64()?)).1)
    }

    fn finish(&mut self, global_id: u64, payload: &[u8]) -> Result<Secrets, Error> {
        if global_id != self.tickets.global_id {
            return Err(Error::Protocol("the OSD names another global ID"));
        }
        let Credential::Ticket(Ticket { session_key, .. }) = &*self.tickets.credential else {
            return Ok(Secrets::default());
        };
        let reply =
            session_key.open(Usage::AuthorizerReply, Decoder::new(payload).bytes()?, "authorizer reply")?;
        let mut reply = Decoder::new(&reply);
        let version = reply.u8()?;
        if reply.u64()? != self.nonce.wrapping_add(1) {
            return Err(Error::Unauthentic("nonce"));
        }
        let connection_secret = if version >= 2 { reply.bytes()?.to_vec() } else { Vec::new() };
        Ok(Secrets { session_key: Some(session_key.clone()), connection_secret })
    }
}
