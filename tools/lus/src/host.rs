//! `lus host ...`: which initiators may log in to a target.

pub(crate) mod group;
mod paths;
mod portals;

use std::collections::BTreeSet;

use clap::Subcommand;
use lus_map::change::portals::Who;
use lus_map::{Host, Iqn, Login, LusMap, Subject, change};
use lusd_ceph::Errno;
use serde_json::{Value, json};

use crate::args::Really;
use crate::auth::{self, HostAuth};
use crate::error::{Failure, Result};
use crate::host::group::GroupCommand;
use crate::host::portals::PortalArgs;
use crate::limits::{self, LimitArgs};
use crate::output::Reply;
use crate::session::Session;
use crate::table::{Align, Column, table};
use crate::target::no_such_target;

const ADD_EXAMPLES: &str = "\
Examples:
    lus host add iqn.2026-11.com.example:store iqn.1994-05.com.redhat:web1

Where a host finds its own name: Linux in /etc/iscsi/initiatorname.iscsi, Windows in `iscsicli` or the iSCSI Initiator's \
Configuration tab, ESXi in `esxcli iscsi adapter get`.";

const RM_EXAMPLES: &str = "\
Examples:
    lus host rm iqn.2026-11.com.example:store iqn.1994-05.com.redhat:web1

With --yes-i-really-mean-it the LUNs that were mapped for this host alone go with it. Its secrets go in any case.";

const LIMIT_EXAMPLES: &str = "\
Examples:
    lus host limit iqn.2026-11.com.example:store iqn.1994-05.com.redhat:web1 --iops 1000 --bandwidth 100M
    lus host limit iqn.2026-11.com.example:store iqn.1994-05.com.redhat:web1 --off

The limits hold for all disks of the host together, from now on, at each daemon that it talks to: a host with paths to two daemons may \
do twice as much, if it uses both. To limit a disk over all paths: lus lu limit.";

const LS_EXAMPLES: &str = "\
Examples:
    lus host ls iqn.2026-11.com.example:store
    lus host ls --all                       hosts of all targets, and their paths

A host is logged in at a daemon until it logs out by itself. One that died stays until lus host forget.";

const FORGET_EXAMPLES: &str = "\
Examples:
    lus host forget iqn.2026-11.com.example:store iqn.1994-05.com.redhat:web1 --yes-i-really-mean-it
    lus host forget iqn.2026-11.com.example:store '*' --yes-i-really-mean-it

A host that has logged in keeps its disks under their numbers until it logs out by itself. One that died for good never does. This \
gives back the numbers that it alone knows. Use it only if the host is gone, or has deleted its old disks: it would write what it has \
for them into the new ones.";

/// `lus host`.
#[derive(Debug, Subcommand)]
pub(crate) enum HostCommand {
    /// Let an initiator log in to a target.
    #[command(after_long_help = ADD_EXAMPLES)]
    Add {
        /// The target.
        #[arg(value_name = "IQN")]
        target: Iqn,
        /// The initiator's iSCSI name.
        #[arg(value_name = "INITIATOR_IQN")]
        initiator: Iqn,
    },
    /// Refuse an initiator that was let in.
    #[command(after_long_help = RM_EXAMPLES)]
    Rm {
        /// The target.
        #[arg(value_name = "IQN")]
        target: Iqn,
        /// The initiator's iSCSI name.
        #[arg(value_name = "INITIATOR_IQN")]
        initiator: Iqn,
        #[command(flatten)]
        really: Really,
    },
    /// Limit the operations and bytes a second of a host at each daemon.
    #[command(after_long_help = LIMIT_EXAMPLES)]
    Limit {
        /// The target.
        #[arg(value_name = "IQN")]
        target: Iqn,
        /// The initiator's iSCSI name.
        #[arg(value_name = "INITIATOR_IQN")]
        initiator: Iqn,
        #[command(flatten)]
        limits: LimitArgs,
    },
    /// Forget which LUNs a host knows that is gone for good.
    #[command(after_long_help = FORGET_EXAMPLES)]
    Forget {
        /// The target, which may be gone.
        #[arg(value_name = "IQN")]
        target: Iqn,
        /// The initiator's iSCSI name; '*' for all.
        #[arg(value_name = "INITIATOR_IQN")]
        initiator: String,
        #[command(flatten)]
        really: Really,
    },
    /// List the initiators of a target.
    #[command(after_long_help = LS_EXAMPLES)]
    Ls {
        /// The target; with --all it may be left out.
        #[arg(value_name = "IQN", required_unless_present = "all")]
        target: Option<Iqn>,
        /// Show where each host is logged in, since when, and what is wrong with that
        #[arg(long)]
        all: bool,
    },
    /// Let a host in at some portals only.
    #[command(after_long_help = portals::HOST_EXAMPLES)]
    Portals {
        /// The target.
        #[arg(value_name = "IQN")]
        target: Iqn,
        /// The initiator's iSCSI name.
        #[arg(value_name = "INITIATOR_IQN")]
        initiator: Iqn,
        #[command(flatten)]
        portals: PortalArgs,
    },
    /// Give disks to several hosts together.
    #[command(subcommand)]
    Group(GroupCommand),
    /// Say by which secret a host is known.
    #[command(subcommand)]
    Auth(HostAuth),
}

impl HostCommand {
    /// Runs the verb.
    pub(crate) async fn run(&self, session: &Session) -> Result<Reply> {
        match self {
            Self::Add { target, initiator } => {
                let changed =
                    session.change(|map, origin| change::host::add(map, origin, target, initiator)).await?;
                Ok(changed.granted())
            }
            Self::Rm { target, initiator, really } => {
                let changed = session
                    .change(|map, origin| change::host::remove(map, origin, target, initiator, really.yes))
                    .await?;
                let gone = Subject::Host(target.clone(), initiator.clone());
                Ok(auth::forget(session, &gone, changed.revoked()).await)
            }
            Self::Limit { target, initiator, limits } => {
                let wanted = limits.wanted()?;
                let limit =
                    |map: &_, origin: &_| change::host::limit(map, origin, target, initiator, &wanted);
                Ok(session.change(limit).await?.granted())
            }
            Self::Forget { target, initiator, really } => {
                forget(session, target, initiator, really.yes).await
            }
            Self::Ls { target, all } => {
                let map = session.map_if_any().await?;
                match (target, map.as_deref()) {
                    (Some(target), map) if !all => list(map, target),
                    (Some(target), map) if map.is_none_or(|map| map.target(target).is_none()) => {
                        Err(no_such_target(target))
                    }
                    (target, Some(map)) => paths::list(session, map, target.as_ref()).await,
                    (_, None) => Ok(Reply::data(String::new(), Vec::<Value>::new())),
                }
            }
            Self::Portals { target, initiator, portals } => {
                portals.set(session, target, &Who::Host(initiator.clone())).await
            }
            Self::Group(command) => command.run(session).await,
            Self::Auth(command) => command.run(session).await,
        }
    }
}

/// Takes a host off the record of those that may know LUN numbers, and gives back what nobody else knows.
async fn forget(session: &Session, target: &Iqn, initiator: &str, really: bool) -> Result<Reply> {
    let initiator = Iqn::normalize(initiator);
    let logins = session.logins(std::slice::from_ref(target)).await?;
    let is_meant = |login: &&Login| initiator == "*" || login.initiator == initiator;
    let meant: Vec<&Login> = logins.of(target).filter(is_meant).collect();
    let Some(last) = meant.iter().max_by_key(|login| login.when) else {
        return Ok(Reply::done(format!("host '{initiator}' knows no LUN of target '{target}'")));
    };
    if !really {
        let (host, at, when) = (&last.initiator, &last.daemon, last.when);
        return Err(Failure::new(
            Errno::EBUSY,
            format!(
                "host {host} logged in at lus.{at} on {when}, and has not logged out by itself since: log it out, or \
                 --yes-i-really-mean-it if it is gone for good"
            ),
        ));
    }
    let store = session.login_store();
    for login in &meant {
        store.leave(target, &login.initiator, [&login.daemon]).await?;
    }
    // It was there after that.
    store.forget_left(meant.iter().map(|login| (target, login.initiator.as_str()))).await?;
    let known: BTreeSet<Iqn> =
        session.map_to_change().await?.all_known_luns().map(|known| known.target.clone()).collect();
    let logins = session.logins(&known.into_iter().collect::<Vec<_>>()).await?;
    session.change(|map, origin| change::known::release(map, origin, &logins)).await?;
    Ok(Reply::done(format!("host '{initiator}' of target '{target}' is forgotten")))
}

const COLUMNS: [Column; 3] = [("HOST", Align::Left), ("LUNS", Align::Right), ("CREATED", Align::Left)];

fn list(map: Option<&LusMap>, target: &Iqn) -> Result<Reply> {
    let map = map.filter(|map| map.target(target).is_some()).ok_or_else(|| no_such_target(target))?;
    let hosts = || map.hosts(target).map(|host| (host, map.view(target, &host.initiator).count()));
    let any = hosts().any(|(host, _)| !host.limits.is_none());
    let grouped = hosts().any(|(host, _)| host.group.is_some());
    let bound = hosts().any(|(host, _)| !map.portals_of(host).is_empty());
    let rows = hosts().map(|(host, luns)| {
        let row = [host.initiator.to_string(), luns.to_string(), host.created.to_string()];
        let group = host.group.as_ref().map_or("-", |group| group.as_str());
        let group = grouped.then(|| group.to_owned());
        let portals = bound.then(|| portals::shown(map.portals_of(host)));
        row.into_iter().chain(group).chain(portals).chain(limits::cell(host.limits, any)).collect()
    });
    let json = |(host, luns): (&Host, usize)| {
        let mut json = json!({
            "host": host.initiator,
            "luns": luns,
            "created": host.created,
            "limits": host.limits,
        });
        if let Some(group) = &host.group {
            json["group"] = json!(group);
        }
        let portals = map.portals_of(host);
        if !portals.is_empty() {
            json["portals"] = json!(portals);
        }
        json
    };
    let json: Vec<Value> = hosts().map(json).collect();
    let more = [(grouped, ("GROUP", Align::Left)), (bound, ("PORTALS", Align::Left))];
    let more = more.into_iter().filter(|(is_there, _)| *is_there).map(|(_, column)| column);
    let columns: Vec<Column> = COLUMNS.into_iter().chain(more).collect();
    Ok(Reply::data(table(&limits::columns(&columns, any), rows), json))
}

#[cfg(test)]
mod tests {
    use lus_map::change::group::{self, Knowledge};
    use lus_map::change::portals::bind;
    use lus_map::{GroupName, Logins};

    use super::*;
    use crate::testing::{empty, then, with_daemon};

    #[test]
    fn a_host_has_a_group_and_portals_only_where_they_are_set() {
        let [target, web, esx]: [Iqn; 3] =
            ["store", "web", "esx"].map(|name| format!("iqn.2026-11.com.example:{name}").parse().unwrap());
        let name: GroupName = "esx".parse().unwrap();
        let map = with_daemon(&empty(), "a", 1);
        let map = then(&map, |map, origin| change::target::create(map, origin, &target, false));
        let map = then(&map, |map, origin| change::host::add(map, origin, &target, &web));
        let map = then(&map, |map, origin| change::host::add(map, origin, &target, &esx));
        let logins = Logins::default();
        let knowledge = Knowledge { logins: &logins, deleted: false };
        let hosts = std::slice::from_ref(&esx);
        let map = then(&map, |map, origin| group::add(map, origin, &target, &name, hosts, knowledge));
        let (who, networks) = (Who::Group(name), ["192.0.2.0/24".parse().unwrap()]);
        let map = then(&map, |map, origin| bind(map, origin, &target, &who, &networks));
        let reply = list(Some(&map), &target).unwrap();
        let json = reply.json();
        assert_eq!((&json[0]["group"], &json[0]["portals"]), (&json!("esx"), &json!(["192.0.2.0/24"])));
        let fields = json[1].as_object().unwrap();
        assert!(!fields.contains_key("group") && !fields.contains_key("portals"), "{fields:?}");
    }
}
