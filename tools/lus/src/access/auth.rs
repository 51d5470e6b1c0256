//! `lus target auth`, `lus host auth` and `lus discovery auth`: CHAP configuration. Secrets are read from a file or
//! stdin, or generated. They are never taken from the command line, which other users can see.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use clap::{Args, Subcommand};
use lus_map::{Chap, Credentials, DhchapKey, Iqn, LusMap, Secret, Secrets, Subject, change};
use serde_json::{Value, json};

use crate::access::target::no_such_target;
use crate::access::withdrawn;
use crate::cli::error::{Failure, Result};
use crate::cli::output::{Reply, count, first_few};
use crate::cli::table::{Align, Column, table};
use crate::cli::text::lines as lines_of;
use crate::cluster::session::Session;

/// Maximum size of a secrets file. Enough for two secrets of the maximum length.
pub(crate) const FILE_BYTES_MAX: u64 = 1024;
/// Length of a generated CHAP secret in characters. 16 characters of `SECRET_ALPHABET` give 96 random bits, and Windows
/// accepts only 12 to 16.
const GENERATED_SECRET_LEN: usize = 16;
/// The 64 characters used in generated secrets. All initiators accept them, and they need no escaping in a URL.
const SECRET_ALPHABET: &[u8; 64] = b"ABCDEFGHIJKLMNOPQRSTUVWXYZabcdefghijklmnopqrstuvwxyz0123456789-_";
/// How long to wait until every daemon has a change. A dead daemon loses its watch well before that.
pub(crate) const ACK_TIMEOUT: Duration = Duration::from_secs(30);
/// The number of hosts up to which a file's changes of keys are recorded one by one.
const EVENTS_MAX: usize = 16;
/// Default CHAP name for discovery sessions.
pub(crate) const DISCOVERY_NAME: &str = "lus";

const TARGET_EXAMPLES: &str = "\
Examples:
    lus target auth set iqn.2026-11.com.example:store --chap-name backup
    lus target auth set iqn.2026-11.com.example:store --chap-name backup -i secret.txt

From their next login, all hosts of the target must authenticate with this name and secret, except hosts that have their own \
(lus host auth set). Existing sessions continue until lus host disconnect --withdrawn. Without -i, a secret is generated and printed only once.";

const HOST_EXAMPLES: &str = "\
Examples:
    lus host auth set iqn.2026-11.com.example:store iqn.1994-05.com.redhat:web1
    lus host auth set iqn.2026-11.com.example:store iqn.1994-05.com.redhat:web1 --mutual -i secrets.txt
    pass show web1 | lus host auth set iqn.2026-11.com.example:store iqn.1994-05.com.redhat:web1 -i -

A host's own credentials override those of the target. Windows requires secrets of 12 \
to 16 characters. Without -i, the secrets are generated and printed only once.

An NVMe subsystem uses DH-HMAC-CHAP. Its secrets are keys of the form DHHC-1:00:...:, as from nvme gen-dhchap-key. \
Give the host's to nvme connect --dhchap-secret, and the target's to --dhchap-ctrl-secret. CHAP names do not apply.";

const DISCOVERY_EXAMPLES: &str = "\
Examples:
    lus discovery auth set --chap-name everyone

Initiators must then authenticate with this name and secret to discover targets. Discovery credentials are independent of target credentials.";

/// Options shared by the `auth set` commands: the source of the secrets, and mutual CHAP.
#[derive(Debug, Args)]
pub(crate) struct SecretArgs {
    /// Read the host's CHAP secret from the first line of FILE (- for stdin); with --mutual, read the target's secret
    /// from the second line
    #[arg(short, long = "in-file", value_name = "FILE")]
    input: Option<PathBuf>,
    /// Enable mutual CHAP: the target also authenticates to the host
    #[arg(long)]
    mutual: bool,
    /// The target's CHAP name for mutual CHAP [default: the target's iSCSI name, or lus for discovery]
    #[arg(long, value_name = "NAME", requires = "mutual")]
    mutual_name: Option<String>,
    /// Remove the target's secret for mutual CHAP, which is otherwise kept
    #[arg(long, conflicts_with = "mutual")]
    no_mutual: bool,
    /// Replace a secret that hosts use by a generated one, or accept a secret in the file that was removed or replaced before
    #[arg(long = "yes-i-really-mean-it")]
    really: bool,
}

/// Subcommands of `lus target auth`.
#[derive(Debug, Subcommand)]
pub(crate) enum TargetAuth {
    /// Require CHAP for the hosts of a target, or DH-HMAC-CHAP for those of a subsystem
    #[command(after_long_help = TARGET_EXAMPLES)]
    Set {
        /// Target IQN
        #[arg(value_name = "IQN")]
        target: Iqn,
        /// CHAP user name for the hosts [default: the target's iSCSI name]
        #[arg(long, value_name = "NAME")]
        chap_name: Option<String>,
        #[command(flatten)]
        secrets: SecretArgs,
    },
    /// Remove a target's CHAP secret or NVMe key; per-host secrets still apply
    Rm {
        /// Target IQN
        #[arg(value_name = "IQN")]
        target: Iqn,
    },
    /// List the targets that have a CHAP secret or NVMe key (secrets are not shown)
    Ls,
}

/// Subcommands of `lus host auth`.
#[derive(Debug, Subcommand)]
pub(crate) enum HostAuth {
    /// Require CHAP or DH-HMAC-CHAP for a host, with its own secret
    #[command(after_long_help = HOST_EXAMPLES)]
    Set {
        /// Target IQN
        #[arg(value_name = "IQN")]
        target: Iqn,
        /// Initiator IQN of the host
        #[arg(value_name = "INITIATOR_IQN")]
        initiator: Iqn,
        /// CHAP user name for the host [default: the host's iSCSI name]
        #[arg(long, value_name = "NAME")]
        chap_name: Option<String>,
        #[command(flatten)]
        secrets: SecretArgs,
    },
    /// Remove a host's CHAP secret or NVMe key; the target's secret, if any, then applies
    Rm {
        /// Target IQN
        #[arg(value_name = "IQN")]
        target: Iqn,
        /// Initiator IQN of the host
        #[arg(value_name = "INITIATOR_IQN")]
        initiator: Iqn,
    },
    /// List the hosts that have their own CHAP secret or NVMe key (secrets are not shown)
    Ls {
        /// Target IQN or subsystem NQN [default: all]
        #[arg(value_name = "IQN")]
        target: Option<Iqn>,
    },
}

/// Subcommands of `lus discovery`.
#[derive(Debug, Subcommand)]
pub(crate) enum DiscoveryCommand {
    /// Manage CHAP authentication for discovery
    #[command(subcommand)]
    Auth(DiscoveryAuth),
}

/// Subcommands of `lus discovery auth`.
#[derive(Debug, Subcommand)]
pub(crate) enum DiscoveryAuth {
    /// Require CHAP for discovery
    #[command(after_long_help = DISCOVERY_EXAMPLES)]
    Set {
        /// CHAP user name for the hosts
        #[arg(long, value_name = "NAME", default_value = DISCOVERY_NAME)]
        chap_name: String,
        #[command(flatten)]
        secrets: SecretArgs,
    },
    /// Disable CHAP for discovery
    Rm,
    /// Show whether discovery requires CHAP (the secret is not shown)
    Ls,
}

impl TargetAuth {
    /// Runs the subcommand.
    pub(crate) async fn run(&self, session: &Session) -> Result<Reply> {
        match self {
            Self::Set { target, chap_name, secrets } => {
                check_target(&*session.map().await?, target)?;
                let name = chap_name.as_deref().unwrap_or(target.as_str());
                set(session, Subject::Target(target.clone()), name, secrets).await
            }
            Self::Rm { target } => remove(session, Subject::Target(target.clone())).await,
            Self::Ls => list(session, |subject| matches!(subject, Subject::Target(_))).await,
        }
    }
}

impl HostAuth {
    /// Runs the subcommand.
    pub(crate) async fn run(&self, session: &Session) -> Result<Reply> {
        match self {
            Self::Set { target, initiator, chap_name, secrets } => {
                check_host(&*session.map().await?, target, initiator)?;
                let name = chap_name.as_deref().unwrap_or(initiator.as_str());
                set(session, Subject::Host(target.clone(), initiator.clone()), name, secrets).await
            }
            Self::Rm { target, initiator } => {
                if initiator.as_str() == lus_map::PLACEHOLDER_IQN
                    && session.map().await?.host(target, initiator).is_some()
                {
                    let why = "this host is the REST API's placeholder, and its secret keeps older daemons from admitting it";
                    return Err(Failure::invalid(why));
                }
                remove(session, Subject::Host(target.clone(), initiator.clone())).await
            }
            Self::Ls { target: Some(target) } => {
                check_target(&*session.map().await?, target)?;
                list(session, |subject| matches!(subject, Subject::Host(of, _) if of == target)).await
            }
            Self::Ls { target: None } => {
                list_with(session, |subject| matches!(subject, Subject::Host(..)), true).await
            }
        }
    }
}

impl DiscoveryCommand {
    /// Runs the subcommand.
    pub(crate) async fn run(&self, session: &Session) -> Result<Reply> {
        let Self::Auth(command) = self;
        match command {
            DiscoveryAuth::Set { chap_name, secrets } => {
                set(session, Subject::Discovery, chap_name, secrets).await
            }
            DiscoveryAuth::Rm => remove(session, Subject::Discovery).await,
            DiscoveryAuth::Ls => list(session, |subject| *subject == Subject::Discovery).await,
        }
    }
}

/// Checks that a target exists.
///
/// # Errors
/// ENOENT if it does not.
pub(crate) fn check_target(map: &LusMap, target: &Iqn) -> Result<()> {
    map.target(target).map(drop).ok_or_else(|| no_such_target(target))
}

/// Checks that a host may log in to a target: the host was added to the target, or the target is open to any initiator.
///
/// Exception: a host with an "extended" IQN, one that LUS 0.2 cannot parse, must be added even to an open target. LUS
/// 0.2 could not read stored CHAP secrets that contain such an IQN. Adding the host to the map keeps 0.2 from running;
/// storing a secret alone does not.
///
/// # Errors
/// ENOENT, with the command that adds the host.
pub(crate) fn check_host(map: &LusMap, target: &Iqn, initiator: &Iqn) -> Result<()> {
    let found = map.target(target).ok_or_else(|| no_such_target(target))?;
    if target.is_nqn() != initiator.is_nqn() {
        let conflict =
            lus_map::SubsystemConflict::HostProtocol { target: target.clone(), host: initiator.clone() };
        return Err(Failure::invalid(conflict.to_string()));
    }
    if (found.open && !initiator.is_extended()) || map.host(target, initiator).is_some() {
        return Ok(());
    }
    Err(Failure::not_found(format!(
        "host '{initiator}' is not one of target '{target}'; add it with: {}",
        lus_map::command!("lus host add {} {}", target, initiator)
    )))
}

async fn set(session: &Session, subject: Subject, name: &str, args: &SecretArgs) -> Result<Reply> {
    let mut given = match &args.input {
        Some(path) => read_secrets(path, args.mutual, subject.is_nvme())?,
        None => Vec::new(),
    }
    .into_iter();
    let generated = args.input.is_none();
    let mut next = || given.next().map_or_else(|| generate_for(&subject), Ok);
    let (secret, own) = (next()?, args.mutual.then(&mut next).transpose()?);
    let own_name = args.mutual_name.as_deref().unwrap_or(default_names(&subject).1);
    let own = own.map(|own| Credentials::new(own_name, own)).transpose()?;
    let chap = Chap { initiator: Credentials::new(name, secret)?, target: own, changed: session.now() };
    if !generated && let Some(stored) = session.secrets().await? {
        let needs_key = in_effect(&stored, &subject).is_some();
        withdrawn::confirm(&stored, &stored.set(&subject, chap.clone())?, needs_key, args.really)?;
    }
    if generated
        && !args.really
        && let Some(old) = session.secrets().await?.as_ref().and_then(|stored| stored.chap(&subject))
        && !old.is_lock()
        && has_been_used(session, &subject, old).await?
    {
        let why = format!(
            "{subject} has had a secret since {}; a generated one would replace it, and its hosts could not log in \
             again until they have that; to proceed, pass --yes-i-really-mean-it",
            old.changed
        );
        return Err(Failure::new(lusd_ceph::Errno::EPERM, why));
    }
    let shown = generated.then(|| show(&subject, &chap));
    let done = change_credentials(session, &subject, chap, !args.no_mutual).await?;
    Ok(match shown {
        Some(shown) => shown.note(done.joined_notes()),
        None => done,
    })
}

/// Whether a host of `subject` may know its secret `chap`: one is logged in, or has logged out since the secret was set.
/// Discovery sessions leave no record.
async fn has_been_used(session: &Session, subject: &Subject, chap: &Chap) -> Result<bool> {
    let (target, only) = match subject {
        Subject::Discovery => return Ok(true),
        Subject::Target(target) => (target, None),
        Subject::Host(target, host) => (target, Some(host.as_str())),
    };
    let (map, logins) =
        (session.map().await?, session.logins_and_logouts(std::slice::from_ref(target)).await?);
    let has_left = |host: &&str| logins.last_logout(target, host).is_some_and(|when| when > chap.changed);
    let left = map.hosts(target).map(|host| host.initiator.as_str()).filter(has_left);
    let mut users = logins.for_target(target).map(|login| login.initiator.as_str()).chain(left);
    Ok(users.any(|host| only.is_none_or(|only| only == host)))
}

/// Stores the CHAP credentials of `subject` (a host, a target or discovery). With `keep_mutual`, the target's stored
/// secret stays unless `chap` has a new one.
///
/// # Errors
/// The credentials are rejected, or the secrets cannot be read or written.
pub(crate) async fn change_credentials(
    session: &Session,
    subject: &Subject,
    chap: Chap,
    keep_mutual: bool,
) -> Result<Reply> {
    let mut notes = Vec::new();
    let step = |secrets: &Secrets| {
        let stored = secrets.chap(subject);
        let kept = stored.and_then(|it| it.target.clone()).filter(|_| keep_mutual && chap.target.is_none());
        notes = Vec::from_iter(
            kept.is_some().then(|| "the target's secret for mutual authentication is unchanged".to_owned()),
        );
        let new = Chap { target: chap.target.clone().or(kept), ..chap.clone() };
        if new.target.is_none() && in_effect(secrets, subject).is_some_and(|it| it.target.is_some()) {
            notes.push("this ends mutual authentication: a host that requires it cannot log in".to_owned());
        }
        if let Some(old) =
            stored.filter(|old| !subject.is_nvme() && old.initiator.name() != new.initiator.name())
        {
            notes.push(format!(
                "the CHAP name changes from {} to {}",
                old.initiator.name(),
                new.initiator.name()
            ));
        }
        let next = secrets.set(subject, new)?;
        notes.extend(withdrawn::list("this", secrets, &next));
        Ok(Some(next))
    };
    session.change_secrets(step).await?;
    let reply = notes.into_iter().fold(Reply::done(format!("authentication of {subject} set")), Reply::note);
    Ok(record_event(session, subject, "set", reply).await)
}

/// The credentials that apply to `subject`. Those of a host may be its target's.
pub(crate) fn in_effect<'a>(secrets: &'a Secrets, subject: &Subject) -> Option<&'a Chap> {
    match subject {
        Subject::Host(target, host) => secrets.at_login(Some(target), Some(host)),
        _ => secrets.chap(subject),
    }
}

/// The default CHAP names of the initiator and of the target.
pub(crate) fn default_names(subject: &Subject) -> (&str, &str) {
    match subject {
        Subject::Discovery => (DISCOVERY_NAME, DISCOVERY_NAME),
        Subject::Target(target) => (target.as_str(), target.as_str()),
        Subject::Host(target, host) => (host.as_str(), target.as_str()),
    }
}

/// Waits until every daemon has the latest map. One that lost a secret first would admit a removed host without it.
///
/// # Errors
/// EAGAIN after [`ACK_TIMEOUT`].
pub(crate) async fn await_map_on_daemons(session: &Session) -> Result<()> {
    let (start, Some(map)) = (Instant::now(), session.map_if_any().await?) else { return Ok(()) };
    while start.elapsed() < ACK_TIMEOUT {
        let acks = session.store().notify(map.epoch()).finished().await?;
        if acks.missing == 0 && acks.acked.iter().all(|epoch| *epoch >= map.epoch()) {
            return Ok(());
        }
        tokio::time::sleep(Duration::from_millis(250)).await;
    }
    Err(Failure::new(
        lusd_ceph::Errno::EAGAIN,
        "a daemon did not acknowledge the map, so CHAP was not removed",
    ))
}

/// Removes the CHAP credentials of `subject` (a host, a target or discovery).
///
/// # Errors
/// ENOENT if none are set. Also fails if the secrets cannot be read or written.
pub(crate) async fn remove(session: &Session, subject: Subject) -> Result<Reply> {
    session.change_secrets(|secrets| secrets.remove(&subject).map(Some)).await?;
    let reply = Reply::done(format!("authentication of {subject} removed"));
    Ok(record_event(session, &subject, "rm", reply).await)
}

/// Records a changed secret for `lus events`. A failure only adds a note, because the secret is in effect, and a
/// generated one must still be printed.
pub(super) async fn record_event(session: &Session, subject: &Subject, verb: &str, reply: Reply) -> Reply {
    match session.change(|map, origin| Ok(change::auth::record(map, origin, subject, verb))).await {
        Ok(_) => reply,
        Err(failure) => reply.note(format!("lus events will not list this change: {}", failure.message)),
    }
}

/// Records for `lus events` that a file has changed the keys of `subjects`. Many are recorded by their targets or counted, since
/// each event takes an epoch. The keys are in effect, so a failure is ignored.
pub(crate) async fn record_events(
    session: &Session,
    subjects: impl IntoIterator<Item = Subject>,
    verb: &str,
) {
    let mut subjects = BTreeSet::from_iter(subjects);
    if subjects.len() > EVENTS_MAX {
        let widen = |subject| match subject {
            Subject::Host(target, _) => Subject::Target(target),
            other => other,
        };
        subjects = subjects.into_iter().map(widen).collect();
    }
    let (listed, verb) = match subjects.len() {
        0..=EVENTS_MAX => (EVENTS_MAX, verb.to_owned()),
        targets => (1, format!("{verb}-to-{targets}-targets")),
    };
    for subject in subjects.iter().take(listed) {
        record_event(session, subject, &verb, Reply::default()).await;
    }
}

/// Checks that the removal of a target or host deletes no secret or key. Secrets that cannot be read are not deleted.
///
/// # Errors
/// EPERM.
pub(crate) async fn check_no_keys(session: &Session, gone: &Subject) -> Result<()> {
    let Ok(Some(stored)) = session.secrets().await else { return Ok(()) };
    let is_gone = |subject: &Subject| match (gone, subject) {
        (_, Subject::Host(_, host)) if host.as_str() == lus_map::PLACEHOLDER_IQN => false,
        (Subject::Target(target), Subject::Host(of, _)) => target == of,
        _ => gone == subject,
    };
    let chap = stored.iter().filter(|(_, chap)| !chap.is_lock()).map(|(subject, _)| subject.clone());
    let tls = stored.tls_hosts().map(|(host, _)| Subject::Host(host.target.clone(), host.initiator.clone()));
    let owners = BTreeSet::from_iter(chap.chain(tls).filter(is_gone).map(|subject| subject.to_string()));
    if owners.is_empty() {
        return Ok(());
    }
    let why = format!(
        "this deletes the secrets and keys of {}; to proceed, pass --yes-i-really-mean-it",
        first_few(owners.into_iter())
    );
    Err(Failure::new(lusd_ceph::Errno::EPERM, why))
}

/// Removes the CHAP credentials of a target or host that was just removed. If the credentials cannot be removed, for
/// example for lack of caps, adds a warning to `reply`, because they would apply again if the name is reused.
pub(crate) async fn purge_credentials(session: &Session, gone: &Subject, reply: Reply) -> Reply {
    const ADVICE: &str = "its secrets and keys are removed too; if you add the host again, set them again";
    purge_and_advise(session, gone, reply, matches!(gone, Subject::Host(..)).then_some(ADVICE)).await
}

/// [`purge_credentials`] with another note for the case that it has removed any.
pub(crate) async fn purge_and_advise(
    session: &Session,
    gone: &Subject,
    reply: Reply,
    advice: Option<&'static str>,
) -> Reply {
    let step = |secrets: &Secrets| match gone {
        Subject::Target(target) => secrets.remove_target(target),
        Subject::Host(target, host) => secrets.remove_host(target, host),
        Subject::Discovery => Ok(None),
    };
    let purge = async {
        if session.stored_secrets().await?.as_ref().map(step).transpose()?.flatten().is_none() {
            return Ok(None);
        }
        await_map_on_daemons(session).await?;
        let map = session.map().await?;
        let (is_back, is_admitted) = match gone {
            Subject::Host(target, host) => (map.host(target, host).is_some(), map.admits(target, host)),
            Subject::Target(target) => (map.target(target).is_some(), false),
            Subject::Discovery => (false, false),
        };
        if is_back {
            return Err(Failure::new(lusd_ceph::Errno::EEXIST, "it was added again meanwhile"));
        }
        session.change_secrets(step).await.map(|_| Some(is_admitted))
    };
    match purge.await {
        Ok(Some(false)) => advice.into_iter().fold(reply, Reply::note),
        Ok(None) => reply,
        Ok(Some(true)) => reply.note("this ends its own authentication, and the open target still admits it"),
        Err(failure) => {
            reply.note(format!("its secrets and keys, if any, were not removed: {}", failure.message))
        }
    }
}

/// Formats newly generated credentials. This is the only time they are printed.
fn show(subject: &Subject, chap: &Chap) -> Reply {
    let text = |credentials: &Credentials| {
        let secret = String::from_utf8_lossy(credentials.secret().expose()).into_owned();
        (credentials.name().to_owned(), secret)
    };
    let (name, secret) = text(&chap.initiator);
    let (own_name, own_secret) = chap.target.as_ref().map(text).unzip();
    let mut plain = format!("host:    {name} {secret}\n");
    if let (Some(name), Some(secret)) = (&own_name, &own_secret) {
        plain += &format!("target:  {name} {secret}\n");
    }
    let mut json = json!({
        "name": name, "secret": secret, "mutual_name": own_name, "mutual_secret": own_secret
    });
    if let Subject::Host(_, host) = subject {
        json["host"] = json!(host);
    }
    Reply::data(plain, json).note("each secret follows its name, and is printed only once")
}

/// Generates a random CHAP secret.
///
/// # Errors
/// EIO if the system's random number generator fails.
pub(crate) fn generate_secret() -> Result<Secret> {
    let random: [u8; GENERATED_SECRET_LEN] = random_bytes()?;
    Ok(Secret::new(&random.map(|byte| SECRET_ALPHABET[usize::from(byte) % SECRET_ALPHABET.len()]))?)
}

/// Generates a random DH-HMAC-CHAP key. Fails like [`generate_secret`].
pub(crate) fn generate_dhchap_key() -> Result<Secret> {
    Ok(DhchapKey::encode(&random_bytes()?))
}

/// Generates the kind of secret that `subject` needs. Fails like [`generate_secret`].
pub(crate) fn generate_for(subject: &Subject) -> Result<Secret> {
    if subject.is_nvme() { generate_dhchap_key() } else { generate_secret() }
}

/// Generates credentials that nobody knows yet. Fails like [`generate_secret`].
pub(crate) fn random_chap(session: &Session, subject: &Subject) -> Result<Chap> {
    let initiator = Credentials::new(default_names(subject).0, generate_for(subject)?)?;
    Ok(Chap { initiator, target: None, changed: session.now() })
}

pub(super) fn random_bytes<const N: usize>() -> Result<[u8; N]> {
    let mut random = [0; N];
    getrandom::fill(&mut random).map_err(|error| {
        Failure::new(lusd_ceph::Errno::EIO, format!("cannot generate random numbers: {error}"))
    })?;
    Ok(random)
}

/// Reads the secrets from a file, one per line: one secret, or two for mutual CHAP.
fn read_secrets(path: &Path, mutual: bool, is_nvme: bool) -> Result<Vec<Secret>> {
    let text = crate::cli::text::read_file_or_stdin(path, FILE_BYTES_MAX)?;
    let shown = path.display();
    parse_secrets(&secret_lines(path, &text, is_nvme)?, mutual)
        .map_err(|failure| Failure::new(failure.errno, format!("{shown}: {}", failure.message)))
}

/// Splits the file of secrets at `path` into lines. Spaces can be part of a CHAP secret, but not of an NVMe key.
///
/// # Errors
/// EINVAL if an NVMe key has a character outside ASCII, which is often invisible.
pub(crate) fn secret_lines(path: &Path, text: &[u8], is_nvme: bool) -> Result<Vec<Vec<u8>>> {
    let mut lines = lines_of(text);
    if !is_nvme {
        // An editor can leave a line of spaces before or after the secrets.
        let is_text = |line: &Vec<u8>| !line.trim_ascii().is_empty();
        if let (Some(first), Some(last)) = (lines.iter().position(is_text), lines.iter().rposition(is_text)) {
            lines = lines.drain(first..=last).collect();
        }
        return Ok(lines);
    }
    for line in &lines {
        let Some(at) = line.iter().position(|byte| !byte.is_ascii()) else { continue };
        let what = match &line[at..] {
            // In UTF-8 or in Latin-1.
            [0xc2, 0xa0, ..] | [0xa0, ..] => "a no-break space",
            _ => "a character that is not ASCII",
        };
        let why = format!("{}: the key has {what} in column {}; remove it", path.display(), at + 1);
        return Err(Failure::invalid(why));
    }
    Ok(lines.iter().map(|line| line.trim_ascii().to_vec()).filter(|line| !line.is_empty()).collect())
}

fn parse_secrets(lines: &[Vec<u8>], mutual: bool) -> Result<Vec<Secret>> {
    let wanted = match mutual {
        false => "expected one line with the secret (two with --mutual)",
        true => "expected two lines: the host's secret and the target's",
    };
    match (lines.len(), mutual) {
        (1, false) | (2, true) => lines.iter().map(|line| parse_secret(line)).collect(),
        (0, _) => Err(Failure::invalid(format!("the file is empty; {wanted}"))),
        (found, _) => Err(Failure::invalid(format!("the file has {}; {wanted}", count(found, "line")))),
    }
}

pub(crate) fn parse_secret(line: &[u8]) -> Result<Secret> {
    // Warn about leading or trailing whitespace in a secret: it is invisible, and a failed login would not reveal the
    // cause.
    if line.first().is_some_and(u8::is_ascii_whitespace) || line.last().is_some_and(u8::is_ascii_whitespace) {
        crate::cli::output::print_stderr(
            "warning: the secret begins or ends with a space, which is kept as part of the secret",
        );
    }
    Ok(Secret::new(line)?)
}

const COLUMNS: [Column; 5] = [
    ("FOR", Align::Left),
    ("NAME", Align::Left),
    ("MUTUAL", Align::Left),
    ("CHANGED", Align::Left),
    ("KEY", Align::Left),
];

/// Lists the CHAP names, the time of each change and the ID of each secret, but no secret.
pub(crate) async fn list(session: &Session, wanted: impl Fn(&Subject) -> bool) -> Result<Reply> {
    list_with(session, wanted, false).await
}

/// [`list`], with a column for each host's target if `shows_target`.
async fn list_with(
    session: &Session,
    wanted: impl Fn(&Subject) -> bool,
    shows_target: bool,
) -> Result<Reply> {
    let secrets = session.secrets().await?;
    let found = || secrets.iter().flat_map(Secrets::iter).filter(|(subject, _)| wanted(subject));
    let own_name = |chap: &Chap| chap.target.as_ref().map(|own| own.name().to_owned());
    let key_id = |chap: &Chap| {
        secrets.as_ref().filter(|_| !chap.is_lock()).map(|it| it.key_id(chap.initiator.fingerprint()))
    };
    let rows = found().map(|(subject, chap)| {
        let name = match subject {
            Subject::Discovery => "discovery".to_owned(),
            Subject::Target(name) | Subject::Host(_, name) => name.to_string(),
        };
        let own = own_name(chap).unwrap_or_else(|| "-".to_owned());
        let changed = if chap.is_lock() { "locked".to_owned() } else { chap.changed.to_string() };
        let mut row = vec![
            name,
            chap.initiator.name().to_owned(),
            own,
            changed,
            key_id(chap).map_or_else(|| "-".to_owned(), |id| id.to_string()),
        ];
        if let (Subject::Host(target, _), true) = (subject, shows_target) {
            row.push(target.to_string());
        }
        row
    });
    let json: Vec<Value> = found()
        .map(|(subject, chap)| {
            let (target, host) = match subject {
                Subject::Discovery => (None, None),
                Subject::Target(target) => (Some(target), None),
                Subject::Host(target, initiator) => (Some(target), Some(initiator)),
            };
            json!({
                "target": target,
                "host": host,
                "name": chap.initiator.name(),
                "mutual_name": own_name(chap),
                "changed": chap.changed,
                "locked": chap.is_lock(),
                "key_id": key_id(chap),
            })
        })
        .collect();
    let columns = Vec::from_iter(COLUMNS.into_iter().chain(shows_target.then_some(("TARGET", Align::Left))));
    Ok(Reply::data(table(&columns, rows), json))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn chap_secret_file_must_have_one_valid_secret_or_two_for_mutual_chap() {
        let of = |text: &str, mutual| {
            let secrets = parse_secrets(&secret_lines(Path::new("file"), text.as_bytes(), false)?, mutual)?;
            Ok::<_, Failure>(secrets.iter().map(|secret| secret.expose().to_vec()).collect::<Vec<_>>())
        };
        let (host, target) = (b"secret of host".to_vec(), b"secret of disk".to_vec());
        for text in [
            "secret of host",
            "secret of host\n",
            "\u{feff}secret of host\r\n",
            "secret of host\n\n",
            " \nsecret of host\n\n \t \n",
        ] {
            assert_eq!(of(text, false).unwrap(), std::slice::from_ref(&host), "{text:?}");
        }
        assert_eq!(of("secret of host\nsecret of disk\n", true).unwrap(), [host, target]);
        for (text, mutual) in [
            ("", false),
            ("too short", false),
            ("secret of host\nsecret of disk", false),
            ("secret of host", true),
            ("secret of host\nshort", true),
            ("secret of\thost", false),
        ] {
            assert!(of(text, mutual).is_err(), "{text:?}");
        }
    }

    #[test]
    fn generated_secrets_are_unique_and_12_to_16_characters_long() {
        let (one, other) = (generate_secret().unwrap(), generate_secret().unwrap());
        assert_ne!(one, other);
        assert!((12..=16).contains(&one.expose().len()));
        assert!(one.expose().iter().all(|byte| SECRET_ALPHABET.contains(byte)));
    }

    #[test]
    fn show_prints_both_chap_names_and_secrets() {
        let secret = |text: &[u8]| Secret::new(text).unwrap();
        let target = Some(Credentials::new("disk", secret(b"secret-of-disk")).unwrap());
        let initiator = Credentials::new("web1", secret(b"secret-of-host")).unwrap();
        let chap = Chap { initiator, target, changed: lus_map::Timestamp(0) };
        let reply = format!("{:?}", show(&Subject::Discovery, &chap));
        assert!(reply.contains("web1 secret-of-host") && reply.contains("disk secret-of-disk"), "{reply}");
    }

    #[test]
    fn host_with_a_nonstandard_name_must_be_added_before_it_gets_a_secret() {
        use lus_map::change;

        use crate::testing::{empty, then};

        let [target, web, aix]: [Iqn; 3] =
            ["iqn.2026-11.io.lus:t", "iqn.1994-05.com.redhat:web1", "iqn.localhost.hostid.7f000001"]
                .map(|name| name.parse().unwrap());
        let map = then(&empty(), |map, origin| change::target::create(map, origin, &target, true));
        assert!(check_host(&map, &target, &web).is_ok());
        assert!(check_host(&map, &target, &aix).unwrap_err().message.contains("lus host add"));
        let map = then(&map, |map, origin| change::host::add(map, origin, &target, &aix));
        assert!(check_host(&map, &target, &aix).is_ok());
    }
}
