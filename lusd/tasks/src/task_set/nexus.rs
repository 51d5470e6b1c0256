//! The I_T nexus that a connection belongs to.

use crate::registry::PortEpoch;
use lusd_scsi::{InitiatorPort, TargetPort, TaskManagementFunctions};
use uuid::Uuid;

use crate::controller::Origin;
use crate::forward::CopyRequester;
use crate::profile::Profile;
use crate::session::Membership;

/// The two ports of a connection's I_T nexus, and the session that it shares with other connections.
pub(super) struct ItNexus {
    initiator: InitiatorPort,
    port: TargetPort,
    floating: Option<PortEpoch>,
    membership: Option<Membership>,
    origin: Origin,
    /// Identifies the sender of the commands in each LU's history of uses.
    user_id: Uuid,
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
        forwarded_session: Option<Uuid>,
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
            // The connections of an iSCSI session count separately, because each has its own delay.
            user_id: origin.key().map(|key| key.instance).or(forwarded_session).unwrap_or_else(Uuid::new_v4),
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

    #[inline]
    pub(super) fn profile(&self) -> &'static Profile {
        self.origin.profile()
    }

    pub(super) fn user_id(&self) -> u128 {
        self.user_id.as_u128()
    }

    /// Returns the initiator port by which reservations know the host. All queues of an NVMe host share one.
    pub(super) fn registrant(&self) -> InitiatorPort {
        match self.origin.key() {
            Some(key) => InitiatorPort::nvme_host(&self.initiator.name, key.host_id),
            None => self.initiator.clone(),
        }
    }

    /// Names this nexus to the daemons whose LUs its EXTENDED COPY commands access.
    pub(super) fn copy_requester(&self) -> CopyRequester {
        CopyRequester { isid: self.initiator.isid, target_port: self.port.relative_target_port }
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
