//! Command-line options. They use fio's names where fio has an equivalent.

use std::str::FromStr;
use std::time::Duration;

use anyhow::{Context, bail, ensure};
use clap::{Parser, ValueEnum};
use lus_map::tls::{Derivation, IdentityVersion, Psk, TlsKey};

use crate::wire::Digests;

/// Maximum I/O size in bytes: the most that targets accept in one command.
pub const IO_BYTES_MAX: u64 = 16 << 20;

/// Generate I/O load on iSCSI logical units or NVMe namespaces, and report IOPS, bandwidth and latency
#[derive(Clone, Debug, Parser)]
#[command(version)]
pub struct Options {
    /// Logical unit to test, as iscsi://HOST:PORT/IQN/LUN or nvme://HOST:PORT/NQN/NSID
    pub url: Url,
    /// Number of consecutive LUNs to use, starting at the URL's LUN; they are divided among the sessions
    #[arg(long, default_value_t = 1, value_parser = clap::value_parser!(u16).range(1..=1 << 14))]
    pub luns: u16,
    /// I/O pattern
    #[arg(long, value_enum, default_value_t = Rw::Randread)]
    pub rw: Rw,
    /// Percentage of reads for --rw randrw
    #[arg(long, default_value_t = 50, value_parser = clap::value_parser!(u8).range(0..=100))]
    pub rwmixread: u8,
    /// I/O size in bytes, with an optional k, m or g suffix
    #[arg(long, value_parser = size, default_value = "4k")]
    pub bs: u64,
    /// Commands in flight per session; 0 keeps the sessions idle, answering only the target's pings
    #[arg(long, default_value_t = 1, value_parser = clap::value_parser!(u32).range(0..=512))]
    pub iodepth: u32,
    /// Issue this many I/Os per second and session (open loop); latency counts from the time an I/O was due
    #[arg(long, value_parser = clap::value_parser!(u32).range(1..=1_000_000))]
    pub rate_iops: Option<u32>,
    /// Number of sessions; each has one connection (NVMe: a controller with one I/O queue) and accesses the whole range
    #[arg(long, default_value_t = 1, value_parser = clap::value_parser!(u16).range(1..))]
    pub sessions: u16,
    /// Run time in seconds; commands still in flight at the end are allowed to complete
    #[arg(long, default_value = "5", value_parser = seconds)]
    pub runtime: Duration,
    /// Stop after this many I/Os in total, even if the run time has not elapsed
    #[arg(long)]
    pub number_ios: Option<u64>,
    /// Limit I/O to this many bytes at the start of each logical unit
    #[arg(long, value_parser = size)]
    pub size: Option<u64>,
    /// Enable CRC32C header digests
    #[arg(long)]
    pub header_digest: bool,
    /// Enable CRC32C data digests
    #[arg(long)]
    pub data_digest: bool,
    /// Seed for random offsets and the data pattern
    #[arg(long, default_value_t = 1)]
    pub seed: u64,
    /// Write a pattern derived from the seed and offset, and verify read data against it
    #[arg(long)]
    pub verify: bool,
    /// Initiator name; % is replaced with the session number (default: iqn.2026-11.io.lus:load, or nqn.2026-11.io.lus:load)
    #[arg(long)]
    pub initiator: Option<String>,
    /// Use TLS with the key in this file, in the format NVMeTLSkey-1 (NVMe only)
    #[arg(long, value_name = "FILE", value_parser = tls_key)]
    pub tls_key: Option<TlsKey>,
    /// Fail if the target does not respond for this many seconds
    #[arg(long, default_value = "30", value_parser = seconds)]
    pub patience: Duration,
    /// Output format
    #[arg(short, long, value_enum, default_value_t = Format::Text)]
    pub format: Format,
}

/// The I/O pattern: read or write, sequential or random.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
#[expect(missing_docs, reason = "the names are those of fio's --rw option")]
pub enum Rw {
    Read,
    Write,
    Randread,
    Randwrite,
    Randrw,
}

impl Rw {
    /// Returns the percentage of reads for this pattern. `mix` applies only to the mixed pattern.
    #[must_use]
    pub const fn reads_percent(self, mix: u8) -> u8 {
        match self {
            Self::Read | Self::Randread => 100,
            Self::Write | Self::Randwrite => 0,
            Self::Randrw => mix,
        }
    }

    /// Returns true if this pattern uses random offsets.
    #[must_use]
    pub const fn is_random(self) -> bool {
        matches!(self, Self::Randread | Self::Randwrite | Self::Randrw)
    }
}

impl Options {
    /// Returns the initiator name or host NQN of a session.
    #[must_use]
    pub fn initiator_name(&self, session: u16) -> String {
        let default = if self.url.is_nvme { "nqn.2026-11.io.lus:load" } else { "iqn.2026-11.io.lus:load" };
        self.initiator.as_deref().unwrap_or(default).replace('%', &session.to_string())
    }

    /// Derives a session's pre-shared key, if it uses TLS.
    pub(crate) fn psk(&self, session: u16) -> Option<Psk> {
        let (key, host) = (self.tls_key.as_ref()?, self.initiator_name(session));
        Some(key.derive(Derivation::Rfc8446, IdentityVersion::V1, &host, &self.url.target))
    }

    /// Returns the digests requested on the command line.
    #[must_use]
    pub const fn digests(&self) -> Digests {
        Digests { header: self.header_digest, data: self.data_digest }
    }
}

/// Output format of the report.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum Format {
    /// Human-readable summary
    Text,
    /// JSON in fio's format
    Json,
}

/// A parsed `iscsi://HOST:PORT/IQN/LUN` or `nvme://HOST:PORT/NQN/NSID` URL.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Url {
    /// Whether the protocol is NVMe/TCP.
    pub is_nvme: bool,
    /// The portal as HOST:PORT, in the form that [`std::net::ToSocketAddrs`] accepts.
    pub portal: String,
    /// The target's iSCSI name, or the subsystem's NQN.
    pub target: String,
    /// The logical unit number or namespace id.
    pub lun: u16,
}

impl FromStr for Url {
    type Err = anyhow::Error;

    fn from_str(text: &str) -> anyhow::Result<Self> {
        let (is_nvme, port, form, rest) = match text.split_once("://") {
            Some(("iscsi", rest)) => (false, 3260, "iscsi://HOST:PORT/IQN/LUN", rest),
            Some(("nvme", rest)) => (true, 4420, "nvme://HOST:PORT/NQN/NSID", rest),
            _ => bail!("the URL must begin with iscsi:// or nvme://"),
        };
        let [portal, target, lun] = rest.split('/').collect::<Vec<_>>()[..] else {
            bail!("expected {form}");
        };
        let has_port = portal.rsplit_once(':').is_some_and(|(host, port)| {
            !host.is_empty()
                && !port.contains(']')
                && port.bytes().all(|b| b.is_ascii_digit())
                && !port.is_empty()
        });
        let portal = if has_port { portal.to_owned() } else { format!("{portal}:{port}") };
        ensure!(!portal.starts_with(':') && !target.is_empty(), "expected {form}");
        let lun: u16 = lun.parse().context("the LUN must be a number")?;
        ensure!(lun < 1 << 14, "the LUN must be less than 16384");
        Ok(Self { is_nvme, portal, target: target.to_owned(), lun })
    }
}

impl Url {
    /// Returns the wire-format LUNs assigned to session number `session`. The `luns` LUNs starting at the URL's LUN are
    /// distributed round-robin over `sessions` sessions. If there are more sessions than LUNs, sessions share a LUN.
    ///
    /// # Errors
    /// Fails if the range includes a LUN above 16383.
    pub fn session_luns(&self, session: u16, sessions: u16, luns: u16) -> anyhow::Result<Vec<u64>> {
        let end = self
            .lun
            .checked_add(luns)
            .filter(|end| *end <= 1 << 14)
            .context("the LUN must be less than 16384")?;
        Ok((self.lun + session % luns..end).step_by(sessions.into()).map(wire_lun).collect())
    }
}

/// Encodes a LUN in wire format: peripheral device addressing below 256, flat space addressing from 256 up (SAM-5
/// 4.7.7).
fn wire_lun(lun: u16) -> u64 {
    let flat = if lun < 256 { 0 } else { 1 << 14 };
    u64::from(lun | flat) << 48
}

/// Parses a size in bytes, such as `4096`, `4k`, `1M` or `2g`. Suffixes are powers of 1024.
fn size(text: &str) -> anyhow::Result<u64> {
    let bytes = lus_map::size::parse(text, 1)
        .map_err(|_| anyhow::anyhow!("expected a size such as 4096, 4k or 1M"))?;
    ensure!(bytes > 0, "must not be 0");
    Ok(bytes)
}

fn tls_key(path: &str) -> anyhow::Result<TlsKey> {
    Ok(std::fs::read_to_string(path)?.trim().parse()?)
}

fn seconds(text: &str) -> anyhow::Result<Duration> {
    let seconds: f64 = text.parse().context("not a number of seconds")?;
    ensure!(seconds > 0.0 && seconds <= 1e6, "must be more than 0 and at most a million");
    Ok(Duration::from_secs_f64(seconds))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse(words: &[&str]) -> Result<Options, clap::Error> {
        Options::try_parse_from([&["lus-load", "iscsi://127.0.0.1:3260/iqn.a:b/0"], words].concat())
    }

    #[test]
    fn iscsi_url_needs_a_portal_target_and_valid_lun_and_defaults_to_port_3260() {
        let url: Url = "iscsi://127.0.0.1:13210/iqn.2026-11.io.lus:a/7".parse().unwrap();
        let expected = Url {
            is_nvme: false,
            portal: "127.0.0.1:13210".into(),
            target: "iqn.2026-11.io.lus:a".into(),
            lun: 7,
        };
        assert_eq!(url, expected);
        assert_eq!("iscsi://host/iqn.a:b/0".parse::<Url>().unwrap().portal, "host:3260");
        assert_eq!("iscsi://[::1]/iqn.a:b/0".parse::<Url>().unwrap().portal, "[::1]:3260");
        assert_eq!("iscsi://[::1]:99/iqn.a:b/0".parse::<Url>().unwrap().portal, "[::1]:99");
        for bad in [
            "",
            "iscsi://",
            "iscsi://a:1/iqn",
            "iscsi://a:1/iqn/x",
            "iscsi://a:1//0",
            "http://a:1/iqn/0",
            "iscsi://a:1/iqn/16384",
        ] {
            assert!(bad.parse::<Url>().is_err(), "{bad}");
        }
    }

    #[test]
    fn luns_above_255_use_flat_addressing() {
        assert_eq!(wire_lun(0), 0);
        assert_eq!(wire_lun(255), 0x00ff_0000_0000_0000);
        assert_eq!(wire_lun(256), 0x4100_0000_0000_0000);
    }

    #[test]
    fn luns_are_distributed_round_robin_over_sessions() {
        let url = |lun| Url { is_nvme: false, portal: String::new(), target: String::new(), lun };
        let shares = |sessions: u16, luns| -> Vec<Vec<u64>> {
            let of = |session| url(3).session_luns(session, sessions, luns).unwrap();
            (0..sessions).map(|session| of(session).iter().map(|lun| lun >> 48).collect()).collect()
        };
        assert_eq!(shares(2, 5), [vec![3, 5, 7], vec![4, 6]]);
        assert_eq!(shares(3, 2), [vec![3], vec![4], vec![3]]);
        assert_eq!(shares(2, 1), [vec![3], vec![3]]);
        assert!(url(16383).session_luns(0, 1, 1).is_ok() && url(16383).session_luns(0, 1, 2).is_err());
    }

    #[test]
    fn sizes_are_parsed_with_binary_suffixes() {
        for (text, bytes) in
            [("512", 512), ("4k", 4096), ("256K", 262_144), ("1m", 1 << 20), ("2G", 2 << 30), ("1t", 1 << 40)]
        {
            assert_eq!(size(text).unwrap(), bytes, "{text}");
        }
        for bad in ["", "k", "0", "-1", "4kk", "1.5m", "99999999999g"] {
            assert!(size(bad).is_err(), "{bad}");
        }
    }

    #[test]
    fn fio_style_options_are_parsed_and_validated() {
        let options = parse(&[
            "--rw=randwrite",
            "--bs=256k",
            "--iodepth=8",
            "--runtime=2",
            "--size=512m",
            "-f",
            "json",
        ])
        .unwrap();
        assert_eq!((options.rw, options.bs, options.iodepth), (Rw::Randwrite, 262_144, 8));
        assert_eq!((options.runtime, options.size), (Duration::from_secs(2), Some(512 << 20)));
        assert_eq!(options.format, Format::Json);
        for bad in [
            ["--rw=trim"],
            ["--bs=0"],
            ["--iodepth=513"],
            ["--rwmixread=101"],
            ["--luns=0"],
            ["--sessions=0"],
            ["--runtime=0"],
            ["--runtime=-1"],
            ["--runtime=inf"],
        ] {
            assert!(parse(&bad).is_err(), "{bad:?}");
        }
    }
}
