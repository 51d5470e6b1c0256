//! The TLS handshake before a queue's first PDU. It is part of the login, and shares that login's slot and timeout.

use std::io::ErrorKind;
use std::pin::pin;
use std::sync::Arc;

use lus_map::command;
use lus_map::tls::Identity;
use lusd_common::clock;
use lusd_common::log::REPEATING;
use lusd_tasks::registry::Stop;
use lusd_tcp::tls::{self, Failure, Lookup, Session};
use tracing::warn;

use super::{Connection, End};
use crate::access::{Path, Refusal};

/// The name under which failures are limited. A wrong key for one subsystem must not block the host's others.
fn limiter_name(identity: &Identity<'_>) -> String {
    format!("{} {}", identity.host, identity.subsystem)
}

impl Connection {
    /// Encrypts the stream if the host begins with a handshake.
    pub(super) async fn negotiate_tls(&mut self) -> Result<(), End> {
        let session = {
            let (mut handshake, deadline) = (pin!(self.handshake()), self.next_wakeup(clock::now()));
            loop {
                match self.handle.stop() {
                    Stop::No | Stop::Logout => {}
                    Stop::Close | Stop::LoggedOut => return Err(End::CloseRequested),
                    Stop::Evict => return Err(End::Evicted),
                    Stop::Reset => return Err(End::Reset("the daemon cannot serve I/O")),
                }
                tokio::select! {
                    biased;
                    () = self.handle.notify.notified() => {}
                    () = tokio::time::sleep_until(deadline.into()) => {
                        return Err(End::Reset("Connect or the TLS handshake timed out; for TLS, check the host's tlshd"));
                    }
                    session = &mut handshake => break session?,
                }
            }
        };
        self.stream.replace_tls(session);
        Ok(())
    }

    async fn handshake(&self) -> Result<Option<Session>, End> {
        let Some(socket) = self.stream.tcp() else { return Ok(None) };
        if !tls::is_offered(socket).await? {
            return Ok(None);
        }
        let (authenticator, address) = (self.service.authenticator.clone(), self.address);
        let lookup: Lookup = Arc::new(move |text| {
            Identity::parse(text)
                .filter(|it| authenticator.limiter.admits(address, &limiter_name(it), clock::now()))
                .map_or_else(Vec::new, |it| it.candidates(&authenticator.tls_keys(it.subsystem, it.host)))
        });
        tls::accept(socket, lookup).await.map(Some).map_err(|failure| {
            self.report_handshake(&failure);
            End::Refused
        })
    }

    fn report_handshake(&self, Failure { identity, has_tried_keys, error }: &Failure) {
        let Some(identity) = identity.as_deref().and_then(Identity::parse) else {
            return warn!(
                name: REPEATING,
                %error,
                "TLS handshake failed: the host must offer TLS 1.3, TLS_AES_128_GCM_SHA256, a key exchange, and the key \
                 from lus host tls set"
            );
        };
        let (authenticator, Identity { host, subsystem, .. }) = (&self.service.authenticator, identity);
        // An abandoned handshake is not counted: after a stall, the listen queue holds many with the right key.
        if error.kind() != ErrorKind::InvalidData {
            return warn!(name: REPEATING, host, subsystem, %error, "the host did not finish its TLS handshake: see the log of its tlshd");
        }
        if *has_tried_keys {
            authenticator.limiter.record_failure(self.address, &limiter_name(&identity), clock::now());
        }
        let path = Path {
            host: host.to_owned(),
            host_id: [0; 16],
            address: self.address,
            subsystem: subsystem.to_owned(),
            portal: self.portal,
            is_encrypted: true,
        };
        // No key helps a host that has a mistyped name or lacks access.
        let refusal = path.authorize(&self.service.tasks.view()).err();
        if let Some(refusal) = refusal.filter(|_| !path.is_discovery()) {
            return path.report(&refusal, &self.service);
        }
        let keys = authenticator.tls_keys(subsystem, host);
        let set = command!("lus host tls set {} {} -i FILE", subsystem, host);
        let remedy = format!("insert the right key on the host, or run: {set}");
        let cause = if path.is_discovery() {
            "discovery has no TLS: discover without --tls".to_owned()
        } else if keys.is_empty() {
            format!("LUS has no TLS key for the host: connect without --tls, or run: {set}")
        } else if *has_tried_keys {
            format!("wrong TLS key or parameters ({error}): {remedy}")
        } else if identity.candidates(&keys).is_empty() {
            format!("wrong TLS key: {remedy}")
        } else {
            format!("too many failed TLS handshakes: {remedy}")
        };
        path.report(&Refusal::Authentication(cause), &self.service);
    }

    /// Checks that Connect has the names of the key, or one host's key would open every host's disks. Records the key.
    pub(super) fn check_tls_identity(&self, path: &Path) -> Result<(), Refusal> {
        let Some((text, psk)) = self.stream.tls_identity().zip(self.stream.tls_psk()) else { return Ok(()) };
        let identity =
            Identity::parse(&text).filter(|it| it.host == path.host && it.subsystem == path.subsystem);
        let identity = identity.ok_or(Refusal::OtherIdentity)?;
        let keys = self.service.authenticator.tls_keys(&path.subsystem, &path.host);
        let key = keys.iter().find(|key| identity.candidates(std::slice::from_ref(key)).contains(&psk));
        self.handle.keys.lock().tls = Some(key.ok_or(Refusal::KeyChanged)?.fingerprint());
        Ok(())
    }
}
