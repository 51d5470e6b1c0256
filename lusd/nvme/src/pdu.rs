//! The PDUs of NVMe/TCP (NVMe over Fabrics 1.1, 7.4.10): their layout, and the parser for those that a host sends.

use crate::command::Sqe;
use crate::wire::{array_at, u16_at, u32_at};

/// PDU types.
pub(crate) mod kind {
    pub(crate) const IC_REQ: u8 = 0;
    pub(crate) const IC_RESP: u8 = 1;
    pub(crate) const H2C_TERM_REQ: u8 = 2;
    pub(crate) const C2H_TERM_REQ: u8 = 3;
    pub(crate) const CAPSULE_CMD: u8 = 4;
    pub(crate) const CAPSULE_RESP: u8 = 5;
    pub(crate) const H2C_DATA: u8 = 6;
    pub(crate) const C2H_DATA: u8 = 7;
    pub(crate) const R2T: u8 = 9;
}

/// Bits of the FLAGS field.
pub(crate) mod flag {
    pub(crate) const HEADER_DIGEST: u8 = 1;
    pub(crate) const DATA_DIGEST: u8 = 2;
    pub(crate) const LAST: u8 = 4;
    pub(crate) const SUCCESS: u8 = 8;
}

/// Byte offsets of header fields.
pub(crate) mod field {
    pub(crate) const TYPE: usize = 0;
    pub(crate) const FLAGS: usize = 1;
    pub(crate) const HLEN: usize = 2;
    pub(crate) const PDO: usize = 3;
    pub(crate) const PLEN: usize = 4;
    // ICReq and ICResp.
    pub(crate) const PFV: usize = 8;
    pub(crate) const HPDA: usize = 10;
    pub(crate) const DGST: usize = 11;
    pub(crate) const MAXH2CDATA: usize = 12;
    // Termination requests.
    pub(crate) const FES: usize = 8;
    pub(crate) const FEI: usize = 10;
    // CapsuleCmd.
    pub(crate) const CID: usize = 10;
    // Data PDUs and R2T.
    pub(crate) const CCCID: usize = 8;
    pub(crate) const TTAG: usize = 10;
    pub(crate) const DATAO: usize = 12;
    pub(crate) const DATAL: usize = 16;
}

pub(crate) const COMMON_LEN: usize = 8;
/// Length of ICReq and ICResp, the longest headers.
pub(crate) const INITIALIZE_LEN: usize = 128;
const COMMAND_LEN: usize = 72;
/// Header length of all other PDUs.
pub(crate) const HEADER_LEN: usize = 24;
pub(crate) const DIGEST_LEN: usize = 4;
const HPDA_MAX: u8 = 31;

/// The CRC32C digests that a connection uses.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Digests {
    /// Headers have a digest.
    pub header: bool,
    /// Data has a digest.
    pub data: bool,
}

impl Digests {
    /// The digest flags of a PDU.
    pub(crate) fn flags(self, has_data: bool) -> u8 {
        u8::from(self.header) * flag::HEADER_DIGEST + u8::from(self.data && has_data) * flag::DATA_DIGEST
    }

    pub(crate) fn header_len(self) -> usize {
        usize::from(self.header) * DIGEST_LEN
    }

    pub(crate) fn data_len(self) -> usize {
        usize::from(self.data) * DIGEST_LEN
    }
}

/// A fatal transport error.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[expect(missing_docs, reason = "the messages describe the variants")]
pub enum ProtocolError {
    #[error("invalid PDU header field at byte {0}")]
    Field(usize),
    #[error("{0}")]
    Sequence(&'static str),
    #[error("wrong header digest {0:#010x}")]
    HeaderDigest(u32),
    #[error("data outside the requested range")]
    DataOutOfRange,
    #[error("more data in one PDU than the controller allows")]
    DataLimit,
    #[error("unsupported parameter at byte {0} of the PDU")]
    Unsupported(usize),
}

impl ProtocolError {
    /// The Fatal Error Status and Fatal Error Information of the termination request.
    pub(crate) fn status(self) -> (u16, u32) {
        match self {
            Self::Field(offset) => (1, offset as u32),
            Self::Sequence(_) => (2, 0),
            Self::HeaderDigest(digest) => (3, digest),
            Self::DataOutOfRange => (4, 0),
            Self::DataLimit => (5, 0),
            Self::Unsupported(offset) => (6, offset as u32),
        }
    }
}

/// The header of a PDU from the host.
#[derive(Debug)]
pub(crate) enum Pdu {
    Initialize { digests: Digests, data_alignment: usize },
    Terminate { status: u16, information: u32 },
    Command(Sqe),
    Data { cid: u16, transfer_tag: u16, offset: u32 },
}

/// A header with the lengths of its PDU.
#[derive(Debug)]
pub(crate) struct Head {
    pub pdu: Pdu,
    /// Bytes of header, header digest and padding; at most 255.
    pub len: usize,
    /// Bytes of data, without the digest.
    pub data_len: u32,
}

fn require(is_valid: bool, field: usize) -> Result<(), ProtocolError> {
    if is_valid { Ok(()) } else { Err(ProtocolError::Field(field)) }
}

/// Parses the header at the start of `bytes`. Returns `None` until everything before the PDU's data has arrived.
#[inline]
pub(crate) fn parse(bytes: &[u8], digests: Digests) -> Result<Option<Head>, ProtocolError> {
    let Some(common) = bytes.first_chunk::<COMMON_LEN>() else { return Ok(None) };
    let (header_len, digests) = match common[field::TYPE] {
        kind::CAPSULE_CMD => (COMMAND_LEN, digests),
        kind::H2C_DATA => (HEADER_LEN, digests),
        kind::IC_REQ => (INITIALIZE_LEN, Digests::default()),
        kind::H2C_TERM_REQ => (HEADER_LEN, Digests::default()),
        _ => return Err(ProtocolError::Field(field::TYPE)),
    };
    require(usize::from(common[field::HLEN]) == header_len, field::HLEN)?;
    require(!digests.header || common[field::FLAGS] & flag::HEADER_DIGEST != 0, field::FLAGS)?;
    let Some(header) = bytes.get(..header_len + digests.header_len()) else { return Ok(None) };
    if digests.header && crc32c::crc32c(&header[..header_len]) != u32_at(header, header_len) {
        return Err(ProtocolError::HeaderDigest(u32_at(header, header_len)));
    }
    let no_data = (header_len, 0);
    let (pdu, (len, data_len)) = match common[field::TYPE] {
        kind::CAPSULE_CMD => (Pdu::Command(Sqe(array_at(header, COMMON_LEN))), locate_data(header, digests)?),
        kind::H2C_DATA => {
            let (start, len) = locate_data(header, digests)?;
            require(len > 0 && len == u32_at(header, field::DATAL), field::DATAL)?;
            let (cid, transfer_tag) = (u16_at(header, field::CCCID), u16_at(header, field::TTAG));
            (Pdu::Data { cid, transfer_tag, offset: u32_at(header, field::DATAO) }, (start, len))
        }
        kind::IC_REQ => (parse_initialize(header)?, no_data),
        _ => {
            let (status, information) = (u16_at(header, field::FES), u32_at(header, field::FEI));
            (Pdu::Terminate { status, information }, no_data)
        }
    };
    Ok((bytes.len() >= len).then_some(Head { pdu, len, data_len }))
}

/// Returns the offset and the length of a PDU's data. `header` includes its digest.
#[inline]
fn locate_data(header: &[u8], digests: Digests) -> Result<(usize, u32), ProtocolError> {
    let total = u32_at(header, field::PLEN) as usize;
    require(total >= header.len(), field::PLEN)?;
    let has_data = total > header.len();
    let flags = header[field::FLAGS] & (flag::HEADER_DIGEST | flag::DATA_DIGEST);
    require(flags == digests.flags(has_data), field::FLAGS)?;
    if !has_data {
        return Ok((total, 0));
    }
    let start = usize::from(header[field::PDO]);
    require(start >= header.len() && start.is_multiple_of(4), field::PDO)?;
    require(total > start + digests.data_len(), field::PLEN)?;
    Ok((start, (total - start - digests.data_len()) as u32))
}

fn parse_initialize(header: &[u8]) -> Result<Pdu, ProtocolError> {
    require(u32_at(header, field::PLEN) as usize == INITIALIZE_LEN, field::PLEN)?;
    if u16_at(header, field::PFV) != 0 {
        return Err(ProtocolError::Unsupported(field::PFV));
    }
    require(header[field::HPDA] <= HPDA_MAX, field::HPDA)?;
    let wants = |digest: u8| header[field::DGST] & digest != 0;
    Ok(Pdu::Initialize {
        digests: Digests { header: wants(flag::HEADER_DIGEST), data: wants(flag::DATA_DIGEST) },
        data_alignment: (usize::from(header[field::HPDA]) + 1) * 4,
    })
}
