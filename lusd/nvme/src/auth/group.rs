//! Diffie-Hellman in the finite field groups of RFC 7919. Exponentiation takes the same time for every exponent.

use crypto_bigint::modular::{BoxedMontyForm, BoxedMontyParams};
use crypto_bigint::{BoxedUint, Odd};

/// Length of a private exponent. RFC 7919 appendix A asks for 400 bits in the largest group.
pub(super) const EXPONENT_BYTES: usize = 56;

/// The primes of RFC 7919 appendix A, for the group identifiers 1 to 5. The generator is always 2.
const PRIMES: [&str; 5] = [
    include_str!("ffdhe/2048.hex"),
    include_str!("ffdhe/3072.hex"),
    include_str!("ffdhe/4096.hex"),
    include_str!("ffdhe/6144.hex"),
    include_str!("ffdhe/8192.hex"),
];

/// A private exponent in one of the groups.
pub(super) struct PrivateKey {
    prime: BoxedUint,
    field: BoxedMontyParams,
    exponent: BoxedUint,
}

impl PrivateKey {
    /// Returns `None` for the NULL group and for unknown groups.
    pub(super) fn new(group: u8, random: &[u8; EXPONENT_BYTES]) -> Option<Self> {
        let digits: String = PRIMES.get(usize::from(group).checked_sub(1)?)?.split_whitespace().collect();
        let prime =
            BoxedUint::from_be_hex(&digits, digits.len() as u32 * 4).expect("the prime is hexadecimal");
        let field = BoxedMontyParams::new_vartime(Odd::new(prime.clone()).expect("the prime is odd"));
        let exponent = BoxedUint::from_be_slice_truncated(random, EXPONENT_BYTES as u32 * 8);
        Some(Self { prime, field, exponent })
    }

    /// The public value, big-endian and as long as the prime.
    pub(super) fn public_value(&self) -> Box<[u8]> {
        self.raise(self.number(&[2]))
    }

    /// The shared secret, with its leading zeros. Returns `None` unless 1 < `public` < p - 1 (RFC 7919 5.1).
    pub(super) fn shared_secret(&self, public: &[u8]) -> Option<Box<[u8]>> {
        let public = BoxedUint::from_be_slice(public, self.prime.bits_precision()).ok()?;
        let one = self.number(&[1]);
        (public > one && public < self.prime.wrapping_sub(&one)).then(|| self.raise(public))
    }

    fn number(&self, bytes: &[u8]) -> BoxedUint {
        BoxedUint::from_be_slice_truncated(bytes, self.prime.bits_precision())
    }

    fn raise(&self, base: BoxedUint) -> Box<[u8]> {
        BoxedMontyForm::new(base, &self.field).pow(&self.exponent).retrieve().to_be_bytes()
    }
}
