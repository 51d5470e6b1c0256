//! The I_T nexus that a connection belongs to.

use crate::registry::PortEpoch;
use lusd_scsi::{InitiatorPort, TargetPort, TaskManagementFunctions};

use crate::controller::Origin;
use crate::session::Membership;

/// The two ports of a connection's I_T nexus, and the session that it shares with other connections.
pub(super) struct ItNexus {
    initiator: InitiatorPort,
    port: TargetPort,
    floating: Option<PortEpoch>,
    membership: Option<Membership>,
    origin: Origin,
}

impl ItNexus {
    /// Creates a nexus. Each target port has a port group of its own, so the port's tag identifies both.
    pub(super) fn new(
        initiator: InitiatorPort,
        target_name: String,
        placement: PortEpoch,
        task_management: TaskManagementFunctions,
        membership: Option<Membership>,
        origin: Origin,
    ) -> Self {
        let port = TargetPort {
            target_name,
            portal_group_tag: placement.tag,
            relative_target_port: placement.tag,
            target_port_group: placement.tag,
            task_management,
        };
        Self {
            initiator,
            port,
            floating: Some(placement).filter(|placement| placement.is_floating),
            membership,
            origin,
        }
    }

    #[inline]
    pub(super) fn initiator(&self) -> &InitiatorPort {
        &self.initiator
    }

    #[inline]
    pub(super) fn port(&self) -> &TargetPort {
        &self.port
    }

    #[inline]
    pub(super) fn membership(&self) -> Option<&Membership> {
        self.membership.as_ref()
    }

    #[inline]
    pub(super) fn origin(&self) -> &Origin {
        &self.origin
    }

    /// Returns the initiator port by which reservations know the host. All queues of an NVMe host share one.
    pub(super) fn registrant(&self) -> InitiatorPort {
        match self.origin.key() {
            Some(key) => InitiatorPort::nvme_host(&self.initiator.name, key.host_id),
            None => self.initiator.clone(),
        }
    }

    /// Returns true if the session allows more than one connection.
    #[inline]
    pub(super) fn shares_session(&self) -> bool {
        self.membership().is_some_and(|membership| membership.session.allows_multiple_connections())
    }

    /// The floating portal that the host has connected to, if any.
    pub(super) fn floating(&self) -> Option<PortEpoch> {
        self.floating
    }
}
