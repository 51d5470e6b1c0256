//! Tests that the objects and backups stored by released versions (`qa/released`) still decode completely.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use lus_map::backup::Backup;
use lus_map::record::record_object;
use lus_map::secrets::{SECRETS_NAMESPACE, Secrets};
use lus_map::{Epoch, HostKey, Iqn, LusMap};
use lus_map_store::memory::Memory;
use lus_map_store::{LoginStore, MapStore, RecordStore, SecretStore};
use serde_json::Value;

use crate::export;

/// The stored state of one release.
struct Release {
    folder: PathBuf,
    /// The output of `lus dump -f json` at that release.
    dump: Value,
    /// The objects in the map's pool. Those in the pool's namespace for secrets are in `secrets`.
    pool: Memory,
    secrets: Memory,
}

fn json(path: &Path) -> Value {
    serde_json::from_slice(&std::fs::read(path).unwrap()).unwrap()
}

impl Release {
    fn all() -> Vec<Self> {
        let root = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../qa/released");
        let paths = std::fs::read_dir(root).unwrap().map(|entry| entry.unwrap().path());
        let all: Vec<_> = paths.filter(|path| path.is_dir()).map(Self::read).collect();
        assert!(all.len() >= 9, "a release is missing");
        all
    }

    fn read(folder: PathBuf) -> Self {
        let (pool, secrets) = (Memory::default(), Memory::default());
        for ((namespace, name), object) in export::read(&folder.join("lus-pool.export.xz")) {
            let memory = if namespace == SECRETS_NAMESPACE { &secrets } else { &pool };
            memory.edit(&name, |empty| *empty = object);
        }
        Self { dump: json(&folder.join("dump.json")), folder, pool, secrets }
    }

    fn store(&self) -> MapStore {
        MapStore::with_objects(
            Arc::new(self.pool.clone()),
            "client.test",
            self.dump["fsid"].as_str().unwrap(),
        )
    }

    /// Asserts that `map` contains every value that `lus dump` printed at this release.
    #[track_caller]
    fn assert_is_dumped(&self, map: &LusMap) {
        assert_contains(&serde_json::to_value(map).unwrap(), &self.dump, &self.folder.display().to_string());
    }

    fn target(&self, suffix: &str) -> Iqn {
        let mut names =
            self.dump["targets"].as_array().unwrap().iter().map(|target| target["iqn"].as_str().unwrap());
        names.find(|name| name.ends_with(suffix)).unwrap().parse().unwrap()
    }

    #[track_caller]
    fn assert_has_host_secret(&self, secrets: &Secrets) {
        let host = "iqn.1993-08.org.debian:01:abc".parse().unwrap();
        let chap = secrets.at_login(Some(&self.target(":gold")), Some(&host)).expect("the host's secret");
        assert_eq!(chap.initiator.secret().expose(), b"goldensecret12345");
        let contents = json(&self.folder.join("contents.json"));
        if let Some(nvme) = contents.get("nvme") {
            let name = |field: &str| nvme[field].as_str().unwrap().parse::<Iqn>().unwrap();
            let keys = secrets.at_login(Some(&name("subsystem")), Some(&name("host"))).expect("the NVMe key");
            assert_eq!(keys.initiator.secret().expose(), nvme["key"].as_str().unwrap().as_bytes());
            if let Some(tls) = contents.get("tls") {
                let initiator = tls["host"].as_str().unwrap().parse().unwrap();
                let [key] = secrets.tls_keys(&HostKey { target: name("subsystem"), initiator }) else {
                    panic!("the TLS host must have one key");
                };
                assert_eq!(key.expose(), tls["key"].as_str().unwrap());
            }
        }
    }
}

/// Asserts that `now` has every value of `before`. Objects may have gained fields.
#[track_caller]
fn assert_contains(now: &Value, before: &Value, path: &str) {
    match (now, before) {
        (Value::Object(now), Value::Object(before)) => {
            for (key, before) in before {
                let now = now.get(key).unwrap_or_else(|| panic!("{path}.{key} is missing"));
                assert_contains(now, before, &format!("{path}.{key}"));
            }
        }
        (Value::Array(now), Value::Array(before)) => {
            assert_eq!(now.len(), before.len(), "length of {path}");
            for (index, (now, before)) in now.iter().zip(before).enumerate() {
                assert_contains(now, before, &format!("{path}[{index}]"));
            }
        }
        _ => assert_eq!(now, before, "{path}"),
    }
}

#[tokio::test]
async fn maps_stored_by_past_releases_load_at_every_epoch() {
    for release in Release::all() {
        let store = release.store();
        let latest = store.load().await.unwrap();
        // Stopping the daemons added epochs after the dump was taken, so compare with the map at the dump's epoch.
        let dumped = Epoch(release.dump["epoch"].as_u64().unwrap());
        release.assert_is_dumped(&store.at_epoch(dumped).await.unwrap());
        for epoch in 1..=latest.epoch().0 {
            assert_eq!(store.at_epoch(Epoch(epoch)).await.unwrap().epoch(), Epoch(epoch));
        }
    }
}

#[tokio::test]
async fn lu_records_stored_by_past_releases_load_with_their_reservations() {
    for release in Release::all() {
        let (map, records) =
            (release.store().load().await.unwrap(), RecordStore::new(Arc::new(release.pool.clone())));
        let mut reserved = Vec::new();
        for lu in map.lus() {
            let record = records.read(&lu.id).await.unwrap();
            assert_eq!(record.is_some(), release.pool.object(&record_object(&lu.id)).is_some());
            if record.is_some_and(|record| !record.reservations.is_untouched()) {
                reserved.push(lu.name().to_string());
            }
        }
        assert_eq!(
            reserved,
            Vec::from_iter(json(&release.folder.join("contents.json"))["reserved"].as_str())
        );
    }
}

#[tokio::test]
async fn secrets_logins_and_mutes_stored_by_past_releases_load() {
    for release in Release::all() {
        let secrets = SecretStore::with_objects(Arc::new(release.secrets.clone())).read().await.unwrap();
        release.assert_has_host_secret(&secrets.expect("the object with the secrets"));
        let targets = [":gold", ":open"].map(|suffix| release.target(suffix));
        LoginStore::new(Arc::new(release.pool.clone())).read_with_logouts(&targets).await.unwrap();
        let mutes = release.store().mutes().await.unwrap();
        let muted: Vec<_> = mutes.iter().map(|mute| mute.code.as_str()).collect();
        assert_eq!(Value::from(muted), json(&release.folder.join("contents.json"))["muted"]);
    }
}

#[test]
fn backups_written_by_past_releases_load_with_their_secrets() {
    let with_backup: Vec<_> =
        Release::all().into_iter().filter(|release| release.folder.join("backup.json").exists()).collect();
    assert!(!with_backup.is_empty());
    for release in with_backup {
        let read = |name: &str| std::fs::read(release.folder.join(name)).unwrap();
        let backup = Backup::from_bytes(&read("backup.json")).unwrap();
        release.assert_is_dumped(backup.map());
        release.assert_has_host_secret(&backup.secrets_from_bytes(&read("backup.json.secrets")).unwrap());
    }
}
