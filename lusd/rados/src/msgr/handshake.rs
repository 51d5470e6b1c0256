//! The start of a connection: banner, hello, authentication, signatures and identities.

use std::net::SocketAddr;

use bytes::BufMut;
use constant_time_eq::constant_time_eq;

use super::frame::{Cipher, tag};
use super::reader::{Reader, fill};
use super::writer::Writer;
use super::{CONTROL_BYTES_MAX, Error, Mode, entity};
use crate::address::{AddressType, EntityAddress};
use crate::cephx::{Key, Method};
use crate::encoding::{Decoder, put_bytes};
use crate::features;

const BANNER_PREFIX: &[u8] = b"ceph v2\n";
/// The banner's feature bit for msgr2.1.
const REVISION_1: u64 = 1;
/// The flag of an identity frame for a session that ends with its connection.
const FLAG_LOSSY: u64 = 1;
/// The most that a daemon may send before it is authenticated.
const TRANSCRIPT_BYTES_MAX: usize = 2 * CONTROL_BYTES_MAX;

/// The client's side of an authentication method.
pub(crate) trait Authenticator {
    /// Starts an attempt, and returns its method and the first payload.
    fn request(&mut self) -> Result<(Method, Vec<u8>), Error>;
    /// Moves to the next method among those that the daemon allows. Returns false if none is left.
    fn fall_back(&mut self, allowed: &[u32]) -> bool;
    /// Answers the daemon's challenge.
    fn answer(&mut self, challenge: &[u8]) -> Result<Vec<u8>, Error>;
    /// Verifies the daemon's last payload.
    fn finish(&mut self, global_id: u64, payload: &[u8]) -> Result<Secrets, Error>;
}

/// The result of authentication. Both fields are empty for the method `none`.
#[derive(Default)]
pub(crate) struct Secrets {
    /// Signs the handshake.
    pub(crate) session_key: Option<Key>,
    /// The key and the nonces of secure mode.
    pub(crate) connection_secret: Vec<u8>,
}

/// The addresses by which the client identifies itself.
pub(crate) enum OwnAddresses {
    /// Exactly these.
    Given([EntityAddress; 2]),
    /// The IP address that the daemon sees, with this nonce.
    Learned { nonce: u32 },
}

/// The two ends of a connection.
pub(crate) struct Endpoints {
    pub(crate) peer: EntityAddress,
    pub(crate) peer_type: u8,
    /// The number that the daemon must have, if it matters.
    pub(crate) peer_id: Option<i64>,
    pub(crate) own: OwnAddresses,
    pub(crate) global_seq: u64,
    /// The allowed modes, the preferred one first.
    pub(crate) modes: Vec<Mode>,
}

/// The outcome of a handshake.
#[derive(Clone, Copy)]
pub(super) struct Established {
    pub(super) mode: Mode,
    pub(super) peer_features: u64,
}

/// The next thing that the daemon must send.
#[derive(Clone, Copy)]
enum Expect {
    Banner,
    Hello,
    Auth(Method),
    Signature { mode: Mode, global_id: u64, expected: [u8; 32] },
    Ident(Mode),
}

pub(super) struct Handshake {
    endpoints: Endpoints,
    expect: Expect,
    /// The client's address as the daemon sees it.
    seen_as: Option<SocketAddr>,
    /// All bytes up to the end of authentication. Both ends sign them, which exposes a downgrade.
    sent: Vec<u8>,
    received: Vec<u8>,
}

impl Handshake {
    pub(super) fn start(endpoints: Endpoints, writer: &mut Writer) -> Self {
        let mut sent = BANNER_PREFIX.to_vec();
        sent.put_u16_le(16);
        let (supported, required) = (REVISION_1, REVISION_1);
        sent.put_u64_le(supported);
        sent.put_u64_le(required);
        writer.raw(&sent);
        Self { endpoints, expect: Expect::Banner, seen_as: None, sent, received: Vec::new() }
    }

    /// Consumes `input` until it ends or the handshake does.
    pub(super) fn receive(
        &mut self,
        input: &mut &[u8],
        reader: &mut Reader,
        writer: &mut Writer,
        auth: &mut dyn Authenticator,
    ) -> Result<Option<Established>, Error> {
        if matches!(self.expect, Expect::Banner) && !self.banner(input, writer)? {
            return Ok(None);
        }
        loop {
            let before = *input;
            let frame = reader.read(input, None)?;
            if matches!(self.expect, Expect::Hello | Expect::Auth(_)) {
                self.received.put_slice(&before[..before.len() - input.len()]);
                if self.received.len() > TRANSCRIPT_BYTES_MAX {
                    return Err(Error::TooLong("the handshake"));
                }
            }
            let Some(frame) = frame else { return Ok(None) };
            let mut payload = Decoder::new(frame.first);
            match (self.expect, frame.tag) {
                (Expect::Hello, tag::HELLO) => self.hello(payload, writer, auth)?,
                (Expect::Auth(_), tag::AUTH_BAD_METHOD) => self.auth_refused(payload, writer, auth)?,
                (Expect::Auth(_), tag::AUTH_REPLY_MORE) => {
                    let mut out = Vec::new();
                    put_bytes(&mut out, &auth.answer(payload.bytes()?)?);
                    self.send_signed(writer, tag::AUTH_REQUEST_MORE, &out);
                }
                (Expect::Auth(method), tag::AUTH_DONE) => {
                    reader.cipher = self.auth_done(method, payload, writer, auth)?;
                }
                (Expect::Signature { mode, global_id, expected }, tag::AUTH_SIGNATURE) => {
                    if !constant_time_eq(frame.first, &expected) {
                        return Err(Error::Unauthentic("handshake signature"));
                    }
                    self.send_ident(global_id, writer);
                    self.expect = Expect::Ident(mode);
                }
                (Expect::Ident(mode), tag::SERVER_IDENT) => {
                    return self.server_ident(mode, payload).map(Some);
                }
                (Expect::Ident(_), tag::IDENT_MISSING_FEATURES) => {
                    return Err(Error::MissingFeatures(payload.u64()?));
                }
                (_, tag) => return Err(Error::UnexpectedFrame(tag)),
            }
        }
    }

    fn send_signed(&mut self, writer: &mut Writer, tag: u8, payload: &[u8]) {
        self.sent.put_slice(writer.control(tag, payload));
    }

    /// Returns true when the daemon's banner is complete.
    fn banner(&mut self, input: &mut &[u8], writer: &mut Writer) -> Result<bool, Error> {
        let payload_start = BANNER_PREFIX.len() + 2;
        if !fill(&mut self.received, payload_start, input) {
            return Ok(false);
        }
        let len = Decoder::new(self.received.strip_prefix(BANNER_PREFIX).ok_or(Error::Banner)?).u16()?;
        if !fill(&mut self.received, payload_start + usize::from(len), input) {
            return Ok(false);
        }
        let mut payload = Decoder::new(&self.received[payload_start..]);
        let (supported, required) = (payload.u64()?, payload.u64()?);
        if supported & REVISION_1 == 0 || required & !REVISION_1 != 0 {
            return Err(Error::Banner);
        }
        let mut hello = vec![entity::CLIENT];
        self.endpoints.peer.encode(&mut hello);
        self.send_signed(writer, tag::HELLO, &hello);
        self.expect = Expect::Hello;
        Ok(true)
    }

    fn hello(
        &mut self,
        mut payload: Decoder<'_>,
        writer: &mut Writer,
        auth: &mut dyn Authenticator,
    ) -> Result<(), Error> {
        if payload.u8()? != self.endpoints.peer_type {
            return Err(Error::WrongPeer);
        }
        self.seen_as = EntityAddress::decode(&mut payload)?.socket;
        self.request_auth(writer, auth)
    }

    fn offered_modes(&self, method: Method) -> impl Iterator<Item = Mode> {
        // Secure mode needs a secret, which only cephx yields.
        self.endpoints.modes.iter().copied().filter(move |&mode| method == Method::Cephx || mode == Mode::Crc)
    }

    fn request_auth(&mut self, writer: &mut Writer, auth: &mut dyn Authenticator) -> Result<(), Error> {
        let (method, payload) = auth.request()?;
        let count = self.offered_modes(method).count();
        if count == 0 {
            return Err(Error::NoMethod);
        }
        let mut out = Vec::new();
        out.put_u32_le(method as u32);
        out.put_u32_le(count as u32);
        self.offered_modes(method).for_each(|mode| out.put_u32_le(mode as u32));
        put_bytes(&mut out, &payload);
        self.send_signed(writer, tag::AUTH_REQUEST, &out);
        self.expect = Expect::Auth(method);
        Ok(())
    }

    fn auth_refused(
        &mut self,
        mut payload: Decoder<'_>,
        writer: &mut Writer,
        auth: &mut dyn Authenticator,
    ) -> Result<(), Error> {
        let (_method, result) = (payload.u32()?, payload.i32()?);
        let allowed: Vec<u32> = payload.list(Decoder::u32)?;
        if auth.fall_back(&allowed) { self.request_auth(writer, auth) } else { Err(Error::Refused(result)) }
    }

    /// Returns the cipher for the daemon's following frames.
    fn auth_done(
        &mut self,
        method: Method,
        mut payload: Decoder<'_>,
        writer: &mut Writer,
        auth: &mut dyn Authenticator,
    ) -> Result<Option<Box<Cipher>>, Error> {
        let (global_id, chosen) = (payload.u64()?, payload.u32()?);
        let mode = self.offered_modes(method).find(|&mode| mode as u32 == chosen);
        let mode = mode.ok_or(Error::ModeNotOffered(chosen))?;
        let secrets = auth.finish(global_id, payload.bytes()?)?;
        let ciphers = (mode == Mode::Secure).then(|| Cipher::pair(&secrets.connection_secret)).transpose()?;
        let (incoming, outgoing) = ciphers.unzip();
        writer.cipher = outgoing;
        // Each end signs the bytes that it received.
        let sign = |bytes| secrets.session_key.as_ref().map_or([0; 32], |key| key.hmac_sha256(bytes));
        writer.control(tag::AUTH_SIGNATURE, &sign(&self.received));
        self.expect = Expect::Signature { mode, global_id, expected: sign(&self.sent) };
        Ok(incoming)
    }

    fn send_ident(&self, global_id: u64, writer: &mut Writer) {
        let mut out = Vec::new();
        match self.endpoints.own {
            OwnAddresses::Given(addresses) => EntityAddress::encode_vector(&addresses, &mut out),
            OwnAddresses::Learned { nonce } => {
                let socket = self.seen_as.map(|socket| SocketAddr::new(socket.ip(), 0));
                EntityAddress::encode_vector(
                    &[EntityAddress { kind: AddressType::ANY, nonce, socket }],
                    &mut out,
                );
            }
        }
        self.endpoints.peer.encode(&mut out);
        // Only sessions that can be resumed have a cookie.
        let (global_seq, cookie) = (self.endpoints.global_seq, 0);
        for field in [global_id, global_seq, features::SUPPORTED, features::REQUIRED, FLAG_LOSSY, cookie] {
            out.put_u64_le(field);
        }
        writer.control(tag::CLIENT_IDENT, &out);
    }

    fn server_ident(&self, mode: Mode, mut payload: Decoder<'_>) -> Result<Established, Error> {
        let addresses = EntityAddress::decode_vector(&mut payload)?;
        let (id, _global_seq) = (payload.i64()?, payload.u64()?);
        let (supported, required, flags) = (payload.u64()?, payload.u64()?, payload.u64()?);
        if !addresses.contains(&self.endpoints.peer)
            || self.endpoints.peer_id.is_some_and(|wanted| wanted != id)
        {
            return Err(Error::WrongPeer);
        }
        let missing = (required & !features::SUPPORTED) | (features::REQUIRED & !supported);
        if missing != 0 {
            return Err(Error::MissingFeatures(missing));
        }
        if flags & FLAG_LOSSY == 0 {
            return Err(Error::Protocol("the peer wants a lossless session"));
        }
        Ok(Established { mode, peer_features: supported })
    }
}
