//! Startup retries. After a power loss a gateway can be up long before the monitors, and an administrator may blocklist
//! the node or remove its caps temporarily. The daemon retries with backoff, and meanwhile keeps extending systemd's
//! start timeout.

use std::io::ErrorKind;
use std::sync::Arc;
use std::time::Duration;

use lus_map::{Code, HealthSubject};
use lus_map_store::StoreError;
use lusd_ceph::{Cluster, Errno, Error};
use lusd_common::health::HealthChecks;
use lusd_control::map::errors::health_check_for;
use lusd_control::map::register::{Disabled, EndReason};
use lusd_control::map::secrets::SecretsLost;
use lusd_control::rados::clients::ClientError;
use lusd_control::rados::fencer::FenceError;
use tokio::time::Instant;
use tracing::{info, warn};

use crate::config::Config;
use crate::process::{self, RestartState};
use crate::service_map;

/// Initial retry delay. The delay doubles after each attempt.
const BACKOFF_INITIAL: Duration = Duration::from_secs(1);
/// Maximum retry delay. Every attempt costs the monitors a new connection.
const BACKOFF_MAX: Duration = Duration::from_secs(5);
/// How often systemd's start timeout is extended during startup.
const EXTEND_INTERVAL: Duration = Duration::from_secs(10);
/// Length of each extension of systemd's start timeout. Long enough to survive several lost notifications.
const TIMEOUT_EXTENSION: Duration = Duration::from_secs(60);
/// How long startup is retried after an error that does not look transient. This spaces failed starts far enough apart
/// that systemd's start limit (tools/debian/lusd@.ceph-lus.service) only stops crash loops.
const PERSISTENT_RETRY_MAX: Duration = Duration::from_secs(60);
/// A startup step that takes longer than this is logged.
const SLOW_STEP_THRESHOLD: Duration = Duration::from_secs(10);

/// Determines which startup errors are retried.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RetryPolicy {
    /// Never retry: the process that launched lusd is waiting for the daemon to start, and gets the error.
    None,
    /// Retry transient and cluster-wide errors: unavailable monitors or OSDs, a blocklist entry, a lost LUS map, a
    /// missing portal address.
    Transient,
    /// Retry transient errors indefinitely and all others for `PERSISTENT_RETRY_MAX`. Used under systemd, which restarts a
    /// failed daemon only a limited number of times.
    Managed,
    /// Retry every error. Used after a re-exec: the process has already served with the same options, so the cause is a
    /// change in the cluster that an administrator can undo.
    All,
}

impl RetryPolicy {
    /// Selects the policy for a startup. `foreground` is true for `-f`; `earlier` is set after a re-exec.
    pub fn of(foreground: bool, earlier: Option<RestartState>) -> Self {
        match (foreground, earlier) {
            (_, Some(_)) => Self::All,
            (true, None) => Self::Transient,
            (false, None) => Self::None,
        }
    }

    /// Adjusts the policy for running under systemd, which `managed` indicates.
    pub fn under_manager(self, managed: bool) -> Self {
        if managed && self == Self::Transient { Self::Managed } else { self }
    }

    /// Returns whether to retry after `error`. `lasting` is how long non-transient errors have persisted: see
    /// [`PersistentFailure`].
    pub fn should_retry(self, error: &anyhow::Error, lasting: Duration) -> bool {
        match self {
            Self::None => false,
            // Monitors without a quorum also reject clients, so retry an authentication failure for a while.
            Self::Transient => {
                is_transient(error) || is_auth_failure(error) && lasting < PERSISTENT_RETRY_MAX
            }
            Self::Managed => is_transient(error) || lasting < PERSISTENT_RETRY_MAX,
            Self::All => !matches!(error.downcast_ref(), Some(EndReason::Superseded { .. })),
        }
    }
}

/// Returns whether the error can clear without a change to this daemon's options, key or node.
fn is_transient(error: &anyhow::Error) -> bool {
    let of_map = |error: &StoreError| match error {
        StoreError::Ceph(_) => false,
        StoreError::Lost { .. } => true,
        error => error.is_transient() || error.is_superseded(),
    };
    ceph_error(error).is_some_and(|error| error.is_fenced() || error.is_unknown_outcome())
        || error.is::<Disabled>()
        || error.is::<SecretsLost>()
        || lacks_address(error)
        || error.chain().any(|cause| cause.downcast_ref().is_some_and(of_map))
}

/// Returns whether the node lacks a portal address. DHCP, a bond or a cluster manager may still add it.
fn lacks_address(error: &anyhow::Error) -> bool {
    let kind = |cause: &(dyn std::error::Error + 'static)| cause.downcast_ref().map(std::io::Error::kind);
    error.chain().any(|cause| kind(cause) == Some(ErrorKind::AddrNotAvailable))
}

/// Returns whether the daemon has run out of threads, file descriptors or memory.
fn lacks_resources(error: &anyhow::Error) -> bool {
    let of_system = |cause: &(dyn std::error::Error + 'static)| {
        cause.downcast_ref().and_then(std::io::Error::raw_os_error).map(Errno::from_raw)
    };
    error
        .chain()
        .filter_map(of_system)
        .any(|errno| matches!(errno, Errno::EAGAIN | Errno::ENOMEM | Errno::EMFILE | Errno::ENFILE))
}

/// Returns whether the monitors rejected the daemon's cephx key.
fn is_auth_failure(error: &anyhow::Error) -> bool {
    matches!(ceph_error(error), Some(Error::Os { op: "rados_connect", errno: Errno::EACCES, .. }))
}

/// Returns the Ceph error behind `error`, if any. Transparent wrapper errors hide it from [`anyhow::Error::chain`], so
/// they are unwrapped here.
pub fn ceph_error(error: &anyhow::Error) -> Option<&lusd_ceph::Error> {
    fn of_store(error: &StoreError) -> Option<&lusd_ceph::Error> {
        if let StoreError::Ceph(error) = error { Some(error) } else { None }
    }
    fn of_fence(error: &FenceError) -> Option<&lusd_ceph::Error> {
        if let FenceError::Ceph(error) = error { Some(error) } else { None }
    }
    error.chain().find_map(|cause| {
        let client = cause.downcast_ref().and_then(|error| match error {
            ClientError::Ceph(error) => Some(error),
            ClientError::Store(error) => of_store(error),
            ClientError::Fence(error) => of_fence(error),
            ClientError::Address(_) => None,
        });
        client
            .or_else(|| cause.downcast_ref())
            .or_else(|| cause.downcast_ref().and_then(of_store))
            .or_else(|| cause.downcast_ref().and_then(of_fence))
    })
}

/// Exponential backoff between startup attempts.
#[derive(Debug)]
pub struct StartupBackoff(Duration);

impl Default for StartupBackoff {
    fn default() -> Self {
        Self(BACKOFF_INITIAL)
    }
}

impl Iterator for StartupBackoff {
    type Item = Duration;

    fn next(&mut self) -> Option<Duration> {
        let pause = self.0;
        self.0 = (pause * 2).min(BACKOFF_MAX);
        Some(pause)
    }
}

/// The time since which every startup attempt has failed with a non-transient error.
#[derive(Debug, Default)]
pub struct PersistentFailure(Option<Instant>);

impl PersistentFailure {
    /// Records a failed attempt and returns how long non-transient errors have persisted. A transient error resets the
    /// time to zero.
    pub fn record(&mut self, error: &anyhow::Error) -> Duration {
        self.0 = (!is_transient(error)).then(|| self.0.unwrap_or_else(Instant::now));
        self.0.map_or(Duration::ZERO, |since| since.elapsed())
    }
}

/// Reports why startup is blocked: to the log, to systemd, and to Ceph's service map. `lus health` reads the service
/// map, because the daemon is not in the LUS map yet.
pub struct StartupReporter {
    /// The daemon's health checks.
    pub health_checks: Arc<HealthChecks>,
    config: Config,
    last_reason: String,
    raised: Option<Code>,
    /// The RADOS client that is registered in the service map.
    client: Option<Cluster>,
}

impl StartupReporter {
    /// Creates a reporter with no failure recorded.
    pub fn new(config: &Config, health_checks: Arc<HealthChecks>) -> Self {
        Self { health_checks, config: config.clone(), last_reason: String::new(), raised: None, client: None }
    }

    /// Reports a failed startup attempt. `control` is the client that the attempt connected, if it got that far.
    pub async fn report(&mut self, error: &anyhow::Error, control: Option<Cluster>) {
        let reason = format!("{error:#}").replace('\n', " ");
        // tools/container/lusd-of-host recognizes this status.
        process::notify_service_manager(&format!("STATUS=cannot start yet: {reason}"));
        if reason != self.last_reason {
            warn!("cannot start yet, will retry: {reason}");
        }
        let code = code_of(error, &self.config.name, &self.config.pool);
        if self.raised != Some(code) {
            self.clear();
            self.raised = Some(code);
        }
        self.health_checks.raise(code, HealthSubject::Daemon, format!("the daemon cannot start: {reason}"));
        self.last_reason = reason;
        // Keep the first RADOS client that connected across retries, because its service map entry takes several
        // seconds to appear.
        if let (None, Some(control)) = (&self.client, control) {
            service_map::register(&control, &self.config).await;
            self.client = Some(control);
        }
        if let Some(voice) = &self.client {
            service_map::publish_health(voice, &self.config.id, &self.health_checks);
        }
    }

    /// Clears the health check raised by the last failed attempt.
    pub fn clear(&mut self) {
        if let Some(code) = self.raised.take() {
            self.health_checks.clear(code, &HealthSubject::Daemon);
        }
    }
}

/// Maps a startup error to a health code. `name` is the daemon's cephx user, and `pool` is the pool that holds the LUS
/// map.
fn code_of(error: &anyhow::Error, name: &str, pool: &str) -> Code {
    match ceph_error(error) {
        _ if error.is::<Disabled>() => Code::MapDisabled,
        _ if error.is::<SecretsLost>() => Code::DaemonSecrets,
        _ if lacks_address(error) => Code::DaemonPortal,
        _ if lacks_resources(error) => Code::DaemonFull,
        Some(error) if error.is_fenced() => Code::DaemonFenced,
        Some(error) if error.is_permission_denied() => Code::DaemonCaps,
        _ => {
            let found = error
                .chain()
                .find_map(|cause| cause.downcast_ref().and_then(|error| health_check_for(error, name, pool)));
            found.map_or(Code::MapRefused, |(code, _)| code)
        }
    }
}

/// Awaits one startup step. The step is shown in `systemctl status`, and is logged if it is slow.
pub async fn step<T>(what: &str, work: impl Future<Output = T>) -> T {
    let begun = Instant::now();
    let mut work = std::pin::pin!(work);
    process::notify_service_manager(&format!("STATUS=starting: {what}"));
    if let Ok(done) = tokio::time::timeout(SLOW_STEP_THRESHOLD, work.as_mut()).await {
        return done;
    }
    warn!("still waiting: {what}");
    let done = work.await;
    info!(seconds = begun.elapsed().as_secs(), "no longer waiting: {what}");
    done
}

/// Awaits `start` while periodically extending systemd's start timeout (sd_notify(3), EXTEND_TIMEOUT_USEC).
pub async fn with_extended_timeout<T>(start: impl Future<Output = T>) -> T {
    let mut start = std::pin::pin!(start);
    let mut tick = tokio::time::interval(EXTEND_INTERVAL);
    loop {
        tokio::select! {
            biased;
            done = start.as_mut() => return done,
            _ = tick.tick() => {
                process::notify_service_manager(&format!("EXTEND_TIMEOUT_USEC={}", TIMEOUT_EXTENSION.as_micros()));
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use anyhow::{Context, anyhow};
    use lus_map::{Epoch, InstanceKey};
    use lusd_tcp::listener::Bound;

    use super::*;

    fn ceph(errno: Errno) -> anyhow::Error {
        let error = Error::Os { op: "rados_connect", object: "client.lus.a".into(), errno };
        Err::<(), _>(error).context("cannot connect").unwrap_err()
    }

    #[test]
    fn first_start_retries_transient_errors_only_in_foreground_but_re_exec_even_persistent_ones() {
        let earlier = RestartState { count: 1, up_from: Epoch(7) };
        let waits = |foreground, earlier, error: &anyhow::Error| {
            RetryPolicy::of(foreground, earlier).should_retry(error, PERSISTENT_RETRY_MAX)
        };
        let restored = StoreError::Replaced { had: Epoch(7), found: Epoch(1_000_007) };
        assert!(waits(true, None, &restored.into()), "the map was restored during the startup");
        for transient in [Errno::ETIMEDOUT, Errno::ESHUTDOWN] {
            assert!(waits(true, None, &ceph(transient)));
            assert!(!waits(false, None, &ceph(transient)), "a background start fails without retrying");
            assert!(waits(false, Some(earlier), &ceph(transient)));
        }
        for persistent in
            [ceph(Errno::EACCES), ceph(Errno::ENOENT), ceph(Errno::EINVAL), anyhow!("a bad option")]
        {
            assert!(!waits(true, None, &persistent), "{persistent:#}");
            assert!(
                waits(true, Some(earlier), &persistent),
                "a restart retries persistent errors too: {persistent:#}"
            );
        }
        let store = anyhow!(StoreError::Ceph(Error::Os {
            op: "read",
            object: "lus_map".into(),
            errno: Errno::ESHUTDOWN
        }));
        assert!(waits(true, None, &store.context("cannot read the LUS map")));
        let key = InstanceKey { id: "a".parse().unwrap(), up_from: Epoch(7) };
        assert!(!waits(true, Some(earlier), &EndReason::Superseded { key, newest: Epoch(9) }.into()));
    }

    #[tokio::test(start_paused = true)]
    async fn startup_is_retried_while_the_portal_address_or_the_monitor_quorum_is_missing() {
        // Binding a portal to 192.0.2.1 fails, because no interface has this documentation address (RFC 5737).
        let error = Bound::bind(&["192.0.2.1:3260".parse().unwrap()]).err().unwrap();
        assert!(RetryPolicy::Transient.should_retry(&error, Duration::MAX), "{error:#}");
        assert!(!RetryPolicy::None.should_retry(&error, Duration::ZERO));
        assert!(format!("{error:#}").contains("192.0.2.1:3260"), "{error:#}");
        assert_eq!(code_of(&error, "client.lus.a", ".lus"), Code::DaemonPortal);

        let mut persistent = PersistentFailure::default();
        let mut retries =
            |error: &anyhow::Error| RetryPolicy::Transient.should_retry(error, persistent.record(error));
        assert!(retries(&ceph(Errno::ETIMEDOUT)));
        tokio::time::advance(PERSISTENT_RETRY_MAX).await;
        assert!(retries(&ceph(Errno::EACCES)), "a monitor without a quorum refuses clients");
        tokio::time::advance(PERSISTENT_RETRY_MAX / 2).await;
        assert!(retries(&ceph(Errno::EACCES)));
        tokio::time::advance(PERSISTENT_RETRY_MAX / 2).await;
        assert!(!retries(&ceph(Errno::EACCES)), "a persistent refusal means a wrong key");
        let caps = Error::MonCommand { command: String::new(), status: String::new(), errno: Errno::EACCES };
        let caps = caps.into();
        assert!(!RetryPolicy::Transient.should_retry(&caps, Duration::ZERO), "missing caps are not retried");
        let managed = RetryPolicy::Transient.under_manager(true);
        assert!(
            managed.should_retry(&caps, Duration::ZERO) && !managed.should_retry(&caps, PERSISTENT_RETRY_MAX)
        );
        assert_eq!(RetryPolicy::None.under_manager(true), RetryPolicy::None);
    }

    #[test]
    fn startup_errors_map_to_health_codes() {
        let of = |error: anyhow::Error| code_of(&error, "client.lus.a", ".lus");
        assert_eq!(of(ceph(Errno::ESHUTDOWN)), Code::DaemonFenced);
        assert_eq!(of(ceph(Errno::EACCES)), Code::DaemonCaps);
        assert_eq!(of(anyhow!(StoreError::NoMap).context("cannot read the LUS map")), Code::MapLost);
        let no_thread = std::io::Error::from_raw_os_error(Errno::EAGAIN.raw());
        assert_eq!(of(anyhow!(no_thread).context("cannot start a shard thread")), Code::DaemonFull);
        assert_eq!(of(anyhow!("it makes no sense")), Code::MapRefused);
    }

    #[test]
    fn startup_backoff_doubles_up_to_five_seconds() {
        let pauses: Vec<u64> = StartupBackoff::default().take(6).map(|pause| pause.as_secs()).collect();
        assert_eq!(pauses, [1, 2, 4, 5, 5, 5]);
    }
}
