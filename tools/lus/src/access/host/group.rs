//! `lus host group`: manages groups of hosts that share LUN mappings.

use clap::Subcommand;
use lus_map::change::group::{self, LunsOnLeave, QuarantineContext};
use lus_map::change::portals::RestrictionScope;
use lus_map::{GroupLun, GroupName, HostGroup, Iqn, LusMap};
use serde_json::{Value, json};

use crate::access::host::authentication::KnownSecrets;
use crate::access::host::portals::{self, PortalArgs};
use crate::access::impact;
use crate::access::lun::quarantine_logins;
use crate::access::target::no_such_target;
use crate::cli::error::Result;
use crate::cli::options::Really;
use crate::cli::output::Reply;
use crate::cli::table::{Align, Column, table};
use crate::cluster::session::{ChangeOutcome, Session};

const ADD_EXAMPLES: &str = "\
Examples:
    lus host group add iqn.2026-11.com.example:store esx iqn.1998-01.com.vmware:esx1 iqn.1998-01.com.vmware:esx2
    lus lun map iqn.2026-11.com.example:store rbd/vmfs1 --group esx
    lus host group add iqn.2026-11.com.example:store esx iqn.1998-01.com.vmware:esx3

All hosts in a group, including those added later, see the group's disks under the same LUNs. Each host also sees its own disks and the disks \
mapped to all hosts. If a new member already has one of the group's disks under the same LUN, that mapping becomes part of the group.

A host can be in only one group. It cannot join if it sees a different disk under one of the group's LUNs, or may still have an old device for that LUN.";

const RM_EXAMPLES: &str = "\
Examples:
    lus host group rm iqn.2026-11.com.example:store esx iqn.1998-01.com.vmware:esx3      remove this host from the group
    lus host group rm iqn.2026-11.com.example:store esx                                  remove the group, if it is empty

A removed host loses the group's disks immediately, so a connected host needs --yes-i-really-mean-it. The host can still log \
in to the target. The group's LUNs are not reused for that host until it has logged out.";

/// Subcommands of `lus host group`.
#[derive(Debug, Subcommand)]
pub(crate) enum GroupCommand {
    /// Add hosts to a group, creating the group if needed
    #[command(after_long_help = ADD_EXAMPLES)]
    Add {
        /// Target IQN or subsystem NQN
        #[arg(value_name = "IQN")]
        target: Iqn,
        /// Host group name
        #[arg(value_name = "GROUP")]
        group: GroupName,
        /// IQNs or NQNs of the hosts to add
        #[arg(value_name = "INITIATOR_IQN")]
        hosts: Vec<Iqn>,
        /// Confirm that the hosts have removed any old devices that had the same LUNs as the group's disks, and proceed even
        /// if the group's portals leave a connected host no path
        #[arg(long = "yes-i-really-mean-it")]
        deleted: bool,
    },
    /// Remove hosts from a group, or remove the group
    #[command(after_long_help = RM_EXAMPLES)]
    Rm {
        /// Target IQN or subsystem NQN
        #[arg(value_name = "IQN")]
        target: Iqn,
        /// Host group name
        #[arg(value_name = "GROUP")]
        group: GroupName,
        /// IQNs or NQNs of the hosts to remove; omit to remove the group
        #[arg(value_name = "INITIATOR_IQN")]
        hosts: Vec<Iqn>,
        #[command(flatten)]
        really: Really,
    },
    /// Restrict the portals that the hosts of a group may log in to
    #[command(after_long_help = portals::GROUP_EXAMPLES)]
    Portals {
        /// Target IQN or subsystem NQN
        #[arg(value_name = "IQN")]
        target: Iqn,
        /// Host group name
        #[arg(value_name = "GROUP")]
        group: GroupName,
        #[command(flatten)]
        portals: PortalArgs,
    },
    /// List host groups
    Ls {
        /// Target IQN or subsystem NQN [default: all]
        #[arg(value_name = "IQN")]
        target: Option<Iqn>,
    },
}

impl GroupCommand {
    /// Runs the subcommand.
    pub(crate) async fn run(&self, session: &Session) -> Result<Reply> {
        match self {
            Self::Add { target, group, hosts, deleted } => {
                let knowledge = QuarantineContext {
                    logins: &quarantine_logins(session, target).await?,
                    deleted: *deleted,
                };
                let add = |map: &_, origin: &_| group::add(map, origin, target, group, hosts, knowledge);
                impact::check_disruption(session, *deleted, add).await?;
                let changed = session.change(add).await?;
                let note = KnownSecrets::read(session).await.note_missing(&changed.map, target, hosts);
                Ok(note.into_iter().fold(changed.into_reply(), Reply::note))
            }
            Self::Rm { target, group, hosts, really } if hosts.is_empty() => {
                Ok(remove(session, (target, group), LunsOnLeave::Unmap, really.yes).await?.into_reply())
            }
            Self::Rm { target, group, hosts, really } => {
                let group = (target, group);
                let at_once = group::leave_batch_size(&*session.load_or_create_map().await?, group).max(1);
                for batch in hosts.chunks(at_once) {
                    let leave =
                        |map: &_, origin: &_| group::leave(map, origin, group, batch, LunsOnLeave::Unmap);
                    impact::check_disruption(session, really.yes, leave).await?;
                }
                let (messages, last) =
                    remove_in_batches(session, group, hosts.clone(), LunsOnLeave::Unmap).await?;
                let leave = |map: &_, origin: &_| group::leave(map, origin, group, &last, LunsOnLeave::Unmap);
                Ok(session.change(leave).await?.with_earlier_messages(messages).into_reply())
            }
            Self::Portals { target, group, portals } => {
                portals.set(session, target, &RestrictionScope::Group(group.clone())).await
            }
            Self::Ls { target } => {
                let map = session.map_if_any().await?;
                let is_missing = |target: &&Iqn| map.as_ref().is_none_or(|map| map.target(target).is_none());
                if let Some(target) = target.as_ref().filter(is_missing) {
                    return Err(no_such_target(target));
                }
                Ok(list(map.as_deref(), target.as_ref()))
            }
        }
    }
}

/// Removes a host group. With `force`, the group may still have hosts or LUNs.
pub(crate) async fn remove(
    session: &Session,
    group: (&Iqn, &GroupName),
    luns: LunsOnLeave,
    force: bool,
) -> Result<ChangeOutcome> {
    let mut messages = Vec::new();
    if force {
        let map = session.load_or_create_map().await?;
        let hosts = map.members(group.0, group.1).map(|host| host.initiator.clone()).collect();
        (messages, _) = remove_in_batches(session, group, hosts, luns).await?;
    }
    let remove = |map: &_, origin: &_| group::remove(map, origin, group, luns, force);
    Ok(session.change(remove).await?.with_earlier_messages(messages))
}

/// One map change has a size limit, so this removes hosts from a group in batches until the rest fit into one change.
/// Returns the result message of each batch, and the hosts that the caller still has to remove.
pub(crate) async fn remove_in_batches(
    session: &Session,
    group: (&Iqn, &GroupName),
    mut hosts: Vec<Iqn>,
    luns: LunsOnLeave,
) -> Result<(Vec<String>, Vec<Iqn>)> {
    let mut messages = Vec::new();
    loop {
        let at_once = group::leave_batch_size(&*session.load_or_create_map().await?, group).max(1);
        if hosts.len() <= at_once {
            return Ok((messages, hosts));
        }
        let rest = hosts.split_off(at_once);
        let leave = |map: &_, origin: &_| group::leave(map, origin, group, &hosts, luns);
        messages.push(session.change(leave).await?.message);
        hosts = rest;
    }
}

const COLUMNS: [Column; 4] =
    [("GROUP", Align::Left), ("LUNS", Align::Right), ("CREATED", Align::Left), ("HOSTS", Align::Left)];

/// Lists the groups of one target, or those of all targets with a column for the target.
fn list(map: Option<&LusMap>, only: Option<&Iqn>) -> Reply {
    let (mut rows, mut json) = (Vec::new(), Vec::new());
    if let Some(map) = map {
        let targets = map.targets().map(|it| &it.iqn).filter(|iqn| only.is_none_or(|only| only == *iqn));
        for group in targets.flat_map(|target| map.groups(target)) {
            let target = &group.target;
            let hosts = Vec::from_iter(map.members(target, &group.name).map(|it| it.initiator.to_string()));
            let luns = luns(map, group).map(
                |(it, lu)| json!({"lun": it.lun, "lu": lu.name().to_string(), "read_only": it.read_only}),
            );
            let luns: Vec<Value> = luns.collect();
            let members = if hosts.is_empty() { "-".to_owned() } else { hosts.join(" ") };
            let mut row =
                vec![group.name.to_string(), luns.len().to_string(), group.created.to_string(), members];
            row.extend(only.is_none().then(|| target.to_string()));
            rows.push(row);
            json.push(json!({
                "target": target,
                "group": group.name,
                "created": group.created,
                "hosts": hosts,
                "luns": luns,
                "portals": group.portals,
            }));
        }
    }
    let columns =
        Vec::from_iter(COLUMNS.into_iter().chain(only.is_none().then_some(("TARGET", Align::Left))));
    Reply::data(table(&columns, rows), json)
}

/// The LUNs of a host group, each with its LU. Skips LUNs whose LU no longer exists.
pub(crate) fn luns<'a>(
    map: &'a LusMap,
    group: &'a HostGroup,
) -> impl Iterator<Item = (&'a GroupLun, &'a lus_map::Lu)> {
    group.luns.iter().filter_map(|it| Some((it, map.lu(&it.lu)?)))
}

#[cfg(test)]
mod tests {
    use lus_map::Logins;
    use lus_map::change::group::MapGroupLun;
    use lus_map::change::{host, target};

    use super::*;
    use crate::testing::{empty, then, with_daemon, with_lu};

    #[test]
    fn group_listing_shows_hosts_and_luns() {
        let iqn: Iqn = "iqn.2026-11.com.example:store".parse().unwrap();
        let web: Iqn = "iqn.1994-05.com.redhat:web1".parse().unwrap();
        let (esx, other): (GroupName, GroupName) = ("esx".parse().unwrap(), "other".parse().unwrap());
        let logins = Logins::default();
        let quarantine = QuarantineContext { logins: &logins, deleted: false };
        let map = with_lu(&with_daemon(&empty(), "a", 1), 1);
        let map = then(&map, |map, origin| target::create(map, origin, &iqn, false));
        let map = then(&map, |map, origin| host::add(map, origin, &iqn, &web));
        let map = then(&map, |map, origin| {
            group::add(map, origin, &iqn, &esx, std::slice::from_ref(&web), quarantine)
        });
        let map = then(&map, |map, origin| group::add(map, origin, &iqn, &other, &[], quarantine));
        let (target, group, lu) = (iqn.clone(), esx, "rbd/1".parse().unwrap());
        let request = MapGroupLun { target, group, lu, lun: None, read_only: true };
        let map = then(&map, |map, origin| group::map_lun(map, origin, &request, quarantine));
        let reply = list(Some(&map), Some(&iqn));
        let text = reply.plain();
        assert!(text.contains("GROUP") && text.contains("esx") && text.contains(web.as_str()), "{text}");
        let json = reply.json();
        assert_eq!(json[0]["hosts"], json!([web]));
        assert_eq!(json[0]["luns"], json!([{"lun": 0, "lu": "rbd/1", "read_only": true}]));
        assert_eq!((&json[1]["group"], &json[1]["hosts"]), (&json!("other"), &json!([])));
    }
}
