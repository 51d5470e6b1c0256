//! Checks a spec against the cluster, and applies it.

use std::collections::{BTreeSet, HashMap, HashSet};

use lus_map::access::{Access, ended, is_returning_limit, returning_key, revoked_lus};
use lus_map::operation::Operation;
use lus_map::{Backend, ImageSpec, Iqn, Lu, LuName, LusMap};
use lus_spec::model::{Disk, Spec};
use lus_spec::plan::{self, Disks, Match, NewDisk, Plan};
use lus_spec::{Action, Difference, ImageFacts, Op, exact_size};
use lusd_ceph::Errno;
use serde_json::json;

use super::asked::Asked;
use super::confirm::Risks;
use super::secrets::{SecretChanges, missing_secrets};
use super::tls_keys::KeyChanges;
use super::{ApplyArgs, map_or_empty};
use crate::access::host::authentication::KnownSecrets;
use crate::access::host::registrations;
use crate::access::{impact, lun};
use crate::cli::confirm::{Findings, Risk};
use crate::cli::error::{Failure, Result};
use crate::cli::output::{Reply, count};
use crate::cli::text;
use crate::cluster::session::Session;
use crate::cluster::stored_chap::uses_stored_chap;
use crate::cluster::{commit, protection};
use crate::config::executor::{Executor, Source};
use crate::config::login_reports::await_responsive_daemons;
use crate::config::progress::Progress;
use crate::lu::create::declared::{self, Images};
use crate::lu::create::layout;
use crate::lu::{Intent, Renames, prune_trashed_mappings};

const LOCK_NOTE: &str = "those secrets are random, so their hosts cannot log in until you run 'auth set' or 'auth rm' of lus host or lus target";

/// The state of the images, compared with the spec.
#[derive(Default)]
struct ImageChanges<'a> {
    /// One entry for each disk that is not in the map.
    new: Vec<Option<NewDisk>>,
    /// The disks whose images must be created, with their index in `new`.
    missing: Vec<(usize, &'a Disk)>,
    /// The disks that could be meant as new ones, but whose images have data.
    adopted: Vec<&'a Disk>,
    /// The images that must grow, with their new size.
    growing: Vec<(LuName, u64)>,
    differences: Vec<Difference>,
    notes: Vec<String>,
    /// The first failure to inspect an existing disk because its pool does not answer.
    unanswered: Option<Failure>,
}

impl ApplyArgs {
    /// Runs `lus apply`.
    ///
    /// # Errors
    /// Any problem of the file, with its line; a failure of a step, after which the command can be repeated.
    pub(crate) async fn run(&self, session: &Session) -> Result<Reply> {
        let spec = self.read()?;
        let map = map_or_empty(session).await?;
        let renames = Renames::find(session, &map, spec.disk_names(), Intent::Grant).await;
        let map = renames.record(session, map, self.dry_run).await;
        let disks = Disks::new(&spec, &map).map_err(|error| self.failure(error))?;
        let mut images = Images::new(session).await?;
        let mut found = self.inspect(session, &map, &disks, &mut images).await?;
        images.check_room().await?;
        let prunable = map.targets().filter(|_| self.prune).map(|target| &target.iqn);
        let targets: BTreeSet<&Iqn> =
            spec.targets.iter().map(|target| &target.name).chain(prunable).collect();
        let logins = session.logins(&Vec::from_iter(targets.into_iter().cloned())).await?;
        let check = |new: &[Option<NewDisk>]| {
            let plan =
                plan::plan(&spec, &map, &disks, new, self.prune).map_err(|error| self.failure(error))?;
            let checked = lus_spec::check(&plan, &map, &session.store().origin(), &logins);
            checked.map(|(batches, after)| (plan, batches, after)).map_err(|error| self.failure(error))
        };
        let (plan, mut batches, after) = check(&found.new)?;
        for (name, _) in &found.growing {
            renames.check(session, &map, name, Intent::Change).await?;
        }
        self.check_steps(session, &map, &disks, &plan, &renames).await?;
        for step in plan.steps() {
            if let Op::RegisterByName(target, host, is_on) = &step.op {
                let checked = registrations::check(session, &after, target, host, *is_on).await;
                checked.map_err(|failure| self.at(step.line, failure))?;
            }
        }
        // The check has assumed that every daemon reports its logins. One that does not would stop the real run halfway.
        let needs_reports = !self.dry_run
            && (plan.reuses_luns || map.all_quarantined_luns().next().is_some())
            && lus_spec::check_as_reported(&plan, &map, &session.store().origin(), &logins).is_err();
        let mut risks = Risks::new(self);
        risks.add_plan(session, &spec, &plan, (&map, &after), &logins).await?;
        for (disk, doubt) in doubtful_names(&map, &disks, &plan, &found, &mut images).await? {
            risks.add(
                Risk::SuspectInput,
                disk.line,
                Errno::EPERM,
                format!("{} is a new, empty image; {doubt}", disk.name),
            );
        }
        for disk in &found.adopted {
            let advice = match declared::is_foreign(session, disk) {
                true => "the entry is from another cluster, so check that the image is a copy of that disk",
                false => "to use that data, omit the size, or else choose another name",
            };
            let why = format!(
                "image {} exists and has data, which the disk's hosts would get; {advice}",
                disk.name
            );
            risks.add(Risk::WiderAccess, disk.line, Errno::EEXIST, why);
        }
        let mut secrets = SecretChanges::plan(session, self, &spec, &after, &mut risks).await?;
        let keys = KeyChanges::plan(session, self, &spec, &map, &after, &mut risks).await?;
        // An unresponsive pool must not stop a file that ends access or replaces a key.
        let revokes = revoked_lus(&map, &after, &map.diff(&after)).is_some()
            || !(secrets.differences.is_empty() && keys.differences.is_empty());
        let unanswered = match found.unanswered.take() {
            Some(failure) if !revokes => return Err(failure),
            unanswered => unanswered,
        };
        let stored = session.secrets_if_permitted().await?;
        let remembered =
            if commit::adds_entries(&map, &after) { session.remembered().await? } else { Default::default() };
        let (next, asked) = (secrets.applied_to(stored.as_ref())?, Asked::new(&spec, &map, &after));
        let (old, new) = (Access::new(&map, stored.as_ref()), Access::new(&after, Some(&next)));
        // Omitted limits stay unless they are pruned, as for a host or disk that was never removed.
        let (limits, ends): (Vec<_>, Vec<_>) = ended(&old, &new, &remembered)
            .into_iter()
            .partition(|it| !self.prune && is_returning_limit(&old, &new, it) && !asked.includes(it));
        let (asked, unasked): (Vec<_>, Vec<_>) =
            ends.into_iter().partition(|it| !it.widens() || asked.includes(it));
        // A script may set the secrets afterwards. Random ones keep the returning hosts out until then.
        let locks = unasked.iter().map(|end| returning_key(&old, end)).collect::<Option<BTreeSet<_>>>();
        let locks = locks
            .filter(|locks| !self.confirmation.accepts(Risk::WiderAccess) && !secrets.removes_any(locks));
        let locked = match locks {
            Some(locks) => secrets.lock(session, locks).map(|()| &unasked[..])?,
            None => {
                risks.add_widenings(&unasked);
                &[]
            }
        };
        let risks = risks.confirm()?;
        let differences = plan.steps().filter_map(|step| step.difference.as_ref());
        let mut differences: Vec<Difference> = differences
            .chain(&found.differences)
            .chain(&secrets.differences)
            .chain(&keys.differences)
            .cloned()
            .collect();
        let mut notes: Vec<String> =
            found.notes.drain(..).chain(plan.notes).chain(risks.messages()).collect();
        notes.extend(protection::warning(&asked, &map, &after));
        notes.extend(protection::kept(limits.iter().chain(locked)));
        notes.extend((!locked.is_empty()).then(|| LOCK_NOTE.to_owned()));
        let secured = KnownSecrets::Read(Some(secrets.applied_to(stored.as_ref())?));
        notes.extend(missing_secrets(&spec, (&map, &after), &secured));
        if self.dry_run {
            notes.extend(impact::preview(session, &map, &after).await);
        } else if !differences.is_empty() {
            if needs_reports {
                await_responsive_daemons(session).await?;
            }
            let work = async {
                session.load_or_create_map().await?;
                if self.create_images(&mut found, &mut images).await? {
                    (_, batches, _) = check(&found.new)?;
                }
                let executor = Executor {
                    source: Source::Apply(&self.input),
                    chap: &secrets.set,
                    uses_stored_chap: stored.as_ref().is_some_and(|it| uses_stored_chap(it, &map, &after)),
                    tls_keys: &keys.added,
                    removed_later: secrets.removed_subjects().chain(keys.removed_subjects()).collect(),
                    limits: &limits,
                };
                let done = executor.run(session, batches).await?;
                change_images(session, found.growing, done.to_detach).await?;
                keys.remove(session).await?;
                secrets.remove_all(session).await
            };
            work.await.map_err(|failure| {
                Failure::new(
                    failure.errno,
                    format!(
                        "{}\nthe file may be partly applied; repeat the command to finish",
                        failure.message
                    ),
                )
            })?;
        }
        let (pruned, failures) = match self.prune {
            // A disk may have taken its mappings to the trash since the plan was made.
            true => prune_trashed_mappings(session, &*map_or_empty(session).await?, self.dry_run).await,
            false => Default::default(),
        };
        differences.extend(pruned);
        let reply = failures.into_iter().fold(self.reply(&differences, notes, &risks), Reply::with_failure);
        Ok(match unanswered {
            Some(failure) => reply.with_failure(Failure::new(
                failure.errno,
                format!(
                    "{}, so its images were neither checked nor resized; the other changes do not need it. Repeat the \
                     command when the pool works",
                    failure.message
                ),
            )),
            None => reply,
        })
    }

    fn read(&self) -> Result<Spec> {
        let raw = text::read_file_or_stdin(&self.input, lus_spec::FILE_BYTES_MAX as u64)?;
        let text = text::decoded(&raw);
        let text = std::str::from_utf8(&text).map_err(|error| {
            let line = text[..error.valid_up_to()].split(|byte| *byte == b'\n').count();
            self.at(line, Failure::invalid("the file is neither UTF-8 nor UTF-16; convert it to one of them"))
        })?;
        lus_spec::parse(text).map_err(|error| self.failure(error))
    }

    async fn inspect<'a>(
        &self,
        session: &Session,
        map: &LusMap,
        disks: &Disks<'a>,
        images: &mut Images<'_>,
    ) -> Result<ImageChanges<'a>> {
        let (mut changes, mut silent_pools) = (ImageChanges::default(), HashSet::new());
        let mut progress = Progress::new("checking disks", disks.matches.len());
        for found in &disks.matches {
            let (Match::Existing(disk, _) | Match::New(disk)) = *found;
            let at = |failure| self.at(disk.line, failure);
            let (name, current) = match *found {
                Match::Existing(_, lu) => {
                    match inspect_existing(session, (disk, lu), images, &mut silent_pools).await {
                        Err(failure) if failure.errno == Errno::ETIMEDOUT => {
                            changes.unanswered.get_or_insert(at(failure));
                            (lu.name(), None)
                        }
                        facts => (lu.name(), facts.map_err(at)?.zip(Some(lu.block_size))),
                    }
                }
                Match::New(_) => {
                    let seen = images.inspect(map, disk).await.map_err(at)?;
                    let block_size = seen.new.as_ref().map(|new| new.request.block_size);
                    changes.missing.extend(seen.is_missing.then_some((changes.new.len(), disk)));
                    changes.adopted.extend(seen.has_old_data.then_some(disk));
                    changes.notes.extend(seen.notes);
                    changes.new.push(seen.new);
                    (disk.name.clone(), seen.image.zip(block_size))
                }
            };
            if let Some((image, _)) = &current {
                let keys = layout::differences(&disk.layout, &image.layout).map_err(at)?.join(", ");
                let note = || {
                    format!(
                        "line {}: {name} keeps its {keys}; the file's values apply only to a new image",
                        disk.line
                    )
                };
                changes.notes.extend((!keys.is_empty()).then(note));
            }
            if let Some((ImageFacts { size: current, .. }, block_size)) = current
                && let Some(size) = disk.growth(block_size, current).map_err(|error| self.failure(error))?
            {
                if let Match::Existing(_, lu) = found {
                    disks.check_changeable(&name).map_err(|error| self.failure(error))?;
                    declared::check_operation(session, map, lu, Operation::Grow).await.map_err(at)?;
                }
                let details = format!("size {} -> {}", exact_size(current), exact_size(size));
                changes.differences.push(Action::Change.on("disk", &name, details));
                changes.growing.push((name, size));
            }
            progress.advance(1);
        }
        Ok(changes)
    }

    /// Makes the checks of the ordinary commands that need more than the map, and that no flag overrides.
    async fn check_steps(
        &self,
        session: &Session,
        map: &LusMap,
        disks: &Disks<'_>,
        plan: &Plan,
        renames: &Renames,
    ) -> Result<()> {
        let mut protocols: BTreeSet<_> = map.all_luns().map(|it| (it.lu, it.target.is_nqn())).collect();
        for step in plan.steps() {
            if let Op::Map { lu, .. } = &step.op {
                let intent = if step.op.grants_nothing(map) { Intent::Revoke } else { Intent::Grant };
                let checked = renames.check(session, map, lu, intent).await;
                checked.map_err(|failure| self.at(step.line, failure))?;
            }
            let checked = match &step.op {
                Op::Map { target, lu, .. } => match disks.current(lu) {
                    Some(lu) if protocols.insert((lu.id, target.is_nqn())) => {
                        lun::check_registrants(session, target, lu).await
                    }
                    _ => Ok(()),
                },
                Op::RemoveDisk(name @ LuName::Rbd(_)) => match disks.current(name) {
                    Some(lu) => declared::check_operation(session, map, lu, Operation::Detach).await,
                    None => Ok(()),
                },
                Op::RemoveDiskGroup(name) => declared::check_no_snapshots(session, name).await,
                _ => Ok(()),
            };
            checked.map_err(|failure| self.at(step.line, failure))?;
        }
        Ok(())
    }

    /// Creates the missing images. Returns whether there were any. After an interruption, the next apply finds the images
    /// and adds them.
    async fn create_images(&self, found: &mut ImageChanges<'_>, images: &mut Images<'_>) -> Result<bool> {
        let mut progress = Progress::new("creating images", found.missing.len());
        for (index, disk) in &found.missing {
            let Some(new) = &mut found.new[*index] else { continue };
            images.create(disk, &mut new.request).await.map_err(|failure| self.at(disk.line, failure))?;
            progress.advance(1);
        }
        Ok(!found.missing.is_empty())
    }

    fn reply(&self, differences: &[Difference], mut notes: Vec<String>, risks: &Findings<'_>) -> Reply {
        let plain: String = differences.iter().map(|difference| format!("{difference}\n")).collect();
        let json = json!({
            "changed": !differences.is_empty(),
            "dry_run": self.dry_run,
            "needs_confirmation": risks.needed_options().is_some(),
            "unconfirmed": risks.unconfirmed(),
            "changes": differences,
        });
        notes.extend(risks.needed_options().map(|it| format!("without --dry-run, this needs {it}")));
        let summary = match (differences.len(), self.dry_run) {
            (0, _) => "nothing to change".to_owned(),
            (changes, true) => format!("nothing was changed; would make {}", count(changes, "change")),
            (changes, false) => format!("made {}", count(changes, "change")),
        };
        notes.into_iter().fold(Reply::data(plain, json), Reply::note).note(summary)
    }
}

/// Checks the name in the entry of an existing disk, and reads its image if the entry has a size.
///
/// # Errors
/// ETIMEDOUT if a pool does not answer. That pool joins `silent_pools`, and is not awaited again.
async fn inspect_existing(
    session: &Session,
    (disk, lu): (&Disk, &Lu),
    images: &mut Images<'_>,
    silent_pools: &mut HashSet<String>,
) -> Result<Option<ImageFacts>> {
    let (LuName::Rbd(written), Backend::Rbd { image: current, .. }) = (&disk.name, &lu.backend) else {
        return Ok(None);
    };
    if written != current && disk.id.is_none() {
        unless_silent(silent_pools, written, declared::check_former_name(session, disk, lu)).await?;
    }
    match disk.size {
        None => Ok(None),
        Some(_) => unless_silent(silent_pools, current, images.facts(lu)).await,
    }
}

async fn unless_silent<T>(
    silent_pools: &mut HashSet<String>,
    image: &ImageSpec,
    lookup: impl Future<Output = Result<T>>,
) -> Result<T> {
    if silent_pools.contains(image.pool()) {
        return Err(declared::unresponsive(image));
    }
    let found = lookup.await;
    if found.as_ref().is_err_and(|failure| failure.errno == Errno::ETIMEDOUT) {
        silent_pools.insert(image.pool().to_owned());
    }
    found
}

/// Returns the missing images whose names are probably mistakes, each with the reason.
async fn doubtful_names<'a>(
    map: &LusMap,
    disks: &Disks<'_>,
    plan: &Plan,
    found: &ImageChanges<'a>,
    images: &mut Images<'_>,
) -> Result<Vec<(&'a Disk, String)>> {
    let pruned = plan.steps().filter_map(|step| match &step.op {
        Op::RemoveDisk(LuName::Rbd(spec)) => Some((spec.image(), spec)),
        _ => None,
    });
    let (pruned, mut doubts) = (pruned.collect::<HashMap<_, _>>(), Vec::new());
    for (_, disk) in &found.missing {
        let LuName::Rbd(spec) = &disk.name else { continue };
        let doubt = match pruned.get(spec.image()) {
            Some(old) => {
                let migrate = lus_map::command!("lus lu migrate {} {}", old, spec);
                Some(format!("to move the data of {old} there instead: {migrate}"))
            }
            None => images.doubt_name(map, disks, spec).await?,
        };
        doubts.extend(doubt.map(|doubt| (*disk, doubt)));
    }
    Ok(doubts)
}

async fn change_images(session: &Session, growing: Vec<(LuName, u64)>, detached: Vec<LuName>) -> Result<()> {
    let mut progress = Progress::new("growing images", growing.len());
    for (name, size) in growing {
        declared::grow(session, name, size).await?;
        progress.advance(1);
    }
    let mut progress = Progress::new("removing disks", detached.len());
    for name in detached {
        declared::detach(session, name).await?;
        progress.advance(1);
    }
    Ok(())
}
