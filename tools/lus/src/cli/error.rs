//! The error type of `lus` commands: an errno, which becomes the exit code, and a message.

use std::fmt;

use lus_map::{LuName, Refusal, SecretsChangeError, command};
use lus_map_store::{SecretsError, StoreError};
use lusd_ceph::Errno;

use crate::cli::redact::without_keys;

/// The result of a command or a part of one.
pub(crate) type Result<T> = std::result::Result<T, Failure>;

/// A command failure. Displayed as `Error ENOENT: there is no map for epoch 9`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Failure {
    /// The error number, which is also the exit code.
    pub(crate) errno: Errno,
    /// Describes the problem and, if possible, the remedy.
    pub(crate) message: String,
    /// Distinguishes failures that callers handle specially.
    pub(crate) kind: Kind,
}

/// Classifies a [`Failure`] for callers that need more than the errno.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Kind {
    /// A failure that needs no special handling.
    Other,
    /// The object that the command refers to, such as a target or LU, does not exist. `--if-exists` turns this failure
    /// into success.
    Absent,
    /// The command must be registered in the LUS map as a running operation before it may change an RBD image. The
    /// caller registers the command and runs it again.
    Unclaimed,
    /// Another command has resized the disk since this one read its size. The caller computes the new size again.
    Resized,
    /// No RBD image has the given name.
    NoSuchImage,
}

impl Failure {
    /// Combines the risks that one confirmation flag overrides, so that the user sees them all before passing it.
    ///
    /// # Errors
    /// Unless there is no risk: the errno of the first, and all messages followed by `advice`.
    pub(crate) fn all(risks: impl IntoIterator<Item = Self>, advice: &str) -> Result<()> {
        let joined = risks
            .into_iter()
            .reduce(|all, next| Self::new(all.errno, format!("{}\n{}", all.message, next.message)));
        joined.map_or(Ok(()), |all| Err(Self::new(all.errno, all.message + advice)))
    }

    /// Creates a failure with an errno and a message.
    pub(crate) fn new(errno: Errno, message: impl Into<String>) -> Self {
        Self { errno, message: message.into(), kind: Kind::Other }
    }

    /// Creates an ENOENT failure.
    pub(crate) fn not_found(message: impl Into<String>) -> Self {
        Self::new(Errno::ENOENT, message)
    }

    /// Returns this failure with its kind set to `kind`.
    #[must_use]
    pub(crate) fn with_kind(self, kind: Kind) -> Self {
        Self { kind, ..self }
    }

    /// Creates an EINVAL failure.
    pub(crate) fn invalid(message: impl Into<String>) -> Self {
        Self::new(Errno::EINVAL, message)
    }

    /// The process exit code: the errno, or EIO if the errno does not fit into a byte.
    pub(crate) fn exit_code(&self) -> u8 {
        u8::try_from(self.errno.raw()).unwrap_or(Errno::EIO.raw() as u8)
    }
}

impl fmt::Display for Failure {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let message = without_keys(&self.message);
        match self.errno.name() {
            Some(name) => write!(f, "Error {name}: {message}"),
            None => write!(f, "Error {}: {message}", self.errno.raw()),
        }
    }
}

impl From<lusd_ceph::Error> for Failure {
    fn from(error: lusd_ceph::Error) -> Self {
        Self::new(error.errno(), error.to_string())
    }
}

impl From<StoreError> for Failure {
    fn from(error: StoreError) -> Self {
        match error {
            StoreError::Refused(refusal) => refusal.into(),
            error => Self::new(Errno::from_raw(error.errno()), error.to_string()),
        }
    }
}

impl From<SecretsChangeError> for Failure {
    fn from(refusal: SecretsChangeError) -> Self {
        let errno = match &refusal {
            SecretsChangeError::NotSet(_) => Errno::ENOENT,
            SecretsChangeError::TooMany => Errno::ENOSPC,
            SecretsChangeError::TooOld(_) => Errno::EPERM,
            SecretsChangeError::Length(_)
            | SecretsChangeError::Control
            | SecretsChangeError::Name
            | SecretsChangeError::Dhchap(_)
            | SecretsChangeError::TlsNames(_)
            | SecretsChangeError::TlsKeys(_)
            | SecretsChangeError::BothDirections(_) => Errno::EINVAL,
        };
        let kind = if matches!(refusal, SecretsChangeError::NotSet(_)) { Kind::Absent } else { Kind::Other };
        Self::new(errno, refusal.to_string()).with_kind(kind)
    }
}

impl From<SecretsError> for Failure {
    fn from(error: SecretsError) -> Self {
        match error {
            SecretsError::Refused(refusal) => refusal.into(),
            SecretsError::Store(error) => error.into(),
        }
    }
}

impl From<lus_map::InvalidName> for Failure {
    fn from(error: lus_map::InvalidName) -> Self {
        Self::invalid(error.to_string())
    }
}

/// Converts a rejected map change into a command failure, and appends the remedy, such as the flag that overrides the
/// check.
impl From<Refusal> for Failure {
    fn from(refusal: Refusal) -> Self {
        let hint = match &refusal {
            Refusal::TargetInUse { .. } | Refusal::HostInUse { .. } | Refusal::LuInUse { .. } => {
                "; pass --yes-i-really-mean-it to remove them as well".to_owned()
            }
            Refusal::GroupInUse { .. } => "; to remove it anyway, pass --yes-i-really-mean-it".to_owned(),
            Refusal::Unfenced { id, .. } => format!(
                ": they may still write; they are fenced when lus.{id} next starts or when another daemon takes \
                 over one of their logical units; pass --yes-i-really-mean-it to forget them"
            ),
            Refusal::AlreadyMapped { .. } => {
                "; lus lun map --replace changes that, but hosts that it omits lose the disk".to_owned()
            }
            Refusal::Pinned { lu, .. } => {
                format!("; unpin it with: {}", command!("lus lu unpin {}", lu))
            }
            Refusal::DaemonOut(id) | Refusal::DaemonOutForPortals(id) => {
                format!("; mark it in with: {}", command!("lus daemon in {}", id))
            }
            Refusal::InTrash(lu) => {
                format!("; {}", trash_hint(lu))
            }
            _ => String::new(),
        };
        let kind = match &refusal {
            Refusal::NoSuchTarget(_)
            | Refusal::NoSuchHost { .. }
            | Refusal::NoSuchGroup { .. }
            | Refusal::NoSuchLu(_)
            | Refusal::NoSuchDiskGroup(_)
            | Refusal::NoSuchSchedule { .. }
            | Refusal::NoSuchDaemon(_)
            | Refusal::NoSuchPortal(_)
            | Refusal::NotMapped { .. }
            | Refusal::NotInGroup { .. } => Kind::Absent,
            _ => Kind::Other,
        };
        Self::new(Errno::from_raw(refusal.errno()), format!("{refusal}{hint}")).with_kind(kind)
    }
}

/// The hint for an LU in the trash: the commands that restore it or remove it permanently.
pub(crate) fn trash_hint(lu: &LuName) -> String {
    let (restore, remove) = (command!("lus lu restore {}", lu), command!("lus lu rm {}", lu));
    format!("to restore it: {restore}; to remove it permanently: {remove}")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn errors_use_cephs_format_and_the_errno_as_exit_code() {
        let failure = Failure::not_found("unrecognized pool 'nosuch'");
        assert_eq!(failure.to_string(), "Error ENOENT: unrecognized pool 'nosuch'");
        assert_eq!(failure.exit_code(), 2);
        let failure = Failure::new(Errno::from_raw(-4095), "odd");
        assert_eq!(failure.to_string(), "Error 4095: odd");
        assert_eq!(failure.exit_code(), 5);
        let failure = Failure::from(Refusal::DaemonNotUp("a".parse().unwrap()));
        assert_eq!(failure.to_string(), "Error EHOSTDOWN: lus.a is not up");
        assert_eq!(failure.exit_code(), 112);
    }
}
