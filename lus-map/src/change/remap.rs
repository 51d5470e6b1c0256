//! `lus lun map --replace`: changes the hosts, the access or the number of a mapping in one epoch. An NVMe host deletes
//! its device as soon as a disk is unmapped, so two commands would break its mounts.

use std::collections::BTreeSet;
use std::fmt;

use super::lun::{self, UnmapLun};
use super::{Change, Refusal, group, together};
use crate::increment::Origin;
use crate::map::LusMap;
use crate::value::id::{GroupName, Iqn, LuName, Lun};

/// The hosts to which a mapping applies.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Audience<'a> {
    /// All hosts of the target.
    All,
    /// One host.
    Host(&'a Iqn),
    /// The members of a host group.
    Group(&'a GroupName),
}

impl fmt::Display for Audience<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::All => f.write_str("all hosts"),
            Self::Host(host) => write!(f, "host {host}"),
            Self::Group(group) => write!(f, "host group {group}"),
        }
    }
}

/// A mapping that is to replace others.
#[derive(Debug, Clone, Copy)]
pub struct Remap<'a> {
    /// The target.
    pub target: &'a Iqn,
    /// The logical unit.
    pub lu: &'a LuName,
    /// The hosts that get the mapping.
    pub audience: Audience<'a>,
    /// The LUN, or `None` to keep the present one.
    pub lun: Option<Lun>,
    /// Whether the mapping rejects writes.
    pub read_only: bool,
}

/// A mapping in the map, with its LUN and whether it is read-only.
type Existing<'a> = (Audience<'a>, Lun, bool);

impl Remap<'_> {
    /// Whether the mapping only limits a namespace of all hosts to the hosts that its subsystem has now. That changes
    /// nothing for any host.
    pub fn affects_no_host(&self, map: &LusMap) -> bool {
        self.target.is_nqn()
            && matches!(self.replaced(map)[..], [old @ (Audience::All, ..)] if self.keeps_lun_and_access(old))
            && map.target(self.target).is_some_and(|target| !target.open)
            && map.hosts(self.target).all(|host| self.overlaps(map, Audience::Host(&host.initiator)))
    }

    /// Whether the audience can already read the LU, and write to it unless the mapping is read-only. A replacement then
    /// only ends access.
    pub fn grants_nothing(&self, map: &LusMap) -> bool {
        self.replaced(map).into_iter().any(|(old, _, read_only)| {
            let covers =
                old == self.audience || old == Audience::All || matches!(self.audience, Audience::Host(_));
            covers && (self.read_only || !read_only)
        })
    }

    /// Removes the LU's mappings that apply to any of the audience's hosts, and calls `add` with the new mapping's LUN.
    ///
    /// # Errors
    /// Those of `add`; [`Refusal::Invalid`] if no LUN is given and the replaced mappings have several.
    pub fn replace(
        &self,
        map: &LusMap,
        origin: &Origin,
        add: impl Fn(&LusMap, &Origin, Option<Lun>) -> Result<Change, Refusal>,
    ) -> Result<Change, Refusal> {
        let (Self { target, lu, audience, .. }, replaced) = (*self, self.replaced(map));
        let Some(first) = replaced.iter().find(|old| old.0 != audience || !self.keeps_lun_and_access(**old))
        else {
            return add(map, origin, self.lun);
        };
        if self.lun.is_none() && replaced.iter().map(|old| old.1).collect::<BTreeSet<_>>().len() > 1 {
            let why = format!("these hosts have {lu} under different LUNs; choose one with --lun");
            return Err(Refusal::Invalid { what: "LUN", why });
        }
        let lun = self.lun.unwrap_or(first.1);
        let (new, old) = (describe((audience, lun, self.read_only)), describe(*first));
        let more =
            if replaced.len() > 1 { format!(" and {} more", replaced.len() - 1) } else { String::new() };
        let message =
            format!("logical unit '{lu}' of target '{target}' is now {new}, instead of {old}{more}");
        let add = &add;
        let steps = replaced.iter().map(Some).chain([None]).map(|old| {
            move |map: &LusMap, origin: &Origin| match old {
                Some((audience, ..)) => self.unmap(map, origin, *audience),
                None => add(map, origin, Some(lun)),
            }
        });
        together(map, origin, &format!("lun map {target} {lu} --replace: {new}"), &message, steps)
    }

    fn keeps_lun_and_access(&self, (_, lun, read_only): Existing<'_>) -> bool {
        self.lun.is_none_or(|wanted| wanted == lun) && self.read_only == read_only
    }

    fn replaced<'m>(&self, map: &'m LusMap) -> Vec<Existing<'m>> {
        let Some(lu) = map.lu_named(self.lu) else { return Vec::new() };
        let own = map.luns(self.target).filter(|it| it.lu == lu.id && it.group.is_none());
        let own =
            own.map(|it| (it.host.as_ref().map_or(Audience::All, Audience::Host), it.lun, it.read_only));
        let of_groups = map.groups(self.target).filter_map(|group| {
            let found = group.luns.iter().find(|it| it.lu == lu.id)?;
            Some((Audience::Group(&group.name), found.lun, found.read_only))
        });
        own.chain(of_groups).filter(|old| self.overlaps(map, old.0)).collect()
    }

    fn overlaps(&self, map: &LusMap, other: Audience<'_>) -> bool {
        match (self.audience, other) {
            (Audience::All, _) | (_, Audience::All) => true,
            (Audience::Host(host), Audience::Group(group))
            | (Audience::Group(group), Audience::Host(host)) => {
                map.host(self.target, host).is_some_and(|host| host.group.as_ref() == Some(group))
            }
            (own, other) => own == other,
        }
    }

    fn unmap(&self, map: &LusMap, origin: &Origin, audience: Audience<'_>) -> Result<Change, Refusal> {
        let host = match audience {
            Audience::Group(name) => {
                return group::unmap_lun(map, origin, (self.target, name), self.lu, None);
            }
            Audience::Host(host) => Some(host.clone()),
            Audience::All => None,
        };
        lun::unmap(
            map,
            origin,
            &UnmapLun { target: self.target.clone(), lu: self.lu.clone(), lun: None, host },
        )
    }
}

fn describe((audience, lun, read_only): Existing<'_>) -> String {
    format!("{} LUN {lun} for {audience}", if read_only { "read-only" } else { "read-write" })
}
