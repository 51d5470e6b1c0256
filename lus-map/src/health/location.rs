//! Health check for preferred locations at which no daemon can serve.

use super::{Detail, HealthCheck, Subject};
use crate::health::code::Code;
use crate::map::LusMap;

pub(super) fn empty(map: &LusMap) -> Option<HealthCheck> {
    let empty = map.locations().into_iter().filter(|(_, at)| !at.daemons.iter().any(|it| it.is_eligible()));
    let detail = empty.filter_map(|(location, at)| {
        let pools = at.pools.iter().map(|pool| format!("pool '{pool}'"));
        let lus = at.lus.iter().filter(|lu| lu.location.is_some() && lu.trashed.is_none());
        let portals = at.portals.iter().map(|portal| format!("portal {}", portal.ip()));
        let mut users = pools.chain(lus.map(|lu| lu.name().to_string())).chain(portals);
        let users = match (users.next()?, users.count()) {
            (first, 0) => first,
            (first, more) => format!("{first} and {more} more"),
        };
        let daemons: Vec<String> = at.daemons.iter().map(|daemon| format!("lus.{}", daemon.id)).collect();
        let why = match daemons.is_empty() {
            true => "no daemon has it in its crush_location; see: lus location ls".to_owned(),
            false => format!("none of its daemons is up and in: {}", daemons.join(", ")),
        };
        let text = format!("{location} is preferred by {users}, but {why}");
        Some(Detail::new(Subject::Cluster, text).with_occurrence(location))
    });
    HealthCheck::from_details(Code::LocationEmpty, detail.collect())
}
