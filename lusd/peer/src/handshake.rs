//! The peer handshake, in which two daemons prove that they belong to this cluster and identify their instances. It
//! uses Noise (`NNpsk0`) with a pre-shared key that is protected by cephx.
//!
//! ```text
//!   initiator                                       responder
//!   PREAMBLE, [own instance, expected instance] ───►
//!                    ◄──────────────────────────────  [own instance, optional rejection]
//!   [] ────────────────────────────────────────────►  proves that the first message was not a replay
//! ```
//!
//! Brackets mark encrypted payloads. See [`stream`](super::stream) for the traffic after the handshake.

use lus_map::peer::PeerKey;
use lus_map::{Epoch, InstanceKey};
use serde::{Deserialize, Serialize};
use snow::{Builder, HandshakeState};
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};

use crate::cipher::{AesKey, Cipher};

/// The first bytes of every connection. The last byte is the protocol version.
const PREAMBLE: [u8; 8] = *b"LUSPEER1";
/// Curve25519, ChaCha20-Poly1305 and BLAKE2s; no certificates, one shared key.
const PATTERN: &str = "Noise_NNpsk0_25519_ChaChaPoly_BLAKE2s";
/// Maximum size of a handshake message, which holds only the daemons' identities and a rejection reason.
const MESSAGE_BYTES_MAX: usize = 4096;

/// An error during the peer handshake.
#[derive(Debug, thiserror::Error)]
pub enum HandshakeError {
    /// The connection failed.
    #[error(transparent)]
    Io(#[from] std::io::Error),
    /// The other end does not have the key, or speaks a different protocol.
    #[error("the other end is not a daemon of this cluster: {0}")]
    Stranger(String),
    /// A different daemon, or a different run of the expected daemon, is listening at the address.
    #[error("connected to {0} instead")]
    Another(InstanceKey),
    /// The connection was rejected for the given reason.
    #[error("refused: {0}")]
    Refused(String),
}

impl From<snow::Error> for HandshakeError {
    fn from(error: snow::Error) -> Self {
        Self::Stranger(error.to_string())
    }
}

/// The wire form of a daemon instance's identity: the daemon ID, and the map epoch in which the instance registered.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(super) struct WireInstance(String, u64);

impl From<&InstanceKey> for WireInstance {
    fn from(key: &InstanceKey) -> Self {
        Self(key.id.to_string(), key.up_from.0)
    }
}

impl WireInstance {
    pub(super) fn key(&self) -> Option<InstanceKey> {
        Some(InstanceKey { id: self.0.parse().ok()?, up_from: Epoch(self.1) })
    }
}

/// The purpose of a peer connection.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub(super) enum Purpose {
    /// A link that carries heartbeats.
    Link,
    /// A byte stream for the caller of `Peers::connect`.
    Stream,
}

#[derive(Debug, Serialize, Deserialize)]
struct Hello {
    from: WireInstance,
    to: WireInstance,
    purpose: Purpose,
    /// True if the sender requires encryption.
    secure: bool,
    /// True if the sender can use AES.
    #[serde(default)]
    aes: bool,
}

#[derive(Serialize, Deserialize)]
struct Welcome {
    me: WireInstance,
    secure: bool,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    refused: Option<String>,
    /// The AES keys for the initiator's records and for the responder's.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    aes_keys: Option<[AesKey; 2]>,
}

/// This daemon's identity, key and encryption setting for handshakes.
#[derive(Debug, Clone)]
pub(super) struct Identity {
    pub(super) me: InstanceKey,
    pub(super) key: PeerKey,
    pub(super) secure: bool,
}

/// The session keys of an encrypted connection, or `None` if the connection uses checksums only.
pub(super) type Keys = Option<Cipher>;

/// The nonce of the final handshake message. The encrypted data that follows uses the subsequent nonces.
const CONFIRMATION: u64 = 0;

/// The result of an accepted handshake: the peer, the connection's purpose and the session keys.
#[derive(Debug)]
pub(super) struct IncomingPeer {
    pub(super) from: InstanceKey,
    pub(super) purpose: Purpose,
    pub(super) keys: Keys,
}

/// Performs the handshake as the connecting side.
pub(super) async fn initiate<S: AsyncRead + AsyncWrite + Unpin>(
    stream: &mut S,
    identity: &Identity,
    to: &InstanceKey,
    purpose: Purpose,
) -> Result<Keys, HandshakeError> {
    let mut noise = builder(identity)?.build_initiator()?;
    let hello =
        Hello { from: (&identity.me).into(), to: to.into(), purpose, secure: identity.secure, aes: true };
    stream.write_all(&PREAMBLE).await?;
    send_message(stream, &mut noise, &hello).await?;
    let welcome: Welcome = receive_message(stream, &mut noise).await?;
    if welcome.me != to.into() {
        let another =
            welcome.me.key().ok_or_else(|| HandshakeError::Stranger("invalid daemon ID".to_owned()))?;
        return Err(HandshakeError::Another(another));
    }
    if let Some(reason) = welcome.refused {
        return Err(HandshakeError::Refused(reason));
    }
    if identity.secure && !welcome.secure {
        return Err(HandshakeError::Refused("the peer did not agree to encryption".to_owned()));
    }
    let keys = noise.into_stateless_transport_mode()?;
    let mut message = [0; 64];
    let len = keys.write_message(CONFIRMATION, &[], &mut message)?;
    send(stream, &message[..len]).await?;
    Ok(welcome.secure.then(|| Cipher::new(keys, welcome.aes_keys)))
}

/// Performs the handshake as the accepting side. `refuse` returns the reason to reject a peer, if any.
pub(super) async fn respond<S: AsyncRead + AsyncWrite + Unpin>(
    stream: &mut S,
    identity: &Identity,
    refuse: impl FnOnce(&InstanceKey, Purpose) -> Option<String>,
) -> Result<IncomingPeer, HandshakeError> {
    let mut preamble = [0; PREAMBLE.len()];
    stream.read_exact(&mut preamble).await?;
    if preamble != PREAMBLE {
        return Err(HandshakeError::Stranger("unknown protocol".to_owned()));
    }
    let mut noise = builder(identity)?.build_responder()?;
    let hello: Hello = receive_message(stream, &mut noise).await?;
    let from = hello.from.key().ok_or_else(|| HandshakeError::Stranger("invalid daemon ID".to_owned()))?;
    let me: WireInstance = (&identity.me).into();
    let refused =
        if hello.to == me { refuse(&from, hello.purpose) } else { Some("wrong daemon instance".to_owned()) };
    let secure = hello.secure || identity.secure;
    let mut random = [AesKey::default(); 2];
    getrandom::fill(random.as_flattened_mut()).map_err(|error| std::io::Error::other(error.to_string()))?;
    let aes_keys = (secure && hello.aes && refused.is_none()).then_some(random);
    send_message(stream, &mut noise, &Welcome { me, secure, refused: refused.clone(), aes_keys }).await?;
    if let Some(reason) = refused {
        return Err(HandshakeError::Refused(format!("{from}: {reason}")));
    }
    let keys = noise.into_stateless_transport_mode()?;
    let message = receive(stream).await?;
    keys.read_message(CONFIRMATION, &message, &mut [0; 64])?;
    let keys = secure.then(|| Cipher::new(keys, aes_keys.map(|[theirs, ours]| [ours, theirs])));
    Ok(IncomingPeer { from, purpose: hello.purpose, keys })
}

fn builder(identity: &Identity) -> Result<Builder<'_>, HandshakeError> {
    let pattern = PATTERN.parse().expect("a pattern that snow knows");
    Ok(Builder::new(pattern).psk(0, identity.key.expose())?.prologue(&PREAMBLE)?)
}

async fn send_message<S: AsyncWrite + Unpin>(
    stream: &mut S,
    noise: &mut HandshakeState,
    value: &impl Serialize,
) -> Result<(), HandshakeError> {
    let payload = serde_json::to_vec(value).map_err(std::io::Error::other)?;
    let mut message = [0; MESSAGE_BYTES_MAX];
    let len = noise.write_message(&payload, &mut message)?;
    send(stream, &message[..len]).await
}

async fn receive_message<S: AsyncRead + Unpin, T: for<'a> Deserialize<'a>>(
    stream: &mut S,
    noise: &mut HandshakeState,
) -> Result<T, HandshakeError> {
    let message = receive(stream).await?;
    let mut payload = [0; MESSAGE_BYTES_MAX];
    let len = noise.read_message(&message, &mut payload)?;
    serde_json::from_slice(&payload[..len]).map_err(|error| HandshakeError::Stranger(error.to_string()))
}

async fn send<S: AsyncWrite + Unpin>(stream: &mut S, message: &[u8]) -> Result<(), HandshakeError> {
    let mut frame = Vec::with_capacity(2 + message.len());
    frame.extend(u16::try_from(message.len()).expect("a message is short").to_be_bytes());
    frame.extend(message);
    stream.write_all(&frame).await?;
    Ok(stream.flush().await?)
}

async fn receive<S: AsyncRead + Unpin>(stream: &mut S) -> Result<Vec<u8>, HandshakeError> {
    let len = usize::from(stream.read_u16().await?);
    if len > MESSAGE_BYTES_MAX {
        return Err(HandshakeError::Stranger(format!("oversized handshake message of {len} bytes")));
    }
    let mut message = vec![0; len];
    stream.read_exact(&mut message).await?;
    Ok(message)
}

#[cfg(test)]
mod tests {
    use lusd_common::peer_socket::RecordCipher;
    use tokio::io::duplex;

    use super::*;

    fn identity(id: &str, key: u8, secure: bool) -> Identity {
        let me = InstanceKey { id: id.parse().unwrap(), up_from: Epoch(7) };
        Identity { me, key: PeerKey::new([key; 32]), secure }
    }

    async fn run_handshake(
        a: &Identity,
        b: &Identity,
        to: &InstanceKey,
        refuse: Option<&str>,
    ) -> (Result<Keys, HandshakeError>, Result<IncomingPeer, HandshakeError>) {
        let (near, mut far) = duplex(1 << 16);
        let initiate = async {
            let mut near = near;
            initiate(&mut near, a, to, Purpose::Stream).await
        };
        let respond = async {
            let result = respond(&mut far, b, |_, _| refuse.map(str::to_owned)).await;
            drop(far);
            result
        };
        tokio::join!(initiate, respond)
    }

    #[tokio::test]
    async fn handshake_succeeds_with_a_shared_key() {
        for (one, other) in [(false, false), (true, false), (false, true)] {
            let (a, b) = (identity("a", 1, one), identity("b", 1, other));
            let (near, far) = run_handshake(&a, &b, &b.me, None).await;
            let (near, far) = (near.unwrap(), far.unwrap());
            assert_eq!((far.from, far.purpose), (a.me, Purpose::Stream));
            assert_eq!((near.is_some(), far.keys.is_some()), (one || other, one || other));
        }
    }

    #[tokio::test]
    async fn each_direction_has_its_own_aes_key_and_accepts_a_record_once() {
        let (a, b) = (identity("a", 1, true), identity("b", 1, true));
        let (near, far) = run_handshake(&a, &b, &b.me, None).await;
        let (mut near, mut far) = (near.unwrap().unwrap(), far.unwrap().keys.unwrap());
        assert_eq!(format!("{near:?}"), "Cipher(AES)");
        let mut sealed = [7; 48];
        near.seal(&mut sealed).unwrap();
        let mut opened = sealed;
        far.open(&mut opened).unwrap();
        assert!(opened[..32] == [7; 32] && sealed[..32] != [7; 32]);
        assert!(far.open(&mut sealed.clone()).is_err() && near.open(&mut sealed).is_err());
    }

    #[tokio::test]
    async fn daemon_that_does_not_offer_aes_gets_the_cipher_of_the_handshake() {
        let (a, b) = (identity("a", 1, false), identity("b", 1, true));
        let (mut near, mut far) = duplex(1 << 16);
        let old = async {
            let mut noise = builder(&a).unwrap().build_initiator().unwrap();
            let hello =
                serde_json::json!({"from": ["a", 7], "to": ["b", 7], "purpose": "stream", "secure": false});
            near.write_all(&PREAMBLE).await.unwrap();
            send_message(&mut near, &mut noise, &hello).await.unwrap();
            receive_message::<_, serde_json::Value>(&mut near, &mut noise).await.unwrap();
            let (keys, mut message) = (noise.into_stateless_transport_mode().unwrap(), [0; 16]);
            keys.write_message(CONFIRMATION, &[], &mut message).unwrap();
            send(&mut near, &message).await.unwrap();
            keys
        };
        let (old, new) = tokio::join!(old, respond(&mut far, &b, |_, _| None));
        let (mut new, mut record, mut data) = (new.unwrap().keys.unwrap(), [7; 48], [0; 48]);
        new.seal(&mut record).unwrap();
        assert_eq!((old.read_message(1, &record, &mut data).unwrap(), &data[..32]), (32, &[7; 32][..]));
        old.write_message(1, &[9; 32], &mut record).unwrap();
        new.open(&mut record).unwrap();
        assert_eq!(record[..32], [9; 32]);
    }

    #[tokio::test]
    async fn handshake_fails_with_a_wrong_key() {
        let (a, b) = (identity("a", 1, false), identity("b", 2, false));
        let (near, far) = run_handshake(&a, &b, &b.me, None).await;
        assert!(matches!(far, Err(HandshakeError::Stranger(_))), "{far:?}");
        assert!(near.is_err());
    }

    #[tokio::test]
    async fn handshake_error_names_the_peer_if_it_is_the_wrong_instance_and_the_reason_if_it_refuses() {
        let (a, b) = (identity("a", 1, false), identity("b", 1, false));
        let older = InstanceKey { up_from: Epoch(6), ..b.me.clone() };
        let (near, _) = run_handshake(&a, &b, &older, None).await;
        assert!(matches!(near, Err(HandshakeError::Another(found)) if found == b.me));
        let (near, _) = run_handshake(&a, &b, &b.me, Some("no")).await;
        assert!(matches!(near, Err(HandshakeError::Refused(reason)) if reason == "no"));
    }

    /// An eavesdropper replays the first handshake message.
    #[tokio::test(start_paused = true)]
    async fn replayed_handshake_is_rejected() {
        let (a, b) = (identity("a", 1, false), identity("b", 1, false));
        let (mut near, mut far) = duplex(1 << 16);
        let (_, heard) = tokio::join!(
            async {
                tokio::time::timeout(
                    std::time::Duration::from_millis(50),
                    initiate(&mut near, &a, &b.me, Purpose::Link),
                )
                .await
            },
            async {
                let mut heard = vec![0; PREAMBLE.len() + 2];
                far.read_exact(&mut heard).await.unwrap();
                let len = u16::from_be_bytes([heard[8], heard[9]]);
                let at = heard.len();
                heard.resize(at + usize::from(len), 0);
                far.read_exact(&mut heard[at..]).await.unwrap();
                heard
            }
        );
        let (mut near, mut far) = duplex(1 << 16);
        near.write_all(&heard).await.unwrap();
        near.write_all(&[0, 16]).await.unwrap();
        near.write_all(&[0; 16]).await.unwrap();
        let incoming = respond(&mut far, &b, |_, _| None).await;
        assert!(matches!(incoming, Err(HandshakeError::Stranger(_))), "{incoming:?}");
    }
}
