//! Errors of control-path calls. The data path uses smaller types: [`SubmitError`](crate::SubmitError) and [`Errno`].

use crate::Errno;

/// Result of a control call.
pub type Result<T> = std::result::Result<T, Error>;

/// An error from a control-path call. [`Error::errno`] maps each variant to an errno, for exit codes and error
/// handling.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum Error {
    /// A librados or librbd call failed.
    #[error("{op} {object}: {errno}")]
    Os {
        /// The name of the C function.
        op: &'static str,
        /// The object, image, pool or option that the call was for.
        object: String,
        /// The error that the call returned.
        errno: Errno,
    },
    /// librados cannot decode the client's key. It returns a bare EIO and gives the reason only in its own log.
    #[error(
        "{name}: Ceph's libraries on this host cannot read its key. The key is damaged or too new for them: keys of \
         type aes256k require librados2 and librbd1 from Ceph 19.2.6, 20.2.4 or later [EIO]"
    )]
    UnreadableKey {
        /// The cephx entity.
        name: String,
    },
    /// A configuration file or keyring is above the size limit, or is a device.
    #[error("{path}: a configuration file or keyring must be a file of at most {} MiB", crate::CONFIG_FILE_BYTES_MAX >> 20)]
    FileTooLarge {
        /// The path of the file.
        path: String,
    },
    /// A call was not made, because it would take space in a full pool.
    #[error("pool '{0}' is full; add OSDs, raise its quota or remove data")]
    PoolFull(String),
    /// An erase cannot end while these snapshots exist.
    #[error("these snapshots may be half erased; remove them first: {}; rbd snap ls --all also shows those of groups", .0.join(", "))]
    HalfErased(Vec<String>),
    /// A monitor command failed.
    #[error("mon command {command}: {status} {errno}")]
    MonCommand {
        /// The command as sent.
        command: String,
        /// The monitor's explanation, often empty.
        status: String,
        /// The error that the monitor returned.
        errno: Errno,
    },
    /// A command-line argument that neither librados nor LUS recognizes.
    #[error("unknown option {0}")]
    UnknownArgument(String),
    /// An option has a value that makes image I/O unsafe.
    #[error("option {option} is {found:?}, not {wanted:?}, as set in {level}: images would not be safe")]
    UnsafeOption {
        /// Name of the option.
        option: String,
        /// The option's effective value.
        found: String,
        /// The only value that is safe.
        wanted: &'static str,
        /// The level at which the option is set: `client`, `pool` or `image`.
        level: &'static str,
    },
    /// An argument cannot be passed to Ceph, for example an empty name or a string with an embedded NUL.
    #[error("{what}: invalid argument")]
    InvalidArgument {
        /// A description of the argument.
        what: &'static str,
    },
    /// Ceph returned data that cannot be decoded, such as a name that is not UTF-8 or a corrupt notify reply.
    #[error("{object}: malformed {what}")]
    Malformed {
        /// The object or command that the data came from.
        object: String,
        /// The kind of data that was expected.
        what: &'static str,
    },
    /// An object changed during every attempt at a paginated read.
    #[error("{object}: changed during each of {attempts} attempts to read it")]
    Unstable {
        /// The object's name.
        object: String,
        /// The number of attempts.
        attempts: u32,
    },
    /// The blocking task was cancelled because the runtime is shutting down.
    #[error("{op}: the runtime is shutting down")]
    Shutdown {
        /// The call that did not complete.
        op: &'static str,
    },
}

impl Error {
    /// Returns the errno that best describes this error.
    pub fn errno(&self) -> Errno {
        match self {
            Error::PoolFull(_) => Errno::ENOSPC,
            Error::Os { errno, .. } | Error::MonCommand { errno, .. } => *errno,
            Error::UnknownArgument(_) | Error::InvalidArgument { .. } => Errno::EINVAL,
            Error::FileTooLarge { .. } => Errno::from_raw(libc::EFBIG),
            Error::UnsafeOption { .. } | Error::HalfErased(_) => Errno::EPERM,
            Error::Malformed { .. } | Error::UnreadableKey { .. } => Errno::EIO,
            Error::Unstable { .. } => Errno::EAGAIN,
            Error::Shutdown { .. } => Errno::ECANCELED,
        }
    }

    /// Returns true if the object, image, pool or option does not exist (ENOENT).
    pub fn is_not_found(&self) -> bool {
        self.os() == Some(Errno::ENOENT)
    }

    /// Returns true if the object or image already exists (EEXIST).
    pub fn is_exists(&self) -> bool {
        self.os() == Some(Errno::EEXIST)
    }

    /// Returns true if a comparison in the operation failed (ECANCELED). Nothing was changed.
    pub fn is_compare_mismatch(&self) -> bool {
        self.os() == Some(Errno::ECANCELED)
    }

    /// Returns true if `assert_version` failed: the object is newer (ERANGE), or older or missing (EOVERFLOW).
    pub fn is_version_mismatch(&self) -> bool {
        matches!(self.os(), Some(Errno::ERANGE | Errno::EOVERFLOW))
    }

    /// Returns true if this client is blocklisted.
    pub fn is_fenced(&self) -> bool {
        self.errno().is_fenced()
    }

    /// Returns true if cephx caps or the image's state forbid the call (EPERM, EACCES).
    pub fn is_permission_denied(&self) -> bool {
        matches!(self.os(), Some(Errno::EPERM | Errno::EACCES))
    }

    /// Returns true if the change may or may not have taken effect. The caller must re-read the state before it
    /// continues.
    pub fn is_unknown_outcome(&self) -> bool {
        self.errno().is_unknown_outcome()
    }

    fn os(&self) -> Option<Errno> {
        match self {
            Error::Os { errno, .. } | Error::MonCommand { errno, .. } => Some(*errno),
            _ => None,
        }
    }
}

/// Turns the return code of `op` into a result.
pub(crate) fn check(op: &'static str, object: &str, rc: i32) -> Result<u32> {
    crate::checked(rc).map_err(|errno| Error::Os { op, object: object.to_owned(), errno })
}

/// Converts a name or value to a C string. `what` names the argument in the error.
pub(crate) fn cstring(what: &'static str, text: &str) -> Result<std::ffi::CString> {
    std::ffi::CString::new(text).map_err(|_| Error::InvalidArgument { what })
}

/// Like [`cstring`], but also rejects an empty string.
pub(crate) fn name_cstring(what: &'static str, text: &str) -> Result<std::ffi::CString> {
    if text.is_empty() { Err(Error::InvalidArgument { what }) } else { cstring(what, text) }
}
