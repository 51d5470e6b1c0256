//! What `lus lu limit` and `lus host limit` take and show alike.

use clap::Args;
use lus_map::{Limits, NewLimits};

use crate::error::{Failure, Result};
use crate::size::Size;
use crate::table::{Align, Column};

/// Takes a limit away.
const NONE: &str = "none";

/// What is to be other than it is.
#[derive(Debug, Clone, Args)]
pub(crate) struct LimitArgs {
    /// Reads and writes a second: 10 or more, or none for any number
    #[arg(long, value_name = "NUMBER", value_parser = iops)]
    iops: Option<Limit>,
    /// Bytes a second: 100M, 1G; 8M or more, or none for any number
    #[arg(long, value_name = "SIZE", value_parser = bandwidth)]
    bandwidth: Option<Limit>,
    /// What was left of both during so many seconds may be used later: 0 to 3600
    #[arg(long, value_name = "SECONDS", value_parser = seconds)]
    burst: Option<u32>,
    /// Take all limits away
    #[arg(long)]
    off: bool,
}

/// A limit, or none.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct Limit(Option<u64>);

fn iops(text: &str) -> std::result::Result<Limit, String> {
    match text {
        NONE => Ok(Limit(None)),
        "0" => Err(nothing()),
        _ => match text.parse() {
            Ok(number) => Ok(Limit(Some(number))),
            Err(_) => Err(format!("a whole number is wanted, or {NONE}")),
        },
    }
}

fn seconds(text: &str) -> std::result::Result<u32, String> {
    text.parse().map_err(|_| "a whole number of seconds is wanted".to_owned())
}

fn bandwidth(text: &str) -> std::result::Result<Limit, String> {
    match text {
        NONE => Ok(Limit(None)),
        "0" => Err(nothing()),
        _ => text.parse::<Size>().map(|size| Limit(Some(size.0))).map_err(|error| error.to_string()),
    }
}

/// Ceph and QEMU take 0 for no limit.
fn nothing() -> String {
    format!("0 would let nothing through: {NONE} takes the limit away")
}

impl LimitArgs {
    /// The change that is asked for. Without any option nothing changes, and the command says what there is.
    ///
    /// # Errors
    /// EINVAL for limits that are to be set and taken away.
    pub(crate) fn wanted(&self) -> Result<NewLimits> {
        let new = NewLimits {
            iops: self.iops.map(|limit| limit.0),
            bandwidth: self.bandwidth.map(|limit| limit.0),
            burst_s: self.burst,
        };
        match self.off {
            false => Ok(new),
            true if new == NewLimits::default() => Ok(NewLimits::NONE),
            true => Err(Failure::invalid("--off takes all limits away: it stands alone")),
        }
    }
}

/// The columns of a list, with one for limits if there are `any`.
pub(crate) fn columns(usual: &[Column], any: bool) -> Vec<Column> {
    usual.iter().copied().chain(any.then_some(("LIMITS", Align::Left))).collect()
}

/// What stands in that column.
pub(crate) fn cell(limits: Limits, any: bool) -> Option<String> {
    any.then(|| if limits.is_none() { "-".to_owned() } else { limits.to_string() })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn limits_are_numbers_or_none() {
        assert_eq!(iops("1000"), Ok(Limit(Some(1000))));
        assert_eq!(bandwidth("100M"), Ok(Limit(Some(100 << 20))));
        assert_eq!((iops("none"), bandwidth("none")), (Ok(Limit(None)), Ok(Limit(None))));
        for bad in ["", "-1", "1.5", "many", "1k", "99999999999999999999"] {
            assert!(iops(bad).unwrap_err().contains("whole number"), "{bad}");
        }
        for zero in [iops("0"), bandwidth("0")] {
            assert!(zero.unwrap_err().contains("none takes the limit away"));
        }
        assert!(bandwidth("fast").is_err() && bandwidth("10Mbit").is_err());
    }
}
