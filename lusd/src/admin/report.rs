//! The daemon's part of `lus report`: the output of the admin commands that only read.
//!
//! Each line is a section: its name, a space, and JSON. The section `errors` is last, and says why others are missing.

use std::sync::Arc;

use nix::errno::Errno;
use serde_json::{Map, Value};

use super::Shared;
use super::command::{Command, CommandError, Filter};
use crate::metrics::perf::Show;

/// The sections besides `hosts`. Any client that can read the map can fetch them, so none may contain a secret.
const SECTIONS: [(&str, Command); 12] = [
    ("version", Command::Version),
    ("status", Command::Status),
    ("options", Command::ConfigShow),
    ("changed_options", Command::ConfigDiff),
    ("sessions", Command::Sessions),
    ("nvme", Command::NvmeControllers),
    ("lus", Command::Units),
    ("native_reads", Command::NativeStatus),
    ("ops_in_flight", Command::InFlight),
    ("historic_ops", Command::Slowest),
    ("historic_slow_ops", Command::Slow),
    ("counters", Command::Counters(Show::Values, Filter { logger: None, counter: None })),
];

/// Runs slow formatting outside the control runtime.
pub(super) async fn blocking<T: Send + 'static>(
    format: impl FnOnce() -> T + Send + 'static,
) -> Result<T, CommandError> {
    let formatted = tokio::task::spawn_blocking(format).await;
    formatted.map_err(|error| CommandError::new(Errno::ESHUTDOWN, error.to_string()))
}

impl Shared {
    /// Returns the history of all hosts as JSON text.
    pub(super) async fn host_history(&self) -> Result<String, CommandError> {
        let iscsi = self.serving()?.service.iscsi.clone();
        blocking(move || iscsi.host_history.to_json()).await
    }

    async fn section(&self, command: Command) -> Result<String, CommandError> {
        let json = self.execute(command).await?;
        blocking(move || json.to_string()).await
    }

    pub(super) async fn report(self: Arc<Self>) -> Vec<u8> {
        let (mut report, mut errors) = (String::new(), Map::new());
        let mut add = |name: &str, section: Result<String, CommandError>| match section {
            Ok(json) => report.extend([name, " ", &json, "\n"]),
            Err(error) => drop(errors.insert(name.to_owned(), error.text.into())),
        };
        for (name, command) in SECTIONS {
            add(name, self.section(command).await);
        }
        // The largest section is last, so that a truncated report has the others.
        add("hosts", self.host_history().await);
        report.extend(["errors ", &Value::from(errors).to_string(), "\n"]);
        report.into_bytes()
    }
}
