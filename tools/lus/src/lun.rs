//! `lus lun ...`: the numbers under which the hosts of a target see logical units.

use std::time::Duration;

use clap::{Args, Subcommand};
use lus_map::change::group::{self, Knowledge, MapGroupLun};
use lus_map::change::lun::{MapLun, UnmapLun};
use lus_map::{GroupName, Iqn, Known, Logins, LuName, Lun, LunMapping, LusMap, change};
use serde_json::{Value, json};

use crate::error::Result;
use crate::host::group::luns;
use crate::output::Reply;
use crate::session::Session;
use crate::table::{Align, Column, table};
use crate::target::no_such_target;

/// How long a daemon may take to say which hosts are logged in, after a LUN was taken away: it does so at once.
const SAY_WITHIN: Duration = Duration::from_secs(2);
/// How often it is looked whether it has.
const SAY_POLL: Duration = Duration::from_millis(100);
/// Numbers that `lun ls` tells of beside the table.
const KNOWN_TOLD: usize = 8;
/// The last LUN that every host shows under its plain number.
const PLAIN_LAST: u16 = 255;
/// What Linux adds to the others: it counts the address method.
const LINUX_FLAT: u16 = 0x4000;

const MAP_EXAMPLES: &str = "\
Examples:
    lus lun map iqn.2026-11.com.example:store rbd/web1
    lus lun map iqn.2026-11.com.example:store rbd/web2 --lun 7
    lus lun map iqn.2026-11.com.example:store rbd/web3 --host iqn.1994-05.com.redhat:web3
    lus lun map iqn.2026-11.com.example:store rbd/web3 --host iqn.1994-05.com.redhat:backup --read-only
    lus lun map iqn.2026-11.com.example:store rbd/vmfs1 --group esx

Without --lun it gets the lowest number that is free and that no host knows as another disk's, or the number that it had. Without \
--host every host of the target sees it; with --host that one alone; with --group each host of a group (lus host group), also one that joins later. \
--read-only has the writes of these hosts refused, and no others. To refuse those of all hosts: lus lu access.

A host knows a number until it logs out of the target by itself, also when the disk is unmapped. `lus lun ls` tells who knows which.";

const UNMAP_EXAMPLES: &str = "\
Examples:
    lus lun unmap iqn.2026-11.com.example:store rbd/web1
    lus lun unmap iqn.2026-11.com.example:store rbd/web3 --host iqn.1994-05.com.redhat:web3

The hosts lose the disk at once: unmount it there first. The logical unit and its data stay. Its number goes to no other disk as long \
as hosts know it.";

/// `lus lun`.
#[derive(Debug, Subcommand)]
pub(crate) enum LunCommand {
    /// Give a logical unit to the hosts of a target, or to some of them.
    #[command(after_long_help = MAP_EXAMPLES)]
    Map {
        #[command(flatten)]
        mapping: Mapping,
        /// Refuse writes of the hosts that see it so.
        #[arg(long)]
        read_only: bool,
        /// With --lun: the hosts that knew another disk under this number have deleted it.
        #[arg(long = "yes-i-really-mean-it", requires = "lun")]
        deleted: bool,
    },
    /// Take a logical unit away from the hosts of a target, or from some of them.
    #[command(after_long_help = UNMAP_EXAMPLES)]
    Unmap(Mapping),
    /// List the LUNs of a target.
    Ls {
        /// The target.
        #[arg(value_name = "IQN")]
        target: Iqn,
        /// List the numbers instead that are not in use, but known to hosts.
        #[arg(long)]
        known: bool,
    },
}

/// What `map` and `unmap` name.
#[derive(Debug, Args)]
pub(crate) struct Mapping {
    /// The target.
    #[arg(value_name = "IQN")]
    target: Iqn,
    /// The logical unit.
    #[arg(value_name = "LU")]
    lu: LuName,
    /// Its number, 0 to 16383.
    #[arg(long, value_name = "N")]
    lun: Option<Lun>,
    /// The one host that is meant.
    #[arg(long, value_name = "INITIATOR_IQN")]
    host: Option<Iqn>,
    /// The group of hosts that is meant.
    #[arg(long, value_name = "GROUP", conflicts_with = "host")]
    group: Option<GroupName>,
}

impl LunCommand {
    /// Runs the verb.
    pub(crate) async fn run(&self, session: &Session) -> Result<Reply> {
        match self {
            Self::Map {
                mapping: Mapping { target, lu, lun, group: Some(group), .. },
                read_only,
                deleted,
            } => {
                let knowledge = Knowledge { logins: &who_knows(session, target).await?, deleted: *deleted };
                let (target, group, lu) = (target.clone(), group.clone(), lu.clone());
                let ask = MapGroupLun { target, group, lu, lun: *lun, read_only: *read_only };
                let map = |map: &_, origin: &_| group::map_lun(map, origin, &ask, knowledge);
                Ok(session.change(map).await?.granted())
            }
            Self::Map { mapping: Mapping { target, lu, lun, host, .. }, read_only, deleted } => {
                let (target, lu, host) = (target.clone(), lu.clone(), host.clone());
                let ask = MapLun { target, lu, lun: *lun, host, deleted: *deleted, read_only: *read_only };
                let logins = who_knows(session, &ask.target).await?;
                Ok(session
                    .change(|map, origin| change::lun::map(map, origin, &ask, &logins))
                    .await?
                    .granted())
            }
            Self::Unmap(Mapping { target, lu, lun, group: Some(group), .. }) => {
                let unmap = |map: &_, origin: &_| group::unmap_lun(map, origin, (target, group), lu, *lun);
                Ok(session.change(unmap).await?.revoked())
            }
            Self::Unmap(Mapping { target, lu, lun, host, .. }) => {
                let ask = UnmapLun { target: target.clone(), lu: lu.clone(), lun: *lun, host: host.clone() };
                Ok(session.change(|map, origin| change::lun::unmap(map, origin, &ask)).await?.revoked())
            }
            Self::Ls { target, known } => {
                let map = session.map_if_any().await?;
                let logins = session.logins(std::slice::from_ref(target)).await?;
                list(map.as_deref(), target, &logins, *known)
            }
        }
    }
}

/// Which hosts know numbers of `target`. Daemons that have just heard of an unmapped LUN have their moment to say so.
///
/// # Errors
/// What reading the map and the record gives.
pub(crate) async fn who_knows(session: &Session, target: &Iqn) -> Result<Logins> {
    let begun = std::time::Instant::now();
    loop {
        let map = session.map_to_change().await?;
        let mut known = map.known_luns(target).peekable();
        if known.peek().is_none() {
            return Ok(Logins::default());
        }
        let logins = session.logins(std::slice::from_ref(target)).await?;
        let unsaid = known.any(|known| matches!(map.knows(known, &logins), Known::Unsaid(_)));
        if !unsaid || begun.elapsed() > SAY_WITHIN {
            return Ok(logins);
        }
        tokio::time::sleep(SAY_POLL).await;
    }
}

const KNOWN_COLUMNS: [Column; 4] =
    [("LUN", Align::Right), ("WAS", Align::Left), ("HOST", Align::Left), ("KNOWN BY", Align::Left)];

const COLUMNS: [Column; 3] = [("LUN", Align::Right), ("LU", Align::Left), ("HOST", Align::Left)];

fn list(map: Option<&LusMap>, target: &Iqn, logins: &Logins, only_known: bool) -> Result<Reply> {
    let map = map.filter(|map| map.target(target).is_some()).ok_or_else(|| no_such_target(target))?;
    let known: Vec<Remembered<'_>> = map
        .known_luns(target)
        .map(|mapping| Remembered { mapping, known: map.knows(mapping, logins) })
        .filter(|remembered| remembered.known != Known::Nobody)
        .collect();
    if only_known {
        let json: Vec<Value> = known.iter().map(Remembered::json).collect();
        return Ok(Reply::data(table(&KNOWN_COLUMNS, known.iter().map(Remembered::row)), json));
    }
    let mut reply = Reply::data(lun_rows(map, target), lun_json(map, target));
    if let Some(high) = map.luns(target).map(|mapping| mapping.lun.number()).find(|lun| *lun > PLAIN_LAST) {
        let linux = high | LINUX_FLAT;
        reply = reply
            .note(format!("Linux adds {LINUX_FLAT} to LUNs above {PLAIN_LAST}: it shows {high} as {linux}"));
    }
    for remembered in known.iter().take(KNOWN_TOLD) {
        reply = reply.note(remembered.sentence());
    }
    Ok(match known.len().saturating_sub(KNOWN_TOLD) {
        0 => reply,
        more => reply.note(format!(
            "{more} more numbers are known: {}",
            lus_map::command!("lus lun ls {} --known", target)
        )),
    })
}

/// A number that is not in use, and who knows it.
struct Remembered<'a> {
    mapping: &'a LunMapping,
    known: Known,
}

impl Remembered<'_> {
    fn was(&self) -> &str {
        self.mapping.gone.as_ref().map_or("-", |gone| &gone.was)
    }

    /// The hosts, or the daemons that have not said which.
    fn by(&self) -> Vec<String> {
        match &self.known {
            Known::Nobody => Vec::new(),
            Known::Hosts(hosts) => {
                hosts.iter().map(|host| if host.is_empty() { "*".to_owned() } else { host.clone() }).collect()
            }
            Known::Unsaid(daemons) => daemons.iter().map(|id| format!("hosts of lus.{id}")).collect(),
        }
    }

    fn sentence(&self) -> String {
        let (lun, was, by) = (self.mapping.lun, self.was(), self.by());
        format!("LUN {lun} is kept free: it was {was}, and {} may still have that disk", by.join(", "))
    }

    fn row(&self) -> Vec<String> {
        let host = self.mapping.host.as_ref().map_or("*", |host| host.as_str());
        vec![self.mapping.lun.to_string(), self.was().to_owned(), host.to_owned(), self.by().join(",")]
    }

    fn json(&self) -> Value {
        let since = self.mapping.gone.as_ref().map(|gone| gone.since);
        json!({"lun": self.mapping.lun, "was": self.was(), "host": self.mapping.host, "since": since, "known_by": self.by()})
    }
}

/// What a person calls the unit of a mapping.
fn lu_name(map: &LusMap, mapping: &LunMapping) -> String {
    map.lu(&mapping.lu).map_or_else(|| mapping.lu.to_string(), |lu| lu.name().to_string())
}

/// The LUNs of a target as a table; `*` stands for every host. A group's are told once. GROUP and ACCESS are there if a group has any, and if
/// somebody may only read.
pub(crate) fn lun_rows(map: &LusMap, target: &Iqn) -> String {
    let single = map.luns(target).filter(|mapping| mapping.group.is_none()).map(|mapping| {
        let host = mapping.host.as_ref().map_or("*", |host| host.as_str());
        (mapping.lun, lu_name(map, mapping), host, "-", mapping.read_only)
    });
    let of_groups = map.groups(target).flat_map(|group| {
        luns(map, group)
            .map(|(it, lu)| (it.lun, lu.name().to_string(), "-", group.name.as_str(), it.read_only))
    });
    let mut all: Vec<_> = single.chain(of_groups).collect();
    all.sort();
    let grouped = all.iter().any(|(_, _, _, group, _)| *group != "-");
    let limited = all.iter().any(|(_, _, _, _, read_only)| *read_only);
    let columns = [(grouped, ("GROUP", Align::Left)), (limited, ("ACCESS", Align::Left))];
    let columns = columns.into_iter().filter(|(is_there, _)| *is_there).map(|(_, column)| column);
    let columns: Vec<Column> = COLUMNS.into_iter().chain(columns).collect();
    let rows = all.into_iter().map(|(lun, lu, host, group, read_only)| {
        let access = if read_only { "read-only" } else { "read-write" };
        let rest = [grouped.then_some(group), limited.then_some(access)];
        let rest = rest.into_iter().flatten().map(str::to_owned);
        [lun.to_string(), lu, host.to_owned()].into_iter().chain(rest).collect()
    });
    table(&columns, rows)
}

/// The same as `[{lun, lu, host}]`; `host` is null for every host, and each host of a group is told, with its `group`. `linux` is what Linux calls a number that it shows otherwise.
pub(crate) fn lun_json(map: &LusMap, target: &Iqn) -> Value {
    let of = |mapping: &LunMapping| {
        let mut json = json!({
            "lun": mapping.lun,
            "lu": lu_name(map, mapping),
            "host": mapping.host,
            "read_only": mapping.read_only,
        });
        if let Some(group) = &mapping.group {
            json["group"] = json!(group);
        }
        if mapping.lun.number() > PLAIN_LAST {
            json["linux"] = json!(mapping.lun.number() | LINUX_FLAT);
        }
        json
    };
    map.luns(target).map(of).collect()
}
