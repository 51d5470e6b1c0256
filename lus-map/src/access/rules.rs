//! The kinds of restrictions, and their one comparison.
//!
//! The patterns here name every field of their entity. A new field therefore does not compile until it is either ignored
//! here or becomes a [`Restriction`], which each `match` on that type must then handle.

use std::fmt;
use std::num::NonZeroU64;

use crate::limits::Limits;
use crate::map::LusMap;
use crate::model::{Host, HostGroup, Lu, LunMapping, Target};
use crate::value::id::Iqn;
use crate::value::network::Network;

/// One restriction of access.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Restriction {
    /// A target admits only its listed hosts.
    HostList,
    /// Logins must come from these networks.
    Sources(Vec<Network>),
    /// Logins must use the portals in these networks.
    Portals(Vec<Network>),
    /// Connections must use TLS.
    Tls,
    /// Logins need a CHAP secret or a DH-HMAC-CHAP key.
    Key,
    /// I/O is throttled.
    Limits(Limits),
    /// Writes are rejected.
    ReadOnly,
    /// SCSI registrations belong to the host's name. This rejects no request, but a host that returns depends on it.
    RegisterByName,
}

/// The restrictions of one [`Entry`](super::Entry). The default has none.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
#[allow(missing_docs, reason = "each field is a variant of Restriction")]
pub struct Rules {
    pub host_list: bool,
    pub sources: Vec<Network>,
    pub portals: Vec<Network>,
    pub tls: bool,
    pub key: bool,
    pub limits: Limits,
    pub read_only: bool,
    pub register_by_name: bool,
}

impl Rules {
    pub(super) fn of_target(target: &Target) -> Self {
        let Target { open, allow, min_writer: _, iqn: _, created: _, identity: _, copy: _ } = target;
        Self { host_list: !open, sources: allow.clone(), ..Self::default() }
    }

    /// Returns `None` if the target does not admit the host.
    pub(super) fn of_host(map: &LusMap, target: &Iqn, host: &Iqn) -> Option<Self> {
        let Some(host) = map.host(target, host) else { return map.target(target)?.open.then(Self::default) };
        #[rustfmt::skip]
        let Host {
            allow, tls, limits, register_by_name,
            portals: _, group: _, portals_of_group: _, min_writer: _, target: _, initiator: _, created: _,
        } = host;
        let portals = map.portals_of(host).to_vec();
        Some(Self {
            sources: allow.clone(),
            portals,
            tls: *tls,
            limits: *limits,
            register_by_name: *register_by_name,
            ..Self::default()
        })
    }

    /// Each member has its own mappings of the group's LUNs.
    pub(super) fn of_group(group: &HostGroup) -> Self {
        let HostGroup { portals, luns: _, min_writer: _, target: _, name: _, created: _ } = group;
        Self { portals: portals.clone(), ..Self::default() }
    }

    pub(super) fn of_mapping(mapping: &LunMapping) -> Self {
        #[rustfmt::skip]
        let LunMapping {
            read_only,
            min_writer: _, target: _, lun: _, host: _, lu: _, created: _, group: _, gone: _, scanned: _,
        } = mapping;
        Self { read_only: *read_only, ..Self::default() }
    }

    pub(super) fn of_disk(lu: &Lu) -> Self {
        #[rustfmt::skip]
        let Lu {
            read_only, limits,
            min_writer: _, id: _, backend: _, block_size: _, physical_block_size: _, wwn: _, designators: _, uuid: _,
            serial: _, vendor: _, product: _, created: _, pool_id: _, former_names: _, released: _, trashed: _,
            migration: _, operations: _, suspect: _, location: _, detect_zeroes: _,
        } = lu;
        Self { read_only: *read_only, limits: *limits, ..Self::default() }
    }

    /// Lists the restrictions.
    pub fn restrictions(&self) -> impl Iterator<Item = Restriction> + use<> {
        let Self { host_list, sources, portals, tls, key, limits, read_only, register_by_name } = self;
        [
            host_list.then_some(Restriction::HostList),
            (!sources.is_empty()).then(|| Restriction::Sources(sources.clone())),
            (!portals.is_empty()).then(|| Restriction::Portals(portals.clone())),
            tls.then_some(Restriction::Tls),
            key.then_some(Restriction::Key),
            (!limits.is_none()).then_some(Restriction::Limits(*limits)),
            read_only.then_some(Restriction::ReadOnly),
            register_by_name.then_some(Restriction::RegisterByName),
        ]
        .into_iter()
        .flatten()
    }

    /// The restrictions that `other` does not enforce.
    pub(super) fn missing_in(&self, other: &Self) -> impl Iterator<Item = Restriction> {
        self.restrictions().filter(|it| !it.is_enforced_by([other, other]))
    }

    /// The rules that outlive a removal. A target is closed unless somebody asks for an open one.
    pub(super) fn lasting(self) -> Self {
        Self { host_list: false, ..self }
    }

    pub(super) fn is_empty(&self) -> bool {
        *self == Self::default()
    }
}

impl Restriction {
    /// Whether a request that passes both sets of rules always passes this restriction.
    pub(super) fn is_enforced_by(&self, [one, other]: [&Rules; 2]) -> bool {
        let is_within = |rule: &[Network], one: &[Network], other: &[Network]| {
            common(one, other).is_some_and(|all| all.iter().all(|new| rule.iter().any(|old| old.covers(new))))
        };
        match self {
            Self::HostList => one.host_list || other.host_list,
            Self::Sources(rule) => is_within(rule, &one.sources, &other.sources),
            Self::Portals(rule) => is_within(rule, &one.portals, &other.portals),
            Self::Tls => one.tls || other.tls,
            Self::Key => one.key || other.key,
            Self::Limits(limits) => [one, other].iter().any(|new| {
                let mut pairs = rates(*limits).into_iter().zip(rates(new.limits));
                pairs.all(|(old, new)| old.is_none_or(|old| new.is_some_and(|new| new <= old)))
            }),
            Self::ReadOnly => one.read_only || other.read_only,
            Self::RegisterByName => one.register_by_name || other.register_by_name,
        }
    }

    /// Whether the restriction rejects requests. A change of any other neither widens nor revokes access.
    pub fn denies(&self) -> bool {
        match self {
            Self::HostList | Self::Sources(_) | Self::Portals(_) | Self::Tls | Self::Key | Self::ReadOnly => {
                true
            }
            Self::Limits(_) | Self::RegisterByName => false,
        }
    }
}

/// The networks that pass both rules, or `None` for all addresses. An empty rule allows all.
pub(super) fn common(one: &[Network], other: &[Network]) -> Option<Vec<Network>> {
    match (one, other) {
        ([], []) => None,
        (only, []) | ([], only) => Some(only.to_vec()),
        _ if one == other => Some(one.to_vec()),
        _ => {
            let passes =
                |it: &&Network| [one, other].iter().all(|rule| rule.iter().any(|net| net.covers(it)));
            let mut both = Vec::from_iter(one.iter().chain(other).filter(passes).copied());
            both.sort();
            both.dedup();
            Some(both)
        }
    }
}

/// The lower value of each limit. A rate that only one side limits keeps that limit.
pub(super) fn stricter(one: Limits, other: Limits) -> Limits {
    if one.is_none() || other.is_none() {
        return if one.is_none() { other } else { one };
    }
    let lower = |one: Option<NonZeroU64>, other| one.into_iter().chain(other).min();
    Limits {
        iops: lower(one.iops, other.iops),
        bandwidth: lower(one.bandwidth, other.bandwidth),
        read_iops: lower(one.read_iops, other.read_iops),
        write_iops: lower(one.write_iops, other.write_iops),
        read_bandwidth: lower(one.read_bandwidth, other.read_bandwidth),
        write_bandwidth: lower(one.write_bandwidth, other.write_bandwidth),
        burst_s: one.burst_s.min(other.burst_s),
    }
}

fn rates(limits: Limits) -> [Option<NonZeroU64>; 6] {
    let Limits { iops, bandwidth, read_iops, write_iops, read_bandwidth, write_bandwidth, burst_s: _ } =
        limits;
    [iops, bandwidth, read_iops, write_iops, read_bandwidth, write_bandwidth]
}

impl fmt::Display for Restriction {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let joined = |rule: &[Network]| Vec::from_iter(rule.iter().map(Network::to_string)).join(" ");
        match self {
            Self::HostList => f.write_str("list of hosts"),
            Self::Sources(rule) => write!(f, "address rule {}", joined(rule)),
            Self::Portals(rule) => write!(f, "portal restriction {}", joined(rule)),
            Self::Tls => f.write_str("TLS requirement"),
            Self::Key => f.write_str("authentication"),
            Self::Limits(limits) => write!(f, "limits ({limits})"),
            Self::ReadOnly => f.write_str("read-only mode"),
            Self::RegisterByName => f.write_str("registration by name"),
        }
    }
}
