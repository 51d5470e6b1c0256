//! Installs the manager module into cephadm's managers, as `custom_configs` of their specification.

use std::collections::BTreeSet;

use lusd_ceph::Errno;
use serde_json::{Value, json};

use super::cephadm::{Cephadm, items};
use super::plan::Journal;
use super::store::Store;
use super::wait::Wait;
use crate::cli::error::{Failure, Result};
use crate::cli::output::print_stderr;

const MODULE: &str = "lus";
const DIR: &str = "/usr/share/ceph/mgr/lus/";

macro_rules! files {
    ($($name:literal),*) => {
        &[$(($name, include_str!(concat!("../../../../mgr/lus/", $name)))),*]
    };
}

/// The module's files, by name.
const FILES: &[(&str, &str)] =
    files!("__init__.py", "checks.py", "codes.json", "module.py", "reports.py", "status.py");

/// The managers' specification with `files` as the module. Other custom files stay.
fn with_files(spec: &Value, files: &[(&str, &str)]) -> Value {
    let others = items(&spec["custom_configs"]).filter(|file| !is_ours(file)).cloned();
    let ours =
        files.iter().map(|(name, content)| json!({"mount_path": format!("{DIR}{name}"), "content": content}));
    let mut next = spec.clone();
    next["custom_configs"] = others.chain(ours).collect();
    next
}

fn is_ours(file: &Value) -> bool {
    file["mount_path"].as_str().is_some_and(|path| path.starts_with(DIR))
}

/// The gid of each manager in the manager map, by name. The active manager comes last.
fn managers(map: &Value) -> Vec<(&str, &Value)> {
    let standbys = items(&map["standbys"]).map(|standby| (&standby["name"], &standby["gid"]));
    let all = standbys.chain([(&map["active_name"], &map["active_gid"])]);
    all.filter_map(|(name, gid)| Some((name.as_str().filter(|name| !name.is_empty())?, gid))).collect()
}

async fn manager_map(cephadm: &Cephadm<'_>) -> Result<Value> {
    cephadm.query(json!({"prefix": "mgr dump"})).await
}

async fn specification(cephadm: &Cephadm<'_>) -> Result<Value> {
    let spec = cephadm.managed_specification("mgr").await?;
    spec.ok_or_else(|| {
        Failure::not_found("cephadm has no service mgr; create it with: ceph orch apply mgr 2")
    })
}

/// Whether [`install`] has anything to do.
///
/// # Errors
/// EBUSY if the managers cannot be redeployed.
pub(super) async fn is_needed(cephadm: &Cephadm<'_>, journal: &Journal) -> Result<bool> {
    let (spec, map) = (specification(cephadm).await?, manager_map(cephadm).await?);
    let is_outdated = with_files(&spec, FILES) != spec;
    if is_outdated && managers(&map).len() < 2 {
        let why =
            "--mgr-module redeploys the managers, which needs a standby; add one with: ceph orch apply mgr 2";
        return Err(Failure::new(Errno::EBUSY, why));
    }
    if is_outdated {
        let daemons = cephadm.query(json!({"prefix": "orch ps", "daemon_type": "mgr"})).await?;
        let hosts =
            items(&daemons).filter_map(|daemon| daemon["hostname"].as_str()).map(str::to_owned).collect();
        if let Some((_, failure)) = cephadm.check_hosts(&[], &hosts).await?.pop_first() {
            return Err(failure);
        }
    }
    let is_enabled = items(&map["modules"]).any(|module| module == MODULE);
    Ok(is_outdated || !is_enabled || !journal.stale_managers.is_empty())
}

/// Redeploys the managers with the module, one at a time and each as a standby, and enables the module.
pub(super) async fn install(cephadm: &Cephadm<'_>, store: &Store, journal: &mut Journal) -> Result<()> {
    let daemons = cephadm.query(json!({"prefix": "orch ps", "daemon_type": "mgr"})).await?;
    let mut deployed: Vec<(&str, &str)> = items(&daemons)
        .filter_map(|daemon| daemon["daemon_id"].as_str().zip(daemon["hostname"].as_str()))
        .collect();
    let spec = specification(cephadm).await?;
    let wanted = with_files(&spec, FILES);
    if wanted != spec {
        journal.stale_managers = deployed.iter().map(|(name, _)| (*name).to_owned()).collect();
        store.save(journal).await?;
        cephadm.apply(&wanted).await?;
    }
    let map = manager_map(cephadm).await?;
    deployed.retain(|(name, _)| journal.stale_managers.contains(*name));
    deployed.sort_by_key(|(name, _)| map["active_name"] == *name);
    for (name, host) in deployed {
        store.save(journal).await?;
        print_stderr(format_args!("mgr.{name}: redeploying with the module {MODULE}"));
        redeploy(cephadm, name, host).await?;
        journal.stale_managers.remove(name);
    }
    journal.stale_managers = BTreeSet::new();
    store.save(journal).await?;
    cephadm.execute(json!({"prefix": "mgr module enable", "module": MODULE})).await
}

async fn redeploy(cephadm: &Cephadm<'_>, name: &str, host: &str) -> Result<()> {
    let mut wait = Wait::new(cephadm.timeout);
    loop {
        let map = manager_map(cephadm).await?;
        if map["active_name"] != name && map["available"] == true {
            break;
        }
        if map["active_name"] == name && managers(&map).len() > 1 {
            cephadm.execute(json!({"prefix": "mgr fail", "who": name})).await?;
        }
        cephadm.pause(&mut wait, "another manager to become active").await?;
    }
    let (daemon, before) = (format!("mgr.{name}"), manager_map(cephadm).await?);
    cephadm.execute(json!({"prefix": "orch daemon redeploy", "name": daemon})).await?;
    let mut wait = Wait::new(cephadm.timeout);
    loop {
        cephadm.pause(&mut wait, &format!("{daemon} to return")).await?;
        if cephadm.host_record(host).await?["scheduled_daemon_actions"].get(&daemon).is_some() {
            continue;
        }
        let map = manager_map(cephadm).await?;
        let is_new = managers(&map).iter().any(|found| found.0 == name && !managers(&before).contains(found));
        let entry = items(&map["standbys"]).find(|standby| standby["name"] == name).unwrap_or(&map);
        if is_new && items(&entry["available_modules"]).any(|module| module["name"] == MODULE) {
            return Ok(());
        }
    }
}

/// Disables a module that [`install`] has installed. Its files go when each manager is next redeployed.
pub(super) async fn uninstall(cephadm: &Cephadm<'_>) -> Result<()> {
    let spec = cephadm.specification("mgr").await?;
    let Some(spec) = spec.filter(|spec| items(&spec["custom_configs"]).any(is_ours)) else { return Ok(()) };
    print_stderr(format_args!("disabling the manager module {MODULE}"));
    cephadm.execute(json!({"prefix": "mgr module disable", "module": MODULE})).await?;
    cephadm.apply(&with_files(&spec, &[])).await
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_file_of_the_ceph_manager_module_is_embedded_in_the_lus_binary() {
        let entries = std::fs::read_dir(concat!(env!("CARGO_MANIFEST_DIR"), "/../mgr/lus")).unwrap();
        let files = entries.map(|entry| entry.unwrap()).filter(|entry| entry.path().is_file());
        let names: BTreeSet<String> = files.map(|entry| entry.file_name().into_string().unwrap()).collect();
        assert_eq!(names, FILES.iter().map(|(name, _)| (*name).to_owned()).collect::<BTreeSet<_>>());
    }

    #[test]
    fn adding_and_removing_the_manager_module_keeps_other_custom_configs_in_the_service_spec() {
        let spec = json!({"custom_configs": [{"mount_path": "/etc/ca.pem", "content": "x"}]});
        let installed = with_files(&spec, FILES);
        assert_eq!(with_files(&installed, FILES), installed);
        assert_eq!(with_files(&installed, &[]), spec);
    }
}
