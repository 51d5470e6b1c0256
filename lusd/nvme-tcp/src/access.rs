//! Decides whether a host may use a subsystem, and reports refusals.

pub(crate) mod grace;

use std::hash::{Hash, Hasher};
use std::net::{IpAddr, SocketAddr};

use lusd_common::clock;
use lusd_common::log::REPEATING;
use lusd_nvme::{ConnectError, DISCOVERY_NQN};
use lusd_tasks::view::{AddressRefused, SubsystemView, TargetView, View};
use lusd_tcp::login_failures::LoginAttempt;
use tracing::warn;

use crate::service::NvmeService;

/// The two ends of a queue, by name and by address.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Path {
    pub(crate) host: String,
    pub(crate) host_id: [u8; 16],
    pub(crate) address: IpAddr,
    pub(crate) subsystem: String,
    pub(crate) portal: SocketAddr,
    pub(crate) is_encrypted: bool,
}

/// The hash identifies a host's session across reconnects, also if the host changes to TLS.
impl Hash for Path {
    fn hash<H: Hasher>(&self, state: &mut H) {
        (&self.host, self.host_id, self.address, &self.subsystem, self.portal).hash(state);
    }
}

/// The reason why a queue is refused, with the remedy.
#[derive(Debug, thiserror::Error)]
pub(crate) enum Refusal {
    #[error("no such subsystem: lus target ls")]
    NoSubsystem,
    #[error(
        "the host is not allowed to access the subsystem: lus host add, or lus host rename if it had another name"
    )]
    Host,
    #[error("the host is not allowed to use portal {0}: lus host portals")]
    Portal(SocketAddr),
    #[error("{0}")]
    Address(#[from] AddressRefused),
    #[error(
        "the host has just lost its access, and still lacks namespace {0}: lus lun map, or wait a minute"
    )]
    NamespaceMissing(u32),
    #[error(
        "namespace {0} is another disk than before the host lost its access: disconnect the host, and wait a minute"
    )]
    NamespaceReplaced(u32),
    #[error(
        "a floating portal serves NVMe discovery only: connect to the addresses that nvme discover lists"
    )]
    Floating,
    #[error(
        "too many authentication failures from this address: set the same keys on the host and with lus host auth set"
    )]
    RateLimited,
    #[error("{0}")]
    Authentication(String),
    #[error("the host must use TLS: connect with --tls, or allow plain text with lus host tls rm")]
    PlainText,
    #[error(
        "the TLS key belongs to another host or subsystem: insert the key with the NQNs that nvme connect uses"
    )]
    OtherIdentity,
    #[error("the host's key changed during the login")]
    KeyChanged,
    #[error("the daemon cannot serve I/O now")]
    Unavailable,
    #[error("lus_sessions_max is {0}")]
    Sessions(usize),
    #[error("the subsystem has no free controller ID at this daemon; spread its hosts over more subsystems")]
    ControllerIds,
    #[error("the host has {0} controllers of the subsystem at this daemon; disconnect the unused ones")]
    HostControllers(usize),
    #[error("the host has no such controller")]
    NoController,
    #[error("the queue exists already, or the controller has not granted it")]
    QueueId,
}

impl Refusal {
    /// Returns the answer to Connect. Linux deletes its controller after any error but `Busy`.
    pub(crate) fn error(&self) -> ConnectError {
        match self {
            Self::NoSubsystem | Self::Floating => ConnectError::Subsystem,
            Self::HostControllers(_) | Self::NamespaceMissing(_) => ConnectError::Busy,
            Self::NamespaceReplaced(_)
            | Self::Host
            | Self::PlainText
            | Self::OtherIdentity
            | Self::Portal(_)
            | Self::Address(_)
            | Self::Authentication(_) => ConnectError::Host,
            Self::RateLimited
            | Self::KeyChanged
            | Self::Unavailable
            | Self::Sessions(_)
            | Self::ControllerIds => ConnectError::Busy,
            Self::NoController => ConnectError::ControllerId,
            Self::QueueId => ConnectError::QueueId,
        }
    }
}

impl Path {
    pub(crate) fn is_discovery(&self) -> bool {
        self.subsystem == DISCOVERY_NQN
    }

    /// Returns the subsystem, if the host may use it on this path.
    pub(crate) fn authorize<'a>(
        &self,
        view: &'a View,
    ) -> Result<(&'a TargetView, &'a SubsystemView), Refusal> {
        let target = view.targets.get(&self.subsystem).ok_or(Refusal::NoSubsystem)?;
        let subsystem = target.subsystem.as_ref().ok_or(Refusal::NoSubsystem)?;
        if !target.admits(&self.host) {
            return Err(Refusal::Host);
        }
        if view.floating_at(self.portal.ip()).is_some() {
            return Err(Refusal::Floating);
        }
        if !view.admits_at(target, &self.host, self.portal.ip()) {
            return Err(Refusal::Portal(self.portal));
        }
        target.check_source(&self.host, self.address)?;
        if self.lacks_tls(target) {
            return Err(Refusal::PlainText);
        }
        Ok((target, subsystem))
    }

    pub(crate) fn lacks_tls(&self, target: &TargetView) -> bool {
        !self.is_encrypted && target.tls_hosts.contains(&self.host)
    }

    pub(crate) fn attempt(&self) -> LoginAttempt<'_> {
        let target = (!self.is_discovery()).then_some(self.subsystem.as_str());
        LoginAttempt { address: self.address, initiator: &self.host, target }
    }

    /// Logs a refusal, and passes it to the health checks if an administrator can remove the cause.
    pub(crate) fn report(&self, refusal: &Refusal, service: &NvmeService) {
        warn!(name: REPEATING, host = self.host, subsystem = self.subsystem, portal = %self.portal, "NVMe connection refused: {refusal}");
        service.controllers.record_refusal(self, refusal);
        match refusal {
            Refusal::KeyChanged | Refusal::Unavailable | Refusal::NoController | Refusal::QueueId => {}
            Refusal::Sessions(_) | Refusal::ControllerIds => {
                let text =
                    format!("hosts cannot connect to {} at {}: {refusal}", self.subsystem, self.portal);
                service.tasks.block.health_checks.raise_full(&self.portal.to_string(), text);
            }
            Refusal::Address(rule) => {
                service.login_failures.record_address(self.attempt(), *rule, clock::now())
            }
            // Linux deletes the path instead of trying again.
            Refusal::Authentication(_) | Refusal::PlainText | Refusal::OtherIdentity => {
                service.login_failures.record_final(self.attempt(), &refusal.to_string(), clock::now())
            }
            _ => service.login_failures.record(self.attempt(), refusal.to_string(), clock::now()),
        }
    }
}
