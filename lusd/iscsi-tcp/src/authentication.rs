//! Decides which logins need CHAP and with which secrets.
//!
//! Secrets are loaded from RADOS whenever they change. They are kept out of the `View`, which much more code can read.

use std::sync::Arc;

use arc_swap::ArcSwapOption;
use lus_map::Secrets;
use lus_map::secrets::Fingerprint;
use lusd_iscsi::chap::{ChallengeKey, ChapGrant, Credentials, NONCE_LEN, Secret};
use lusd_iscsi::{Authentication, LoginStatus};

/// Holds the CHAP secrets.
#[derive(Debug, Default)]
pub struct Authenticator {
    /// The current secrets, or `None` until they are first loaded.
    secrets: ArcSwapOption<Secrets>,
}

impl Authenticator {
    /// Replaces the secrets used for new logins.
    pub fn set(&self, secrets: Secrets) {
        self.secrets.store(Some(Arc::new(secrets)));
    }

    /// Returns the authentication required of `initiator` for `target`, or for discovery if `target` is `None`. Both
    /// names must be lowercase. Also returns the secret that the initiator must prove.
    ///
    /// # Errors
    /// Returns the status with which to reject the login.
    pub fn required(
        &self,
        target: Option<&str>,
        initiator: &str,
    ) -> Result<(Authentication, Option<Fingerprint>), LoginStatus> {
        let secrets = self.secrets.load();
        let Some(secrets) = secrets.as_ref() else { return Ok((Authentication::None, None)) };
        // Per-host secrets are stored under valid iSCSI names only, so a name that does not parse has none.
        let initiator = initiator.parse().ok();
        let target = match target {
            Some(name) => Some(name.parse().map_err(|_| LoginStatus::NotFound)?),
            None => None,
        };
        let Some(chap) = secrets.at_login(target.as_ref(), initiator.as_ref()) else {
            return Ok((Authentication::None, None));
        };
        let mut random = [0; NONCE_LEN + 1];
        getrandom::fill(&mut random).map_err(|_| LoginStatus::TargetError)?;
        let [identifier, nonce @ ..] = random;
        let grant = ChapGrant {
            initiator: credentials(&chap.initiator)?,
            target: chap.target.as_ref().map(credentials).transpose()?,
            identifier,
            nonce,
            key: ChallengeKey::new(*secrets.challenge_key()),
        };
        Ok((Authentication::Chap(Box::new(grant)), Some(chap.initiator.fingerprint())))
    }
}

fn credentials(stored: &lus_map::Credentials) -> Result<Credentials, LoginStatus> {
    let secret = Secret::new(stored.secret().expose()).map_err(|_| LoginStatus::TargetError)?;
    Ok(Credentials { name: stored.name().to_owned(), secret })
}

#[cfg(test)]
mod tests {
    use lus_map::{Chap, Subject, Timestamp};

    use super::*;

    const TARGET: &str = "iqn.2026-11.io.lus:disk";
    const HOST: &str = "iqn.2026-11.io.lus:host";

    #[test]
    fn chap_is_required_only_where_a_secret_is_set() {
        let authenticator = Authenticator::default();
        assert_eq!(authenticator.required(Some(TARGET), HOST), Ok((Authentication::None, None)));
        let secret = lus_map::Secret::new(b"secret-of-host").unwrap();
        let chap = Chap {
            initiator: lus_map::Credentials::new("host", secret).unwrap(),
            target: None,
            changed: Timestamp(0),
        };
        let subject = Subject::Target(TARGET.parse().unwrap());
        authenticator.set(Secrets::new([1; 32]).set(&subject, chap).unwrap());
        let wanted = || match authenticator.required(Some(TARGET), HOST) {
            Ok((Authentication::Chap(grant), Some(_))) => grant,
            other => panic!("{other:?}"),
        };
        let (first, second) = (wanted(), wanted());
        assert_eq!((&*first.initiator.name, &first.target), ("host", &None));
        assert_eq!(first.initiator.secret, Secret::new(b"secret-of-host").unwrap());
        assert_ne!(first.nonce, second.nonce, "a challenge is never used again");
        assert_eq!(authenticator.required(None, HOST), Ok((Authentication::None, None)));
        assert_eq!(
            authenticator.required(Some("iqn.2026-11.io.lus:x"), HOST),
            Ok((Authentication::None, None))
        );
        // An invalid initiator name does not bypass CHAP.
        assert!(matches!(authenticator.required(Some(TARGET), "?"), Ok((Authentication::Chap(_), _))));
    }
}
