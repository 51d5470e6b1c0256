//! `Site`, the fixture of the `lus apply` tests: a private pool that holds one test's LUS map and images.

use lus_map::{Epoch, Login, LoginWatermark};
use lus_map_store::LoginStore;

use super::{STORE, WEB, apply, changed};
use crate::support::{CommandOutput, Fixture, rbd};

pub(super) const REALLY: &str = "--yes-i-really-mean-it";

/// One test's private pool and directory. In commands, specs and expected messages, its methods replace `POOL` with the
/// pool's name, `STORE` with the target's IQN, and `WEB` with the host's IQN.
pub(super) struct Site {
    pub(super) f: Fixture,
    pub(super) dir: tempfile::TempDir,
}

impl Site {
    pub(super) fn new() -> Self {
        Self { f: Fixture::new(), dir: tempfile::tempdir().unwrap() }
    }

    pub(super) fn expand(&self, text: &str) -> String {
        text.replace("POOL", &self.f.map_pool).replace("STORE", STORE).replace("WEB", WEB)
    }

    /// Runs commands of `lus` and `rbd`, separated by semicolons. Returns the output of the last one.
    #[track_caller]
    pub(super) fn run(&self, script: &str) -> String {
        let mut output = String::new();
        for line in self.expand(script).split(';') {
            output = match line.trim().strip_prefix("rbd ") {
                Some(line) => rbd(line),
                None => self.f.lus(line).data().to_owned(),
            };
        }
        output
    }

    pub(super) fn apply(&self, spec: &str, options: &str) -> CommandOutput {
        apply(&self.f, self.dir.path(), &self.expand(spec), options)
    }

    /// Asserts that both the dry run and the real run fail with `code` and `message`, and change neither the map nor
    /// the list of images.
    #[track_caller]
    pub(super) fn refuses(&self, spec: &str, options: &str, code: i32, message: &str) {
        self.changes_nothing(|| {
            for mode in ["--dry-run", ""] {
                let result = self.apply(spec, &format!("{options} {mode}"));
                assert!(result.failure(code).contains(&self.expand(message)), "{message}: {result:?}");
            }
        });
    }

    /// Asserts that applying `spec` fails with exit code `code` and `message`, while a dry run succeeds and prints
    /// `message` as a warning. Neither run may change the map or the list of images.
    #[track_caller]
    pub(super) fn needs_confirmation(&self, spec: &str, options: &str, code: i32, message: &str) {
        let message = self.expand(message);
        self.changes_nothing(|| {
            let dry = self.apply(spec, &format!("{options} --dry-run"));
            assert!(changed(&dry) && dry.stderr.contains(&message) && dry.stderr.contains(REALLY), "{dry:?}");
            assert_eq!(dry.json()["needs_confirmation"].as_bool(), Some(true));
            let result = self.apply(spec, options);
            assert!(result.failure(code).contains(&message), "{message}: {result:?}");
        });
    }

    #[track_caller]
    fn changes_nothing(&self, commands: impl FnOnce()) {
        let images = || {
            self.f.runtime.block_on(async {
                let pool = self.f.cluster().pool(&self.f.map_pool, None).await.unwrap();
                pool.list_images().await.unwrap()
            })
        };
        let epoch = || self.f.runtime.block_on(self.f.store().latest()).ok().map(|map| map.epoch());
        let before = (images(), epoch());
        commands();
        assert_eq!((images(), epoch()), before);
    }

    /// Registers a daemon, and records that the host `WEB` is logged in to the target `STORE` through it.
    pub(super) fn log_in(&self) {
        let (id, up_from) = self.f.register("a", "127.0.0.1:0/1", &[]);
        self.f.confirm_as(&(id.clone(), up_from));
        let store = self.f.store();
        let (logins, when) = (LoginStore::new(store.objects()), store.origin().when);
        let login = Login {
            target: STORE.parse().unwrap(),
            initiator: WEB.into(),
            daemon: id.clone(),
            since: up_from,
            when,
        };
        let reported =
            LoginWatermark { daemon: lus_map::InstanceKey { id, up_from }, epoch: Epoch(u64::MAX) };
        self.f.runtime.block_on(logins.add_logins(&[login])).unwrap();
        self.f.runtime.block_on(logins.mark_complete(&reported)).unwrap();
    }
}

/// Removes the lines with one of `keys` from an export.
pub(super) fn without(export: &str, keys: &[&str]) -> String {
    let is_kept = |line: &&str| !keys.iter().any(|key| line.trim_start().starts_with(&format!("{key}:")));
    export.split_inclusive('\n').filter(is_kept).collect()
}
