//! Size parser shared by `lus` arguments and `lusd` options. All units are powers of 1024, as in Ceph.

/// The first letter of each unit, indexed by its power of 1024.
pub const UNITS: &str = "BKMGTPE";

/// Why a string is not a valid size.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum BadSize {
    /// The text does not begin with a digit.
    NoNumber,
    /// The number has a decimal point or a comma.
    Fraction,
    /// The unit is unknown.
    Unit,
    /// The size does not fit in 64 bits.
    Overflow,
}

/// Parses an integer with an optional, case-insensitive unit (`4G`, `4Gi`, `4GiB` or `4GB`) into bytes. A number
/// without a unit is multiplied by `default_unit_bytes`.
///
/// # Errors
/// [`BadSize`].
pub fn parse(text: &str, default_unit_bytes: u64) -> Result<u64, BadSize> {
    let text = text.trim();
    let (digits, unit) = text.split_at(text.bytes().take_while(u8::is_ascii_digit).count());
    if digits.is_empty() {
        return Err(BadSize::NoNumber);
    }
    let unit_bytes = match unit.trim_start() {
        "" => default_unit_bytes,
        unit if unit.starts_with(['.', ',']) => return Err(BadSize::Fraction),
        unit => unit_bytes(unit).ok_or(BadSize::Unit)?,
    };
    digits.parse::<u64>().ok().and_then(|number| number.checked_mul(unit_bytes)).ok_or(BadSize::Overflow)
}

fn unit_bytes(unit: &str) -> Option<u64> {
    let mut letters = unit.chars();
    let power = UNITS.find(letters.next()?.to_ascii_uppercase())?;
    let suffixes: &[&str] = if power == 0 { &[""] } else { &["", "i", "ib", "b"] };
    suffixes.iter().any(|suffix| letters.as_str().eq_ignore_ascii_case(suffix)).then(|| 1 << (10 * power))
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #![proptest_config(crate::testing::seeded(512))]

        #[test]
        fn size_unit_is_a_power_of_1024_in_every_spelling(number in 0..20_000u64, power in 1..=6usize, suffix in "(?i)(|i|ib|b)", space in " ?") {
            prop_assume!(suffix.is_ascii());
            let wanted = u64::try_from(u128::from(number) << (10 * power)).map_err(|_| BadSize::Overflow);
            let text = format!("{number}{space}{}{suffix}", &UNITS[power..=power]);
            prop_assert_eq!((parse(&text, 1), parse(&text.to_lowercase(), 1 << 20)), (wanted, wanted));
        }

        #[test]
        fn default_size_unit_applies_only_to_a_number_without_a_suffix(text in "[0-9]{0,3}[ .,+BKikb\u{e9}]{0,3}") {
            let factor = if text.trim().bytes().all(|byte| byte.is_ascii_digit()) { 512 } else { 1 };
            prop_assert_eq!(parse(&text, 512), parse(&text, 1).map(|bytes| bytes * factor));
        }
    }
}
