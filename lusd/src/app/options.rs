//! Loads options from the monitors' configuration database at startup, and reports non-default and unknown options.

use anyhow::Context;
use lus_map::{Code, HealthSubject};
use lusd_ceph::Cluster;
use lusd_common::health::HealthChecks;
use tracing::{info, warn};

use crate::config::{Config, Environment};

/// Subject of the health check that is raised when the monitors' configuration cannot be read.
const CENTRAL: &str = "monitors";

/// Merges in the options from the monitors' configuration database. If the daemon lacks the caps to read it, the local
/// configuration is used alone.
pub(super) async fn with_central(
    config: Config,
    control: &Cluster,
    environment: &Environment,
    health_checks: &HealthChecks,
) -> anyhow::Result<Config> {
    let command = serde_json::json!({ "prefix": "config get", "who": config.name, "format": "json" });
    let about = HealthSubject::Named(CENTRAL.to_owned());
    match control.mon_command(command.to_string()).await {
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
