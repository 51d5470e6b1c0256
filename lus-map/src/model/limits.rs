//! QoS limits on IOPS and bandwidth, for an LU or for a host. Each daemon enforces a host's limits separately.

use std::fmt;
use std::num::NonZeroU64;

use serde::Serialize;

/// Lowest IOPS limit. Hosts queue several commands at once, and with a lower limit most of them would have to wait
/// longer than QoS throttling may delay a command.
pub const IOPS_MIN: u64 = 10;
/// Lowest bandwidth limit in bytes per second. A command of the maximum size (8 MiB) then takes one second; with a
/// lower limit, the next command would have to wait longer than QoS throttling may delay a command.
pub const BANDWIDTH_MIN: u64 = 8 << 20;
/// Maximum burst length in seconds.
pub const BURST_MAX_S: u32 = 3600;
/// Required feature while an LU or a host has a limit for reads or for writes. Older daemons would not enforce it.
pub(crate) const READ_WRITE_LIMITS: &str = "read-write-limits";
/// The lowest writer level that supports limits for reads and for writes.
pub(crate) const READ_WRITE_LIMITS_WRITER: u32 = 12;

/// QoS limits. A command counts against the total limits and those of its direction. The default is unlimited.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize)]
pub struct Limits {
    /// Maximum number of reads, writes and similar commands per second.
    pub iops: Option<NonZeroU64>,
    /// Maximum number of bytes read and written per second.
    #[serde(rename = "bytes_per_second")]
    pub bandwidth: Option<NonZeroU64>,
    /// Maximum number of reads per second.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub read_iops: Option<NonZeroU64>,
    /// Maximum number of writes and other changes per second.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub write_iops: Option<NonZeroU64>,
    /// Maximum number of bytes read per second.
    #[serde(rename = "read_bytes_per_second", skip_serializing_if = "Option::is_none")]
    pub read_bandwidth: Option<NonZeroU64>,
    /// Maximum number of bytes written per second.
    #[serde(rename = "write_bytes_per_second", skip_serializing_if = "Option::is_none")]
    pub write_bandwidth: Option<NonZeroU64>,
    /// The burst allowance: how many seconds' worth of unused IOPS and bandwidth can be saved up and later spent
    /// without throttling.
    #[serde(rename = "burst_seconds")]
    pub burst_s: u32,
}

impl Limits {
    /// Whether neither IOPS nor bandwidth is limited.
    pub fn is_none(&self) -> bool {
        self.iops.is_none() && self.bandwidth.is_none() && !self.is_directional()
    }

    /// Whether reads or writes have a limit of their own.
    pub fn is_directional(&self) -> bool {
        [self.read_iops, self.write_iops, self.read_bandwidth, self.write_bandwidth]
            .iter()
            .any(Option::is_some)
    }
}

impl fmt::Display for Limits {
    /// `1000 IOPS, 100 MiB/s, write 200 IOPS, burst 10 s`, or `none`.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let rates = [
            ("", self.iops, self.bandwidth),
            ("read ", self.read_iops, self.read_bandwidth),
            ("write ", self.write_iops, self.write_bandwidth),
        ];
        let rates = rates.into_iter().flat_map(|(prefix, iops, bandwidth)| {
            let iops = iops.map(|iops| format!("{prefix}{iops} IOPS"));
            iops.into_iter().chain(bandwidth.map(|bytes| format!("{prefix}{}/s", exact(bytes.get()))))
        });
        let burst = (self.burst_s > 0).then(|| format!("burst {} s", self.burst_s));
        let parts: Vec<String> = rates.chain(burst).collect();
        f.write_str(if parts.is_empty() { "none" } else { "" })?;
        f.write_str(&parts.join(", "))
    }
}

/// Formats a byte count in the largest unit that divides it exactly.
fn exact(bytes: u64) -> String {
    let units = [(1 << 40, "TiB"), (1 << 30, "GiB"), (1 << 20, "MiB"), (1 << 10, "KiB")];
    match units.into_iter().find(|(unit, _)| bytes.is_multiple_of(*unit)) {
        Some((unit, name)) => format!("{} {name}", bytes / unit),
        None => format!("{bytes} B"),
    }
}

/// A limit that cannot be set, and the reason.
#[derive(Debug)]
pub(crate) struct InvalidLimit {
    pub(crate) what: &'static str,
    pub(crate) why: String,
}

/// An update to [`Limits`]. Fields that are `None` stay unchanged.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct LimitsUpdate {
    /// The new [`Limits::iops`]. `Some(None)` removes the limit.
    pub iops: Option<Option<u64>>,
    /// The new [`Limits::bandwidth`]. `Some(None)` removes the limit.
    pub bandwidth: Option<Option<u64>>,
    /// The new [`Limits::read_iops`]. `Some(None)` removes the limit.
    pub read_iops: Option<Option<u64>>,
    /// The new [`Limits::write_iops`]. `Some(None)` removes the limit.
    pub write_iops: Option<Option<u64>>,
    /// The new [`Limits::read_bandwidth`]. `Some(None)` removes the limit.
    pub read_bandwidth: Option<Option<u64>>,
    /// The new [`Limits::write_bandwidth`]. `Some(None)` removes the limit.
    pub write_bandwidth: Option<Option<u64>>,
    /// The new [`Limits::burst_s`].
    pub burst_s: Option<u32>,
}

impl LimitsUpdate {
    /// The update that removes all limits.
    pub const NONE: Self = Self {
        iops: Some(None),
        bandwidth: Some(None),
        read_iops: Some(None),
        write_iops: Some(None),
        read_bandwidth: Some(None),
        write_bandwidth: Some(None),
        burst_s: None,
    };

    /// Applies this update to the current limits `now`.
    ///
    /// # Errors
    /// [`InvalidLimit`] if a value is out of range, or a burst is set without a limit.
    pub(crate) fn apply_to(&self, now: Limits) -> Result<Limits, InvalidLimit> {
        let rate = |what, new: Option<Option<u64>>, now, min: u64, why: &str| match new {
            None => Ok(now),
            Some(Some(value)) if value < min => Err(InvalidLimit { what, why: format!("{value} {why}") }),
            Some(value) => Ok(value.and_then(NonZeroU64::new)),
        };
        let iops = |what, new, now| rate(what, new, now, IOPS_MIN, "is below the minimum of 10");
        let bandwidth = |what, new, now| {
            let why = "bytes per second is below the minimum of 8 MiB, the size of the largest command";
            rate(what, new, now, BANDWIDTH_MIN, why)
        };
        let burst_s = self.burst_s.unwrap_or(now.burst_s);
        let limits = Limits {
            iops: iops("IOPS", self.iops, now.iops)?,
            bandwidth: bandwidth("bandwidth", self.bandwidth, now.bandwidth)?,
            read_iops: iops("read IOPS", self.read_iops, now.read_iops)?,
            write_iops: iops("write IOPS", self.write_iops, now.write_iops)?,
            read_bandwidth: bandwidth("read bandwidth", self.read_bandwidth, now.read_bandwidth)?,
            write_bandwidth: bandwidth("write bandwidth", self.write_bandwidth, now.write_bandwidth)?,
            burst_s,
        };
        if burst_s > BURST_MAX_S {
            let why = format!("{burst_s} s exceeds the maximum of {BURST_MAX_S}");
            return Err(InvalidLimit { what: "burst", why });
        }
        match (limits.is_none(), self.burst_s) {
            (false, _) => Ok(limits),
            (true, Some(1..)) => {
                Err(InvalidLimit { what: "burst", why: "it requires an IOPS or bandwidth limit".to_owned() })
            }
            (true, _) => Ok(Limits::default()),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn qos_limits_are_displayed_with_readable_units() {
        let of = |iops, bandwidth, burst_s| {
            Limits {
                iops: NonZeroU64::new(iops),
                bandwidth: NonZeroU64::new(bandwidth),
                burst_s,
                ..Limits::default()
            }
            .to_string()
        };
        assert_eq!(of(0, 0, 0), "none");
        assert_eq!(of(1000, 100 << 20, 10), "1000 IOPS, 100 MiB/s, burst 10 s");
        assert_eq!(of(0, 3 << 30, 0), "3 GiB/s");
        assert_eq!(of(0, 100_000_001, 0), "100000001 B/s");
        let (write_iops, read_bandwidth) = (NonZeroU64::new(200), NonZeroU64::new(1 << 30));
        let directional = Limits { write_iops, read_bandwidth, burst_s: 5, ..Limits::default() };
        assert_eq!(directional.to_string(), "read 1 GiB/s, write 200 IOPS, burst 5 s");
    }
}
