//! How each host authenticates, for `lus host ls`, `lus target info` and `lus host add`.

use std::fmt;

use lus_map::{Chap, Host, HostKey, Iqn, LusMap, PLACEHOLDER_IQN, Secrets, Subject, command};
use serde::Serialize;

use crate::cli::output::first_few;
use crate::cluster::session::Session;

/// The authentication that a host must pass when it logs in.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize)]
pub(crate) struct Authentication {
    /// `none`, `chap` or `dhchap`; `locked` if the host cannot log in until it gets a new secret or key; `unknown` if the
    /// secrets cannot be read.
    method: &'static str,
    /// Whether the target also proves a secret.
    mutual: bool,
    /// Whether the secret is the target's, which its hosts share.
    shared: bool,
    /// Whether the host must use TLS.
    tls: bool,
}

impl Authentication {
    fn is_none(self) -> bool {
        self.method == "none" && !self.tls
    }
}

/// One word, such as `chap,mutual` or `tls,dhchap,shared`.
impl fmt::Display for Authentication {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let parts = [
            (self.tls, "tls"),
            (!self.tls || self.method != "none", self.method),
            (self.mutual, "mutual"),
            (self.shared, "shared"),
        ];
        let parts = parts.into_iter().filter_map(|(applies, word)| applies.then_some(word));
        f.write_str(&Vec::from_iter(parts).join(","))
    }
}

/// The stored secrets, as far as this user can read them.
pub(crate) enum KnownSecrets {
    Read(Option<Secrets>),
    Unreadable,
}

impl KnownSecrets {
    /// A listing does not fail for lack of the secrets, which an operator may not be allowed to read.
    pub(crate) async fn read(session: &Session) -> Self {
        session.secrets().await.map_or(Self::Unreadable, Self::Read)
    }

    /// The authentication of the host `initiator`. With `None`, that of the hosts without settings of their own.
    pub(crate) fn of(&self, map: &LusMap, target: &Iqn, initiator: Option<&Iqn>) -> Authentication {
        let tls_host = initiator.and_then(|initiator| map.host(target, initiator)).filter(|host| host.tls);
        let tls = tls_host.is_some();
        let Self::Read(secrets) = self else {
            return Authentication { method: "unknown", mutual: false, shared: false, tls };
        };
        let secrets = secrets.as_ref();
        let own = initiator.and_then(|host| secrets?.chap(&Subject::Host(target.clone(), host.clone())));
        let chap = secrets.and_then(|secrets| secrets.at_login(Some(target), initiator));
        let lacks_tls_key = |host: &Host| {
            let key = HostKey { target: host.target.clone(), initiator: host.initiator.clone() };
            secrets.is_none_or(|secrets| secrets.tls_keys(&key).is_empty())
        };
        let method = match chap {
            _ if chap.is_some_and(Chap::is_lock) || tls_host.is_some_and(lacks_tls_key) => "locked",
            None => "none",
            Some(_) if target.is_nqn() => "dhchap",
            Some(_) => "chap",
        };
        let mutual = chap.is_some_and(|chap| chap.target.is_some());
        Authentication { method, mutual, shared: chap.is_some() && own.is_none(), tls }
    }

    /// Returns a note if some of `hosts` need no secret, although other hosts of the target do.
    pub(crate) fn note_missing(&self, map: &LusMap, target: &Iqn, hosts: &[Iqn]) -> Option<String> {
        let is_none = |host: &Iqn| self.of(map, target, Some(host)).is_none();
        let without = Vec::from_iter(hosts.iter().filter(|host| is_none(host)));
        let first = without.first()?;
        // The REST API's placeholder may have a secret, but is no host.
        let mut others = map.hosts(target).filter(|host| host.initiator.as_str() != PLACEHOLDER_IQN);
        let other = others.find(|host| !is_none(&host.initiator))?;
        let remedy = match other.tls {
            true => command!("lus host tls set {} {}", target, first),
            false => command!("lus host auth set {} {}", target, first),
        };
        Some(format!(
            "other hosts of this target authenticate, but any initiator can log in as {} without a secret; to set one: {remedy}",
            first_few(without.iter().map(ToString::to_string))
        ))
    }
}
