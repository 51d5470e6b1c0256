//! Loads options from the monitors' configuration database at startup, and reports non-default and unknown options.

use std::sync::Arc;
use std::time::Duration;

use anyhow::Context;
use lus_map::{Code, HealthSubject};
use lusd_ceph::{CALLBACK_THREADS, CALLBACK_THREADS_MIN, Cluster};
use lusd_common::health::HealthChecks;
use tracing::{info, warn};

use super::security_health::osd_options;
use crate::config::{Config, Environment};

/// Subject of the health check that is raised when the monitors' configuration cannot be read.
const CENTRAL: &str = "monitors";
/// The OSDs drop the watch of an image after this many seconds without a ping.
const WATCH_TIMEOUT: &str = "osd_client_watch_timeout";
/// The daemon pings those watches every 3 s.
const WATCH_TIMEOUT_MIN_S: u64 = 5;
/// Interval at which Ceph's options are read from the monitors.
const INTERVAL: Duration = Duration::from_secs(15);

/// Merges in the options from the monitors' configuration database. If the daemon lacks the caps to read it, the local
/// configuration is used alone.
pub(super) async fn with_central(
    config: Config,
    control: &Cluster,
    environment: &Environment,
    health_checks: &HealthChecks,
) -> anyhow::Result<Config> {
    let about = HealthSubject::Named(CENTRAL.to_owned());
    match control.mon_command(config_get(&config.name)).await {
        Ok((json, _)) => {
            health_checks.clear(Code::DaemonOption, &about);
            Ok(config.with_central(&json, environment.cores)?)
        }
        Err(error) if error.is_permission_denied() => {
            let text = "no permission to read the monitors' configuration (needs mon 'allow r'): lus_* options set there are ignored";
            if health_checks.raise(Code::DaemonOption, about, text) {
                warn!("{text}");
            }
            Ok(config)
        }
        Err(error) => Err(error).context("cannot read the monitors' configuration"),
    }
}

/// Reports options of Ceph that endanger the daemon, until the future is dropped. The watch timeout comes from the monitors'
/// options for all OSDs, or else from this node's ceph.conf.
pub(super) async fn monitor_ceph_options(control: Cluster, health_checks: Arc<HealthChecks>) {
    loop {
        let of_osds = osd_options(&control).await.unwrap_or_default();
        let central = of_osds[WATCH_TIMEOUT]["value"].as_str().map(str::to_owned);
        let value = central.or_else(|| control.conf_get(WATCH_TIMEOUT).ok());
        report_watch_timeout(value.and_then(|value| value.parse().ok()), &health_checks);
        if let Ok((json, _)) = control.mon_command(config_get(control.name())).await {
            report_callback_threads(&serde_json::from_slice(&json).unwrap_or_default(), &health_checks);
        }
        tokio::time::sleep(INTERVAL).await;
    }
}

fn config_get(name: &str) -> String {
    serde_json::json!({ "prefix": "config get", "who": name, "format": "json" }).to_string()
}

/// librados aborts if this option disappears from `own`, the monitors' options for this daemon.
fn report_callback_threads(own: &serde_json::Value, health_checks: &HealthChecks) {
    let about = HealthSubject::Named(CALLBACK_THREADS.to_owned());
    if let Some(section @ ("global" | "client")) = own[CALLBACK_THREADS]["section"].as_str() {
        let text = format!(
            "removing {CALLBACK_THREADS} for {section} would abort this daemon; once no daemon runs 1.0.0-rc.1, run: \
             ceph config set client.lus {CALLBACK_THREADS} {CALLBACK_THREADS_MIN}"
        );
        health_checks.raise(Code::DaemonOption, about, text);
    } else {
        health_checks.clear(Code::DaemonOption, &about);
    }
}

fn report_watch_timeout(seconds: Option<u64>, health_checks: &HealthChecks) {
    let about = HealthSubject::Named(WATCH_TIMEOUT.to_owned());
    if let Some(seconds) = seconds.filter(|seconds| *seconds < WATCH_TIMEOUT_MIN_S) {
        let text = format!(
            "{WATCH_TIMEOUT} is {seconds}, so the watches of images expire; set it to {WATCH_TIMEOUT_MIN_S} or more"
        );
        health_checks.raise(Code::DaemonOption, about, text);
    } else {
        health_checks.clear(Code::DaemonOption, &about);
    }
}

/// Logs the options that differ from their defaults, and reports unknown options.
pub(super) fn report(config: &Config, health_checks: &HealthChecks) {
    let unknown: Vec<String> = config.unknown().iter().map(ToString::to_string).collect();
    for name in &unknown {
        warn!(option = %name, "unknown option");
    }
    report_unknown(&unknown, health_checks);
    for (option, value, from) in config.differences() {
        info!(option, value, %from, "configured");
    }
}

/// Raises a health check for each unknown option, and clears those left over from an earlier startup attempt.
fn report_unknown(names: &[String], health_checks: &HealthChecks) {
    let is_there = |about: &HealthSubject| matches!(about, HealthSubject::Named(name) if name == CENTRAL || names.contains(name));
    health_checks.clear_except(Code::DaemonOption, is_there);
    for name in names {
        health_checks.raise(
            Code::DaemonOption,
            HealthSubject::Named(name.clone()),
            format!("there is no option {name}"),
        );
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn watch_timeout_is_reported_while_it_is_below_five_seconds() {
        let health_checks = HealthChecks::default();
        for (seconds, reported) in [(Some(4), 1), (Some(5), 0), (Some(0), 1), (None, 0)] {
            report_watch_timeout(seconds, &health_checks);
            assert_eq!(health_checks.report().troubles.len(), reported, "{seconds:?}");
        }
    }

    #[test]
    fn correcting_an_unknown_option_clears_its_health_check() {
        let health_checks = HealthChecks::default();
        health_checks.raise(Code::DaemonOption, HealthSubject::Named(CENTRAL.to_owned()), "not seen");
        let reported = || health_checks.report().troubles.into_iter().map(|one| one.text).collect::<Vec<_>>();
        report_unknown(&["lus_dran_timeout".to_owned()], &health_checks);
        assert_eq!(reported(), ["there is no option lus_dran_timeout", "not seen"]);
        report_unknown(&[], &health_checks);
        assert_eq!(reported(), ["not seen"]);
    }
}
