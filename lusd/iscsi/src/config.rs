//! Target configuration: limits, negotiation offers and timeouts. Field comments explain the defaults.

use std::time::Duration;

use crate::bhs::{AHS_LEN_MAX, BHS_LEN, DATA_SEGMENT_LENGTH_MAX, DIGEST_LEN};

/// The digest values that the target accepts. The initiator's order of preference decides between them.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct DigestOffer {
    /// Accept `None` (no digest).
    pub none: bool,
    /// Accept `CRC32C`.
    pub crc32c: bool,
}

impl DigestOffer {
    /// Accepts either value, so the initiator's preference wins.
    pub const ANY: Self = Self { none: true, crc32c: true };
}

/// Settings of a connection; shared by all connections of a daemon.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Config {
    /// MaxRecvDataSegmentLength that the target declares, in bytes (512 to 2^24 - 1). The default of 256 KiB works well
    /// with open-iscsi and ESXi.
    pub max_recv_data_segment_length: u32,
    /// Maximum FirstBurstLength in bytes (512 to 2^24 - 1). With the default of 256 KiB most writes need no R2T.
    pub first_burst_length: u32,
    /// Maximum MaxBurstLength in bytes (512 to 2^24 - 1), at least `first_burst_length`. Defaults to 1 MiB.
    pub max_burst_length: u32,
    /// Upper limit for MaxConnections, the connections per session (1 to 16). Defaults to 1, because multipath hosts
    /// use one session per path.
    pub max_connections: u16,
    /// Upper limit for MaxOutstandingR2T (1 to 65535). More than a few only helps on high-latency links.
    pub max_outstanding_r2t: u16,
    /// Maximum commands in flight per session. The default of 128 covers the queue depth that initiators expect.
    pub command_window: u32,
    /// Maximum immediate commands and task management functions in flight, in addition to the command window.
    pub immediate_window: u32,
    /// True to make the initiator wait for R2Ts (InitialR2T=Yes).
    pub initial_r2t: bool,
    /// True to allow immediate data in command PDUs (ImmediateData=Yes).
    pub immediate_data: bool,
    /// DefaultTime2Wait in seconds (0 to 3600). Defaults to 0, so that a host may reconnect at once after a restart or
    /// a portal move. The higher of the two sides' offers applies.
    pub default_time_2_wait_s: u16,
    /// DefaultTime2Retain in seconds (0 to 3600). Defaults to 0, because error recovery level 0 retains no state.
    pub default_time_2_retain_s: u16,
    /// Maximum iSCSIProtocolLevel: 1 (RFC 7143) or 2 (RFC 7144).
    pub protocol_level: u8,
    /// Accepted HeaderDigest values.
    pub header_digest: DigestOffer,
    /// Accepted DataDigest values.
    pub data_digest: DigestOffer,
    /// Time allowed from accepting the connection to completing the login.
    pub login_timeout: Duration,
    /// Idle time after which a NOP-In ping is sent. The default of 1 s detects a stalled connection before the
    /// initiator could time out the commands delayed on it.
    pub nop_interval: Duration,
    /// Time to wait for any input after a ping before closing the connection. The default of 10 s matches how long
    /// hosts tolerate an unresponsive target (Linux: 5 + 5 s).
    pub nop_timeout: Duration,
    /// While the initiator owes write data, a periodic ping needs this much silence. The data shows that it is alive, and
    /// libiscsi 1.19 drops its connection if it gets a ping while it has Data-Out queued.
    pub data_out_ping_delay: Duration,
    /// Time that a write may wait without receiving any of its outstanding data before the connection is closed.
    pub data_out_timeout: Duration,
    /// Idle time after which a discovery session is closed.
    pub discovery_timeout: Duration,
    /// Size of the buffer that headers and small data are received into, bytes.
    pub staging_bytes: usize,
    /// Maximum text length of one negotiation, in bytes.
    pub text_bytes_max: usize,
    /// Maximum Data-Out size of one task, in bytes. [`crate::Connection::accept`] panics on a larger length.
    pub task_data_bytes_max: u32,
    /// High-water mark, in bytes, for PDU headers and small data segments in the transmit queue. Input parsing pauses
    /// while the queue is above this mark.
    pub output_bytes_high: usize,
}

/// Minimum staging buffer size in bytes. The longest header must fit.
pub const STAGING_BYTES_MIN: usize = 8 * 1024;
const _: () = assert!(STAGING_BYTES_MIN > BHS_LEN + AHS_LEN_MAX + 2 * DIGEST_LEN);
/// Smallest value of MaxRecvDataSegmentLength and of the burst lengths, bytes (RFC 7143 13.12 to 13.14).
pub const LENGTH_MIN: u32 = 512;
/// Maximum command window. Bounds the size of a session's task table.
pub const COMMAND_WINDOW_MAX: u32 = 4096;
/// Maximum number of connections per session.
pub const MAX_CONNECTIONS: u16 = 16;
/// Maximum value of `Config::immediate_window`.
pub const IMMEDIATE_WINDOW_MAX: u32 = 256;

impl Default for Config {
    fn default() -> Self {
        Self {
            max_recv_data_segment_length: 256 << 10,
            first_burst_length: 256 << 10,
            max_burst_length: 1 << 20,
            max_connections: 1,
            max_outstanding_r2t: 4,
            command_window: 128,
            immediate_window: 32,
            initial_r2t: false,
            immediate_data: true,
            default_time_2_wait_s: 0,
            default_time_2_retain_s: 0,
            protocol_level: 2,
            header_digest: DigestOffer::ANY,
            data_digest: DigestOffer::ANY,
            login_timeout: Duration::from_secs(15),
            nop_interval: Duration::from_secs(1),
            nop_timeout: Duration::from_secs(10),
            data_out_ping_delay: Duration::from_secs(3),
            data_out_timeout: Duration::from_secs(30),
            discovery_timeout: Duration::from_secs(60),
            staging_bytes: 64 << 10,
            text_bytes_max: 16 << 10,
            task_data_bytes_max: 32 << 20,
            output_bytes_high: 256 << 10,
        }
    }
}

/// A configuration value that is out of range.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{name} is {value}, not from {min} to {max}")]
pub struct ConfigError {
    /// Name of the [`Config`] field that is out of range.
    pub name: &'static str,
    /// The rejected value.
    pub value: u64,
    /// Minimum allowed value.
    pub min: u64,
    /// Maximum allowed value.
    pub max: u64,
}

impl Config {
    /// Checks that every numeric setting is within its allowed range.
    ///
    /// # Errors
    /// Returns the first setting that is out of range.
    pub fn validate(&self) -> Result<(), ConfigError> {
        let length = u64::from(LENGTH_MIN)..=u64::from(DATA_SEGMENT_LENGTH_MAX);
        let burst = u64::from(self.first_burst_length)..=u64::from(DATA_SEGMENT_LENGTH_MAX);
        let day_ms = 24 * 3600 * 1000;
        let ms = |d: Duration| u64::try_from(d.as_millis()).unwrap_or(u64::MAX);
        let checks = [
            ("max_recv_data_segment_length", self.max_recv_data_segment_length.into(), length.clone()),
            ("first_burst_length", self.first_burst_length.into(), length),
            ("max_burst_length", self.max_burst_length.into(), burst),
            ("max_connections", self.max_connections.into(), 1..=MAX_CONNECTIONS.into()),
            ("max_outstanding_r2t", self.max_outstanding_r2t.into(), 1..=65535),
            ("command_window", self.command_window.into(), 1..=COMMAND_WINDOW_MAX.into()),
            ("immediate_window", self.immediate_window.into(), 1..=IMMEDIATE_WINDOW_MAX.into()),
            ("default_time_2_wait_s", self.default_time_2_wait_s.into(), 0..=3600),
            ("default_time_2_retain_s", self.default_time_2_retain_s.into(), 0..=3600),
            ("protocol_level", self.protocol_level.into(), 1..=2),
            ("login_timeout", ms(self.login_timeout), 1..=day_ms),
            ("nop_interval", ms(self.nop_interval), 1..=day_ms),
            ("nop_timeout", ms(self.nop_timeout), 1..=day_ms),
            ("data_out_timeout", ms(self.data_out_timeout), 1..=day_ms),
            ("discovery_timeout", ms(self.discovery_timeout), 1..=day_ms),
            ("staging_bytes", self.staging_bytes as u64, STAGING_BYTES_MIN as u64..=16 << 20),
            ("text_bytes_max", self.text_bytes_max as u64, 1024..=1 << 20),
            ("task_data_bytes_max", self.task_data_bytes_max.into(), 512..=u32::MAX.into()),
            ("output_bytes_high", self.output_bytes_high as u64, 4096..=1 << 30),
        ];
        for (name, value, range) in checks {
            if !range.contains(&value) {
                return Err(ConfigError { name, value, min: *range.start(), max: *range.end() });
            }
        }
        for (name, offer) in [("header_digest", self.header_digest), ("data_digest", self.data_digest)] {
            if !offer.none && !offer.crc32c {
                return Err(ConfigError { name, value: 0, min: 1, max: 2 });
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn validation_accepts_the_defaults_and_names_an_invalid_field() {
        let good = Config::default();
        assert_eq!(good.validate(), Ok(()));
        let bad = Config { max_burst_length: 512, ..good.clone() };
        assert_eq!(bad.validate().unwrap_err().name, "max_burst_length");
        let bad = Config { header_digest: DigestOffer { none: false, crc32c: false }, ..good };
        assert_eq!(bad.validate().unwrap_err().name, "header_digest");
    }
}
