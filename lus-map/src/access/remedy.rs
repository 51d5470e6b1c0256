//! The commands with which an administrator corrects a guess about two targets.

use super::{Ended, Entry, Restriction};
use crate::limits::Limits;
use crate::map::LusMap;
use crate::value::network::Network;
use crate::{GroupName, command};

impl Ended {
    /// Whether the restriction is one of another target than that of the entry which lacks it.
    pub fn crosses_targets(&self) -> bool {
        self.entry.target() != self.successor.target()
    }

    /// The command that sets the restriction on the successor, if `map` has an entry that can take it. A mapping
    /// that other hosts share cannot take the read-only mode of one host.
    pub fn command_to_set(&self, map: &LusMap) -> Option<String> {
        let networks = |rule: &[Network]| String::from_iter(rule.iter().map(|it| command!(" {}", it)));
        let (verb, options) = match &self.restriction {
            Restriction::Sources(rule) => ("allow", networks(rule)),
            Restriction::Portals(rule) => ("portals", networks(rule)),
            Restriction::Tls => ("tls set", String::new()),
            Restriction::Key => ("auth set", String::new()),
            Restriction::Limits(limits) => ("limit", limit_options(*limits)),
            Restriction::ReadOnly => ("map", " --replace --read-only".to_owned()),
            Restriction::RegisterByName => ("register-by-name", " on".to_owned()),
            Restriction::HostList => return None,
        };
        let target = self.successor.target().filter(|target| map.target(target).is_some())?;
        if let Entry::Mapping(_, host, _) = &self.successor
            && self.entry.host().is_some()
            && (host.is_none() || group_of(&self.successor, map).is_some())
        {
            return None;
        }
        let place = match self.successor.host() {
            Some(host) if map.host(target, host).is_none() => {
                matches!(self.entry, Entry::Target(_)).then(|| Entry::Target(target.clone()))?
            }
            _ => self.successor.clone(),
        };
        Some(command_on(&place, verb, map)? + &options)
    }

    /// The command that lifts the restriction after the successor has inherited it.
    pub fn command_to_lift(&self, map: &LusMap) -> Option<String> {
        let (verb, options) = match &self.restriction {
            Restriction::Sources(_) => ("allow", " --off"),
            Restriction::Portals(_) => ("portals", " --off"),
            Restriction::Tls => ("tls rm", ""),
            Restriction::Key => ("auth rm", ""),
            Restriction::Limits(_) => ("limit", " --off"),
            Restriction::ReadOnly => ("map", " --replace"),
            Restriction::RegisterByName => ("register-by-name", " off"),
            Restriction::HostList => return None,
        };
        Some(command_on(&self.successor, verb, map)? + options)
    }
}

/// The host group through which a host has the mapping `entry`.
fn group_of<'a>(entry: &Entry, map: &'a LusMap) -> Option<&'a GroupName> {
    let Entry::Mapping(target, Some(host), disk) = entry else { return None };
    let name = map.host(target, host)?.group.as_ref()?;
    map.group(target, name)?.luns.iter().any(|it| it.lu == disk.id).then_some(name)
}

fn command_on(entry: &Entry, verb: &str, map: &LusMap) -> Option<String> {
    let (noun, names) = match entry {
        Entry::Target(target) => ("target", command!("{}", target)),
        Entry::Host(target, host) => ("host", command!("{} {}", target, host)),
        Entry::Mapping(target, None, disk) => ("lun", command!("{} {}", target, disk.name)),
        Entry::Mapping(target, Some(host), disk) => match group_of(entry, map) {
            Some(group) => ("lun", command!("{} {} --group {}", target, disk.name, group)),
            None => ("lun", command!("{} {} --host {}", target, disk.name, host)),
        },
        Entry::Disk(_) => return None,
    };
    Some(format!("lus {noun} {verb} {names}"))
}

fn limit_options(limits: Limits) -> String {
    let Limits { iops, bandwidth, read_iops, write_iops, read_bandwidth, write_bandwidth, burst_s } = limits;
    let rates = [
        ("iops", iops, ""),
        ("read-iops", read_iops, ""),
        ("write-iops", write_iops, ""),
        ("bandwidth", bandwidth, "B"),
        ("read-bandwidth", read_bandwidth, "B"),
        ("write-bandwidth", write_bandwidth, "B"),
    ];
    let rates =
        rates.into_iter().filter_map(|(option, rate, unit)| Some(format!(" --{option} {}{unit}", rate?)));
    rates.chain((burst_s != Limits::default().burst_s).then(|| format!(" --burst {burst_s}"))).collect()
}
