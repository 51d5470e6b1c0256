//! The secrets that an import stores.

use lus_map::secrets::TlsChange;
use lus_map::{Chap, Credentials, HostKey, Secrets, Subject};

use super::existing;
use super::plan::{ChapSetting, Plan};
use crate::access::auth::{generate_dhchap_key, generate_secret};
use crate::access::withdrawn;
use crate::cli::error::Result;
use crate::cluster::session::Session;

/// The CHAP name that is stored when a secret could not be imported. It is paired with a random secret, so the affected
/// logins fail until an administrator sets a new secret.
pub(super) const LOCKED_OUT_NAME: &str = "secret-missing";

/// The imported CHAP credentials that are not stored in the cluster yet.
pub(super) fn missing_credentials(
    session: &Session,
    plan: &Plan,
    existing: Option<&Secrets>,
) -> Result<Vec<(Subject, Chap)>> {
    let mut chaps = Vec::new();
    for (subject, login) in &plan.chap {
        let old = existing.and_then(|secrets| secrets.chap(subject));
        let (initiator, target) = match login {
            ChapSetting::Kept { initiator, target } => (initiator.clone(), target.clone()),
            ChapSetting::LockedOut => {
                let secret = if subject.is_nvme() { generate_dhchap_key() } else { generate_secret() };
                (Credentials::new(LOCKED_OUT_NAME, secret?)?, None)
            }
        };
        match old {
            Some(_) if *login == ChapSetting::LockedOut => continue,
            Some(old) if old.initiator == initiator && old.target == target => continue,
            Some(old) if old.initiator.name() != LOCKED_OUT_NAME => {
                return Err(existing::different_secret(subject, &initiator, target.as_ref()));
            }
            _ => chaps.push((subject.clone(), Chap { initiator, target, changed: session.now() })),
        }
    }
    // Validate the new credentials against the stored ones before anything is changed.
    if let Some(existing) = existing {
        with_credentials(existing, &chaps)?;
    }
    Ok(chaps)
}

/// Returns `secrets` with the credentials `chaps` added, or `None` if `chaps` is empty.
pub(super) fn with_credentials(
    secrets: &Secrets,
    chaps: &[(Subject, Chap)],
) -> std::result::Result<Option<Secrets>, lus_map::SecretsChangeError> {
    let changes: Vec<_> = chaps.iter().map(|(subject, chap)| (subject.clone(), Some(chap.clone()))).collect();
    (!changes.is_empty()).then(|| secrets.with_changes(&changes)).transpose()
}

/// Lists the withdrawn keys among those that the import adds.
pub(super) fn withdrawn_keys(
    session: &Session,
    stored: &Secrets,
    chaps: &[(Subject, Chap)],
    tls_keys: &[(HostKey, TlsChange)],
) -> Result<Option<String>> {
    let mut next = with_credentials(stored, chaps)?.unwrap_or_else(|| stored.clone());
    if !tls_keys.is_empty() {
        next = next.with_tls(tls_keys, session.now())?.unwrap_or(next);
    }
    Ok(withdrawn::list("the import", stored, &next))
}
