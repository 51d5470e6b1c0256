//! The omap keys of the object `lus_map`, one per entity.
//!
//! | key | entity |
//! |---|---|
//! | `meta` | [`Meta`](crate::Meta) |
//! | `leader` | [`Leader`](crate::Leader) |
//! | `daemon.<id>.<up_from>` | [`DaemonInstance`](crate::DaemonInstance) |
//! | `target.<iqn>` | [`Target`](crate::Target) |
//! | `host.<target>/<initiator>` | [`Host`](crate::Host) |
//! | `hostgroup.<target>,<name>` | [`HostGroup`](crate::HostGroup) |
//! | `lun.<target>/<lun>` and `lun.<target>/<lun>/<initiator>` | [`LunMapping`](crate::LunMapping) |
//! | `lu.<id>` | [`Lu`](crate::Lu) |
//! | `place.<id>` | [`Placement`](crate::Placement) |
//! | `portal.<address>` | [`FloatingPortal`](crate::FloatingPortal) |
//! | `schedule.<scope>,<seconds>` | [`Schedule`](crate::Schedule) |
//! | `snapgroup.<name>` | [`DiskGroup`](crate::DiskGroup) |
//! | `suspensions` | recent [crashes](crate::crash) |
//! | `inc.<epoch>` | [`Increment`](crate::Increment): history, not an entity |
//!
//! Epochs are padded to 20 digits and LUNs to 5, so that keys sort numerically. A key of any other kind comes from a
//! newer version of LUS and is preserved unchanged.

use crate::map::wire::name;
use crate::model::key::{GroupKey, HostKey, InstanceKey, LunKey};
use crate::model::portal::PortalKey;
use crate::model::schedule::ScheduleKey;
use crate::value::interval::Interval;
use std::borrow::Cow;
use std::fmt;
use std::str::FromStr;
use std::sync::Arc;

use crate::value::id::{Epoch, GroupName, Iqn, LuId, Lun};

/// Name of the RADOS object that stores the map.
pub const MAP_OBJECT: &str = "lus_map";
/// The xattr of [`MAP_OBJECT`] that holds the epoch in decimal digits.
pub const EPOCH_XATTR: &str = "epoch";
/// Prefix of the omap keys that hold increments, the history of map changes.
pub const INCREMENT_PREFIX: &str = "inc.";
/// Maximum key length in bytes: two iSCSI names of 223 bytes plus prefix and separators, rounded up.
pub const KEY_BYTES_MAX: usize = 512;
/// Width of an epoch in a key: the number of digits in `u64::MAX`.
const EPOCH_DIGITS: usize = 20;
/// Width of a LUN in a key: the number of digits in `u16::MAX`.
const LUN_DIGITS: usize = 5;
/// Width of a schedule's interval in a key: the number of digits in the seconds of [`Interval::MAX`].
const INTERVAL_DIGITS: usize = 8;

/// The key of a map entity.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Key {
    /// The map-wide metadata.
    Meta,
    /// A daemon instance.
    Daemon(InstanceKey),
    /// A target.
    Target(Iqn),
    /// A host of a target.
    Host(HostKey),
    /// A LUN mapping.
    Lun(LunKey),
    /// A logical unit.
    Lu(LuId),
    /// The assignment of an LU to a daemon.
    Placement(LuId),
    /// The leader daemon. This variant must be declared after all kinds of key that the first LUS release knows: that
    /// release treats the key as an unknown kind and sorts it last, and all releases must agree on the key order.
    Leader,
    /// A host group. This variant must be declared after `Leader`: older LUS releases treat the key as an unknown kind
    /// and sort it last, and all releases must agree on the key order.
    Group(GroupKey),
    /// A floating portal. This variant must follow `Group`, for the same reason.
    Portal(PortalKey),
    /// A snapshot schedule. Its key and the next kind's sort after `portal.` as strings, for the same reason.
    Schedule(ScheduleKey),
    /// A disk group.
    DiskGroup(GroupName),
    /// Recent crashes, and the LUs that may have caused them.
    Suspensions,
    /// A key of a kind that only a newer version of LUS knows.
    Other(Arc<str>),
}

/// Error for a key that has a known kind but is otherwise malformed.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("key '{key}' is malformed: {why}")]
pub struct InvalidKey {
    /// The malformed key.
    pub key: String,
    /// Why the key is malformed.
    pub why: String,
}

/// Prefix of every omap key that contains an [extended iSCSI name](Iqn::is_extended). LUS release 0.2 cannot parse such
/// a name, and without the prefix would report a corrupt map. With it, that release skips the key as an unknown kind,
/// and reports the required feature that it lacks.
const EXTENDED_PREFIX: &str = "ext.";

/// Prefix of every omap key that contains an NQN. Releases before 0.5 skip such a key as an unknown kind.
const NVME_PREFIX: &str = "nvme.";

impl Key {
    /// Whether the key belongs to an NVMe subsystem.
    pub(crate) fn is_nvme(&self) -> bool {
        match self {
            Self::Target(target)
            | Self::Group(GroupKey { target, .. })
            | Self::Host(HostKey { target, .. })
            | Self::Lun(LunKey { target, .. }) => target.is_nqn(),
            _ => false,
        }
    }

    /// The key's position in a stored increment. Releases before 0.5 expect the keys of subsystems among the unknown
    /// kinds: last, and sorted as strings. `suspensions` follows them.
    pub(crate) fn stored_order(&self) -> Cow<'_, Self> {
        if self.is_nvme() || *self == Self::Suspensions {
            Cow::Owned(Self::Other(self.to_string().into()))
        } else {
            Cow::Borrowed(self)
        }
    }

    /// The first iSCSI name in this key that LUS release 0.2 cannot parse, if any.
    pub(crate) fn extended_name(&self) -> Option<&Iqn> {
        let (target, host) = match self {
            Self::Target(target) | Self::Group(GroupKey { target, .. }) => (target, None),
            Self::Host(key) => (&key.target, Some(&key.initiator)),
            Self::Lun(key) => (&key.target, key.host.as_ref()),
            _ => return None,
        };
        std::iter::once(target).chain(host).find(|name| name.is_extended())
    }
}

impl FromStr for Key {
    type Err = InvalidKey;

    fn from_str(key: &str) -> Result<Self, InvalidKey> {
        let extended = key.strip_prefix(EXTENDED_PREFIX);
        let nvme = key.strip_prefix(NVME_PREFIX);
        let parsed = match extended.or(nvme).unwrap_or(key).split_once('.') {
            _ if key.len() > KEY_BYTES_MAX => Err("it is longer than 512 bytes".to_owned()),
            None if key == "meta" => Ok(Self::Meta),
            None if key == "leader" => Ok(Self::Leader),
            None if key == "suspensions" => Ok(Self::Suspensions),
            Some(("daemon", rest)) => instance(rest).map(Self::Daemon),
            Some(("target", rest)) => iqn(rest).map(Self::Target),
            Some(("host", rest)) => host(rest).map(Self::Host),
            Some(("lun", rest)) => lun(rest).map(Self::Lun),
            Some(("lu", rest)) => lu(rest).map(Self::Lu),
            Some(("place", rest)) => lu(rest).map(Self::Placement),
            Some(("hostgroup", rest)) => group(rest).map(Self::Group),
            Some(("portal", rest)) => portal(rest).map(Self::Portal),
            Some(("schedule", rest)) => schedule(rest).map(Self::Schedule),
            Some(("snapgroup", rest)) => name(rest).map(Self::DiskGroup),
            Some(("inc", _)) => Err("increments are not entities".to_owned()),
            _ => return Ok(Self::Other(key.into())),
        };
        let canonical = parsed.and_then(|key| match key.extended_name().is_some() == extended.is_some() {
            _ if key.is_nvme() != nvme.is_some() => {
                Err(format!("a key begins with '{NVME_PREFIX}' if and only if it has an NQN"))
            }
            true => Ok(key),
            false => {
                Err(format!("a key begins with '{EXTENDED_PREFIX}' if and only if it has an extended name"))
            }
        });
        canonical.map_err(|why| InvalidKey { key: key.to_owned(), why })
    }
}

fn lu(rest: &str) -> Result<LuId, String> {
    rest.parse().map_err(|error| format!("{error}"))
}

/// Parses an iSCSI name, accepting only its canonical spelling so that each entity has exactly one key.
fn iqn(rest: &str) -> Result<Iqn, String> {
    let name: Iqn = rest.parse().map_err(|error| format!("{error}"))?;
    if name.as_str() == rest { Ok(name) } else { Err("the name is not in lower case".to_owned()) }
}

fn portal(rest: &str) -> Result<PortalKey, String> {
    let ip = rest.parse().ok().filter(|ip: &std::net::IpAddr| ip.to_string() == rest);
    Ok(PortalKey(ip.ok_or("the form is portal.ADDRESS, with the address in its canonical form")?))
}

fn schedule(rest: &str) -> Result<ScheduleKey, String> {
    let (scope, every) = rest.split_once(',').ok_or("the form is schedule.SCOPE,SECONDS")?;
    let every =
        digits(every, INTERVAL_DIGITS).and_then(|seconds| Interval::from_seconds(seconds.try_into().ok()?));
    Ok(ScheduleKey { scope: name(scope)?, every: every.ok_or("expected an 8-digit interval")? })
}

fn instance(rest: &str) -> Result<InstanceKey, String> {
    let (id, up_from) = rest.rsplit_once('.').ok_or("the form is daemon.ID.UP_FROM")?;
    Ok(InstanceKey {
        id: id.parse().map_err(|error| format!("{error}"))?,
        up_from: digits(up_from, EPOCH_DIGITS).map(Epoch).ok_or("expected a 20-digit epoch")?,
    })
}

fn host(rest: &str) -> Result<HostKey, String> {
    let (target, initiator) = rest.split_once('/').ok_or("the form is host.TARGET/INITIATOR")?;
    Ok(HostKey { target: iqn(target)?, initiator: iqn(initiator)? })
}

fn group(rest: &str) -> Result<GroupKey, String> {
    let (target, name) = rest.split_once(',').ok_or("the form is hostgroup.TARGET,NAME")?;
    Ok(GroupKey { target: iqn(target)?, name: name.parse().map_err(|error| format!("{error}"))? })
}

fn lun(rest: &str) -> Result<LunKey, String> {
    let (target, rest) = rest.split_once('/').ok_or("the form is lun.TARGET/LUN[/INITIATOR]")?;
    let (number, host) = match rest.split_once('/') {
        Some((number, host)) => (number, Some(iqn(host)?)),
        None => (rest, None),
    };
    let number = digits(number, LUN_DIGITS).and_then(|number| Lun::new(u16::try_from(number).ok()?));
    Ok(LunKey { target: iqn(target)?, lun: number.ok_or("expected a 5-digit LUN up to 16383")?, host })
}

fn digits(text: &str, len: usize) -> Option<u64> {
    if text.len() != len || !text.bytes().all(|b| b.is_ascii_digit()) {
        return None;
    }
    text.parse().ok()
}

impl fmt::Display for Key {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.extended_name().is_some() {
            f.write_str(EXTENDED_PREFIX)?;
        } else if self.is_nvme() {
            f.write_str(NVME_PREFIX)?;
        }
        match self {
            Self::Meta => f.write_str("meta"),
            Self::Daemon(key) => write!(f, "daemon.{}.{:0EPOCH_DIGITS$}", key.id, key.up_from),
            Self::Target(iqn) => write!(f, "target.{iqn}"),
            Self::Host(key) => write!(f, "host.{}/{}", key.target, key.initiator),
            Self::Lun(LunKey { target, lun, host: None }) => write!(f, "lun.{target}/{lun:0LUN_DIGITS$}"),
            Self::Lun(LunKey { target, lun, host: Some(host) }) => {
                write!(f, "lun.{target}/{lun:0LUN_DIGITS$}/{host}")
            }
            Self::Lu(id) => write!(f, "lu.{id}"),
            Self::Placement(id) => write!(f, "place.{id}"),
            Self::Leader => f.write_str("leader"),
            Self::Group(key) => write!(f, "hostgroup.{},{}", key.target, key.name),
            Self::Portal(key) => write!(f, "portal.{}", key.0),
            Self::Schedule(key) => {
                write!(f, "schedule.{},{:0INTERVAL_DIGITS$}", key.scope, key.every.seconds())
            }
            Self::DiskGroup(name) => write!(f, "snapgroup.{name}"),
            Self::Suspensions => f.write_str("suspensions"),
            Self::Other(key) => f.write_str(key),
        }
    }
}

/// The omap key of the increment (map change) that produced `epoch`.
pub fn increment_key(epoch: Epoch) -> String {
    format!("{INCREMENT_PREFIX}{epoch:0EPOCH_DIGITS$}")
}

/// Parses the epoch from the omap key of an increment (a map history entry). Returns `None` for any other key.
pub fn increment_epoch(key: &str) -> Option<Epoch> {
    digits(key.strip_prefix(INCREMENT_PREFIX)?, EPOCH_DIGITS).map(Epoch)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn keys_round_trip_and_malformed_keys_are_rejected() {
        for text in [
            "meta",
            "leader",
            "daemon.a.b.00000000000000000007",
            "target.iqn.2026-11.io.lus:a",
            "host.iqn.2026-11.io.lus:a/iqn.1993-08.org.debian:01:x",
            "lun.iqn.2026-11.io.lus:a/00003",
            "lun.iqn.2026-11.io.lus:a/16383/iqn.1993-08.org.debian:01:x",
            "hostgroup.iqn.2026-11.io.lus:a,esx-1",
            "lu.8ec8f1b2-9e43-4a5f-8b61-6d0c6d2cbd5a",
            "place.8ec8f1b2-9e43-4a5f-8b61-6d0c6d2cbd5a",
            "group.something-newer",
            "metadata",
        ] {
            assert_eq!(text.parse::<Key>().map(|key| key.to_string()).as_deref(), Ok(text));
        }
        for text in [
            "daemon.a",
            "daemon.a.7",
            "target.x",
            "target.IQN.2026-11.io.lus:a",
            "host.iqn.2026-11.io.lus:a",
            "lun.iqn.2026-11.io.lus:a/3",
            "lun.iqn.2026-11.io.lus:a/16384",
            "lun.iqn.2026-11.io.lus:a/00003/",
            "hostgroup.iqn.2026-11.io.lus:a",
            "hostgroup.iqn.2026-11.io.lus:a,-x",
            "lu.1",
            "place.",
            "inc.00000000000000000001",
        ] {
            assert!(text.parse::<Key>().is_err(), "{text}");
        }
    }

    #[test]
    fn increment_keys_are_zero_padded_so_that_they_sort_by_epoch() {
        assert_eq!(increment_key(Epoch(17)), "inc.00000000000000000017");
        assert_eq!(increment_epoch("inc.00000000000000000017"), Some(Epoch(17)));
        assert_eq!(increment_epoch("inc.18446744073709551615"), Some(Epoch(u64::MAX)));
        assert_eq!(increment_epoch("inc.18446744073709551616"), None);
        assert_eq!(increment_epoch("inc.17"), None);
        assert!(increment_key(Epoch(9)) < increment_key(Epoch(10)));
    }

    /// Older versions compare the omap keys of host groups as plain strings, and refuse an increment whose keys are not
    /// in that order.
    #[test]
    fn host_group_keys_sort_in_the_same_order_as_their_strings() {
        let group = |target: &str, name: &str| GroupKey {
            target: format!("iqn.2026-11.io.lus{target}").parse().unwrap(),
            name: name.parse().unwrap(),
        };
        let mut keys = Vec::new();
        for target in ["", ":a", ":a-b", ":a.b", ":a:b", ":ab", ":a_b", "-x"] {
            keys.extend(["a", "a-b", "B", "_", "0"].map(|name| Key::Group(group(target, name))));
        }
        keys.sort();
        let texts: Vec<String> = keys.iter().map(Key::to_string).collect();
        assert!(texts.is_sorted(), "{texts:#?}");
    }

    #[test]
    fn longest_key_is_within_the_size_limit() {
        let name = |c: &str| format!("iqn.2026-11.io.lus:{}", c.repeat(204)).parse::<Iqn>().unwrap();
        let key = LunKey { target: name("a"), lun: Lun::new(16383).unwrap(), host: Some(name("b")) };
        assert!(Key::Lun(key).to_string().len() <= KEY_BYTES_MAX);
    }
}
