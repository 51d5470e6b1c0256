//! ALUA (SPC-4): the target port groups of a logical unit and their asymmetric access states.
//!
//! ```text
//! LUS map ─────► PortGroups (all groups, and the owner's) ─┐
//!                                                          ├─► state of each group ─┬─► REPORT TARGET PORT GROUPS
//! this daemon ─► AccessState of the logical unit ──────────┘                        └─► on a change: unit attention
//! ```
//!
//! Each group contains one target port: a daemon's own, or a floating portal, which has its holder's state.
//! Only implicit ALUA is supported: hosts are notified of state
//! changes but cannot request them. With forwarding enabled, every group that is up is active, even while the LU has no
//! owner; commands then wait at the forwarder.
//!
//! Invariants:
//! - A response reports the groups of at most one daemon as active/optimized.
//! - While only the owner is serving, all daemons return byte-identical responses. During an ownership change, each
//!   daemon reports its own group from local state, which is more current than the map.
//! - The exception is a cluster with more groups than Windows has room for. Each port then reports a selection.

use std::sync::Arc;

use crate::AccessState;

/// The number of groups that Microsoft's multipath driver has room for. It adds the groups of a report before it drops
/// those of the previous one, so two consecutive reports must fit together. Otherwise it claims no path.
const HOST_GROUPS_MAX: usize = 32;
/// The number of groups in a report that cannot list all of them.
const SELECTED_GROUPS_MAX: usize = 8;
/// A report lists all groups up to this number.
const ALL_GROUPS_MAX: usize = HOST_GROUPS_MAX - SELECTED_GROUPS_MAX;

/// ASYMMETRIC ACCESS STATE (SPC-4 6.37).
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
#[repr(u8)]
pub enum PortGroupState {
    /// Active/optimized: the owner.
    ActiveOptimized = 0x0,
    /// Active/non-optimized: the daemon is up and forwards commands to the owner.
    ActiveNonOptimized = 0x1,
    /// Standby: the daemon is up, but is not the owner and does not forward.
    Standby = 0x2,
    /// Unavailable: the daemon is down or cannot serve the LU.
    Unavailable = 0x3,
    /// Transitioning: the daemon is acquiring or releasing ownership.
    Transitioning = 0xf,
}

/// A target port group, with one target port in it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct PortGroup {
    /// The group's TARGET PORT GROUP number, which is also the RELATIVE TARGET PORT IDENTIFIER of its only port. Unique
    /// and never 0.
    pub tag: u16,
    /// The daemon is up.
    pub up: bool,
    /// The tag of the daemon that serves the port. It differs from `tag` for a floating portal.
    pub daemon: u16,
    /// The port is a floating portal.
    pub is_floating: bool,
}

impl PortGroup {
    /// The group of the own port of the daemon with this tag.
    pub fn of_daemon(tag: u16, up: bool) -> PortGroup {
        PortGroup { tag, up, daemon: tag, is_floating: false }
    }
}

/// The target port groups of a logical unit, according to the LUS map. Identical on every daemon except for `own`, the
/// tag of the local daemon's group. Cheap to clone, because all logical units share the list of groups.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct PortGroups {
    groups: Arc<[PortGroup]>,
    own: u16,
    owner: Option<u16>,
    forwards: bool,
}

impl PortGroups {
    /// Creates the port groups of an LU. `groups` is in reporting order, which must be the same on every daemon. `own`
    /// is the tag of this daemon's port group, and `owner` is the tag of the group whose daemon the map assigns the LU
    /// to.
    pub fn new(groups: Arc<[PortGroup]>, own: u16, owner: Option<u16>) -> PortGroups {
        PortGroups { groups, own, owner, forwards: false }
    }

    /// Marks that daemons forward commands to the LU's owner, so that the other daemons' port groups are reported as
    /// active/non-optimized instead of standby.
    pub fn forwarding(self) -> PortGroups {
        PortGroups { forwards: true, ..self }
    }

    /// True if there are no groups, in which case the logical unit does not use ALUA.
    pub fn is_empty(&self) -> bool {
        self.groups.is_empty()
    }

    /// Returns each group's tag and state, given the LU's access state on this daemon.
    pub fn states(&self, access: AccessState) -> impl Iterator<Item = (u16, PortGroupState)> {
        // While this daemon is serving the LU, it is the real owner, even if the map already names the next one.
        let owner = if access == AccessState::Serving { Some(self.own) } else { self.owner };
        let forwards = self.forwards;
        self.groups.iter().map(move |group| {
            let state = if !group.up {
                PortGroupState::Unavailable
            } else if group.daemon == self.own && !(forwards && is_forwardable(access)) {
                own_state(access, owner == Some(self.own))
            } else if owner == Some(group.daemon) {
                PortGroupState::ActiveOptimized
            } else if forwards {
                PortGroupState::ActiveNonOptimized
            } else {
                PortGroupState::Standby
            };
            (group.tag, state)
        })
    }
}

/// True if a command that arrives while the LU is in this access state can be forwarded to the LU's owner, or held
/// until there is a new owner.
fn is_forwardable(access: AccessState) -> bool {
    matches!(access, AccessState::Standby | AccessState::Transitioning)
}

/// Returns the ALUA state of this daemon's own port group. `is_owner` is true if the LU is assigned to this daemon.
fn own_state(access: AccessState, is_owner: bool) -> PortGroupState {
    match access {
        AccessState::Serving => PortGroupState::ActiveOptimized,
        AccessState::Standby if !is_owner => PortGroupState::Standby,
        // The map assigns the LU to this daemon, but the takeover has not started yet.
        AccessState::Standby => PortGroupState::Transitioning,
        AccessState::Transitioning | AccessState::BecomingReady => PortGroupState::Transitioning,
        // The fault is in the LU rather than the port, so no other path would work better.
        AccessState::ManualInterventionRequired if is_owner => PortGroupState::ActiveOptimized,
        AccessState::ManualInterventionRequired => PortGroupState::Standby,
        AccessState::Unavailable => PortGroupState::Unavailable,
    }
}

/// The published port groups and access state, from which REPORT TARGET PORT GROUPS is answered.
#[derive(Clone, Debug)]
pub(crate) struct PublishedAlua {
    pub(crate) groups: PortGroups,
    pub(crate) access: AccessState,
}

impl PublishedAlua {
    pub(crate) fn states(&self) -> impl Iterator<Item = (u16, PortGroupState)> {
        self.groups.states(self.access)
    }

    /// Returns the groups to report at the port `asked`. If there are too many, selects among the ports of the same kind,
    /// as discovery does: first `asked`, then the optimized ones. A host learns the other states on their own paths.
    pub(crate) fn reported_at(&self, asked: u16) -> Vec<(u16, PortGroupState)> {
        let groups = &self.groups.groups;
        if groups.len() <= ALL_GROUPS_MAX {
            return self.states().collect();
        }
        let is_floating = groups.iter().any(|group| group.tag == asked && group.is_floating);
        let same_kind =
            groups.iter().zip(self.states()).filter(|(group, _)| group.is_floating == is_floating);
        let mut selected: Vec<_> = same_kind.map(|(_, state)| state).collect();
        selected.sort_by_key(|(tag, state)| (*tag != asked, *state != PortGroupState::ActiveOptimized));
        selected.truncate(SELECTED_GROUPS_MAX);
        selected.sort_by_key(|(tag, _)| *tag);
        selected
    }

    /// True if `self` and `other` report the same port group states to hosts.
    pub(crate) fn has_same_states(&self, other: &PublishedAlua) -> bool {
        self.states().eq(other.states())
    }
}
