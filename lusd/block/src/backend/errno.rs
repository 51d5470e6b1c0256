//! Classification of librbd error numbers. The `response` module of `lusd-tasks` and
//! `lusd_scsi::BackendError::to_status` map the error classes to SCSI status and sense data.

use lusd_completion::Errno;

use super::BackendError::{self, Busy, Lost, Medium, NoSpace, OutOfRange, Refused, Unknown};

/// The classification of one errno that an image operation can return.
#[derive(Clone, Copy, Debug)]
pub struct Row {
    /// The error number.
    pub errno: Errno,
    /// The error class to which the errno maps.
    pub meaning: BackendError,
    /// A description of the condition that causes the errno.
    pub when: &'static str,
}

const fn row(errno: Errno, meaning: BackendError, when: &'static str) -> Row {
    Row { errno, meaning, when }
}

/// All explicitly classified errnos. Any other is [`BackendError::Medium`].
pub static ROWS: [Row; 26] = [
    row(Errno::ESHUTDOWN, Lost, "this RADOS client is on the blocklist"),
    row(Errno::EROFS, Lost, "the exclusive lock is gone"),
    row(Errno::ENOTCONN, Lost, "the watch on the image's header is gone"),
    row(Errno::ETIMEDOUT, Unknown, "timed out; the operation may still take effect"),
    row(Errno::ECANCELED, Unknown, "cancelled by a client shutdown; the operation may have taken effect"),
    row(Errno::ENOSPC, NoSpace, "the pool is full"),
    row(Errno::EDQUOT, NoSpace, "the pool's quota is used up"),
    row(Errno::EAGAIN, Busy, "temporarily unavailable"),
    row(Errno::EBUSY, Busy, "another operation is in progress on the image"),
    row(Errno::EINTR, Busy, "interrupted"),
    row(Errno::ENOMEM, Busy, "out of memory, locally or on an OSD"),
    row(Errno::ENOBUFS, Busy, "out of memory, locally or on an OSD"),
    row(Errno::EINVAL, OutOfRange, "past the current end of the image"),
    row(Errno::ERANGE, OutOfRange, "past the current end of the image"),
    row(Errno::EFBIG, OutOfRange, "past the end of an object"),
    row(Errno::ENOENT, Refused, "the image, or its pool, is gone"),
    row(Errno::ENXIO, Refused, "the image, or its pool, is gone"),
    row(Errno::ENODEV, Refused, "the image, or its pool, is gone"),
    row(Errno::ESTALE, Refused, "the image, or its pool, is gone"),
    row(Errno::EPERM, Refused, "this client is not permitted to access the image"),
    row(Errno::EACCES, Refused, "this client is not permitted to access the image"),
    row(Errno::ENOTSUP, Refused, "an OSD does not support the operation"),
    row(Errno::ENOSYS, Refused, "an OSD does not support the operation"),
    row(Errno::EDOM, Refused, "a feature of the image forbids it"),
    row(Errno::EIO, Medium, "an object cannot be read or written"),
    row(Errno::EBADMSG, Medium, "an object's checksum is wrong"),
];

/// Returns the error class of `errno`.
pub fn classify(errno: Errno) -> BackendError {
    ROWS.iter().find(|row| row.errno == errno).map_or(Medium, |row| row.meaning)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_errno_occurs_once_in_the_table_and_is_classified_as_its_row_says() {
        for (at, row) in ROWS.iter().enumerate() {
            assert!(ROWS[..at].iter().all(|other| other.errno != row.errno), "{:?}", row.errno);
            assert_eq!(classify(row.errno), row.meaning, "{}", row.when);
        }
    }

    /// `classify` treats an errno that is not in `ROWS` as a definite failure. Every errno that means an unknown
    /// outcome or a lost lock must therefore be in that table.
    #[test]
    fn classify_agrees_with_the_errno_predicates_for_unknown_outcome_and_lost_lock() {
        for raw in 1..134 {
            let errno = Errno::from_raw(raw);
            assert_eq!(errno.is_unknown_outcome() || raw == 125, classify(errno) == Unknown, "{errno:?}");
            let lost = errno.is_fenced() || errno.is_not_lock_owner() || raw == 107;
            assert_eq!(lost, classify(errno) == Lost, "{errno:?}");
        }
    }
}
