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
const LOCKED_OUT_NAME: &str = "secret-missing";

/// The imported CHAP credentials that are not stored in the cluster yet.
pub(super) fn missing_credentials(
    session: &Session,
    plan: &Plan,
    existing: Option<&Secrets>,
) -> Result<Vec<(Subject, Option<Chap>)>> {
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
            _ => chaps.push((subject.clone(), Some(Chap { initiator, target, changed: session.now() }))),
        }
    }
    Ok(chaps)
}

/// Lists the withdrawn keys among those that the import adds. `with_chap` is `stored` with the new CHAP secrets.
pub(super) fn withdrawn_keys(
    session: &Session,
    stored: &Secrets,
    with_chap: &Secrets,
    tls_keys: &[(HostKey, TlsChange)],
) -> Result<Option<String>> {
    let mut next = with_chap.clone();
    if !tls_keys.is_empty() {
        next = next.with_tls(tls_keys, session.now())?.unwrap_or(next);
    }
    Ok(withdrawn::list("the import", stored, &next))
}
