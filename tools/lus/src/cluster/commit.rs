//! Commits one change of the map, and keeps track of the restrictions that it removes or ends.
//!
//! ```text
//!   compare the access ─► reinstate, or refuse ─► remember removals ─► write the notes ─► commit ─► forget returns
//! ```
//!
//! The remembered restrictions are read after the map, and written before it. A change that commits has therefore seen
//! those of all earlier changes.

use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;
use std::time::Duration;

use lus_map::access::{Access, Ended, REMEMBERED_MAX, Remembered, Restriction, ended, reinstate};
use lus_map::ended_luns::NoteChanges;
use lus_map::{
    Change, Chap, Increment, Key, LuId, LunMapping, LusMap, Origin, PLACEHOLDER_IQN, Refusal, Secrets,
    SecretsChangeError, Subject,
};
use lus_map_store::{Commit, StoreError, Updated};
use lusd_ceph::Errno;

use super::session::Session;
use super::stored_chap::uses_stored_chap;
use super::{begun_luns, ended_luns, protection, revocations};
use crate::access::auth;
use crate::cli::error::{Failure, Result};
use crate::cli::output::{count, first_few, print_stderr};

/// Maximum attempts while other writers change the map first. Each lost race means that one of them made progress.
const ATTEMPTS: u32 = 64;
/// The backoff grows by this much with each attempt.
const BACKOFF_STEP: Duration = Duration::from_millis(2);

/// How a session treats a change that ends a restriction.
#[derive(Clone, Copy)]
pub(crate) enum OnEnd {
    /// The message names the restriction, also a remembered one. This suits a command that states the rules that it wants.
    Name,
    /// A returning entry gets its restrictions back, or the change is refused. The message names any other that ends.
    Reinstate,
    /// Like `Reinstate`, for a request of the REST API. The function decides on all restrictions that still end.
    Request(fn(&[Ended]) -> Result<()>),
    /// The change removes a disk whose image is deleted. That disk cannot return, so nothing is remembered.
    Forget,
}

impl OnEnd {
    fn reinstates(self) -> bool {
        matches!(self, Self::Reinstate | Self::Request(_))
    }

    fn is_request(self) -> bool {
        matches!(self, Self::Request(_))
    }
}

/// Commits the change that `intent` makes of the latest map. Also returns that map.
///
/// # Errors
/// The change is refused, or cannot be stored.
pub(super) async fn commit(
    session: &Session,
    on_end: OnEnd,
    intent: impl Fn(&LusMap, &Origin) -> std::result::Result<Change, Refusal>,
) -> Result<(Arc<LusMap>, Updated)> {
    let mut unnoted = Unnoted::default();
    for attempt in 0..ATTEMPTS {
        let map = session.store().latest().await?;
        let updated = match intent(&map, &session.store().origin())? {
            Change::Already { message } => Some(Updated { map: map.clone(), message, notified: None }),
            Change::Make { increment, message } => {
                let attempt =
                    Attempt { session, before: &map, increment, notes: vec![message], warnings: Vec::new() };
                Box::pin(attempt.run(on_end, &mut unnoted)).await?
            }
        };
        match updated {
            Some(updated) => return Ok((map, updated)),
            None => tokio::time::sleep(BACKOFF_STEP * attempt).await,
        }
    }
    Err(StoreError::Contended(ATTEMPTS).into())
}

/// The notes that have failed in earlier attempts. They are not tried again, or a busy map would keep the change from
/// committing.
#[derive(Default)]
struct Unnoted {
    luns: HashMap<LuId, Failure>,
    revocation: revocations::Recorder,
}

struct Attempt<'a> {
    session: &'a Session,
    before: &'a LusMap,
    increment: Increment,
    notes: Vec<String>,
    /// The failures to remember restrictions and to note ended LUNs.
    warnings: Vec<String>,
}

impl Attempt<'_> {
    fn after(&self) -> Result<LusMap> {
        Ok(self.before.apply(&self.increment).map_err(StoreError::from)?)
    }

    /// Returns `None` if another writer came first.
    async fn run(mut self, on_end: OnEnd, unnoted: &mut Unnoted) -> Result<Option<Updated>> {
        let store = self.session.store();
        let (secrets, stored) = self.read(on_end).await?;
        let mut remembered = stored.clone().unwrap_or_default();
        let (old, mut after) = (Access::new(self.before, secrets.as_ref()), self.after()?);
        let mut ends = ended(&old, &Access::new(&after, secrets.as_ref()), &remembered);
        if on_end.reinstates() && !ends.is_empty() {
            ends = self.reinstate(&old, secrets.as_ref(), &remembered, &ends, on_end).await?;
            after = self.after()?;
        }
        // This also covers a request that is repeated after it has stored a secret.
        if on_end.reinstates()
            && secrets.as_ref().is_some_and(|stored| uses_stored_chap(stored, self.before, &after))
        {
            self.session.await_secrets_on_old_daemons(self.before).await?;
        }
        self.lock_placeholders().await?;
        self.notes.extend(protection::warning(&ends, self.before, &after));
        let new = Access::new(&after, secrets.as_ref());
        if let Some(stored) = stored {
            let evicted = remembered.add_removals(&old, &new, self.increment.origin.when);
            // Rules from an outdated map must not replace those that a later removal has stored.
            if remembered != stored {
                if store.epoch().await? != self.before.epoch() {
                    return Ok(None);
                }
                match store.store_remembered(&mut remembered).await {
                    // A repeated attempt would find these entries gone, and not report them.
                    Ok(true) => eviction_warning(evicted).into_iter().for_each(print_stderr),
                    Ok(false) => return Ok(None),
                    Err(error) => {
                        self.warnings.extend(unstored_warning(&stored, &remembered, on_end, &error)?);
                        remembered = stored;
                    }
                }
            }
        }
        let luns = NoteChanges::between(self.before, &after);
        let revocation = unnoted.revocation.note_change(self.session, self.before, &after);
        let (ended, revocation) =
            tokio::join!(self.note_ended_luns(&after, &luns.ended, &mut unnoted.luns), revocation);
        ended.and(revocation)?;
        if luns.ended.iter().any(|it| unnoted.luns.contains_key(&it.lu)) {
            unnoted.revocation.note_unmap(self.session, self.before, &after).await?;
        }
        begun_luns::write(self.session, &after, luns.begun_or_moved()).await?;
        let Commit::Committed(done) = store.commit(self.before, &self.increment).await? else {
            return Ok(None);
        };
        ended_luns::remove(self.session, &after, &luns.begun).await;
        let mut left = remembered.clone();
        left.drop_returns(&old, &new, remembered.version);
        if left != remembered
            && let Err(error) =
                store.edit_remembered(|it| it.drop_returns(&old, &new, remembered.version)).await
        {
            self.warnings.push(format!("the remembered restrictions were not updated: {error}"));
        }
        // Commands that commit in batches, such as `lus apply`, do not show the message of each change.
        self.warnings.iter().for_each(print_stderr);
        if on_end.is_request() {
            self.notes.append(&mut self.warnings);
        }
        Ok(Some(Updated { map: done.map, message: self.notes.join("; "), notified: Some(done.notified) }))
    }

    /// Notes in their images that the mappings `ended` end. Holds the numbers of those whose images fail, because access must
    /// be revocable while a pool hangs.
    ///
    /// # Errors
    /// The change gives such a number to another disk.
    async fn note_ended_luns(
        &mut self,
        after: &LusMap,
        ended: &[LunMapping],
        unnoted: &mut HashMap<LuId, Failure>,
    ) -> Result<()> {
        let untried = Vec::from_iter(ended.iter().filter(|it| !unnoted.contains_key(&it.lu)));
        unnoted.extend(ended_luns::write(self.session, (self.before, after), untried).await);
        let mut names = BTreeMap::new();
        for (lun, failure) in ended.iter().filter_map(|lun| Some((lun, unnoted.get(&lun.lu)?))) {
            let name = self.before.lu_name(&lun.lu);
            if after.reuses_number_of(lun) {
                let why = format!(
                    "LUN {} cannot go to another disk yet, because the image of {name} cannot record that it has lost that \
                     number: {}; use another number, or repeat the command later",
                    lun.lun, failure.message
                );
                return Err(Failure::new(failure.errno, why));
            }
            self.increment.hold_number(self.before, lun);
            names.insert(lun.lu, format!("{name} ({})", failure.message));
        }
        if !names.is_empty() {
            self.warnings.push(format!(
                "the end of a mapping could not be recorded in the image of {}, so its LUN stays reserved; take a new \
                 backup, because an older one needs a confirmation, and would bring the mapping back",
                first_few(names.into_values())
            ));
        }
        Ok(())
    }

    /// Reads what the comparison needs besides the map. No damaged object keeps `lus` from revoking access.
    async fn read(&mut self, on_end: OnEnd) -> Result<(Option<Secrets>, Option<Remembered>)> {
        let adds_or_removes = self.increment.changes.iter().any(|it| match it.key {
            Key::Target(_) | Key::Lun(_) => true,
            Key::Host(_) | Key::Lu(_) => it.old.is_none() || it.new.is_none(),
            _ => false,
        });
        if !adds_or_removes || matches!(on_end, OnEnd::Forget) {
            return Ok((None, None));
        }
        let (secrets, remembered) =
            tokio::join!(self.session.secrets_if_permitted(), self.session.remembered());
        if on_end.reinstates() && adds_entries(self.before, &self.after()?) {
            // Without the secrets, `lus` fails only if a need for a key returns.
            let secrets = if on_end.is_request() { secrets? } else { secrets.ok().flatten() };
            return Ok((secrets, Some(remembered?)));
        }
        let failure = remembered.as_ref().err().or(secrets.as_ref().err());
        self.warnings.extend(failure.map(|it| format!("restrictions may not be remembered: {}", it.message)));
        Ok((secrets.ok().flatten(), remembered.ok()))
    }

    /// Gives each new placeholder a random secret. A daemon of version 0.8 or older would admit its name otherwise, and
    /// such a daemon can return by a downgrade.
    async fn lock_placeholders(&self) -> Result<()> {
        let mut keys = Vec::new();
        for change in self.increment.changes.iter().filter(|change| change.old.is_none()) {
            if let Key::Host(host) = &change.key
                && host.initiator.as_str() == PLACEHOLDER_IQN
            {
                let subject = Subject::Host(host.target.clone(), host.initiator.clone());
                let chap = auth::random_chap(self.session, &subject)?;
                keys.push((subject, Some(chap)));
            }
        }
        if !keys.is_empty() {
            self.session.change_secrets(|stored| with_unset(stored, &keys)).await?;
            self.session.await_secrets_on_old_daemons(self.before).await?;
        }
        Ok(())
    }

    /// Adds the restrictions among `ends` that can return to the increment, and sets random keys where some are needed.
    /// Returns the others, unless `on_end` refuses them.
    async fn reinstate(
        &mut self,
        old: &Access<'_>,
        secrets: Option<&Secrets>,
        remembered: &Remembered,
        ends: &[Ended],
        on_end: OnEnd,
    ) -> Result<Vec<Ended>> {
        let kept = reinstate((old, &Access::new(&self.after()?, secrets)), &self.increment, ends)?;
        if let Change::Make { increment, .. } = kept.change {
            self.increment = increment;
        }
        let mut keys = Vec::new();
        for subject in kept.keys {
            let random = auth::random_chap(self.session, &subject)?;
            // Cinder reads the random secret, and passes it to its node.
            let chap = if on_end.is_request() { random } else { Chap::lock(random.initiator) };
            keys.push((subject, Some(chap)));
        }
        let with_keys = |stored: &Secrets| with_unset(stored, &keys);
        let next = with_keys(secrets.unwrap_or(&Secrets::new(Default::default())))?;
        let left = ended(old, &Access::new(&self.after()?, next.as_ref().or(secrets)), remembered);
        let checked = if let OnEnd::Request(check) = on_end { check(&left) } else { refuse_returns(&left) };
        checked.map_err(|failure| {
            Failure::new(failure.errno, failure.message + &protection::commands_to_forget(&left))
        })?;
        self.notes.extend(protection::kept(ends.iter().filter(|it| !left.contains(it))));
        if next.is_some() {
            self.session.change_secrets(with_keys).await.map_err(|failure| {
                let why = format!("cannot restore the need for a secret or key: {}", failure.message);
                Failure::new(failure.errno, why)
            })?;
            self.session.await_secrets_on_old_daemons(self.before).await?;
            let note = match on_end.is_request() {
                true => "the secret is random until you set or remove it",
                false => "logins are refused until you run 'auth set' or 'auth rm' of lus host or lus target",
            };
            self.notes.push(note.to_owned());
        }
        Ok(left)
    }
}

/// Fails if any of the `ended` restrictions is a remembered one, which then could not return.
fn refuse_returns(ended: &[Ended]) -> Result<()> {
    let heading = "the command would end remembered restrictions, which cannot return in this place";
    let list = protection::list_ended(heading, ended.iter().filter(|it| it.is_return));
    list.map_or(Ok(()), |text| Err(Failure::new(Errno::EPERM, text)))
}

/// Adds those of `keys` whose subjects have none. Returns `None` if all have one.
fn with_unset(
    stored: &Secrets,
    keys: &[(Subject, Option<Chap>)],
) -> std::result::Result<Option<Secrets>, SecretsChangeError> {
    let unset = Vec::from_iter(keys.iter().filter(|(subject, _)| stored.chap(subject).is_none()).cloned());
    (!unset.is_empty()).then(|| stored.with_changes(&unset)).transpose()
}

/// Says that `evicted` entries with restrictions were forgotten.
pub(crate) fn eviction_warning(evicted: usize) -> Option<String> {
    (evicted > 0).then(|| {
        let removals = count(evicted, "earlier removal");
        format!(
            "the restrictions of {removals} are forgotten, because LUS remembers at most {REMEMBERED_MAX}"
        )
    })
}

/// Names the restrictions that could not be stored, as in a full pool that lacks their object. The removal goes on,
/// because it may free space.
///
/// # Errors
/// An API client would lose a restriction that it cannot set again, and would not show the warning.
fn unstored_warning(
    stored: &Remembered,
    wanted: &Remembered,
    on_end: OnEnd,
    error: &StoreError,
) -> Result<Option<String>> {
    let known = BTreeMap::from_iter(stored.iter());
    let new = wanted.iter().filter(|(entry, it)| known.get(entry) != Some(it));
    let lost = Vec::from_iter(new.flat_map(|(entry, it)| it.rules.restrictions().map(move |it| (entry, it))));
    let names = first_few(lost.iter().map(|(entry, it)| format!("the {it} of {entry}")));
    let warning = format!("cannot remember {names}: {error}");
    if on_end.is_request() && lost.iter().any(|(_, it)| *it != Restriction::Key) {
        let advice = "; the removal is refused, because adding the host or disk again would widen access. Repeat it when \
                      the pool accepts writes, or make it with lus";
        return Err(Failure::new(Errno::from_raw(error.errno()), warning + advice));
    }
    Ok((!lost.is_empty()).then_some(warning))
}

/// Whether anything can return with the change. Only then must the remembered restrictions be readable.
pub(crate) fn adds_entries(before: &LusMap, after: &LusMap) -> bool {
    let diff = before.diff(after);
    diff.targets.added.len() + diff.hosts.added.len() + diff.luns.added.len() + diff.lus.added.len() > 0
        || diff.targets.changed.iter().any(|(_, old, new)| new.open && !old.open)
        || diff
            .luns
            .changed
            .iter()
            .any(|(_, old, new)| new.gone.is_none() && (old.gone.is_some() || old.lu != new.lu))
}
