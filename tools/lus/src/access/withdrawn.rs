//! Keeps a file from bringing back a withdrawn key, unless the user confirms a list that names it.

use lus_map::Secrets;
use lusd_ceph::Errno;

use crate::cli::error::{Failure, Result};

/// Lists the withdrawn keys that `next` makes valid again. `cause` is the file or command that has them. The list is never
/// cut, because the user confirms all of it.
pub(crate) fn list(cause: &str, stored: &Secrets, next: &Secrets) -> Option<String> {
    let lines = String::from_iter(stored.returning_in(next).iter().map(|key| format!("\n    {key}")));
    (!lines.is_empty()).then(|| format!("{cause} brings back withdrawn keys:{lines}"))
}

/// Checks a command that sets one key from a file. Returns the note for a command that may proceed.
///
/// `needs_key` says whether the subject needs such a key already. If not, a refusal would leave it open to everybody, which
/// is worse than a withdrawn key.
///
/// # Errors
/// EPERM if the key was withdrawn, unless the user has confirmed that.
pub(crate) fn confirm(
    stored: &Secrets,
    next: &Secrets,
    needs_key: bool,
    is_confirmed: bool,
) -> Result<Option<String>> {
    match list("the file", stored, next) {
        Some(list) if needs_key && !is_confirmed => Err(Failure::new(
            Errno::EPERM,
            list + "\nnothing was changed; use a new key, or pass --yes-i-really-mean-it",
        )),
        note => Ok(note),
    }
}
