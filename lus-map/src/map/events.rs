//! Derives the event log (`lus events`) from map increments: failures, leader changes, LU moves, fences, daemon starts
//! and stops, and configuration changes.

use crate::model::portal::FloatingPortal;
use std::fmt;
use std::net::IpAddr;

use serde::{Serialize, Serializer};

use crate::increment::{Increment, KeyChange};
use crate::map::key::Key;
use crate::map::wire::{Corrupt, Entity, Stored, stored};
use crate::model::key::InstanceKey;
use crate::model::{
    DaemonInstance, Fenced, InstanceState, Leader, Lu, LunMapping, Meta, Placement, PlacementReason,
};
use crate::value::id::{ClientAddr, DaemonId, Epoch, Iqn, LuId};
use crate::value::time::Timestamp;

/// Prefix of the map history entry that marks daemons down: `down INSTANCE: REASON; INSTANCE: REASON`. Do not reword
/// it: histories written by released versions contain this text, and it is parsed back.
pub(crate) const STORED_DOWN_PREFIX: &str = "down ";
/// Prefix of the map history entry for a fenced client: `fence ADDRESS: REASON`. Do not reword it: histories written by
/// released versions contain this text, and it is parsed back.
pub(crate) const STORED_FENCE_PREFIX: &str = "fence ";
/// Prefix of the map history entry for a lock that a client outside LUS had: `lock LU_ID: REASON`. The entry is parsed back.
pub(crate) const STORED_LOCK_PREFIX: &str = "lock ";
/// End of the map history entry with which a partitioned daemon isolates itself. The entry is parsed back.
pub(crate) const STORED_SELF_ISOLATION_SUFFIX: &str = "reaches no other daemon";
/// Prefix of the map history entry for a changed secret: `auth VERB TARGET [HOST]`. The entry is parsed back.
pub(crate) const STORED_AUTH_PREFIX: &str = "auth ";
/// Prefix of the map history entry for a restore. The entry is parsed back.
pub(crate) const STORED_RESTORE_PREFIX: &str = "restore the backup ";

/// The category of an [`Event`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum EventKind {
    /// A daemon instance was marked down.
    Verdict,
    /// A daemon became leader or resigned.
    Leader,
    /// An LU moved to another daemon, was pinned to a daemon or unpinned, or got its lock back from a client outside LUS.
    Move,
    /// An LU got a new owner because its previous owner was not up.
    Failover,
    /// A RADOS client was fenced (added to the OSD blocklist).
    Fence,
    /// A daemon started.
    Register,
    /// A daemon shut down cleanly.
    Retire,
    /// A daemon was marked in or out (allowed or not allowed to own LUs), began to shut down, or was removed.
    Daemon,
    /// A cluster flag, such as `noout`, was set or unset.
    Flag,
    /// The configuration of a target, host, host group, LUN or LU changed.
    Config,
    /// The map was replaced by a backup.
    Restore,
}

impl EventKind {
    /// All kinds.
    pub const ALL: [Self; 11] = [
        Self::Verdict,
        Self::Leader,
        Self::Move,
        Self::Failover,
        Self::Fence,
        Self::Register,
        Self::Retire,
        Self::Daemon,
        Self::Flag,
        Self::Config,
        Self::Restore,
    ];

    /// The name of this kind on the command line and in output.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Verdict => "verdict",
            Self::Leader => "leader",
            Self::Move => "move",
            Self::Failover => "failover",
            Self::Fence => "fence",
            Self::Register => "register",
            Self::Retire => "retire",
            Self::Daemon => "daemon",
            Self::Flag => "flag",
            Self::Config => "config",
            Self::Restore => "restore",
        }
    }
}

impl fmt::Display for EventKind {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(self.as_str())
    }
}

impl Serialize for EventKind {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.serialize_str(self.as_str())
    }
}

/// The object that an [`Event`] is about.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Subject {
    /// A daemon instance.
    Daemon(InstanceKey),
    /// An LU, by ID. The caller resolves the name from the map.
    Lu(LuId),
    /// A RADOS client.
    Client(ClientAddr),
    /// A cluster flag.
    Flag(String),
    /// A target, including its hosts and LUNs.
    Target(Iqn),
    /// A floating portal, by its address.
    Portal(IpAddr),
    /// iSCSI discovery.
    Discovery,
    /// The whole map.
    Map,
}

impl fmt::Display for Subject {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Daemon(key) => key.fmt(f),
            Self::Lu(id) => id.fmt(f),
            Self::Client(addr) => addr.fmt(f),
            Self::Flag(name) => f.write_str(name),
            Self::Target(iqn) => iqn.fmt(f),
            Self::Portal(ip) => ip.fmt(f),
            Self::Discovery => f.write_str("discovery"),
            Self::Map => f.write_str("map"),
        }
    }
}

impl Serialize for Subject {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_str(self)
    }
}

/// One entry in the event log.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct Event {
    /// Time of the event, by the clock of the daemon or command that changed the map.
    pub time: Timestamp,
    /// The map epoch that the event produced.
    pub epoch: Epoch,
    /// The event's category.
    pub kind: EventKind,
    /// The object that the event is about.
    pub subject: Subject,
    /// Human-readable details and cause.
    pub reason: String,
    /// The daemon or user that changed the map.
    pub who: String,
}

impl fmt::Display for Event {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} e{} {} {}: {}", self.time, self.epoch, self.kind, self.subject, self.reason)
    }
}

/// Extracts the events from `increments` (the history of map changes), in order.
///
/// # Errors
/// [`Corrupt`] for a value that cannot be decoded.
pub fn events<'a>(increments: impl IntoIterator<Item = &'a Increment>) -> Result<Vec<Event>, Corrupt> {
    let mut list = EventCollector { increment: None, events: Vec::new() };
    for increment in increments {
        list.increment = Some(increment);
        if let Some((addr, reason)) = parse_note(increment) {
            list.push(EventKind::Fence, Subject::Client(addr), reason);
        }
        if let Some((lu, reason)) =
            increment.why.strip_prefix(STORED_LOCK_PREFIX).and_then(|it| it.split_once(": "))
            && let Ok(lu) = lu.parse()
        {
            list.push(EventKind::Move, Subject::Lu(lu), reason.to_owned());
        }
        if increment.changes.is_empty() && increment.why.starts_with(STORED_RESTORE_PREFIX) {
            list.push(EventKind::Restore, Subject::Map, increment.why.clone());
        }
        for change in &increment.changes {
            match &change.key {
                Key::Meta => list.flags(change)?,
                Key::Leader => list.leader(change)?,
                Key::Daemon(key) => list.daemon(key, change)?,
                Key::Portal(key) => list.portal(key.0, change)?,
                Key::Placement(lu) => list.placement(*lu, change)?,
                _ => {}
            }
        }
        // Report one configuration event per map change, however many keys the change touches.
        if let Some(subject) = configured(increment)? {
            list.push(EventKind::Config, subject, increment.why.clone());
        }
    }
    Ok(list.events)
}

/// Returns the target whose configuration `increment` changes. If there is none, returns the LU that it changes, if
/// any.
fn configured(increment: &Increment) -> Result<Option<Subject>, Corrupt> {
    if let Some(words) = increment.why.strip_prefix(STORED_AUTH_PREFIX) {
        let target = words.split(' ').nth(1).and_then(|name| name.parse().ok());
        return Ok(Some(target.map_or(Subject::Discovery, Subject::Target)));
    }
    let mut unit = None;
    for change in &increment.changes {
        if let Some(target) = configured_target(change)? {
            return Ok(Some(Subject::Target(target.clone())));
        }
        if let Key::Lu(id) = &change.key {
            unit = Some(Subject::Lu(*id));
        }
    }
    Ok(unit)
}

fn configured_target(change: &KeyChange) -> Result<Option<&Iqn>, Corrupt> {
    Ok(match &change.key {
        Key::Target(target) => Some(target),
        Key::Host(host) => Some(&host.target),
        Key::Group(group) => Some(&group.target),
        Key::Lun(lun) if affects_live_lun(change)? => Some(&lun.target),
        _ => None,
    })
}

/// If `increment` changes who may access what, returns a copy with at most one key, which is enough for its
/// configuration event, and which is a LUN's only if nothing else of a target changes. Access comprises targets with their hosts and LUNs, secrets, and whether a disk is read-only.
///
/// # Errors
/// [`Corrupt`] for a value that cannot be decoded.
pub fn access_summary(increment: &Increment) -> Result<Option<Increment>, Corrupt> {
    let Increment { epoch, why, origin, changes } = increment;
    let summary = |changes| Increment { epoch: *epoch, why: why.clone(), origin: origin.clone(), changes };
    let (mut of_lun, mut of_disk) = (None, None);
    for change in changes {
        match (configured_target(change)?, &change.key) {
            (Some(_), Key::Lun(_)) => of_lun = of_lun.or_else(|| Some(vec![change.clone()])),
            (Some(_), _) => return Ok(Some(summary(vec![change.clone()]))),
            (None, _) => {}
        }
        if matches!(change.key, Key::Lu(_))
            && let (Some(old), Some(new)) = decode::<Lu>(change)?
            && old.read_only != new.read_only
        {
            of_disk = Some(vec![change.clone()]);
        }
    }
    Ok(of_lun.or(of_disk).or_else(|| why.starts_with(STORED_AUTH_PREFIX).then(Vec::new)).map(summary))
}

/// Whether `change` involves a LUN that is mapped before or after it. Changes that only reserve or free the number of
/// an unmapped LUN (the quarantine) are automatic, and are not configuration events.
fn affects_live_lun(change: &KeyChange) -> Result<bool, Corrupt> {
    let (old, new) = decode::<LunMapping>(change)?;
    Ok([old, new].iter().flatten().any(|mapping| mapping.gone.is_none()))
}

struct EventCollector<'a> {
    increment: Option<&'a Increment>,
    events: Vec<Event>,
}

/// The old and the new value of a key.
type BeforeAfter<T> = (Option<Stored<T>>, Option<Stored<T>>);

fn decode<T: Entity>(change: &KeyChange) -> Result<BeforeAfter<T>, Corrupt> {
    let one = |raw: &Option<Vec<u8>>| raw.as_deref().map(|raw| stored(&change.key, raw)).transpose();
    Ok((one(&change.old)?, one(&change.new)?))
}

impl EventCollector<'_> {
    fn push(&mut self, kind: EventKind, subject: Subject, reason: String) {
        let Some(increment) = self.increment else { return };
        self.events.push(Event {
            time: increment.origin.when,
            epoch: increment.epoch,
            kind,
            subject,
            reason,
            who: increment.origin.who.clone(),
        });
    }

    fn flags(&mut self, change: &KeyChange) -> Result<(), Corrupt> {
        let (old, new) = decode::<Meta>(change)?;
        let flags = |meta: &Option<Stored<Meta>>| meta.as_ref().map(|m| m.flags.clone()).unwrap_or_default();
        let (old, new) = (flags(&old), flags(&new));
        for flag in new.difference(&old) {
            self.push(EventKind::Flag, Subject::Flag(flag.clone()), "set".to_owned());
        }
        for flag in old.difference(&new) {
            self.push(EventKind::Flag, Subject::Flag(flag.clone()), "unset".to_owned());
        }
        Ok(())
    }

    fn leader(&mut self, change: &KeyChange) -> Result<(), Corrupt> {
        match decode::<Leader>(change)? {
            (old, Some(new)) => {
                let after = old.map(|old| format!(" after {}", old.instance())).unwrap_or_default();
                let reason = format!("became leader, term {}{after}", new.term);
                self.push(EventKind::Leader, Subject::Daemon(new.instance()), reason);
            }
            (Some(old), None) => {
                let reason = format!("resigned as leader, term {}", old.term);
                self.push(EventKind::Leader, Subject::Daemon(old.instance()), reason);
            }
            (None, None) => {}
        }
        Ok(())
    }

    fn daemon(&mut self, key: &InstanceKey, change: &KeyChange) -> Result<(), Corrupt> {
        let subject = || Subject::Daemon(key.clone());
        let (old, new) = match decode::<DaemonInstance>(change)? {
            (None, Some(new)) => {
                let portals: Vec<String> = new.portals.iter().map(ToString::to_string).collect();
                let after = self.superseded_while_up(&key.id)?;
                let reason = format!("on {}, portals {}{after}", new.hostname, portals.join(","));
                self.push(EventKind::Register, subject(), reason);
                return Ok(());
            }
            // The map entry for this run of the daemon was deleted. If a newer run replaced it, that start is the event
            // to report. Otherwise the daemon was removed.
            (Some(_), None) => {
                if !self.registers(&key.id) {
                    self.push(EventKind::Daemon, subject(), "removed".to_owned());
                }
                return Ok(());
            }
            (Some(old), Some(new)) => (old, new),
            (None, None) => return Ok(()),
        };
        if old.state.is_up() {
            match new.state {
                InstanceState::Up => {}
                InstanceState::Retired { .. } => {
                    self.push(EventKind::Retire, subject(), "shut down cleanly".to_owned());
                }
                InstanceState::Down { .. } => {
                    let reason = self.verdict_reason(key);
                    self.push(EventKind::Verdict, subject(), reason);
                }
            }
        }
        if old.out != new.out {
            let word = if new.out { "out" } else { "in" };
            self.push(EventKind::Daemon, subject(), word.to_owned());
        }
        if old.leaving != new.leaving && new.state.is_up() {
            let self_isolates =
                self.increment.is_some_and(|it| it.why.ends_with(STORED_SELF_ISOLATION_SUFFIX));
            let reason = match (new.leaving, self_isolates) {
                (true, true) => STORED_SELF_ISOLATION_SUFFIX,
                (true, false) => "shutting down",
                (false, _) => "serves again",
            };
            self.push(EventKind::Daemon, subject(), reason.to_owned());
        }
        let noted_addr = self.increment.and_then(parse_note).map(|(addr, _)| addr);
        let is_new =
            |fenced: &&Fenced| !old.fenced.contains(fenced) && noted_addr.as_ref() != Some(&fenced.addr);
        for fenced in new.fenced.iter().filter(is_new) {
            let why = why_fenced(&old, &fenced.addr);
            let reason = format!("of lus.{}, {why}; since OSD epoch {}", key.id, fenced.osd_epoch);
            self.push(EventKind::Fence, Subject::Client(fenced.addr.clone()), reason);
        }
        Ok(())
    }

    /// Whether this map change records a start of daemon `id`, that is, adds a new instance of it.
    fn registers(&self, id: &DaemonId) -> bool {
        self.increment.is_some_and(|increment| {
            increment.changes.iter().any(|change| match &change.key {
                Key::Daemon(key) => key.id == *id && change.new.is_some(),
                _ => false,
            })
        })
    }

    /// Returns a suffix for the daemon's start event if this map change replaces an earlier run of the daemon that was
    /// still marked up, and so did not shut down cleanly. Otherwise returns an empty string.
    fn superseded_while_up(&self, id: &DaemonId) -> Result<String, Corrupt> {
        for change in self.increment.iter().flat_map(|increment| &increment.changes) {
            if matches!(&change.key, Key::Daemon(key) if key.id == *id && change.new.is_none())
                && let (Some(old), None) = decode::<DaemonInstance>(change)?
                && old.state.is_up()
            {
                return Ok(format!("; up_from {} did not shut down cleanly", old.up_from));
            }
        }
        Ok(String::new())
    }

    /// Extracts the reason why the daemon instance `key` was marked down from the description of the map change, which
    /// may list several instances.
    fn verdict_reason(&self, key: &InstanceKey) -> String {
        let Some(why) = self.increment.map(|increment| increment.why.as_str()) else { return String::new() };
        let all = why.strip_prefix(STORED_DOWN_PREFIX).unwrap_or(why);
        let of_key = all.split("; ").find_map(|part| part.strip_prefix(&format!("{key}: ")));
        of_key.unwrap_or(all).to_owned()
    }

    fn portal(&mut self, ip: IpAddr, change: &KeyChange) -> Result<(), Corrupt> {
        let (kind, reason) = match decode::<FloatingPortal>(change)? {
            (Some(old), Some(new)) if old.holder != new.holder => {
                let name = |portal: &FloatingPortal| {
                    portal
                        .holder
                        .as_ref()
                        .map_or("no daemon".to_owned(), |holder| format!("lus.{}", holder.id))
                };
                let failover = new.reason == PlacementReason::Failover;
                let kind = if failover { EventKind::Failover } else { EventKind::Move };
                let (from, to) = (name(&old), name(&new));
                let what = if old.holder.is_none() || from == to {
                    format!("portal placed on {to}")
                } else {
                    format!("portal from {from} to {to}")
                };
                (kind, format!("{what}: {}", new.reason))
            }
            (Some(old), Some(new)) if old.prefer == new.prefer && old.location == new.location => {
                return Ok(());
            }
            _ => {
                (EventKind::Config, self.increment.map(|increment| increment.why.clone()).unwrap_or_default())
            }
        };
        self.push(kind, Subject::Portal(ip), reason);
        Ok(())
    }

    fn placement(&mut self, lu: LuId, change: &KeyChange) -> Result<(), Corrupt> {
        let (Some(old), Some(new)) = decode::<Placement>(change)? else { return Ok(()) };
        if old.owner != new.owner {
            let failover = new.reason == PlacementReason::Failover;
            let kind = if failover { EventKind::Failover } else { EventKind::Move };
            let reason = format!("from lus.{} to lus.{}: {}", old.owner, new.owner, new.reason);
            self.push(kind, Subject::Lu(lu), reason);
        }
        if old.pin != new.pin {
            let reason = match &new.pin {
                Some(pin) => format!("pinned to lus.{pin}"),
                None => "unpinned".to_owned(),
            };
            self.push(EventKind::Move, Subject::Lu(lu), reason);
        }
        Ok(())
    }
}

/// Infers why the RADOS client `addr` was fenced (blocklisted). `daemon` is the map entry of the client's daemon from
/// before the fence.
fn why_fenced(daemon: &DaemonInstance, addr: &ClientAddr) -> &'static str {
    if daemon.fenced.iter().any(|fenced| fenced.addr == *addr) {
        "restored: it was missing from the blocklist"
    } else if daemon.to_fence.contains(addr) {
        "left behind by an earlier instance"
    } else if daemon.state.is_up() {
        "which is up and no longer uses it"
    } else {
        "which is down"
    }
}

/// Parses the fenced client and the reason from the description of a map change. Returns `None` if the change does not
/// record a fence.
pub(crate) fn parse_note(increment: &Increment) -> Option<(ClientAddr, String)> {
    let (addr, reason) = increment.why.strip_prefix(STORED_FENCE_PREFIX)?.split_once(": ")?;
    Some((addr.parse().ok()?, reason.to_owned()))
}
