//! Relates the stored CHAP secrets to the logins that a map admits.

use lus_map::{LusMap, Secrets, Subject};

/// Whether the map admits the logins that the subject's secret protects.
pub(crate) fn is_in_use(map: &LusMap, subject: &Subject) -> bool {
    match subject {
        Subject::Discovery => true,
        Subject::Target(target) => map.target(target).is_some(),
        Subject::Host(target, host) => map.admits(target, host),
    }
}

/// Whether a new target or host relies on a secret that is already stored. An interrupted command may have stored it,
/// without the daemons' acknowledgement.
pub(crate) fn uses_stored_chap(stored: &Secrets, before: &LusMap, after: &LusMap) -> bool {
    stored.iter().any(|(subject, _)| match subject {
        Subject::Target(target)
            if let (Some(old), Some(new)) = (before.target(target), after.target(target)) =>
        {
            new.open && !old.open || after.hosts(target).any(|host| !before.admits(target, &host.initiator))
        }
        _ => is_in_use(after, subject) && !is_in_use(before, subject),
    })
}
