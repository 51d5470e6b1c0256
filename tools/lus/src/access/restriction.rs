//! `lus restriction`: the restrictions that are remembered for removed targets, hosts, mappings and disks.

use clap::{ArgGroup, Args, Subcommand};
use lus_map::access::{Access, Entry, Remembered, Removal, Rules};
use lus_map::{Iqn, LuName, LusMap};
use serde_json::{Value, json};

use crate::cli::error::{Failure, Kind, Result};
use crate::cli::output::{Reply, count};
use crate::cli::table::{Align, Column, table};
use crate::cluster::session::Session;

const EXAMPLES: &str = "\
Examples:
    lus restriction ls
    lus restriction rm --host iqn.1994-05.com.redhat:web1

LUS remembers the restrictions of each target, host, mapping and disk that is removed, and gives them back when the same \
name is added again. lus apply and lus import ask before they lift one. lus host allow and lus host portals also change \
the remembered rules of a removed host. See doc/security.md.";

const ACK_EXAMPLES: &str = "\
Examples:
    lus restriction ack";

const COLUMNS: [Column; 5] = [
    ("TARGET", Align::Left),
    ("HOST", Align::Left),
    ("LU", Align::Left),
    ("REMOVED", Align::Left),
    ("RESTRICTIONS", Align::Left),
];

/// Subcommands of `lus restriction`.
#[derive(Debug, Subcommand)]
pub(crate) enum RestrictionCommand {
    /// List the restrictions that are remembered for removed targets, hosts, mappings and disks
    #[command(after_long_help = EXAMPLES)]
    Ls(Filter),
    /// Forget remembered restrictions; those in effect stay
    #[command(after_long_help = EXAMPLES)]
    #[command(group(ArgGroup::new("which").args(["target", "host", "lu", "all"]).required(true).multiple(true)))]
    Rm {
        #[command(flatten)]
        filter: Filter,
        /// Forget all entries
        #[arg(long, conflicts_with_all = ["target", "host", "lu"])]
        all: bool,
    },
    /// Do nothing: the REST API refuses an edit that would drop a restriction, so no warning needs this
    #[command(after_long_help = ACK_EXAMPLES)]
    Ack {
        /// Ignored
        #[arg(long, value_name = "IQN")]
        target: Option<Iqn>,
    },
}

/// Selects the entries that match all given options.
#[derive(Debug, Args)]
pub(crate) struct Filter {
    /// Only the entries of this target
    #[arg(long, value_name = "IQN")]
    target: Option<Iqn>,
    /// Only the entries of this host
    #[arg(long, value_name = "INITIATOR_IQN")]
    host: Option<Iqn>,
    /// Only the entries of this logical unit, by its name at the removal
    #[arg(long, value_name = "LU")]
    lu: Option<LuName>,
}

impl Filter {
    fn matches(&self, entry: &Entry) -> bool {
        self.target.as_ref().is_none_or(|it| entry.target() == Some(it))
            && self.host.as_ref().is_none_or(|it| entry.host() == Some(it))
            && self.lu.as_ref().is_none_or(|it| entry.disk().is_some_and(|disk| disk.name == it.to_string()))
    }
}

impl RestrictionCommand {
    /// Runs the subcommand.
    pub(crate) async fn run(&self, session: &Session) -> Result<Reply> {
        match self {
            Self::Ack { .. } => Ok(Reply::done("there is no warning to acknowledge")),
            Self::Ls(filter) => {
                let remembered = session.remembered().await?;
                // The entries outlast a lost map.
                let map = session.map_if_any().await.ok().flatten();
                Ok(list(map.as_deref(), remembered.iter().filter(|(it, _)| filter.matches(it)).collect()))
            }
            Self::Rm { filter, .. } => {
                match session.remembered().await?.iter().filter(|(it, _)| filter.matches(it)).count() {
                    0 => Err(Failure::not_found("no such restriction is remembered").with_kind(Kind::Absent)),
                    found => {
                        session
                            .store()
                            .edit_remembered(|all| all.retain(|it, _| !filter.matches(it)))
                            .await?;
                        Ok(Reply::done(format!("forgot the restrictions of {}", count(found, "removal"))))
                    }
                }
            }
        }
    }
}

/// Changes the remembered rules of `host`, if it has been removed from `target`. Cinder removes a compute node while that
/// has no volume. Returns `None` if the host is not remembered or exists, so that the caller changes the map instead.
///
/// # Errors
/// The map cannot be read, or the rules cannot be stored.
pub(super) async fn edit_removed_host(
    session: &Session,
    target: &Iqn,
    host: &Iqn,
    edit: impl Fn(&mut Rules),
) -> Result<Option<Reply>> {
    let is_removed = async || -> Result<bool> {
        Ok(session
            .map_if_any()
            .await?
            .is_some_and(|map| map.target(target).is_some() && !map.admits(target, host)))
    };
    if !is_removed().await? {
        return Ok(None);
    }
    let wanted = Entry::Host(target.clone(), host.clone());
    let mut edited = None;
    let edit_all = |remembered: &mut Remembered| {
        edited = None;
        remembered.retain(|entry, rules| {
            if *entry == wanted {
                edit(rules);
                edited = Some(describe(rules));
            }
            true
        });
    };
    session.store().edit_remembered(edit_all).await?;
    // A host that has returned meanwhile may have got its previous rules.
    let (Some(rules), true) = (edited, is_removed().await?) else { return Ok(None) };
    Ok(Some(Reply::done(format!(
        "{wanted} is removed at present; when it is added again, its restrictions are: {rules}"
    ))))
}

fn describe(rules: &Rules) -> String {
    let names = Vec::from_iter(rules.restrictions().map(|restriction| restriction.to_string()));
    if names.is_empty() { "none".to_owned() } else { names.join(", ") }
}

fn list(map: Option<&LusMap>, mut entries: Vec<(&Entry, &Removal)>) -> Reply {
    // An interrupted command can leave an entry for something that exists.
    if let Some(map) = map {
        let access = Access::new(map, None);
        entries.retain(|(entry, _)| !access.has(entry));
    }
    let rows = entries.iter().map(|(entry, removal)| {
        let names = [
            entry.target().map(Iqn::as_str),
            entry.host().map(Iqn::as_str),
            entry.disk().map(|it| &*it.name),
        ];
        let rules = describe(&removal.rules);
        names.iter().map(|it| it.unwrap_or("-").to_owned()).chain([removal.when.to_string(), rules]).collect()
    });
    let json = Vec::from_iter(entries.iter().map(|(entry, removal)| to_json(entry, removal)));
    Reply::data(table(&COLUMNS, rows), json)
}

fn to_json(entry: &Entry, removal: &Removal) -> Value {
    let Rules { host_list: _, sources, portals, tls, key, limits, read_only, register_by_name } =
        &removal.rules;
    json!({
        "target": entry.target(), "host": entry.host(), "lu": entry.disk().map(|it| &it.name), "removed": removal.when,
        "allow": sources, "portals": portals, "tls": tls, "auth": key, "limits": limits, "read_only": read_only,
        "register_by_name": register_by_name,
    })
}
