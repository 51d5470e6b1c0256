//! Decodes sense data received from another device server (SPC-4 4.5).

use crate::{SenseCode, SenseKey};

/// The VALID bit in byte 0 of fixed format sense data.
const VALID: u8 = 0x80;
/// The type of the sense key specific descriptor.
const KEY_SPECIFIC: u8 = 0x02;
/// Set if the sense key specific bytes are valid.
const SKSV: u8 = 0x80;

/// A view of sense data in fixed or descriptor format, which may be truncated.
#[derive(Clone, Copy, Debug)]
pub struct SenseData<'a> {
    bytes: &'a [u8],
    /// Offset of the sense key.
    key_at: usize,
    /// Offset of the ASC, which the ASCQ follows.
    asc_at: usize,
}

impl<'a> SenseData<'a> {
    /// Returns `None` if `bytes` is empty or has an unknown response code.
    pub fn new(bytes: &'a [u8]) -> Option<Self> {
        let (key_at, asc_at) = match bytes.first()? & !VALID {
            0x70 | 0x71 => (2, 12),
            0x72 | 0x73 => (1, 2),
            _ => return None,
        };
        Some(Self { bytes, key_at, asc_at })
    }

    /// Returns true if the VALID bit is set, which means that the fixed format INFORMATION field has a value.
    pub fn has_valid_bit(self) -> bool {
        self.bytes[0] & VALID != 0
    }

    /// Returns the sense key, ASC and ASCQ.
    pub fn codes(self) -> Option<[u8; 3]> {
        let &[asc, ascq] = self.bytes.get(self.asc_at..)?.first_chunk()?;
        Some([self.bytes.get(self.key_at)? & 0x0f, asc, ascq])
    }

    /// Returns the offset of the invalid byte in the CDB or parameter list, if an ILLEGAL REQUEST names one.
    pub fn field_pointer(self) -> Option<u16> {
        let specific = if matches!(self.bytes[0] & !VALID, 0x70 | 0x71) {
            self.bytes.get(15..)?
        } else {
            let mut descriptors = self.bytes.get(8..)?;
            while *descriptors.first()? != KEY_SPECIFIC {
                descriptors = descriptors.get(2 + usize::from(*descriptors.get(1)?)..)?;
            }
            descriptors.get(4..)?
        };
        let &[flags, high, low] = specific.first_chunk()?;
        (flags & SKSV != 0 && self.has_key(SenseKey::IllegalRequest))
            .then_some(u16::from_be_bytes([high, low]))
    }

    /// Returns true if the sense key is `key`.
    pub fn has_key(self, key: SenseKey) -> bool {
        self.bytes.get(self.key_at).is_some_and(|byte| byte & 0x0f == key as u8)
    }

    /// Returns true if the ASC and ASCQ are those of `code`. The sense key is not compared.
    pub fn has_additional_code(self, code: SenseCode) -> bool {
        self.bytes.get(self.asc_at..self.asc_at + 2) == Some(&[code.asc, code.ascq])
    }

    /// Returns true if the sense key, ASC and ASCQ are those of `code`.
    pub fn has_code(self, code: SenseCode) -> bool {
        self.has_key(code.key) && self.has_additional_code(code)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{CheckCondition, Fault, SenseFormat, UnitAttention};

    const FORMATS: [SenseFormat; 2] = [SenseFormat::Fixed, SenseFormat::Descriptor];

    #[test]
    fn field_pointer_is_found_in_fixed_and_descriptor_sense() {
        for format in FORMATS {
            let bytes = CheckCondition::invalid_parameter(300, None).with_information(7).sense(format);
            let sense = SenseData::new(&bytes).unwrap();
            assert_eq!((sense.codes(), sense.field_pointer()), (Some([5, 0x26, 0]), Some(300)));
            for len in 1..bytes.len() {
                assert!(matches!(SenseData::new(&bytes[..len]).unwrap().field_pointer(), None | Some(300)));
            }
        }
    }

    #[test]
    fn fixed_and_descriptor_sense_are_decoded() {
        for format in FORMATS {
            let bytes = CheckCondition::lba_out_of_range(7).sense(format);
            let sense = SenseData::new(&bytes).unwrap();
            assert!(sense.has_key(SenseKey::IllegalRequest) && !sense.has_key(SenseKey::UnitAttention));
            assert!(
                sense.has_code(Fault::LbaOutOfRange.code())
                    && !sense.has_code(Fault::InvalidFieldInCdb.code())
            );
            assert_eq!(sense.has_valid_bit(), format == SenseFormat::Fixed);
        }
    }

    #[test]
    fn sense_data_that_is_truncated_or_of_an_unknown_format_yields_no_sense_code() {
        assert!(SenseData::new(&[]).is_none() && SenseData::new(&[0x7f; 18]).is_none());
        let code = UnitAttention::PowerOn.code();
        for (format, needed) in FORMATS.into_iter().zip([14, 4]) {
            let whole = CheckCondition::new(code).sense(format);
            for len in 0..needed {
                let bytes = whole[..len].to_vec();
                assert!(!SenseData::new(&bytes).is_some_and(|sense| sense.has_code(code)));
            }
        }
    }
}
