//! Addresses of Ceph daemons and clients (`entity_addr_t` and `entity_addrvec_t`).

use std::net::{IpAddr, SocketAddr, SocketAddrV6};

use bytes::BufMut;

use crate::encoding::{DecodeError, Decoder, put_versioned};

/// Address families as Linux numbers them, which is what Ceph sends on every system.
const AF_INET: u16 = 2;
const AF_INET6: u16 = 10;

/// The protocol that an address accepts.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub struct AddressType(pub u32);

impl AddressType {
    /// The old messenger protocol, `v1:`.
    pub const LEGACY: Self = Self(1);
    /// msgr2, `v2:`.
    pub const MSGR2: Self = Self(2);
    /// Either protocol. Clients have such an address.
    pub const ANY: Self = Self(3);
}

/// One address of a daemon or client.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub struct EntityAddress {
    /// The protocol.
    pub kind: AddressType,
    /// Distinguishes instances that share an IP address and port.
    pub nonce: u32,
    /// The IP address and port, or `None` for a blank address.
    pub socket: Option<SocketAddr>,
}

impl EntityAddress {
    /// Reads an `entity_addr_t` in the encoding that came with msgr2.
    pub fn decode(input: &mut Decoder<'_>) -> Result<Self, DecodeError> {
        match input.u8()? {
            1 => Self::decode_after_marker(input),
            _ => Err(DecodeError::Invalid("address marker")),
        }
    }

    fn decode_after_marker(input: &mut Decoder<'_>) -> Result<Self, DecodeError> {
        let (_, mut body) = input.versioned("address", 1)?;
        let (kind, nonce) = (AddressType(body.u32()?), body.u32()?);
        let mut socket = Decoder::new(body.bytes()?);
        let family = if socket.remaining().is_empty() { 0 } else { socket.u16()? };
        let socket = match family {
            0 => None,
            AF_INET => {
                let port = u16::from_be_bytes(socket.array()?);
                Some(SocketAddr::new(IpAddr::from(socket.array::<4>()?), port))
            }
            AF_INET6 => {
                let (port, flow) = (u16::from_be_bytes(socket.array()?), socket.u32()?);
                Some(SocketAddrV6::new(socket.array::<16>()?.into(), port, flow, socket.u32()?).into())
            }
            _ => return Err(DecodeError::Invalid("address family")),
        };
        Ok(Self { kind, nonce, socket })
    }

    /// Reads an `entity_addrvec_t`.
    pub fn decode_vector(input: &mut Decoder<'_>) -> Result<Vec<Self>, DecodeError> {
        match input.u8()? {
            1 => Ok(vec![Self::decode_after_marker(input)?]),
            2 => input.list(Self::decode),
            _ => Err(DecodeError::Invalid("address marker")),
        }
    }

    /// Appends an `entity_addr_t`.
    pub fn encode(&self, out: &mut Vec<u8>) {
        out.put_u8(1);
        put_versioned(out, 1, 1, |out| {
            out.put_u32_le(self.kind.0);
            out.put_u32_le(self.nonce);
            match self.socket {
                None => out.put_u32_le(0),
                Some(SocketAddr::V4(socket)) => {
                    out.put_u32_le(16);
                    out.put_u16_le(AF_INET);
                    out.put_u16(socket.port());
                    out.put_slice(&socket.ip().octets());
                    out.put_u64(0);
                }
                Some(SocketAddr::V6(socket)) => {
                    out.put_u32_le(28);
                    out.put_u16_le(AF_INET6);
                    out.put_u16(socket.port());
                    out.put_u32_le(socket.flowinfo());
                    out.put_slice(&socket.ip().octets());
                    out.put_u32_le(socket.scope_id());
                }
            }
        });
    }

    /// Appends an `entity_addrvec_t`.
    pub fn encode_vector(addresses: &[Self], out: &mut Vec<u8>) {
        out.put_u8(2);
        out.put_u32_le(addresses.len() as u32);
        addresses.iter().for_each(|address| address.encode(out));
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn address_vector_round_trips(fields: Vec<(u32, u32, Option<SocketAddr>)>) {
            let addresses: Vec<_> = fields
                .into_iter()
                .map(|(kind, nonce, socket)| EntityAddress { kind: AddressType(kind), nonce, socket })
                .collect();
            let mut out = Vec::new();
            EntityAddress::encode_vector(&addresses, &mut out);
            prop_assert_eq!(EntityAddress::decode_vector(&mut Decoder::new(&out)), Ok(addresses));
        }
    }
}
