//! Loads the CHAP secrets from RADOS and keeps the login authenticator up to date.

use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, anyhow};
use lus_map::LusMap;
use lus_map::secrets::{CHALLENGE_KEY_BYTES, SECRETS_NAMESPACE, SECRETS_OBJECT};
use lus_map::{Code, HealthSubject, command};
use lus_map_store::{MapStore, SecretRefresher, SecretStore, SecretWatch, SecretsFailure, StoreError};
use lusd_ceph::Cluster;
use lusd_common::health::HealthChecks;
use tracing::info;

/// How long the secrets may be unreadable before health reports that. Long enough for the peering of their placement group.
const REPORT_AFTER: Duration = Duration::from_secs(5);

const RESTORE: &str = "lus map restore FILE --confirm replace-map";

/// The pool has lost the secrets, but not the map. Only the secrets say which hosts must authenticate.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("the secrets are gone, so hosts could log in without them; to restore a backup: {RESTORE}")]
pub struct SecretsLost;

/// Keeps a health check raised while the secrets cannot be read. Runs until the future is dropped.
pub(crate) async fn report(secrets: SecretRefresher, pool: String, health_checks: Arc<HealthChecks>) {
    let describe = |failure| match failure {
        SecretsFailure::NoAnswer => format!("pool '{pool}' does not answer; see: ceph health detail"),
        SecretsFailure::Missing => format!("they are gone; to restore a backup: {RESTORE}"),
        SecretsFailure::Damaged => format!(
            "they are damaged; if you have a backup with its secrets file, run: {} && {RESTORE}",
            command!("rados -p {} -N {} rm {}", pool, SECRETS_NAMESPACE, SECRETS_OBJECT)
        ),
        SecretsFailure::Ceph(error) => error,
    };
    loop {
        let text = secrets.failure(REPORT_AFTER).map(|failure| {
            format!("the daemon refuses new hosts, because it cannot read the secrets: {}", describe(failure))
        });
        health_checks.replace(Code::DaemonSecrets, text.map(|text| (HealthSubject::Daemon, text)));
        tokio::time::sleep(Duration::from_secs(1)).await;
    }
}

/// Reads the secrets and tracks changes until the returned watch is dropped. A daemon that cannot read them must not
/// accept logins, because it would not know which hosts have to authenticate.
///
/// # Errors
/// If the secrets cannot be read. A permission error names the required caps. [`SecretsLost`] if they are missing although
/// `map` expects them.
pub async fn follow(
    control: &Cluster,
    pool: &str,
    map: &LusMap,
    set: impl Fn(lus_map::Secrets) + Send + Sync + 'static,
) -> anyhow::Result<SecretWatch> {
    let opened = control.pool(pool, Some(SECRETS_NAMESPACE)).await;
    let opened = opened.with_context(|| format!("cannot open pool '{pool}'"))?;
    let mut challenge_key = [0; CHALLENGE_KEY_BYTES];
    getrandom::fill(&mut challenge_key).map_err(|error| anyhow!("cannot get random bytes: {error}"))?;
    let apply = move |secrets: lus_map::Secrets| {
        info!(version = secrets.version(), subjects = secrets.iter().count(), "secrets read");
        set(secrets);
    };
    let maps = MapStore::open(&control.pool(pool, None).await?);
    let have_existed = maps.expects_secrets(map).await?;
    let store = SecretStore::open(&opened).for_map(maps, map);
    if have_existed && matches!(store.read().await, Ok(None)) {
        return Err(SecretsLost.into());
    }
    match SecretWatch::start(store, challenge_key, apply).await {
        Err(StoreError::Ceph(error)) if error.is_permission_denied() => {
            Err(anyhow!(error).context(format!(
                "the daemon's caps do not let it read the CHAP secrets: osd 'allow rwx pool={pool}' or 'allow rwx \
                 pool={pool} namespace={SECRETS_NAMESPACE}' is needed"
            )))
        }
        started => started.context("cannot watch the CHAP secrets"),
    }
}
