//! Divides the open-file limit, and warns before the daemon reaches a limit that the map does not show.

use std::sync::Arc;
use std::time::Duration;

use lus_map::health::limits::describe_if_near;
use lus_map::{Code, HealthSubject};
use lusd_common::health::HealthChecks;
use lusd_tasks::service::TaskService;
use tracing::warn;

use crate::data_path::Limits;

/// How often sessions and connections are counted.
const INTERVAL: Duration = Duration::from_secs(5);

/// The file descriptors that an idle daemon has, with a second set of RADOS clients.
const OWN_FILES: usize = 128;

/// Returns how many of `open_files` descriptors native reads may use: a quarter, so that they cannot lock hosts out.
pub(super) fn native_sockets_max(open_files: usize) -> usize {
    open_files / 4
}

/// Keeps the hosts' connections below half of `open_files`, and reports if that lowers an option. librados, forwarding and
/// the daemon's own recovery need the descriptors that hosts and native reads leave.
pub(super) fn fit_to_open_files(limits: &mut Limits, open_files: usize, health_checks: &HealthChecks) {
    let (wanted, max) =
        (limits.iscsi.connections, (open_files.saturating_sub(OWN_FILES) / 2).max(open_files / 8));
    if wanted <= max {
        return;
    }
    // As with the defaults, an eighth stays free for logins and discovery.
    let sessions = limits.iscsi.sessions.min(max - max / 8);
    (limits.iscsi.connections, limits.iscsi.sessions) = (max, sessions);
    (limits.nvme.connections, limits.nvme.sessions) = (max, sessions);
    let text = format!(
        "the limit of {open_files} open files allows only {max} connections and {sessions} sessions; raise it to {}, or set \
         lus_connections_max to {max}",
        2 * wanted + OWN_FILES
    );
    warn!("{text}");
    health_checks.raise(Code::DaemonOption, HealthSubject::Named("lus_connections_max".to_owned()), text);
}

/// Raises or clears the health check for one limit.
pub(super) fn report(health_checks: &HealthChecks, what: &str, used: usize, limit: usize) {
    let about = HealthSubject::Named(what.to_owned());
    match describe_if_near(what, used, limit) {
        Some(usage) => health_checks.raise(Code::LimitNear, about, format!("the daemon has {usage}")),
        None => health_checks.clear(Code::LimitNear, &about),
    };
}

/// Compares the sessions and connections with their limits until the future is dropped.
pub(super) async fn monitor(tasks: Arc<TaskService>, sessions_max: usize, connections_max: usize) {
    let (health_checks, sessions) = (&tasks.block.health_checks, &tasks.sessions);
    loop {
        tokio::time::sleep(INTERVAL).await;
        report(health_checks, "sessions (lus_sessions_max)", sessions.count(), sessions_max);
        report(health_checks, "connections (lus_connections_max)", sessions.connections(), connections_max);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn connections_leave_half_of_the_open_files_and_the_advised_limit_suffices() {
        let fit = |open_files| {
            let mut limits =
                Limits::default().with(|it| (it.iscsi.connections, it.iscsi.sessions) = (4096, 3584));
            let health_checks = HealthChecks::default();
            fit_to_open_files(&mut limits, open_files, &health_checks);
            let advice =
                health_checks.report().troubles.pop().map(|it| it.text.contains("raise it to 8320,"));
            (limits.iscsi.connections, limits.iscsi.sessions, advice)
        };
        assert_eq!([fit(100), fit(1024)], [(12, 11, Some(true)), (448, 392, Some(true))]);
        assert_eq!([fit(8319), fit(8320)], [(4095, 3584, Some(true)), (4096, 3584, None)]);
    }
}
