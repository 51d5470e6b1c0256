//! `lus host tls`. The requirement is in the map and the keys are in the secrets. A key is stored before the requirement
//! and removed after it, so an interrupted command locks no host out, and can be repeated.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use clap::{Args, Subcommand};
use lus_map::secrets::TlsChange;
use lus_map::tls::TlsKey;
use lus_map::{HostKey, Iqn, LusMap, Secrets, Subject, change, command};
use lusd_ceph::Errno;
use serde_json::json;

use crate::access::host::connections::Selection;
use crate::access::{auth, impact, withdrawn};
use crate::cli::error::{Failure, Kind, Result};
use crate::cli::options::Really;
use crate::cli::output::{Reply, count};
use crate::cli::table::{Align, table_with_optional};
use crate::cli::text;
use crate::cluster::session::Session;

const SET_EXAMPLES: &str = "\
Examples:
    lus host tls set nqn.2026-11.com.example:store nqn.2026-11.com.example:web1
    lus host tls set nqn.2026-11.com.example:store nqn.2026-11.com.example:web1 -i web1.key

The command prints what to run on the host. Without -i, a key is generated and printed only once. A host that has plain \
connections needs --yes-i-really-mean-it. They end at once, and its I/O waits, so run those commands within a minute.

To replace a key, run the command again, update the host, and then run lus host tls drop-old. Until then, old keys stay valid.";

/// One host of a subsystem.
#[derive(Debug, Args)]
pub(crate) struct HostArgs {
    /// Subsystem NQN
    #[arg(value_name = "NQN")]
    pub(super) target: Iqn,
    /// NQN of the host
    #[arg(value_name = "HOST_NQN")]
    pub(super) initiator: Iqn,
}

/// Subcommands of `lus host tls`.
#[derive(Debug, Subcommand)]
pub(crate) enum HostTls {
    /// Give a host a new TLS key, and refuse its plain connections
    #[command(after_long_help = SET_EXAMPLES)]
    Set {
        #[command(flatten)]
        host: HostArgs,
        /// Read a key of the form NVMeTLSkey-1:01:...: from FILE (- for stdin)
        #[arg(short, long = "in-file", value_name = "FILE")]
        input: Option<PathBuf>,
        /// End the plain connections of a connected host, and accept a key in the file that was dropped or removed before
        #[arg(long = "yes-i-really-mean-it")]
        really: bool,
    },
    /// Accept only a host's newest TLS key, and end the connections that use another one
    DropOld {
        #[command(flatten)]
        host: HostArgs,
        #[command(flatten)]
        really: Really,
    },
    /// Remove a host's TLS keys, and let it connect in plain text
    Rm(HostArgs),
    /// List the hosts that use TLS (keys are not shown)
    Ls {
        /// Subsystem NQN [default: all]
        #[arg(value_name = "NQN")]
        target: Option<Iqn>,
    },
}

impl HostTls {
    /// Runs the subcommand.
    pub(crate) async fn run(&self, session: &Session) -> Result<Reply> {
        match self {
            Self::Set { host, input, really } => host.set(session, input.as_deref(), *really).await,
            Self::DropOld { host, really } => host.drop_old(session, really.yes).await,
            Self::Rm(host) => host.remove(session).await,
            Self::Ls { target } => {
                if let Some(target) = target {
                    auth::check_target(&*session.map().await?, target)?;
                }
                list(session, target.as_ref()).await
            }
        }
    }
}

/// The effect of a change on a host's keys.
#[derive(Default)]
struct KeyCounts {
    before: usize,
    after: usize,
}

impl HostArgs {
    fn subject(&self) -> Subject {
        Subject::Host(self.target.clone(), self.initiator.clone())
    }

    fn key(&self) -> HostKey {
        HostKey { target: self.target.clone(), initiator: self.initiator.clone() }
    }

    fn has_no_key(&self) -> Failure {
        Failure::not_found(format!("{} has no TLS key", self.subject())).with_kind(Kind::Absent)
    }

    async fn is_required(&self, session: &Session) -> Result<bool> {
        Ok(session.map().await?.host(&self.target, &self.initiator).is_some_and(|host| host.tls))
    }

    async fn change_keys(&self, session: &Session, change: TlsChange) -> Result<KeyCounts> {
        let host = self.key();
        let mut counts = KeyCounts::default();
        let step = |secrets: &Secrets| {
            let next = secrets.with_tls(&[(host.clone(), change.clone())], session.now())?;
            counts.before = secrets.tls_keys(&host).len();
            counts.after = next.as_ref().unwrap_or(secrets).tls_keys(&host).len();
            Ok(next)
        };
        session.change_secrets(step).await?;
        Ok(counts)
    }

    async fn set(&self, session: &Session, input: Option<&Path>, really: bool) -> Result<Reply> {
        let Self { target, initiator } = self;
        let require = |map: &_, origin: &_| change::host::require_tls(map, origin, target, initiator, true);
        // A refused command must store no key, which would keep older versions from changing the secrets.
        let map = session.map().await?;
        auth::check_host(&map, target, initiator)?;
        require(&map, &session.store().origin())?;
        impact::check_disruption(session, really, require).await?;
        let key = match input {
            Some(path) => parse_key_file(path, &text::read_file_or_stdin(path, auth::FILE_BYTES_MAX)?)?,
            None => TlsKey::new(auth::random_bytes()?),
        };
        let shown = input.is_none().then(|| key.expose());
        let (add, mut returned) = (TlsChange::Add(key), None);
        if let Some(stored) = session.secrets().await?
            && let Some(next) = stored.with_tls(&[(self.key(), add.clone())], session.now())?
        {
            let needs_key = map.host(target, initiator).is_some_and(|host| host.tls);
            returned = withdrawn::confirm(&stored, &next, needs_key, really)?;
        }
        let counts = self.change_keys(session, add).await?;
        let changed = session.change(require).await?;
        let portals = self.portals(&map);
        let (commands, old_keys) = (self.host_commands(&portals, shown.as_deref()), counts.after - 1);
        let key_step = match &shown {
            Some(key) => format!("key: {key}\n\n"),
            None => format!("Save the key on the host as {}, unless it is there already.\n", self.key_file()),
        };
        let plain = format!(
            "{key_step}Run on the host, which needs nvme-cli, ktls-utils and lus-host:\n    {}\n",
            commands.join("\n    ")
        );
        let json = json!({"target": target, "host": initiator, "key": shown, "old_keys": old_keys, "commands": commands});
        let mut reply = returned.into_iter().fold(Reply::data(plain, json), Reply::note);
        reply = if changed.modified {
            reply.note(changed.into_reply().joined_notes())
        } else {
            let reply = reply.note(format!("TLS key of {} set", self.subject()));
            auth::record_event(session, &self.subject(), "set-tls-key", reply).await
        };
        if portals.is_empty() {
            reply = reply.note(format!(
                "no daemon has a portal for this host yet; once one has, add the line '{target} ADDRESS:PORT' to the \
                 host's /etc/nvme/lus.conf"
            ));
        }
        if map.target(target).is_some_and(|it| it.open) {
            reply = reply.note("the subsystem is open, so other NQNs reach its shared disks without TLS");
        }
        if old_keys > 0 {
            let drop_old = command!("lus host tls drop-old {} {}", target, initiator);
            reply = reply.note(format!(
                "LUS still accepts {}; once these commands have succeeded, run: {drop_old}",
                count(old_keys, "old key")
            ));
        }
        Ok(reply)
    }

    fn key_file(&self) -> String {
        format!("/etc/nvme/{}.tls", self.target)
    }

    /// The portals that the host may use, separated by spaces.
    fn portals(&self, map: &LusMap) -> String {
        let Self { target, initiator } = self;
        let allowed = map.host(target, initiator).map_or(&[][..], |host| map.portals_of(host));
        let portals = map.daemons().flat_map(|daemon| daemon.portals_for(target));
        let portals =
            portals.filter(|portal| allowed.is_empty() || allowed.iter().any(|it| it.contains(portal.ip())));
        Vec::from_iter(portals.map(ToString::to_string)).join(" ")
    }

    /// The same commands serve for a first key and for a replacement. They get pasted, so none has a placeholder.
    fn host_commands(&self, portals: &str, key: Option<&str>) -> Vec<String> {
        let target = &self.target;
        let mut commands = vec![match key {
            Some(key) => command!("(umask 077; echo {} >{})", key, self.key_file()),
            None => command!("chmod 600 {}", self.key_file()),
        }];
        if !portals.is_empty() {
            commands.push(command!(
                "grep -qs {} /etc/nvme/lus.conf || echo {} >>/etc/nvme/lus.conf",
                format!("^{target}[[:space:]]"),
                format!("{target} {portals}")
            ));
        }
        // A tlshd that started before the module nvme-tcp was loaded cannot read the keys.
        commands.push(
            "systemctl enable tlshd lus-nvme-connect && systemctl restart tlshd && systemctl start lus-nvme-connect".to_owned(),
        );
        commands
    }

    async fn drop_old(&self, session: &Session, really: bool) -> Result<Reply> {
        let subject = self.subject();
        if session.secrets().await?.is_none_or(|stored| stored.tls_keys(&self.key()).is_empty()) {
            return Err(self.has_no_key());
        }
        let connections = Selection { target: self.target.clone(), initiator: Some(self.initiator.clone()) };
        if !really && let outdated @ 1.. = connections.count_outdated(session).await? {
            let why = format!(
                "{subject} would lose {} with an old key; move them to the newest key first, or pass \
                 --yes-i-really-mean-it",
                count(outdated, "connection")
            );
            return Err(Failure::new(Errno::EBUSY, why));
        }
        let reply = match self.change_keys(session, TlsChange::DropOld).await?.before {
            0 | 1 => Reply::done(format!("{subject} has no old TLS key")),
            keys => {
                let reply = Reply::done(format!("dropped {} of {subject}", count(keys - 1, "old TLS key")));
                auth::record_event(session, &subject, "drop-old-tls-keys", reply).await
            }
        };
        let disconnected = connections.disconnect(session).await?;
        let ended = disconnected.joined_notes();
        Ok(match disconnected.into_result() {
            Ok(()) => reply.note(ended),
            Err(failure) => reply.with_failure(failure),
        })
    }

    async fn remove(&self, session: &Session) -> Result<Reply> {
        // A user without access to the secrets must fail before the requirement ends.
        session.secrets().await?;
        let lift = |map: &_, origin: &_| {
            change::host::require_tls(map, origin, &self.target, &self.initiator, false)
        };
        let lifted = match self.is_required(session).await? {
            true => Some(session.change(lift).await?.into_reply()),
            false => None,
        };
        let removal = async {
            if self.is_required(session).await? {
                return Err(Failure::new(Errno::EEXIST, "TLS was set again meanwhile, so the keys stay"));
            }
            self.change_keys(session, TlsChange::Remove).await
        };
        match (lifted, removal.await) {
            (Some(reply), Ok(_)) => Ok(reply),
            (Some(reply), Err(failure)) => Ok(reply.with_failure(failure)),
            (None, Ok(KeyCounts { before: 0, .. })) => Err(self.has_no_key()),
            (None, removed) => {
                removed.map(|_| Reply::done(format!("TLS keys of {} removed", self.subject())))
            }
        }
    }
}

/// Parses `content`, which was read from `path`.
///
/// # Errors
/// EINVAL unless it is one valid key.
pub(crate) fn parse_key_file(path: &Path, content: &[u8]) -> Result<TlsKey> {
    let key = match &auth::secret_lines(path, content, true)?[..] {
        [line] => String::from_utf8_lossy(line).parse::<TlsKey>().map_err(|bad| bad.to_string()),
        lines => Err(format!(
            "the file has {}; expected one with a key from nvme gen-tls-key --hmac 1",
            count(lines.len(), "line")
        )),
    };
    key.map_err(|why| Failure::invalid(format!("{}: {why}", path.display())))
}

/// Lists the hosts that must use TLS or have keys, of one subsystem or of all.
///
/// # Errors
/// The map or the secrets cannot be read.
pub(crate) async fn list(session: &Session, target: Option<&Iqn>) -> Result<Reply> {
    let (map, secrets) = (session.map_if_any().await?, session.secrets().await?);
    let required = map.iter().flat_map(|map| map.all_hosts()).filter(|host| host.tls);
    let mut hosts: BTreeMap<_, _> = required.map(|host| (host.key(), (true, None))).collect();
    for (host, keys) in secrets.iter().flat_map(Secrets::tls_hosts) {
        hosts.entry(host.clone()).or_default().1 = Some(keys);
    }
    hosts.retain(|host, _| target.is_none_or(|target| host.target == *target));
    let targets = hosts.keys().filter(|_| target.is_none()).map(|host| host.target.to_string()).collect();
    let (mut rows, mut json) = (Vec::new(), Vec::new());
    for (host, (is_required, entry)) in hosts {
        let (keys, changed) = (entry.map_or(0, |it| it.keys.len()), entry.map(|it| it.changed));
        let valid = entry.iter().flat_map(|it| &it.keys);
        let ids = Vec::from_iter(
            valid.filter_map(|key| Some(secrets.as_ref()?.key_id(key.fingerprint()).to_string())),
        );
        rows.push(vec![
            host.initiator.to_string(),
            if is_required { "required" } else { "optional" }.to_owned(),
            keys.to_string(),
            changed.map_or_else(|| "locked out: no key".to_owned(), |time| time.to_string()),
            ids.join(" "),
        ]);
        json.push(json!({
            "target": host.target, "host": host.initiator, "required": is_required,
            "keys": keys, "changed": changed, "locked": keys == 0, "key_ids": ids,
        }));
    }
    let columns = [
        ("HOST", Align::Left),
        ("TLS", Align::Left),
        ("KEYS", Align::Right),
        ("CHANGED", Align::Left),
        ("IDS", Align::Left),
    ];
    Ok(Reply::data(table_with_optional(&columns, rows, "TARGET", targets), json))
}
