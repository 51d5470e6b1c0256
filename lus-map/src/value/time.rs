//! Wall-clock timestamps. The caller supplies them; this crate never reads a clock.

use std::fmt;
use std::time::Duration;

use serde::{Serialize, Serializer};

/// Microseconds since the Unix epoch. Displayed in Ceph's format: `2026-11-21T03:07:10.079378+0000`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default)]
pub struct Timestamp(pub u64);

impl Timestamp {
    /// The absolute difference between two timestamps. The order is ignored because they may come from different
    /// machines' clocks.
    pub fn distance(self, other: Self) -> Duration {
        Duration::from_micros(self.0.abs_diff(other.0))
    }

    /// Parses the compact UTC form `20261121T030000Z`.
    pub fn from_compact(text: &str) -> Option<Self> {
        let compact = |seconds: u64| Self(seconds * 1_000_000).compact();
        // Until the year 10,000, the texts sort as the times do.
        let mut seconds = 0..253_402_300_800_u64;
        while seconds.end - seconds.start > 1 {
            let middle = seconds.start.midpoint(seconds.end);
            *(if compact(middle).as_str() <= text { &mut seconds.start } else { &mut seconds.end }) = middle;
        }
        (compact(seconds.start) == text).then_some(Self(seconds.start * 1_000_000))
    }

    /// Formats the time in whole seconds, as `20261121T030000Z`.
    pub fn compact(self) -> String {
        let time = self.to_string().replace(['-', ':'], "");
        format!("{}Z", time.split('.').next().unwrap_or_default())
    }

    /// Converts days since 1970-01-01 to a Gregorian year, month and day.
    ///
    /// The calculation starts each year in March, so that the leap day comes last. 400 years have 146,097 days.
    fn civil(days: u64) -> (u64, u64, u64) {
        const DAYS_TO_1970: u64 = 719_468; // from 0000-03-01
        const DAYS_IN_400_YEARS: u64 = 146_097;
        let shifted = days + DAYS_TO_1970;
        let era = shifted / DAYS_IN_400_YEARS;
        let day_of_era = shifted % DAYS_IN_400_YEARS;
        let year_of_era = (day_of_era - day_of_era / 1460 + day_of_era / 36_524 - day_of_era / 146_096) / 365;
        let day_of_year = day_of_era - (365 * year_of_era + year_of_era / 4 - year_of_era / 100);
        let march_month = (5 * day_of_year + 2) / 153;
        let day = day_of_year - (153 * march_month + 2) / 5 + 1;
        let month = if march_month < 10 { march_month + 3 } else { march_month - 9 };
        let year = year_of_era + era * 400 + u64::from(month <= 2);
        (year, month, day)
    }
}

impl fmt::Display for Timestamp {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (seconds, micros) = (self.0 / 1_000_000, self.0 % 1_000_000);
        let (days, second) = (seconds / 86_400, seconds % 86_400);
        let (year, month, day) = Self::civil(days);
        let (hour, minute, second) = (second / 3600, second / 60 % 60, second % 60);
        write!(f, "{year:04}-{month:02}-{day:02}T{hour:02}:{minute:02}:{second:02}.{micros:06}+0000")
    }
}

impl Serialize for Timestamp {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_str(self)
    }
}

#[cfg(test)]
mod tests {
    use super::Timestamp;

    #[test]
    fn timestamps_are_formatted_as_utc_dates() {
        for (micros, text) in [
            (0, "1970-01-01T00:00:00.000000+0000"),
            (951_782_400_000_000, "2000-02-29T00:00:00.000000+0000"),
            (951_868_799_999_999, "2000-02-29T23:59:59.999999+0000"),
            (1_795_230_430_079_378, "2026-11-21T03:07:10.079378+0000"),
            (4_107_542_400_000_000, "2100-03-01T00:00:00.000000+0000"),
        ] {
            assert_eq!(Timestamp(micros).to_string(), text);
            let whole = Timestamp(micros - micros % 1_000_000);
            assert_eq!(Timestamp::from_compact(&Timestamp(micros).compact()), Some(whole));
        }
        for text in ["", "20260230T000000Z", "20261121T030000", "monday"] {
            assert_eq!(Timestamp::from_compact(text), None, "{text}");
        }
    }
}
