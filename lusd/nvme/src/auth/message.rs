//! The messages of DH-HMAC-CHAP. Each begins with AUTH_TYPE, AUTH_ID, two reserved bytes and the transaction id.

use super::Failure;

/// AUTH_TYPE and AUTH_ID.
type Kind = [u8; 2];
pub(super) const NEGOTIATE: Kind = [0, 0];
const CHALLENGE: Kind = [1, 1];
pub(super) const REPLY: Kind = [1, 2];
const SUCCESS_1: Kind = [1, 3];
pub(super) const SUCCESS_2: Kind = [1, 4];
const FAILURE_1: Kind = [0, 0xf1];
pub(super) const FAILURE_2: Kind = [0, 0xf0];

/// Splits a message into its kind, its transaction id and its body.
pub(super) fn split(message: &[u8]) -> Result<(Kind, u16, &[u8]), Failure> {
    let (&[family, id, _, _, low, high], body) = message.split_first_chunk::<6>().ok_or(Failure::Payload)?;
    Ok(([family, id], u16::from_le_bytes([low, high]), body))
}

fn encode(kind: Kind, transaction: u16, body: &[&[u8]]) -> Vec<u8> {
    let header = [kind, [0, 0], transaction.to_le_bytes()].concat();
    [header, body.concat()].concat()
}

/// The algorithms that an AUTH_Negotiate message offers.
pub(super) struct Offer<'a> {
    pub(super) hashes: &'a [u8],
    pub(super) groups: &'a [u8],
}

impl<'a> Offer<'a> {
    pub(super) fn parse(body: &'a [u8]) -> Result<Self, Failure> {
        const DH_HMAC_CHAP: u8 = 1;
        /// Room for each of a protocol descriptor's two lists.
        const LIST_BYTES: usize = 30;
        let (&[secure_channel, count], rest) = body.split_first_chunk::<2>().ok_or(Failure::Payload)?;
        if secure_channel != 0 {
            return Err(Failure::SecureChannel);
        }
        let descriptors = rest.as_chunks::<64>().0.get(..usize::from(count)).ok_or(Failure::Payload)?;
        let descriptor = descriptors.iter().find(|each| each[0] == DH_HMAC_CHAP).ok_or(Failure::Protocol)?;
        let (hashes, groups) = descriptor[4..].split_at(LIST_BYTES);
        Ok(Self {
            hashes: hashes.get(..usize::from(descriptor[2])).ok_or(Failure::Payload)?,
            groups: groups.get(..usize::from(descriptor[3])).ok_or(Failure::Payload)?,
        })
    }
}

/// A challenge value and its sequence number.
#[derive(Clone, Copy)]
pub(super) struct Challenge<'a> {
    pub(super) value: &'a [u8],
    pub(super) sequence: u32,
}

impl Challenge<'_> {
    /// Encodes DH-HMAC-CHAP_Challenge.
    pub(super) fn encode(self, transaction: u16, hash: u8, group: u8, public: &[u8]) -> Vec<u8> {
        // The casts cannot overflow: a hash has at most 64 bytes, and a public value 1024.
        let (head, length) = ([self.value.len() as u8, 0, hash, group], (public.len() as u16).to_le_bytes());
        encode(CHALLENGE, transaction, &[&head, &length, &self.sequence.to_le_bytes(), self.value, public])
    }
}

/// DH-HMAC-CHAP_Reply.
pub(super) struct Reply<'a> {
    pub(super) response: &'a [u8],
    /// The host's challenge, if the controller must authenticate too.
    pub(super) challenge: Option<Challenge<'a>>,
    pub(super) public: &'a [u8],
}

impl<'a> Reply<'a> {
    pub(super) fn parse(body: &'a [u8], hash_bytes: usize) -> Option<Self> {
        let (&[length, _, is_mutual, _, low, high], rest) = body.split_first_chunk::<6>()?;
        let (sequence, rest) = rest.split_first_chunk::<4>()?;
        let (response, rest) = rest.split_at_checked(hash_bytes)?;
        let (value, rest) = rest.split_at_checked(hash_bytes)?;
        let public = rest.get(..usize::from(u16::from_le_bytes([low, high])))?;
        let challenge =
            (is_mutual == 1).then_some(Challenge { value, sequence: u32::from_le_bytes(*sequence) });
        (usize::from(length) == hash_bytes && is_mutual <= 1).then_some(Self { response, challenge, public })
    }
}

/// Encodes DH-HMAC-CHAP_Success1. `response` is empty unless the controller authenticates.
pub(super) fn success(transaction: u16, hash_bytes: usize, response: &[u8]) -> Vec<u8> {
    encode(
        SUCCESS_1,
        transaction,
        &[&[hash_bytes as u8, 0, u8::from(!response.is_empty())], &[0; 7], response],
    )
}

/// Encodes AUTH_Failure1.
pub(super) fn failure(transaction: u16, failure: Failure) -> Vec<u8> {
    const AUTHENTICATION_FAILURE: u8 = 1;
    let explanation = match failure {
        Failure::NoHostKey | Failure::WrongKey | Failure::NoControllerKey | Failure::RejectedByHost => 1,
        Failure::Protocol => 2,
        Failure::SecureChannel => 3,
        Failure::Hash => 4,
        Failure::Group => 5,
        Failure::Payload => 6,
        Failure::Sequence => 7,
    };
    encode(FAILURE_1, transaction, &[&[AUTHENTICATION_FAILURE, explanation]])
}
