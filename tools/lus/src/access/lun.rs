//! `lus lun`: maps LUs to LUNs for the hosts of a target.

mod attachment;
pub(crate) mod list;
mod volume;

use std::collections::BTreeSet;
use std::time::Duration;

use clap::{ArgGroup, Args, Subcommand};
use lus_map::change::group::{self, MapGroupLun, QuarantineContext};
use lus_map::change::lun::{MapLun, UnmapLun};
use lus_map::change::remap::{Audience, Remap};
use lus_map::{GroupName, Iqn, Logins, Lu, LuName, Lun, LunQuarantine, LusMap, Origin, change};
use lusd_ceph::Errno;

use crate::access::impact;
use crate::cli::error::{Failure, Result};
use crate::cli::output::{Reply, first_few};
use crate::cluster::commit::OnEnd;
use crate::cluster::session::Session;

/// An unmapped LUN cannot be reused until the daemons have reported which hosts are logged in. This is how long to wait
/// for those reports, which normally arrive immediately.
const LOGIN_REPORT_TIMEOUT: Duration = Duration::from_secs(2);
/// Polling interval while waiting for the daemons to report which hosts are logged in.
const LOGIN_REPORT_POLL: Duration = Duration::from_millis(100);

const MAP_EXAMPLES: &str = "\
Examples:
    lus lun map iqn.2026-11.com.example:store rbd/web1
    lus lun map iqn.2026-11.com.example:store rbd/web2 --lun 7
    lus lun map iqn.2026-11.com.example:store rbd/web3 --host iqn.1994-05.com.redhat:web3
    lus lun map iqn.2026-11.com.example:store rbd/web3 --host iqn.1994-05.com.redhat:backup --read-only
    lus lun map iqn.2026-11.com.example:store rbd/vmfs1 --group esx
    lus lun map nqn.2026-11.com.example:fast rbd/db1 --group db --replace

Without --lun, the logical unit gets its previous LUN, or else the lowest LUN that is neither in use nor reserved. By \
default all hosts of the target see it. --host maps it to one host, and --group to all current and future members of a host group \
(lus host group). --read-only rejects writes through this mapping only; to reject writes from all hosts, use lus lu access. \
A mapping that was read-only when it was removed returns read-only, unless you pass --replace.

--replace changes the hosts or the access of a mapping, and keeps its LUN. Hosts that keep the disk are not interrupted. If another \
host of a replaced mapping would lose the disk, or a connected host its LUN, the command needs --yes-i-really-mean-it.

In an NVMe subsystem a disk has the same number for all hosts. A disk cannot be mapped by both iSCSI and NVMe.

After an unmap, the LUN stays reserved until the hosts that saw it have logged out of the target. `lus lun ls` shows the reserved LUNs and their hosts.";

const UNMAP_EXAMPLES: &str = "\
Examples:
    lus lun unmap iqn.2026-11.com.example:store rbd/web1
    lus lun unmap iqn.2026-11.com.example:store rbd/web3 --host iqn.1994-05.com.redhat:web3

Hosts lose the disk immediately, so unmount it first. An NVMe host deletes its device, and mapping the disk again does not \
repair a mount: to change a mapping, use lus lun map --replace. The logical unit and its data are \
kept. The LUN is not reused for another disk until the hosts that saw it have logged out.";

/// Subcommands of `lus lun`.
#[derive(Debug, Subcommand)]
pub(crate) enum LunCommand {
    /// Map a logical unit to all hosts of a target, to one host or to a host group
    #[command(after_long_help = MAP_EXAMPLES, group = ArgGroup::new("risk").args(["lun", "replace"]).multiple(true))]
    Map {
        #[command(flatten)]
        mapping: Mapping,
        /// Reject writes through this mapping
        #[arg(long)]
        read_only: bool,
        /// Replace, in one step, the mappings through which any of these hosts has the logical unit
        #[arg(long)]
        replace: bool,
        /// With --lun, reuse a LUN that is still reserved after an unmap; confirms that the hosts have removed their
        /// devices for its previous disk. With --replace, take the disk from the other hosts
        #[arg(long = "yes-i-really-mean-it", requires = "risk")]
        really: bool,
        /// All hosts of a line that repeats --host. They get the same LUN if that is possible
        #[arg(long, value_name = "INITIATOR_IQN", hide = true)]
        shared_with: Vec<Iqn>,
    },
    /// Unmap a logical unit from all hosts of a target, from one host or from a host group
    #[command(after_long_help = UNMAP_EXAMPLES)]
    Unmap(Mapping),
    /// List the LUNs of a target, of all targets or of one host
    #[command(after_long_help = list::EXAMPLES)]
    Ls(list::ListArgs),
    /// Print a Kubernetes PersistentVolume and its claim for a mapped logical unit
    #[command(after_long_help = volume::EXAMPLES)]
    Pv(volume::Volume),
}

/// Arguments shared by `lus lun map` and `lus lun unmap`.
#[derive(Debug, Args)]
pub(crate) struct Mapping {
    /// Target IQN or subsystem NQN
    #[arg(value_name = "IQN")]
    target: Iqn,
    /// Logical unit name
    #[arg(value_name = "LU")]
    pub(crate) lu: LuName,
    /// Logical unit number (0 to 16383); in an NVMe subsystem, the namespace ID (from 1)
    #[arg(long, value_name = "N")]
    lun: Option<Lun>,
    /// Apply to this host only
    #[arg(long, value_name = "INITIATOR_IQN")]
    host: Option<Iqn>,
    /// Apply to this host group only
    #[arg(long, value_name = "GROUP", conflicts_with = "host")]
    group: Option<GroupName>,
}

impl Mapping {
    /// Whether all hosts of this mapping can already read its disk, and write to it unless `read_only`.
    pub(crate) fn is_granted(&self, map: &LusMap, read_only: bool) -> bool {
        Remap { target: &self.target, lu: &self.lu, audience: self.audience(), lun: None, read_only }
            .grants_nothing(map)
    }

    /// Checks that each listed host that has the disk in `before` has it in `after`, whether or not it is connected.
    fn check_others_keep_disk(&self, before: &LusMap, after: &LusMap) -> Result<()> {
        let Self { target, lu, .. } = self;
        let Some(id) = before.lu_named(lu).map(|lu| lu.id) else { return Ok(()) };
        let has_disk = |map: &LusMap, host: &Iqn| map.view(target, host).any(|(_, it)| it.id == id);
        let hosts = before
            .hosts(target)
            .map(|host| &host.initiator)
            .filter(|it| it.as_str() != lus_map::PLACEHOLDER_IQN);
        let losers = Vec::from_iter(hosts.filter(|host| has_disk(before, host) && !has_disk(after, host)));
        if losers.is_empty() {
            return Ok(());
        }
        let why = format!(
            "this replaces a mapping that covers other hosts, and {} would lose {lu}\nnothing was changed; to take the \
             disk from them, pass --yes-i-really-mean-it",
            first_few(losers.into_iter().map(Iqn::to_string))
        );
        Err(Failure::new(Errno::EBUSY, why))
    }

    fn audience(&self) -> Audience<'_> {
        let group = self.group.as_ref().map(Audience::Group);
        self.host.as_ref().map(Audience::Host).or(group).unwrap_or(Audience::All)
    }
}

impl LunCommand {
    /// Runs the subcommand.
    pub(crate) async fn run(&self, session: &Session) -> Result<Reply> {
        if let Self::Map { mapping, .. } = self
            && let Some(map) = session.map_if_any().await?
            && let Some(lu) = map.lu_named(&mapping.lu)
            && map.all_luns().all(|other| other.lu != lu.id)
        {
            check_registrants(session, &mapping.target, lu).await?;
        }
        if let Self::Unmap(Mapping { lu, .. }) = self {
            crate::lu::check_unmap_lasts(session, lu).await?;
        }
        match self {
            Self::Map {
                mapping: mapping @ Mapping { target, lu, lun, host, group },
                read_only,
                replace,
                really,
                shared_with,
            } => {
                let (logins, read_only, deleted) =
                    (&quarantine_logins(session, target).await?, *read_only, *really && lun.is_some());
                let add = |map: &LusMap, origin: &Origin, lun| {
                    let (target, lu, host) = (target.clone(), lu.clone(), host.clone());
                    match group.clone() {
                        Some(group) => {
                            let ask = MapGroupLun { target, group, lu, lun, read_only };
                            group::map_lun(map, origin, &ask, QuarantineContext { logins, deleted })
                        }
                        None => change::lun::map(
                            map,
                            origin,
                            &MapLun { target, lu, lun, host, deleted, read_only },
                            logins,
                        ),
                    }
                };
                let remap = Remap { target, lu, audience: mapping.audience(), lun: *lun, read_only };
                if *replace && !*really {
                    let replace = |map: &_, origin: &_| remap.replace(map, origin, add);
                    if let Some((before, after)) = impact::try_out(session, replace).await? {
                        mapping.check_others_keep_disk(&before, &after)?;
                    }
                    impact::check_disruption(session, false, replace).await?;
                }
                // `--replace` states the mode, also in place of a remembered one.
                let on_end = if *replace { OnEnd::Name } else { OnEnd::Reinstate };
                let changed =
                    session.change_with(on_end, |map, origin| match *replace || remap.affects_no_host(map) {
                        true => remap.replace(map, origin, add),
                        false => {
                            let common = change::lun::common_lun(map, target, lu, shared_with, logins);
                            let shared = common
                                .filter(|_| lun.is_none())
                                .and_then(|it| add(map, origin, Some(it)).ok());
                            shared.map_or_else(|| add(map, origin, *lun), Ok)
                        }
                    });
                let changed = changed.await?;
                let numbers = shared_with.iter().flat_map(|host| changed.map.view(target, host));
                let numbers =
                    BTreeSet::from_iter(numbers.filter(|(_, it)| it.name() == *lu).map(|(lun, _)| lun));
                let note = (numbers.len() > 1 && shared_with.last() == host.as_ref())
                    .then(|| format!("these hosts have {lu} under different LUNs; see lus lun ls"));
                Ok(note.into_iter().fold(changed.into_reply(), Reply::note))
            }
            Self::Unmap(Mapping { target, lu, lun, group: Some(group), .. }) => {
                let unmap = |map: &_, origin: &_| group::unmap_lun(map, origin, (target, group), lu, *lun);
                Ok(session.change(unmap).await?.into_reply())
            }
            Self::Unmap(Mapping { target, lu, lun, host, .. }) => {
                let ask = UnmapLun { target: target.clone(), lu: lu.clone(), lun: *lun, host: host.clone() };
                match session.change(|map, origin| change::lun::unmap(map, origin, &ask)).await {
                    Ok(changed) => Ok(changed.into_reply()),
                    Err(failure) => Err(with_unmap_advice(session, &ask, failure).await),
                }
            }
            Self::Pv(volume) => volume.run(session).await,
            Self::Ls(args) => args.run(session).await,
        }
    }
}

/// Adds the missing option to the `failure` of an unmap for all hosts, if only single hosts or groups have the disk.
async fn with_unmap_advice(session: &Session, ask: &UnmapLun, mut failure: Failure) -> Failure {
    if failure.errno == Errno::ENOENT
        && ask.host.is_none()
        && let Ok(Some(map)) = session.map_if_any().await
        && let Some(lu) = map.lu_named(&ask.lu)
        && map.luns(&ask.target).find(|it| it.lu == lu.id).is_some_and(|it| it.host.is_some())
    {
        failure.message += "; name its hosts with --host, or its group with --group";
    }
    failure
}

/// Checks that `lu` has no registrations that hosts of the other protocol left behind. Their reservation would lock the
/// hosts of `target` out.
///
/// # Errors
/// EBUSY, with the command that clears the registrations.
pub(crate) async fn check_registrants(session: &Session, target: &Iqn, lu: &Lu) -> Result<()> {
    // The check only spares hosts a reservation conflict, so an unreadable record does not prevent the mapping.
    let Ok(Some(record)) = session.record(&lu.id).await else { return Ok(()) };
    let mut hosts = record.reservations.registrations.iter().map(|it| &it.initiator);
    let Some(host) = hosts.find(|host| lus_map::nvme::is_nqn(host) != target.is_nqn()) else { return Ok(()) };
    let (name, protocol) = (lu.name(), if target.is_nqn() { "iSCSI" } else { "NVMe" });
    let clear = lus_map::command!("lus lu unreserve {} --yes-i-really-mean-it", name);
    let why = format!(
        "logical unit {name} still has a reservation key of the {protocol} host {host}; first: {clear}"
    );
    Err(Failure::new(Errno::EBUSY, why))
}

/// Reads which hosts are logged in to `target`. An unmapped LUN can be reused only after the hosts that saw it have
/// logged out. Waits briefly for daemons that have not yet reported their logged-in hosts after a recent unmap.
///
/// # Errors
/// The map or the login records cannot be read.
pub(crate) async fn quarantine_logins(session: &Session, target: &Iqn) -> Result<Logins> {
    let begun = std::time::Instant::now();
    loop {
        let map = session.load_or_create_map().await?;
        let mut known = map.quarantined_luns(target).peekable();
        if known.peek().is_none() {
            return Ok(Logins::default());
        }
        let logins = session.logins(std::slice::from_ref(target)).await?;
        let unreported =
            known.any(|known| matches!(map.quarantine_status(known, &logins), LunQuarantine::Unreported(_)));
        if !unreported || begun.elapsed() > LOGIN_REPORT_TIMEOUT {
            return Ok(logins);
        }
        tokio::time::sleep(LOGIN_REPORT_POLL).await;
    }
}
