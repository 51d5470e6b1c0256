//! Commands to cephadm, sent through the monitors.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use lus_map::command;
use lusd_ceph::{Cluster, Errno, Error};
use serde::Deserialize;
use serde_json::{Value, json};

use super::plan::{Daemon, State};
use super::service::{self, CEPH_UID, Container, SERVICE};
use super::wait::Wait;
use crate::cli::error::{Failure, Result};
use crate::cli::output::print_stderr;

/// The first release whose cephadm has init containers.
const INIT_CONTAINERS_SINCE: u32 = 19;
/// How long cephadm is left alone before its table of keyrings is changed. See [`Cephadm::change_keyrings`].
const KEYRING_PAUSE: Duration = Duration::from_secs(3);

/// A client of cephadm.
pub(super) struct Cephadm<'a> {
    pub(super) cluster: &'a Cluster,
    /// The limit for each wait.
    pub(super) timeout: Duration,
}

/// The elements of a JSON array. Anything else has none.
pub(super) fn items(list: &Value) -> impl Iterator<Item = &Value> {
    list.as_array().into_iter().flatten()
}

fn text(value: &Value) -> Option<String> {
    value.as_str().map(str::to_owned)
}

impl Cephadm<'_> {
    /// Sends a command, and returns its output and status text. Repeats it while a manager is starting.
    async fn send(&self, command: &Value, input: &str) -> Result<(Vec<u8>, String)> {
        let prefix = command["prefix"].as_str().unwrap_or_default();
        let mut wait = Wait::new(self.timeout);
        loop {
            let sent = self.cluster.mon_command_with_input(command.to_string(), input.into());
            let what = format!("an answer to '{prefix}'; if this lasts, check the manager with: ceph -s");
            match Wait::new(self.timeout).during(sent, &what, |line| print_stderr(line)).await? {
                Err(Error::MonCommand { status, errno, .. }) => {
                    let is_starting = matches!(errno, Errno::EAGAIN | Errno::ENOTSUP | Errno::ETIMEDOUT)
                        || status.contains("Module not found");
                    if !is_starting {
                        return Err(Failure::new(errno, format!("'{prefix}' failed: {}", status.trim())));
                    }
                    wait.pause(&format!("the manager: {}", status.trim()), |line| print_stderr(line)).await?;
                }
                answer => return Ok(answer?),
            }
        }
    }

    /// Runs a command for its effect.
    pub(super) async fn execute(&self, command: Value) -> Result<()> {
        self.send(&command, "").await.map(drop)
    }

    /// Runs a command for its JSON output.
    pub(super) async fn query(&self, mut command: Value) -> Result<Value> {
        command["format"] = json!("json");
        let (output, _) = self.send(&command, "").await?;
        // cephadm answers "No services reported" in any format.
        if output.starts_with(b"No ") {
            return Ok(Value::Null);
        }
        serde_json::from_slice(&output).map_err(|error| {
            Failure::new(Errno::EIO, format!("the answer to {}: {error}", command["prefix"]))
        })
    }

    /// Sleeps until the next poll, and fails if cephadm has crashed.
    pub(super) async fn pause(&self, wait: &mut Wait, what: &str) -> Result<()> {
        self.require_alive().await?;
        wait.pause(what, |line| print_stderr(line)).await
    }

    async fn require_alive(&self) -> Result<()> {
        let health = self.query(json!({"prefix": "health", "detail": "detail"})).await?;
        let errors = items(&health["checks"]["MGR_MODULE_ERROR"]["detail"]);
        let crash =
            errors.filter_map(|error| text(&error["message"])).find(|error| error.contains("'cephadm'"));
        crash.map_or(Ok(()), |error| {
            Err(Failure::new(Errno::EIO, format!("{error}; repeat this command after: ceph mgr fail")))
        })
    }

    /// Fails unless cephadm manages the cluster and would act on requests.
    pub(super) async fn require_ready(&self) -> Result<()> {
        let managers = self.query(json!({"prefix": "mgr dump"})).await?;
        if !items(&managers["modules"]).any(|module| module == "cephadm") {
            return Err(Failure::not_found(
                "cephadm does not manage this cluster; install the packages of LUS instead",
            ));
        }
        self.require_alive().await?;
        let status = self.query(json!({"prefix": "orch status"})).await?;
        if status["backend"] != "cephadm" || status["available"] != true {
            return Err(Failure::new(Errno::EIO, "cephadm is not available; see: ceph orch status"));
        }
        match status["paused"] == true {
            true => Err(Failure::new(Errno::EBUSY, "cephadm is paused; resume it with: ceph orch resume")),
            false => Ok(()),
        }
    }

    /// Fails unless cephadm can deploy to all of `wanted`. Returns those of `leaving` that it knows but cannot reach.
    pub(super) async fn check_hosts(
        &self,
        wanted: &[String],
        leaving: &BTreeSet<String>,
    ) -> Result<BTreeMap<String, Failure>> {
        let mut unreachable = BTreeMap::new();
        let known = self.query(json!({"prefix": "orch host ls"})).await?;
        for host in wanted.iter().chain(leaving) {
            let is_wanted = wanted.contains(host);
            let Some(entry) = items(&known).find(|entry| entry["hostname"] == **host) else {
                match is_wanted {
                    true => {
                        return Err(Failure::not_found(format!(
                            "cephadm has no host '{host}'; see: ceph orch host ls"
                        )));
                    }
                    false => continue,
                }
            };
            let barring = items(&entry["labels"])
                .find(|label| *label == "_no_schedule" || *label == "_no_conf_keyring");
            if let Some(label) = barring.filter(|_| is_wanted) {
                return Err(Failure::invalid(format!(
                    "cephadm cannot deploy to host {host}, which has the label {label}"
                )));
            }
            if let Some(failure) = self.outage(host, entry).await? {
                if is_wanted {
                    return Err(failure);
                }
                unreachable.insert(host.clone(), failure);
            }
        }
        Ok(unreachable)
    }

    /// The error for a host that is in maintenance or offline. `entry` is its row in `orch host ls`.
    async fn outage(&self, host: &str, entry: &Value) -> Result<Option<Failure>> {
        if entry["status"].as_str().is_some_and(|status| status.eq_ignore_ascii_case("maintenance")) {
            let exit = command!("ceph orch host maintenance exit {}", host);
            return Ok(Some(Failure::new(
                Errno::EBUSY,
                format!("host {host} is in maintenance; end that with: {exit}"),
            )));
        }
        // The first attempt may only discover that cephadm's SSH connection dates from before a reboot.
        if self.probe(host).await?.is_none() {
            return Ok(None);
        }
        let check = command!("ceph cephadm check-host {}", host);
        let offline = |why: String| {
            Failure::new(Errno::EIO, format!("host {host} is offline or unusable: {why}; see: {check}"))
        };
        Ok(self.probe(host).await?.map(offline))
    }

    /// Why cephadm cannot use a host now. Its listing may take 10 minutes to show that.
    async fn probe(&self, host: &str) -> Result<Option<String>> {
        // This command fails with a positive code, which librados takes for success.
        let (output, status) = self.send(&json!({"prefix": "cephadm check-host", "host": host}), "").await?;
        Ok(output.is_empty().then(|| last_line(&status).to_owned()))
    }

    /// The image for init containers, or `None` if cephadm is too old for them.
    pub(super) async fn init_image(&self) -> Result<Option<String>> {
        let versions = self.query(json!({"prefix": "mgr versions"})).await?;
        let major =
            |version: &String| version.strip_prefix("ceph version ")?.split('.').next()?.parse::<u32>().ok();
        let oldest = versions.as_object().and_then(|versions| versions.keys().filter_map(major).min());
        if oldest.is_some_and(|major| major < INIT_CONTAINERS_SINCE) {
            return Ok(None);
        }
        let (image, _) =
            self.send(&json!({"prefix": "config get", "who": "mon", "key": "container_image"}), "").await?;
        Ok(Some(String::from_utf8_lossy(&image).trim().to_owned()))
    }

    /// A service's specification, as it can be applied again.
    pub(super) async fn specification(&self, name: &str) -> Result<Option<Value>> {
        let found = self.query(json!({"prefix": "orch ls", "service_name": name, "export": true})).await?;
        Ok(found.get(0).filter(|spec| spec.is_object()).cloned())
    }

    /// Like [`specification`](Self::specification), but fails if cephadm would ignore requests for the service.
    pub(super) async fn managed_specification(&self, name: &str) -> Result<Option<Value>> {
        let spec = self.specification(name).await?;
        if spec.as_ref().is_some_and(|spec| spec["unmanaged"] == true) {
            let manage = command!("ceph orch set-managed {}", name);
            return Err(Failure::new(
                Errno::EBUSY,
                format!("service {name} is unmanaged; change that with: {manage}"),
            ));
        }
        Ok(spec)
    }

    /// Waits while the service is being removed. cephadm would discard a specification that arrives meanwhile.
    pub(super) async fn await_purge(&self) -> Result<()> {
        let mut wait = Wait::new(self.timeout);
        while self.stored(&format!("spec.{SERVICE}")).await?.get("deleted").is_some() {
            self.pause(&mut wait, "cephadm to finish removing the service").await?;
        }
        Ok(())
    }

    /// Stores a specification. cephadm acts on it later.
    pub(super) async fn apply(&self, spec: &Value) -> Result<()> {
        self.send(&json!({"prefix": "orch apply"}), &spec.to_string()).await.map(drop)
    }

    /// cephadm's stored record of a host, or null if it has none. No command shows the scheduled actions, the
    /// times of deployments, and the delivered files.
    pub(super) async fn host_record(&self, host: &str) -> Result<Value> {
        self.stored(&format!("host.{host}")).await
    }

    async fn stored(&self, key: &str) -> Result<Value> {
        match self.query(json!({"prefix": "config-key get", "key": format!("mgr/cephadm/{key}")})).await {
            Err(failure) if failure.errno == Errno::ENOENT => Ok(Value::Null),
            record => record,
        }
    }

    /// cephadm's part of the state.
    pub(super) async fn state(&self) -> Result<State> {
        let services = self.query(json!({"prefix": "orch ls", "service_name": SERVICE})).await?;
        let listed = &services[0];
        let container = listed.get("spec").map(Container::deserialize).transpose();
        let errors =
            items(&listed["events"]).filter_map(Value::as_str).filter(|event| event.contains("[ERROR]"));
        let mut state = State {
            container: container.map_err(|error| Failure::invalid(format!("service {SERVICE}: {error}")))?,
            errors: errors.map(abridged).collect(),
            ..State::default()
        };
        // The placement keeps a host that was removed from the cluster.
        let known = self.query(json!({"prefix": "orch host ls"})).await?;
        let placed = items(&listed["placement"]["hosts"])
            .filter(|host| items(&known).any(|entry| entry["hostname"] == **host));
        state.placement = placed.filter_map(text).collect();
        let daemons = self.query(json!({"prefix": "orch ps", "service_name": SERVICE})).await?;
        for entry in items(&daemons) {
            let host = text(&entry["hostname"]).unwrap_or_default();
            let name = format!("{SERVICE}.{}", service::id(&host)?);
            let record = self.host_record(&host).await?;
            let deployed = text(&record["daemon_config_deps"][&name]["last_config"]);
            // The entry may still describe the previous container. Both times are the manager's, in ISO 8601.
            let is_fresh = text(&entry["last_refresh"]) > deployed;
            let daemon = Daemon {
                image: text(&entry["container_image_name"]).filter(|_| is_fresh),
                deployed,
                is_scheduled: record["scheduled_daemon_actions"].get(&name).is_some(),
                // -1 is "error", and 0 is "stopped".
                has_failed: is_fresh && matches!(entry["status"].as_i64(), Some(-1 | 0)),
                ..Daemon::default()
            };
            state.daemons.insert(host, daemon);
        }
        Ok(state)
    }

    /// Has cephadm examine the daemons of a host, and waits until it has. Ignores a host that cephadm does not know.
    pub(super) async fn refresh(&self, host: &str) -> Result<()> {
        let before = self.host_record(host).await?;
        if before.is_null() {
            return Ok(());
        }
        self.execute(json!({"prefix": "orch ps", "hostname": host, "refresh": true})).await?;
        let mut wait = Wait::new(self.timeout);
        loop {
            self.pause(&mut wait, &format!("cephadm to examine {host}")).await?;
            let record = self.host_record(host).await?;
            if record.get("last_daemon_update").is_some_and(|time| *time != before["last_daemon_update"]) {
                return Ok(());
            }
        }
    }

    /// Delivers the keyring of a host's daemon to that host, with ceph.conf, or takes it away.
    pub(super) async fn set_keyring(&self, host: &str, is_wanted: bool) -> Result<()> {
        let entity = format!("client.lus.{}", service::id(host)?);
        let table = self.query(json!({"prefix": "orch client-keyring ls"})).await?;
        let entry = items(&table).find(|entry| entry["entity"] == entity);
        let is_right = |entry: &Value| {
            entry["placement"] == json!({"hosts": [host]})
                && entry["uid"] == CEPH_UID
                && entry["include_ceph_conf"] != false
        };
        if is_wanted && !entry.is_some_and(is_right) {
            print_stderr(format_args!("{host}: delivering the keyring of {entity}"));
            let owner = format!("{CEPH_UID}:{CEPH_UID}");
            self.change_keyrings(json!({"prefix": "orch client-keyring set", "entity": entity, "placement": host, "owner": owner})).await?;
        } else if !is_wanted && entry.is_some() {
            print_stderr(format_args!("{host}: removing the keyring of {entity}"));
            self.change_keyrings(json!({"prefix": "orch client-keyring rm", "entity": entity})).await?;
        } else if self.has_keyring(host).await? != is_wanted {
            // Wake cephadm, which does not notice that a missing user has been created.
            self.refresh(host).await?;
        }
        let mut wait = Wait::new(self.timeout);
        while self.has_keyring(host).await? != is_wanted {
            self.pause(&mut wait, &format!("cephadm to update the keyrings on {host}")).await?;
        }
        Ok(())
    }

    /// Whether cephadm has delivered the keyring of a host's daemon.
    pub(super) async fn has_keyring(&self, host: &str) -> Result<bool> {
        let entity = format!("client.lus.{}", service::id(host)?);
        let record = self.host_record(host).await?;
        Ok(record["last_client_files"].get(format!("/etc/ceph/ceph.{entity}.keyring")).is_some())
    }

    /// cephadm's main loop reads the table of keyrings without a lock, right after examining the hosts, and crashes
    /// if the table changes meanwhile. Each request wakes that loop. So the caller waits for the effect of each change,
    /// and this pause lets a further pass get beyond the table.
    async fn change_keyrings(&self, command: Value) -> Result<()> {
        tokio::time::sleep(KEYRING_PAUSE).await;
        self.execute(command).await
    }
}

fn last_line(text: &str) -> &str {
    text.trim().lines().next_back().unwrap_or_default()
}

/// Shortens an event that quotes cephadm's whole output, as a Python list, to the error at its end.
fn abridged(event: &str) -> String {
    let Some((summary, output)) = event.split_once(", stderr: ") else { return event.to_owned() };
    let output = output.trim_end_matches(['"', '\'', ']']).replace("\\n", "\n").replace("\\'", "'");
    format!("{summary}: {}\"", last_line(&output))
}
