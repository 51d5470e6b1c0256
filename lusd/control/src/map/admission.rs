//! Admits a new host only after the daemon has read the secrets again.
//!
//! `lus` stores a host's secret before the map that admits the host. The daemon follows the two objects separately, so
//! after a pause or a broken watch it can have the map first, and would then admit the host without authentication.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use lus_map::{Iqn, MapDiff};
use lus_map_store::SecretRefresher;
use lusd_tasks::view::View;
use tokio::task::JoinSet;
use tracing::warn;

/// How long a map waits for the secrets. After that it is applied, because it may also revoke access or move LUs,
/// but its new hosts cannot log in yet.
const REFRESH_WAIT: Duration = Duration::from_millis(500);

/// A target and one of its hosts. `None` stands for the unlisted hosts of an open target.
type Login = (Iqn, Option<Iqn>);

/// The logins that the map allows, but whose secrets the daemon may lack.
pub(super) struct Admission {
    /// The simulation has no secrets.
    secrets: Option<SecretRefresher>,
    /// Each login with the number of reads that it waits for.
    withheld: BTreeMap<Login, usize>,
    reads: JoinSet<BTreeSet<Login>>,
}

impl Admission {
    pub(super) fn new(secrets: Option<SecretRefresher>) -> Self {
        Self { secrets, withheld: BTreeMap::new(), reads: JoinSet::new() }
    }

    /// Reads the secrets if `diff` admits anybody, and withholds those logins if that takes too long.
    pub(super) async fn prepare(&mut self, diff: &MapDiff) {
        let Some(secrets) = &self.secrets else { return };
        let logins = new_logins(diff);
        if logins.is_empty() {
            return;
        }
        let mut read = Box::pin(secrets.refresh());
        if tokio::time::timeout(REFRESH_WAIT, &mut read).await.is_ok() {
            return;
        }
        warn!(epoch = diff.to.0, "the secrets are not read yet; new hosts cannot log in until then");
        logins.iter().for_each(|login| *self.withheld.entry(login.clone()).or_default() += 1);
        self.reads.spawn(async move {
            read.await;
            logins
        });
    }

    /// Waits until some of the withheld logins are allowed. Returns `None` at once if there are none.
    pub(super) async fn released(&mut self) -> Option<()> {
        for login in self.reads.join_next().await?.ok()? {
            self.withheld.entry(login).and_modify(|reads| *reads -= 1);
        }
        self.withheld.retain(|_, reads| *reads > 0);
        Some(())
    }

    /// Returns `view` with the withheld logins marked.
    pub(super) fn restrict(&self, mut view: View) -> View {
        for (target, host) in self.withheld.keys() {
            let Some(target) = view.targets.get_mut(target.as_str()) else { continue };
            target.withheld.insert(host.as_ref().map(Iqn::to_string).unwrap_or_default());
        }
        view
    }
}

fn new_logins(diff: &MapDiff) -> BTreeSet<Login> {
    let hosts = diff.hosts.added.iter().map(|(key, _)| (key.target.clone(), Some(key.initiator.clone())));
    let created = diff.targets.added.iter().filter(|(_, target)| target.open).map(|(name, _)| name);
    let opened =
        diff.targets.changed.iter().filter(|(_, old, new)| new.open && !old.open).map(|(name, ..)| name);
    hosts.chain(created.chain(opened).map(|name| (name.clone(), None))).collect()
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use lus_map::secrets::{SECRETS_OBJECT, SECRETS_VERSION_XATTR};
    use lus_map::{Change, LusMap, Origin, Refusal, Timestamp, change};
    use lus_map_store::memory::Memory;
    use lus_map_store::{SecretStore, SecretWatch};
    use lusd_tasks::view::TargetView;

    use super::*;

    fn then(map: &LusMap, request: impl Fn(&LusMap, &Origin) -> Result<Change, Refusal>) -> LusMap {
        let Change::Make { increment, .. } = request(map, &origin()).unwrap() else { panic!("no change") };
        map.apply(&increment).unwrap()
    }

    fn origin() -> Origin {
        Origin::new(uuid::Uuid::from_u128(1), Timestamp(1), "test")
    }

    #[tokio::test(start_paused = true)]
    async fn new_hosts_and_open_targets_wait_until_the_secrets_are_readable() {
        let [closed, open, old, new]: [Iqn; 4] =
            ["iqn.closed", "iqn.open", "iqn.old", "iqn.new"].map(|name| name.parse().unwrap());
        let empty = LusMap::create(&change::create(uuid::Uuid::from_u128(1), &origin())).unwrap();
        let first = then(&empty, |map, origin| change::target::create(map, origin, &closed, false));
        let first = then(&first, |map, origin| change::host::add(map, origin, &closed, &old));
        let second = then(&first, |map, origin| change::host::add(map, origin, &closed, &new));
        let second = then(&second, |map, origin| change::target::create(map, origin, &open, true));
        let admitted = |admission: &Admission, hosts_of_open: &[&Iqn]| {
            let hosts = hosts_of_open.iter().map(ToString::to_string).collect();
            let listed =
                TargetView { hosts: [&old, &new].map(Iqn::to_string).into(), ..TargetView::default() };
            let targets = [
                (closed.to_string(), listed),
                (open.to_string(), TargetView { open: true, hosts, ..TargetView::default() }),
            ];
            let view = admission.restrict(View { targets: targets.into(), ..View::default() });
            [(&closed, &old), (&closed, &new), (&open, &new)]
                .map(|(target, host)| !view.targets[target.as_str()].withholds(host.as_str()))
        };
        let memory = Arc::new(Memory::default());
        let watch =
            SecretWatch::start(SecretStore::with_objects(memory.clone()), [1; 32], drop).await.unwrap();
        let set_version = |version: &'static str| {
            memory.edit(SECRETS_OBJECT, |object| {
                drop(object.xattrs.insert(SECRETS_VERSION_XATTR.to_owned(), version.into()))
            });
        };
        let mut admission = Admission::new(Some(watch.refresher()));
        admission.prepare(&empty.diff(&first)).await;
        set_version("damaged");
        admission.prepare(&first.diff(&second)).await;
        assert!(tokio::time::timeout(Duration::from_secs(60), admission.released()).await.is_err());
        assert_eq!(admitted(&admission, &[]), [true, false, false]);
        set_version("1");
        assert_eq!(admission.released().await, Some(()));
        assert_eq!(admitted(&admission, &[]), [true; 3]);

        // A host that an open target lists may have a secret too.
        let third = then(&second, |map, origin| change::host::add(map, origin, &open, &new));
        set_version("damaged");
        admission.prepare(&second.diff(&third)).await;
        assert_eq!(admitted(&admission, &[&new]), [true, true, false]);
    }
}
