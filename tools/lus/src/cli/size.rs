//! Image sizes, parsed like `rbd` and displayed like `ceph`.

use std::fmt;
use std::str::FromStr;

use lus_map::BlockSize;
use lus_map::size::{self, UNITS};

/// Maximum size. Keeps librbd and the initiators' READ CAPACITY arithmetic within a signed 64-bit integer.
const SIZE_BYTES_MAX: u64 = i64::MAX as u64;
/// The unit of a number without a suffix: MiB, as for `rbd create --size`.
const UNIT_DEFAULT_BYTES: u64 = 1 << 20;

/// A size in bytes, above zero.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Size(pub(crate) u64);

/// The error from parsing a [`Size`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct BadSize {
    text: String,
    why: &'static str,
}

impl fmt::Display for BadSize {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "invalid size '{}': {}", self.text, self.why)
    }
}

impl std::error::Error for BadSize {}

impl FromStr for Size {
    type Err = BadSize;

    fn from_str(text: &str) -> Result<Self, BadSize> {
        let why = match size::parse(text, UNIT_DEFAULT_BYTES) {
            Ok(bytes @ 1..=SIZE_BYTES_MAX) => return Ok(Self(bytes)),
            Ok(0) => "it must not be zero",
            Ok(_) | Err(size::BadSize::Overflow) => "it is too large",
            Err(size::BadSize::NoNumber) => {
                "expected a whole number and a unit, such as 512M, 10G or 1T (a bare number means MiB)"
            }
            Err(size::BadSize::Fraction) => "expected a whole number, such as 1536M for 1.5G",
            Err(size::BadSize::Unit) => {
                "the units are B, K, M, G, T, P and E, or KiB and so on: powers of 1024, as for rbd"
            }
        };
        Err(BadSize { text: text.trim().chars().take(64).collect(), why })
    }
}

/// The size after a resize: `20G`, or `+1G` for that much more.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct NewSize {
    pub(crate) size: Size,
    pub(crate) is_relative: bool,
    /// The size from which this one was computed. It must still be the disk's size.
    pub(crate) base: Option<Size>,
}

impl From<Size> for NewSize {
    fn from(size: Size) -> Self {
        Self { size, is_relative: false, base: None }
    }
}

impl FromStr for NewSize {
    type Err = BadSize;

    fn from_str(text: &str) -> Result<Self, BadSize> {
        let added = text.trim_start().strip_prefix('+');
        Ok(Self { size: added.unwrap_or(text).parse()?, is_relative: added.is_some(), base: None })
    }
}

impl Size {
    /// Returns the sum, unless it is too large.
    pub(crate) fn checked_add(self, more: Self) -> Option<Self> {
        self.0.checked_add(more.0).filter(|sum| *sum <= SIZE_BYTES_MAX).map(Self)
    }

    /// Returns the size in bytes after checking that it is a multiple of `block_size`.
    ///
    /// # Errors
    /// A message for the user if the size is not such a multiple.
    pub(crate) fn in_blocks(self, block_size: BlockSize) -> Result<u64, String> {
        match self.0 % u64::from(block_size.bytes()) {
            0 => Ok(self.0),
            _ => Err(format!(
                "size of {} bytes is not a multiple of the block size {}",
                self.0,
                block_size.bytes()
            )),
        }
    }
}

impl fmt::Display for Size {
    /// Formats the size like Ceph, with about three digits: `10 GiB`, `1.5 TiB`, `867 MiB`.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let power = (self.0.max(1).ilog2() / 10) as usize;
        let letter = &UNITS[power..=power];
        let unit_bytes = 1u64 << (10 * power);
        if power == 0 {
            return write!(f, "{} B", self.0);
        }
        if self.0.is_multiple_of(unit_bytes) {
            return write!(f, "{} {letter}iB", self.0 / unit_bytes);
        }
        let value = self.0 as f64 / unit_bytes as f64;
        let places = (0..=2).rev().find(|places| format!("{value:.places$}").len() <= 3).unwrap_or(0);
        write!(f, "{value:.places$} {letter}iB")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sizes_parse_with_binary_units_and_default_to_mib() {
        for (text, bytes) in [
            ("512M", 512 << 20),
            ("10G", 10 << 30),
            ("1T", 1 << 40),
            ("1024", 1 << 30),
            ("1", 1 << 20),
            ("4096B", 4096),
            ("512K", 512 << 10),
            ("10g", 10 << 30),
            ("10Gi", 10 << 30),
            ("10GiB", 10 << 30),
            ("10GB", 10 << 30),
            ("10 GiB", 10 << 30),
            (" 10gib\r\n", 10 << 30),
            ("1P", 1 << 50),
            ("7E", 7 << 60),
        ] {
            assert_eq!(text.parse(), Ok(Size(bytes)), "{text}");
        }
    }

    #[test]
    fn invalid_sizes_are_refused_with_a_reason() {
        for (text, why) in [
            ("", "a whole number and a unit"),
            ("G", "a whole number and a unit"),
            ("-1", "a whole number and a unit"),
            ("+1G", "a whole number and a unit"),
            ("1.5G", "a whole number"),
            ("1,024M", "a whole number"),
            ("10X", "the units are"),
            ("10Bi", "the units are"),
            ("10Gib2", "the units are"),
            ("0", "zero"),
            ("0G", "zero"),
            ("8E", "too large"),
            ("99999999999999999999", "too large"),
            ("18446744073709551615", "too large"),
        ] {
            let error = text.parse::<Size>().unwrap_err().to_string();
            assert!(error.contains(why) && error.starts_with(&format!("invalid size '{text}'")), "{error}");
        }
    }

    #[test]
    fn sizes_are_displayed_in_binary_units_with_at_most_one_decimal() {
        for (bytes, text) in [
            (0, "0 B"),
            (1023, "1023 B"),
            (1 << 10, "1 KiB"),
            (10 << 30, "10 GiB"),
            (3_006_477_107, "2.8 GiB"),
            (909_115_392, "867 MiB"),
            (1_649_267_441_664, "1.5 TiB"),
            ((1 << 40) - 1, "1024 GiB"),
            (1 << 40, "1 TiB"),
            (1 << 60, "1 EiB"),
        ] {
            assert_eq!(Size(bytes).to_string(), text);
        }
    }

    #[test]
    fn size_must_be_a_multiple_of_the_block_size() {
        assert_eq!(Size(8192).in_blocks(BlockSize::B4096), Ok(8192));
        assert_eq!(
            Size(4608).in_blocks(BlockSize::B4096),
            Err("size of 4608 bytes is not a multiple of the block size 4096".into())
        );
    }
}
