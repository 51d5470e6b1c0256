//! Handles cephx key rotation. Connected clients keep working with the old key for a few hours, until the monitors
//! reject them. An administrator changes the key in two places, the monitors and the daemon's keyring. In between, the
//! key is rejected, which only a new client can detect.
//!
//! ```text
//!   keyring = monitors ──one of them changes──► a new client is rejected ──for REFUSED_MAX──► health check
//!           ▲                                             │ the other one changes
//!           └─── next instance ◄── rolling restart ◄──────┘
//! ```
//!
//! A `keyfile`, which holds only the key, counts as the keyring. The key is tested once more immediately before the restart.
//!
//! A container that mounts only the keyring file keeps the old, unlinked file when the node's copy is replaced. If the
//! monitors reject that key, the daemon also restarts. The container's entry point then ends the container
//! (tools/container/lusd-of-host), and the next one mounts the new file. The daemon cannot test that file, which may
//! differ only in its caps, so it restarts only while all other daemons are up.

use std::os::unix::fs::MetadataExt;
use std::sync::Arc;
use std::time::Duration;

use lus_map::{Code, HealthSubject, caps, command};
use lusd_ceph::{Cluster, ClusterOptions, Error, KeyProblem, KeySource};
use tokio::sync::Semaphore;
use tokio::time::{Instant, MissedTickBehavior};
use tracing::{debug, info, warn};

use super::Reconnector;
use super::causes::KEY;
use crate::map::register::EndReason;
use crate::map::rolling_restart::RollingRestart;

/// How often a working key is tested, in case it has changed on the monitors. Each test creates a full RADOS client.
const TRIAL_INTERVAL: Duration = Duration::from_secs(600);
/// How long the monitors may reject the daemon's key before a health check is raised. This leaves an administrator time
/// to update both the monitors and the keyring.
const REFUSED_MAX: Duration = Duration::from_secs(300);
/// How long the monitors may take to answer before they are assumed to have no quorum.
const QUORUM_TIMEOUT: Duration = Duration::from_secs(10);

/// The file from which librados reads the daemon's key.
#[derive(Debug)]
struct Keyring {
    source: KeySource,
    /// The daemon's client name.
    name: String,
}

impl Keyring {
    /// Returns the section headers and key lines of the first readable keyring file.
    async fn keys(&self) -> Vec<String> {
        for file in self.source.paths() {
            if lusd_ceph::check_config_file(file.as_ref()).is_ok()
                && let Ok(text) = tokio::fs::read_to_string(file).await
            {
                let is_key = |line: &&str| match self.source {
                    KeySource::Keyfile(_) => !line.is_empty(),
                    _ => line.starts_with("key") || line.starts_with('['),
                };
                return text.lines().map(str::trim).filter(is_key).map(str::to_owned).collect();
            }
        }
        Vec::new()
    }

    /// Returns what is wrong with the key, if that is why a new client could not connect.
    fn problem(&self, error: &Error) -> Option<KeyProblem> {
        self.source.explain(&self.name, error)
    }

    /// `remedy` is the command that prints the right key.
    fn advice(&self, problem: &KeyProblem, is_unlinked: bool, remedy: &str) -> String {
        match problem {
            _ if is_unlinked => {
                "once cephadm has delivered the new key to the node, and the daemon is ok to stop, restart its \
                 container with ceph orch daemon restart"
                    .to_owned()
            }
            KeyProblem::Unreadable(..) => "let the daemon's user, usually ceph, read that file".to_owned(),
            _ if self.source.paths().is_empty() => {
                format!("set it to the output of this command, and restart the daemon: {remedy}")
            }
            _ => format!("write the output of this command to that file: {remedy}"),
        }
    }

    /// Returns whether the keyring is a bind mount of a file that has been replaced or removed.
    async fn is_unlinked(&self) -> bool {
        for file in self.source.paths() {
            if let Ok(found) = tokio::fs::metadata(file).await {
                return found.nlink() == 0;
            }
        }
        false
    }
}

/// The requests with which the daemon tests its key.
trait Monitors {
    /// Connects a new client with the key that is now in the keyring.
    fn try_connect(&self) -> impl Future<Output = lusd_ceph::Result<()>>;

    /// Returns whether the monitors answer a client that is already connected. Without a quorum, they reject any key.
    fn has_quorum(&self) -> impl Future<Output = bool>;
}

impl Reconnector {
    /// Resolves when a restart would give the daemon a new key, and this daemon may restart.
    pub(super) async fn until_key_changes(&self) -> EndReason {
        let source = KeySource::new(&self.options, |name| self.control.conf_get(name).unwrap_or_default());
        let remedy = match source {
            KeySource::Keyring(_) => {
                format!("{} -o -", caps::auth_command(&self.turn.me.id, &self.pool, &[]))
            }
            _ => command!("ceph auth get-key {}", self.options.name),
        };
        let keyring = Keyring { source, name: self.options.name.clone() };
        let (options, control) = (self.options.clone(), self.control.clone());
        let monitors = LiveMonitors { options, control, idle: Arc::new(Semaphore::new(1)) };
        wait_for_restart_slot(&keyring, &self.turn, &remedy, &monitors).await;
        EndReason::Rekeyed
    }
}

struct LiveMonitors {
    options: ClusterOptions,
    control: Cluster,
    /// Allows one request at a time. A request cannot be cancelled, and blocks a thread until a monitor answers.
    idle: Arc<Semaphore>,
}

impl Monitors for LiveMonitors {
    async fn try_connect(&self) -> lusd_ceph::Result<()> {
        Cluster::connect(self.options.clone()).await?.shutdown().await;
        Ok(())
    }

    async fn has_quorum(&self) -> bool {
        let Ok(permit) = self.idle.clone().try_acquire_owned() else { return false };
        let control = self.control.clone();
        let request = tokio::spawn(async move {
            let _permit = permit;
            control.mon_command(r#"{"prefix":"fsid"}"#).await.is_ok()
        });
        matches!(tokio::time::timeout(QUORUM_TIMEOUT, request).await, Ok(Ok(true)))
    }
}

/// Waits until there is a new key, and it is this daemon's turn to restart.
async fn wait_for_restart_slot(
    keyring: &Keyring,
    turn: &RollingRestart,
    remedy: &str,
    monitors: &impl Monitors,
) {
    let mut first = keyring.keys().await;
    while until_changed(keyring, &mut first, turn, remedy, monitors).await == NewKey::Tested {
        info!("the key in the keyring has changed");
        // The key may change again during a long wait. Test it again, or the restarted daemon might be unable to
        // connect.
        let is_due = || async { keyring.keys().await != first && monitors.try_connect().await.is_ok() };
        if KEY.take_turn(turn, is_due).await {
            return;
        }
        info!("the key in the keyring has changed again, or is rejected by the monitors");
    }
}

/// Returns whether the monitors reject the key although they have a quorum.
async fn is_rejected_by_quorum(monitors: &impl Monitors) -> bool {
    monitors.has_quorum().await
        && monitors.try_connect().await.is_err_and(|error| error.is_permission_denied())
}

/// The reason for a restart.
#[derive(PartialEq)]
enum NewKey {
    /// The keyring has a new key, which the monitors accept.
    Tested,
    /// The node has a newer file than this container. The daemon has already taken its turn to restart.
    OnNode,
}

/// Resolves when there is a key other than `first`. Raises a health check if the monitors keep rejecting the key.
async fn until_changed(
    keyring: &Keyring,
    first: &mut Vec<String>,
    turn: &RollingRestart,
    remedy: &str,
    monitors: &impl Monitors,
) -> NewKey {
    let health_checks = &turn.health_checks;
    let (mut tried, mut refused, mut was_unlinked) = (Instant::now(), None, false);
    let mut tick = tokio::time::interval(KEY.interval);
    tick.set_missed_tick_behavior(MissedTickBehavior::Delay);
    loop {
        tick.tick().await;
        let (now, is_unlinked) = (keyring.keys().await, keyring.is_unlinked().await);
        if first.is_empty() {
            first.clone_from(&now);
        }
        let is_unchanged = now == *first && is_unlinked == was_unlinked;
        if is_unchanged && refused.is_none() && tried.elapsed() < TRIAL_INTERVAL {
            continue;
        }
        (tried, was_unlinked) = (Instant::now(), is_unlinked);
        match monitors.try_connect().await {
            Ok(()) => {
                refused = None;
                health_checks.clear(Code::DaemonKey, &HealthSubject::Daemon);
                // A keyring without any key may be only partly written, so it does not count as a change.
                if !now.is_empty() && now != *first {
                    return NewKey::Tested;
                }
            }
            Err(error) => {
                let problem = keyring.problem(&error);
                if problem.is_none() && matches!(error, Error::Os { op: "rados_connect", .. }) {
                    // No monitor responded, so the key is neither confirmed nor rejected.
                    debug!(%error, "cannot test the key");
                    continue;
                }
                if is_unlinked && is_rejected_by_quorum(monitors).await && turn.acquire_if_redundant().await {
                    info!("the monitors reject the key, and the node has a newer keyring");
                    return NewKey::OnNode;
                }
                let since = *refused.get_or_insert(tried);
                if since.elapsed() < REFUSED_MAX {
                    debug!(%error, "the monitors reject the key");
                    continue;
                }
                let text = match problem {
                    Some(problem) => format!(
                        "{problem}, and the daemon's old key will stop working within hours; {} ({error})",
                        keyring.advice(&problem, is_unlinked, remedy)
                    ),
                    None => format!(
                        "the daemon cannot use a new key, because a new client cannot read its configuration; repair \
                         that file ({error})"
                    ),
                };
                if health_checks.raise(Code::DaemonKey, HealthSubject::Daemon, text.clone()) {
                    warn!("{text}");
                }
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;
    use std::fs::File;
    use std::os::fd::AsRawFd;
    use std::path::PathBuf;

    use lus_map::change::daemon;
    use lusd_ceph::Errno;
    use lusd_common::health::HealthChecks;

    use super::*;
    use crate::map::rolling_restart::tests::{register, store};

    /// A keyring file, and a fake monitor that accepts one key.
    struct Fixture {
        folder: tempfile::TempDir,
        monitors: Cell<&'static str>,
        has_quorum: Cell<bool>,
        /// The keyring as a container sees it: replacing the file does not affect it.
        mounted: Option<File>,
        health_checks: Arc<HealthChecks>,
    }

    impl Monitors for Fixture {
        async fn try_connect(&self) -> lusd_ceph::Result<()> {
            let text = std::fs::read_to_string(self.visible_file()).unwrap_or_default();
            if text.contains(self.monitors.get()) && self.has_quorum.get() {
                return Ok(());
            }
            let errno = if text.is_empty() { Errno::ENOENT } else { Errno::EACCES };
            Err(Error::Os { op: "rados_connect", object: "client.lus.a".into(), errno })
        }

        async fn has_quorum(&self) -> bool {
            self.has_quorum.get()
        }
    }

    impl Fixture {
        fn new() -> Self {
            let fixture = Self {
                folder: tempfile::tempdir().unwrap(),
                monitors: Cell::new("old"),
                has_quorum: Cell::new(true),
                mounted: None,
                health_checks: Arc::default(),
            };
            fixture.write("old");
            fixture
        }

        fn file(&self) -> PathBuf {
            self.folder.path().join("keyring")
        }

        fn write(&self, key: &str) {
            std::fs::write(self.file(), format!("[client.lus.a]\n\tkey = {key}\n")).unwrap();
        }

        fn in_container() -> Self {
            let fixture = Self::new();
            Self { mounted: Some(File::open(fixture.file()).unwrap()), ..fixture }
        }

        fn replace(&self, key: &str) {
            std::fs::remove_file(self.file()).unwrap();
            self.write(key);
        }

        fn visible_file(&self) -> PathBuf {
            let mounted = self.mounted.as_ref().map(|file| format!("/proc/self/fd/{}", file.as_raw_fd()));
            mounted.map_or_else(|| self.file(), PathBuf::from)
        }

        fn keyring(&self) -> Keyring {
            let paths = vec![self.folder.path().join("elsewhere"), self.visible_file()];
            Keyring { source: KeySource::Keyring(paths), name: "client.lus.a".into() }
        }

        async fn watch(&self) {
            self.watch_beside(&[]).await;
        }

        /// Watches the key of daemon `a`, in a map where the daemons `others` are up too.
        async fn watch_beside(&self, others: &[&str]) {
            let store = store().await;
            let me = register(&store, "a", 1).await;
            for (other, port) in others.iter().zip(2..) {
                register(&store, other, port).await;
            }
            let turn = RollingRestart { store, me, health_checks: self.health_checks.clone() };
            wait_for_restart_slot(&self.keyring(), &turn, "lus daemon auth a -o -", self).await;
        }

        /// Returns true if the keyring watch ends within `time`, which is its signal to restart the daemon.
        async fn ends_within(
            &self,
            watch: &mut std::pin::Pin<&mut impl Future<Output = ()>>,
            time: Duration,
        ) -> bool {
            tokio::time::timeout(time, watch).await.is_ok()
        }

        fn reported(&self) -> Option<String> {
            let report = self.health_checks.report();
            report.troubles.into_iter().find(|one| one.code == "LUS_DAEMON_KEY").map(|one| one.text)
        }
    }

    #[tokio::test(start_paused = true)]
    async fn daemon_restarts_with_no_health_warning_once_both_keyring_and_monitors_have_the_new_key() {
        for keyring_first in [true, false] {
            let fixture = Fixture::new();
            let mut watch = std::pin::pin!(fixture.watch());
            assert!(!fixture.ends_within(&mut watch, Duration::from_secs(3600)).await);
            if keyring_first {
                fixture.write("new")
            } else {
                fixture.monitors.set("new")
            }
            assert!(!fixture.ends_within(&mut watch, REFUSED_MAX - KEY.interval).await);
            assert_eq!(fixture.reported(), None);
            if keyring_first {
                fixture.monitors.set("new")
            } else {
                fixture.write("new")
            }
            assert!(fixture.ends_within(&mut watch, 2 * KEY.interval).await);
            assert_eq!(fixture.reported(), None);
        }
    }

    #[tokio::test(start_paused = true)]
    async fn daemon_restarts_when_the_symlink_of_its_keyfile_is_swapped() {
        let (fixture, store) = (Fixture::new(), store().await);
        let project = |key: &str| {
            let link = fixture.folder.path().join("link");
            std::fs::write(fixture.folder.path().join(key), key).unwrap();
            std::os::unix::fs::symlink(key, &link).unwrap();
            std::fs::rename(link, fixture.file()).unwrap();
        };
        project("old");
        let me = register(&store, "a", 1).await;
        let restart = RollingRestart { store, me, health_checks: fixture.health_checks.clone() };
        let keyfile = Keyring { source: KeySource::Keyfile(fixture.file()), ..fixture.keyring() };
        let mut watch = std::pin::pin!(wait_for_restart_slot(&keyfile, &restart, "", &fixture));
        assert!(!fixture.ends_within(&mut watch, 2 * KEY.interval).await);
        project("old");
        assert!(!fixture.ends_within(&mut watch, 2 * KEY.interval).await, "the key is the same");
        fixture.monitors.set("new");
        project("new");
        assert!(fixture.ends_within(&mut watch, 2 * KEY.interval).await);
    }

    #[tokio::test(start_paused = true)]
    async fn persistently_rejected_key_raises_a_health_check() {
        let fixture = Fixture::new();
        let mut watch = std::pin::pin!(fixture.watch());
        fixture.monitors.set("new");
        assert!(!fixture.ends_within(&mut watch, REFUSED_MAX + TRIAL_INTERVAL + 2 * KEY.interval).await);
        let text = fixture.reported().unwrap();
        assert!(text.contains("/keyring, ") && text.contains(": lus daemon auth a -o - ("), "{text}");
        // The monitor accepts the old key again, so the warning clears without a restart.
        fixture.monitors.set("old");
        assert!(!fixture.ends_within(&mut watch, 2 * KEY.interval).await);
        assert_eq!(fixture.reported(), None);
        // A missing keyring file raises the warning too, because the daemon could not authenticate at its next start.
        std::fs::remove_file(fixture.file()).unwrap();
        assert!(!fixture.ends_within(&mut watch, REFUSED_MAX + 2 * KEY.interval).await);
        assert!(fixture.reported().unwrap().contains("there is no keyring at /"));
        std::fs::create_dir(fixture.file()).unwrap();
        assert!(!fixture.ends_within(&mut watch, 2 * KEY.interval).await);
        assert!(fixture.reported().unwrap().contains("cannot read the keyring /"));
        std::fs::remove_dir(fixture.file()).unwrap();
        fixture.write("new");
        fixture.monitors.set("new");
        assert!(fixture.ends_within(&mut watch, 2 * KEY.interval).await);
        assert_eq!(fixture.reported(), None);
    }

    #[tokio::test(start_paused = true)]
    async fn restart_for_a_new_key_is_postponed_if_the_monitors_change_the_key_again() {
        let (fixture, store) = (Fixture::new(), store().await);
        let (a, b) = (register(&store, "a", 1).await, register(&store, "b", 2).await);
        let leave = |map: &lus_map::LusMap, origin: &_| daemon::leave(map, origin, (&b.id, b.up_from));
        store.update(leave).await.unwrap();
        let restart = RollingRestart {
            store: store.clone(),
            me: a.clone(),
            health_checks: fixture.health_checks.clone(),
        };
        let keyring = fixture.keyring();
        let mut watch =
            std::pin::pin!(wait_for_restart_slot(&keyring, &restart, "lus daemon auth a", &fixture));
        let leaving = async || store.latest().await.unwrap().daemon(&a.id).unwrap().leaving;
        assert!(!fixture.ends_within(&mut watch, KEY.interval).await);
        // The new key is valid, but daemon `a` must not restart yet, because daemon `b` is restarting.
        fixture.write("new");
        fixture.monitors.set("new");
        assert!(!fixture.ends_within(&mut watch, Duration::from_secs(60)).await);
        fixture.monitors.set("newer");
        let retire = |map: &lus_map::LusMap, origin: &_| daemon::retire(map, origin, (&b.id, b.up_from));
        store.update(retire).await.unwrap();
        assert!(!fixture.ends_within(&mut watch, REFUSED_MAX + 4 * KEY.interval).await);
        assert!(!leaving().await && fixture.reported().is_some(), "no restart with a rejected key");
        fixture.write("newer");
        assert!(fixture.ends_within(&mut watch, 3 * KEY.interval).await);
        assert!(leaving().await && fixture.reported().is_none());
    }

    #[tokio::test(start_paused = true)]
    async fn daemon_in_a_container_restarts_for_a_new_keyring_only_while_all_others_are_up() {
        let (fixture, store) = (Fixture::in_container(), store().await);
        let (a, b) = (register(&store, "a", 1).await, register(&store, "b", 2).await);
        register(&store, "c", 3).await;
        store.update(|map, origin| daemon::leave(map, origin, (&b.id, b.up_from))).await.unwrap();
        let restart =
            RollingRestart { store: store.clone(), me: a, health_checks: fixture.health_checks.clone() };
        let keyring = fixture.keyring();
        let mut watch = std::pin::pin!(wait_for_restart_slot(&keyring, &restart, "", &fixture));
        assert!(!fixture.ends_within(&mut watch, KEY.interval).await);
        fixture.monitors.set("new");
        fixture.replace("new");
        assert!(!fixture.ends_within(&mut watch, 6 * KEY.interval).await, "lus.b is restarting");
        store.update(|map, origin| daemon::retire(map, origin, (&b.id, b.up_from))).await.unwrap();
        assert!(!fixture.ends_within(&mut watch, 3 * KEY.deferral_max).await, "lus.b has not returned");
        assert!(fixture.reported().is_some());
        register(&store, "b", 4).await;
        assert!(fixture.ends_within(&mut watch, 6 * KEY.interval).await);
    }

    #[tokio::test(start_paused = true)]
    async fn only_daemon_warns_instead_of_restarting_for_a_keyring_that_it_cannot_test() {
        let fixture = Fixture::in_container();
        let mut watch = std::pin::pin!(fixture.watch());
        fixture.monitors.set("new");
        fixture.replace("old");
        assert!(!fixture.ends_within(&mut watch, 3 * KEY.deferral_max).await);
        assert!(fixture.reported().unwrap().contains("ceph orch daemon restart"));
    }

    #[tokio::test(start_paused = true)]
    async fn daemon_in_a_container_keeps_running_if_a_restart_would_not_give_it_a_new_key() {
        let long = 2 * TRIAL_INTERVAL + REFUSED_MAX;
        let fixture = Fixture::in_container();
        let mut watch = std::pin::pin!(fixture.watch_beside(&["b"]));
        fixture.monitors.set("new");
        assert!(!fixture.ends_within(&mut watch, long).await, "the node does not have the new key");
        fixture.monitors.set("old");
        fixture.replace("old");
        assert!(!fixture.ends_within(&mut watch, long).await, "only the caps in the file have changed");
        assert_eq!(fixture.reported(), None);
        fixture.has_quorum.set(false);
        assert!(!fixture.ends_within(&mut watch, long).await, "the monitors reject every key");
        assert!(fixture.reported().unwrap().contains("restart its container"));
    }
}
