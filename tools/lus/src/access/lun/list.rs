//! `lus lun ls`: the LUNs of a target, of all targets, or of one host.

use std::collections::HashSet;

use clap::Args;
use lus_map::{Iqn, Logins, LunMapping, LunQuarantine, LusMap, Refusal};
use serde_json::{Value, json};

use crate::access::host::group::luns;
use crate::access::target::no_such_target;
use crate::cli::error::{Failure, Result};
use crate::cli::output::Reply;
use crate::cli::table::{Align, Column, table};
use crate::cluster::session::Session;

/// Below its table, `lus lun ls` lists the unmapped LUNs that stay reserved because hosts may have stale devices for
/// them. This caps the length of that list.
const QUARANTINE_NOTES_MAX: usize = 8;
/// The highest LUN that all initiators display unchanged. Linux adds an offset to higher LUNs.
const PLAIN_LAST: u16 = 255;
/// The offset that Linux adds to LUNs above 255, because it includes the flat space addressing bits in the number.
const LINUX_FLAT: u16 = 0x4000;

const COLUMNS: [Column; 3] = [("LUN", Align::Right), ("LU", Align::Left), ("HOST", Align::Left)];
const KNOWN_COLUMNS: [Column; 4] =
    [("LUN", Align::Right), ("WAS", Align::Left), ("HOST", Align::Left), ("KNOWN BY", Align::Left)];
const TARGET_COLUMN: Column = ("TARGET", Align::Left);

pub(super) const EXAMPLES: &str = "\
Examples:
    lus lun ls iqn.2026-11.com.example:store
    lus lun ls                                          the LUNs of all targets, with a column TARGET
    lus lun ls --host iqn.1994-05.com.redhat:web1       the LUNs that this host sees

In the column HOST, * stands for all hosts of the target.";

/// Arguments of `lus lun ls`.
#[derive(Debug, Args)]
pub(crate) struct ListArgs {
    /// Target IQN or subsystem NQN [default: all targets]
    #[arg(value_name = "IQN")]
    target: Option<Iqn>,
    /// List only the LUNs that this host sees, including those of its group and those for all hosts
    #[arg(long, value_name = "INITIATOR_IQN")]
    host: Option<Iqn>,
    /// List the unmapped LUNs that stay reserved because hosts may still have devices for them
    #[arg(long)]
    known: bool,
}

impl ListArgs {
    pub(super) async fn run(&self, session: &Session) -> Result<Reply> {
        let Some(map) = session.map_if_any().await? else {
            let empty = Reply::data(table(&COLUMNS, []), json!([]));
            return self.target.as_ref().map_or(Ok(empty), |target| Err(no_such_target(target)));
        };
        let targets = self.targets(&map)?;
        let logins = session.logins(&targets).await?;
        let listing = Listing {
            map: &map,
            targets: &targets,
            host: self.host.as_ref(),
            shows_target: self.target.is_none(),
        };
        Ok(if self.known { listing.reserved_reply(&logins) } else { listing.reply(&logins) })
    }

    /// The selected targets. A mistyped host must not look like one without LUNs, but a removed host may have reserved ones.
    fn targets(&self, map: &LusMap) -> Result<Vec<Iqn>> {
        let mut targets = match &self.target {
            Some(target) => vec![map.target(target).ok_or_else(|| no_such_target(target))?.iqn.clone()],
            None => map.targets().map(|target| target.iqn.clone()).collect(),
        };
        let Some(host) = self.host.as_ref().filter(|_| !self.known) else { return Ok(targets) };
        targets.retain(|target| target.is_nqn() == host.is_nqn() && map.admits(target, host));
        match &self.target {
            _ if !targets.is_empty() => Ok(targets),
            Some(target) => {
                Err(Refusal::NoSuchHost { target: target.clone(), initiator: host.clone() }.into())
            }
            None => Err(Failure::not_found(format!("no target has the host {host}; see: lus host ls"))),
        }
    }
}

/// A selection of LUNs.
struct Listing<'a> {
    map: &'a LusMap,
    targets: &'a [Iqn],
    /// Selects only the LUNs that this host sees.
    host: Option<&'a Iqn>,
    shows_target: bool,
}

/// Formats the LUNs of a target as a table.
pub(crate) fn lun_table(map: &LusMap, target: &Iqn) -> String {
    Listing { map, targets: std::slice::from_ref(target), host: None, shows_target: false }.table()
}

/// The LUNs of a target as a JSON array.
pub(crate) fn lun_json(map: &LusMap, target: &Iqn) -> Value {
    Listing { map, targets: std::slice::from_ref(target), host: None, shows_target: false }.json()
}

/// The LUNs that `host` sees in `targets`, as a table and as a JSON array.
pub(crate) fn luns_of_host(map: &LusMap, targets: &[Iqn], host: &Iqn) -> (String, Value) {
    let listing = Listing { map, targets, host: Some(host), shows_target: true };
    (listing.table(), listing.json())
}

impl<'a> Listing<'a> {
    fn includes(&self, mapping: &LunMapping) -> bool {
        self.host.is_none() || mapping.host.is_none() || mapping.host.as_ref() == self.host
    }

    fn mappings(&self) -> impl Iterator<Item = &'a LunMapping> {
        self.targets.iter().flat_map(|target| self.map.luns(target)).filter(|mapping| self.includes(mapping))
    }

    fn reserved(&self, logins: &Logins) -> Vec<QuarantinedLun<'a>> {
        let entries = self.targets.iter().flat_map(|target| self.map.quarantined_luns(target));
        entries
            .filter(|mapping| self.includes(mapping))
            .map(|mapping| QuarantinedLun { mapping, known: self.map.quarantine_status(mapping, logins) })
            .filter(|reserved| reserved.mapping.is_held() || reserved.known != LunQuarantine::Free)
            .collect()
    }

    fn reserved_reply(&self, logins: &Logins) -> Reply {
        let (mut rows, mut entries) = (Vec::new(), Vec::new());
        for reserved in self.reserved(logins) {
            let mut row = reserved.row();
            row.extend(self.shows_target.then(|| reserved.mapping.target.to_string()));
            rows.push(row);
            entries.push(self.with_target(reserved.json(), reserved.mapping));
        }
        let columns =
            Vec::from_iter(KNOWN_COLUMNS.into_iter().chain(self.shows_target.then_some(TARGET_COLUMN)));
        Reply::data(table(&columns, rows), entries)
    }

    fn reply(&self, logins: &Logins) -> Reply {
        let mut reply = Reply::data(self.table(), self.json());
        if let Some((high, linux)) =
            self.mappings().find_map(|mapping| Some((mapping.lun, linux_number(mapping)?)))
        {
            reply = reply.note(format!(
                "Linux adds {LINUX_FLAT} to LUNs above {PLAIN_LAST}: it shows {high} as {linux}"
            ));
        }
        // A number can be reserved for a disk that other hosts still have under it. The table then has that LUN.
        let listed: HashSet<_> =
            self.mappings().map(|mapping| (&mapping.target, mapping.lun, mapping.lu)).collect();
        let mut reserved = self.reserved(logins);
        reserved.retain(|QuarantinedLun { mapping, .. }| {
            !listed.contains(&(&mapping.target, mapping.lun, mapping.lu))
        });
        for reserved in reserved.iter().take(QUARANTINE_NOTES_MAX) {
            reply = reply.note(reserved.note(self.shows_target));
        }
        match reserved.len().saturating_sub(QUARANTINE_NOTES_MAX) {
            0 => reply,
            more => reply.note(format!("{more} more LUNs are reserved; --known lists them")),
        }
    }

    /// `*` means all hosts, and a group's LUNs are listed once. The GROUP and ACCESS columns appear only if there are
    /// group LUNs or read-only LUNs.
    fn table(&self) -> String {
        let map = self.map;
        let single = self.mappings().filter(|mapping| mapping.group.is_none()).map(|mapping| {
            let host = mapping.host.as_ref().map_or("*", |host| host.as_str());
            (&mapping.target, mapping.lun, lu_name(map, mapping), host, "-", mapping.read_only)
        });
        let mut all = Vec::from_iter(single);
        for target in self.targets {
            let own = self.host.map(|host| map.host(target, host).and_then(|host| host.group.as_ref()));
            for group in map.groups(target).filter(|group| own.is_none_or(|own| own == Some(&group.name))) {
                all.extend(luns(map, group).map(|(entry, lu)| {
                    (target, entry.lun, lu.name().to_string(), "-", group.name.as_str(), entry.read_only)
                }));
            }
        }
        all.sort();
        let grouped = all.iter().any(|(.., group, _)| *group != "-");
        let limited = all.iter().any(|(.., read_only)| *read_only);
        let more = [
            grouped.then_some(("GROUP", Align::Left)),
            limited.then_some(("ACCESS", Align::Left)),
            self.shows_target.then_some(TARGET_COLUMN),
        ];
        let columns: Vec<Column> = COLUMNS.into_iter().chain(more.into_iter().flatten()).collect();
        let rows = all.into_iter().map(|(target, lun, lu, host, group, read_only)| {
            let access = if read_only { "read-only" } else { "read-write" };
            let more = [
                grouped.then_some(group),
                limited.then_some(access),
                self.shows_target.then_some(target.as_str()),
            ];
            let more = more.into_iter().flatten().map(str::to_owned);
            [lun.to_string(), lu, host.to_owned()].into_iter().chain(more).collect()
        });
        table(&columns, rows)
    }

    /// An array of `{lun, lu, host}`. `host` is null for a LUN that is mapped to all hosts. A host group's LUN has one entry
    /// per member, with `group` set. `linux` is the number that Linux shows for a LUN above 255.
    fn json(&self) -> Value {
        let entry = |mapping: &LunMapping| {
            let mut json = json!({
                "lun": mapping.lun,
                "lu": lu_name(self.map, mapping),
                "host": mapping.host,
                "read_only": mapping.read_only,
            });
            if let Some(group) = &mapping.group {
                json["group"] = json!(group);
            }
            if let Some(number) = linux_number(mapping) {
                json["linux"] = json!(number);
            }
            self.with_target(json, mapping)
        };
        self.mappings().map(entry).collect()
    }

    fn with_target(&self, mut json: Value, mapping: &LunMapping) -> Value {
        if self.shows_target {
            json["target"] = json!(mapping.target);
        }
        json
    }
}

/// The number that Linux shows for a LUN, if that is not the LUN itself.
fn linux_number(mapping: &LunMapping) -> Option<u16> {
    (mapping.lun.number() > PLAIN_LAST && !mapping.target.is_nqn()).then(|| mapping.lun.number() | LINUX_FLAT)
}

/// An unmapped LUN, and the hosts that may still have a stale device for it.
struct QuarantinedLun<'a> {
    mapping: &'a LunMapping,
    known: LunQuarantine,
}

impl QuarantinedLun<'_> {
    fn previous_lu(&self) -> &str {
        self.mapping.gone.as_ref().map_or("-", |gone| &gone.was)
    }

    /// Names what keeps this unmapped LUN reserved: hosts that may have a stale device for it, or daemons that have not
    /// reported their logged-in hosts yet.
    fn holders(&self) -> Vec<String> {
        match &self.known {
            LunQuarantine::Free => Vec::new(),
            LunQuarantine::Hosts(hosts) => {
                hosts.iter().map(|host| if host.is_empty() { "*".to_owned() } else { host.clone() }).collect()
            }
            LunQuarantine::Unreported(daemons) => {
                daemons.iter().map(|id| format!("hosts of lus.{id}")).collect()
            }
        }
    }

    fn note(&self, shows_target: bool) -> String {
        let (lun, was, by) = (self.mapping.lun, self.previous_lu(), self.holders());
        let host = self.mapping.host.as_ref().map(|host| format!(" for host {host}")).unwrap_or_default();
        let target = if shows_target { format!(" of target {}", self.mapping.target) } else { String::new() };
        format!(
            "LUN {lun}{target} is kept free{host}: it was {was}, and {} may still have that disk",
            if by.is_empty() { "hosts".to_owned() } else { by.join(", ") }
        )
    }

    fn row(&self) -> Vec<String> {
        let host = self.mapping.host.as_ref().map_or("*", |host| host.as_str());
        vec![
            self.mapping.lun.to_string(),
            self.previous_lu().to_owned(),
            host.to_owned(),
            self.holders().join(","),
        ]
    }

    fn json(&self) -> Value {
        let since = self.mapping.gone.as_ref().map(|gone| gone.since);
        json!({"lun": self.mapping.lun, "was": self.previous_lu(), "host": self.mapping.host, "since": since, "known_by": self.holders()})
    }
}

/// The name of a mapping's LU, or its id if the LU is not in the map.
fn lu_name(map: &LusMap, mapping: &LunMapping) -> String {
    map.lu(&mapping.lu).map_or_else(|| mapping.lu.to_string(), |lu| lu.name().to_string())
}
