//! LUN mapping for OpenStack Cinder. Its driver reads each host's LUN from `api/config`, and the compute node scans
//! exactly that LUN. Hosts can therefore be numbered separately, and [reuse their LUNs](lus_map::change::attach).

use hyper::HeaderMap;
use hyper::header::USER_AGENT;
use lus_map::{Change, Iqn, Logins, LuName, Lun, LusMap, Origin, Refusal, change};

use super::mappings;

/// The request field that selects this mapping. With `--reuse-luns`, it defaults to true for Cinder.
pub(super) const REUSE_LUNS: &str = "reuse_luns";

/// Whether `rbd-iscsi-client`, the library of Cinder's driver, sent the request.
pub(super) fn is_sender(headers: &HeaderMap) -> bool {
    headers.get(USER_AGENT).is_some_and(|agent| agent == "os_client")
}

/// Like [`mappings::add_to_target`], but takes no number away from the hosts.
///
/// # Errors
/// Same as `lus lun map`.
pub(super) fn add_to_target(
    map: &LusMap,
    origin: &Origin,
    target: &Iqn,
    lu: &LuName,
    lun: Option<Lun>,
    logins: &Logins,
) -> Result<Change, Refusal> {
    let is_new = map.lu_named(lu).is_some_and(|lu| mappings::target_lun(map, target, lu.id).is_none());
    if is_new && lun.is_none() && map.target(target).is_some_and(|target| !target.open) {
        return mappings::reserve(map, origin, target, lu, None, logins);
    }
    mappings::add_to_target(map, origin, target, lu, lun, logins)
}

/// Like [`mappings::map_to_host`], but the host's LUN may differ from the target's, and may be a reused one.
///
/// # Errors
/// Same as `lus lun map`.
pub(super) fn map_to_host(
    map: &LusMap,
    origin: &Origin,
    target: &Iqn,
    host: &Iqn,
    lu: &LuName,
    logins: &Logins,
) -> Result<Change, Refusal> {
    match map.lu_named(lu).filter(|lu| map.view(target, host).all(|(_, seen)| seen.id != lu.id)) {
        Some(new) => {
            let suggested = mappings::target_lun(map, target, new.id);
            change::attach::map(
                map,
                origin,
                &mappings::map_request(target, lu, suggested, Some(host)),
                logins,
            )
        }
        None => mappings::map_to_host(map, origin, target, host, lu, logins),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::{empty, origin, then, with_daemon, with_lu};

    #[test]
    fn hosts_of_a_target_with_many_volumes_get_low_luns_and_no_warning() {
        let name = |suffix: u32| format!("iqn.2026-11.io.lus:{suffix}").parse::<Iqn>().unwrap();
        let (target, logins) = (name(99), Logins::default());
        let mut map = then(&with_daemon(&empty(), "a", 1), |map, origin| {
            change::target::create(map, origin, &target, false)
        });
        for n in 1..=245_u8 {
            let (host, lu) = (name(u32::from(n) % 8), format!("rbd/{n}").parse().unwrap());
            map =
                then(&with_lu(&map, n.into()), |map, origin| change::host::add(map, origin, &target, &host));
            map = then(&map, |map, origin| add_to_target(map, origin, &target, &lu, None, &logins));
            map = then(&map, |map, origin| map_to_host(map, origin, &target, &host, &lu, &logins));
            assert!(map.view(&target, &host).all(|(lun, _)| lun.number() < 128));
        }
        let checks = lus_map::health::health(&map, [], origin().when);
        assert!(checks.iter().all(|check| check.code != "LUS_LUN_HIGH"), "{checks:?}");
    }
}
