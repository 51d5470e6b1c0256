//! Asks the daemons to confirm that they enforce changes of the map, by a notify on the map object.
//!
//! ```text
//!   lus ── "confirm FIRST LAST" ──► each daemon ── "ID UP_FROM enforced" or "ID UP_FROM pending" ──► lus
//! ```
//!
//! A daemon *enforces* an epoch once no command can start under an older map, and the commands in flight on the LUs
//! that the epoch [revokes](lus_map::access::revoked_lus) have completed. That can take much longer than applying the epoch, so
//! it has its own notify. Daemons up to 0.6 treat that notify as a map update, and reply with the epoch that they have applied.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::RangeInclusive;
use std::str;
use std::time::Duration;

use bytes::Bytes;
use lus_map::{DaemonId, DaemonInstance, Epoch, InstanceKey, InstanceState, LusMap, MAP_OBJECT};
use tokio::sync::watch;
use tokio::time::{Instant, sleep, timeout};

use crate::error::StoreError;
use crate::objects::{Acknowledge, NotifyReply};
use crate::probe;
use crate::secrets::SecretStore;
use crate::store::MapStore;

/// How long one notify waits for a daemon that does not answer. RADOS allows no less.
const NOTIFY_TIMEOUT: Duration = Duration::from_secs(1);
/// How long a daemon delays its reply while the epochs are pending.
const REPLY_DELAY_MAX: Duration = Duration::from_millis(400);
/// How long the question is repeated. A daemon that has failed is fenced sooner.
const CONFIRM_TIMEOUT: Duration = Duration::from_secs(60);
/// How long the question is repeated while no client watches the object, so that no daemon can confirm or fence. A
/// daemon that is starting has its watch sooner.
const UNWATCHED_TIMEOUT: Duration = Duration::from_secs(10);
/// Delay before the question is repeated.
const RETRY_DELAY: Duration = Duration::from_millis(100);

const ENFORCED: &str = "enforced";
const PENDING: &str = "pending";

/// Returns the epochs of a request to confirm, or `None` for any other payload.
pub(crate) fn parse(payload: &[u8]) -> Option<RangeInclusive<Epoch>> {
    let (first, last) = str::from_utf8(payload).ok()?.strip_prefix("confirm ")?.split_once(' ')?;
    Some(Epoch(first.parse().ok()?)..=Epoch(last.parse().ok()?))
}

/// The ranges of epochs that a daemon has applied but does not enforce yet.
pub(crate) type Unenforced = Vec<RangeInclusive<Epoch>>;

/// Epochs that a daemon does not enforce yet; see [`MapWatch::defer_confirmation`](crate::MapWatch::defer_confirmation).
/// If this value is dropped, they are never confirmed.
#[derive(Debug)]
#[must_use]
pub struct DeferredConfirmation {
    epochs: RangeInclusive<Epoch>,
    unenforced: watch::Sender<Unenforced>,
}

impl DeferredConfirmation {
    pub(crate) fn new(unenforced: &watch::Sender<Unenforced>, epochs: RangeInclusive<Epoch>) -> Self {
        unenforced.send_modify(|all| all.push(epochs.clone()));
        Self { epochs, unenforced: unenforced.clone() }
    }

    /// Reports that the daemon enforces the epochs.
    pub fn confirm(self) {
        self.unenforced.send_modify(|all| all.retain(|epochs| *epochs != self.epochs));
    }
}

/// Replies to a request to confirm `asked`, as soon as the daemon enforces those epochs or after [`REPLY_DELAY_MAX`].
pub(crate) async fn reply(
    name: InstanceKey,
    asked: RangeInclusive<Epoch>,
    mut applied: watch::Receiver<Epoch>,
    mut unenforced: watch::Receiver<Unenforced>,
    acknowledge: Acknowledge,
) {
    let overlaps = |it: &RangeInclusive<Epoch>| it.start() <= asked.end() && asked.start() <= it.end();
    let enforced = async {
        let is_applied = applied.wait_for(|epoch| epoch >= asked.end()).await.is_ok();
        is_applied && unenforced.wait_for(|all| !all.iter().any(overlaps)).await.is_ok()
    };
    let state = if timeout(REPLY_DELAY_MAX, enforced).await == Ok(true) { ENFORCED } else { PENDING };
    acknowledge(format!("{} {state}", probe::encode_reply(Some(&name))).as_bytes());
}

/// Returns the daemons that may be changing disks: those that are up, and those that are down but not fenced yet.
fn serving(map: &LusMap) -> impl Iterator<Item = &DaemonInstance> {
    map.daemons().filter(|daemon| match daemon.state {
        InstanceState::Up => true,
        InstanceState::Down { .. } => !daemon.data_addrs.is_empty(),
        InstanceState::Retired { .. } => false,
    })
}

/// The daemons that a change still waits for.
struct Wait<'a> {
    daemons: BTreeSet<InstanceKey>,
    given_up: &'a BTreeSet<DaemonId>,
    start: Instant,
    last_watched: Instant,
}

impl<'a> Wait<'a> {
    fn new(map: &LusMap, given_up: &'a BTreeSet<DaemonId>) -> Self {
        let (daemons, start) = (serving(map).map(DaemonInstance::key).collect(), Instant::now());
        Self { daemons, given_up, start, last_watched: start }
    }

    fn note_watchers(&mut self, reply: &NotifyReply) {
        if reply.missing + reply.acks.len() > 0 {
            self.last_watched = Instant::now();
        }
    }

    /// Drops the daemons that have stopped or are fenced. Returns whether to ask the others again.
    async fn continues(&mut self, store: &MapStore) -> bool {
        if !self.daemons.is_empty()
            && let Ok(latest) = store.latest().await
        {
            // A new instance registers before it fences its predecessor.
            let is_unfenced = |key: &InstanceKey| {
                latest.daemon(&key.id).is_some_and(|next| next.key() != *key && !next.to_fence.is_empty())
            };
            self.daemons
                .retain(|key| serving(&latest).any(|daemon| daemon.key() == *key) || is_unfenced(key));
        }
        let continues = self.daemons.iter().any(|daemon| !self.given_up.contains(&daemon.id))
            && self.start.elapsed() < CONFIRM_TIMEOUT
            && self.last_watched.elapsed() < UNWATCHED_TIMEOUT;
        if continues {
            sleep(RETRY_DELAY).await;
        }
        continues
    }

    fn unconfirmed(self) -> BTreeSet<DaemonId> {
        self.daemons.into_iter().map(|daemon| daemon.id).collect()
    }
}

impl MapStore {
    /// Waits until each daemon enforces the changes from epoch `first` up to `map`, has stopped or is fenced. Returns
    /// the others, which may still serve hosts under an older map.
    ///
    /// The wait lasts for at most 60 s, and for 10 s once no daemon watches the map. The daemons in `given_up` are
    /// asked, but not waited for.
    pub async fn confirm(
        &self,
        first: Epoch,
        map: &LusMap,
        given_up: &BTreeSet<DaemonId>,
    ) -> BTreeSet<DaemonId> {
        let mut wait = Wait::new(map, given_up);
        while !wait.daemons.is_empty() {
            if let Err(error) = self.ask(first, map.epoch(), &mut wait).await {
                tracing::warn!(%error, "cannot ask the daemons to confirm a change of the map");
            }
            if !wait.continues(self).await {
                break;
            }
        }
        wait.unconfirmed()
    }

    /// Removes the daemons that enforce the epochs from `wait`.
    async fn ask(&self, first: Epoch, last: Epoch, wait: &mut Wait<'_>) -> Result<(), StoreError> {
        let payload = Bytes::from(format!("confirm {first} {last}"));
        let reply = self.inner.objects.notify(MAP_OBJECT, payload, NOTIFY_TIMEOUT).await?;
        wait.note_watchers(&reply);
        let (mut replies, mut unnamed) = (BTreeMap::new(), Vec::new());
        for (index, ack) in reply.acks.iter().enumerate() {
            let text = str::from_utf8(ack).unwrap_or_default();
            match text.rsplit_once(' ') {
                Some((name, state)) => {
                    replies.extend(probe::decode_reply(name.as_bytes()).map(|name| (name, state == ENFORCED)))
                }
                None => unnamed.extend(reply.clients.get(index).zip(text.parse().ok().map(Epoch))),
            }
        }
        if !unnamed.is_empty() {
            let mut names = self.daemons_by_client().await?;
            let named = |(client, epoch)| Some((names.remove(client)?, epoch >= last));
            replies.extend(unnamed.into_iter().filter_map(named));
        }
        wait.daemons.retain(|daemon| replies.get(daemon) != Some(&true));
        Ok(())
    }

    /// Like [`confirm`](Self::confirm), for a change of `secrets` whose notify has got `reply`.
    pub async fn confirm_secrets(
        &self,
        map: &LusMap,
        secrets: &SecretStore,
        mut reply: NotifyReply,
        given_up: &BTreeSet<DaemonId>,
    ) -> BTreeSet<DaemonId> {
        let mut wait = Wait::new(map, given_up);
        while !wait.daemons.is_empty() {
            wait.note_watchers(&reply);
            let names = self.daemons_by_client().await.unwrap_or_default();
            // A daemon that cannot read the new secrets acknowledges without a version.
            let confirmed = reply.clients.iter().zip(&reply.acks).filter(|(_, version)| !version.is_empty());
            for name in confirmed.filter_map(|(client, _)| names.get(client)) {
                wait.daemons.remove(name);
            }
            if !wait.continues(self).await {
                break;
            }
            reply = secrets.notify().await;
        }
        wait.unconfirmed()
    }
}
