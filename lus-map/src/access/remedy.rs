//! The commands with which an administrator corrects a guess about two targets.

use super::{Ended, Entry, Restriction};
use crate::command;
use crate::limits::Limits;
use crate::map::LusMap;
use crate::value::network::Network;

impl Ended {
    /// Whether the restriction is one of another target than that of the entry which lacks it.
    pub fn crosses_targets(&self) -> bool {
        self.entry.target() != self.successor.target()
    }

    /// The command that sets the restriction on the successor, if `map` has an entry that can take it.
    pub fn command_to_set(&self, map: &LusMap) -> Option<String> {
        let networks = |rule: &[Network]| String::from_iter(rule.iter().map(|it| command!(" {}", it)));
        let (verb, options) = match &self.restriction {
            Restriction::Sources(rule) => ("allow", networks(rule)),
            Restriction::Portals(rule) => ("portals", networks(rule)),
            Restriction::Tls => ("tls set", String::new()),
            Restriction::Key => ("auth set", String::new()),
            Restriction::Limits(limits) => ("limit", limit_options(*limits)),
            Restriction::ReadOnly => ("map", " --replace --read-only".to_owned()),
            Restriction::HostList => return None,
        };
        let target = self.successor.target().filter(|target| map.target(target).is_some())?;
        let place = match self.successor.host() {
            Some(host) if map.host(target, host).is_none() => {
                matches!(self.entry, Entry::Target(_)).then(|| Entry::Target(target.clone()))?
            }
            _ => self.successor.clone(),
        };
        Some(command_on(&place, verb)? + &options)
    }

    /// The command that lifts the restriction after the successor has inherited it.
    pub fn command_to_lift(&self) -> Option<String> {
        let (verb, options) = match &self.restriction {
            Restriction::Sources(_) => ("allow", " --off"),
            Restriction::Portals(_) => ("portals", " --off"),
            Restriction::Tls => ("tls rm", ""),
            Restriction::Key => ("auth rm", ""),
            Restriction::Limits(_) => ("limit", " --off"),
            Restriction::ReadOnly => ("map", " --replace"),
            Restriction::HostList => return None,
        };
        Some(command_on(&self.successor, verb)? + options)
    }
}

fn command_on(entry: &Entry, verb: &str) -> Option<String> {
    let (noun, names) = match entry {
        Entry::Target(target) => ("target", command!("{}", target)),
        Entry::Host(target, host) => ("host", command!("{} {}", target, host)),
        Entry::Mapping(target, None, disk) => ("lun", command!("{} {}", target, disk.name)),
        Entry::Mapping(target, Some(host), disk) => {
            ("lun", command!("{} {} --host {}", target, disk.name, host))
        }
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
