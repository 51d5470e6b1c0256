//! The interval of a snapshot schedule, such as `1h`.

use std::fmt;
use std::str::FromStr;
use std::time::Duration;

use serde::{Serialize, Serializer};

use crate::value::id::InvalidName;

/// Maximum input length in bytes.
const TEXT_BYTES_MAX: usize = 32;
/// Each unit's length in seconds and its spellings, largest first. The first spelling is the canonical one.
const UNITS: [(u32, &[&str]); 5] = [
    (7 * 86_400, &["w", "week", "weeks", "weekly"]),
    (86_400, &["d", "day", "days", "daily"]),
    (3600, &["h", "hr", "hour", "hours", "hourly"]),
    (60, &["m", "min", "mins", "minute", "minutes"]),
    (1, &["s", "sec", "second", "seconds"]),
];

/// A whole number of seconds from [`Interval::MIN`] to [`Interval::MAX`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Interval(u32);

impl Interval {
    /// The seconds of each unit, with its spellings.
    pub const UNITS: &[(u32, &[&str])] = &UNITS;
    /// The shortest interval. A snapshot and the removal of an old one take a few seconds.
    pub const MIN: Self = Self(10);
    /// The longest interval.
    pub const MAX: Self = Self(366 * 86_400);

    /// Returns `None` if `seconds` is out of range.
    pub fn from_seconds(seconds: u32) -> Option<Self> {
        (Self::MIN.0..=Self::MAX.0).contains(&seconds).then_some(Self(seconds))
    }

    /// The interval in seconds.
    pub fn seconds(self) -> u32 {
        self.0
    }

    /// The interval as a duration.
    pub fn duration(self) -> Duration {
        Duration::from_secs(self.0.into())
    }
}

impl FromStr for Interval {
    type Err = InvalidName;

    /// Accepts a number with a unit (`15m`, `2 hours`), or a unit's name alone (`hour`, `daily`).
    fn from_str(text: &str) -> Result<Self, InvalidName> {
        let bad = |why| InvalidName::new("interval", text, why);
        let bad_form = || bad("the form is a whole number with s, m, h, d or w, such as 15m or 1d");
        if text.len() > TEXT_BYTES_MAX {
            return Err(bad_form());
        }
        let trimmed = text.trim();
        let (number, unit) = trimmed.split_at(trimmed.bytes().take_while(u8::is_ascii_digit).count());
        // Other tools mean months by a capital M.
        if unit.trim() == "M" {
            return Err(bad("'M' is ambiguous: use m for minutes, or 30d for a month"));
        }
        let unit = unit.trim().to_ascii_lowercase();
        let (seconds, _) =
            UNITS.iter().find(|(_, names)| names.contains(&unit.as_str())).ok_or_else(bad_form)?;
        let count = match number {
            "" if unit.len() > 1 => Some(1),
            "" => return Err(bad_form()),
            digits => digits.parse::<u32>().ok(),
        };
        let interval = count.and_then(|count| Self::from_seconds(count.checked_mul(*seconds)?));
        interval.ok_or_else(|| bad("it must be between 10s and 366d"))
    }
}

impl fmt::Display for Interval {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (seconds, names) =
            UNITS.iter().find(|(seconds, _)| self.0.is_multiple_of(*seconds)).ok_or(fmt::Error)?;
        write!(f, "{}{}", self.0 / seconds, names[0])
    }
}

impl Serialize for Interval {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_str(self)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn common_interval_spellings_are_normalized_and_invalid_ones_rejected() {
        for (text, canonical) in
            [("60m", "1h"), (" 2 Hours ", "2h"), ("daily", "1d"), ("90s", "90s"), ("14d", "2w"), ("1H", "1h")]
        {
            assert_eq!(text.parse::<Interval>().unwrap().to_string(), canonical);
        }
        for bad in ["", "60", "h", "0h", "9s", "367d", "1M", "1.5h", "-1h", "1h30m", "99999999999w", "１h"] {
            assert!(bad.parse::<Interval>().is_err(), "{bad}");
        }
    }

    proptest::proptest! {
        #![proptest_config(crate::testing::seeded(512))]

        #[test]
        fn every_interval_round_trips_through_text(seconds in Interval::MIN.0..=Interval::MAX.0) {
            assert_eq!(Interval(seconds).to_string().parse(), Ok(Interval(seconds)));
        }

        #[test]
        fn parsed_interval_is_always_between_the_minimum_and_maximum(text in "[0-9]{0,12} ?[a-zA-Z]{0,2}|\\PC{0,40}") {
            if let Ok(interval) = text.parse::<Interval>() {
                assert!((Interval::MIN..=Interval::MAX).contains(&interval));
            }
        }
    }
}
