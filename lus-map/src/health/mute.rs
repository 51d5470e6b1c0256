//! Muted health checks, in the style of `ceph health mute`.
//!
//! Ceph's monitors see every check being raised and cleared. LUS computes its full health only on demand, so a mute has
//! to remember which problems it covers.

use prost::Message;
use xxhash_rust::xxh3::xxh3_64;

use super::{Detail, HealthCheck, Severity, Subject};
use crate::map::wire::pb;
use crate::model::BASE_WRITER;
use crate::value::time::Timestamp;

/// Name of the RADOS object that stores the mutes, in the map's pool.
pub const MUTES_OBJECT: &str = "lus_mutes";

/// A mute, which excludes a health check from the overall status.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Mute {
    /// The code of the muted check.
    pub code: String,
    /// When the mute expires, if ever.
    pub until: Option<Timestamp>,
    /// Keep the mute even if the check clears or gets worse.
    pub sticky: bool,
    severity: Severity,
    fingerprints: Vec<u64>,
}

impl Mute {
    /// Creates a mute that lasts while `check` stays raised and does not get worse.
    pub fn for_check(check: &HealthCheck, until: Option<Timestamp>) -> Self {
        let code = check.code.to_string();
        Self { code, until, sticky: false, severity: check.severity, fingerprints: fingerprints(check) }
    }

    /// Creates a sticky mute, which silences the health code `code` even if the check clears, returns or gets worse.
    pub fn sticky(code: &str, until: Option<Timestamp>) -> Self {
        Self { code: code.to_owned(), until, sticky: true, severity: Severity::Err, fingerprints: Vec::new() }
    }

    /// Whether the mute still applies. `checks` must be all currently raised checks.
    pub fn is_active(&self, checks: &[HealthCheck], now: Timestamp) -> bool {
        let is_no_worse = |check: &HealthCheck| {
            let mut known = self.fingerprints.iter();
            check.severity <= self.severity
                && fingerprints(check).iter().all(|line| known.any(|muted| muted == line))
        };
        let mut matching = checks.iter().filter(|check| check.code == self.code).peekable();
        self.until.is_none_or(|until| now < until)
            && (self.sticky || matching.peek().is_some() && matching.all(is_no_worse))
    }

    /// Serializes the mute for storage.
    pub fn encode(&self) -> Vec<u8> {
        pb::Mute {
            min_writer: BASE_WRITER,
            code: self.code.clone(),
            until_us: self.until.map_or(0, |until| until.0),
            sticky: self.sticky,
            error: self.severity == Severity::Err,
            things: self.fingerprints.clone(),
        }
        .encode_to_vec()
    }

    /// Decodes the mute stored under `code`. Returns `None` if it is unreadable, so that nothing is muted.
    pub fn decode(code: &str, raw: &[u8]) -> Option<Self> {
        let mute = pb::Mute::decode(raw).ok().filter(|mute| mute.code == code)?;
        Some(Self {
            code: mute.code,
            until: (mute.until_us != 0).then_some(Timestamp(mute.until_us)),
            sticky: mute.sticky,
            severity: if mute.error { Severity::Err } else { Severity::Warn },
            fingerprints: mute.things,
        })
    }
}

/// The sorted hashes of the health check's detail lines, by which a mute recognizes the problems that it covers.
fn fingerprints(check: &HealthCheck) -> Vec<u64> {
    let mut all: Vec<u64> = check.detail.iter().map(fingerprint).collect();
    all.sort_unstable();
    all
}

/// Hashes the `subject` and `occurrence` of a health detail line. Stored mutes recognize their problems by these
/// hashes, so changing what is hashed would cancel every mute that is not sticky.
fn fingerprint(detail: &Detail) -> u64 {
    let subject = match &detail.subject {
        Subject::Cluster => "cluster".to_owned(),
        Subject::Daemon(id) => format!("daemon {id}"),
        Subject::Lu(id) => format!("lu {id}"),
        Subject::Host(name) => format!("host {name}"),
        Subject::Target(name) => format!("target {name}"),
        Subject::Flag(name) => format!("flag {name}"),
        Subject::Portal(ip) => format!("portal {ip}"),
    };
    xxh3_64(format!("{subject}\0{}", detail.occurrence).as_bytes())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::health::code::Code;

    const NOW: Timestamp = Timestamp(100);
    /// `A` and `B` each describe a down daemon: its ID, and the epoch in which it went down.
    const A: (&str, u64) = ("a", 7);
    const B: (&str, u64) = ("b", 8);

    fn check(down: &[(&str, u64)]) -> HealthCheck {
        let detail = down
            .iter()
            .map(|(id, epoch)| Detail::new(Subject::Daemon((*id).to_owned()), "down").with_occurrence(epoch));
        HealthCheck::from_details(Code::DaemonDown, detail.collect()).unwrap()
    }

    #[test]
    fn health_mute_ends_if_the_check_gains_a_problem_becomes_more_severe_or_clears() {
        let mute = Mute::for_check(&check(&[A, B]), None);
        let holds = |down: &[(&str, u64)]| mute.is_active(&[check(down)], NOW);
        assert!(holds(&[B, A]) && holds(&[A]));
        assert!(!holds(&[A, B, B]), "one more line");
        assert!(!holds(&[("c", 8)]), "another daemon");
        assert!(!holds(&[("a", 9)]), "another outage");
        assert!(!mute.is_active(&[HealthCheck { severity: Severity::Err, ..check(&[A]) }], NOW), "worse");
        assert!(!mute.is_active(&[HealthCheck { code: "LUS_OTHER".into(), ..check(&[A]) }], NOW), "cleared");
    }

    #[test]
    fn a_mute_survives_a_reworded_message() {
        let mut reworded = check(&[A]);
        reworded.detail[0].text = "reworded".to_owned();
        assert!(Mute::for_check(&check(&[A]), None).is_active(&[reworded], NOW));
    }

    #[test]
    fn mute_fingerprint_of_a_down_daemon_is_the_xxh3_hash_of_its_name_and_the_epoch_it_went_down() {
        assert_eq!(fingerprints(&check(&[A])), [xxh3_64(b"daemon a\x007\x00")]);
    }

    #[test]
    fn sticky_mute_ends_only_when_it_expires() {
        let mute = Mute::sticky("LUS_DAEMON_DOWN", Some(Timestamp(101)));
        assert!(mute.is_active(&[], NOW) && mute.is_active(&[check(&[A])], NOW));
        assert!(!mute.is_active(&[check(&[A])], Timestamp(101)));
    }

    #[test]
    fn mute_decodes_only_for_the_health_code_that_it_was_stored_for() {
        for mute in [Mute::for_check(&check(&[A, B]), Some(NOW)), Mute::sticky("LUS_DAEMON_DOWN", None)] {
            assert_eq!(Mute::decode("LUS_OTHER", &mute.encode()), None);
            assert_eq!(Mute::decode("LUS_DAEMON_DOWN", &mute.encode()), Some(mute));
        }
        assert_eq!(Mute::decode("LUS_DAEMON_DOWN", b"\xff"), None);
    }
}
