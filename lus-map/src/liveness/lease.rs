//! The leader's lease, which shows that the leader is alive without creating a map epoch per renewal.
//!
//! The lease is an xattr of the map object with the value `TERM COUNT`. A new leader sets it to `TERM+1 0` in the same
//! operation that commits the map epoch, conditional on the value that it last observed. A renewal writes `COUNT+1`,
//! conditional on `COUNT`. RADOS thus decides any race between a renewal and a takeover.

use std::fmt;
use std::str::FromStr;

use crate::value::id::InvalidName;

/// Name of the map object's xattr that holds the lease.
pub const LEASE_XATTR: &str = "leader";

/// The value of the leader's lease. It changes with every renewal.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub struct Lease {
    /// The leader's term.
    pub term: u64,
    /// Number of renewals in this term.
    pub count: u64,
}

impl Lease {
    /// The first lease of a term.
    pub fn first(term: u64) -> Self {
        Self { term, count: 0 }
    }

    /// The lease after one more renewal.
    ///
    /// # Panics
    /// After 2^64 renewals.
    pub fn next(self) -> Self {
        assert!(self.count < u64::MAX, "the lease counter cannot be exhausted");
        Self { count: self.count + 1, ..self }
    }
}

impl fmt::Display for Lease {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} {}", self.term, self.count)
    }
}

impl FromStr for Lease {
    type Err = InvalidName;

    fn from_str(text: &str) -> Result<Self, InvalidName> {
        let parsed = text
            .split_once(' ')
            .and_then(|(term, count)| Some(Self { term: term.parse().ok()?, count: count.parse().ok()? }));
        // Accept only the canonical spelling, because RADOS compares the lease as a string.
        let canonical = parsed.filter(|lease| lease.to_string() == text);
        canonical.ok_or_else(|| InvalidName::new("lease", text, "the form is TERM COUNT"))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lease_text_round_trips_and_malformed_text_is_rejected() {
        let lease = Lease::first(7).next();
        assert_eq!(lease.to_string(), "7 1");
        assert_eq!("7 1".parse(), Ok(lease));
        for bad in
            ["", "7", "7 ", " 7 1", "7  1", "07 1", "+7 1", "7 1 ", "7 1 2", "7 x", "18446744073709551616 0"]
        {
            assert!(bad.parse::<Lease>().is_err(), "{bad}");
        }
    }
}
