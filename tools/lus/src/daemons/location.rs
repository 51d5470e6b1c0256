//! `lus location`: the locations of daemons, and the disks, pools and floating portals that prefer them.

use std::net::IpAddr;

use clap::{Args, Subcommand};
use lus_map::change::location::{self, LocationScope};
use lus_map::{Backend, Flag, Location, LocationMembers, Lu, LuName, LusMap, PlacementReason};
use serde_json::{Value, json};

use crate::cli::error::{Failure, Result};
use crate::cli::output::{Reply, first_few};
use crate::cli::table::{Align, Column, table};
use crate::cluster::session::Session;

const SET_EXAMPLES: &str = "\
Examples:
    lus location set datacenter=east --pool rbd-east
    lus location set datacenter=west --lu rbd/web1
    lus location set datacenter=east --portal 192.0.2.10

A daemon's locations are the entries of its Ceph option crush_location. Logical units and portals move gradually to \
the daemons at their location. If none of these can serve, any other daemon takes over without delay.

A pin, a manual move and a portal's preferred daemon come first. Setting the location of a logical unit or portal ends \
the effect of a manual move.";

const UNSET_EXAMPLES: &str = "\
Examples:
    lus location unset --pool rbd-east
    lus location unset --lu rbd/web1

A logical unit without a location of its own has that of its pool.";

const LS_EXAMPLES: &str = "\
Examples:
    lus location ls
    lus location ls -f json

LUS and PORTALS count the logical units and floating portals that prefer the location. AWAY counts those of them that \
are not placed there, and the JSON output names them.";

const COLUMNS: [Column; 6] = [
    ("LOCATION", Align::Left),
    ("DAEMONS", Align::Left),
    ("POOLS", Align::Left),
    ("LUS", Align::Right),
    ("PORTALS", Align::Right),
    ("AWAY", Align::Right),
];

/// Subcommands of `lus location`.
#[derive(Debug, Subcommand)]
pub(crate) enum LocationCommand {
    /// List the locations with their daemons, pools, logical units and floating portals
    #[command(visible_alias = "list", after_long_help = LS_EXAMPLES)]
    Ls,
    /// Make a logical unit, a pool's logical units or a floating portal prefer a location
    #[command(after_long_help = SET_EXAMPLES)]
    Set {
        /// One entry of a daemon's crush_location, such as datacenter=east
        #[arg(value_name = "TYPE=NAME")]
        location: Location,
        #[command(flatten)]
        scope: ScopeArgs,
    },
    /// Remove a preferred location
    #[command(after_long_help = UNSET_EXAMPLES)]
    Unset {
        #[command(flatten)]
        scope: ScopeArgs,
    },
}

#[derive(Debug, Args)]
#[group(required = true, multiple = false)]
pub(crate) struct ScopeArgs {
    /// One logical unit
    #[arg(long, value_name = "LU")]
    pub(crate) lu: Option<LuName>,
    /// All present and future logical units of this pool that have no location of their own
    #[arg(long, value_name = "POOL")]
    pool: Option<String>,
    /// One floating portal
    #[arg(long, value_name = "ADDRESS", value_parser = super::portal::ip)]
    portal: Option<IpAddr>,
}

impl ScopeArgs {
    fn scope(&self) -> LocationScope {
        let (lu, pool) = (self.lu.clone().map(LocationScope::Lu), self.pool.clone().map(LocationScope::Pool));
        lu.or(pool).or(self.portal.map(LocationScope::Portal)).expect("clap requires one of the options")
    }
}

impl LocationCommand {
    /// Runs the subcommand.
    ///
    /// # Errors
    /// ENOENT; EBUSY while a daemon is too old.
    pub(crate) async fn run(&self, session: &Session) -> Result<Reply> {
        let (scope, location) = match self {
            Self::Ls => return Ok(list(session.map_if_any().await?.as_deref())),
            Self::Set { location, scope } => (scope.scope(), Some(location)),
            Self::Unset { scope } => (scope.scope(), None),
        };
        // The preference of a deleted pool must remain removable.
        if let (LocationScope::Pool(pool), Some(_)) = (&scope, location) {
            session.cluster.pool(pool, None).await.map_err(|error| match error.is_not_found() {
                true => Failure::not_found(format!("unrecognized pool '{pool}'; see: ceph osd pool ls")),
                false => error.into(),
            })?;
        }
        let changed = session.change(|map, origin| location::prefer(map, origin, &scope, location)).await?;
        let note = match (location, &scope) {
            (Some(location), _) => obstacle(&changed.map, &scope, location),
            (None, LocationScope::Lu(name)) => {
                let inherited = changed.map.lu_named(name).and_then(|lu| changed.map.location_of(lu));
                inherited.map(|location| format!("it follows its pool, which prefers {location}"))
            }
            (None, _) => None,
        };
        Ok(note.into_iter().fold(changed.into_reply(), Reply::note))
    }
}

/// Whether no daemon of `at` owns `lu`.
fn is_away(map: &LusMap, at: &LocationMembers<'_>, lu: &Lu) -> bool {
    map.placement(&lu.id).is_none_or(|placement| at.daemons.iter().all(|it| it.id != placement.owner))
}

/// Explains why a preference that was just set will not take full effect.
fn obstacle(map: &LusMap, scope: &LocationScope, location: &Location) -> Option<String> {
    let at = map.locations().remove(location)?;
    if !at.daemons.iter().any(|daemon| daemon.is_eligible()) {
        return Some(format!(
            "no daemon that is up and in has {location} in its crush_location; see: lus location ls"
        ));
    }
    if map.is_set(Flag::NoMove) {
        return Some("nothing moves while nomove is set".to_owned());
    }
    let mut lus: Vec<&Lu> = match scope {
        LocationScope::Lu(name) => vec![map.lu_named(name)?],
        LocationScope::Pool(pool) => {
            at.lus.iter().copied().filter(|lu| lu.backend.pool() == Some(pool)).collect()
        }
        LocationScope::Portal(ip) => {
            let portal = map.floating_portal(*ip)?;
            if !at.daemons.iter().any(|daemon| portal.can_move_to(daemon)) {
                return Some(format!("no daemon there can hold a portal in {} now", portal.address.subnet()));
            }
            return portal.prefer.as_ref().map(|id| format!("its preferred daemon lus.{id} comes first"));
        }
    };
    lus.retain(|lu| {
        let is_manual =
            map.placement(&lu.id).is_some_and(|it| it.pinned || it.reason == PlacementReason::Moved);
        (is_manual || matches!(lu.backend, Backend::Ram { .. })) && is_away(map, &at, lu)
    });
    let names = first_few(lus.iter().map(|lu| lu.name().to_string()));
    (!lus.is_empty()).then(|| format!("pinned, manually moved and ram: logical units do not move: {names}"))
}

fn list(map: Option<&LusMap>) -> Reply {
    let described = map
        .into_iter()
        .flat_map(|map| map.locations().into_iter().map(move |(location, at)| describe(map, location, &at)));
    let (rows, json): (Vec<_>, Vec<_>) = described.unzip();
    Reply::data(table(&COLUMNS, rows), json)
}

fn describe(map: &LusMap, location: &Location, at: &LocationMembers<'_>) -> (Vec<String>, Value) {
    let lus = at.lus.iter().filter(|lu| is_away(map, at, lu)).map(|lu| lu.name().to_string());
    let portals =
        at.portals.iter().filter(|it| map.portal_holder(it).is_none_or(|holder| it.is_away_on(holder)));
    let mut away: Vec<String> = lus.chain(portals.map(|portal| portal.ip().to_string())).collect();
    away.sort();
    let daemons: Vec<&str> = at.daemons.iter().map(|daemon| daemon.id.as_str()).collect();
    let cell = |names: &[&str]| if names.is_empty() { "-".to_owned() } else { names.join(",") };
    let mut row = vec![location.to_string(), cell(&daemons), cell(&at.pools)];
    row.extend([at.lus.len(), at.portals.len(), away.len()].map(|count| count.to_string()));
    let json = json!({
        "location": location,
        "daemons": daemons,
        "pools": at.pools,
        "lus": at.lus.len(),
        "portals": at.portals.len(),
        "away": away,
    });
    (row, json)
}
