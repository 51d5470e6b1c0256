//! QoS options and table output shared by `lus lu limit` and `lus host limit`.

use clap::Args;
use lus_map::{Limits, LimitsUpdate};

use crate::cli::error::{Failure, Result};
use crate::cli::size::Size;
use crate::cli::table::{Align, Column};

/// The option value that removes a limit.
const NONE: &str = "none";

/// The QoS limits to change. Omitted options keep their current values.
#[derive(Debug, Clone, Args)]
pub(crate) struct LimitArgs {
    /// Maximum I/O operations per second (at least 10), or none for unlimited
    #[arg(long, value_name = "NUMBER", value_parser = iops)]
    iops: Option<Limit>,
    /// Maximum bytes per second, such as 100M or 1G (at least 8M), or none for unlimited
    #[arg(long, value_name = "SIZE", value_parser = bandwidth)]
    bandwidth: Option<Limit>,
    /// Maximum reads per second (at least 10), or none
    #[arg(long, value_name = "NUMBER", value_parser = iops)]
    read_iops: Option<Limit>,
    /// Maximum writes per second (at least 10), or none. Commands that unmap or zero blocks count as writes
    #[arg(long, value_name = "NUMBER", value_parser = iops)]
    write_iops: Option<Limit>,
    /// Maximum bytes read per second (at least 8M), or none
    #[arg(long, value_name = "SIZE", value_parser = bandwidth)]
    read_bandwidth: Option<Limit>,
    /// Maximum bytes written per second (at least 8M), or none
    #[arg(long, value_name = "SIZE", value_parser = bandwidth)]
    write_bandwidth: Option<Limit>,
    /// Allow bursts above the limits by saving up to this many seconds of unused quota (0 to 3600)
    #[arg(long, value_name = "SECONDS", value_parser = seconds)]
    burst: Option<u32>,
    /// Remove all limits
    #[arg(long)]
    off: bool,
}

/// The value of a limit option. `None` means unlimited.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct Limit(Option<u64>);

fn iops(text: &str) -> std::result::Result<Limit, String> {
    match text {
        NONE => Ok(Limit(None)),
        "0" => Err(zero_limit_error()),
        _ => match text.parse() {
            Ok(number) => Ok(Limit(Some(number))),
            Err(_) => Err(format!("expected a whole number or {NONE}")),
        },
    }
}

fn seconds(text: &str) -> std::result::Result<u32, String> {
    text.parse().map_err(|_| "expected a whole number of seconds".to_owned())
}

fn bandwidth(text: &str) -> std::result::Result<Limit, String> {
    match text {
        NONE => Ok(Limit(None)),
        "0" => Err(zero_limit_error()),
        _ => text.parse::<Size>().map(|size| Limit(Some(size.0))).map_err(|error| error.to_string()),
    }
}

/// The error for a limit of 0, which is rejected because Ceph and QEMU users would expect it to mean unlimited.
fn zero_limit_error() -> String {
    format!("0 would block all I/O; use {NONE} to remove the limit")
}

impl LimitArgs {
    /// The update to the QoS limits that the options request. Without options the update is empty, and the command
    /// prints the current limits.
    ///
    /// # Errors
    /// EINVAL if `--off` is combined with a limit.
    pub(crate) fn requested(&self) -> Result<LimitsUpdate> {
        let new = LimitsUpdate {
            iops: self.iops.map(|limit| limit.0),
            bandwidth: self.bandwidth.map(|limit| limit.0),
            read_iops: self.read_iops.map(|limit| limit.0),
            write_iops: self.write_iops.map(|limit| limit.0),
            read_bandwidth: self.read_bandwidth.map(|limit| limit.0),
            write_bandwidth: self.write_bandwidth.map(|limit| limit.0),
            burst_s: self.burst,
        };
        match self.off {
            false => Ok(new),
            true if new == LimitsUpdate::default() => Ok(LimitsUpdate::NONE),
            true => Err(Failure::invalid("--off cannot be combined with other limit options")),
        }
    }
}

/// Returns the table columns `usual`, plus a LIMITS column if `any` is true, meaning that some row has QoS limits.
pub(crate) fn columns(usual: &[Column], any: bool) -> Vec<Column> {
    usual.iter().copied().chain(any.then_some(("LIMITS", Align::Left))).collect()
}

/// The cell for the LIMITS column, or `None` if the table has no such column.
pub(crate) fn cell(limits: Limits, any: bool) -> Option<String> {
    any.then(|| if limits.is_none() { "-".to_owned() } else { limits.to_string() })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn iops_and_bandwidth_limits_parse_as_a_positive_number_or_the_word_none() {
        assert_eq!(iops("1000"), Ok(Limit(Some(1000))));
        assert_eq!(bandwidth("100M"), Ok(Limit(Some(100 << 20))));
        assert_eq!((iops("none"), bandwidth("none")), (Ok(Limit(None)), Ok(Limit(None))));
        for bad in ["", "-1", "1.5", "many", "1k", "99999999999999999999"] {
            assert!(iops(bad).unwrap_err().contains("whole number"), "{bad}");
        }
        for zero in [iops("0"), bandwidth("0")] {
            assert!(zero.unwrap_err().contains("use none to remove the limit"));
        }
        assert!(bandwidth("fast").is_err() && bandwidth("10Mbit").is_err());
    }
}
