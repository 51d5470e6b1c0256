//! Compares the keys that the hosts' connections have proved with the stored ones. A connection outlasts its key, so
//! that a routine change interrupts nothing.

use std::sync::Arc;

use lus_map::Secrets;
use lus_map::secrets::{KeyId, KeyState};

use super::{ConnectionHandle, Nexus, Sessions, lock};

/// The keys of one connection, as listings show them.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct KeysInUse {
    /// The CHAP secret or DH-HMAC-CHAP key.
    pub auth: Option<KeyId>,
    /// The TLS key.
    pub tls: Option<KeyId>,
    /// How they compare with the stored keys.
    pub state: KeyState,
}

/// A connection of a host to a target.
#[derive(Debug)]
pub struct HostConnection {
    /// The target's name.
    pub target: String,
    /// The host's name.
    pub host: String,
    /// The connection.
    pub handle: Arc<ConnectionHandle>,
    /// Its keys.
    pub keys: KeysInUse,
}

impl Sessions {
    /// Replaces the secrets that connections are compared with.
    pub fn set_secrets(&self, secrets: Secrets) {
        *lock(&self.secrets) = Some(Arc::new(secrets));
    }

    /// Those secrets, once the daemon has read them.
    pub fn secrets(&self) -> Option<Arc<Secrets>> {
        lock(&self.secrets).clone()
    }

    /// The version of those secrets.
    pub fn secrets_version(&self) -> u64 {
        lock(&self.secrets).as_ref().map_or(0, |secrets| secrets.version())
    }

    /// The keys of a connection of the session `nexus`. Returns `None` for discovery, and for a session that another
    /// daemon has authenticated.
    pub fn keys_of(&self, nexus: &Nexus, handle: &ConnectionHandle) -> Option<KeysInUse> {
        let target = nexus.target.as_ref().filter(|_| nexus.via.is_none())?;
        let (secrets, proven) = (lock(&self.secrets).clone()?, *lock(&handle.keys));
        Some(KeysInUse {
            auth: proven.auth.map(|key| secrets.key_id(key)),
            tls: proven.tls.map(|key| secrets.key_id(key)),
            state: secrets.key_state(target, &nexus.initiator, proven),
        })
    }

    /// Whether a key was withdrawn or became necessary while the connection logged in. Ask this once the connection is in
    /// its session: a peer could otherwise delay its login until the connections with that key have been ended.
    pub fn is_login_outdated(&self, nexus: &Nexus, handle: &ConnectionHandle) -> bool {
        self.keys_of(nexus, handle).is_some_and(|keys| !keys.state.is_valid())
    }

    /// Lists the connections that hosts have to this daemon.
    pub fn host_connections(&self) -> Vec<HostConnection> {
        let mut found = Vec::new();
        for session in self.list() {
            let Nexus { initiator, target: Some(target), .. } = &session.nexus else { continue };
            found.extend(session.members.into_iter().filter_map(|(_, handle)| {
                let keys = self.keys_of(&session.nexus, &handle)?;
                Some(HostConnection { target: target.clone(), host: initiator.clone(), handle, keys })
            }));
        }
        found
    }
}
