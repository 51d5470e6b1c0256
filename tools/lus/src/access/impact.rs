//! Names the connected hosts that lose access, a path or a disk by a command. Compares the map before and after it.
//!
//! A command that names a disk and the access to end, such as an unmap, only reports those hosts. Any other command that
//! would cut one off [asks first](check_disruption).
//!
//! The sessions are read first, because the change ends them. Access must stay revocable, so a failed read finds no host.

mod losses;

use std::collections::BTreeSet;
use std::sync::Arc;

use lus_map::sessions::LiveHost;
use lus_map::{Change, FloatingPortal, InstanceKey, Iqn, Login, LuName, LusMap, Origin, Refusal};
use lusd_ceph::Errno;

use crate::access::auth::{HostAuth, TargetAuth};
use crate::access::host::HostCommand;
use crate::access::host::group::GroupCommand;
use crate::access::lun::LunCommand;
use crate::access::target::TargetCommand;
use crate::access::tls::HostTls;
use crate::args::Command;
use crate::cli::error::{Failure, Result};
use crate::cli::output::{Reply, first_few, print_stderr};
use crate::cluster::session::Session;
use crate::config::map::MapCommand;
use crate::lu::LuCommand;
use crate::lu::access::Access;

/// The objects that a command can affect. A loss elsewhere comes from a concurrent command.
#[derive(Clone, Copy)]
enum Scope<'a> {
    All,
    Disk(&'a LuName),
    /// The access of a target's hosts, or of one of them.
    Access(&'a Iqn, Option<&'a Iqn>),
    /// The secret or key of a target, or of one of its hosts.
    Key(&'a Iqn, Option<&'a Iqn>),
}

impl<'a> Scope<'a> {
    fn of(command: &'a Command) -> Option<Self> {
        Some(match command {
            Command::Apply(_) | Command::Import(_) | Command::Map(MapCommand::Restore(_)) => Self::All,
            Command::Lun(LunCommand::Unmap(mapping) | LunCommand::Map { mapping, replace: true, .. }) => {
                Self::Disk(&mapping.lu)
            }
            Command::Lu(
                LuCommand::Rm { lu, .. } | LuCommand::Trash { lu, .. } | LuCommand::Access { lu, .. },
            ) => Self::Disk(lu),
            Command::Target(TargetCommand::Rm { target, .. } | TargetCommand::Allow { target, .. })
            | Command::Host(HostCommand::Group(
                GroupCommand::Add { target, .. }
                | GroupCommand::Rm { target, .. }
                | GroupCommand::Portals { target, .. },
            )) => Self::Access(target, None),
            Command::Host(
                HostCommand::Rm { target, initiator, .. }
                | HostCommand::Rename { target, initiator, .. }
                | HostCommand::Allow { target, initiator, .. }
                | HostCommand::Portals { target, initiator, .. },
            ) => Self::Access(target, Some(initiator)),
            Command::Target(TargetCommand::Auth(TargetAuth::Set { target, .. })) => Self::Key(target, None),
            Command::Host(HostCommand::Auth(HostAuth::Set { target, initiator, .. })) => {
                Self::Key(target, Some(initiator))
            }
            Command::Host(HostCommand::Tls(HostTls::Set { host, .. } | HostTls::Rm(host))) => {
                Self::Access(&host.target, Some(&host.initiator))
            }
            // No wildcard: a new command must state whether it can take access away.
            Command::Lun(LunCommand::Map { .. } | LunCommand::Ls(_) | LunCommand::Pv(_))
            | Command::Lu(
                LuCommand::Create { .. }
                | LuCommand::Add { .. }
                | LuCommand::Ls { .. }
                | LuCommand::Info { .. }
                | LuCommand::Move { .. }
                | LuCommand::Pin { .. }
                | LuCommand::Unpin { .. }
                | LuCommand::Takeover { .. }
                | LuCommand::Release { .. }
                | LuCommand::Resume { .. }
                | LuCommand::Reacquire { .. }
                | LuCommand::Migrate { .. }
                | LuCommand::Unreserve { .. }
                | LuCommand::Resize { .. }
                | LuCommand::Limit { .. }
                | LuCommand::DetectZeroes { .. }
                | LuCommand::Snap(_)
                | LuCommand::Group(_)
                | LuCommand::Schedule(_)
                | LuCommand::Op(_)
                | LuCommand::Clone { .. }
                | LuCommand::Flatten { .. }
                | LuCommand::Resync { .. }
                | LuCommand::Rename { .. }
                | LuCommand::ForgetNames { .. }
                | LuCommand::Restore { .. },
            )
            | Command::Target(
                TargetCommand::Create { .. }
                | TargetCommand::Ls
                | TargetCommand::Info { .. }
                | TargetCommand::Copy { .. }
                | TargetCommand::Auth(TargetAuth::Rm { .. } | TargetAuth::Ls),
            )
            | Command::Host(
                HostCommand::Add { .. }
                | HostCommand::Limit { .. }
                | HostCommand::RegisterByName { .. }
                | HostCommand::Forget { .. }
                | HostCommand::Ls { .. }
                | HostCommand::Info { .. }
                | HostCommand::Connections(_)
                | HostCommand::Disconnect { .. }
                | HostCommand::Test(_)
                | HostCommand::Group(GroupCommand::Ls { .. })
                | HostCommand::Auth(HostAuth::Rm { .. } | HostAuth::Ls { .. })
                | HostCommand::Tls(HostTls::DropOld { .. } | HostTls::Ls { .. }),
            )
            | Command::Map(MapCommand::Backup(_) | MapCommand::Promote(_) | MapCommand::Enable(_))
            | Command::Init(_)
            | Command::Status(_)
            | Command::Health(_)
            | Command::Dump(_)
            | Command::Events(_)
            | Command::Top(_)
            | Command::Report(_)
            | Command::Set(_)
            | Command::Unset(_)
            | Command::Daemon(_)
            | Command::Quorum(_)
            | Command::Portal(_)
            | Command::Location(_)
            | Command::Restriction(_)
            | Command::Export
            | Command::Schema
            | Command::Upgrade(_)
            | Command::Orch(_)
            | Command::Discovery(_)
            | Command::Api(_)
            | Command::Version
            | Command::Completion(_)
            | Command::Man(_) => return None,
        })
    }

    fn includes(self, live: &LiveHost) -> bool {
        match self {
            Self::All | Self::Disk(_) => true,
            Self::Access(target, host) | Self::Key(target, host) => {
                live.target == *target && host.is_none_or(|host| host.as_str() == live.initiator)
            }
        }
    }
}

/// Returns whether the success of `command` says that access has ended, even if it finds nothing to change.
pub(crate) fn asserts_revocation(command: &Command) -> bool {
    match command {
        Command::Lu(LuCommand::Access { access, .. }) => *access == Access::ReadOnly,
        Command::Lu(LuCommand::Release { .. }) => true,
        Command::Apply(args) => !args.dry_run,
        _ => matches!(Scope::of(command), Some(Scope::Disk(_) | Scope::Access(..))),
    }
}

/// Refuses a command that cannot end the access that it names, before it changes anything.
///
/// # Errors
/// EPERM for the removal or the rename of a host in an open target that maps a disk for all hosts.
pub(crate) async fn check_revocable(session: &Session, command: Option<&Command>) -> Result<()> {
    let Some(Command::Host(
        HostCommand::Rm { target, initiator, keep_access: false, .. }
        | HostCommand::Rename { target, initiator, keep_access: false, .. },
    )) = command
    else {
        return Ok(());
    };
    let Some(map) = session.map_if_any().await? else { return Ok(()) };
    // The host's own mappings go with it, also in an open target.
    if map.target(target).is_some_and(|target| target.open)
        && map.luns(target).any(|mapping| mapping.host.is_none())
    {
        let why = format!(
            "target '{target}' is open, so host '{initiator}' would keep the disks that are mapped for all hosts; set 'open: false' with lus apply first, \
             or accept that with --keep-access"
        );
        return Err(Failure::new(Errno::EPERM, why));
    }
    Ok(())
}

/// The hosts that were connected before a command, and the map of that time.
pub(crate) struct ConnectedHosts<'a> {
    scope: Scope<'a>,
    map: Arc<LusMap>,
    hosts: Vec<LiveHost>,
}

impl<'a> ConnectedHosts<'a> {
    /// Returns `None` if `command` can affect no connected host.
    pub(crate) async fn before(session: &Session, command: Option<&'a Command>) -> Option<Self> {
        let scope = Scope::of(command?)?;
        let map = session.map().await.ok()?;
        let hosts = connected(session, &map, scope).await;
        (!hosts.is_empty()).then_some(Self { scope, map, hosts })
    }

    /// Adds the hosts' losses to the command's result. A command that has failed may be partly applied.
    pub(crate) async fn report(self, session: &Session, reply: Result<Reply>) -> Result<Reply> {
        let only = match self.scope {
            Scope::Key(target, _) => return Ok(reply?.note(self.key_note(target))),
            Scope::Disk(name) => self.map.lu_named(name).map(|lu| lu.id),
            Scope::All | Scope::Access(..) => None,
        };
        session.follow_restore().await;
        let Ok(after) = session.map().await else { return reply };
        let is_enforced = session.unconfirmed_warning().is_none();
        let notes = losses::describe(&self.map, &after, &self.hosts, only, is_enforced);
        let reply = reply.inspect_err(|_| notes.iter().for_each(print_stderr))?;
        Ok(notes.into_iter().fold(reply, Reply::note))
    }

    fn key_note(&self, target: &Iqn) -> String {
        let names: BTreeSet<String> = self.hosts.iter().map(|live| live.initiator.clone()).collect();
        let (key, harm) = match target.is_nqn() {
            true => ("key", "Linux deletes each path at its next reconnect"),
            false => ("secret", "its next login fails, as after a failover"),
        };
        format!(
            "if this changes the {key} of a connected host, update the host now, or {harm}. Connected: {}",
            first_few(names.into_iter())
        )
    }
}

/// Returns the latest map, and what `intent` would make of it. `None` if the change is refused, or changes nothing.
pub(crate) async fn try_out(
    session: &Session,
    intent: impl Fn(&LusMap, &Origin) -> std::result::Result<Change, Refusal>,
) -> Result<Option<(Arc<LusMap>, LusMap)>> {
    let Some(map) = session.map_if_any().await? else { return Ok(None) };
    let Ok(Change::Make { increment, .. }) = intent(&map, &session.store().origin()) else { return Ok(None) };
    Ok(map.apply(&increment).ok().map(|after| (map, after)))
}

/// Refuses a change that takes a disk or the last path from a connected host, unless it `is_confirmed`.
///
/// # Errors
/// EBUSY, with each such host and its disks.
pub(crate) async fn check_disruption(
    session: &Session,
    is_confirmed: bool,
    intent: impl Fn(&LusMap, &Origin) -> std::result::Result<Change, Refusal>,
) -> Result<()> {
    if is_confirmed {
        return Ok(());
    }
    let Some((before, after)) = try_out(session, intent).await? else { return Ok(()) };
    let risks =
        disruptions(session, &before, &after).await.into_iter().map(|why| Failure::new(Errno::EBUSY, why));
    Failure::all(
        risks,
        "\nnothing was changed; unmount those disks and log the hosts out, or pass --yes-i-really-mean-it",
    )
}

/// Describes each connected host that would lose a disk or its last path if the map `before` became `after`.
pub(crate) async fn disruptions(session: &Session, before: &LusMap, after: &LusMap) -> Vec<String> {
    let (mut hosts, waiting) =
        tokio::join!(connected(session, before, Scope::All), waiting_hosts(session, before));
    hosts.extend(waiting);
    let lost = [losses::without_disks(before, after, &hosts), losses::without_paths(before, after, &hosts)];
    losses::limited(lost.concat())
}

/// Returns the names of the hosts that `target` admits, and that have a session with a daemon that is up.
pub(crate) async fn connected_names(session: &Session, target: &Iqn) -> Result<BTreeSet<String>> {
    let Some(map) = session.map_if_any().await? else { return Ok(BTreeSet::new()) };
    let is_open = map.target(target).is_some_and(|it| it.open);
    let is_admitted = |name: &String| is_open || map.hosts(target).any(|it| it.initiator.as_str() == name);
    let hosts = connected(session, &map, Scope::Access(target, None)).await;
    Ok(hosts.into_iter().map(|live| live.initiator).filter(is_admitted).collect())
}

/// Describes what connected hosts would lose if the map `before` became `after`.
pub(crate) async fn preview(session: &Session, before: &LusMap, after: &LusMap) -> Vec<String> {
    losses::describe(before, after, &connected(session, before, Scope::All).await, None, true)
}

/// Returns the hosts that are logged in at a daemon that is down, or at a floating portal without a holder. Such a host keeps its disks, and queues its writes.
async fn waiting_hosts(session: &Session, map: &LusMap) -> Vec<LiveHost> {
    let lacks_holder = |portal: &FloatingPortal| {
        let holder = portal.holder.as_ref().and_then(|holder| map.instance(&holder.id, holder.up_from));
        holder.is_none_or(|daemon| !daemon.state.is_up())
    };
    let waits = |login: &&Login| match login.floating_portal() {
        Some(ip) => map.floating_portal(ip).is_some_and(lacks_holder),
        None => map.daemon(&login.daemon).is_some_and(|daemon| !daemon.state.is_up()),
    };
    if map.daemons().all(|daemon| daemon.state.is_up()) && !map.floating_portals().any(lacks_holder) {
        return Vec::new();
    }
    let targets = Vec::from_iter(map.targets().map(|target| target.iqn.clone()));
    let logins = session.logins(&targets).await.unwrap_or_default();
    let host = |login: &Login| LiveHost {
        target: login.target.clone(),
        initiator: login.initiator.clone(),
        daemon: InstanceKey { id: login.daemon.clone(), up_from: login.since },
        has_own_portal: login.floating_portal().is_none(),
        floating: login.floating_portal().into_iter().collect(),
        sources: BTreeSet::new(),
        when: login.when,
    };
    targets.iter().flat_map(|target| logins.for_target(target)).filter(waits).map(host).collect()
}

/// Returns the names of the [waiting hosts](waiting_hosts) that have no other session with their target.
pub(crate) async fn pathless_names(session: &Session, map: &LusMap) -> BTreeSet<String> {
    let (live, waiting) = tokio::join!(connected(session, map, Scope::All), waiting_hosts(session, map));
    let has_path =
        |host: &LiveHost| live.iter().any(|it| it.target == host.target && it.initiator == host.initiator);
    waiting.into_iter().filter(|host| !has_path(host)).map(|host| host.initiator).collect()
}

async fn connected(session: &Session, map: &LusMap, scope: Scope<'_>) -> Vec<LiveHost> {
    let is_up = |live: &LiveHost| {
        map.instance(&live.daemon.id, live.daemon.up_from).is_some_and(|it| it.state.is_up())
    };
    let sessions = session.live_sessions().await.unwrap_or_default();
    sessions.all().filter(|live| scope.includes(live) && is_up(live)).cloned().collect()
}
