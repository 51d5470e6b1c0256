//! The handshake. The server has no certificate, so only a peer with a pre-shared key can complete it.
//!
//! An identity can stand for several keys, but OpenSSL takes only one. A ClientHello that fails is therefore replayed with
//! the next key. OpenSSL checks the binder before the key exchange, so a wrong key costs only a few hashes.

use std::io;
use std::sync::{Arc, LazyLock};

use openssl::error::ErrorStack;
use openssl::ex_data::Index;
use openssl::ssl::{
    ErrorCode, Ssl, SslContext, SslMethod, SslMode, SslOptions, SslSessionCacheMode, SslStream, SslVersion,
};
use tokio::net::TcpStream;

use super::{Ciphertext, Session, to_io};

/// The content type of a handshake record, which is the first byte of a TLS connection.
const HANDSHAKE: u8 = 0x16;
/// Maximum input of a handshake in bytes. Two ClientHellos with post-quantum key shares take about 4 KiB.
const INPUT_BYTES_MAX: usize = 16 << 10;
/// Maximum number of offered identities that are looked up. Linux offers one.
const IDENTITIES_MAX: usize = 8;
/// The groups for the key exchange that FIPS mode allows too. Larger ones would hold up the shard.
const FIPS_GROUPS: &str = "P-256:P-384:ffdhe3072";

/// OpenSSL's `SSL_OP_ALLOW_NO_DHE_KEX`, which the crate does not name.
const ALLOW_NO_DHE_KEX: SslOptions = SslOptions::from_bits_retain(1 << 10);

/// Returns the keys that an identity may stand for. They are tried in order.
pub type Lookup = Arc<dyn Fn(&str) -> Vec<[u8; 32]> + Send + Sync>;

/// A failed handshake.
#[derive(Debug)]
pub struct Failure {
    /// The identity whose keys were tried, or else the first one offered. The peer has not proved it.
    pub identity: Option<String>,
    /// Whether the lookup returned any key.
    pub has_tried_keys: bool,
    /// The cause. Its kind is `InvalidData` if OpenSSL rejected the peer's messages.
    pub error: io::Error,
}

/// The state of the PSK callback in one attempt.
struct Selection {
    lookup: Lookup,
    attempt: usize,
    offered: usize,
    identity: Option<String>,
    /// The key that OpenSSL has got for `identity`.
    psk: Option<[u8; 32]>,
    candidates: usize,
}

impl Selection {
    /// OpenSSL uses the first identity for which this returns a key. It asks again after a HelloRetryRequest.
    fn select(&mut self, identity: &[u8]) -> Option<[u8; 32]> {
        self.offered += 1;
        let identity = std::str::from_utf8(identity).ok().filter(|_| self.offered <= IDENTITIES_MAX)?;
        let keys = (self.lookup)(identity);
        let key = keys.get(self.attempt).copied();
        if key.is_some() || self.identity.is_none() {
            (self.identity, self.psk, self.candidates) = (Some(identity.to_owned()), key, keys.len());
        }
        key
    }
}

struct Server {
    context: SslContext,
    selection: Index<Ssl, Selection>,
}

static SERVER: LazyLock<Result<Server, ErrorStack>> = LazyLock::new(Server::new);

impl Server {
    fn new() -> Result<Self, ErrorStack> {
        let mut context = SslContext::builder(SslMethod::tls_server())?;
        let selection = Ssl::new_ex_index::<Selection>()?;
        // The node's openssl.cnf may have another maximum version, or allow handshakes without a key exchange.
        context.set_min_proto_version(Some(SslVersion::TLS1_3))?;
        context.set_max_proto_version(Some(SslVersion::TLS1_3))?;
        context.clear_options(ALLOW_NO_DHE_KEX);
        context.set_ciphersuites("TLS_AES_128_GCM_SHA256")?;
        context
            .set_groups_list(&format!("X25519:{FIPS_GROUPS}"))
            .or_else(|_| context.set_groups_list(FIPS_GROUPS))?;
        // Linux fails on any handshake record that arrives after the handshake.
        context.set_num_tickets(0)?;
        context.set_session_cache_mode(SslSessionCacheMode::OFF);
        context.set_max_early_data(0)?;
        context.set_mode(SslMode::RELEASE_BUFFERS);
        context.set_psk_server_callback(move |ssl, identity, psk| {
            let key = ssl.ex_data_mut(selection).and_then(|selection| selection.select(identity?));
            Ok(key.zip(psk.first_chunk_mut()).map_or(0, |(key, psk)| {
                *psk = key;
                key.len()
            }))
        });
        Ok(Self { context: context.build(), selection })
    }

    fn begin(
        &self,
        lookup: &Lookup,
        attempt: usize,
        input: Ciphertext,
    ) -> Result<SslStream<Ciphertext>, ErrorStack> {
        let mut ssl = Ssl::new(&self.context)?;
        let selection = Selection {
            lookup: lookup.clone(),
            attempt,
            offered: 0,
            identity: None,
            psk: None,
            candidates: 0,
        };
        ssl.set_ex_data(self.selection, selection);
        SslStream::new(ssl, input)
    }
}

/// Waits for the peer's first byte, and returns true if it begins a handshake.
///
/// # Errors
/// The socket has failed.
pub async fn is_offered(socket: &TcpStream) -> io::Result<bool> {
    let mut first = [0];
    socket.peek(&mut first).await?;
    Ok(first == [HANDSHAKE])
}

/// Performs the handshake. The caller must limit its duration.
///
/// # Errors
/// The peer has not proved a key.
pub async fn accept(socket: &TcpStream, lookup: Lookup) -> Result<Session, Failure> {
    let internal = |stack: ErrorStack| Failure { identity: None, has_tried_keys: false, error: stack.into() };
    let server = SERVER.as_ref().map_err(|stack| internal(stack.clone()))?;
    let (mut attempt, mut input, mut has_answered) = (0, Ciphertext::default(), false);
    loop {
        let mut ssl = server.begin(&lookup, attempt, input).map_err(internal)?;
        let result = exchange(&mut ssl, socket, &mut has_answered).await;
        let selection = ssl.ssl().ex_data(server.selection).expect("set by begin");
        let candidates = selection.candidates;
        attempt += 1;
        match (result, selection.identity.clone(), selection.psk) {
            (Ok(()), Some(identity), Some(psk)) if ssl.ssl().session_reused() => {
                ssl.get_mut().release_input();
                return Ok(Session { ssl, identity, psk, unreported: 0, is_closed: false });
            }
            (Err(_), ..) if !has_answered && attempt < candidates => input = ssl.get_mut().rewind(),
            (result, identity, _) => {
                // The alert tells the peer the reason.
                let _ = flush(ssl.get_mut(), socket).await;
                let error = result.err().unwrap_or_else(|| io::Error::other("no pre-shared key was used"));
                return Err(Failure { identity, has_tried_keys: candidates > 0, error });
            }
        }
        tokio::task::yield_now().await;
    }
}

/// Runs one attempt. The alert of a failure stays unsent.
async fn exchange(
    ssl: &mut SslStream<Ciphertext>,
    socket: &TcpStream,
    has_answered: &mut bool,
) -> io::Result<()> {
    loop {
        match ssl.accept() {
            Ok(()) => return flush(ssl.get_mut(), socket).await,
            Err(error) if error.code() == ErrorCode::WANT_READ => {}
            Err(error) => return Err(to_io(&error)),
        }
        *has_answered |= ssl.get_ref().has_output();
        flush(ssl.get_mut(), socket).await?;
        socket.readable().await?;
        match ssl.get_mut().receive(socket, INPUT_BYTES_MAX) {
            Ok(0) => return Err(io::ErrorKind::UnexpectedEof.into()),
            Err(error) if error.kind() != io::ErrorKind::WouldBlock => return Err(error),
            _ => {}
        }
    }
}

async fn flush(ciphertext: &mut Ciphertext, socket: &TcpStream) -> io::Result<()> {
    loop {
        match ciphertext.send(socket) {
            Err(error) if error.kind() == io::ErrorKind::WouldBlock => socket.writable().await?,
            result => return result,
        }
    }
}
