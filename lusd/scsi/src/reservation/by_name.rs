//! Registrations that belong to an iSCSI name, whatever the ISID. They depart from SPC, for initiators that take a new ISID
//! at each login.
//!
//! Such a registration has the ISID [`ANY_ISID`], and covers every initiator port of its name. The host's setting only
//! decides which kind its first registration on an LU has. Access, aborts and unit attentions therefore never depend on a
//! daemon's copy of the map, and a change of the setting cannot separate a session from its registration. Everything that
//! belongs to a session, such as a RESERVE (6), keeps the session's own ISID.

use std::collections::BTreeSet;

use super::{InitiatorPort, Nexus, Registration, Reservations};

/// The ISID of a registration by name. Its type is reserved in iSCSI (RFC 7143 11.12.5). It is stored, and must not change.
pub const ANY_ISID: [u8; 6] = [0xc2, 0, 0, 0, 0, 0];

/// The names of the hosts that register by name.
pub type HostsByName = BTreeSet<String>;

impl InitiatorPort {
    /// The port that stands for all ports of `name`.
    pub(super) fn any_of(name: &str) -> InitiatorPort {
        InitiatorPort { name: name.to_owned(), isid: ANY_ISID }
    }

    /// Whether a registration of this port applies to `other`.
    pub(super) fn covers(&self, other: &InitiatorPort) -> bool {
        self.name == other.name && (self.isid == other.isid || self.isid == ANY_ISID)
    }
}

impl Reservations {
    /// Whether a new registration of `name` is one by name. All registrations of a name are of one kind, so none overlap.
    pub(super) fn is_by_name(&self, name: &str, hosts: &HostsByName) -> bool {
        let first = self.registrations.iter().find(|own| own.initiator.name == name);
        first.map_or_else(|| hosts.contains(name), |own| own.initiator.isid == ANY_ISID)
    }

    /// Returns the port under which `port` is registered. Returns `None` if a host without the setting has [`ANY_ISID`].
    pub(super) fn registrant(&self, port: &InitiatorPort, hosts: &HostsByName) -> Option<InitiatorPort> {
        match self.is_by_name(&port.name, hosts) {
            true => Some(InitiatorPort::any_of(&port.name)),
            false => (port.isid != ANY_ISID).then(|| port.clone()),
        }
    }

    /// Returns a registration that `nexus` lacks only because of its ISID, and that would have spared it a conflict. Any
    /// registration suffices for a PERSISTENT RESERVE OUT.
    pub fn missed_by(&self, nexus: &Nexus, is_reserve_out: bool) -> Option<&Registration> {
        let admits_all = is_reserve_out || self.kind.is_some_and(|kind| kind.admits_registrants());
        let is_missed = |other: &&Registration| {
            other.initiator.name == nexus.initiator.name
                && other.target_port.is_none_or(|port| port == nexus.target_port)
                && (admits_all || other.holder)
        };
        self.registrations.iter().find(is_missed).filter(|_| self.registration(nexus).is_none())
    }
}
