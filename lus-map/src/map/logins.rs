//! Tracks the hosts that have logged in to a target and not explicitly logged out. These hosts may still have an
//! unmapped LUN cached, so its number is not reused (is quarantined) while they remain.
//!
//! The entries are stored in the object `lus_logins` rather than in the map, so that a login does not create an epoch.
//! Each daemon writes its own entries: one per host, before that host sees any LUN, and a watermark with the map epoch
//! up to which its entries are complete.

use crate::map::sessions::LiveSessions;
use std::collections::BTreeMap;
use std::net::IpAddr;
use std::str::FromStr;

use prost::Message;

use crate::map::wire::{Corrupt, message, name, pb};
use crate::model::is_line_text;
use crate::model::key::InstanceKey;
use crate::value::id::{DaemonId, Epoch, Iqn};
use crate::value::time::Timestamp;

/// Name of the RADOS object that stores the logins.
pub const LOGINS_OBJECT: &str = "lus_logins";
/// Maximum number of hosts that one daemon records by name.
pub const TRACKED_HOSTS_MAX: usize = 16_384;
/// Key prefix for hosts that are logged in.
const HOST_PREFIX: &str = "host.";
/// Key prefix for hosts that have logged out.
const LEFT_PREFIX: &str = "left.";
/// Key prefix for the daemons' watermarks, each of which gives the map epoch up to which a daemon has recorded all
/// logins.
pub const LISTED_PREFIX: &str = "daemon.";
/// Key prefix for the marks that show that the record has existed since a daemon's first start. The rest of a key is the
/// daemon's ID, and the value is empty.
pub const MARK_PREFIX: &str = "mark.";
/// Writer level (format version) needed to modify the entries in the logins object.
const MIN_WRITER: u32 = 1;

/// A host that logged in to a target at one daemon and has not explicitly logged out there.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct Login {
    /// The target.
    pub target: Iqn,
    /// The initiator name from the login, which need not be a valid iSCSI name if the target admits all initiators. The
    /// list of logins is limited in size; an empty name stands for all hosts that did not fit.
    pub initiator: String,
    /// The daemon that the host logged in to, or the [`portal_id`] of a floating portal.
    pub daemon: DaemonId,
    /// The daemon's map epoch at the time of the login. The host cannot have cached a LUN that was unmapped in or
    /// before this epoch.
    pub since: Epoch,
    /// The time of the login.
    pub when: Timestamp,
}

/// A daemon's statement that it has recorded every host that logged in before the daemon reached map epoch `epoch`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct LoginWatermark {
    /// The daemon instance whose logins are completely recorded up to `epoch`.
    pub daemon: InstanceKey,
    /// The map epoch up to which the daemon's login entries are complete.
    pub epoch: Epoch,
}

/// The prefix of a [`portal_id`].
const PORTAL_PREFIX: &str = "floating-portal.";

/// The name that takes the place of a daemon's in the logins through a floating portal. All holders of the portal share
/// these entries, so that a logout at one holder ends a login at an earlier one.
pub fn portal_id(portal: IpAddr) -> DaemonId {
    format!("{PORTAL_PREFIX}{portal}")
        .replace(':', "-")
        .parse()
        .expect("an address has at most 45 characters")
}

impl Login {
    /// The floating portal that the host logged in to, if any.
    pub fn floating_portal(&self) -> Option<IpAddr> {
        self.daemon.as_str().strip_prefix(PORTAL_PREFIX)?.replace('-', ":").parse().ok()
    }

    /// The entry's omap key in the logins object.
    pub fn omap_key(&self) -> String {
        login_key(&self.target, &self.initiator, &self.daemon)
    }

    /// The omap key under which this entry is stored once the host has logged out. The entry's `when` field then holds
    /// the logout time.
    pub fn left_key(&self) -> String {
        left_key(&self.target, &self.initiator)
    }

    /// Serializes the entry for storage.
    pub fn encode(&self) -> Vec<u8> {
        pb::Login {
            min_writer: MIN_WRITER,
            target: self.target.to_string(),
            initiator: self.initiator.clone(),
            daemon: self.daemon.to_string(),
            since: self.since.0,
            when_us: self.when.0,
        }
        .encode_to_vec()
    }

    fn decode(raw: &[u8]) -> Result<Self, String> {
        let login: pb::Login = message(raw)?;
        if !is_line_text(&login.initiator) {
            return Err("the name of the host is too long or unprintable".to_owned());
        }
        Ok(Self {
            target: name(&login.target)?,
            initiator: login.initiator,
            daemon: name(&login.daemon)?,
            since: Epoch(login.since),
            when: Timestamp(login.when_us),
        })
    }
}

impl LoginWatermark {
    /// The omap key, in the logins object, of this watermark (the epoch up to which a daemon has recorded all logins).
    pub fn omap_key(&self) -> String {
        format!("{LISTED_PREFIX}{}", self.daemon.id)
    }

    /// Serializes the watermark for storage.
    pub fn encode(&self) -> Vec<u8> {
        pb::Listed {
            min_writer: MIN_WRITER,
            daemon: self.daemon.id.to_string(),
            up_from: self.daemon.up_from.0,
            epoch: self.epoch.0,
        }
        .encode_to_vec()
    }

    fn decode(raw: &[u8]) -> Result<Self, String> {
        let listed: pb::Listed = message(raw)?;
        let daemon = InstanceKey { id: name(&listed.daemon)?, up_from: Epoch(listed.up_from) };
        Ok(Self { daemon, epoch: Epoch(listed.epoch) })
    }
}

/// The omap key for a host's login to `target` at `daemon`.
pub fn login_key(target: &Iqn, initiator: &str, daemon: &DaemonId) -> String {
    format!("{}{initiator}/{daemon}", target_prefix(target))
}

/// The key prefix of all logins to `target`.
pub fn target_prefix(target: &Iqn) -> String {
    format!("{HOST_PREFIX}{target}/")
}

/// The omap key for a host's logout from `target`.
pub fn left_key(target: &Iqn, initiator: &str) -> String {
    format!("{}{initiator}", left_prefix(target))
}

/// The key prefix of all logouts from `target`.
pub fn left_prefix(target: &Iqn) -> String {
    format!("{LEFT_PREFIX}{target}/")
}

/// The contents of the logins object, possibly limited to some targets.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Logins {
    /// Logins by omap key, which sorts them by target and host.
    logins: BTreeMap<String, Login>,
    /// Logout times by omap key.
    left: BTreeMap<String, Timestamp>,
    listed: BTreeMap<DaemonId, LoginWatermark>,
    /// The sessions that are open now. Empty unless the reader asked for them.
    pub live: LiveSessions,
}

impl Logins {
    /// The logins to assume if the record is lost: every host may have cached every LUN of `targets`.
    pub fn of_all_hosts(targets: &[Iqn]) -> Self {
        let (mut all, daemon) = (Self::default(), DaemonId::from_str("unknown").expect("a valid ID"));
        for target in targets {
            let (target, daemon) = (target.clone(), daemon.clone());
            all.insert(Login {
                target,
                initiator: String::new(),
                daemon,
                since: Epoch(0),
                when: Timestamp(0),
            });
        }
        all
    }

    /// Decodes and adds the entry stored under `key`. Unknown keys are ignored.
    ///
    /// # Errors
    /// [`Corrupt`] for a value that cannot be decoded, or belongs to another key.
    pub fn load_entry(&mut self, key: &str, raw: &[u8]) -> Result<(), Corrupt> {
        let undecodable = |why| Corrupt::Undecodable { key: key.to_owned(), why };
        let holds = if key.starts_with(HOST_PREFIX) {
            let login = Login::decode(raw).map_err(undecodable)?;
            let holds = login.omap_key();
            self.insert(login);
            holds
        } else if key.starts_with(LEFT_PREFIX) {
            let login = Login::decode(raw).map_err(undecodable)?;
            self.left.insert(login.left_key(), login.when);
            login.left_key()
        } else if key.starts_with(LISTED_PREFIX) {
            let listed = LoginWatermark::decode(raw).map_err(undecodable)?;
            let holds = listed.omap_key();
            self.set_watermark(listed);
            holds
        } else {
            return Ok(());
        };
        if holds == key { Ok(()) } else { Err(Corrupt::WrongKey { key: key.to_owned(), holds }) }
    }

    /// Adds a login. An existing entry for the same target, host and daemon is kept.
    pub fn insert(&mut self, login: Login) {
        self.logins.entry(login.omap_key()).or_insert(login);
    }

    /// Removes a login.
    pub fn remove(&mut self, target: &Iqn, initiator: &str, daemon: &DaemonId) {
        self.logins.remove(&login_key(target, initiator, daemon));
    }

    /// Stores a daemon's watermark: the map epoch up to which the daemon has recorded all logins.
    pub fn set_watermark(&mut self, listed: LoginWatermark) {
        self.listed.insert(listed.daemon.id.clone(), listed);
    }

    /// The logins to `target`. A host that is logged in at several daemons has consecutive entries, one per daemon.
    pub fn for_target(&self, target: &Iqn) -> impl Iterator<Item = &Login> {
        let prefix = target_prefix(target);
        self.logins
            .range(prefix.clone()..)
            .take_while(move |(key, _)| key.starts_with(&prefix))
            .map(|(_, login)| login)
    }

    /// When `initiator` last logged out of `target`. `None` if no logout entry for it was loaded.
    pub fn last_logout(&self, target: &Iqn, initiator: &str) -> Option<Timestamp> {
        self.left.get(&left_key(target, initiator)).copied()
    }

    /// Whether any instance of `daemon` has written a watermark, which states up to which map epoch it has recorded all
    /// logins.
    pub fn has_watermark(&self, daemon: &DaemonId) -> bool {
        self.listed.contains_key(daemon)
    }

    /// The map epoch up to which a daemon instance has recorded all logins. `None` if the instance has not reported
    /// such an epoch yet.
    pub fn watermark(&self, daemon: &InstanceKey) -> Option<Epoch> {
        self.listed.get(&daemon.id).filter(|listed| listed.daemon == *daemon).map(|listed| listed.epoch)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn logins_logouts_and_the_epoch_up_to_which_a_daemon_recorded_logins_round_trip_through_omap() {
        let login = |target: &str, initiator: &str, daemon: &str| Login {
            target: target.parse().unwrap(),
            initiator: initiator.to_owned(),
            daemon: daemon.parse().unwrap(),
            since: Epoch(7),
            when: Timestamp(8),
        };
        let (a, longer) = ("iqn.2026-11.io.lus:a", "iqn.2026-11.io.lus:a-b");
        let all = [
            login(a, "", "x"),
            login(a, "iqn.1993-08.org.debian:01:h", "x"),
            login(a, "iqn.1993-08.org.debian:01:h", "y.z"),
            login(longer, "iqn.1993-08.org.debian:01:h", "x"),
        ];
        let daemon = InstanceKey { id: "x".parse().unwrap(), up_from: Epoch(3) };
        let listed = LoginWatermark { daemon: daemon.clone(), epoch: Epoch(9) };
        let mut logins = Logins::default();
        all.iter().for_each(|login| logins.load_entry(&login.omap_key(), &login.encode()).unwrap());
        logins.load_entry(&listed.omap_key(), &listed.encode()).unwrap();
        logins.load_entry("newer.x", b"\xff").unwrap();
        logins.load_entry(&all[3].left_key(), &all[3].encode()).unwrap();
        let left = |target: &str| logins.last_logout(&target.parse().unwrap(), &all[3].initiator);
        assert_eq!((left(a), left(longer)), (None, Some(Timestamp(8))));
        assert!(logins.for_target(&a.parse().unwrap()).eq(&all[..3]));
        assert!(logins.for_target(&longer.parse().unwrap()).eq(&all[3..]));
        assert_eq!(logins.watermark(&daemon), Some(Epoch(9)));
        assert_eq!(logins.watermark(&InstanceKey { up_from: Epoch(4), ..daemon }), None, "another instance");
        assert!(logins.load_entry(&all[0].omap_key(), &all[1].encode()).is_err());
        assert!(logins.load_entry("host.x", b"\xff").is_err());
    }
}
