//! Warns before the daemon reaches a limit that the map does not show.

use std::sync::Arc;
use std::time::Duration;

use lus_map::health::limits::describe_if_near;
use lus_map::{Code, HealthSubject};
use lusd_common::health::HealthChecks;
use lusd_tasks::service::TaskService;

/// How often sessions and connections are counted.
const INTERVAL: Duration = Duration::from_secs(5);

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
